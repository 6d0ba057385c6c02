"""After a power failure at any point, a node reaches the state of its log without help from a member.

A generated log is applied, with cleaning, restarts, and snapshots of both kinds that are made, fetched and deleted. On
each disk that a failure could leave, the app starts from a snapshot that its log store has recorded, and applies the
rest of the log. The log store itself is durable: tests/storage/test_power_loss.py proves that.

The power fails after each write, sync, rename and deletion. The disk then keeps none, all or a torn part of the data
that was not synced, which gives about 2,000 disks for each seed. The node must recover every acknowledged commit.
"""

from __future__ import annotations

import shutil
import sqlite3
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import NamedTuple
from unittest.mock import patch

import pytest
from page_model import History
from page_model_node import DIRECTORY, ModelNode, small_limits

from geraft.pages.deltas import PAGE_BYTES
from geraft.pages.files import store
from geraft.pages.files.names import store_prefix
from geraft.pages.files.open_files import OpenFiles
from geraft.testing.power_loss import Disk, PowerLoss, Recording

pytestmark = pytest.mark.slow

EVENTS = (*["reference"] * 4, "full snapshot", "fetched reference", "fetched full snapshot", "restart")
ENTRIES_PER_EVENT = 8
REPLAYED_WHILE_RECORDING = 3
"""Number of entries that count as part of a start, for a second power failure."""


class WrongStart(Exception):
    """A node did not reach the state of its log on a disk."""


class LogStore(NamedTuple):
    """The durable content of a node's log store.

    base: the log has the entries after this index. snapshots: the indexes of the recorded snapshots, ascending.
    """

    base: int = 0
    last_index: int = 0
    snapshots: tuple[int, ...] = ()


class RecordedRun:
    """Runs a node while its changes to the disk are recorded. log_stores: the log store after each number of marks."""

    def __init__(self, node: ModelNode, power: PowerLoss, random: Random) -> None:
        self._node = node
        self._power = power
        self._random = random
        self.log_stores = [LogStore()]

    def run(self) -> None:
        node, random = self._node, self._random
        node.start(0)
        for event in random.sample(EVENTS, len(EVENTS)):
            self._apply(ENTRIES_PER_EVENT)
            node.may_refer = "reference" in event
            if event == "restart":  # the new process finds blocks that are not on the disk yet
                log = self.log_stores[-1]
                node.start(max(log.snapshots, default=0), range(log.base + 1, log.last_index + 1))
            elif event.startswith("fetched"):
                self._fetch_snapshot()
            else:
                index = node.applied
                node.begin_snapshot()
                self._apply(random.randrange(4))
                node.store_snapshot(index)
                self._record_snapshot(index, max(self.log_stores[-1].snapshots, default=0))
        self._apply(ENTRIES_PER_EVENT)

    def _write_log_store(self, log: LogStore) -> None:
        self.log_stores.append(log)
        self._power.mark()

    def _apply(self, count: int) -> None:
        """Apply the rest of the log, and so many new entries."""
        node, random = self._node, self._random
        for _ in range(node.history.last_index - node.applied + count):
            if node.applied == node.history.last_index:
                node.history.extend()
                self._write_log_store(self.log_stores[-1]._replace(last_index=node.history.last_index))
            node.writes_behind = random.random() < 0.5
            node.apply_next()
            if random.random() < 0.5:
                node.write_behind()

    def _fetch_snapshot(self) -> None:
        node = self._node
        for _ in range(3):
            node.history.extend()
        index = node.history.last_index
        node.fetch_snapshot(index, 2**18)
        self._record_snapshot(index, base=index)
        node.install(index)

    def _record_snapshot(self, index: int, base: int) -> None:
        """Record a stored snapshot, cut the log, and delete all but the newest two snapshots."""
        node = self._node
        kept = (*self.log_stores[-1].snapshots, index)[-2:]
        self._write_log_store(LogStore(base, node.history.last_index, kept))
        for old in sorted(node.stored.keys() - kept):
            node.delete_snapshot(old)
        node.maintain_files()


