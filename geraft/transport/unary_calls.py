"""Callers' writes and reads, each by a call of its own: for tools, and for languages without a client of ours."""

from __future__ import annotations

from typing import Any

from geraft.calls.requests import ANSWER_GRACE_SECONDS, Call, Caller, CallKind, Consistency, SessionWrite
from geraft.errors import GeraftError, OutcomeUnknown, ProposalDropped, ReadTimeout
from geraft.pb import geraft_pb2 as pb
from geraft.security.identity import Role
from geraft.threads.native import monotonic
from geraft.transport import wire
from geraft.transport.authorization import Access, client_of, limited_client
from geraft.transport.budget import CALL_BYTES, Share, answer_bytes
from geraft.transport.call_server import (
    DEFAULT_TIMEOUT_SECONDS,
    MALFORMED_SESSION,
    TIMEOUT_SECONDS_MAX,
    TOO_MUCH_WAITS,
    answer_dropped,
    answer_too_large,
    consistency_of,
    well_formed,
)
from geraft.transport.limits import Rooms
from geraft.transport.rpcs import Context, within
from geraft.transport.services import Services
from geraft.transport.wire import BadMessage


class CallRpcs:
    """Serves RequestApply, RequestCommit, OpenSession and CloseSession.

    take_* make the call while its request is let go of; what they give is then answered.
    """

    def __init__(self, services: Services, message_bytes_max: int, rooms: Rooms, access: Access) -> None:
        self._access = access
        self._services = services
        self._message_bytes_max = message_bytes_max
        self._rooms = rooms

    def take_apply(self, encoded: bytes, context: Context) -> Call:
        record = wire.parse(pb.ApplyReq.FromString, encoded)
        if record.mutation:
            self._access.check(Role.WRITE, "write", self._access.caller(context))
        kind = CallKind.APPLY if record.mutation else CallKind.READ
        consistency = consistency_of(record.consistency)
        return self._taken(kind, record, context, _session_write(record), record.message, consistency, record.min_index)

    def request_apply(self, call: Call, context: Context) -> bytes:
        answer = self._answered(call, context)
        if (error := answer_too_large(call, self._message_bytes_max)) is not None:
            raise error
        return pb.ApplyRep(message=answer).SerializeToString()

    def take_commit(self, encoded: bytes, context: Context) -> Call:
        record = wire.parse(pb.CommitReq.FromString, encoded)
        return self._taken(CallKind.COMMIT, record, context, _session_write(record), record.message)

    def request_commit(self, call: Call, context: Context) -> bytes:
        return pb.CommitRep(index=self._answered(call, context)).SerializeToString()

    def open_session(self, encoded: bytes, context: Context) -> bytes:
        record = wire.parse(pb.OpenSessionReq.FromString, encoded)
        call = self._taken(CallKind.OPEN_SESSION, record, context, SessionWrite(0, 0, 0))
        answer: bytes = self._answered(call, context)
        return answer

    def close_session(self, encoded: bytes, context: Context) -> bytes:
        record = wire.parse(pb.CloseSessionReq.FromString, encoded)
        session = SessionWrite(record.session, 0, 0) if record.session else None
        self._answered(self._taken(CallKind.CLOSE_SESSION, record, context, session), context)
        return pb.CloseSessionRep().SerializeToString()

    def _taken(
        self,
        kind: CallKind,
        record: Any,
        context: Context,
        session: SessionWrite | None,
        message: bytes = b"",
        consistency: Consistency = Consistency.LINEARIZABLE,
        min_index: int = 0,
    ) -> Call:
        """The call, if it can be one and there is room for it in the node."""
        timeout_seconds = min(record.timeout_ms / 1000 or DEFAULT_TIMEOUT_SECONDS, TIMEOUT_SECONDS_MAX)
        call = Call(
            kind,
            message,
            deadline=monotonic() + within(context, timeout_seconds),
            caller=self._caller(context),
            wait_for_leader=record.wait_for_leader,
            consistency=consistency,
            forwarded=record.forwarded,
            session=session,
            min_index=min_index,
        )
        if not well_formed(kind, session):
            raise BadMessage(MALFORMED_SESSION)
        if not self._hold(len(message) + CALL_BYTES, context):
            raise ProposalDropped(TOO_MUCH_WAITS)
        return call

    def _caller(self, context: Context) -> Caller:
        """Who asks: gone once the RPC has ended."""
        caller = Caller(limited_client(self._access.caller(context)), self._share(context).account)
        if not context.add_callback(caller.leave):
            caller.leave()
        return caller

    def _share(self, context: Context) -> Share:
        """A client's own, or that of all unary calls whose caller is not proven."""
        client = client_of(self._access.caller(context))
        return self._rooms.budget.share(self._rooms.budget.account(client)) if client else self._rooms.unary_share

    def _hold(self, size_bytes: int, context: Context) -> bool:
        """Whether there is room for so much until the RPC has ended. Unary calls have one share together."""
        share = self._share(context)
        if not share.take(size_bytes):
            return False
        if context.add_callback(lambda: share.give(size_bytes)):
            return True
        share.give(size_bytes)
        return False

    def _answered(self, call: Call, context: Context) -> Any:
        """The node's answer to the call; waits for it, and for its turn if its client has much under way."""
        account = call.caller.account if call.caller is not None else None
        if account is not None:
            account.wait_for_turn(lambda: context.is_active() and monotonic() < call.deadline)
        self._services.submit(call)
        timeout_seconds = call.deadline - monotonic()
        answer = call.result(timeout_seconds + ANSWER_GRACE_SECONDS, lambda: timed_out(call))
        size_bytes = answer_bytes(answer)
        if size_bytes and not self._hold(size_bytes, context):
            raise answer_dropped(call.kind)
        return answer


def _session_write(record: pb.ApplyReq | pb.CommitReq) -> SessionWrite | None:
    return SessionWrite(record.session, record.number, record.answered_below) if record.session else None


def timed_out(call: Call) -> GeraftError:
    """What a call that got no answer within its time is told."""
    if call.kind is CallKind.READ:
        return ReadTimeout("the read was not answered in time")
    return OutcomeUnknown("the write was not answered in time: it may have happened, or may still happen")
