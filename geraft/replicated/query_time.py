"""The time that has passed on a node since its last entry, for queries that must not return expired items.

An item expires with an entry. But the first query after a machine has slept may come before that entry. So the node
measures the age of its last entry with its own wall clock. It uses only the difference of two readings, so a clock
that is constantly wrong has no effect.
"""

from __future__ import annotations

from contextvars import ContextVar

from geraft.app import LogTime

last_entry_age: ContextVar[tuple[LogTime | None, float] | None] = ContextVar("last_entry_age", default=None)
"""The log time of the last entry, and the seconds since the node applied it.

A node sets it while it runs a query.
"""
