"""import_file, export_file and drop: replace or copy a whole database."""

from __future__ import annotations

import errno
import os
import secrets
import sqlite3
import stat
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Literal

import apsw

from geraft.db.connection import Connection
from geraft.db.decimals import rewrite_misrounded
from geraft.db.import_space import check_space
from geraft.errors import Refused
from geraft.files import new_file, sync
from geraft.pages.commands import DROPPED
from geraft.pages.deltas import PAGE_BYTES
from geraft.storage.node_files import check_no_node_file

STEP_PAGES = 1024
"""Number of pages that are copied between two progress reports, and between two syncs of an export."""
STEP_INSTRUCTIONS = 100_000
"""Number of SQLite VM instructions between two progress reports. Python can handle signals at each report."""
SIDE_FILES = ("-wal", "-journal")
"""Suffixes of the files in which SQLite keeps pending changes of a database."""
WITHOUT_LOCKS = "mode=ro&immutable=1"
"""URI parameters for reading a database in WAL mode without write access. No other program may have it open."""
CHECKS = (
    "PRAGMA integrity_check(1)",
    "PRAGMA quick_check(1)",
    "SELECT 'page ' || pageno || ' is invalid' FROM dbstat WHERE pagetype = 'corrupted' LIMIT 1",
)
"""Queries that check a database for corruption, the strictest first. The first two fail for some schemas that use
application-defined functions."""
TABLES = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT GLOB 'sqlite_*' ORDER BY name"
"""The query for the names of the user's tables."""

OnProgress = Callable[[str, int, int], None]
"""A progress callback. It receives the name of the stage, the finished bytes and the total bytes. Both numbers are 0
if they are unknown."""


def import_file(
    store: Any,
    path: str | os.PathLike[str],
    name: str = "default",
    *,
    replace: bool = False,
    rewrite_decimals: bool | None = None,
    timeout: float = 30.0,
    on_progress: OnProgress | None = None,
) -> int:
    """Import an SQLite file as the whole content of the database, in one transaction. Return the database's size in
    bytes.

    store, name, timeout: the same as for connect().
    replace: allow the import to overwrite a database that already has tables.
    rewrite_decimals: SQLite stores decimal numbers as floats, and an older version may have rounded them differently
    from the version that geraft uses. A query that passes such a number as text then misses the row. True corrects such
    values in decimal and numeric columns, and False keeps every bit. By default, the import corrects the columns of
    Django's models, and fails if another column has such values.
    on_progress: a callback that receives the stages "reading", "checking", "converting" (only if the database page size
    is not 4096), "preparing" and "sending".

    The file is not changed, and other processes may use it meanwhile. It is first copied to the temporary directory,
    and checked there. An index on an expression is rebuilt in the copy if geraft's version of SQLite computes other
    values for it than Python's version. An index that your program has built with a Unicode version of lower() or
    upper() stays as it is.

    rewrite_decimals changes only the last bit of a value, and runs no triggers. It corrects only numbers of up to 15
    significant digits. A column of another type than decimal or numeric stays unchanged, even if a foreign key connects
    it to a corrected column. As a side effect, the last bit also changes in about one of 250 computed values, such as
    the results of `price * 1.1`.

    The import can fail with the same errors as any commit. It can also raise the following errors before it writes
    anything:

    - OSError if the file is missing.
    - sqlite3.DatabaseError if the file is damaged or is not a database, if an index depends on another replaced
      function of SQLite, or if the decimals can't be corrected, for example because of a unique constraint.
    - `Refused` if the target database has tables and `replace` is false.
    - geraft.db.Full if this machine or a majority of the voters has too little disk space. This check precedes the
      copying of the file.

    geraft converts a file whose database page size is not 4096 bytes. The conversion needs space for a second copy in
    the temporary directory, and the nodes' free disk space is checked only afterwards. geraft can't convert a file
    whose schema uses functions or collations that your program defines. Such a file must already have the right
    database page size, and it is checked less thoroughly for corruption.

    Memory use does not grow with the file. The imported data is buffered in the node's data directory until the commit.
    Every node then stores the data both in its log and in its database files. In a cluster of one or two voters, the
    snapshots also contain the data.

    The database keeps the text encoding of the file. If the import replaces a database that had a different encoding,
    open connections raise OperationalError until they are reopened.
    """
    report = on_progress or _ignore
    with closing(Connection(store, name, timeout=timeout)) as connection:
        if not replace:
            _check_empty(connection._run(partial(_has_tables, connection), "SELECT"), name)  # spares the copy
        check_room = partial(check_space, connection._link, connection._file.spill_directory, _size_of(connection))
        page_count, page_bytes = _measure_file(path, timeout)
        file_bytes = page_count * page_bytes
        needs_conversion = page_bytes != PAGE_BYTES  # which may make the file much smaller
        check_room(copy_bytes=file_bytes, new_bytes=0 if needs_conversion else file_bytes)
        with _checked_copy(path, timeout, report, rewrite_decimals) as source:
            if needs_conversion:
                check_room(copy_bytes=0, new_bytes=source.pragma("page_count") * PAGE_BYTES)

            def overwrite() -> None:
                _check_empty(not replace and _has_tables(connection), name)
                _copy_pages(source, connection._db, partial(report, "preparing"))

            connection._on_progress = partial(report, "sending")
            with _translating_errors(f"{path} could not be imported"):
                connection._run(overwrite, "BEGIN IMMEDIATE")
            return int(source.pragma("page_count")) * PAGE_BYTES


