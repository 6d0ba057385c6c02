"""Which snapshots a node has, which of them can be read, and whose bytes are to stay."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator
from zlib import crc32

from geraft.app import RaftApp
from geraft.common.logs import Logger
from geraft.core.entries import EntryId
from geraft.core.snapshots import Snapshot
from geraft.errors import StorageCorrupt, StorageError
from geraft.storage.base import StoredState
from geraft.threads.native import native_lock
from geraft.threads.queues import Lock
from geraft.threads.yield_timer import Turns

log = Logger(__name__)

SNAPSHOTS_KEPT = 2


class SnapshotCatalogue:
    """What the store's catalogue is, or is about to be, and the bytes that the app holds. Any thread.

    forget: takes a snapshot out of the store's catalogue, and then calls `forgotten`. found_damaged: told of each that
    can't be read, once; failed: of each that could not at the start. damaged: by index, why it can't be read.
    unrecorded: the indexes of those that were made and are on their way into the catalogue.
    """

    def __init__(
        self,
        app: RaftApp,
        *,
        forget: Callable[[int], None],
        found_damaged: Callable[[Snapshot, Exception], None],
        failed: Callable[[int, Exception], None],
    ) -> None:
        self._app = app
        self._forget = forget
        self._found_damaged = found_damaged
        self._tell_failed = failed
        self._guard = native_lock()  # of what follows; held for a moment
        self._recorded: dict[int, Snapshot] = {}
        self.damaged: dict[int, str] = {}
        self._leases: Counter[int] = Counter()
        self._forgetting: set[int] = set()
        self.unrecorded: set[int] = set()
        self._arriving: Counter[int] = Counter()  # by index: fetches of it that may yet get into the catalogue
        self._distrusted = range(0)  # indexes at which the app's state may have been wrong
        self._deletion = Lock()  # held while bytes are deleted, and nothing is about to arrive in their place

    # What there is

    @property
    def newest(self) -> Snapshot | None:
        """The newest that can be read, as far as is known."""
        with self._guard:
            sound = self._sound()
            return self._recorded[sound[-1]] if sound else None

    @property
    def newest_index(self) -> int:
        """The index of the newest that can be read, 0 if there is none."""
        with self._guard:
            return max(self._sound(), default=0)

    def _sound(self) -> list[int]:
        """The indexes of those that can be read, ascending. With the guard held."""
        return sorted(self._recorded.keys() - self.damaged.keys())

    @property
    def lacks_newest(self) -> bool:
        """Whether the newest snapshot can't be read, and no other one was made since."""
        if not self.damaged:
            return False
        with self._guard:
            return max(self.damaged, default=0) > max(self._sound(), default=0)

    @property
    def error(self) -> str:
        """Why the newest one can't be read; "" if it can."""
        with self._guard:
            return self.damaged.get(max(self._recorded, default=0), "")

    def is_there(self, index: int) -> tuple[bool, bool]:
        """Whether one of index or a newer one is recorded and can be read, and whether that of index is about to be."""
        with self._guard:
            return max(self._sound(), default=0) >= index, self._may_be_recorded(index)

    def may_be_recorded(self, index: int) -> bool:
        """Whether there are bytes, made here or the leader's, of which a record is on its way."""
        with self._guard:
            return self._may_be_recorded(index)

    def _may_be_recorded(self, index: int) -> bool:
        return index in self.unrecorded or self._arriving[index] > 0

    # What comes and goes

    def made(self, index: int) -> None:
        """The app holds it durably, and its record is on the way."""
        with self._guard:
            self.unrecorded.add(index)

    def arrives(self, index: int) -> None:
        """A fetched snapshot is about to be stored: its bytes stay as they are until it is recorded or discarded.

        Blocks while another one is being deleted, which may have that index.
        """
        with self._deletion, self._guard:
            self._arriving[index] += 1

    def discard(self, index: int, *, fetched: bool) -> None:
        """It will not be recorded. fetched: it had arrived, or failed to."""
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
        """The store's catalogue has it."""
        with self._guard:
            self._recorded[snapshot.index] = snapshot
            self.damaged.pop(snapshot.index, None)
            self.unrecorded.discard(snapshot.index)
            self._end_arrival(snapshot.index)
            distrusted = self._distrusted
        if snapshot.index in distrusted:
            self.distrust(distrusted.start - 1, distrusted.stop - 1)

    def collect(self) -> None:
        """The two newest that can be read stay. All others may go, but not before there are two."""
        with self._guard:
            kept = self._sound()[-SNAPSHOTS_KEPT:]
            others = sorted(self._recorded.keys() - set(kept)) if len(kept) == SNAPSHOTS_KEPT else []
            # One that is made again in place of a damaged one has its record on the way: to forget it would hit both.
            busy = self._forgetting | {index for index in others if self._leases[index] or self._may_be_recorded(index)}
            outdated = [index for index in others if index not in busy]
            for index in outdated:
                del self._recorded[index]
                self.damaged.pop(index, None)
                self._forgetting.add(index)
        for index in outdated:
            self._forget(index)

    def forgotten(self, index: int) -> None:
        """The store's catalogue no longer has it: its bytes may go."""
        with self._guard:
            self._forgetting.discard(index)

    def delete(self, index: int) -> None:
        """The bytes, unless what is there now is recorded, or may yet be: that was put in their place meanwhile."""
        with self._deletion:
            with self._guard:
                if index in self._recorded or index in self._forgetting or self._may_be_recorded(index):
                    return
            try:
                self._app.delete_snapshot(index)
            except Exception:
                log.exception("snapshot %d could not be deleted; the next start tries again", index)

    def distrust(self, sound_index: int, last_index: int) -> None:
        """The app's state was wrong at last_index, and had been right at sound_index: what was made since is no use."""
        with self._guard:
            self._distrusted = range(sound_index + 1, last_index + 1)
            made_since = [self._recorded[index] for index in self._sound() if index in self._distrusted]
        for snapshot in made_since:
            self._give_up(snapshot, StorageCorrupt("the state that it holds is not that of a majority"))

    # What is read

    @contextlib.contextmanager
    def reading(self, last_entry: EntryId) -> Iterator[tuple[Snapshot, Iterator[bytes]]]:
        """A snapshot and its bytes, which stay as long as the context lasts, and are checked while they are read.

        Raises KeyError if there is none, StorageCorrupt if it is known that it can't be read.
        """
        with self._guard:
            snapshot = self._recorded[last_entry.index]
            if snapshot.last_entry != last_entry:
                raise KeyError(last_entry)
            if snapshot.index in self.damaged:
                raise StorageCorrupt(self.damaged[snapshot.index])
            self._leases[snapshot.index] += 1
        try:
            yield snapshot, self._checked(snapshot)
        finally:
            self._end_lease(snapshot.index)

    def _checked(self, snapshot: Snapshot) -> Iterator[bytes]:
        """The bytes of a recorded snapshot. If they can't be read, or are not what was recorded, it gives way."""
        size_bytes, checksum = 0, 0
        try:
            for chunk in self._app.open_snapshot(snapshot.index):
                size_bytes += len(chunk)
                checksum = crc32(chunk, checksum)
                yield chunk
            _compare(snapshot, size_bytes, checksum)
        except Exception as error:
            self._give_up(snapshot, error)
            raise

    def newest_checked(self, stack: contextlib.ExitStack) -> Snapshot | None:
        """The newest that can be read, kept as long as the stack: what is made of a damaged one would look sound."""
        while (snapshot := self.newest) is not None:
            with self._guard:
                self._leases[snapshot.index] += 1
            stack.callback(self._end_lease, snapshot.index)
            try:
                self._check(snapshot)
                break
            except Exception as error:
                self._give_up(snapshot, error)
        return snapshot

    def _end_lease(self, index: int) -> None:
        with self._guard:
            self._leases[index] -= 1
        self.collect()

    def _check(self, snapshot: Snapshot) -> None:
        _compare(snapshot, *measure(self._app.open_snapshot(snapshot.index)))

    def _give_up(self, snapshot: Snapshot, error: Exception) -> None:
        """It can't be read: go on from the one before.

        Its record and its bytes stay until two others can be read: it may be a passing trouble of the disk.
        """
        with self._guard:
            if self._recorded.get(snapshot.index) is not snapshot or snapshot.index in self.damaged:
                return
            sentence = self.damaged[snapshot.index] = f"snapshot {snapshot.index} can't be read: {error}"
        log.error("%s; the app is asked for another one", sentence)
        self._found_damaged(snapshot, error)

    # At the start

    def recover(self, state: StoredState) -> Snapshot | None:
        """Let the app become the state of the newest snapshot that is whole, and sweep what no catalogue knows of.

        Gives that snapshot, None if there is none and the log begins at 1. Damage is told, and kept as while we run.
        On the applier's thread, before anything runs. Raises StorageCorrupt if no snapshot is left that the log
        continues.
        """
        chosen = None
        for snapshot in reversed(state.snapshots):
            if not state.base.index <= snapshot.index <= state.last_entry.index:
                continue
            try:
                self._check(snapshot)
                self._app.install_snapshot(snapshot.index)
            except StorageError as error:
                self.damaged[snapshot.index] = f"snapshot {snapshot.index} can't be read: {error}"
                log.error("%s", self.damaged[snapshot.index])
                self._tell_failed(snapshot.index, error)
                continue
            chosen = snapshot
            break
        if chosen is None:
            if state.base.index > 0:
                reasons = "; ".join(self.damaged.values()) or "the catalogue has none"
                raise StorageCorrupt(
                    f"the log begins after entry {state.base.index}, and no snapshot is left that reaches there"
                    f" ({reasons}). Restore the files of the snapshots, or remove the node from the cluster and add it"
                    " again under a new id with an empty store"
                )
            self._app.install_snapshot(None)
        self._begin_with(state)
        return chosen

    def keep(self, state: StoredState) -> Snapshot | None:
        """As recover, for an app that has a newer state of its own: nothing is installed, and so none is read yet."""
        self._begin_with(state)
        return state.snapshots[-1] if state.snapshots else None

    def _begin_with(self, state: StoredState) -> None:
        self._recorded = {each.index: each for each in state.snapshots}
        for index in self._app.list_snapshots():
            if index not in self._recorded:
                log.info("snapshot %d was never recorded: it is deleted", index)
                self.delete(index)


def _compare(snapshot: Snapshot, size_bytes: int, checksum: int) -> None:
    if (size_bytes, checksum) != (snapshot.size_bytes, snapshot.checksum):
        raise StorageCorrupt(
            f"snapshot {snapshot.index} has {size_bytes} bytes with checksum {checksum:08x}, recorded are"
            f" {snapshot.size_bytes} with {snapshot.checksum:08x}"
        )


def measure(chunks: Iterator[bytes]) -> tuple[int, int]:
    """Size in bytes and CRC-32 of what the chunks hold; keeps none of them."""
    size_bytes, checksum, turns = 0, 0, Turns()
    for chunk in chunks:
        turns.take()
        size_bytes += len(chunk)
        checksum = crc32(chunk, checksum)
    return size_bytes, checksum
