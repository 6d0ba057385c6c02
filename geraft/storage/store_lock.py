"""File locks for stores. Each lock file names the process that holds it.

A process can also claim a store, that is, keep it locked before it is opened and between two opens.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import weakref
from collections.abc import Iterator

from geraft.errors import StorageFailed, StorageLocked
from geraft.files import close_now, make_directory, occupy_standard_descriptors, open_file
from geraft.names import is_address

HOLDER_BYTES = 1000
"""Size of the first part of a lock file: a line with the holder's process id, and a line with its node's address.

Spaces fill the part, and the member address follows.
"""


class FileLock:
    """A lock on a file, held until release() or the end of the process."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor: int | None = descriptor
        self._shared: FileLock | None = None

    def share(self) -> FileLock | None:
        """Return a second FileLock for the same lock. The file stays locked until both objects are released.

        Returns None if this lock is already shared or has been released.
        """
        if self._descriptor is None or (self._shared is not None and self._shared._descriptor is not None):
            return None
        self._shared = FileLock(os.dup(self._descriptor))
        return self._shared

    def fileno(self) -> int:
        """Return the descriptor, through which a child process can inherit the lock; -1 after the release."""
        return -1 if self._descriptor is None else self._descriptor

    def announce(self, address: str, member_address: str = "") -> None:
        """Write the addresses of this process's node into the lock file, for processes that find the store locked."""
        text = f"{os.getpid()}\n{address}\n"
        if member_address:
            text = f"{text.ljust(HOLDER_BYTES)}{member_address}\n"
        descriptor = self._descriptor
        if descriptor is not None:
            with contextlib.suppress(OSError):  # the contents are only information
                os.pwrite(descriptor, text.encode(), 0)

    def release(self) -> None:
        """Release the lock. In a forked child the parent's lock stays."""
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            close_now(descriptor)

    def __del__(self) -> None:
        self.release()


def _locked_error(path: str, holder: int, address: str) -> StorageLocked:
    who = f"process {holder}" if holder else "another process"
    if address:
        message = (
            f"{path} is in use by {who}, whose node answers at {address}: reach that one with"
            f' geraft.Client("{address}"), stop it, or give this node a path of its own'
        )
    else:
        message = f"{path} is in use by {who}: stop it, or give this node a path of its own"
    return StorageLocked(message, path=path, holder=holder, address=address)


def lock_store(name: str, path: str) -> FileLock:
    """Acquire the lock file `name` for the store at path. If this process has claimed the store, reuse the lock of
    the claim.

    Creates the file and its directory if needed. Raises StorageLocked, which names the holding process and the address
    of its node.
    """
    claimed = _claims.get(name)
    return (claimed.share() if claimed is not None else None) or lock_ignoring_claims(name, path)


@contextlib.contextmanager
def locked(path: str) -> Iterator[None]:
    """Hold the lock of a custom log store during a `with` block. The lock file is `path + ".lock"`.

    Creates the file and its directory if needed. Forked children do not keep the lock. Raises StorageLocked and
    StorageFailed.
    """
    lock = release_in_children(lock_store(f"{os.path.abspath(path)}.lock", path))
    try:
        yield
    finally:
        lock.release()


def lock_ignoring_claims(name: str, path: str) -> FileLock:
    """Lock the file as lock_store does, regardless of claims of this process."""
    try:
        make_directory(os.path.dirname(name))
        descriptor = open_file(name, os.O_RDWR | os.O_CREAT)
    except OSError as error:
        raise StorageFailed(
            f"can't open {name}: {error}. The directory must exist or be creatable, and be writable", path=path
        ) from error
    lock = FileLock(descriptor)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        holder, address = _read_holder(descriptor)
        lock.release()
        raise _locked_error(path, holder, address) from None
    except OSError as error:
        lock.release()
        raise StorageFailed(f"can't lock {name}: {error}. Use a local file system", path=path) from error
    _write_holder(descriptor)
    return lock


def lock_directory(directory: str) -> FileLock:
    """Lock a directory of snapshots against other nodes.

    Creates it if needed. Raises StorageLocked and StorageFailed.
    """
    try:
        make_directory(directory)
        occupy_standard_descriptors()
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError as error:
        raise StorageFailed(f"{directory} can't be used: {error}", path=directory) from error
    lock = FileLock(descriptor)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        lock.release()
        raise StorageLocked(
            f"{directory} holds the snapshots of another running node: give each node a directory of its own",
            path=directory,
        ) from None
    except OSError:
        pass  # this file system can't lock directories
    return lock


