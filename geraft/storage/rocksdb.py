"""RocksdbStorage: a log, a vote and an identity in a RocksDB. Needs the extra `rocksdb`.

    e INDEX     one batch of entries by its first index (8 bytes, big-endian, so that keys are in order)
    m ballot    current term and vote
    m state     identity, base, terms, configurations and catalogue (State)
    m write     number of the last write
    s INDEX     session table of the snapshot with that index

Each call that changes the store is one synced WriteBatch. RocksDB's own checksums cover its files. Each value has an
additional checksum that is seeded with the checksum of its key, so a value is valid only under its own key. Each write
carries a sequence number, which distinguishes a damaged WAL from one that a crash has torn (write_numbers.py).
PATH.lock names the process that holds the store.

The file `geraft-format` marks the directory as a geraft store. The format numbers are the same as for SqliteStorage
(sqlite_schema.py). The data is not compressed. A forked child can't use the store. This store is not tested with
simulated power failures, because its writes can't be recorded from Python.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

from google.protobuf.message import DecodeError

from geraft.common.logs import Logger
from geraft.common.platform import FSYNC_REACHES_DISK
from geraft.core.entries import INDEX_MAX, NO_ENTRY, Ballot, EntryBatch, EntryId
from geraft.core.snapshots import Snapshot
from geraft.errors import (
    ConfigError,
    StorageCorrupt,
    StorageForeign,
)
from geraft.files import make_directory, new_file, occupy_standard_descriptors, sync, write_all
from geraft.names import check_text
from geraft.pb import file_store_pb2 as pb
from geraft.replicated.encoding import BadRecord, decode_batch, encode_batch
from geraft.storage.base import Identity, StoredState
from geraft.storage.disk import NO_DESCRIPTOR_ADVICE, RESTORE_ADVICE, DiskStorage, advice_for, never_closed_in_child
from geraft.storage.formats import check_format
from geraft.storage.state_encoding import decode_ballot, decode_state, encode_ballot, encode_state
from geraft.storage.transitions import (
    EMPTY_STATE,
    after_compact,
    after_reset,
    after_snapshot_forgotten,
    after_snapshot_recorded,
    after_write,
    check_compaction,
    check_no_gap,
    resolve_overlaps,
)
from geraft.storage.write_numbers import WriteNumber, newest_in, read_chunks

if TYPE_CHECKING:
    from rocksdict import Rdict, WriteBatch

log = Logger(__name__)

FORMAT_VERSION: Final = 4
OLDEST_FORMAT: Final = 1
BALLOT_KEY: Final = b"mballot"
STATE_KEY: Final = b"mstate"
WRITE_KEY: Final = b"mwrite"
FORMAT_FILE: Final = "geraft-format"
"""A file beside RocksDB's own that marks a geraft store and names its format."""
FORMAT_FILE_TEXT: Final = "geraft log store in RocksDB, format "
WRITE_BUFFER_BYTES: Final = 16 * 1024 * 1024
WAL_BLOCK_BYTES: Final = 32 * 1024
WAL_HEAD_BYTES: Final = 7
"""Size of the header that RocksDB repeats in each block of a long WAL record."""