class Starts:
    """Starts nodes on the disks that power failures leave. counts: how much was tried."""

    def __init__(self, root: Path, history: History, random: Random) -> None:
        self.root = root
        self.history = history
        self.random = random
        self.counts: Counter[str] = Counter()

    def sample(self, recording: Recording, share: float) -> Iterator[Disk]:
        self.counts["points"] += len(recording.changes)
        return (disk for disk in self._disks(recording) if self.random.random() < share)

    def _disks(self, recording: Recording) -> Iterator[Disk]:
        """Yield the disks of the recording, and at each point one on which a single data file lacks its last blocks.

        Random losses seldom leave the newest root whole, but that disk does if the lost blocks are dead.
        """
        synced: dict[str, bytes | None] = {}
        for disk in recording.disks(self.random, random_disks=1):
            yield disk
            if disk.what == "what was synced":
                synced = disk.files
            elif disk.what == "everything":
                data = {name: content for name, content in disk.files.items() if name.endswith(".data") and content}
                if unsynced := [name for name in data if len(data[name]) > len(synced.get(name) or b"")]:
                    name = self.random.choice(unsynced)
                    size = len(data[name]) - self.random.choice((1, 1, 2, 5)) * PAGE_BYTES
                    content = data[name][: max(size, len(synced.get(name) or b""))]
                    yield replace(disk, what=f"all but the end of {name}", files={**disk.files, name: content})

    def check(self, disk: Disk, log: LogStore) -> None:
        """Raise WrongStart unless a node on this disk reaches the state of the log, and has whole snapshots."""
        with self._node_on(disk, log) as node:
            self._start(node, log)
            node.check()
            while node.applied < log.last_index:
                node.apply_next()
            node.end_cleaning()
            assert not node.is_ahead
            node.check()
            self.counts += node.counts + Counter(disks=1)
            if node.can_begin_snapshot():  # the next reference builds on the files that the start has accepted
                node.begin_snapshot()
                node.store_snapshot(node.applied)
            for index in node.stored:
                node.check_snapshot(index)

    def check_interrupted(self, disk: Disk, log: LogStore, share: float) -> None:
        """Cut the power again while a node starts on this disk, and check this share of the resulting disks."""
        with self._node_on(disk, log) as node, PowerLoss(node.directory) as power:
            self._start(node, log)
            for _ in range(min(log.last_index - node.applied, REPLAYED_WHILE_RECORDING)):
                node.apply_next()
            node.maintain_files()
        for second in self.sample(power.recording, share):
            try:
                self.check(second, log)
            except WrongStart as error:
                error.add_note(f"the first failure was at point {disk.point}, {disk.what}")
                raise
            self.counts["disks of interrupted starts"] += 1

    def _start(self, node: ModelNode, log: LogStore) -> None:
        """Start from the newest snapshot, or at times from the spare one, as a node does if the newest is damaged."""
        usable = [index for index in (0, *log.snapshots) if index >= log.base]
        node.start(usable[0 if self.random.random() < 0.2 else -1], range(log.base + 1, log.last_index + 1))
        for index in sorted(node.stored.keys() - log.snapshots):
            node.delete_snapshot(index)

    @contextmanager
    def _node_on(self, disk: Disk, log: LogStore) -> Iterator[ModelNode]:
        directory = self.root / "disk"
        shutil.rmtree(directory, ignore_errors=True)
        disk.write_to(directory)
        try:
            with closing(ModelNode(directory, self.history)) as node:
                yield node
        except Exception as error:
            raise WrongStart(f"point {disk.point}, {disk.what}, {log}: {error!r}") from error


@contextmanager
def starts_of(seed: int) -> Iterator[Starts]:
    print(f"seed {seed}")
    with tempfile.TemporaryDirectory(prefix="geraft-power-loss-", dir=DIRECTORY) as root, small_limits(seed, 16):
        Path(root, "run").mkdir()
        yield Starts(Path(root), History(seed, run_max=12, sparse_share=0.05), Random(f"power {seed}"))


