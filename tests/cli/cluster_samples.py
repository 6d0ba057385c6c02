"""Samples of member status for tests of the monitor."""

from __future__ import annotations

from typing import Any

from geraft import Measurements
from geraft.admin.picture import ClusterSample
from geraft.common.versions import FEATURE_LEVEL, __version__
from geraft.runtime.reports.measurements import BOUNDS_SECONDS, Durations

NONE = Durations(counts=(0,) * (len(BOUNDS_SECONDS) + 1), sum_seconds=0.0)


def took(milliseconds: float, count: int = 10) -> Durations:
    """Histogram with this number of values of about the same duration."""
    place = next(place for place, bound in enumerate(BOUNDS_SECONDS) if 1000 * bound >= milliseconds)
    counts = [0] * (len(BOUNDS_SECONDS) + 1)
    counts[place] = count
    return Durations(counts=tuple(counts), sum_seconds=0.0)


def measured(disk: Durations = NONE, **elections: int) -> Measurements:
    return Measurements(
        commit=NONE,
        apply=NONE,
        log_write=disk,
        read_confirm=NONE,
        queues={},
        elections=elections,
        leader_changes=0,
        committed_entries=0,
        failed_calls={},
    )


def node(id: str, role: str = "follower", **others: Any) -> dict[str, Any]:
    peers = [
        {"id": peer, "match_index": 100, "heard_seconds_ago": 0.0, "voter": True, "refusal": ""}
        for peer in ("n1", "n2", "n3")
        if peer != id
    ]
    values = {
        **dict.fromkeys(("apply_error", "snapshot_error"), ""),
        **dict.fromkeys(("snapshot_index", "snapshot_size_bytes", "log_size_bytes", "process_id", "log_base_index"), 0),
        **dict.fromkeys(("writes_waiting", "reads_waiting", "calls_parked"), 0),
        **dict.fromkeys(("last_log_index", "commit_index", "last_applied"), 100),
        "id": id,
        "address": f"{id}:7001",
        "release": __version__,
        **dict.fromkeys(("feature_level", "feature_level_supported", "feature_level_allowed"), FEATURE_LEVEL),
        "cluster_id": "c",
        "app": "KeyValueApp",
        "role": role,
        "term": 4,
        "leader_id": "n1",
        "explanation": "leads" if role == "leader" else "follows n1",
        "membership": "voter",
        "peers": peers if role == "leader" else [],
        "answer_seconds": 0.002,
        "measured": measured(),
    }
    return values | others


def gone(id: str) -> dict[str, Any]:
    return {"id": id, "address": f"{id}:7001", "error": "Connection refused", "answer_seconds": 0.0}


SOUND = ClusterSample(10.0, [node("n1", "leader"), node("n2"), node("n3")])
