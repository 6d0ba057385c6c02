"""RocksdbStorage: a log, a vote and an identity in a RocksDB. Needs the extra `rocksdb`.

    e INDEX     one batch of entries, under its first index (8 bytes, the highest first, so that keys stand in order)
    m ballot    current term and vote
    m state     whose state this is, what was cut off, where terms change, configurations, catalogue (State)
    m write     the number of the last write

A call is one WriteBatch, synced. RocksDB's own checksums cover its files; each value carries one more, which begins
with that of its key, so that nothing passes for another thing. The number that each write leaves tells a damaged WAL
from a torn one (numbering.py). PATH.lock says who holds it.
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
from geraft.core.entries import INDEX_MAX, ZERO, Ballot, EntryBatch, EntryId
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
from geraft.storage.disk import DiskStorage, left_to_the_parent
from geraft.storage.state_encoding import decode_ballot, decode_state, encode_ballot, encode_state
from geraft.storage.store_lock import (
    NO_DESCRIPTOR_ADVICE,
    RESTORE_ADVICE,
    advice_for,
    check_format,
)
from geraft.storage.transitions import (
    EMPTY,
    after_compact,
    after_forget,
    after_record,
    after_reset,
    after_write,
    check_compaction,
    check_no_gap,
    settle,
)
from geraft.storage.write_numbers import WriteNumber, chunks_of, newest_in

if TYPE_CHECKING:
    from rocksdict import Rdict, WriteBatch

log = Logger(__name__)

FORMAT_VERSION: Final = 3
OLDEST_FORMAT: Final = 1
BALLOT_KEY: Final = b"mballot"
STATE_KEY: Final = b"mstate"
WRITE_KEY: Final = b"mwrite"
MARK: Final = "geraft-format"
"""A file beside RocksDB's own: that this is a geraft store, and of which format."""
MARK_TEXT: Final = "geraft log store in RocksDB, format "
WRITE_BUFFER_BYTES: Final = 16 * 1024 * 1024
WAL_BLOCK_BYTES: Final = 32 * 1024
WAL_HEAD_BYTES: Final = 7
"""A record of the WAL that goes on in the next block has another head there."""


