"""What the transport needs of the node it serves."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import Any, Protocol

from geraft.calls.requests import AdminRequest, Call
from geraft.config import Config
from geraft.core.entries import EntryId
from geraft.core.membership import Refusal
from geraft.core.messages import PeerMessage
from geraft.core.snapshots import Snapshot
from geraft.feeds.items import Ask, Page
from geraft.pb import geraft_pb2 as pb
from geraft.rights import AccessRules
from geraft.threads.waiters import Waiter
from geraft.transport.keepalive import QuiesceNote


class Services(Protocol):
    """The node behind a transport. Every method is called from any thread and must not block."""

    @property
    def cluster_id(self) -> str: ...

    @property
    def node_id(self) -> str: ...

    @property
    def store_id(self) -> str: ...

    @property
    def group(self) -> str:
        """The cluster's group, where the process holds nodes of several; else empty."""

    def admit(self, sender: str, sender_store: str) -> Refusal | None:
        """Whether messages of this sender, from this store, are heard: None, or why not."""

    def is_member(self, id: str) -> bool:
        """Whether the newest configuration that we have names this server."""

    def deliver(self, message: PeerMessage) -> None:
        """A message of an admitted peer, meant for us."""

    def deliver_note(self, note: QuiesceNote) -> None:
        """What another process says of quiescence, of an admitted peer."""

    def submit(self, *calls: Waiter) -> None:
        """Callers' writes, reads and tunings; each is to be answered with waiters.finish or waiters.fail."""

    def resubmit(self, calls: list[Call]) -> None:
        """Calls that were forwarded to the leader and certainly did not happen: they wait for a leader again."""

    def submit_admin_request(self, admin_request: AdminRequest) -> None:
        """A caller's admin request for the leader; to be answered with waiters.finish or waiters.fail."""

    def resubmit_admin_request(self, admin_request: AdminRequest) -> None:
        """An admin request that was forwarded to who leads no more: it waits for the next leader."""

    def read_feed(self, ask: Ask) -> Page:
        """The next entries of a feed. Blocks, for about as long as the consumer waits. Raises as feeds.items.Source."""

    def record_act(self, who: str, did: str) -> None:
        """Have it stand in the log who did what only admins may. Nobody waits for that."""

    @property
    def access_rules(self) -> AccessRules | None:
        """What clients may do with keys, as far as the node has applied the log; None if nobody has a rule."""

    def read_signals(self, after: int, wait_seconds: float) -> pb.ReadSignalsRep:
        """What the node has told by signals after this number. Blocks until there is some, for at most so long."""

    def cluster_info(self) -> pb.ClusterInfoRep: ...

    def status(self) -> pb.StatusRep: ...

    def measurements(self) -> pb.MeasureRep: ...

    @property
    def config(self) -> Config: ...

    def tuning(self, changes: Mapping[str, float]) -> Waiter:
        """What to submit for settings to be changed; its result is the new Config."""

    def reading_snapshot(self, last_entry: EntryId) -> AbstractContextManager[tuple[Snapshot, Iterator[bytes]]]:
        """A snapshot and its bytes, which stay as long as the context lasts. Raises KeyError if it is not held, and
        what the app raises. May block: for run_beside_app."""

    def visit(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        """Answer a request over HTTP that asks for a page: a WSGI application. May block: for run_beside_app."""

    def run_beside_app(self, run: Callable[[], None], *, name: str) -> None:
        """Run it soon where methods of the app may be called, and may block. Any thread."""

    @property
    def newest_snapshot(self) -> Snapshot | None:
        """The newest one that is recorded."""

    def take_snapshot(self) -> Waiter:
        """Have a snapshot made; the waiter gets its index."""

    def peer_connected(self, peer: str, carrier: str) -> None:
        """The replication stream to the peer is up, and the peer hears us. What was sent before may be lost. carrier:
        frames or grpc."""

    def peer_disconnected(self, peer: str, reason: str) -> None:
        """The replication stream to the peer broke."""

    def peer_gone(self, peer: str) -> bool:
        """The process of the peer has ended: no connection with it is left, and nobody listens at its port.

        Gives whether it led, so that an election will follow. On the hub."""

    def peer_refused(self, peer: str, sentence: str, *, passing: bool = False) -> None:
        """The peer does not hear us, or we do not hear it; the sentence says why and what to do. passing: it may well
        end by itself."""


class SnapshotSink(Protocol):
    """Takes the bytes of a snapshot that is fetched. One thread or greenlet puts; what it asks never blocks."""

    last_entry: EntryId
    offset: int
    """Bytes that were put."""

    @property
    def ended(self) -> bool:
        """No more is wanted."""

    @property
    def full(self) -> bool:
        """Wait before the next put."""

    @property
    def complete(self) -> bool:
        """All that the record tells of was put."""

    def begin(self, snapshot: Snapshot) -> bool:
        """The record at the head of a stream; False if it is not the one that is wanted, or another than before."""

    def put(self, chunk: bytes) -> None: ...

    def finish(self) -> None:
        """All of it was put."""

    def fail(self, sentence: str) -> None:
        """The rest can't be had."""
