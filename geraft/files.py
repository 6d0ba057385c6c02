"""File operations for log stores, snapshots and backups: atomic creation, syncing to disk, checks of free space, and
ownership of new files.

The files are private to their owner and durable, and never get the descriptors 0 to 2 of the standard streams.

SQLite and RocksDB open their files themselves, in directories created here.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import pwd
import stat
import sys
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from operator import call
from pathlib import Path
from typing import Any, NamedTuple

from geraft.common.platform import FSYNC_REACHES_DISK, sync_file

FILE_MODE = 0o600
DIRECTORY_MODE = 0o700
STANDARD_DESCRIPTORS = (0, 1, 2)
BUFFERS_MAX = 512
"""Buffers per call of pwritev. The system accepts 1024."""
NO_DESCRIPTOR = frozenset({errno.EMFILE, errno.ENFILE})
DESCRIPTOR_SECONDS = 30.0
"""Maximum time that a read of the log waits for a free file descriptor.

Other parts of the process may use up all descriptors for a while.
"""


call_natively: Callable[..., Any] = call
"""The function through which blocking functions are called.

geraft.threads replaces it by a version that, in a process patched by gevent, blocks only the calling greenlet.
"""


def wait_for_disk[T](run: Callable[..., T], *args: Any) -> T:
    """Call a function that may wait for a disk, without blocking other threads and greenlets.

    The function may use system calls only, no gevent."""
    result: T = call_natively(run, *args)
    return result


def occupy_standard_descriptors() -> None:
    """Open /dev/null for each of standard input, output and error that the process was started without.

    The system gives the lowest free number to the next opened file. If that is a log or a socket, anything that a
    library or a child process writes to "standard error" would be written into it.
    """
    for descriptor in STANDARD_DESCRIPTORS:
        try:
            fcntl.fcntl(descriptor, fcntl.F_GETFD)
        except OSError:
            with contextlib.suppress(OSError):
                os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)


def open_file(path: str | os.PathLike[str], flags: int) -> int:
    """Open a file and return its descriptor, which child programs do not inherit. Raises OSError.

    A new file (O_CREAT) is accessible to its owner only. Fails if the path is a symbolic link, as another user may have
    placed it there.
    """
    occupy_standard_descriptors()
    descriptor = os.open(path, flags | os.O_CLOEXEC | os.O_NOFOLLOW, FILE_MODE)
    if flags & os.O_CREAT:
        pass_on(path)
    return descriptor


def close_now(descriptor: int) -> None:
    """Close a descriptor at once, which releases its locks.

    For a directory, gevent's os.close would delay this by one iteration of the event loop.
    """
    monkey = sys.modules.get("gevent.monkey")
    patched = monkey is not None and monkey.is_object_patched("os", "close")
    close = unpatched("os", "close") if patched else os.close  # os.close works also while the interpreter shuts down
    close(descriptor)


def unpatched(module: str, name: str) -> Any:
    """Return the original function of a built-in module, from before gevent patched it.

    Opens no file, so it also works without free descriptors.
    """
    monkey = sys.modules.get("gevent.monkey")
    return getattr(sys.modules[module], name) if monkey is None else monkey.get_original(module, name)


def when_descriptors_are_free[Opened](open_it: Callable[[], Opened]) -> Opened:
    """Call open_it() and return its result. Retry while it fails because the process has no free file descriptor.

    Any other exception is raised if it occurs twice in a row. After DESCRIPTOR_SECONDS, every exception is raised. The
    function sleeps between tries, so call it only from native threads.
    """
    deadline = time.monotonic() + DESCRIPTOR_SECONDS
    lacking = True
    while True:
        try:
            return open_it()
        except Exception as error:
            was_lacking = lacking
            # Libraries raise exceptions of their own, without errno. By the time of the check a descriptor may be free
            # again, so one more attempt follows.
            lacking = getattr(error, "errno", None) in NO_DESCRIPTOR or _is_out_of_descriptors()
            if not (lacking or was_lacking) or time.monotonic() > deadline:
                raise
        if lacking:
            unpatched("time", "sleep")(0.05)


def _is_out_of_descriptors() -> bool:
    try:
        os.close(os.open(os.devnull, os.O_RDONLY))
    except OSError as error:
        return error.errno in NO_DESCRIPTOR
    return False


@contextlib.contextmanager
def new_file(path: str, temporary: str) -> Iterator[int]:
    """Create a file atomically and durably. Yields a descriptor, to which the `with` block writes the content.

    temporary: the path that the file has until it is complete, in the same directory as `path`.

    The descriptor stays open after the block: the caller closes it or keeps it. Raises OSError.
    """
    # Opened first, as there may be no free descriptor after the file was renamed.
    directory = os.open(os.path.dirname(path), os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temporary)  # left over from a crash
        descriptor = open_file(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        try:
            yield descriptor
            wait_for_disk(sync_file, descriptor)
            os.replace(temporary, path)
        except BaseException:
            with contextlib.suppress(OSError):
                os.unlink(temporary)
            raise
        wait_for_disk(sync_file, directory)
    finally:
        close_now(directory)


def make_private(path: str) -> None:
    """Create an empty file accessible to its owner only, before a library writes to it with wider permissions."""
    os.close(open_file(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC))


def make_directory(directory: str | os.PathLike[str]) -> None:
    """Create the directory and its missing parents, durably and accessible to their owner only. Raises OSError."""
    path = os.path.abspath(directory)
    if os.path.isdir(path):
        return
    parent = os.path.dirname(path)
    make_directory(parent)
    with contextlib.suppress(FileExistsError):
        os.mkdir(path, DIRECTORY_MODE)
        pass_on(path)
    sync(parent)


def sync(path: str | os.PathLike[str]) -> None:
    """Sync a file, or the entries of a directory, to disk. Raises OSError."""
    occupy_standard_descriptors()
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        wait_for_disk(sync_file, descriptor)
    finally:
        close_now(descriptor)


def sync_parents(path: str) -> None:
    """Make an absolute path durable, by syncing the directories above it on their file system. Raises OSError.

    Directories that this process may not read or sync are skipped.
    """
    directories = Path(path).parents
    device = directories[0].stat().st_dev
    for directory in directories:
        try:
            if directory.stat().st_dev != device:
                return
            sync(directory)
        except OSError as error:
            if error.errno not in (errno.EACCES, errno.EPERM, errno.EROFS, errno.EINVAL):
                raise


def sync_through_library(path: str) -> None:
    """Make data durable that a C library, such as SQLite, has just written to a file and synced. Raises OSError.

    Does nothing on Linux, where the library's own sync is enough.
    """
    if not FSYNC_REACHES_DISK:
        sync(os.path.dirname(path))


CACHE_PAGE_BYTES = 4096


def lengthen(path: str, more_bytes: int, bytes_max: int) -> None:
    """Append more_bytes zeros to a file, all or none. Does not sync.

    Does nothing if the file is empty, or already has at least bytes_max bytes. There must be no other writer. Raises
    OSError.
    """
    descriptor = open_file(path, os.O_WRONLY)
    try:
        end = os.lseek(descriptor, 0, os.SEEK_END)
        if 0 < end < bytes_max:
            try:
                # Linux caches one large write as one unit, all of which each later small write would make dirty.
                for start in range(0, more_bytes, CACHE_PAGE_BYTES):
                    write_all(descriptor, [bytes(min(CACHE_PAGE_BYTES, more_bytes - start))], end + start)
            except OSError:
                os.ftruncate(descriptor, end)
                raise
    finally:
        close_now(descriptor)


RESERVE_BYTES_MIN, RESERVE_BYTES_MAX = 64 * 2**20, 256 * 2**20

kept_by_fetch: ContextVar[int | None] = ContextVar("kept_by_fetch", default=None)
"""The bytes that must stay free while this thread stores or installs a fetched snapshot. The node can't pass them as an
argument, because the user's app is between the node and the code that writes the files."""


