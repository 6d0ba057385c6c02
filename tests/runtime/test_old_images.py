"""Members return from old copies of their directories. The node with the newer data keeps it."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest
from opened_nodes import OpenedNodes
from runtime_parts import QUICK, take_snapshots

import geraft
import geraft.db
from geraft import SqliteStorage, recovery
from geraft.core.raft import Raft
from geraft.errors import NodeStopped
from geraft.kv import KeyValueApp, put
from geraft.pages.files.newest import newest_version
from geraft.runtime.commit_record import CommitRecord
from geraft.structures import Structures
from geraft.testing.cluster import wait_until

pytestmark = pytest.mark.slow

CONFIG = replace(QUICK, trailing_entries=0)


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[OpenedNodes]:
    with closing(OpenedNodes(tmp_path, Structures, lambda _: CONFIG)) as nodes:
        yield nodes


def cores(nodes: OpenedNodes) -> list[Raft]:
    return [store.node.raft_node._runtime.parts.raft for store in nodes.running.values()]


def order(nodes: OpenedNodes, word: str, count: int) -> None:
    """Append orders, and wait until all running nodes have applied and stored them."""
    first = next(iter(nodes.running))
    for _ in range(count):
        nodes[first].list("orders").append(word)
    index = max(nodes.status(id).commit_index for id in nodes.running)
    rafts = cores(nodes)
    wait_until("all have them", lambda: all(min(raft.last_applied, raft.durable_index) >= index for raft in rafts))


@pytest.mark.parametrize("is_cut", [False, True], ids=["entries", "snapshot"])
def test_rule_39_node_with_the_last_copy_stops_and_can_be_recovered(
    nodes: OpenedNodes, tmp_path: Path, caplog: pytest.LogCaptureFixture, is_cut: bool
) -> None:
    order(nodes, "old", 1)
    nodes.stop("n3", "n2")
    shutil.copytree(tmp_path / "n2", tmp_path / "image", ignore=shutil.ignore_patterns("*.sock"))
    nodes.start("n2")
    with closing(geraft.db.connect(nodes["n1"], isolation_level=None)) as connection:
        connection.execute("CREATE TABLE kept AS SELECT 1")
    order(nodes, "kept", 5)
    term = nodes.status("n1").term
    nodes.stop("n2", "n1")
    shutil.rmtree(tmp_path / "n2")
    (tmp_path / "image").rename(tmp_path / "n2")
    nodes.start("n2", "n3")
    order(nodes, "new", 20)
    while nodes.status("n2").term <= term:  # so that n1 can't win an election
        nodes.restart(nodes.leader())
        order(nodes, "new", 1)
    if is_cut:
        for _ in range(2):
            order(nodes, "new", 1)
            take_snapshots(*(store.node for store in nodes.running.values()))
        wait_until("the logs are cut", lambda: all(raft.log.base.index > 20 for raft in cores(nodes)))
        nodes.stop("n2", "n3")
        nodes.start("n2", "n3")
        order(nodes, "new", 1)

    with suppress(NodeStopped):
        nodes.start("n1")
    wait_until("n1 stops", lambda: "may hold the only copy of acknowledged writes" in caplog.text)
    nodes["n2"].list("orders").append("the others go on")
    nodes.close()
    assert newest_version(str(tmp_path / "n1/databases/default")).version.head.version == 0, "no worker may read it"

    recovery.recover(SqliteStorage(tmp_path / "n1" / "log.db"))
    with geraft.open(tmp_path / "n1", Structures) as store:
        assert list(store.list("orders")) == ["old"] + 5 * ["kept"]
        with closing(geraft.db.connect(store)) as connection:
            assert connection.execute("SELECT * FROM kept").fetchall() == [(1,)]


def test_rule_39_running_node_records_its_commit_index(tmp_path: Path) -> None:
    with closing(OpenedNodes(tmp_path, Structures, lambda _: CONFIG, size=1)) as nodes:
        order(nodes, "tea", 3)
        index = nodes.status().commit_index
        parts = nodes["n1"].node.raft_node._runtime.parts
        record = CommitRecord(parts.storage, print)
        wait_until("it is recorded", lambda: record._read()[1].index >= index)


def test_rule_17_wrong_state_is_found_after_a_start_without_further_writes(tmp_path: Path) -> None:
    class Forgetful(KeyValueApp, name="KeyValueApp"):
        def process_write(self, request: bytes, entry_index: int) -> bytes:
            return super().process_write(put("key", b"another value"), entry_index)

    with closing(OpenedNodes(tmp_path, KeyValueApp, lambda _: CONFIG)) as nodes:
        nodes["n1"].apply(put("key", b"value"))
        index = max(node.status().commit_index for node in nodes.running.values())
        wait_until("n3 has the write", lambda: nodes["n3"].status().last_applied >= index)
        nodes["n3"].stop()
        with geraft.open(tmp_path / "n3", Forgetful, id="n3", members=nodes.members, config=CONFIG) as node:
            wait_until("n3 is in quarantine", lambda: node.status().state_error)
