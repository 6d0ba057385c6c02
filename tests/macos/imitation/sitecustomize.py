"""Makes a Python on Linux resemble one on macOS: put this directory first on PYTHONPATH.

Python imports this module when it starts, before all others, in child processes too. It removes the names that only
Linux has, hides /proc, adds what only macOS has and geraft uses, and lets the calls fail that fail there. Names and
values: typeshed for the modules of Python; fcntl.h, tcp.h and un.h of XNU, the kernel of macOS, for the rest.

`counts` says how often the process has called what it adds. If the variable IMITATIONS names a file, each process that
imports geraft adds a line to it.
"""

from __future__ import annotations

import _socket
import builtins
import errno
import fcntl
import importlib
import io
import os
import posix
import resource
import select
import signal
import stat
import struct
import sys
import time
from collections import Counter
from typing import Any

LINUX_ONLY: dict[str, str] = {
    "os": """
        EFD_CLOEXEC EFD_NONBLOCK EFD_SEMAPHORE GRND_NONBLOCK GRND_RANDOM MFD_ALLOW_SEALING MFD_CLOEXEC O_DIRECT
        O_LARGEFILE O_NOATIME O_PATH O_RSYNC O_TMPFILE PIDFD_NONBLOCK POSIX_FADV_DONTNEED POSIX_FADV_NOREUSE
        POSIX_FADV_NORMAL POSIX_FADV_RANDOM POSIX_FADV_SEQUENTIAL POSIX_FADV_WILLNEED POSIX_SPAWN_CLOSEFROM P_PIDFD
        RTLD_DEEPBIND RWF_APPEND RWF_DSYNC RWF_HIPRI RWF_NOWAIT RWF_SYNC SCHED_BATCH SCHED_IDLE SCHED_RESET_ON_FORK
        TFD_CLOEXEC TFD_NONBLOCK XATTR_CREATE XATTR_REPLACE copy_file_range eventfd eventfd_read eventfd_write
        fdatasync getrandom getresgid getresuid getxattr listxattr memfd_create pidfd_open pipe2 posix_fadvise
        posix_fallocate removexattr sched_getaffinity sched_getparam sched_getscheduler sched_rr_get_interval
        sched_setaffinity sched_setparam sched_setscheduler setns setresgid setresuid setxattr splice timerfd_create
        timerfd_gettime timerfd_settime unshare
    """,
    "socket": """
        AF_ALG AF_CAN AF_NETLINK AF_PACKET AF_TIPC AF_VSOCK IPPROTO_MPTCP IP_BIND_ADDRESS_NO_PORT IP_TRANSPARENT
        MSG_CMSG_CLOEXEC MSG_CONFIRM MSG_ERRQUEUE MSG_FASTOPEN MSG_MORE MSG_NOSIGNAL SCM_CREDENTIALS SOCK_CLOEXEC
        SOCK_NONBLOCK SO_DOMAIN SO_INCOMING_CPU SO_MARK SO_PASSCRED SO_PASSSEC SO_PEERCRED SO_PEERSEC SO_PRIORITY
        SO_PROTOCOL TCP_CONGESTION TCP_CORK TCP_DEFER_ACCEPT TCP_INFO TCP_KEEPIDLE TCP_LINGER2 TCP_QUICKACK TCP_SYNCNT
        TCP_USER_TIMEOUT TCP_WINDOW_CLAMP
    """,
    "fcntl": """
        F_ADD_SEALS F_GETLK64 F_GETPIPE_SZ F_GETSIG F_GET_SEALS F_NOTIFY F_OFD_GETLK F_OFD_SETLKW F_SETLK64 F_SETLKW64
        F_SETPIPE_SZ F_SETSIG LOCK_MAND LOCK_READ LOCK_RW LOCK_WRITE
    """,
    "time": "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
    "select": """
        EPOLLERR EPOLLET EPOLLEXCLUSIVE EPOLLHUP EPOLLIN EPOLLONESHOT EPOLLOUT EPOLLPRI EPOLL_CLOEXEC POLLRDHUP epoll
    """,
    "signal": "SIGCLD SIGPOLL SIGPWR SIGRTMAX SIGRTMIN SIGSTKFLT pidfd_send_signal sigtimedwait sigwaitinfo",
    "resource": "RLIMIT_MSGQUEUE RLIMIT_NICE RLIMIT_RTPRIO RLIMIT_RTTIME RLIMIT_SIGPENDING RUSAGE_THREAD prlimit",
}
"""By module, the names that Python has on Linux and not, or not in every build, on macOS. Families for devices and
protocols that nothing here could use are left out."""

