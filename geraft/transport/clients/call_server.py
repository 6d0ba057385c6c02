"""Server side of writes and reads over gRPC: many calls over one stream (rpc Call), and single RPCs for tools and for
languages without a geraft client. The client side is call_client.py."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from geraft import tracing
from geraft.calls.requests import (
    ANSWER_GRACE_SECONDS,
    INDEX_KINDS,
    NO_SESSION_KINDS,
    READ_KINDS,
    Call,
    CallKind,
    Consistency,
    RemoteCall,
    RemoteCaller,
    SessionWrite,
)
from geraft.common.logs import Logger
from geraft.config import ENVELOPE_BYTES
from geraft.errors import (
    AccessDenied,
    AnswerLost,
    GeraftError,
    NodeStopped,
    OutcomeUnknown,
    ProposalDropped,
    ReadTimeout,
    Rejected,
    WrongCluster,
)
from geraft.pb import geraft_pb2 as pb
from geraft.security.identity import SecurityRole, TlsIdentity
from geraft.threads.native import monotonic, native_lock
from geraft.threads.waiters import sleep
from geraft.tracing import followed
from geraft.transport.clients.audit_log import checked_act
from geraft.transport.clients.call_client import ITEM_BYTES, PACK_BYTES, PACK_COUNT
from geraft.transport.clients.feed_rpcs import checked_mark
from geraft.transport.members.peer_inbound import admission_refusal
from geraft.transport.protocol import failures, wire
from geraft.transport.protocol.grpc_mode import GrpcMode
from geraft.transport.protocol.lazy_grpc import grpc
from geraft.transport.protocol.outboxes import Outbox
from geraft.transport.protocol.rpcs import (
    Context,
    OpenStreams,
    accept_stream,
    announced_bytes_max,
    limited_by_deadline,
    opening_header,
)
from geraft.transport.protocol.wire import BadMessage
from geraft.transport.services import Services
from geraft.transport.serving.authorization import (
    CALL_ROLES,
    Authorizer,
    check_sender,
    client_for_key_rules,
    forbidden_kinds,
)
from geraft.transport.serving.limits import (
    BUDGET_EXHAUSTED,
    CALL_BYTES,
    UNTAKEN_SECONDS,
    BudgetShare,
    ConcurrencySlot,
    ServerLimits,
    answer_bytes,
    client_for_quotas,
)

log = Logger(__name__)

DEFAULT_TIMEOUT_SECONDS = 5.0
"""Timeout of a call that does not specify one."""
TIMEOUT_SECONDS_MAX = 300.0
"""Upper bound for the timeout of a remote call. A caller may send the call again afterwards."""
UNANSWERED_MAX = 10_000
"""Maximum number of unanswered calls on one stream; further calls fail with ProposalDropped."""
CALLS_PER_MESSAGE_MAX = 16_384
CALLS_AT_A_TIME = 64
"""Number of calls that a stream submits before it yields to other greenlets."""
SMALL_PACK_BYTES = 32 * 1024
"""Answers up to this total size fit into any message, so they need no size check."""
REFUSED_PAUSE_SECONDS = 0.005
SENT_SECONDS = 20e-9
"""Approximate cost of sending one byte of a large answer when the socket has room."""
OTHERS_MAX = 1000
"""Maximum number of clients that one stream tracks, if a member uses the stream to forward its clients' calls.

