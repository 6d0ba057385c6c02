"""Leases on the nodes: claims that end after a time unless their callers renew them.

A claim is identified by a random id that its caller chooses, so the call can be repeated safely. A claim that is not
renewed is removed, whether it is held or waits. So dead callers leave nothing behind.
"""

from __future__ import annotations

from geraft.errors import Refused
from geraft.objects.methods import command, query
from geraft.structures.base.state import LEASE_GROUPS_NAME, Structure, StructureState, check_seconds
from geraft.structures.coordination.lease_groups import GroupRenewal, add_groups, groups_of

ClaimStatus = list[int]
"""The status of a claim: the fencing token [generation, number] if the claim is held, or else one of the constants
below.
"""
WAITING: ClaimStatus = [0]
GONE: ClaimStatus = []
BROKEN: ClaimStatus = [-1]
"""The claim will never be held."""


class Leased(Structure):
    """A structure on which callers hold claims. Each claim's expiry time is stored in `deadlines` under the claim's
    id, unless a lease group has that deadline."""

    def claim_status(self, claim: bytes) -> ClaimStatus:
        raise NotImplementedError

    def remove(self, state: StructureState, name: str, claim: bytes) -> None:
        """End a claim, because its caller released it or did not renew it."""
        raise NotImplementedError

    def deadline_passed(self, state: StructureState, name: str, what: bytes) -> None:
        self.remove(state, name, what)

    def is_renewed_in_group(self, state: StructureState, name: str, what: bytes) -> bool:
        groups = groups_of(state)
        return groups is not None and (name, what) in groups.members

    def deleted(self, state: StructureState, name: str) -> None:
        if (groups := groups_of(state)) is not None:
            state.context.work += len(groups.members)
            for member in [member for member in groups.members if member[0] == name]:
                groups.drop(state, member)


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
        statuses = []
        for name, claim, seconds in claims:
            held = self._leased(name)
            status = GONE if held is None else held.claim_status(claim)
            if held is not None and status is not GONE and status is not BROKEN:
                is_shorter = self.context.elapsed_seconds + seconds < held.deadlines.get(claim, 0.0)
                # A claim that waits for a queue message has a short lease, and gets a longer one with the message.
                # A renewal of the short lease may arrive after that.
                if not is_shorter or not self.context.rules.renewals_only_extend:
                    self._set_deadline(name, claim, seconds)
            statuses.append(status)
        return statuses

    @command
    def claims_renew_in_groups(
        self, claims: list[tuple[str, bytes, float]], groups: list[GroupRenewal]
    ) -> tuple[list[ClaimStatus], list[list[tuple[str, bytes, ClaimStatus]] | None]]:
        """Renew single claims like claims_renew, and lease groups. Return the statuses of the single claims, and an
        answer for each group.

        That answer has the name, id and status of each claim that was to join the group, or whose status may have
        changed. Only held claims join. The answer is None if the renewal of the group was ignored.
        """
        for _, seconds, *_ in groups:
            check_seconds(seconds)
        renew = type(self).claims_renew.run
        statuses = renew(self, claims)
        answers: list[list[tuple[str, bytes, ClaimStatus]] | None] = []
        for renewal in groups:
            group, seconds, *_ = renewal
            all_groups = add_groups(self)
            joining = all_groups.renew(self, renewal)
            if joining is None:
                self._drop_if_empty(LEASE_GROUPS_NAME)
                answers.append(None)
                continue
            of_joining = renew(self, [(*member, seconds) for member in joining])
            answers.append([(*member, status) for member, status in zip(joining, of_joining, strict=True)])
            for member, status in zip(joining, of_joining, strict=True):
                if len(status) == 2:
                    all_groups.join(self, group, member)
        return statuses, answers

    @command
    def claim_end(self, name: str, claim: bytes, if_waiting: bool = False) -> ClaimStatus:
        """End a claim, and return its previous status.

        if_waiting: end the claim only if it is still waiting.
        """
        held = self._leased(name)
        status = GONE if held is None else held.claim_status(claim)
        if held is not None and status is not GONE and (status is WAITING or not if_waiting):
            held.remove(self, name, claim)
            self._drop_if_empty(name)
        return status

    @query
    def claim_standing(self, name: str, claim: bytes) -> ClaimStatus:
        held = self._leased(name)
        return GONE if held is None else held.claim_status(claim)


def check_claim(claim: bytes) -> None:
    """Raises Refused unless the claim is bytes."""
    if type(claim) is not bytes:
        raise Refused("a claim must be bytes")
