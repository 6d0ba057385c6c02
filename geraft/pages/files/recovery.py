"""Checks the roots that an earlier process has written, before a node builds on them."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping

from geraft.errors import StorageCorrupt
from geraft.files import wait_for_disk
from geraft.pages.files.names import MARKER_SUFFIX, data_path
from geraft.pages.files.open_files import ENTRY, OpenFiles, opening_errors, storage_errors
from geraft.pages.files.page_map import MapReader, pages_of
from geraft.pages.files.roots import Root
from geraft.pages.files.version import Version


def open_if_whole(prefix: str, root: Root, synced: Mapping[int, int]) -> Version | None:
    """Return the version of a root if its map and all its unsynced pages are right; otherwise None.

    A power failure may have lost any block that was not synced, and so may a sync that has failed and marked its file.
    If only synced files are marked, all pages are read, and the markers are removed if these are right. Raises
    StorageFailed.

    synced: the number of blocks that a snapshot has synced, by the id of the file.
    """
    markers = {file: path for file in root.sizes if os.path.exists(path := data_path(prefix, file) + MARKER_SUFFIX)}
    if any(root.sizes[file] > synced.get(file, 0) for file in markers):
        return None
    with storage_errors(prefix):
        try:
            version = Version(OpenFiles(prefix, root.sizes, marks_damage=False), root, {})
            if any(version.files.size_of(file) < size for file, size in root.sizes.items()):
                return None
            for reader in (version.pages, version.staged):
                wait_for_disk(_verify, reader, root.sizes, {} if markers else synced)
        except (FileNotFoundError, StorageCorrupt):
            return None
        for marker in markers.values():
            with contextlib.suppress(FileNotFoundError):
                os.unlink(marker)
    return version


def _verify(reader: MapReader, sizes: Mapping[int, int], synced: Mapping[int, int]) -> None:
    unsynced = [file.to_bytes(8, "little") for file, size in sizes.items() if size > synced.get(file, 0)]
    for _, index, _ in reader.leaves():
        leaf = reader.node(0, index)
        if any(file in leaf for file in unsynced):
            for number, entry in pages_of(leaf, index):
                file, slot, _ = ENTRY.unpack(entry)
                if slot >= synced.get(file, 0):
                    reader.files.read(entry, number)


def open_synced(prefix: str, root: Root) -> Version:
    """Return the version of a snapshot's root, without reading it. Raises StorageError, and marks a missing file."""
    with opening_errors(prefix):
        return Version(OpenFiles(prefix, root.sizes), root, {})
