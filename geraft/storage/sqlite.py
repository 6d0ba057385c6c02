"""SqliteStorage, the default store: a log, a vote and an identity in one SQLite file that any SQL tool can read.

Three files belong together: PATH, and while the store is open PATH-wal and PATH-shm. PATH.lock names the process that
holds them.

    meta            identity and format of the store
    ballot          current term and vote
    log             one row per batch of entries
    terms           the first entry of each term
    configurations  the entries that changed the members, and the configuration in force at the base
    base            the entry directly before the oldest one in the log, and the number of snapshots
    snapshots       the catalogue of snapshots, whose bytes the app keeps
    checkpoint      the last entry at the last checkpoint, which moves pages from the WAL into PATH

The views `batches` and `entries` (sqlite_schema.py) are for people; geraft does not read them.

Every row has a checksum, so damaged data is refused and never served. Two kinds of damage need further checks:

SQLite checks its WAL itself, but treats a damaged frame as a write that a crash has torn, and drops all later frames.
To distinguish damage from a torn write, each write stores its sequence number, the stamp, in `log` or `checkpoint`
(write_numbers.py). Stamps and tags (copy_tags.py) also reveal a WAL that does not belong to PATH (wal_match.py).

If a B-tree page loses its last rows, the log merely looks shorter. The last entry recorded in `checkpoint` reveals that
loss.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
import struct
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final, Literal, NoReturn
from urllib.parse import quote
from zlib import crc32

from google.protobuf.message import DecodeError

from geraft.common.logs import Logger
from geraft.common.platform import sync_file
from geraft.core.entries import Ballot, EntryBatch, EntryId, EntryKind, Pieces
from geraft.core.membership import Configuration
from geraft.core.snapshots import Snapshot
from geraft.errors import ConfigError, StorageCorrupt, StorageError
from geraft.files import (
    disk_space,
    lengthen,
    open_file,
    sync_through_library,
    unpatched,
    when_descriptors_are_free,
    write_all,
)
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import (
    BadRecord,
    crc32_of,
    decode_batch,
    decode_configuration,
    encode_configuration,
    encode_in_pieces,
)
from geraft.storage.base import Identity, StoredState, TermStart
from geraft.storage.disk import DiskStorage, never_closed_in_child
from geraft.storage.formats import check_format
from geraft.storage.peeking import peek_node_id
from geraft.storage.sqlite_file import (
    BUSY_TIMEOUT_SECONDS,
    PAGE_BYTES,
    WalGuard,
    check_header,
    check_no_orphaned_wal,
    connect,
    create_store,
    has_wal_checksum,
)
from geraft.storage.sqlite_schema import (
    FORMAT_VERSION,
    SAME_TABLES_FORMAT,
    UPDATE_STAMP,
    checksum_of,
    last_writes,
    migrate,
)
from geraft.storage.transitions import (
    after_compact,
    after_reset,
    after_snapshot_forgotten,
    after_snapshot_recorded,
    after_write,
    check_compaction,
    check_no_gap,
    resolve_overlaps,
)
from geraft.storage.wal_match import WalMatch
from geraft.storage.write_numbers import CHUNK_BYTES, WriteNumber, newest_in, read_chunks

log = Logger(__name__)

Synchronous = Literal["FULL", "NORMAL", "OFF"]
BatchRow = tuple[int, int, int, int, int, bytes, bytes | Pieces]
"""A row of `log`."""

WAL_BYTES_MAX: Final = 4 * 1024 * 1024
"""Number of bytes written to the WAL after which a checkpoint moves its pages into the database file.

With a larger value each checkpoint takes longer, and delays the write that starts it. With a smaller value, frequently
changed pages are copied more often.
"""
AHEAD_BYTES: Final = 512 * 1024
"""Number of zero bytes that are preallocated in the WAL at a time. A sync that need not allocate space is twice as
fast."""
BACKLOG_BYTES_MAX: Final = 4 * WAL_BYTES_MAX
"""WAL backlog above which the checkpoint runs in a background thread, so that it does not block writes.

Such a backlog builds up while an external SQL tool reads the store, because a reader holds checkpoints back.
"""
WAL_BYTES_KEPT: Final = 16 * 1024 * 1024
"""Size to which SQLite truncates a WAL that one huge entry has enlarged."""
REWRITTEN_BYTES_MAX: Final = 32 * 1024 * 1024
"""Size of the content up to which a mostly unused file is rewritten. With the default settings, a log that was just cut
has about half of this size."""
TOOL_SECONDS_MAX: Final = 60.0
"""How long a write waits for an external SQL tool to release its lock on the file. A node gives up earlier, after
Config.storage_stall_seconds."""

# Errors of the device or the system, in contrast to damaged data.
DEVICE_ERRORS: Final = {
    sqlite3.SQLITE_FULL: "Free space on the disk",
    sqlite3.SQLITE_IOERR: "Check the disk, its free space and the limits of the process",
    sqlite3.SQLITE_READONLY: "Make the file, its directory and the files beside it writable",
    sqlite3.SQLITE_CANTOPEN: "Make the file, its directory and the files beside it readable and writable",
    sqlite3.SQLITE_PERM: "Make the file, its directory and the files beside it readable and writable",
    sqlite3.SQLITE_AUTH: "Make the file, its directory and the files beside it readable and writable",
    sqlite3.SQLITE_BUSY: "Close the SQL tool that holds the file",
    sqlite3.SQLITE_LOCKED: "Close the SQL tool that holds the file",
    sqlite3.SQLITE_NOMEM: "The process has run out of memory",
    sqlite3.SQLITE_TOOBIG: "A batch may take 1 GB at most",
    sqlite3.SQLITE_MISUSE: "The store was closed meanwhile",
}
IOERR_CORRUPTFS: Final = sqlite3.SQLITE_IOERR | 33 << 8
"""SQLite's code for a file system that reports its own damage. A Python built with SQLite before 3.34 has no name for
it."""
DAMAGE_ERRORS: Final = {sqlite3.SQLITE_IOERR_SHORT_READ, IOERR_CORRUPTFS}

ROW_KINDS: Final = (EntryKind.COMMAND, EntryKind.SESSION, EntryKind.NOOP)
"""Kinds of entries that change neither the configurations nor the format of the store."""
INSERT_BATCH: Final = (
    "INSERT INTO log (first_index, last_index, term, kind, checksum, stamp, entries) VALUES (?, ?, ?, ?, ?, ?, ?)"
)
INSERT_LARGE_BATCH: Final = INSERT_BATCH.removesuffix("?)") + "zeroblob(?))"
"""SQL that inserts the row of a large batch with an empty blob, into which the entries are then written in pieces.

