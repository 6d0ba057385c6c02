"""What all stores on disk share: who may use one, what stands in their way, and what they say of it."""

from __future__ import annotations

import contextlib
import os
import time
import weakref
from abc import abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from typing import NoReturn

from geraft.common.logs import Logger
from geraft.core.entries import ZERO, Ballot, EntryBatch
from geraft.errors import BootstrapRefused, NodeForked, StorageCorrupt, StorageError, StorageFailed, StorageLocked
from geraft.storage.base import Identity, RaftStorage, StoredState
from geraft.storage.store_lock import RESTORE_ADVICE, Lock, claim, lock_directory, lock_now, take_lock

log = Logger(__name__)

LOOK_SECONDS = 1.0
"""At most so often a store looks whether its files are still where they were."""


class DiskStorage(RaftStorage):
    """A store that one process holds, and none of its forked children. After a write that failed it takes no more.

    Each kind of store says how it is opened, written, read and let go of, and what its errors mean.
    """

    def __init__(self, path: str, lock_path: str) -> None:
        self.path = path
        self.lock_path = lock_path
        self.socket_path = f"{lock_path.removesuffix('.lock')}.sock"
        self._lock: Lock | None = None
        self._pid = 0
        self._state: StoredState | None = None
        self._failure: BaseException | None = None
        self._cuts = 0  # odd while one is under way, so that readers can tell a cut log from a damaged one
        self._files: dict[str, tuple[int, int]] = {}  # which ones stood under our names when we looked first
        self._look_at = 0.0
        self._displaced = False
        self._address = ""
        self._snapshots_directory = ""  # the directory of those of the same node
        self._snapshots_lock: Lock | None = None

    # What each kind of store does in its own way ----------------------------------------------------------------------

    @abstractmethod
    def _check_place(self) -> None:
        """Raises StorageError unless there is a store at path, or room for one. Changes nothing.

        Called before the lock is taken, which leaves a file beside what may not be ours.
        """

    @abstractmethod
    def _load(self) -> StoredState:
        """Make the store if there is none, check it, and take hold of its files. With the lock held."""

    @abstractmethod
    def _write(
        self, state: StoredState, identity: Identity | None, ballot: Ballot | None, batches: Sequence[EntryBatch]
    ) -> None:
        """Write all that is given in one durable step. state: what the store holds."""

    @abstractmethod
    def _select(self, first_index: int, last_index: int, bytes_max: int) -> tuple[list[EntryBatch], bool]:
        """The batches asked for, and whether nothing is missing but what bytes_max cut off."""

    @abstractmethod
    def _note_end(self, state: StoredState) -> None:
        """Write what helps to open the store again. What fails here loses nothing."""

    @abstractmethod
    def _let_go(self) -> None:
        """Close the files."""

    @abstractmethod
    def _names(self) -> Iterable[str]:
        """The files that must stay where they are, or no later start would find what is written now."""

    @abstractmethod
    def _explained(self, doing: str, error: BaseException) -> BaseException:
        """The StorageError that tells of an error of the device or of damage; any other error as it is."""

    # What RaftStorage asks for ----------------------------------------------------------------------------------------

    def open(self) -> StoredState:
        if self._state is not None and self._pid == os.getpid():
            raise StorageLocked(
                f"{self.path} is open already in this object (process {self._pid}): close it first", path=self.path
            )
        with self._errors("opening it"):
            self._check_place()
            lock = take_lock(self.lock_path, self.path)
            try:
                if self._snapshots_directory:
                    self._snapshots_lock = lock_directory(self._snapshots_directory)
                state = self._load()
            except BaseException:
                self._release(lock)
                raise
        self._lock, self._pid, self._failure = lock, os.getpid(), None
        self._state, self._cuts = state, 0
        self._files, self._look_at, self._displaced = {}, 0.0, False
        self._look_for_files()  # so that we know them
        _open_stores.add(self)
        return state

    def keep_for_itself(self, directory: str) -> None:
        self._snapshots_directory = directory

    def claim(self) -> None:
        """Take the lock now, for the store object that this process opens next; until drop_claim(lock_path).

        Raises as open does, and NodeForked where the store was open when this process was forked.
        """
        if self.path in _opened_by_parents:
            raise NodeForked(
                f"{self.path} was open in another process when this one was forked from it, and can't be opened here:"
                " run the node in a process of its own, or in one that was started anew"
            )
        with self._errors("opening it"):
            self._check_place()
            claim(self.lock_path, self.path)

    def announce(self, address: str) -> None:
        self._address = address
        if self._lock is not None:
            self._lock.announce(address)

    def initialise(self, identity: Identity, batches: Sequence[EntryBatch]) -> None:
        state = self._usable()
        if state.identity is not None or state.last_entry != ZERO:
            raise BootstrapRefused(
                f"{self.path} already holds the state of {state.identity or 'a log without identity'}"
            )
        self._write(state, identity, None, batches)

    def recover(self, identity: Identity, ballot: Ballot, batches: Sequence[EntryBatch]) -> None:
        self._write(self._usable(), identity, ballot, batches)

    def write(self, ballot: Ballot | None, batches: Sequence[EntryBatch]) -> None:
        state = self._usable()
        if ballot is not None or batches:
            self._write(state, None, ballot, batches)
            if (now := time.monotonic()) > self._look_at:
                self._look_at = now + LOOK_SECONDS
                self._look_for_files()

    def read(self, first_index: int, last_index: int, bytes_max: int) -> list[EntryBatch]:
        cuts = self._cuts  # before the state, or a cut between the two would pass for damage
        state = self._held()
        last_index = min(last_index, state.last_entry.index)
        if not state.first_index <= first_index <= last_index:
            return []
        with self._errors(f"reading entries {first_index} to {last_index}"):
            selected, complete = self._select(first_index, last_index, bytes_max)
        if not complete and not cuts % 2 and cuts == self._cuts:
            # No cut took them, so the file lost them.
            missing = selected[-1].last_index + 1 if selected else first_index
            raise self._corrupt(f"entry {missing} is gone, though the log reaches to {last_index}")
        return selected

    def close(self) -> None:
        state, lock = self._state, self._lock
        if state is None or lock is None or self._pid != os.getpid():
            self._state = self._lock = None
            return
        if self._failure is None:
            self._note_end(state)
        if self._displaced:
            self.let_go_after_fork()  # what stands under our names now may be another's, and would be deleted
        else:
            self._let_go()
        self._state = self._lock = None
        self._release(lock)
        _open_stores.discard(self)

    def let_go_after_fork(self) -> None:
        """In a forked child: give up the parent's lock, or it would outlive the parent, and touch none of its files."""
        self._release(self._lock)

    def _release(self, lock: Lock | None) -> None:
        for each in (lock, self._snapshots_lock):
            if each is not None:
                each.release()

    def _look_for_files(self) -> None:
        """Raises StorageFailed if one was deleted or replaced: what is written still goes to the old one, for nobody.

        The lock is taken again, unless another process has it by now: then we must not write any more.
        """
        if all(map(self._is_in_place, self._names())):
            if self._is_in_place(self.lock_path):
                return
            try:
                lock = lock_now(self.lock_path, self.path)
            except StorageError as error:
                self._failure = error
            else:
                log.warning("%s was deleted or replaced while the store was open: it is made again", self.lock_path)
                lock.announce(self._address)
                old, self._lock = self._lock, lock
                del self._files[self.lock_path]
                self._is_in_place(self.lock_path)  # from now on the new one is ours
                if old is not None:
                    old.release()
                return
        else:
            self._failure = StorageFailed(
                f"a file of {self.path} was deleted or replaced while the store was open. {RESTORE_ADVICE}",
                path=self.path,
            )
        self._displaced = True
        raise self._failure

    def _is_in_place(self, name: str) -> bool:
        try:
            status = os.stat(name)
        except FileNotFoundError:
            found = (0, 0)
        except OSError:
            return True  # nobody knows
        else:
            found = (status.st_dev, status.st_ino)
            self._files.setdefault(name, found)
        return self._files.get(name, found) == found

    # What stands in the way, and how it is told -----------------------------------------------------------------------

    def _held(self) -> StoredState:
        """What the store holds. Raises StorageFailed unless this process has it open."""
        if self._pid and self._pid != os.getpid():
            raise StorageFailed(
                f"{self.path} was opened by process {self._pid} and is used in {os.getpid()} after a fork:"
                " a child must open a store of its own",
                path=self.path,
            )
        if self._state is None:
            raise StorageFailed(f"{self.path} is not open", path=self.path)
        return self._state

    def _usable(self) -> StoredState:
        """What the store holds. Raises StorageFailed unless it takes writes."""
        state = self._held()
        if self._failure is not None:
            raise StorageFailed(
                f"{self.path} takes no writes any more: {self._failure}", path=self.path
            ) from self._failure
        return state

    def _give_up(self, error: BaseException) -> NoReturn:
        """Take no more writes, because of this one.

        Whether the disk holds it is open until the store is opened again; in memory nothing has changed.
        """
        self._failure = self._explained("writing", error)
        if self._failure is error:
            raise error
        raise self._failure from error

    @contextlib.contextmanager
    def _errors(self, doing: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            explained = error if isinstance(error, StorageError) else self._explained(doing, error)
            if explained is error:
                raise
            raise explained from error

    def _failed(self, doing: str, error: object, advice: str) -> StorageFailed:
        return StorageFailed(
            f"{self.path}: {doing} failed: {error}. {advice}, then open the store again", path=self.path
        )

    def _corrupt(self, what: str) -> StorageCorrupt:
        return StorageCorrupt(f"{self.path} is damaged: {what}. {RESTORE_ADVICE}", path=self.path)


_open_stores: weakref.WeakSet[DiskStorage] = weakref.WeakSet()

left_to_the_parent: list[object] = []
"""What a forked child must not close, as that would touch the files of its parent: connections, databases."""


_opened_by_parents: set[str] = set()
"""Paths of stores that were open when this process was forked. SQLite and RocksDB take them for open here, too."""


def _let_go_after_fork() -> None:
    for store in list(_open_stores):
        store.let_go_after_fork()
        _opened_by_parents.add(store.path)
    _open_stores.clear()


os.register_at_fork(after_in_child=_let_go_after_fork)
