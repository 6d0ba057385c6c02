"""Admin requests, such as a change of members.

The leader passes them to Raft. Other nodes forward them to the leader, or park (queue) them until a leader is known.
"""

from __future__ import annotations

from collections.abc import Callable

from geraft import signals
from geraft.calls.requests import ANSWER_GRACE_SECONDS, AdminRequest, MembershipRequest, TransferRequest
from geraft.common.logs import Logger
from geraft.core.effects import ChangeEnded, ChangeOutcome, RefusalReason, Role, TransferEnded
from geraft.core.events import ChangeMembership, TransferRequested
from geraft.errors import (
    CatchUpFailed,
    GeraftError,
    MembershipPending,
    MembershipRefused,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    TransferFailed,
)
from geraft.runtime.loop.callers import LeaderRequest, WaitingCallers
from geraft.runtime.loop.raft_driver import PeerTransport, RaftDriver
from geraft.runtime.reports.signal_dispatcher import SignalDispatcher
from geraft.threads.waiters import fail, finish

log = Logger(__name__)

CHANGE_MARGIN_SECONDS = 2 * ANSWER_GRACE_SECONDS
"""Time before the caller's deadline at which a membership change is given up, so that the caller still gets the
reason."""


class AdminRequestHandler:
    """Handles admin requests and callers that wait for a leader. For the node loop only.

    why_refused: a function that takes a peer's id and returns why the connection to that peer is refused. The text is
    appended to error messages.
    """

    def __init__(
        self,
        driver: RaftDriver,
        callers: WaitingCallers,
        transport: PeerTransport,
        dispatcher: SignalDispatcher,
        *,
        not_leader: Callable[[], NotLeader],
        why_no_leader: Callable[[], str],
        why_refused: Callable[[str], str],
        label: str,
    ) -> None:
        self._driver = driver
        self._raft = driver.raft
        self._callers = callers
        self._transport = transport
        self._not_leader = not_leader
        self._why_no_leader = why_no_leader
        self._why_refused = why_refused
        self._dispatcher = dispatcher
        self._label = label
        driver.add_handlers({ChangeEnded: self._change_ended, TransferEnded: self._transfer_ended})

    def take(self, admin_request: AdminRequest) -> None:
        """Pass the request to Raft if this node leads. Otherwise forward it, or park it until a leader is known."""
        leader_id = self._raft.leader_id
        if self._raft.role is Role.LEADER:
            token = next(self._driver.tokens)
            if isinstance(admin_request, TransferRequest):
                self._callers.transfers[token] = admin_request
                self._driver.step(TransferRequested(token=token, target=admin_request.target))
            elif isinstance(admin_request, MembershipRequest):
                self._callers.changes[token] = admin_request
                timeout_seconds = max(admin_request.deadline - self._driver.clock() - CHANGE_MARGIN_SECONDS, 0.0)
                self._driver.step(
                    ChangeMembership(token=token, change=admin_request.change, timeout_seconds=timeout_seconds)
                )
        elif admin_request.forwarded:
            fail([admin_request], self._not_leader())
        elif leader_id and leader_id != self._raft.id:
            self._transport.forward_admin_request(leader_id, admin_request)
        elif self._raft.is_removed:
            fail([admin_request], NoLeader(self._why_no_leader()))
        else:
            self.park(admin_request)

    def park(self, admin_request: AdminRequest) -> bool:
        """Keep the request until a leader is known, or fail it if its time is up. Returns whether it is kept."""
        if admin_request.deadline <= self._driver.clock():
            fail([admin_request], NoLeader(self._why_no_leader()))
            return False
        self._callers.parked_admin_requests.append(admin_request)
        return True

    def take_parked(self) -> None:
        """Retry the parked requests, as a leader may be known by now. Called at each tick."""
        callers = self._callers
        if callers.parked_admin_requests:
            parked, callers.parked_admin_requests = callers.parked_admin_requests, []
            for admin_request in parked:
                self.take(admin_request)

    def take_leader_request(self, wanted: LeaderRequest) -> None:
        if self._raft.leader_id:
            finish([wanted], [self._raft.leader_id])
        else:
            self._callers.awaiting_leader.append(wanted)

    def _change_ended(self, effect: ChangeEnded) -> None:
        change = self._callers.changes.pop(effect.token)
        error: GeraftError
        match effect.outcome:
            case ChangeOutcome.DONE:
                finish([change], [self._raft.configuration])
                return
            case ChangeOutcome.NOT_LEADER:
                self.take(change)
                return
            case ChangeOutcome.REFUSED:
                error = MembershipRefused(effect.message)
            case ChangeOutcome.PENDING:
                error = MembershipPending(effect.message)
            case ChangeOutcome.GIVEN_UP:
                error = CatchUpFailed(effect.message + self._why_refused(effect.server))
            case ChangeOutcome.UNKNOWN:
                error = OutcomeUnknown(f"{effect.message}: check the members, and repeat the request if needed")
        fail([change], error)

    def _transfer_ended(self, effect: TransferEnded) -> None:
        transfer = self._callers.transfers.pop(effect.token) if effect.token else None
        goes_on = effect.reason in (RefusalReason.TRANSFERRING, RefusalReason.NOT_LEADER)
        if not goes_on:
            error = effect.reason.value if effect.reason is not None else ""
            self._dispatcher.send(signals.transfer_ended, target=effect.target, error=error)
        if transfer is None:
            return
        if effect.reason is None:
            finish([transfer], [None])
        elif goes_on and transfer.deadline > self._driver.clock():
            self._callers.parked_admin_requests.append(transfer)  # the next tick retries it
        else:
            log.info("%s: leadership was not transferred: %s", self._label, effect.reason.value)
            is_open = effect.reason in (RefusalReason.UNANSWERED, RefusalReason.STEPPED_DOWN)
            message = effect.reason.value
            members = self._raft.configuration.members
            if transfer.target and transfer.target not in members:
                message = f"{transfer.target} is no member: the members are {', '.join(sorted(members))}"
            fail([transfer], (OutcomeUnknown if is_open else TransferFailed)(message))
