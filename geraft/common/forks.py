"""Handling of forks: a child closes its parent's sockets, unlocks SQLite, and loads its own copy of gRPC.

A fork copies only the calling thread. Locks that gRPC's other threads held stay locked in the child, and calls abort or
hang. gRPC's own fork handlers (GRPC_ENABLE_FORK_SUPPORT=1) give up when the process is busy, delay its heartbeats for
seconds, and hang children that do not use gRPC at all. So a child that needs gRPC loads the library a second time, from
a copy of its file. The copy has its own state, and the parent's is never used again.

Frames, which carry the requests of clients, need no gRPC. A forked child needs it for the backups of a Client, for
Client.channel, for gRPC services of the user, for servers without frames, and for a node of its own.
docs/toolkit/gevent.md documents this.
"""

from __future__ import annotations

import atexit
import ctypes
import os
import sys
import weakref
from contextlib import suppress
from importlib import import_module
from importlib.machinery import ExtensionFileLoader
from importlib.util import module_from_spec, spec_from_file_location
from stat import S_ISSOCK
from types import ModuleType
from typing import Any

from gevent import monkey

from geraft.common.mod_wsgi import check_main_interpreter
from geraft.common.platform import copy_file, unshared_file
from geraft.common.sqlite_mutexes import unlock_sqlite
from geraft.errors import NodeForked

LIBRARY = "grpc._cython.cygrpc"

LATE_MODULES = ("_auth", "_channel", "_interceptor", "_plugin_wrapping", "_server", "_utilities", "experimental.gevent")
"""The modules that gRPC would import at its first channel or server, which may be on a native thread of geraft.

Their imports take the lock of `logging`. Such a thread must not share a lock that gevent has patched: a fork that waits
for that lock would never continue.
"""

GRPC_ENVIRONMENT = {
    # gRPC's fork handlers abort one in ten children of a monkey-patched process, and geraft does not need them.
    "GRPC_ENABLE_FORK_SUPPORT": "0",
    # geraft logs lost connections itself. At INFO gRPC also writes them to stderr.
    "GRPC_VERBOSITY": "ERROR",
}
"""Environment variables for gRPC, where the user has not set them. gRPC reads them at its first channel or server.

GRPC_ENABLE_FORK_SUPPORT is 0 because gRPC's own fork handlers stop a busy process for seconds, and make some children
hang.
"""

_new_lock = monkey.get_original("_thread", "allocate_lock")
_native_socket = monkey.get_original("socket", "socket")
_lock = _new_lock()
_import_lock: Any = monkey.get_original("_thread", "RLock")()
"""Held while gRPC is imported, and during a fork."""
_grpc: ModuleType | None = None
"""The module `grpc`, once it is completely imported."""
_used_by = 0
"""Id of the process that has used gRPC. In a forked child it is the parent's id, until the child loads its own copy of
gRPC."""
_inherited: list[ModuleType] = []
"""The gRPC libraries that were inherited from parent processes. They are never freed, because their destructors
would wait for threads that do not exist in this process."""


_grpc_objects: weakref.WeakSet[Any] = weakref.WeakSet()
"""Channels, servers and calls made by geraft."""


def keep_after_fork[Made](made: Made) -> Made:
    """Register a channel, server or call so that a forked child never frees it, and return it."""
    _grpc_objects.add(made)
    return made


def never_free(made: object) -> None:
    """Keep a reference to the channel or server until the process ends, for cases in which gRPC can't free it
    safely."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(made))


def _keep_grpc_objects() -> None:
    """In a forked child: keep all gRPC objects of the parent until the process ends.

    When Python frees a channel or server, gRPC waits for its own threads to finish their work. They do not run in a
    forked child, which would hang. Freeing a call cancels it, on the connection that the parent still uses.
    """
    for made in list(_grpc_objects):
        never_free(made)
    _grpc_objects.clear()


_listeners: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
"""The name of the Unix socket on which each gRPC server of this process listens."""


def register_listener(server: object, socket_name: str) -> None:
    """Have forked children close the server's listener and the connections that it has accepted."""
    _listeners[server] = socket_name


_private_descriptors: set[int] = set()
"""Descriptors of sockets that forked children must not keep."""


def register_private_descriptor(descriptor: int) -> None:
    """Have forked children close this descriptor."""
    _private_descriptors.add(descriptor)


def unregister_private_descriptor(descriptor: int) -> None:
    """Undo register_private_descriptor. Called before the descriptor is closed, because its number is reused."""
    _private_descriptors.discard(descriptor)


