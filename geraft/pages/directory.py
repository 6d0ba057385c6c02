"""PageStores: the files of all databases of a node, at its start and when it installs a snapshot.

A restarted node restores the structures from a snapshot, and applies the later log entries again. It keeps a page store
if the store's version comes from that snapshot or from one of those entries. So a page store may be ahead of the
replicated state for a while. The node then skips the commits that the page store already has.
"""

from __future__ import annotations

import contextlib
import glob
import os
from collections.abc import Callable, Iterator

from geraft.common.logs import Logger
from geraft.common.scratch_directory import ScratchDirectory
from geraft.errors import StorageCorrupt, StorageFailed
from geraft.files import wait_for_disk
from geraft.pages.commands import COMMIT_HEAD, Kind, encode_request
from geraft.pages.file import find_stores, remove_store, store_path
from geraft.pages.snapshots import DecodedSnapshot
from geraft.pages.state import Head
from geraft.pages.store import NewPageStore, PageStore
from geraft.threads.native import native_lock

log = Logger(__name__)

ReadEntry = Callable[[int], bytes]
"""A function that returns the command at a log index, including its session header; b"" if there is none."""


class PageStores:
    """The page stores of one node. Only the applier's thread may use it. All methods raise StorageError.

    path: the directory; "" for a temporary one.
    """

    def __init__(self, path: str = "") -> None:
        self._path = path
        self._temporary: ScratchDirectory | None = None
        self._making = native_lock()
        self._last_number = 0
        self.stores: dict[str, PageStore] = {}

    @property
    def path(self) -> str:
        """The directory of the page stores. It exists only from the first commit on. Safe in any thread."""
        with self._making:
            if not self._path:
                self._temporary = ScratchDirectory(prefix="geraft-db-")
                self._path = os.path.join(self._temporary.name, "databases")
        return self._path

    def get(self, name: str) -> PageStore:
        """Return the store of a database, and create an empty one if it has none."""
        if name not in self.stores:
            with self._errors(), contextlib.ExitStack() as stack:
                self.stores[name] = self._begin(name, Head(), stack).finish()
        return self.stores[name]

    def resume(self) -> None:
        """Write all postponed commits, so that each file has the version of the replicated state."""
        for store in self.stores.values():
            store.resume()

    def write_behind(self) -> None:
        for store in self.stores.values():
            store.write_behind()

    def remove(self, name: str) -> None:
        """Delete the store of a database whose first transaction did not commit."""
        if name in self.stores:
            with contextlib.suppress(OSError):  # the next start deletes what is left
                self.stores.pop(name).remove()

    def install(self, snapshot: DecodedSnapshot, index: int, read_entry: ReadEntry | None) -> None:
        """Install the pages of a snapshot for each database.

        index: the log index of the snapshot's last entry.
        read_entry: a function that reads the log, passed only when the node starts.

        With read_entry, an existing page store is kept if it has the snapshot's version, or if its last commit is in
        the log after the snapshot. Otherwise the node builds a new file with the next file number.

        Without read_entry, as for a snapshot from the leader, all files are rebuilt, because a damaged file may be the
        reason why the node needs the snapshot.
        """
        self.open()
        with self._errors(), contextlib.ExitStack() as stack:
            kept = {
                name: store
                for name, store in self.stores.items()
                if read_entry is not None and _is_of_history(name, store.head, snapshot, index, read_entry)
            }
            for store in kept.values():
                store.drop_staged()
            built, restaged = {}, {}
            for name, database in snapshot.databases.items():
                if name not in kept:
                    if database.head.version or database.staged_count:
                        built[name] = self._begin(name, database.head, stack)
                elif kept[name].head == database.head and database.staged_count:
                    restaged[name] = kept[name]
            for name, is_staged, deltas in snapshot.pages if built or restaged else ():
                if name in built:
                    built[name].add("staged" if is_staged else "pages", [(one.number, one.blocks) for one in deltas])
                elif name in restaged and is_staged:
                    restaged[name].stage(deltas)
            replaced = [store for name, store in self.stores.items() if name not in kept]
            self.stores = kept | {name: new.finish() for name, new in built.items()}
            for store in replaced:
                store.remove()

    def close(self) -> None:
        for store in self.stores.values():
            store.end()
        self.stores = {}
        if self._temporary is not None:
            self._temporary.cleanup()

    def open(self) -> None:
        """Open the newest file of each database, and delete older and damaged files. Does nothing if files are open.

        A file that can't be opened for another reason, such as a missing permission, is kept, and raises StorageFailed.
        """
        if not self.stores and self._path:
            with self._errors(), contextlib.ExitStack() as on_error:
                on_error.callback(self.close)
                self._open_all()
                on_error.pop_all()

    def _open_all(self) -> None:
        for name, number, path in find_stores(self.path):
            self._last_number = max(self._last_number, number)
            if name in self.stores:
                self.stores.pop(name).remove()
            try:
                self.stores[name] = PageStore(path)
                self.stores[name].drop_staged()
            except StorageCorrupt as error:
                log.warning("the database %s is rebuilt from snapshot and log: %s", name, error)
                if name in self.stores:
                    self.stores.pop(name).end()
                wait_for_disk(remove_store, path)
        in_use = {store.path + suffix for store in self.stores.values() for suffix in ("-wal", "-shm")}
        for path in glob.glob(os.path.join(glob.escape(self.path), "*.pages-*")):
            if path not in in_use:  # left by a crash, or by a reader of a deleted file
                wait_for_disk(os.unlink, path)

    def _begin(self, name: str, head: Head, stack: contextlib.ExitStack) -> NewPageStore:
        self._last_number += 1
        new = NewPageStore(store_path(self.path, name, self._last_number), head)
        stack.callback(new.discard)
        return new

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StorageFailed(f"{self.path} can't be used: {error}", path=self.path) from error


def _is_of_history(name: str, head: Head, snapshot: DecodedSnapshot, index: int, read_entry: ReadEntry) -> bool:
    """Return whether the database version `head` is the snapshot's version, or was made by a log entry after the
    snapshot."""
    if head.entry_index > index:
        body = read_entry(head.entry_index).partition(encode_request(Kind.COMMIT, name, head.token))[2]
        return len(body) >= COMMIT_HEAD.size and COMMIT_HEAD.unpack_from(body)[0] + 1 == head.version
    return name in snapshot.databases and head == snapshot.databases[name].head
