"""Callers' writes and reads: proposed, confirmed, sent on to the leader, or parked until there is one."""

from __future__ import annotations

from collections.abc import Callable

from geraft.calls.requests import LOCAL, SWEEP_GRACE_SECONDS, Call, CallKind, Consistency, OwnRead, check_size
from geraft.core.effects import (
    ProposalAccepted,
    ProposalRefused,
    ReadConfirmed,
    ReadRefused,
    Reason,
    Role,
    WaitersOutcomeUnknown,
)
from geraft.core.entries import EntryKind
from geraft.core.events import Propose, ReadRequested, Tick
from geraft.errors import (
    CommandTooLarge,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    ProposalDropped,
    ReadTimeout,
    StateDiverged,
)
from geraft.replicated import sessions
from geraft.replicated.encoding import encode_session_write
from geraft.rights import AccessRules
from geraft.runtime.callers import Callers
from geraft.runtime.follower_reads import FollowerReads
from geraft.runtime.key_authorizer import Judge
from geraft.runtime.mail import Mail
from geraft.runtime.raft_driver import Engine
from geraft.runtime.read_workers import Readers
from geraft.runtime.traces import Steps
from geraft.runtime.watchdog import Watchdog
from geraft.threads.inbox import Inbox
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter, fail, finish
from geraft.tracing import followed

COMMAND_BYTES = 40
"""What a command takes in a batch beside its own bytes, at most: its length, and the numbers of a session."""
OWN_READS_MAX = 8
"""So many callers read by themselves at a time, which saves a thread that has to wake up. One that does it for more of
them is faster than they are."""
LARGE_COMMAND_BYTES = 64 * 1024
LARGE_UNCOMMITTED_BYTES = 4 * 1024 * 1024
"""While so much is proposed and not committed, commands of more than LARGE_COMMAND_BYTES wait, and small ones pass."""


