"""WholeCommands: keeps the reads of a user's SimpleRaftApp away from half a command (docs/internals/hazards.md, rule
55)."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from geraft.common.platform import monotonic
from geraft.common.read_deadline import TimedLock, start_deadline
from geraft.common.time_limits import time_limits
from geraft.errors import ReadTimeout, Refused


class StateTorn(ReadTimeout):
    """A failed command may have changed a part of the state, which is not rebuilt yet."""


class WholeCommands:
    """Runs the methods of one app. Any thread may use it.

    takes_turns: whether a read and a change exclude each other. A read that hangs would then stop all writes.
    is_torn: whether the last change has failed, and may have left a part of its work.
    """

    def __init__(self, *, takes_turns: bool) -> None:
        lock = threading.RLock()  # gevent's, if the process is patched
        self._lock: AbstractContextManager[Any] = lock if takes_turns else nullcontext()
        self.is_locked = lock.locked
        self.is_torn = False

    def changing[*Arguments, Result](self, change: Callable[[*Arguments], Result]) -> Callable[[*Arguments], Result]:
        """Return a function that calls this method of the app, which changes the state."""

        def guarded(*arguments: *Arguments) -> Result:
            with self._lock:
                try:
                    result = change(*arguments)
                except BaseException as error:
                    self.is_torn = not isinstance(error, Refused)
                    raise
                self.is_torn = False
                return result

        return guarded

    def reading(self, read: Callable[[bytes], bytes]) -> Callable[[bytes], bytes]:
        """Return a function that calls the app's process_read. It raises StateTorn and ReadTimeout."""

        def guarded(request: bytes) -> bytes:
            lock = self._lock
            if self.is_locked():
                lock = TimedLock(lock, start_deadline.get() or monotonic() + time_limits.call_seconds)
            with lock:
                self.check()
                return read(request)

        return guarded

    def check(self) -> None:
        """Raise StateTorn unless the state is whole."""
        if self.is_torn:
            raise StateTorn("a command has failed on this node, which has not rebuilt its state yet: ask another node")
