"""Computes a summary ("picture") of the cluster from two samples of its members' status.

The summary contains rates, lag, slow members and events.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

from geraft.doctor.faults import Fault
from geraft.doctor.survival import HEARD_SECONDS
from geraft.runtime.reports.measurements import BOUNDS_SECONDS, Durations, Measurements

LATENCIES = ("commit", "apply", "log_write", "read_confirm")
SLOW_FACTOR = 4.0
SLOW_MS = 20.0
"""Minimum median latency at which a member counts as slow.

The latency must also be at least SLOW_FACTOR times that of the other members.
"""
LAG_ENTRIES = 1000

Figures = dict[str, Any]


@dataclass(frozen=True)
class ClusterSample:
    """Status of all nodes at one moment.

    at: time of the sample, by time.monotonic().
    nodes: for each node the fields of its NodeStatus, or its address and an error. Each dict also has the keys
    answer_seconds and measured (the node's Measurements, or None if they are unknown).
    faults: the confirmed faults.
    """

    at: float
    nodes: Sequence[dict[str, Any]]
    faults: Sequence[Fault] = ()


LEVELS = ("release", "feature_level", "feature_level_supported", "feature_level_allowed")
"""Fields that describe_cluster_level reads."""


def picture_of(now: ClusterSample, before: ClusterSample | None) -> Figures:
    """Return a summary of the cluster as one dict, for the monitor and for GET /v1/status of geraft-web.

    before: an earlier sample, from which rates and latencies are computed. With None, the summary has neither.
    """
    leader = leader_of(now.nodes)
    earlier = {node["id"]: node for node in before.nodes if "error" not in node} if before is not None else {}
    seconds = now.at - before.at if before is not None else 0.0
    members = [_member(node, leader, earlier.get(node["id"]), seconds) for node in now.nodes]
    slow = list(_slow(members, leader))
    answering = [node for node in now.nodes if "error" not in node]
    if leader is not None:
        sound = len(answering) == len(now.nodes) and not slow and not any(member["troubles"] for member in members)
        sound = sound and not any(node.get("not_ready_reason") for node in answering)
        is_faulty = now.faults or leader.get("state_difference")
        state, explanation = ("faulty" if is_faulty else "well" if sound else "impaired"), leader["explanation"]
    elif answering:
        state, explanation = "no leader", max(answering, key=lambda node: int(node["term"]))["explanation"]
    else:
        state, explanation = "silent", "no member answers: " + "; ".join(node["error"] for node in now.nodes[:3])
    return {
        "cluster_id": next((node["cluster_id"] for node in answering), ""),
        "app": next((node["app"] for node in answering), ""),
        "state": state,
        "explanation": "; ".join([explanation, *map(str, now.faults)]),
        "leader_id": leader["id"] if leader is not None else "",
        "term": max((int(node["term"]) for node in answering), default=0),
        "answering": len(answering),
        "slow": slow,
        "members": members,
        **({"databases": databases} if (databases := databases_of(now.nodes)) else {}),
    }


def databases_of(nodes: Sequence[dict[str, Any]]) -> list[Figures]:
    """Return the DatabaseStatus fields of each database, from the leader, which knows all writers. Without a leader,
    they come from the node that has applied the most entries."""
    return list(newest_of(nodes).get("databases", ()))


def newest_of(nodes: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return the leader, or else the node that has applied the most entries. It has no status if no node answers."""
    return leader_of(nodes) or max(nodes, key=lambda node: int(node.get("last_applied", -1)), default={})


def headline(cluster_id: str, leader_id: str, term: int, answering: int, asked: int) -> str:
    """Return one line that names the leader and the number of answering members. leader_id is "" without a leader."""
    leads = f"{leader_id} leads term {term}" if leader_id else "no leader"
    return f"cluster {cluster_id}: {leads}, {answering} of {asked} answer"


def leader_of(nodes: Sequence[dict[str, Any]]) -> dict[str, Any] | None:
    """Return the leader of the latest term. An earlier leader may not know yet that it was replaced."""
    leaders = [node for node in nodes if node.get("role") == "leader"]
    return max(leaders, key=lambda node: int(node["term"]), default=None)


def lag_of(node: dict[str, Any], leader: dict[str, Any] | None) -> int | None:
    """Return the number of entries in the leader's log that the node lacks; None if it is unknown.

    A new leader does not yet know how far the members' logs reach. In that case the lag is computed from the last index
    that the node itself reports.
    """
    if leader is None or node is leader:
        return None if leader is None else 0
    peer = next((peer for peer in leader["peers"] if peer["id"] == node["id"]), None)
    if peer is None or not (peer["match_index"] or "last_log_index" in node):
        return None
    held: int = peer["match_index"] or node["last_log_index"]
    return max(int(leader["last_log_index"]) - held, 0)


def leader_refusal_of(node: dict[str, Any]) -> str:
    """Return why the connection between the node and its leader is refused; "" if it is not."""
    return next((peer["refusal"] for peer in node["peers"] if peer["id"] == node["leader_id"]), "")


def _member(
    node: dict[str, Any], leader: dict[str, Any] | None, earlier: dict[str, Any] | None, seconds: float
) -> Figures:
    peer = next((peer for peer in leader["peers"] if peer["id"] == node["id"]), None) if leader is not None else None
    shown: Figures = {"id": node["id"], "address": node["address"], "lag_entries": lag_of(node, leader)}
    shown["heard_seconds_ago"] = peer["heard_seconds_ago"] if peer else None
    shown["carrier"] = peer.get("carrier", "") if peer else ""
    shown["voter"] = peer["voter"] if peer else node.get("membership", "voter") != "learner"
    if "error" in node:
        return {**shown, "role": "unreachable", "explanation": error_of(node), "troubles": [error_of(node)]}
    shown |= {name: node[name] for name in ("role", "term", "leader_id", "explanation", "membership")}
    shown |= {name: node[name] for name in ("last_log_index", "commit_index", "last_applied")}
    shown |= {name: node[name] for name in ("snapshot_index", "snapshot_size_bytes", "log_size_bytes", "process_id")}
    shown |= {name: node[name] for name in LEVELS}
    shown["disk_free_bytes"] = node["disk_free_bytes"] if node.get("disk_reserve_bytes") else None
    shown["leader_refusal"] = leader_refusal_of(node)
    shown["log_entries"] = node["last_log_index"] - node["log_base_index"]
    shown["waiting"] = node["writes_waiting"] + node["reads_waiting"] + node["calls_parked"]
    shown["troubles"] = [text for text in (node["apply_error"], node["snapshot_error"]) if text]
    shown["answer_ms"] = round(1000 * node["answer_seconds"], 1)
    for name, index in (("commits_per_second", "commit_index"), ("applied_per_second", "last_applied")):
        moved = node[index] - earlier[index] if earlier is not None else 0
        shown[name] = round(max(moved, 0) / seconds, 1) if earlier is not None and seconds > 0 else None
    shown["latency_ms"] = {
        name: quantiles(_between(node.get("measured"), earlier.get("measured") if earlier else None, name))
        for name in LATENCIES
    }
    return shown


def error_of(node: dict[str, Any]) -> str:
    """Return the error of a node that does not answer, without the address at its beginning."""
    error: str = node["error"]
    return error.removeprefix(f"{node['address']}: ")


def _between(now: Measurements | None, before: Measurements | None, name: str) -> list[int]:
    """Return the histogram of the durations that were recorded between the two measurements."""
    if now is None or before is None:
        return []
    after: Durations = getattr(now, name)
    earlier: Durations = getattr(before, name)
    return [max(a - b, 0) for a, b in zip(after.counts, earlier.counts, strict=True)]


def quantiles(counts: Sequence[int]) -> Figures | None:
    """Median and 99th percentile in milliseconds, interpolated within the histogram; None without a measurement."""
    total = sum(counts)
    if not total:
        return None
    return {"count": total, "p50": _quantile(counts, total / 2), "p99": _quantile(counts, 0.99 * total)}


def _quantile(counts: Sequence[int], wanted: float) -> float:
    seen = 0
    low = 0.0
    for bound, count in zip(BOUNDS_SECONDS, counts, strict=False):
        if count and seen + count >= wanted:
            return round(1000 * (low + (bound - low) * (wanted - seen) / count), 2)
        seen += count
        low = bound
    return 1000 * BOUNDS_SECONDS[-1]


def _slow(members: Sequence[Figures], leader: dict[str, Any] | None) -> Iterator[Figures]:
    """Yield the id of each slow member, the cause (disk, answers or lag), and a description of it."""

    def slow(id: str, cause: str, description: str) -> Figures:
        return {"id": id, "cause": cause, "sentence": description}  # the last key is part of geraft-web's HTTP API

    latencies = (("disk", "a write to its disk takes", _disk_ms), ("answers", "it answers after", _answer_ms))
    answering = [member for member in members if member["role"] != "unreachable"]
    for member in answering:
        others = [other for other in answering if other is not member]
        for cause, what, ms_of in latencies:
            own, theirs = ms_of(member), [ms for ms in map(ms_of, others) if ms is not None]
            if own is not None and theirs and own >= max(SLOW_MS, SLOW_FACTOR * median(theirs)):
                yield slow(member["id"], cause, f"{what} {own:.0f} ms, and {median(theirs):.0f} ms elsewhere")
                break
        else:
            if (member["lag_entries"] or 0) >= LAG_ENTRIES:
                yield slow(member["id"], "lag", f"it lacks {member['lag_entries']:,} entries")
    heard = {member["id"]: member["heard_seconds_ago"] for member in members if member["role"] == "unreachable"}
    if leader is not None:
        for id, seconds in heard.items():
            if seconds is not None and seconds < HEARD_SECONDS:
                yield slow(id, "answers", "the leader gets its messages, but it does not answer us in time")


def _answer_ms(member: Figures) -> float | None:
    return float(member["answer_ms"])


def _disk_ms(member: Figures) -> float | None:
    latency = member["latency_ms"]["log_write"]
    return latency["p50"] if latency else None


def events_between(now: ClusterSample, before: ClusterSample) -> Iterator[tuple[str, str]]:
    """Yield the events since the earlier sample, each with its kind: good, bad or plain."""
    leader, former = leader_of(now.nodes), leader_of(before.nodes)
    if leader is not None and (former is None or (leader["id"], leader["term"]) != (former["id"], former["term"])):
        reasons = ", ".join(_elections(now, before))
        yield "good", f"{leader['id']} leads term {leader['term']}" + (f" ({reasons})" if reasons else "")
    elif leader is None and former is not None:
        yield "bad", f"no leader: {former['id']} led term {former['term']}"
    earlier = {node["id"]: node for node in before.nodes if node["id"]}
    present = {node["id"]: node for node in now.nodes if node["id"]}
    snapshots: dict[int, list[str]] = {}
    members = _members_in(now)
    former_members = _members_in(before)
    if members and former_members:
        for id in sorted(former_members.keys() - members.keys()):
            yield "plain", f"{id} was removed"
        for id in sorted(members.keys() - former_members.keys()):
            yield "plain", f"{id} was added at {members[id]}"
    for id, node in present.items():
        was = earlier.get(id)
        if was is None:
            continue
        if "error" in node or "error" in was:
            if "error" not in was:
                yield "bad", f"{id} does not answer: {error_of(node)}"
            elif "error" not in node:
                yield "good", f"{id} answers again"
            continue
        if node["membership"] != was["membership"]:
            yield "plain", f"{id} is {_article(node['membership'])} now, and was {_article(was['membership'])} before"
        if node["snapshot_index"] > was["snapshot_index"]:
            snapshots.setdefault(node["snapshot_index"], []).append(id)
        for name in ("apply_error", "snapshot_error"):
            if node[name] and not was[name]:
                yield "bad", f"{id}: {node[name]}"

    for index, ids in snapshots.items():  # several members often create one at the same entry
        yield "plain", f"{', '.join(ids)}: a snapshot of entry {index:,}"


def _members_in(sample: ClusterSample) -> dict[str, str]:
    """Return the addresses of the members by id, according to the newest member that answers; {} if none answers."""
    newest = newest_of([node for node in sample.nodes if node.get("membership") in ("voter", "learner")])
    if not newest:
        return {}
    ids = {newest["id"], *(peer["id"] for peer in newest["peers"])}
    return {node["id"]: node["address"] for node in sample.nodes if node["id"] in ids}


REASONS = {
    "leader_silent": "no message from the leader",
    "leader_gone": "the leader's process has ended",
    "no_leader": "there was no leader",
    "undecided": "the election before had no winner",
    "handed_over": "leadership was transferred",
}


def _elections(now: ClusterSample, before: ClusterSample) -> Iterator[str]:
    """Yield the reasons of the elections since the earlier sample."""
    counts: dict[str, int] = {}
    earlier = {node["id"]: node.get("measured") for node in before.nodes}
    for node in now.nodes:
        measured, was = node.get("measured"), earlier.get(node["id"])
        if measured is not None and was is not None:
            for reason, count in measured.elections.items():
                counts[reason] = counts.get(reason, 0) + count - was.elections.get(reason, 0)
    for reason, count in counts.items():
        if count > 0:
            yield REASONS.get(reason, reason)


def _article(membership: str) -> str:
    return f"a {membership}" if membership in ("voter", "learner") else membership or "no member"
