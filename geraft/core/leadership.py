"""Leadership: the volatile state of a leader, created when it wins an election and dropped when it steps down.

Because the object is dropped, state from an earlier term can't be mistaken for current state. A function that takes a
Leadership can only run on a leader.

Source: Raft dissertation, figure 3.1 ("reinitialized after election").
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from geraft.core.effects import (
    ChangeEnded,
    ChangeOutcome,
    Effect,
    ProposalsOutcomeUnknown,
    ReadRefused,
    RefusalReason,
    TransferEnded,
)
from geraft.core.entries import StateCheck, StateHash
from geraft.core.lease_holders import LeaseHolders
from geraft.core.log_time import LeaderClock, LogClock
from geraft.core.membership import Birth, Configuration, Member, MembershipChange
from geraft.core.progress import FollowerProgress


@dataclass(slots=True)
class LeadershipTransfer:
    """A transfer of leadership to another voter.

    token: the token of the request; 0 if the core started the transfer itself.
    not_before_seconds: the earliest time at which the target may lead. Until then we continue as the leader, and accept
    writes.
    asked: whether the target has been asked to start an election.
    """

    token: int
    target: str
    deadline_seconds: float
    not_before_seconds: float
    asked: bool = False


@dataclass(slots=True)
class CatchUp:
    """Progress of one server that catches up with the log, in rounds, before it becomes a voter.

    goal_index: the index of the leader's last entry when the current round began.
    """

    goal_index: int
    began_at_seconds: float
    round: int = 1
    done: bool = False


@dataclass(slots=True)
class PendingMembershipChange:
    """The membership change that is under way.

    target: the configuration after the whole change; None until the change has begun.
    added_learners: the servers that this change has added.
    appended: whether at least one step of the change is in the log.
    given_up: the reason why the change is being rolled back, if it is.
    lagging: the server that did not catch up, if that caused the rollback.
    waited: whether the change had to wait for a server to catch up.
    """

    token: int
    wanted: MembershipChange
    deadline_seconds: float
    target: Configuration | None = None
    added_learners: set[str] = field(default_factory=set)
    catching_up: dict[str, CatchUp] = field(default_factory=dict)
    appended: bool = False
    given_up: str = ""
    lagging: str = ""
    waited: bool = False


CHECKS_MAX = 16
"""Maximum number of state checks whose reported hashes are kept. One is not enough, because a lagging server reports
its hashes later than the others."""


class StateHashTally:
    """The state hashes that servers have reported to a leader in its term, and the schedule of further checks.

    agreed: the newest hash that a majority has reported.
    wanted: the next check, if it is needed earlier than usual.
    start_checks: the number of early checks that each follower has caused since it connected.
    full_check_index: the index of the last full check. In a full check, each server hashes its whole state.
    probation_ids: the servers on probation. They need a full check, and its result even if all hashes are equal.
    has_checked_whole: whether there has been a full check since a peer has connected, or a probation has begun.
    suspects: the servers whose differing hashes caused the last full check.
    proven_index: the index of the newest full check whose result has been passed on to all servers.
    alarmed_index: the index of the newest full check in which states differed and no majority agreed.
    next_check_at_seconds: the earliest time of the next check.
    next_full_check_at_seconds: the earliest time of the next full check.
    settled_at_seconds: the time by which the servers should have answered the last check.
    difference: a message for operators if states differ but no server is quarantined; otherwise "".

    These fields are for advisory checks only:

    checked_at_seconds: the time of the last check, or of the election.
    checked_ids: the followers that have stayed connected since that time.
    alarmed_ids: the servers that differed when a difference was last logged.
    """

    __slots__ = (
        "_heard",
        "next_check_at_seconds",
        "agreed",
        "alarmed_ids",
        "alarmed_index",
        "checked_at_seconds",
        "checked_ids",
        "difference",
        "next_full_check_at_seconds",
        "full_check_index",
        "has_checked_whole",
        "probation_ids",
        "start_checks",
        "suspects",
        "proven_index",
        "settled_at_seconds",
        "wanted",
    )

    def __init__(self, now_seconds: float) -> None:
        self._heard: dict[int, dict[str, StateHash]] = {}
        self.agreed: StateHash | None = None
        self.wanted: StateCheck | None = None
        self.start_checks: dict[str, int] = {}
        self.full_check_index = 0
        self.probation_ids: set[str] = set()
        self.has_checked_whole = False
        self.suspects: set[str] = set()
        self.proven_index = self.alarmed_index = 0
        self.difference = ""
        self.checked_at_seconds = now_seconds
        self.checked_ids: set[str] = set()
        self.alarmed_ids: set[str] = set()
        self.next_check_at_seconds = self.next_full_check_at_seconds = self.settled_at_seconds = now_seconds

    def of(self, index: int) -> dict[str, StateHash]:
        """Return the hashes reported for the check at index, by server."""
        return self._heard.get(index, {})

    def note(self, id: str, hashes: Iterable[StateHash]) -> list[int]:
        """Store the last hashes of a server. Return the indexes of the checks that it had not reported before."""
        news = []
        for made in hashes:
            heard = self._heard.get(made.index)
            if heard is None:
                if len(self._heard) >= CHECKS_MAX and not self._evict_before(made.index):
                    continue  # older than all checks that are kept
                heard = self._heard[made.index] = {}
            if id not in heard:
                heard[id] = made
                news.append(made.index)
        return news

    def _evict_before(self, index: int) -> bool:
        """Drop the hashes of the oldest check, if that check precedes `index`. Return whether a check was dropped.

        The last check of whole states is never dropped, because servers may need a long time to compute its hashes.
        """
        oldest = min(at for at in self._heard if at != self.full_check_index)
        if oldest > index:
            return False
        del self._heard[oldest]
        return True


PREFERENCE_PAUSE_TIMEOUTS = 10
"""The shortest time between two transfers to a preferred voter, in election timeouts."""


class ReplyTally(StateHashTally):
    """The tally for checks of replies (reply_checks.py).

    is_due: whether there are new replies, a new result or a new member to check.
    must_restart: whether the next check restarts the checksums. full_check_index is the last check that did.
    alarmed_index: the index of the newest check at which replies have differed.
    """

    __slots__ = ("is_due", "must_restart")

    def __init__(self, now_seconds: float) -> None:
        super().__init__(now_seconds)
        self.is_due = True
        self.must_restart = False


class TransferPauses:
    """The earliest times of the next transfers that a leader starts by itself.

    This state outlives a Leadership on purpose. A voter that fails whenever it leads would otherwise be handed
    leadership again and again. In all methods, timeout_seconds is the election timeout.
    """

    __slots__ = ("_unreachable_pause_seconds", "preferred_at_seconds", "unreachable_at_seconds")

    def __init__(self) -> None:
        self.preferred_at_seconds = 0.0  # for a transfer to a preferred voter
        self.unreachable_at_seconds = 0.0  # for a transfer because followers can't call us
        self._unreachable_pause_seconds = 0.0  # length of the pause that ends at unreachable_at_seconds

    def pause_preferred(self, now_seconds: float, timeout_seconds: float) -> None:
        """Start the pause after a transfer to a preferred voter."""
        self.preferred_at_seconds = now_seconds + PREFERENCE_PAUSE_TIMEOUTS * timeout_seconds

    def pause_unreachable(self, now_seconds: float, timeout_seconds: float) -> None:
        """Start the pause after a transfer because followers can't call us. It doubles while the problem persists."""
        persists = now_seconds < self.unreachable_at_seconds + self._unreachable_pause_seconds
        shortest_seconds = PREFERENCE_PAUSE_TIMEOUTS * timeout_seconds
        self._unreachable_pause_seconds = 2 * self._unreachable_pause_seconds if persists else shortest_seconds
        self.unreachable_at_seconds = now_seconds + self._unreachable_pause_seconds


