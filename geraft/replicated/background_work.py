"""Keeps long or optional work, such as encoding a snapshot or hashing the state, from delaying writes. A background
thread pauses regularly to release the GIL."""

from __future__ import annotations

import time

STEP_SECONDS = 0.001
PAUSE_SECONDS = 0.0001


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