def export_file(
    store: Any,
    path: str | os.PathLike[str],
    name: str = "default",
    *,
    overwrite: bool = False,
    consistency: Literal["linearizable", "stale"] = "linearizable",
    on_progress: OnProgress | None = None,
) -> int:
    """Write a consistent copy of the database to a plain SQLite file, without blocking writers. Return the file's size
    in bytes.

    store, name, consistency: the same as for connect().
    on_progress: a callback that receives the stage "writing".

    The file appears once it is complete and synced, and only its owner can read it.

    Raises FileExistsError if the path exists and `overwrite` is false, or if the path points to one of a node's own
    files. Raises Refused if nothing was ever written to the database. The export can also fail with the same errors as
    any read of the database.
    """
    report = on_progress or _ignore
    target = os.path.abspath(path)
    check_target(target, overwrite)
    temporary = os.path.join(os.path.dirname(target), f"geraft-{secrets.token_hex(8)}.temporary")

    def after_step(done_bytes: int, total_bytes: int) -> None:
        sync(temporary)  # one large sync at the end would delay the syncs of the node's log, and so all writes
        report("writing", done_bytes, total_bytes)

    with closing(Connection(store, name, consistency=consistency, idle_seconds=None)) as connection:
        connection.execute("BEGIN")
        _check_exists(connection, name)
        with ExitStack() as stack, new_file(target, temporary) as descriptor:
            stack.callback(os.close, descriptor)
            with _translating_errors(f"{target} could not be written"), closing(_open_scratch(temporary)) as file:
                connection._run(partial(_copy_pages, connection._db, file, after_step), "SELECT")
            check_target(target, overwrite)
            return os.fstat(descriptor).st_size


def drop(store: Any, name: str, *, timeout: float = 30.0) -> None:
    """Delete a database on all nodes, in one transaction. Open connections see an empty database afterwards. If the
    deleted database had a text encoding other than UTF-8, you must reopen them.

    store, name, timeout: the same as for connect().

    Raises Refused if there is no such database. The call can also fail with the same errors as any commit.
    """
    with closing(Connection(store, name, timeout=timeout)) as connection, closing(apsw.Connection("")) as empty:
        connection.execute("BEGIN")
        _check_exists(connection, name)
        connection.execute("ROLLBACK")
        empty.execute(f"PRAGMA page_size = {PAGE_BYTES}; PRAGMA user_version = 0")  # creates the first page
        connection._token_mark = DROPPED
        with _translating_errors(f"the database {name!r} could not be dropped"):
            connection._run(partial(_copy_pages, empty, connection._db, partial(_ignore, "")), "BEGIN IMMEDIATE")