class Calls:
    """What the node loop does with calls. why_no_leader: a sentence for callers who could not be served.

    session_limits: for sessions that are opened while this node leads. judge: whose rules clients are held to.
    """

    holds_back = False
    """Whether writes wait for the app to come as far as the rules for their clients may reach."""

    def __init__(
        self,
        engine: Engine,
        callers: Callers,
        inbox: Inbox,
        mail: Mail,
        readers: Readers,
        watchdog: Watchdog,
        committing: Steps,
        *,
        append_bytes_max: int,
        session_limits: sessions.Limits,
        why_no_leader: Callable[[], str],
        judge: Judge,
    ) -> None:
        self._engine = engine
        self._raft = engine.raft
        self._callers = callers
        self._inbox = inbox
        self._mail = mail
        self._readers = readers
        self._watchdog = watchdog
        self._committing = committing
        self._trace = b""  # of what is proposed just now
        self.append_bytes_max = append_bytes_max
        self.session_limits = session_limits
        self._why_no_leader = why_no_leader
        self._judge = judge
        self._index_calls = 0  # at most so many are among the reads that wait
        self.follower_reads = FollowerReads(engine, callers, inbox, mail, self._redirect)
        engine.carry_out_by(
            {
                ProposalAccepted: self._proposal_accepted,
                ProposalRefused: self._proposal_refused,
                WaitersOutcomeUnknown: self._waiters_outcome_unknown,
                ReadConfirmed: self._read_confirmed,
                ReadRefused: self._read_refused,
            }
        )

    def start(self) -> None:
        """Begin with all that has come in."""
        callers = self._callers
        if callers.large_writes and self._raft.uncommitted_bytes <= LARGE_UNCOMMITTED_BYTES:
            self._release_large()
        if callers.new_writes:
            self._start_writes(callers.new_writes, EntryKind.COMMAND)
        if callers.new_session_writes:
            self._start_writes(callers.new_session_writes, EntryKind.SESSION)
        if callers.new_reads:
            self._start_reads()

    def _start_writes(self, calls: list[Call], kind: EntryKind) -> None:
        """Propose what has come in of a kind, as one batch unless that would exceed the size of a message.

        A call leaves the list when it is proposed, not before: should the loop end meanwhile, the rest is found there.
        """
        if self._raft.role is not Role.LEADER:
            self._redirect(_take(calls, len(calls)))
            return
        if self._watchdog.apply_error:
            calls[:] = self._without_impatient(calls)
            if not calls:
                return
        rules = self._judge.rules()
        if rules is not None or not self._knows_rules:
            calls[:] = self._allowed(calls, rules)
        size_bytes = position = 0
        command_bytes_max = self._mail.command_bytes_max
        for call in calls[:]:
            call_bytes = len(call.message) + COMMAND_BYTES
            if call_bytes > command_bytes_max and self._is_too_large(call, command_bytes_max):
                del calls[position]
                continue
            if call_bytes > LARGE_COMMAND_BYTES and self._raft.uncommitted_bytes + size_bytes > LARGE_UNCOMMITTED_BYTES:
                self._callers.large_writes.append(calls.pop(position))
                continue
            size_bytes += call_bytes
            if size_bytes > self.append_bytes_max and position:
                self._propose(_take(calls, position), kind)
                size_bytes, position = call_bytes, 0
            position += 1
        if position:
            self._propose(_take(calls, position), kind)

    @property
    def _knows_rules(self) -> bool:
        """Whether the app of a leader has all that was committed before it led: a rule may be among it."""
        leadership = self._raft.leadership
        return leadership is not None and self._raft.last_applied >= leadership.noop_index

    def _allowed(self, calls: list[Call], rules: AccessRules | None) -> list[Call]:
        """The writes that their callers may do; the others are told so. Those of clients wait until the rules are
        known."""
        knows_all = self._knows_rules
        allowed: list[Call] = []
        for call in calls:
            if not knows_all and call.caller is not None and call.caller.client:
                self._callers.large_writes.append(call)
                self.holds_back = True
            elif rules is None or (refusal := self._judge.refusal(rules, call)) is None:
                allowed.append(call)
            else:
                fail([call], refusal)
        return allowed

    def _release_large(self) -> None:
        """Those that have waited longest go first; what is too much even now will be held back again."""
        callers = self._callers
        self.holds_back = False
        large, callers.large_writes = callers.large_writes, []
        callers.new_writes[:0] = [call for call in large if call.session is None]
        callers.new_session_writes[:0] = [call for call in large if call.session is not None]

    def _propose(self, calls: list[Call], kind: EntryKind) -> None:
        token = next(self._engine.tokens)
        self._callers.proposed[token] = calls
        if kind is EntryKind.COMMAND:
            commands = tuple([call.message for call in calls])
        else:
            commands = tuple([self._session_command(call) for call in calls])
        self._trace = next((followed[call] for call in calls if call in followed), b"") if followed else b""
        self._engine.step(Propose(token=token, commands=commands, kind=kind, trace=self._trace))

    def _session_command(self, call: Call) -> bytes:
        if call.kind is CallKind.OPEN_SESSION:
            return sessions.opening(self.session_limits, self._raft.rng.randrange(1, 2**64))
        if call.kind is CallKind.MARK_FEED:
            return sessions.marking(call.message)
        if call.kind is CallKind.RECORD_ACT:
            return sessions.recording(call.message)
        assert call.session is not None
        if call.kind is CallKind.CLOSE_SESSION:
            return sessions.closing(call.session.session)
        return encode_session_write(*call.session, call.message)

    def _start_reads(self) -> None:
        calls, self._callers.new_reads = self._callers.new_reads, []
        stale = [call for call in calls if call.consistency is Consistency.STALE]
        if stale:
            self._read(stale)
            calls = [call for call in calls if call.consistency is not Consistency.STALE]
            if not calls:
                return
        if any(call.min_index for call in calls):
            for call in calls:
                if call.consistency is Consistency.REACHED:
                    self._callers.reads.wait_for(call.min_index, call)
            self.run_ready_reads()
            calls = [call for call in calls if call.consistency is not Consistency.REACHED]
            if not calls:
                return
        if self._raft.role is not Role.LEADER:
            if not self._watchdog.apply_error:
                calls = self.follower_reads.take(calls)
            self._redirect(calls)
            return
        if self._watchdog.apply_error:
            calls = self._without_impatient(calls)
        leased = [call for call in calls if call.consistency is Consistency.LEASE]
        calls = [call for call in calls if call.consistency is not Consistency.LEASE]
        lease_token = self._callers.reads.add(leased) if leased else 0
        token = self._callers.reads.add(calls) if calls else 0
        if token and self._engine.timings is not None:
            self._engine.timings.reads[token] = monotonic()
        if lease_token:
            # The lease must hold at a time after the reads were asked for.
            self._engine.step(Tick(now_seconds=self._engine.clock()))
            self._engine.step(ReadRequested(token=lease_token, lease=True))
        if token:
            self._engine.step(ReadRequested(token=token))
        self.run_ready_reads()

    @staticmethod
    def _is_too_large(call: Call, command_bytes_max: int) -> bool:
        """Whether it is; then its caller is told. What can't be sent to every member would stop all other writes."""
        try:
            check_size(call.message, command_bytes_max)
        except CommandTooLarge as error:
            fail([call], error)
            return True
        return False

    def _without_impatient(self, calls: list[Call]) -> list[Call]:
        """While the app is stuck: tell why to those who would wait for it and don't want to. Gives the others."""
        patient: list[Call] = []
        impatient: list[Call] = []
        for call in calls:
            needs_app = call.kind is not CallKind.COMMIT or call.session is not None
            (impatient if needs_app and not call.wait_for_leader else patient).append(call)
        fail(impatient, ProposalDropped(f"the app of {self._raft.id} does not get on: {self._watchdog.apply_error}"))
        return patient

    def _redirect(self, calls: list[Call]) -> None:
        """Forward to the leader, once; without one park the calls that would wait, and fail the others."""
        leader_id = self._raft.leader_id
        if leader_id == self._raft.id:
            leader_id = ""
        forward: list[Call] = []
        for call in calls:
            if call.forwarded:
                fail([call], self.not_leader())
            elif leader_id:
                forward.append(call)
            elif call.wait_for_leader and not self._raft.is_removed:
                self._callers.parked.append(call)
            else:
                fail([call], NoLeader(self._why_no_leader()))
        if forward:
            self._mail.forward(leader_id, forward)

    def not_leader(self) -> NotLeader:
        leader_id = self._raft.leader_id
        member = self._raft.configuration.members.get(leader_id)
        return NotLeader(
            f"{self._raft.id} is not the leader; " + (f"{leader_id} is" if leader_id else self._why_no_leader()),
            leader_id=leader_id,
            leader_address=member.address if member is not None else "",
        )

    def unpark(self) -> None:
        """Take all who are parked as if they came just now: somebody leads, or nobody ever will."""
        callers = self._callers
        self._drop_parked(0.0)
        parked: list[Waiter] = [*callers.parked, *callers.admin_requests_parked]
        callers.parked, callers.admin_requests_parked = [], []
        for waiter in parked:
            self._inbox.put(waiter)

    def sweep_parked(self) -> None:
        """At each tick: let go of those whose time is up, and look whether somebody leads."""
        callers = self._callers
        if not (callers.parked or callers.large_writes):
            return
        # A little early: who waits knows only that the time is up, and of a write would have to take that for unknown.
        end = self._engine.clock() + self._raft.settings.heartbeat_interval_seconds / 2
        self._drop_parked(end)
        callers.large_writes, late = _in_time(callers.large_writes, end)
        fail(late, ProposalDropped("more is written than the cluster can take: nothing was proposed in time"))
        if self._raft.leader_id:
            self.unpark()

    def _drop_parked(self, end: float) -> None:
        """Answer parked calls whose time is up by then, or whose callers are gone: those would happen for nobody."""
        self._callers.parked, late = _in_time(self._callers.parked, end)
        if late:
            fail(late, NoLeader(self._why_no_leader()))

    def sweep(self) -> None:
        """Let go of callers who stopped waiting: while the app is stuck, or no leader is found, they would pile up."""
        callers = self._callers
        before = self._engine.clock() - SWEEP_GRACE_SECONDS
        unknown = OutcomeUnknown("the write is committed, but the app was not told of it in time")
        callers.writes.give_up(before, unknown)
        callers.reads.give_up(before, ReadTimeout("the app did not come as far as the read needs in time"))
        if callers.leader_wanted:
            late = [wanted for wanted in callers.leader_wanted if wanted.deadline < before]
            callers.leader_wanted = [wanted for wanted in callers.leader_wanted if wanted.deadline >= before]
            fail(late, NoLeader(self._why_no_leader()))

    def _proposal_accepted(self, effect: ProposalAccepted) -> None:
        self._callers.writes.add(effect.term, effect.first_index, self._callers.proposed.pop(effect.token))
        last_index = effect.first_index + effect.count - 1
        if (timings := self._engine.timings) is not None:
            timings.commit.begin(last_index)
        if self._trace:
            self._committing.begin(last_index, self._trace)

    def _proposal_refused(self, effect: ProposalRefused) -> None:
        calls = self._callers.proposed.pop(effect.token)
        if effect.reason is Reason.NOT_LEADER:
            self._redirect(calls)
        elif effect.reason is Reason.TRANSFERRING:
            waiting = [call for call in calls if call.wait_for_leader and not call.forwarded]
            self._callers.parked += waiting  # the next tick finds them, and whoever leads by then
            sentence = f"{effect.reason.value}: try again in a moment"
            # To the member that forwarded them: as good as not leading, so that it finds out who does.
            fail([call for call in calls if call.forwarded], NotLeader(sentence))
            fail([call for call in calls if not call.wait_for_leader and not call.forwarded], ProposalDropped(sentence))
        else:
            fail(calls, ProposalDropped(f"{effect.reason.value}: slow down, or raise uncommitted_bytes_max"))

    def _waiters_outcome_unknown(self, effect: WaitersOutcomeUnknown) -> None:
        self._committing.forget()
        if self._engine.timings is not None:
            self._engine.timings.commit.forget()
        self._callers.writes.fail_uncommitted(
            OutcomeUnknown(
                f"{self._raft.id} lost leadership of term {effect.term} before the write was committed:"
                " it may still be, under the next leader"
            )
        )

    def _read_confirmed(self, effect: ReadConfirmed) -> None:
        timings = self._engine.timings
        for token in effect.tokens:
            if timings is not None:
                timings.read_confirmed(token)
            if self._index_calls:
                self._name_index(token, effect.read_index)
            self._callers.reads.confirmed(token, effect.read_index)
        self.run_ready_reads()

    def _name_index(self, token: int, read_index: int) -> None:
        """Answer followers at once: it is their apps that have to come so far."""
        asked = [call for call in self._callers.reads.waiting_for(token) if call.kind is CallKind.READ_INDEX]
        if asked:
            self._callers.reads.leave(token, asked)
            self._index_calls -= len(asked)
            finish(asked, [read_index] * len(asked))

    def run_ready_reads(self) -> None:
        calls = self._callers.reads.ready(self._raft.last_applied)
        if calls and self._index_calls:
            reached = [call for call in calls if call.kind is not CallKind.READ]
            calls = [call for call in calls if call.kind is CallKind.READ]
            self._index_calls -= len(reached)
            finish(reached, [self._raft.last_applied] * len(reached))
        if calls:
            self._read(calls)

    def _read(self, calls: list[Call]) -> None:
        """Have the app answer them, or let their callers ask it, unless its state is wrong."""
        if state_error := self._watchdog.state_error:
            fail(calls, StateDiverged(f"{self._raft.id}: {state_error}"))
            return
        if len(calls) <= OWN_READS_MAX:
            own = [call for call in calls if type(call) is OwnRead]
            finish(own, [None] * len(own))
            calls = [call for call in calls if type(call) is not OwnRead]
        if calls:
            self._readers.read(calls)

    def take_index_call(self, call: Call) -> None:
        """Somebody asks how far the app is, once it is as far as a read needs it."""
        self._index_calls += 1
        if call.consistency in LOCAL:
            self._callers.reads.wait_for(call.min_index, call)
            self.run_ready_reads()
        else:
            self._callers.new_reads.append(call)

    def _read_refused(self, effect: ReadRefused) -> None:
        for token in effect.tokens:
            self._redirect(self._callers.reads.take(token))
            if self._engine.timings is not None:
                self._engine.timings.reads.pop(token, None)


def _in_time(calls: list[Call], end: float) -> tuple[list[Call], list[Call]]:
    """Those that somebody waits for until after that time, and the others."""
    kept: list[Call] = []
    late: list[Call] = []
    for call in calls:
        is_late = call.deadline <= end or (call.caller is not None and call.caller.gone)
        (late if is_late else kept).append(call)
    return kept, late


def _take(calls: list[Call], count: int) -> list[Call]:
    taken = calls[:count]
    del calls[:count]
    return taken
