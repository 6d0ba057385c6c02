"""The temporary directory of a rehearsal. It holds decrypted data, and may share its disk with a running node."""

from __future__ import annotations

import _thread
import os
import shutil
import signal
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from geraft.admin.command import Failed, current_site
from geraft.errors import StorageError
from geraft.files import DiskSpace, disk_space
from geraft.storage.store_lock import lock_directory
from geraft.threads.native import native_lock, on_main_thread, start_native_thread

PREFIX = "geraft-verify-"
POLL_SECONDS = 0.01
REPEAT_SECONDS = 0.1
"""Interval at which an interruption is repeated until the block ends, because the app's code may catch it."""
MARGIN_BYTES = 32 * 2**20
"""The rehearsal stops this far above the reserve, because it continues to write until the next measurement."""
ENDING_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Scratch(NamedTuple):
    """The temporary directory of a trial restore.

    check: a function that repeats an interruption at once, so that one which the app has caught causes no fault.
    """

    path: Path
    check: Callable[[], None]


@contextmanager
def scratch_directory() -> Iterator[Scratch]:
    """Yield a private directory that receives all temporary files of the block, and delete it afterwards.

    On the main thread, SIGTERM and SIGHUP interrupt the block as Ctrl-C does, and so does a disk that nears its
    reserve. The latter raises Failed.
    """
    parent = tempfile.gettempdir()
    _delete_abandoned(parent)
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix=PREFIX))
        stack.callback(lock_directory(directory).release)
        stack.callback(setattr, tempfile, "tempdir", tempfile.tempdir)
        tempfile.tempdir = directory
        watch = _DiskWatch(parent)
        try:
            if watch.has_room():
                with watch.interrupting():
                    yield Scratch(Path(directory), watch.repeat_interruption)
        except BaseException:
            if watch.shortage is None:
                raise
        if watch.shortage is not None:
            raise Failed(
                f"the backup was not verified, because {parent} has no room for the restore: {watch.shortage}. Set"
                " TMPDIR to a directory on another disk"
            )


def _delete_abandoned(parent: str) -> None:
    """Delete the directories of this user's killed rehearsals. An empty directory may not be locked yet."""
    for path in Path(parent).glob(f"{PREFIX}*"):
        with suppress(OSError, StorageError):
            if not path.is_symlink() and path.stat().st_uid == os.geteuid() and any(path.iterdir()):
                lock_directory(str(path)).release()
                shutil.rmtree(path)


class _DiskWatch:
    """Measures the disk of a directory. The size of a restored state is known only afterwards, so no estimate would do.

    shortage: the measurement that has shown too little space; None if there was none.
    """

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._reserve_bytes = _reserve_of_site(directory)
        self._may_interrupt = True
        self._is_interrupted = False
        self.shortage: DiskSpace | None = None

    def has_room(self) -> bool:
        space = disk_space(self._directory, self._reserve_bytes)
        if space.reserve_bytes and space.free_bytes < space.reserve_bytes + MARGIN_BYTES:
            self.shortage = space
        return self.shortage is None

    @contextmanager
    def interrupting(self) -> Iterator[None]:
        """Raise KeyboardInterrupt in the block at a shortage or an ending signal, until the block ends."""
        if not on_main_thread():  # Only the main thread can handle signals.
            yield
            return
        running, watching = native_lock(), native_lock()

        def watch() -> None:
            try:
                while not running.acquire(timeout=REPEAT_SECONDS if self._is_interrupted else POLL_SECONDS):
                    with suppress(OSError):
                        if self._is_interrupted or not self.has_room():
                            self._is_interrupted = True
                            _thread.interrupt_main(signal.SIGTERM)
            finally:
                watching.release()

        with ExitStack() as stack:
            for number in ENDING_SIGNALS:
                if number == signal.SIGTERM or signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
                    stack.callback(signal.signal, number, signal.signal(number, self._interrupt) or signal.SIG_DFL)
            running.acquire()
            watching.acquire()
            start_native_thread(watch, name="geraft disk watch")
            stack.callback(watching.acquire)
            stack.callback(running.release)
            try:
                yield
            finally:
                self._may_interrupt = False

    def repeat_interruption(self) -> None:
        if self._is_interrupted:
            raise KeyboardInterrupt

    def _interrupt(self, number: int, frame: object) -> None:
        if self._may_interrupt:
            self._is_interrupted = True
            raise KeyboardInterrupt


def _reserve_of_site(directory: str) -> int:
    """Return the reserve in the site's settings if the site's node uses the disk of the directory; else 0."""
    site = current_site()
    with suppress(OSError):
        if site is not None and site.config and os.stat(site.directory).st_dev == os.stat(directory).st_dev:
            return int(site.config.disk_reserve_bytes)
    return 0
