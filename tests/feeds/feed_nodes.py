"""Nodes in this process for tests of feeds, and consumers that record their items."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from geraft import Config, MemoryStorage, RaftNode, RaftStorage, SimpleRaftApp, to_raft_app
from geraft.errors import Refused
from geraft.feeds import Compacted, Feed, FeedItem
from geraft.simple import MemoryRepository
from geraft.testing.cluster import free_addresses


class Words(SimpleRaftApp):
    """An app whose state is the list of all commands. It refuses commands that start with "no"."""

    def __init__(self) -> None:
        self.words: list[bytes] = []

    def process_read(self, request: bytes) -> bytes:
        return b" ".join(self.words)

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        if request.startswith(b"no"):
            raise Refused("it says no")
        self.words.append(request)
        return request.upper()

    def snapshot(self) -> bytes:
        return b" ".join(self.words)

    def restore(self, snapshot: bytes | None) -> None:
        self.words = (snapshot or b"").split()


def single(storage: RaftStorage | None = None, config: Config | None = None, address: str = "") -> RaftNode:
    """A cluster of one, not started. A storage on disk has its snapshots beside it, and the same address each time."""
    address = address or free_addresses(1)[0]
    app = to_raft_app(Words()) if storage is not None else to_raft_app(Words(), MemoryRepository())
    return RaftNode(app, storage or MemoryStorage(), id="n1", listen=address, bootstrap={"n1": address}, config=config)


@contextmanager
def cluster(size: int = 3) -> Iterator[list[RaftNode]]:
    """Provide this number of running nodes, with a leader."""
    ids = [f"n{number}" for number in range(1, size + 1)]
    bootstrap = dict(zip(ids, free_addresses(size), strict=True))
    nodes = [
        RaftNode(
            to_raft_app(Words(), MemoryRepository()),
            MemoryStorage(),
            id=id,
            listen=address,
            bootstrap=bootstrap,
        )
        for id, address in bootstrap.items()
    ]
    try:
        for node in nodes:
            node.start()
        nodes[0].wait_for_leader(30)
        yield nodes
    finally:
        for node in nodes:
            node.stop()


def words(count: int, start: int = 0) -> list[bytes]:
    return [b"word%d" % number for number in range(start, start + count)]


def taken(feed: Feed, count: int) -> list[FeedItem]:
    """Return the next items, and check that none is a Compacted."""
    items: list[FeedItem] = []
    for item in feed:
        assert isinstance(item, FeedItem), item
        items.append(item)
        if len(items) == count:
            break
    return items


class Consumer(threading.Thread):
    """Reads a feed until it ends, and records its items."""

    def __init__(self, feed: Feed) -> None:
        super().__init__(daemon=True)
        self.feed = feed
        self.items: list[FeedItem | Compacted] = []
        self.error: BaseException | None = None
        self.start()

    def run(self) -> None:
        try:
            for item in self.feed:
                self.items.append(item)
        except BaseException as error:
            self.error = error

    @property
    def commands(self) -> list[bytes]:
        return [item.command for item in self.items if isinstance(item, FeedItem)]


def in_order(items: Iterable[FeedItem | Compacted]) -> bool:
    indexes = [item.index for item in items]
    return indexes == sorted(set(indexes))
