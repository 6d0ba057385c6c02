"""SnapshotCatalogue: which snapshots a node has, which are readable, and which may be deleted."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from zlib import crc32

from google.protobuf.message import DecodeError

from geraft.app import RaftApp
from geraft.common.logs import Logger
from geraft.core.entries import EntryId
from geraft.core.snapshots import Snapshot
from geraft.errors import (
    ConfigError,
    NodeStopped,
    StartRefused,
    StorageCorrupt,
    StorageError,
    StorageFailed,
    StorageForeign,
)
from geraft.runtime.extension import NodeExtension
from geraft.storage.base import StoredState
from geraft.storage.disk import REPLACEMENT_ADVICE, is_disk_full
from geraft.threads.native import native_lock, start_native_thread
from geraft.threads.queues import CooperativeLock
from geraft.threads.yield_timer import YieldTimer

log = Logger(__name__)

WRONG_STATE = "the state that it holds is not that of a majority"
"""The reason that is recorded for a snapshot whose bytes are intact, but which was made from a wrong state."""

SNAPSHOTS_KEPT = 2


class SnapshotCatalogue:
    """Tracks which snapshots are recorded in the log store or about to be, and which snapshots the app has stored.

    Any thread may use it.

    forget: a callback that removes a snapshot's record from the store, and then calls forgotten().
    found_damaged: a callback that is called once for each snapshot that turns out to be unreadable while the node runs.
    failed: a callback that is called for each snapshot that is unreadable at the start.
    damaged: the errors of unreadable snapshots, by index.
    unrecorded: the indexes of new snapshots that the store is about to record.
    spared: the indexes of stored snapshots that may belong to another log, and must not be deleted.
    """

    def __init__(
        self,
        app: RaftApp,
        extension: NodeExtension,
        *,
        forget: Callable[[int], None],
        found_damaged: Callable[[Snapshot, Exception], None],
        failed: Callable[[int, Exception], None],
    ) -> None:
        self._app = app
        self._extension = extension
        self._forget = forget
        self._found_damaged = found_damaged
        self._report_failure = failed
        self._guard = native_lock()  # guards the following; never held across a wait
        self._recorded: dict[int, Snapshot] = {}
        self.damaged: dict[int, str] = {}
        self._in_use: Counter[int] = Counter()
        self._forgetting: set[int] = set()
        self._forgotten: set[int] = set()  # indexes that wait for their deletion
        self.unrecorded: set[int] = set()
        self.spared: set[int] = set()
        self._arriving: Counter[int] = Counter()  # number of fetches by index that may yet be recorded
        self._distrusted = range(0)  # indexes at which the app's state may have differed from the majority's
        self._deletion = CooperativeLock()  # held while a snapshot is deleted, so that no fetch writes in its place

    # Queries

    @property
    def newest(self) -> Snapshot | None:
        """The newest snapshot that is not known to be damaged."""
        with self._guard:
            sound = self._sound()
            return self._recorded[sound[-1]] if sound else None

    @property
    def newest_index(self) -> int:
        """Index of `newest`, 0 if there is none."""
        with self._guard:
            return max(self._sound(), default=0)

    @property
    def kept(self) -> list[Snapshot]:
        """The two newest snapshots that are not known to be damaged, the newest last."""
        with self._guard:
            return [self._recorded[index] for index in self._sound()[-SNAPSHOTS_KEPT:]]

    @property
    def has_surplus(self) -> bool:
        """Whether the app holds a snapshot that is about to be recorded or deleted."""
        with self._guard:
            return bool(self.unrecorded or self._forgetting or self._forgotten)

    @property
    def is_fetch_pending(self) -> bool:
        """Whether a fetched snapshot is being stored, or is about to be recorded."""
        return bool(self._arriving)

    def _sound(self) -> list[int]:
        """Indexes of readable snapshots, ascending. Call with the guard held."""
        return sorted(self._recorded.keys() - self.damaged.keys())

    @property
    def lacks_newest(self) -> bool:
        """Whether the newest snapshot is unreadable and no newer one was made."""
        if not self.damaged:
            return False
        with self._guard:
            return max(self.damaged, default=0) > max(self._sound(), default=0)

    @property
    def error(self) -> str:
        """Why the newest snapshot is unreadable; "" if it is readable."""
        with self._guard:
            return self.damaged.get(max(self._recorded, default=0), "")

    def is_recorded_or_pending(self, index: int) -> tuple[bool, bool]:
        """Return a pair of flags (is_recorded, is_pending) for the snapshot of this index.

        is_recorded: whether this snapshot or a newer one is recorded and readable.
        is_pending: whether this snapshot is about to be recorded.
        """
        with self._guard:
            return max(self._sound(), default=0) >= index, self._may_be_recorded(index)

    def may_be_recorded(self, index: int) -> bool:
        """Whether the app holds a new or fetched snapshot of this index that is about to be recorded."""
        with self._guard:
            return self._may_be_recorded(index)

    def _may_be_recorded(self, index: int) -> bool:
        return index in self.unrecorded or self._arriving[index] > 0

    def measure(self, index: int) -> tuple[int, int]:
        """Return the size in bytes and the CRC-32 of a snapshot, as a follower receives it. Blocks."""
        return self._extension.measure_snapshot(index) or measure(self._app.open_snapshot(index))

    # Changes

    def made(self, index: int) -> None:
        """The app has stored a new snapshot, which is about to be recorded."""
        with self._guard:
            self.unrecorded.add(index)

    def on_fetch_started(self, index: int) -> None:
        """Note that a fetched snapshot is about to be stored. It is protected from deletion until it is recorded or
        discarded.

        Blocks while any snapshot is being deleted, because that snapshot may have the same index.
        """
        with self._deletion, self._guard:
            self._arriving[index] += 1

    def discard(self, index: int, *, fetched: bool) -> None:
        """Allow the deletion of a new snapshot that will not be recorded.

        fetched: whether it was fetched from the leader, completely or in part.
        """
        with self._guard:
            if fetched:
                self._end_arrival(index)
            else:
                self.unrecorded.discard(index)

    def _end_arrival(self, index: int) -> None:
        self._arriving[index] -= 1
        if self._arriving[index] <= 0:
            del self._arriving[index]

    def recorded(self, snapshot: Snapshot) -> None:
        """The store has recorded the snapshot."""
        with self._guard:
            self._recorded[snapshot.index] = snapshot
            self.damaged.pop(snapshot.index, None)
            self.unrecorded.discard(snapshot.index)
            self.spared.discard(snapshot.index)
            self._end_arrival(snapshot.index)
            distrusted = self._distrusted
        if snapshot.index in distrusted:
            self.distrust(distrusted.start - 1, distrusted.stop - 1)

    def collect(self) -> None:
        """Remove all snapshots from the catalogue except the two newest readable ones. Does nothing until two are
        readable. A damaged snapshot stays until a newer one is readable, as the replay up to it may still fail."""
        with self._guard:
            kept = self._sound()[-SNAPSHOTS_KEPT:]
            others = sorted(self._recorded.keys() - set(kept)) if len(kept) == SNAPSHOTS_KEPT else []
            # A snapshot that replaces a damaged one of the same index is about to be recorded: both would be forgotten.
            busy = self._forgetting | {index for index in others if self._in_use[index] or self._may_be_recorded(index)}
            outdated = [index for index in others if index not in busy and index < kept[-1]]
            for index in outdated:
                del self._recorded[index]
                self.damaged.pop(index, None)
                self._forgetting.add(index)
        for index in outdated:
            self._forget(index)

    def forgotten(self, index: int) -> None:
        """The store has removed the snapshot from its catalogue, so it may be deleted."""
        with self._guard:
            self._forgetting.discard(index)
            self._forgotten.add(index)

    def delete(self, index: int) -> None:
        """Delete the snapshot from the app, unless a newer one with the same index is recorded or about to be."""
        self._delete(index)
        with self._guard:
            self._forgotten.discard(index)

    def _delete(self, index: int) -> None:
        with self._deletion:
            with self._guard:
                if index in self._recorded or index in self._forgetting or self._may_be_recorded(index):
                    return
                if index in self.spared:
                    return
            try:
                self._app.delete_snapshot(index)
            except Exception:
                log.exception("snapshot %d could not be deleted; the next start tries again", index)

    def distrust(self, sound_index: int, last_index: int) -> None:
        """Mark the snapshots after sound_index, up to last_index, as damaged, because they may hold a wrong state.

        sound_index: the index of the last state check at which the state matched the majority's.
        """
        with self._guard:
            self._distrusted = range(sound_index + 1, last_index + 1)
            made_since = [self._recorded[index] for index in self._sound() if index in self._distrusted]
        for snapshot in made_since:
            self._mark_damaged(snapshot, StorageCorrupt(WRONG_STATE))

    # Reading

    @contextlib.contextmanager
    def reading(self, last_entry: EntryId) -> Iterator[tuple[Snapshot, Iterator[bytes]]]:
        """Provide a snapshot and its bytes, which are verified while they are read. The snapshot is not deleted
        meanwhile.

        Raises KeyError if there is no such snapshot, StorageCorrupt if it is known to be damaged.
        """
        with self._guard:
            snapshot = self._recorded[last_entry.index]
            if snapshot.last_entry != last_entry:
                raise KeyError(last_entry)
            if snapshot.index in self.damaged:
                raise StorageCorrupt(self.damaged[snapshot.index])
            self._in_use[snapshot.index] += 1
        release = partial(self._release, snapshot.index)
        try:
            yield snapshot, self._checked(snapshot)
        except GeneratorExit:  # perhaps of a garbage collection, in a thread that holds the guard
            release = partial(_run_in_new_thread, release)
            raise
        finally:
            release()

    def _checked(self, snapshot: Snapshot) -> Iterator[bytes]:
        """The bytes of a snapshot. Marks it as damaged if they can't be read or do not match the record."""
        size_bytes, checksum = 0, 0
        try:
            for chunk in self._app.open_snapshot(snapshot.index):
                size_bytes += len(chunk)
                checksum = crc32(chunk, checksum)
                yield chunk
            _compare(snapshot, size_bytes, checksum)
        except Exception as error:
            self._mark_damaged(snapshot, error)
            raise

    def newest_checked(self, stack: contextlib.ExitStack, last_index: int) -> Snapshot | None:
        """Verify the snapshots up to last_index, newest first, and return the first readable one. A fold must not start
        from a damaged snapshot.

        The snapshot is protected from deletion until the ExitStack is closed.
        """
        while (snapshot := next((one for one in reversed(self.kept) if one.index <= last_index), None)) is not None:
            with self._guard:
                self._in_use[snapshot.index] += 1
            stack.callback(self._release, snapshot.index)
            try:
                self._check(snapshot)
                break
            except Exception as error:
                self._mark_damaged(snapshot, error)
        return snapshot

    def _release(self, index: int) -> None:
        with self._guard:
            self._in_use[index] -= 1
        self.collect()

    def _check(self, snapshot: Snapshot) -> None:
        _compare(snapshot, *self.measure(snapshot.index))

    def _mark_damaged(self, snapshot: Snapshot, error: Exception) -> None:
        """Mark a snapshot as damaged, so that the one before it is used.

        Its record and its bytes stay until two others are readable, as the disk error may be temporary.
        """
        with self._guard:
            if self._recorded.get(snapshot.index) is not snapshot or snapshot.index in self.damaged:
                return
            message = self.damaged[snapshot.index] = f"snapshot {snapshot.index} can't be read: {error}"
        log.error("%s; the app is asked for a new one", message)
        self._found_damaged(snapshot, error)

    # At the start

    def recover(self, state: StoredState, skipped: Mapping[int, StorageError]) -> Snapshot | None:
        """Install the newest readable snapshot in the app, and return it.

        Return None if there is no such snapshot and the log begins at index 1. Damaged snapshots are reported, and
        snapshots without a record in the catalogue are deleted. Call this on the applier's thread before any other
        work.

        skipped: the errors of the snapshots that the app has found damaged, by index.

        Raises StorageCorrupt if the log was compacted and no readable snapshot covers the removed entries. Raises
        StorageForeign if the snapshots or the log belong to another app, and StorageFailed if the disk is full.
        """
        chosen = foreign = None
        for snapshot in reversed(state.snapshots):
            if not state.base.index <= snapshot.index <= state.last_entry.index:
                continue
            try:
                if snapshot.index in skipped:
                    raise skipped[snapshot.index]
                self._check(snapshot)
                self._app.install_snapshot(snapshot.index)
            except StorageError as error:
                _raise_if_disk_full(snapshot, error)
                reason = str(error)
                if isinstance(error, StorageForeign):
                    if not self._extension.on_foreign_snapshot():
                        raise
                    foreign = error
                    reason = "it was made by another app, or by another version of this one"
                self.damaged[snapshot.index] = f"snapshot {snapshot.index} can't be read: {reason}"
                log.error("%s", self.damaged[snapshot.index])
                self._report_failure(snapshot.index, error)
                continue
            except Exception as error:
                _raise_if_disk_full(snapshot, error)
                advice = f"snapshot {snapshot.index}. If it is of another app, open that one"
                if isinstance(error, DecodeError) or getattr(error, "sqlite_errorname", "") == "SQLITE_NOTADB":
                    # The checksum is right, so the bytes have another format.
                    raise StorageForeign(f"the app can't load {advice} ({error})") from error
                if not isinstance(error, ConfigError | StartRefused):  # these name their own remedy
                    error.add_note(f"The app can't load {advice}.")
                raise
            chosen = snapshot
            break
        if chosen is None:
            if state.base.index > 0:
                if foreign is not None:
                    raise foreign
                reasons = "; ".join(self.damaged.values()) or "the catalogue has none"
                raise StorageCorrupt(
                    f"the log begins after entry {state.base.index}, and no readable snapshot reaches that entry"
                    f" ({reasons}). Restore the files of the snapshots, which an earlier start may have moved to"
                    f" set-aside/. If they are lost, {REPLACEMENT_ADVICE}"
                )
            self._extension.before_empty_state()
            self._app.install_snapshot(None)
        self._begin_with(state)
        return chosen

    def keep(self, state: StoredState) -> Snapshot | None:
        """Like `recover`, but for an app that resumes from newer state on its own disk. No snapshot is installed or
        verified."""
        self._begin_with(state)
        return state.snapshots[-1] if state.snapshots else None

    def _begin_with(self, state: StoredState) -> None:
        self._recorded = {each.index: each for each in state.snapshots}
        if self.damaged:
            return  # the snapshots may be those of another log, which has recorded the same index
        for index in self._app.list_snapshots():
            if index not in self._recorded and index not in self.spared:
                log.info("snapshot %d was never recorded and is deleted", index)
                self.delete(index)