def tables_of_file(path: str | os.PathLike[str], timeout: float) -> list[str]:
    """Return the names of the tables in a file that is to be imported. Raises OSError or sqlite3.DatabaseError."""
    _measure_file(path, timeout)  # refuses a pipe, on which SQLite would wait
    with _reading(path, timeout) as source:
        return [table for (table,) in source.execute(TABLES)]


def _check_exists(connection: Connection, name: str) -> None:
    """Raise Refused unless the database exists. The connection must be in a transaction."""
    page_count, head = connection.execute("PRAGMA page_count").fetchone()[0], connection._file.head
    if not page_count or (head is not None and head.is_dropped):
        raise Refused(f"there is no database {name!r}: geraft status lists the databases")


def _ignore(stage: str, done_bytes: int, total_bytes: int) -> None:
    pass


def _size_of(connection: Connection) -> int:
    """Return the size of the database in bytes. Unlike PRAGMA page_count, this works if its schema is damaged."""
    connection.execute("PRAGMA schema_version").fetchall()
    return connection._file.page_count * PAGE_BYTES


def _has_tables(connection: Connection) -> bool:
    return bool(connection._db.execute("SELECT 1 FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*' LIMIT 1").fetchall())


def _check_empty(has_tables: bool, name: str) -> None:
    if has_tables:
        raise Refused(
            f"the database {name!r} has tables: choose another name (--name), or replace it (--replace, replace=True)"
        )


def check_target(path: str, overwrite: bool) -> None:
    """Raise FileExistsError if an export must not be written to this path."""
    check_no_node_file(path)
    if os.path.lexists(path) and not stat.S_ISREG(os.lstat(path).st_mode):
        raise FileExistsError(f"{path} exists and is not a regular file: choose another name")
    if os.path.lexists(path) and not overwrite:
        raise FileExistsError(f"{path} exists: choose another name, or replace it (--force, overwrite=True)")
    for suffix in SIDE_FILES:
        if os.path.lexists(path + suffix):
            raise FileExistsError(
                f"{path}{suffix} exists, and SQLite would apply it to the new file: close the programs that use"
                " the database, or choose another name"
            )


def find_damage_in_copy(path: str) -> str:
    """Return the first fault in a temporary copy of a database; "" if there is none. May change the copy."""
    try:
        with closing(_open_scratch(path)) as copy:
            _report_statements(copy, lambda: None)  # lets Python handle signals
            if (damage := _find_damage(copy)) and _is_sound_but_for_indexes(copy):
                copy.execute("REINDEX EXPRESSIONS")  # the program may have replaced functions of SQLite
                return _find_damage(copy)
            return damage
    except (apsw.CorruptError, apsw.NotADBError, apsw.SQLError) as error:
        return str(error)
    except apsw.Error as error:
        raise OSError(f"{path} can't be checked: {error}") from error


def _copy_pages(source: apsw.Connection, target: apsw.Connection, after_step: Callable[[int, int], None]) -> None:
    """Replace all pages of the target. The copy commits with its last step; an earlier exception rolls it back."""
    with target.backup("main", source, "main") as backup:
        while not backup.done:
            backup.step(STEP_PAGES)
            after_step((backup.page_count - backup.remaining) * PAGE_BYTES, backup.page_count * PAGE_BYTES)


def _uri_of(path: str | Path) -> str:
    """Return the URI of an absolute path. Unlike a path, a URI can pass bytes that are not UTF-8 to APSW."""
    return Path(path).as_uri()


def _open_scratch(path: str) -> apsw.Connection:
    """Open a scratch database without crash safety. No other connection uses the file, and it is deleted after an
    error."""
    file = apsw.Connection(_uri_of(path), apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_URI)
    file.execute("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA foreign_keys = OFF").fetchall()
    file.pragma("ignore_check_constraints", True)  # a row that violates one is no damage to the file
    return file


