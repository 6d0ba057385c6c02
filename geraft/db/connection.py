"""Connection: an SQLite connection whose transactions are committed through the log.

A write transaction has these steps:

1. The caller appends an ACQUIRE command to the log, and waits until it is first in the queue of writers. It then holds
the write lease. A background thread renews the caller's place in the queue each second.

2. The caller waits until its node has applied the newest version, and begins to read that version from the page store.

3. SQLite works on a virtual file (vfs.py). Written pages stay in memory, and beyond 4 MiB in a temporary file.

4. After SQLite has committed, the caller sends a COMMIT command through an exactly-once session. The command contains
the version on which the transaction is based, and the changed blocks of each page. A transaction of more than 256 pages
sends its pages ahead in STAGE commands.

5. Each node accepts the pages only if their base version is still the newest one. It writes them in one transaction,
and passes the lease to the next writer.

Readers see only committed pages, so nothing has to be undone when a caller dies.
"""

from __future__ import annotations

import contextlib
import sqlite3
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Literal, TypeVar

import apsw
from gevent import monkey

from geraft.db import vfs
from geraft.db.adapter import LEGACY_TRANSACTION_CONTROL, SqliteConnection, callbacks
from geraft.db.errors import ClusterError, CommitUnknown, Locked, TransactionAborted, Unavailable
from geraft.db.keeper import WriteLease
from geraft.db.link import DatabaseLink, Progress
from geraft.db.spill import WrittenPages
from geraft.db.vfs import VFS_NAME, CannotStart, DatabaseFile, Need
from geraft.errors import ConfigError, StorageError
from geraft.pages.commands import check_name
from geraft.threads.native import fork_generation, monotonic
from geraft.threads.signal_handlers import passed_signal_handler
from geraft.threads.yield_timer import YieldTimer

T = TypeVar("T")

WRITING_KEYWORDS = frozenset({"INSERT", "UPDATE", "DELETE", "REPLACE", "CREATE", "DROP", "ALTER", "BEGIN IMMEDIATE"})
"""Keywords of statements that acquire the write lease at once, without first reading the newest version. Other
statements acquire it when SQLite needs it.
"""
STATEMENT_ERRORS = (apsw.Error, sqlite3.Error, OverflowError, UnicodeError)
"""Ordinary errors of a statement. After such an error the transaction is in the state that an SQLite user expects."""
FATAL_ERRORS = (apsw.IOError, apsw.FullError, apsw.NoMemError)
"""The subclasses of STATEMENT_ERRORS after which SQLite may have rolled the transaction back."""
SECONDS_MAX = 1e9
YIELD_STEPS = 20_000
"""Steps of SQLite's virtual machine, about a millisecond, after which a statement may yield to other greenlets."""

Failure = tuple[type[ClusterError], str]
"""Class and message of the error that statements raise until the program rolls back."""
INTERRUPTED: Failure = TransactionAborted, "an exception interrupted the transaction, and nothing was committed"
COMMIT_INTERRUPTED: Failure = CommitUnknown, "an exception interrupted the commit, which may have happened"
FORKED: Failure = TransactionAborted, "the transaction belongs to the parent of this forked process"


