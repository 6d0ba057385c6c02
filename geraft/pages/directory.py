"""PageStores: the files of all databases of a node, at its start and when it installs a snapshot.

A restarted node restores the structures from a snapshot, and applies the later log entries again. It keeps the newest
root of a database if that root comes from the snapshot or from one of those entries, and if its blocks are whole. So a
page store may be ahead of the replicated state for a while. The node then skips the commits that the page store already
has.

A data file is deleted when neither a page store nor a snapshot needs it.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Mapping
from itertools import groupby

from geraft.common.logs import Logger
from geraft.common.scratch_directory import ScratchDirectory
from geraft.files import open_file, wait_for_disk
from geraft.pages.commands import COMMIT_HEAD, Kind, encode_request
from geraft.pages.files.building import build_version
from geraft.pages.files.names import MARKER_SUFFIX, FileKind, FoundFile, find_files, root_path, store_prefix
from geraft.pages.files.open_files import OpenFiles, PagesDamaged, damage_error, storage_errors
from geraft.pages.files.recovery import open_if_whole, open_synced
from geraft.pages.files.roots import EMPTY_ROOT, Root, RootFile, RootRecord, new_lineage, read_root_file
from geraft.pages.files.store import PageStore
from geraft.pages.files.version import Version
from geraft.pages.snapshots.stream import DecodedSnapshot
from geraft.pages.state import DatabaseState, Head
from geraft.threads.native import native_lock

log = Logger(__name__)

ReadEntry = Callable[[int], bytes]
"""A function that returns the command at a log index, including its session header; b"" if there is none."""


class PageStores:
    """The page stores of one node. Only the applier's thread may use it. All methods raise StorageError.

    path: the directory; "" for a temporary one.
    of_snapshots: a function that returns the data files that snapshots need.
    lost: the error of each database that has no page store, because the files of its snapshot are damaged.
    has_data_files: whether a store or a snapshot needed a file at the last deletion. Any thread may read it.
    may_delete: whether files may be deleted. Any thread may reset it.
    """

    def __init__(self, path: str, of_snapshots: Callable[[], set[str]]) -> None:
        self._path = path
        self._of_snapshots = of_snapshots
        self._temporary: ScratchDirectory | None = None
        self._making = native_lock()
        self.stores: dict[str, PageStore] = {}
        self.lost: dict[str, PagesDamaged] = {}
        self.has_data_files = False
        self.may_delete = True

    @property
    def path(self) -> str:
        """The directory of the page stores. It exists only from the first commit on. Safe in any thread."""
        with self._making:
            if not self._path:
                self._temporary = ScratchDirectory(prefix="geraft-db-")
                self._path = os.path.join(self._temporary.name, "databases")
        return self._path

    def find_files(self) -> list[FoundFile]:
        with storage_errors(self._path):
            return wait_for_disk(find_files, self._path) if self._path else []

    def get(self, name: str) -> PageStore:
        """Return the store of a database, and create an empty one if it has none."""
        if name in self.lost:
            raise self.lost[name].with_traceback(None)
        if name not in self.stores:
            empty = Version(OpenFiles(store_prefix(self.path, name), ()), EMPTY_ROOT, {})
            self.stores[name] = PageStore(empty, new_lineage())
        return self.stores[name]

    def write_postponed(self) -> None:
        """Write all postponed commits, so that each store has the version of the replicated state."""
        for store in self.stores.values():
            store.write_postponed()

    def write_behind(self) -> bool:
        """Write all postponed commits, or else go on with cleaning. Return whether cleaning has further steps."""
        for store in self.stores.values():
            if not store.write_postponed() and store.is_cleaning:
                store.clean()
        self.delete_if_unused()
        return any(store.is_cleaning for store in self.stores.values())

    def lose(self, name: str, reason: str) -> PagesDamaged:
        """Stop using a store whose root is wrong, also after a restart. Return the error to raise."""
        prefix = store_prefix(self.path, name)
        _publish_empty_root(prefix)
        del self.stores[name]
        self.lost[name] = damage_error(root_path(prefix), reason)
        return self.lost[name]

    def remove(self, name: str) -> None:
        """Delete the store of a database whose first transaction did not commit."""
        self.lost.pop(name, None)
        if self.stores.pop(name, None) is not None:
            self.delete_unused()

    def delete_if_unused(self) -> None:
        """Delete the files that a store has stopped using, unless a snapshot needs them."""
        if any(store.has_unused_files for store in self.stores.values()):
            self.delete_unused()

    def delete_unused(self) -> None:
        """Delete the data files that nothing needs, with their markers, and the files of earlier formats."""
        needed = self._of_snapshots()
        for store in self.stores.values():
            store.has_unused_files = False
            needed |= store.paths
        self.has_data_files = bool(needed)
        if self._path and self.may_delete:
            wait_for_disk(_delete_others, self._path, needed)

    def check_none_is_lost(self) -> None:
        for error in self.lost.values():
            raise error.with_traceback(None)

    def check_for_damage(self) -> None:
        """Raise PagesDamaged if a database is lost, or if one of its files is missing or marked as damaged."""
        self.check_none_is_lost()
        present = {found.path for found in self.find_files()}
        for store in self.stores.values():
            for path in store.paths:
                if path not in present:
                    raise damage_error(path, "the file is missing")
                if path + MARKER_SUFFIX in present:
                    raise damage_error(path, "a process has marked it")

    def close(self) -> None:
        """Close the files. Postponed commits are dropped, as the log has them."""
        self.stores = {}
        if self._temporary is not None:
            self._temporary.cleanup()

    # Snapshots

    def check_access(self) -> None:
        """Raise StorageFailed if a file can't be opened, for example because of its permissions."""
        for _, kind, path in self.find_files():
            if kind in (FileKind.DATA, FileKind.ROOT):
                with storage_errors(path):
                    os.close(open_file(path, os.O_RDWR if kind is FileKind.ROOT else os.O_RDONLY))

    def build(self, snapshot: DecodedSnapshot, skipped: Mapping[str, object]) -> dict[str, Version]:
        """Write the pages of a full snapshot to new files, and return the version of each database by name.

        skipped: the names of the databases that are not needed.
        """
        built = {}
        try:
            for name, batches in groupby(snapshot.pages, lambda batch: batch.name):
                if name not in skipped:
                    pages = ((staged, [(one.number, one.blocks) for one in deltas]) for _, staged, deltas in batches)
                    head = snapshot.databases.get(name, DatabaseState()).head
                    built[name] = build_version(store_prefix(self.path, name), head, pages)
        except Exception:
            self.delete_unused()
            raise
        return built

    def install(
        self, snapshot: DecodedSnapshot, roots: Mapping[str, Root], index: int, read_entry: ReadEntry | None
    ) -> None:
        """Give each database the version of a snapshot, or at the start a later version from the same log.

        roots: the roots of the snapshot by name, if it is a reference.
        index: the log index of the snapshot's last entry.
        read_entry: a function that reads the log, passed only when the node starts. A snapshot from the leader replaces
        all stores, because a damaged file may be the reason why the node needs it.
        """
        stores: dict[str, PageStore] = {}
        if read_entry is not None:
            stores = self._open_newest(snapshot, roots, index, read_entry)
            self.replace_stores(dict(stores))  # frees the space of all others, before any is built
        missing = _names_with_pages(snapshot) - stores.keys()
        built = self.build(snapshot, stores) if missing - roots.keys() else {}
        lost = {}
        for name in missing:
            try:
                version = self._open_root(name, roots[name]) if name in roots else built[name]
                stores[name] = PageStore(version, new_lineage())
            except PagesDamaged as error:
                lost[name] = PagesDamaged(
                    f"the database {name!r} can't be read, because {error.path} is missing or damaged, and the snapshot"
                    " needs it. The node fetches the data from another voter. If none has it, restore a backup",
                    path=error.path,
                )
                log.error("%s", lost[name])
        self.replace_stores(stores)
        self.lost = lost

    def open_checkpoint(
        self, snapshot: DecodedSnapshot, roots: Mapping[str, Root], index: int, read_entry: ReadEntry
    ) -> dict[str, PageStore]:
        """Return the stores for a start from a checkpoint, without showing them. The arguments are those of install().

        Raises PagesDamaged unless each database is whole, because only the full snapshot can rebuild it.
        """
        stores = self._open_newest(snapshot, roots, index, read_entry)
        for name in _names_with_pages(snapshot) - stores.keys():
            prefix = store_prefix(self.path, name)
            if (version := open_if_whole(prefix, roots[name], roots[name].sizes)) is None:
                raise PagesDamaged(f"a file of the database {name!r} is missing or damaged", path=prefix)
            stores[name] = PageStore(version, new_lineage())
        return stores

    def _open_newest(
        self, snapshot: DecodedSnapshot, roots: Mapping[str, Root], index: int, read_entry: ReadEntry
    ) -> dict[str, PageStore]:
        """Return the stores whose root files belong to this history, and whose pages are whole."""
        stores = {}
        for name in {found.name for found in self.find_files() if found.kind is FileKind.ROOT}:
            record = record_of_history(self.path, name, snapshot, index, read_entry)
            synced = roots.get(name, EMPTY_ROOT).sizes
            if record and (version := open_if_whole(store_prefix(self.path, name), record.root, synced)):
                stores[name] = PageStore(version, record.lineage)
        return stores

    def _open_root(self, name: str, root: Root) -> Version:
        """Open the root of a snapshot. A damaged page leaves its file marked, and the other pages readable."""
        prefix = store_prefix(self.path, name)
        return open_if_whole(prefix, root, root.sizes) or open_synced(prefix, root)

    def replace_stores(self, stores: dict[str, PageStore]) -> None:
        """Show these stores to the readers, and then delete all other files."""
        for store in stores.values():
            store.publish()
        for name in {found.name for found in self.find_files()} - stores.keys():
            _publish_empty_root(store_prefix(self.path, name))
        self.stores = stores
        self.delete_unused()