When the stream ends, the tracked clients are marked as disconnected.
"""

WRITE_KINDS = frozenset(kind for kind, role in CALL_ROLES.items() if role is SecurityRole.WRITE)
_KINDS = {int(kind): kind for kind in CallKind}
_LEVELS = {int(level): level for level in Consistency if level is not Consistency.LEADER}
_WITHOUT_SESSION = READ_KINDS | {CallKind.APPLY, CallKind.COMMIT}

MALFORMED_SESSION = (
    "invalid session fields: a write in a session needs a sequence number of 1 or more, a close request needs the"
    " session id, and a read must not have a session"
)


def well_formed(kind: CallKind, session: SessionWrite | None) -> bool:
    """Whether the session fields fit the kind of call."""
    if session is None:
        return kind in _WITHOUT_SESSION
    match kind:
        case CallKind.READ | CallKind.INDEX | CallKind.READ_INDEX | CallKind.WAIT | CallKind.LEASE:
            return False
        case CallKind.APPLY | CallKind.COMMIT:
            return session.session > 0 and session.number > 0
        case CallKind.OPEN_SESSION | CallKind.MARK_FEED | CallKind.RECORD_ACT:
            return session == SessionWrite(0, 0, 0)
        case CallKind.CLOSE_SESSION:
            return session.number == 0


def consistency_of(number: int) -> Consistency:
    try:
        return _LEVELS[number]
    except KeyError:
        raise BadMessage(f"unknown consistency {number}: the caller has a newer release of geraft") from None


def answer_too_large(call: Call, size_bytes: int, message_bytes_max: int, share: BudgetShare) -> GeraftError | None:
    """The final error that replaces an answer that even an idle node could not send; None if the answer fits."""
    by_message = message_bytes_max - ENVELOPE_BYTES
    by_budget = max(share.reservation_bytes_max(len(call.message) + CALL_BYTES), CALL_BYTES)
    if size_bytes <= min(by_message, by_budget):
        return None
    limit = "message_bytes_max of the node or of the caller"
    if by_budget < by_message:
        limit = "waiting_bytes_max of the node"
    message = f"the answer has {size_bytes} bytes, more than the {min(by_message, by_budget)} that {limit} allows"
    return Rejected(message) if call.kind in READ_KINDS else AnswerLost(f"the write is applied, but {message}")


class InboundCallStream:
    """Server side of one Call stream. Calls are answered in any order.

    One thread or greenlet runs `read`, and another one iterates over `answers`.

    services_of: a function that returns the node of a group, or the stream's own node for "". It may raise
        UnknownGroup. It is called in the thread of `read`, and must not block.
    message_bytes_max: largest message that both the caller and this server accept.
    share: the stream's share of the server's memory budget; released when all calls are answered.
    cancel: a function that ends the stream at once.
    identity: the caller's identity, as the Authorizer returns it.
    """

    def __init__(
        self,
        services_of: Callable[[str], Services],
        outbox: Outbox,
        message_bytes_max: int,
        share: BudgetShare,
        cancel: Callable[[], object],
        authorizer: Authorizer | None = None,
        identity: TlsIdentity | None = None,
        from_member: bool = False,
    ) -> None:
        self._cancel = cancel
        self._authorizer = authorizer or Authorizer()
        self._identity = identity
        self._forbidden = forbidden_kinds(identity)
        self._share = share
        self._caller = RemoteCaller(client_for_key_rules(identity), share.account, is_member=from_member)
        self._others: dict[str, RemoteCaller] = {}  # clients whose calls the caller forwards, by name
        self._lock = native_lock()
        self._answers_bytes = 0  # size of calls and answers that the caller has not received yet; needs the lock
        self._taken = 0  # calls that were submitted or are about to be; needs the lock
        self._takes_no_more = False
        self._sends_since: float | None = None
        self.slot: ConcurrencySlot | None = None
        self._services_of = services_of
        self._services: Services | None = None
        """The node for calls without a group; looked up at the first such call."""
        self._outbox = outbox
        self._message_bytes_max = message_bytes_max
        self._ready: list[RemoteCall] = []  # calls without a group, to be submitted together
        self._received = 0  # written by the reader alone
        self._answered = 0  # written by the sender alone
        self._ended = False  # no more calls will arrive
        self.error: GeraftError | None = None
        """Why this server ends the stream; None if the caller ended it."""
        self.taken: int | None = None
        """Final number of submitted calls; None while further calls may be submitted."""

    def end_if_idle(self) -> bool:
        """End the stream if it is idle, or if the caller has not received its answers for too long.

        Returns whether the stream was ended. The server reports to the caller which calls were not submitted. Safe in
        any thread; never blocks.
        """
        since = self._sends_since
        if since is not None and monotonic() - since > UNTAKEN_SECONDS:
            self._cancel()
            return True
        with self._lock:
            idle = self._taken == self._answered
            if idle and not self._takes_no_more:
                self._takes_no_more = True
                self.taken = self._taken
                self.error = ProposalDropped("the stream was idle, and was closed to make room: open another one")
        if idle:
            self._outbox.close()
        return idle

    def read(self, requests: Iterator[bytes]) -> None:
        """Submit every call of the stream until it ends."""
        try:
            for encoded in requests:
                if not self._take_message(wire.parse(pb.CallReq.FromString, encoded)):
                    return
                encoded = b""  # frees a large request while the stream waits for the next one
        except BadMessage as error:
            self.error = Rejected(str(error))
            self._outbox.close()
        except GeraftError as error:
            self.error = error
            self._outbox.close()
        except grpc.RpcError:
            self._outbox.close()  # the caller disconnected
        except Exception as error:
            if not self._outbox.closed:
                log.exception("a call could not be submitted")
                self.error = NodeStopped(f"internal error: {error}")
            self._outbox.close()
        else:
            self._ended = True
            if self._answered == self._received:
                self._outbox.close()
        finally:
            self._submit_ready()  # also after an error: these calls were decoded before it

    def _take_message(self, record: pb.CallReq) -> bool:
        """Submit the calls of one message. Returns False if the stream accepts no more calls. Raises BadMessage."""
        account = self._share.account
        if len(record.calls) > CALLS_PER_MESSAGE_MAX:
            raise BadMessage(f"a message has at most {CALLS_PER_MESSAGE_MAX} calls, not {len(record.calls)}")
        if account is not None:  # before the calls count as submitted, as that would keep an idle stream open
            account.wait_for_turn(self._is_connected)
        with self._lock:
            if self._takes_no_more:
                return False
            if record.calls and self.slot is not None:
                self.slot.idle_since = None
            self._taken += len(record.calls)
        refused = []
        for position, item in enumerate(record.calls, 1):
            if account is not None and item.kind == pb.CALL_KIND_READ and account.reads_slowly:
                self._submit_ready()
                account.wait_for_turn(self._is_connected, to_read=True)
            if (failed := self._take(item, record.forwarded)) is not None:
                refused.append(failed)
            if position % CALLS_AT_A_TIME == 0:
                self._submit_ready()
                if account is not None:
                    account.wait_for_turn(self._is_connected)
                self._yield_to_others()
        self._submit_ready()
        if refused:
            # Refusals are sent no faster than the caller receives answers.
            while self._outbox.waiting_count and not self._outbox.closed:
                sleep(REFUSED_PAUSE_SECONDS)
            self._outbox.put(refused)
        if account is not None:  # decoding the next message takes time as well
            account.wait_for_turn(self._is_connected)
        return True

    def _submit_ready(self) -> None:
        if self._ready:
            ready, self._ready = self._ready, []
            assert self._services is not None
            self._services.submit(*ready)

    def _is_connected(self) -> bool:
        """Return whether the caller is still connected. Polled while this client has to wait for other clients to be
        served."""
        return not self._outbox.closed

    def _yield_to_others(self) -> None:
        """Let other greenlets of this thread run."""

    def _take(self, item: pb.CallItem, forwarded: bool) -> pb.CallAnswer | None:
        """Submit a call, or queue it so that consecutive calls are submitted in one batch.

        Returns the answer if the call is rejected, else None.
        """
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
                consistency=Consistency.LEADER if item.leader_only else _LEVELS[item.consistency],
                forwarded=forwarded,
                session=session,
                min_index=item.min_index,
            )
        except KeyError:
            return _failed(
                number, Rejected("unknown kind of call or consistency: the caller has a newer release of geraft")
            )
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
            return _failed(
                number, ProposalDropped("too many calls of this stream are unanswered: receive some answers first")
            )
        size_bytes = len(call.message) + CALL_BYTES
        if not self._share.reserve(size_bytes):
            return _failed(number, ProposalDropped(BUDGET_EXHAUSTED))
        if call.kind is CallKind.READ and self._share.account is not None:
            self._share.account.count_reads(1)
        if 0 < len(item.trace) <= tracing.CONTEXT_BYTES_MAX:  # also without a tracer: other nodes may have one
            followed[call] = item.trace
        try:
            if group := item.group:
                self._submit_ready()  # first, as those calls may be for the same group
                # Looked up for each call, as groups come and go while the stream lives.
                self._services_of(group).submit(call)
            else:
                if self._services is None:
                    self._services = self._services_of("")
                self._ready.append(call)
        except GeraftError as error:
            followed.pop(call, None)
            self._count_ended_reads([call])
            self._share.release(size_bytes)
            return _failed(number, error)
        return None

    def _refusal(self, kind: CallKind) -> GeraftError:
        """The error for a kind of call that the caller's role does not allow."""
        try:
            self._authorizer.check(
                CALL_ROLES[kind], "write" if kind in WRITE_KINDS else f"call {kind.name}", self._identity
            )
        except AccessDenied as error:
            return error
        return AccessDenied(f"the role of this caller does not allow {kind.name}")

    def _caller_for(self, client: str) -> RemoteCaller:
        """Return the RemoteCaller for a client whose calls are forwarded over this stream."""
        caller = self._others.get(client)
        if caller is None:
            caller = RemoteCaller(client, is_member=self._caller.is_member)
            if len(self._others) < OTHERS_MAX:  # the node notices later that further clients are gone
                self._others[client] = caller
        return caller

    def _answer(self, calls: Sequence[RemoteCall]) -> None:
        """Send the answers of finished calls. This is the completion callback (RemoteCall's `sink`) of every call of
        the stream."""
        if followed:
            for call in calls:
                followed.pop(call, None)
        self._count_ended_reads(calls)
        calls_bytes = sum([len(call.message) for call in calls]) + len(calls) * CALL_BYTES
        answers_bytes = sum([answer_bytes(call.value) for call in calls])
        if answers_bytes and not self._share.reserve(answers_bytes):
            answers_bytes = sum(self._keep_answer(call) for call in calls)
        with self._lock:
            gone = self._caller.gone
            if not gone:
                self._answers_bytes += calls_bytes + answers_bytes
        if gone:
            self._share.release(calls_bytes + answers_bytes)
        elif answers_bytes and (account := self._share.account) is not None:
            began = monotonic()
            self._outbox.put(calls)
            account.took(monotonic() - began + answers_bytes * SENT_SECONDS)
        else:
            self._outbox.put(calls)  # this may send the answers at once and call _sent

    def _count_ended_reads(self, calls: Sequence[RemoteCall]) -> None:
        account = self._share.account
        if account is not None and account.reads:
            account.count_reads(-sum(call.kind is CallKind.READ for call in calls))

    def _keep_answer(self, call: RemoteCall) -> int:
        """Reserve memory for an answer and return its size.

        If the budget is exhausted, the answer is replaced by an error that states whether the write was applied.
        """
        size_bytes = answer_bytes(call.value)
        if not size_bytes or self._share.reserve(size_bytes):
            return size_bytes
        too_large = answer_too_large(call, size_bytes, self._message_bytes_max, self._share)
        call.value = None
        call.error = too_large or answer_dropped(call.kind)
        return 0

    def end(self) -> None:
        """Release all memory and mark the callers as gone, so that the node may skip their remaining calls."""
        with self._lock:
            self._caller.gone = True
            for other in self._others.values():
                other.leave()
            left, self._answers_bytes = self._answers_bytes, 0
        self._share.release(left)

    def _sent(self, held_bytes: int) -> None:
        """Release the memory of answers that the caller received."""
        self._sends_since = None
        with self._lock:
            if self._caller.gone:
                return
            self._answers_bytes -= held_bytes
        self._share.release(held_bytes)

    def answers(self) -> Iterator[bytes]:
        """Yield messages with batches of answers as the answers arrive, until the stream should end."""
        outbox = self._outbox
        for group in outbox:
            more: Sequence[Any] | None = group
            record, size, count, held = pb.CallRep(), 0, 0, 0
            while more is not None:
                for done in more:
                    value = done.value if type(done) is RemoteCall else None
                    if type(value) is bytes and size + len(value) < SMALL_PACK_BYTES:  # true for nearly all answers
                        record.answers.add(number=done.number, message=value)  # copies the answer only once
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
        if self.slot is not None:
            self.slot.idle_since = now
        return record.SerializeToString()

    def _answer_of(self, call: RemoteCall) -> pb.CallAnswer:
        if call.error is not None:
            return _failed(call.number, call.error)
        if call.kind in INDEX_KINDS:
            return pb.CallAnswer(number=call.number, index=call.value)
        if (error := answer_too_large(call, len(call.value), self._message_bytes_max, self._share)) is not None:
            return _failed(call.number, error)
        return pb.CallAnswer(number=call.number, message=call.value)