@contextmanager
def _translating_errors(context: str) -> Iterator[None]:
    """Raise sqlite3.DatabaseError, with the context before the message, for errors of APSW."""
    try:
        yield
    except (apsw.Error, UnicodeDecodeError) as error:  # the latter for a name in Latin-1
        raise sqlite3.DatabaseError(f"{context}: {error}") from error


# The source of an import ----------------------------------------------------------------------------------------------


def _measure_file(path: str | os.PathLike[str], timeout: float) -> tuple[int, int]:
    """Return the page count and the page size of an SQLite file, including its free pages and those in its WAL."""
    found = os.stat(path)
    if not stat.S_ISREG(found.st_mode) or not found.st_size:
        raise sqlite3.DatabaseError(f"{path} is not an SQLite database: it is empty, or not a regular file")
    if not os.access(path, os.R_OK):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), os.fspath(path))
    with _reading(path, timeout) as source:
        return source.execute("PRAGMA page_count").fetchone()[0], source.execute("PRAGMA page_size").fetchone()[0]


@contextmanager
def _checked_copy(
    path: str | os.PathLike[str], timeout: float, report: OnProgress, rewrites_decimals: bool | None
) -> Iterator[apsw.Connection]:
    """Yield a temporary copy of an SQLite file, checked for damage and with pages of PAGE_BYTES."""
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="geraft-import-"))
        copied, converted = os.path.join(directory, "copied"), os.path.join(directory, "converted")
        _copy_file(path, copied, timeout, report)
        with _translating_errors(f"{path} is damaged"):
            copy = stack.enter_context(closing(_open_scratch(copied)))
            _report_statements(copy, partial(report, "checking", 0, 0))
            if (damage := _find_damage(copy)) and not _is_sound_but_for_indexes(copy):
                raise sqlite3.DatabaseError(f"{path} is damaged: {damage}")
            if damage and not _reconcile_indexes(copy, copied):
                raise sqlite3.DatabaseError(
                    f"{path} is damaged, or its program replaces a function or a collation of SQLite: {damage}. Drop"
                    " that index in a copy of the file, import the copy, and let your program create the index again"
                )
        if rewrites_decimals is not False:
            advice = (
                "drop the indexes that need your program's functions in a copy of the file, and create them again after"
                " the import; with --keep-decimals or rewrite_decimals=False, queries miss the misrounded values"
            )
            with _translating_errors(f"nothing was imported, as the decimals of {path} can't be corrected ({advice})"):
                rewrite_misrounded(copy, is_requested=bool(rewrites_decimals))
        if copy.pragma("page_size") != PAGE_BYTES:
            _report_statements(copy, partial(report, "converting", 0, 0))
            advice = f"run PRAGMA journal_mode = DELETE, PRAGMA page_size = {PAGE_BYTES} and VACUUM in its program"
            with _translating_errors(f"the page size of {path} can't be converted here ({advice})"):
                copy.execute(f"PRAGMA page_size = {PAGE_BYTES}; VACUUM INTO ?", (converted,))
            copy.close()
            os.unlink(copied)
            copy = stack.enter_context(closing(_open_scratch(converted)))
        yield copy


def _report_statements(file: apsw.Connection, report: Callable[[], None]) -> None:
    def go_on() -> bool:
        report()
        return False  # True would interrupt the statement

    report()
    file.set_progress_handler(go_on, STEP_INSTRUCTIONS)


def _copy_file(path: str | os.PathLike[str], target: str, timeout: float, report: OnProgress) -> None:
    """Copy the committed content of a database, including the commits in its WAL."""
    with _reading(path, timeout) as source, closing(sqlite3.Connection(target)) as copy:
        page_bytes = source.execute("PRAGMA page_size").fetchone()[0]
        copy.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
        source.backup(
            copy,
            pages=STEP_PAGES,
            progress=lambda _, left, total: report("reading", (total - left) * page_bytes, total * page_bytes),
        )


