"""Writer: does the statements of the log on one connection, many entries in one transaction."""

from __future__ import annotations

import contextlib
import sqlite3
from itertools import count
from zlib import crc32

from geraft.app import LogTime
from geraft.common.logs import Logger
from geraft.errors import ArgumentRefused, Refused
from geraft.replicated.unknown_commands import LeftOut
from geraft.sql.authorizers import Guard
from geraft.sql.functions import LogFunctions
from geraft.sql.queries import result_of
from geraft.sql.result import Result
from geraft.sql.statements import (
    OWN_PREFIX,
    OWN_SQLITE,
    Malformed,
    Statement,
    check_statement,
    pack_error,
    pack_results,
    read_call,
)

log = Logger(__name__)

ID_MAX = 2**63 - 1

NO_LAST_ID = f"INSERT OR REPLACE INTO temp.{OWN_PREFIX}_nothing VALUES (0)"
"""Makes last_insert_rowid() 0, as it is for a connection that has just been opened, whatever this one did before."""


STEPS = 1_000_000
LOOKS_MAX = 1000
"""A statement that takes so many times STEPS of SQLite's machine, about a minute, is refused on every node.

It might never end, and then no restart would help: it stands in the log.
"""

OF_THIS_NODE = frozenset(
    {
        *(sqlite3.SQLITE_PERM, sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_NOMEM),
        *(sqlite3.SQLITE_READONLY, sqlite3.SQLITE_INTERRUPT, sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CORRUPT),
        *(sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_PROTOCOL, sqlite3.SQLITE_NOTADB),
    }
)
"""What SQLite says when the machine is the trouble, and not the statement: it is asked again.

SQLITE_FULL is not among them. It means a full disk, or a table that has no id left, which is so on every node. As
nothing is written to a disk before the commit, a statement can only mean the second.
"""


class _TooLong(Exception):
    """A statement has taken about as many steps as it may."""