def _write_holder(descriptor: int) -> None:
    """Write the id of this process into the lock file."""
    with contextlib.suppress(OSError):  # the contents are only information; a full disk must not prevent the lock
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)


def _read_holder(descriptor: int) -> tuple[int, str]:
    """Return the process id and the node address in a lock file. The id is 0 if it is unknown, and the address is ""
    if the process runs no node."""
    holder, _, address = os.pread(descriptor, HOLDER_BYTES, 0).decode("ascii", "replace").strip().partition("\n")
    return int(holder) if holder.isdigit() else 0, address if is_address(address) else ""


def holder_of(name: str) -> tuple[int, str]:
    """Return the present or last holder of the lock file: process id and node address, 0 and "" if unknown."""
    try:
        descriptor = open_file(name, os.O_RDONLY)
    except OSError:
        return 0, ""
    try:
        return _read_holder(descriptor)
    finally:
        os.close(descriptor)


def addresses_of_holder(name: str) -> tuple[str, str]:
    """Return the addresses of the node in the lock file: the one for its machine, and the one for other members.

    An unknown address is "".
    """
    try:
        descriptor = open_file(name, os.O_RDONLY)
    except OSError:
        return "", ""
    try:
        address = _read_holder(descriptor)[1]
        return address, os.pread(descriptor, HOLDER_BYTES, HOLDER_BYTES).decode("ascii", "replace").strip()
    finally:
        os.close(descriptor)


def is_held(name: str) -> bool:
    """Whether a process holds the lock file.

    The test takes the lock for a moment. Another process that tries to lock the file at that moment fails.
    """
    try:
        descriptor = open_file(name, os.O_RDONLY)
    except OSError:
        return False
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        fcntl.flock(descriptor, fcntl.LOCK_UN)  # a child that was forked meanwhile would keep the lock
    except OSError as error:
        return isinstance(error, BlockingIOError)
    finally:
        close_now(descriptor)
    return False


# Claims: locks taken before their store is opened. A first start closes and reopens the store; the claim keeps other
# processes out in between.

_claims: dict[str, FileLock] = {}
"""Locks that this process has acquired in advance, by the path of the lock file. The next open of the store uses the
lock."""

_inherited: dict[str, FileLock] = {}
"""Locks that the parent process has passed on, by the path of the lock file. The first claim of the store uses the
lock."""

_locks_without_store: weakref.WeakSet[FileLock] = weakref.WeakSet()
"""Locks that belong to no DiskStorage. A forked child must release them, or it would hold them for its whole life. A
DiskStorage releases its own locks."""


def release_in_children(lock: FileLock) -> FileLock:
    """Register the lock, so that each forked child releases its copy. Returns the lock."""
    _locks_without_store.add(lock)
    return lock


def _release_after_fork() -> None:
    for lock in list(_locks_without_store):
        lock.release()
    _locks_without_store.clear()
    _claims.clear()
    _inherited.clear()


os.register_at_fork(after_in_child=_release_after_fork)


def claim(name: str, path: str) -> None:
    """Lock the store at path in advance, so that only this process can open it. The lock is held until drop_claim().

    name: the path of the lock file.

    Raises the errors of lock_store().
    """
    claim_with_lock(name, _inherited.pop(name) if name in _inherited else lock_ignoring_claims(name, path))


def inherit_lock(name: str, descriptor: int) -> None:
    """Adopt the lock that the parent process has passed on through this descriptor, for the next claim()."""
    os.set_inheritable(descriptor, False)
    _write_holder(descriptor)
    _inherited[name] = release_in_children(FileLock(descriptor))


def take_claim(name: str) -> FileLock:
    """End the claim, and return its lock, which stays held."""
    return _claims.pop(name)


def claim_with_lock(name: str, lock: FileLock) -> None:
    """Reserve a store for the next open in this process, like claim(), with a lock that the process already holds."""
    _claims[name] = release_in_children(lock)


def drop_claim(name: str) -> None:
    """Release the lock that claim() acquired in advance. If the store was opened meanwhile, it keeps its own lock."""
    lock = _claims.pop(name, None)
    if lock is not None:
        lock.release()


def wait_for_lock(name: str) -> FileLock:
    """Lock the file once its holder releases it or dies. Blocks the whole thread until then. Raises OSError."""
    while True:
        descriptor = open_file(name, os.O_RDWR)
        lock = release_in_children(FileLock(descriptor))
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        if os.path.samestat(os.fstat(descriptor), os.stat(name)):
            _write_holder(descriptor)
            return lock
        lock.release()  # the directory was deleted and created again
