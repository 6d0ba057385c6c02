"""The database check of the readiness page, which load balancers poll: a test query shows whether this machine can read
the newest version of a database from its own files before a deadline.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing

from geraft.calls.readiness_read import seconds_until
from geraft.db.connection import Connection
from geraft.errors import GeraftError


class _ProbeConnection(Connection):
    """A connection whose reads end at a deadline."""

    deadline = 0.0

    def _lock_to_read(self) -> None:
        self._link._ask_for_version(seconds=seconds_until(self.deadline))
        self._link._own_commit = None  # it would hide that the other workers wait for the page store
        self._link.begin_reading(self._file, has_asked=True, timeout_seconds=seconds_until(self.deadline))


def why_unreadable(node: object, name: str, deadline: float) -> str:
    """Read the first page of the database. Return why that has failed, or ""."""
    try:
        with closing(_ProbeConnection(node, name)) as connection:
            connection.deadline = deadline
            connection.execute("PRAGMA schema_version").fetchall()
    except (sqlite3.Error, GeraftError) as error:
        return f"a query fails: {error}"
    return ""
