"""Keeps long or optional work, such as encoding a snapshot or hashing the state, from delaying writes. A background
thread pauses regularly to release the GIL, and work on the applier's thread gets a time budget."""

from __future__ import annotations

import time

STEP_SECONDS = 0.001
PAUSE_SECONDS = 0.0001
SAVED_SECONDS_MAX = 0.01
"""Maximum time that a TimeBudget saves up while it is not used."""


class BackgroundWork:
    """Makes a background thread pause every STEP_SECONDS, so that the threads that serve writes can run.

    Without pauses, a computing thread keeps the GIL for 5 ms each time that another thread wants it. These delays add
    up, because each write passes through several threads. A pause releases the GIL at once.
    """

    def __init__(self) -> None:
        self._pause_at = time.perf_counter() + STEP_SECONDS

    def pause_if_due(self) -> None:
        """Pause if STEP_SECONDS have passed since the last pause. Call it between two small steps, while holding no
        lock."""
        if time.perf_counter() >= self._pause_at:
            time.sleep(PAUSE_SECONDS)  # in a process patched by gevent, other greenlets run
            self._pause_at = time.perf_counter() + STEP_SECONDS


class TimeBudget:
    """Limits optional work to a share of the time. A `with` block charges the CPU time that it takes."""

    def __init__(self, share: float) -> None:
        self._share = share
        self._left_seconds = SAVED_SECONDS_MAX
        self._updated_at = time.perf_counter()
        self._began_at = 0.0

    def grant(self, seconds: float) -> None:
        self._left_seconds += seconds

    def has_time(self) -> bool:
        now = time.perf_counter()
        if self._left_seconds < SAVED_SECONDS_MAX:
            self._left_seconds = min(self._left_seconds + (now - self._updated_at) * self._share, SAVED_SECONDS_MAX)
        self._updated_at = now
        return self._left_seconds > 0

    def __enter__(self) -> None:
        self._began_at = time.thread_time()

    def __exit__(self, *error: object) -> None:
        self._left_seconds -= time.thread_time() - self._began_at
