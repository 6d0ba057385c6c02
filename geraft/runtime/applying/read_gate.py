"""ReadGate: keeps reads away from a state that a snapshot has replaced only in part (docs/internals/hazards.md, rule
45)."""

from __future__ import annotations

from collections.abc import Callable

from geraft.app import RaftApp
from geraft.common.app_base import is_included_app
from geraft.common.read_deadline import start_deadline
from geraft.common.time_limits import time_limits
from geraft.errors import ReadTimeout
from geraft.replicated.whole_commands import StateTorn
from geraft.threads.native import monotonic
from geraft.threads.signal_handlers import raise_interrupt
from geraft.threads.waiters import sleep

POLL_SECONDS = 0.005


class ReadGate:
    """Runs the app's process_read, and repeats a read that has overlapped an installation.

    The applier closes and opens the gate, and any thread reads through it. While the gate is closed, the node loop
    holds new reads back, so only the reads that were already under way wait here.

    applier_step: a function that identifies what the applier is doing, or returns None while it applies nothing. It is
    needed for the app of a user, whose reads may wait for a lock without a time limit.
    """

    def __init__(self, app: RaftApp, applier_step: Callable[[], object] | None = None) -> None:
        self._app = app
        self._applier_step = applier_step
        self._running: dict[object, object] = {}
        """For each running query, the applier's step at its start."""
        self._changes = 0  # odd while the gate is closed
        self.is_closed = False  # no property, as each read looks at it

    def before_installation(self) -> None:
        """Close the gate for the app of a user. The apps of geraft answer from their old state until they swap it."""
        if not is_included_app(self._app):
            self.close()

    def close(self) -> None:
        self._changes |= 1
        self.is_closed = True

    def open(self) -> None:
        self._changes += self._changes & 1
        self.is_closed = False

    def read(self, request: bytes) -> bytes:
        """Return the answer of process_read for a whole state. Raises ReadTimeout, and the errors of the app."""
        deadline = 0.0
        while True:
            changes = self._changes
            if changes & 1:
                self._wait_until_open()
                continue
            try:
                step = self._applier_step
                answer = self._app.process_read(request) if step is None else self._read_noted(request, step)
            except StateTorn:  # the applier is about to close the gate
                deadline = deadline or start_deadline.get() or monotonic() + time_limits.call_seconds
                if monotonic() > deadline:
                    raise
                sleep(POLL_SECONDS)
            except Exception as error:
                if self._changes == changes:
                    raise
                raise_interrupt(error)
            else:
                if self._changes == changes:
                    return answer

    def _read_noted(self, request: bytes, applier_step: Callable[[], object]) -> bytes:
        query = object()
        try:
            self._running[query] = applier_step()
            return self._app.process_read(request)
        finally:
            self._running.pop(query, None)

    def are_all_behind_applier(self) -> bool:
        """Return whether queries are running, and all began during the applier's present step. Any thread.

        A query that began earlier may hold the lock for which the applier waits.
        """
        step = self._applier_step and self._applier_step()
        return step is not None and set(self._running.copy().values()) == {step}

    def _wait_until_open(self) -> None:
        deadline = start_deadline.get() or monotonic() + time_limits.call_seconds
        while self.is_closed:
            if monotonic() > deadline:
                raise ReadTimeout("the node is replacing its state by a snapshot: ask another node")
            sleep(POLL_SECONDS)