class Connection(SqliteConnection):
    """A connection to a replicated database, with the interface of sqlite3.Connection. See geraft.db.connect.

    SQLite commits into pages that only this connection sees. The statement that ends a transaction then sends these
    pages to the cluster, and returns once a majority has stored them.

    Smaller differences from sqlite3:

    - A write with RETURNING is complete when execute() returns.
    - If a user-defined function raises an exception, that exception is the __cause__ of the OperationalError.
    - A user-defined function can't end the transaction, and can write only while the transaction holds the write lease.
    - The callback of set_trace_callback() does not receive the statements that triggers run.
    - The source of backup() must have no uncommitted changes.
    - A sqlite3.Connection may be the target of a backup. For the other direction, import the file.
    - interrupt() has no effect on a statement that waits for the write lease.
    - A signal handler can't use a connection that is running a statement, but may read through another connection.
    - A forked child may use its parent's connection, but not the parent's open transaction.
    """

    _on_progress: Progress | None = None
    """Called while the pages of a large transaction are sent."""

    def __init__(
        self,
        store: Any,
        name: str = "default",
        *,
        timeout: float = 30.0,
        detect_types: int = 0,
        isolation_level: str | None = "",
        check_same_thread: bool = True,
        cached_statements: int = 128,
        autocommit: bool | int = LEGACY_TRANSACTION_CONTROL,
        consistency: Literal["linearizable", "stale"] = "linearizable",
        idle_seconds: float | None = 60.0,
    ) -> None:
        if consistency not in ("linearizable", "stale"):
            raise ConfigError(f'consistency must be "linearizable" or "stale", not {consistency!r}')
        if not _is_seconds(timeout):
            raise ConfigError(f"timeout must be a number of seconds, 0 or more, not {timeout!r}")
        if idle_seconds is not None and not (_is_seconds(idle_seconds) and idle_seconds):
            raise ConfigError(f"idle_seconds must be a positive number, or None for no limit, not {idle_seconds!r}")
        self._link = DatabaseLink.of(store, check_name(name))
        self._file = DatabaseFile(self._link.directory, name)
        self._spill_directory = self._file.spill_directory
        self._timeout_seconds = min(timeout, SECONDS_MAX)
        self._idle_seconds = idle_seconds
        self._is_stale = consistency == "stale"
        self._lease: WriteLease | None = None
        self._failure: Failure | None = None
        self._is_abandoned = False
        """Whether SQLite still holds a transaction, pages or a schema that were not committed to the cluster."""
        self._is_committing = False
        """Whether the present statement has begun to send its transaction."""
        self._is_running = False
        """Whether a statement is running. Any further statement then comes from a user's function or a signal handler.
        """
        self._watch: object = None
        self._used_at = 0.0
        super().__init__(
            self._file.path,
            vfs=VFS_NAME,
            timeout=self._timeout_seconds,
            detect_types=detect_types,
            isolation_level=isolation_level,
            check_same_thread=check_same_thread,
            cached_statements=cached_statements,
            autocommit=autocommit,
        )
        if monkey.is_module_patched("threading"):  # the node's applier may be a greenlet of this thread
            self._db.set_progress_handler(partial(_yield_if_due, YieldTimer()), YIELD_STEPS, id=YieldTimer)

    def __repr__(self) -> str:
        return f"<geraft.db.Connection to {self._link.name!r} of node {self._link.node.id}>"

    @property
    def needs_rollback(self) -> bool:
        """Whether the transaction has failed, so that each statement raises until a rollback. Sends no message."""
        return self._failure is not None

    # Methods that the adapter calls

    def _is_in_transaction(self) -> bool:
        return self._failure is not None or (not self._is_abandoned and self._db.in_transaction)

    def _run(self, step: Callable[[], T], keyword: str) -> T:
        return self._guard(self._run_statement, step, keyword)

    def _fetch(self, step: Callable[[], T]) -> T:
        return self._guard(lambda step, _: step(), step, "")

    def _close(self) -> None:
        self._follow_fork()
        if self._is_running:
            raise sqlite3.ProgrammingError("the connection was closed during one of its statements")
        lease, self._lease = self._lease, None
        self._file.is_discarded = True
        self._db.close()
        self._file.xClose()  # SQLite calls it only once, and an exception may have ended that call
        if lease is not None:
            self._link.release(lease)

    # Exceptions

    def _guard(self, run: Callable[[Callable[[], T], str], T], step: Callable[[], T], keyword: str) -> T:
        """Call run(step, keyword). If it raises an unexpected exception, abandon the transaction so that nothing is
        committed.

        A signal handler may raise an exception at any function call. So the error path only assigns attributes, and
        _clean_up does the remaining work, at the latest before the next statement.
        """
        self._follow_fork()
        if self._is_running:
            return self._run_nested(step, keyword)
        was_abandoned = self._is_abandoned
        was_in_transaction = not was_abandoned and self._db.in_transaction
        self._is_running, self._is_committing = True, False
        try:
            if was_abandoned:
                self._clean_up()
                was_abandoned = False
            result = run(step, keyword)
            self._note_use()
            return result
        except BaseException as error:
            earlier, self._is_abandoned = self._failure, True
            if was_in_transaction and keyword != "ROLLBACK":
                self._failure = COMMIT_INTERRUPTED if self._is_committing else INTERRUPTED
            if was_abandoned:
                raise
            if _is_statement_error(error) and (self._lease is None or self._db.in_transaction):
                self._failure, self._is_abandoned = earlier, False
                self._note_use()
                raise
            translated = _translate(error)
            if was_in_transaction and isinstance(translated, ClusterError):
                kind = CommitUnknown if isinstance(translated, CommitUnknown) else TransactionAborted
                self._failure = kind, f"the transaction has failed ({translated})"
            self._clean_up()
            if translated is error:
                raise
            raise translated from error
        finally:
            self._is_running = False

    def _clean_up(self) -> None:
        """Discard an abandoned transaction in SQLite. May be repeated after an exception."""
        file = self._file
        lease, self._lease = self._lease, None
        file.is_discarded = True
        self._abort_cursors(TransactionAborted("the transaction of this result has ended: execute the statement again"))
        if self._db.in_transaction:
            self._execute_own("ROLLBACK")
        file.end()
        self._forget_schema()
        file.is_discarded = self._is_abandoned = False
        if lease is not None:
            self._link.release(lease)

    def _forget_schema(self) -> None:
        """Drop SQLite's cached pages and schema.

        SQLite could not detect that they are invalid, because another transaction may get the same change counter and
        schema cookie as the abandoned one.
        """
        self._file.cached_token = None
        self._execute_own("PRAGMA writable_schema = RESET")
        self._file.needs_reset = False

    def _execute_own(self, sql: str) -> None:
        """Run an internal statement, bypassing the program's authorizer and progress handler, which could stop or
        skip it."""
        authorizer = self._db.authorizer
        try:
            self._db.authorizer = None
            self._db.set_progress_handler(None)
            self._db.execute(sql, can_cache=False)
        finally:
            self._db.authorizer = authorizer
            self._db.set_progress_handler(*self._progress_handler)

    def _follow_fork(self) -> None:
        if self._link.generation != fork_generation():
            self._lease = self._watch = None  # the lease and the transaction belong to the parent
            was_running, self._is_running = self._is_running, False
            if was_running or self._file.head is not None or self._file.written is not None:
                if self._db.in_transaction:
                    self._failure = FORKED
                self._is_abandoned = True
            self._link = DatabaseLink.of(self._link.node, self._link.name)

    # Idle transactions

    def _note_use(self) -> None:
        if self._file.head is not None and self._db.in_transaction:
            self._used_at = monotonic()
            if self._watch is None and self._idle_seconds is not None:
                self._watch = self._link.keeper.watch(self)
        elif self._watch is not None:
            watch, self._watch = self._watch, None
            self._link.keeper.unwatch(watch)

    def _end_if_idle(self) -> bool:
        """End the transaction if it has been idle for too long. Return True if no transaction is open afterwards.

        This method runs on the background thread of keeper.py, and so does not call SQLite. The thread that uses the
        connection cleans up later.
        """
        if self._is_closed:
            return True
        keeper = self._link.keeper
        if self._turns or not self._is_idle():
            return False
        self._turns[keeper] = fork_generation()  # callers wait from here on
        try:
            if len(self._turns) > 1 or not self._is_idle():
                return False
            if self._file.head is not None:
                message = f"the transaction was ended, as it was idle for {self._idle_seconds:g} s"
                self._failure = TransactionAborted, message
                self._is_abandoned, self._lease = True, None
                with contextlib.suppress(StorageError):
                    self._file.end()
            self._watch = None
            return True
        finally:
            del self._turns[keeper]

    def _is_idle(self) -> bool:
        return self._idle_seconds is not None and monotonic() - self._idle_seconds > self._used_at

    # Statements

    def _run_statement(self, step: Callable[[], T], keyword: str) -> T:
        if self._failure is not None:
            if keyword != "ROLLBACK":  # else the rest of the program's transaction would be committed alone
                kind, message = self._failure
                raise kind(f"{message}: roll back before the next statement")
            self._failure = None
            return None  # type: ignore[return-value]  # the adapter expects that
        file = self._file
        if self._open_cursors and not self._db.in_transaction:
            self._drain_cursors()  # an unfinished query would keep SQLite at its version
        if file.head is None:
            file.least_version = None
            if keyword == "BEGIN IMMEDIATE":
                self._acquire_lease()
            elif keyword in ("SELECT", "VALUES", "WITH"):
                file.least_version = self._link.least_version(is_stale=self._is_stale)
        try:
            result = self._start(step, keyword)
        except Exception as error:
            if _is_statement_error(error):
                self._finish()  # INSERT OR FAIL commits and raises
            raise
        self._finish()
        return result

    def _start(self, step: Callable[[], T], keyword: str) -> T:
        """Call `step`, which starts a statement, and return its result.

        If the statement fails because it needs the newest version or the write lease, get that from the cluster and
        call `step` again.
        """
        file = self._file
        while True:
            file.take_need()
            try:
                return step()
            except (CannotStart, apsw.SQLError):  # SQLite reports an unknown table if it can't check its schema
                if (need := file.take_need()) is None:
                    raise
            if need is Need.LEASE or (need is Need.NEWEST_VERSION and keyword in WRITING_KEYWORDS):
                self._acquire_lease()
            elif need is Need.NEWEST_VERSION:
                file.least_version = self._link.least_version(is_stale=self._is_stale)
            else:
                self._begin_reading()
                file.release_version()

    def _run_nested(self, step: Callable[[], T], keyword: str) -> T:
        """Run a statement that a user-defined SQL function has issued. It uses the database version and the write
        lease of the outer statement."""
        if not _is_called_by_sql():
            raise sqlite3.OperationalError(
                "a signal handler or finalizer can't use the connection during one of its statements"
            )
        try:
            if keyword not in ("COMMIT", "END", "RELEASE", "ROLLBACK"):
                return step()
        except CannotStart:
            self._file.take_need()
        raise sqlite3.OperationalError(
            "a user-defined function can't end the transaction, and can write only after BEGIN IMMEDIATE"
        )

    def _begin_reading(self) -> None:
        self._link.begin_reading(self._file)
        if self._file.needs_reset:
            self._forget_schema()

    def _acquire_lease(self) -> None:
        """Wait for the write lease, and begin to write on the newest version."""
        link, file = self._link, self._file
        read_version = file.head.version if file.head is not None else None
        if read_version is not None and link.seen_version > read_version:
            raise _outdated()
        link.check_writable()
        lease = self._lease = WriteLease(link.name)
        try:
            link.keeper.keep(lease, self)
            granted = link.acquire(lease, self._timeout_seconds)
            if read_version is None:
                self._begin_reading()
            elif granted.version != read_version:
                raise _outdated()
        except sqlite3.Error as error:
            self._lease = None
            if isinstance(error, Locked):  # after other errors the cluster may not answer, so the keeper does it
                link.release(lease)
            raise
        file.written = WrittenPages(file.spill_directory)

    def _finish(self) -> None:
        """If a write transaction has ended, send the pages that SQLite has committed, and release the lease."""
        lease, file = self._lease, self._file
        if lease is None or self._db.in_transaction:
            return
        if self._open_cursors:
            self._drain_cursors()
        if has_commit := file.has_commit():
            file.check_page_size()
            self._is_committing = True
            self._link.commit(lease, file, self._timeout_seconds, self._on_progress)
            if file.cached_token is not None:
                file.cached_token = lease.token
        self._lease = None
        file.end()
        if not has_commit:
            self._link.release(lease)


