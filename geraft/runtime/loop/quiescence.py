"""Quiescence: an idle group causes no ticks and no heartbeats until something happens. For processes with many
groups.

A leader that has been idle for a while sends its followers an offer to quiesce. It quiesces once all reachable
followers have accepted. From then on the keep-alives between the processes replace the heartbeats between their nodes.
Each keep-alive of the leader's process counts as a heartbeat, and each answer as the follower's reply.

Any item in the inbox of a quiescent node wakes the node. Before the core gets that item, it gets a heartbeat that
stands for the last keep-alive and has the time of that keep-alive. So the core receives the same events as without
quiescence, except for the heartbeats in between.

A keep-alive never counts as the heartbeat of a leader that is awake. To ensure that, a waking leader first notifies its
followers, on the stream that carries the keep-alives, and a waking follower notifies its leader. If the stream breaks
or goes silent, all quiescent nodes that depend on it wake.

Keep-alives do not renew leases. So a lease ends when quiescence begins, and the first read that needs a lease causes a
round of heartbeats.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from functools import partial
from typing import Any, Protocol

from geraft.core.effects import Role
from geraft.core.entries import EntryId
from geraft.core.events import Quiesced, Tick
from geraft.core.messages import HeartbeatReply
from geraft.core.quiescence import (
    implied_heartbeat,
    implied_heartbeat_reply,
    is_idle,
    quiescent_followers,
)
from geraft.core.raft import Raft
from geraft.runtime.applying.watchdog import Watchdog
from geraft.runtime.loop.callers import WaitingCallers
from geraft.runtime.loop.loop_events import WAKE_UP, TickDue
from geraft.runtime.loop.raft_driver import RaftDriver
from geraft.runtime.reports.readiness import Readiness
from geraft.runtime.reports.signal_dispatcher import SignalDispatcher
from geraft.threads.inbox import Inbox
from geraft.transport.members.keepalive import ProcessKeepalive, QuiesceAnswer, QuiesceOffer

OFFER_SECONDS = 0.3
"""How long a leader waits for its followers to accept its offer to quiesce. Meanwhile it sends them no heartbeats,
only keep-alives."""
OFFER_PAUSE_SECONDS = 0.5
OFFER_PAUSE_SECONDS_MAX = 5.0
"""Longest pause before the next offer to quiesce, after an offer that not all followers accepted.

The pause doubles with each such offer. A longer limit would save little, because an offer costs less than a second of
heartbeats. It would only keep a group awake after its machine was busy.
"""
PATIENCE = 0.75
"""Time without keep-alives after which quiescent nodes wake, as a fraction of the election timeout.

Their failure detectors then count from the last keep-alive, and so detect a failure as early as without quiescence.
"""
KEEPALIVES_MIN = 4
"""Minimum number of keep-alives that must be sent within PATIENCE times the election timeout for a node to quiesce."""
CATCH_UP_PART = 0.8
"""Size of the steps in which a waking node advances the core's clock, as a fraction of
RaftState.longest_step_seconds.

