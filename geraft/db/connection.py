"""Connection: an SQLite connection whose transactions are committed through the log.

A write transaction has these steps:

1. When SQLite locks its file for writing, the caller asks the leader for the write lease, and waits until it is first
in the queue of writers (pages/leases/). A background thread renews the lease.

2. The caller begins to read the newest version: the page store of its machine, under the latest commits, which have
come with the lease (overlay.py).

3. SQLite works on a virtual file (vfs.py). Written pages stay in memory, and beyond 4 MiB in a temporary file.

4. When SQLite syncs its commit, the caller sends a COMMIT command through an exactly-once session. The command contains
the version on which the transaction is based, and the changed blocks of each page. A transaction of more than 256 pages
sends its pages ahead in STAGE commands.

5. Each node accepts the pages only if their base version is still the newest one, and writes them in one transaction.
The leader passes the lease on when the commit is durable and its result is known. A writer that overlaps gets the lease
as soon as the commit is appended.

Readers see only committed pages, so nothing has to be undone when a caller dies. state.py lists the states.
"""

from __future__ import annotations

import contextlib
import sqlite3
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar, get_args

import apsw
from gevent import getcurrent, monkey

from geraft.calls.waiting_writes import end_waiting
from geraft.common.forks import never_free
from geraft.common.mod_wsgi import check_main_interpreter
from geraft.db import vfs
from geraft.db.adapter import LEGACY_TRANSACTION_CONTROL, SqliteConnection, callbacks
from geraft.db.adapter.turns import in_turn
from geraft.db.errors import ClusterError, CommitUnknown, Locked, TransactionAborted, Unavailable
from geraft.db.link import DatabaseLink, Progress, ReadConsistency
from geraft.db.restarts import start_again
from geraft.db.slow_writers import note_origin
from geraft.db.state import ABANDONED, ABORTED, COMMITTED, COMMITTING, FAILED, READY, WRITING
from geraft.db.unreported_errors import UnreportedErrors
from geraft.db.vfs import VFS_NAME, DatabaseFile
from geraft.db.write_lease import UNCONFIRMED, UNDURABLE, WriteLease
from geraft.errors import ConfigError, StorageError
from geraft.pages.commands import check_name
from geraft.pages.deltas import PAGE_BYTES
from geraft.pages.files import fast_reads
from geraft.threads.native import existing_hub, fork_generation, monotonic
from geraft.threads.signal_handlers import interrupt_in
from geraft.threads.yield_timer import YieldTimer

T = TypeVar("T")

COMMITS = frozenset({"COMMIT", "END", "RELEASE"})
ROW_WRITES = frozenset({"INSERT", "UPDATE", "DELETE", "REPLACE"})
STATEMENT_ERRORS = (apsw.Error, sqlite3.Error, OverflowError, UnicodeError)
"""Ordinary errors of a statement. After such an error the transaction is in the state that an SQLite user expects."""
FATAL_ERRORS = (apsw.IOError, apsw.FullError, apsw.NoMemError)
"""The subclasses of STATEMENT_ERRORS after which SQLite may have rolled the transaction back."""
SECONDS_MAX = 1e9
BUFFERED_BYTES = 32 * 2**20
"""How much of an open result is buffered so that its connection can go on to a newer version. Twice the size of the
database is added, so that a whole table fits."""
YIELD_STEPS = 20_000
"""Steps of SQLite's virtual machine, about a millisecond, after which a statement may yield to other greenlets."""

Failure = tuple[type[ClusterError], str]
"""Class and message of the error that statements raise until the program rolls back."""
INTERRUPTED: Failure = TransactionAborted, "an exception interrupted the transaction, and nothing was committed"
COMMIT_INTERRUPTED: Failure = CommitUnknown, "an exception interrupted the commit, which may have happened"
FORKED: Failure = TransactionAborted, "the transaction belongs to the parent of this forked process"


