"""The interface through which the transport uses its node."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import Any, Protocol

from geraft.calls.requests import AdminRequest, Call, Consistency
from geraft.config import Config
from geraft.core.admission import Contact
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
    """Interface to the node behind a transport. Safe in any thread; must not block unless stated otherwise."""

    @property
    def cluster_id(self) -> str: ...

    @property
    def birth(self) -> str:
        """Return the name of the birth in the node's latest configuration; "" if there is none."""
        return ""

    @property
    def leads(self) -> bool:
        return False

    @property
    def is_undecided(self) -> bool:
        """Return whether the node has neither founded nor joined a cluster yet. While this is true, cluster_id may
        change."""

    @property
    def node_id(self) -> str: ...

    @property
    def store_id(self) -> str: ...

    @property
    def group(self) -> str:
        """Return the name of the node's group if the process holds nodes of several groups; else ""."""

    def admit(self, header: pb.Header, contact: Contact) -> PeerRefusal | None:
        """Return why the contact with this header is rejected; None if it is accepted."""

    def note_rival_leader(self, header: pb.Header) -> None:
        """Note that the leader of another cluster has tried to connect to this node under its name."""

    def store_of(self, id: str) -> str:
        """Return the id of the store that the member's messages have come from; "" if none has arrived."""

    def recorded_store_of(self, id: str) -> str:
        """Return the id of the member's store in the newest configuration; "" if it has none."""
        return ""

    def is_member(self, id: str) -> bool:
        """Whether the newest configuration includes this server."""

    def deliver(self, message: PeerMessage) -> None:
        """Process a message of an admitted peer."""

    def deliver_note(self, note: QuiesceNote | MemberSupport) -> None:
        """Process a member's notification about quiescence or about its feature level. These are not Raft messages."""

    def answer_read_question(self, sender: str, sender_store: str, term: int) -> ReadIndexAnswer:
        """Answer an admitted peer's request for the read index in this term. Runs on the hub."""

    def submit(self, *calls: Waiter) -> None:
        """Process writes, reads and tuning requests of clients. Each call is answered with waiters.finish or
        waiters.fail."""

    def read_directly(self, request: bytes, consistency: Consistency, min_index: int) -> bytes | None:
        """Run process_read in the calling thread and return the answer.

        Returns None if the read needs another thread, another member or a long wait. Raises the errors of a read. May
        block, so call it through run_blocking.
        """

    def resubmit(self, calls: list[Call]) -> None:
        """Take back forwarded calls that were certainly not executed, and queue them until there is a leader."""

    def submit_admin_request(self, admin_request: AdminRequest) -> None:
        """Process a caller's admin request. Answered with waiters.finish or waiters.fail."""

    def resubmit_admin_request(self, admin_request: AdminRequest) -> None:
        """Queue a forwarded admin request again, as its receiver is no longer the leader, or has not got it."""

    def read_feed(self, ask: FeedRequest) -> FeedPage:
        """Return the next entries of a feed. If there are none yet, block for about the wait time in the request.

        Raises the errors of feeds.items.Source.
        """

    def record_admin_act(self, who: str, did: str) -> None:
        """Record an admin action in the log, without waiting for the entry."""

    @property
    def access_rules(self) -> AccessRules | None:
        """Access rules for keys as of the last applied entry; None if there are none."""

    def read_signals(self, after: int, wait_seconds: float) -> pb.ReadSignalsRep:
        """Return the signals with a number above `after`. Blocks until there are some, at most for wait_seconds."""

    def cluster_info(self) -> pb.ClusterInfoRep: ...

    def status(self, *, makes_read: bool = False) -> pb.StatusRep:
        """Return the node's status. With makes_read, block for the current read of a readiness probe first."""

    def measurements(self) -> pb.MeasureRep: ...

    @property
    def config(self) -> Config: ...

    def tuning(self, changes: Mapping[str, float]) -> Waiter:
        """Return a call that changes settings when it is submitted. The result of the call is the new Config."""

    def reading_snapshot(self, last_entry: EntryId) -> AbstractContextManager[tuple[Snapshot, Iterator[bytes]]]:
        """Provide a snapshot and its data, and keep them from being deleted within the context.

        Raises KeyError if the node does not have the snapshot, and any exception of the app. May block, so call it
        through run_blocking.
        """

    def visit(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        """Respond to an HTTP request for a page, as a WSGI application. May block, so call it through run_blocking."""

    def run_blocking(self, run: Callable[[], None], *, name: str) -> None:
        """Schedule the function on a thread where it may call the app and may block. Safe in any thread."""

    @property
    def newest_snapshot(self) -> Snapshot | None:
        """Newest recorded snapshot."""

    def take_snapshot(self) -> Waiter:
        """Start to make a snapshot. Returns a waiter that receives the snapshot's index."""

    def peer_connected(self, peer: str, carrier: str) -> None:
        """Handle a replication stream that is up and that the peer has accepted. Earlier messages may have been lost.

        carrier: "frames" or "grpc".
        """

    def peer_disconnected(self, peer: str, reason: str) -> None:
        """Handle the end of the replication stream to the peer."""

    def peer_gone(self, peer: str) -> bool:
        """Handle the exit of the peer's process: no connection with it is open, and nothing listens at its port.

        Returns whether the peer was the leader, in which case an election follows. Runs on the hub.
        """

    def peer_refused(self, peer: str, reason: str, *, passing: bool = False) -> None:
        """Report that the peer rejects this node, or that this node rejects the peer.

        reason: the cause, and what to do about it.
        passing: True if the cause may be temporary.
        """


class SnapshotSink(Protocol):
    """Receives the data of a snapshot. Only one thread or greenlet may call its methods, and they never block."""

    last_entry: EntryId
    offset: int
    """Number of bytes received."""

    @property
    def ended(self) -> bool:
        """Whether the sink accepts no more data."""

    @property
    def full(self) -> bool:
        """Whether the caller must wait before the next `put`."""

    @property
    def complete(self) -> bool:
        """Whether all data of the snapshot was received."""

    def begin(self, snapshot: Snapshot) -> bool:
        """Accept the snapshot record with which a stream begins.

        Returns False if the record is not that of the requested snapshot, or differs from the record of an earlier
        stream of this transfer.
        """

    def put(self, chunk: bytes) -> None: ...

    def finish(self) -> None:
        """Report that all data was received."""

    def fail(self, reason: str) -> None:
        """Report that the remaining data is not available."""
