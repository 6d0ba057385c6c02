"""Queue: as that of the module queue, and for messages that must not be lost when a worker dies."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from operator import index
from queue import Empty, Full
from types import TracebackType
from typing import Generic, NamedTuple, Self, TypeVar

from geraft.errors import LeaseLost, NothingHappened, OutcomeUnknown
from geraft.structures.claims import deadline_of, in_time, retried
from geraft.structures.handle import Handle, ask, checked_time
from geraft.structures.lease_renewer import Held, Lease, keeper_of
from geraft.structures.pages import read_pages
from geraft.structures.queue_state import QueueCommands, Sizes
from geraft.structures.state import check_seconds
from geraft.threads.native import monotonic
from geraft.watches.notifications import wait_for

T = TypeVar("T")

NOT_AT_ALL = 0.0
"""The deadline of who does not wait."""
LEASE_SECONDS = 30.0
"""How long after a worker's death its message is taken by another one."""


class DeadLetter(NamedTuple, Generic[T]):
    """A message that was taken too often. number: names it to retry and bury. why: what the last worker said."""

    number: int
    value: T
    attempts: int
    why: str


class Message(Held, Generic[T]):
    """A message that this caller has taken, for as long as his process lives.

    Used as a with block it is acknowledged at the end, and given back if the block raises.
    """

    def __init__(self, queue: Queue[T], lease: Lease, value: T, attempt: int) -> None:
        super().__init__(lease)
        self.value = value
        self.attempt = attempt
        """Which attempt at it this is, from 1 on."""
        self._queue = queue

    def __repr__(self) -> str:
        return f"<message of {self._queue!r}, attempt {self.attempt}: {self.value!r}>"

    def acknowledge(self) -> None:
        """The message is dealt with, and gone. Raises LeaseLost if it was not this caller's any more."""
        self._remove(False)

    def _remove(self, got: bool) -> None:
        """Have it gone. got: somebody has it, and will say when it is dealt with."""
        attempts = 0

        def end() -> bool:
            nonlocal attempts
            attempts += 1
            return ask(self._queue.store.queue_acknowledge, self._queue.name, self._lease.claim, got) or attempts > 1

        try:
            done = retried(end, monotonic() + self._lease.seconds)
        finally:
            keeper_of(self._queue.store).forget(self._lease)  # so that others get it if it is not done
        if not done:
            raise LeaseLost(f"the message is not acknowledged: its lease had ended, and others may take it ({self!r})")

    def give_back(self, *, delay_seconds: float = 0, why: str = "") -> None:
        """Let others take it, after a time. why: for the dead letters, if it was taken too often."""
        check_seconds(delay_seconds)
        keeper_of(self._queue.store).forget(self._lease)
        ask(self._queue.store.queue_give_back, self._queue.name, self._lease.claim, delay_seconds, why)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is None:
            self.acknowledge()
            return
        try:
            self.give_back(why=repr(error)[:1000])
        except (NothingHappened, OutcomeUnknown):
            pass  # then it is taken again once its lease has ended