@dataclass(slots=True)
class _Statement:
    """The statement that SQLite is running."""

    keyword: str = ""
    has_asked: bool = False
    """Whether it has asked for the newest version. SQLite may lock the file several times for one statement."""
    is_nested: bool = False
    """Whether a user-defined function of another statement has issued it."""


class _StoreReplaced(Unavailable):
    """The page store has been replaced, so SQLite's cached schema may belong to another history of commits."""


class Connection(SqliteConnection):
    """A connection to a replicated database, with the interface of sqlite3.Connection. See geraft.db.connect.

    During a transaction, the changed database pages (blocks of the SQLite file) are visible only to this connection.
    The statement that ends a transaction then sends these database pages to the cluster, and returns once a majority
    has stored them.

    Differences from sqlite3, besides those in docs/data/database.md:

    - If a user-defined function raises an exception, that exception is the __cause__ of the OperationalError.
    - The callback of set_trace_callback() does not receive the statements that triggers run.
    - The source of backup() must have no uncommitted changes.
    - If the target of backup() is a connection of this class, all data is copied in one step.
    - A sqlite3.Connection may be the target of a backup. To copy a plain SQLite database into the cluster, use
      geraft.db.import_file().
    - interrupt() has no effect on a statement that is waiting for its turn to write.
    - A signal handler can't use a connection that is running a statement, but may read through another connection.
    - A write raises Locked at once if it would wait for a transaction that only the calling thread can end.
    - A statement can have at most 32,766 parameters. Plain `?` placeholders in a list of two or more, such as `IN (?,
      ?)` or `VALUES (?, ?)`, do not count towards this limit.
    - Text that is not UTF-8 raises OperationalError even with a text_factory or a converter.
    - With isolation_level="IMMEDIATE", a write to a table that does not exist may fail with "database is locked"
      instead of "no such table".
    - Only the connections that SQLAlchemy opens are instances of sqlite3.Connection.
    - A user-defined function can't end the transaction. It can write to replicated tables only if the transaction
      already holds the write lease. Temporary and attached tables need no write lease.
    - An exception in a collation, or in the finalize() method of a window function, makes the statement fail, and none
      of its changes are committed. The same holds if a collation returns no integer, or has to compare text that is not
      UTF-8. If the statement was a write within a transaction, roll back the transaction, or roll back to a savepoint.
      Until then, commit() and all other statements raise TransactionAborted.
    - Under gevent, a running statement yields to other greenlets every few milliseconds. It can't yield during an
      operation that SQLite runs as a single step, such as `count(*)`.
    - A child process may use a connection that its parent has opened. It can't continue an open transaction or a
      running statement of the parent.

    A cursor reads up to 128 rows ahead, so user-defined functions in a query run earlier than with sqlite3. A query
    with a short result is finished before you fetch its rows, and therefore does not block DROP TABLE. A write with
    RETURNING is complete when execute() returns.

    Outside a transaction, you may run further statements while a cursor still has rows to fetch. These statements can
    see a newer version of the database than the cursor does. The cursor does not see what they write, except for a
    statement inside a user-defined function. To keep the cursor's result unchanged, geraft may have to buffer its
    remaining rows. The cursor raises an error if these rows need more than 32 MiB plus twice the size of the database.
    """

    _on_progress: Progress | None = None
    """Called while the pages of a large transaction are sent."""
    _unreported: UnreportedErrors | None = None
    """None until the program defines a collation or a window function."""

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
        consistency: ReadConsistency = "linearizable",
        idle_seconds: float | None = 60.0,
        overlap: bool = False,
    ) -> None:
        if not isinstance(overlap, bool):
            raise ConfigError(f"overlap must be True or False, not {overlap!r}")
        if consistency not in get_args(ReadConsistency):
            raise ConfigError(f'consistency must be "linearizable", "lease", "request" or "stale", not {consistency!r}')
        if not _is_seconds(timeout):
            raise ConfigError(f"timeout must be a number of seconds, 0 or more, not {timeout!r}")
        if idle_seconds is not None and not (_is_seconds(idle_seconds) and idle_seconds):
            raise ConfigError(f"idle_seconds must be a positive number, or None for no limit, not {idle_seconds!r}")
        check_main_interpreter("a query")
        self._link = DatabaseLink.of(store, check_name(name))
        self._file = DatabaseFile(self._link.directory, name, self)
        self._spill_directory = self._file.spill_directory
        self._timeout_seconds = min(timeout, SECONDS_MAX)
        self._idle_seconds = idle_seconds
        self._consistency = consistency
        self._overlaps = overlap
        self._is_for_one_thread = check_same_thread
        self._token_mark = b""
        self._state = READY
        self._lease: WriteLease | None = None
        self._failure = INTERRUPTED
        """The error of the states ABORTED and FAILED."""
        self._must_report_failure = False
        """Whether even a rollback raises that error: the transaction may have read a lost commit, and was ended without
        an exception in the program."""
        self._statement = _Statement()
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
        """Whether the transaction has failed, so that each statement raises an error until a rollback. Reading this
        property does not contact the cluster."""
        return self._state in (ABORTED, FAILED) or (self._unreported is not None and self._unreported.needs_rollback)

    def close(self) -> None:
        """Close the connection. An open transaction is rolled back.

        With overlap=True, this method may raise the same errors as rollback().
        """
        self._follow_fork()
        super().close()

    # Methods that the adapter calls

    def _is_in_transaction(self) -> bool:
        return self._state in (ABORTED, FAILED) or (self._state is not ABANDONED and self._db.in_transaction)

    def _run(self, step: Callable[[], T], keyword: str) -> T:
        return self._guard(self._run_statement, step, keyword)

    def _fetch(self, step: Callable[[], T]) -> T:
        return self._guard(self._step, step, "")

    @in_turn
    def _expect_unreported_errors(self) -> None:
        self._check_usable()
        if self._unreported is None:
            self._unreported = UnreportedErrors(self._db, self._file)
        self._observer = self._unreported

    def _close(self) -> None:
        lease, self._lease = self._lease, None
        base = self._file.head
        self._file.is_discarded = True
        self._db.close()
        self._file.xClose()  # SQLite calls it only once, and an exception may have ended that call
        if lease is not None:
            try:
                if lease.base is UNDURABLE and base is not None and self._state is WRITING:
                    self._link.confirm(lease, base)
            finally:
                self._link.release(lease)
        self._report_failure()

    # Exceptions

    def _guard(self, run: Callable[[Callable[[], T]], T], step: Callable[[], T], keyword: str) -> T:
        """Call run(step). If it raises an unexpected exception, abandon the transaction so that nothing is
        committed.

        A signal handler may raise an exception at any function call. So the error path only assigns attributes, and
        _clean_up does the remaining work, at the latest before the next statement.
        """
        self._follow_fork()
        if self._is_running:
            self._check_open()
            return self._run_nested(step, keyword)
        fails_transaction = self._state in (READY, WRITING) and self._db.in_transaction and keyword != "ROLLBACK"
        self._is_running = True
        try:
            self._file.shorten_interval()
            if self._state in (ABANDONED, ABORTED):
                self._clean_up()
            self._statement = _Statement(keyword)
            result = run(step)
            self._note_use()
            if self._state is COMMITTED:
                self._state = READY
            return result
        except BaseException as error:
            state, is_ordinary = self._state, False
            if state in (ABANDONED, ABORTED, FAILED):
                raise
            try:
                has_finished = self._lease is None or (state is WRITING and self._db.in_transaction)
                is_ordinary = has_finished and _is_statement_error(error) and self._file.write_error is None
            finally:
                if not is_ordinary:
                    has_ended = keyword in COMMITS and not self._db.in_transaction  # local tables commit by themselves
                    self._failure = COMMIT_INTERRUPTED if has_ended or state in (COMMITTING, COMMITTED) else INTERRUPTED
                    self._state = ABORTED if fails_transaction else ABANDONED
                elif state is COMMITTED:
                    self._state = READY
            if is_ordinary:
                self._note_use()
                raise
            translated = _translate(error, is_committed=state is COMMITTED)
            if isinstance(translated, ClusterError):
                kind = CommitUnknown if isinstance(translated, CommitUnknown) else TransactionAborted
                self._failure = kind, f"the transaction has failed ({translated})"
            self._clean_up()
            if translated is error:
                raise
            raise translated from error
        finally:
            self._is_running = False
            self._file.restore_interval()

    def _report_failure(self) -> None:
        if self._must_report_failure:
            self._must_report_failure = False
            kind, message = self._failure
            raise kind(f"{message}, and it has read a commit that was not durable yet (overlap)")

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
        file.is_discarded = False
        file.error = file.write_error = None
        if self._unreported is not None:
            self._unreported.needs_rollback = False
        self._state = FAILED if self._state is ABORTED else READY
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
            self._must_report_failure = False
            if self._is_running:  # SQLite is in the middle of a statement that only the parent can finish
                never_free(self)
                self._is_closed = self._is_released = True
            elif self._state in (READY, WRITING) and (self._file.head is not None or self._file.written is not None):
                self._failure = FORKED
                self._state = ABORTED if self._db.in_transaction else ABANDONED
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
                message = f"the transaction was ended, as it was idle for {self._idle_seconds:g} s (idle_seconds)"
                self._failure = TransactionAborted, message
                self._must_report_failure = self._lease is not None and self._lease.base is UNDURABLE
                self._state, self._lease = ABORTED, None
                with contextlib.suppress(StorageError):
                    self._file.end()
            self._watch = None
            return True
        finally:
            del self._turns[keeper]

    def _keeps_lease_for(self, seconds: float) -> bool:
        hub = existing_hub()
        if getcurrent() in self._turns or (getcurrent() is hub and self._is_running):
            return True
        may_be_shared = not self._is_for_one_thread or hub not in (None, getcurrent())
        may_expire = self._idle_seconds is not None and self._used_at + self._idle_seconds < monotonic() + seconds
        return not may_be_shared and not may_expire

    def _is_idle(self) -> bool:
        return self._idle_seconds is not None and monotonic() - self._idle_seconds > self._used_at

    # Statements

    def _run_statement(self, step: Callable[[], T]) -> T:
        keyword = self._statement.keyword
        if self._state is FAILED:
            if keyword != "ROLLBACK":
                self._must_report_failure &= keyword == "ROLLBACK TO"  # Django drops the error of that statement
                kind, message = self._failure
                raise kind(f"{message}: roll back before the next statement")
            self._state = READY
            self._report_failure()
            return None  # type: ignore[return-value]  # the adapter expects that
        if self._unreported is not None:
            self._unreported.check_statement(keyword)
        is_query = keyword in ("SELECT", "VALUES")
        if is_query and (self._file.head is None or not self._db.in_transaction):
            self._ask_for_version()  # also for SELECT 1, with which programs check their database
        if self._open_cursors and not self._db.in_transaction and not (is_query and self._reads_newest_version()):
            self._buffer_results()
        try:
            result = self._start(step)
        except Exception as error:
            # INSERT OR FAIL commits and raises. Any other error of SQLite after a commit comes from a local file.
            is_local_failure = self._state is COMMITTED and _is_local_failure(error)
            is_local_failure |= self._file.write_error is not None
            if _is_statement_error(error) and self._state is not COMMITTING and not is_local_failure:
                self._finish()
            raise
        self._finish()
        return result

    def _start(self, step: Callable[[], T]) -> T:
        changes = self._db.changes()
        try:
            return self._step(step)
        except _StoreReplaced:
            pass
        self._buffer_results()
        self._forget_schema()
        return self._step(partial(start_again, self._db, step, changes))

    def _step(self, step: Callable[[], T]) -> T:
        """Call `step`. If a lock, a write or the commit has failed, raise that error, whatever SQLite made of it."""
        file = self._file
        if self._unreported is not None:
            step = partial(self._unreported.run, step, self._statement.keyword, is_nested=self._statement.is_nested)
        try:
            result = step()
            if file.error is None and file.write_error is None:
                return result
        except apsw.Error:
            if file.error is None and file.write_error is None:
                raise
        except BaseException:
            file.error = None
            raise
        raise file.write_error or file.take_error()

    def _run_nested(self, step: Callable[[], T], keyword: str) -> T:
        """Run a statement that a user-defined SQL function has issued. It uses the database version and the write
        lease of the outer statement."""
        if not _is_called_by_sql():
            raise sqlite3.OperationalError(
                "a signal handler or finalizer can't use the connection during one of its statements"
            )
        if keyword in COMMITS or keyword == "ROLLBACK":
            raise sqlite3.OperationalError("a user-defined function can't end the transaction")
        outer = self._statement
        try:
            self._statement = _Statement(keyword, is_nested=True)
            return self._step(step)
        finally:
            self._statement = outer

    def _reads_newest_version(self) -> bool:
        head = self._file.head
        return head is None or (self._consistency != "stale" and self._link.is_newest(head))

    def _buffer_results(self) -> None:
        """Close the open queries, each of which would keep SQLite at its version."""
        self._drain_cursors(BUFFERED_BYTES + 2 * self._file.page_count * PAGE_BYTES)

    def _finish(self) -> None:
        """Release the write lease and its version, unless SQLite's transaction on the file goes on."""
        lease, file = self._lease, self._file
        if lease is None:
            return
        if self._db.txn_state("main") != apsw.SQLITE_TXN_NONE:
            if self._db.in_transaction:
                return
            self._buffer_results()
        is_committed = self._state is COMMITTED
        if not is_committed and file.has_commit():
            raise TransactionAborted("nothing was committed, because SQLite has ended the transaction without a sync")
        if is_committed:
            file.keep_as_committed(lease.token)
        base = file.head
        file.end()
        is_rollback = self._statement.keyword == "ROLLBACK"
        is_in_doubt = lease.base is UNDURABLE or (lease.base is UNCONFIRMED and not is_rollback)
        if is_in_doubt and base is not None and not is_committed:
            self._link.confirm(lease, base)
        self._lease = None
        if not is_committed:
            self._state = READY
            self._link.release(lease)

    # Methods that the file calls

    def _lock_to_read(self) -> None:
        if self._will_write():
            self._acquire_lease(read_version=None)  # its answer has the newest version, which spares a question
        else:
            self._ask_for_version()
            self._begin_reading()

    def _will_write(self) -> bool:
        """Return True if SQLite is certain to ask for the write lock next."""
        statement = self._statement
        if statement.is_nested:
            return False
        return statement.keyword == "BEGIN IMMEDIATE" or (
            statement.keyword in ROW_WRITES and self._tracer.was_prepared and not _may_have_local_tables(self._db)
        )

    def _lock_to_write(self) -> None:
        if self._statement.is_nested:
            raise sqlite3.OperationalError("a user-defined function can write only after BEGIN IMMEDIATE")
        head = self._file.head
        assert head is not None, "SQLite holds the shared lock"
        may_move_on = self._timeout_seconds and self._db.txn_state("main") == apsw.SQLITE_TXN_NONE
        self._acquire_lease(read_version=None if may_move_on else head.version)
        if self._file.head != head:
            raise apsw.BusyError  # SQLite has read only the header. It drops its lock, and locks the newer version.

    def _ask_for_version(self) -> None:
        if not self._statement.has_asked:
            self._link.ask_for_version(self._consistency, self._file)
            self._statement.has_asked = True

    def _begin_reading(self, commits: Sequence[bytes] = ()) -> None:
        file = self._file
        self._link.begin_reading(file, commits, has_asked=self._consistency != "stale")
        if file.needs_reset:
            file.release_version()
            raise _StoreReplaced("the database is not available: the node has just replaced its page store")

    def _acquire_lease(self, read_version: int | None) -> None:
        """Wait for the write lease, and begin to write on the newest version.

        read_version: the version that the transaction has read, and which must still be the newest.
        """
        link, file = self._link, self._file
        if read_version is not None and link.seen_version > read_version:
            raise _outdated()
        if read_version is None:
            file.release_version()  # the wait may be long
        if link.keeper.is_blocked_by_caller(self._timeout_seconds):
            raise Locked("database is locked: another connection of this thread is writing: end its transaction first")
        link.check_writable()
        end_waiting()  # before the lease, so that other writers do not wait for the fills of a cache
        lease = WriteLease(link.name, overlaps=self._overlaps, idle_seconds=self._idle_seconds, mark=self._token_mark)
        note_origin(lease)
        self._state, self._lease = WRITING, lease
        try:
            link.keeper.keep(lease, self)
            granted = link.acquire(lease, self._timeout_seconds, read_version)
            lease.suspect_since = monotonic()
            if read_version is None:
                self._begin_reading(granted.commits)
                if file.overlay is not None and file.overlay.head.version > granted.durable_version:
                    lease.base = UNDURABLE
            elif granted.version != read_version:
                raise _outdated()
        except sqlite3.Error as error:
            self._state, self._lease = READY, None
            link.keeper.wake()
            if isinstance(error, Locked | _StoreReplaced):  # else the cluster may not answer, so the keeper does it
                link.release(lease)
            raise
        file.begin_writing()

    def _commit(self) -> None:
        if self._state is not WRITING or self._lease is None or not self._is_running or self._file.write_error:
            raise apsw.IOError("the transaction has ended")
        self._state, file = COMMITTING, self._file
        try:
            file.prepare_commit()
            is_still_read = bool(self._open_cursors)
            self._link.commit(self._lease, file, self._timeout_seconds, self._on_progress, is_still_read=is_still_read)
        except BaseException:
            file.is_discarded = True  # SQLite rolls back next
            raise
        self._state = COMMITTED


