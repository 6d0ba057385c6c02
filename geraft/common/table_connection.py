"""TableConnection: one transaction around several writes of sqlite-utils.

Version 3 of sqlite-utils commits each of its writes. Version 4 does not, but needs a newer click than many sites pin.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Literal


class TableConnection(sqlite3.Connection):
    """A connection for sqlite_utils.Database, on which `with` and executescript() do not commit within writing()."""

    _is_writing = False

    def __exit__(self, *error: Any) -> Literal[False]:
        return False if self._is_writing else super().__exit__(*error)

    def executescript(self, script: str, /) -> sqlite3.Cursor:
        if not self._is_writing:
            return super().executescript(script)
        statement = ""
        for part in script.split(";"):
            statement += f"{part};"
            if sqlite3.complete_statement(statement):  # A semicolon may also be in a string or a trigger.
                self.execute(statement)
                statement = ""
        return self.execute(statement)


@contextmanager
def writing(connection: sqlite3.Connection) -> Iterator[None]:
    """Run the block in one transaction of a TableConnection, which takes the write lock at its beginning.

    The lock is taken early because SQLite does not let a transaction wait for it after a read.
    """
    assert isinstance(connection, TableConnection)
    connection.execute("BEGIN IMMEDIATE")
    with connection:
        connection._is_writing = True
        try:
            yield
        finally:
            connection._is_writing = False
