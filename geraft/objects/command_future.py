"""Later: the answer of a command whose caller does not wait for it."""

from __future__ import annotations

from typing import Any, Generic, TypeVar

from geraft.errors import OutcomeUnknown
from geraft.threads.native import native_lock
from geraft.threads.waiters import Waiter, finish

R_co = TypeVar("R_co", covariant=True)


class Later(Generic[R_co]):
    """The answer of a command that is on its way."""

    def __init__(self) -> None:
        self._lock = native_lock()
        self._waiting: list[Waiter] = []
        self._done = False
        self._value: Any = None
        self._error: BaseException | None = None

    @property
    def done(self) -> bool:
        """Whether get() gives or raises at once."""
        return self._done

    def get(self, timeout_seconds: float | None = None) -> R_co:
        """Block until the command is applied, and give its answer, or raise what calling it would have raised.

        It ends in any case once the time of the call is up. timeout_seconds: look no longer than this; then it raises
        OutcomeUnknown, and may be asked again. Any thread, any number of times.
        """
        if not self.wait(timeout_seconds):
            raise OutcomeUnknown(f"no answer yet after {timeout_seconds} s: ask again")
        if self._error is not None:
            raise self._error.with_traceback(None)  # whoever asks adds his own frames
        value: R_co = self._value
        return value

    def wait(self, timeout_seconds: float | None = None) -> bool:
        """Block until it is done, at most so long; whether it is."""
        with self._lock:
            if self._done:
                return True
            waiter = Waiter()
            self._waiting.append(waiter)
        return waiter.wait(timeout_seconds)

    def end(self, value: Any, error: BaseException | None = None) -> None:
        """Any thread, once."""
        with self._lock:
            self._value, self._error, self._done = value, error, True
            waiting, self._waiting = self._waiting, []
        finish(waiting, [None] * len(waiting))
