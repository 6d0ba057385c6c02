"""GrantedLease: the time in which a server neither votes nor campaigns, because a leader relies on that.

The leader's lease reads and its exclusive lease are safe only while a quorum keeps this time (Raft dissertation 6.4.1).
So the time is never shortened, not even by a restart: each ballot on disk has a silence, for which a restarted server
waits, and no lease is longer than that silence.
"""

from __future__ import annotations

from collections import deque


class GrantedLease:
    """The lease that this server has granted to leaders.

    silent_seconds: the silence of the ballot that the store holds at the start.
    """

    __slots__ = ("_restart_silences", "pending_seconds", "until_seconds")

    def __init__(self, now_seconds: float, silent_seconds: float) -> None:
        self.until_seconds = now_seconds + silent_seconds  # never decreases
        # The lease granted since the last tick. The next tick sets its end, because the time of the last tick is
        # already in the past.
        self.pending_seconds = 0.0
        # (number of the Persist, Ballot.silent_seconds) of the durable ballot and of those being written. A restart may
        # find any of them. Never empty.
        self._restart_silences: deque[tuple[int, float]] = deque([(0, silent_seconds)])

    def is_running(self, now_seconds: float) -> bool:
        """Return whether a leader may still rely on a lease."""
        return self.pending_seconds > 0 or now_seconds < self.until_seconds

    def needs_new_ballot(self, wanted_seconds: float) -> bool:
        """Return whether a ballot with a longer silence must be written before a lease of this length is possible."""
        return self._restart_silences[-1][1] < wanted_seconds

    def grant(self, wanted_seconds: float) -> float:
        """Grant as much of a lease as a restart would keep, and return its length."""
        granted = min(wanted_seconds, min(seconds for _, seconds in self._restart_silences))
        self.pending_seconds = max(self.pending_seconds, granted)
        return granted

    def start_counting(self, now_seconds: float) -> None:
        """Set the end of the pending lease. Call this in a tick."""
        self.until_seconds = max(self.until_seconds, now_seconds + self.pending_seconds)
        self.pending_seconds = 0.0

    def extend_to(self, until_seconds: float) -> None:
        """Keep the lease at least until this time."""
        self.until_seconds = max(self.until_seconds, until_seconds)

    def silence_for_ballot(self, sequence: int, lease_seconds: float, now_seconds: float) -> float:
        """Record and return the silence of the ballot that the Persist with this number writes.

        The silence covers the leases that are running, and future ones of up to lease_seconds.
        """
        silent_seconds = max(lease_seconds, self.pending_seconds, self.until_seconds - now_seconds)
        self._restart_silences.append((sequence, silent_seconds))
        return silent_seconds

    def persisted(self, sequence: int) -> None:
        """Drop the silences of the ballots that Persists up to this number have overwritten."""
        while len(self._restart_silences) > 1 and self._restart_silences[1][0] <= sequence:
            self._restart_silences.popleft()
