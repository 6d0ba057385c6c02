"""Keeps APSW's copy of SQLite usable in a forked child (see common/sqlite_mutexes.py).

APSW does not export SQLite's C functions. But SQLite passes a table of them to the entry point of each extension, and a
VFS decides what that entry point is. So this module loads a Python function as an extension, once, and without a file.

Source: https://www.sqlite.org/loadext.html, and struct sqlite3_api_routines in sqlite3ext.h, whose order is fixed.
"""

from __future__ import annotations

import ctypes
import os
import weakref
from contextlib import closing, suppress
from typing import Any

import apsw

import geraft.common.forks  # noqa: F401  # Its hook, which unlocks the mutexes, must run before those of this module.
from geraft.common.sqlite_mutexes import MutexFunctions, other_copies

VFS_NAME = "geraft-mutexes"
MUTEX_ALLOC, MUTEX_LEAVE, MUTEX_TRY = 130, 133, 134
"""Positions of the functions in sqlite3_api_routines."""

_EntryPoint = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p, ctypes.POINTER(ctypes.c_void_p))

_connections: set[weakref.ref[Any]] = set()
_kept: list[list[object]] = []
"""The connections and their open cursors, for each fork that is in progress.

In the child, Python frees the thread-local data of the other threads before it runs any hook. A connection or statement
that was closed then would wait for a mutex that is still locked.
"""


class _ExtensionVfs(apsw.VFS):
    """A VFS in which every extension has the given entry point."""

    def __init__(self, address: int) -> None:
        super().__init__(VFS_NAME, "")
        self._address = address

    def xDlOpen(self, filename: str) -> int:
        return 1

    def xDlSym(self, handle: int, symbol: str) -> int:
        return self._address

    def xDlClose(self, handle: int) -> None:
        pass


def _register_mutexes() -> None:
    def register(db: int, error: int, table: Any) -> int:
        other_copies.append(MutexFunctions.at(table[MUTEX_ALLOC], table[MUTEX_TRY], table[MUTEX_LEAVE]))
        return apsw.SQLITE_OK

    entry_point = _EntryPoint(register)
    vfs = _ExtensionVfs(ctypes.cast(entry_point, ctypes.c_void_p).value or 0)
    try:
        with closing(apsw.Connection(":memory:", vfs=VFS_NAME)) as connection:
            connection.enable_load_extension(True)
            connection.load_extension(VFS_NAME, "register")
    finally:
        vfs.unregister()


def keep_during_forks(connection: object) -> None:
    """Register a BaseConnection, so that a forked child does not free it before the mutexes are unlocked."""
    _connections.add(weakref.ref(connection, _connections.discard))


def _keep_connections() -> None:
    connections = [found for reference in _connections.copy() if (found := reference()) is not None]
    cursors = [reference() for each in connections for reference in each._open_cursors.copy().values()]
    _kept.append([*connections, *cursors])


def _release_connections() -> None:
    del _kept[-1:]  # The list is empty if this module was imported during the fork.


def protect_forked_children() -> None:
    """Let forked children unlock the mutexes of APSW's SQLite. Call it once."""
    # APSW may be built without extensions, the system may forbid callbacks from C, and the program's
    # apsw.connection_hooks may raise anything. Databases work all the same.
    with suppress(Exception):
        _register_mutexes()
    os.register_at_fork(before=_keep_connections, after_in_parent=_release_connections, after_in_child=_kept.clear)
