"""The default store: a log, a vote and an identity in one SQLite file that any SQL tool can read.

Three files belong together: PATH, and while it is open PATH-wal and PATH-shm. PATH.lock says who holds them.

    meta            whose state this is
    ballot          current term and vote
    log             one row per batch of entries
    terms           where the term changes
    configurations  the entries that changed the members, and the one in force at the base
    base            the entry directly before the oldest one that the log still holds, and how many snapshots there are
    snapshots       the catalogue of snapshots, whose bytes the app keeps
    checkpoint      how far the log reached when its pages were last moved from the WAL into PATH

For people there are the views `batches` and `entries` (sqlite_views.py); geraft does not read them.

Every row carries a checksum, so damage to the disk is refused and never served. SQLite checks its WAL itself, but takes
whatever follows a damaged frame for the torn end of a crash and drops it. The stamp that each write leaves, in the rows
of `log` or in `checkpoint`, tells the two apart (numbering.py). A B-tree page that lost its last rows looks like a
shorter log; the checkpoint row tells.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import sqlite3
import struct
import time
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Final, Literal, NoReturn
from urllib.parse import quote
from zlib import crc32

from google.protobuf.message import DecodeError

from geraft.common.logs import Logger
from geraft.core.entries import Ballot, EntryBatch, EntryId
from geraft.core.membership import Configuration
from geraft.core.snapshots import Snapshot
from geraft.errors import (
    ConfigError,
    StorageCorrupt,
    StorageFailed,
    StorageForeign,
)
from geraft.files import lengthen, new_file, open_file, unpatched, when_descriptors_are_free, write_all
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import BadRecord, decode_batch, decode_configuration, encode_batch, encode_configuration
from geraft.storage.base import Identity, StoredState, TermStart
from geraft.storage.disk import DiskStorage, left_to_the_parent
from geraft.storage.sqlite_schema import (
    APPLICATION_ID,
    FORMAT_VERSION,
    OLDEST_FORMAT,
    checksum_of,
    create_tables,
    migrate,
)
from geraft.storage.store_lock import (
    RESTORE_ADVICE,
    check_format,
)
from geraft.storage.transitions import (
    after_compact,
    after_forget,
    after_record,
    after_reset,
    after_write,
    check_compaction,
    check_no_gap,
    settle,
)
from geraft.storage.write_numbers import CHUNK_BYTES, WriteNumber, chunks_of, newest_in

log = Logger(__name__)

Synchronous = Literal["FULL", "NORMAL", "OFF"]

PAGE_BYTES: Final = 4096
WAL_BYTES_MAX: Final = 4 * 1024 * 1024
"""After so much has gone to the WAL its pages are moved into the file. More makes a single move longer (it delays the
write that sets it off), less makes pages that are written again and again move more often."""
AHEAD_BYTES: Final = 512 * 1024
"""So much longer the WAL becomes at a time, with zeros: a sync that need not allocate is twice as fast."""
BACKLOG_BYTES_MAX: Final = 4 * WAL_BYTES_MAX
"""More than this is moved beside the writes, not between two of them. A SQL tool that reads for long makes the WAL
grow, and once it has ended there is all of it to be moved."""
WAL_BYTES_KEPT: Final = 16 * 1024 * 1024
"""A WAL that one huge entry has blown up is cut back to this."""
BUSY_TIMEOUT_SECONDS: Final = 5.0
"""How long SQLite itself waits for a SQL tool that holds the file, each time that it is asked."""
TOOL_SECONDS_MAX: Final = 60.0
"""How long a write waits for it. A node gives up before, after Config.storage_stall_seconds."""

# What the device or the system did, as opposed to bytes that can't be right.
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
DAMAGE_ERRORS: Final = {sqlite3.SQLITE_IOERR_SHORT_READ, sqlite3.SQLITE_IOERR_CORRUPTFS}

INSERT_BATCH: Final = (
    "INSERT INTO log (first_index, last_index, term, kind, checksum, stamp, entries) VALUES (?, ?, ?, ?, ?, ?, ?)"
)
INSERT_CONFIGURATION: Final = "INSERT INTO configurations (entry_index, checksum, configuration) VALUES (?, ?, ?)"
MOVING: Final = "moving the WAL into the file"
UPDATE_STAMP: Final = "UPDATE checkpoint SET stamp = ?"
"""For a write that leaves no row in the log."""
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
    """A durable store in one SQLite file, made where there is none; its directory too.

    synchronous: "FULL" waits for the disk in every write, which is what Raft asks for. "NORMAL" and "OFF" survive a
    crash of the process but not one of the machine: a node may then forget a vote or an acknowledged entry, and must
    not come back under its old id.

    One process at a time, told by an flock on PATH.lock: use a local file system. To copy a store close it first, or
    use SQLite's backup.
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
        self._grip: Grip | None = None
        self._idle_readers: list[sqlite3.Connection] = []  # shared by threads: append and pop are atomic
        self._wal_bytes = 0
        self._room_bytes = 0  # as far as the WAL need not grow
        self._backlog_bytes = 0  # of the WAL, what could not be moved into the file for a reader
        self._moving: Any = None  # a native lock, held while the backlog is moved
        self._waits_since: float | None = None
        self._checkpoint_index = 0
        self._last_write = WriteNumber.first()

    # What RaftStorage asks for ---------------------------------------------------------------------------------------

    def _check_place(self) -> None:
        if os.path.exists(self.path):
            _check_header(self.path)
        else:
            _check_no_orphan(self.path)

    def _load(self) -> StoredState:
        if not os.path.exists(self.path):
            _create(self.path)
        if (version := _check_header(self.path)) < FORMAT_VERSION:
            self._migrate(version)
        self._check()
        writer = self._connect("rw")
        try:
            writer.execute(f"PRAGMA synchronous = {self._synchronous}")
            writer.execute("PRAGMA fullfsync = ON")  # where fsync alone does not reach the disk
            writer.execute("PRAGMA wal_autocheckpoint = 0")  # it would swallow the errors of the disk
            writer.execute(f"PRAGMA journal_size_limit = {WAL_BYTES_KEPT}")
            writer.execute("PRAGMA secure_delete = OFF")
            writer.execute("BEGIN IMMEDIATE")
            writer.execute("UPDATE meta SET id = id")  # tells now if nothing can be written
            self._write_again_what_a_crash_left()
            state = self._inspect(writer)
            writer.execute("ROLLBACK")
            self._grip = Grip(self.path)
        except BaseException:
            writer.close()
            raise
        self._writer, self._wal_bytes = writer, WAL_BYTES_MAX // 2
        self._room_bytes = self._wal_bytes + AHEAD_BYTES // 8  # there may be no more than a few writes
        self._backlog_bytes, self._moving = 0, None
        return state

    def _migrate(self, version: int) -> None:
        """Go over to today's format, at once or not at all; the old bytes stay where they are until it is durable."""
        self._check_wal_header()
        with contextlib.closing(self._connect("rw")) as writer:
            writer.execute("PRAGMA synchronous = FULL")
            writer.execute("PRAGMA fullfsync = ON")
            if damaged := migrate(writer):
                raise self._corrupt(damaged)
        log.warning("%s had format %d and has %d now: earlier releases refuse it", self.path, version, FORMAT_VERSION)

    def record_snapshot(self, snapshot: Snapshot) -> None:
        state = self._usable()
        row, after = _snapshot_row(snapshot), after_record(state, snapshot)
        wal_bytes = 3 * PAGE_BYTES + len(snapshot.sessions)
        with self._transaction(after=after, cuts=False, wal_bytes=wal_bytes) as writer:
            writer.execute(INSERT_SNAPSHOT, row)
            writer.execute(UPDATE_BASE, _base_row(after))

    def forget_snapshot(self, index: int) -> None:
        state = self._usable()
        after = after_forget(state, index)
        if after.snapshots != state.snapshots:
            with self._transaction(after=after, cuts=False, wal_bytes=3 * PAGE_BYTES) as writer:
                writer.execute("DELETE FROM snapshots WHERE snapshot_index = ?", (index,))
                writer.execute(UPDATE_BASE, _base_row(after))

    def compact(self, index: int, bytes_max: int) -> EntryId:
        state, writer = self._usable(), self._connected()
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
        return base

    def reset(self, snapshot: Snapshot) -> None:
        state = self._usable()
        after = after_reset(state, snapshot)
        row = _snapshot_row(snapshot)
        with self._transaction(after=after, cuts=True, wal_bytes=WAL_BYTES_MAX) as writer:
            writer.execute("DELETE FROM log")
            writer.execute(INSERT_SNAPSHOT, row)
            self._rewrite_outline(writer, after)
            if self._checkpoint_index > snapshot.index:
                self._note_checkpoint(writer, snapshot.index)

    def _note_end(self, state: StoredState) -> None:
        with contextlib.suppress(sqlite3.Error):
            self._note_checkpoint_alone(self._connected(), state.last_entry.index)

    def _names(self) -> Iterable[str]:
        return self.path, self.path + "-wal"

    def _let_go(self) -> None:
        writer, grip = self._connected(), self._grip
        self._writer = self._grip = None
        self._close_idle_readers()
        if (moving := self._moving) is not None:
            moving.acquire()  # what it has moved need not be moved again
        if grip is not None:
            grip.loosen()
        writer.close()  # moves the WAL into the file and removes it, unless a reader is still at work
        if grip is not None:
            grip.close()

    @property
    def warning(self) -> str:
        since = self._waits_since
        if since is not None and (seconds := time.monotonic() - since) > 1.0:
            return f"a SQL tool has kept writes out of {self.path} for {seconds:.0f} s: end its transaction"
        if self._backlog_bytes > BACKLOG_BYTES_MAX and self._moving is None:
            return (
                f"{self.path}-wal has grown by {self._backlog_bytes // 1_000_000} MB because a SQL tool keeps a"
                " transaction open: end it"
            )
        return ""

    def let_go_after_fork(self) -> None:
        super().let_go_after_fork()
        if self._grip is not None:
            self._grip.close()
        left_to_the_parent.append((self, self._writer, list(self._idle_readers)))
        self._idle_readers = []

    # Writing ---------------------------------------------------------------------------------------------------------

    def _write(
        self, state: StoredState, identity: Identity | None, ballot: Ballot | None, batches: Sequence[EntryBatch]
    ) -> None:
        writer = self._connected()
        check_no_gap(state, batches, path=self.path)
        settled = settle(batches)
        stamp = self._last_write.next.stamp
        rows = [_row_of(batch, stamp) for batch in settled]
        after = after_write(state, identity, ballot, settled)
        truncates = bool(settled) and settled[0].first_index <= state.last_entry.index
        # Most writes are one row and nothing else. One statement is a transaction by itself, for a quarter less CPU.
        alone = len(rows) == 1 and not truncates and identity is None and ballot is None and after.terms is state.terms
        alone = alone and after.configurations is state.configurations
        needs_room = self._wal_bytes >= self._room_bytes
        alone = alone and not needs_room
        self._cuts += truncates
        try:
            execute = partial(self._patiently, writer)
            if not alone:
                execute("BEGIN IMMEDIATE")
            if identity is not None:
                execute(
                    "UPDATE meta SET cluster_id = ?, node_id = ?, store_id = ?, checksum = ?",
                    (*identity, checksum_of(FORMAT_VERSION, *identity)),
                )
            if ballot is not None:
                execute(UPDATE_BALLOT, _ballot_row(ballot))
            if truncates:
                self._truncate(writer, settled[0].first_index)
            for row in rows:
                execute(INSERT_BATCH, row)
            if rows:
                self._insert_outline(writer, state, after, settled[0].first_index)
            else:
                execute(UPDATE_STAMP, (stamp,))
            if needs_room:
                self._make_room()
            if not alone:
                execute("COMMIT")
        except BaseException as error:
            self._roll_back(writer, error)
        self._state, self._last_write = after, self._last_write.next
        self._cuts += truncates
        self._wal_bytes += sum(len(row[-1]) for row in rows) + 2 * PAGE_BYTES
        if self._wal_bytes >= WAL_BYTES_MAX:
            self._checkpoint(writer, after.last_entry.index)

    def _make_room(self) -> None:
        """Let the WAL be longer than it need be now. In a transaction, so that no SQL tool writes into it meanwhile."""
        self._room_bytes = self._wal_bytes + AHEAD_BYTES
        with contextlib.suppress(OSError):  # it grows by itself then
            lengthen(self.path + "-wal", AHEAD_BYTES, WAL_BYTES_MAX)

    def _roll_back(self, writer: sqlite3.Connection, error: BaseException) -> NoReturn:
        """Give up a transaction, and all writing."""
        with contextlib.suppress(sqlite3.Error):
            writer.execute("ROLLBACK")
        self._give_up(error)

    @contextlib.contextmanager
    def _transaction(self, *, after: StoredState, cuts: bool, wal_bytes: int) -> Iterator[sqlite3.Connection]:
        """Run the body's statements in one durable step, after which the store holds `after`.

        cuts: entries go. wal_bytes: roughly what the step adds to the WAL.
        """
        self._usable()
        writer = self._connected()
        self._cuts += cuts
        try:
            self._patiently(writer, "BEGIN IMMEDIATE")
            writer.execute(UPDATE_STAMP, (self._last_write.next.stamp,))
            yield writer
            writer.execute("COMMIT")
        except BaseException as error:
            self._roll_back(writer, error)
        self._state, self._last_write = after, self._last_write.next
        self._cuts += cuts
        self._wal_bytes += wal_bytes
        if self._wal_bytes >= WAL_BYTES_MAX:
            self._checkpoint(writer, after.last_entry.index)

    def _truncate(self, writer: sqlite3.Connection, cut: int) -> None:
        """Drop the entries from index `cut` on; of the batch in which the cut falls the head stays."""
        row = writer.execute(
            SELECT_BATCHES + "WHERE first_index < ? ORDER BY first_index DESC LIMIT 1", (cut,)
        ).fetchone()
        if row is not None and row[1] >= cut:
            head = self._batch_of(row)
            writer.execute("DELETE FROM log WHERE first_index >= ?", (head.first_index,))
            writer.execute(INSERT_BATCH, _row_of(head.slice(head.first_index, cut - 1), self._last_write.next.stamp))
        else:
            writer.execute("DELETE FROM log WHERE first_index >= ?", (cut,))
        writer.execute("DELETE FROM terms WHERE first_index >= ?", (cut,))
        writer.execute("DELETE FROM configurations WHERE entry_index >= ?", (cut,))
        if self._checkpoint_index >= cut:
            self._note_checkpoint(writer, cut - 1)

    def _insert_outline(self, writer: sqlite3.Connection, before: StoredState, after: StoredState, start: int) -> None:
        """Write the terms and configurations that begin at or after index `start`; most writes have none."""
        if after.terms is not before.terms:
            for term_start in after.terms:
                if term_start.first_index >= start:
                    writer.execute("INSERT INTO terms VALUES (?, ?, ?)", (*term_start, checksum_of(*term_start)))
        if after.configurations is not before.configurations:
            for index, configuration in after.configurations:
                if index >= start:
                    writer.execute(INSERT_CONFIGURATION, _configuration_row(index, configuration))

    def _rewrite_outline(self, writer: sqlite3.Connection, after: StoredState) -> None:
        """Write base, terms and configurations anew: there are few of them, and none was changed but the oldest."""
        writer.execute(UPDATE_BASE, _base_row(after))
        writer.execute("DELETE FROM terms")
        writer.executemany("INSERT INTO terms VALUES (?, ?, ?)", [(*each, checksum_of(*each)) for each in after.terms])
        writer.execute("DELETE FROM configurations")
        writer.executemany(INSERT_CONFIGURATION, [_configuration_row(*pair) for pair in after.configurations])

    def _patiently(self, writer: sqlite3.Connection, statement: str, values: Sequence[object] = ()) -> sqlite3.Cursor:
        """Execute a statement of a write, of which the first may have to wait until a SQL tool has written."""
        while True:
            try:
                cursor = writer.execute(statement, values)
            except sqlite3.OperationalError as error:
                since = self._waits_since = self._waits_since or time.monotonic() - BUSY_TIMEOUT_SECONDS
                if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_BUSY or time.monotonic() - since > TOOL_SECONDS_MAX:
                    self._waits_since = None
                    raise
            else:
                self._waits_since = None
                return cursor

    def _checkpoint(self, writer: sqlite3.Connection, last_index: int) -> None:
        """Move what the WAL holds into the file, so that the WAL starts over. Waits for no reader and no SQL tool.

        An error is told by the next write: the last one is durable.
        """
        if self._moving is not None:
            return
        backlog_bytes, self._wal_bytes = self._backlog_bytes + self._wal_bytes, 0
        try:
            self._note_checkpoint_alone(writer, last_index)
            if backlog_bytes <= BACKLOG_BYTES_MAX:
                self._move(writer)
                return
        except sqlite3.Error as error:
            self._failure = self._explained(MOVING, error)
            return
        self._moving = unpatched("_thread", "allocate_lock")()
        self._moving.acquire()
        try:
            unpatched("_thread", "start_new_thread")(self._move_beside_the_writes, ())
        except RuntimeError:  # no thread can be had: it is tried again when the WAL has grown further
            self._moving = None

    def _move(self, connection: sqlite3.Connection) -> None:
        ((_, frames, moved),) = connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
        self._backlog_bytes = (frames - moved) * PAGE_BYTES

    def _move_beside_the_writes(self) -> None:
        """On a thread of its own."""
        moving = self._moving
        try:
            with contextlib.closing(self._connect("rw")) as connection:
                connection.execute(f"PRAGMA synchronous = {self._synchronous}")
                connection.execute("PRAGMA fullfsync = ON")
                self._move(connection)
        except BaseException as error:
            self._failure = self._failure or self._explained(MOVING, error)
        finally:
            self._moving = None
            moving.release()

    def _note_checkpoint(self, writer: sqlite3.Connection, last_index: int) -> None:
        """Within a transaction, or as one by itself."""
        self._patiently(
            writer,
            "UPDATE checkpoint SET last_index = ?, checksum = ?, stamp = ?",
            (last_index, checksum_of(last_index), self._last_write.next.stamp),
        )
        self._checkpoint_index = last_index

    def _note_checkpoint_alone(self, writer: sqlite3.Connection, last_index: int) -> None:
        if last_index != self._checkpoint_index:
            self._note_checkpoint(writer, last_index)
            self._last_write = self._last_write.next

    def _connected(self) -> sqlite3.Connection:
        assert self._writer is not None, "the store is open"
        return self._writer

    # Reading ---------------------------------------------------------------------------------------------------------

    def _select(self, first_index: int, last_index: int, bytes_max: int) -> tuple[list[EntryBatch], bool]:
        """The batches asked for, and whether nothing is missing but what bytes_max cut off.

        What is read is one snapshot of the file.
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
                    raise self._corrupt(f"the entries from {batch.first_index} on are there twice")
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
            reader.execute("SELECT id FROM meta").fetchone()  # opens the WAL too
        except BaseException:
            reader.close()
            raise
        return reader

    def _batch_of(self, row: tuple[int, int, int, int, int, bytes]) -> EntryBatch:
        """The batch that a row of `log` holds. Raises StorageCorrupt unless it is what was written."""
        first_index, last_index, term, kind, checksum, entries = row
        if not isinstance(entries, bytes) or crc32(entries) != checksum:
            raise self._corrupt(f"the checksum of the entries from {first_index} on is wrong")
        try:
            batch = decode_batch(entries)
        except BadRecord as error:
            raise self._corrupt(f"the entries from {first_index} on can't be read: {error}") from None
        if (batch.first_index, batch.last_index, batch.term, int(batch.kind)) != (first_index, last_index, term, kind):
            raise self._corrupt(f"the entries from {first_index} on are not those that their row tells of")
        return batch

    def _close_idle_readers(self) -> None:
        while self._idle_readers:
            with contextlib.suppress(IndexError):  # another thread was faster
                self._idle_readers.pop().close()

    # Opening ---------------------------------------------------------------------------------------------------------

    def _connect(self, mode: Literal["ro", "rw"]) -> sqlite3.Connection:
        return _connect(f"file:{quote(os.fsencode(self.path))}?mode={mode}", uri=True)

    def _inspect(self, reader: sqlite3.Connection) -> StoredState:
        """Check everything that can be checked without reading the whole log."""
        (version,) = reader.execute("PRAGMA user_version").fetchone()
        check_format(self.path, version, FORMAT_VERSION, FORMAT_VERSION)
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
                f" tables tell of another log (base {base.index}, checkpoint {checkpoint_index}, terms from"
                f" {starts[:1]} to {starts[-1:]})"
            )
        stamps = reader.execute(
            "SELECT stamp FROM checkpoint UNION ALL"
            " SELECT * FROM (SELECT stamp FROM log ORDER BY first_index DESC LIMIT 1)"
        )
        writes = [WriteNumber.of(stamp) for (stamp,) in stamps]
        if None in writes or len({write.series for write in writes if write}) != 1:
            raise self._corrupt("the numbers of its writes are not what was written")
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
        """The rows of a small table in the order of their key. Raises StorageCorrupt for a wrong checksum."""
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

    def _write_again_what_a_crash_left(self) -> None:
        """Wait for the disk to have what is about to be acted upon. The caller holds SQLite's lock for writing.

        A process that was killed between a write and its sync leaves a transaction that only the system's memory holds.
        If a sync failed, that memory counts as synced, and only what is written once more will reach the disk.
        """
        if self._synchronous != "FULL":
            return
        descriptor = open_file(self.path + "-wal", os.O_RDWR)
        try:
            offset = 0
            while chunk := os.pread(descriptor, CHUNK_BYTES, offset):
                write_all(descriptor, [chunk], offset)
                offset += len(chunk)
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def _check(self) -> None:
        """Raises StorageError unless the store is whole, and changes nothing."""
        self._check_wal_header()
        with contextlib.ExitStack() as stack:
            # Closed behind the connection, whose locks on the file would go with the descriptor.
            wal_index = stack.enter_context(contextlib.ExitStack())
            reader = stack.enter_context(contextlib.closing(self._connect("ro")))  # closing this one writes nothing
            self._inspect(reader)
            try:
                descriptor = open_file(self.path + "-shm", os.O_RDONLY)
            except FileNotFoundError:
                return  # no WAL either
            wal_index.callback(os.close, descriptor)
            (frames,) = struct.unpack_from("=I", os.pread(descriptor, 20, 0).ljust(20, b"\0"), 16)
            self._check_wal(32 + frames * (24 + PAGE_BYTES) if frames else 0)

    def _check_wal_header(self) -> None:
        """Raises StorageCorrupt if SQLite would ignore the whole WAL: it syncs the header before anything else."""
        with contextlib.suppress(FileNotFoundError), open(self.path + "-wal", "rb") as wal:
            header = wal.read(33)
            if len(header) > 32 and not _is_wal_header(header[:32]):
                raise self._corrupt("the header of its WAL is damaged, so the newest entries are lost")

    def _check_wal(self, end: int) -> None:
        """Raises StorageCorrupt if SQLite dropped writes from the WAL that had been synced. end: of what it took.

        What it took counts, and not what the tables tell now: newer pages may have been moved into the file, and are
        covered by older ones that the WAL still has.
        """
        wal = self.path + "-wal"
        with contextlib.suppress(FileNotFoundError):
            last = newest_in(chunks_of(wal, 0, end), self._last_write)
            last = last or self._last_write.number  # it took nothing, or what a SQL tool wrote
            newest = newest_in(chunks_of(wal, end), self._last_write)
            if newest > last + 1:
                raise self._corrupt(
                    f"its WAL can be read up to write {last} and holds write {newest}, so the newest entries or votes"
                    " are lost"
                )

    # Errors ----------------------------------------------------------------------------------------------------------

    def _explained(self, doing: str, error: BaseException) -> BaseException:
        if not isinstance(error, sqlite3.Error | OSError | UnicodeDecodeError):
            return error
        # A UnicodeDecodeError: SQLite's sentence quotes damaged text.
        code: int = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT)
        advice = DEVICE_ERRORS.get(code & 0xFF)
        if isinstance(error, OSError | sqlite3.ProgrammingError | sqlite3.InterfaceError):
            advice = "Check the disk and the limits of the process"
        if advice is None or code in DAMAGE_ERRORS:
            return self._corrupt(f"{doing}: {error}")
        return self._failed(doing, error, advice)


class Grip:
    """Keeps SQL tools from deleting the WAL of an open store, whatever else this process does with its files.

    SQLite's own locks belong to the process, and the system drops them when the process closes any descriptor of the
    file: after a copy, say. The next SQL tool that ends would then take itself for the last one, and delete the WAL
    that the store goes on writing to. Our locks, on the same bytes, belong to descriptors of their own.
    Source: https://www.sqlite.org/howtocorrupt.html, section 2.2; fcntl(2), open file description locks.
    """

    def __init__(self, path: str) -> None:
        self._held: list[tuple[int, int, int]] = []
        try:
            for name, start, length in ((path, 0x40000002, 510), (path + "-shm", 128, 1)):
                self._held.append((open_file(name, os.O_RDONLY), start, length))
            self._set(fcntl.F_RDLCK)
        except BaseException as error:
            self.close()
            if not isinstance(error, OSError) or error.errno != errno.EINVAL:  # a system without such locks
                raise

    def _set(self, kind: int) -> None:
        for descriptor, start, length in self._held:
            fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", kind, os.SEEK_SET, start, length, 0))

    def loosen(self) -> None:
        """Let SQLite delete the WAL. Closing our descriptors would drop the locks that it needs for that."""
        with contextlib.suppress(OSError):
            self._set(fcntl.F_UNLCK)

    def close(self) -> None:
        held, self._held = self._held, []
        for descriptor, _, _ in held:
            os.close(descriptor)

    def __del__(self) -> None:
        self.close()


def _connect(database: str, *, uri: bool = False) -> sqlite3.Connection:
    return sqlite3.connect(
        database, timeout=BUSY_TIMEOUT_SECONDS, isolation_level=None, check_same_thread=False, uri=uri
    )


def _row_of(batch: EntryBatch, stamp: bytes) -> tuple[int, int, int, int, int, bytes, bytes]:
    entries = encode_batch(batch)
    return batch.first_index, batch.last_index, batch.term, int(batch.kind), crc32(entries), stamp, entries


def _ballot_row(ballot: Ballot) -> tuple[int, str, float, int]:
    values = ballot.term, ballot.voted_for, float(ballot.silent_seconds)  # as it will be read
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


# The file and its format ----------------------------------------------------------------------------------------------


def _create(path: str) -> None:
    """Make an empty store under a name of its own, then give it its name: a crash leaves a whole store or none."""
    temporary = path + ".new"
    try:
        for leftover in (temporary + "-journal", temporary + "-wal", temporary + "-shm"):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(leftover)
        # SQLite fills the empty file, and gives its mode to those that it puts beside it.
        with contextlib.ExitStack() as stack, new_file(path, temporary) as descriptor:
            stack.callback(os.close, descriptor)
            with contextlib.closing(_connect(temporary)) as connection:
                connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
                create_tables(connection)
                connection.execute("PRAGMA journal_mode = WAL").fetchone()
    except (sqlite3.Error, OSError) as error:
        raise StorageFailed(
            f"can't create {path}: {error}. Check the directory, its free space and who may write there", path=path
        ) from error


def _check_header(path: str) -> int:
    """The format of the store. Raises unless the file begins like one of a format that we know. Only reads.

    Source: https://www.sqlite.org/fileformat2.html, section 1.3.
    """
    try:
        with open(path, "rb") as file:
            header = file.read(100)
    except OSError as error:
        raise StorageFailed(f"can't read {path}: {error}", path=path) from error
    if not header:
        raise StorageCorrupt(
            f"{path} is empty, which a geraft store never is. {RESTORE_ADVICE}. If it never was one, delete the file",
            path=path,
        )
    is_sqlite = header[:16] == b"SQLite format 3\0"
    is_ours = header[68:72] == APPLICATION_ID.to_bytes(4, "big")
    if not is_sqlite and (is_ours or os.path.exists(path + ".lock")):
        raise StorageCorrupt(f"{path} is damaged: its header is no longer that of SQLite. {RESTORE_ADVICE}", path=path)
    if not is_ours:
        kind = "a SQLite file of another program" if is_sqlite else "no SQLite file"
        raise StorageForeign(f"{path} is {kind}, not a geraft store: name another path", path=path)
    if len(header) < 100 or header[18:20] != b"\2\2":
        # With other bytes SQLite would ignore the WAL, and with it the newest entries.
        raise StorageCorrupt(f"{path} is damaged: its header does not ask for a WAL. {RESTORE_ADVICE}", path=path)
    version = int.from_bytes(header[60:64], "big")
    check_format(path, version, FORMAT_VERSION, OLDEST_FORMAT)
    return version


def _check_no_orphan(path: str) -> None:
    """Raises if the file is gone while its WAL is there: a new file would mix with it."""
    with contextlib.suppress(OSError):  # whatever else is wrong with the path is told by who makes the file
        if os.path.getsize(path + "-wal") > 0:
            raise StorageCorrupt(
                f"{path} is gone and {path}-wal, which belongs to it, is still there. {RESTORE_ADVICE}", path=path
            )


def _is_wal_header(header: bytes) -> bool:
    """Whether the 32 bytes carry the checksum that SQLite gave them (walformat.html, section 4.1)."""
    order = ">" if header[3] & 1 else "<"
    first = second = 0
    for left, right in struct.iter_unpack(order + "II", header[:24]):
        first = (first + left + second) & 0xFFFFFFFF
        second = (second + right + first) & 0xFFFFFFFF
    return header[:3] == b"\x37\x7f\x06" and header[24:] == struct.pack(">II", first, second)
