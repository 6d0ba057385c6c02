"""Checkpoints: moves the WAL of a page store into its file, without a long pause of the applier.

An open reader blocks checkpoints, so a snapshot or a long query leaves a large backlog in the WAL. SQLite's automatic
checkpoint would copy the whole backlog during the next commit.

SQLite before 3.51.3 can lose pages if a write resets the WAL while another connection begins a checkpoint. A write
resets the WAL only if the WAL has been copied completely. To avoid this race, a checkpoint begins only after a write,
and only one checkpoint runs at a time.
"""

from __future__ import annotations

from contextlib import closing, suppress

from geraft.errors import GeraftError
from geraft.pages.file import StoreFile
from geraft.threads.native import native_lock, start_native_thread

INTERVAL_ROWS = 1000
"""Number of changed rows between two checkpoint attempts. Each changed row adds about one page to the WAL."""
BACKLOG_ROWS_MAX = 4 * INTERVAL_ROWS
"""Largest WAL backlog, in changed rows, that the applier checkpoints in its own thread.

A larger backlog is copied in the background. The applier then copies the remainder itself, because the WAL can be reset
only after a complete checkpoint.
"""
END_SECONDS = 60.0


class Checkpoints:
    """Schedules the checkpoints of one page store. Only the applier's thread may use it."""

    def __init__(self) -> None:
        self._tried_at = self._copied = 0
        """Two values of the writing connection's counter of changed rows: its value at the last checkpoint attempt,
        and the value up to which the changes were copied to the file."""
        self._in_background = native_lock()

    def after_write(self, writer: StoreFile) -> None:
        """Begin a checkpoint on the writing connection, if one is due. A failure is ignored, because the WAL keeps
        the pages."""
        changed = writer.connection.total_changes
        if changed < self._tried_at + INTERVAL_ROWS or self._in_background.locked():
            return
        self._tried_at = changed
        if changed - self._copied <= BACKLOG_ROWS_MAX:
            with suppress(GeraftError):
                self._copy(writer, changed)
            return
        self._in_background.acquire()
        try:
            start_native_thread(lambda: self._copy_in_background(writer.path, changed), name="geraft checkpoint")
        except GeraftError:
            self._in_background.release()

    def wait_until_ended(self) -> None:
        """Block the thread until no checkpoint runs, so that the next writer of the file may begin its own."""
        if self._in_background.acquire(True, END_SECONDS):
            self._in_background.release()

    def _copy_in_background(self, path: str, changed: int) -> None:
        try:
            with suppress(GeraftError), closing(StoreFile(path, is_writable=True)) as file:
                self._copy(file, changed)
        finally:
            self._in_background.release()

    def _copy(self, file: StoreFile, changed: int) -> None:
        is_busy, frames, copied = file.call(lambda: file.connection.execute("PRAGMA wal_checkpoint").fetchall()[0])
        if not is_busy:
            self._copied = changed - (frames - copied)
