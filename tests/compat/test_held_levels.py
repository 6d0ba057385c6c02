"""Released feature levels never change.

What this release writes at a held feature level, the release of that level applies with the same outcome.
"""

from __future__ import annotations

import json
import pickle
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import msgpack
import pytest
from differential.machines import MACHINES
from differential.replicas import Replica
from released import Export, environment_of, run
from replay_structures import replay
from structures_tour import use_everything

import geraft
from geraft.app import LogTime
from geraft.client import Client
from geraft.common.versions import FEATURE_LEVEL, FEATURE_LEVELS
from geraft.errors import FeatureLevelTooLow
from geraft.objects.calls import BATCH, read_call
from geraft.objects.values import unseal
from geraft.structures import Structures
from geraft.structures.base.levels import INTRODUCED
from geraft.testing.cluster import free_addresses
from geraft.testing.memory import MemoryCluster

pytestmark = pytest.mark.slow

HERE = Path(__file__).resolve().parent
COMMITS = {1: "614f0cd", 2: "72b142d", 3: "f8d2845", 4: "2957283", 5: "5eb6709", 6: "d450a23"}
"""The commit of the release that introduced each feature level."""
LEVELS = {level: pytest.param(level, marks=pytest.mark.extended if level in (3, 4) else ()) for level in COMMITS}
"""Each level as a parameter of tests. Levels 3 and 4 are left to `make test-all`, to save time in CI."""

COMMANDS = """
import json
from geraft.structures import Structures
print(json.dumps({one.name: one.parameters for one in Structures._geraft_methods.values() if one.noun == "command"}))
"""
ROWS = """
import json
from geraft.common.versions import FEATURE_LEVELS
print(json.dumps(FEATURE_LEVELS))
"""
LOGS = """
import pickle, sys
sys.path.append(sys.argv[1])
from differential import MACHINES, generated_log
pickle.dump({name: generated_log(name, 1, int(sys.argv[2]), 400) for name in MACHINES}, sys.stdout.buffer)
"""
NODE = """
import sys
import geraft
from geraft.structures import Structures
directory, address, level_max = sys.argv[1:]
config = geraft.Config(feature_level_max=int(level_max)) if int(level_max) else geraft.Config()
with geraft.open(directory, Structures, id="n1", members={"n1": address}, config=config, timeout_seconds=30) as store:
    print(store.counter("starts").add(), store.queue("jobs").qsize(), flush=True)
    sys.stdin.read()
"""
CALLER = """
import sys
from geraft.client import Client
from geraft.errors import Refused
from geraft.structures import Structures
with Client(sys.argv[1], timeout_seconds=30) as client:
    jobs = Structures.over(client).queue("jobs")
    jobs.put_many(["a", "b", "c"])
    jobs.take().acknowledge()
    try:
        jobs.clear()
    except Refused as refused:
        print(refused)
"""
WORKER = """
import sys
import geraft.db
from geraft.structures import Structures
directory, address = sys.argv[1:]
with geraft.open(directory, Structures, id="n1", timeout_seconds=30) as store:
    store.queue("jobs").put("a")
    connection = geraft.db.connect(store)
    try:
        with connection:
            connection.execute("UPDATE accounts SET cents = cents + 1")
    except geraft.db.Unavailable:  # it can't read the page store (test_page_stores.py)
        print(geraft.__version__, "unavailable")
    connection.close()
with geraft.Client(address, timeout_seconds=30) as client:
    print(Structures.over(client, consistency="lease").queue("jobs").qsize(), client.status().feature_level)
"""