MODULES: dict[str, tuple[Any, ...]] = {
    "os": (os, posix),
    "socket": (_socket,),  # socket takes its names from there
    "fcntl": (fcntl,),
    "time": (time,),
    "select": (select,),
    "signal": (signal, sys.modules["_signal"]),
    "resource": (resource,),
}

SOCKET_PATH_BYTES_MAX = 103
OPEN_FILES_MAX = 256
"""In a terminal, unless the user raises it."""
F_GETPATH, F_FULLFSYNC, F_OFD_SETLK = 50, 51, 90
TCP_KEEPALIVE, PERSIST_TIMEOUT, TCP_RXT_CONNDROPTIME, TCP_NOTSENT_LOWAT = 0x10, 0x40, 0x80, 0x201
LINUX_TCP_OPTIONS = {
    TCP_KEEPALIVE: _socket.TCP_KEEPIDLE,
    PERSIST_TIMEOUT: 0,
    TCP_RXT_CONNDROPTIME: 0,
    TCP_NOTSENT_LOWAT: 25,
    **{number: number for number in (_socket.TCP_NODELAY, _socket.TCP_KEEPINTVL, _socket.TCP_KEEPCNT)},
}
"""Option of macOS -> the same one of Linux, 0 if there is none. The last three have the numbers that Python names."""

counts: Counter[str] = Counter()


def failure(number: int, what: object = None) -> OSError:
    return OSError(number, os.strerror(number), *([] if what is None else [what]))


# Files ---------------------------------------------------------------------------------------------------------------


def is_hidden(path: object) -> bool:
    if isinstance(path, int) or path is None:
        return False
    try:
        named = os.fspath(path)
    except TypeError:
        return False
    name = named if isinstance(named, str) else os.fsdecode(named)
    return name == "/proc" or name.startswith(("/proc/", "/dev/shm"))


def hide_proc(module: Any, name: str) -> None:
    original = getattr(module, name)

    def call(path: Any = ".", *arguments: Any, **named: Any) -> Any:
        if is_hidden(path):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return original(path, *arguments, **named)

    call.__name__ = call.__qualname__ = name
    setattr(module, name, call)
    for known in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        if original in known:
            known.add(call)


linux_fcntl, readlink, fsync, fchmod = fcntl.fcntl, os.readlink, os.fsync, os.fchmod
linux_ofd_setlk = fcntl.F_OFD_SETLK


def macos_fcntl(descriptor: Any, command: int, argument: Any = 0) -> Any:
    number = descriptor if isinstance(descriptor, int) else descriptor.fileno()
    if command == F_FULLFSYNC:
        counts["F_FULLFSYNC"] += 1
        fsync(number)
        return 0
    if command == F_GETPATH:
        return os.fsencode(readlink(f"/proc/self/fd/{number}")).ljust(len(argument), b"\0")
    if command == F_OFD_SETLK:
        counts["F_OFD_SETLK"] += 1
        start, length, process, kind, whence = struct.unpack("qqihh", argument)
        lock = struct.pack("hhqqi4x", kind, whence, start, length, process)
        return linux_fcntl(number, linux_ofd_setlk, lock)
    return linux_fcntl(number, command, argument)