@contextmanager
def _reading(path: str | os.PathLike[str], timeout: float) -> Iterator[sqlite3.Connection]:
    """Yield a connection that reads one version of the file. Errors of SQLite get a message that names the file.

    Uses the sqlite3 module and not APSW, because the calling program may have the file open through sqlite3. If a
    second SQLite library closed the file, the process would lose its locks on the file.
    """
    file = Path(path).resolve()
    mode, before = _choose_mode(file), file.stat()
    try:
        uri = f"{_uri_of(file)}?{mode}"
        with closing(sqlite3.Connection(uri, timeout=timeout, isolation_level=None, uri=True)) as source:
            source.execute("BEGIN")  # without it, each commit of another program would restart a copy
            source.execute("PRAGMA schema_version").fetchall()
            page_bytes = source.execute("PRAGMA page_size").fetchone()[0]
            if before.st_size % page_bytes:  # SQLite would read zeros for the rest of the last page
                raise sqlite3.DatabaseError("it is damaged: the file ends within a page, so it may be truncated")
            yield source
        if mode == WITHOUT_LOCKS and file.stat().st_mtime_ns != before.st_mtime_ns:
            raise sqlite3.OperationalError(
                "another program has changed it during the import: run the import as the user who owns the file"
            )
    except sqlite3.Error as error:
        reason = {
            "SQLITE_FULL": f"{tempfile.gettempdir()} has no space for a copy: set TMPDIR to another directory",
            "SQLITE_READONLY_ROLLBACK": "it has the journal of a crashed program: open it once with SQLite",
        }.get(getattr(error, "sqlite_errorname", ""), error)
        raise sqlite3.DatabaseError(f"{path} can't be imported: {reason}") from error


def _choose_mode(path: Path) -> str:
    """Return URI parameters for opening the database so that SQLite neither changes it nor leaves files beside it."""
    if any(os.path.exists(f"{path}{suffix}") for suffix in SIDE_FILES):
        return "mode=ro"  # a writable connection would apply that file to the database
    if all(os.access(each, os.W_OK, effective_ids=True) for each in (path, path.parent)):
        return "mode=rw"  # a read-only connection can't delete the empty WAL that it creates
    with path.open("rb") as file:
        is_in_wal_mode = file.read(20)[18:] == b"\2\2"
    return WITHOUT_LOCKS if is_in_wal_mode else "mode=ro"


def _find_damage(file: apsw.Connection) -> str:
    """Return the first fault that the strictest possible check finds; "" if there is none."""
    for check in CHECKS:
        try:
            rows = file.execute(check).fetchall()
        except apsw.SQLError:
            if check is CHECKS[-1]:
                raise
        else:
            break
    return "" if rows in ([], [("ok",)]) else str(rows[0][0])


def _is_sound_but_for_indexes(file: apsw.Connection) -> bool:
    with suppress(apsw.SQLError):
        return bool(file.pragma("quick_check", 1) == "ok")
    return False


def _reconcile_indexes(file: apsw.Connection, path: str) -> bool:
    """Find out why the content of an index differs from its table, and return whether the file can be used then.

    If Python's SQLite finds no fault, the versions differ, and the indexes on expressions are rebuilt. For example,
    3.40 converts a float to a text of 15 digits, and APSW's SQLite to one of up to 17. Otherwise the program may have
    replaced lower() and upper(), which change only ASCII letters. Its indexes must then stay as they are.
    """
    with suppress(sqlite3.Error), closing(sqlite3.Connection(path)) as older:
        older.execute("PRAGMA ignore_check_constraints = ON")
        if older.execute(CHECKS[0]).fetchall() == [("ok",)]:
            file.execute("REINDEX EXPRESSIONS")
            return not _find_damage(file)
    for name in ("lower", "upper"):
        file.create_scalar_function(name, partial(_change_case, name), 1, deterministic=True)
    return not _find_damage(file)


def _change_case(method: str, value: Any) -> Any:
    return None if value is None else getattr(str(value), method)()
