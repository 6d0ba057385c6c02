"""Checks the roots that an earlier process has written, before a node builds on them."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping

from geraft.errors import StorageCorrupt
from geraft.files import wait_for_disk
from geraft.pages.files.names import MARKER_SUFFIX, data_path
from geraft.pages.files.open_files import ENTRY, OpenFiles, damage_error, opening_errors, storage_errors
from geraft.pages.files.page_map import MapReader, pages_of
from geraft.pages.files.roots import Root
from geraft.pages.files.version import Version


def open_if_whole(prefix: str, root: Root, synced: Mapping[int, int]) -> Version | None:
    """Return the result of open_verified(), and remove the markers of its files; None if the root is damaged.

    Raises StorageFailed.
    """
    markers = _find_markers(prefix, root)
    try:
        version = open_verified(prefix, root, synced)
    except StorageCorrupt:
        return None
    for marker in markers.values():
        with storage_errors(prefix), contextlib.suppress(FileNotFoundError):
            os.unlink(marker)
    return version


def open_verified(prefix: str, root: Root, synced: Mapping[int, int], *, reads_all: bool = False) -> Version:
    """Return the version of a root if its map and all its unsynced pages are right. Changes no file.

    A power failure may have lost any block that was not synced, and so may a sync that has failed and marked its file.
    If only synced files are marked, all pages are read. Raises PagesDamaged and StorageFailed.

    synced: the number of blocks that a snapshot has synced, by the id of the file.
    reads_all: whether to read the synced pages although no file is marked.
    """
    markers = _find_markers(prefix, root)
    with storage_errors(prefix):
        try:
            files = OpenFiles(prefix, root.sizes, marks_damage=False)
        except FileNotFoundError as error:
            raise damage_error(error.filename, "the file is missing") from error
        for file, size in root.sizes.items():
            if file in markers and size > synced.get(file, 0):
                raise files.damaged(file, "a process has marked it")
            if files.size_of(file) < size:
                raise files.damaged(file, "the file is truncated")
        version = Version(files, root, {})
        for reader in (version.pages, version.staged):
            wait_for_disk(_verify, reader, root.sizes, {} if markers or reads_all else synced)
    return version


def _find_markers(prefix: str, root: Root) -> dict[int, str]:
    return {file: path for file in root.sizes if os.path.exists(path := data_path(prefix, file) + MARKER_SUFFIX)}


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