class RocksdbStorage(DiskStorage):
    """A durable log store in a RocksDB of its own, which is created if necessary.

    This class is experimental, and needs `pip install rocksdict~=0.3.29`.

    An flock on PATH.lock ensures that only one process uses the log store, so use a local file system. To copy a log
    store, close it first.
    """

    native = True

    def __init__(self, path: str | os.PathLike[str]) -> None:
        given = os.fspath(path)
        if not isinstance(given, str) or not given:
            raise ConfigError(f"path must name a directory, not {given!r}")
        if not FSYNC_REACHES_DISK:
            raise ConfigError(
                "RocksdbStorage needs Linux: on macOS its library may acknowledge writes that a power failure removes."
                " Use SqliteStorage or FileStorage"
            )
        self._synced: Final = _synced()  # raises now if rocksdict is missing
        path = check_text(os.path.realpath(given), "a path for RocksDB")
        super().__init__(path, path + ".lock")
        self._database: Rdict | None = None
        self._last_write = WriteNumber.first()

    # RaftStorage -----------------------------------------------------------------------------------------------------

    def _check_place(self) -> None:
        _read_format(self.path)

    def _load(self) -> StoredState:
        version = _read_format(self.path)
        if not version:
            _create(self.path)
        elif version < FORMAT_VERSION:
            self._migrate(version)
        self._sync_wal()
        self._check_wal()
        database = _open_database(self.path)
        try:
            state = self._inspect(database)
        except BaseException:
            database.close()
            raise
        self._database = database
        return state

    def _migrate(self, version: int) -> None:
        """Migrate to FORMAT_VERSION. The format file is written last, so an interrupted migration is repeated."""
        if version < 3:  # formats 3 and 4 have the same records
            self._convert_records()
        with new_file(
            os.path.join(self.path, FORMAT_FILE), os.path.join(self.path, FORMAT_FILE + ".new")
        ) as descriptor:
            write_all(descriptor, [f"{FORMAT_FILE_TEXT}{FORMAT_VERSION}\n".encode()], 0)
        os.close(descriptor)
        log.warning("%s had format %d and has %d now: earlier releases refuse it", self.path, version, FORMAT_VERSION)

    def _convert_records(self) -> None:
        """Convert the records of format 1, which did not number its writes, and of format 2, which kept the session
        tables of snapshots within the state."""
        database = _open_database(self.path)
        try:
            changes = _new_batch()
            if WriteNumber.of(database.get(WRITE_KEY)) is None:
                changes.put(WRITE_KEY, WriteNumber.first().stamp)
            sealed = database.get(STATE_KEY)
            if sealed is None:
                raise self._corrupt("its state is gone")
            try:
                state = decode_state(pb.State.FromString(self._without_checksum(STATE_KEY, sealed)))
            except (BadRecord, DecodeError) as error:
                raise self._corrupt(f"its state can't be read: {error}") from None
            for snapshot in state.snapshots:
                key = _sessions_key(snapshot.index)
                if database.get(key) is None:
                    changes.put(key, _with_checksum(key, snapshot.sessions))
            changes.put(STATE_KEY, _with_checksum(STATE_KEY, encode_state(_stored_state(state)).SerializeToString()))
            database.write(changes, self._synced)
        finally:
            database.close()

    def record_snapshot(self, snapshot: Snapshot) -> None:
        state = self._writable_state()
        self._commit(_new_batch(), state, after_snapshot_recorded(state, snapshot))

    def forget_snapshot(self, index: int) -> None:
        state = self._writable_state()
        after = after_snapshot_forgotten(state, index)
        if after.snapshots != state.snapshots:
            self._commit(_new_batch(), state, after)

    def compact(self, index: int, bytes_max: int) -> EntryId:
        state, database = self._writable_state(), self._connected()
        check_compaction(state, index, path=self.path)
        base, bytes_taken = state.base, 0
        with self._errors("looking for entries to drop"):
            for batch in self._batches_from(database, state.first_index):
                bytes_taken += batch.size_bytes
                if batch.last_index > index or (base != state.base and bytes_taken > bytes_max):
                    break
                base = batch.last_entry
        if base != state.base:
            changes = _new_batch()
            changes.delete_range(_entry_key(0), _entry_key(base.index + 1))
            self._commit(changes, state, after_compact(state, base), cuts=True)
        return base

    def reset(self, snapshot: Snapshot) -> None:
        state = self._writable_state()
        changes = _new_batch()
        changes.delete_range(_entry_key(0), _entry_key(INDEX_MAX))
        self._commit(changes, state, after_reset(state, snapshot), cuts=True)

    def _write_closing_hint(self, state: StoredState) -> None:
        """Do nothing. This store needs no hint for the next open(), because RocksDB's WAL contains everything."""

    def _required_files(self) -> Iterable[str]:
        return (os.path.join(self.path, "LOCK"),)

    def _close_files(self) -> None:
        database, self._database = self._connected(), None
        with contextlib.suppress(Exception):  # all writes were acknowledged before and are in the WAL
            database.close()

    def let_go_after_fork(self) -> None:
        super().let_go_after_fork()
        never_closed_in_child.append((self, self._database))

    # Writing ---------------------------------------------------------------------------------------------------------

    def _write(
        self, state: StoredState, identity: Identity | None, ballot: Ballot | None, batches: Sequence[EntryBatch]
    ) -> None:
        check_no_gap(state, batches, path=self.path)
        resolved = resolve_overlaps(batches)
        after = after_write(state, identity, ballot, resolved)
        changes = _new_batch()
        cuts = bool(resolved) and resolved[0].first_index <= state.last_entry.index
        if cuts:
            self._truncate(changes, resolved[0].first_index)
        if ballot is not None:
            changes.put(BALLOT_KEY, _with_checksum(BALLOT_KEY, encode_ballot(ballot).SerializeToString()))
        for batch in resolved:
            key = _entry_key(batch.first_index)
            changes.put(key, _with_checksum(key, encode_batch(batch)))
        self._commit(changes, state, after, cuts=cuts)

    def _truncate(self, changes: WriteBatch, cut: int) -> None:
        """Drop the entries from index `cut` on. A batch that begins before `cut` keeps its first part."""
        database = self._connected()
        with self._errors("looking for entries to cut"):
            iterator = database.iter()
            iterator.seek_for_prev(_entry_key(cut - 1))
            changes.delete_range(_entry_key(cut), _entry_key(INDEX_MAX))
            if iterator.valid() and iterator.key()[:1] == b"e":
                batch = self._batch_at(iterator.key(), iterator.value())
                if batch.last_index >= cut:
                    key = _entry_key(batch.first_index)
                    changes.put(key, _with_checksum(key, encode_batch(batch.slice(batch.first_index, cut - 1))))

    def _commit(self, changes: WriteBatch, before: StoredState, after: StoredState, *, cuts: bool = False) -> None:
        """Commit the changes in one durable write.

        before, after: the state of the store before and after the write.
        cuts: whether the changes remove entries.
        """
        database = self._connected()
        changes.put(WRITE_KEY, self._last_write.next.stamp)
        if not _stored_state_unchanged(before, after):
            changes.put(STATE_KEY, _with_checksum(STATE_KEY, encode_state(_stored_state(after)).SerializeToString()))
        if after.snapshots is not before.snapshots:
            for snapshot in before.snapshots:
                if snapshot not in after.snapshots:
                    changes.delete(_sessions_key(snapshot.index))
            for snapshot in after.snapshots:
                if snapshot not in before.snapshots:
                    key = _sessions_key(snapshot.index)
                    changes.put(key, _with_checksum(key, snapshot.sessions))
        self._truncations += cuts
        try:
            database.write(changes, self._synced)
        except BaseException as error:
            self._stop_writing(error)
        self._state, self._last_write = after, self._last_write.next
        self._truncations += cuts

    def _connected(self) -> Rdict:
        assert self._database is not None, "the store is open"
        return self._database

    # Reading ---------------------------------------------------------------------------------------------------------

    def _batches_from(self, database: Rdict, first_index: int) -> Iterator[EntryBatch]:
        """Yield the batches in order, beginning with the one that holds first_index. All come from one RocksDB
        snapshot."""
        iterator = database.iter()
        iterator.seek_for_prev(_entry_key(first_index))
        if not iterator.valid() or iterator.key()[:1] != b"e":
            iterator.seek(_entry_key(first_index))
        while iterator.valid() and iterator.key()[:1] == b"e":
            yield self._batch_at(iterator.key(), iterator.value())
            iterator.next()
        iterator.status()  # raises the error that ended the iteration, if any

    def _select(self, first_index: int, last_index: int, bytes_max: int) -> tuple[list[EntryBatch], bool]:
        selected: list[EntryBatch] = []
        next_index = first_index
        for batch in self._batches_from(self._connected(), first_index):
            if not batch.first_index <= next_index <= batch.last_index:
                break
            part = batch.slice(next_index, min(batch.last_index, last_index))
            bytes_max -= part.size_bytes
            if selected and bytes_max < 0:
                return selected, True
            selected.append(part)
            next_index = part.last_index + 1
            if next_index > last_index:
                return selected, True
        return selected, False

    def _batch_at(self, key: bytes, value: bytes) -> EntryBatch:
        """Decode a batch. Raises StorageCorrupt if it is damaged."""
        index = int.from_bytes(key[1:], "big")
        try:
            batch = decode_batch(self._without_checksum(key, value))
        except BadRecord as error:
            raise self._corrupt(f"the entries from {index} on can't be read: {error}") from None
        if batch.first_index != index:
            raise self._corrupt(f"the entries from {index} on do not match their key")
        return batch

    def _without_checksum(self, key: bytes, value: bytes) -> bytes:
        content = value[4:]
        if crc32(content, crc32(key)) != int.from_bytes(value[:4], "little"):
            raise self._corrupt(f"the checksum of the value of {key!r} is wrong")
        return content

    # Opening ---------------------------------------------------------------------------------------------------------

    def _sync_wal(self) -> None:
        """Sync the WAL before it is relied on: writes of a killed process may exist only in the page cache."""
        for name in os.listdir(self.path):
            if name.endswith(".log"):
                sync(os.path.join(self.path, name))

    def _check_wal(self) -> None:
        """Raise StorageCorrupt if RocksDB would drop synced writes from the WAL. Changes nothing.

        This check must run before the database is opened for writing, because RocksDB then replays the readable part of
        the WAL and deletes the file.
        """
        with contextlib.closing(_open_database(self.path, read_only=True)) as database:
            self._inspect(database)
        for name in os.listdir(self.path):
            if name.endswith(".log"):
                newest = newest_in(map(_without_heads, read_chunks(os.path.join(self.path, name))), self._last_write)
                if newest > self._last_write.number + 1:
                    raise self._corrupt(
                        f"its WAL {name} is readable only up to write {self._last_write.number} but also contains"
                        f" write {newest}, so the newest entries or votes are lost"
                    )

    def _inspect(self, database: Rdict) -> StoredState:
        """Return the state of the store. Raises StorageCorrupt unless its parts are consistent."""
        ballot_value, state_value = database.get(BALLOT_KEY), database.get(STATE_KEY)
        last_write = WriteNumber.of(database.get(WRITE_KEY))
        if state_value is None or ballot_value is None or last_write is None:
            raise self._corrupt("its state, its vote or the number of its last write is gone")
        self._last_write = last_write
        try:
            stored = decode_state(pb.State.FromString(self._without_checksum(STATE_KEY, state_value)))
            ballot = pb.Ballot.FromString(self._without_checksum(BALLOT_KEY, ballot_value))
            snapshots = tuple(self._with_sessions(database, snapshot) for snapshot in stored.snapshots)
        except (BadRecord, DecodeError) as error:
            raise self._corrupt(f"its state can't be read: {error}") from None
        iterator = database.iter()
        iterator.seek_for_prev(_entry_key(INDEX_MAX))
        last_entry, ends = stored.base, []
        if iterator.valid() and iterator.key()[:1] == b"e":
            ends.append(self._batch_at(iterator.key(), iterator.value()))
            ends.insert(0, next(self._batches_from(database, 0)))
            last_entry = ends[1].last_entry
        starts = [start.first_index for start in stored.terms]
        if (
            bool(ends) != bool(starts)
            or (ends and (ends[0].first_index != stored.first_index or starts[0] != stored.first_index))
            or (ends and (starts[-1] > last_entry.index or stored.terms[-1].term != last_entry.term))
            or any(index > last_entry.index for index, _ in stored.configurations)
        ):
            raise self._corrupt(
                f"it holds entries {ends[0].first_index if ends else 'none'} to {last_entry.index}, but its"
                f" state describes another log (base {stored.base.index}, terms from {starts[:1]} to {starts[-1:]})"
            )
        return replace(stored, ballot=decode_ballot(ballot), last_entry=last_entry, snapshots=snapshots)

    def _with_sessions(self, database: Rdict, snapshot: Snapshot) -> Snapshot:
        key = _sessions_key(snapshot.index)
        sealed = database.get(key)
        if sealed is None:
            raise self._corrupt(f"the sessions of its snapshot {snapshot.index} are gone")
        return replace(snapshot, sessions=self._without_checksum(key, sealed))

    # Errors ----------------------------------------------------------------------------------------------------------

    def _as_storage_error(self, doing: str, error: BaseException) -> BaseException:
        if isinstance(error, OSError):
            return self._failed(doing, error, advice_for(error))
        if type(error) is not Exception:  # RocksDB's errors have no class of their own
            return error
        text = str(error)
        if text.startswith("Corruption"):
            return self._corrupt(f"{doing}: {text}")
        advice = "Check the disk, its free space and the limits of the process"
        if "No space left" in text or "quota" in text:
            advice = "Free space on the disk"
        if "Too many open files" in text:
            advice = NO_DESCRIPTOR_ADVICE
        if "Read-only" in text or "Permission denied" in text:
            advice = "Make the directory and the files in it readable and writable"
        return self._failed(doing, text, advice)


