"""Callers' writes and reads: the answering end. Many over one stream (rpc Call), whose asking end is calls.py."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from geraft import tracing
from geraft.calls.requests import (
    INDEX_KINDS,
    NO_SESSION_KINDS,
    READ_KINDS,
    Call,
    Caller,
    CallKind,
    Consistency,
    RemoteCall,
    SessionWrite,
)
from geraft.common.logs import Logger
from geraft.config import ENVELOPE_BYTES
from geraft.errors import AccessDenied, AnswerLost, GeraftError, NodeStopped, ProposalDropped, Rejected
from geraft.pb import geraft_pb2 as pb
from geraft.security.identity import Identity, Role
from geraft.threads.native import monotonic, native_lock
from geraft.tracing import followed
from geraft.transport import failures, wire
from geraft.transport.audit_log import checked_act
from geraft.transport.authorization import CALL_ROLES, Access, check_sender, client_of, forbidden_kinds, limited_client
from geraft.transport.budget import CALL_BYTES, Share, answer_bytes
from geraft.transport.call_client import ITEM_BYTES, PACK_BYTES, PACK_COUNT
from geraft.transport.feed_rpcs import checked_mark
from geraft.transport.grpc_mode import GrpcMode, Outbox, sleep
from geraft.transport.inbound import refusal_of
from geraft.transport.lazy_grpc import grpc
from geraft.transport.limits import UNTAKEN_SECONDS, Place, Rooms
from geraft.transport.opening import opening_header, say_up, told_bytes_max
from geraft.transport.rpcs import Context, OpenStreams
from geraft.transport.services import Services
from geraft.transport.wire import BadMessage

log = Logger(__name__)

DEFAULT_TIMEOUT_SECONDS = 5.0
"""The timeout of a call whose caller names none."""
TIMEOUT_SECONDS_MAX = 300.0
"""For so long a call from beyond the wire waits at most, whatever its caller says; it may be sent again then."""
UNANSWERED_MAX = 10_000
"""Calls of one stream; further ones are answered ProposalDropped."""
CALLS_PER_MESSAGE_MAX = 16_384
CALLS_AT_A_TIME = 64
"""Handed in before others have their turn."""
SMALL_PACK_BYTES = 32 * 1024
"""Answers that take no more together need no look at what a message may have."""
REFUSED_PAUSE_SECONDS = 0.005
SENT_SECONDS = 20e-9
"""What a byte of a large answer costs, about, that leaves when the socket has room for it."""
OTHERS_MAX = 1000
"""Clients whose calls are passed on over one stream, of whom it is remembered that they left with it."""

WRITE_KINDS = frozenset(kind for kind, role in CALL_ROLES.items() if role is Role.WRITE)
_KINDS = {int(kind): kind for kind in CallKind}
_LEVELS = {int(level): level for level in Consistency}
_WITHOUT_SESSION = READ_KINDS | {CallKind.APPLY, CallKind.COMMIT}

TOO_MUCH_WAITS = "too much waits in the node (waiting_bytes_max): try again in a moment"
MALFORMED_SESSION = "a write of a session needs a number from 1 on, a closing needs the session, and a read has none"


def well_formed(kind: CallKind, session: SessionWrite | None) -> bool:
    """Whether a call of that kind can be of that session."""
    if session is None:
        return kind in _WITHOUT_SESSION
    match kind:
        case CallKind.READ | CallKind.INDEX | CallKind.READ_INDEX:
            return False
        case CallKind.APPLY | CallKind.COMMIT:
            return session.session > 0 and session.number > 0
        case CallKind.OPEN_SESSION | CallKind.MARK_FEED | CallKind.RECORD_ACT:
            return session == SessionWrite(0, 0, 0)
        case CallKind.CLOSE_SESSION:
            return session.number == 0


def consistency_of(number: int) -> Consistency:
    try:
        return Consistency(number)
    except ValueError:
        raise BadMessage(f"unknown consistency {number}: a newer geraft asks") from None


def answer_too_large(call: Call, message_bytes_max: int) -> GeraftError | None:
    """What its caller gets in place of an answer that no message holds; None if one does."""
    if len(call.value) <= message_bytes_max - ENVELOPE_BYTES:
        return None
    sentence = (
        f"the answer has {len(call.value)} bytes, more than message_bytes_max of the node or of the caller allows"
    )
    return Rejected(sentence) if call.kind is CallKind.READ else AnswerLost(f"the write is applied, but {sentence}")


class CallSession:
    """The answering end of one Call stream.

    One thread or greenlet runs `read`, another sends what `answers` gives; calls are answered in any order.
    services_of: the node of a group, or with "" the one that the stream was opened for; raises UnknownGroup. In the
    thread of `read`; must not block. message_bytes_max: of what the caller takes and we may send. share: of what may
    wait in the server; given back when all that is answered. cancel: ends the stream, whatever it waits for.
    identity: who calls, as Access tells.
    """

    def __init__(
        self,
        services_of: Callable[[str], Services],
        outbox: Outbox,
        message_bytes_max: int,
        share: Share,
        cancel: Callable[[], object],
        access: Access | None = None,
        identity: Identity | None = None,
    ) -> None:
        self._cancel = cancel
        self._access = access or Access()
        self._identity = identity
        self._forbidden = forbidden_kinds(identity)
        self._share = share
        self._caller = Caller(limited_client(identity), share.account)
        self._others: dict[str, Caller] = {}  # whose calls the caller passes on, by name
        self._lock = native_lock()
        self._answers_bytes = 0  # of what is answered and not taken yet, calls and answers; under the lock
        self._taken = 0  # calls that were handed in, or are about to be; under the lock
        self._takes_no_more = False
        self._sends_since: float | None = None
        self.place: Place | None = None
        self._services_of = services_of
        self._services: Services | None = None
        """Of the calls that name no group; known from the first of them on."""
        self._outbox = outbox
        self._message_bytes_max = message_bytes_max
        self._ready: list[RemoteCall] = []  # that name no group, and are to be handed in together
        self._received = 0  # counted by the reader, call by call
        self._answered = 0  # counted by the sender
        self._ended = False  # no more calls will come
        self.error: GeraftError | None = None
        """Why the stream is ended by us; None if the caller ended it."""
        self.taken: int | None = None
        """How many calls were handed in, once it is certain that no other will be."""

    def end_if_silent(self) -> bool:
        """End the stream if nothing is asked over it, or the caller has not taken answers for long; False if neither is
        so. The caller learns which calls were not seen any more. Any thread; never blocks."""
        since = self._sends_since
        if since is not None and monotonic() - since > UNTAKEN_SECONDS:
            self._cancel()
            return True
        with self._lock:
            idle = self._taken == self._answered
            if idle and not self._takes_no_more:
                self._takes_no_more = True
                self.taken = self._taken
                self.error = ProposalDropped("the stream was idle, and ended to make room: open another one")
        if idle:
            self._outbox.close()
        return idle

    def read(self, requests: Iterator[bytes]) -> None:
        """Hand in every call of the stream, until it ends."""
        account = self._share.account
        try:
            for encoded in requests:
                record = wire.parse(pb.CallReq.FromString, encoded)
                if len(record.calls) > CALLS_PER_MESSAGE_MAX:
                    raise BadMessage(f"a message has at most {CALLS_PER_MESSAGE_MAX} calls, not {len(record.calls)}")
                if account is not None:  # before it counts as taken, or it would hold up the end of an idle stream
                    account.wait_for_turn(self._is_waited_for)
                with self._lock:
                    if self._takes_no_more:
                        return
                    if record.calls and self.place is not None:
                        self.place.silent_since = None
                    self._taken += len(record.calls)
                refused = []
                for place, item in enumerate(record.calls, 1):
                    if account is not None and item.kind == pb.CALL_KIND_READ and account.reads_slowly:
                        self._hand_in()
                        account.wait_for_turn(self._is_waited_for, to_read=True)
                    if (failed := self._take(item, record.forwarded)) is not None:
                        refused.append(failed)
                    if place % CALLS_AT_A_TIME == 0:
                        self._hand_in()
                        if account is not None:
                            account.wait_for_turn(self._is_waited_for)
                        self._give_way()
                self._hand_in()
                if refused:
                    # No faster than they are taken: who reads no answers gets no further refusals either.
                    while self._outbox.waiting_count and not self._outbox.closed:
                        sleep(REFUSED_PAUSE_SECONDS)
                    self._outbox.put(refused)
                if account is not None:  # and before the next message comes, which takes its time as well
                    account.wait_for_turn(self._is_waited_for)
        except BadMessage as error:
            self.error = Rejected(str(error))
            self._outbox.close()
        except GeraftError as error:
            self.error = error
            self._outbox.close()
        except grpc.RpcError:
            self._outbox.close()  # the caller is gone
        except Exception as error:
            if not self._outbox.closed:
                log.exception("a call could not be handed in")
                self.error = NodeStopped(f"internal error: {error}")
            self._outbox.close()
        else:
            self._ended = True
            if self._answered == self._received:
                self._outbox.close()
        finally:
            self._hand_in()  # after what could not be read

    def _hand_in(self) -> None:
        if self._ready:
            ready, self._ready = self._ready, []
            assert self._services is not None
            self._services.submit(*ready)

    def _is_waited_for(self) -> bool:
        """Whether the caller is still there, while it is not his turn."""
        return not self._outbox.closed

    def _give_way(self) -> None:
        """Let others of our thread have their turn, if there are any."""

    def _take(self, item: pb.CallItem, forwarded: bool) -> pb.CallAnswer | None:
        """Hand in a call, or have it wait for those that came with it; the answer, if it is refused."""
        self._received += 1
        number = item.number
        if self._forbidden and item.kind in self._forbidden:
            return _failed(number, self._refusal(_KINDS[item.kind]))
        caller = self._caller
        if (client := item.client) and not caller.client:
            caller = self._caller_for(client)
        session = None
        if item.session or int(item.kind) in NO_SESSION_KINDS:
            session = SessionWrite(item.session, item.write_number, item.answered_below)
        try:
            call = RemoteCall(
                _KINDS[item.kind],
                item.message,
                deadline=monotonic() + min(item.timeout_ms / 1000 or DEFAULT_TIMEOUT_SECONDS, TIMEOUT_SECONDS_MAX),
                number=number,
                sink=self._answer,
                caller=caller,
                wait_for_leader=item.wait_for_leader,
                consistency=_LEVELS[item.consistency],
                forwarded=forwarded,
                session=session,
                min_index=item.min_index,
            )
        except KeyError:
            return _failed(number, Rejected("unknown kind of call or consistency: a newer geraft asks"))
        if not well_formed(call.kind, session):
            return _failed(number, Rejected(MALFORMED_SESSION))
        if call.kind is CallKind.MARK_FEED:
            try:
                checked_mark(wire.parse(pb.FeedMark.FromString, call.message))
            except BadMessage as error:
                return _failed(number, Rejected(str(error)))
        elif call.kind is CallKind.RECORD_ACT:
            try:
                checked_act(wire.parse(pb.AdminAct.FromString, call.message))
            except BadMessage as error:
                return _failed(number, Rejected(str(error)))
        if self._received - self._answered > UNANSWERED_MAX:
            return _failed(number, ProposalDropped("too many calls of this stream wait: take some answers first"))
        size_bytes = len(call.message) + CALL_BYTES
        if not self._share.take(size_bytes):
            return _failed(number, ProposalDropped(TOO_MUCH_WAITS))
        if call.kind is CallKind.READ and self._share.account is not None:
            self._share.account.count_reads(1)
        if tracing.tracer is not None and 0 < len(item.trace) <= tracing.CONTEXT_BYTES_MAX:
            followed[call] = item.trace
        try:
            if group := item.group:
                self._hand_in()  # first: they may be for the same group
                self._services_of(group).submit(call)  # each time: groups come and go while the stream lives
            else:
                if self._services is None:
                    self._services = self._services_of("")
                self._ready.append(call)
        except GeraftError as error:
            followed.pop(call, None)
            self._ended_reads([call])
            self._share.give(size_bytes)
            return _failed(number, error)
        return None

    def _refusal(self, kind: CallKind) -> GeraftError:
        """Why the caller may not make calls of that kind."""
        try:
            self._access.check(
                CALL_ROLES[kind], "write" if kind in WRITE_KINDS else f"call {kind.name}", self._identity
            )
        except AccessDenied as error:
            return error
        return AccessDenied(f"this caller may not call {kind.name}")

    def _caller_for(self, client: str) -> Caller:
        """A client who is known to the caller, and whose call he passes on."""
        caller = self._others.get(client)
        if caller is None:
            caller = Caller(client)
            if len(self._others) < OTHERS_MAX:  # of further ones the node learns later that they are gone
                self._others[client] = caller
        return caller

    def _answer(self, calls: Sequence[RemoteCall]) -> None:
        """The sink of every call of this stream."""
        if followed:
            for call in calls:
                followed.pop(call, None)
        self._ended_reads(calls)
        calls_bytes = sum([len(call.message) for call in calls]) + len(calls) * CALL_BYTES
        answers_bytes = sum([answer_bytes(call.value) for call in calls])
        if answers_bytes and not self._share.take(answers_bytes):
            answers_bytes = sum(self._keep_answer(call) for call in calls)
        with self._lock:
            gone = self._caller.gone
            if not gone:
                self._answers_bytes += calls_bytes + answers_bytes
        if gone:
            self._share.give(calls_bytes + answers_bytes)
        elif answers_bytes and (account := self._share.account) is not None:
            began = monotonic()
            self._outbox.put(calls)
            account.took(monotonic() - began + answers_bytes * SENT_SECONDS)
        else:
            self._outbox.put(calls)  # which may send them at once, and come back to us with that

    def _ended_reads(self, calls: Sequence[RemoteCall]) -> None:
        account = self._share.account
        if account is not None and account.reads:
            account.count_reads(-sum(call.kind is CallKind.READ for call in calls))

    def _keep_answer(self, call: RemoteCall) -> int:
        """The bytes of the answer, if there is room for it; if not, the caller learns at least what has happened."""
        size_bytes = answer_bytes(call.value)
        if not size_bytes or self._share.take(size_bytes):
            return size_bytes
        call.value = None
        call.error = answer_dropped(call.kind)
        return 0

    def end(self) -> None:
        """The stream has ended: nothing of what is answered will be taken, and the node need not look at the rest."""
        with self._lock:
            self._caller.gone = True
            for other in self._others.values():
                other.leave()
            left, self._answers_bytes = self._answers_bytes, 0
        self._share.give(left)

    def _sent(self, held_bytes: int) -> None:
        """Answers were taken."""
        self._sends_since = None
        with self._lock:
            if self._caller.gone:
                return
            self._answers_bytes -= held_bytes
        self._share.give(held_bytes)

    def answers(self) -> Iterator[bytes]:
        """Messages with the answers, as they come; ends when the stream should."""
        outbox = self._outbox
        for group in outbox:
            more: Sequence[Any] | None = group
            record, size, count, held = pb.CallRep(), 0, 0, 0
            while more is not None:
                for done in more:
                    value = done.value if type(done) is RemoteCall else None
                    if type(value) is bytes and size + len(value) < SMALL_PACK_BYTES:  # nearly all
                        record.answers.add(number=done.number, message=value)  # which copies it once
                        held += len(done.message) + CALL_BYTES + answer_bytes(value)
                        size += ITEM_BYTES + len(value)
                        count += 1
                        continue
                    answer = done if isinstance(done, pb.CallAnswer) else self._answer_of(done)
                    length = ITEM_BYTES + len(answer.message)
                    if not answer.message and answer.HasField("failure"):
                        length += answer.failure.ByteSize()
                    if count and (size + length > PACK_BYTES or count >= PACK_COUNT):
                        yield self._packed(record, count)
                        self._sent(held)
                        record, size, count, held = pb.CallRep(), 0, 0, 0
                    record.answers.append(answer)
                    if answer is not done:
                        held += len(done.message) + CALL_BYTES + answer_bytes(done.value)
                    size += length
                    count += 1
                more = outbox.take_more()
            yield self._packed(record, count)
            self._sent(held)
            if self._ended and self._answered == self._received:
                return

    def _packed(self, record: pb.CallRep, count: int) -> bytes:
        self._answered += count
        self._sends_since = now = monotonic()
        if self.place is not None:
            self.place.silent_since = now
        return record.SerializeToString()

    def _answer_of(self, call: RemoteCall) -> pb.CallAnswer:
        if call.error is not None:
            return _failed(call.number, call.error)
        if call.kind in INDEX_KINDS:
            return pb.CallAnswer(number=call.number, index=call.value)
        if (error := answer_too_large(call, self._message_bytes_max)) is not None:
            return _failed(call.number, error)
        return pb.CallAnswer(number=call.number, message=call.value)


def answer_dropped(kind: CallKind) -> GeraftError:
    """What a caller is told for whose answer there is no room."""
    if kind in READ_KINDS:
        return ProposalDropped(TOO_MUCH_WAITS)
    return AnswerLost("the write was applied, but its answer is lost: too many wait to be taken (waiting_bytes_max)")


def _failed(number: int, error: BaseException) -> pb.CallAnswer:
    return pb.CallAnswer(number=number, failure=failures.failure_from_error(error))


class CallStreams:
    """Serves the streams of callers. services_of: as in CallSession."""

    def __init__(
        self,
        services_of: Callable[[str], Services],
        mode: GrpcMode,
        message_bytes_max: int,
        rooms: Rooms,
        access: Access,
    ) -> None:
        self.access = access
        self.services_of = services_of
        self._mode = mode
        self.message_bytes_max = message_bytes_max
        self.rooms = rooms
        self.open = OpenStreams(mode)

    def serve(self, requests: Iterator[bytes], context: Context) -> Iterator[bytes]:
        """The handler's thread or greenlet sends the answers; a second one reads the calls."""
        bytes_max = min(self.message_bytes_max, told_bytes_max(context.invocation_metadata() or ()))
        room = self.rooms.forwarders if self._is_of_member(context) else self.rooms.clients
        try:
            identity = self.access.caller(context)
        except AccessDenied as error:  # its connection has ended since it was let in
            failures.abort(context, error)
            raise
        with self.open.opened(context) as outbox:
            share = self.rooms.share_of(identity)
            session = CallSession(self.services_of, outbox, bytes_max, share, context.cancel, self.access, identity)
            session.place = place = room.enter(context, session.end_if_silent, client_of(identity))
            try:
                # A caller that vanishes may look to the reader like one that has no more to ask, and waits for answers.
                if not context.add_callback(outbox.close):
                    outbox.close()
                say_up(context, "", self.message_bytes_max)
                self._mode.spawn(session.read, requests, name="geraft caller reader")
                yield from session.answers()
            finally:
                outbox.close()
                session.end()
                place.leave()
        if session.error is not None:
            failures.abort(context, session.error, session.taken)

    def _is_of_member(self, context: Context) -> bool:
        """Whether another member forwards its callers' calls over the stream."""
        try:
            return self.is_of_member(opening_header(context), self.access.proven_member(context))
        except (BadMessage, GeraftError):
            return False

    def is_of_member(self, header: pb.Header | None, proven_member: str | None) -> bool:
        """The same, by what the stream was opened with."""
        if header is None:
            return False
        try:
            check_sender(header.sender, proven_member)
            services = self.services_of(header.group)
            return not refusal_of(header, services) and services.is_member(header.sender)
        except GeraftError:
            return False
