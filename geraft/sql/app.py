"""DatabaseApp: the state machine behind a Database, which writes the statements of the log to a file of the node's.

The file is in WAL mode with synchronous=NORMAL. So a commit waits for no disk: the log has the entries, synced, on a
majority. When the power fails the file goes back to an earlier commit, whole and with the records of that one, and the
node applies the entries since once more. The log still has them: it is cut behind snapshots only, and before one of
those counts, the file is synced up to it.

writer.py does the entries, many of them in one transaction.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import msgpack

from geraft.app import DiskRaftApp, LogTime, MakeSnapshot
from geraft.common.logs import Logger
from geraft.errors import ReadFailed, StorageCorrupt, StorageFailed
from geraft.files import make_directory, sync, wait_for_disk
from geraft.simple import FileRepository
from geraft.sql.hashes import hash_of_some
from geraft.sql.queries import Queries
from geraft.sql.snapshots import OWN_TABLE, Copy, connect, install, open_new, remove
from geraft.sql.statements import OWN_SQLITE, read_statements
from geraft.sql.writer import Writer
from geraft.storage.sqlite import Grip

log = Logger(__name__)

FILE_NAME = "data.db"
WAL_BYTES_TOLD = 256 * 1024 * 1024
"""A WAL of this size is told of, and again each time it has doubled."""
WAL_BYTES_KEPT = 64 * 1024 * 1024
TIME = "app/time"
"""The record of the time that the log had. Snapshots have those that begin so."""

SETTINGS = (
    *("synchronous = NORMAL", "foreign_keys = ON", "temp_store = MEMORY", f"journal_size_limit = {WAL_BYTES_KEPT}"),
    "cache_spill = OFF",  # as writer.OF_THIS_NODE counts on
)
LEFT_OUT = "left-out"
"""The record of why a command was left out: once applied, it is not seen again after a restart."""
CREATE_OWN = f"CREATE TABLE IF NOT EXISTS {OWN_TABLE} (name TEXT PRIMARY KEY, value BLOB) WITHOUT ROWID"
KEEP = f"INSERT OR REPLACE INTO {OWN_TABLE} VALUES (?, ?)"
DROP = f"DELETE FROM {OWN_TABLE} WHERE name = ?"


def data_path(snapshots_path: str) -> str:
    """The database of a node whose snapshots are kept there: n1/data.db for n1/snapshots."""
    directory, name = os.path.split(snapshots_path)
    if name == "snapshots":
        return os.path.join(directory, FILE_NAME)
    return f"{snapshots_path.removesuffix('-snapshots')}-{FILE_NAME}"


class DatabaseApp(DiskRaftApp):
    """One node's copy of a Database. For RaftNode and RaftHost; geraft.open makes it by itself.

    node = RaftNode(DatabaseApp(), SqliteStorage("n1/log.db"), ...)
    db = Database.over(node, path="n1/data.db")

    The file lies beside the log, and in a temporary directory for a log in memory.
    """

    reads_in_callers = False  # a query may take long
    state_hash_version = OWN_SQLITE  # which may answer a statement, or keep a row, in another way

    def __init__(self) -> None:
        self.path = ""
        self._temporary: tempfile.TemporaryDirectory[str] | None = None
        self._repository: FileRepository | None = None
        self._time = LogTime()
        self._wal_bytes_told = WAL_BYTES_TOLD

    # The file

    def keep_beside(self, path: str) -> None:
        self.snapshots_directory = path
        self.path = data_path(path) if path else ""

    def open(self) -> Mapping[str, bytes]:
        if not self.path:
            self._temporary = tempfile.TemporaryDirectory(prefix="geraft-sql-")
            self.keep_beside(os.path.join(self._temporary.name, "snapshots"))
        path = self.path
        try:
            make_directory(os.path.dirname(path))
            self._repository = FileRepository(self.snapshots_directory)
            for leftover in ("-copy", "-install"):
                remove(path + leftover)
            if not os.path.exists(path):
                with open_new(path) as connection:
                    connection.execute("PRAGMA journal_mode = WAL").fetchone()
                sync(os.path.dirname(path))
            with contextlib.ExitStack() as stack:
                connection = stack.enter_context(contextlib.closing(connect(path, "rw")))
                for setting in SETTINGS:
                    connection.execute(f"PRAGMA {setting}")
                (mode,) = connection.execute("PRAGMA journal_mode = WAL").fetchone()
                if mode != "wal":
                    raise StorageFailed(f"{path} can't be in WAL mode, which its file system must allow", path=path)
                connection.execute(CREATE_OWN)
                records = dict(connection.execute(f"SELECT name, value FROM {OWN_TABLE}"))
                self._grip = Grip(path)
                self._writer = Writer(connection, path)
                self._writer.left_out.reason = records.get(LEFT_OUT, b"").decode()
                stack.pop_all()
        except (sqlite3.Error, OSError) as error:
            if getattr(error, "sqlite_errorcode", 0) & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
                raise StorageCorrupt(
                    f"{path} is damaged: {error}. Remove it, and the node makes it again of its log and snapshots",
                    path=path,
                ) from error
            raise StorageFailed(f"{path} can't be used: {error}", path=path) from error
        self._queries = Queries(path)
        self._take_time(records)
        return records

    def _take_time(self, records: Mapping[str, bytes]) -> None:
        self._time = LogTime(*msgpack.unpackb(records[TIME])) if TIME in records else LogTime()

    def close(self) -> None:
        if not hasattr(self, "_queries"):
            return
        self._queries.close()
        self._writer.forget()
        self._grip.loosen()
        self._writer.close()
        self._grip.close()
        if self._temporary is not None:
            self._temporary.cleanup()

    def commit(self, records: Mapping[str, bytes | None], entry_index: int) -> None:
        writer = self._writer
        writer.begin()
        connection = writer.connection
        kept = [(name, value) for name, value in records.items() if value is not None]
        kept.append((TIME, msgpack.packb(self._time)))
        if reason := writer.left_out.reason:
            kept.append((LEFT_OUT, reason.encode()))
        connection.executemany(KEEP, kept)
        if None in records.values():
            connection.executemany(DROP, [(name,) for name, value in records.items() if value is None])
        writer.commit()
        self._watch_wal()

    def _watch_wal(self) -> None:
        """Who reads for long keeps SQLite from using the WAL again, and it grows."""
        with contextlib.suppress(OSError):
            size_bytes = os.stat(f"{self.path}-wal").st_size
            if size_bytes > self._wal_bytes_told:
                log.warning(
                    "%s-wal has grown to %d MB: somebody has been reading the database for long, in one transaction or"
                    " one statement. End that, and the space is used again",
                    self.path,
                    size_bytes // 1_000_000,
                )
                self._wal_bytes_told = 2 * size_bytes
            elif size_bytes < WAL_BYTES_TOLD // 2:
                self._wal_bytes_told = WAL_BYTES_TOLD

    # Writes

    def time_passed(self, time: LogTime, entry_index: int) -> None:
        self._time = time

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        return self._writer.write(request, entry_index, self._time), MakeSnapshot.NONE

    # Reads

    def process_read(self, request: bytes) -> bytes:
        try:
            (query,) = read_statements(request)
        except ValueError as error:
            raise ReadFailed(f"a geraft.sql database takes one query, not {request[:100]!r}: {error}") from None
        return self._queries.answer(query)

    # Whether the nodes have the same

    def state_hash(self, entry_index: int, anew: bool) -> bytes | Callable[[], bytes] | None:
        writer = self._writer
        if anew:
            writer.answered = 0
            return Copy(self.path).hash
        answered, writer.answered = writer.answered, 0
        if answered is None:
            return None  # we have not seen all since the last check
        return (hash_of_some(writer.connection, entry_index) + answered).to_bytes(16, "big")

    # Snapshots

    @property
    def _snapshots(self) -> FileRepository:
        assert self._repository is not None, "it is opened first"
        return self._repository

    def copy_snapshot(self, snapshot_index: int) -> Callable[[], None]:
        self._writer.left_out.check_snapshot(knows_any=self._writer.knows_any)
        copy = Copy(self.path)

        def store() -> None:
            self._snapshots.save(snapshot_index, copy.chunks())
            # The log may be cut behind it from now on. So what power takes from the file must be no older than that.
            wait_for_disk(sync, f"{self.path}-wal")

        return store

    def install_snapshot(self, snapshot_index: int | None) -> None:
        self._writer.forget()
        connection = self._writer.connection
        if snapshot_index is None:
            with contextlib.closing(sqlite3.connect(":memory:", isolation_level=None)) as empty:
                empty.execute(CREATE_OWN)
                empty.backup(connection)
        else:
            install(self._snapshots.open(snapshot_index), self.path, connection)
        self._take_time(dict(connection.execute(f"SELECT name, value FROM {OWN_TABLE}")))

    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        raise NotImplementedError("the database is copied instead, which takes less")

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        self._snapshots.save(snapshot_index, chunks)

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        return self._snapshots.open(snapshot_index)

    def delete_snapshot(self, snapshot_index: int) -> None:
        self._snapshots.delete(snapshot_index)

    def list_snapshots(self) -> Sequence[int]:
        return self._snapshots.indexes()