def _stored_state(state: StoredState) -> StoredState:
    """Return the value for STATE_KEY: the state without the ballot, the last entry and the session tables of
    snapshots.

    The last entry is left out because it can be read from the last batch. Session tables are left out because they may
    be large, and this value is rewritten at each truncation.
    """
    snapshots = tuple(replace(snapshot, sessions=b"") for snapshot in state.snapshots)
    return replace(state, ballot=Ballot(0), last_entry=NO_ENTRY, snapshots=snapshots)


def _stored_state_unchanged(before: StoredState, after: StoredState) -> bool:
    """Whether the value under STATE_KEY is the same for both states, so that it need not be rewritten.

    The comparison is cheap, because after most writes both states refer to the same objects.
    """
    return (
        after.terms is before.terms
        and after.configurations is before.configurations
        and after.identity is before.identity
        and after.base == before.base
        and after.snapshots is before.snapshots
    )


def _sessions_key(snapshot_index: int) -> bytes:
    return b"s" + snapshot_index.to_bytes(8, "big")


def _entry_key(index: int) -> bytes:
    return b"e" + index.to_bytes(8, "big")


def _without_heads(chunk: bytes) -> bytes:
    """Return a chunk of RocksDB's WAL without the header at the start of each block."""
    blocks = range(0, len(chunk), WAL_BLOCK_BYTES)
    return b"".join(chunk[start + WAL_HEAD_BYTES : start + WAL_BLOCK_BYTES] for start in blocks)


