"""Released feature levels never change.

What this release writes at level 7, release 0.8.0 applies with the same outcome. test_recorded_logs.py has the other
direction, for all levels.
"""

from __future__ import annotations

import json
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgpack
import pytest
from released import Export, run
from replay_structures import replay
from structures_tour import use_everything

import geraft
from geraft.app import LogTime
from geraft.common.versions import FEATURE_LEVELS
from geraft.objects.calls import BATCH, read_call
from geraft.objects.values import unseal
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses
from geraft.testing.memory import MemoryCluster

pytestmark = pytest.mark.slow

HERE = Path(__file__).resolve().parent
*_, COMMIT = tomllib.loads((HERE / "releases.toml").read_text()).values()
"""The commit of the previous release."""
LEVEL = 7
"""The highest feature level of that release."""

COMMANDS = """
import json
from geraft.structures import Structures
print(json.dumps({one.name: one.parameters for one in Structures._geraft_methods.values() if one.noun == "command"}))
"""
ROWS = """
import json
from geraft.common.versions import FEATURE_LEVELS
print(json.dumps([[row.number, row.release, row.enables] for row in FEATURE_LEVELS]))
"""
NODE = """
import sys
import geraft
from geraft.structures import Structures
directory, address = sys.argv[1:]
with geraft.open(directory, Structures, id="n1", members={"n1": address}, timeout_seconds=30) as store:
    print(store.counter("starts").add(), store.queue("jobs").qsize())
"""


def log_of_the_tour(level: int, monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, Any]]:
    cluster = MemoryCluster(Structures, feature_level=level)
    entries: list[tuple[int, Any]] = []
    for hook in ("process_write", "time_passed"):
        apply = getattr(cluster.app, hook)

        def record(content: bytes | LogTime, index: int, apply: Callable[..., Any] = apply) -> Any:
            entries.append((index, content))
            return apply(content, index)

        monkeypatch.setattr(cluster.app, hook, record)
    use_everything(cluster.object(), cluster.pass_time)
    return list(entries)


def calls_in(command: bytes) -> Iterator[tuple[str, int]]:
    """Yield the name and the number of arguments of each call."""
    sealed, *parts = read_call(command)
    if sealed == BATCH:
        for part in parts:
            yield from calls_in(part)
    else:
        yield unseal(sealed)[2], len(parts)


def test_rows_of_released_levels_are_unchanged(export: Export) -> None:
    rows = [[row.number, row.release, list(row.enables)] for row in FEATURE_LEVELS[: LEVEL + 1]]
    assert rows == json.loads(run(export(COMMIT, "geraft"), "-c", ROWS))


def test_previous_release_replays_the_log_and_snapshots_of_its_level(
    export: Export, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = export(COMMIT, "geraft")

    def released(entries: list[Any], snapshot: bytes | None) -> Any:
        given = msgpack.packb([LEVEL, entries, snapshot])
        return msgpack.unpackb(run(source, HERE / "replay_structures.py", input=given))

    entries = log_of_the_tour(LEVEL, monkeypatch)
    written = {call for _, content in entries if isinstance(content, bytes) for call in calls_in(content)}
    known = json.loads(run(source, "-c", COMMANDS))
    assert written == {(name, len(parameters)) for name, parameters in known.items()}

    ours, theirs = replay(LEVEL, entries, None), released(entries, None)
    for result in ("answers", "hash version", "hashes"):
        assert theirs[result] == ours[result]
    # Each release restores both snapshots, and must find the same state, also after all leases have ended.
    last_index, (elapsed_seconds, wall_seconds, generation) = entries[-1]
    later = [(last_index + step, (elapsed_seconds + step, wall_seconds + step, generation)) for step in (1, 7200)]
    assert replay(LEVEL, later, theirs["snapshot"])["hashes"] == replay(LEVEL, later, ours["snapshot"])["hashes"]
    assert released(later, ours["snapshot"])["hashes"] == released(later, theirs["snapshot"])["hashes"]


def test_node_returns_to_the_previous_release(export: Export, tmp_path: Path) -> None:
    (address,) = free_addresses(1)

    def start_release() -> bytes:
        return run(export(COMMIT, "geraft"), "-c", NODE, tmp_path / "n1", address)

    assert start_release() == b"1 0\n"
    config = geraft.Config(feature_level_max=LEVEL)
    with geraft.open(tmp_path / "n1", Structures, id="n1", config=config, timeout_seconds=30) as store:
        jobs = store.queue("jobs")
        jobs.put_many(range(5))
        jobs.take().acknowledge()
        store.node.take_snapshot()
        jobs.take().acknowledge()
    assert start_release() == b"2 3\n"
