"""Queue: queue.Queue for all processes that use a cluster, with at-least-once delivery of messages."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from operator import index
from queue import Empty, Full
from types import TracebackType
from typing import Generic, NamedTuple, Self, TypeVar

from geraft.errors import LeaseLost, NothingHappened, OutcomeUnknown
from geraft.structures.block_exit import BlockExit, pending_exit
from geraft.structures.claims import answer_deadline, deadline_after, retry_idempotent
from geraft.structures.handle import StructureHandle, call_store, checked_seconds
from geraft.structures.lease_renewer import Lease, LeasedItem, renewer_of
from geraft.structures.pages import read_pages
from geraft.structures.queue_state import QueueCommands, Sizes
from geraft.structures.state import check_seconds
from geraft.threads.native import monotonic
from geraft.watches.notifications import wait_for

T = TypeVar("T")

NO_WAIT = 0.0
"""The deadline of a call that does not block."""
LEASE_SECONDS = 30.0
"""How long after the death of a worker its message is delivered to another one."""


class DeadLetter(NamedTuple, Generic[T]):
    """A message that was taken too often. number: its id for retry_dead and bury_dead. why: the last worker's error."""

    number: int
    value: T
    attempts: int
    why: str


class Message(LeasedItem, Generic[T]):
    """A message that this caller has taken. Its lease is renewed while this process lives.

    As a context manager, it is acknowledged at the end of the block, and given back if the block raises. If this object
    is deleted before its value was read, as by an exception of a signal handler, the message is given back too.
    """

    def __init__(self, queue: Queue[T], lease: Lease, value: T, attempt: int) -> None:
        super().__init__(lease)
        self._value = value
        self.attempt = attempt
        """The number of this delivery, from 1 on."""
        self.queue = queue
        self.ends_with_object = False
        """Whether the message is given back when this object is deleted, also after its value was read."""

    def __repr__(self) -> str:
        return f"<message of {self.queue!r}, attempt {self.attempt}: {self._value!r}>"

    @property
    def value(self) -> T:
        """The item that was put into the queue."""
        holder = self._lease.holder
        if holder is not None and holder() is self and not self.ends_with_object:
            self._lease.holder = None  # the caller may keep the value alone
        return self._value

    @value.setter
    def value(self, value: T) -> None:
        self._value = value

    def acknowledge(self) -> None:
        """Mark the message as processed, and delete it. Raises LeaseLost if the lease had ended before."""
        self._remove(False)

    def _remove(self, got: bool) -> None:
        """Delete the message. got: it was received with Queue.get, and task_done will report it as processed."""
        attempts = 0

        def end() -> bool:
            nonlocal attempts
            attempts += 1
            return (
                call_store(self.queue.store.queue_acknowledge, self.queue.name, self._lease.claim, got) or attempts > 1
            )

        try:
            done = retry_idempotent(end, monotonic() + self._lease.seconds)
            renewer_of(self.queue.store).forget(self._lease)
        except BaseException:
            renewer_of(self.queue.store).end(self._lease)  # so that others get it if it was not deleted
            raise
        if not done:
            raise LeaseLost(f"the message is not acknowledged: its lease had ended, and others may take it ({self!r})")

    def give_back(self, *, delay_seconds: float = 0, why: str = "") -> None:
        """Return the message to the queue, for delivery after delay_seconds. why: the error for its dead letter."""
        check_seconds(delay_seconds)
        keeper = renewer_of(self.queue.store)
        keeper.forget(self._lease)
        try:
            call_store(self.queue.store.queue_give_back, self.queue.name, self._lease.claim, delay_seconds, why)
        except BaseException:
            keeper.end(self._lease)
            raise

    def __enter__(self) -> Self:
        block = pending_exit(self)
        if block is not None:  # a variable may refer to the message after the block has ended
            renewer_of(self.queue.store).hold(self._lease, block)
        return self

    __exit__ = BlockExit()

    def _leave(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is None:
            self.acknowledge()
            return
        try:
            self.give_back(why=describe_error(error))
        except (NothingHappened, OutcomeUnknown):
            pass  # it is delivered again when its lease has ended


class Queue(StructureHandle[QueueCommands], Generic[T]):
    """A replicated queue with the interface of queue.Queue; `take` adds messages that survive the death of a worker.

        jobs = store.queue("jobs")
        jobs.put({"order": 5})

        with jobs.take() as job:  # blocks until there is a message
            carry_out(job.value)

    Delivery is at least once: if a worker dies, or its block raises, the message is delivered again. So make the work
    idempotent, or store the fencing token of the message with its results.

    maxsize: as in queue.Queue. attempts_max: a message that was taken this often without being acknowledged becomes a
    dead letter; 0: it is delivered again without limit. Each call applies the limits of its own Queue object, so give
    the same ones everywhere.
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
        self.lease_seconds = checked_seconds(lease_seconds, "lease_seconds")

    # The interface of queue.Queue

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

        priority: the lowest is delivered first. delay_seconds: not delivered before. After OutcomeUnknown, the message
        may or may not have been added; queues of store.with_options(exactly_once=True) repeat the call safely.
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
        """Add all messages or none, in one log entry."""
        deadline = _deadline(block, timeout)
        values = list(items)
        if 0 < self.maxsize < len(values):
            raise ValueError(f"{len(values)} messages at once never fit into a queue of {self.maxsize}")

        def put() -> bool | None:
            return call_store(self.store.queue_put, self.name, values, priority, delay_seconds, self.maxsize) or None

        def look() -> bool | None:
            return put() if self.qsize() + len(values) <= self.maxsize else None

        if not put() and (not block or not wait_for(look, ("room", self.name), deadline, self.store)):
            raise Full

    def get(self, block: bool = True, timeout: float | None = None) -> T:
        """Remove and return the next message; wait for one for at most `timeout` seconds. Raises queue.Empty.

        The message is lost if this process dies before it has processed it. Use `take` where that must not happen.
        """
        deadline = _deadline(block, timeout)
        while True:
            (message,) = self._take(deadline)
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
        """Return the number of messages that are ready or delayed."""
        ready, delayed, _, _ = call_store(self.store.queue_sizes, self.name)
        return ready + delayed

    def empty(self) -> bool:
        return not self.qsize()

    def full(self) -> bool:
        return 0 < self.maxsize <= self.qsize()

    def task_done(self) -> None:
        """Report a message received with `get` as processed, for `join`. Raises ValueError if there is none.

        If a worker dies before this call, `join` blocks until an hour after the last `get`. `take` has no such gap.
        """
        if not call_store(self.store.queue_task_done, self.name):
            raise ValueError("task_done() called too many times")

    def join(self) -> None:
        """Block until all messages are processed: acknowledged, or received with `get` and reported by task_done."""
        wait_for(
            lambda: not call_store(self.store.queue_unfinished, self.name) or None,
            ("queue done", self.name),
            None,
            self.store,
        )

    # Delivery at least once

    def take(self, block: bool = True, timeout: float | None = None) -> Message[T]:
        """Take the next message under a lease, which a thread of this process renews until the message is processed.

        Waits for at most `timeout` seconds. Raises queue.Empty.
        """
        return self._take(_deadline(block, timeout))[0]

    def take_many(self, count: int, block: bool = True, timeout: float | None = None) -> list[Message[T]]:
        """Take up to `count` messages in one log entry, each under its own lease.

        Waits for the first one for at most `timeout` seconds. Raises queue.Empty.
        """
        if type(count) is not int or count < 1:
            raise ValueError(f"count must be a whole number from 1 on, not {count!r}")
        return self._take(_deadline(block, timeout), count)

    def acknowledge_many(self, messages: Iterable[Message[T]]) -> list[Message[T]]:
        """Acknowledge messages of this queue in one log entry. Returns those whose leases had ended before.

        If the cluster can't be reached, this raises, and the messages are delivered again when their leases have ended.
        """
        given = list(messages)
        leases = [one._lease for one in given]
        attempts = 0

        def end() -> list[bool]:
            nonlocal attempts
            attempts += 1
            done = call_store(self.store.queue_acknowledge.many, [(self.name, lease.claim) for lease in leases])
            return done if attempts == 1 else [True] * len(given)

        try:
            done = retry_idempotent(end, monotonic() + min((lease.seconds for lease in leases), default=0.0))
            for lease in leases:
                renewer_of(self.store).forget(lease)
        except BaseException:
            for lease in leases:
                renewer_of(self.store).end(lease)
            raise
        return [one for one, was_ours in zip(given, done, strict=True) if not was_ours]

    def clear(self) -> int:
        """Remove all messages that are ready or delayed; return their number."""
        return call_store(self.store.queue_clear, self.name)

    def _take(self, deadline: float | None, count: int = 1) -> list[Message[T]]:
        leases = [Lease(self.kind, self.name, self.lease_seconds, True, self) for _ in range(count)]
        keeper = renewer_of(self.store)
        calls = [(self.name, lease.claim, lease.seconds, self.attempts_max) for lease in leases]

        def take() -> list[Message[T]]:
            asked_at = monotonic()
            answers = (
                [call_store(self.store.queue_take, *calls[0])]
                if count == 1
                else call_store(self.store.queue_take.many, calls)
            )
            taken = []
            for lease, answer in zip(leases, answers, strict=True):
                if answer:
                    standing, value, attempt = answer
                    lease.renewed(asked_at, standing)
                    taken.append(Message(self, lease, value, attempt))
            return taken

        leader = self.store.with_options(consistency="lease")

        def look() -> list[Message[T]] | None:
            try:
                return (take() or None) if call_store(leader.queue_sizes, self.name)[0] else None
            except OutcomeUnknown:
                return None  # the next attempt has the same claims, and gets the messages that this one may have taken

        try:
            found = retry_idempotent(take, answer_deadline(self.store, deadline))
            if not found and deadline != NO_WAIT:
                found = wait_for(look, ("queue", self.name), deadline, self.store) or []
            for message in found:
                keeper.add(message._lease, message)
            if found:
                return found
        except BaseException as error:
            keeper.end_failed(leases, error)  # they may have been taken: release them before their leases end
            raise
        raise Empty

    def sizes(self) -> Sizes:
        """Return the numbers of ready, delayed, taken and dead messages."""
        return Sizes(*call_store(self.store.queue_sizes, self.name))

    def dead_letters(self) -> Iterator[DeadLetter[T]]:
        """Iterate over the messages that were taken too often."""
        read = read_pages(lambda *place: call_store(self.store.queue_dead, self.name, *place), lambda one: one[0])
        return (DeadLetter(*one) for one in read)

    def retry_dead(self, *numbers: int) -> int:
        """Return dead letters to the queue, the given ones or all; return how many."""
        return call_store(self.store.queue_revive, self.name, [*map(index, numbers)] or None)

    def bury_dead(self, *numbers: int) -> int:
        """Delete dead letters, the given ones or all; return how many."""
        return call_store(self.store.queue_bury, self.name, [*map(index, numbers)] or None)


def describe_error(error: BaseException) -> str:
    """Return the repr of an error, at most 1,000 characters; only its type if its repr raises."""
    try:
        return repr(error)[:1000].encode(errors="backslashreplace").decode()
    except BaseException:  # from the user's __repr__; the original error matters more
        return f"<{type(error).__name__}, which can't be shown>"


def _deadline(block: bool, timeout: float | None) -> float | None:
    if not block:
        return NO_WAIT
    if timeout is not None and timeout < 0:
        raise ValueError("'timeout' must be a non-negative number")
    return deadline_after(timeout)