def check_run(seed: int, share: float, interrupted_share: float = 0) -> Counter[str]:
    """Check this share of the disks of a run. Return how much was tried.

    interrupted_share: the share of the checked disks on which the power fails again.
    """
    with starts_of(seed) as starts:
        with (
            closing(ModelNode(starts.root / "run", starts.history)) as node,
            patch.object(store, "clean_step", wraps=store.clean_step) as clean_step,
            PowerLoss(node.directory) as power,
        ):
            run = RecordedRun(node, power, starts.random)
            run.run()
        starts.counts["cleaning steps"] = clean_step.call_count
        for disk in starts.sample(power.recording, share):
            log = run.log_stores[disk.marks]
            if starts.random.random() < 0.1:  # a leader may apply entries that only its followers have synced
                log = log._replace(last_index=max(log.last_index - 2, *log.snapshots, 0))
            starts.check(disk, log)
            if starts.random.random() < interrupted_share:
                starts.check_interrupted(disk, log, share)
    snapshots = Counter({what: count for what, count in node.counts.items() if what.startswith(("own", "fetched"))})
    return starts.counts + starts.history.counts + snapshots


def check_migration(seed: int, share: float) -> Counter[str]:
    """Check this share of the disks of the first start in a directory of 0.4.0. Return how much was tried."""
    with starts_of(seed) as starts:
        directory, history = starts.root / "run", starts.history
        for _ in range(40):
            history.extend()
        log = LogStore(base=20, last_index=40, snapshots=(20, 35))
        with closing(ModelNode(directory, history)) as node:
            node.may_refer = False
            node.start(0)
            for index in log.snapshots:
                node.fetch_snapshot(index, 2**18)
        files: dict[str, bytes | None] = {"databases": None, "snapshots": None}
        files |= {f"snapshots/{path.name}": path.read_bytes() for path in directory.glob("snapshots/*")}
        for name, database in history.entries[-1].databases.items():
            for suffix, content in sqlite_page_store(starts.root / name, dict(database.pages)).items():
                files[f"{store_prefix('databases', name)}.1.pages{suffix}"] = content
        starts.check_interrupted(Disk(0, 0, "the files of 0.4.0", files), log, share)
    return starts.counts


def sqlite_page_store(path: Path, pages: dict[int, bytes]) -> dict[str, bytes]:
    """Return the files of an SQLite database with these pages, by suffix. Its tables don't matter, as no node of this
    release opens it. tests/compat has the real files of each release."""
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript("PRAGMA journal_mode = WAL; CREATE TABLE slots (slot INTEGER PRIMARY KEY, data)")
        with connection:
            connection.executemany("INSERT INTO slots VALUES (?, ?)", pages.items())
        return {suffix: Path(f"{path}{suffix}").read_bytes() for suffix in ("", "-wal", "-shm")}


SITUATIONS = {
    *("starts from its root file", "starts from a reference", "starts from a full snapshot"),
    *("own references", "own full snapshots", "fetched references", "fetched full snapshots"),
    "disks of interrupted starts",
}


def test_commits_survive_a_power_failure() -> None:
    counts = check_run(seed=1, share=0.12, interrupted_share=0.1)
    assert set(counts) >= {*SITUATIONS, "commits of staged pages", "cleaning steps"}


def test_migration_survives_a_power_failure() -> None:
    assert check_migration(seed=1, share=0.3)["disks of interrupted starts"] > 10


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", range(2, 10))
def test_commits_survive_a_power_failure_at_each_point(seed: int) -> None:
    counts = check_run(seed, share=1, interrupted_share=0.02)
    print(dict(counts))
    assert set(counts) >= SITUATIONS


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2, 10))
def test_migration_survives_a_power_failure_at_each_point(seed: int) -> None:
    counts = check_migration(seed, share=1)
    print(dict(counts))
    assert counts["starts from a full snapshot"]


class NeverShortFiles(OpenFiles):
    def size_of(self, file: int) -> int:
        return 2**32


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("target", "replacement"),
    [
        pytest.param("snapshots.kept.sync_file", lambda descriptor: None, id="sync of a data file"),
        pytest.param("snapshots.kept.sync", lambda path: None, id="sync of the directory"),
        pytest.param("files.recovery._verify", lambda *arguments: None, id="verification at the start"),
        pytest.param("files.recovery.pages_of", lambda leaf, index: [], id="verification of the pages alone"),
        pytest.param("files.recovery.OpenFiles", NeverShortFiles, id="comparison of the sizes of the files"),
    ],
)
def test_power_failures_reveal_an_omitted_step(target: str, replacement: Callable[..., object]) -> None:
    with patch(f"geraft.pages.{target}", replacement), pytest.raises(WrongStart) as raised:
        check_run(seed=1, share=1)
    print(raised.value)