class Leadership:
    """State of a leader in one term.

    elected_by: the voters that elected this leader.
    peers: all other members.
    next_index: the index of the no-op that the leader appends after its election.
    log_clock: the server's view of log time, from which the leader continues.
    possible_holders: the servers that may hold a read lease of an earlier leader.
    """

    __slots__ = (
        "began_at_seconds",
        "birth",
        "birth_index",
        "change",
        "clock",
        "exclusive_configuration_index",
        "departing",
        "elected_by",
        "heartbeat_at_seconds",
        "holders",
        "is_leaving",
        "exclusive_lease_in_use",
        "lease_broken",
        "leases_wanted_until_seconds",
        "noop_index",
        "progress",
        "guaranteed_until_seconds",
        "fastest_quorum",
        "full_round",
        "reads_confirming",
        "reads_waiting",
        "round",
        "rounds_sent",
        "next_snapshot_at_seconds",
        "exclusive_until_seconds",
        "reply_tally",
        "tally",
        "term",
        "next_time_entry_at_seconds",
        "transfer",
        "uncommitted",
        "uncommitted_bytes",
    )

    def __init__(
        self,
        *,
        term: int,
        elected_by: set[str],
        peers: Collection[str],
        next_index: int,
        now_seconds: float,
        log_clock: LogClock,
        possible_holders: Collection[Member] = (),
    ) -> None:
        self.term = term
        self.clock = LeaderClock(log_clock, now_seconds)
        self.began_at_seconds = now_seconds
        self.elected_by = elected_by
        self.progress = {id: FollowerProgress(next_index=next_index, now_seconds=now_seconds) for id in peers}
        self.departing: dict[str, float] = {}  # removed servers that still receive the log, and until when
        self.noop_index = next_index  # once this entry is committed, so are all entries of earlier terms
        self.uncommitted: deque[tuple[int, int]] = deque()  # (last index, bytes) of the batches of our term
        self.uncommitted_bytes = 0
        self.heartbeat_at_seconds = now_seconds  # when the next round is due
        self.round = 0
        self.full_round = 0  # the last round sent to all followers; 0 once a quorum has answered it
        # the followers that answered it first: with us a quorum; empty if unknown
        self.fastest_quorum: tuple[str, ...] = ()
        self.rounds_sent: deque[tuple[int, float]] = deque()  # (round, time it was sent)
        self.reads_waiting: list[int] = []  # tokens that the next round will confirm
        self.reads_confirming: deque[tuple[int, tuple[int, ...], int]] = deque()  # (round, tokens, read index)
        self.holders = LeaseHolders(possible_holders, now_seconds)
        self.lease_broken = False  # we have asked another server to start an election
        self.leases_wanted_until_seconds = -math.inf  # until then followers are asked for leases
        self.exclusive_configuration_index = 0  # under which we hold the exclusive lease; 0 without one
        self.exclusive_until_seconds = -math.inf  # no other server can lead before, by our clock; read by other threads
        self.exclusive_lease_in_use = False  # callers on this node rely on that time, so it must be kept
        self.guaranteed_until_seconds = -math.inf  # the latest exclusive_until_seconds that callers may have read
        self.is_leaving = False  # the next configuration does not contain us, so the exclusive lease is not extended
        self.next_time_entry_at_seconds = now_seconds  # earliest time of the next entry that only advances log time
        self.tally = StateHashTally(now_seconds)
        self.reply_tally = ReplyTally(now_seconds)
        # earliest time at which the app is asked for another snapshot for followers
        self.next_snapshot_at_seconds = now_seconds
        self.birth: Birth | None = None  # to be added to the configuration, once birth_index is committed
        self.birth_index = 0
        self.transfer: LeadershipTransfer | None = None
        self.change: PendingMembershipChange | None = None

    def sent_at_seconds(self, round: int) -> float:
        """Return when the heartbeat round was sent; -inf if that is unknown.

        If the round is no longer recorded, return the time of the last recorded round before it.
        """
        return next((at for number, at in reversed(self.rounds_sent) if number <= round), -math.inf)

    def appended(self, last_index: int, size_bytes: int) -> None:
        """Record a batch that this leader has appended and that is not committed yet."""
        self.uncommitted.append((last_index, size_bytes))
        self.uncommitted_bytes += size_bytes

    def committed(self, index: int) -> None:
        """Drop the records of all batches up to index."""
        uncommitted = self.uncommitted
        while uncommitted and uncommitted[0][0] <= index:
            self.uncommitted_bytes -= uncommitted.popleft()[1]

    def configuration_changed(self, peers: Collection[str], *, next_index: int, now_seconds: float) -> None:
        """Replicate the log to these peers from now on.

        Removed members continue to receive entries until they can detect their removal.
        """
        self.fastest_quorum = ()  # the remaining ones may not be a quorum
        for id in peers:
            if id not in self.progress or self.departing.pop(id, None) is not None:
                # Also for a member that was removed and added again: replies from before must not count.
                self.progress[id] = FollowerProgress(next_index=next_index, now_seconds=now_seconds)
        for id in self.progress:
            if id not in peers:
                self.departing.setdefault(id, math.inf)

    def ended(self, *, by_later_term: bool) -> list[Effect]:
        """Return the effects that answer all calls which still wait for this leader, because its leadership has
        ended."""
        effects: list[Effect] = []
        tokens = [token for _, waiting, _ in self.reads_confirming for token in waiting] + self.reads_waiting
        if tokens:
            effects.append(ReadRefused(tokens=tuple(tokens), reason=RefusalReason.STEPPED_DOWN))
        if self.transfer is not None:
            reason = None if by_later_term and self.transfer.asked else RefusalReason.STEPPED_DOWN
            effects.append(TransferEnded(token=self.transfer.token, reason=reason, target=self.transfer.target))
        if self.change is not None:
            if self.change.appended:  # the next leader may complete the last step
                outcome, message = ChangeOutcome.UNKNOWN, "leadership was lost before the change was complete"
            else:
                outcome, message = ChangeOutcome.NOT_LEADER, "leadership was lost before the change had begun"
            effects.append(ChangeEnded(token=self.change.token, outcome=outcome, message=message))
        effects.append(ProposalsOutcomeUnknown(term=self.term))
        return effects
