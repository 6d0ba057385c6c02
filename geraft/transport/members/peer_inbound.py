"""Messages from other members: admission of senders, routing of replies, and the handlers for gRPC and for frames.

Each member opens one stream for appends and one for heartbeats. A request for a vote may also be a unary call.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any, Protocol, TypeVar

from geraft.common.logs import Logger
from geraft.common.no_ops import do_nothing
from geraft.common.versions import OLDEST_WRITTEN_LEVEL, allowed_level, explain_old_member
from geraft.config import Config
from geraft.core.admission import Contact
from geraft.core.membership import PeerRefusal
from geraft.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    OfferSnapshot,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from geraft.errors import NodeFull, NodeStopped, NoLeader, ReadTimeout, Rejected
from geraft.names import printable
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic, native_lock
from geraft.threads.waiters import Waiter, finish
from geraft.transport.members.keepalive import QuiesceOffer
from geraft.transport.members.member_support import SupportTracker
from geraft.transport.members.read_questions import answer_question
from geraft.transport.protocol import failures, wire
from geraft.transport.protocol.frames import FrameConnection, Frames, LargeMessages
from geraft.transport.protocol.grpc_mode import GrpcMode
from geraft.transport.protocol.lazy_grpc import grpc
from geraft.transport.protocol.outboxes import SendQueue
from geraft.transport.protocol.rpcs import Context, OpenStreams, accept_stream, limited_by_deadline, opening_header
from geraft.transport.protocol.wire import BadMessage
from geraft.transport.services import Services
from geraft.transport.serving.authorization import Authorizer, check_sender
from geraft.transport.serving.limits import ConcurrencyLimit, ConcurrencySlot, MemoryBudget

log = Logger(__name__)

M = TypeVar("M")

Reply = AppendEntriesReply | HeartbeatReply | RequestVoteReply


def explain_refusal(refusal: PeerRefusal, header: pb.Header, services: Services) -> str:
    """Explain why a message is rejected, and what to do about it."""
    match refusal:
        case PeerRefusal.FOREIGN_CLUSTER:
            ours, theirs = services.cluster_id, header.cluster_id
            if ours == theirs:
                ours, theirs = services.birth, printable(header.birth) or "the newly founded one"
            return (
                f"node {services.node_id} belongs to cluster {ours}, not to {theirs} of"
                f" {header.sender}: correct the address under which {header.sender} looks for {header.receiver},"
                " or the bootstrap list, which must be the same on all of a cluster's first voters; a new server"
                " starts over an empty store with join"
            )
        case PeerRefusal.WRONG_RECEIVER:
            return (
                f"this is node {services.node_id}, not {header.receiver}: correct the address under which"
                f" {header.sender} looks for {header.receiver}"
            )
        case PeerRefusal.STORE_REPLACED:
            return (
                f"node {header.sender} answers from another store than the one this cluster knows (its log and vote"
                " were lost): start it with the data directory that it had last. If that directory is lost,"
                ' see "Replace a lost node" in docs/operations/membership.md'
            )
    raise AssertionError(f"no text for {refusal!r}")


def admission_refusal(header: pb.Header, services: Services, contact: Contact = Contact.OPENING) -> str:
    """Why messages with this header are rejected; "" if they are accepted."""
    refusal: PeerRefusal | None
    if header.cluster_id != services.cluster_id:
        refusal = PeerRefusal.FOREIGN_CLUSTER
    elif header.receiver != services.node_id:
        refusal = PeerRefusal.WRONG_RECEIVER
    elif header.feature_level < OLDEST_WRITTEN_LEVEL:
        return explain_old_member(header.sender, services.node_id)
    else:
        refusal = services.admit(header, contact)
    if refusal is PeerRefusal.FOREIGN_CLUSTER and header.leads and header.receiver == services.node_id:
        services.note_rival_leader(header)
    return "" if refusal is None else explain_refusal(refusal, header, services)


def check_admitted(header: pb.Header, services: Services, contact: Contact = Contact.OPENING) -> None:
    """Raise failures.RpcRefused unless messages with this header are accepted.

    Raises NoLeader while the node has neither founded nor joined a cluster.
    """
    if services.is_undecided:  # checked first, as the cluster id is final afterwards
        raise NoLeader(f"node {services.node_id} is not a member of a cluster yet")
    reason = admission_refusal(header, services, contact)
    if reason:
        raise failures.RpcRefused(grpc.StatusCode.FAILED_PRECONDITION, Rejected(reason))


class ReplyStream(Protocol):
    """A stream for the replies to one member. Several nodes may share it. Safe in any thread; never blocks."""

    def put(self, kind: int, encoded: bytes) -> None:
        """Send a reply of this pb.ItemKind."""

    def close(self) -> None:
        """End the stream, because the member has opened another one. Has no effect on a shared stream."""


class UnreadReplyLimit:
    """Sends replies, and closes the stream of a member that does not read them.

    cancel: a function that ends the stream at once.
    """

    def __init__(self, outbox: SendQueue, mode: GrpcMode, cancel: Callable[[], object], waiting_max: int) -> None:
        self._outbox = outbox
        self._mode = mode
        self._cancel = cancel
        self._waiting_max = waiting_max

    def put(self, item: Any, size_bytes: int, who: str) -> None:
        """Queue a reply, or close the stream if too many replies are queued already. Safe in any thread; never
        blocks.

        who: the name of the receiver, for the log.
        """
        outbox = self._outbox
        if outbox.waiting_count < self._waiting_max:
            outbox.put(item, size_bytes)
        elif not outbox.closed:
            log.warning("%s does not read its replies: closing its stream with %d unread", who, outbox.waiting_count)
            outbox.close()
            self._mode.enter(self._cancel, name="geraft cut off")


class PeerInbox:
    """Accepts messages from members for one node, and sends the replies. Safe in any thread; never blocks."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._lock = native_lock()
        appends: dict[str, ReplyStream] = {}
        heartbeats: dict[str, ReplyStream] = {}
        votes: dict[str, ReplyStream] = {}
        self._quiesces: dict[str, ReplyStream] = {}
        self._replies: dict[type, dict[str, ReplyStream]] = {
            AppendEntries: appends,
            OfferSnapshot: appends,
            AppendEntriesReply: appends,
            Heartbeat: heartbeats,
            HeartbeatReply: heartbeats,
            TimeoutNow: heartbeats,
            RequestVote: votes,
            RequestVoteReply: votes,
            QuiesceOffer: self._quiesces,
        }
        """The newest stream of each member, as a dict by message type and then by member id. A request type and its
        reply type share one inner dict."""
        self.pending_votes = PendingVotes()
        self._support = SupportTracker(services.deliver_note)

    def admit(self, record: Any, decode: Callable[[Any], M]) -> M:
        """Decode a message and check its sender. Raises BadMessage for a message that no member could have sent, and
        failures.RpcRefused for a sender that is not accepted."""
        message = decode(record)
        is_pre_vote = isinstance(message, RequestVote) and message.pre_vote
        check_admitted(record.header, self._services, Contact.OPENING if is_pre_vote else Contact.REQUEST)
        # Names of unknown senders are arbitrary and would use up memory.
        if self._services.is_member(record.header.sender):
            self._support.observe(record.header)
        return message

    def deliver(self, message: Any, replies: ReplyStream) -> None:
        """Deliver an admitted message to the node. Replies to its sender use this stream from now on."""
        members = self._replies[type(message)]
        if members.get(message.sender) is not replies:
            with self._lock:
                replaced = members.get(message.sender)
                members[message.sender] = replies
            if replaced is not None:
                replaced.close()
        if isinstance(message, QuiesceOffer):
            self._services.deliver_note(message)
        else:
            self._services.deliver(message)

    def reply(self, to: str, message: Reply) -> None:
        """Send a reply over the member's newest stream, or as the answer to a waiting unary call.

        The reply is dropped if neither exists.
        """
        if isinstance(message, RequestVoteReply) and self.pending_votes.answer(to, message):
            return
        replies = self._replies[type(message)].get(to)
        if replies is not None:
            replies.put(wire.ITEM_KINDS[type(message)], self.encode_reply(to, message))

    def encode_reply(self, to: str, message: Reply) -> bytes:
        """Encode a reply. All replies except those to appends also carry the feature level that this node allows."""
        services = self._services
        level = 0 if type(message) is AppendEntriesReply else allowed_level(services.config.feature_level_max)
        return wire.encode(message, services.cluster_id, to, services.group, level)

    def answer_quiesce(self, to: str, term: int, number: int, quiescent: bool) -> None:
        """Answer the leader's QuiesceOffer with this number: report whether this node is now quiescent."""
        replies = self._quiesces.get(to)
        if replies is not None:
            header = wire.header_for(to, self._services, term)
            answer = pb.QuiesceRep(header=header, number=number, quiescent=quiescent)
            replies.put(pb.ITEM_KIND_QUIESCE_REP, answer.SerializeToString())

    def forget(self, gone: Collection[ReplyStream]) -> None:
        """Stop sending replies to streams that have ended. Safe while other threads replace these streams."""
        with self._lock:
            for members in self._replies.values():
                for sender, replies in list(members.items()):
                    if replies in gone:
                        members.pop(sender, None)

    def has_stream_from(self, member: str) -> bool:
        """Return whether the member has an open stream to this node, and has sent a message over it."""
        return any(member in members for members in self._replies.values())

    def senders_over(self, replies: ReplyStream) -> list[str]:
        """Members whose newest messages came over this stream."""
        with self._lock:
            return [sender for members in self._replies.values() for sender, each in members.items() if each is replies]


