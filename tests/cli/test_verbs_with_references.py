"""The verbs that read a node's directory, on a cluster of three whose snapshots refer to the files of its database."""

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from cli_processes import Command
from opened_nodes import OpenedNodes

pytest.importorskip("apsw", reason="the extra db installs it")

from geraft import Config, FileRepository, opening
from geraft.common.versions import FEATURE_LEVEL
from geraft.db import connect
from geraft.pages.snapshots.references import open_stored_snapshot, split_reference
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow  # real nodes are started and asked from the command line

APP = ("--app", "geraft.structures:Structures")
ACCEPT = "--yes-i-accept-that-acknowledged-writes-may-be-lost"
CONFIG = Config(heartbeat_interval_seconds=0.05, election_timeout_seconds=0.4, trailing_entries=1)
SELECT = "SELECT * FROM notes"
OLDER, NEWER, LAST = 1, 3, 4
"""The numbers of the writes after which the two snapshots were taken, and of the last write."""


class History(NamedTuple):
    """What a cluster has stored. The backup has the newer snapshot.

    rows, times: the content after each write, and a time at which the database had it.
    indexes: the index of each snapshot of n3, by the number of its write.
    """

    directory: Path
    backup: Path
    rows: list[Any]
    times: list[str]
    indexes: dict[int, int]


def run(geraft: Command, *arguments: object) -> str:
    done = geraft(*map(str, arguments))
    assert done.returncode == 0, done.stderr
    return done.stdout


def rows_of(store: Any) -> list[Any]:
    with closing(connect(store)) as connection:
        return connection.execute(SELECT).fetchall()


def exported_rows(geraft: Command, directory: Path, *options: str) -> list[Any]:
    target = directory.parent / "exported"
    run(geraft, "db", "export", target, "--force", "--data-dir", directory, *options)
    with closing(sqlite3.connect(target)) as file:
        assert file.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return file.execute(SELECT).fetchall()


def are_references(directory: Path) -> list[bool]:
    repository = FileRepository(directory / "snapshots")
    return [split_reference(repository.open(index))[0] is not None for index in sorted(repository.indexes())]


def files_of(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for folder in ("databases", "snapshots") for path in (directory / folder).iterdir()}


def time_before_next_write(store: Any) -> str:
    """Return the time of the node's last entry, once the cluster's clock has passed it.

    That clock follows the replies of a majority, so on a busy machine it lags behind the clock of this process.
    """
    applier = store.node.raft_node._runtime.parts.applier
    wall_us = applier.time.wall_us

    def has_passed() -> bool:
        store.dict("clock")["tick"] = 0
        return applier.time.wall_us > wall_us

    wait_until("the clock has moved on", has_passed)
    return (datetime.fromtimestamp(0, UTC) + timedelta(microseconds=wall_us)).isoformat()


@contextmanager
def written_cluster(geraft: Command, place: Path) -> Iterator[tuple[OpenedNodes, History]]:
    """Run three nodes with small data files. Only the snapshots of n3 still need some of its files."""
    history = History(place / "n3", place / "backup", [], [], {})
    with pytest.MonkeyPatch.context() as patch, closing(OpenedNodes(place, Structures, lambda id: CONFIG)) as nodes:
        patch.setattr("geraft.pages.files.appender.FILE_BLOCKS_MIN", 64)
        wait_until("the level has risen", lambda: nodes.status("n3").feature_level >= FEATURE_LEVEL)
        with closing(connect(nodes["n3"], isolation_level=None)) as connection:
            connection.execute("CREATE TABLE notes (id INTEGER PRIMARY KEY, text)")
            for number in range(LAST + 1):
                connection.execute(
                    "WITH n (i) AS (SELECT 1 UNION SELECT i + 1 FROM n LIMIT 200)"
                    " INSERT OR REPLACE INTO notes SELECT i, hex(randomblob(1500)) FROM n WHERE (i + ?) % 4",
                    (number,),
                )
                history.rows.append(connection.execute(SELECT).fetchall())
                if number == OLDER:
                    history.indexes[number] = nodes["n3"].node.take_snapshot()
                if number == NEWER:
                    run(geraft, "backup", history.backup, "--seeds", nodes.members["n3"], "--node", nodes.members["n3"])
                    history.indexes[number] = nodes.status("n3").snapshot_index
                history.times.append(time_before_next_write(nodes["n3"]))
        wait_until("the log is cut", lambda: nodes.status("n3").log_base_index)
        assert are_references(history.directory) == [True, True]
        yield nodes, history


