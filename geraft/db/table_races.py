"""Lets several processes run SQLAlchemy's create_all() at once.

create_all() first looks for missing tables, and then creates them. All workers of a new site do that at the same
moment, when the cluster gets its first leader. One transaction around both steps would block the listeners that fill a
new table through another connection. So a process that loses the race looks for the missing tables again.
"""

from __future__ import annotations

from typing import Any

from sqlalchemy.exc import OperationalError

from geraft.db.errors import Locked
from geraft.errors import GeraftError


def run_schema_change(engine: Any, visitor: Any, element: Any, **options: Any) -> None:
    """Do the work of Engine._run_ddl_visitor, and start again when a CREATE TABLE fails for the first time."""
    failed: set[str] = set()

    def may_have_lost(error: OperationalError) -> bool:
        statement = (error.statement or "").lstrip()
        is_new = statement.startswith("CREATE TABLE") and statement not in failed
        failed.add(statement)
        return is_new and bool(options.get("checkfirst"))

    def run_on(connection: Any) -> None:
        while True:
            try:
                connection._run_ddl_visitor(visitor, element, **options)
                return
            except OperationalError as error:  # the transaction continues, with the rows that listeners have added
                if isinstance(error.orig, GeraftError) or not may_have_lost(error):
                    raise

    while True:
        try:
            with engine.begin() as connection:
                return run_on(connection)
        except OperationalError as error:  # with geraft://, a transaction whose reads are outdated can't write
            if not (isinstance(error.orig, Locked) and may_have_lost(error)):
                raise
