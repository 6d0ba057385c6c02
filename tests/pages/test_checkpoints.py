"""A node with full snapshots starts from its checkpoint, and from its snapshot if anything speaks against that."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import pytest
from opened_nodes import OpenedNodes
from single_app import SingleApp, damage_page, data_files, flip_bit, page, read_pages

import geraft
import geraft.db
from geraft.errors import StorageCorrupt
from geraft.objects.app import ObjectApp
from geraft.pages import file_care
from geraft.pages.app import DatabasesApp
from geraft.pages.checkpoints import Checkpoints
from geraft.pages.extension import DatabasesExtension
from geraft.pages.snapshots.checkpoint_file import CheckpointFiles, Position
from geraft.runtime.applying.state_hash_checker import StateHashChecker
from geraft.simple import to_raft_app
from geraft.structures import Structures
from geraft.structures.collections.dict_state import DictState
from geraft.testing.cluster import free_addresses, wait_until
from geraft.testing.power_loss import PowerLoss

pytestmark = pytest.mark.slow

KIB = 1024
CONFIG = geraft.Config(compaction_log_bytes=256 * KIB)
PATIENCE_SECONDS = 60
"""The time for a stop. A stop whose time runs out makes no checkpoint."""


@pytest.fixture(autouse=True)
def frequent_looks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_care, "LOOK_SECONDS", 0.02)


@dataclass
class Site:
    """The directory of a sole voter. has_read_snapshot: whether its last start has installed a snapshot."""

    directory: Path
    address: str
    kind: type[Structures] = Structures
    has_read_snapshot: bool = False

    @contextmanager
    def running(self, config: geraft.Config = CONFIG, *, stops_cleanly: bool = True) -> Iterator[Any]:
        install = DatabasesApp.install_snapshot
        with patch.object(DatabasesApp, "install_snapshot", autospec=True, side_effect=install) as installs:
            store = geraft.open(self.directory, self.kind, id="n1", members={"n1": self.address}, config=config)
        self.has_read_snapshot = installs.called
        try:
            yield store
        finally:
            has_last_work = DatabasesExtension.has_last_work if stops_cleanly else lambda _: False
            with patch.object(DatabasesExtension, "has_last_work", has_last_work):
                store.node.stop(PATIENCE_SECONDS)

    def copy(self, name: str) -> Site:
        return replace(self, directory=shutil.copytree(self.directory, self.directory.with_name(name)))

    @property
    def checkpoints(self) -> list[Path]:
        return sorted(self.directory.glob("databases/checkpoint/snapshot-" + "[0-9]" * 20))

    @property
    def checkpoint_index(self) -> int:
        return max(CheckpointFiles(str(self.directory / "databases")).indexes(), default=0)

    def take_databases_of(self, other: Site) -> None:
        shutil.rmtree(self.directory / "databases")
        shutil.copytree(other.directory / "databases", self.directory / "databases")


def query(store: Any, statement: str, *parameters: object) -> list[Any]:
    with closing(geraft.db.connect(store, isolation_level=None)) as connection:
        return connection.execute(statement, parameters).fetchall()


def write(store: Any, name: str, size_kib: int = 300) -> None:
    """Add the name to a dict, and then to a table, together with this size of data."""
    store.dict("names")[name] = 1
    query(store, "INSERT INTO rows VALUES (?, ?)", name, os.urandom(size_kib * KIB))


def names(store: Any) -> list[str]:
    """Return the written names. The database and the structures must agree, and all pages must be readable."""
    found = [name for name, _ in query(store, "SELECT * FROM rows ORDER BY rowid")]
    assert sorted(store.dict("names")) == sorted(found)
    return found


def applied_bytes(store: Any) -> int:
    return store.node.raft_node._runtime.parts.applier.applied_bytes


def fill(site: Site) -> Site:
    """Make a snapshot with 3 MiB, and write the name "second" after it."""
    with site.running(replace(CONFIG, compaction_log_bytes=0)) as store:
        query(store, "CREATE TABLE rows (name, data)")
        write(store, "first", 3 * KIB)
        store.node.take_snapshot()
    with site.running() as store:
        write(store, "second")
    return site


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Site:
    return fill(Site(tmp_path_factory.mktemp("checkpoints") / "n1", free_addresses(1)[0]))


@pytest.fixture
def site(original: Site, tmp_path: Path) -> Site:
    return replace(original, directory=shutil.copytree(original.directory, tmp_path / "n1"))


# What a start reads


def test_clean_start_reads_neither_the_snapshot_nor_the_log(site: Site) -> None:
    with site.running() as store:
        assert names(store) == ["first", "second"]
        assert not site.has_read_snapshot and applied_bytes(store) < 20 * KIB


def test_start_after_a_crash_applies_only_the_log_since_the_last_checkpoint(site: Site) -> None:
    with site.running(stops_cleanly=False) as store:
        write(store, "third", 2 * KIB)
        index = store.node.read_index()
        write(store, "fourth")
        wait_until("a checkpoint has the third write", lambda: site.checkpoint_index >= index)
        write(store, "fifth", 10)
    with site.running() as store:
        assert names(store) == ["first", "second", "third", "fourth", "fifth"]
        assert not site.has_read_snapshot and applied_bytes(store) < 400 * KIB


def test_log_of_earlier_runs_counts_towards_the_next_snapshot(site: Site) -> None:
    snapshots = set(site.directory.glob("snapshots/*"))
    for number in range(3):
        with site.running() as store:
            write(store, f"run {number}", 800)
    assert set(site.directory.glob("snapshots/*")) == snapshots, "the log is still smaller than the snapshot"
    with site.running() as store:
        write(store, "last run", 800)
        wait_until("there is a new snapshot", lambda: set(site.directory.glob("snapshots/*")) - snapshots)


def test_node_without_automatic_snapshots_makes_no_checkpoint(site: Site) -> None:
    index = site.checkpoint_index
    with site.running(replace(CONFIG, compaction_log_bytes=0)) as store:
        write(store, "third", 2 * KIB)
    assert site.checkpoint_index == index


def test_tight_disk_gets_the_space_of_the_checkpoint_back(site: Site) -> None:
    with site.running(replace(CONFIG, disk_reserve_bytes=2**60)):
        wait_until("the checkpoint is deleted", lambda: not site.checkpoints)


def test_checkpoint_keeps_its_files_until_it_is_replaced(site: Site) -> None:
    files = data_files(site.directory)
    with (
        patch("geraft.pages.checkpoints.Checkpoints.look"),
        site.running(replace(CONFIG, compaction_log_bytes=0)) as store,
    ):
        query(store, "DELETE FROM rows")
        query(store, "VACUUM")
        query(store, "INSERT INTO rows VALUES ('last', '')")
    assert files <= data_files(site.directory)
    with site.running() as store:
        store.node.take_snapshot()
        wait_until("the old files are deleted", lambda: not files <= data_files(site.directory))
        assert query(store, "SELECT name FROM rows") == [("last",)]


# Rule 49


@pytest.mark.parametrize("write_count", [0, 20], ids=["shorter log", "log with other entries"])
def test_rule_49_checkpoint_of_another_history_is_not_used(site: Site, write_count: int) -> None:
    """The histories differ only in their structures, so the page stores belong to both."""
    other = site.copy("other")
    with other.running() as store:
        store.dict("names")["lost"] = os.urandom(300 * KIB)
    assert other.checkpoint_index > site.checkpoint_index
    if write_count:
        with site.running() as store:
            for number in range(write_count):
                store.dict("numbers")[number] = 1
            assert store.node.read_index() >= other.checkpoint_index
    site.take_databases_of(other)
    with site.running() as store:
        assert names(store) == ["first", "second"] and len(store.dict("numbers")) == write_count


def test_rule_49_checkpoint_before_the_newest_snapshot_is_not_used(site: Site) -> None:
    earlier = site.copy("earlier")
    with site.running(replace(CONFIG, trailing_entries=0)) as store:
        for name in "third", "fourth":
            write(store, name, 1)
            store.node.take_snapshot()
    site.take_databases_of(earlier)
    with site.running() as store:
        assert site.has_read_snapshot and names(store) == ["first", "second", "third", "fourth"]


def test_rule_49_checkpoint_of_another_log_store_is_not_used(site: Site) -> None:
    files, index = CheckpointFiles(str(site.directory / "databases")), site.checkpoint_index
    position, reference = files.open(index)
    files.save(position._replace(store_id="another"), list(reference))
    with site.running() as store:
        assert site.has_read_snapshot and names(store) == ["first", "second"]


def damage_and_mark_a_page(site: Site) -> None:
    damage_page(site.directory, 100)
    with pytest.raises(StorageCorrupt):
        read_pages(site.directory)


def flip_checkpoint(site: Site, share: float) -> None:
    (path,) = site.checkpoints
    flip_bit(path, int(share * (path.stat().st_size - 1)))


def largest_file(site: Site) -> Path:
    return max(data_files(site.directory), key=lambda path: path.stat().st_size)


DAMAGES: dict[str, Callable[[Site], object]] = {
    "marked page": damage_and_mark_a_page,
    "missing file": lambda site: largest_file(site).unlink(),
    "short file": lambda site: os.truncate(largest_file(site), 8192),
    "short checkpoint": lambda site: os.truncate(site.checkpoints[0], 200),
    **{f"checkpoint at {tenth}0%": partial(flip_checkpoint, share=tenth / 10) for tenth in range(0, 11, 2)},
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_rule_49_damage_lets_the_node_start_from_its_second_copy(site: Site, damage: str) -> None:
    DAMAGES[damage](site)
    with site.running() as store:
        assert site.has_read_snapshot and names(store) == ["first", "second"]


def test_rule_49_unnoticed_damage_of_a_page_is_found_and_the_next_start_repairs_it(site: Site) -> None:
    damage_page(site.directory, 100)
    with site.running() as store, pytest.raises(geraft.db.DatabaseError):
        names(store)
    with site.running() as store:
        assert names(store) == ["first", "second"]


def damage_snapshot(site: Site) -> None:
    (path,) = site.directory.glob("snapshots/snapshot-*")
    flip_bit(path, path.stat().st_size // 2)


def damage_log(site: Site) -> None:
    """Damage the largest batch after the snapshot, which is not the last one."""
    with site.running() as store:
        write(store, "third")
        store.dict("other")["last"] = 1
    with closing(geraft.db.adapter.SqliteConnection(str(site.directory / "log.db"))) as log:
        log.execute(
            "UPDATE log SET checksum = checksum + 1"
            " WHERE first_index = (SELECT max(first_index) FROM log WHERE length(entries) > 100000"
            " AND last_index < ?)",
            (site.checkpoint_index,),
        )
        log.commit()


@pytest.mark.parametrize("damage", [damage_snapshot, damage_log])
def test_rule_49_damaged_second_copy_is_replaced_in_the_background(site: Site, damage: Callable[[Site], None]) -> None:
    damage(site)
    checkpoint_index = site.checkpoint_index
    with site.running() as store:
        assert not site.has_read_snapshot
        wait_until("there is a new snapshot", lambda: store.node.status().snapshot_index >= checkpoint_index)
        written = names(store)
    shutil.rmtree(site.directory / "databases")
    with site.running() as store:
        assert names(store) == written


def test_rule_49_checkpoint_has_all_its_pages_after_a_power_failure(tmp_path: Path) -> None:
    pages = {number: page("ab"[number % 2]) for number in range(1, 41)}
    (directory := tmp_path / "node").mkdir()
    with PowerLoss(directory) as power, closing(SingleApp(directory)) as node:
        node.commit_pages(pages)
        position = Position("store", len(node.log), (1, 1), (0, 0), 0, b"")
        node.app.copy_checkpoint(partial(CheckpointFiles(node.app.databases_directory).save, position))()
    started_count = 0
    for number, disk in enumerate(power.recording.disks(Random(1), random_disks=3)):
        disk.write_to(after := tmp_path / str(number))
        files = CheckpointFiles(str(after / "databases"))
        for index in files.indexes():
            app: Any = to_raft_app(ObjectApp(Structures))
            app.keep_beside(str(after / "snapshots"))
            app.open_files(lambda index: node.log[index - 1])
            app.install_checkpoint(files.open(index)[1], index)
            app.close_files()
            assert read_pages(after) == pages
            started_count += 1
    assert started_count


def shop(**initial: int) -> type[Structures]:
    """Return a version of a user's class, whose objects begin with these attributes."""

    class Shop(Structures, name="Structures"):
        def __init__(self) -> None:
            super().__init__()
            vars(self).update(initial)

        @geraft.command
        def raise_price(self) -> None:
            self.price += 1

        @geraft.query
        def price_now(self) -> int:
            return vars(self).get("price", 0)

    return Shop


