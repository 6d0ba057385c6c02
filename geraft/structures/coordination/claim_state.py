"""The state of locks, semaphores, elections, parties and barriers: claims that are held, or wait in FIFO order."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from typing import Any

from geraft.errors import Refused
from geraft.objects.methods import command, query
from geraft.structures.base.state import StructureState, check_seconds, describe_argument, register_structure
from geraft.structures.base.wrong_kind import wrong_kind
from geraft.structures.coordination.lease_groups import claim_ended
from geraft.structures.coordination.lease_state import (
    BROKEN,
    GONE,
    WAITING,
    ClaimStatus,
    LeaseCommands,
    Leased,
    check_claim,
)
from geraft.watches.notifications import notify

HAS_ACTION = "acts"
"""The description (`about`) that marks a barrier claim whose caller has passed an action.

One of the marked callers runs the action, and the other callers wait until it has ended.
"""

ClaimHolder = tuple[Any, int, int, float]
"""A holder of a claim: its description (`about`), the generation and number of its token, and the Unix time at which it
got the claim.
"""


def claim_topic(name: str, claim: bytes) -> Hashable:
    """Return the topic that is notified when this claim stops waiting.

    The departure of a holder is notified under a different topic, (kind, name).
    """
    return "claim", name, claim


class ClaimState(Leased):
    """The held and waiting claims of one structure.

    An exclusive claim is held alone. Up to `limit` shared claims can be held together; 0 means no limit.
    """

    def __init__(self) -> None:
        super().__init__()
        self.limit = 0
        self.held: dict[bytes, list[Any]] = {}
        """The held claims. Maps each claim id to [token generation, token number, is exclusive, description
        (`about`), time of the grant]."""
        self.waiting: OrderedDict[bytes, list[Any]] = OrderedDict()
        """The waiting claims in FIFO order. Maps each claim id to [is exclusive, description (`about`)]."""

    def is_empty(self) -> bool:
        return not self.held and not self.waiting

    def claim_status(self, claim: bytes) -> ClaimStatus:
        if claim in self.held:
            return self.held[claim][:2]
        return WAITING if claim in self.waiting else GONE

    def add(self, state: StructureState, claim: bytes, exclusive: bool, about: Any) -> None:
        """Add a claim. It is granted at once if possible, and waits otherwise."""
        self.waiting[claim] = [exclusive, about]
        self.admit(state)

    def remove(self, state: StructureState, name: str, claim: bytes) -> None:
        """Remove a held or waiting claim. Claims that wait behind it may then be granted."""
        self.deadlines.pop(claim, None)
        if self.held.pop(claim, None) is not None:
            claim_ended(state, name, claim)
            notify((self.kind, name))
        if self.waiting.pop(claim, None) is not None:
            notify(claim_topic(name, claim))
        self.admit(state)

    def admit(self, state: StructureState) -> None:
        """Grant as many waiting claims as possible. They are granted in FIFO order, so no claim starves."""
        while self.waiting and self.fits(next(iter(self.waiting.values()))[0]):
            self.hold_next(state)

    def fits(self, exclusive: bool) -> bool:
        """Return whether one more claim can be held now."""
        if not self.held:
            return True
        first_is_exclusive = next(iter(self.held.values()))[2]
        return not exclusive and not first_is_exclusive and (not self.limit or len(self.held) < self.limit)

    def hold_next(self, state: StructureState) -> None:
        claim, (exclusive, about) = self.waiting.popitem(last=False)
        context = state.context
        self.held[claim] = [context.generation, state._next_number(), exclusive, about, context.time.wall_seconds]
        notify(claim_topic(self._name, claim))


@register_structure
class LockState(ClaimState):
    kind = "lock"


@register_structure
class RWLockState(ClaimState):
    kind = "rwlock"


@register_structure
class SemaphoreState(ClaimState):
    kind = "semaphore"


@register_structure
class ElectionState(ClaimState):
    kind = "election"


@register_structure
class PartyState(ClaimState):
    kind = "party"


@register_structure
class BarrierState(ClaimState):
    """The state of a barrier: claims wait until `limit` of them have arrived, and are then granted together."""

    kind = "barrier"

    def __init__(self) -> None:
        super().__init__()
        self.broken = False
        """Set when a caller left while others waited. No caller is released until the barrier is reset."""

    def is_empty(self) -> bool:
        return super().is_empty() and not self.broken

    def claim_status(self, claim: bytes) -> ClaimStatus:
        return super().claim_status(claim) or (BROKEN if self.broken else GONE)

    def deadline_passed(self, state: StructureState, name: str, what: bytes) -> None:
        """Remove an expired claim. If its process was running the action, break the barrier, because the action may
        be incomplete."""
        _, number, _, about, _ = self.held.get(what, (0, 1, False, None, 0.0))
        if about == HAS_ACTION and number % self.limit == 0:
            self.mark_broken()
        super().deadline_passed(state, name, what)

    def remove(self, state: StructureState, name: str, claim: bytes) -> None:
        if claim in self.waiting:
            self.mark_broken()
        super().remove(state, name, claim)

    def mark_broken(self) -> None:
        self.broken = True
        for claim in self.waiting:
            self.deadlines.pop(claim, None)
            notify(claim_topic(self._name, claim))
        self.waiting.clear()

    def admit(self, state: StructureState) -> None:
        if self.broken:
            self.waiting.clear()
        elif len(self.waiting) >= self.limit:
            for _ in range(self.limit):
                self.hold_next(state)


@register_structure
class DoubleBarrierState(ClaimState):
    """The state of a double barrier: claims wait until `limit` of them have arrived.

    Later claims are granted at once while any claim is held.
    """

    kind = "double barrier"

    def admit(self, state: StructureState) -> None:
        while self.waiting and (self.held or len(self.waiting) >= self.limit):
            self.hold_next(state)


_classes: dict[str, type[ClaimState]] = {
    one.kind: one
    for one in (LockState, RWLockState, SemaphoreState, ElectionState, PartyState, BarrierState, DoubleBarrierState)
}


class ClaimCommands(LeaseCommands):
    """Commands and queries of claims, common to all kinds."""

    @command
    def claim(
        self,
        kind: str,
        name: str,
        claim: bytes,
        seconds: float,
        exclusive: bool = True,
        limit: int = 0,
        wait: bool = True,
        about: Any = None,
    ) -> ClaimStatus:
        """Request a claim under a lease of `seconds`, or renew the claim if it exists.

        wait: whether to queue the claim if it can't be granted now.
        """
        if kind not in _classes:
            raise wrong_kind(f"{describe_argument(kind)} is nothing that can be claimed")
        check_claim(claim)
        check_seconds(seconds)
        held = self._find_or_add(_classes[kind], name)
        if held.is_empty():
            held.limit = limit
        elif held.limit != limit:
            raise Refused(f"the {kind} {name!r} is for {held.limit} at a time as long as it is in use, not for {limit}")
        if not held.claim_status(claim):
            held.add(self, claim, exclusive, about)
        status = held.claim_status(claim)
        if status is WAITING and not wait:
            del held.waiting[claim]
            self._drop_if_empty(name)
            return GONE
        if status is not BROKEN:
            self._set_deadline(name, claim, seconds)
        return status

    @command
    def barrier_break(self, name: str, parties: int) -> None:
        """Break the barrier: no caller is released until it is reset."""
        held = self._find_or_add(BarrierState, name)
        held.limit = held.limit or parties
        held.mark_broken()

    @command
    def barrier_reset(self, name: str) -> None:
        """Make the barrier usable again. Callers that are waiting learn that it was broken."""
        held = self._find(BarrierState, name)
        if held is not None:
            held.mark_broken()
            held.broken = False
            self._drop_if_empty(name)

    @query
    def barrier_broken(self, name: str) -> bool:
        held = self._find(BarrierState, name)
        return held is not None and held.broken

    @query
    def claim_holders(self, kind: str, name: str) -> list[ClaimHolder]:
        """Return the holders in the order in which their claims were granted."""
        held = self._find(_classes[kind], name) if kind in _classes else None
        if held is None:
            return []
        return [(about, generation, number, since) for generation, number, _, about, since in held.held.values()]

    @query
    def claim_waiting(self, kind: str, name: str) -> list[Any]:
        """Return the description (`about`) of each waiting claim, in FIFO order."""
        held = self._find(_classes[kind], name) if kind in _classes else None
        return [] if held is None else [about for _, about in held.waiting.values()]