def _names_with_pages(snapshot: DecodedSnapshot) -> set[str]:
    return {name for name, state in snapshot.databases.items() if state.head.version or state.staged_count}


def _publish_empty_root(prefix: str) -> None:
    """Give a database an empty root. Its readers then wait until the node has made the database again."""
    with storage_errors(root_path(prefix)):
        wait_for_disk(RootFile(prefix).write, RootRecord(new_lineage(), EMPTY_ROOT))


def _delete_others(directory: str, needed: set[str]) -> None:
    with contextlib.suppress(OSError):  # the next call tries again
        for _, kind, path in find_files(directory):
            if kind is not FileKind.ROOT and path.removesuffix(MARKER_SUFFIX) not in needed:
                with contextlib.suppress(OSError):
                    os.unlink(path)


def read_record(directory: str, name: str) -> RootRecord | None:
    """Return the content of a database's root file, if it is intact."""
    with storage_errors(directory):
        return RootRecord.decode(read_root_file(store_prefix(directory, name)) or b"")


def is_made_by(command: bytes, name: str, head: Head) -> bool:
    """Return whether the command of a log entry is the commit that has made the database version `head`."""
    body = command.partition(encode_request(Kind.COMMIT, name, head.token))[2]
    return len(body) >= COMMIT_HEAD.size and COMMIT_HEAD.unpack_from(body)[0] + 1 == head.version


def record_of_history(
    directory: str, name: str, snapshot: DecodedSnapshot, index: int, read_entry: ReadEntry
) -> RootRecord | None:
    """Return the content of a database's root file, if it is intact and the snapshot and the log lead to it."""
    record = read_record(directory, name)
    is_usable = record is not None and _is_of_history(name, record.root.head, snapshot, index, read_entry)
    return record if is_usable else None


def _is_of_history(name: str, head: Head, snapshot: DecodedSnapshot, index: int, read_entry: ReadEntry) -> bool:
    """Return whether the database version `head` was made by a log entry after the snapshot, or is the snapshot's
    version. In the second case the snapshot must have no staged pages, which a root file lacks."""
    if head.entry_index > index:
        return is_made_by(read_entry(head.entry_index), name, head)
    state = snapshot.databases.get(name)
    return state is not None and head == state.head and not state.staged_count