class RocksdbStorage(DiskStorage):
    """A durable store in a RocksDB of its own, made where there is none. Needs `pip install geraft[rocksdb]`.

    One process at a time, told by an flock on PATH.lock: use a local file system. To copy a store close it first.
    """

    native = True

    def __init__(self, path: str | os.PathLike[str]) -> None:
        given = os.fspath(path)
        if not isinstance(given, str) or not given:
            raise ConfigError(f"path must name a directory, not {given!r}")
        self._synced: Final = _synced()  # says now if rocksdict is missing
        path = check_text(os.path.realpath(given), "a path for RocksDB")
        super().__init__(path, path + ".lock")
        self._database: Rdict | None = None
        self._last_write = WriteNumber.first()

    # What RaftStorage asks for ---------------------------------------------------------------------------------------

    def _check_place(self) -> None:
        _check_mark(self.path)

    def _load(self) -> StoredState:
        version = _check_mark(self.path)
        if not version:
            _create(self.path)
        elif version < FORMAT_VERSION:
            self._migrate(version)
        self._sync_what_a_crash_left()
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
        """Go over to today's format. The mark tells of it last, and whoever comes before that begins again.

        Format 1 did not number its writes, format 2 kept the sessions of snapshots within the state.
        """
        database = _open_database(self.path)
        try:
            changes = _new_batch()
            if WriteNumber.of(database.get(WRITE_KEY)) is None:
                changes.put(WRITE_KEY, WriteNumber.first().stamp)
            sealed = database.get(STATE_KEY)
            if sealed is None:
                raise self._corrupt("its state is gone")
            try:
                state = decode_state(pb.State.FromString(self._unsealed(STATE_KEY, sealed)))
            except (BadRecord, DecodeError) as error:
                raise self._corrupt(f"its state can't be read: {error}") from None
            for snapshot in state.snapshots:
                key = _sessions_key(snapshot.index)
                if database.get(key) is None:
                    changes.put(key, _sealed(key, snapshot.sessions))
            changes.put(STATE_KEY, _sealed(STATE_KEY, encode_state(_outline_of(state)).SerializeToString()))
            database.write(changes, self._synced)
        finally:
            database.close()
        with new_file(os.path.join(self.path, MARK), os.path.join(self.path, MARK + ".new")) as descriptor:
            write_all(descriptor, [f"{MARK_TEXT}{FORMAT_VERSION}\n".encode()], 0)
        os.close(descriptor)
        log.warning("%s had format %d and has %d now: earlier releases refuse it", self.path, version, FORMAT_VERSION)

    def record_snapshot(self, snapshot: Snapshot) -> None:
        state = self._usable()
        self._commit(_new_batch(), state, after_record(state, snapshot))

    def forget_snapshot(self, index: int) -> None:
        state = self._usable()
        after = after_forget(state, index)
        if after.snapshots != state.snapshots:
            self._commit(_new_batch(), state, after)

    def compact(self, index: int, bytes_max: int) -> EntryId:
        state, database = self._usable(), self._connected()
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
        state = self._usable()
        changes = _new_batch()
        changes.delete_range(_entry_key(0), _entry_key(INDEX_MAX))
        self._commit(changes, state, after_reset(state, snapshot), cuts=True)

    def _note_end(self, state: StoredState) -> None:
        """Its WAL has it all."""

    def _names(self) -> Iterable[str]:
        return (os.path.join(self.path, "LOCK"),)

    def _let_go(self) -> None:
        database, self._database = self._connected(), None
        with contextlib.suppress(Exception):  # what fails here has been acknowledged before, and is in the WAL
            database.close()

    def let_go_after_fork(self) -> None:
        super().let_go_after_fork()
        left_to_the_parent.append((self, self._database))

    # Writing ---------------------------------------------------------------------------------------------------------

    def _write(
        self, state: StoredState, identity: Identity | None, ballot: Ballot | None, batches: Sequence[EntryBatch]
    ) -> None:
        check_no_gap(state, batches, path=self.path)
        settled = settle(batches)
        after = after_write(state, identity, ballot, settled)
        changes = _new_batch()
        cuts = bool(settled) and settled[0].first_index <= state.last_entry.index
        if cuts:
            self._truncate(changes, settled[0].first_index)
        if ballot is not None:
            changes.put(BALLOT_KEY, _sealed(BALLOT_KEY, encode_ballot(ballot).SerializeToString()))
        for batch in settled:
            key = _entry_key(batch.first_index)
            changes.put(key, _sealed(key, encode_batch(batch)))
        self._commit(changes, state, after, cuts=cuts)

    def _truncate(self, changes: WriteBatch, cut: int) -> None:
        """Drop the entries from index `cut` on; of the batch in which the cut falls the head stays."""
        database = self._connected()
        with self._errors("looking for entries to cut"):
            iterator = database.iter()
            iterator.seek_for_prev(_entry_key(cut - 1))
            changes.delete_range(_entry_key(cut), _entry_key(INDEX_MAX))
            if iterator.valid() and iterator.key()[:1] == b"e":
                batch = self._batch_at(iterator.key(), iterator.value())
                if batch.last_index >= cut:
                    key = _entry_key(batch.first_index)
                    changes.put(key, _sealed(key, encode_batch(batch.slice(batch.first_index, cut - 1))))

    def _commit(self, changes: WriteBatch, before: StoredState, after: StoredState, *, cuts: bool = False) -> None:
        """Make the changes in one durable step, after which the store holds `after`. cuts: entries go."""
        database = self._connected()
        changes.put(WRITE_KEY, self._last_write.next.stamp)
        if not _same_outline(before, after):
            changes.put(STATE_KEY, _sealed(STATE_KEY, encode_state(_outline_of(after)).SerializeToString()))
        if after.snapshots is not before.snapshots:
            for snapshot in before.snapshots:
                if snapshot not in after.snapshots:
                    changes.delete(_sessions_key(snapshot.index))
            for snapshot in after.snapshots:
                if snapshot not in before.snapshots:
                    key = _sessions_key(snapshot.index)
                    changes.put(key, _sealed(key, snapshot.sessions))
        self._cuts += cuts
        try:
            database.write(changes, self._synced)
        except BaseException as error:
            self._give_up(error)
        self._state, self._last_write = after, self._last_write.next
        self._cuts += cuts

    def _connected(self) -> Rdict:
        assert self._database is not None, "the store is open"
        return self._database

    # Reading ---------------------------------------------------------------------------------------------------------

    def _batches_from(self, database: Rdict, first_index: int) -> Iterator[EntryBatch]:
        """The batches from the one that holds first_index on, as they are at this moment."""
        iterator = database.iter()
        iterator.seek_for_prev(_entry_key(first_index))
        if not iterator.valid() or iterator.key()[:1] != b"e":
            iterator.seek(_entry_key(first_index))
        while iterator.valid() and iterator.key()[:1] == b"e":
            yield self._batch_at(iterator.key(), iterator.value())
            iterator.next()
        iterator.status()  # raises what kept the iterator from going on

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
        """Raises StorageCorrupt unless it is what was written."""
        index = int.from_bytes(key[1:], "big")
        try:
            batch = decode_batch(self._unsealed(key, value))
        except BadRecord as error:
            raise self._corrupt(f"the entries from {index} on can't be read: {error}") from None
        if batch.first_index != index:
            raise self._corrupt(f"the entries from {index} on are others than their key tells of")
        return batch

    def _unsealed(self, key: bytes, value: bytes) -> bytes:
        content = value[4:]
        if crc32(content, crc32(key)) != int.from_bytes(value[:4], "little"):
            raise self._corrupt(f"the checksum of the value of {key!r} is wrong")
        return content

    # Opening ---------------------------------------------------------------------------------------------------------

    def _sync_what_a_crash_left(self) -> None:
        """Wait for the disk to have what is about to be read: what a killed process wrote may be in memory only."""
        for name in os.listdir(self.path):
            if name.endswith(".log"):
                sync(os.path.join(self.path, name))

    def _check_wal(self) -> None:
        """Raises StorageCorrupt if RocksDB would drop writes from the WAL that had been synced. Changes nothing.

        Opened for writing, RocksDB deletes the WAL as soon as it has read what it can.
        """
        with contextlib.closing(_open_database(self.path, read_only=True)) as database:
            self._inspect(database)
        for name in os.listdir(self.path):
            if name.endswith(".log"):
                newest = newest_in(map(_without_heads, chunks_of(os.path.join(self.path, name))), self._last_write)
                if newest > self._last_write.number + 1:
                    raise self._corrupt(
                        f"its WAL {name} can be read up to write {self._last_write.number} and holds write {newest}, so"
                        " the newest entries or votes are lost"
                    )

    def _inspect(self, database: Rdict) -> StoredState:
        """What the store holds. Raises StorageCorrupt unless it all fits together."""
        ballot_value, state_value = database.get(BALLOT_KEY), database.get(STATE_KEY)
        last_write = WriteNumber.of(database.get(WRITE_KEY))
        if state_value is None or ballot_value is None or last_write is None:
            raise self._corrupt("its state, its vote or the number of its last write is gone")
        self._last_write = last_write
        try:
            told = decode_state(pb.State.FromString(self._unsealed(STATE_KEY, state_value)))
            ballot = pb.Ballot.FromString(self._unsealed(BALLOT_KEY, ballot_value))
            snapshots = tuple(self._with_sessions(database, snapshot) for snapshot in told.snapshots)
        except (BadRecord, DecodeError) as error:
            raise self._corrupt(f"its state can't be read: {error}") from None
        iterator = database.iter()
        iterator.seek_for_prev(_entry_key(INDEX_MAX))
        last_entry, ends = told.base, []
        if iterator.valid() and iterator.key()[:1] == b"e":
            ends.append(self._batch_at(iterator.key(), iterator.value()))
            ends.insert(0, next(self._batches_from(database, 0)))
            last_entry = ends[1].last_entry
        starts = [start.first_index for start in told.terms]
        if (
            bool(ends) != bool(starts)
            or (ends and (ends[0].first_index != told.first_index or starts[0] != told.first_index))
            or (ends and (starts[-1] > last_entry.index or told.terms[-1].term != last_entry.term))
            or any(index > last_entry.index for index, _ in told.configurations)
        ):
            raise self._corrupt(
                f"it holds entries {ends[0].first_index if ends else 'none'} to {last_entry.index}, and its state tells"
                f" of another log (base {told.base.index}, terms from {starts[:1]} to {starts[-1:]})"
            )
        return replace(told, ballot=decode_ballot(ballot), last_entry=last_entry, snapshots=snapshots)

    def _with_sessions(self, database: Rdict, snapshot: Snapshot) -> Snapshot:
        key = _sessions_key(snapshot.index)
        sealed = database.get(key)
        if sealed is None:
            raise self._corrupt(f"the sessions of its snapshot {snapshot.index} are gone")
        return replace(snapshot, sessions=self._unsealed(key, sealed))

    # Errors ----------------------------------------------------------------------------------------------------------

    def _explained(self, doing: str, error: BaseException) -> BaseException:
        if isinstance(error, OSError):
            return self._failed(doing, error, advice_for(error))
        if type(error) is not Exception:  # RocksDB's have no class of their own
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


