"""DiskStorage, the common part of all stores on disk: locks, forks, replaced files, failed writes, error messages."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import time
import weakref
from abc import abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NoReturn

from geraft.common.logs import Logger
from geraft.core.entries import NO_ENTRY, Ballot, EntryBatch
from geraft.errors import BootstrapRefused, NodeForked, StorageCorrupt, StorageError, StorageFailed, StorageLocked
from geraft.files import NO_DESCRIPTOR, sync_parents
from geraft.storage.base import Identity, RaftStorage, StoredState
from geraft.storage.identity_file import copy_identity
from geraft.storage.ownership import check_usable, keep_owner, return_files_to_owner
from geraft.storage.peeking import opened_by_parents
from geraft.storage.store_lock import FileLock, claim, lock_directory, lock_ignoring_claims, lock_store

log = Logger(__name__)

REPLACEMENT_ADVICE: Final = (
    "keep the node's other files, and restore a backup. Only if the other voters have a leader, remove the node from"
    " the cluster instead, and add it again with a new directory"
)
RESTORE_ADVICE: Final = (
    f"Restore the file. If it is lost, {REPLACEMENT_ADVICE}."
    " Do not just start the node without this file: it may vote twice in one term"
)

NO_DESCRIPTOR_ADVICE: Final = "Raise the limit of open files (ulimit -n), or close what uses them up"

NO_SPACE_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
NO_PERMISSION_ERRNOS: Final = frozenset({errno.EROFS, errno.EACCES, errno.EPERM})


def is_disk_full(error: BaseException) -> bool:
    """Return whether a lack of disk space has caused the error, directly or through other errors."""
    if getattr(error, "errno", None) in NO_SPACE_ERRNOS or getattr(error, "sqlite_errorname", "") == "SQLITE_FULL":
        return True
    return error.__cause__ is not None and is_disk_full(error.__cause__)


def advice_for(error: OSError) -> str:
    """Return advice for the operator about an error of the device or the operating system."""
    if error.errno in NO_SPACE_ERRNOS:
        return "Free space on the disk"
    if error.errno in NO_DESCRIPTOR:
        return NO_DESCRIPTOR_ADVICE
    if error.errno in NO_PERMISSION_ERRNOS:
        return "Make the directory and the files in it readable and writable"
    return "Check the disk, its free space and the limits of the process"


FILE_CHECK_SECONDS = 1.0
"""Shortest time between two checks whether the store's files are still in place."""


