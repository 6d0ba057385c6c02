"""A node whose newest snapshot lacks pages starts from an earlier state, and a recovery verifies the pages first."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
from click.testing import CliRunner, Result
from opened_nodes import OpenedNodes
from single_app import damage_page, data_files, is_reference, read_pages, snapshot_path

import geraft
import geraft.db
from geraft.cli.recover import ACCEPT
from geraft.cli.recover import recover as recover_command
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import RecoveryRefused, StorageCorrupt
from geraft.pages.app import DatabasesApp
from geraft.pages.extension import DatabasesExtension
from geraft.pages.files.roots import RootFile
from geraft.recovery import inspect, recover, verify
from geraft.runtime.extension import NodeExtension
from geraft.runtime.snapshots.snapshot_catalogue import SnapshotCatalogue
from geraft.sql import Database
from geraft.storage import SqliteStorage
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

CONFIG = geraft.Config(heartbeat_interval_seconds=0.05, election_timeout_seconds=0.4, trailing_entries=0)
TABLES = "before", "between", "after"
"""Each table is named after the time of its commit, relative to the two snapshots."""


@dataclass
class StoppedCluster:
    """The directories of three nodes. Each has a copy `earlier` of its databases at the older snapshot."""

    directory: Path
    members: dict[str, str]


@pytest.fixture(scope="module", autouse=True)
def no_cleaning() -> Iterator[None]:
    with patch("geraft.pages.files.store.files_to_clean", return_value=[]):
        yield


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> StoppedCluster:
    directory = tmp_path_factory.mktemp("fallback")
    with closing(OpenedNodes(directory, Structures, lambda _: CONFIG)) as nodes:
        wait_until("the level has risen", lambda: nodes.status().feature_level >= FEATURE_LEVEL)
        for table in TABLES:
            query(nodes["n1"], f"CREATE TABLE [{table}] AS SELECT 'row ' || '{table}' AS value")
            index = nodes["n1"].node.read_index()
            for id in nodes.members:
                nodes[id].wait_until_applied(index)
                if table != "after":
                    assert is_reference(directory / id, nodes[id].node.take_snapshot())
                if table == "before":
                    shutil.copytree(directory / id / "databases", directory / id / "earlier")
        wait_until("the logs are cut", lambda: all(nodes.status(id).log_base_index for id in nodes.members))
    return StoppedCluster(directory, nodes.members)


@pytest.fixture
def copy(cluster: StoppedCluster, tmp_path: Path) -> Path:
    return shutil.copytree(cluster.directory / "n1", tmp_path / "n1")


def query(store: Any, statement: str) -> list[Any]:
    with closing(geraft.db.connect(store, isolation_level=None)) as connection:
        return connection.execute(statement).fetchall()


def check_rows(store: Any) -> None:
    assert [query(store, f"SELECT * FROM [{table}]") for table in TABLES] == [[(f"row {table}",)] for table in TABLES]


def start(directory: Path) -> Any:
    return geraft.open(directory, Structures, id="n1", config=CONFIG)


def run_recover(directory: Path, *options: str) -> Result:
    return CliRunner().invoke(recover_command, ["--data-dir", str(directory), *options])


def store_of(directory: Path) -> SqliteStorage:
    return SqliteStorage(directory / "log.db")


def snapshot_indexes(directory: Path) -> list[int]:
    with closing(store_of(directory)) as storage:
        return [snapshot.index for snapshot in storage.open().snapshots]


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for name in ("databases", "snapshots") for path in directory.glob(f"{name}/*")}


def use_earlier_files(directory: Path) -> None:
    shutil.rmtree(directory / "databases")
    (directory / "earlier").rename(directory / "databases")


def damage_table(directory: Path, table: str = "between") -> None:
    (number,) = (number for number, page in read_pages(directory).items() if f"row {table}".encode() in page)
    damage_page(directory, number)


def lose_older_snapshot_too(directory: Path) -> None:
    use_earlier_files(directory)
    older, _ = snapshot_indexes(directory)
    with closing(store_of(directory)) as storage:
        storage.open()
        storage.forget_snapshot(older)


def cut_log_too(directory: Path) -> None:
    use_earlier_files(directory)
    older, _ = snapshot_indexes(directory)
    with closing(store_of(directory)) as storage:
        storage.open()
        storage.compact(older + 1, 2**30)


REPARABLE: dict[str, Callable[[Path], object]] = {
    "files that were copied earlier": use_earlier_files,
    "unmarked page": damage_table,
    "snapshot file": lambda at: snapshot_path(at, snapshot_indexes(at)[-1]).unlink(),
}
IRREPARABLE: dict[str, Callable[[Path], object]] = {
    "page of both snapshots": lambda at: damage_table(at, "before"),
    "all pages": lambda at: shutil.rmtree(at / "databases"),
    "truncated snapshots": lambda at: [os.truncate(snapshot_path(at, index), 50) for index in snapshot_indexes(at)],
    "deleted snapshots": lambda at: [snapshot_path(at, index).unlink() for index in snapshot_indexes(at)],
    "no older snapshot": lose_older_snapshot_too,
    "gap in the log": cut_log_too,
}


@pytest.mark.parametrize("loss", REPARABLE)
def test_recovered_node_has_all_rows_from_its_older_snapshot(copy: Path, loss: str) -> None:
    older, _ = snapshot_indexes(copy)
    REPARABLE[loss](copy)
    done = run_recover(copy, ACCEPT)
    assert done.exit_code == 0 and f"from snapshot {older} and the log" in done.output
    with start(copy) as store:
        check_rows(store)
        store.node.take_snapshot()
    assert verify(store_of(copy)) == []


@pytest.mark.parametrize("loss", IRREPARABLE)
def test_recovery_refuses_an_unreadable_state_and_changes_nothing(copy: Path, loss: str) -> None:
    IRREPARABLE[loss](copy)
    before = inspect(store_of(copy)), contents(copy)
    for options in ([], [ACCEPT]):
        done = run_recover(copy, *options)
        assert done.exit_code == 1 and "the state of this node can't be read" in str(done.exception)
    with pytest.raises(RecoveryRefused):
        recover(store_of(copy))
    assert (inspect(store_of(copy)), contents(copy)) == before


def test_older_snapshot_is_no_way_out_if_the_log_after_it_is_damaged(copy: Path) -> None:
    use_earlier_files(copy)
    with (
        patch.object(SqliteStorage, "read", side_effect=StorageCorrupt("wrong entry")),
        pytest.raises(RecoveryRefused, match="wrong entry"),
    ):
        recover(store_of(copy))


def test_recovery_reports_that_it_has_not_read_snapshots_in_another_place(copy: Path) -> None:
    (copy / "snapshots").rename(copy / "elsewhere")
    assert "NOT verified" in run_recover(copy).output


def test_damaged_page_that_the_newest_root_has_replaced_needs_no_older_snapshot(copy: Path) -> None:
    (path,) = data_files(copy)
    path.write_bytes(path.read_bytes().replace(b"SQLite format 3", b"SQLite format 4", 2))
    assert verify(store_of(copy)) == []
    recover(store_of(copy))
    with start(copy) as store:
        check_rows(store)


def test_log_that_was_never_cut_replaces_all_snapshots(tmp_path: Path) -> None:
    with closing(OpenedNodes(tmp_path, Structures, lambda _: CONFIG, 1)) as nodes:
        query(nodes["n1"], "CREATE TABLE t AS SELECT 7")
        with patch("geraft.pages.app.DatabasesApp._may_refer", return_value=True):
            assert is_reference(tmp_path / "n1", nodes["n1"].node.take_snapshot())
            nodes.stop("n1")
        shutil.rmtree(tmp_path / "n1" / "databases")
        nodes.start("n1")
        assert query(nodes["n1"], "SELECT * FROM t") == [(7,)]


def test_accepted_damage_leaves_the_other_tables_readable(copy: Path) -> None:
    damage_table(copy, "before")
    assert "REMAINS DAMAGED" in run_recover(copy, ACCEPT, "--accept-damage").output
    with start(copy) as store:
        assert query(store, "SELECT * FROM [after]") == [("row after",)]
        with pytest.raises(geraft.db.Unavailable):
            query(store, "SELECT * FROM [before]")


def test_fallback_keeps_the_damaged_files_and_survives_a_kill_at_each_root(copy: Path, tmp_path: Path) -> None:
    damage_table(copy)
    recover(store_of(copy))
    stopped = shutil.copytree(copy, tmp_path / "stopped", ignore=shutil.ignore_patterns("databases"))
    kept = {path: data for path, data in contents(copy).items() if path.suffix != ".pages"}
    killed: list[Path] = []
    write = RootFile.write

    def copy_and_write(*arguments: Any) -> None:
        killed.append(shutil.copytree(stopped, tmp_path / str(len(killed))))
        shutil.copytree(copy / "databases", killed[-1] / "databases")
        write(*arguments)

    with (
        patch.object(RootFile, "write", copy_and_write),
        patch.object(SnapshotCatalogue, "collect"),
        start(copy) as store,
    ):
        check_rows(store)
    assert kept.items() <= contents(copy).items() and len(killed) >= 3
    for directory in killed:
        assert len(verify(store_of(directory))) == 1, "an unsynced root does not make the damaged snapshot count"
        with start(directory) as store:
            check_rows(store)


def test_damaged_snapshot_stays_until_a_newer_one_is_readable() -> None:
    forgotten: list[int] = []
    catalogue = SnapshotCatalogue(Mock(), NodeExtension(), forget=forgotten.append, found_damaged=Mock(), failed=Mock())
    for index in (10, 20, 30):
        catalogue.recorded(Mock(index=index))
    catalogue.damaged[30] = "a page is missing"
    catalogue.collect()
    assert forgotten == []
    catalogue.recorded(Mock(index=40))
    catalogue.collect()
    assert forgotten == [10, 30]


def test_voters_that_all_lack_pages_fall_back_to_equal_states(cluster: StoppedCluster, tmp_path: Path) -> None:
    with ExitStack() as stack:
        stores = []
        for id in cluster.members:
            use_earlier_files(shutil.copytree(cluster.directory / id, tmp_path / id))
            opened = geraft.open(tmp_path / id, Structures, id=id, members=cluster.members, config=CONFIG)
            stores.append(stack.enter_context(opened))
        for store in stores:
            check_rows(store)
    assert [read_pages(tmp_path / id) for id in cluster.members] == [read_pages(cluster.directory / "n1")] * 3


def test_empty_voters_of_a_recovery_do_not_prevent_the_fallback(copy: Path, cluster: StoppedCluster) -> None:
    recover(store_of(copy), voters=cluster.members)
    app = Mock(spec=DatabasesApp, app=Mock())
    with closing(store_of(copy)) as storage:
        DatabasesExtension(app, app).before_restore(storage.open(), storage.read)
    assert app.snapshots_to_skip.call_args.kwargs == {"reads_all": True}


def test_node_of_geraft_sql_is_recovered_with_a_warning_without_its_snapshots(tmp_path: Path) -> None:
    with geraft.open(tmp_path, Database, id="n1", members={"n1": free_addresses(1)[0]}, config=CONFIG) as tables:
        for name in "ab":
            tables.execute(f"CREATE TABLE {name} AS SELECT 1 AS value")
            tables.node.take_snapshot()
        wait_until("the log is cut", lambda: tables.node.status().log_base_index)
    for path in tmp_path.glob("snapshots/*"):
        path.unlink()
    (warning,) = verify(store_of(tmp_path))
    assert "NOT verified" in warning and "data.db" in warning
