"""Queue: queue.Queue for all processes that use a cluster, with at-least-once delivery of messages."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from operator import index
from queue import Empty, Full
from types import TracebackType
from typing import Any, Generic, NamedTuple, Self, TypeVar

from geraft.errors import LeaseLost, NothingHappened, OutcomeUnknown
from geraft.structures.base.handle import StructureHandle, call_store, checked_seconds
from geraft.structures.base.pages import read_pages
from geraft.structures.base.state import check_seconds
from geraft.structures.collections.transactions import TRANSACTION_SECONDS, Transaction, transact
from geraft.structures.coordination.block_exit import BlockExit, pending_exit
from geraft.structures.coordination.claims import answer_deadline, deadline_after, retry_idempotent
from geraft.structures.coordination.lease_renewer import Lease, LeasedItem, renewer_of
from geraft.structures.queueing.queue_exchange import Claim, ExchangeCommands
from geraft.structures.queueing.queue_state import Sizes
from geraft.structures.queueing.settling import Carrier, acknowledge_all, release_all, return_all, through_outage
from geraft.structures.queueing.takes import Take
from geraft.threads.native import monotonic
from geraft.threads.signal_handlers import ends_process
from geraft.watches.notifications import wait_for

T = TypeVar("T")

NO_WAIT = 0.0
"""The deadline of a call that does not block."""
LEASE_SECONDS = 30.0
"""How long after the death of a worker its message is delivered to another one."""


class DeadLetter(NamedTuple, Generic[T]):
    """A message that the queue no longer delivers, because attempts_max deliveries have failed.

    number: the message's id, for retry_dead() and bury_dead().
    why: the error text from the last worker that took the message.
    """

    number: int
    value: T
    attempts: int
    why: str


class Message(LeasedItem, Generic[T]):
    """A message that this caller has taken. The message is reserved for the caller, and this process keeps renewing the
    reservation (the claim lease) while it lives.

    Used as a context manager, the message is acknowledged at the end of the block, or returned to the queue if the
    block raises.

    If this object is garbage-collected before your code has read `value`, the message returns to the queue. That can
    happen when an exception from a signal handler interrupts your code.
    """

    def __init__(self, queue: Queue[T], lease: Lease, value: T, attempt: int) -> None:
        super().__init__(lease)
        self._value = value
        self._carrier: Carrier | None = None
        self.attempt = attempt
        """The number of this delivery attempt, starting at 1. Deliveries that ended with release() are not counted."""
        self.queue = queue
        self._ends_with_object = False
        self.is_settled = False
        """Whether the message was acknowledged, or returned to the queue with give_back() or release()."""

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

    @property
    def ends_with_object(self) -> bool:
        """Whether the message returns to the queue when this object is garbage-collected, even if its value was already
        read.

        If ends_with_object is True, the message stays reserved for this process during a cluster outage of any length,
        just like a message in a `with` block. In a cluster with a single voter, however, the process loses the message
        if the outage is longer than the queue's lease_seconds.
        """
        return self._ends_with_object

    @ends_with_object.setter
    def ends_with_object(self, ends: bool) -> None:
        self._ends_with_object = self._lease.outlasts_outages = ends

    def acknowledge(self, change: Callable[[Transaction], object] | None = None) -> None:
        """Mark the message as processed, and delete it. Raises LeaseLost if the message was no longer reserved for this
        caller.

        change: a transaction function, like the one for store.transact(). Its changes are applied in the same log entry
        as the acknowledgement, and only if this caller still holds the message. If the function raises, or its changes
        are rejected, the caller still holds the message. In a Worker, the same log entry also reserves the worker's
        next message, so make acknowledge() the last step of your code.

        If the cluster does not answer within the queue's lease_seconds, this method raises OutcomeUnknown. Once the
        cluster is reachable again, this process acknowledges the message in the background. If you passed `change`, it
        returns the message to the queue instead. A Worker does not raise, but waits for the cluster.

        This method retries if it gets no answer from the cluster. If the caller's reservation of the message expires
        before the retry, the method returns normally, but the message is delivered again.
        """
        take = self._carrier.next_take() if self._carrier is not None and change is not None else None
        self._acknowledge(change, take)

    def _acknowledge(self, change: Callable[[Transaction], object] | None, take: Take | None) -> None:
        late: list[Message[T]] = []

        def commit(transaction: Transaction | None) -> bool:
            found = acknowledge_all([self], take, transaction)
            late.extend(found or ())
            return found is not None

        if change is None:
            commit(None)
        else:
            through_outage(  # the reads of the function may fail too
                lambda: transact(self.queue.store, change, TRANSACTION_SECONDS, commit),
                lambda: not self.is_settled and self._carrier is not None and self._carrier.waits_for_cluster(),
            )
        if late:
            raise self._lost()

    def _receive(self) -> None:
        """Delete the message for Queue.get; task_done will report it as processed. Raises LeaseLost."""
        attempts = 0

        def end() -> bool:
            nonlocal attempts
            attempts += 1
            return call_store(self.queue.store.queue_acknowledge, *self._claim, True) or attempts > 1

        try:
            done = retry_idempotent(end, monotonic() + self._lease.seconds)
            renewer_of(self.queue.store).forget(self._lease)
        except BaseException:
            renewer_of(self.queue.store).end(self._lease)  # so that others get it if it was not deleted
            raise
        if not done:
            raise self._lost()

    def _lost(self) -> LeaseLost:
        return LeaseLost(f"the message is not acknowledged: its lease had ended, and others may take it ({self!r})")

    @property
    def _claim(self) -> Claim:
        return self.queue.name, self._lease.claim

    def give_back(self, *, delay_seconds: float = 0, why: str = "") -> None:
        """Return the message to the queue after a failed attempt. It is delivered again after delay_seconds.

        why: the error text that is stored with the message if this was its last allowed attempt.
        """
        check_seconds(delay_seconds)
        self._lease.ending = "queue_give_back", delay_seconds, why if type(why) is str else ""
        return_all([self], lambda store: call_store(store.queue_give_back, *self._claim, delay_seconds, why))

    def release(self, *, delay_seconds: float = 0) -> None:
        """Return the unprocessed message to the queue, for delivery after delay_seconds. The current delivery does not
        count towards attempts_max.

        If the cluster can't be reached, this method raises an error. The process then releases the message in the
        background once the cluster is reachable again.
        """
        release_all([self], delay_seconds)

    def __enter__(self) -> Self:
        self._lease.outlasts_outages = True
        block = pending_exit(self)
        if block is not None:  # a variable may refer to the message after the block has ended
            renewer_of(self.queue.store).hold(self._lease, block)
        return self

    __exit__ = BlockExit()

    def _leave(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self.is_settled:
            return
        if error is None:
            self.acknowledge()
            return
        try:
            self.give_back(why=describe_error(error))
        except NothingHappened, OutcomeUnknown:
            pass  # it is given back when the cluster is back


class Queue(StructureHandle[ExchangeCommands], Generic[T]):
    """A replicated queue with the interface of queue.Queue. It also has the method take(), which gets a message in such
    a way that it is not lost if the worker dies.

        jobs = store.queue("jobs")
        jobs.put({"order": 5})

        with jobs.take() as job:  # blocks until there is a message
            carry_out(job.value)

    Delivery is at least once: if a worker dies, or its `with` block raises, the message is delivered again. So make the
    work safe to repeat, or store the message's `token` with the results. The token increases with each delivery, so you
    can tell which results are the newest.

    maxsize: the maximum number of messages, as in queue.Queue.
    attempts_max: the number of unacknowledged deliveries after which a message is set aside as a dead letter; 0 for no
    limit.

    Each Queue object applies the `maxsize` and attempts_max that it was created with, so pass the same values in all
    processes.

    `put` assigns its message to the idle worker that has waited longest. If that worker was killed in the last 10 s,
    the message is delivered again 10 s later, and the lost delivery counts as an attempt. With attempts_max=1, that
    would use up the only attempt, so `put` does not assign the messages of such a queue.

    While the cluster has no majority, a message that is being processed in a `with` block or a Worker stays reserved.
    However, message.check() raises LeaseLost until the process can renew the reservation.
    """

    kind = "queue"

    def __init__(
        self,
        store: ExchangeCommands,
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
        """Add a message. If the queue is full, wait for at most `timeout` seconds, and then raise queue.Full.

        priority: messages with the lowest priority value are delivered first.
        delay_seconds: the time that must pass before the message is delivered.

        If the call raises OutcomeUnknown, the message may or may not have been added. A queue from
        store.with_options(exactly_once=True) retries the call safely.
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
        """Remove and return the next message. Raises queue.Empty if no message is ready within `timeout` seconds.

        The message is lost if this process dies before it has processed it. Use `take` where that must not happen.
        """
        deadline = _deadline(block, timeout)
        while True:
            (message,) = self._take(deadline)
            try:
                message._receive()
            except LeaseLost:
                continue
            return message.value

    def put_nowait(self, item: T) -> None:
        """Add a message without waiting for room. Raises queue.Full if the queue is full."""
        self.put(item, block=False)

    def get_nowait(self) -> T:
        """Remove and return the next message without waiting for one. Raises queue.Empty if no message is ready."""
        return self.get(block=False)

    def qsize(self) -> int:
        """Return the number of messages that wait for delivery, including delayed messages."""
        ready, delayed, _, _ = call_store(self.store.queue_sizes, self.name)
        return ready + delayed

    def empty(self) -> bool:
        """Return whether the queue has no waiting messages. A delayed message counts as waiting."""
        return not self.qsize()

    def full(self) -> bool:
        """Return whether the queue has reached `maxsize`."""
        return 0 < self.maxsize <= self.qsize()

    def task_done(self) -> None:
        """Report that a message from get() is processed, so that join() can return.

        Raises ValueError if no message from get() is still waiting for its task_done() call.

        If a worker dies between get() and task_done(), its message is never reported as processed. join() then blocks
        until an hour has passed since the last get(). Messages from take() do not have this problem.
        """
        if not call_store(self.store.queue_task_done, self.name):
            raise ValueError("task_done() called too many times")

    def join(self) -> None:
        """Block until all messages are processed. A message from take() must be acknowledged, and a message from get()
        must be reported with task_done().
        """
        wait_for(
            lambda: not call_store(self.store.queue_unfinished, self.name) or None,
            ("queue done", self.name),
            None,
            self.store,
        )

    # Delivery at least once

    def take(self, block: bool = True, timeout: float | None = None) -> Message[T]:
        """Reserve the next message for this caller, and return it. A background thread renews the reservation (the
        claim lease) until the message is processed.

        Waits for at most `timeout` seconds, and raises queue.Empty if no message is ready by then.
        """
        return self._take(_deadline(block, timeout))[0]

    def take_many(self, count: int, block: bool = True, timeout: float | None = None) -> list[Message[T]]:
        """Take up to `count` messages in one log entry. Each message is reserved separately, as with take().

        Returns fewer messages if their values together exceed 4 MiB. Waits for the first message for at most `timeout`
        seconds, and raises queue.Empty if no message is ready by then.
        """
        return self._take(_deadline(block, timeout), count)

    def acknowledge_many(self, messages: Iterable[Message[T]]) -> list[Message[T]]:
        """Acknowledge messages of this queue in one log entry. Returns the messages that could not be acknowledged,
        because they were no longer reserved for this caller.

        If the cluster does not answer within the queue's lease_seconds, this method raises OutcomeUnknown. The process
        then acknowledges the messages in the background once the cluster is reachable again.
        """
        given = list(messages)
        return (acknowledge_all(given) or []) if given else []

    def release_many(self, messages: Iterable[Message[T]], *, delay_seconds: float = 0) -> None:
        """Put unprocessed messages back into this queue in one log entry, like Message.release."""
        if given := list(messages):
            release_all(given, delay_seconds)

    def clear(self) -> int:
        """Remove all waiting messages, including delayed messages. Return how many were removed."""
        return call_store(self.store.queue_clear, self.name)

    def _take(self, deadline: float | None, count: int = 1) -> list[Message[T]]:
        take = Take([self], count)
        try:
            retry_idempotent(take.write, answer_deadline(self.store, deadline))
            if not take.found and deadline != NO_WAIT:
                wait_for(take.look, ("queue", self.name), deadline, self.store)
            if take.found:
                return messages_of(take)
            take.end()
        except BaseException as error:
            take.fail(error)
            raise
        raise Empty

    def sizes(self) -> Sizes:
        """Return how many messages are ready, delayed, taken by workers, and dead (out of delivery attempts)."""
        return Sizes(*call_store(self.store.queue_sizes, self.name))

    def dead_letters(self) -> Iterator[DeadLetter[T]]:
        """Iterate over the dead letters: the messages that have used up their attempts_max deliveries."""
        read = read_pages(lambda *place: call_store(self.store.queue_dead, self.name, *place), lambda one: one[0])
        return (DeadLetter(*one) for one in read)

    def retry_dead(self, *numbers: int) -> int:
        """Move dead letters (messages that have used up their attempts) back to the queue, and return how many were
        moved. Without arguments, all dead letters are moved.
        """
        return call_store(self.store.queue_revive, self.name, [*map(index, numbers)] or None)

    def bury_dead(self, *numbers: int) -> int:
        """Delete dead letters (messages that have used up their attempts), and return how many were deleted. Without
        arguments, all dead letters are deleted.
        """
        return call_store(self.store.queue_bury, self.name, [*map(index, numbers)] or None)


def messages_of(take: Take) -> list[Message[Any]]:
    """Return a Message object for each message that the request `take` has got.

    If such an object is deleted before its value is read, the message is released to its queue.
    """
    messages = [Message(*one) for one in take.found]
    for message in messages:
        message._lease.outlasts_outages = False
        renewer_of(message.queue.store).hold(message._lease, message)
    return messages


def describe_error(error: BaseException) -> str:
    """Return the repr of an error, at most 1,000 characters; only its type if its repr raises."""
    try:
        return repr(error)[:1000].encode(errors="backslashreplace").decode()
    except BaseException as other:  # from the user's __repr__; the original error matters more
        if ends_process(other):
            raise
        return f"<{type(error).__name__}, which can't be shown>"


def _deadline(block: bool, timeout: float | None) -> float | None:
    if not block:
        return NO_WAIT
    if timeout is not None and timeout < 0:
        raise ValueError("'timeout' must be a non-negative number")
    return deadline_after(timeout)
