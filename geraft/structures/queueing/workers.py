"""Worker: processes the messages of queues."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from math import inf
from queue import Empty
from typing import Any, Generic, TypeVar

from geraft.common.lazy import save_c_handler
from geraft.common.logs import Logger
from geraft.errors import AnswerLost, LeaseLost, NothingHappened, OutcomeUnknown
from geraft.structures.queueing.postponing import Postponer
from geraft.structures.queueing.queue_groups import QueueGroup
from geraft.structures.queueing.queues import Message, Queue, describe_error
from geraft.structures.queueing.takes import Take
from geraft.threads.forked_greenlets import daemon_thread
from geraft.threads.native import monotonic
from geraft.threads.signal_handlers import ends_process, forward_exit

__all__ = ["QueueGroup", "Worker", "ends_process", "retry_delay_seconds"]

log = Logger(__name__)

T = TypeVar("T")

RETRY_SECONDS_MAX = 3600.0
"""The longest delay before a failed message is delivered again."""
FAREWELL_SECONDS = 300.0
"""How long a stopped worker waits for the cluster in order to acknowledge its processed messages."""


class Worker(Generic[T]):
    """Processes the messages of some queues until it is stopped.

        worker = Worker([store.queue("mails", attempts_max=3)], lambda message: send(message.value))
        worker.run()  # returns after SIGTERM or SIGINT, once the current message is processed

    carry_out: the function that is called with each message. When the function returns, the worker acknowledges the
    message, unless the function has already acknowledged it or returned it to the queue. The worker acknowledges one
    message and takes the next in a single write. If the function raises anything, SystemExit included, the worker logs
    the error and continues. The message is then delivered again after one second, then after two, four and so on, up to
    an hour.

    queues: the queues to read. Queues that come first in the list are served first, unless take_turns is set.
    threads: the number of messages that are processed at a time. With threads=1, run() uses the calling thread.

    While the cluster can't be reached, the worker keeps its messages and waits. After stop(), it waits for about five
    minutes at most.
    """

    def __init__(
        self,
        queues: Iterable[Queue[T]],
        carry_out: Callable[[Message[T]], object],
        *,
        threads: int = 1,
        take_turns: bool = False,
    ) -> None:
        self._group = QueueGroup(queues, take_turns=take_turns)
        if type(threads) is not int or threads < 1:
            raise ValueError(f"threads must be a whole number of at least 1, not {threads!r}")
        self._carry_out = carry_out
        self._threads = threads
        self._got_second_signal = False
        self._gives_up_at = inf
        self._postponer = Postponer()

    @property
    def is_stopped(self) -> bool:
        """Whether stop() was called, or SIGTERM or SIGINT has arrived."""
        return self._group.is_stopped

    def waits_for_cluster(self) -> bool:
        """Return whether the worker would keep waiting for an unreachable cluster in order to report a processed
        message. It stops waiting five minutes (FAREWELL_SECONDS) after stop().
        """
        return monotonic() < self._gives_up_at

    def run(self, *, until_empty: bool = False) -> None:
        """Process messages until stop() is called or SIGTERM or SIGINT arrives.

        until_empty: whether to return as soon as no message is ready.

        Signals are handled only in the main thread. A second SIGTERM or SIGINT ends the process at once; other workers
        then process the current messages again. If an error ends one thread, the other threads are stopped, and this
        method raises the error.
        """
        with self._stop_on_signals():
            if self._threads == 1:
                self._run(until_empty)
                return
            errors: list[BaseException] = []

            def run() -> None:
                try:
                    self._run(until_empty)
                except BaseException as error:
                    self.stop()
                    if not forward_exit(error):
                        errors.append(error)

            threads = [daemon_thread(run, name=f"geraft worker {number}") for number in range(self._threads)]
            for one in threads:
                one.start()
            for one in threads:
                one.join()
            if errors:
                raise errors[0]

    def stop(self) -> None:
        """Take no more messages: run() returns when the current ones are processed. Safe in any thread and in signal
        handlers.
        """
        self._gives_up_at = min(self._gives_up_at, monotonic() + FAREWELL_SECONDS)
        self._group.stop()

    def run_next(self, timeout: float | None = None) -> Message[T] | None:
        """Process the next message, and return it. Returns None if no message arrives within `timeout` seconds, or
        after stop().
        """
        try:
            (message,) = self._group.take_many(1, timeout=timeout)
        except Empty:
            return None
        self._process(message, _Carrier(self, None))
        return message

    @staticmethod
    def is_ended_by(error: BaseException) -> bool:
        """Return whether an exception from carry_out is a request to end the process, rather than a failure of that
        function.

        The result is True for Ctrl-C, for GreenletExit, and for an exception such as SystemExit that comes from a
        signal handler. It is False for other exceptions that carry_out raises itself, SystemExit included. In the main
        thread, every KeyboardInterrupt counts as Ctrl-C while Python's default SIGINT handler is installed.
        """
        return ends_process(error)

    def _run(self, until_empty: bool) -> None:
        deadline = 0 if until_empty else None
        if type(self).run_next is not Worker.run_next:  # the code of a subclass must not delay a message that is taken
            while not self.is_stopped and (self.run_next(deadline) is not None or not until_empty):
                pass
            return
        take = self._new_take(deadline)
        try:
            while True:
                try:
                    messages = self._group._complete(take, deadline)
                except AnswerLost as error:
                    if self._postponer.is_log_due(str(error)):
                        log.error("a message waits for a worker that can decode it: %s", error)
                    messages = []
                take = self._new_take(deadline)
                if messages:
                    self._process(messages.pop(), _Carrier(self, take))
        except Empty:
            return
        except BaseException as error:
            take.fail(error)
            raise

    def _new_take(self, deadline: float | None) -> Take:
        take = self._group._new_take(1, deadline)
        take.postponer = self._postponer
        return take

    def _process(self, message: Message[T], carrier: _Carrier) -> None:
        message.ends_with_object, message._carrier = True, carrier
        try:
            self._carry_out(message)
        except BaseException as error:
            is_the_end = self._got_second_signal or self.is_ended_by(error)
            if not is_the_end:
                log.exception("a message of %r was not carried out, attempt %d", message.queue, message.attempt)
            try:
                if not message.is_settled:
                    delay_seconds = 0 if is_the_end else retry_delay_seconds(message.attempt)
                    message.give_back(delay_seconds=delay_seconds, why=describe_error(error))
            except NothingHappened, OutcomeUnknown:
                pass  # it is given back when the cluster is back
            if is_the_end:
                raise
            return
        try:
            if not message.is_settled:
                message._acknowledge(None, carrier.next_take())
        except (LeaseLost, NothingHappened, OutcomeUnknown) as error:
            log.warning("a message was carried out, and may be carried out again: %s", error)

    @contextmanager
    def _stop_on_signals(self) -> Iterator[None]:
        """Stop the worker on SIGTERM and SIGINT inside this context, if this is the main thread."""

        def end(*_: Any) -> None:
            if self._group.is_stopped:
                self._got_second_signal = True
                raise SystemExit
            self.stop()

        ours = (signal.SIGTERM, signal.SIGINT) if threading.current_thread() is threading.main_thread() else ()
        restore_c_handler = {number: save_c_handler(number) for number in ours}
        before = {number: signal.signal(number, end) for number in ours}
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, signal.SIG_DFL if handler is None else handler)  # None stands for a C handler
                restore_c_handler[number]()


class _Carrier:
    """The link from a message to the worker that processes it. Implements Carrier.

    take: the request for the worker's next message; None if the worker processes only this one.
    """

    def __init__(self, worker: Worker[Any], take: Take | None) -> None:
        self._worker = worker
        self._take = take

    def next_take(self) -> Take | None:
        return None if self._worker.is_stopped else self._take

    def waits_for_cluster(self) -> bool:
        return self._worker.waits_for_cluster()


def retry_delay_seconds(attempt: int) -> float:
    """Return the delay before a failed message is delivered again. attempt: the number of the failed attempt, starting
    at 1.
    """
    return float(min(2 ** min(attempt - 1, 20), RETRY_SECONDS_MAX))
