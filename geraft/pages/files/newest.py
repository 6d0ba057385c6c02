"""Finds the newest version of a database in any process of the machine, without a lock.

The connections of a process share the open files and the cached parts of the page map (page_map.py). The process closes
the files a few seconds after its last statement, because an open file keeps its space after the node has deleted it.
"""

from __future__ import annotations

import contextlib
import os
from typing import NamedTuple

from geraft.errors import NodeStopped, StorageFailed
from geraft.pages.files.open_files import OpenFiles, mark_damaged
from geraft.pages.files.roots import EMPTY_ROOT, RootRecord, read_root_file
from geraft.pages.files.version import Version
from geraft.threads.native import native_lock, start_native_thread
from geraft.threads.signal_handlers import raise_interrupt
from geraft.threads.waiters import Waiter

IDLE_SECONDS = 2.0
"""A process keeps an unused version for at least this time, and for at most twice this time."""


class NewestVersion(NamedTuple):
    """A version that was read from the root file, which points to the newest version of a database (roots.py).

    stored: the bytes of that file.
    lineage: random bytes that change whenever a version does not follow from the previous one, as after a restore.
    """

    stored: bytes
    lineage: bytes
    version: Version


class _RecentVersions:
    """The version that was used last of each database, by prefix. Takes no lock that a signal handler could need."""

    def __init__(self) -> None:
        self._used: dict[str, NewestVersion] = {}
        self._used_before: dict[str, NewestVersion] = {}
        self._running = native_lock()
        self._is_started = False

    def get(self, prefix: str) -> NewestVersion | None:
        return self._used.get(prefix) or self._used_before.get(prefix)

    def put(self, prefix: str, newest: NewestVersion) -> None:
        self._used[prefix] = newest
        self._used_before.pop(prefix, None)
        if not self._is_started:  # set by the thread, so that an exception here does not prevent the next start
            with contextlib.suppress(NodeStopped):
                start_native_thread(self._drop_unused, name="geraft database files")

    def _drop_unused(self) -> None:
        while self._used and self._running.acquire(False):
            try:
                self._is_started = True
                while self._used or self._used_before:
                    Waiter().wait(IDLE_SECONDS)
                    self._used_before, self._used = self._used, {}
            finally:
                self._is_started = False
                self._running.release()


_recent = _RecentVersions()
os.register_at_fork(after_in_child=_recent.__init__)  # type: ignore[misc]  # the child has neither files nor thread


def newest_version(prefix: str) -> NewestVersion | None:
    """Return the newest version of a database, which is empty if the database has no root file.

    Return None if the node is just replacing the root, so that the caller has to try again. Raises StorageError.
    """
    try:
        stored = read_root_file(prefix)
        if stored is None:
            return NewestVersion(b"", b"", Version(OpenFiles(prefix, ()), EMPTY_ROOT, {}))
        newest = _recent.get(prefix)
        if newest is None or newest.stored != stored:
            newest = _open(prefix, stored, newest and newest.version)
    except OSError as error:
        raise_interrupt(error)
        raise StorageFailed(f"{prefix} can't be used: {error}", path=prefix) from error
    if newest is not None:
        _recent.put(prefix, newest)
    return newest


def _open(prefix: str, stored: bytes, earlier: Version | None) -> NewestVersion | None:
    record = RootRecord.decode(stored)
    if record is None:
        return None
    files = None if earlier is None else earlier.files
    if files is None or files.descriptors.keys() != record.root.sizes.keys():
        try:
            files = OpenFiles(prefix, record.root.sizes, files)
        except FileNotFoundError as error:
            if read_root_file(prefix) != stored:  # the node replaces the root before it deletes a file
                return None
            raise mark_damaged(error.filename, "the file is missing") from error
    return NewestVersion(stored, record.lineage, Version(files, record.root, {} if earlier is None else earlier.cache))
