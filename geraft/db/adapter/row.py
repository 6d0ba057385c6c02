"""Support for `sqlite3.Row`, whose constructor accepts only a cursor of the `sqlite3` module."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from functools import lru_cache
from typing import Any, Self

from geraft.db.adapter.values import Description


class Row(sqlite3.Row):
    """A `sqlite3.Row` that can be made from a cursor of this package."""

    __slots__ = ()

    def __new__(cls, cursor: Any, values: tuple[Any, ...], /) -> Self:
        if not isinstance(cursor, sqlite3.Cursor):
            cursor = standard_cursor(cursor.description)
        return super().__new__(cls, cursor, values)


@lru_cache(maxsize=256)
def standard_cursor(description: Description | None) -> sqlite3.Cursor:
    """Return a `sqlite3.Cursor` with the given column description. `sqlite3.Row` reads nothing else from its cursor."""
    with closing(sqlite3.Connection(":memory:")) as connection:
        if not description:
            return connection.cursor()
        names = (column[0].replace('"', '""') for column in description)
        return connection.execute("SELECT " + ", ".join(f'0 AS "{name}"' for name in names) + " WHERE 0")