class Writer:
    """The open transaction, which holds the entries since the last commit. For one thread at a time.

    Each entry is a savepoint in it. One that fails is taken back alone. If SQLite gives up the whole transaction, for a
    full disk or by ROLLBACK as a conflict clause, the entries before are done again.
    """

    def __init__(self, connection: sqlite3.Connection, path: str) -> None:
        """connection: to the database at path, which belongs to the writer from now on."""
        self.connection = connection
        self._path = path
        self._guard = Guard()
        self._functions = LogFunctions()
        self._since: list[tuple[bytes, int, LogTime]] = []  # what the transaction holds, should it be lost
        self._version = 0  # as SQLite counts what other connections write
        self._looks = 0  # at the statement that runs
        self._counts_exactly = False
        self._exact_runs = count()
        self.left_out = LeftOut(log)
        self._other_version = 0  # of SQLite, that another node was the first to have
        self.answered: int | None = None
        """A checksum of what was answered since somebody asked for it; None if nobody has yet."""
        connection.execute(f"CREATE TABLE temp.{OWN_PREFIX}_nothing (id INTEGER PRIMARY KEY)")
        self._functions.put_into(connection)
        connection.set_authorizer(self._guard)
        connection.set_progress_handler(self._look, STEPS)
        try:
            self.lock()
        except BaseException:
            self._functions.close()
            raise

    def write(self, request: bytes, entry_index: int, time: LogTime) -> bytes:
        """Do what the entry says; gives the results or the error, as bytes.

        Raises what has nothing to do with the statements: then nothing of the entry is done, and it may come again.
        """
        self.begin()
        answer, changed = self._apply(request, entry_index, time)
        if changed:
            self._since.append((request, entry_index, time))
            if self.answered is not None:
                self.answered = crc32(answer, self.answered)
        return answer

    def commit(self) -> None:
        """Keep what the transaction holds, and begin the next one. If it raises, begin() does all of it again."""
        self.connection.execute("COMMIT")
        self._since.clear()
        with contextlib.suppress(sqlite3.OperationalError):  # the next write tries again, and says so
            self.lock()

    def forget(self) -> None:
        """Give up what is not committed."""
        self.answered = None
        self._give_up()
        self._since.clear()

    def close(self) -> None:
        self.forget()
        self.connection.close()
        self._functions.close()

    def begin(self) -> None:
        """Be in a transaction that holds all since the last commit."""
        if self.connection.in_transaction:
            return
        self.lock()
        try:
            for request, index, time in self._since:
                self._apply(request, index, time)
        except BaseException:
            self._give_up()
            raise

    def lock(self) -> None:
        """Begin the next transaction, from now on and not with the first write: who else writes finds it locked.

        What another program writes is on this node alone, and statements would do other things here than elsewhere.
        """
        connection = self.connection
        connection.execute("BEGIN IMMEDIATE")
        (version,) = connection.execute("PRAGMA data_version").fetchone()
        if version != self._version:
            if self._version:
                log.error(
                    "%s was written to by another program, so it is not what the other nodes have. Stop this node,"
                    " remove the file, and start it again: then it is made anew",
                    self._path,
                )
            self._version = version

    def _give_up(self) -> None:
        with contextlib.suppress(sqlite3.Error):
            self.connection.rollback()

    def _apply(self, request: bytes, index: int, time: LogTime) -> tuple[bytes, bool]:
        """The answer, and whether something was done. Raises what has nothing to do with the statements."""
        try:
            sqlite, statements = read_call(request)
        except Malformed as error:
            self.left_out.tell(
                f"it is no SQL: {error}",
                "If the directory is of another app, stop this node, and open it with that one",
                knows_any=self.knows_any,
            )
            return pack_error(Refused(str(error))), False
        if sqlite != OWN_SQLITE and sqlite and not self._other_version:
            self._note_version(sqlite)
        connection = self.connection
        self._functions.begin(index, time)
        connection.execute("SAVEPOINT entry")
        results: list[Result] = []
        try:
            connection.execute(NO_LAST_ID)
            for statement in statements:
                results.append(self._run(statement))
            answer = pack_results(results)
            connection.execute("RELEASE entry")
        except _TooLong:
            self._take_back()
            return self._apply_exactly(request, index, time)
        except BaseException as error:
            self._take_back()
            failed = _answer_to(error, len(results) + 1 if len(statements) > 1 else 0)
            if failed is None:
                raise
            return failed, False
        return answer, True

    @property
    def knows_any(self) -> bool:
        """Whether anything stands in the database beside what is ours."""
        named = "SELECT 1 FROM sqlite_schema WHERE tbl_name != ? AND name NOT LIKE 'sqlite_%' LIMIT 1"
        return self.connection.execute(named, (OWN_PREFIX,)).fetchone() is not None

    def _note_version(self, sqlite: int) -> None:
        self._other_version = sqlite
        other, own = (f"{number // 1_000_000}.{number // 1000 % 1000}" for number in (sqlite, OWN_SQLITE))
        log.warning(
            "%s: another node has SQLite %s, and this one has %s. Give all nodes the same, or one of them may come to"
            " store something else",
            self._path,
            other,
            own,
        )

    def _run(self, statement: Statement) -> Result:
        sql, parameters, many = statement
        keyword = check_statement(sql)
        guard, functions, connection = self._guard, self._functions, self.connection
        guard.begin(sql)
        self._looks = 0
        if self._counts_exactly:
            sql += f"\n-- {next(self._exact_runs)}"  # another text, so it is prepared anew, and counts from 0
        try:
            result = result_of((connection.executemany if many else connection.execute)(sql, parameters))
        except sqlite3.Error as error:
            if self._looks >= self._looks_max:
                if not self._counts_exactly:
                    raise _TooLong from error
                raise Refused(
                    f"it takes more than {LOOKS_MAX * STEPS:,} steps: do it in parts, if it ends at all"
                ) from error
            refusal = guard.refusal or functions.refusal
            if refusal:
                raise Refused(refusal) from error
            raise
        finally:
            guard.begin(None)
        if keyword == "ANALYZE":
            self._forget_own_statistics()
        if result.lastrowid == ID_MAX:
            raise Refused("a row has the largest id there is, after which SQLite draws ids at random on each node")
        return result

    @property
    def _looks_max(self) -> int:
        return LOOKS_MAX if self._counts_exactly else LOOKS_MAX - 1

    def _look(self) -> bool:
        """Whether the statement has taken too many steps. Called by SQLite each time that it has taken STEPS."""
        self._looks += 1
        return self._guard.is_asked and self._looks >= self._looks_max

    def _apply_exactly(self, request: bytes, index: int, time: LogTime) -> tuple[bytes, bool]:
        """Do the entry again, and count its steps so that every node comes to the same number.

        SQLite goes on counting where a statement that is used again has ended the last time, and so looks up to once
        earlier. Whoever has that much less left is no judge yet.
        """
        self._counts_exactly = True
        try:
            self.begin()
            return self._apply(request, index, time)
        finally:
            self._counts_exactly = False

    def _forget_own_statistics(self) -> None:
        """ANALYZE counts the records too, which differ from node to node."""
        tables = "SELECT name FROM sqlite_schema WHERE name LIKE 'sqlite_stat_'"
        for (name,) in self.connection.execute(tables).fetchall():
            self.connection.execute(f"DELETE FROM {name} WHERE tbl = '{OWN_PREFIX}'")

    def _take_back(self) -> None:
        """Undo the entry; if even that fails, or SQLite has undone more, the next begin() does the others again."""
        connection = self.connection
        try:
            if connection.in_transaction:
                connection.execute("ROLLBACK TO entry")
                connection.execute("RELEASE entry")
        except sqlite3.Error:
            self._give_up()


def _answer_to(error: BaseException, place: int) -> bytes | None:
    """What the caller gets, on every node alike; None for an error that has nothing to do with the statements."""
    if isinstance(error, ArgumentRefused | ValueError | TypeError):  # of sqlite3, for parameters that are none
        return pack_error(sqlite3.ProgrammingError(str(error)), place)
    if not isinstance(error, sqlite3.Error | OverflowError | Refused):
        return None
    code = getattr(error, "sqlite_errorcode", None)
    # A search index whose tables somebody has written to is damaged on every node.
    if code is not None and code & 0xFF in OF_THIS_NODE and code != sqlite3.SQLITE_CORRUPT_VTAB:
        return None
    return pack_error(error, place)