class DiskStorage(RaftStorage):
    """A store on disk, held by one process and none of its forked children.

    After a failed write it accepts no more writes. Subclasses define how the store is opened, written, read and closed,
    and what its errors mean.

    While the process has no free file descriptor, SqliteStorage and FileStorage continue to write, and their reads wait
    for up to 30 seconds. RocksdbStorage fails with an error.
    """

    def __init__(self, path: str, lock_path: str) -> None:
        self.path = path
        self.lock_path = lock_path
        self.socket_path = f"{lock_path.removesuffix('.lock')}.sock"
        self.lease_path = f"{lock_path.removesuffix('.lock')}.lease"
        self.clock_path = f"{lock_path.removesuffix('.lock')}.clock"
        self._lock: FileLock | None = None
        self._pid = 0
        self._state: StoredState | None = None
        self._failure: BaseException | None = None
        self._truncations = 0  # odd during a truncation, so that readers can tell a shortened log from a damaged one
        self._files: dict[str, tuple[int, int]] = {}  # (device, inode) of our files when they were first checked
        self._next_file_check = 0.0
        self._files_replaced = False
        self._address = ""
        self._snapshots_directory = ""  # directory with the snapshots of the same node
        self._snapshots_lock: FileLock | None = None
        self._other_owner: os.stat_result | None = None

    # Defined by each kind of store ------------------------------------------------------------------------------------

    @abstractmethod
    def _check_place(self) -> None:
        """Raise StorageError unless path is a store, or a place where a store can be created. Changes nothing.

        Called before the lock is taken, because locking creates a file, which must not be left among unrelated data.
        """

    @abstractmethod
    def _load(self) -> StoredState:
        """Create the store if there is none, check it, and open its files. Called with the lock held."""

    @abstractmethod
    def _write(
        self, state: StoredState, identity: Identity | None, ballot: Ballot | None, batches: Sequence[EntryBatch]
    ) -> None:
        """Write the identity, the ballot and the batches in one durable step.

        state: the state of the store before the write.
        """

    @abstractmethod
    def _select(self, first_index: int, last_index: int, bytes_max: int) -> tuple[list[EntryBatch], bool]:
        """Read the batches with the entries [first_index, last_index], up to about bytes_max.

        Returns the batches, and True if no requested entry is missing from the store. Entries that were left out
        because of bytes_max do not count as missing.
        """

    @abstractmethod
    def _write_closing_hint(self, state: StoredState) -> None:
        """Write an optional hint for the next open(). No data is lost if this write fails."""

    @abstractmethod
    def _close_files(self) -> None:
        """Close the files."""

    @abstractmethod
    def _required_files(self) -> Iterable[str]:
        """Return the files that must not be deleted or replaced while the store is open, because the next start
        reads the newest data from them."""

    @abstractmethod
    def _as_storage_error(self, doing: str, error: BaseException) -> BaseException:
        """Convert an error of the device, or damage, to a StorageError. Return any other error as it is."""

    # RaftStorage ------------------------------------------------------------------------------------------------------

    def open(self) -> StoredState:
        if self._state is not None and self._pid == os.getpid():
            raise StorageLocked(
                f"{self.path} is open already in this object (process {self._pid}): close it first", path=self.path
            )
        with self._errors("opening it"):
            self._respect_owner()
            self._check_place()
            lock = lock_store(self.lock_path, self.path)
            try:
                if self._snapshots_directory:
                    self._snapshots_lock = lock_directory(self._snapshots_directory)
                sync_parents(self.path)  # the process that created the store may have ended before it did this
                state = self._load()
            except BaseException:
                self._release(lock)
                raise
            finally:
                return_files_to_owner(self._other_owner, self.path, self.snapshots_path)
        self._lock, self._pid, self._failure = lock, os.getpid(), None
        self._state, self._truncations = state, 0
        self._files, self._next_file_check, self._files_replaced = {}, 0.0, False
        self._check_files_in_place()  # records the present files
        _open_stores.add(self)
        copy_identity(self.path, state.identity)
        return state

    def keep_for_itself(self, directory: str) -> None:
        self._snapshots_directory = directory

    def claim(self) -> None:
        """Lock the log store without opening it. The next log store object that this process opens at this path takes
        the lock over.

        The lock is held until drop_claim(lock_path) is called.

        Raises the errors of open(), and NodeForked if the log store was open when this process was forked.
        """
        if self.was_open_in_parent:
            raise NodeForked(
                f"{self.path} was open when this process was forked, and can't be opened here:"
                " run the node in a process of its own, or in one that was not forked"
            )
        with self._errors("opening it"):
            self._respect_owner()
            self._check_place()
            claim(self.lock_path, self.path)

    def _respect_owner(self) -> None:
        self._other_owner = keep_owner(self.path, self._snapshots_directory)
        check_usable(self.path, self._snapshots_directory)

    @property
    def was_open_in_parent(self) -> bool:
        """Whether the log store was open when this process was forked. If so, SQLite or RocksDB can't open it in this
        process."""
        return self.path in opened_by_parents

    def announce(self, address: str) -> None:
        self._address = address
        if self._lock is not None:
            self._lock.announce(address, self.member_address)

    def initialise(self, identity: Identity, batches: Sequence[EntryBatch]) -> None:
        state = self._writable_state()
        if state.identity is not None or state.last_entry != NO_ENTRY:
            raise BootstrapRefused(
                f"{self.path} already holds the state of {state.identity or 'a log without identity'}"
            )
        self._write(state, identity, None, batches)
        copy_identity(self.path, identity)

    def recover(self, identity: Identity, ballot: Ballot, batches: Sequence[EntryBatch]) -> None:
        self._write(self._writable_state(), identity, ballot, batches)
        copy_identity(self.path, identity)

    def write(self, ballot: Ballot | None, batches: Sequence[EntryBatch]) -> None:
        state = self._writable_state()
        if ballot is not None or batches:
            self._write(state, None, ballot, batches)
            if (now := time.monotonic()) > self._next_file_check:
                self._next_file_check = now + FILE_CHECK_SECONDS
                self._check_files_in_place()

    def read(self, first_index: int, last_index: int, bytes_max: int) -> list[EntryBatch]:
        cuts = self._truncations  # before the state, or a truncation between the two would pass for damage
        state = self._open_state()
        last_index = min(last_index, state.last_entry.index)
        if not state.first_index <= first_index <= last_index:
            return []
        with self._errors(f"reading entries {first_index} to {last_index}"):
            selected, complete = self._select(first_index, last_index, bytes_max)
        if not complete and not cuts % 2 and cuts == self._truncations:
            # No truncation removed the entries, so the file lost them.
            missing = selected[-1].last_index + 1 if selected else first_index
            raise self._corrupt(f"entry {missing} is gone, although the log extends to entry {last_index}")
        return selected

    def close(self) -> None:
        state, lock = self._state, self._lock
        if state is None or lock is None or self._pid != os.getpid():
            self._state = self._lock = None
            return
        if self._failure is None:
            self._write_closing_hint(state)
        if self._files_replaced:
            # The files in place now may belong to another store, and closing would delete them.
            self.let_go_after_fork()
        else:
            self._close_files()
            return_files_to_owner(self._other_owner, self.path, self.snapshots_path)
        self._state = self._lock = None
        self._release(lock)
        _open_stores.discard(self)

    def let_go_after_fork(self) -> None:
        """Release the inherited lock in a forked child, without touching the files. Otherwise the lock would outlive
        the parent."""
        self._release(self._lock)

    def _release(self, lock: FileLock | None) -> None:
        for each in (self._snapshots_lock, lock):  # a process that waits for the second needs the first at once
            if each is not None:
                each.release()

    def _check_files_in_place(self) -> None:
        """Raise StorageFailed if a file of the store was deleted or replaced, because writes to the old file would
        be lost at the next start.

        If only the lock file is missing, it is created and locked again. If another process has locked it meanwhile,
        this store accepts no more writes.
        """
        if all(map(self._is_unchanged, self._required_files())):
            if self._is_unchanged(self.lock_path):
                return
            try:
                lock = lock_ignoring_claims(self.lock_path, self.path)
            except StorageError as error:
                self._failure = error
            else:
                log.warning("%s was deleted or replaced while the store was open: created again", self.lock_path)
                lock.announce(self._address, self.member_address)
                old, self._lock = self._lock, lock
                del self._files[self.lock_path]
                self._is_unchanged(self.lock_path)  # records the new lock file
                if old is not None:
                    old.release()
                return
        else:
            self._failure = StorageFailed(
                f"a file of {self.path} was deleted or replaced while the store was open. {RESTORE_ADVICE}",
                path=self.path,
            )
        self._files_replaced = True
        raise self._failure

    def _is_unchanged(self, name: str) -> bool:
        try:
            status = os.stat(name)
        except FileNotFoundError:
            found = (0, 0)
        except OSError:
            return True  # unknown, which is no proof that it is gone
        else:
            found = (status.st_dev, status.st_ino)
            self._files.setdefault(name, found)
        return self._files.get(name, found) == found

    # Errors -----------------------------------------------------------------------------------------------------------

    def _open_state(self) -> StoredState:
        """Return the state of the store. Raises StorageFailed unless this process has it open."""
        if self._pid and self._pid != os.getpid():
            raise StorageFailed(
                f"{self.path} was opened by process {self._pid} and is used in {os.getpid()} after a fork:"
                " a child must open a store of its own",
                path=self.path,
            )
        if self._state is None:
            raise StorageFailed(f"{self.path} is not open", path=self.path)
        return self._state

    def _writable_state(self) -> StoredState:
        """Return the state of the store. Raises StorageFailed unless it accepts writes."""
        state = self._open_state()
        if self._failure is not None:
            raise StorageFailed(
                f"{self.path} accepts no more writes: {self._failure}", path=self.path
            ) from self._failure
        return state

    def _stop_writing(self, error: BaseException) -> NoReturn:
        """Mark the store as failed, so that it accepts no more writes, and raise the error of the failed write.

        After a failed write or sync, the contents of the disk are unknown until the store is opened again. The state in
        memory is unchanged.
        """
        self._failure = self._as_storage_error("writing", error)
        if self._failure is error:
            raise error
        raise self._failure from error

    @contextlib.contextmanager
    def _errors(self, doing: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            explained = error if isinstance(error, StorageError) else self._as_storage_error(doing, error)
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

never_closed_in_child: list[object] = []
"""Connections and databases that a forked child must never close, because that would change the files of its parent."""
ctypes.pythonapi.Py_IncRef(ctypes.py_object(never_closed_in_child))  # the exit of Python would free the list


def _release_after_fork() -> None:
    for store in list(_open_stores):
        store.let_go_after_fork()
        opened_by_parents.add(store.path)
    _open_stores.clear()


os.register_at_fork(after_in_child=_release_after_fork)
