"""Worker: processes the messages of queues. QueueGroup: takes messages from several queues as from one."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from queue import Empty
from typing import Any, Generic, TypeVar

from gevent import GreenletExit

from geraft.common.logs import Logger
from geraft.errors import LeaseLost, NothingHappened, OutcomeUnknown
from geraft.structures.assignments import AssignedTake
from geraft.structures.claims import deadline_after
from geraft.structures.handle import call_store
from geraft.structures.queue_state import ANY_QUEUE
from geraft.structures.queues import Message, Queue, describe_error
from geraft.threads.signal_handlers import passed_signal_handler
from geraft.watches.notifications import notify, wait_for

log = Logger(__name__)

T = TypeVar("T")

RETRY_SECONDS_MAX = 3600.0
"""The longest delay before a failed message is delivered again."""
LONG_WAIT_SECONDS = 30.0
"""Calls that wait at least so long for a single queue have messages assigned to them."""


class QueueGroup(Generic[T]):
    """Several queues from which messages are taken as from one; earlier queues take precedence.

    group = QueueGroup([store.queue("urgent"), store.queue("other")])
    for message in group.take_many(10): ...
    """

    def __init__(self, queues: Iterable[Queue[T]]) -> None:
        self.queues = list(queues)
        if not self.queues:
            raise ValueError("a group needs at least one queue")
        self.is_stopped = False

    def take_many(self, count: int, block: bool = True, timeout: float | None = None) -> list[Message[T]]:
        """Take up to `count` messages of one queue, like Queue.take_many; waits for at most `timeout` seconds.

        Keeps waiting while the cluster can't be reached. Raises queue.Empty, also after stop().
        """
        deadline = deadline_after(timeout) if block else 0
        if len(self.queues) == 1 and (deadline is None or (timeout or 0) >= LONG_WAIT_SECONDS):
            return self._wait_in_line(self.queues[0], count, deadline)
        asked = [(queue, queue.store.with_options(consistency="lease")) for queue in self.queues]

        def take(queues: Iterable[Queue[T]]) -> list[Message[T]] | None:
            for queue in queues:
                try:
                    return queue.take_many(count, block=False)
                except Empty:
                    continue
            return None

        def look() -> list[Message[T]] | None:
            if self.is_stopped:
                return []
            try:
                return take(queue for queue, store in asked if call_store(store.queue_sizes, queue.name)[0])
            except OutcomeUnknown:
                return None

        if deadline == 0:
            found = None if self.is_stopped else take(self.queues)
        else:
            found = wait_for(look, ANY_QUEUE, deadline, self.queues[0].store)
        if not found:
            raise Empty
        return found

    def _wait_in_line(self, queue: Queue[T], count: int, deadline: float | None) -> list[Message[T]]:
        """Wait for messages that the queue assigns to this worker. A wait costs two writes, but a message that arrives
        needs no further write before its work begins."""
        take = AssignedTake(queue, count)

        def look() -> list[Message[T]] | None:
            try:
                return [] if self.is_stopped else take.look()
            except OutcomeUnknown:
                return None

        try:
            found = wait_for(look, ANY_QUEUE, deadline, queue.store) or take.end()
        except BaseException as error:
            take.fail(error)
            raise
        if not found:
            raise Empty
        return found

    def stop(self) -> None:
        """End all waiting calls. Safe in any thread and in signal handlers."""
        self.is_stopped = True
        notify(ANY_QUEUE)


class Worker(Generic[T]):
    """Processes the messages of some queues until it is stopped.

        worker = Worker([store.queue("mails", attempts_max=3)], lambda message: send(message.value))
        worker.run()  # returns after SIGTERM or SIGINT, once the current message is processed

    carry_out: called with each message. When it returns, the message is acknowledged. When it raises anything,
    SystemExit included, the error is logged, and the worker continues; the message is delivered again after one second,
    then after two, four and so on, up to an hour.

    queues: earlier ones take precedence. threads: how many messages are processed at a time; with one, run() uses the
    calling thread.
    """

    def __init__(
        self, queues: Iterable[Queue[T]], carry_out: Callable[[Message[T]], object], *, threads: int = 1
    ) -> None:
        self._group = QueueGroup(queues)
        if type(threads) is not int or threads < 1:
            raise ValueError(f"threads must be a whole number from 1 on, not {threads!r}")
        self._carry_out = carry_out
        self._threads = threads
        self._insisted = False

    def run(self, *, until_empty: bool = False) -> None:
        """Process messages until stop() is called or SIGTERM or SIGINT arrives; with until_empty, until none is ready.

        Signals are handled only in the main thread. The second signal ends the process at once; other workers then
        process the current messages again.
        """
        with self._hearing_signals():
            if self._threads == 1:
                self._run(until_empty)
                return
            threads = [
                threading.Thread(target=self._run, args=[until_empty], name=f"geraft worker {number}", daemon=True)
                for number in range(self._threads)
            ]
            for one in threads:
                one.start()
            for one in threads:
                one.join()

    def stop(self) -> None:
        """Take no more messages: run() returns when the current ones are processed. Safe in any thread and in signal
        handlers.
        """
        self._group.stop()

    def run_next(self, timeout: float | None = None) -> Message[T] | None:
        """Process the next message, and return it; None if there is none within `timeout` seconds, or after stop()."""
        try:
            (message,) = self._group.take_many(1, timeout=timeout)
        except Empty:
            return None
        message.ends_with_object = True
        self._deal_with(message)
        return message

    @staticmethod
    def is_ended_by(error: BaseException) -> bool:
        """Return whether an exception from carry_out is meant to end the process, and is not an error of the called
        code.

        That holds for exceptions of signal handlers, for Ctrl-C and for the end of a greenlet. It never holds for what
        the code raises itself, SystemExit and KeyboardInterrupt included.
        """
        return ends_process(error)

    def _run(self, until_empty: bool) -> None:
        while not self._group.is_stopped:
            if self.run_next(0 if until_empty else None) is None and until_empty:
                return

    def _deal_with(self, message: Message[T]) -> None:
        try:
            self._carry_out(message)
        except BaseException as error:
            is_the_end = self._insisted or self.is_ended_by(error)
            if not is_the_end:
                log.exception("a message of %r was not carried out, attempt %d", message.queue, message.attempt)
            try:
                message.give_back(
                    delay_seconds=0 if is_the_end else retry_delay_seconds(message.attempt), why=describe_error(error)
                )
            except (NothingHappened, OutcomeUnknown):
                pass  # it is delivered again when its lease has ended
            if is_the_end:
                raise
            return
        try:
            message.acknowledge()
        except (LeaseLost, NothingHappened, OutcomeUnknown) as error:
            log.warning("a message was carried out, and may be carried out again: %s", error)

    @contextmanager
    def _hearing_signals(self) -> Iterator[None]:
        """Stop the worker on SIGTERM and SIGINT inside this context, if this is the main thread."""

        def end(*_: Any) -> None:
            if self._group.is_stopped:
                self._insisted = True
                raise SystemExit
            self.stop()

        ours = (signal.SIGTERM, signal.SIGINT) if threading.current_thread() is threading.main_thread() else ()
        before = {number: signal.signal(number, end) for number in ours}
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)


def retry_delay_seconds(attempt: int) -> float:
    """Return the delay before the next delivery of a message that failed at this attempt, from 1 on."""
    return float(min(2 ** min(attempt - 1, 20), RETRY_SECONDS_MAX))


def ends_process(error: BaseException) -> bool:
    """Return whether an exception from a user's function is meant to end the process, and is not an error of that
    function.

    That holds for exceptions of signal handlers, for Ctrl-C and for the end of a greenlet. It never holds for what the
    function raises itself, SystemExit and KeyboardInterrupt included.
    """
    if isinstance(error, Exception):
        return False
    if isinstance(error, GreenletExit):
        return True
    if isinstance(error, KeyboardInterrupt) and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        return threading.current_thread() is threading.main_thread()
    return passed_signal_handler(error)