@contextmanager
def released_node(source: Path, directory: Path, address: str, level_max: int) -> Iterator[None]:
    """Run a node of the structures with the geraft of these sources. level_max: 0 to leave the setting out."""
    command = [sys.executable, "-c", NODE, str(directory), address, str(level_max)]
    with subprocess.Popen(command, env=environment_of(source), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
        try:
            assert node.stdout is not None and node.stdout.readline(), "the node did not start"
            yield
            node.communicate(timeout=60)
        finally:
            node.kill()


def parameters_up_to(level: int) -> dict[str, list[str]]:
    allowed: dict[str, list[str]] = {}
    for number in sorted(INTRODUCED):
        for name, parameters in INTRODUCED[number].items() if number <= level else ():
            allowed.setdefault(name, []).extend(parameters.split())
    return allowed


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


def test_each_level_that_is_released_or_can_be_held_has_its_commit() -> None:
    releases = tomllib.loads((HERE / "releases.toml").read_text())
    fixed = [level for level in FEATURE_LEVELS[1:] if level.release in releases or level.number < FEATURE_LEVEL]
    assert {level.number: releases.get(level.release) for level in fixed} == COMMITS


def test_rows_of_released_levels_are_unchanged(export: Export) -> None:
    newest = max(COMMITS)
    released = json.loads(run(export(COMMITS[newest], "geraft"), "-c", ROWS))
    assert json.loads(json.dumps(FEATURE_LEVELS[: newest + 1])) == released


@pytest.mark.parametrize("level", [LEVELS[level] for level in COMMITS if level >= 3])
def test_logs_of_a_release_have_the_same_answers_hashes_and_states(level: int, export: Export) -> None:
    """The release generates a log for each of its state machines, among them SQL and the databases."""
    source = export(COMMITS[level], "geraft", "tests/differential")
    logs = pickle.loads(run(source, "-c", LOGS, source / "tests", str(level)))
    assert {"structures", "objects", "sql", "databases"} <= set(logs)
    for name, log in logs.items():
        with Replica(MACHINES[name], log) as replica:
            replica.run()  # raises Difference
        assert replica.applied >= 400


@pytest.mark.parametrize("level", COMMITS)
def test_levels_list_the_commands_of_their_releases(level: int, export: Export) -> None:
    assert json.loads(run(export(COMMITS[level], "geraft"), "-c", COMMANDS)) == parameters_up_to(level)


@pytest.mark.parametrize("level", LEVELS.values())
def test_release_replays_the_log_and_snapshots_of_its_level(
    level: int, export: Export, monkeypatch: pytest.MonkeyPatch
) -> None:
    def released(entries: list[Any], snapshot: bytes | None) -> Any:
        given = msgpack.packb([level, entries, snapshot])
        return msgpack.unpackb(run(export(COMMITS[level], "geraft"), HERE / "replay_structures.py", input=given))

    entries = log_of_the_tour(level, monkeypatch)
    written = {call for _, content in entries if isinstance(content, bytes) for call in calls_in(content)}
    assert written == {(name, len(parameters)) for name, parameters in parameters_up_to(level).items()}

    ours, theirs = replay(level, entries, None), released(entries, None)
    assert theirs["answers"] == ours["answers"]
    if theirs["hash version"] == ours["hash version"]:  # as between members
        assert theirs["hashes"] == ours["hashes"]
    # Each release restores both snapshots, and must find the same state, also after all leases have ended.
    last_index, (elapsed_seconds, wall_seconds, generation) = entries[-1]
    later = [(last_index + step, (elapsed_seconds + step, wall_seconds + step, generation)) for step in (1, 7200)]
    assert replay(level, later, theirs["snapshot"])["hashes"] == replay(level, later, ours["snapshot"])["hashes"]
    assert released(later, ours["snapshot"])["hashes"] == released(later, theirs["snapshot"])["hashes"]


@pytest.mark.parametrize("level", LEVELS.values())
def test_node_returns_to_the_release_of_the_held_level(level: int, export: Export, tmp_path: Path) -> None:
    (address,) = free_addresses(1)

    def start_release() -> bytes:
        return run(export(COMMITS[level], "geraft"), "-c", NODE, tmp_path / "n1", address, "0")

    assert start_release() == b"1 0\n"
    config = geraft.Config(feature_level_max=level)
    with geraft.open(tmp_path / "n1", Structures, id="n1", config=config, timeout_seconds=30) as store:
        jobs = store.queue("jobs")
        jobs.put_many(range(5))
        jobs.take().acknowledge()
        store.node.take_snapshot()
        jobs.take().acknowledge()
        if level > 1:
            assert jobs.clear() == 3
            jobs.put_many(range(3))
    assert start_release() == b"2 3\n"


@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.parametrize("level", [2, 4])
def test_release_refuses_a_store_of_a_higher_level_and_leaves_it_whole(
    level: int, has_snapshot: bool, export: Export, tmp_path: Path
) -> None:
    (address,) = free_addresses(1)
    with geraft.open(tmp_path / "n1", Structures, id="n1", members={"n1": address}, timeout_seconds=30) as store:
        store.counter("starts").add()
        if has_snapshot:
            store.node.take_snapshot()
    refusal = f"feature level {FEATURE_LEVEL}: geraft {FEATURE_LEVELS[level].release} supports levels up to {level}"
    with pytest.raises(AssertionError, match=refusal):
        run(export(COMMITS[level], "geraft"), "-c", NODE, tmp_path / "n1", address, "0")
    with geraft.open(tmp_path / "n1", Structures, id="n1", timeout_seconds=30) as store:
        assert store.counter("starts").value == 1


@pytest.mark.extended
@pytest.mark.parametrize(("commit", "level_max"), [("614f0cd", 0), ("72b142d", 1)])
@pytest.mark.parametrize("through", ["client", "directory"])
def test_caller_keeps_to_level_1_with_a_leader_of_an_earlier_release(
    commit: str, level_max: int, through: str, export: Export, tmp_path: Path
) -> None:
    (address,) = free_addresses(1)
    with ExitStack() as stack:
        stack.enter_context(released_node(export(commit, "geraft"), tmp_path / "n1", address, level_max))
        if through == "client":
            store = Structures.over(stack.enter_context(Client(address, 30.0)))
        else:
            store = stack.enter_context(geraft.open(tmp_path / "n1", Structures, id="n1"))
        jobs = store.queue("jobs")
        jobs.put_many(["a", "b"])
        jobs.take().acknowledge()
        with pytest.raises(FeatureLevelTooLow, match="needs feature level 2, and the cluster has level 1"):
            jobs.clear()
    assert run(export(COMMITS[1], "geraft"), "-c", NODE, tmp_path / "n1", address, "0") == b"2 1\n"


def test_caller_uses_level_2_with_a_leader_of_0_2_0(export: Export, tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    with released_node(export(COMMITS[2], "geraft"), tmp_path / "n1", address, 0), Client(address, 30.0) as client:
        jobs = Structures.over(client).queue("jobs")
        jobs.put_many(["a", "b"])
        assert jobs.clear() == 2


def test_caller_of_0_2_0_keeps_to_level_1_with_a_node_of_this_release(export: Export, tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    config = geraft.Config(feature_level_max=1)
    with geraft.open(tmp_path / "n1", Structures, id="n1", members={"n1": address}, config=config):
        assert b"it needs feature level 2" in run(export(COMMITS[2], "geraft"), "-c", CALLER, address)
    assert run(export(COMMITS[1], "geraft"), "-c", NODE, tmp_path / "n1", address, "0") == b"1 2\n"


def test_worker_and_client_of_0_4_0_use_the_structures_of_a_node_of_the_newest_level(
    export: Export, tmp_path: Path
) -> None:
    pytest.importorskip("apsw", reason="the extra db installs it")
    from geraft.db import connect

    (address,) = free_addresses(1)
    with (
        geraft.open(tmp_path / "n1", Structures, id="n1", members={"n1": address}, timeout_seconds=30) as store,
        closing(connect(store)) as connection,
    ):
        connection.execute("CREATE TABLE accounts AS SELECT 500 AS cents")
        output = run(export(COMMITS[4], "geraft"), "-c", WORKER, tmp_path / "n1", address)
        assert output.decode() == f"0.4.0 unavailable\n1 {FEATURE_LEVEL}\n"
        assert connection.execute("UPDATE accounts SET cents = cents + 2 RETURNING cents").fetchall() == [(502,)]
