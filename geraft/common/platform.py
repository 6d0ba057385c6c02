"""Differences between Linux and macOS. Only this module uses system interfaces that exist on just one of them.

Each choice is made once, at import, by checking which names this Python provides. Writes are as durable on macOS as on
Linux, and time is measured as reliably. docs/start/install.md#macos has what a developer must know. These things also
work less well there:

- With the consistency "lease", a web worker asks its node at each database query. It can't read the node's state from
  a shared file, because that needs the id that the Linux kernel generates at each boot.
- A node without a secret or certificates serves all users of the machine.
- The report of a blocked process has no stack trace.
- `geraft doctor` does not show the type of a file system.

Source for F_FULLFSYNC and the struct of F_OFD_SETLK:
https://github.com/apple-oss-distributions/xnu/blob/main/bsd/sys/fcntl.h Source for the TCP options, which set the same
time limit as on Linux (geraft's own timeouts expire earlier):
https://github.com/apple-oss-distributions/xnu/blob/main/bsd/netinet/tcp.h
"""

from __future__ import annotations

import _socket
import errno
import fcntl
import os
import resource
import struct
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import Any

from geraft.errors import ConfigError

FULL_SYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None)
"""The fcntl command of macOS that writes through the drive's cache, as fsync does on Linux; None on Linux."""
_ON_MACOS = FULL_SYNC is not None
_names: Any = _socket  # for names that type checkers know on macOS only
_fcntl_names: Any = fcntl
_HAS_PROC = os.path.isdir("/proc/self/fd")
"""Whether /proc offers paths to the open files and threads of this process. macOS and some Linux containers lack it."""

# Clock ---------------------------------------------------------------------------------------------------------------

_CLOCK: int = time.CLOCK_MONOTONIC_RAW if _ON_MACOS else getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""The system clock that `monotonic` reads.

On macOS it is CLOCK_MONOTONIC_RAW. CLOCK_MONOTONIC also runs while the machine sleeps there, but it can go back by some
microseconds. Source: clock_gettime(3) of macOS; https://github.com/erlang/otp/pull/5825
"""

monotonic: Callable[[], float] = partial(time.clock_gettime, _CLOCK)
"""The clock of deadlines, elections and leases.

