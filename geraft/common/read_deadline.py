"""A context variable with the deadline of the read that a node is serving. It limits how long the read waits for a lock
before its query starts, so that a caller in another process can try another member.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any

from geraft.common.platform import monotonic
from geraft.errors import ReadTimeout

start_deadline: ContextVar[float | None] = ContextVar("start_deadline", default=None)
"""The time, on the clock `monotonic`, until which process_read may wait for a lock; None for no limit.

The caller takes a read without an answer for a running query, and asks another member only after a ReadTimeout.
"""


class TimedLock(AbstractContextManager[None]):
    """A lock for a read. Entering it raises ReadTimeout if the lock is still held at the deadline."""

    def __init__(self, lock: Any, deadline: float) -> None:
        self._lock = lock
        self._deadline = deadline

    def __enter__(self) -> None:
        if not self._lock.acquire(timeout=max(self._deadline - monotonic(), 0.0)):
            raise ReadTimeout("the query could not start in time, because another query or a command is still running")

    def __exit__(self, *_: object) -> None:
        self._lock.__exit__(None, None, None)