def _with_checksum(key: bytes, content: bytes) -> bytes:
    return crc32(content, crc32(key)).to_bytes(4, "little") + content


# RocksDB --------------------------------------------------------------------------------------------------------------


def _rocksdict() -> Any:
    try:
        import rocksdict
    except ImportError as error:
        raise ConfigError(f"RocksdbStorage needs rocksdict ({error}): run `pip install rocksdict~=0.3.29`") from error
    return rocksdict


def _new_batch() -> WriteBatch:
    return _rocksdict().WriteBatch(raw_mode=True)  # type: ignore[no-any-return]


def _synced() -> Any:
    options = _rocksdict().WriteOptions()
    options.sync = True
    return options


def _open_database(path: str, *, read_only: bool = False) -> Rdict:
    rocksdict = _rocksdict()
    occupy_standard_descriptors()  # RocksDB opens its files itself
    options = rocksdict.Options(raw_mode=True)
    options.create_if_missing(True)
    options.set_paranoid_checks(True)
    # A crash tears the last record of the WAL. Damage before that is an error, and not taken for the end.
    options.set_wal_recovery_mode(rocksdict.DBRecoveryMode.tolerate_corrupted_tail_records())
    options.set_compression_type(rocksdict.DBCompressionType.none())  # the log is short-lived, and stays readable
    options.set_write_buffer_size(WRITE_BUFFER_BYTES)
    options.set_max_log_file_size(1024 * 1024)
    options.set_keep_log_file_num(2)
    access = rocksdict.AccessType.read_only() if read_only else rocksdict.AccessType.read_write()
    return rocksdict.Rdict(path, options, access_type=access)  # type: ignore[no-any-return]


