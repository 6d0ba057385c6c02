"""Keeps a statement from committing after an exception that a callback can't report to SQLite.

A collation has no way to fail, and SQLite ignores an error of the last `finalize` of a window function. APSW keeps such
an exception pending, while SQLite completes the statement and treats all further strings as equal. The wrappers in
adapter/callbacks.py do not see every such exception: a signal handler may raise before their first line, and APSW
itself raises for text that is not UTF-8.

So this module relies on APSW, which answers "stop" for a commit hook, an authorizer or a progress handler while an
exception is pending. One of these runs before each commit outside of a transaction. Within a transaction, the
connection requires a rollback instead.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from itertools import count
from typing import TypeVar

import apsw

from geraft.db.adapter.callbacks import is_marked_unreported
from geraft.db.errors import TransactionAborted
from geraft.db.vfs import DatabaseFile

T = TypeVar("T")

FAILED_WRITE = "a collation or a window function has failed during a write, so the transaction can't be committed"


class UnreportedErrors:
    """Runs the statements of a connection that has a collation or a window function."""

    def __init__(self, db: apsw.Connection, file: DatabaseFile) -> None:
        self._db = db
        self._file = file
        self.needs_rollback = False
        """Whether the transaction holds changes of a failed statement. Each of its savepoints is older than these."""
        self.progress_handler: tuple[Callable[[], bool] | None, int] = (None, 1)
        """The program's progress handler, and its interval."""
        self._is_write = False
        self._checks_each_step = False
        db.set_commit_hook(lambda: file.write_error is not None)

    def check_statement(self, keyword: str) -> None:
        """Raise TransactionAborted if a rollback must precede a statement of this kind."""
        self.needs_rollback &= self._db.in_transaction
        if self.needs_rollback and not keyword.startswith("ROLLBACK"):
            raise TransactionAborted(f"{FAILED_WRITE}: roll back before the next statement")

    def run(self, step: Callable[[], T], keyword: str, *, is_nested: bool) -> T:
        """Call `step`. is_nested: whether a user-defined function of another statement has issued the statement."""
        db = self._db
        was_write, checked_each_step = self._is_write, self._checks_each_step
        # VACUUM calls no commit hook, but prepares a further internal statement after it has copied the indexes.
        needs_authorizer = keyword == "VACUUM" and db.authorizer is None
        try:
            self._is_write = False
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
            self._is_write = was_write
            if self._checks_each_step and not checked_each_step:
                self._checks_each_step = False
                db.set_progress_handler(*self.progress_handler)
            if needs_authorizer:
                db.authorizer = None
        if keyword.startswith("ROLLBACK"):
            self.needs_rollback = False
        return result

    def on_prepared(self, cursor: apsw.Cursor) -> None:
        """Examine the statement that SQLite is about to run."""
        self._is_write = not cursor.is_readonly
        if self._is_write and not self._db.in_transaction and cursor.description:
            self._check_each_step()

    def _check_each_step(self) -> None:
        """Make SQLite call a progress handler before it delivers the first row of a RETURNING clause.

        APSW would otherwise set the exception aside to reset the statement, which commits it.
        """
        handler, interval = self.progress_handler
        steps = count(1)
        self._checks_each_step = True
        self._db.set_progress_handler(bool if handler is None else lambda: next(steps) % interval == 0 and handler(), 1)

    def _may_be_unreported(self, error: BaseException) -> bool:
        if isinstance(error, apsw.Error):
            return is_marked_unreported(error)
        if type(error) is sqlite3.OperationalError:  # the cursor translates the error for text that is not UTF-8
            return isinstance(error.__context__, UnicodeDecodeError)
        return not isinstance(error, sqlite3.Error)