class PendingVotes:
    """Routes vote replies to the unary RequestVote calls that wait for them. Safe in any thread; never blocks."""

    def __init__(self) -> None:
        self._lock = native_lock()
        self._waiting: list[tuple[RequestVote, Waiter]] = []

    @contextmanager
    def awaited(self, request: RequestVote) -> Iterator[Waiter]:
        """Register a vote request for the duration of the context, and yield a waiter that receives the reply."""
        asked = request, Waiter()
        with self._lock:
            self._waiting.append(asked)
        try:
            yield asked[1]
        finally:
            with self._lock:
                self._waiting = [each for each in self._waiting if each is not asked]

    def answer(self, to: str, reply: RequestVoteReply) -> bool:
        """Answer the unary call that waits for this reply. Returns False if there is none.

        A granted vote is matched to the request with the same term. A refusal can't be matched by term, because it
        carries this node's term, so it answers the candidate's oldest request. That is correct because refusals are
        sent in the order of the requests: only a granted vote has to wait for the disk.
        """
        with self._lock:
            for asked in self._waiting:
                request, waiter = asked
                if (request.sender, request.pre_vote) != (to, reply.pre_vote):
                    continue
                if not reply.granted or request.term == reply.term:
                    self._waiting.remove(asked)
                    break
            else:
                return False
        finish([waiter], [reply])
        return True


