"""CommandFuture: the pending result of a command that was sent in the background."""

from __future__ import annotations

from typing import Any, Generic, TypeVar

from geraft.errors import OutcomeUnknown
from geraft.threads.native import native_lock
from geraft.threads.waiters import Waiter, finish

R_co = TypeVar("R_co", covariant=True)


class CommandFuture(Generic[R_co]):
    """The pending result of a command. Returned by `later`."""

    def __init__(self) -> None:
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

        The wait ends at the latest when the call's own time limit has passed. Any thread may call get(), any number of
        times.

        timeout_seconds: a shorter limit for this wait. When it passes, get() raises OutcomeUnknown, and may be called
        again.
        """
        if not self.wait(timeout_seconds):
            raise OutcomeUnknown(f"no answer after {timeout_seconds} s: call get() again")
        if self._error is not None:
            raise self._error.with_traceback(None)  # each caller adds its own frames
        value: R_co = self._value
        return value

    def wait(self, timeout_seconds: float | None = None) -> bool:
        """Block until the command is done, for at most timeout_seconds; return whether it is."""
        with self._lock:
            if self._done:
                return True
            waiter = Waiter()
            self._waiting.append(waiter)
        return waiter.wait(timeout_seconds)

    def end(self, value: Any, error: BaseException | None = None) -> None:
        """Set the result or the error. Call it once, from any thread."""
        with self._lock:
            self._value, self._error, self._done = value, error, True
            waiting, self._waiting = self._waiting, []
        finish(waiting, [None] * len(waiting))
