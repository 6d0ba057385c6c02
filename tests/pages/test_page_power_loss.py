"""After a power failure at any point, a node has every acknowledged commit.

A generated log of the differential tests is applied, with snapshots that are made and installed. On each disk that a
failure could leave, the app starts from its newest snapshot and applies the rest of the log. The log itself is durable:
tests/storage/test_power_loss.py proves that.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import pytest
from differential import generated_log
from differential.entries import Difference, Entry, contrast
from differential.machines import MACHINES
from differential.replicas import DIRECTORY, Replica

from geraft.pages import store
from geraft.pages.commands import DATABASES_LEVEL
from geraft.pages.file import StoreFile
from geraft.testing.power_loss import Directory, Disk, File, PowerLoss, Rename, Sync, Truncate, Write, _content_of

pytestmark = pytest.mark.slow

WAL_HEADER_BYTES = 32
BLOCK_BYTES = 4096
CHECKPOINT_PAGES = 30
"""In place of SQLite's 1,000, so that a short run has checkpoints."""


class SqlitePowerLoss(PowerLoss):
    """Also records what SQLite writes to page stores, which Python can't intercept, by comparing the files.

    Its syncs are those that https://www.sqlite.org/pragma.html#pragma_synchronous lists for NORMAL in WAL mode: the WAL
    before a checkpoint, the file after it, and the header of a WAL that begins again. Files without a WAL get none.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._stores = directory / "databases"
        self.checkpoints = 0

    def _recorded(self, original: Callable[..., Any], record: Callable[..., None]) -> Callable[..., Any]:
        return self.between_looks(super()._recorded(original, record))

    def between_looks(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            self.look()
            try:
                return function(*arguments, **options)
            finally:
                self.look()

        return call

    def look(self) -> None:
        """Record the changes since the last look."""
        folder = self._inode_at(self._stores)
        if folder is None or not self._stores.exists():
            return
        directory = self._inodes[folder]
        assert isinstance(directory, Directory)
        found = {path.name: path.read_bytes() for path in self._stores.iterdir()}
        for name in sorted(found.keys() - directory.now().keys()):
            self._do(Rename(folder, ((name, len(self._inodes)),)))
        names = directory.now()
        for name in sorted(found, reverse=True):  # a WAL comes before its file
            changes, wal = list(self._compare_file(names[name], found[name])), names.get(f"{name}-wal")
            if changes and wal is not None:
                self.checkpoints += 1
                changes = [Sync(wal), *changes, Sync(names[name])]
            elif (
                name.endswith("-wal")
                and found[name]
                and not self._content(names[name]).startswith(found[name][:WAL_HEADER_BYTES])
            ):
                header = Write(names[name], 0, found[name][:WAL_HEADER_BYTES])
                changes = [header, Sync(names[name]), *([] if self._content(names[name]) else [Sync(folder)]), *changes]
            for change in changes:
                self._do(change)
        for name in sorted(names.keys() - found.keys()):
            self._do(Rename(folder, ((name, None),)))

    def _content(self, inode: int) -> bytes:
        file = self._inodes[inode]
        assert isinstance(file, File)
        return _content_of(file, "everything", Random())

    def _compare_file(self, inode: int, new: bytes) -> Iterator[Write | Truncate]:
        old = self._content(inode)
        for at in range(0, len(new), BLOCK_BYTES):
            if (block := new[at : at + BLOCK_BYTES]) != old[at : at + BLOCK_BYTES]:
                yield Write(inode, at, block)
        if len(new) < len(old):
            yield Truncate(inode, len(new))


class DiskReplica(Replica):
    """Starts as a node does, on the files of a directory."""

    def __init__(self, directory: Path, log: list[Entry]) -> None:
        super().__init__(MACHINES["databases"], log)
        self._path = directory

    def _open(self) -> int:
        super()._open()
        self.app.keep_beside(str(self._path / "snapshots"))
        self.app._geraft_open_files(lambda index: (index <= len(self.log) and self.log[index - 1].command) or b"")
        return 0

    def _install(self, index: int) -> None:
        super()._install(index or max(self.app.list_snapshots(), default=0))

    def _check(self, entry: Entry) -> None:
        if not self.app._is_any_ahead():
            super()._check(entry)

    def read_state(self) -> dict[str, Any]:
        return self.machine.read_state(self.app)


def record_run(directory: Path, log: list[Entry], random: Random) -> SqlitePowerLoss:
    """Apply the log, with a mark after each entry."""
    prepare = store.PageStore._prepare

    def prepare_with_checkpoints(file: store.PageStore) -> None:
        prepare(file)
        assert file.connection.execute("PRAGMA synchronous").fetchall() == [(1,)], "the recorded syncs are of NORMAL"
        file.connection.execute(f"PRAGMA wal_autocheckpoint = {CHECKPOINT_PAGES}").fetchall()

    with ExitStack() as stack:
        power = stack.enter_context(SqlitePowerLoss(directory))
        stack.enter_context(patch.object(store.PageStore, "_prepare", prepare_with_checkpoints))
        for name in ("call", "close"):
            stack.enter_context(patch.object(StoreFile, name, power.between_looks(getattr(StoreFile, name))))
        replica = stack.enter_context(DiskReplica(directory, log))
        snapshot_indexes = sorted(random.sample(range(len(log) // 4, len(log)), 4))
        for entry in log:
            replica.apply_next()
            power.mark()
            if entry.index in snapshot_indexes:
                replica.app.copy_snapshot(entry.index)()
            if entry.index in snapshot_indexes[::2]:
                replica._install(entry.index)  # as if the leader had sent it
    return power


def check_disks(seed: int, length: int, disks_max: int) -> Counter[str]:
    """Raise Difference if a disk leads to another state than the log. Return how much was tried."""
    log, random = generated_log("databases", seed, DATABASES_LEVEL, length), Random(seed)
    with tempfile.TemporaryDirectory(prefix="geraft-power-loss-", dir=DIRECTORY) as root:
        for name in ("sound", "run"):
            Path(root, name).mkdir()
        with DiskReplica(Path(root, "sound"), log) as sound:
            states = [sound.read_state()]
            for _ in log:
                sound.apply_next()
                states.append(sound.read_state())
        power = record_run(Path(root, "run"), log, random)
        recording = power.recording
        counts = Counter(points=len(recording.changes), checkpoints=power.checkpoints)
        for disk in recording.disks(random, random_disks=1):
            if random.random() < disks_max / (3 * counts["points"]):
                acknowledged = min(disk.marks + random.randrange(2), len(log))  # the next entry may be in the log
                counts[start_on(disk, Path(root, "disk"), log[:acknowledged], states[acknowledged])] += 1
    return counts


def start_on(disk: Disk, directory: Path, log: list[Entry], expected: dict[str, Any]) -> str:
    """Return whether page stores were "kept" or "rebuilt"."""
    shutil.rmtree(directory, ignore_errors=True)
    disk.write_to(directory)
    try:
        with DiskReplica(directory, log) as replica:
            paths = [os.path.relpath(one.path, directory) for one in replica.app._files.stores.values()]
            replica.run()
            found = replica.read_state()
    except Exception as error:
        raise Difference(len(log), f"point {disk.point}, {disk.what}: {error!r}") from error
    if found != expected:
        raise Difference(len(log), f"point {disk.point}, {disk.what}: {contrast(expected, found)}")
    return "kept" if paths and all(path in disk.files for path in paths) else "rebuilt"


def test_commits_survive_a_power_failure() -> None:
    counts = check_disks(seed=1, length=60, disks_max=60)
    assert min(counts["kept"], counts["rebuilt"], counts["checkpoints"]) > 2, counts


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", [2, 3, 4])
def test_commits_survive_a_power_failure_at_each_point(seed: int) -> None:
    counts = check_disks(seed, length=80, disks_max=10**6)
    print(counts)
    assert min(counts["kept"], counts["rebuilt"], counts["checkpoints"]) > 2, counts


@pytest.mark.long
def test_power_failures_reveal_a_page_store_that_is_named_before_its_sync() -> None:
    sync = store.sync
    with patch.object(store, "sync", lambda path: os.path.isdir(path) and sync(path)), pytest.raises(Difference):
        check_disks(seed=1, length=60, disks_max=10**6)