def _outline_of(state: StoredState) -> StoredState:
    """What is kept under STATE_KEY: not the ballot, and not how far the log reaches, which its last batch tells.

    Nor the sessions of its snapshots: they may be large, and it is written at each step in which the log is cut.
    """
    snapshots = tuple(replace(snapshot, sessions=b"") for snapshot in state.snapshots)
    return replace(state, ballot=Ballot(0), last_entry=ZERO, snapshots=snapshots)


def _same_outline(before: StoredState, after: StoredState) -> bool:
    """Most writes leave it as it is: the same objects, so nothing need be compared."""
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
    """The records in some blocks of a WAL as if they stood in one piece."""
    blocks = range(0, len(chunk), WAL_BLOCK_BYTES)
    return b"".join(chunk[start + WAL_HEAD_BYTES : start + WAL_BLOCK_BYTES] for start in blocks)


def _sealed(key: bytes, content: bytes) -> bytes:
    return crc32(content, crc32(key)).to_bytes(4, "little") + content


# RocksDB --------------------------------------------------------------------------------------------------------------


def _rocksdict() -> Any:
    try:
        import rocksdict
    except ImportError as error:
        raise ConfigError(f"RocksdbStorage needs rocksdict ({error}): pip install geraft[rocksdb]") from error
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
    # A crash tears the last record of the WAL; a damaged one before that is told, and not taken for the end.
    options.set_wal_recovery_mode(rocksdict.DBRecoveryMode.tolerate_corrupted_tail_records())
    options.set_compression_type(rocksdict.DBCompressionType.none())  # the log is short-lived, and stays readable
    options.set_write_buffer_size(WRITE_BUFFER_BYTES)
    options.set_max_log_file_size(1024 * 1024)
    options.set_keep_log_file_num(2)
    access = rocksdict.AccessType.read_only() if read_only else rocksdict.AccessType.read_write()
    return rocksdict.Rdict(path, options, access_type=access)  # type: ignore[no-any-return]


