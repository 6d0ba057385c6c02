"""The lock of a store on disk, the check of its format, and advice for what can happen to it."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import weakref
from typing import Final

from geraft.errors import StorageFailed, StorageForeign, StorageFormatTooNew, StorageLocked
from geraft.files import NO_DESCRIPTOR, close_now, make_directory, occupy_standard_descriptors, open_file
from geraft.names import is_address

RESTORE_ADVICE: Final = (
    "Restore the file, or remove the node from the cluster and add it again under a new id with an empty store."
    " Do not start it under its old id without this file: it would forget what it promised"
)

NO_DESCRIPTOR_ADVICE: Final = "Raise the limit of open files (ulimit -n), or close what uses them up"

NO_ROOM: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
NOT_ALLOWED: Final = frozenset({errno.EROFS, errno.EACCES, errno.EPERM})


def advice_for(error: OSError) -> str:
    """What to do about an error of the device or of the system."""
    if error.errno in NO_ROOM:
        return "Free space on the disk"
    if error.errno in NO_DESCRIPTOR:
        return NO_DESCRIPTOR_ADVICE
    if error.errno in NOT_ALLOWED:
        return "Make the directory and the files in it readable and writable"
    return "Check the disk, its free space and the limits of the process"


class Lock:
    """Holds a lock file for as long as it is not released; a dead process holds none."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor: int | None = descriptor
        self._shared: Lock | None = None

    def share(self) -> Lock | None:
        """Another one that holds the same: the file is locked until both are released. None if there is one already."""
        if self._descriptor is None or (self._shared is not None and self._shared._descriptor is not None):
            return None
        self._shared = Lock(os.dup(self._descriptor))
        return self._shared

    def announce(self, address: str) -> None:
        """Tell those who find the store locked where the node of this process answers."""
        descriptor = self._descriptor
        if descriptor is not None:
            with contextlib.suppress(OSError):  # it is for people, as the id is
                os.pwrite(descriptor, f"{os.getpid()}\n{address}\n".encode(), 0)

    def release(self) -> None:
        """Let go. In a forked child this leaves the parent's hold alone."""
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            close_now(descriptor)

    def __del__(self) -> None:
        self.release()


def _locked(path: str, holder: int, address: str) -> StorageLocked:
    who = f"process {holder}" if holder else "another process"
    if address:
        sentence = (
            f"{path} is in use by {who}, whose node answers at {address}: reach that one with"
            f' geraft.Client("{address}"), stop it, or give this node a path of its own'
        )
    else:
        sentence = f"{path} is in use by {who}: stop it, or give this node a path of its own"
    return StorageLocked(sentence, path=path, holder=holder, address=address)


def take_lock(name: str, path: str) -> Lock:
    """Lock the file `name`, made if need be with its directory, for the store at path.

    Raises StorageLocked, which says who holds it and how to reach that.
    """
    claimed = _claimed.get(name)
    return (claimed.share() if claimed is not None else None) or lock_now(name, path)


def lock_now(name: str, path: str) -> Lock:
    """As take_lock, but whatever this process has claimed."""
    try:
        make_directory(os.path.dirname(name))
        descriptor = open_file(name, os.O_RDWR | os.O_CREAT)
    except OSError as error:
        raise StorageFailed(
            f"can't open {name}: {error}. The directory must exist or be creatable, and be writable", path=path
        ) from error
    lock = Lock(descriptor)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        holder, address = _told(descriptor)
        lock.release()
        raise _locked(path, holder, address) from None
    except OSError as error:
        lock.release()
        raise StorageFailed(f"can't lock {name}: {error}. Use a local file system", path=path) from error
    _tell(descriptor)
    return lock


def lock_directory(directory: str) -> Lock:
    """Keep other nodes out of a directory of snapshots, made if need be. Raises StorageLocked, StorageFailed."""
    try:
        make_directory(directory)
        occupy_standard_descriptors()
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError as error:
        raise StorageFailed(f"{directory} can't be used: {error}", path=directory) from error
    lock = Lock(descriptor)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        lock.release()
        raise StorageLocked(
            f"{directory} holds the snapshots of another node, which runs: give each node a directory of its own",
            path=directory,
        ) from None
    except OSError:
        pass  # a file system that can't lock directories
    return lock


def _tell(descriptor: int) -> None:
    """Write into the lock file who holds it."""
    with contextlib.suppress(OSError):  # the id is for people; a full disk does not keep us from locking
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)


def _told(descriptor: int) -> tuple[int, str]:
    """Which process holds the lock, 0 if that is unknown, and where its node answers, "" as long as it runs none."""
    holder, _, address = os.pread(descriptor, 1000, 0).decode("ascii", "replace").strip().partition("\n")
    return int(holder) if holder.isdigit() else 0, address if is_address(address) else ""


def holder_of(name: str) -> tuple[int, str]:
    """The process that holds the lock file, or held it last, and the address of its node; 0 and "" if unknown."""
    try:
        descriptor = open_file(name, os.O_RDONLY)
    except OSError:
        return 0, ""
    try:
        return _told(descriptor)
    finally:
        os.close(descriptor)


# Locks that are taken before their store is opened, and kept while a first start closes it and opens it again

_claimed: dict[str, Lock] = {}
"""Locks by the name of their file, each for the store that this process opens next."""

_of_no_store: weakref.WeakSet[Lock] = weakref.WeakSet()
"""Locks that a forked child must let go of, or they would be held for as long as it lives; stores do so themselves."""


def _let_go_after_fork() -> None:
    for lock in list(_of_no_store):
        lock.release()
    _of_no_store.clear()
    _claimed.clear()


os.register_at_fork(after_in_child=_let_go_after_fork)


def claim(name: str, path: str) -> None:
    """Lock the store at path now, for whoever opens it next in this process, until drop_claim. Raises as take_lock."""
    give_claimed(name, lock_now(name, path))


def give_claimed(name: str, lock: Lock) -> None:
    """As claim, for a lock that was got already."""
    _of_no_store.add(lock)
    _claimed[name] = lock


def drop_claim(name: str) -> None:
    """From now on the store alone holds its lock, if it was opened."""
    lock = _claimed.pop(name, None)
    if lock is not None:
        lock.release()


def wait_for_lock(name: str) -> Lock:
    """Lock the file once whoever holds it lets go or dies. Blocks the whole thread until then. Raises OSError."""
    while True:
        descriptor = open_file(name, os.O_RDWR)
        lock = Lock(descriptor)
        _of_no_store.add(lock)
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        if os.path.samestat(os.fstat(descriptor), os.stat(name)):
            _tell(descriptor)
            return lock
        lock.release()  # the directory was deleted, and made anew


def check_format(path: str, found: int, ours: int, oldest: int) -> None:
    """Raises StorageFormatTooNew, or StorageForeign for a format that nobody has written, unless we can open it.

    oldest: the first one, from which on all can be turned into ours.
    """
    if found > ours:
        raise StorageFormatTooNew(
            f"{path} has format {found} and this geraft knows formats up to {ours}: install the newer geraft", path=path
        )
    if found < oldest:
        raise StorageForeign(f"{path} has format {found}, which no geraft has written: name another path", path=path)
