"""Queues on the nodes: messages that are ready, delayed, taken under a lease, or dead."""

from __future__ import annotations

import math
from heapq import heapify, heappop, heappush
from operator import itemgetter
from typing import Any, NamedTuple

from geraft.errors import Refused
from geraft.objects.methods import command, query
from geraft.structures.lease_state import GONE, LeaseCommands, Leased, Standing, check_claim
from geraft.structures.pages import Page, page_of
from geraft.structures.state import Frame, check_seconds, structure
from geraft.watches.notifications import tell

READY, DELAYED, TAKEN = range(3)
PRIORITY, VALUE, ATTEMPTS, STATE = range(4)
"""What a message consists of."""
GOT = b"got"
"""Stands among the deadlines for the messages that were got and are worked on."""
WORK_SECONDS = 3600.0
"""For so long after the last message was got, somebody may still say that he has dealt with his."""


class Sizes(NamedTuple):
    """How many messages are ready, wait for their time, are taken, and dead."""

    ready: int
    delayed: int
    taken: int
    dead: int


@structure
class QueueState(Leased):
    """The lowest priority comes first, and of equal ones the message that was put first, given back or not."""

    kind = "queue"
    items_in = "messages"
    part_of_item = itemgetter(slice(VALUE + 1))  # what becomes of a message is told by who has taken it

    def __init__(self) -> None:
        super().__init__()
        self.last_number = 0
        self.messages: dict[int, list[Any]] = {}
        """[priority, value, how often it was taken, state] by number."""
        self.taken: dict[bytes, list[int]] = {}
        """[generation, number of the token, number of the message, attempts allowed] by claim."""
        self.dead: dict[int, list[Any]] = {}
        """[value, attempts, why, priority], for whoever looks after them."""
        self.got = 0
        """How many have left the queue for good, without a word yet that they are dealt with."""
        self._ready: list[tuple[float, int]] = []

    def restored(self) -> None:
        self._ready = [(one[PRIORITY], number) for number, one in self.messages.items() if one[STATE] == READY]
        heapify(self._ready)

    def is_empty(self) -> bool:
        return not self.messages and not self.dead and not self.got

    def standing(self, claim: bytes) -> Standing:
        return self.taken[claim][:2] if claim in self.taken else GONE

    def fall_due(self, frame: Frame, name: str, what: bytes) -> None:
        if what == GOT:
            self.got = 0
            self.tell_if_done(name)
        elif what in self.taken:
            self.give_back(frame, name, what, 0, "its lease ended")
        else:
            self.make_ready(name, int.from_bytes(what, "big"))

    def remove(self, frame: Frame, name: str, claim: bytes) -> None:
        self.give_back(frame, name, claim, 0, "")

    def make_ready(self, name: str, number: int) -> None:
        message = self.messages[number]
        message[STATE] = READY
        heappush(self._ready, (message[PRIORITY], number))
        tell(("queue", name))

    def add(self, frame: Frame, name: str, priority: float, value: Any, delay_seconds: float) -> None:
        self.last_number += 1
        self.item_changes(self.last_number)
        self.messages[self.last_number] = [priority, value, 0, DELAYED]
        self.delay(frame, name, self.last_number, delay_seconds)

    def delay(self, frame: Frame, name: str, number: int, seconds: float) -> None:
        if seconds:
            self.messages[number][STATE] = DELAYED
            frame._fall_due_in(name, number.to_bytes(8, "big"), seconds)
        else:
            self.make_ready(name, number)

    def take(self, frame: Frame, claim: bytes, attempts_max: int) -> None:
        _, number = heappop(self._ready)
        message = self.messages[number]
        message[ATTEMPTS] += 1
        message[STATE] = TAKEN
        self.taken[claim] = [frame.context.generation, frame._next_number(), number, attempts_max]

    def finish(self, claim: bytes) -> None:
        """The message is gone."""
        self.deadlines.pop(claim, None)
        number = self.taken.pop(claim)[2]
        self.item_changes(number)
        del self.messages[number]

    def tell_if_done(self, name: str) -> None:
        if not self.messages and not self.got:
            tell(("queue done", name))

    def give_back(self, frame: Frame, name: str, claim: bytes, delay_seconds: float, why: str) -> None:
        """It is taken again, unless that has happened too often."""
        self.deadlines.pop(claim, None)
        *_, number, attempts_max = self.taken.pop(claim)
        priority, value, attempts, _ = self.messages[number]
        if attempts_max and attempts >= attempts_max:
            self.item_changes(number)
            del self.messages[number]
            self.dead[number] = [value, attempts, why, priority]
        else:
            self.delay(frame, name, number, delay_seconds)


