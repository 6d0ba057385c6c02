"""Background: makes calls to the cluster in a thread, for an event loop that must not wait for them."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable

from kombu.log import get_logger

from geraft.errors import GeraftError
from geraft.threads.forked_greenlets import daemon_thread

log = get_logger(__name__)

IDLE_SECONDS = 10.0
"""How long the thread waits for another call before it ends."""


class Background:
    """Runs calls one after the other in a thread, and logs their errors. The thread ends when it is idle. Safe in any
    thread.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._calls: deque[Callable[[], object]] = deque()
        """The pending calls. The first one is in progress."""
        self._changed = threading.Condition()
        self._runs = False

    def __len__(self) -> int:
        return len(self._calls)

    def add(self, call: Callable[[], object]) -> None:
        with self._changed:
            self._calls.append(call)
            self._changed.notify_all()
            if not self._runs:
                daemon_thread(self._run, name=f"geraft {self._name}").start()
                self._runs = True

    def wait_until_done(self, timeout_seconds: float) -> bool:
        """Block until all calls have ended, for at most timeout_seconds. Returns whether all have ended."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._calls, timeout_seconds)

    def _run(self) -> None:
        while True:
            with self._changed:
                if not self._changed.wait_for(lambda: self._calls, IDLE_SECONDS):
                    self._runs = False
                    return
            try:
                self._calls[0]()
            except Exception as error:
                log.warning("%s failed: %s", self._name, error, exc_info=not isinstance(error, GeraftError))
            with self._changed:
                self._calls.popleft()
                self._changed.notify_all()
