"""The time by which the query of another process must start."""

from __future__ import annotations

from contextvars import ContextVar

start_deadline: ContextVar[float | None] = ContextVar("start_deadline", default=None)
"""The time, on the clock `monotonic`, until which process_read may wait for a lock; None for no limit.

The caller takes a read without an answer for a running query, and asks another member only after a ReadTimeout.
"""
