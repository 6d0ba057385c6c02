"""Takeover: who goes on with a store when the process that holds it ends, or dies.

The system tells, by the lock of the store: a native thread waits for it, one for each store in a process. Nobody polls.
"""

from __future__ import annotations

import atexit
import os
from functools import partial
from typing import Protocol
from weakref import ref

from geraft.client.retry import doubled
from geraft.common.logs import Logger
from geraft.storage.store_lock import Lock, wait_for_lock
from geraft.threads.backends import Threads
from geraft.threads.native import fork_lock, native_lock, start_native_thread
from geraft.transport.grpc_mode import sleep

log = Logger(__name__)

BEGIN_SECONDS = 1.0
"""A hub that lets no greenlet begin for so long takes nothing over: another process has its turn."""
RETRY_SECONDS = 0.1
RETRY_SECONDS_MAX = 30.0
"""Pauses after a start that failed: from, doubling, to."""


class Successor(Protocol):
    """Who would run the node of a store. threads: on which it is to be started."""

    threads: Threads

    def take_over(self, lock: Lock) -> bool:
        """Start the node under this lock, or release that. False if it is to be tried again."""


class _Line:
    """Who would take over one store, in the order in which they came.

    The first one is held, so that a process that opens a directory and keeps nothing of it still takes over. The others
    are not: a notebook opens the same directory at each run of a cell, and what it has let go of is to end.
    """

    def __init__(self) -> None:
        self._first: Successor | None = None
        self._others: list[ref[Successor]] = []

    def add(self, successor: Successor) -> None:
        self._others = [other for other in self._others if other() is not None]
        self._others.append(ref(successor))
        self.first()

    def first(self) -> Successor | None:
        while self._first is None and self._others:
            self._first = self._others.pop(0)()
        return self._first

    def remove(self, successor: Successor) -> None:
        """Again is no error."""
        if self._first is successor:
            self._first = None
        self._others = [other for other in self._others if other() is not successor]
        self.first()


_successors: dict[str, _Line] = {}
"""Who would take over, by lock file. As long as there is a line a thread waits for that lock."""


def stand_by(lock_path: str, successor: Successor) -> None:
    """Let it take over once this process gets the lock. Never blocks."""
    with fork_lock():
        begins = lock_path not in _successors
        _successors.setdefault(lock_path, _Line()).add(successor)
    if begins:
        start_native_thread(partial(_wait, lock_path), name="geraft takeover")


def stand_down(lock_path: str, successor: Successor) -> None:
    """Have it take over nothing any more. The thread waits on, for whoever comes next, and else lets go of the lock."""
    with fork_lock():
        if lock_path in _successors:
            _successors[lock_path].remove(successor)


def _wait(lock_path: str) -> None:
    failures = 0
    while True:
        try:
            lock = wait_for_lock(lock_path)
        except OSError as error:
            log.warning("nobody waits for %s any more, as it can't be locked: %s", lock_path, error)
            with fork_lock():
                _successors.pop(lock_path, None)
            return
        with fork_lock():
            line = _successors.get(lock_path)
            successor = line.first() if line is not None else None
            if successor is None:
                _successors.pop(lock_path, None)
                lock.release()
                return
        if _offer(lock, successor):
            stand_down(lock_path, successor)
            failures = 0
        else:
            sleep(doubled(RETRY_SECONDS, failures, RETRY_SECONDS_MAX))
            failures += 1


def _offer(lock: Lock, successor: Successor) -> bool:
    """Have it take over on a thread of its own kind; blocks until that has come to an end, good or bad."""
    offered = [lock]
    begun, ended = native_lock(), native_lock()
    begun.acquire()
    ended.acquire()
    done = False

    def run() -> None:
        nonlocal done
        try:
            taken = offered.pop()
        except IndexError:
            return  # too late: another process had its turn
        begun.release()
        try:
            done = successor.take_over(taken)
        finally:
            ended.release()

    successor.threads.start(run, name="geraft takeover")
    if not begun.acquire(True, BEGIN_SECONDS):
        try:
            offered.pop().release()
        except IndexError:
            pass  # it begins just now
        else:
            return False
    ended.acquire()
    return done


os.register_at_fork(after_in_child=_successors.clear)
atexit.register(_successors.clear)  # what ends takes nothing over