@pytest.fixture(scope="module")
def stopped(geraft: Command, tmp_path_factory: pytest.TempPathFactory) -> History:
    """The history of a cluster that has stopped. Tests must not change its files."""
    with written_cluster(geraft, tmp_path_factory.mktemp("stopped")) as (nodes, history):
        nodes.stop("n3")
    return history


@pytest.mark.extended
def test_export_reads_a_running_node_and_starts_a_stopped_one(geraft: Command, tmp_path: Path) -> None:
    with written_cluster(geraft, tmp_path) as (nodes, history):
        for number in (OLDER + 1, LAST):
            assert exported_rows(geraft, history.directory, "--at", history.times[number]) == history.rows[number]
        nodes.stop("n3")
        assert exported_rows(geraft, history.directory, *APP) == history.rows[LAST]


@pytest.mark.extended
@pytest.mark.parametrize("number", [OLDER + 1, LAST])
def test_export_of_an_earlier_time_leaves_the_files_of_a_stopped_node(
    geraft: Command, stopped: History, number: int
) -> None:
    before = files_of(stopped.directory)
    assert exported_rows(geraft, stopped.directory, "--at", stopped.times[number]) == stopped.rows[number]
    assert files_of(stopped.directory) == before


@pytest.mark.extended
def test_stale_export_needs_no_other_node(geraft: Command, stopped: History, tmp_path: Path) -> None:
    directory = shutil.copytree(stopped.directory, tmp_path / "n3")
    assert exported_rows(geraft, directory, "--stale", *APP) == stopped.rows[LAST]


@pytest.mark.extended
def test_replay_writes_the_full_snapshot_and_leaves_the_files(
    geraft: Command, stopped: History, tmp_path: Path
) -> None:
    before, index = files_of(stopped.directory), stopped.indexes[NEWER]
    replay = ("replay", stopped.directory, APP[1], "--snapshot-to")
    run(geraft, *replay, tmp_path / "newer", "--to", index)
    run(geraft, *replay, tmp_path / "last")
    stream = b"".join(open_stored_snapshot(str(stopped.directory / "snapshots"), index))
    assert (tmp_path / "newer").read_bytes() == stream
    last = (tmp_path / "last").read_bytes()
    assert all(text.encode() in last for _, text in stopped.rows[LAST])
    assert files_of(stopped.directory) == before


@pytest.mark.parametrize("has_log", [pytest.param(False, marks=pytest.mark.extended), True])
def test_backup_of_a_reference_is_restored(geraft: Command, stopped: History, tmp_path: Path, has_log: bool) -> None:
    before, directory = files_of(stopped.directory), tmp_path / "n1"
    node = ("--id", "n1", "--data-dir", directory, "--bootstrap", f"n1={free_addresses(1)[0]}", *APP)
    run(geraft, "restore", stopped.backup, *node, *(("--log", stopped.directory) if has_log else ()))
    assert are_references(directory) == [False]
    assert exported_rows(geraft, directory, *APP) == stopped.rows[LAST if has_log else NEWER]
    assert files_of(stopped.directory) == before


def test_node_that_is_recovered_alone_stores_a_second_copy(geraft: Command, stopped: History, tmp_path: Path) -> None:
    directory = shutil.copytree(stopped.directory, tmp_path / "n3")
    run(geraft, "recover", "--data-dir", directory, ACCEPT)
    with opening.open(directory, Structures, id="n3") as store:
        assert rows_of(store) == stopped.rows[LAST]
        wait_until("a snapshot is recorded", lambda: store.node.status().snapshot_index > stopped.indexes[NEWER])
    assert not are_references(directory)[-1]
    shutil.rmtree(directory / "databases")
    with opening.open(directory, Structures, id="n3") as store:
        assert rows_of(store) == stopped.rows[LAST]


@pytest.mark.extended
def test_empty_voters_get_the_database_of_a_recovered_node(geraft: Command, stopped: History, tmp_path: Path) -> None:
    directory = shutil.copytree(stopped.directory, tmp_path / "n3")
    members = dict(zip(("n3", "n4", "n5"), free_addresses(3), strict=True))
    run(geraft, "recover", "--data-dir", directory, ACCEPT, "--voters", ",".join(map("=".join, members.items())))
    with ExitStack() as stack:
        stores = [
            stack.enter_context(opening.open(tmp_path / id, Structures, id=id, members=members, config=CONFIG))
            for id in members
        ]
        for store in stores:
            assert wait_until("the node has caught up", lambda store=store: rows_of(store)) == stopped.rows[LAST]
