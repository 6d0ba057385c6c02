"""The node as the transport sees it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import Any, Protocol

from geraft.calls.requests import AdminRequest, Call, Consistency
from geraft.config import Config
from geraft.core.entries import EntryId
from geraft.core.membership import PeerRefusal
from geraft.core.messages import PeerMessage, ReadIndexAnswer
from geraft.core.snapshots import Snapshot
from geraft.feeds.items import FeedPage, FeedRequest
from geraft.pb import geraft_pb2 as pb
from geraft.rights import AccessRules
from geraft.threads.waiters import Waiter
from geraft.transport.members.keepalive import QuiesceNote
from geraft.transport.members.member_support import MemberSupport


class Services(Protocol):
    """Interface to the node behind a transport. Any thread; must not block unless stated otherwise."""

    @property
    def cluster_id(self) -> str: ...

    @property
    def is_undecided(self) -> bool:
        """Whether the node has neither founded nor joined a cluster. Until it has, cluster_id may change."""

    @property
    def node_id(self) -> str: ...

    @property
    def store_id(self) -> str: ...

    @property
    def group(self) -> str:
        """Group of the cluster if the process holds nodes of several groups; else ""."""

    def admit(self, sender: str, sender_store: str) -> PeerRefusal | None:
        """Why messages of this sender and store are rejected; None if they are accepted."""

    def store_of(self, id: str) -> str:
        """Id of the store from which this node gets the member's messages; "" if it has got none."""

    def is_member(self, id: str) -> bool:
        """Whether the newest configuration includes this server."""

    def deliver(self, message: PeerMessage) -> None:
        """Process a message of an admitted peer."""

    def deliver_note(self, note: QuiesceNote | MemberSupport) -> None:
        """Process an admitted peer's note about quiescence or its feature level."""

    def answer_read_question(self, sender: str, sender_store: str, term: int) -> ReadIndexAnswer:
        """Answer an admitted peer that asks in this term what is committed. On the hub."""

    def submit(self, *calls: Waiter) -> None:
        """Process callers' writes, reads and tuning requests. Each is answered with waiters.finish or waiters.fail."""

    def read_directly(self, request: bytes, consistency: Consistency, min_index: int) -> bytes | None:
        """Run process_read in the calling thread; None if the read needs another thread or member, or a long wait.
        Raises the errors of a read. May block; for run_blocking."""

    def resubmit(self, calls: list[Call]) -> None:
        """Queue forwarded calls again that were certainly not executed, until there is a leader."""

    def submit_admin_request(self, admin_request: AdminRequest) -> None:
        """Process a caller's admin request. Answered with waiters.finish or waiters.fail."""

    def resubmit_admin_request(self, admin_request: AdminRequest) -> None:
        """Queue a forwarded admin request again, as the receiver does not lead any more."""

    def read_feed(self, ask: FeedRequest) -> FeedPage:
        """Next entries of a feed. Blocks about as long as the consumer wants to wait. Raises as feeds.items.Source."""

    def record_admin_act(self, who: str, did: str) -> None:
        """Record an admin action in the log, without waiting for the entry."""

    @property
    def access_rules(self) -> AccessRules | None:
        """Access rules for keys as of the last applied entry; None if there are none."""

    def read_signals(self, after: int, wait_seconds: float) -> pb.ReadSignalsRep:
        """Signals with a number above `after`. Blocks until there are some, at most for wait_seconds."""

    def cluster_info(self) -> pb.ClusterInfoRep: ...

    def status(self) -> pb.StatusRep: ...

    def measurements(self) -> pb.MeasureRep: ...

    @property
    def config(self) -> Config: ...

    def tuning(self, changes: Mapping[str, float]) -> Waiter:
        """Request to submit for a change of settings; its result is the new Config."""

    def reading_snapshot(self, last_entry: EntryId) -> AbstractContextManager[tuple[Snapshot, Iterator[bytes]]]:
        """A snapshot and its data, which are kept while the context lasts. Raises KeyError if the node does not have
        it, and any exception of the app. May block; for run_blocking."""

    def visit(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        """Respond to an HTTP request for a page, as a WSGI application. May block; for run_blocking."""

    def run_blocking(self, run: Callable[[], None], *, name: str) -> None:
        """Run the function soon where methods of the app may be called and may block. Any thread."""

    @property
    def newest_snapshot(self) -> Snapshot | None:
        """Newest recorded snapshot."""

    def take_snapshot(self) -> Waiter:
        """Make a snapshot. The waiter gets its index."""

    def peer_connected(self, peer: str, carrier: str) -> None:
        """The replication stream to the peer is up, and the peer accepts this node. Earlier messages may be lost.
        carrier: frames or grpc."""

    def peer_disconnected(self, peer: str, reason: str) -> None:
        """The replication stream to the peer is down."""

    def peer_gone(self, peer: str) -> bool:
        """The peer's process has ended: no connection with it is open, and nothing listens at its port. Returns whether
        the peer led, so that an election follows. On the hub."""

    def peer_refused(self, peer: str, reason: str, *, passing: bool = False) -> None:
        """The peer rejects this node, or this node rejects the peer. sentence: the reason, and what to do. passing: the
        reason may resolve itself."""


class SnapshotSink(Protocol):
    """Receives the data of a snapshot. One thread or greenlet calls it; never blocks."""

    last_entry: EntryId
    offset: int
    """Number of bytes received."""

    @property
    def ended(self) -> bool:
        """No more data is wanted."""

    @property
    def full(self) -> bool:
        """The caller must wait before the next `put`."""

    @property
    def complete(self) -> bool:
        """All data of the snapshot was received."""

    def begin(self, snapshot: Snapshot) -> bool:
        """Accept the snapshot record at the head of a stream. Returns False if it is not the requested one, or differs
        from that of an earlier stream."""

    def put(self, chunk: bytes) -> None: ...

    def finish(self) -> None:
        """All data was received."""

    def fail(self, reason: str) -> None:
        """The remaining data is not available."""