It keeps running while the machine is suspended, like the clocks of the other machines. time.monotonic stops during that
time, so a leader that wakes up would trust a lease that has expired.
"""


def clock_identity() -> bytes:
    """Return a value that is equal in two processes only if their `monotonic` shows the same time; b"" if unknown.

    It consists of the id of this boot and the offsets of the time namespace.
    """
    identity = b""
    with suppress(FileNotFoundError):  # macOS has neither file, and Linux before 5.6 lacks the second
        for path in ("/proc/sys/kernel/random/boot_id", "/proc/self/timens_offsets"):
            with open(path, "rb") as file:
                identity += file.read()
    return identity


def machine_identity() -> bytes:
    """Return a value that identifies this machine across its boots; b"" if unknown.

    It is a hash, as machine-id(5) requires. It includes the host name, because copies of an image may share their id.
    """
    from hashlib import sha256  # here, as only the process of a node needs it

    with suppress(OSError), open("/etc/machine-id", "rb") as file:
        if id := file.read().strip():
            return sha256(b"geraft %s %s" % (id, os.fsencode(os.uname().nodename))).digest()
    return b""


# Files ---------------------------------------------------------------------------------------------------------------

FSYNC_REACHES_DISK = not _ON_MACOS
"""Whether fsync flushes the drive's cache. If not, data that a C library has synced with fsync is durable only after
sync_file was called for some file on the same drive."""
NO_FULL_SYNC = frozenset({errno.ENOTSUP, errno.ENOTTY, errno.EINVAL})


def sync_file(descriptor: int) -> None:
    """Make the content and the size of a file, or the names in a directory, durable. Raises OSError."""
    if FULL_SYNC is None:
        os.fsync(descriptor)
        return
    try:
        fcntl.fcntl(descriptor, FULL_SYNC)
    except OSError as error:
        if error.errno not in NO_FULL_SYNC:
            raise
        reason = "this file system can't write through the cache of its drive (F_FULLFSYNC): use a local disk"
        raise OSError(error.errno, reason) from error


def sync_content(descriptor: int) -> None:
    """Make the content of a file durable, together with the metadata that is needed to read it. Raises OSError."""
    if _HAS_FDATASYNC:
        os.fdatasync(descriptor)
    else:
        sync_file(descriptor)


_HAS_FDATASYNC = hasattr(os, "fdatasync") and not _ON_MACOS


def lock_open_file(descriptor: int, kind: int, start: int, length: int) -> None:
    """Lock bytes of a file, or unlock them. The lock belongs to the open file, not to the process.

    kind: fcntl.F_RDLCK or F_UNLCK. Raises OSError, with EINVAL if the system has no such locks.
    """
    if not hasattr(fcntl, "F_OFD_SETLK"):
        raise OSError(errno.EINVAL, "this system has no locks that belong to an open file")
    if _ON_MACOS:
        lock = struct.pack("qqihh", start, length, 0, kind, os.SEEK_SET)
    else:
        lock = struct.pack("hhqqi4x", kind, os.SEEK_SET, start, length, 0)
    fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, lock)


def path_of(descriptor: int) -> str:
    """Return the path of an open file. Raises OSError."""
    if _HAS_PROC:
        return os.readlink(f"/proc/self/fd/{descriptor}")
    return os.fsdecode(fcntl.fcntl(descriptor, _fcntl_names.F_GETPATH, bytes(1024)).rstrip(b"\0"))


@contextmanager
def unshared_file(name: str) -> Iterator[tuple[int, str]]:
    """Create an empty file for libraries that accept only paths. Yields its descriptor and its path.

    No other user can open it, and it is gone after the with block. On Linux it is in memory. A process and its
    forked children get different paths.
    """
    if _HAS_PROC:
        descriptor = _memory_file(name)
        try:
            yield descriptor, f"/proc/{os.readlink('/proc/self')}/fd/{descriptor}"
        finally:
            os.close(descriptor)
        return
    with _short_directory() as directory:
        path = f"{directory}/{name}"
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            yield descriptor, path
        finally:
            os.close(descriptor)
            os.unlink(path)


_MFD_CLOEXEC_AND_ALLOW_SEALING = 3
_F_ADD_SEALS = 1033
_F_SEAL_SEAL_SHRINK_AND_GROW = 7
"""Numbers of Linux. A Python that was built for an old C library defines neither them nor os.memfd_create."""


def _memory_file(name: str) -> int:
    import ctypes

    create = getattr(ctypes.CDLL(None, use_errno=True), "memfd_create", None)
    if create is None:
        raise OSError(errno.ENOSYS, "this system has no memfd_create")
    descriptor: int = create(name.encode(), _MFD_CLOEXEC_AND_ALLOW_SEALING)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), f"memfd_create: {os.strerror(ctypes.get_errno())}")
    return descriptor


def create_shared_memory(name: str, size_bytes: int) -> int:
    """Return a descriptor of zeroed memory, which takes no space on any mount and is freed with its last user.

    Its pages are allocated and its size is sealed, so no access to a mapping raises SIGBUS. Raises OSError, on macOS
    always.
    """
    descriptor = _memory_file(name)
    try:
        os.fchmod(descriptor, 0o600)
        os.pwrite(descriptor, bytes(size_bytes), 0)
        fcntl.fcntl(descriptor, _F_ADD_SEALS, _F_SEAL_SEAL_SHRINK_AND_GROW)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def copy_file(source: str, descriptor: int) -> None:
    """Copy the content of a file to an empty one. Raises OSError."""
    with open(source, "rb") as file:
        size, done = os.fstat(file.fileno()).st_size, 0
        while done < size:
            if _ON_MACOS:  # where sendfile writes to sockets only
                done += os.write(descriptor, file.read(1 << 20))
            else:
                done += os.sendfile(descriptor, file.fileno(), done, size - done)


@contextmanager
def _short_directory() -> Iterator[str]:
    """Yield a new directory from make_short_directory, and remove it at the end of the context. It must be empty by
    then."""
    directory = make_short_directory()
    try:
        yield directory
    finally:
        os.rmdir(directory)


def make_short_directory() -> str:
    """Create a directory for temporary files, accessible to this user only, and return its path.

    On a system without /proc/self/fd, the path is short enough that a Unix socket in the directory stays within the
    length limit for socket paths. Raises ConfigError.
    """
    import tempfile

    for parent in (None, "/dev/shm") if _HAS_PROC else (None, "/tmp"):
        try:
            directory = tempfile.mkdtemp(prefix="geraft-", dir=parent)
        except OSError as error:
            reason = error
            continue
        if _HAS_PROC or len(os.fsencode(directory)) + SOCKET_NAME_BYTES <= SOCKET_PATH_BYTES_MAX:
            return directory
        os.rmdir(directory)
        reason = OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG), directory)
    raise ConfigError(
        f"a node needs a directory for temporary files ({reason}): set TMPDIR to a directory with free space"
    )


# Sockets -------------------------------------------------------------------------------------------------------------

TCP_NOTSENT_LOWAT = 0x201 if _ON_MACOS else 25
"""Number of the socket option TCP_NOTSENT_LOWAT, which not every Python release defines."""
MSG_NOSIGNAL: int = getattr(_socket, "MSG_NOSIGNAL", 0)
"""Flag for sending without raising SIGPIPE. Python ignores SIGPIPE by default, so the flag matters only if the
program has changed that default."""
SOCKET_PATH_BYTES_MAX = 103
"""Longest path of a Unix socket on all systems: macOS has room for 104 bytes, and Linux for 108."""
SOCKET_NAME_BYTES = 40
"""Number of bytes that remain for a socket's file name after the directory path from make_short_directory."""
_TCP_USER_TIMEOUT = 18
"""Number of the socket option TCP_USER_TIMEOUT on Linux, which not every Python release defines."""
_PERSIST_TIMEOUT, _TCP_RXT_CONNDROPTIME = 0x40, 0x80
"""Numbers of two TCP socket options of macOS, from its netinet/tcp.h. Python does not define them."""


