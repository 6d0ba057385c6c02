"""Leases on the nodes: what callers claim is theirs for a time, and longer if they renew it.

A claim is a random id that its caller draws, so a call may be repeated. Unless its caller renews it, it is gone,
whether it is held or waits. So nothing stays of callers that die.
"""

from __future__ import annotations

from geraft.errors import Refused
from geraft.objects.methods import command, query
from geraft.structures.state import Frame, Structure, check_seconds

Standing = list[int]
"""What a claim has come to: [generation, number], the fencing token of one that is held; or one of these."""
WAITS: Standing = [0]
GONE: Standing = []
BROKEN: Standing = [-1]
"""It will never be held."""


class Leased(Structure):
    """A structure of which callers claim something. The deadline of a claim is the claim itself."""

    def standing(self, claim: bytes) -> Standing:
        raise NotImplementedError

    def remove(self, frame: Frame, name: str, claim: bytes) -> None:
        """End a claim, as its caller gave it up or did not renew it."""
        raise NotImplementedError

    def fall_due(self, frame: Frame, name: str, what: bytes) -> None:
        self.remove(frame, name, what)


class LeaseCommands(Frame):
    """What is done with claims, whatever they are for."""

    def _leased(self, name: str) -> Leased | None:
        found = self._held.get(name)
        self._touch(name)
        return found if isinstance(found, Leased) else None

    @command
    def claims_renew(self, claims: list[tuple[str, bytes, float]]) -> list[Standing]:
        """Let each claim, given with its name, last for so many seconds from now on."""
        for _, _, seconds in claims:
            check_seconds(seconds)
        standings = []
        for name, claim, seconds in claims:
            held = self._leased(name)
            standing = GONE if held is None else held.standing(claim)
            if standing is not GONE and standing is not BROKEN:
                self._fall_due_in(name, claim, seconds)
            standings.append(standing)
        return standings

    @command
    def claim_end(self, name: str, claim: bytes, if_waiting: bool = False) -> Standing:
        """Give it up, held or not; with if_waiting only if it is not held yet. What it was before."""
        held = self._leased(name)
        standing = GONE if held is None else held.standing(claim)
        if held is not None and standing is not GONE and (standing is WAITS or not if_waiting):
            held.remove(self, name, claim)
            self._drop_if_empty(name)
        return standing

    @query
    def claim_standing(self, name: str, claim: bytes) -> Standing:
        held = self._leased(name)
        return GONE if held is None else held.standing(claim)


def check_claim(claim: bytes) -> None:
    """Raises Refused for what can't be the name of a deadline."""
    if type(claim) is not bytes:
        raise Refused("a claim must be bytes")
