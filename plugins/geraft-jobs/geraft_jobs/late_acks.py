"""Delays the acknowledgement of a task with acks_late until its background writes are stored.

The task may run in a process of the pool, while the worker's main process acknowledges it. The two processes
communicate through a temporary file, the marker. It exists only while such writes are unfinished. It holds the id of
the writing process, or is empty if a write failed.

If the file can't be written, the task is requeued. A killed worker leaves the file behind.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from math import inf
from pathlib import Path
from tempfile import gettempdir
from time import monotonic, sleep

from geraft_jobs.background import Background

PROPERTY = "geraft_marker"
"""Key of the message property that holds the name of the task's marker file. The file name is random, so other users
can't guess it."""
LOOK_SECONDS = 0.05
END_SECONDS = 10.0
"""How long a closing channel waits for unfinished writes."""

try:
    _DIRECTORY = Path(gettempdir())
except FileNotFoundError:  # no directory is writable, so Marker.add fails
    _DIRECTORY = Path("/tmp")


def _path_of(name: str) -> Path:
    return _DIRECTORY / f"geraft-writes-{sha256(name.encode()).hexdigest()}"


def remove_marker(name: str) -> None:
    with suppress(OSError):
        _path_of(name).unlink()


class Marker:
    """Counts the unfinished writes of one run of a task, and shows them to other processes through a marker file.
    Thread-safe.

    name: the name of the marker file; None if no other process needs the file.
    """

    def __init__(self, name: str | None) -> None:
        self._name = name
        self._lock = threading.Lock()
        self._has_failed = False
        self.count = 0

    def add(self) -> None:
        """Count one more unfinished write. Raises OSError if the file can't be written."""
        with self._lock:
            if self._name is not None and not self.count and not self._has_failed:
                with _path_of(self._name).open("x") as file:
                    file.write(str(os.getpid()))
            self.count += 1

    def finish(self, *, has_failed: bool) -> None:
        with self._lock:
            self.count -= 1
            self._has_failed |= has_failed
            if self._name is not None and has_failed:
                with suppress(OSError):  # the message has been returned
                    os.truncate(_path_of(self._name), 0)
            elif self._name is not None and not self.count and not self._has_failed:
                remove_marker(self._name)


of_event_loop = Marker(None)
"""Counter of the unfinished writes that the worker's event loop makes itself. An example is storing the failure of a
task that was killed at its time limit."""


def _are_stored(name: str) -> bool | None:
    """Return True if the writes of the task are stored, False if one was lost, and None while they are unfinished."""
    path = _path_of(name)
    try:
        pid = path.read_text()
    except OSError:
        return None if of_event_loop.count or os.path.exists(path) else True
    try:
        os.kill(int(pid), 0)
    except ValueError, OSError:
        return not path.exists()  # the process may have finished the writes just before its end
    return None


class LateAcks:
    """Holds back the acknowledgements of a channel until the writes of their tasks have ended. A thread polls the
    tasks' marker files."""

    def __init__(self) -> None:
        self._waiting: dict[str, Callable[[bool], None]] = {}
        self._lock = threading.RLock()
        self._looking = Background("late acknowledgements")

    def add(self, name: str, settle: Callable[[bool], None]) -> None:
        """Call settle(are_stored) once the task's background writes have ended, or immediately if it has none.

        name: the name of the task's marker file.
        """
        if _are_stored(name):
            settle(True)
        else:
            self._waiting[name] = settle
            if len(self._looking) < 2:  # the call in progress may be about to end
                self._looking.add(self._look_until_done)

    def close(self) -> None:
        """Wait up to END_SECONDS for unfinished writes, and acknowledge or requeue each message whose writes end in
        that time.

        The caller returns the remaining messages to their queues.
        """
        self._look_until_done(monotonic() + END_SECONDS)
        with self._lock:
            self._waiting.clear()

    def _look_until_done(self, deadline: float = inf) -> None:
        while self._waiting and monotonic() < deadline:
            self._look()
            sleep(LOOK_SECONDS)

    def _look(self) -> None:
        with self._lock:
            for name in list(self._waiting):
                if (are_stored := _are_stored(name)) is not None:
                    remove_marker(name)
                    self._waiting.pop(name)(are_stored)