If the entries were a parameter of the statement, SQLite would copy them twice.
"""
INSERT_CONFIGURATION: Final = "INSERT INTO configurations (entry_index, checksum, configuration) VALUES (?, ?, ?)"
CHECKPOINTING: Final = "moving the WAL into the file"
UPDATE_BALLOT: Final = "UPDATE ballot SET term = ?, voted_for = ?, silent_seconds = ?, checksum = ?"
UPDATE_BASE: Final = "UPDATE base SET term = ?, entry_index = ?, snapshots = ?, checksum = ?"
INSERT_SNAPSHOT: Final = (
    "INSERT OR REPLACE INTO snapshots (snapshot_index, term, size_bytes, bytes_checksum, configuration_index,"
    " configuration, sessions, checksum) VALUES (?, ?, ?, ?, ?, ?, ?, ?)"
)
SELECT_SNAPSHOTS: Final = (
    "SELECT snapshot_index, term, size_bytes, bytes_checksum, configuration_index, configuration, sessions, checksum"
    " FROM snapshots ORDER BY snapshot_index"
)
SELECT_BATCHES: Final = "SELECT first_index, last_index, term, kind, checksum, entries FROM log "
SELECT_RANGE: Final = (
    SELECT_BATCHES + "WHERE first_index >= ifnull((SELECT max(first_index) FROM log WHERE first_index <= ?), 0)"
    " AND first_index <= ? ORDER BY first_index"
)


class SqliteStorage(DiskStorage):
    """A durable log store in one SQLite file. The file and its directory are created if necessary.

    synchronous: "FULL" waits for the disk in every write, as Raft requires. With "NORMAL" and "OFF" the log store
    survives a crash of the process, but not a crash of the machine. After a machine crash the node may have lost a vote
    or an acknowledged entry, and must not be started with this log store again.

    An flock on PATH.lock ensures that only one process uses the log store, so use a local file system. To copy a log
    store, close it first or use SQLite's backup.

    Each byte is written twice: to SQLite's write-ahead log (WAL), and then to the main file. The longest pauses occur
    at checkpoints, which move the WAL into the file every 4 MiB. When old entries are deleted, new entries reuse their
    space in the file.

    Other tools must only read the file. In SQLite before 3.51.3, two connections that write or checkpoint at the same
    moment can damage it (3.50.7 and 3.44.6 also have the fix). A query on the view `entries` reads every batch, which
    is slow for a log of gigabytes.
    """

    native = True

    def __init__(self, path: str | os.PathLike[str], *, synchronous: Synchronous = "FULL") -> None:
        if synchronous not in ("FULL", "NORMAL", "OFF"):
            raise ConfigError(f'synchronous must be "FULL", "NORMAL" or "OFF", not {synchronous!r}')
        given = os.fspath(path)
        if not isinstance(given, str) or not given or given == ":memory:":
            raise ConfigError(f"path must name a file, not {given!r}: MemoryStorage is the store without one")
        path = os.path.realpath(given)
        super().__init__(path, path + ".lock")
        self._synchronous: Final = synchronous
        self._writer: sqlite3.Connection | None = None
        self._wal_guard: WalGuard | None = None
        self._idle_readers: list[sqlite3.Connection] = []  # shared by threads: append and pop are atomic
        self._wal_bytes = 0
        self._room_bytes = 0  # end of the space allocated in the WAL
        # bytes of the WAL that could not be moved into the file yet, because a reader needs them
        self._backlog_bytes = 0
        self._background_move: Any = None  # a native lock, held while the backlog is moved
        self._blocked_since: float | None = None
        self._checkpoint_index = 0
        self._last_write = WriteNumber.first()
        self._is_link_due = True
        """Whether the next write is the first one after a start or a checkpoint."""
        self._format = FORMAT_VERSION

    def peek_node_id(self) -> str:
        """Return the id of the log store's node; "" if it has none or can't be read.

        Works while another process has the log store open. It reads the file like an external SQL tool, without the
        checks of open().
        """
        return peek_node_id(self.path)

    # RaftStorage -----------------------------------------------------------------------------------------------------

    def _check_place(self) -> None:
        if os.path.exists(self.path):
            check_header(self.path)
        else:
            check_no_orphaned_wal(self.path)

    def _load(self) -> StoredState:
        if not os.path.exists(self.path):
            create_store(self.path)
        if (version := check_header(self.path)) < SAME_TABLES_FORMAT:
            self._check(tables=False)
            self._migrate(version)
        self._check()
        if self._format < FORMAT_VERSION:  # not the header's version, as the WAL may hold a newer one
            self._migrate(self._format)
        writer = self._connect("rw")
        try:
            writer.execute(f"PRAGMA synchronous = {self._synchronous}")
            writer.execute("PRAGMA fullfsync = ON")  # for systems whose fsync does not reach the disk
            writer.execute("PRAGMA wal_autocheckpoint = 0")  # an automatic checkpoint would hide errors of the disk
            writer.execute(f"PRAGMA journal_size_limit = {WAL_BYTES_KEPT}")
            writer.execute("PRAGMA secure_delete = OFF")
            writer.execute("BEGIN IMMEDIATE")
            writer.execute("UPDATE meta SET id = id")  # raises now if the store can't be written
            self._rewrite_wal()
            state = self._inspect(writer)
            writer.execute("ROLLBACK")
            self._wal_guard = WalGuard(self.path)
        except BaseException:
            writer.close()
            raise
        self._is_link_due = True
        self._writer, self._wal_bytes = writer, WAL_BYTES_MAX // 2
        self._room_bytes = self._wal_bytes + AHEAD_BYTES // 8  # assume that space is left for a few writes
        self._backlog_bytes, self._background_move = 0, None
        return state

    def _migrate(self, version: int) -> None:
        """Migrate the store to FORMAT_VERSION atomically. The old data stays on disk until the change is durable."""
        with contextlib.closing(self._connect("rw")) as writer:
            writer.execute("PRAGMA synchronous = FULL")
            writer.execute("PRAGMA fullfsync = ON")
            if damaged := migrate(writer):
                raise self._corrupt(damaged)
        log.warning("%s had format %d and has %d now: earlier releases refuse it", self.path, version, FORMAT_VERSION)

    def record_snapshot(self, snapshot: Snapshot) -> None:
        state = self._writable_state()
        row, after = _snapshot_row(snapshot), after_snapshot_recorded(state, snapshot)
        wal_bytes = 3 * PAGE_BYTES + len(snapshot.sessions)
        with self._transaction(after=after, cuts=False, wal_bytes=wal_bytes) as writer:
            writer.execute(INSERT_SNAPSHOT, row)
            writer.execute(UPDATE_BASE, _base_row(after))

    def forget_snapshot(self, index: int) -> None:
        state = self._writable_state()
        after = after_snapshot_forgotten(state, index)
        if after.snapshots != state.snapshots:
            with self._transaction(after=after, cuts=False, wal_bytes=3 * PAGE_BYTES) as writer:
                writer.execute("DELETE FROM snapshots WHERE snapshot_index = ?", (index,))
                writer.execute(UPDATE_BASE, _base_row(after))

    def compact(self, index: int, bytes_max: int) -> EntryId:
        state, writer = self._writable_state(), self._connected()
        check_compaction(state, index, path=self.path)
        base, bytes_taken = state.base, 0
        with self._errors("looking for entries to drop"):
            for last_index, term, size_bytes in writer.execute(
                "SELECT last_index, term, length(entries) FROM log ORDER BY first_index"
            ):
                bytes_taken += size_bytes
                if last_index > index or (base != state.base and bytes_taken > bytes_max):
                    break
                base = EntryId(term, last_index)
        if base == state.base:
            return base
        after = after_compact(state, base)
        with self._transaction(after=after, cuts=True, wal_bytes=8 * PAGE_BYTES + bytes_taken // 8) as writer:
            writer.execute("DELETE FROM log WHERE first_index <= ?", (base.index,))
            self._rewrite_outline(writer, after)
        if bytes_taken <= bytes_max or base.index == index:  # the last step
            self._shrink(writer)
        return base

    def _shrink(self, writer: sqlite3.Connection) -> None:
        """Rewrite the file if it is mostly unused, and its content is so small that writes hardly wait for that.

        An error is not raised here, because the compaction is already durable. The next write raises it instead.
        """
        try:
            free_bytes = writer.execute("PRAGMA freelist_count").fetchone()[0] * PAGE_BYTES
            used_bytes = writer.execute("PRAGMA page_count").fetchone()[0] * PAGE_BYTES - free_bytes
            is_due = used_bytes <= REWRITTEN_BYTES_MAX and free_bytes >= max(3 * used_bytes, REWRITTEN_BYTES_MAX // 2)
            if is_due and self._failure is None and disk_space(self.path).has_room(used_bytes, frees_more=True):
                writer.execute("PRAGMA temp_store = MEMORY")
                self._execute_with_retries(writer, "VACUUM")
                self._sync_in_full()
                # VACUUM moves all pages but stores no stamp, so an earlier copy of the WAL would still seem current.
                self._execute_with_retries(writer, "BEGIN IMMEDIATE")
                self._stamp_checkpoint(writer)
                writer.execute("COMMIT")
                self._sync_in_full()
                self._last_write = self._last_write.next
                self._wal_bytes += used_bytes
                self._checkpoint(writer, self._open_state().last_entry.index)
        except (sqlite3.Error, OSError) as error:
            with contextlib.suppress(sqlite3.Error):
                writer.execute("ROLLBACK")
            self._failure = self._as_storage_error("shrinking the file", error)

    def reset(self, snapshot: Snapshot) -> None:
        state = self._writable_state()
        after = after_reset(state, snapshot)
        row = _snapshot_row(snapshot)
        with self._transaction(after=after, cuts=True, wal_bytes=WAL_BYTES_MAX) as writer:
            writer.execute("DELETE FROM log")
            writer.execute(INSERT_SNAPSHOT, row)
            self._rewrite_outline(writer, after)
            if self._checkpoint_index > snapshot.index:
                self._write_checkpoint(writer, snapshot.index)

    def _write_closing_hint(self, state: StoredState) -> None:
        with contextlib.suppress(sqlite3.Error):
            self._write_checkpoint_alone(self._connected(), state.last_entry.index)

    def _required_files(self) -> Iterable[str]:
        return self.path, self.path + "-wal"

    def _close_files(self) -> None:
        writer, guard = self._connected(), self._wal_guard
        self._writer = self._wal_guard = None
        self._close_idle_readers()
        if (background_move := self._background_move) is not None:
            background_move.acquire()  # what it has moved need not be moved again
        if guard is not None:
            guard.release_locks()
        writer.close()  # moves the WAL into the file and deletes it, unless a reader is active
        if guard is not None:
            guard.close()

    @property
    def warning(self) -> str:
        since = self._blocked_since
        if since is not None and (seconds := time.monotonic() - since) > 1.0:
            return f"a SQL tool has kept writes out of {self.path} for {seconds:.0f} s: end its transaction"
        if self._backlog_bytes > BACKLOG_BYTES_MAX and self._background_move is None:
            return (
                f"{self.path}-wal has grown by {self._backlog_bytes // 1_000_000} MB because a SQL tool keeps a"
                " transaction open: end it"
            )
        return ""

    def let_go_after_fork(self) -> None:
        super().let_go_after_fork()
        if self._wal_guard is not None:
            self._wal_guard.close()
        never_closed_in_child.append((self, self._writer, list(self._idle_readers)))
        self._idle_readers = []

    # Writing ---------------------------------------------------------------------------------------------------------

    def _write(
        self, state: StoredState, identity: Identity | None, ballot: Ballot | None, batches: Sequence[EntryBatch]
    ) -> None:
        if identity is None and ballot is None and len(batches) == 1 and self._append_row(state, batches[0]):
            return
        writer = self._connected()
        check_no_gap(state, batches, path=self.path)
        resolved = resolve_overlaps(batches)
        stamp = self._last_write.next.stamp
        rows = [_row_of(batch, stamp) for batch in resolved]
        after = after_write(state, identity, ballot, resolved)
        truncates = bool(resolved) and resolved[0].first_index <= state.last_entry.index
        self._truncations += truncates
        try:
            execute = partial(self._execute_with_retries, writer)
            execute("BEGIN IMMEDIATE")
            if identity is not None:
                execute(
                    "UPDATE meta SET cluster_id = ?, node_id = ?, store_id = ?, checksum = ?",
                    (*identity, checksum_of(FORMAT_VERSION, *identity)),
                )
            if ballot is not None:
                execute(UPDATE_BALLOT, _ballot_row(ballot))
            if truncates:
                self._truncate(writer, resolved[0].first_index)
            for row in rows:
                self._insert_batch(writer, row)
            if rows:
                self._insert_outline(writer, state, after, resolved[0].first_index)
            if not rows or self._is_link_due:
                self._stamp_checkpoint(writer)
            if self._wal_bytes >= self._room_bytes:
                self._make_room()
            execute("COMMIT")
            self._sync_in_full()
        except BaseException as error:
            self._roll_back(writer, error)
        self._state, self._last_write = after, self._last_write.next
        self._truncations += truncates
        self._wal_bytes += sum(len(row[-1]) for row in rows) + 2 * PAGE_BYTES
        if self._wal_bytes >= WAL_BYTES_MAX:
            self._checkpoint(writer, after.last_entry.index)

    def _append_row(self, state: StoredState, batch: EntryBatch) -> bool:
        """Try the fast path for a write that only appends one row to `log`, as most writes do.

        Returns True if the batch was written. Returns False, and writes nothing, if the batch needs the general path.

        The fast path is a single INSERT without BEGIN and COMMIT, which saves a quarter of the CPU time.
        """
        if not (
            batch.first_index == state.last_entry.index + 1
            and state.terms
            and state.terms[-1].term == batch.term
            and batch.kind in ROW_KINDS
            and isinstance(encode_in_pieces(batch), bytes)
            and self._wal_bytes < self._room_bytes
            and not self._is_link_due
        ):
            return False
        writer, write = self._connected(), self._last_write.next
        row = _row_of(batch, write.stamp)
        after = after_write(state, None, None, (batch,))
        try:
            self._execute_with_retries(writer, INSERT_BATCH, row)
            self._sync_in_full()
        except BaseException as error:
            self._roll_back(writer, error)
        self._state, self._last_write = after, write
        self._wal_bytes += len(row[-1]) + 2 * PAGE_BYTES
        if self._wal_bytes >= WAL_BYTES_MAX:
            self._checkpoint(writer, batch.last_index)
        return True

    def _stamp_checkpoint(self, writer: sqlite3.Connection) -> None:
        """Store the number of the open transaction in the table `checkpoint`.

        The first write of a WAL thereby names the tag of its file. It also puts the file's header into the WAL, which
        shows whether a VACUUM came before or after the write.
        """
        writer.execute(UPDATE_STAMP, {"stamp": self._last_write.next.stamp})
        if self._is_link_due:
            writer.execute(f"PRAGMA user_version = {FORMAT_VERSION}")
            self._is_link_due = False

    def _make_room(self) -> None:
        """Preallocate space at the end of the WAL. Call it within a transaction, so that no external SQL tool writes
        to the WAL meanwhile."""
        self._room_bytes = self._wal_bytes + AHEAD_BYTES
        with contextlib.suppress(OSError):  # else the WAL grows by itself
            lengthen(self.path + "-wal", AHEAD_BYTES, WAL_BYTES_MAX)

    def _sync_in_full(self) -> None:
        """Flush the last transaction to the disk on macOS.

        The SQLite of macOS only guarantees the order of writes, not their durability, even with PRAGMA fullfsync.
        """
        if self._synchronous == "FULL":
            sync_through_library(self.path)

    def _roll_back(self, writer: sqlite3.Connection, error: BaseException) -> NoReturn:
        """Roll back the transaction and accept no more writes."""
        with contextlib.suppress(sqlite3.Error):
            writer.execute("ROLLBACK")
        self._stop_writing(error)

    @contextlib.contextmanager
    def _transaction(self, *, after: StoredState, cuts: bool, wal_bytes: int) -> Iterator[sqlite3.Connection]:
        """Run the statements of the with block in one durable transaction. Yields the connection for these
        statements.

        after: the state of the store after the transaction.
        cuts: whether the transaction removes entries.
        wal_bytes: the approximate number of bytes by which the WAL grows.
        """
        self._writable_state()
        writer = self._connected()
        self._truncations += cuts
        try:
            self._execute_with_retries(writer, "BEGIN IMMEDIATE")
            self._stamp_checkpoint(writer)
            yield writer
            writer.execute("COMMIT")
            self._sync_in_full()
        except BaseException as error:
            self._roll_back(writer, error)
        self._state, self._last_write = after, self._last_write.next
        self._truncations += cuts
        self._wal_bytes += wal_bytes
        if self._wal_bytes >= WAL_BYTES_MAX:
            self._checkpoint(writer, after.last_entry.index)

    def _truncate(self, writer: sqlite3.Connection, cut: int) -> None:
        """Drop the entries from index `cut` on. A batch that begins before `cut` keeps its first part."""
        row = writer.execute(
            SELECT_BATCHES + "WHERE first_index < ? ORDER BY first_index DESC LIMIT 1", (cut,)
        ).fetchone()
        if row is not None and row[1] >= cut:
            head = self._batch_of(row)
            writer.execute("DELETE FROM log WHERE first_index >= ?", (head.first_index,))
            self._insert_batch(writer, _row_of(head.slice(head.first_index, cut - 1), self._last_write.next.stamp))
        else:
            writer.execute("DELETE FROM log WHERE first_index >= ?", (cut,))
        writer.execute("DELETE FROM terms WHERE first_index >= ?", (cut,))
        writer.execute("DELETE FROM configurations WHERE entry_index >= ?", (cut,))
        if self._checkpoint_index >= cut:
            self._write_checkpoint(writer, cut - 1)

    def _insert_batch(self, writer: sqlite3.Connection, row: BatchRow) -> None:
        entries = row[-1]
        if isinstance(entries, bytes):
            self._execute_with_retries(writer, INSERT_BATCH, row)
            return
        self._execute_with_retries(writer, INSERT_LARGE_BATCH, (*row[:-1], len(entries)))
        with writer.blobopen("log", "entries", row[0]) as blob:
            for buffer in entries.buffers:
                blob.write(buffer)

    def _insert_outline(self, writer: sqlite3.Connection, before: StoredState, after: StoredState, start: int) -> None:
        """Write the terms and configurations that begin at or after index `start`. Most writes have none."""
        if after.terms is not before.terms:
            for term_start in after.terms:
                if term_start.first_index >= start:
                    writer.execute("INSERT INTO terms VALUES (?, ?, ?)", (*term_start, checksum_of(*term_start)))
        if after.configurations is not before.configurations:
            for index, configuration in after.configurations:
                if index >= start:
                    writer.execute(INSERT_CONFIGURATION, _configuration_row(index, configuration))

    def _rewrite_outline(self, writer: sqlite3.Connection, after: StoredState) -> None:
        """Rewrite the tables `base`, `terms` and `configurations` from the state `after`. These tables have few
        rows."""
        writer.execute(UPDATE_BASE, _base_row(after))
        writer.execute("DELETE FROM terms")
        writer.executemany("INSERT INTO terms VALUES (?, ?, ?)", [(*each, checksum_of(*each)) for each in after.terms])
        writer.execute("DELETE FROM configurations")
        writer.executemany(INSERT_CONFIGURATION, [_configuration_row(*pair) for pair in after.configurations])

    def _execute_with_retries(
        self, writer: sqlite3.Connection, statement: str, values: Sequence[object] | Mapping[str, object] = ()
    ) -> sqlite3.Cursor:
        """Execute a write statement, and retry it while an external SQL tool holds SQLite's write lock.

        Only the first statement of a write can have to wait, because the store holds the lock from then on.
        """
        while True:
            try:
                cursor = writer.execute(statement, values)
            except sqlite3.OperationalError as error:
                since = self._blocked_since = self._blocked_since or time.monotonic() - BUSY_TIMEOUT_SECONDS
                if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_BUSY or time.monotonic() - since > TOOL_SECONDS_MAX:
                    self._blocked_since = None
                    raise
            else:
                self._blocked_since = None
                return cursor

    def _checkpoint(self, writer: sqlite3.Connection, last_index: int) -> None:
        """Checkpoint the WAL into the database file, so that the WAL starts over. Does not wait for readers or
        external SQL tools.

        An error is not raised here, because the last write is already durable. The next write raises it instead.
        """
        if self._background_move is not None:
            return
        backlog_bytes, self._wal_bytes = self._backlog_bytes + self._wal_bytes, 0
        try:
            self._write_checkpoint_alone(writer, last_index)
            if backlog_bytes <= BACKLOG_BYTES_MAX:
                self._checkpoint_wal(writer)
                return
        except sqlite3.Error as error:
            self._failure = self._as_storage_error(CHECKPOINTING, error)
            return
        self._background_move = unpatched("_thread", "allocate_lock")()
        self._background_move.acquire()
        try:
            unpatched("_thread", "start_new_thread")(self._checkpoint_in_background, ())
        except RuntimeError:  # no thread available: retried when the WAL has grown further
            self._background_move = None

    def _checkpoint_wal(self, connection: sqlite3.Connection) -> None:
        ((_, frames, moved),) = connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
        self._backlog_bytes = (frames - moved) * PAGE_BYTES
        self._is_link_due = True

    def _checkpoint_in_background(self) -> None:
        """Checkpoint a large WAL backlog. Runs on a background thread."""
        background_move = self._background_move
        try:
            with contextlib.closing(self._connect("rw")) as connection:
                connection.execute(f"PRAGMA synchronous = {self._synchronous}")
                connection.execute("PRAGMA fullfsync = ON")
                self._checkpoint_wal(connection)
        except BaseException as error:
            self._failure = self._failure or self._as_storage_error(CHECKPOINTING, error)
        finally:
            self._background_move = None
            background_move.release()

    def _write_checkpoint(self, writer: sqlite3.Connection, last_index: int) -> None:
        """Update the row of the table `checkpoint`, in the open transaction if there is one, else in autocommit
        mode."""
        self._execute_with_retries(
            writer,
            UPDATE_STAMP + ", last_index = :last_index, checksum = :checksum",
            {"stamp": self._last_write.next.stamp, "last_index": last_index, "checksum": checksum_of(last_index)},
        )
        self._checkpoint_index = last_index

    def _write_checkpoint_alone(self, writer: sqlite3.Connection, last_index: int) -> None:
        if last_index != self._checkpoint_index:
            self._write_checkpoint(writer, last_index)
            self._last_write = self._last_write.next

    def _connected(self) -> sqlite3.Connection:
        assert self._writer is not None, "the store is open"
        return self._writer

    # Reading ---------------------------------------------------------------------------------------------------------

    def _select(self, first_index: int, last_index: int, bytes_max: int) -> tuple[list[EntryBatch], bool]:
        """Read the batches with the entries [first_index, last_index], up to about bytes_max.

        Returns the batches, and True if no requested entry is missing from the store. Entries that were left out
        because of bytes_max do not count as missing. All rows come from one snapshot of the file.
        """
        try:
            reader = self._idle_readers.pop()
        except IndexError:
            reader = when_descriptors_are_free(self._new_reader)
        try:
            selected: list[EntryBatch] = []
            next_index, bytes_left, complete = first_index, bytes_max, False
            cursor = reader.execute(SELECT_RANGE, (first_index, last_index))
            for row in cursor:
                batch = self._batch_of(row)
                if not batch.first_index <= next_index <= batch.last_index:
                    break
                if selected and batch.first_index != next_index:
                    raise self._corrupt(f"the entries from {batch.first_index} on are stored twice")
                part = batch.slice(next_index, min(batch.last_index, last_index))
                bytes_left -= part.size_bytes
                if selected and bytes_left < 0:
                    complete = True
                    break
                selected.append(part)
                next_index = part.last_index + 1
            cursor.close()
        except BaseException:
            reader.close()
            raise
        self._idle_readers.append(reader)
        if self._writer is None:
            self._close_idle_readers()
        return selected, complete or next_index > last_index

    def _new_reader(self) -> sqlite3.Connection:
        reader = self._connect("ro")
        try:
            reader.execute("SELECT id FROM meta").fetchone()  # also opens the WAL
        except BaseException:
            reader.close()
            raise
        return reader

    def _batch_of(self, row: tuple[int, int, int, int, int, bytes]) -> EntryBatch:
        """Decode a row of `log`. Raises StorageCorrupt if it is damaged."""
        first_index, last_index, term, kind, checksum, entries = row
        if not isinstance(entries, bytes) or crc32(entries) != checksum:
            raise self._corrupt(f"the checksum of the entries from {first_index} on is wrong")
        try:
            batch = decode_batch(entries)
        except BadRecord as error:
            raise self._corrupt(f"the entries from {first_index} on can't be read: {error}") from None
        if (batch.first_index, batch.last_index, batch.term, int(batch.kind)) != (first_index, last_index, term, kind):
            raise self._corrupt(f"the entries from {first_index} on do not match the columns of their row")
        return batch

    def _close_idle_readers(self) -> None:
        while self._idle_readers:
            with contextlib.suppress(IndexError):  # another thread has taken the last one
                self._idle_readers.pop().close()

    # Opening ---------------------------------------------------------------------------------------------------------

    def _connect(self, mode: Literal["ro", "rw"]) -> sqlite3.Connection:
        return connect(f"file:{quote(os.fsencode(self.path))}?mode={mode}", uri=True)

    def _inspect(self, reader: sqlite3.Connection) -> StoredState:
        """Check everything that can be checked without reading the whole log, and return the state."""
        (version,) = reader.execute("PRAGMA user_version").fetchone()
        check_format(self.path, version, FORMAT_VERSION, SAME_TABLES_FORMAT)
        self._format = version
        (meta,) = self._checked(reader, "meta", "format_version, cluster_id, node_id, store_id", rows=1)
        if meta[0] != version:
            raise self._corrupt(f"its two format versions differ ({meta[0]} and {version})")
        (ballot,) = self._checked(reader, "ballot", "term, voted_for, silent_seconds", rows=1)
        ((checkpoint_index,),) = self._checked(reader, "checkpoint", "last_index", rows=1)
        terms = tuple(TermStart(*row) for row in self._checked(reader, "terms", "first_index, term"))
        configurations = tuple(self._configurations(reader))
        ((*base_id, snapshot_count),) = self._checked(reader, "base", "term, entry_index, snapshots", rows=1)
        base = EntryId(*base_id)
        snapshots = tuple(self._snapshots(reader))
        if len(snapshots) != snapshot_count:
            raise self._corrupt(f"its catalogue has {len(snapshots)} snapshots instead of {snapshot_count}")

        first_index, last_entry = base.index + 1, base
        ends = [
            self._batch_of(row)
            for order in ("ASC", "DESC")
            for row in reader.execute(SELECT_BATCHES + f"ORDER BY first_index {order} LIMIT 1")
        ]
        if ends:
            first_index, last_entry = ends[0].first_index, ends[1].last_entry
        starts = [start.first_index for start in terms]
        if (
            last_entry.index < checkpoint_index
            or first_index != base.index + 1
            or bool(ends) != bool(terms)
            or starts != sorted(set(starts))
            or (ends and (starts[0] != first_index or starts[-1] > last_entry.index))
            or (ends and (terms[0].term != ends[0].term or terms[-1].term != last_entry.term))
            or any(index > last_entry.index for index, _ in configurations)
            or any(index < first_index for index, _ in configurations[bool(base.index) :])
        ):
            raise self._corrupt(
                f"it holds entries {first_index} to {last_entry.index}, the last of term {last_entry.term}; its other"
                f" tables describe another log (base {base.index}, checkpoint {checkpoint_index}, terms from"
                f" {starts[:1]} to {starts[-1:]})"
            )
        writes = list(last_writes(reader))
        if None in writes or len({write.series for write in writes if write}) != 1:
            raise self._corrupt("the sequence numbers of its writes are damaged")
        self._last_write = max(write for write in writes if write)
        self._checkpoint_index = checkpoint_index
        return StoredState(
            identity=Identity(*meta[1:]) if meta[3] else None,
            ballot=Ballot(*ballot),
            first_index=first_index,
            last_entry=EntryId(*last_entry),
            terms=terms,
            configurations=configurations,
            base=base,
            snapshots=snapshots,
        )

    def _checked(
        self, reader: sqlite3.Connection, table: str, columns: str, rows: int | None = None
    ) -> list[tuple[Any, ...]]:
        """Return the rows of a small table in rowid order, after verifying their checksums.

        rows: the expected number of rows; None for any number.

        Raises StorageCorrupt for a wrong checksum or a wrong number of rows.
        """
        found = reader.execute(f"SELECT {columns}, checksum FROM {table} ORDER BY rowid").fetchall()
        if rows is not None and len(found) != rows:
            raise self._corrupt(f"its table {table} has {len(found)} rows instead of {rows}")
        for *values, checksum in found:
            if checksum_of(*values) != checksum:
                raise self._corrupt(f"a checksum in its table {table} is wrong")
        return [tuple(row[:-1]) for row in found]

    def _configurations(self, reader: sqlite3.Connection) -> Iterable[tuple[int, Configuration]]:
        for index, checksum, encoded in reader.execute(
            "SELECT entry_index, checksum, configuration FROM configurations ORDER BY entry_index"
        ):
            if not isinstance(encoded, bytes) or crc32(encoded) != checksum:
                raise self._corrupt(f"the checksum of the configuration at {index} is wrong")
            yield index, self._decoded_configuration(index, encoded)

    def _decoded_configuration(self, index: int, encoded: bytes) -> Configuration:
        try:
            return decode_configuration(pb.Configuration.FromString(encoded))
        except (BadRecord, DecodeError) as error:
            raise self._corrupt(f"the configuration at {index} can't be read: {error}") from None

    def _snapshots(self, reader: sqlite3.Connection) -> Iterable[Snapshot]:
        for *values, configuration, sessions, checksum in reader.execute(SELECT_SNAPSHOTS):
            index, term, size_bytes, bytes_checksum, configuration_index = values
            if (
                not isinstance(configuration, bytes)
                or not isinstance(sessions, bytes)
                or _snapshot_checksum(values, configuration, sessions) != checksum
            ):
                raise self._corrupt(f"the checksum of the record of snapshot {index} is wrong")
            yield Snapshot(
                last_entry=EntryId(term, index),
                configuration=self._decoded_configuration(configuration_index, configuration),
                configuration_index=configuration_index,
                size_bytes=size_bytes,
                checksum=bytes_checksum,
                sessions=sessions,
            )

    def _rewrite_wal(self) -> None:
        """Write the whole WAL again and sync it, so that its contents are durable before the node relies on them.

        If a process is killed between a write and its sync, the transaction exists only in the page cache. A sync alone
        would not be enough: after a failed sync the kernel marks the cached pages as clean, so they reach the disk only
        if they are written again.

        The caller must hold SQLite's write lock.
        """
        if self._synchronous != "FULL":
            return
        descriptor = open_file(self.path + "-wal", os.O_RDWR)
        try:
            offset = 0
            while chunk := os.pread(descriptor, CHUNK_BYTES, offset):
                write_all(descriptor, [chunk], offset)
                offset += len(chunk)
            sync_file(descriptor)
        finally:
            os.close(descriptor)

    def _check(self, *, tables: bool = True) -> None:
        """Raise StorageError if the store is damaged, or if its WAL does not belong to it. Changes nothing.

        tables: False for a store of an earlier format, whose tables can be checked only after the migration.
        """
        self._check_wal_header()
        with contextlib.ExitStack() as stack:
            # Closed after the connection: closing a descriptor drops SQLite's locks on the file.
            wal_index = stack.enter_context(contextlib.ExitStack())
            # Closing a read-only connection writes nothing.
            reader = stack.enter_context(contextlib.closing(self._connect("ro")))
            end = self._accepted_wal_end(reader, wal_index)
            if match := WalMatch.of(self.path, reader, end):
                if match.last_write and match.is_cut_short():
                    self._check_wal(match.last_write, end)
                try:
                    match.check()
                except StorageError:
                    if self._accepted_wal_end(reader, wal_index):  # else a SQL tool has emptied the WAL meanwhile
                        raise
            if not tables:
                return
            try:
                self._inspect(reader)
            except StorageCorrupt, sqlite3.DatabaseError, UnicodeError:
                if match:
                    match.check_by_trial()  # names the WAL if the file is whole without it
                raise
            self._check_wal((match and match.last_write) or self._last_write, end)

    def _accepted_wal_end(self, reader: sqlite3.Connection, closing: contextlib.ExitStack) -> int:
        """Return the offset at which the part of the WAL that SQLite accepts ends; 0 if it accepts nothing.

        closing: receives the descriptor of the WAL index.

        Source: https://www.sqlite.org/walformat.html, section 2.1.
        """
        try:
            reader.execute("PRAGMA user_version").fetchall()  # makes SQLite read the WAL
        except sqlite3.OperationalError:
            raise
        except sqlite3.DatabaseError:
            pass  # A wrong WAL may be the cause. Any other damage is found again with the tables.
        try:
            descriptor = open_file(self.path + "-shm", os.O_RDONLY)
        except FileNotFoundError:
            return 0  # no WAL either
        closing.callback(os.close, descriptor)
        (frames,) = struct.unpack_from("=I", os.pread(descriptor, 20, 0).ljust(20, b"\0"), 16)
        return 32 + frames * (24 + PAGE_BYTES) if frames else 0

    def _check_wal_header(self) -> None:
        """Raise StorageCorrupt if the WAL header is damaged, in which case SQLite would ignore the whole WAL.

        A crash can't explain such damage, because SQLite syncs the header before it writes anything else.
        """
        with contextlib.suppress(FileNotFoundError), open(self.path + "-wal", "rb") as wal:
            header = wal.read(33)
            if len(header) > 32 and not has_wal_checksum(header[:32]):
                raise self._corrupt(f"the header of its WAL is damaged, so the newest entries in {wal.name} are lost")

    def _check_wal(self, last: WriteNumber, end: int) -> None:
        """Raise StorageCorrupt if SQLite has dropped synced writes from the WAL.

        last: the last write in the part of the WAL that SQLite accepted, or in the tables if that part has none.
        end: the offset at which that part ends.

        The tables alone are not reliable here: a checkpoint may already have moved newer pages into the file, and older
        copies of these pages in the WAL then hide them.
        """
        wal = self.path + "-wal"
        with contextlib.suppress(FileNotFoundError):
            if (newest := newest_in(read_chunks(wal, end), last)) > last.number + 1:
                raise self._corrupt(
                    f"its WAL is readable only up to write {last.number} but also contains write {newest}, so the"
                    f" newest entries or votes in {wal} are lost"
                )

    # Errors ----------------------------------------------------------------------------------------------------------

    def _as_storage_error(self, doing: str, error: BaseException) -> BaseException:
        if not isinstance(error, sqlite3.Error | OSError | UnicodeDecodeError):
            return error
        # A UnicodeDecodeError means damage: SQLite's message quotes damaged text.
        code: int = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT)
        advice = DEVICE_ERRORS.get(code & 0xFF)
        if isinstance(error, OSError | sqlite3.ProgrammingError | sqlite3.InterfaceError):
            advice = "Check the disk and the limits of the process"
        if advice is None or code in DAMAGE_ERRORS:
            return self._corrupt(f"{doing}: {error}")
        return self._failed(doing, error, advice)


def _row_of(batch: EntryBatch, stamp: bytes) -> BatchRow:
    entries = encode_in_pieces(batch)
    return batch.first_index, batch.last_index, batch.term, int(batch.kind), crc32_of(entries), stamp, entries


def _ballot_row(ballot: Ballot) -> tuple[int, str, float, int]:
    # The checksum covers the value as SQLite returns it.
    values = ballot.term, ballot.voted_for, float(ballot.silent_seconds)
    return *values, checksum_of(*values)


def _configuration_row(index: int, configuration: Configuration) -> tuple[int, int, bytes]:
    encoded = encode_configuration(configuration).SerializeToString()
    return index, crc32(encoded), encoded


def _base_row(state: StoredState) -> tuple[int, int, int, int]:
    values = (*state.base, len(state.snapshots))
    return *values, checksum_of(*values)


def _snapshot_row(snapshot: Snapshot) -> tuple[int | bytes, ...]:
    values = (
        snapshot.index,
        snapshot.last_entry.term,
        snapshot.size_bytes,
        snapshot.checksum,
        snapshot.configuration_index,
    )
    configuration = encode_configuration(snapshot.configuration).SerializeToString()
    sessions = snapshot.sessions
    return *values, configuration, sessions, _snapshot_checksum(values, configuration, sessions)


def _snapshot_checksum(values: Iterable[int], configuration: bytes, sessions: bytes) -> int:
    return crc32(sessions, crc32(configuration, checksum_of(*values, len(configuration))))