def _may_have_local_tables(db: apsw.Connection) -> bool:
    """Return whether the connection has attached a file or has used its temporary database."""
    try:
        db.readonly("temp")
    except apsw.SQLError:  # SQLite has not opened it
        return len(db.db_names()) > 2
    return True


def _yield_if_due(timer: YieldTimer) -> bool:
    vfs.wait_within_sqlite(timer.yield_if_due)
    return False  # the statement goes on


def _is_called_by_sql() -> bool:
    """Return whether a nested statement comes from a user's function. SQLite is not reentrant within its VFS."""
    frame = sys._getframe(3)  # the caller of the inner _guard
    while frame.f_back is not None and frame.f_code is not Connection._guard.__code__:
        if frame.f_globals is vars(callbacks):
            return True
        if frame.f_globals is vars(vfs) or frame.f_globals is vars(fast_reads):
            break
        frame = frame.f_back
    return False


def _is_statement_error(error: BaseException) -> bool:
    return isinstance(error, STATEMENT_ERRORS) and not isinstance(error, FATAL_ERRORS)


def _is_local_failure(error: BaseException) -> bool:
    return isinstance(error, apsw.Error) and not isinstance(error, apsw.ConstraintError)


def _outdated() -> Locked:
    return Locked(
        "database is locked: another transaction has committed since this one began to read. Roll back and begin again,"
        " or use BEGIN IMMEDIATE, which waits for its turn",
        is_outdated=True,
    )


def _translate(error: BaseException, *, is_committed: bool) -> BaseException:
    """Convert an error of the page store or of a temporary file to an error of sqlite3. Other errors are returned
    unchanged.

    is_committed: whether the cluster had accepted the statement's commit before the error.
    """
    if isinstance(error, sqlite3.Error) or interrupt_in(error) is not None:
        return error
    if is_committed and isinstance(error, apsw.Error | StorageError | OSError):
        return CommitUnknown(f"the replicated tables are committed, but local ones may not be: {error}")
    if isinstance(error, StorageError | OSError):
        return Unavailable(f"the database is not available: {error}")
    return error


def _is_seconds(seconds: object) -> bool:
    return isinstance(seconds, int | float) and not isinstance(seconds, bool) and seconds >= 0
