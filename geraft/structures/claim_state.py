"""What locks, semaphores, elections, parties and barriers are on the nodes: claims, held or waiting in their order."""

from __future__ import annotations

from collections import OrderedDict
from typing import Any

from geraft.errors import Refused, WrongKind
from geraft.objects.methods import command, query
from geraft.structures.lease_state import BROKEN, GONE, WAITS, LeaseCommands, Leased, Standing, check_claim
from geraft.structures.state import Frame, check_seconds, structure
from geraft.watches.notifications import tell

ACTS = "acts"
"""What those say of themselves at a barrier who have an action: one of them runs it, and the others wait for him."""

Holder = tuple[Any, int, int, float]
"""What its caller said of itself, the token, and since when it holds, in Unix time."""


class ClaimState(Leased):
    """Exclusive claims are held alone. Shared ones are held side by side, up to the limit; 0 is none."""

    def __init__(self) -> None:
        super().__init__()
        self.limit = 0
        self.held: dict[bytes, list[Any]] = {}
        """[generation, number, whether it is exclusive, about, since] of each claim."""
        self.waiting: OrderedDict[bytes, list[Any]] = OrderedDict()
        """[whether it is exclusive, about] of each claim, the first one first."""

    def is_empty(self) -> bool:
        return not self.held and not self.waiting

    def standing(self, claim: bytes) -> Standing:
        if claim in self.held:
            return self.held[claim][:2]
        return WAITS if claim in self.waiting else GONE

    def add(self, frame: Frame, claim: bytes, exclusive: bool, about: Any) -> None:
        """Let it wait, or hold it at once."""
        self.waiting[claim] = [exclusive, about]
        self.admit(frame)

    def remove(self, frame: Frame, name: str, claim: bytes) -> None:
        """Whatever it is; those may have their turn by that who come next."""
        self.deadlines.pop(claim, None)
        self.held.pop(claim, None)
        self.waiting.pop(claim, None)
        self.admit(frame)

    def admit(self, frame: Frame) -> None:
        """Let those hold it whose turn it is. Nobody passes one who came earlier, so nobody waits for ever."""
        while self.waiting and self.fits(next(iter(self.waiting.values()))[0]):
            self.hold_next(frame)

    def fits(self, exclusive: bool) -> bool:
        """Whether one more can be held now."""
        if not self.held:
            return True
        first_is_exclusive = next(iter(self.held.values()))[2]
        return not exclusive and not first_is_exclusive and (not self.limit or len(self.held) < self.limit)

    def hold_next(self, frame: Frame) -> None:
        claim, (exclusive, about) = self.waiting.popitem(last=False)
        context = frame.context
        self.held[claim] = [context.generation, frame._next_number(), exclusive, about, context.time.wall_seconds]
        tell(claim)


@structure
class LockState(ClaimState):
    kind = "lock"


@structure
class RWLockState(ClaimState):
    kind = "rwlock"


@structure
class SemaphoreState(ClaimState):
    kind = "semaphore"


@structure
class ElectionState(ClaimState):
    kind = "election"


@structure
class PartyState(ClaimState):
    kind = "party"


@structure
class BarrierState(ClaimState):
    """All wait until there are as many as the limit, and are let through together."""

    kind = "barrier"

    def __init__(self) -> None:
        super().__init__()
        self.broken = False
        """One of them went while the others waited: none is let through until the barrier is reset."""

    def is_empty(self) -> bool:
        return super().is_empty() and not self.broken

    def standing(self, claim: bytes) -> Standing:
        return super().standing(claim) or (BROKEN if self.broken else GONE)

    def fall_due(self, frame: Frame, name: str, what: bytes) -> None:
        """Who runs the action of all has died, so nobody knows how far he came."""
        _, number, _, about, _ = self.held.get(what, (0, 1, False, None, 0.0))
        if about == ACTS and number % self.limit == 0:
            self.break_up()
        super().fall_due(frame, name, what)

    def remove(self, frame: Frame, name: str, claim: bytes) -> None:
        if claim in self.waiting:
            self.break_up()
        super().remove(frame, name, claim)

    def break_up(self) -> None:
        self.broken = True
        for claim in self.waiting:
            self.deadlines.pop(claim, None)
            tell(claim)
        self.waiting.clear()

    def admit(self, frame: Frame) -> None:
        if self.broken:
            self.waiting.clear()
        elif len(self.waiting) >= self.limit:
            for _ in range(self.limit):
                self.hold_next(frame)


@structure
class DoubleBarrierState(ClaimState):
    """All wait until there are as many as the limit; who comes while these are there is let in at once."""

    kind = "double barrier"

    def admit(self, frame: Frame) -> None:
        while self.waiting and (self.held or len(self.waiting) >= self.limit):
            self.hold_next(frame)


_classes: dict[str, type[ClaimState]] = {
    one.kind: one
    for one in (LockState, RWLockState, SemaphoreState, ElectionState, PartyState, BarrierState, DoubleBarrierState)
}


class ClaimCommands(LeaseCommands):
    """What can be done with claims, whatever they are for."""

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
    ) -> Standing:
        """Hold it, or wait for it if `wait`, with a lease of so many seconds. If it is there already, renew it."""
        if kind not in _classes:
            raise WrongKind(f"wrong kind: {kind!r} is nothing that can be claimed")
        check_claim(claim)
        check_seconds(seconds)
        held = self._find_or_add(_classes[kind], name)
        if held.is_empty():
            held.limit = limit
        elif held.limit != limit:
            raise Refused(f"the {kind} {name!r} is for {held.limit} at a time as long as it is in use, not for {limit}")
        if not held.standing(claim):
            held.add(self, claim, exclusive, about)
        standing = held.standing(claim)
        if standing is WAITS and not wait:
            del held.waiting[claim]
            self._drop_if_empty(name)
            return GONE
        if standing is not BROKEN:
            self._fall_due_in(name, claim, seconds)
        return standing

    @command
    def barrier_break(self, name: str, parties: int) -> None:
        """Nobody is let through any more, until it is reset."""
        held = self._find_or_add(BarrierState, name)
        held.limit = held.limit or parties
        held.break_up()

    @command
    def barrier_reset(self, name: str) -> None:
        """Those who wait are told that it was broken; who comes from now on begins anew."""
        held = self._find(BarrierState, name)
        if held is not None:
            held.break_up()
            held.broken = False
            self._drop_if_empty(name)

    @query
    def barrier_broken(self, name: str) -> bool:
        held = self._find(BarrierState, name)
        return held is not None and held.broken

    @query
    def claim_holders(self, kind: str, name: str) -> list[Holder]:
        """Who holds it, the first one first."""
        held = self._find(_classes[kind], name) if kind in _classes else None
        if held is None:
            return []
        return [(about, generation, number, since) for generation, number, _, about, since in held.held.values()]

    @query
    def claim_waiting(self, kind: str, name: str) -> list[Any]:
        """What those said of themselves who wait, the next one first."""
        held = self._find(_classes[kind], name) if kind in _classes else None
        return [] if held is None else [about for _, about in held.waiting.values()]