CHANGES_MAX = 10
CHANGES_SECONDS = 10.0
"""Time window for detecting a duplicate member id. If a member switches connections CHANGES_MAX times within the
window, two processes are using its id."""
REPLIES_WAITING_MAX = 4096
"""Number of unread replies at which a member's stream is closed."""


class InboundStream:
    """One stream from a member, for one kind of message. Replies use the same stream.

    opener: id of the member that opened the stream; "" if the member did not identify itself.
    cancel: a function that ends the stream at once.
    """

    def __init__(self, outbox: SendQueue, mode: GrpcMode, cancel: Callable[[], object], opener: str, kind: int) -> None:
        self.outbox = outbox
        self.cancel = cancel
        self.opener = opener
        self.kind = kind
        self.sender = ""
        """Id of the member that sends the messages; "" until the first message has arrived."""
        self.proven_member: str | None = None
        """Id of the authenticated member; "" if the sender is not a member, None without authentication."""
        self.slot: ConcurrencySlot | None = None
        """The stream's concurrency slot, which it holds until the sender is known to be a member."""
        self.carries_latest = False
        """Whether the sender's latest message of this kind came over this stream."""
        self.error: Exception | None = None
        """Why this server ends the stream."""
        self._limit = UnreadReplyLimit(outbox, mode, cancel, REPLIES_WAITING_MAX)

    def put(self, kind: int, encoded: bytes) -> None:
        self._limit.put(encoded, len(encoded), self.sender)

    def close(self) -> None:
        self.outbox.close()


