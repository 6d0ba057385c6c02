"""The state of queues: messages that are ready, delayed, taken under a lease, or dead."""

from __future__ import annotations

import math
from collections.abc import Mapping
from heapq import heapify, heappop, heappush
from operator import itemgetter
from types import MappingProxyType
from typing import Any, NamedTuple

from geraft.common.logs import Logger
from geraft.errors import Refused
from geraft.objects.methods import command, query
from geraft.structures.base.pages import StructurePage, make_page
from geraft.structures.base.state import StructureState, check_seconds, describe_argument, register_structure
from geraft.structures.coordination.lease_groups import claim_ended
from geraft.structures.coordination.lease_state import GONE, WAITING, ClaimStatus, LeaseCommands, Leased, check_claim
from geraft.watches.notifications import notify

log = Logger(__name__)

READY, DELAYED, TAKEN = range(3)
PRIORITY, VALUE, ATTEMPTS, STATE = range(4)
"""The indexes of the fields in the list that stores a message."""
RECEIVED_DEADLINE = b"got"
"""The key of the deadline for task_done(). After this deadline, messages received with get() count as processed even
without a call of task_done()."""
WORK_SECONDS = 3600.0
"""The time after the last get() within which task_done() can still be called."""
ASSIGNED_SECONDS = 10.0
"""Maximum duration of the first lease on a message that is assigned to a waiting caller. The lease is short because
that caller may have died while it waited."""


class Sizes(NamedTuple):
    """The numbers of messages that are ready, delayed, taken by workers, and dead (out of delivery attempts)."""

    ready: int
    delayed: int
    taken: int
    dead: int


@register_structure
class QueueState(Leased):
    """The state of one queue. Messages are ordered by priority, the lowest first, and then in the order of `put`.

    A message that is given back keeps its place.
    """

    kind = "queue"
    items_attribute = "messages"
    hashed_part = itemgetter(slice(VALUE + 1))  # attempts and state follow from the claims, which are hashed
    waiting: Mapping[bytes, list[Any]] = MappingProxyType({})
    """The claims that wait for a message, in order of arrival. Maps each claim id to [lease duration, attempts_max].

    This class attribute is replaced by an instance attribute only when the first claim waits. Until then the queue has
    the hash that logs of level 1 have recorded, which does not cover the attribute.
    """

    def __init__(self) -> None:
        super().__init__()
        self.last_number = 0
        self.messages: dict[int, list[Any]] = {}
        """The messages. Maps each message number to [priority, value, number of attempts, state]."""
        self.taken: dict[bytes, list[int]] = {}
        """The taken messages. Maps each claim id to [token generation, token number, message number, attempts_max]."""
        self.dead: dict[int, list[Any]] = {}
        """The dead letters. Maps each message number to [value, number of attempts, error text, priority]."""
        self.removed = 0
        """The number of dead letters ever removed, for reading page by page."""
        self.got = 0
        """The number of messages that were received with `get` and not yet reported by task_done."""
        self._ready: list[tuple[float, int]] = []

    def restored(self) -> None:
        self._ready = [(one[PRIORITY], number) for number, one in self.messages.items() if one[STATE] == READY]
        heapify(self._ready)

    def is_empty(self) -> bool:
        return not self.messages and not self.dead and not self.got and not self.waiting

    def claim_status(self, claim: bytes) -> ClaimStatus:
        if claim in self.taken:
            return self.taken[claim][:2]
        return WAITING if claim in self.waiting else GONE

    def deadline_passed(self, state: StructureState, name: str, what: bytes) -> None:
        if what == RECEIVED_DEADLINE:
            self.got = 0
            self.notify_if_done(name)
        elif what in self.taken:
            self.give_back(state, name, what, 0, "its lease ended")
        elif what in self.waiting:
            self.stop_waiting(what)
        else:
            self.make_ready(state, name, int.from_bytes(what, "big"))

    def remove(self, state: StructureState, name: str, claim: bytes) -> None:
        if claim in self.waiting:
            self.stop_waiting(claim)
        else:
            self.give_back(state, name, claim, 0, "", counts=not state.context.rules.fair_queues)

    def make_ready(self, state: StructureState, name: str, number: int) -> None:
        """Assign the message to the claim that has waited longest, or mark the message as ready if no claim waits.

        In logs of level 2, the newest waiting claim gets the message.

        A message that was taken before is never assigned, because its last delivery may already have gone to a dead
        caller. Instead, all waiting claims are removed, and the callers that are still alive request a message again.
        """
        priority, value, attempts, _ = self.messages[number]
        self.messages[number] = [priority, value, attempts, READY]
        heappush(self._ready, (priority, number))
        if attempts:
            for claim in self.waiting:
                self.deadlines.pop(claim, None)
            if self.waiting:
                self.waiting = {}
        elif self.waiting:
            line = list(self.waiting)
            claim = line[0 if state.context.rules.fair_queues else -1]
            seconds, attempts_max = self.waiting[claim]
            self.stop_waiting(claim)
            self.take(state, claim, attempts_max)
            state._set_deadline(name, claim, min(seconds, ASSIGNED_SECONDS))
            notify(("room", name))
            notify(("assigned", name, claim))
        if self._ready:
            notify(("queue", name))

    def wait(self, claim: bytes, seconds: float, attempts_max: int) -> None:
        """Put the claim at the end of the waiting claims, even if it is already waiting.

        seconds: the duration of the lease that the claim gets with a message.
        """
        self.stop_waiting(claim)
        self.waiting = {**self.waiting, claim: [seconds, attempts_max]}

    def stop_waiting(self, claim: bytes) -> None:
        self.deadlines.pop(claim, None)
        self.waiting = {one: wanted for one, wanted in self.waiting.items() if one != claim}

    def add(self, state: StructureState, name: str, priority: float, value: Any, delay_seconds: float) -> None:
        self.last_number += 1
        self.item_changes(self.last_number)
        self.messages[self.last_number] = [priority, value, 0, DELAYED]
        self.delay(state, name, self.last_number, delay_seconds)

    def delay(self, state: StructureState, name: str, number: int, seconds: float) -> None:
        if seconds:
            self.messages[number] = [*self.messages[number][:STATE], DELAYED]
            state._set_deadline(name, number.to_bytes(8, "big"), seconds)
        else:
            self.make_ready(state, name, number)

    def take(self, state: StructureState, claim: bytes, attempts_max: int) -> None:
        _, number = heappop(self._ready)
        priority, value, attempts, _ = self.messages[number]
        self.messages[number] = [priority, value, attempts + 1, TAKEN]
        self.taken[claim] = [state.context.generation, state._next_number(), number, attempts_max]

    def message_of(self, claim: bytes) -> list[Any]:
        """Return [token, value, number of attempts] for the message that the claim holds."""
        _, value, attempts, _ = self.messages[self.taken[claim][2]]
        return [self.claim_status(claim), value, attempts]

    def finish(self, claim: bytes) -> None:
        """Delete the message of a claim."""
        self.deadlines.pop(claim, None)
        number = self.taken.pop(claim)[2]
        self.item_changes(number)
        del self.messages[number]

    def notify_if_done(self, name: str) -> None:
        if not self.messages and not self.got:
            notify(("queue done", name))

    def give_back(
        self, state: StructureState, name: str, claim: bytes, delay_seconds: float, why: str, counts: bool = True
    ) -> None:
        """Make the message available again.

        counts: whether this delivery counts as an attempt. After attempts_max attempts the message becomes a dead
        letter.
        """
        self.deadlines.pop(claim, None)
        *_, number, attempts_max = self.taken.pop(claim)
        claim_ended(state, name, claim)
        priority, value, attempts, _ = self.messages[number]
        if not counts:
            self.messages[number] = [priority, value, attempts - 1, TAKEN]
        if counts and attempts_max and attempts >= attempts_max:
            self.item_changes(number)
            del self.messages[number]
            self.dead[number] = [value, attempts, why, priority]
            log.warning(
                "message %d of the queue %r is a dead letter after %d attempts: %s", number, name, attempts, why
            )
            self.notify_if_done(name)
        else:
            self.delay(state, name, number, delay_seconds)


