"""Takeover of a node by another process when its owner ends or is killed.

The owner of a directory holds a file lock on its store, which the system releases when the process ends. In every
attached process one native thread per store waits for that lock, without polling. The process that gets the lock starts
the node, unless it releases the lock for a more suitable process (candidates.py).
"""

from __future__ import annotations

import os
from enum import Enum, auto
from functools import partial
from typing import Protocol
from weakref import ref

from geraft.client.retry import exponential_pause
from geraft.common.logs import Logger
from geraft.common.time_limits import time_limits
from geraft.storage.store_lock import FileLock, wait_for_lock
from geraft.threads.backends import ThreadBackend
from geraft.threads.native import fork_lock, native_lock, start_native_thread
from geraft.threads.process_exit import ExitStep, exit_steps
from geraft.threads.waiters import sleep

log = Logger(__name__)

RETRY_SECONDS = 0.1
RETRY_SECONDS_MAX = 30.0
"""Longest pause after a failed start of the node. The pause doubles after each failure."""
DEFER_PAUSE_SECONDS = 0.05
"""Pause after releasing the store's lock, so that a more suitable process can acquire it."""


class OfferResult(Enum):
    """Result of offering the store's lock to a Successor, an object that can start the node. Unless the result is
    DONE, the successor gets another offer later."""

    DONE = auto()
    FAILED = auto()
    DEFERRED = auto()
    SPAWNED = auto()
    """A new process has the lock, and runs the node."""


class Successor(Protocol):
    """An object that can start the node of a store. threads: the backend on which the node is started."""

    threads: ThreadBackend

    def take_over(self, lock: FileLock) -> OfferResult:
        """Start the node with this lock, or release the lock."""


class _TakeoverQueue:
    """The objects in this process that wait to take over the node of one store, in the order in which they were
    added.

    The first one is referenced strongly, so that a process takes over even if it keeps no reference to the opened node.
    The others are referenced weakly, so that unused nodes are garbage-collected. That matters in a notebook, which
    opens the same directory at each run of a cell.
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
        """Remove the successor. No error if it is not in the queue."""
        if self._first is successor:
            self._first = None
        self._others = [other for other in self._others if other() is not successor]
        self.first()


_successors: dict[str, _TakeoverQueue] = {}
"""The queue of waiting successors for each lock file, by path. While a queue exists, one thread waits for its lock."""


def wait_to_take_over(lock_path: str, successor: Successor) -> None:
    """Add a successor, which takes the node over when this process gets the lock. Does not block."""
    with fork_lock():
        begins = lock_path not in _successors
        _successors.setdefault(lock_path, _TakeoverQueue()).add(successor)
    if begins:
        start_native_thread(partial(_wait, lock_path), name="geraft takeover")


def cancel_takeover(lock_path: str, successor: Successor) -> None:
    """Remove a successor from the queue for this lock file.

    The thread that waits for the lock keeps waiting. If the queue is empty when the thread gets the lock, it releases
    the lock.
    """
    with fork_lock():
        if lock_path in _successors:
            _successors[lock_path].remove(successor)


def _wait(lock_path: str) -> None:
    failures = 0
    while True:
        try:
            lock = wait_for_lock(lock_path)
        except OSError as error:
            log.warning("this process can't take over the node, as locking %s failed: %s", lock_path, error)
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
        outcome = _offer(lock, successor)
        if outcome is OfferResult.DONE:
            cancel_takeover(lock_path, successor)
            failures = 0
        elif outcome is OfferResult.SPAWNED:
            failures = 0
        elif outcome is OfferResult.DEFERRED:
            with fork_lock():  # the fitter one may be the next in this process
                if line is not None and line.first() is successor:
                    line.remove(successor)
                    line.add(successor)
            sleep(DEFER_PAUSE_SECONDS)
        else:
            sleep(exponential_pause(RETRY_SECONDS, failures, RETRY_SECONDS_MAX))
            failures += 1


def _offer(lock: FileLock, successor: Successor) -> OfferResult:
    """Call take_over on a thread of the successor's backend, and return its result. Blocks until the call has ended."""
    offered = [lock]
    begun, ended = native_lock(), native_lock()
    begun.acquire()
    ended.acquire()
    outcome = OfferResult.FAILED

    def run() -> None:
        nonlocal outcome
        try:
            taken = offered.pop()
        except IndexError:
            return  # too late: the lock was given up
        begun.release()
        try:
            outcome = successor.take_over(taken)
        finally:
            ended.release()

    successor.threads.start(run, name="geraft takeover")
    if not begun.acquire(True, time_limits.local_takeover_seconds):
        try:
            offered.pop().release()
        except IndexError:
            pass  # the thread is starting at this moment
        else:
            return OfferResult.FAILED
    ended.acquire()
    return outcome


os.register_at_fork(after_in_child=_successors.clear)
exit_steps[ExitStep.CANCEL_TAKEOVERS] = _successors.clear