def _create(path: str) -> None:
    """Make an empty store under a name of its own, then give it its name: a crash leaves a whole store or none."""
    temporary = path + ".geraft-new"
    shutil.rmtree(temporary, ignore_errors=True)
    make_directory(os.path.dirname(path))
    database = _open_database(temporary)
    changes = _new_batch()
    changes.put(BALLOT_KEY, _sealed(BALLOT_KEY, encode_ballot(EMPTY.ballot).SerializeToString()))
    changes.put(STATE_KEY, _sealed(STATE_KEY, encode_state(EMPTY).SerializeToString()))
    changes.put(WRITE_KEY, WriteNumber.first().stamp)
    database.write(changes, _synced())
    database.close()
    with open(os.path.join(temporary, MARK), "w", encoding="ascii") as mark:
        mark.write(f"{MARK_TEXT}{FORMAT_VERSION}\n")
    for name in os.listdir(temporary):
        sync(os.path.join(temporary, name))
    sync(temporary)
    with contextlib.suppress(FileNotFoundError):
        os.rmdir(path)  # one that is empty
    os.replace(temporary, path)
    sync(os.path.dirname(path))


def _check_mark(path: str) -> int:
    """The format of the store at path, 0 if there is none. Raises StorageError if there is something else."""
    if not os.path.exists(path):
        return 0
    if not os.path.isdir(path):
        raise StorageForeign(f"{path} is no directory: name another path", path=path)
    if not os.listdir(path):
        return 0
    try:
        with open(os.path.join(path, MARK), encoding="ascii", errors="replace") as file:
            mark = file.read(100)
    except FileNotFoundError:
        if os.path.exists(path + ".lock"):
            raise StorageCorrupt(f"{path}/{MARK} is gone. {RESTORE_ADVICE}", path=path) from None
        raise StorageForeign(f"{path} holds other files than a geraft store: name another path", path=path) from None
    version = mark.removeprefix(MARK_TEXT).strip()
    if not mark.startswith(MARK_TEXT) or not version.isdigit():
        raise StorageCorrupt(f"{path}/{MARK} is damaged. {RESTORE_ADVICE}", path=path)
    check_format(path, int(version), FORMAT_VERSION, OLDEST_FORMAT)
    return int(version)
