"""ModelNode: applies a History to a DatabasesApp as a node does, and compares the app's files with that history."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from unittest.mock import patch
from zlib import crc32

from page_model import NAMES, Database, History, Pages

from geraft.common.versions import FEATURE_LEVEL
from geraft.files import DiskSpace
from geraft.objects.app import ObjectApp
from geraft.pages.commands import Reply
from geraft.pages.deltas import PAGE_BYTES
from geraft.pages.files.names import data_path, root_path, store_prefix
from geraft.pages.files.page_map import CountedMap, MapReader, file_of
from geraft.pages.files.roots import EMPTY_ROOT, Root, RootRecord, read_root_file
from geraft.pages.files.store import PageStore
from geraft.pages.snapshots.references import sizes_by_path, split_reference
from geraft.pages.snapshots.stream import decode_snapshot
from geraft.runtime.extension import extension_of
from geraft.simple import to_raft_app
from geraft.structures import Structures

DIRECTORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
"""A directory in memory if there is one, as syncs would take most of the time."""
SIZE_SHARE_MAX = 1.3
FILES_MAX = 45
CLEANING_STEPS_MAX = 1000


@contextmanager
def small_limits(seed: int, file_blocks: int) -> Iterator[None]:
    """Let small databases reach the limits of large ones, and let the seed decide the names of their files."""
    random = Random(f"limits {seed}")
    step_blocks, cached_nodes = random.choice((32, 256)), random.choice((3, 2048))
    limits = {
        "appender.FILE_BLOCKS_MIN": file_blocks,
        "building.UNSYNCED_WRITES_MAX": 2,
        "cleaning.SMALL_DEAD_BLOCKS_MAX": 0,
        "cleaning.STEP_BLOCKS": step_blocks,
        "store.STEP_BLOCKS": step_blocks,
        "store.BATCH_COMMITS_MAX": random.choice((3, 16)),
        "store.CLEANED_PER_APPENDED": random.choice((0, 6)),  # 0 leaves most of the cleaning to later steps
        "store.ENTRIES_AT_ONCE": random.choice((10, 100, 16384)),
        "page_map.CACHED_NODES_MAX": cached_nodes,
        "version.CACHED_NODES_MAX": cached_nodes,
    }
    with ExitStack() as stack:
        for name, value in limits.items():
            stack.enter_context(patch(f"geraft.pages.files.{name}", value))
        # By its page count, a sparse database would not fit on any disk.
        stack.enter_context(patch("geraft.pages.upkeep.disk_space", return_value=DiskSpace()))
        stack.enter_context(patch("os.urandom", random.randbytes))
        yield


class BegunSnapshot(NamedTuple):
    """A snapshot that is not stored yet. paths: the data files that it refers to."""

    store: Callable[[], None]
    is_reference: bool
    paths: set[str]


class ModelNode:
    """A node without Raft. Its checks raise AssertionError.

    may_refer: whether the cluster is large enough for references.
    writes_behind: whether the app may postpone commits.
    begun: the snapshots that are not stored yet, by index.
    stored: the data files that each stored snapshot refers to, by index.
    """

    def __init__(self, directory: Path, history: History) -> None:
        self.directory = directory
        self.history = history
        self.app: Any = None
        self.applied = 0
        self.may_refer = True
        self.writes_behind = False
        self.begun: dict[int, BegunSnapshot] = {}
        self.stored: dict[int, set[str]] = {}
        self.counts: Counter[str] = Counter()
        self._databases_path = str(directory / "databases")
        self._checked: dict[str, tuple[object, ...]] = {}
        self._released: set[str] = set()
        """The files of the snapshots that were deleted or dropped since the node has last looked after its files."""

    def start(self, index: int, log: range | None = None) -> None:
        """Start from a stored snapshot, as after a crash. log: the indexes that the log has; by default all."""
        indexes = range(1, len(self.history.entries)) if log is None else log
        roots = {name: self._read_root(name) for name in NAMES}
        self.close()
        self.app = app = to_raft_app(ObjectApp(Structures))
        app.keep_beside(str(self.directory / "snapshots"))
        app.allow_references(lambda: 3 if self.may_refer else 2)
        app.allow_write_behind(lambda: self.writes_behind)
        app.open_files(lambda at: self.history.entries[at].command if at in indexes else b"")
        self.stored = {one: self._paths_of_snapshot(one) for one in app.list_snapshots()}
        self.install(index)
        for name in self.stores:
            old, new = roots[name], self._read_root(name)
            is_kept = old is not None and new is not None and old.lineage == new.lineage
            source = "its root file" if is_kept else "a reference" if self.stored[index] else "a full snapshot"
            self.counts[f"starts from {source}"] += 1

    def close(self) -> None:
        self.begun.clear()
        if self.app is not None:
            self.app.close_files()

    @property
    def stores(self) -> dict[str, PageStore]:
        return dict(self.app._files.stores)

    @property
    def is_ahead(self) -> bool:
        """Whether a page store has commits that the node has not applied again since its start."""
        return any(store.head.entry_index > self.applied for store in self.stores.values())

    # The log

    def apply_next(self) -> None:
        self.applied += 1
        entry = self.history.entries[self.applied]
        answer, _ = self.app.process_write(entry.command, self.applied)
        assert Reply.decode(answer).is_accepted == entry.is_accepted

    def write_behind(self) -> bool:
        """Write the postponed commits or do a step of cleaning. Return whether cleaning goes on."""
        has_work = self.app.write_behind()
        assert not any(store.has_unused_files for store in self.stores.values())
        return has_work

    def maintain_files(self) -> None:
        needs = self.app.maintain_files(reserve_bytes=0, log_bytes=0)
        self._released.clear()
        if needs.verify is not None:
            needs.verify()

    def end_cleaning(self) -> None:
        self.maintain_files()
        has_ended = any(not self.write_behind() for _ in range(CLEANING_STEPS_MAX))
        assert has_ended, "cleaning ends"

    # Snapshots

    def can_begin_snapshot(self) -> bool:
        return self.applied not in (0, *self.begun, *self.stored) and not self.is_ahead

    def begin_snapshot(self) -> None:
        store = self.app.copy_snapshot(self.applied)
        is_reference = self.may_refer and bool(self.history.entries[self.applied].databases)
        paths = {data_path(one.prefix, file) for one in self.stores.values() for file in _count_blocks(one)}
        self.begun[self.applied] = BegunSnapshot(store, is_reference, paths if is_reference else set())

    def store_snapshot(self, index: int) -> None:
        begun = self.begun.pop(index)
        begun.store()
        self._note_snapshot(index, "own", begun.is_reference)
        assert self.stored[index] == begun.paths

    def drop_snapshot(self, index: int) -> None:
        self._released |= self.begun.pop(index).paths

    def fetch_snapshot(self, index: int, chunk_bytes: int) -> None:
        """Store the snapshot of a member."""
        stream = self.history.full_snapshot(index, _empty_structures())
        self.app.save_snapshot((stream[at : at + chunk_bytes] for at in range(0, len(stream), chunk_bytes)), index)
        self._note_snapshot(index, "fetched", self.may_refer and bool(self.history.entries[index].databases))

    def delete_snapshot(self, index: int) -> None:
        self.app.delete_snapshot(index)
        self._released |= self.stored.pop(index)

    def install(self, index: int) -> None:
        self.app.install_snapshot(index or None)
        self.app.feature_level_raised(FEATURE_LEVEL)
        self.applied = index
        self._released.clear()

    def _note_snapshot(self, index: int, origin: str, is_reference: bool) -> None:
        assert (split_reference(self.app.repository.open(index))[0] is not None) == is_reference
        self.stored[index] = self._paths_of_snapshot(index)
        self.counts[f"{origin} {'references' if is_reference else 'full snapshots'}"] += 1

    def _paths_of_snapshot(self, index: int) -> set[str]:
        reference, _ = split_reference(self.app.repository.open(index))
        return set(sizes_by_path(self._databases_path, reference.roots if reference else {}))

    # Checks

    def check(self) -> None:
        """Check the invariants that hold after each step."""
        databases = self.history.entries[self.applied].databases
        assert self.app._files.lost == {}, "no database is lost"
        assert self.app._databases == {name: database.state for name, database in databases.items()}
        stores = self.stores
        assert stores.keys() >= {name for name, one in databases.items() if one.head.version or one.staged}
        for name in NAMES:
            record = self._read_root(name)
            if name in stores:
                self._check_store(stores[name], databases.get(name, Database()), record.root if record else EMPTY_ROOT)
            else:
                assert record is None or record.root == EMPTY_ROOT
        self._check_files()

    def _check_store(self, store: PageStore, database: Database, published: Root) -> None:
        version = store.version()
        pages = self.history.versions[store.head.token]
        is_ahead = store.head.entry_index > self.applied
        assert is_ahead or (store._postponed[-1][0] if store._postponed else store.head) == database.head
        assert (published.head, published.pages) == (store.head, version.root.pages)
        staged = {} if is_ahead else database.staged
        inputs = (store, version.root, published, store._pages, store._staged, pages, staged)
        if self._checked.get(store.prefix) != inputs:  # most steps leave a store as it is, and its blocks never change
            assert published.sizes.keys() == _recount(version.pages).keys()
            _check_map(store._pages, version.pages, version.all_pages(), pages)
            _check_map(store._staged, version.staged, version.staged_pages(), staged)
            self._checked[store.prefix] = inputs
        self.counts[f"checks at depth {version.root.pages.depth}"] += 1
        self.counts["checks with postponed commits"] += bool(store._postponed)
        self.counts["checks during cleaning"] += store.is_cleaning

    def _check_files(self) -> None:
        """Check that the directory has the needed files, and no marker or other file."""
        needed = set().union(*self.stored.values(), *(begun.paths for begun in self.begun.values()))
        for store in self.stores.values():
            files = {*store._pages.live, *store._staged.live, store._appender.active} - {0}
            needed |= {data_path(store.prefix, file) for file in files}
        found = {str(path) for path in Path(self._databases_path).glob("*")}
        found -= {root_path(store_prefix(self._databases_path, name)) for name in NAMES}
        assert needed - found == set(), "each needed file exists"
        unneeded = found - needed - self._released
        if any(store.has_unused_files for store in self.stores.values()):  # until the next write_behind()
            unneeded = {path for path in unneeded if not path.endswith(".data")}
        assert unneeded == set(), "each file is needed"

    def check_space(self) -> None:
        """Check the bounds that hold when cleaning has ended."""
        for store in self.stores.values():
            live, active = _count_blocks(store), store._appender.active
            paths = store.paths - {data_path(store.prefix, active)}
            blocks = sum(os.path.getsize(path) for path in paths) // PAGE_BYTES + live[active]
            assert blocks <= SIZE_SHARE_MAX * live.total(), "the files obey the size rule"
            assert len(store.paths) <= FILES_MAX

    def check_snapshot(self, index: int) -> None:
        """Check the bytes that a member would get, and the measure that the log store would record for them."""
        stream = b"".join(self.app.open_snapshot(index))
        decoded = decode_snapshot([stream])
        expected = self.history.full_snapshot(index, decoded.pieces, {batch.name for batch in decoded.pages})
        is_equal = stream == expected  # pytest would take minutes to show the difference
        assert is_equal, f"snapshot {index} has the pages of its entry"
        is_reference = split_reference(self.app.repository.open(index))[0] is not None
        measure = extension_of(self.app).measure_snapshot(index)
        assert measure == ((len(stream), crc32(stream)) if is_reference else None)

    def _read_root(self, name: str) -> RootRecord | None:
        return RootRecord.decode(read_root_file(store_prefix(self._databases_path, name)) or b"")


def _empty_structures() -> list[bytes]:
    app: Any = to_raft_app(ObjectApp(Structures))
    app.install_snapshot(None)
    app.feature_level_raised(FEATURE_LEVEL)
    return list(app.begin_chunks()())


def _recount(reader: MapReader) -> Counter[int]:
    """Return the number of nodes and pages of a map in each file."""
    entries = [node.entry for node in reader.nodes()] + [entry for _, entry in reader.pages()]
    return Counter(map(file_of, entries))


def _count_blocks(store: PageStore) -> Counter[int]:
    version = store.version()
    return _recount(version.pages) + _recount(version.staged)


def _check_map(
    counted: CountedMap, reader: MapReader, batches: Iterable[list[tuple[int, bytes]]], pages: Pages
) -> None:
    """Check that a map has these pages, and that its writer's figures equal a recount."""
    found = dict(page for batch in batches for page in batch)
    assert sorted(number for number in found.keys() | pages.keys() if found.get(number) != pages.get(number)) == []
    assert dict(counted.live) == dict(_recount(reader))
    assert counted.checksum == sum(crc32(page, number) for number, page in pages.items())