Small steps are needed because the core would mistake one large step for a pause of the process. A node that is woken
far too late does use a single step, because its process really did pause.
"""


def _is_tick(item: object) -> bool:
    return type(item) is TickDue


class QuiescenceState(Enum):
    AWAKE = "awake"
    OFFERING = "offering"
    QUIESCENT = "quiescent"


class QuiescenceTransport(Protocol):
    """The part of the transport that quiescence uses (transport.transport.Transport)."""

    def keepalive_of(self, peer: str) -> ProcessKeepalive | None: ...

    def offer_quiesce(self, peer: str, term: int, last_entry: EntryId, number: int) -> None: ...

    def answer_quiesce(self, leader_id: str, term: int, number: int, quiescent: bool) -> None: ...


class Quiescence:
    """Makes one node quiescent, and wakes it.

    Use it only in the greenlet of the node loop, except where a method says "any thread".

    idle_seconds: how long a leader is idle before it offers to quiesce; 0 for never.
    keepalive_seconds: the interval between keep-alives.
    pause, resume: functions that stop and restart the node's ticks.
    wake_in: a function that puts WAKE_UP into the inbox after the given number of seconds, unless the ticks resume
    earlier.
    """

    def __init__(
        self,
        driver: RaftDriver,
        inbox: Inbox,
        callers: WaitingCallers,
        transport: QuiescenceTransport,
        readiness: Readiness,
        watchdog: Watchdog,
        dispatcher: SignalDispatcher,
        *,
        idle_seconds: float,
        keepalive_seconds: float,
        pause: Callable[[], None],
        resume: Callable[[], None],
        wake_in: Callable[[float], None],
    ) -> None:
        self._raft = driver.raft
        self._step = driver.step
        self._inbox = inbox
        self._callers = callers
        self._readiness = readiness
        self._watchdog = watchdog
        self._dispatcher = dispatcher
        self._transport = transport
        self._idle_seconds = idle_seconds
        self._keepalive_seconds = keepalive_seconds
        self._pause = pause
        self._resume = resume
        self._wake_in = wake_in
        self._clock = driver.clock
        self.state = QuiescenceState.AWAKE
        self._idle_since: float | None = None
        self._not_before = 0.0
        self._offer_pause_seconds = OFFER_PAUSE_SECONDS
        self._number = 0
        self._offered_until = 0.0
        self._asked: dict[str, ProcessKeepalive] = {}  # leader: followers that got the current offer
        self._quiescent: set[str] = set()  # leader: those that have accepted it
        self._keepalive: ProcessKeepalive | None = None  # follower: the one that replaces the leader's heartbeats
        self._accepted = 0  # follower: number of the accepted offer
        self._wake = self._keepalive_stopped  # a single object, by which keep-alives identify this node

    # Called by the node loop

    def take(self, items: list[Any]) -> list[Any]:
        """Handle the items that concern only quiescence. Return the other items, which wake the node and go to the
        loop."""
        if self.state is QuiescenceState.AWAKE:
            return items
        for item in sorted(items, key=_is_tick):  # if this process has paused, answers wait behind the tick
            if self._cancels_quiescence(item):
                self.wake()
                return items
        return []

    def _cancels_quiescence(self, item: Any) -> bool:
        kind = type(item)
        if kind is QuiesceAnswer:
            return self._answer_cancels_quiescence(item)
        if kind is HeartbeatReply and self.state is QuiescenceState.OFFERING and item.term == self._raft.term:
            self._step(item)  # reply to a heartbeat before the offer
            return not self._is_idle()
        if kind is TickDue:
            return self.state is QuiescenceState.OFFERING and self._clock() > self._offered_until
        return True

    def tick(self) -> None:
        """Offer to quiesce if this leader has been idle for long enough. Called at each tick while the node is awake.

        No offer is made while a lease is needed, as leases depend on heartbeats.
        """
        now, raft = self._clock(), self._raft
        if not self._idle_seconds or raft.role is not Role.LEADER or raft.wants_lease or not self._is_idle():
            self._idle_since = None
            return
        if self._idle_since is None:
            self._idle_since = now
        if now - self._idle_since >= self._idle_seconds and now >= self._not_before:
            self._offer(now)

    # Leader

    def _offer(self, now: float) -> None:
        raft = self._raft
        followers = quiescent_followers(raft)  # one that is down wakes this node when it returns
        if followers is None:
            return
        asked = {}
        for peer in followers:
            keepalive = self._transport.keepalive_of(peer)
            if keepalive is None:
                return  # it is up, but has no keep-alive to replace heartbeats, and nothing would wake this node later
            if now - keepalive.seen_at > KEEPALIVES_MIN * self._keepalive_seconds or not self._has_enough_keepalives(
                raft
            ):
                return
            asked[peer] = keepalive
        self._number += 1
        self._asked, self._quiescent = asked, set()
        self._offered_until = now + OFFER_SECONDS
        self.state = QuiescenceState.OFFERING
        for peer in asked:
            self._transport.offer_quiesce(peer, raft.term, raft.log.last_entry, self._number)
        self._quiesce_if_all_accepted()

    def _answer_cancels_quiescence(self, answer: QuiesceAnswer) -> bool:
        if answer.number != self._number or answer.sender not in self._asked:
            return False  # to an earlier offer
        if not answer.quiescent:
            return True
        if self.state is QuiescenceState.OFFERING:
            self._quiescent.add(answer.sender)
            return not self._quiesce_if_all_accepted()
        return False

    def _quiesce_if_all_accepted(self) -> bool:
        """Quiesce once all followers have accepted the offer. Return False if this node can no longer quiesce."""
        if len(self._quiescent) < len(self._asked):
            return True
        if not self._is_idle():
            return False
        patience_seconds = self._silence_seconds(self._raft)
        if not all(keepalive.quiesce(self._wake, patience_seconds) for keepalive in self._asked.values()):
            return False
        self.state = QuiescenceState.QUIESCENT
        self._offer_pause_seconds = OFFER_PAUSE_SECONDS
        self._step(Quiesced())
        self._pause()
        leader = self._raft.leadership
        due_in_seconds = leader.clock.due_in_seconds(self._clock()) if leader is not None else None
        if due_in_seconds is not None:  # the app's next deadline, which needs a log entry
            self._wake_in(max(due_in_seconds, 0.0))
        return True

    # Follower

    def offered(self, offer: QuiesceOffer) -> None:
        """Answer the leader's offer, and quiesce if this follower is idle too. The node must be awake."""
        raft = self._raft
        self._step(Tick(now_seconds=self._clock()))  # a granted lease counts from now, not from the time of waking
        if not offer.number or offer.sender != raft.leader_id or offer.term != raft.term:
            return  # withdrawn, or of an earlier leader, which will learn of the new one
        quiescent = (
            raft.role is Role.FOLLOWER
            and offer.last_entry == raft.log.last_entry
            and self._is_idle()
            and self._has_enough_keepalives(raft)
            and offer.keepalive.quiesce(self._wake, self._silence_seconds(raft))
        )
        if quiescent:
            self._accepted = offer.number
            self._keepalive = offer.keepalive
            self.state = QuiescenceState.QUIESCENT
            self._pause()
        self._transport.answer_quiesce(offer.sender, raft.term, offer.number, quiescent)

    # Both

    def _keepalive_stopped(self) -> None:
        self._inbox.put(WAKE_UP)

    def _patience_seconds(self, raft: Raft) -> float:
        return PATIENCE * raft.settings.election_timeout_seconds

    def _silence_seconds(self, raft: Raft) -> float:
        """Return how long an open stream may bring no keep-alive before this node wakes."""
        return self._patience_seconds(raft) + raft.settings.patience_seconds

    def _has_enough_keepalives(self, raft: Raft) -> bool:
        return self._patience_seconds(raft) >= KEEPALIVES_MIN * self._keepalive_seconds

    def _is_idle(self) -> bool:
        """Whether nothing is in progress on this node and no call waits.

        The node is not idle while a receiver of a signal runs, because only a tick can detect that this receiver blocks
        other receivers.
        """
        if self._readiness.needs_checks:
            return False
        return not self._callers.any_waiting and not self._dispatcher.running and is_idle(self._raft)

    def end(self) -> None:
        """End quiescence without waking the core, as the node stops."""
        raft = self._raft
        if self.state is QuiescenceState.AWAKE:
            return
        self.state = QuiescenceState.AWAKE
        for peer, keepalive in self._asked.items():
            keepalive.leave(self._wake)
            self._transport.offer_quiesce(peer, raft.term, raft.log.last_entry, 0)
        if self._keepalive is not None:
            self._keepalive.leave(self._wake)
            self._transport.answer_quiesce(raft.leader_id, raft.term, self._accepted, False)

    def wake(self) -> None:
        """End quiescence: notify the leader or the followers, and pass the core the messages that the keep-alives
        replaced."""
        was, self.state = self.state, QuiescenceState.AWAKE
        now = self._clock()
        self._idle_since = None
        raft = self._raft
        if was is QuiescenceState.AWAKE:
            return
        self._watchdog.reset_app_timer()
        if was is QuiescenceState.OFFERING:
            self._not_before = now + self._offer_pause_seconds
            self._offer_pause_seconds = min(2 * self._offer_pause_seconds, OFFER_PAUSE_SECONDS_MAX)
        else:
            self._resume()
        step = self._step
        tick = partial(Tick, was_quiescent=was is QuiescenceState.QUIESCENT)
        if raft.role is Role.LEADER:
            asked, self._asked = self._asked, {}
            for peer, keepalive in asked.items():
                keepalive.leave(self._wake)
                self._transport.offer_quiesce(peer, raft.term, raft.log.last_entry, 0)
            if was is QuiescenceState.QUIESCENT:
                for peer, keepalive in sorted(asked.items(), key=lambda item: item[1].seen_at):
                    step(tick(now_seconds=min(keepalive.seen_at, now)))
                    if (reply := implied_heartbeat_reply(raft, peer)) is not None:
                        step(reply)
        elif self._keepalive is not None:
            keepalive, self._keepalive = self._keepalive, None
            keepalive.leave(self._wake)
            leader_id = raft.leader_id
            self._transport.answer_quiesce(leader_id, raft.term, self._accepted, False)
            heartbeat = implied_heartbeat(raft)
            step(tick(now_seconds=min(keepalive.seen_at, now)))
            step(heartbeat)
        part = CATCH_UP_PART * raft.longest_step_seconds
        if part and now - raft.now <= 2 * self._patience_seconds(raft):
            while now - raft.now > part:
                step(tick(now_seconds=raft.now + part))
        step(tick(now_seconds=now))

    @property
    def quiescent(self) -> bool:
        """Whether the node is quiescent. Any thread."""
        return self.state is QuiescenceState.QUIESCENT

    def seen_at(self, peer: str) -> float:
        """Time of the last keep-alive from the peer's process, while keep-alives replace heartbeats; otherwise 0. Any
        thread."""
        keepalive = self._asked.get(peer)
        if keepalive is None and peer == self._raft.leader_id:
            keepalive = self._keepalive
        return keepalive.seen_at if keepalive is not None and self.state is QuiescenceState.QUIESCENT else 0.0
