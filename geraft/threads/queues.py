"""A queue and a lock for native threads and greenlets of any hub. A waiting greenlet does not block the other
greenlets of its thread."""

from __future__ import annotations

import contextlib
from _queue import Empty
from collections import deque
from typing import Any

from geraft.threads.waiters import Waiter, finish


class CooperativeQueue:
    """A queue from which native threads and greenlets of any hub may take items. A waiting greenlet does not block
    its thread.

    It has the methods of SimpleQueue that geraft uses. SimpleQueue is faster if all consumers are native threads.
    """

    def __init__(self) -> None:
        self._items: deque[Any] = deque()
        self._takers: deque[Waiter] = deque()

    def put(self, item: Any) -> None:
        """Add an item. Safe in any thread; never blocks."""
        self._items.append(item)
        self._wake_one()

    def _wake_one(self) -> None:
        try:
            taker = self._takers[0]
        except IndexError:
            return  # a later taker checks for items before it waits
        # Woken before it is removed: if a signal handler raises between the two, the next item wakes it again.
        with contextlib.suppress(RuntimeError):  # another thread has woken it
            finish([taker], [None])
        self._forget(taker)

    def get(self, timeout: float | None = None) -> Any:
        """Return the next item; block until there is one. Raises Empty after `timeout` seconds."""
        while True:
            try:
                item = self._items.popleft()
            except IndexError:
                taker = Waiter()
            else:
                if self._items and self._takers:  # two concurrent puts may have woken the same taker
                    self._wake_one()
                return item
            self._takers.append(taker)
            if self._items:  # put before the taker was registered
                self._leave(taker)
                continue
            woken = False
            try:
                woken = taker.wait(timeout)
            finally:
                if woken:
                    self._forget(taker)
                else:
                    self._leave(taker)
            if not woken and not self._items:
                raise Empty

    def _leave(self, taker: Waiter) -> None:
        """Remove a consumer that stops waiting without taking an item. If it was already woken for an item, wake
        another consumer instead."""
        self._forget(taker)
        if self._items:
            self._wake_one()

    def _forget(self, taker: Waiter) -> None:
        while True:
            try:
                self._takers.remove(taker)
            except IndexError:
                continue  # another thread changed the queue meanwhile
            except ValueError:
                pass  # removed already
            return

    def get_nowait(self) -> Any:
        """Return the next item or raise Empty."""
        try:
            return self._items.popleft()
        except IndexError:
            raise Empty from None

    def qsize(self) -> int:
        return len(self._items)

    def empty(self) -> bool:
        return not self._items


class CooperativeLock:
    """A lock that may be held across a wait. A waiting greenlet does not block its thread."""

    def __init__(self) -> None:
        self._free = CooperativeQueue()
        self._free.put(None)

    def __enter__(self) -> None:
        self._free.get()

    def __exit__(self, *_: object) -> None:
        self._free.put(None)
