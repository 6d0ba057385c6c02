"""Starts a statement again after SQLite was refused its lock, so that the program sees no trace of the first attempt.

That is needed after the node has replaced the page store, and for the repeated reads of SQLAlchemy. SQLite takes its
locks before it computes anything, so the first attempt has called no function and changed no row. Its only effect is
that a failed write sets changes() to 0, and SQLite has no way to restore that value.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import apsw

from geraft.db.errors import Locked


def start_again[T](db: apsw.Connection, step: Callable[[], T], changes: int) -> T:
    """Call `step` for the second time. Raises Locked if the statement or a trigger would get a wrong changes().

    changes: the value of changes() before the first attempt.
    """
    if db.changes() == changes:
        return step()
    authorize, is_refused = db.authorizer, False

    def refuse_changes(action: int, *details: Any) -> int:
        nonlocal is_refused
        if action == apsw.SQLITE_FUNCTION and details[1] == "changes":
            is_refused = True
            return apsw.SQLITE_DENY
        return apsw.SQLITE_OK if authorize is None else authorize(action, *details)

    try:
        db.authorizer = refuse_changes  # SQLite then prepares the statement again
        return step()
    except apsw.Error:
        if is_refused:
            raise Locked(
                "database is locked: the statement had to start again on a newer version, which has reset changes()."
                " Repeat it together with the statement before it",
                is_outdated=True,
            ) from None
        raise
    finally:
        db.authorizer = authorize
