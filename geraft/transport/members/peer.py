"""The link from a node to one other member. It sends requests, forwards calls and admin requests, and checks
replies."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from geraft.calls.requests import ANSWER_GRACE_SECONDS, AdminRequest, Call
from geraft.common.logs import Logger
from geraft.config import ENVELOPE_BYTES, Config
from geraft.core.admission import Contact
from geraft.core.entries import EntryId
from geraft.core.messages import AppendEntries, Heartbeat, PeerMessage
from geraft.errors import (
    GeraftError,
    NodeFull,
    NodeStopped,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Rejected,
    WrongCluster,
)
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic
from geraft.threads.waiters import fail, finish
from geraft.transport.clients.admin_requests import decode_answer, encode_admin_request
from geraft.transport.members.keepalive import ProcessKeepalive, QuiesceAnswer
from geraft.transport.members.member_support import SupportTracker
from geraft.transport.members.peer_inbound import admission_refusal
from geraft.transport.members.peer_streams import PeerConnection, PeerConnectionOwner
from geraft.transport.members.peer_streams_frames import FramedPeerConnection
from geraft.transport.members.read_questions import ReadQuestions
from geraft.transport.members.snapshots import SnapshotFetcher
from geraft.transport.protocol import failures, wire
from geraft.transport.protocol.dialer import Dialer
from geraft.transport.protocol.groups import group_metadata
from geraft.transport.protocol.grpc_mode import GrpcMode
from geraft.transport.protocol.lazy_grpc import grpc
from geraft.transport.protocol.rpcs import store_metadata, store_name
from geraft.transport.protocol.unary_call import UnaryCall
from geraft.transport.protocol.wire import BadMessage
from geraft.transport.services import Services, SnapshotSink

log = Logger(__name__)

REFUSED_PAUSE_SECONDS = 5.0
"""Time for which appends and heartbeats to a peer are paused after one of its replies was rejected.