def _yield_if_due(timer: YieldTimer) -> bool:
    timer.yield_if_due()
    return False  # the statement goes on


def _is_called_by_sql() -> bool:
    """Return whether a nested statement comes from a user's function. SQLite is not reentrant within its VFS."""
    frame = sys._getframe(3)  # the caller of the inner _guard
    while frame.f_back is not None and frame.f_code is not Connection._guard.__code__:
        if frame.f_globals is vars(callbacks):
            return True
        if frame.f_globals is vars(vfs):
            break
        frame = frame.f_back
    return False


def _is_statement_error(error: BaseException) -> bool:
    return isinstance(error, STATEMENT_ERRORS) and not isinstance(error, FATAL_ERRORS)


def _outdated() -> Locked:
    return Locked(
        "database is locked: another transaction has committed since this one began to read. Roll back and begin again,"
        " or use BEGIN IMMEDIATE, which waits for its turn",
        is_outdated=True,
    )


def _translate(error: BaseException) -> BaseException:
    """Convert an error of the page store or of a temporary file to an error of sqlite3. Other errors are returned
    unchanged.
    """
    if isinstance(error, sqlite3.Error) or passed_signal_handler(error):
        return error
    if isinstance(error, StorageError | OSError):
        return Unavailable(f"the database is not available: {error}")
    return error


def _is_seconds(seconds: object) -> bool:
    return isinstance(seconds, int | float) and not isinstance(seconds, bool) and seconds >= 0
