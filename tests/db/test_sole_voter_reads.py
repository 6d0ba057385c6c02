"""Default reads on the machine of a sole voter send no message, and are never stale (rule 43).

Records last an hour here, so no test passes by a clock.
"""

from __future__ import annotations

import os
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import gevent
import pytest
from opened_nodes import OpenedNodes

import geraft
import geraft.db
from geraft.errors import GeraftError
from geraft.frameworks.cache_reader import CacheReader
from geraft.node.sole_voter_reader import lease_path_of
from geraft.opening import storage_in
from geraft.runtime.reads import sole_voter
from geraft.storage.lease_file import LeaseFileReader
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until
from geraft.threads.greenlet_turns import CALLS_PER_TURN

pytestmark = [pytest.mark.slow, pytest.mark.linux]

NODE = """
import os, sys, geraft, geraft.structures
from geraft.runtime.reads import sole_voter
sole_voter.SHOWN_SECONDS = 3600
store = geraft.open(sys.argv[1], geraft.structures.Structures, id="n1", members={"n1": "127.0.0.1:0"})
store.cache("pages").set("key", 1)
store.cache("pages").get("key")
sys.stdin.readline()
if not os.fork():
    print("forked", flush=True)
sys.stdin.read()
os._exit(0)
"""


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[OpenedNodes]:
    monkeypatch.setattr(sole_voter, "SHOWN_SECONDS", 3600)
    with closing(OpenedNodes(tmp_path, Structures, lambda _: geraft.Config(), size=1)) as nodes:
        write(nodes["n1"], 1)
        yield nodes


def write(store: Any, value: int) -> None:
    store.cache("pages").set("key", value)
    with closing(geraft.db.connect(store)) as connection:
        connection.executescript(f"BEGIN; DROP TABLE IF EXISTS t; CREATE TABLE t AS SELECT {value}; COMMIT")


class Reader:
    """Reads the value from the database or the cache in a worker, or from a structure in the node's process."""

    def __init__(self, nodes: OpenedNodes, kind: str, *, runs_node: bool = False) -> None:
        runs_node = runs_node or kind == "structure"
        self.store = store = nodes["n1"] if runs_node else nodes.open("n1", "attach")
        connection, cache = geraft.db.connect(store), CacheReader(store, "pages")
        self.read: Callable[[], int] = {
            "database": lambda: connection.execute("SELECT * FROM t").fetchall()[0][0],
            "cache": lambda: cache.look_up(["key"])[0]["key"],
            "structure": lambda: store.cache("pages").get("key"),
        }[kind]
        self._ask = (store.node._slot().route, "read")
        if runs_node:
            self._ask = (store.node.raft_node._runtime.local_reads, "submit")
        wait_until("a read sends no message", lambda: not self.asks())

    def asks(self) -> bool:
        """Read, and return whether that took a message to the node or to its loop."""
        with patch.object(*self._ask, wraps=getattr(*self._ask)) as ask:
            self.read()
        return ask.called


@pytest.fixture(params=["database", "cache", "structure"])
def reader(nodes: OpenedNodes, request: pytest.FixtureRequest) -> Reader:
    return Reader(nodes, request.param)


def test_rule_43_reads_see_each_write_and_request_no_read_lease(nodes: OpenedNodes, reader: Reader) -> None:
    for value in range(2, 12):
        write(nodes["n1"], value)
        assert reader.read() == value
        wait_until("a read sends no message", lambda: not reader.asks())
    assert (nodes.status().has_read_lease, nodes.status().lease_reads_local) == (False, 0)


def test_rule_43_reads_ask_while_there_is_a_second_voter(nodes: OpenedNodes, reader: Reader, tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    with geraft.open(tmp_path / "n2", Structures, id="n2", listen=address, join=[nodes.members["n1"]]) as second:
        wait_until("n2 votes", lambda: "n2" in nodes["n1"].node.raft_node._runtime.parts.raft.configuration.voter_ids)
        write(second, 2)
        assert [(reader.read(), reader.asks()) for _ in range(3)] == [(2, True)] * 3
        second.node.remove_server("n2")
    write(nodes["n1"], 3)
    assert reader.read() == 3
    wait_until("a read sends no message", lambda: not reader.asks())


@pytest.mark.parametrize(
    "change",
    [
        {"leadership": None},
        {"leadership": SimpleNamespace(noop_index=6)},
        {"log": SimpleNamespace(configuration_index=6)},
        {"app": SimpleNamespace(diverged=True)},
        {"is_only_voter": False},
    ],
)
def test_rule_43_each_condition_is_needed(change: dict[str, Any]) -> None:
    state = {
        "leadership": SimpleNamespace(noop_index=5),
        "log": SimpleNamespace(configuration_index=5),
        "app": SimpleNamespace(diverged=False),
        "is_only_voter": True,
        "commit_index": 5,
    }
    assert sole_voter.commits_alone(SimpleNamespace(**state))
    assert not sole_voter.commits_alone(SimpleNamespace(**state | change))


def test_rule_43_read_waits_for_the_app(nodes: OpenedNodes) -> None:
    reader = Reader(nodes, "structure")
    runtime = reader.store.node.raft_node._runtime
    shown = runtime.parts.lease_reads.sole_voter
    with patch.object(runtime.parts.driver, "before_effects", None):
        runtime.hub.call(setattr, shown, "commit_index", shown.commit_index + 1000, timeout_seconds=60)
        assert reader.asks() and reader.asks()


def test_rule_43_record_ends_with_a_killed_node_whose_child_lives_on(tmp_path: Path) -> None:
    with ExitStack() as stack:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        node = stack.enter_context(subprocess.Popen([sys.executable, "-c", NODE, tmp_path], bufsize=0, **pipes))
        file = LeaseFileReader(storage_in(tmp_path).lease_path)
        wait_until("the node shows its record", file.read_sole_voter, 60)
        node.stdin.write(b"\n")
        assert node.stdout.readline() == b"forked\n"
        wait_until("the node still shows its record", file.read_sole_voter)
        os.kill(node.pid, signal.SIGKILL)
        node.wait(60)
        assert file.read_sole_voter() is None


def test_rule_43_record_is_void_without_its_lease_file(nodes: OpenedNodes) -> None:
    reader = Reader(nodes, "database")
    os.unlink(lease_path_of(reader.store.node))
    assert reader.asks() and reader.asks()


def test_closed_store_answers_no_read(reader: Reader) -> None:
    reader.store.node.stop()
    for _ in range(2):
        with pytest.raises((GeraftError, sqlite3.OperationalError)):
            reader.read()


def test_greenlet_that_polls_waits_now_and_then(reader: Reader) -> None:
    gevent.get_hub()
    assert any(reader.asks() for _ in range(CALLS_PER_TURN))


@pytest.mark.parametrize("kind", ["database", "cache"])
def test_greenlet_that_polls_in_the_process_of_the_node_waits_as_often(nodes: OpenedNodes, kind: str) -> None:
    reader = Reader(nodes, kind, runs_node=True)
    gevent.get_hub()
    for _ in range(3 * CALLS_PER_TURN):
        assert any(reader.asks() for _ in range(CALLS_PER_TURN))
