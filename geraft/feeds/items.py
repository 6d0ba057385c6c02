"""The items of a feed, and the requests and answers that it exchanges with nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from geraft.app import LogTime
from geraft.errors import GeraftError, SnapshotFailed
from geraft.pb import geraft_pb2 as pb


class FeedItem(NamedTuple):
    """A committed and applied command.

    index, term: those of its entry; indexes ascend, with gaps for geraft's own entries. time: log time, when the leader
    appended it. command: the bytes that the app got. result: the app's reply. It is a Refused if the app refused the
    command, which then changed nothing. It is None if the result is unknown: a node keeps only the results of the
    newest entries, and none from before its start or from before the first feed.

    Transactions of geraft.db appear as commands for leases and pages, without their SQL. method_calls returns no call
    for them.
    """

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    term: int
    time: LogTime
    command: bytes
    result: bytes | GeraftError | None


class AdminAct(FeedItem):
    """An administrative operation: a change of members, settings or access rules, or a backup.

    The app does not get it. Its command is an encoded AdminAct of proto/geraft.proto.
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
    """Item that reports a gap: the next entries have been removed from the log.

    Rebuild your data from the app's state, and then continue with the following items.

    index: the following items come after this entry. Queries from now on return a state that includes all entries up to
    it, and perhaps later ones: the first items may then repeat changes that you have seen. `snapshot` returns the state
    as bytes.
    """

    def __init__(self, index: int, read: Callable[[], tuple[int, Iterator[bytes]]] | None = None) -> None:
        self.index = index
        self._read = read

    def __repr__(self) -> str:
        return f"<Compacted up to {self.index}>"

    def snapshot(self) -> Iterator[bytes]:
        """Return the newest snapshot of the app in chunks, as from its open_snapshot. The following items continue
        right after it.

        Sets `index` to the index of the snapshot. Raises SnapshotFailed if the node runs in another process. In that
        case, read the state with queries.

        In a cluster with databases the snapshot includes their pages, so read the structures with queries instead.
        """
        if self._read is None:
            raise SnapshotFailed("the node runs in another process: read the state by queries, or take a backup")
        self.index, chunks = self._read()
        return chunks


class FeedRequest(NamedTuple):
    """A request to a node.

    mark: a position to write first. of_node: the feed belongs to this node, which adds its store id to the mark. after,
    bytes_max: the entries wanted, and about how many bytes of them; 0 bytes only asks how far the node has applied the
    log. wait_seconds: how long to wait for entries. client: the caller, as in a Caller; commands for keys that it may
    not read are left out. acts: include administrative operations.
    """

    mark: pb.FeedMark | None = None
    of_node: bool = True
    after: int = 0
    bytes_max: int = 0
    wait_seconds: float = 0.0
    client: str = ""
    acts: bool = False


Ask = FeedRequest
"""The earlier name of FeedRequest, which released plugins import."""


class FeedPage(NamedTuple):
    """The answer to a FeedRequest.

    mark: the written position, if one was requested. upto: the page is complete up to this entry. compacted: set if the
    next entries have been removed; there are no items then. generation: the present one, as in LogTime.
    """

    items: Sequence[FeedItem]
    upto: int
    compacted: Compacted | None = None
    mark: pb.FeedMark | None = None
    generation: int = 0


class FeedSource(NamedTuple):
    """The node or client from which a feed gets its items.

    ask: blocks for about wait_seconds. Raises FeedTaken, NothingHappened errors, and for marks OutcomeUnknown. is_over:
    whether there will be no further items, as the node was stopped or the client closed.
    """

    ask: Callable[[FeedRequest], FeedPage]
    is_over: Callable[[], bool]
