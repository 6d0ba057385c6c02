"""Admin requests: told to Raft if this node leads, else sent on to the leader, or parked until there is one."""

from __future__ import annotations

from collections.abc import Callable

from geraft.calls.requests import ANSWER_GRACE_SECONDS, AdminRequest, Change, Transfer
from geraft.common.logs import Logger
from geraft.core.effects import ChangeEnded, ChangeOutcome, Reason, Role, TransferEnded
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
from geraft.runtime.callers import Callers
from geraft.runtime.mail import Mail
from geraft.runtime.news import LeaderWanted
from geraft.runtime.raft_driver import Engine
from geraft.threads.waiters import fail, finish

log = Logger(__name__)

CHANGE_MARGIN_SECONDS = 2 * ANSWER_GRACE_SECONDS
"""How much sooner than its caller a change is given up, so that the caller hears why."""


class Administration:
    """What the node loop does with admin requests, and with those who want to know the leader.

    why_refused: for a peer's id, why it does not hear us or we not it, as the end of a sentence. transfer_ended: told
    as the signal of that name.
    """

    def __init__(
        self,
        engine: Engine,
        callers: Callers,
        mail: Mail,
        *,
        not_leader: Callable[[], NotLeader],
        why_no_leader: Callable[[], str],
        why_refused: Callable[[str], str],
        transfer_ended: Callable[..., None],
        label: str,
    ) -> None:
        self._engine = engine
        self._raft = engine.raft
        self._callers = callers
        self._mail = mail
        self._not_leader = not_leader
        self._why_no_leader = why_no_leader
        self._why_refused = why_refused
        self._tell_transfer_ended = transfer_ended
        self._label = label
        engine.carry_out_by({ChangeEnded: self._change_ended, TransferEnded: self._transfer_ended})

    def take(self, admin_request: AdminRequest) -> None:
        """Tell Raft if we lead; else let the leader do it, once it is known."""
        leader_id = self._raft.leader_id
        if self._raft.role is Role.LEADER:
            token = next(self._engine.tokens)
            if isinstance(admin_request, Transfer):
                self._callers.transfers[token] = admin_request
                self._engine.step(TransferRequested(token=token, target=admin_request.target))
            elif isinstance(admin_request, Change):
                self._callers.changes[token] = admin_request
                timeout_seconds = max(admin_request.deadline - self._engine.clock() - CHANGE_MARGIN_SECONDS, 0.0)
                self._engine.step(
                    ChangeMembership(token=token, change=admin_request.change, timeout_seconds=timeout_seconds)
                )
        elif admin_request.forwarded:
            fail([admin_request], self._not_leader())
        elif leader_id and leader_id != self._raft.id:
            self._mail.forward_admin_request(leader_id, admin_request)
        elif admin_request.deadline <= self._engine.clock() or self._raft.is_removed:
            fail([admin_request], NoLeader(self._why_no_leader()))
        else:
            self._callers.admin_requests_parked.append(admin_request)

    def take_parked(self) -> None:
        """At each tick: somebody may lead by now."""
        callers = self._callers
        if callers.admin_requests_parked:
            parked, callers.admin_requests_parked = callers.admin_requests_parked, []
            for admin_request in parked:
                self.take(admin_request)

    def take_leader_wanted(self, wanted: LeaderWanted) -> None:
        if self._raft.leader_id:
            finish([wanted], [self._raft.leader_id])
        else:
            self._callers.leader_wanted.append(wanted)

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
                error = MembershipRefused(effect.sentence)
            case ChangeOutcome.PENDING:
                error = MembershipPending(effect.sentence)
            case ChangeOutcome.GIVEN_UP:
                error = CatchUpFailed(effect.sentence + self._why_refused(effect.server))
            case ChangeOutcome.UNKNOWN:
                error = OutcomeUnknown(f"{effect.sentence}: look at the members, and ask again if need be")
        fail([change], error)

    def _transfer_ended(self, effect: TransferEnded) -> None:
        transfer = self._callers.transfers.pop(effect.token) if effect.token else None
        goes_on = effect.reason in (Reason.TRANSFERRING, Reason.NOT_LEADER)
        if not goes_on:
            error = effect.reason.value if effect.reason is not None else ""
            self._tell_transfer_ended(target=effect.target, error=error)
        if transfer is None:
            return
        if effect.reason is None:
            finish([transfer], [None])
        elif goes_on and transfer.deadline > self._engine.clock():
            self._callers.admin_requests_parked.append(transfer)  # at the next tick somebody else may lead
        else:
            log.warning("%s: leadership stays here: %s", self._label, effect.reason.value)
            is_open = effect.reason in (Reason.UNANSWERED, Reason.STEPPED_DOWN)
            sentence = effect.reason.value
            members = self._raft.configuration.members
            if transfer.target and transfer.target not in members:
                sentence = f"{transfer.target} is no member: the members are {', '.join(sorted(members))}"
            fail([transfer], (OutcomeUnknown if is_open else TransferFailed)(sentence))
