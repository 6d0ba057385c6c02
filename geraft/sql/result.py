"""Result: rows and counts of one statement, with the methods of a sqlite3 cursor."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Self

Row = tuple[Any, ...]


class Result:
    """The complete result of a statement; nothing is fetched later.

    columns: the column names; empty if the statement returns no rows.
    rows: the rows, each as a tuple.
    rowcount: the number of changed rows, or -1 for a kind of statement that changes no rows.
    lastrowid: the rowid of the last row that this statement or an earlier statement of the same call inserted; None if
    there is none.
    """

    __slots__ = ("_next", "columns", "lastrowid", "rowcount", "rows")

    def __init__(
        self, columns: Sequence[str] = (), rows: Sequence[Row] = (), rowcount: int = -1, lastrowid: int | None = None
    ) -> None:
        self.columns = tuple(columns)
        self.rows = rows
        self.rowcount = rowcount
        self.lastrowid = lastrowid
        self._next = 0

    def __repr__(self) -> str:
        return f"<Result of {len(self.rows)} rows, rowcount {self.rowcount}, lastrowid {self.lastrowid}>"

    @property
    def description(self) -> tuple[tuple[str, None, None, None, None, None, None], ...] | None:
        """The columns, like cursor.description in sqlite3: one tuple per column, whose first item is the column's
        name. None if the statement returns no rows."""
        return tuple((name, None, None, None, None, None, None) for name in self.columns) or None

    def fetchone(self) -> Row | None:
        """Return the next row, or None after the last one."""
        return next(self, None)

    def fetchmany(self, size: int = 1) -> list[Row]:
        """Return the next rows, at most `size` of them."""
        return [row for row, _ in zip(self, range(size), strict=False)] if size > 0 else []

    def fetchall(self) -> list[Row]:
        """Return all remaining rows."""
        return list(self)

    def dicts(self) -> list[dict[str, Any]]:
        """Return all rows as dicts by column name. If two columns are both called `name`, the second gets the key
        name_2, as in sqlite_utils.
        """
        columns: Sequence[str] = self.columns
        if len(set(columns)) < len(columns):
            columns = _unique_names(columns)
        return [dict(zip(columns, row, strict=True)) for row in self.rows]

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Row:
        if self._next >= len(self.rows):
            raise StopIteration
        self._next += 1
        return self.rows[self._next - 1]


def _unique_names(columns: Sequence[str]) -> list[str]:
    """Append _2, _3, ... to repeated column names. A number is skipped if another column has the resulting name."""
    names: list[str] = []
    for column in columns:
        name, number = column, 1
        while name in names or (number > 1 and name in columns):
            number += 1
            name = f"{column}_{number}"
        names.append(name)
    return names
