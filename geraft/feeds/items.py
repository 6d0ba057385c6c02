"""The items of a feed, and the requests and answers that it exchanges with nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from geraft.app import LogTime
from geraft.errors import GeraftError, SnapshotFailed
from geraft.pb import geraft_pb2 as pb


class FeedItem(NamedTuple):
    """A committed and applied command.

    index, term: the index and the term of the command's log entry. Indexes increase, but have gaps, because the feed
    skips geraft's internal entries.
    time: the time at which the leader appended the entry, by the cluster's clock.
    command: the bytes that the state machine received.
    result: the state machine's reply. It is a Refused error if the state machine refused the command, which then
    changed nothing. It is None if the result is unknown. A node keeps only the results of the newest entries. It has no
    results from before its start, or from before the first feed was opened.

    A feed does not show the SQL of a geraft.db transaction. It shows only internal commands, which manage the writers'
    turns and carry the changed database pages. For such a command, method_calls() returns an empty list.
    """

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    term: int
    time: LogTime
    command: bytes
    result: bytes | GeraftError | None


class AdminAct(FeedItem):
    """An administrative operation: a change of members, settings or access rules, or a backup.

    The state machine does not receive this operation. The field `command` holds an encoded protobuf message of the type
    AdminAct, which proto/geraft.proto defines.
    """

    __slots__ = ()

    @property
    def who(self) -> str:
        """A description of the client that performed the operation."""
        return pb.AdminAct.FromString(self.command).who

    @property
    def did(self) -> str:
        """A description of the operation."""
        return pb.AdminAct.FromString(self.command).did


class Compacted:
    """The item that a feed yields when the entries that it needs next have already been removed from the log.

    When you get this item, rebuild your own data, such as a search index, from the cluster's current state. Read that
    state with queries, or get it as bytes from snapshot(). Then continue to read the feed.

    index: the index of the last log entry that the feed has missed. From now on, queries return a state that includes
    all entries up to this index, and perhaps later ones. So the next items may repeat changes that your queries have
    already returned.
    """

    def __init__(self, index: int, read: Callable[[], tuple[int, Iterator[bytes]]] | None = None) -> None:
        self.index = index
        self._read = read

    def __repr__(self) -> str:
        return f"<Compacted up to {self.index}>"

    def snapshot(self) -> Iterator[bytes]:
        """Return the newest snapshot as chunks of bytes. Their format is defined by the state machine's
        open_snapshot().

        This sets `index` to the index of the snapshot, and the feed continues directly after that index.

        Raises SnapshotFailed if the node runs in another process. In that case, read the state with queries. Queries
        are also the way to read dicts and other structures if the cluster has SQLite databases. The snapshot of such a
        cluster contains not only the structures, but also the content of the databases.
        """
        if self._read is None:
            raise SnapshotFailed("the node runs in another process: read the state by queries, or take a backup")
        self.index, chunks = self._read()
        return chunks


class FeedRequest(NamedTuple):
    """A feed's request to a node.

    mark: the consumer's position, to be saved before entries are read; None to save nothing.
    of_node: whether the feed belongs to this node. If so, the node adds its store id to the mark.
    after: the index after which entries are wanted.
    bytes_max: the approximate maximum size of the entries. With 0, the node only reports how far it has applied the
    log.
    wait_seconds: how long the node waits for entries.
    client: the caller's name in the access rules. Commands for keys that this client may not read are left out.
    acts: whether to include administrative operations.
    whole: whether to return all entries as they are in the log, without waiting. The continuous backup uses this.
    """

    mark: pb.FeedMark | None = None
    of_node: bool = True
    after: int = 0
    bytes_max: int = 0
    wait_seconds: float = 0.0
    client: str = ""
    acts: bool = False
    whole: bool = False


class FeedPage(NamedTuple):
    """The answer to a FeedRequest.

    upto: the index up to which the page is complete.
    compacted: the report of a gap, if the next entries have been removed from the log. The page then has no items.
    mark: the position that was saved, if the request contained one.
    generation: the cluster's current generation, which rises with each recovery or restore.
    batches: the encoded EntryBatch messages for a request with `whole`. Then `upto` is the last entry that the node
    could return.
    """

    items: Sequence[FeedItem]
    upto: int
    compacted: Compacted | None = None
    mark: pb.FeedMark | None = None
    generation: int = 0
    batches: Sequence[bytes] = ()


class FeedSource(NamedTuple):
    """The node or client from which a feed gets its items.

    ask: a function that sends a request and returns the answer. It blocks for up to about the request's wait_seconds.
    It raises FeedTaken or another NothingHappened error, and may raise OutcomeUnknown if the request saves a position.
    is_over: a function that returns whether the feed has ended, because the node was stopped or the client was closed.
    """

    ask: Callable[[FeedRequest], FeedPage]
    is_over: Callable[[], bool]