class QueueCommands(LeaseCommands):
    """What a queue can do."""

    @command
    def queue_put(
        self, name: str, values: list[Any], priority: float = 0, delay_seconds: float = 0, size_max: int = 0
    ) -> bool:
        """Add them all; False if there would be more than size_max messages then, and none is added. 0: no limit."""
        check_seconds(delay_seconds)
        if type(priority) not in (int, float) or math.isnan(priority):
            raise Refused(f"a priority must be a number, not {priority!r}")
        held = self._find(QueueState, name)
        size = 0 if held is None else len(held.messages) - len(held.taken)
        if 0 < size_max < size + len(values):
            return False
        if values:
            held = self._find_or_add(QueueState, name)
            for value in values:
                held.add(self, name, priority, value, delay_seconds)
        return True

    @command
    def queue_take(self, name: str, claim: bytes, seconds: float, attempts_max: int = 0) -> list[Any]:
        """[token, value, how often it was taken] of the next message, or []. The same again for the same claim.

        attempts_max: after so many it is dead if it is given back, or its lease ends; 0: never.
        """
        check_claim(claim)
        check_seconds(seconds)
        held = self._find(QueueState, name)
        if held is None:
            return []
        if claim not in held.taken:
            if not held._ready:
                return []
            held.take(self, claim, attempts_max)
            tell(("room", name))
        self._fall_due_in(name, claim, seconds)
        _, value, attempts, _ = held.messages[held.taken[claim][2]]
        return [held.standing(claim), value, attempts]

    @command
    def queue_acknowledge(self, name: str, claim: bytes, got: bool = False) -> bool:
        """The message is dealt with, and gone; whether it was still this claim's. got: it is gone, and will be."""
        held = self._find(QueueState, name)
        if held is None or claim not in held.taken:
            return False
        held.finish(claim)
        if got:
            held.got += 1
            self._fall_due_in(name, GOT, WORK_SECONDS)
        held.tell_if_done(name)
        self._drop_if_empty(name)
        return True

    @command
    def queue_task_done(self, name: str) -> bool:
        """A message that was got is dealt with; whether there was one."""
        held = self._find(QueueState, name)
        if held is None or not held.got:
            return False
        held.got -= 1
        if not held.got:
            held.deadlines.pop(GOT, None)
        held.tell_if_done(name)
        self._drop_if_empty(name)
        return True

    @command
    def queue_give_back(self, name: str, claim: bytes, delay_seconds: float = 0, why: str = "") -> bool:
        """Let it be taken again, after a time; whether it was still this claim's."""
        check_seconds(delay_seconds)
        held = self._find(QueueState, name)
        if held is None or claim not in held.taken:
            return False
        held.give_back(self, name, claim, delay_seconds, why)
        return True

    @command
    def queue_revive(self, name: str, numbers: list[int] | None = None) -> int:
        """Put dead messages into the queue again, all or those of these numbers; how many."""
        held = self._find(QueueState, name)
        found = [] if held is None else [one for one in numbers or list(held.dead) if one in held.dead]
        for number in dict.fromkeys(found):
            assert held is not None
            value, _, _, priority = held.dead.pop(number)
            held.item_changes(number)
            held.messages[number] = [priority, value, 0, READY]
            held.make_ready(name, number)
        return len(found)

    @command
    def queue_bury(self, name: str, numbers: list[int] | None = None) -> int:
        """Forget dead messages, all or those of these numbers; how many."""
        held = self._find(QueueState, name)
        if held is None:
            return 0
        found = [one for one in dict.fromkeys(numbers or list(held.dead)) if one in held.dead]
        for number in found:
            del held.dead[number]
        self._drop_if_empty(name)
        return len(found)

    @query
    def queue_sizes(self, name: str) -> tuple[int, int, int, int]:
        held = self._find(QueueState, name)
        if held is None:
            return 0, 0, 0, 0
        ready, taken = len(held._ready), len(held.taken)
        return ready, len(held.messages) - ready - taken, taken, len(held.dead)

    @query
    def queue_unfinished(self, name: str) -> int:
        """How many messages wait, are taken, or were got and are worked on."""
        held = self._find(QueueState, name)
        return 0 if held is None else len(held.messages) + held.got

    @query
    def queue_dead(self, name: str, position: int = 0, removed_before: int = 0) -> Page:
        """[number, value, attempts, why] of each dead message."""
        held = self._find(QueueState, name)
        if held is None:
            return 0, 0, []
        return page_of(([number, *one[:3]] for number, one in held.dead.items()), 0, position, 0)
