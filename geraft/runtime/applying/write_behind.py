"""WriteBehind: decides when an app with databases makes the writes to its files that it has postponed."""

from __future__ import annotations

from collections.abc import Callable

from geraft.replicated.app_extras import AppExtras
from geraft.runtime.applying.pauses import Stopped
from geraft.runtime.applying.retries import Retrier

UNWRITTEN_ITEMS_MAX = 8
"""Number of work items after which the app makes its postponed writes, although further items wait."""


class WriteBehind:
    """Lets the app write several entries to its files at once. Use it only on the applier's thread.

    extras: the app's extras. For an app without databases, this class does nothing.
    is_idle: a function that returns whether the applier's queue is empty.
    wake: a function that adds an empty item to that queue, after which `write_if_due` is called again.
    """

    def __init__(
        self, extras: AppExtras, retrier: Retrier, is_idle: Callable[[], bool], wake: Callable[[], None]
    ) -> None:
        self._databases = extras.databases
        self._retrier = retrier
        self._is_idle = is_idle
        self._wake = wake
        self._write: Callable[[], bool] | None = None
        self._unwritten_count = 0

    def allow(self, has_peers: Callable[[], bool]) -> None:
        """Let the app postpone its writes while the cluster has other members."""
        if self._databases is not None:
            self._write = self._databases._geraft_write_behind(has_peers)

    def count_item(self) -> None:
        """Note that the applier has processed a work item."""
        self._unwritten_count += 1

    def write_if_due(self, applied_index: int) -> None:
        """Let the app make its postponed writes, unless further entries may soon be written together with them.

        Raises NeedsRepair, and Stopped, after which no write is attempted again.
        """
        if self._write is None:
            return
        is_due = self._is_idle() or self._unwritten_count >= UNWRITTEN_ITEMS_MAX
        if not is_due:
            return
        self._unwritten_count = 0
        try:
            self._retrier.call("writing the files", self._write_and_go_on, applied_index)
        except Stopped:
            self._write = None
            raise

    def _write_and_go_on(self) -> None:
        has_more_work = self._write is not None and self._write()
        if has_more_work and self._is_idle():
            self._wake()

    def abandon(self) -> None:
        """Prevent the deletion of files from now on. Any thread."""
        if self._databases is not None:
            self._databases._geraft_abandon_files()

    def close(self) -> None:
        if self._databases is not None:
            self._databases._geraft_close_files()