Each rejection after a pause doubles the next one. Once a pause exceeds the peer's election timeout, the peer sends its
own request to this node, and so receives the reason for the rejection.
"""
REFUSED_PAUSE_SECONDS_MAX = 80.0
PASSING_PAUSE_SECONDS = 0.5
"""Time for which appends and heartbeats are paused after a rejection that may be temporary, because the peer's
process does not run the group yet."""

REFUSALS = ("FAILED_PRECONDITION", "INVALID_ARGUMENT", "PERMISSION_DENIED")
"""gRPC status codes with which a peer rejects this node."""


class PeerLink:
    """All connections and pending requests from this node to one peer.

    Any thread may call the methods, but call `close` only where gRPC may be used.
    """

    def __init__(
        self,
        services: Services,
        mode: GrpcMode,
        config: Config,
        peer: str,
        address: str,
        dialer: Dialer,
        connect: Callable[[PeerConnectionOwner], PeerConnection],
    ) -> None:
        """Create the link and its connection.

        address: the peer's address in the cluster's configuration.
        connect: a function that opens the connection. The connection delivers replies to this link.
        """
        self._services = services
        self._metadata = group_metadata(services.group)
        self._mode = mode
        self._config = config
        self.peer = peer
        self.address = address
        self._closed = False
        self._refused_until = 0.0
        self._refused_seconds = REFUSED_PAUSE_SECONDS  # the next pause
        self._refused_for = ""  # the store that the configuration had for the peer at the last rejection
        self._admin_requests: set[AdminRequest] = set()
        self._questions: set[UnaryCall] = set()  # unanswered Raft requests that were sent as unary calls
        self._over_tls = " over TLS" if dialer.encrypts else ""
        self._fetches = SnapshotFetcher(self, services, mode, dialer)
        self._support = SupportTracker(services.deliver_note)
        self._connection = connect(self)

    @property
    def up(self) -> bool:
        """Whether appends can be sent."""
        return self._connection.up

    @property
    def any_up(self) -> bool:
        """Whether any stream to the peer is up."""
        return self._connection.any_up

    @property
    def busy(self) -> bool:
        """Whether calls or admin requests wait for an answer of the peer."""
        return bool(self._admin_requests or self._questions or self._connection.unanswered)

    @property
    def command_bytes_max(self) -> int:
        """Size of the largest command that the peer accepts in an append, as far as known."""
        return self._connection.message_bytes_max - ENVELOPE_BYTES

    @property
    def keepalive(self) -> ProcessKeepalive | None:
        """Return the tracker of signs of life from the peer's process; None unless that process holds many groups
        and its stream is up."""
        return self._connection.keepalive

    @property
    def read_questions(self) -> ReadQuestions | None:
        """Return the object through which the peer is asked for the read index; None while the peer can't be asked
        in frames."""
        connection = self._connection
        return connection.read_questions if isinstance(connection, FramedPeerConnection) else None

    def header(self) -> bytes:
        """Header that opens a stream: it names this node and the peer."""
        header = wire.header_for(self.peer, self._services)
        header.leads = self._services.leads
        return header.SerializeToString()

    def store(self) -> bytes:
        """Return the name of the peer's store (rpcs.store_name).

        Some answers have no header that identifies their sender. The requests for these answers carry the store name,
        so that any node other than the peer rejects them. This applies to forwarded calls, admin requests and requests
        for the leader's progress.
        """
        return store_name(self._services.cluster_id, self._services.store_of(self.peer))

    def _metadata_with_store(self) -> tuple[tuple[str, str | bytes], ...]:
        return (*self._metadata, *store_metadata(self.store()))

    def tune(self, config: Config) -> None:
        """Apply another config. Safe in any thread."""
        self._config = config
        self._connection.tune(config)

    def send(self, message: PeerMessage) -> None:
        """Send a request, which may be lost. Safe in any thread; never blocks."""
        if self._refused_until and isinstance(message, AppendEntries | Heartbeat) and monotonic() < self._refused_until:
            if self._refused_for == self._services.recorded_store_of(self.peer):
                return
            self._end_pause()
        services = self._services
        encoded = wire.encode_in_pieces(message, services.cluster_id, self.peer, services.group, birth=services.birth)
        self._connection.put(wire.ITEM_KINDS[type(message)], encoded)

    def offer_quiesce(self, term: int, last_entry: EntryId, number: int) -> None:
        """Ask the peer to be quiescent. Safe in any thread; never blocks."""
        offer = pb.QuiesceReq(
            header=wire.header_for(self.peer, self._services, term),
            last_entry=pb.EntryId(term=last_entry.term, index=last_entry.index),
            number=number,
        )
        self._connection.put(pb.ITEM_KIND_QUIESCE_REQ, offer.SerializeToString())

    def fetch_snapshot(self, sink: SnapshotSink) -> None:
        """Fetch a snapshot from the peer, and pass its data to `sink`. If the stream breaks, the transfer resumes at
        the same offset. Safe in any thread."""
        self._fetches.start(sink)

    def forward(self, calls: list[Call]) -> None:
        """Forward client calls to the peer, the presumed leader. Safe in any thread; never blocks."""
        self._connection.forward(calls, self._resubmit)

    def keep_connected(self) -> bool:
        """Open a connection if there is none. Returns whether calls can reach the peer. Safe in any thread; never
        blocks."""
        return self._connection.keep_connected(self._resubmit)

    def _resubmit(self, calls: list[Call], error: GeraftError) -> None:
        log.debug("%d calls forwarded to %s were returned: %s", len(calls), self.peer, error)
        self._services.resubmit(calls)

    def close(self) -> None:
        """Close all connections. Forwarded calls are answered or returned. Call this only where gRPC may be used."""
        self._closed = True
        self._fetches.close()
        self._connection.close()

    # Unary calls

    def ask(self, method: str, encoded: bytes, kind: int | None) -> None:
        """Send a request as a unary call. Safe in any thread; never blocks.

        The reply is delivered as an event if it arrives in time.

        kind: the pb.ItemKind of the reply; None to ignore the reply.
        """
        self._mode.enter(self._ask, method, encoded, kind, name="geraft question")

    def _ask(self, method: str, encoded: bytes, kind: int | None) -> None:
        try:
            call = UnaryCall(
                self._connection.channel,
                method,
                encoded,
                timeout_seconds=self._config.election_timeout_seconds,
                metadata=self._metadata,
                wait_for_ready=True,
            )
        except ValueError:
            return  # the channel was closed

        def answered(reply: bytes) -> None:
            self._questions.discard(call)
            try:
                if kind is not None:
                    self.take_encoded(kind, reply)
            except BadMessage as error:
                log.warning("%s sent an invalid reply: %s", self.peer, error)
            except Exception:
                if not self._closed:
                    log.exception("a reply from %s could not be processed", self.peer)

        def failed(error: Exception) -> None:
            self._questions.discard(call)
            if isinstance(error, grpc.RpcError):
                self.failed(error)

        self._questions.add(call)
        call.on_end(bytes, answered, failed)

    def request_status(self, on_answer: Callable[[pb.StatusRep], None]) -> None:
        """Ask the peer for its status. on_answer is called if an answer arrives. Safe in any thread; never blocks."""
        self._mode.enter(self._ask_status, on_answer, name="geraft question")

    def _ask_status(self, on_answer: Callable[[pb.StatusRep], None]) -> None:
        def answered(status: pb.StatusRep) -> None:
            if status.id == self.peer:
                on_answer(status)

        try:
            call = UnaryCall(
                self._connection.channel,
                "Status",
                pb.StatusReq().SerializeToString(),
                timeout_seconds=self._config.election_timeout_seconds,
                metadata=self._metadata_with_store(),
            )
        except ValueError:
            return  # the channel was closed
        call.on_end(
            partial(wire.parse_answer, pb.StatusRep.FromString),
            answered,
            lambda error: log.debug("%s did not report its status: %s", self.peer, error),
        )

    def forward_admin_request(self, admin_request: AdminRequest) -> None:
        """Forward an admin request to the peer, the presumed leader. Safe in any thread; never blocks."""
        self._admin_requests.add(admin_request)
        self._mode.enter(self._ask_for, admin_request, name="geraft admin request")

    def _ask_for(self, admin_request: AdminRequest) -> None:
        method, record = encode_admin_request(admin_request, forwarded=True)

        def answered(answer: Any) -> None:
            self._admin_requests.discard(admin_request)
            finish([admin_request], [answer])

        def failed(error: Exception) -> None:
            self._admin_requests.discard(admin_request)
            if isinstance(error, grpc.RpcError):
                reason = failures.error_from_rpc(error, self.address, sent=True)
            elif isinstance(error, BadMessage):
                reason = OutcomeUnknown(f"{self.peer} sent an invalid answer: {error}")
            else:
                reason = OutcomeUnknown("the connection to the leader was closed")
            may_be_starting_grpc = isinstance(error, grpc.RpcError) and failures.is_unresponsive(error)
            if may_be_starting_grpc or isinstance(reason, NotLeader | NoLeader | NodeStopped | WrongCluster):
                self._services.resubmit_admin_request(admin_request)
            else:
                fail([admin_request], reason)

        try:
            call = UnaryCall(
                self._connection.channel,
                method,
                record.SerializeToString(),
                timeout_seconds=record.timeout_ms / 1000 + 2 * ANSWER_GRACE_SECONDS,
                metadata=self._metadata_with_store(),
            )
        except ValueError:  # the channel was closed
            self._admin_requests.discard(admin_request)
            self._services.resubmit_admin_request(admin_request)
            return
        call.on_end(partial(decode_answer, admin_request), answered, failed)

    # Replies

    def take_encoded(self, kind: int, encoded: bytes) -> None:
        """Deliver an encoded reply. Raises BadMessage."""
        self.take(kind, wire.parse(wire.PARSERS[kind][0], encoded))

    def take(self, kind: int, record: Any) -> None:
        """Deliver a decoded reply. Raises BadMessage."""
        reply = wire.PARSERS[kind][1](record)
        if not self.accepts(record.header):
            return
        if isinstance(reply, QuiesceAnswer):
            self._services.deliver_note(reply)
        else:
            self._services.deliver(reply)

    def accepts(self, header: pb.Header, contact: Contact = Contact.REPLY) -> bool:
        """Return whether a reply with this header is accepted: its sender must be admitted, and must be this peer."""
        reason = admission_refusal(header, self._services, contact)
        if not reason and header.sender != self.peer:
            reason = f"node {header.sender} answers at {self.address}, not {self.peer}: correct the address"
        if reason:
            self.sender_rejected(reason)
        else:
            self._support.observe(header)
        return not reason

    # Events of the connection

    def connected(self, carrier: str = "grpc") -> None:
        carrier += self._over_tls
        log.debug("connected to %s at %s (%s)", self.peer, self.address, carrier)
        self._services.peer_connected(self.peer, carrier)
        # The peer's release may have changed. Done last, as the node forgets at the connection event what earlier
        # streams reported.
        self._support.forget(self.peer)

    def disconnected(self, reason: str) -> None:
        log.debug("disconnected from %s at %s: %s", self.peer, self.address, reason)
        self._end_pause()  # the next process at the address may be another one
        if not self._closed:
            self._services.peer_disconnected(self.peer, reason)

    def _end_pause(self) -> None:
        self._refused_until, self._refused_seconds = 0.0, REFUSED_PAUSE_SECONDS

    def failed(self, error: Any) -> None:
        """Report a failed RPC if the peer rejected it because of this node's identity or settings. Network errors
        are not reported."""
        if self._closed:
            return
        code = error.code()
        if code is not None and code.name in REFUSALS:
            self._services.peer_refused(self.peer, error.details() or code.name)
        elif isinstance(failures.error_from_rpc(error, self.address), NodeFull):
            log.info("%s has no free slot for this node at present: %s", self.peer, error.details())
        elif code is grpc.StatusCode.RESOURCE_EXHAUSTED and "message" in str(error.details()):
            self._services.peer_refused(
                self.peer,
                f"{error.details()} (message_bytes_max must be the same on all nodes)",
            )
        elif "too_many_pings" in str(error.details()):
            self._services.peer_refused(
                self.peer,
                f"the gRPC server at {self.address} rejects keepalive pings: create it with raft_server_options()",
            )
        elif code is grpc.StatusCode.UNIMPLEMENTED:
            self._services.peer_refused(self.peer, f"the server at {self.address} is not a geraft node")

    def connection_rejected(self, failure: pb.Failure) -> str:
        """Report that the peer rejected a connection in frames, and return the reason as text. `failed` does the
        same for gRPC."""
        error = failures.error_from_failure(failure)
        if self._closed:
            pass
        elif isinstance(error, Rejected):
            self._services.peer_refused(self.peer, str(error))
        elif isinstance(error, NodeFull):
            log.info("%s has no free slot for this node at present: %s", self.peer, error)
        return str(error)

    def handshake_failed(self, reason: str, *, passing: bool = False) -> None:
        """Report that one end did not accept the certificate of the other.

        Messages are not paused. Either end may get new credentials at any time, and only a further attempt detects
        those of the peer.
        """
        if not self._closed:
            self._services.peer_refused(self.peer, reason, passing=passing)

    def sender_rejected(self, reason: str, *, passing: bool = False) -> None:
        """Pause appends and heartbeats, because the peer or its process rejected a message.

        passing: True if the reason may be temporary.
        """
        if not self._closed:
            pause_seconds = PASSING_PAUSE_SECONDS
            left_seconds = self._refused_until - monotonic()
            if not passing and left_seconds > PASSING_PAUSE_SECONDS:
                pause_seconds = left_seconds  # the message was sent before the pause began
            elif not passing:
                pause_seconds = self._refused_seconds
                self._refused_seconds = min(2 * pause_seconds, REFUSED_PAUSE_SECONDS_MAX)
            self._refused_for = self._services.recorded_store_of(self.peer)
            self._refused_until = monotonic() + pause_seconds
            self._services.peer_refused(self.peer, reason, passing=passing)