class QueueCommands(LeaseCommands):
    """Commands and queries of queues."""

    @command
    def queue_put(
        self, name: str, values: list[Any], priority: float = 0, delay_seconds: float = 0, size_max: int = 0
    ) -> bool:
        """Add all values as messages. If the queue would exceed size_max (0: no limit), add none and return False."""
        check_seconds(delay_seconds)
        check_priority(priority)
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
    def queue_take(
        self, name: str, claim: bytes, seconds: float, attempts_max: int = 0, wait_seconds: float = 0
    ) -> list[Any]:
        """Take the next message under a lease of `seconds`. Repeating the call with the same claim id is safe.

        Returns [token, value, number of attempts], or [] if the queue is empty.

        attempts_max: the maximum number of delivery attempts, 0 for no limit. After the last attempt, the message
        becomes a dead letter when it is given back or its lease ends.
        wait_seconds: how long the claim may wait if the queue is empty. The call then returns WAITING. The next message
        is assigned to the claim, and queue_assigned() returns it. Logs of level 1 ignore it.
        """
        check_claim(claim)
        check_seconds(seconds)
        check_seconds(wait_seconds)
        # The only attempt must not be lost by an assignment to a dead caller.
        waits = wait_seconds > 0 and attempts_max != 1 and self.context.rules.waiting_takes
        held = self._find_or_add(QueueState, name) if waits else self._find(QueueState, name)
        if held is None:
            return []
        if claim not in held.taken:
            if not held._ready:
                if not waits:
                    return []
                held.wait(claim, seconds, attempts_max)
                self._set_deadline(name, claim, wait_seconds)
                return WAITING
            held.take(self, claim, attempts_max)
            notify(("room", name))
        self._set_deadline(name, claim, seconds)
        return held.message_of(claim)

    @command
    def queue_acknowledge(self, name: str, claim: bytes, got: bool = False) -> bool:
        """Delete the message of a claim; return whether the claim still held the message.

        got: True if the message was received with get(), so that a call of task_done() will follow.
        """
        held = self._find(QueueState, name)
        if held is None or claim not in held.taken:
            return False
        held.finish(claim)
        claim_ended(self, name, claim)
        if got:
            held.got += 1
            self._set_deadline(name, RECEIVED_DEADLINE, WORK_SECONDS)
        held.notify_if_done(name)
        self._drop_if_empty(name)
        return True

    @command
    def queue_task_done(self, name: str) -> bool:
        """Count a received message as processed; return whether there was one."""
        held = self._find(QueueState, name)
        if held is None or not held.got:
            return False
        held.got -= 1
        if not held.got:
            held.deadlines.pop(RECEIVED_DEADLINE, None)
        held.notify_if_done(name)
        self._drop_if_empty(name)
        return True

    @command
    def queue_give_back(
        self, name: str, claim: bytes, delay_seconds: float = 0, why: str = "", counts: bool = True
    ) -> bool:
        """Make the message available again after a delay; return whether the claim still held it.

        counts: whether this delivery counts towards attempts_max.
        """
        check_seconds(delay_seconds)
        held = self._find(QueueState, name)
        if held is None or claim not in held.taken:
            return False
        held.give_back(self, name, claim, delay_seconds, why, counts)
        return True

    @command
    def queue_clear(self, name: str) -> int:
        """Delete all messages that are not taken; return how many."""
        held = self._find(QueueState, name)
        if held is None:
            return 0
        self.context.work += len(held.messages)
        waiting = [number for number, one in held.messages.items() if one[STATE] != TAKEN]
        for number in waiting:
            held.item_changes(number)
            del held.messages[number]
            held.deadlines.pop(number.to_bytes(8, "big"), None)
        held._ready.clear()
        notify(("room", name))
        held.notify_if_done(name)
        self._drop_if_empty(name)
        return len(waiting)

    @command
    def queue_revive(self, name: str, numbers: list[int] | None = None) -> int:
        """Move the dead letters with these numbers, or all of them, back to the queue; return how many were moved."""
        held = self._find(QueueState, name)
        self.context.work += 0 if held is None or numbers else len(held.dead)
        found = [] if held is None else [one for one in numbers or list(held.dead) if one in held.dead]
        for number in dict.fromkeys(found):
            assert held is not None
            value, _, _, priority = held.dead.pop(number)
            held.removed += 1
            held.item_changes(number)
            held.messages[number] = [priority, value, 0, READY]
            held.make_ready(self, name, number)
        return len(found)

    @command
    def queue_bury(self, name: str, numbers: list[int] | None = None) -> int:
        """Delete the dead letters with these numbers, or all of them; return how many were deleted."""
        held = self._find(QueueState, name)
        if held is None:
            return 0
        found = [one for one in dict.fromkeys(numbers or list(held.dead)) if one in held.dead]
        for number in found:
            del held.dead[number]
            held.removed += 1
        self._drop_if_empty(name)
        return len(found)

    @query
    def queue_assigned(self, name: str, claim: bytes) -> list[Any]:
        """Return the message that was assigned to a waiting claim, as [token, value, number of attempts].

        Returns WAITING if the claim still waits, and [] if it neither waits nor holds a message.
        """
        held = self._find(QueueState, name)
        if held is None:
            return []
        return held.message_of(claim) if claim in held.taken else held.claim_status(claim)

    @query
    def queue_sizes(self, name: str) -> tuple[int, int, int, int]:
        held = self._find(QueueState, name)
        if held is None:
            return 0, 0, 0, 0
        ready, taken = len(held._ready), len(held.taken)
        return ready, len(held.messages) - ready - taken, taken, len(held.dead)

    @query
    def queue_unfinished(self, name: str) -> int:
        """Return the number of messages that are waiting, taken, or received and not yet processed."""
        held = self._find(QueueState, name)
        return 0 if held is None else len(held.messages) + held.got

    @query
    def queue_dead(self, name: str, position: int = 0, removed_before: int = 0) -> StructurePage:
        """Return one page of dead letters, each as [message number, value, number of attempts, error text]."""
        held = self._find(QueueState, name)
        if held is None:
            return 0, 0, []
        dead, windows = held.dead, self._windows_of(held)
        return make_page(held, windows, dead, lambda number: [number, *dead[number][:3]], position, removed_before)

    queue_dead.of_node = True


def check_priority(priority: float) -> None:
    """Raise Refused unless the priority is a comparable number. Call it before any change."""
    if type(priority) not in (int, float) or math.isnan(priority):
        raise Refused(f"a priority must be a number, not {describe_argument(priority)}")
