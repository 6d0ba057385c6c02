"""LeaseHolders: a leader's record of the read leases that it has granted, and of those that earlier leaders may have.

read_leases.py has the rules. All times are those of the leader's clock.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from geraft.core.membership import Member

TOLERATED_SECONDS = 0.025
"""How long a commit may wait for a holder before the wait counts against that holder."""
DEBT_SECONDS_MAX = 0.2
"""Sum of such waits at which a holder loses its lease."""
FORGIVEN_SHARE = 0.1
"""Share of the passing time by which that sum falls, so that the hiccups of a busy machine cost no lease."""
TICK_SECONDS_MAX = 0.05
"""Longest time between two ticks that counts against a holder. The rest was a pause of the leader itself."""
FIRST_REFUSAL_SECONDS = 1.0
REFUSAL_SECONDS_MAX = 64.0
"""A holder that has lost its lease gets none for a time that doubles from the first of these lengths to the second."""
PROBATION_SECONDS = 120.0
"""Time after the end of a refusal from which the next refusal has the first length again."""


class LeaseHolder:
    """A follower that has asked for a read lease in this term.

    store_id: the store from which the follower has asked.
    asked_us: the follower's last request; 0 if it wants no lease.
    asked_at_seconds: the time at which that request arrived.
    owed_index: the commit index at that time. The follower gets a lease only if it holds this entry.
    until_seconds: the time until which commits wait for the follower.
    granted_round: the heartbeat round of the last grant.
    refused_until_seconds: the follower gets no lease before this time, because it has held commits up.
    """

    __slots__ = (
        "_awaited_index",
        "_awaited_since_seconds",
        "_debt_seconds",
        "_refusal_seconds",
        "asked_at_seconds",
        "asked_us",
        "granted_round",
        "owed_index",
        "refused_until_seconds",
        "store_id",
        "until_seconds",
    )

    def __init__(self) -> None:
        self.store_id = ""
        self.asked_us = 0
        self.asked_at_seconds = -math.inf
        self.owed_index = 0
        self.until_seconds = -math.inf
        self.granted_round = 0
        self.refused_until_seconds = -math.inf
        self._awaited_index = 0  # the oldest entry whose commit waits for this follower; 0 if none waits
        self._awaited_since_seconds = 0.0
        self._debt_seconds = 0.0
        self._refusal_seconds = 0.0

    def note_progress(self, match_index: int, agreed_index: int, now_seconds: float) -> None:
        """Record whether a commit waits for this holder. agreed_index: the last entry that a quorum holds."""
        if match_index >= self._awaited_index:
            self._awaited_index = agreed_index if match_index < agreed_index else 0
            self._awaited_since_seconds = now_seconds

    def account(self, now_seconds: float, passed_seconds: float) -> None:
        """Count the time since the last tick for or against this holder, and refuse it if it holds commits up."""
        if now_seconds >= self.until_seconds or now_seconds < self.refused_until_seconds:
            self._awaited_index = 0
        late_seconds = now_seconds - self._awaited_since_seconds - TOLERATED_SECONDS
        if self._awaited_index and late_seconds > 0:
            self._debt_seconds += min(late_seconds, passed_seconds, TICK_SECONDS_MAX)
        else:
            self._debt_seconds = max(self._debt_seconds - passed_seconds * FORGIVEN_SHARE, 0.0)
        if self._debt_seconds > DEBT_SECONDS_MAX:
            self._refuse(now_seconds)

    def _refuse(self, now_seconds: float) -> None:
        if now_seconds < self.refused_until_seconds + PROBATION_SECONDS:
            self._refusal_seconds = min(2 * self._refusal_seconds, REFUSAL_SECONDS_MAX)
        else:
            self._refusal_seconds = FIRST_REFUSAL_SECONDS
        self.refused_until_seconds = now_seconds + self._refusal_seconds
        self._debt_seconds = 0.0


class LeaseHolders:
    """The read leases that a leader must respect.

    by_id: the followers that have asked for a lease. A removed member stays until its lease has ended.
    inherited: the servers that may hold a lease of an earlier leader, and have not answered in this term.
    confirmed_at_seconds: the time at which the last heartbeat round that a quorum has answered was sent.
    wanted_at_seconds: the last time at which a member wanted a lease.
    """

    __slots__ = ("_ticked_at_seconds", "by_id", "confirmed_at_seconds", "inherited", "wanted_at_seconds")

    def __init__(self, inherited: Collection[Member], now_seconds: float) -> None:
        self.by_id: dict[str, LeaseHolder] = {}
        self.inherited = set(inherited)
        self.confirmed_at_seconds = -math.inf
        self.wanted_at_seconds = -math.inf
        self._ticked_at_seconds = now_seconds

    def has_leases(self, now_seconds: float) -> bool:
        """Return whether commits wait for a follower that has a lease of this leader."""
        return any(now_seconds < holder.until_seconds for holder in self.by_id.values())

    def tick(self, now_seconds: float, followers: Collection[str]) -> None:
        """Refuse the holders that hold commits up, and drop the records of removed members whose leases have ended."""
        passed_seconds = now_seconds - self._ticked_at_seconds
        self._ticked_at_seconds = now_seconds
        for id, holder in list(self.by_id.items()):
            holder.account(now_seconds, passed_seconds)
            if id not in followers and now_seconds >= holder.until_seconds:
                del self.by_id[id]
