"""DatabaseApp: the state machine behind a Database. It executes the statements of the log on a file of this node.

The file is in WAL mode with synchronous=NORMAL, so a commit does not wait for the disk. This is safe because a majority
of the nodes has already synced the entries to its log. After a power failure, SQLite returns to an earlier commit,
which includes the node's own records at that time, and the node applies the later entries again. The log still has
these entries, because it is truncated only up to a snapshot, and the file is synced before a snapshot is considered
complete.

writer.py executes the entries, many of them in one transaction.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import msgpack

from geraft.app import DiskRaftApp, LogTime, MakeSnapshot
from geraft.common.level_rules import RULES
from geraft.common.logs import Logger
from geraft.common.scratch_directory import ScratchDirectory
from geraft.errors import ConfigError, ReadFailed, StorageCorrupt, StorageFailed
from geraft.files import make_directory, sync, wait_for_disk, why_denied
from geraft.objects.omitted import OmittedEntries, add_omit_hint, omit_instructions
from geraft.replicated.costly_commands import CostlyCommand, LeaderFirst
from geraft.replicated.fetch_need import FetchNeed
from geraft.replicated.space_needs import ADDS, CHANGES, REMOVES, SpaceNeed
from geraft.runtime.extension import NodeExtension, OffersExtras
from geraft.simple import FileRepository
from geraft.sql.hashes import hash_sample
from geraft.sql.light_calls import REFUSED_ANSWER, CostlyCall
from geraft.sql.limits import VALUE_BYTES_MAX, limit_memory
from geraft.sql.queries import QueryRunner
from geraft.sql.snapshots import (
    INTERNAL_TABLE,
    DatabaseCopy,
    connect,
    copy_bytes,
    create_database,
    install_copy,
    remove_database,
    room_to_install,
)
from geraft.sql.statements import peek_keywords, read_statements
from geraft.sql.writer import FIRST_RULES, StatementWriter
from geraft.storage.sqlite_file import WalGuard

log = Logger(__name__)

FILE_NAME = "data.db"
WAL_BYTES_WARNED = 256 * 1024 * 1024
"""Size of the WAL at which a warning is logged; the next one follows when the size has doubled."""
WAL_BYTES_KEPT = 64 * 1024 * 1024

SETTINGS = (
    *("synchronous = NORMAL", "foreign_keys = ON", "temp_store = MEMORY", f"journal_size_limit = {WAL_BYTES_KEPT}"),
    "secure_delete = FAST",  # some builds would overwrite all freed pages, for which a nearly full disk has no room
    "fullfsync = ON",  # for macOS, whose fsync does not keep writes in order
    "cache_spill = OFF",  # writer.NODE_ERRORS relies on it: nothing is written to the disk before the commit
)

# Names of records in the internal table. Snapshots contain those that begin with "app/".
TIME_RECORD = "app/time"
"""Key of the record with the log time."""
LONGEST_CALL_RECORD = "app/longest call"
"""Key of the record with the size of the largest call so far. The record is stored only once that size raises the
size limit for values (limits.VALUE_BYTES_MAX)."""
OMITTED_RECORD = "app/left out"
"""Key of the record with the entries that every node has omitted; see OmittedEntries."""
UNKNOWN_COMMAND_RECORD = "left-out"
"""Key of the record with the reason why the first unknown command was skipped. It is stored because a restarted node
does not read applied commands again.
"""
CREATE_INTERNAL_TABLE = f"CREATE TABLE IF NOT EXISTS {INTERNAL_TABLE} (name TEXT PRIMARY KEY, value BLOB) WITHOUT ROWID"
STORE_RECORD = f"INSERT OR REPLACE INTO {INTERNAL_TABLE} VALUES (?, ?)"
DELETE_RECORD = f"DELETE FROM {INTERNAL_TABLE} WHERE name = ?"


def data_path(snapshots_path: str) -> str:
    """Path of the database of a node with this snapshot directory: n1/data.db for n1/snapshots."""
    directory, name = os.path.split(snapshots_path)
    if name == "snapshots":
        return os.path.join(directory, FILE_NAME)
    return f"{snapshots_path.removesuffix('-snapshots')}-{FILE_NAME}"


class _SqlExtension(NodeExtension):
    def __init__(self, app: DatabaseApp) -> None:
        self._app = app

    def has_skipped_commands(self) -> bool:
        return bool(self._app._writer.unknown_commands.reason)

    def on_stuck(self, index: int) -> str:
        return self._app._omit_instructions_for(index)

    def before_fetch(self, size_bytes: int, chunks: Iterator[bytes]) -> tuple[FetchNeed, Iterator[bytes]]:
        return room_to_install(size_bytes, self._app.path), chunks

    def fetch_need(self, estimated_bytes: int) -> FetchNeed:
        return room_to_install(copy_bytes(self._app.path, estimated_bytes), self._app.path)

    def space_need(self, command: bytes) -> SpaceNeed:
        """A call beyond the limits of peek_keywords counts as adding data, even if it only deletes rows."""
        try:
            keywords = peek_keywords(command)
        except ValueError:
            return CHANGES
        if keywords is None or keywords & {"CREATE", "INSERT", "REPLACE"}:
            return ADDS
        if keywords <= {"DELETE", "DROP"}:
            return REMOVES
        return CHANGES


class DatabaseApp(DiskRaftApp, OffersExtras):
    """The state machine that holds one node's copy of a Database. Pass it to RaftNode or RaftHost. geraft.open creates
    it automatically.

        node = RaftNode(DatabaseApp(), SqliteStorage("n1/log.db"), ...)
        db = Database.over(node, path="n1/data.db")

    The database file is stored beside the node's log. If the log is kept in memory, the file is in a temporary
    directory.
    """

    reads_in_callers = False  # a query may take long
    leader_first: LeaderFirst | None = None
    """An internal helper for expensive commands. The node that runs this state machine sets the attribute."""
    state_hash_version = 2  # the same for all versions of SQLite, so that nodes with different ones are compared

    def __init__(self) -> None:
        self.path = ""
        self.durable_snapshots = False
        self._is_placed = False
        self._temporary: ScratchDirectory | None = None
        self._repository: FileRepository | None = None
        self._time = LogTime()
        self._omitted = OmittedEntries() or None
        self._omitted_before: set[str] = set()
        self._wal_bytes_warned = WAL_BYTES_WARNED
        self._newest = 0, b""  # the entry that was begun last

    # The file

    def keep_beside(self, path: str) -> None:
        self._is_placed, self.durable_snapshots = True, bool(path)
        self.snapshots_directory = path
        self.path = data_path(path) if path else ""

    def open(self) -> Mapping[str, bytes]:
        if not self._is_placed:
            raise ConfigError("the DatabaseApp has no place for its files: its wrapper must pass keep_beside() on")
        if not self.path:
            self._temporary = ScratchDirectory(prefix="geraft-sql-")
            self.keep_beside(os.path.join(self._temporary.name, "snapshots"))
        path = self.path
        for file in (path, f"{path}-wal", f"{path}-shm"):
            if reason := why_denied(file, os.R_OK | os.W_OK):
                raise StorageFailed(reason, path=file)
        try:
            make_directory(os.path.dirname(path))
            self._repository = FileRepository(self.snapshots_directory)
            for leftover in ("-copy", "-install"):
                remove_database(path + leftover)
            if not os.path.exists(path):
                with create_database(path) as connection:
                    connection.execute("PRAGMA journal_mode = WAL").fetchone()
                sync(os.path.dirname(path))
            with contextlib.ExitStack() as stack:
                connection = stack.enter_context(contextlib.closing(self._connect()))
                (mode,) = connection.execute("PRAGMA journal_mode = WAL").fetchone()
                if mode != "wal":
                    raise StorageFailed(
                        f"{path} can't be in WAL mode: put it on a file system that supports it, such as one of a"
                        " local disk",
                        path=path,
                    )
                connection.execute(CREATE_INTERNAL_TABLE)
                records = dict(connection.execute(f"SELECT name, value FROM {INTERNAL_TABLE}"))
                self._wal_guard = WalGuard(path)
                self._writer = StatementWriter(connection, path, self._connect)
                self._writer.unknown_commands.reason = records.get(UNKNOWN_COMMAND_RECORD, b"").decode()
                stack.pop_all()
        except (sqlite3.Error, OSError) as error:
            if getattr(error, "sqlite_errorcode", 0) & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
                raise StorageCorrupt(
                    f"{path} is damaged: {error}. Remove it: the node then creates it again from its log and snapshots",
                    path=path,
                ) from error
            raise StorageFailed(f"{path} can't be used: {error}", path=path) from error
        self._queries = QueryRunner(path, lambda: self._writer.longest_call_bytes)
        self._restore_records(records)
        return records

    def _connect(self) -> sqlite3.Connection:
        """Open a connection for the writer."""
        with contextlib.ExitStack() as stack:
            connection = stack.enter_context(contextlib.closing(connect(self.path, "rw")))
            limit_memory(connection)
            for setting in SETTINGS:
                connection.execute(f"PRAGMA {setting}")
            stack.pop_all()
        return connection

    def _restore_records(self, records: Mapping[str, bytes]) -> None:
        """Load the app's own records from the database. FIRST_RULES apply until feature_level_raised is called."""
        self._time = LogTime(*msgpack.unpackb(records[TIME_RECORD])) if TIME_RECORD in records else LogTime()
        self._writer.longest_call_bytes = int(records.get(LONGEST_CALL_RECORD, 0))
        self._writer.rules = FIRST_RULES
        self._omitted_before = set(records.get(OMITTED_RECORD, b"").decode().split())

    def close(self) -> None:
        if not hasattr(self, "_queries"):
            return
        self._queries.close()
        self._writer.discard()
        self._wal_guard.release_locks()
        self._writer.close()
        self._wal_guard.close()
        if self._temporary is not None:
            self._temporary.cleanup()

    def commit(self, records: Mapping[str, bytes | None], entry_index: int) -> None:
        writer = self._writer
        writer.ensure_transaction()
        writer.lift_value_limit()
        stored = [(name, value) for name, value in records.items() if value is not None]
        stored.append((TIME_RECORD, msgpack.packb(self._time)))
        if 2 * writer.longest_call_bytes > VALUE_BYTES_MAX:
            stored.append((LONGEST_CALL_RECORD, b"%d" % writer.longest_call_bytes))
        if self._omitted_before:
            stored.append((OMITTED_RECORD, " ".join(sorted(self._omitted_before)).encode()))
        if reason := writer.unknown_commands.reason:
            stored.append((UNKNOWN_COMMAND_RECORD, reason.encode()))
        deleted = [(name,) for name, value in records.items() if value is None]
        try:
            self._write_records(stored, deleted)
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_FULL or not writer.lift_growth_limit():
                raise
            writer.ensure_transaction()
            self._write_records(stored, deleted)
        writer.commit()
        self._check_wal_size()

    def _write_records(self, stored: Iterable[tuple[str, bytes]], deleted: Sequence[tuple[str]]) -> None:
        connection = self._writer.connection
        connection.executemany(STORE_RECORD, stored)
        if deleted:
            connection.executemany(DELETE_RECORD, deleted)

    def _check_wal_size(self) -> None:
        """Warn about a large WAL: SQLite can't reuse its space while a read transaction is open."""
        with contextlib.suppress(OSError):
            size_bytes = os.stat(f"{self.path}-wal").st_size
            if size_bytes > self._wal_bytes_warned:
                log.warning(
                    "%s-wal has grown to %d MB, because a connection has been reading the database in one transaction"
                    " or statement for long. End that one, and SQLite uses the space again",
                    self.path,
                    size_bytes // 1_000_000,
                )
                self._wal_bytes_warned = 2 * size_bytes
            elif size_bytes < WAL_BYTES_WARNED // 2:
                self._wal_bytes_warned = WAL_BYTES_WARNED

    # Writes

    def feature_level_raised(self, level: int) -> None:
        self._writer.rules = RULES[level]

    def time_passed(self, time: LogTime, entry_index: int) -> None:
        self._time = time

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        if self._omitted is not None:
            self._omitted.check(entry_index, request, self._omitted_before)
        self._newest = entry_index, request
        leader, writer, time = self.leader_first, self._writer, self._time
        try:
            if leader is None or not writer.rules.bounded_sql:
                return writer.execute(request, entry_index, time), MakeSnapshot.NONE
            return writer.execute_light(request, entry_index, time, leader), MakeSnapshot.NONE
        except CostlyCall as costly:
            assert leader is not None, "without a leader every call is executed"
            raise CostlyCommand(
                is_certain=costly.is_certain,
                attempt=lambda: (writer.attempt(request, entry_index, time, leader), MakeSnapshot.NONE),
                apply=lambda: (writer.execute(request, entry_index, time), MakeSnapshot.NONE),
                refuse=lambda: (REFUSED_ANSWER, MakeSnapshot.NONE),
            ) from None
        except MemoryError as error:
            add_omit_hint(error, entry_index, request)
            raise

    def _geraft_extension(self, outer: object) -> NodeExtension:
        return _SqlExtension(self)

    def _omit_instructions_for(self, index: int) -> str:
        begun_index, request = self._newest
        return omit_instructions(index, request) if index == begun_index else ""

    # Reads

    def process_read(self, request: bytes) -> bytes:
        try:
            (query,) = read_statements(request)
        except ValueError as error:
            raise ReadFailed(f"a geraft.sql database takes one query, not {request[:100]!r}: {error}") from None
        return self._queries.answer(query)

    # State hashes

    def state_hash(self, entry_index: int, anew: bool) -> bytes | Callable[[], bytes] | None:
        writer = self._writer
        writer.ensure_transaction()
        writer.lift_value_limit()
        if anew:
            writer.results_checksum = 0
            return DatabaseCopy(self.path).hash
        results, writer.results_checksum = writer.results_checksum, 0
        if results is None:
            return None  # this node has not executed all entries since the last check
        return (hash_sample(writer.connection, entry_index) + results).to_bytes(16, "big")

    # Snapshots

    @property
    def _snapshots(self) -> FileRepository:
        assert self._repository is not None, "open() was not called"
        return self._repository

    def copy_snapshot(self, snapshot_index: int) -> Callable[[], None]:
        self._writer.unknown_commands.check_snapshot(knows_any=self._writer.has_user_tables)
        copy = DatabaseCopy(self.path)

        def store() -> None:
            self._snapshots.save(snapshot_index, copy.chunks())
            # The log may be truncated up to the snapshot now, so a power failure must not take back earlier commits.
            wait_for_disk(sync, f"{self.path}-wal")

        return store

    def install_snapshot(self, snapshot_index: int | None) -> None:
        self._writer.discard()
        self._writer.note_new_content()
        connection = self._writer.connection
        if snapshot_index is None:
            with contextlib.closing(sqlite3.Connection(":memory:", isolation_level=None)) as empty:
                empty.execute(CREATE_INTERNAL_TABLE)
                empty.backup(connection)
        else:
            install_copy(self._snapshots.open(snapshot_index), self.path, connection)
        self._restore_records(dict(connection.execute(f"SELECT name, value FROM {INTERNAL_TABLE}")))

    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        raise NotImplementedError("copy_snapshot copies the database instead, which costs less")

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        self._snapshots.save(snapshot_index, chunks)

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        return self._snapshots.open(snapshot_index)

    def delete_snapshot(self, snapshot_index: int) -> None:
        self._snapshots.delete(snapshot_index)

    def list_snapshots(self) -> Sequence[int]:
        return self._snapshots.indexes()
