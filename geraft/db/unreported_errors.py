"""Keeps a statement from committing after an exception that a callback can't report to SQLite.

A collation has no way to fail, and SQLite ignores an error of the last `finalize` of a window function. APSW keeps such
an exception pending, while SQLite completes the statement and treats all further strings as equal. The wrappers in
adapter/callbacks.py do not see every such exception: a signal handler may raise before their first line, and APSW
itself raises for text that is not UTF-8.

So this module relies on APSW, which answers "stop" for a commit hook, an authorizer or a progress handler while an
exception is pending. One of these runs before each commit outside of a transaction. Within a transaction, the
connection requires a rollback instead.

A RETURNING clause needs more. SQLite does all the work of such a statement before it delivers the first row. If an
exception is pending then, APSW sets it aside and resets the statement, which would commit it. So the commit hook
also refuses a statement that is reset before APSW's `execute` has returned.
"""

from __future__ import annotations

import sqlite3
from collections import deque
from collections.abc import Callable
from typing import Any, TypeVar

import apsw

from geraft.db.adapter.callbacks import is_marked_unreported
from geraft.db.errors import TransactionAborted
from geraft.db.vfs import DatabaseFile

T = TypeVar("T")

FAILED_WRITE = "a collation or a window function has failed during a write, so the transaction can't be committed"


class _ResetWatch:
    """Detects that a statement is reset after it has delivered a row. SQLite traces that before it commits."""

    def __init__(self) -> None:
        self.sql: str | None = None
        self.was_reset = False
        self._last_row: deque[dict[str, Any]] = deque(maxlen=1)

    def follow(self, db: apsw.Connection, sql: str | None) -> None:
        """Watch the statement with this text from now on, or no statement."""
        self.was_reset = False
        if sql is not None:
            self.sql = sql
            self._last_row.clear()
            # This callback is a C function, so that no signal handler can raise before the row is recorded.
            db.trace_v2(apsw.SQLITE_TRACE_ROW, self._last_row.append, id="row")
            db.trace_v2(apsw.SQLITE_TRACE_PROFILE, self._on_end, id="end")
        elif self.sql is not None:
            db.trace_v2(0, None, id="row")
            db.trace_v2(0, None, id="end")
            self.sql = None

    def _on_end(self, event: dict[str, Any]) -> None:
        # Virtual tables run statements of their own, and a statement ends without a row if its schema has changed.
        if event["sql"] == self.sql and self._last_row and self._last_row[0]["id"] == event["id"]:
            self.was_reset = True


class UnreportedErrors:
    """Runs the statements of a connection that has a collation or a window function."""

    def __init__(self, db: apsw.Connection, file: DatabaseFile) -> None:
        self._db = db
        self._file = file
        self.needs_rollback = False
        """Whether the transaction holds changes of a failed statement. Each of its savepoints is older than these."""
        self._is_write = False
        self._has_started = False
        self._watch = watch = _ResetWatch()
        db.set_commit_hook(lambda: file.write_error is not None or watch.was_reset)

    def check_statement(self, keyword: str) -> None:
        """Raise TransactionAborted if a rollback must precede a statement of this kind."""
        self.needs_rollback &= self._db.in_transaction
        if self.needs_rollback and not keyword.startswith("ROLLBACK"):
            raise TransactionAborted(f"{FAILED_WRITE}: roll back before the next statement")

    def run(self, step: Callable[[], T], keyword: str, *, is_nested: bool) -> T:
        """Call `step`. is_nested: whether a user-defined function of another statement has issued the statement."""
        db = self._db
        was_write, had_started = self._is_write, self._has_started
        outer_sql = self._watch.sql if is_nested else None
        # VACUUM calls no commit hook, but prepares a further internal statement after it has copied the indexes.
        needs_authorizer = keyword == "VACUUM" and db.authorizer is None
        try:
            self._is_write = self._has_started = False
            if needs_authorizer:
                db.authorizer = lambda *_: apsw.SQLITE_OK
            result = step()
        except BaseException as error:
            if self._is_write and self._may_be_unreported(error):
                if is_nested:  # the function may catch the error, and the outer statement would then commit
                    self._file.write_error = TransactionAborted(FAILED_WRITE)
                else:
                    self.needs_rollback = db.in_transaction
            raise
        finally:
            self._is_write, self._has_started = was_write, had_started
            self._watch.follow(db, outer_sql)
            if needs_authorizer:
                db.authorizer = None
        if keyword.startswith("ROLLBACK"):
            self.needs_rollback = False
        return result

    def on_prepared(self, cursor: apsw.Cursor) -> None:
        """Examine the statement that SQLite is about to run."""
        self._is_write = not cursor.is_readonly
        if self._is_write and not self._db.in_transaction and cursor.description:
            self._watch.follow(self._db, cursor.sql)

    def on_started(self) -> None:
        """Note that the statement has reached its first row. A write has made all its comparisons by then."""
        self._has_started = True
        self._watch.follow(self._db, None)

    def _may_be_unreported(self, error: BaseException) -> bool:
        if isinstance(error, apsw.Error):
            return is_marked_unreported(error)
        if type(error) is sqlite3.OperationalError:  # the cursor translates the error for text that is not UTF-8
            return isinstance(error.__context__, UnicodeDecodeError) and not self._has_started
        if isinstance(error, UnicodeDecodeError):  # after the start, the text is that of a returned row
            return not self._has_started
        return not isinstance(error, sqlite3.Error)
