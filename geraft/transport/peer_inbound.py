"""What members open to a node that has a server of its own: a stream for each kind of message, and calls for votes."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

from geraft.common.logs import Logger
from geraft.config import Config
from geraft.core.messages import RequestVoteReply
from geraft.errors import NodeFull, ReadTimeout
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic, native_lock
from geraft.transport import failures, wire
from geraft.transport.authorization import Access, check_sender
from geraft.transport.grpc_mode import GrpcMode, Outlet
from geraft.transport.inbound import Inbound, UnreadLimit, check_heard
from geraft.transport.lazy_grpc import grpc
from geraft.transport.limits import Place, Room
from geraft.transport.opening import opening_header, say_up
from geraft.transport.rpcs import Context, OpenStreams, within
from geraft.transport.services import Services
from geraft.transport.wire import BadMessage

log = Logger(__name__)

CHANGES_MAX = 10
CHANGES_SECONDS = 10.0
"""A member that so often in such a time speaks over another connection than before is not one, but two."""
REPLIES_WAITING_MAX = 4096
"""Replies that a member has not read; then it is cut off."""


class AcceptedStream:
    """One stream of a member, for one kind of message. Its replies go back on it.

    opener: who has opened it, "" if that was not said. cancel: ends it, whatever it waits for.
    """

    def __init__(self, outbox: Outlet, mode: GrpcMode, cancel: Callable[[], object], opener: str, kind: int) -> None:
        self.outbox = outbox
        self.cancel = cancel
        self.opener = opener
        self.kind = kind
        self.sender = ""
        """Whose messages come; known from the first of them on."""
        self.proven_member: str | None = None
        """Who the connection proves it to be: "" for no member, None where nothing is proven."""
        self.place: Place | None = None
        """Among the newcomers, until it is known for a member's."""
        self.speaks = False
        """Whether its sender has said something over it last, of all that it has open for that kind."""
        self.error: Exception | None = None
        """Why we end it."""
        self._limit = UnreadLimit(outbox, mode, cancel, REPLIES_WAITING_MAX)

    def put(self, kind: int, encoded: bytes) -> None:
        self._limit.put(self._item(kind, encoded), len(encoded), self.sender)

    def _item(self, kind: int, encoded: bytes) -> Any:
        """As what a reply goes into the outbox."""
        return encoded

    def close(self) -> None:
        self.outbox.close()


class MemberStreams:
    """The streams that members have open to a node, whatever carries them: who may open one, and what comes over it."""

    def __init__(self, services: Services, inbound: Inbound, newcomers: Room) -> None:
        self._services = services
        self._inbound = inbound
        self._newcomers = newcomers
        self._lock = native_lock()
        self._silent: dict[tuple[str, int], AcceptedStream] = {}
        """Those over which nothing has come yet, by the member and the kind."""
        self._speaking: dict[tuple[str, int], AcceptedStream] = {}
        """Those over which something came last, in the same way."""
        self._changes: dict[str, deque[float]] = {}
        """When a member spoke over another one than before."""

    def enter(self, stream: AcceptedStream) -> None:
        """Take one in. A peer that has not said who it is, or that no configuration names, needs a place as long as
        that is so. Raises NodeFull."""
        opener, kind = stream.opener, stream.kind
        if self._services.is_member(opener):
            with self._lock:
                silent, self._silent[opener, kind] = self._silent.get((opener, kind)), stream
            if silent is not None:  # a member has one over which something comes, and one that is new
                silent.close()
            return

        def end() -> bool:
            if any(self._services.is_member(id) for id in (opener, stream.sender)):  # as of now
                place.leave()
                return False
            stream.cancel()
            return True

        stream.place = place = self._newcomers.take(end)

    def hear(self, stream: AcceptedStream, kind: int, encoded: bytes) -> None:
        """Hand in a message that has come over it. Raises one of failures.EXPECTED."""
        parser, decode = wire.PARSERS[kind]
        message = self._inbound.admit(wire.parse(parser, encoded), decode)
        if message.sender != stream.sender:
            if stream.sender:
                raise BadMessage("a stream carries the messages of one sender")
            check_sender(message.sender, stream.proven_member)
            stream.sender = message.sender
            self._spoken(message.sender, stream)
        if not stream.speaks:
            self._takes_over(stream)
        place = stream.place
        if place is not None:
            place.silent_since = monotonic()
            if self._services.is_member(message.sender):
                place.leave()
                stream.place = None
        self._inbound.deliver(message, stream)

    def leave(self, stream: AcceptedStream) -> None:
        """It has ended; again is no error."""
        self._inbound.forget((stream,))
        place = stream.place
        if place is not None:
            place.leave()
        self._spoken(stream.opener, stream)
        with self._lock:
            if self._speaking.get((stream.sender, stream.kind)) is stream:
                del self._speaking[stream.sender, stream.kind]

    def _takes_over(self, stream: AcceptedStream) -> None:
        """A member speaks over this one from now on, as it has connected anew. If that never ends there are two."""
        with self._lock:
            before = self._speaking.get((stream.sender, stream.kind))
            self._speaking[stream.sender, stream.kind] = stream
            if before is not None:
                before.speaks = False
            stream.speaks = True
            if before is None or not stream.proven_member:
                return  # the one before has ended; or anybody may say that he is anybody
            changes = self._changes.setdefault(stream.sender, deque(maxlen=CHANGES_MAX))
            changes.append(monotonic())
            are_two = len(changes) == CHANGES_MAX and changes[-1] - changes[0] < CHANGES_SECONDS
            if are_two:
                changes.clear()
        if are_two:
            why = "it runs twice, or somebody else has its certificate"
            log.error("two connections speak as member %s at the same time: %s", stream.sender, why)

    def _spoken(self, member: str, stream: AcceptedStream) -> None:
        """Something has come over the stream, or it has ended."""
        with self._lock:
            if self._silent.get((member, stream.kind)) is stream:
                del self._silent[member, stream.kind]


