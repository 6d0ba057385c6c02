"""The input queue of an event loop that runs in a hub."""

from __future__ import annotations

from collections import deque
from typing import Any

import gevent

from geraft.threads.native import native_ident


class Inbox:
    """The input queue of an event loop in a hub. Any thread may add items; the loop is woken once per batch.

    Only the hub's thread may create the inbox, wait for it and close it.
    """

    def __init__(self, hub: Any) -> None:
        self.items: deque[Any] = deque()
        self._hub = hub
        self._ident = native_ident()
        self._awake = False
        self.closed = False
        self._greenlet: Any = None
        self._watcher = hub.loop.async_()
        self._watcher.start(self._wake)

    def put(self, *items: Any) -> None:
        """Add items and wake the loop. Safe in any thread; never blocks."""
        self.items.extend(items)
        if not self._awake:
            inside = native_ident() == self._ident
            # Set last: a signal handler may raise after any call, and the loop would then never be woken.
            self._awake = True
            try:
                if inside:
                    self._hub.loop.run_callback(self._wake)  # saves a system call
                else:
                    self._watcher.send()
            except ValueError:
                pass  # the hub has ended

    def wake(self) -> None:
        """Wake the loop, so that it processes the items added by put_without_waking. Safe in any thread."""
        if not self._awake:
            self._awake = True
            self._watcher.send()

    def put_without_waking(self, item: Any) -> None:
        """Add an item without waking the loop. It is processed with the next item, or at the next tick at the latest.
        Safe in any thread."""
        self.items.append(item)

    def wait(self) -> None:
        """Block the calling greenlet, which is the loop, until there are items."""
        self._awake = False  # before the check: a put after this line wakes the loop again
        while not self.items:
            self._greenlet = gevent.getcurrent()
            try:
                self._hub.switch()
            finally:
                self._greenlet = None
            self._awake = False

    def _wake(self) -> None:
        if self._greenlet is not None:
            self._greenlet.switch()

    def close(self) -> list[Any]:
        """Close the inbox. The first call returns the items that the loop has not taken.

        A thread that puts an item later finds the inbox closed, and must remove its item with take_back. So each item
        is handled exactly once: by the loop, by the caller of close, or by the thread that put it.
        """
        left: list[Any] = []
        if not self.closed:
            self.closed = True
            self._awake = True
            self._watcher.stop()
            self._watcher.close()
            while self.items:
                left.append(self.items.popleft())
        return left

    def take_back(self, item: Any) -> bool:
        """Remove an item that was put into a closed inbox, and return whether it was still there. Safe in any
        thread."""
        while True:
            try:
                self.items.remove(item)
            except ValueError:
                return False
            except IndexError:
                continue  # another thread changed the queue meanwhile
            return True