class InboundStreamRegistry:
    """Tracks all streams from members to one node, over gRPC or in frames. Admits new streams and delivers their
    messages."""

    def __init__(self, services: Services, inbound: PeerInbox, newcomers: ConcurrencyLimit) -> None:
        self._services = services
        self._inbound = inbound
        self._unknown_peers = newcomers
        self._lock = native_lock()
        self._unused: dict[tuple[str, int], InboundStream] = {}
        """The streams that have not carried a message yet, by member id and message kind."""
        self._latest: dict[tuple[str, int], InboundStream] = {}
        """The stream that carried the latest message, by member id and message kind."""
        self._changes: dict[str, deque[float]] = {}
        """The recent times at which each member switched to another stream, by member id."""

    def register(self, stream: InboundStream) -> None:
        """Register a new stream. Raises NodeFull.

        The stream occupies a concurrency slot as long as its peer is unidentified or not in the configuration.
        """
        opener, kind = stream.opener, stream.kind
        if self._services.is_member(opener):
            with self._lock:
                silent, self._unused[opener, kind] = self._unused.get((opener, kind)), stream
            if silent is not None:  # a member may have one stream in use and one new one
                silent.close()
            return

        def end() -> bool:
            # Checked again, as the configuration may have changed.
            if any(self._services.is_member(id) for id in (opener, stream.sender)):
                slot.release()
                return False
            stream.cancel()
            return True

        stream.slot = slot = self._unknown_peers.acquire(end)

    def receive(self, stream: InboundStream, kind: int, encoded: bytes) -> None:
        """Deliver a message that arrived over the stream. Raises one of failures.EXPECTED."""
        parser, decode = wire.PARSERS[kind]
        message = self._inbound.admit(wire.parse(parser, encoded), decode)
        if message.sender != stream.sender:
            if stream.sender:
                raise BadMessage("a stream carries messages of only one sender")
            check_sender(message.sender, stream.proven_member)
            stream.sender = message.sender
            self._note_used(message.sender, stream)
        if not stream.carries_latest:
            self._note_change(stream)
        slot = stream.slot
        if slot is not None:
            slot.idle_since = monotonic()
            if self._services.is_member(message.sender):
                slot.release()
                stream.slot = None
        self._inbound.deliver(message, stream)

    def unregister(self, stream: InboundStream) -> None:
        """Remove a stream that ended. Idempotent."""
        self._inbound.forget((stream,))
        slot = stream.slot
        if slot is not None:
            slot.release()
        self._note_used(stream.opener, stream)
        with self._lock:
            if self._latest.get((stream.sender, stream.kind)) is stream:
                del self._latest[stream.sender, stream.kind]

    def _note_change(self, stream: InboundStream) -> None:
        """Note that the member sends over this stream from now on, usually after a reconnect. Frequent changes mean
        that two processes share its id."""
        with self._lock:
            before = self._latest.get((stream.sender, stream.kind))
            self._latest[stream.sender, stream.kind] = stream
            if before is not None:
                before.carries_latest = False
            stream.carries_latest = True
            if before is None or not stream.proven_member:
                return  # the earlier stream has ended, or the sender is not authenticated
            changes = self._changes.setdefault(stream.sender, deque(maxlen=CHANGES_MAX))
            changes.append(monotonic())
            is_duplicate = len(changes) == CHANGES_MAX and changes[-1] - changes[0] < CHANGES_SECONDS
            if is_duplicate:
                changes.clear()
        if is_duplicate:
            why = "it runs twice, or another process uses its certificate"
            log.error("two connections send as member %s at the same time: %s", stream.sender, why)

    def _note_used(self, member: str, stream: InboundStream) -> None:
        """Remove the stream from the unused streams, because it has carried a message or ended."""
        with self._lock:
            if self._unused.get((member, stream.kind)) is stream:
                del self._unused[member, stream.kind]


