"""KeptSnapshots: stores the snapshots of a node with databases, and tracks the data files that they need."""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain

from geraft.common.platform import sync_file
from geraft.files import sync, wait_for_disk
from geraft.pages.deltas import PAGE_BYTES
from geraft.pages.files.names import FoundFile, data_path
from geraft.pages.files.open_files import mark_damaged, opening_errors, storage_errors
from geraft.pages.files.version import Version
from geraft.pages.snapshots.checksums import Measure, PageMeasures
from geraft.pages.snapshots.references import Reference, sizes_by_path, split_reference

SaveChunks = Callable[[Iterable[bytes]], None]


class PendingReference:
    """The versions of a reference that is not stored yet, by name. Their files are kept while this object exists."""

    def __init__(self, versions: Mapping[str, Version]) -> None:
        self.versions = versions


class KeptSnapshots:
    """The snapshots in a repository. Any thread may use it, unless a method says otherwise. All methods raise
    StorageError.

    indexes, open, save: functions that work like the methods of that repository.
    directory: a function that returns the directory of the page stores.
    """

    def __init__(
        self,
        indexes: Callable[[], Sequence[int]],
        open: Callable[[int], Iterator[bytes]],
        save: Callable[[int, Iterable[bytes]], None],
        directory: Callable[[], str],
    ) -> None:
        self._indexes = indexes
        self._open = open
        self._save = save
        self._directory = directory
        self._is_loaded = False
        self._references: dict[int, Reference | None] = {}
        """The header of each stored snapshot, by index; None for a full snapshot."""
        self._synced: dict[int, dict[str, int]] = {}
        """The data files that each snapshot needs, with the number of their blocks that it has synced."""
        self._of_checkpoint: dict[str, int] = {}
        """The same for the checkpoint."""
        self._pending: list[weakref.ref[PendingReference]] = []
        self._measures = PageMeasures()
        self.own_bytes = 0
        """The size of the snapshot that was made, installed or measured last, without its pages."""

    def load(self, files: list[FoundFile]) -> None:
        """Read the headers of the stored snapshots, unless that was done. On the applier's thread.

        files: those of the page stores. A snapshot that can't be read keeps all of them, because the error may pass.
        """
        if self._is_loaded:
            return
        for index in self._indexes():
            try:
                self.note(index, split_reference(self._open(index))[0])
            except Exception:  # a user's repository may raise anything, and the node may not need this snapshot
                self._synced[index] = {found.path: 0 for found in files}
        self._is_loaded = True

    def note(self, index: int, reference: Reference | None) -> None:
        """Note the header of a stored snapshot."""
        self._synced[index] = {} if reference is None else sizes_by_path(self._directory(), reference.roots)
        self._references[index] = reference

    @property
    def has_reference(self) -> bool:
        return any(self._references.copy().values())

    def save_full(self, index: int, chunks: Iterable[bytes]) -> None:
        self._save(index, chunks)
        self.note(index, None)

    def count_own(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the chunks of a full snapshot up to its pages, and then note their size."""
        size_bytes = 0
        for chunk in chunks:
            size_bytes += len(chunk)
            yield chunk
        self.own_bytes = size_bytes

    def begin_reference(self, versions: Mapping[str, Version]) -> PendingReference:
        """Keep the files of the versions for `save_reference`. On the applier's thread."""
        pending = PendingReference(versions)
        self._pending = [*(one for one in self._pending if one() is not None), weakref.ref(pending)]
        return pending

    def measure_pages(self, pending: PendingReference) -> Measure:
        """Return the measure of the pages in the full format. One thread at a time."""
        return wait_for_disk(self._measures.measure, pending.versions)

    def save_reference(self, index: int, pending: PendingReference, pages: Measure, start: Iterable[bytes]) -> None:
        """Sync the data files, and then store the reference.

        pages: the result of measure_pages(). start: the full snapshot up to its pages.
        """
        reference = self._sync_all(pending, pages)
        self._save(index, chain([reference.encode()], start))
        self.note(index, reference)

    def save_checkpoint(self, save: SaveChunks, pending: PendingReference, start: Iterable[bytes]) -> None:
        """Like save_reference(), for a reference that this function stores outside the repository."""
        reference = self._sync_all(pending, Measure())
        save(chain([reference.encode()], self.count_own(start)))
        self.note_checkpoint(reference)

    def note_checkpoint(self, reference: Reference) -> None:
        self._of_checkpoint = sizes_by_path(self._directory(), reference.roots)

    def forget_checkpoint(self) -> None:
        self._of_checkpoint = {}

    def _sync_all(self, pending: PendingReference, pages: Measure) -> Reference:
        with opening_errors(self._directory()):
            for version in pending.versions.values():
                wait_for_disk(self._sync, version)
        with storage_errors(self._directory()):
            if os.path.isdir(self._directory()):
                sync(self._directory())
        return Reference(pages, {name: version.root for name, version in pending.versions.items()})

    def _sync(self, version: Version) -> None:
        earlier = [*self._synced.copy().values(), self._of_checkpoint]
        for file, size in version.root.sizes.items():
            path = data_path(version.files.prefix, file)
            if os.stat(path).st_size < size * PAGE_BYTES:
                raise mark_damaged(path, "the file is truncated")
            if all(synced.get(path, 0) < size for synced in earlier):
                try:
                    sync_file(version.files.descriptors[file])
                except OSError as error:  # the system may drop the blocks, and report success at the next attempt
                    raise mark_damaged(path, f"it could not be synced: {error}") from error

    def forget(self, index: int) -> None:
        """Note that the repository has deleted a snapshot."""
        self._references.pop(index, None)
        self._synced.pop(index, None)

    def measure(self, index: int) -> Measure | None:
        """Return the size and the CRC-32 that a reference has in the full format; None for a full snapshot."""
        if self._references.get(index) is None:
            return None
        reference, chunks = split_reference(self._open(index))
        if reference is None:
            return None
        start = Measure.of(chunks)
        self.own_bytes = start.size_bytes
        return start.join(reference.pages)

    def shared_bytes(self, index: int) -> int:
        """Return the part of a snapshot's size that it does not store itself."""
        reference = self._references.get(index)
        return 0 if reference is None else reference.pages.size_bytes

    def needed_paths(self) -> set[str]:
        """Return the data files that a stored or pending snapshot or checkpoint needs. On the applier's thread."""
        paths: set[str] = set()
        for pending in filter(None, [one() for one in self._pending]):  # first, as they become stored meanwhile
            paths.update(sizes_by_path(self._directory(), {name: one.root for name, one in pending.versions.items()}))
        return paths.union(*self._synced.copy().values(), self._of_checkpoint)

    def newest_two(self) -> list[Reference | None]:
        """Return the headers of the snapshots that the node keeps, the newest last. It keeps an older one only while
        it sends that one."""
        references = self._references.copy()
        return [references[index] for index in sorted(references)[-2:]]
