"""Checkpoints: moves the WAL of a page store into its file, without a long pause of the applier.

An open reader blocks checkpoints, so a snapshot or a long query leaves a large backlog in the WAL. SQLite's automatic
checkpoint would copy the whole backlog during the next commit.

SQLite resets the WAL only at a moment when no reader uses it. Under overlapping reads there is no such moment, unless
the writes pause: new readers then read the file alone, as soon as the WAL is copied. So the page store postpones its
writes when the WAL has grown too long. The applier goes on meanwhile, because an open reader may be waiting for it.

SQLite before 3.51.3 can lose pages if a write resets the WAL while another connection begins a checkpoint. A write
resets the WAL only if the WAL has been copied completely. To avoid this race, a checkpoint begins only after a write,
and only one checkpoint runs at a time.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing, suppress

from geraft.common.logs import Logger
from geraft.errors import GeraftError, StorageFailed
from geraft.files import disk_space, wait_for_disk
from geraft.pages.deltas import PAGE_BYTES
from geraft.pages.file import BUSY_SECONDS, StoreFile
from geraft.threads.native import monotonic, native_lock, start_native_thread
from geraft.threads.waiters import Waiter

log = Logger(__name__)

INTERVAL_ROWS = 1000
"""Number of changed rows between two checkpoint attempts. Each changed row adds about one page to the WAL."""
BACKLOG_ROWS_MAX = 4 * INTERVAL_ROWS
"""Largest WAL backlog, in changed rows, that the applier checkpoints in its own thread.

A larger backlog is copied in the background. The applier then copies the remainder itself, because the WAL can be reset
only after a complete checkpoint.
"""
WAL_FRAMES_MAX = 4096
"""Length of the WAL, in pages of 4 KiB, from which writes are postponed until the WAL can be reset."""
PAUSE_SECONDS = 1.0
"""Time limit of that pause. It must outlast up to three reads in a row, as readers share SQLite's four read marks."""
POLL_SECONDS = 0.003
RETRY_SECONDS = 1.0
END_SECONDS = 60.0


class Checkpoints:
    """Schedules the checkpoints of one page store. Only the applier's thread may use it."""

    def __init__(self) -> None:
        self._tried_at = self._copied = 0
        """Two values of the writing connection's counter of changed rows: its value at the last checkpoint attempt,
        and the value up to which the changes were copied to the file."""
        self._frames = self._copied_frames = 0
        """The length of the WAL and of its copied part, after the last checkpoint attempt."""
        self._has_advanced = False
        """Whether that attempt copied anything. If not, a long reader may be open, and a pause would be in vain."""
        self._frames_at_timeout = 0
        """The length of the present WAL when a pause last timed out. The next pause is due at twice that length."""
        self._in_background = native_lock()
        self.is_paused = False
        """Whether the page store should postpone its writes. The store resets this to end the pause early."""
        self.wants_empty_wal = False
        """Whether the file gets smaller once the whole WAL is copied."""

    @property
    def is_idle(self) -> bool:
        return not self._in_background.locked()

    def empty_if_wanted(self, writer: StoreFile) -> None:
        """Make one attempt to copy the WAL and to empty it, without waiting for readers."""
        if self.wants_empty_wal and self.is_idle:
            with suppress(GeraftError):
                self.wants_empty_wal = not wait_for_disk(self._empty, writer, writer.connection.total_changes)

    def after_write(self, writer: StoreFile, resume: Callable[[], None]) -> None:
        """Begin a checkpoint on the writing connection, if one is due. A failure is ignored, because the WAL keeps
        the pages.

        resume: a function that resets is_paused and makes the postponed writes. Another thread calls it after a pause.
        """
        changed = writer.connection.total_changes
        if changed < self._tried_at + INTERVAL_ROWS or self._in_background.locked():
            return
        self._tried_at = changed
        if self._has_advanced and self._frames >= max(WAL_FRAMES_MAX, 2 * self._frames_at_timeout):
            self.is_paused = True
            self._start(lambda: self._pause(writer, changed, resume))
        elif changed - self._copied > BACKLOG_ROWS_MAX:
            self._start(lambda: self._copy_backlog(writer.path, changed))
        else:
            with suppress(GeraftError):
                self._copy(writer, changed)

    def _start(self, work: Callable[[], None]) -> None:
        def run() -> None:
            try:
                work()
            finally:
                self._in_background.release()

        self._in_background.acquire()
        try:
            start_native_thread(run, name="geraft checkpoint")
        except GeraftError:
            self.is_paused = False
            self._in_background.release()

    def wait_until_ended(self) -> None:
        """Block the thread until no checkpoint runs, so that the next writer of the file may begin its own."""
        if self._in_background.acquire(True, END_SECONDS):
            self._in_background.release()

    def wait_out_pause(self) -> None:
        """Block the thread until the pause has ended, before a write that can't be postponed."""
        if self._in_background.acquire(True, PAUSE_SECONDS):
            self._in_background.release()

    def _pause(self, writer: StoreFile, changed: int, resume: Callable[[], None]) -> None:
        """Empty the WAL as soon as no reader uses it, or give up after PAUSE_SECONDS. Then resume the writes.

        This polls, because SQLite's own wait may go on waiting for a read mark that newer readers have taken over.
        """
        deadline = monotonic() + PAUSE_SECONDS
        with suppress(GeraftError):
            while self.is_paused and not self._empty(writer, changed) and monotonic() < deadline:
                Waiter().wait(POLL_SECONDS)
        self._frames_at_timeout = self._frames
        while writer.is_open:
            try:
                return resume()
            except GeraftError as error:  # no later commit may come to repeat the writes, as writers need their pages
                log.warning("commits of a database can't be written, and are tried again: %s", error)
                Waiter().wait(RETRY_SECONDS)

    def _empty(self, writer: StoreFile, changed: int) -> bool:
        with writer.lock:
            try:
                writer.query("PRAGMA busy_timeout = 0")
                return self._copy(writer, changed, "TRUNCATE")
            finally:
                writer.query(f"PRAGMA busy_timeout = {BUSY_SECONDS * 1000:.0f}")

    def _copy_backlog(self, path: str, changed: int) -> None:
        with suppress(GeraftError), closing(StoreFile(path, is_writable=True)) as file:
            self._copy(file, changed)

    def _copy(self, file: StoreFile, changed: int, mode: str = "PASSIVE") -> bool:
        """Attempt a checkpoint; return False if it found a lock that its mode needs in use. Raises
        StorageFailed if the file would fill the disk, which the log needs."""
        with suppress(OSError):
            growth_bytes = file.query("PRAGMA page_count")[0][0] * PAGE_BYTES - os.path.getsize(file.path)
            if growth_bytes > 0 and not disk_space(file.path).has_room(growth_bytes, frees_more=True):
                raise StorageFailed(f"the disk has no room for a checkpoint of {file.path}")
        ((is_busy, frames, copied),) = file.call(file.query, f"PRAGMA wal_checkpoint({mode})")
        if frames >= 0:
            if frames < self._frames:  # the WAL was reset
                self._frames_at_timeout = 0
            self._has_advanced = copied != self._copied_frames
            self._frames, self._copied_frames, self._copied = frames, copied, changed - (frames - copied)
        return not is_busy
