"""The state of followers and candidates: whether the leader is alive, and our own campaign to replace it."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from geraft.core.failure_detector import FailureDetector

if TYPE_CHECKING:
    from geraft.core.settings import Settings

EXITS_MAX = 2
"""Maximum number of PeerExited events for one server that are trusted within ten election timeouts.

More events mean that the server or the detection is faulty. The server is then suspected only if it stays silent.
"""


class LeaderWatch:
    """The signs of life of the leader.

    may_have_had_leader: whether this server may have heard a leader just before it restarted.
    """

    __slots__ = ("_recent_exits", "alive_until_seconds", "detector", "last_leader_id", "patient_until_seconds")

    def __init__(self, settings: Settings, now_seconds: float, *, may_have_had_leader: bool) -> None:
        self.detector = FailureDetector(**settings.detector, now_seconds=now_seconds)  # decides when we campaign
        # We neither vote nor campaign before this time. That only protects a live leader from needless elections, so it
        # may be shortened. The safety of reads depends on GrantedLease.
        self.alive_until_seconds = now_seconds + (settings.election_timeout_seconds if may_have_had_leader else 0)
        self.last_leader_id = ""  # the last known leader; "" once we have voted for another server
        # We don't suspect the leader before this time. Any sign that the leader is gone ends that patience.
        self.patient_until_seconds = 0.0
        self._recent_exits: deque[tuple[str, float]] = deque(maxlen=EXITS_MAX)  # (server, time of its exit)

    def record_message(self, now_seconds: float, timeout_seconds: float) -> None:
        """Record a message of the leader. timeout_seconds: the election timeout."""
        self.detector.record_message(now_seconds)
        self.alive_until_seconds = now_seconds + timeout_seconds

    def voted(self, now_seconds: float) -> None:
        """Record that we have granted a vote to another server."""
        # A granted vote delays our campaign (figure 3.1), but is no heartbeat sample.
        self.detector.restart(now_seconds)
        self.last_leader_id = ""  # its exit is no reason to campaign against the new candidate

    def note_exit(self, peer: str, now_seconds: float, timeout_seconds: float) -> bool:
        """Record that the process of a peer has ended. Return whether the leader counts as dead because of that.

        timeout_seconds: the election timeout.
        """
        if peer != self.last_leader_id or self.detector.has_exited:
            return False
        self.patient_until_seconds = 0.0
        since = now_seconds - 10 * timeout_seconds
        if sum(id == peer and at > since for id, at in self._recent_exits) >= EXITS_MAX:
            return False
        self._recent_exits.append((peer, now_seconds))
        self.detector.has_exited = True
        self.alive_until_seconds = now_seconds
        return True


class Campaign:
    """This server's attempts to become the leader. Each attempt is a pre-vote, followed by a vote."""

    __slots__ = ("at_seconds", "forced_by", "number", "number_at_exit", "number_at_leader", "votes")

    def __init__(self) -> None:
        self.number = 0  # of our latest pre-vote; replies with another number are outdated
        self.number_at_exit = 0  # its value when we learned that the leader's process had ended
        self.number_at_leader = 0  # its value when we last led, or heard a leader

        # These fields belong to one role, and end() resets them at each change of the role.
        self.at_seconds: float | None = None  # start of the next attempt; None if none is scheduled
        self.votes: set[str] = set()  # the voters that have granted the current pre-vote or vote
        self.forced_by = ""  # during an election that the leader requested: that leader

    def end(self) -> None:
        """Drop the votes and the schedule. The set of votes is replaced, because a new Leadership keeps the old one."""
        self.votes = set()
        self.at_seconds = None
        self.forced_by = ""

    def start_by(self, latest_seconds: float) -> None:
        """Bring a scheduled attempt forward to this time, if it is later."""
        if self.at_seconds is not None:
            self.at_seconds = min(self.at_seconds, latest_seconds)