def answer_dropped(kind: CallKind) -> GeraftError:
    """The error that replaces an answer for which there is no memory."""
    if kind in READ_KINDS:
        return ProposalDropped(BUDGET_EXHAUSTED)
    return AnswerLost(
        "the write was applied, but its answer is lost: too many answers wait to be received (waiting_bytes_max)"
    )


def _failed(number: int, error: BaseException) -> pb.CallAnswer:
    return pb.CallAnswer(number=number, failure=failures.failure_from_error(error))


class CallService:
    """Handler of rpc Call. It also holds the settings that all call streams share.

    services_of: a function that returns the node of a group; see InboundCallStream.
    """

    def __init__(
        self,
        services_of: Callable[[str], Services],
        mode: GrpcMode,
        message_bytes_max: int,
        server_limits: ServerLimits,
        authorizer: Authorizer,
    ) -> None:
        self.authorizer = authorizer
        self.services_of = services_of
        self._mode = mode
        self.message_bytes_max = message_bytes_max
        self.server_limits = server_limits
        self.open = OpenStreams(mode)

    def serve(self, requests: Iterator[bytes], context: Context) -> Iterator[bytes]:
        """Serve one stream. The handler's thread or greenlet sends the answers; a second one reads the calls."""
        bytes_max = announced_bytes_max(context.invocation_metadata() or ())
        try:
            from_member = self._is_of_member(context)
            limit = self.server_limits.forwarders if from_member else self.server_limits.clients
            identity = self.authorizer.caller(context)  # fails if the connection ended after the role check
        except (AccessDenied, WrongCluster) as error:
            failures.abort(context, error)
            raise
        with self.open.opened(context) as outbox:
            share = self.server_limits.share_for(identity)
            session = InboundCallStream(
                self.services_of, outbox, bytes_max, share, context.cancel, self.authorizer, identity, from_member
            )
            session.slot = slot = limit.enter(context, session.end_if_idle, client_for_quotas(identity))
            try:
                # To the reader, a caller that disappears may look like one that has sent its last call and waits for
                # answers.
                if not context.add_callback(outbox.close):
                    outbox.close()
                accept_stream(context, "", self.message_bytes_max)
                self._mode.spawn(session.read, requests, name="geraft caller reader")
                yield from session.answers()
            finally:
                outbox.close()
                session.end()
                slot.release()
        if session.error is not None:
            failures.abort(context, session.error, session.taken)

    def _is_of_member(self, context: Context) -> bool:
        """Return whether the stream was opened by another member, to forward the calls of its clients.

        Raises WrongCluster if this cluster rejects the sending node. That happens if the sender expects its leader at
        this address, but the leader is no longer here.
        """
        try:
            header, proven_member = opening_header(context), self.authorizer.proven_member(context)
        except BadMessage, GeraftError:
            return False
        return self.is_of_member(header, proven_member)

    def is_of_member(self, header: pb.Header | None, proven_member: str | None) -> bool:
        """Return whether a connection comes from another member, like _is_of_member.

        The decision uses the connection's header and authenticated member id instead of a gRPC context.
        """
        if header is None:
            return False
        try:
            check_sender(header.sender, proven_member)
            services = self.services_of(header.group)
        except GeraftError:
            return False
        if refusal := admission_refusal(header, services):
            raise WrongCluster(refusal)
        return services.is_member(header.sender)


