"""Leases on the nodes: claims that end after a time unless their callers renew them.

A claim is identified by a random id that its caller chooses, so the call can be repeated safely. A claim that is not
renewed is removed, whether it is held or waits. So dead callers leave nothing behind.
"""

from __future__ import annotations

from geraft.errors import Refused
from geraft.objects.methods import command, query
from geraft.structures.base.state import Structure, StructureState, check_seconds

ClaimStatus = list[int]
"""The status of a claim: the fencing token [generation, number] if the claim is held, or else one of the constants
below.
"""
WAITING: ClaimStatus = [0]
GONE: ClaimStatus = []
BROKEN: ClaimStatus = [-1]
"""The claim will never be held."""
EXTENDING_LEVEL = 3
"""The feature level from which a renewal never shortens a lease.

A claim that waits for a queue message has a short lease, and gets a longer lease together with the message. A renewal
of the short lease may arrive after that, and must not shorten the longer one.
"""


class Leased(Structure):
    """A structure on which callers hold claims. Each claim's expiry time is stored in `deadlines` under the claim's
    id."""

    def claim_status(self, claim: bytes) -> ClaimStatus:
        raise NotImplementedError

    def remove(self, state: StructureState, name: str, claim: bytes) -> None:
        """End a claim, because its caller released it or did not renew it."""
        raise NotImplementedError

    def deadline_passed(self, state: StructureState, name: str, what: bytes) -> None:
        self.remove(state, name, what)


class LeaseCommands(StructureState):
    """Commands and queries of leases, common to all kinds of claims."""

    def _leased(self, name: str) -> Leased | None:
        found = self._held.get(name)
        self._touch(name)
        return found if isinstance(found, Leased) else None

    @command
    def claims_renew(self, claims: list[tuple[str, bytes, float]]) -> list[ClaimStatus]:
        """Renew claims, each given as its name, its id and the duration of its lease from now on."""
        for _, _, seconds in claims:
            check_seconds(seconds)
        standings = []
        for name, claim, seconds in claims:
            held = self._leased(name)
            standing = GONE if held is None else held.claim_status(claim)
            if held is not None and standing is not GONE and standing is not BROKEN:
                is_shorter = self.context.elapsed_seconds + seconds < held.deadlines.get(claim, 0.0)
                if not is_shorter or self.context.feature_level < EXTENDING_LEVEL:
                    self._set_deadline(name, claim, seconds)
            standings.append(standing)
        return standings

    @command
    def claim_end(self, name: str, claim: bytes, if_waiting: bool = False) -> ClaimStatus:
        """End a claim, and return its previous status.

        if_waiting: end the claim only if it is still waiting.
        """
        held = self._leased(name)
        standing = GONE if held is None else held.claim_status(claim)
        if held is not None and standing is not GONE and (standing is WAITING or not if_waiting):
            held.remove(self, name, claim)
            self._drop_if_empty(name)
        return standing

    @query
    def claim_standing(self, name: str, claim: bytes) -> ClaimStatus:
        held = self._leased(name)
        return GONE if held is None else held.claim_status(claim)


def check_claim(claim: bytes) -> None:
    """Raises Refused unless the claim is bytes."""
    if type(claim) is not bytes:
        raise Refused("a claim must be bytes")