def close_when_silent(sock: _socket.socket, probe_seconds: int, silent_seconds: int) -> None:
    """Make the operating system close a TCP connection whose other end is silent or accepts no data. Raises OSError.

    probe_seconds: the idle time before the first keep-alive probe, and the interval between probes.
    silent_seconds: the time without a response after which the connection is closed.
    """
    sock.setsockopt(_socket.SOL_SOCKET, _socket.SO_KEEPALIVE, 1)
    sock.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_KEEPINTVL, probe_seconds)
    if hasattr(_socket, "TCP_KEEPIDLE"):
        sock.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_KEEPIDLE, probe_seconds)
        sock.setsockopt(_socket.IPPROTO_TCP, _TCP_USER_TIMEOUT, silent_seconds * 1000)
    elif _ON_MACOS:
        sock.setsockopt(_socket.IPPROTO_TCP, _names.TCP_KEEPALIVE, probe_seconds)
        sock.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_KEEPCNT, silent_seconds // probe_seconds)
        sock.setsockopt(_socket.IPPROTO_TCP, _PERSIST_TIMEOUT, silent_seconds)
        sock.setsockopt(_socket.IPPROTO_TCP, _TCP_RXT_CONNDROPTIME, silent_seconds)


_AF_NETLINK: int | None = getattr(_socket, "AF_NETLINK", None)
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, _LOOPBACK_INTERFACE, _TCP_LISTEN = 4, 20, 1, 1, 10
_DIAG_REQUEST = struct.Struct("=IHH8x BB2xi 2s2s16s16sIq")
"""struct nlmsghdr and struct inet_diag_req_v2 of Linux; see sock_diag(7)."""
_DIAG_ANSWER = struct.Struct("=16x xB62xII")
"""The state, the user and the inode from struct inet_diag_msg, which follows a struct nlmsghdr."""
_DIAG_ERROR = struct.Struct("=4xH10x i")
"""The type from struct nlmsghdr, and the negative error number from struct nlmsgerr."""


def can_find_users_of_peers(listener: _socket.socket) -> bool:
    """Return whether user_of_peer works on this system. It does if the kernel finds this listening TCP socket.

    A kernel without the necessary module reports every socket as missing. Raises OSError if resources are short.
    """
    if _AF_NETLINK is None:
        return False
    try:
        return _find_tcp_socket(listener.getsockname(), listener.getsockname()) is not None
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS):
            raise
        return False  # a sandbox forbids the question


def user_of_peer(sock: _socket.socket) -> int | None:
    """Return the id of the user that created the other end of a TCP connection; None if this machine has no such end.

    It is one lookup in a hash table of the kernel, and never blocks. Raises OSError, also if that end is closed.
    """
    found = _find_tcp_socket(sock.getpeername(), sock.getsockname())
    if found is None:
        return None
    state, user, inode = found
    # The kernel may report a closed socket as root's. For a missing socket, it may report a listener at the same port.
    if not inode or state == _TCP_LISTEN:
        raise ConnectionResetError(errno.ECONNRESET, "the other end has closed the connection")
    return user


