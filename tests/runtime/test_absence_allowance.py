"""A member that returns gets the entries that it has missed, while they cost less than a snapshot."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from opened_nodes import OpenedNodes

import geraft
from geraft.core.compaction import cut_index
from geraft.core.entries import INDEX_MAX
from geraft.db.uploads import Uploads
from geraft.files import DiskSpace
from geraft.runtime.extension import NodeExtension
from geraft.runtime.snapshots.absence_allowance import ENTRY_COST_BYTES, MARKS_MAX, AbsenceAllowance
from geraft.structures import Structures
from geraft.testing.cluster import wait_until

MIB = 2**20


class Measured:
    """An AbsenceAllowance of a node whose snapshot has 100 MiB."""

    def __init__(self, trailing_entries: int = 10_000) -> None:
        self.applier: Any = SimpleNamespace(applied_index=50, applied_bytes=0)
        self.snapshots: Any = SimpleNamespace(newest=SimpleNamespace(size_bytes=100 * MIB))
        self.disk: Any = SimpleNamespace(space=DiskSpace(10_000 * MIB, 1000 * MIB))
        self.written_bytes = 0
        extension: Any = SimpleNamespace(written_bytes=lambda: self.written_bytes, is_editable=False, is_hidden=False)
        self._events: list[Any] = []
        self.allowance = AbsenceAllowance(
            self.applier, extension, self.snapshots, self.disk, self._events.append, trailing_entries
        )
        self.allowance.measure()

    def apply(self, entry_count: int, entry_bytes: int = MIB - ENTRY_COST_BYTES) -> int:
        """Apply entries, by default at a cost of 1 MiB each. Return the number of the last entries that may stay."""
        for _ in range(entry_count):
            self.applier.applied_index += 1
            self.applier.applied_bytes += entry_bytes
            self.allowance.measure()
        after = self._events[-1].after
        return 0 if after == INDEX_MAX else self.applier.applied_index - after


def test_allowance_begins_at_the_start_and_stays_below_the_size_of_the_snapshot() -> None:
    node = Measured()
    assert node.apply(99) == 99
    assert 96 <= node.apply(1000) < 100
    assert len(node.allowance._marks) <= MARKS_MAX


def test_small_entries_count_for_the_work_of_applying_them() -> None:
    node = Measured()
    node.snapshots.newest.size_bytes = 100 * ENTRY_COST_BYTES
    assert 96 <= node.apply(1000, entry_bytes=1) < 100


def test_small_changes_count_with_the_size_of_their_pages() -> None:
    node = Measured()
    assert node.apply(10, entry_bytes=1000) == 10
    node.written_bytes = 100 * MIB
    assert node.apply(1, entry_bytes=1000) == 0


def test_allowance_is_half_of_the_spare_disk_space_and_ends_at_the_reserve() -> None:
    node = Measured()
    node.apply(50)
    node.disk.space = DiskSpace(1040 * MIB, 1000 * MIB)
    assert 17 <= node.apply(1) < 20
    node.disk.space = DiskSpace(999 * MIB, 1000 * MIB)
    assert node.apply(1) == 0
    node.disk.space = DiskSpace()
    assert node.apply(5) == 0, "the free space is unknown"


def test_fewer_trailing_entries_than_by_default_allow_nothing() -> None:
    assert Measured(trailing_entries=9_999).apply(10) == 0


CONFIG = geraft.Config(compaction_log_bytes=0, cache_bytes_max=MIB // 4)


def core(nodes: OpenedNodes, id: str) -> Any:
    return nodes[id].node.raft_node._runtime.parts.raft


def upload(nodes: OpenedNodes, name: str, size_mib: int) -> None:
    """Save a file, and let all running nodes make a snapshot of it."""
    node = nodes[nodes.leader()].node
    Uploads(node).save(name, [os.urandom(MIB // 2)] * 2 * size_mib)
    index = node.read_index()
    for store in nodes.running.values():
        store.wait_until_applied(index)
        store.node.take_snapshot()


def have_cut_beyond(nodes: OpenedNodes, index: int) -> bool:
    return all(nodes.status(id).log_base_index > index for id in nodes.running)


def is_cutting(raft: Any) -> bool:
    return cut_index(raft) > max(raft.log.base.index, raft.cut.futile_index)


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[OpenedNodes]:
    """Three nodes with 12 MiB of data. Each of them allows an absence that begins now."""
    with closing(OpenedNodes(tmp_path, Structures, lambda _: CONFIG, timeout_seconds=60)) as nodes:
        upload(nodes, "earlier", 12)
        wait_until("allowed", lambda: all(core(nodes, id).cut.allowed_after < INDEX_MAX for id in nodes.members))
        yield nodes


def stop_follower(nodes: OpenedNodes) -> tuple[str, int]:
    """Stop a follower that has all entries. Return its id and its last entry."""
    leader = nodes.leader()
    away = next(id for id in nodes.members if id != leader)
    index = nodes[leader].node.read_index()
    wait_until("all know it", lambda: all(core(nodes, id).cut.members_need_after >= index for id in nodes.members))
    nodes.stop(away)
    return away, index


def fetches_snapshot(nodes: OpenedNodes, away: str, left_index: int) -> bool:
    """Start a node again, and return whether it needs a snapshot to catch up."""
    index = nodes[nodes.leader()].node.read_index()
    nodes.start(away)
    nodes[away].wait_until_applied(index)
    assert Uploads(nodes[away].node).exists("last")
    return core(nodes, away).log.base.index > left_index  # the nodes make snapshots only on request


@pytest.mark.slow
@pytest.mark.parametrize("leader_changes", [False, True])
def test_member_that_has_missed_little_gets_it_from_the_log(nodes: OpenedNodes, leader_changes: bool) -> None:
    away, left_index = stop_follower(nodes)
    assert nodes[nodes.leader()].node.raft_node._runtime.parts.extension.written_bytes() >= 12 * MIB
    if leader_changes:
        (other,) = nodes.running.keys() - {nodes.leader()}
        with geraft.Client([nodes.members[other]]) as client:
            client.transfer_leadership(other, timeout_seconds=60)
    for name in "first", "second", "last":
        upload(nodes, name, 1)
    wait_until("the earlier entries are cut", lambda: have_cut_beyond(nodes, left_index // 2))
    wait_until("the cuts have ended", lambda: not any(is_cutting(core(nodes, id)) for id in nodes.running))
    assert not fetches_snapshot(nodes, away, left_index)


@pytest.mark.slow
def test_log_is_cut_although_a_member_never_returns(nodes: OpenedNodes) -> None:
    away, left_index = stop_follower(nodes)
    for _ in range(7):
        upload(nodes, "passing", 3)
        Uploads(nodes[nodes.leader()].node).delete("passing")
    upload(nodes, "last", 1)
    wait_until("the logs are cut", lambda: have_cut_beyond(nodes, left_index + 20))
    assert fetches_snapshot(nodes, away, left_index)


class Shop(Structures):
    @geraft.command
    def sell(self) -> None:
        self.dict("sales").incr("tea")


@pytest.mark.slow
def test_member_whose_app_may_be_edited_gets_a_snapshot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The member may return with an edited command."""
    monkeypatch.setattr(NodeExtension, "is_editable", True)
    with closing(OpenedNodes(tmp_path, Shop, lambda _: CONFIG, timeout_seconds=60)) as nodes:
        upload(nodes, "earlier", 12)
        for store in nodes.running.values():
            store.node.raft_node._runtime.parts.absence_allowance.measure()
        away, left_index = stop_follower(nodes)
        nodes[nodes.leader()].sell()
        for name in "first", "second", "last":
            upload(nodes, name, 1)
        wait_until("the logs are cut", lambda: have_cut_beyond(nodes, left_index + 1))
        assert fetches_snapshot(nodes, away, left_index)