def _raise_if_disk_full(snapshot: Snapshot, error: Exception) -> None:
    if is_disk_full(error) and not isinstance(error, StorageCorrupt):  # a failed sync may have lost data
        raise StorageFailed(
            f"the disk has no room to install snapshot {snapshot.index} ({error}). Nothing is damaged: add disk space,"
            " and start the node again"
        ) from error


def _compare(snapshot: Snapshot, size_bytes: int, checksum: int) -> None:
    if (size_bytes, checksum) != (snapshot.size_bytes, snapshot.checksum):
        raise StorageCorrupt(
            f"snapshot {snapshot.index} has {size_bytes} bytes with checksum {checksum:08x}, but its record says"
            f" {snapshot.size_bytes} with {snapshot.checksum:08x}"
        )


def measure(chunks: Iterator[bytes]) -> tuple[int, int]:
    """Size in bytes and CRC-32 of all chunks together."""
    size_bytes, checksum, yield_timer = 0, 0, YieldTimer()
    for chunk in chunks:
        yield_timer.yield_if_due()
        size_bytes += len(chunk)
        checksum = crc32(chunk, checksum)
    return size_bytes, checksum


def _run_in_new_thread(run: Callable[[], None]) -> None:
    with contextlib.suppress(NodeStopped):  # no thread can be started: the process ends
        start_native_thread(run, name="geraft snapshot release")
