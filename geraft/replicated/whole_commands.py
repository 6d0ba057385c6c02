"""WholeCommands: keeps the reads of a user's SimpleRaftApp away from half a command (docs/internals/hazards.md, rule
55)."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from geraft.app import MakeSnapshot
from geraft.common.platform import monotonic
from geraft.common.read_deadline import TimedLock
from geraft.common.time_limits import time_limits
from geraft.errors import ReadTimeout, Refused

_NO_SNAPSHOT = MakeSnapshot.NONE


class StateTorn(ReadTimeout):
    """A failed command may have changed a part of the state, which is not rebuilt yet."""


class WholeCommands:
    """Runs the methods of one app. Any thread may use it.

    takes_turns: whether a read and a change exclude each other. A read that hangs would then stop all writes.
    is_torn: whether the last change has failed, and may have left a part of its work.
    """

    def __init__(self, takes_turns: bool) -> None:
        lock = threading.RLock()  # gevent's, if the process is patched
        self._takes_turns = takes_turns
        self._lock: AbstractContextManager[Any] = lock if takes_turns else nullcontext()
        self.is_locked = lock.locked
        self.is_torn = False

    def __reduce__(self) -> tuple[Any, ...]:
        """The process role "spawn" sends an unused app to the node process."""
        return WholeCommands, (self._takes_turns,)

    def change(self, method: Callable[[Any, int], Any], argument: object, index: int) -> Any:
        """Call a method of the app that changes the state, and return its result with a snapshot request. This runs for
        every write, so it must stay short."""
        with self._lock:
            try:
                result = method(argument, index)
            except BaseException as error:
                self.is_torn = not isinstance(error, Refused)
                raise
            self.is_torn = False
            return result if isinstance(result, tuple) else (result, _NO_SNAPSHOT)

    def read(self, process_read: Callable[[bytes], bytes], request: bytes) -> bytes:
        """Call the app's process_read. Raises StateTorn and ReadTimeout."""
        lock = self._lock
        if self.is_locked():  # a client leaves this member earlier if a command hangs (client/stuck_members.py)
            lock = TimedLock(lock, monotonic() + time_limits.call_seconds)
        with lock:
            self.check()
            return process_read(request)

    def check(self) -> None:
        """Raise StateTorn unless the state is whole."""
        if self.is_torn:
            raise StateTorn("a command has failed on this node, which has not rebuilt its state yet: ask another node")
