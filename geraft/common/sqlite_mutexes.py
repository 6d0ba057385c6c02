"""Unlocks SQLite's global mutexes in a forked child.

SQLite runs without the interpreter lock, so another thread may hold one of these mutexes at a fork. That thread does
not exist in the child, which would hang at its first use of SQLite. A fork can't wait for a safe moment instead,
because every allocation of a running statement takes a mutex.

A process may have two copies of SQLite: that of the module sqlite3, and that of APSW (db/adapter/forks.py).
"""

from __future__ import annotations

import ctypes
import sys
from contextlib import suppress
from typing import Any, NamedTuple

STATIC_MUTEXES = {"MAIN": 2, "MEM": 3, "PRNG": 5, "PMEM": 7, "VFS1": 11}
"""The mutexes that are unlocked, with the values of their constants SQLITE_MUTEX_STATIC_*.

MEM, PRNG and PMEM protect statistics and random numbers, where a half-done change does no harm. MAIN and VFS1 are taken
to open or close a connection. They protect the lists of VFSs and of open files. One assignment adds or removes an item
there, so the child can search these lists at any moment.
"""


class MutexFunctions(NamedTuple):
    """The C functions sqlite3_mutex_alloc, sqlite3_mutex_try and sqlite3_mutex_leave of one copy of SQLite."""

    find: Any
    try_to_lock: Any
    unlock: Any

    @classmethod
    def at(cls, find: int, try_to_lock: int, unlock: int) -> MutexFunctions:
        """Return the functions that have these addresses."""
        return cls(
            ctypes.CFUNCTYPE(ctypes.c_void_p, ctypes.c_int)(find),
            ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p)(try_to_lock),
            ctypes.CFUNCTYPE(None, ctypes.c_void_p)(unlock),
        )


other_copies: list[MutexFunctions] = []
"""The copies of SQLite in this process, besides that of the module sqlite3."""


def all_copies() -> list[MutexFunctions]:
    """Return the functions of each copy of SQLite that is loaded."""
    if (module := sys.modules.get("_sqlite3")) is not None:
        with suppress(OSError, AttributeError):  # a Python that hides the functions of its SQLite
            library = ctypes.CDLL(getattr(module, "__file__", None))
            functions = library.sqlite3_mutex_alloc, library.sqlite3_mutex_try, library.sqlite3_mutex_leave
            addresses = [ctypes.cast(function, ctypes.c_void_p).value or 0 for function in functions]
            return [MutexFunctions.at(*addresses), *other_copies]
    return other_copies


def unlock_sqlite() -> None:
    """In a forked child: unlock the STATIC_MUTEXES. Only Linux lets a thread unlock the mutex of another one."""
    for functions in all_copies() if sys.platform == "linux" else ():
        for number in STATIC_MUTEXES.values():
            mutex = functions.find(number)
            functions.try_to_lock(mutex)  # only a locked mutex may be unlocked
            functions.unlock(mutex)