class PeerRpcs:
    """Handlers of SendAppendEntry, SendHeartbeat, RequestVote and TimeoutNow."""

    def __init__(
        self,
        services: Services,
        inbound: PeerInbox,
        members: InboundStreamRegistry,
        mode: GrpcMode,
        config: Config,
        streams: OpenStreams,
        authorizer: Authorizer,
    ) -> None:
        self._authorizer = authorizer
        self._services = services
        self._inbound = inbound
        self._members = members
        self._mode = mode
        self._streams = streams
        self.config = config

    def send_append_entry(self, requests: Iterator[bytes], context: Context) -> Iterator[bytes]:
        return self._serve(pb.ITEM_KIND_APPEND_ENTRY_REQ, requests, context)

    def send_heartbeat(self, requests: Iterator[bytes], context: Context) -> Iterator[bytes]:
        return self._serve(pb.ITEM_KIND_HEARTBEAT_REQ, requests, context)

    def _serve(self, kind: int, requests: Iterator[bytes], context: Context) -> Iterator[bytes]:
        """Serve one stream. The handler's thread or greenlet sends the replies; a second one reads the messages."""
        try:
            header = opening_header(context)
            proven_member = self._authorizer.proven_member(context)
            if header is not None:
                check_sender(header.sender, proven_member)
                check_admitted(header, self._services)
        except failures.EXPECTED as error:
            failures.abort(context, error)
        opener = header.sender if header is not None else ""
        with self._streams.opened(context) as outbox:
            stream = InboundStream(outbox, self._mode, context.cancel, opener, kind)
            stream.proven_member = proven_member
            try:
                try:
                    self._members.register(stream)
                except NodeFull as full:
                    failures.abort(context, full)
                accept_stream(context, self._services.node_id, self.config.message_bytes_max)
                self._mode.spawn(self._read, requests, stream, name="geraft peer reader")
                yield from outbox
            finally:
                self._members.unregister(stream)
        if stream.error is not None:
            failures.abort(context, stream.error)

    def _read(self, requests: Iterator[bytes], stream: InboundStream) -> None:
        outbox = stream.outbox
        try:
            for encoded in requests:
                self._members.receive(stream, stream.kind, encoded)
                encoded = b""  # frees a large message while the stream waits for the next one
                if outbox.closed:
                    break
            if not stream.sender:
                raise BadMessage("the stream ended without a message")
        except grpc.RpcError:
            pass  # the member has disconnected
        except Exception as error:
            if isinstance(error, failures.EXPECTED):
                stream.error = error
            elif not outbox.closed:
                log.exception("a message from peer %s could not be processed", stream.sender or "(unknown)")
                stream.error = error
        finally:
            self._inbound.forget((stream,))
            outbox.close()

    def request_vote(self, encoded: bytes, context: Context) -> bytes:
        inbound, services = self._inbound, self._services
        message = inbound.admit(wire.parse(pb.RequestVoteReq.FromString, encoded), wire.request_vote)
        check_sender(message.sender, self._authorizer.proven_member(context))
        with inbound.pending_votes.awaited(message) as waiter:
            services.deliver(message)
            reply: RequestVoteReply = waiter.result(
                limited_by_deadline(context, self.config.election_timeout_seconds),
                lambda: ReadTimeout("no decision about the vote in time"),
            )
        return inbound.encode_reply(message.sender, reply)

    def timeout_now(self, encoded: bytes, context: Context) -> bytes:
        message = self._inbound.admit(wire.parse(pb.TimeoutNowReq.FromString, encoded), wire.timeout_now)
        check_sender(message.sender, self._authorizer.proven_member(context))
        self._services.deliver(message)
        header = wire.header_for(message.sender, self._services, message.term)
        return pb.TimeoutNowRep(header=header).SerializeToString()


UNKNOWN_PEER_MESSAGES_MAX = 4
"""Memory limit for the incomplete messages of all unknown peers together, as a multiple of the largest message size."""