def test_class_of_a_user_starts_from_a_checkpoint_with_the_outcomes_of_its_commands(site: Site) -> None:
    site.kind = shop(price=10)
    with site.running() as store:
        store.raise_price()
        write(store, "third")
        store.node.take_snapshot()
        store.raise_price()
    site.kind = shop(price=20)
    with site.running() as store:
        assert not site.has_read_snapshot and store.price_now() == 12 and names(store) == ["first", "second", "third"]


@pytest.mark.parametrize("writes", [False, True])
def test_rule_49_checkpoint_has_no_attribute_that_the_snapshot_lacks(site: Site, writes: bool) -> None:
    with site.running() as store:
        store.node.take_snapshot()
    shutil.rmtree(site.directory / "databases" / "checkpoint")
    site.kind = shop(price=10)
    with site.running() as store:
        if writes:
            write(store, "third")
    site.kind = shop(price=20)
    with site.running() as store:
        assert store.price_now() == (10 if writes else 20), "only a write stores the initial value"


# A state that differs between the nodes


@pytest.mark.parametrize("looks", [False, True], ids=["refused at the start", "deleted by a look"])
def test_rule_49_restart_corrects_a_state_that_differs_from_the_other_voters(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, looks: bool
) -> None:
    config = replace(CONFIG, state_check_entries=8)
    with closing(OpenedNodes(tmp_path, Structures, lambda _: config, size=2, timeout_seconds=60)) as nodes:
        store, site = nodes["n2"], Site(tmp_path / "n2", nodes.members["n2"])
        query(store, "CREATE TABLE rows (name, data)")
        write(store, "first", 3 * KIB)
        store.node.take_snapshot()
        store.dict("prices")["tea"] = 100
        store.wait_until_applied(store.node.read_index())
        parts = store.node.raft_node._runtime.parts
        with monkeypatch.context() as patches:
            patches.setattr(StateHashChecker, "check", lambda *_: None)  # a checkpoint comes first
            with (live := parts.app.app._live).lock:
                live.state._find(DictState, "prices").put("tea", 500)
            wrong_index = store.node.read_index()
            write(store, "second")
            wait_until("a checkpoint", lambda: site.checkpoint_index > wrong_index)
        if not looks:
            monkeypatch.setattr(Checkpoints, "look", lambda _: None)
        wait_until("a suspicion", lambda: store.dict("prices").incr("count") and parts.applier.suspected_index)
        if looks:
            wait_until("no checkpoint", lambda: not site.checkpoints)
        store.node.stop(PATIENCE_SECONDS)
        nodes.start("n2")
        nodes["n2"].wait_until_applied(wrong_index)
        assert nodes["n2"].with_options(consistency="stale").dict("prices")["tea"] == 100