def macos_fsync(descriptor: Any) -> None:
    counts["fsync"] += 1
    fsync(descriptor)


def macos_fchmod(descriptor: int, mode: int) -> None:
    if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
        raise failure(errno.EINVAL)
    fchmod(descriptor, mode)


# Sockets -------------------------------------------------------------------------------------------------------------


class MacosSocket(_socket.socket):
    """Rejects what macOS rejects: abstract names, long paths, and loopback addresses other than 127.0.0.1."""

    __slots__ = ()

    def _check(self, address: Any) -> None:
        if self.family == _socket.AF_UNIX:
            path = os.fsencode(address)
            if path[:1] in (b"", b"\0"):
                raise failure(errno.ENOENT)
            if len(path) > SOCKET_PATH_BYTES_MAX:
                raise OSError("AF_UNIX path too long")
        elif self.family == _socket.AF_INET and address[0].startswith("127.") and address[0] != "127.0.0.1":
            raise failure(errno.EADDRNOTAVAIL)

    def bind(self, address: Any, /) -> None:
        self._check(address)
        super().bind(address)

    def connect(self, address: Any, /) -> None:
        self._check(address)
        super().connect(address)

    def connect_ex(self, address: Any, /) -> int:
        try:
            self._check(address)
        except OSError as error:
            return error.errno or errno.EINVAL
        return super().connect_ex(address)

    def _accept(self) -> tuple[int, Any]:
        descriptor, address = super()._accept()
        os.set_blocking(descriptor, os.get_blocking(self.fileno()))  # inherited from the listener
        return descriptor, address

    def setsockopt(self, level: int, option: int, *value: Any) -> None:
        if level == _socket.IPPROTO_TCP:
            counts[f"TCP option {option}"] += 1
            if option not in LINUX_TCP_OPTIONS:
                raise failure(errno.ENOPROTOOPT)
            option = LINUX_TCP_OPTIONS[option]
            if not option:
                return
        super().setsockopt(level, option, *value)


# The name of the system ----------------------------------------------------------------------------------------------


def name_system(event: str, arguments: tuple[Any, ...]) -> None:
    """Audit hook that sets sys.platform before the import of geraft.

    Other modules were built for Linux, and some ask for the system when they are imported. These are imported first.
    """
    if event != "import" or arguments[0].partition(".")[0] != "geraft" or sys.platform == "darwin":
        return
    import ctypes.util
    import subprocess
    import urllib.request

    import gevent.threadpool

    assert ctypes.util and subprocess and urllib.request and gevent.threadpool
    importlib.import_module("sysconfig").get_config_vars()  # it loads a module that is named after the platform
    sys.platform = "darwin"
    if "IMITATIONS" in os.environ:
        with open(os.environ["IMITATIONS"], "a") as file:
            file.write(f"{os.getpid()}\n")


def imitate() -> None:
    for module, names in LINUX_ONLY.items():
        for place in MODULES[module]:
            for name in names.split():
                vars(place).pop(name, None)
            if hasattr(place, "__all__"):
                place.__all__ = [name for name in place.__all__ if hasattr(place, name)]
    for name in ("open", "stat", "lstat", "listdir", "scandir", "readlink", "access", "mkdir", "chdir"):
        hide_proc(os, name)
    hide_proc(builtins, "open")
    io.open = builtins.open
    os.fchmod, os.fsync = macos_fchmod, macos_fsync
    fcntl.fcntl = macos_fcntl
    fcntl.F_GETPATH, fcntl.F_FULLFSYNC, fcntl.F_OFD_SETLK = F_GETPATH, F_FULLFSYNC, F_OFD_SETLK
    _socket.TCP_KEEPALIVE = TCP_KEEPALIVE
    _socket.socket = _socket.SocketType = MacosSocket
    most_open_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES_MAX, most_open_files))
    sys.addaudithook(name_system)


imitate()