def _close_connections_of_parent() -> None:
    """In a forked child: close the parent's listeners and accepted connections.

    If the child kept them open, the port would stay in use after the parent exits, and peers would not detect the exit.
    Each descriptor is replaced by a pipe that is never ready, because the gRPC state that was inherited from the parent
    still uses the descriptor's number.
    """
    silent, _ = os.pipe()  # the write end stays open
    for descriptor in _private_descriptors:
        os.dup2(silent, descriptor, inheritable=False)
    _private_descriptors.clear()
    for name in os.listdir("/dev/fd") if _listeners else ():
        try:
            descriptor = int(name)
            if not S_ISSOCK(os.fstat(descriptor).st_mode):
                continue
            found = _native_socket(fileno=descriptor)
        except OSError:
            continue
        try:
            address = found.getsockname()
        except OSError:
            address = None
        finally:
            found.detach()
        if address in _listeners.values():
            os.dup2(silent, descriptor, inheritable=False)
    _listeners.clear()


def _after_fork() -> None:
    global _lock
    _lock = _new_lock()  # the thread that held it does not exist here
    if _listeners or _private_descriptors:
        _close_connections_of_parent()
    unlock_sqlite()
    _keep_grpc_objects()
    if _used_by:
        _skip_exit_handlers_of_grpc()


def _skip_exit_handlers_of_grpc() -> None:
    """Make this process exit before the gRPC exit handlers that it inherited can run.

    Those handlers wait for threads that do not exist in a forked child. Exit handlers that C code registered after the
    fork run as usual, and the C library's files are flushed.
    """
    # In its gevent mode gRPC also has a handler in Python. It takes a mutex that a thread of the parent may have held.
    if handler := getattr(sys.modules.get(LIBRARY), "shutdown_await_next_greenlet", None):
        atexit.unregister(handler)
    libc: Any = ctypes.CDLL(None)
    try:
        end, write_out = libc._exit, libc.fcloseall
        libc.on_exit(end, None)
        libc.on_exit(write_out, None)  # runs first: handlers run in reverse order
    except AttributeError:
        pass  # not glibc: such a child must end by os._exit, as children of multiprocessing do


os.register_at_fork(after_in_child=_after_fork)
os.register_at_fork(
    before=_import_lock.acquire, after_in_parent=_import_lock.release, after_in_child=_import_lock.release
)


def import_grpc() -> ModuleType:
    """Import grpc and return the module. A concurrent fork waits until the import is done. Otherwise the child would
    wait for ever for the importing thread, which does not exist there."""
    global _grpc
    check_main_interpreter("gRPC")
    if _grpc is None:
        with _import_lock:
            import grpc

            for name in LATE_MODULES:
                with suppress(ModuleNotFoundError):  # most of them are private, and may get other names
                    import_module(f"grpc.{name}")
            _grpc = grpc
    return _grpc


def set_grpc_environment() -> None:
    """Set the variables of GRPC_ENVIRONMENT.

    prepare_grpc does this too. Call this function directly for a server that the user's program creates.
    """
    for name, value in GRPC_ENVIRONMENT.items():
        os.environ.setdefault(name, value)


def prepare_grpc() -> None:
    """Import gRPC and make it usable in this process. Call before making a channel or server.

    Costs nothing if repeated. Raises NodeForked if a forked child can't load gRPC again (see reload_grpc_after_fork).
    """
    global _used_by
    set_grpc_environment()
    import_grpc()
    reload_grpc_after_fork()
    _used_by = os.getpid()


def reload_grpc_after_fork() -> None:
    """Load a new copy of gRPC, once, if this process is a forked child of a process that has used gRPC. Safe in any
    thread.

    Raises NodeForked if the system does not allow it, for example Linux with vm.memfd_noexec=2.
    """
    global _used_by
    pid = os.getpid()
    if _used_by in (0, pid):
        return
    with _lock:
        if _used_by == pid:
            return
        try:
            _load_copy()
        except (OSError, ImportError) as error:
            raise NodeForked(
                f"this process was forked from one that had used gRPC, and can't load it again ({error}): start it with"
                ' multiprocessing.get_context("spawn"), or use geraft in the children only'
            ) from error
        _used_by = pid


def _load_copy() -> None:
    old = sys.modules[LIBRARY]
    assert old.__file__ is not None
    # The loader identifies a library by its path, so the path must differ from that of the parent's copy.
    with unshared_file("geraft-grpc") as (copy, path):
        copy_file(old.__file__, copy)
        spec = spec_from_file_location(LIBRARY, path, loader=ExtensionFileLoader(LIBRARY, path))
        assert spec is not None and spec.loader is not None
        new = module_from_spec(spec)
        del sys.modules[LIBRARY]
        try:
            spec.loader.exec_module(new)
        finally:
            sys.modules[LIBRARY] = old
    new.__file__ = old.__file__  # for a child of this child
    sys.modules[LIBRARY] = new
    _inherited.append(old)
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] == "grpc":
            for attribute, value in list(vars(module).items()):
                if value is old:
                    setattr(module, attribute, new)
