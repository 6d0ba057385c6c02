"""Feeds read only committed and applied entries, also while the store still contains others."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

from geraft.core.entries import EntryBatch, EntryKind, EntryTime
from geraft.core.snapshots import Snapshot
from geraft.feeds.items import FeedItem
from geraft.replicated.cluster_state import ClusterState
from geraft.replicated.encoding import encode_session_write
from geraft.runtime.reads.feeds import AppliedLog
from geraft.runtime.reads.recent_entries import RecentEntries
from geraft.storage import MemoryStorage
from geraft.storage.base import Identity


def batch(first_index: int, *commands: bytes, term: int = 1, kind: EntryKind = EntryKind.COMMAND) -> EntryBatch:
    return EntryBatch(term=term, first_index=first_index, kind=kind, commands=commands, time=EntryTime(first_index, 0))


class Node:
    """The node whose log is read. applied_index, durable_index, newest: as the node reports them."""

    def __init__(self, *batches: EntryBatch) -> None:
        self.storage = MemoryStorage()
        self.storage.open()
        self.storage.initialise(Identity("c", "n", "s"), batches)
        self.applied_index = self.durable_index = batches[-1].last_index
        self.newest: Snapshot | None = None
        self.recent, self.cluster_state = RecentEntries(), ClusterState()
        self.shown_in_feed = list
        node: Any = self
        self.log = AppliedLog(node, self.storage, node, durable_index=lambda: self.durable_index)

    def after(self, index: int, bytes_max: int = 1 << 20) -> list[bytes]:
        return commands(self.log.read(index, bytes_max).items)


def commands(items: Sequence[FeedItem]) -> list[bytes]:
    return [item.command for item in items]


def test_feed_ignores_uncommitted_entries_of_a_deposed_leader() -> None:
    node = Node(batch(1, b"one"), batch(2, b"never committed"))
    # Entry 2 of the new leader was committed by others and applied from memory. The disk still has the old entry.
    node.durable_index = 1
    assert node.after(0) == [b"one"] and node.after(1) == []
    node.storage.write(None, [batch(2, b"two", term=2)])
    node.durable_index = 2
    assert node.after(1) == [b"two"]


def test_feed_returns_applied_entries_only() -> None:
    node = Node(batch(1, b"one", b"two", b"three"))
    node.applied_index = 2
    assert node.after(0) == [b"one", b"two"]


def test_feed_reads_new_entries_with_results_from_memory_and_older_ones_from_disk() -> None:
    node = Node(batch(1, b"one", b"two"), batch(3, b"three", b"four"))
    node.log.read(4, 1)  # after the first read, new entries are kept in memory
    node.recent.add(batch(3, b"three", b"four"), [b"3", b"4"])
    first = node.log.read(0, 1 << 20)
    assert [(item.command, item.result) for item in first.items] == [(b"one", None), (b"two", None)]
    rest = node.log.read(3, 1 << 20)
    assert [(item.index, item.command, item.result) for item in rest.items] == [(4, b"four", b"4")]


def test_feed_skips_entries_without_a_command() -> None:
    node = Node(batch(1, b"", kind=EntryKind.NOOP), batch(2, b"two"), batch(3, b"", kind=EntryKind.NOOP))
    page = node.log.read(0, 1 << 20)
    assert commands(page.items) == [b"two"] and page.upto == 3


def test_feed_contains_a_repeated_write_once() -> None:
    from geraft.replicated.sessions import SessionLimits, open_session_command

    written = encode_session_write(7, 1, 1, b"once")
    late = encode_session_write(9, 1, 1, b"of a session that expired")
    node = Node(batch(1, open_session_command(SessionLimits(), 7), written, written, late, kind=EntryKind.SESSION))
    outcomes = [
        node.cluster_state.apply(index, command, lambda command, index: b"done")
        for index, command in enumerate((open_session_command(SessionLimits(), 7), written, written, late), 1)
    ]
    assert node.after(0) == [b"once"]
    restored = ClusterState.decode(node.cluster_state.encode())
    node.cluster_state = restored
    assert node.after(0) == [b"once"], "also after a restart from a snapshot"
    node.log.read(4, 1)
    node.recent.add(
        batch(1, open_session_command(SessionLimits(), 7), written, written, late, kind=EntryKind.SESSION), outcomes
    )
    (item,) = node.log.read(0, 1 << 20).items
    assert (item.index, item.result) == (2, b"done")


def test_feed_behind_the_log_gets_compacted() -> None:
    node = Node(batch(1, b"one"), batch(2, b"two"))
    node.storage._batches = node.storage._batches[1:]  # like after a cut
    page = node.log.read(0, 1)
    assert page.compacted is None and page.upto == 0, "its snapshot is about to be recorded"
    node.newest = SimpleNamespace(index=1)  # type: ignore[assignment]
    page = node.log.read(0, 1)
    assert page.compacted is not None and page.compacted.index == 1
    assert node.after(1) == [b"two"]
