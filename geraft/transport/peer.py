"""What a node has to do with one member: it sends requests, asks, forwards calls, and checks what is answered."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from geraft.calls.requests import ANSWER_GRACE_SECONDS, AdminRequest, Call
from geraft.common.logs import Logger
from geraft.config import ENVELOPE_BYTES, Config
from geraft.core.entries import EntryId
from geraft.core.messages import AppendEntries, Heartbeat, PeerMessage, TimeoutNow
from geraft.errors import GeraftError, NodeFull, NodeStopped, NoLeader, NotLeader, OutcomeUnknown, Rejected
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic
from geraft.threads.waiters import fail, finish
from geraft.transport import failures, wire
from geraft.transport.admin_requests import decode_answer, encode_admin_request
from geraft.transport.dialer import Dialer
from geraft.transport.groups import metadata_of
from geraft.transport.grpc_mode import GrpcMode
from geraft.transport.inbound import refusal_of
from geraft.transport.keepalive import KeepAlive, QuiesceAnswer
from geraft.transport.lazy_grpc import grpc
from geraft.transport.peer_streams import Connection, Link
from geraft.transport.services import Services, SnapshotSink
from geraft.transport.snapshots import SnapshotFetches
from geraft.transport.wire import BadMessage

log = Logger(__name__)

REFUSED_PAUSE_SECONDS = 5.0
"""For which a peer whose replies we refuse hears nothing more of us: it shall ask, and be told why."""
PASSING_PAUSE_SECONDS = 0.5
"""The same, where the reason may well pass by itself: its process does not hold the group (yet)."""

REFUSALS = ("FAILED_PRECONDITION", "INVALID_ARGUMENT", "PERMISSION_DENIED")
"""A peer ends an RPC with these if it does not hear us."""


class PeerLink:
    """Everything open towards one peer. For any thread, but closed where gRPC may be used."""

    def __init__(
        self,
        services: Services,
        mode: GrpcMode,
        config: Config,
        peer: str,
        address: str,
        dialer: Dialer,
        connect: Callable[[Link], Connection],
    ) -> None:
        """address: the peer's, as all know it; dialer: makes our channels to it. connect: gives what carries our
        messages, and brings us the replies."""
        self._services = services
        self._metadata = metadata_of(services.group)
        self._mode = mode
        self._config = config
        self.peer = peer
        self.address = address
        self._closed = False
        self._refused_until = 0.0
        self._admin_requests: set[AdminRequest] = set()
        self._questions: set[object] = set()  # of Raft's, to which no answer has come
        self._over_tls = " over TLS" if dialer.encrypts else ""
        self._fetches = SnapshotFetches(self, services, mode, dialer)
        self._connection = connect(self)

    @property
    def up(self) -> bool:
        """Whether the replication stream is up."""
        return self._connection.up

    @property
    def stands(self) -> bool:
        """Whether any stream to the peer is up."""
        return self._connection.stands

    @property
    def busy(self) -> bool:
        """Whether callers, or we ourselves, wait for an answer of the peer."""
        return bool(self._admin_requests or self._questions or self._connection.unanswered)

    @property
    def command_bytes_max(self) -> int:
        """The size of a command that the peer takes in an append, as far as we know."""
        return self._connection.message_bytes_max - ENVELOPE_BYTES

    @property
    def keepalive(self) -> KeepAlive | None:
        """The keep-alive of the peer's process, where there is one and it is felt."""
        return self._connection.keepalive

    def header(self) -> bytes:
        """What a stream is opened with: who we are and whom we mean."""
        return wire.header_to(self.peer, self._services).SerializeToString()

    def tune(self, config: Config) -> None:
        """Go by another config from now on. Any thread."""
        self._config = config
        self._connection.tune(config)

    def send(self, message: PeerMessage) -> None:
        """Send a request; may be lost. Any thread; never blocks."""
        if self._refused_until and isinstance(message, AppendEntries | Heartbeat) and monotonic() < self._refused_until:
            return
        encoded = wire.encode(message, self._services.cluster_id, self.peer, self._services.group)
        if isinstance(message, TimeoutNow):
            self.ask("TimeoutNow", encoded, None)  # the election that follows is the answer
        else:
            self._connection.put(wire.KINDS[type(message)], encoded)

    def offer_quiesce(self, term: int, last_entry: EntryId, number: int) -> None:
        """Any thread; never blocks."""
        offer = pb.QuiesceReq(
            header=wire.header_to(self.peer, self._services, term),
            last_entry=pb.EntryId(term=last_entry.term, index=last_entry.index),
            number=number,
        )
        self._connection.put(pb.ITEM_KIND_QUIESCE_REQ, offer.SerializeToString())

    def fetch_snapshot(self, sink: SnapshotSink) -> None:
        """Pull a snapshot from the peer into the sink; goes on where it was when the stream breaks. Any thread."""
        self._fetches.start(sink)

    def forward(self, calls: list[Call]) -> None:
        """Send callers' calls to the peer, which is taken for the leader. Any thread; never blocks."""
        self._connection.forward(calls, self._resubmit)

    def _resubmit(self, calls: list[Call], error: GeraftError) -> None:
        log.debug("%d calls forwarded to %s come back: %s", len(calls), self.peer, error)
        self._services.resubmit(calls)

    def close(self) -> None:
        """Close everything; calls that were forwarded are answered. Where gRPC may be used."""
        self._closed = True
        self._fetches.close()
        self._connection.close()

    # Calls of their own

    def ask(self, method: str, encoded: bytes, kind: int | None) -> None:
        """Send a request by a call of its own, whose reply comes as an event, if it comes in time. kind: of the reply;
        None if it says nothing. Any thread; never blocks."""
        self._mode.enter(self._ask, method, encoded, kind, name="geraft question")

    def _ask(self, method: str, encoded: bytes, kind: int | None) -> None:
        question = object()

        def answered(future: Any) -> None:
            self._questions.discard(question)
            try:
                reply = future.result()
                if kind is not None:
                    self.take_encoded(kind, reply)
            except grpc.FutureCancelledError:
                pass
            except grpc.RpcError as error:
                self.failed(error)
            except BadMessage as error:
                log.warning("%s answered what is no reply: %s", self.peer, error)
            except Exception:
                if not self._closed:
                    log.exception("a reply of %s could not be handled", self.peer)

        try:
            rpc: Any = self._connection.channel.get().unary_unary(f"/geraft.Raft/{method}")
            timeout_seconds = self._config.election_timeout_seconds
            future = rpc.future(encoded, timeout=timeout_seconds, metadata=self._metadata, wait_for_ready=True)
        except ValueError:
            return  # the channel was closed meanwhile
        self._questions.add(question)
        future.add_done_callback(answered)

    def forward_admin_request(self, admin_request: AdminRequest) -> None:
        """Ask the peer, which is taken for the leader, to fulfil a caller's request. Any thread; never blocks."""
        self._admin_requests.add(admin_request)
        self._mode.enter(self._ask_for, admin_request, name="geraft admin request")

    def _ask_for(self, admin_request: AdminRequest) -> None:
        method, record = encode_admin_request(admin_request, forwarded=True)

        def answered(future: Any) -> None:
            self._admin_requests.discard(admin_request)
            try:
                finish([admin_request], [decode_answer(admin_request, future.result())])
            except grpc.FutureCancelledError:
                fail([admin_request], OutcomeUnknown("the connection to the leader was closed"))
            except grpc.RpcError as error:
                reason = failures.error_from_rpc(error, self.address, sent=True)
                if isinstance(reason, NotLeader | NoLeader | NodeStopped):
                    self._services.resubmit_admin_request(admin_request)
                else:
                    fail([admin_request], reason)
            except BadMessage as error:
                fail([admin_request], OutcomeUnknown(f"{self.peer} answered what is no answer: {error}"))

        try:
            rpc: Any = self._connection.channel.get().unary_unary(f"/geraft.Raft/{method}")
            future = rpc.future(
                record.SerializeToString(),
                timeout=record.timeout_ms / 1000 + 2 * ANSWER_GRACE_SECONDS,
                metadata=self._metadata,
            )
        except ValueError:  # the channel was closed meanwhile
            self._admin_requests.discard(admin_request)
            self._services.resubmit_admin_request(admin_request)
            return
        future.add_done_callback(answered)

    # Replies

    def take_encoded(self, kind: int, encoded: bytes) -> None:
        """A reply that came by itself. Raises BadMessage."""
        self.take(kind, wire.parse(wire.PARSERS[kind][0], encoded))

    def take(self, kind: int, record: Any) -> None:
        """A reply. Raises BadMessage."""
        reply = wire.PARSERS[kind][1](record)
        if not self.is_heard(record.header):
            return
        if isinstance(reply, QuiesceAnswer):
            self._services.deliver_note(reply)
        else:
            self._services.deliver(reply)

    def is_heard(self, header: pb.Header) -> bool:
        """A reply is checked like a request, and must be the peer's."""
        sentence = refusal_of(header, self._services)
        if not sentence and header.sender != self.peer:
            sentence = f"node {header.sender} answers at {self.address}, not {self.peer}: correct the address"
        if sentence:
            self.not_heard(sentence)
        return not sentence

    # What its connection reports

    def connected(self, carrier: str = "grpc") -> None:
        carrier += self._over_tls
        log.debug("connected to %s at %s (%s)", self.peer, self.address, carrier)
        self._services.peer_connected(self.peer, carrier)

    def disconnected(self, reason: str) -> None:
        log.debug("disconnected from %s at %s: %s", self.peer, self.address, reason)
        self._refused_until = 0.0  # whoever answers next may be another
        if not self._closed:
            self._services.peer_disconnected(self.peer, reason)

    def failed(self, error: Any) -> None:
        """Tell the node if an RPC was refused for what we are, and not for the state of the network."""
        if self._closed:
            return
        code = error.code()
        if code is not None and code.name in REFUSALS:
            self._services.peer_refused(self.peer, error.details() or code.name)
        elif isinstance(failures.error_from_rpc(error, self.address), NodeFull):
            log.info("%s has no place for us just now: %s", self.peer, error.details())
        elif code is grpc.StatusCode.RESOURCE_EXHAUSTED and "message" in str(error.details()):
            self._services.peer_refused(
                self.peer,
                f"{error.details()} (message_bytes_max must be the same on all nodes)",
            )
        elif "too_many_pings" in str(error.details()):
            self._services.peer_refused(
                self.peer,
                f"the gRPC server at {self.address} does not bear our pings: make it with raft_server_options()",
            )
        elif code is grpc.StatusCode.UNIMPLEMENTED:
            self._services.peer_refused(self.peer, f"what listens at {self.address} is no geraft node")

    def told(self, failure: pb.Failure) -> str:
        """As failed, of a connection that carries frames."""
        error = failures.error_from_failure(failure)
        if self._closed:
            pass
        elif isinstance(error, Rejected):
            self._services.peer_refused(self.peer, str(error))
        elif isinstance(error, NodeFull):
            log.info("%s has no place for us just now: %s", self.peer, error)
        return str(error)

    def not_heard(self, sentence: str, *, passing: bool = False) -> None:
        """The peer, or its process, refused a message: send less for a while. passing: for a short one."""
        if not self._closed:
            self._refused_until = monotonic() + (PASSING_PAUSE_SECONDS if passing else REFUSED_PAUSE_SECONDS)
            self._services.peer_refused(self.peer, sentence, passing=passing)