def _find_tcp_socket(local: tuple[Any, ...], remote: tuple[Any, ...]) -> tuple[int, int, int] | None:
    """Return state, user and inode of the TCP socket with these two addresses; None if there is none."""
    family = _socket.AF_INET6 if ":" in local[0] else _socket.AF_INET  # the kernel resolves mapped addresses itself
    header = _DIAG_REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST
    ports = (end[1].to_bytes(2) for end in (local, remote))
    hosts = (_socket.inet_pton(family, end[0]) for end in (local, remote))
    every = -1  # any state, and any cookie
    request = _DIAG_REQUEST.pack(
        *header, family, _socket.IPPROTO_TCP, every, *ports, *hosts, _LOOPBACK_INTERFACE, every
    )
    assert _AF_NETLINK is not None
    with closing(_socket.socket(_AF_NETLINK, _socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG)) as kernel:
        kernel.setblocking(False)  # the answer is there when send returns
        kernel.send(request)
        answer = kernel.recv(4096)
    kind, error = _DIAG_ERROR.unpack_from(answer)
    if kind == _SOCK_DIAG_BY_FAMILY:
        return _DIAG_ANSWER.unpack_from(answer)
    if -error != errno.ENOENT:
        raise OSError(-error, os.strerror(-error))
    return None


@contextmanager
def short_path(path: str, directory: int) -> Iterator[str]:
    """Yield a short path to the same socket, valid within the context. The full path may exceed the system's limit.

    directory: a descriptor of the directory that contains the socket.
    """
    name = os.path.basename(path)
    if _HAS_PROC:
        yield f"/proc/self/fd/{directory}/{name}"
    elif len(os.fsencode(path)) <= SOCKET_PATH_BYTES_MAX:
        yield path
    else:
        with _short_directory() as short:
            link = f"{short}/to"
            os.symlink(os.path.dirname(path), link)
            try:
                yield f"{link}/{name}"
            finally:
                os.unlink(link)


class PrivateSocket:
    """A Unix socket that other users can't reach. On Linux it has no name, so only this process can connect to it.

    Raises the errors of `listen`, and ConfigError if no temporary directory can be created.

    listen: a function that is called with a path to listen on, in a directory that only this user can access.
    """

    def __init__(self, listen: Callable[[str], object]) -> None:
        self._directory = make_short_directory()
        self._descriptor: int | None = None
        if not _HAS_PROC or not hasattr(os, "O_PATH"):
            self.name = f"{self._directory}/grpc"
            try:
                listen(self.name)
            except BaseException:
                self.close()
                raise
            return
        entered = os.open(self._directory, os.O_PATH | os.O_DIRECTORY)
        self.name = f"/proc/self/fd/{entered}/grpc"  # short enough for a socket, wherever the temporary directory is
        try:
            listen(self.name)
            self._descriptor = os.open(self.name, os.O_PATH)
            os.unlink(self.name)
        finally:
            os.close(entered)
            os.rmdir(self._directory)

    def connect(self, caller: str) -> _socket.socket:
        """Connect to the server on behalf of a caller, and return the socket. Raises OSError.

        caller: the name to bind the connecting socket to. The gRPC server identifies the caller by the last word of
        this name.
        """
        made = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM)
        made.setblocking(False)
        try:
            if self._descriptor is not None:
                made.bind(f"\0{caller}")
                made.connect(f"/proc/self/fd/{self._descriptor}")
            else:
                own_name = f"{self._directory}/as {caller.rpartition(' ')[2]}"
                made.bind(own_name)
                try:
                    made.connect(self.name)
                finally:
                    os.unlink(own_name)
        except OSError:
            made.close()
            raise
        return made

    def close(self) -> None:
        """Release the socket; nothing can connect afterwards."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            return
        with suppress(FileNotFoundError):  # gRPC deletes it, too
            os.unlink(self.name)
        with suppress(OSError):
            os.rmdir(self._directory)


class WakeUp:
    """A descriptor that an event loop can watch, and that any thread makes readable."""

    def __init__(self) -> None:
        if hasattr(os, "eventfd"):
            self.descriptor = self._writes_to = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        else:
            self.descriptor, self._writes_to = os.pipe()
            for each in (self.descriptor, self._writes_to):
                os.set_blocking(each, False)

    def set(self) -> None:
        """Make the descriptor readable. Never blocks."""
        with suppress(BlockingIOError):  # it is readable already
            os.write(self._writes_to, ONE)

    def clear(self) -> None:
        """Make the descriptor unreadable until the next set()."""
        with suppress(BlockingIOError):
            while len(os.read(self.descriptor, 4096)) == 4096:
                pass

    def close(self) -> None:
        for each in {self.descriptor, self._writes_to}:
            os.close(each)


ONE = (1).to_bytes(8, sys.byteorder)
"""The number 1 as eight bytes. Writing it to an eventfd increases the counter by one."""

# Threads and processes -----------------------------------------------------------------------------------------------

LISTS_THREADS = _HAS_PROC
"""Whether the system lists the threads of a process, which thread_exists requires."""


M_ARENA_MAX = -8
"""The parameter of glibc's mallopt that limits the number of arenas."""
ADDRESS_BYTES_PER_ARENA = 1024**3


