"""CommandFuture: the pending result of a command that was sent in the background."""

from __future__ import annotations

import os
from typing import Any, Generic, TypeVar
from weakref import ref

from geraft.calls.request_writes import RecordedWrite
from geraft.common.logs import Logger
from geraft.errors import OutcomeUnknown
from geraft.threads.native import native_lock
from geraft.threads.process_exit import ExitStep, exit_steps
from geraft.threads.waiters import Waiter, finish

log = Logger(__name__)

R_co = TypeVar("R_co", covariant=True)


class CommandFuture(Generic[R_co]):
    """The pending result of a command. Returned by `later`.

    If the call fails and get() never raises its error, the error is logged. That happens when the future is
    garbage-collected, or at the exit of the process.

    name: the name of the command, which appears in the log message about an error that get() never raised.
    """

    _recorded: RecordedWrite | None = None
    """The record of the command in the web request that has sent it."""

    def __init__(self, name: str = "command") -> None:
        self._name = name
        self._lock = native_lock()
        self._waiting: list[Waiter] = []
        self._done = False
        self._value: Any = None
        self._error: BaseException | None = None

    @property
    def done(self) -> bool:
        """Whether get() returns or raises at once."""
        return self._done

    def get(self, timeout_seconds: float | None = None) -> R_co:
        """Block until the command is applied, and return its result, or raise the error of the call.

        get() never waits beyond the command's own timeout, which is counted from the moment when the command is sent.
        Any thread may call get(), any number of times.

        timeout_seconds: a shorter limit for this wait. When it passes, get() raises OutcomeUnknown, and may be called
        again.
        """
        if not self.wait(timeout_seconds):
            raise OutcomeUnknown(f"no answer after {timeout_seconds} s: call get() again")
        if self._error is not None:
            _unread.pop(ref(self), None)
            raise self._error.with_traceback(None)  # each caller adds its own frames
        value: R_co = self._value
        return value

    def wait(self, timeout_seconds: float | None = None) -> bool:
        """Block until the command is done, for at most timeout_seconds; return whether it is done."""
        with self._lock:
            if self._done:
                return True
            waiter = Waiter()
            self._waiting.append(waiter)
        return waiter.wait(timeout_seconds)

    def end(self, value: Any, error: BaseException | None = None) -> None:
        """Set the result or the error. Call it once, from any thread."""
        if self._recorded is not None:
            self._recorded.end([value if error is None else error])
        if error is not None:
            _unread[ref(self, _log_unread)] = self._name, f"{type(error).__name__}: {error}"
        with self._lock:
            self._value, self._error, self._done = value, error, True
            waiting, self._waiting = self._waiting, []
        finish(waiting, [None] * len(waiting))


_unread: dict[ref[CommandFuture[Any]], tuple[str, str]] = {}
"""The name and the error of each failed call whose future has not been read. The error is kept as text, because its
traceback would keep the future alive."""


def _log_unread(future: ref[CommandFuture[Any]]) -> None:
    if failure := _unread.pop(future, None):
        log.error("%s.later() has failed, and its future was never read: %s", *failure)


def _log_all_unread() -> None:
    for future in _unread.copy():
        _log_unread(future)


os.register_at_fork(after_in_child=_unread.clear)
exit_steps[ExitStep.LOG_UNREAD_FAILURES] = _log_all_unread
