"""gRPC in a forked child of a process that has used it.

A fork copies one thread. What gRPC's others were doing stays half done in the child: their locks are held for ever, and
calls abort or hang. gRPC's own handlers (GRPC_ENABLE_FORK_SUPPORT=1) give up when the process is busy, hold up its
heartbeats for seconds, and let children hang that have no use for gRPC at all. So a child that uses it gets the library
a second time, from a copy of its file: that one has state of its own, and what the parent left is never touched again.
"""

from __future__ import annotations

import ctypes
import os
import sys
import weakref
from _socket import socket  # gevent has one of its own in the place of socket.socket
from collections.abc import Iterable
from importlib.machinery import ExtensionFileLoader
from importlib.util import module_from_spec, spec_from_file_location
from stat import S_ISSOCK
from types import ModuleType
from typing import Any, TypeVar

from gevent import monkey

from geraft.errors import NodeForked

Made = TypeVar("Made")

LIBRARY = "grpc._cython.cygrpc"

ENVIRONMENT = {
    # Its fork handlers abort one in ten children of a patched process, and nothing here uses gRPC across a fork.
    "GRPC_ENABLE_FORK_SUPPORT": "0",
    # A peer that goes away is no news for the host's stderr: geraft logs it through logging. INFO shows more.
    "GRPC_VERBOSITY": "ERROR",
}
"""What gRPC shall find where the host has not set it. It reads that once, for its first channel or server."""

_new_lock = monkey.get_original("_thread", "allocate_lock")
_lock = _new_lock()
_loading: Any = monkey.get_original("_thread", "RLock")()
"""Held while gRPC is loaded, and during a fork."""
_used_by = 0
"""The process that uses gRPC here, by its id; after a fork the parent's."""
_inherited: list[ModuleType] = []
"""Libraries of parents, never to be let go: their ends would wait for threads that are not here."""


_made: weakref.WeakSet[Any] = weakref.WeakSet()
"""Channels and servers of ours."""


def made_by_grpc(made: Made) -> Made:
    """The channel or server as it is; a forked child will never let go of it."""
    _made.add(made)
    return made


def never_let_go(made: object) -> None:
    """Keep what gRPC made to the end of the process: its own end would wait for a thread that is not there."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(made))  # a reference that nobody takes back


_listening: weakref.WeakKeyDictionary[Any, tuple[frozenset[str], int]] = weakref.WeakKeyDictionary()
"""Servers of this process, with the IP addresses and the port on which each listens, or the names of sockets and 0."""


def listens_on(server: object, addresses: Iterable[str], port: int) -> None:
    """A forked child will let go of the server's listener, and of all connections that came in by it."""
    _listening[server] = frozenset(addresses), port


_kept: set[int] = set()
"""Descriptors of sockets that no child shall have."""


def keep_from_children(descriptor: int) -> None:
    """A forked child will have nothing that is open under this number."""
    _kept.add(descriptor)


def let_children_have(descriptor: int) -> None:
    """Before it is closed: what is opened under this number next may be meant for children."""
    _kept.discard(descriptor)


def _let_go_of_connections() -> None:
    """In a forked child: leave the parent's listeners and what they have accepted to the parent alone.

    Else a port would stay taken when the parent dies, nobody behind it would answer, and whoever is connected there
    would not be told. The numbers stay taken, by a pipe that is never ready, as the parent's gRPC knows them here too.
    """
    silent, _ = os.pipe()  # its other end stays open
    for descriptor in _kept:
        os.dup2(silent, descriptor, inheritable=False)
    _kept.clear()
    for name in os.listdir("/dev/fd") if _listening else ():
        try:
            descriptor = int(name)
            if not S_ISSOCK(os.fstat(descriptor).st_mode):
                continue
            found = socket(fileno=descriptor)
        except OSError:
            continue
        try:
            address = found.getsockname()
        except OSError:
            address = None
        finally:
            found.detach()
        if isinstance(address, str):
            address = address, 0  # the name of a socket of this machine's
        if isinstance(address, tuple) and _is_ours(*address[:2]):
            os.dup2(silent, descriptor, inheritable=False)
    _listening.clear()