class DiskSpace(NamedTuple):
    """The free space of a file system, and the part of it that new data must leave. Both are 0 if they are unknown."""

    free_bytes: int = 0
    reserve_bytes: int = 0

    @property
    def is_low(self) -> bool:
        return self.free_bytes < self.reserve_bytes

    def has_room(self, size_bytes: int, *, frees_more: bool = False) -> bool:
        """Return whether a temporary file or a snapshot may take this much now.

        frees_more: whether the work is sure to free more space than that at once.
        """
        kept_bytes = kept_by_fetch.get()
        if kept_bytes is None:
            kept_bytes = self.reserve_bytes // (16 if frees_more else 3)
        return not self.reserve_bytes or self.free_bytes - size_bytes >= kept_bytes

    def __str__(self) -> str:
        return f"{self.free_bytes / 1e6:.0f} MB are free, and the reserve is {self.reserve_bytes / 1e6:.0f} MB"


def default_reserve_bytes(disk_bytes: int) -> int:
    """Return the default reserve of a file system of this size: a tenth of it, within limits."""
    return min(max(disk_bytes // 10, RESERVE_BYTES_MIN), RESERVE_BYTES_MAX, disk_bytes // 3)


def disk_space(path: str, reserve_bytes: int = 0) -> DiskSpace:
    """Measure the file system of the path. Raises OSError."""
    found = os.statvfs(path)
    if not found.f_blocks:  # some file systems do not report their size
        return DiskSpace()
    default_bytes = default_reserve_bytes(found.f_blocks * found.f_frsize)
    return DiskSpace(found.f_bavail * found.f_frsize, reserve_bytes or default_bytes)


def write_all(descriptor: int, pieces: list[bytes], offset: int) -> None:
    """Write all pieces in a row from the offset, also if the system writes less than requested. Raises OSError."""
    if len(pieces) <= BUFFERS_MAX:
        written = os.pwritev(descriptor, pieces, offset)
        if written == sum(map(len, pieces)):
            return
    for start in range(0, len(pieces), BUFFERS_MAX):
        rest: list[bytes | memoryview] = list(pieces[start : start + BUFFERS_MAX])
        while rest:
            written = os.pwritev(descriptor, rest, offset)
            offset += written
            while rest and written >= len(rest[0]):
                written -= len(rest.pop(0))
            if written:
                rest[0] = memoryview(rest[0])[written:]


# Files of other users ------------------------------------------------------------------------------------------------

_owners: dict[str, os.stat_result] = {}
"""The user for whom this process creates files in a directory, by the directory's resolved path.

Each user is given as the os.stat result of one of that user's files.
"""


def create_files_for(owner: os.stat_result | None, directory: str) -> None:
    """Make new files in and below the directory usable for another user.

    owner: the os.stat result of a file of that user. With None, new files are for this user only.
    """
    if owner is not None:
        _owners[os.path.realpath(directory)] = owner
    elif _owners:
        _owners.pop(os.path.realpath(directory), None)


def pass_on(path: str | os.PathLike[str]) -> None:
    """Make a new file, directory or socket usable for the user that create_files_for has named, if there is one."""
    if not _owners:
        return
    parent, name = os.path.split(os.path.abspath(path))
    parent = top = os.path.realpath(parent)
    while top not in _owners and top != "/":
        top = os.path.dirname(top)
    owner = _owners.get(top)
    if owner is not None:
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            directory = os.open(parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC | os.O_NOFOLLOW)
            stack.callback(close_now, directory)
            if parent == top or os.geteuid() != 0 or os.fstat(directory).st_uid == owner.st_uid:
                give_to_owner(owner, name, directory)


def give_to_owner(owner: os.stat_result, name: str, directory: int | None) -> None:
    """Make a file that this process's user owns usable for another user, if the system permits it.

    Root changes the file's owner. Other users can't do that, so they copy the group and the permissions from `owner`
    instead.

    owner: the os.stat result of a file of the other user.
    name: the name of the file to change.
    directory: the descriptor of the directory that contains `name`, or None if `name` is a full path.
    """
    with contextlib.suppress(OSError):
        found = os.stat(name, dir_fd=directory, follow_symlinks=False)
        is_directory = stat.S_ISDIR(found.st_mode)
        if found.st_uid != os.geteuid() or stat.S_ISLNK(found.st_mode) or (found.st_nlink > 1 and not is_directory):
            return  # a link may lead to a file outside of the store
        if found.st_uid != 0:
            shared = owner.st_mode & 0o066
            entering = (shared & 0o044) >> 2 if is_directory else 0
            os.chmod(name, stat.S_IMODE(found.st_mode) | shared | entering, dir_fd=directory)
        user = owner.st_uid if found.st_uid == 0 else -1
        os.chown(name, user, owner.st_gid, dir_fd=directory, follow_symlinks=False)


def why_denied(path: str, access: int) -> str:
    """Return a message with cause and remedy if this process can't access the file because another user owns it;
    else "".

    access: the access that is needed, such as os.R_OK.
    """
    user = os.geteuid()
    try:
        owner = os.stat(path).st_uid
        if owner == user or os.access(path, access, effective_ids=True) or os.statvfs(path).f_flag & os.ST_RDONLY:
            return ""
    except OSError:
        return ""
    return (
        f"{path} belongs to the user {_name_of(owner)}, and is not readable and writable for this process of the user"
        f" {_name_of(user)}. Nothing is damaged: run the process as the owner, or stop the node and run"
        f" `chown -R {_name_of(user)}` as root for its files"
    )


def _name_of(user: int) -> str:
    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:
        return str(user)