class Queue(Handle[QueueCommands], Generic[T]):
    """A queue that all nodes hold. It is used as queue.Queue; and take gives messages that outlive a worker's death.

        jobs = store.queue("jobs")
        jobs.put({"order": 5})

        with jobs.take() as job:  # blocks until there is one
            carry_out(job.value)

    Each message is dealt with at least once: if a worker dies, or its block raises, another one takes the message. So
    carry out nothing twice that must not be, or keep the token of the message beside what it changes.

    maxsize: as in queue.Queue. attempts_max: a message that was taken so often is dead if it is not dealt with then
    either, and stands in dead_letters; 0: it is tried for ever. Both are this caller's word: give the same everywhere.
    """

    kind = "queue"

    def __init__(
        self,
        store: QueueCommands,
        name: str,
        maxsize: int = 0,
        *,
        attempts_max: int = 0,
        lease_seconds: float = LEASE_SECONDS,
    ) -> None:
        super().__init__(store, name)
        self.maxsize = maxsize
        self.attempts_max = attempts_max
        self.lease_seconds = checked_time(lease_seconds, "lease_seconds")

    # As queue.Queue

    def put(
        self,
        item: T,
        block: bool = True,
        timeout: float | None = None,
        *,
        priority: float = 0,
        delay_seconds: float = 0,
    ) -> None:
        """Add a message; if the queue is full, wait for at most `timeout` seconds. Raises queue.Full.

        priority: the lowest comes first. delay_seconds: nobody gets it before. If the outcome is unknown it may be
        there or not; store.with_options(exactly_once=True) gives queues that repeat it without harm.
        """
        self.put_many([item], block, timeout, priority=priority, delay_seconds=delay_seconds)

    def put_many(
        self,
        items: Iterable[T],
        block: bool = True,
        timeout: float | None = None,
        *,
        priority: float = 0,
        delay_seconds: float = 0,
    ) -> None:
        """Add messages, all or none, in one entry of the log."""
        deadline = _deadline(block, timeout)
        values = list(items)
        if 0 < self.maxsize < len(values):
            raise ValueError(f"{len(values)} messages at once never fit into a queue of {self.maxsize}")

        def put() -> bool | None:
            return ask(self.store.queue_put, self.name, values, priority, delay_seconds, self.maxsize) or None

        def look() -> bool | None:
            return put() if self.qsize() + len(values) <= self.maxsize else None

        if not put() and (not block or not wait_for(look, ("room", self.name), deadline)):
            raise Full

    def get(self, block: bool = True, timeout: float | None = None) -> T:
        """Remove the next message, and give it; wait for one for at most `timeout` seconds. Raises queue.Empty.

        It is gone then, also if this process dies before it has dealt with it: take is for those that must not be lost.
        """
        deadline = _deadline(block, timeout)
        while True:
            message = self._take(deadline)
            try:
                message._remove(True)
            except LeaseLost:
                continue
            return message.value

    def put_nowait(self, item: T) -> None:
        self.put(item, block=False)

    def get_nowait(self) -> T:
        return self.get(block=False)

    def qsize(self) -> int:
        """How many messages could be taken now, or will after their delay."""
        ready, delayed, _, _ = ask(self.store.queue_sizes, self.name)
        return ready + delayed

    def empty(self) -> bool:
        return not self.qsize()

    def full(self) -> bool:
        return 0 < self.maxsize <= self.qsize()

    def task_done(self) -> None:
        """What get gave is dealt with, which those wait for who call join. Raises ValueError if all is by now.

        If a worker dies before he says so, join waits for an hour after the last get: who uses take has no such gap.
        """
        if not ask(self.store.queue_task_done, self.name):
            raise ValueError("task_done() called too many times")

    def join(self) -> None:
        """Block until every message has been dealt with: acknowledged, or got and then told by task_done."""
        wait_for(lambda: not ask(self.store.queue_unfinished, self.name) or None, ("queue done", self.name), None)

    # At least once

    def take(self, block: bool = True, timeout: float | None = None) -> Message[T]:
        """Take the next message under a lease, which a thread of this process renews until it is dealt with.

        Waits for one for at most `timeout` seconds. Raises queue.Empty.
        """
        return self._take(_deadline(block, timeout))

    def _take(self, deadline: float | None) -> Message[T]:
        lease = Lease(self.kind, self.name, self.lease_seconds, True, self)
        quick = in_time(self.store, deadline)
        keeper = keeper_of(self.store)

        def take() -> Message[T] | None:
            asked_at = monotonic()
            parts = (self.name, lease.claim, lease.seconds, self.attempts_max)
            found = ask(quick.queue_take, *parts)
            if not found:
                return None
            standing, value, attempt = found
            lease.renewed(asked_at, standing)
            return Message(self, lease, value, attempt)

        stale = self.store.with_options(consistency="stale")

        def look() -> Message[T] | None:
            return take() if ask(stale.queue_sizes, self.name)[0] else None

        try:
            found = retried(take, math.inf if deadline is None else deadline)
            if found is None and deadline != NOT_AT_ALL:
                found = wait_for(look, ("queue", self.name), deadline)
        except BaseException:
            keeper.end(lease)  # it may have been taken: others need not wait for the end of the lease
            raise
        if found is None:
            raise Empty
        keeper.add(lease)
        return found

    def sizes(self) -> Sizes:
        """How many messages are ready, delayed, taken and dead."""
        return Sizes(*ask(self.store.queue_sizes, self.name))

    def dead_letters(self) -> Iterator[DeadLetter[T]]:
        """The messages that were taken too often."""
        read = read_pages(lambda *place: ask(self.store.queue_dead, self.name, *place), lambda one: one[0])
        return (DeadLetter(*one) for one in read)

    def retry_dead(self, *numbers: int) -> int:
        """Let dead messages be taken again, these or all; how many."""
        return ask(self.store.queue_revive, self.name, [*map(index, numbers)] or None)

    def bury_dead(self, *numbers: int) -> int:
        """Forget dead messages, these or all; how many."""
        return ask(self.store.queue_bury, self.name, [*map(index, numbers)] or None)


def _deadline(block: bool, timeout: float | None) -> float | None:
    if not block:
        return NOT_AT_ALL
    if timeout is not None and timeout < 0:
        raise ValueError("'timeout' must be a non-negative number")
    return deadline_of(timeout)
