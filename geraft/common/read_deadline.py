"""A context variable with the deadline of the read that a node is serving. It limits how long the read waits for a lock
before its query starts, so that a caller in another process can try another member.
"""

from __future__ import annotations

from contextvars import ContextVar

start_deadline: ContextVar[float | None] = ContextVar("start_deadline", default=None)
"""The time, on the clock `monotonic`, until which process_read may wait for a lock; None for no limit.

The caller takes a read without an answer for a running query, and asks another member only after a ReadTimeout.
"""