class FramedInboundStream(InboundStream):
    """An InboundStream in frames, for messages of several kinds."""

    def put(self, kind: int, encoded: bytes) -> None:
        self._limit.put((kind, encoded), len(encoded), self.sender)


class FramedPeerService:
    """Serves members' connections in frames, each in a greenlet of the hub.

    ended: a function that is called on the hub with the id of a member whose connection has ended.
    """

    def __init__(
        self,
        services: Services,
        members: InboundStreamRegistry,
        mode: GrpcMode,
        config: Config,
        ended: Callable[[str], object] = do_nothing,
    ) -> None:
        self._ended = ended
        self._services = services
        self._members = members
        self._mode = mode
        self._bytes_max = int(config.message_bytes_max)
        self._unknown_peer_budget = MemoryBudget(UNKNOWN_PEER_MESSAGES_MAX * self._bytes_max)
        self._large_bytes_max = int(config.largest_message_bytes)
        self._large = MemoryBudget(2 * self._large_bytes_max)  # a single share takes at most half of it
        self._open: set[FramedInboundStream] = set()
        self._closed = False

    def serve(
        self,
        connection: FrameConnection,
        frames: Frames,
        hello: bytes,
        identified: Callable[[], object],
    ) -> None:
        """Deliver messages until the connection ends. The end always raises an exception.

        hello: the encoded first message of the connection.
        """
        opening = wire.parse(pb.HelloReq.FromString, hello)
        stream = self._enter(connection, opening)
        try:
            identified()
            connection.share = self._unknown_peer_budget.share()
            connection.bytes_max = self._bytes_max
            connection.accept_hello(self._bytes_max)
            if stream.slot is None:
                self._allow_large(connection)
            for kind, encoded in frames:
                if kind in wire.REQUEST_KINDS:
                    self._members.receive(stream, kind, encoded)
                    encoded = b""  # frees a large message while the connection waits for the next one
                elif kind == pb.ITEM_KIND_READ_INDEX_REQ:
                    stream.put(pb.ITEM_KIND_READ_INDEX_REP, answer_question(self._services, opening.header, encoded))
                elif kind == pb.ITEM_KIND_KEEPALIVE_REQ:
                    stream.put(pb.ITEM_KIND_KEEPALIVE_REP, b"")
                else:
                    raise BadMessage(f"a frame of kind {kind} is not a request")
                if stream.slot is None and connection.large is None:
                    self._allow_large(connection)
        finally:
            self._open.discard(stream)
            self._members.unregister(stream)
            if not self._closed:
                self._ended(stream.opener)

    def _allow_large(self, connection: FrameConnection) -> None:
        """Raise the message size limit for the connection of a known member.

        The member's log may hold entries above the current limit, written with other settings or before 0.1.0.
        """
        connection.share = None
        connection.large = LargeMessages(pb.ITEM_KIND_APPEND_ENTRY_REQ, self._large_bytes_max, self._large.share())

    def _enter(self, connection: FrameConnection, hello: pb.HelloReq) -> FramedInboundStream:
        """Check the hello and register the stream. Raises one of failures.EXPECTED."""
        header = wire.header_of(hello)
        check_sender(header.sender, connection.proven_member)
        check_admitted(header, self._services)
        if self._closed:
            raise NodeStopped(f"node {self._services.node_id} is stopping")
        outbox = connection.outbox
        carried = pb.ITEM_KIND_APPEND_ENTRY_REQ if hello.appends else pb.ITEM_KIND_HEARTBEAT_REQ
        stream = FramedInboundStream(outbox, self._mode, outbox.close, header.sender, carried)
        stream.proven_member = connection.proven_member
        self._members.register(stream)
        self._open.add(stream)
        return stream

    def is_connected(self, member: str) -> bool:
        """Whether the member has an open connection."""
        return any(stream.opener == member for stream in self._open)

    def close(self) -> None:
        """Close all connections and accept no more. Safe in any thread."""
        self._closed = True
        for stream in list(self._open):
            stream.close()