class UnaryCallRpcs:
    """Handlers of RequestApply, RequestCommit, OpenSession and CloseSession.

    Each RPC is served by two methods. First a method such as take_apply converts the encoded request into a Call, so
    that the request's memory can be freed. Then the handler method answers that call.
    """

    def __init__(
        self, services: Services, message_bytes_max: int, server_limits: ServerLimits, authorizer: Authorizer
    ) -> None:
        self._authorizer = authorizer
        authorizer.budget = server_limits.budget  # pages and feeds use the same budget
        self._services = services
        self._message_bytes_max = message_bytes_max
        self._server_limits = server_limits

    def take_apply(self, encoded: bytes, context: Context) -> Call:
        record = wire.parse(pb.ApplyReq.FromString, encoded)
        if record.mutation:
            self._authorizer.check(SecurityRole.WRITE, "write", self._authorizer.caller(context))
        kind = CallKind.APPLY if record.mutation else CallKind.READ
        consistency = consistency_of(record.consistency)
        return self._build_call(
            kind, record, context, _session_write(record), record.message, consistency, record.min_index
        )

    def request_apply(self, call: Call, context: Context) -> bytes:
        return pb.ApplyRep(message=self._answered(call, context)).SerializeToString()

    def take_commit(self, encoded: bytes, context: Context) -> Call:
        record = wire.parse(pb.CommitReq.FromString, encoded)
        return self._build_call(CallKind.COMMIT, record, context, _session_write(record), record.message)

    def request_commit(self, call: Call, context: Context) -> bytes:
        return pb.CommitRep(index=self._answered(call, context)).SerializeToString()

    def open_session(self, encoded: bytes, context: Context) -> bytes:
        record = wire.parse(pb.OpenSessionReq.FromString, encoded)
        call = self._build_call(CallKind.OPEN_SESSION, record, context, SessionWrite(0, 0, 0))
        answer: bytes = self._answered(call, context)
        return answer

    def close_session(self, encoded: bytes, context: Context) -> bytes:
        record = wire.parse(pb.CloseSessionReq.FromString, encoded)
        session = SessionWrite(record.session, 0, 0) if record.session else None
        self._answered(self._build_call(CallKind.CLOSE_SESSION, record, context, session), context)
        return pb.CloseSessionRep().SerializeToString()

    def _build_call(
        self,
        kind: CallKind,
        record: Any,
        context: Context,
        session: SessionWrite | None,
        message: bytes = b"",
        consistency: Consistency = Consistency.LINEARIZABLE,
        min_index: int = 0,
    ) -> Call:
        """Build the call and reserve memory for it. Raises BadMessage and ProposalDropped."""
        timeout_seconds = min(record.timeout_ms / 1000 or DEFAULT_TIMEOUT_SECONDS, TIMEOUT_SECONDS_MAX)
        call = Call(
            kind,
            message,
            deadline=monotonic() + limited_by_deadline(context, timeout_seconds),
            caller=self._caller(context),
            wait_for_leader=record.wait_for_leader,
            consistency=consistency,
            forwarded=record.forwarded,
            session=session,
            min_index=min_index,
        )
        if not well_formed(kind, session):
            raise BadMessage(MALFORMED_SESSION)
        if not self._reserve(len(message) + CALL_BYTES, context):
            raise ProposalDropped(BUDGET_EXHAUSTED)
        return call

    def _caller(self, context: Context) -> RemoteCaller:
        """Return a RemoteCaller that is marked as disconnected when the RPC ends."""
        caller = RemoteCaller(client_for_key_rules(self._authorizer.caller(context)), self._share(context).account)
        if not context.add_callback(caller.leave):
            caller.leave()
        return caller

    def _share(self, context: Context) -> BudgetShare:
        """Return the caller's share of the memory budget.

        Each authenticated client has its own share. All unauthenticated unary calls use one common share.
        """
        client = client_for_quotas(self._authorizer.caller(context))
        return (
            self._server_limits.budget.share(self._server_limits.budget.account(client))
            if client
            else self._server_limits.unary_share
        )

    def _reserve(self, size_bytes: int, context: Context) -> bool:
        """Reserve memory until the RPC ends. Returns False if there is none."""
        return self._share(context).reserve_until_end(size_bytes, context)

    def _answered(self, call: Call, context: Context) -> Any:
        """Submit the call and return the node's answer. If the client puts much load on the server, first wait while
        other clients are served."""
        account = call.caller.account if call.caller is not None else None
        if account is not None:
            account.wait_for_turn(lambda: context.is_active() and monotonic() < call.deadline)
        self._services.submit(call)
        timeout_seconds = call.deadline - monotonic()
        answer = call.result(timeout_seconds + ANSWER_GRACE_SECONDS, lambda: timed_out(call))
        size_bytes = answer_bytes(answer)
        if size_bytes:
            if (error := answer_too_large(call, size_bytes, self._message_bytes_max, self._share(context))) is not None:
                raise error
            if not self._reserve(size_bytes, context):
                raise answer_dropped(call.kind)
        return answer


def _session_write(record: pb.ApplyReq | pb.CommitReq) -> SessionWrite | None:
    return SessionWrite(record.session, record.number, record.answered_below) if record.session else None


def timed_out(call: Call) -> GeraftError:
    """Return the error for a call that was not answered within its timeout."""
    if call.kind is CallKind.READ:
        return ReadTimeout("the read was not answered in time")
    return OutcomeUnknown("the write was not answered in time: it may have happened, or may still happen")