def _is_ours(address: str, port: int) -> bool:
    """Whether a server of ours has this end of a connection; the host may use the same port on another address."""
    address = address.removeprefix("::ffff:")  # gRPC takes IPv4 by sockets of IPv6
    return any(
        port == own and (address in addresses or not addresses.isdisjoint(("0.0.0.0", "::")))
        for addresses, own in _listening.values()
    )


def _after_fork() -> None:
    global _lock
    _lock = _new_lock()  # whoever held it does not run here
    if _listening or _kept:
        _let_go_of_connections()
    for inherited in list(_made):
        never_let_go(inherited)
    _made.clear()
    if _used_by:
        _end_without_grpc()


def _end_without_grpc() -> None:
    """Have this process end before the parent's gRPC is told to: that would wait for threads that are not here.

    What C registered for the end since the fork runs as always, and its files are written out.
    """
    libc: Any = ctypes.CDLL(None)
    try:
        end, write_out = libc._exit, libc.fcloseall
        libc.on_exit(end, None)
        libc.on_exit(write_out, None)  # the last one registered runs first
    except AttributeError:
        pass  # not glibc: such a child ends by os._exit, as those of multiprocessing do


os.register_at_fork(after_in_child=_after_fork)
os.register_at_fork(before=_loading.acquire, after_in_parent=_loading.release, after_in_child=_loading.release)


def load_grpc() -> ModuleType:
    """The module grpc. A fork waits until it is loaded: a child would wait for ever for the thread that loads it."""
    with _loading:
        import grpc
    return grpc


def set_environment() -> None:
    """What use_grpc does first: for a server that the host is about to make by itself."""
    for name, value in ENVIRONMENT.items():
        os.environ.setdefault(name, value)


def use_grpc() -> None:
    """To be called before the first channel or server of a process is made; again costs nothing. Raises NodeForked."""
    global _used_by
    set_environment()
    load_grpc()
    renew_grpc()
    _used_by = os.getpid()


def renew_grpc() -> None:
    """In a child of a process that has used gRPC: give it a library of its own, once; else do nothing. Any thread.

    Raises NodeForked if that can't be had.
    """
    global _used_by
    pid = os.getpid()
    if _used_by in (0, pid):
        return
    with _lock:
        if _used_by == pid:
            return
        try:
            _load_anew(pid)
        except (OSError, ImportError) as error:
            raise NodeForked(
                f"this process was forked from one that had used gRPC, and can't load it anew ({error}): start it with"
                ' multiprocessing.get_context("spawn"), or use geraft in the children only'
            ) from error
        _used_by = pid


def _load_anew(pid: int) -> None:
    old = sys.modules[LIBRARY]
    assert old.__file__ is not None
    copy = os.memfd_create("geraft-grpc", os.MFD_CLOEXEC)
    try:
        with open(old.__file__, "rb") as library:
            size, done = os.fstat(library.fileno()).st_size, 0
            while done < size:
                done += os.sendfile(copy, library.fileno(), done, size - done)
        # The loader takes a file of the same name for the same library, so the name has our id in it.
        path = f"/proc/{pid}/fd/{copy}"
        spec = spec_from_file_location(LIBRARY, path, loader=ExtensionFileLoader(LIBRARY, path))
        assert spec is not None and spec.loader is not None
        new = module_from_spec(spec)
        del sys.modules[LIBRARY]
        try:
            spec.loader.exec_module(new)
        finally:
            sys.modules[LIBRARY] = old
    finally:
        os.close(copy)
    new.__file__ = old.__file__  # for a child of this child
    sys.modules[LIBRARY] = new
    _inherited.append(old)
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] == "grpc":
            for attribute, value in list(vars(module).items()):
                if value is old:
                    setattr(module, attribute, new)
