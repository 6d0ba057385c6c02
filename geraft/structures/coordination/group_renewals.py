"""RenewedGroup: the record that a process keeps of one of its lease groups (lease_groups.py)."""

from __future__ import annotations

import os
from collections.abc import Mapping

from geraft.structures.coordination.lease_groups import GroupRenewal, NamedClaim, by_name
from geraft.structures.coordination.lease_state import ClaimStatus

GROUP_BYTES = 12
GROUP_CLAIMS_MIN = 4
"""Minimum number of held claims with the same duration that a process renews as a group."""


class RenewedGroup:
    """The claims in one lease group, as the last answer of the cluster has confirmed them.

    Without an answer the content of the group is unknown, so the next renewal names all its claims again.
    """

    def __init__(self, seconds: float) -> None:
        self.members: dict[NamedClaim, ClaimStatus] = {}
        """The fencing token of each claim that the group is known to have."""
        self._id = os.urandom(GROUP_BYTES)
        self._seconds = seconds
        self._number = 0
        self._staying: dict[NamedClaim, ClaimStatus] = {}
        """The members that the unanswered renewal does not name."""

    def begin_renewal(self, held: Mapping[NamedClaim, ClaimStatus]) -> GroupRenewal:
        """Return a renewal that covers exactly these claims. held: the fencing token of each claim."""
        members, self.members = self.members, {}
        self._staying = {claim: token for claim, token in held.items() if members.get(claim) == token}
        joining = by_name(claim for claim in held if claim not in self._staying)
        leaving = by_name(claim for claim in members if claim not in held)
        continued = self._number if members else 0
        self._number += 1
        return self._id, self._seconds, self._number, continued, joining, leaving

    def end_renewal(self, answer: list[tuple[str, bytes, ClaimStatus]] | None) -> dict[NamedClaim, ClaimStatus]:
        """Record the answer to the last renewal. Return the status of each of its claims; nothing if it was ignored."""
        if answer is None:
            return {}
        statuses = self._staying | {(name, claim): status for name, claim, status in answer}
        self.members = {claim: status for claim, status in statuses.items() if len(status) == 2}
        return statuses