class MemberRpcs:
    """Serves SendAppendEntry, SendHeartbeat, RequestVote and TimeoutNow."""

    def __init__(
        self,
        services: Services,
        inbound: Inbound,
        members: MemberStreams,
        mode: GrpcMode,
        config: Config,
        streams: OpenStreams,
        access: Access,
    ) -> None:
        self._access = access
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
        """One thread or greenlet, the handler's, sends what is in the outbox; a second one reads the requests."""
        try:
            header = opening_header(context)
            proven_member = self._access.proven_member(context)
            if header is not None:
                check_sender(header.sender, proven_member)
                check_heard(header, self._services)
        except failures.EXPECTED as error:
            failures.abort(context, error)
        opener = header.sender if header is not None else ""
        with self._streams.opened(context) as outbox:
            stream = AcceptedStream(outbox, self._mode, context.cancel, opener, kind)
            stream.proven_member = proven_member
            try:
                try:
                    self._members.enter(stream)
                except NodeFull as full:
                    failures.abort(context, full)
                say_up(context, self._services.node_id, self.config.message_bytes_max)
                self._mode.spawn(self._read, requests, stream, name="geraft peer reader")
                yield from outbox
            finally:
                self._members.leave(stream)
        if stream.error is not None:
            failures.abort(context, stream.error)

    def _read(self, requests: Iterator[bytes], stream: AcceptedStream) -> None:
        outbox = stream.outbox
        try:
            for encoded in requests:
                self._members.hear(stream, stream.kind, encoded)
                if outbox.closed:
                    break
            if not stream.sender:
                raise BadMessage("the stream ended without a message")
        except grpc.RpcError:
            pass  # the other side is gone
        except Exception as error:
            if isinstance(error, failures.EXPECTED):
                stream.error = error
            elif not outbox.closed:
                log.exception("a message of peer %s could not be handled", stream.sender or "(unknown)")
                stream.error = error
        finally:
            self._inbound.forget((stream,))
            outbox.close()

    def request_vote(self, encoded: bytes, context: Context) -> bytes:
        inbound, services = self._inbound, self._services
        message = inbound.admit(wire.parse(pb.RequestVoteReq.FromString, encoded), wire.request_vote)
        check_sender(message.sender, self._access.proven_member(context))
        with inbound.awaited_votes.awaited(message) as waiter:
            services.deliver(message)
            reply: RequestVoteReply = waiter.result(
                within(context, self.config.election_timeout_seconds),
                lambda: ReadTimeout("the vote was not decided in time"),
            )
        return wire.encode(reply, services.cluster_id, message.sender, services.group)

    def timeout_now(self, encoded: bytes, context: Context) -> bytes:
        message = self._inbound.admit(wire.parse(pb.TimeoutNowReq.FromString, encoded), wire.timeout_now)
        check_sender(message.sender, self._access.proven_member(context))
        self._services.deliver(message)
        header = wire.header_to(message.sender, self._services, message.term)
        return pb.TimeoutNowRep(header=header).SerializeToString()