def _create(path: str) -> None:
    """Create an empty store under a temporary name, then rename it: a crash leaves a complete store or none."""
    temporary = path + ".geraft-new"
    shutil.rmtree(temporary, ignore_errors=True)
    make_directory(os.path.dirname(path))
    database = _open_database(temporary)
    changes = _new_batch()
    changes.put(BALLOT_KEY, _with_checksum(BALLOT_KEY, encode_ballot(EMPTY_STATE.ballot).SerializeToString()))
    changes.put(STATE_KEY, _with_checksum(STATE_KEY, encode_state(EMPTY_STATE).SerializeToString()))
    changes.put(WRITE_KEY, WriteNumber.first().stamp)
    database.write(changes, _synced())
    database.close()
    with open(os.path.join(temporary, FORMAT_FILE), "w", encoding="ascii") as mark:
        mark.write(f"{FORMAT_FILE_TEXT}{FORMAT_VERSION}\n")
    for name in os.listdir(temporary):
        sync(os.path.join(temporary, name))
    sync(temporary)
    with contextlib.suppress(FileNotFoundError):
        os.rmdir(path)  # an empty directory
    os.replace(temporary, path)
    sync(os.path.dirname(path))


def _read_format(path: str) -> int:
    """Return the format of the store at path, 0 if there is none. Raises StorageError if there is something else."""
    if not os.path.exists(path):
        return 0
    if not os.path.isdir(path):
        raise StorageForeign(f"{path} is not a directory: name another path", path=path)
    if not os.listdir(path):
        return 0
    try:
        with open(os.path.join(path, FORMAT_FILE), encoding="ascii", errors="replace") as file:
            mark = file.read(100)
    except FileNotFoundError:
        if os.path.exists(path + ".lock"):
            raise StorageCorrupt(f"{path}/{FORMAT_FILE} is gone. {RESTORE_ADVICE}", path=path) from None
        raise StorageForeign(f"{path} holds other files than a geraft store: name another path", path=path) from None
    version = mark.removeprefix(FORMAT_FILE_TEXT).strip()
    if not mark.startswith(FORMAT_FILE_TEXT) or not version.isdigit():
        raise StorageCorrupt(f"{path}/{FORMAT_FILE} is damaged. {RESTORE_ADVICE}", path=path)
    check_format(path, int(version), FORMAT_VERSION, OLDEST_FORMAT)
    return int(version)
