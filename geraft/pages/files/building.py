"""Writes the pages of a full snapshot to new data files."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable

from geraft.files import disk_space, wait_for_disk
from geraft.pages.deltas import PAGE_BYTES
from geraft.pages.files.appender import Appender
from geraft.pages.files.open_files import OpenFiles, storage_errors
from geraft.pages.files.page_map import EMPTY_MAP, FANOUT, CountedMap
from geraft.pages.files.version import PAGES_AT_ONCE, Pages, Version, in_batches
from geraft.pages.state import Head

UNSYNCED_WRITES_MAX = 4
"""Number of writes of 1 MiB after which the file is synced. One large sync later would delay the syncs of the log."""


def build_version(prefix: str, head: Head, batches: Iterable[tuple[bool, Pages]]) -> Version:
    """Return a version that no root file shows yet. Raises StorageError.

    batches: the pages in order, and for each batch whether its pages are staged.
    """
    appender = Appender(OpenFiles(prefix, ()), {})
    maps: dict[bool, CountedMap] = {False: EMPTY_MAP, True: EMPTY_MAP}

    def append(some: list[tuple[bool, Pages]], is_sync_due: bool) -> None:
        for kind in {is_staged for is_staged, pages in some if pages}:
            of_kind = [page for is_staged, pages in some if is_staged == kind for page in pages]
            maps[kind] = appender.append(maps[kind], pages=of_kind)
        if is_sync_due:
            appender.sync()
        appender.end_file_if_complete(max(head.page_count, sum(appender.sizes.values())))

    for count, some in enumerate(in_batches(batches, FANOUT // PAGES_AT_ONCE), 1):
        with storage_errors(prefix):
            size_bytes = sum(len(pages) for _, pages in some) * PAGE_BYTES
            if count > UNSYNCED_WRITES_MAX:
                _check_room(os.path.dirname(prefix), size_bytes)
            wait_for_disk(append, some, count % UNSYNCED_WRITES_MAX == 0)
    return Version(appender.files, appender.root(head, maps[False], maps[True]), {})


def _check_room(directory: str, size_bytes: int) -> None:
    if not wait_for_disk(disk_space, directory).has_room(size_bytes, frees_more=True):
        raise OSError(errno.ENOSPC, "the rest of the disk is kept for the log")