def limit_malloc_arenas() -> None:
    """If the process has a limit of address space, let glibc create one malloc arena for each GiB of that limit.

    By default each new thread gets an arena, up to eight for each core, and an arena reserves 64 MiB of addresses. The
    threads of a node would reserve about 1 GiB. Arenas that exist already remain. Does nothing without a limit, with
    another C library, or if the user has set MALLOC_ARENA_MAX. Source: mallopt(3).
    """
    limit_bytes, _ = resource.getrlimit(resource.RLIMIT_AS)
    if limit_bytes != resource.RLIM_INFINITY and "MALLOC_ARENA_MAX" not in os.environ:
        import ctypes

        with suppress(AttributeError):
            ctypes.CDLL(None).mallopt(M_ARENA_MAX, max(1, limit_bytes // ADDRESS_BYTES_PER_ARENA))


M_MMAP_THRESHOLD = -3
"""The parameter of glibc's mallopt for the size from which a block is a mapping of its own."""


def release_large_blocks() -> None:
    """From now on, return each freed block of 2 MiB or more to the system. Does nothing without glibc.

    By default glibc raises that size up to 32 MiB, and keeps the smaller blocks in the arena of each thread. Source:
    mallopt(3).
    """
    import ctypes

    with suppress(AttributeError):
        ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 2 * 2**20)


def thread_exists(id: int) -> bool:
    """Return whether this process has a thread with this operating system id."""
    return os.path.exists(f"/proc/self/task/{id}")


def context_switches() -> int:
    """Return the number of voluntary context switches of the calling thread; 0 if the system does not count them."""
    if not hasattr(resource, "RUSAGE_THREAD"):
        return 0
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw


def cpu_seconds_of_thread(id: int) -> float | None:
    """Return the CPU time of a thread of this process, given its operating system id.

    Does not release the interpreter lock. Returns None if the thread has ended, and on macOS.
    """
    if _ON_MACOS:
        return None
    try:
        # Linux derives the clock from the id. time.pthread_getcpuclockid may crash if the thread has just ended.
        return time.clock_gettime(~id << 3 | _CLOCK_OF_THREAD)
    except OSError:
        return None


_CLOCK_OF_THREAD = 6
"""The flag bits of Linux for a thread's CPU clock id: CPUCLOCK_PERTHREAD_MASK | CPUCLOCK_SCHED."""


def cpu_seconds_of(process: int) -> float:
    """Return the CPU time of a running process since its start. Raises OSError and ValueError if it has ended."""
    if _HAS_PROC:
        with open(f"/proc/{process}/stat", encoding="utf-8", errors="replace") as file:
            fields = file.read().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    days, _, clock = _ask_ps(process, "time").rpartition("-")
    seconds = 0.0
    for part in clock.split(":"):  # hours:minutes:seconds, and on macOS minutes:seconds.hundredths
        seconds = 60 * seconds + float(part)
    return 86400 * int(days or 0) + seconds


def variable_at_start(name: str) -> str | None:
    """Return the value that an environment variable had when this process started; None if it was not set.

    Without /proc, the value ends at its first space. Raises OSError if the system does not report the environment.
    """
    if _HAS_PROC:
        with open("/proc/self/environ", "rb") as file:
            entries = os.fsdecode(file.read()).split("\0")
    else:
        entries = _ask_ps(os.getpid(), "command", "eww").split()  # the arguments, and then the environment
    return dict(entry.split("=", 1) for entry in entries if "=" in entry).get(name)


def stands_still(process: int) -> bool:
    """Whether all threads of a process have stopped, after SIGSTOP, or have ended."""
    if not _HAS_PROC:
        return _ask_ps(process, "state")[:1] in ("T", "Z", "")
    tasks = f"/proc/{process}/task"
    try:
        for thread in os.listdir(tasks):
            with open(f"{tasks}/{thread}/stat", encoding="utf-8", errors="replace") as file:
                if file.read().rpartition(")")[2].split()[0] not in "TtZX":
                    return False
    except OSError:
        return False  # a thread has just ended
    return True


def _ask_ps(process: int, column: str, options: str = "") -> str:
    with os.popen(f"ps {options} -o {column}= -p {process:d}") as answer:
        return answer.read().strip()


def file_systems() -> dict[str, str]:
    """Return the types of the mounted file systems, such as ext4, by their mount points; {} on macOS."""
    try:
        with open("/proc/self/mounts", errors="surrogateescape") as file:
            return {point.replace("\\040", " "): kind for _, point, kind, *_ in map(str.split, file)}
    except OSError:
        return {}
