"""Marks the queries with select_for_update(), for the isolation level read committed."""

from __future__ import annotations

from copy import copy
from typing import Any

from django.db.models.sql.compiler import SQLCompiler

FOR_UPDATE = "/* FOR UPDATE */"
"""Marks a query with select_for_update(), for which SQLite has no clause."""


class LockingCompiler(SQLCompiler):  # type: ignore[misc]
    """Compiles select_for_update() to the comment FOR_UPDATE.

    Django's compiler would reject its arguments and its use outside of a transaction, which it accepts for SQLite.
    """

    query: Any

    def as_sql(self, *arguments: Any, **options: Any) -> Any:
        query = self.query
        if not query.select_for_update:
            return super().as_sql(*arguments, **options)
        self.query = copy(query)  # another thread may be compiling the same query
        self.query.select_for_update = False
        try:
            sql, params = super().as_sql(*arguments, **options)
        finally:
            self.query = query
        return f"{sql} {FOR_UPDATE}", params
