"""Nodes with little free space. The tests raise the reserve above the free space of the real disk."""

from __future__ import annotations

import os
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("apsw", reason="the extra db installs it")

import geraft
import geraft.db
from geraft import Client, kv
from geraft.client.retry import retry_until
from geraft.doctor.faults import faults_in
from geraft.errors import DiskFull, OutcomeUnknown, StorageFailed
from geraft.files import DiskSpace
from geraft.kv import KeyValueApp
from geraft.replicated.space_needs import UpkeepRoom
from geraft.runtime import disk_reserve, space_reclaimer
from geraft.runtime.disk_reserve import DiskReport
from geraft.runtime.reports.report import explain_disk
from geraft.sql import Database
from geraft.storage import snapshot_repositories
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until
from geraft.threads.native import monotonic

LOW, LOWER, FULL = 1.4, 2.8, 20
"""Reserves, as multiples of the free space."""
ALONE = {"n1": "127.0.0.1:0"}


@pytest.fixture(autouse=True)
def measure_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_reserve, "MEASURE_SECONDS", 0.02)
    monkeypatch.setattr("geraft.pages.file_care.LOOK_SECONDS", 0.02)
    monkeypatch.setattr(space_reclaimer, "FREE_SECONDS", 0.1)


def set_reserve(node: Any, directory: Path, factor: float) -> None:
    size_bytes = int(factor * shutil.disk_usage(directory).free) or 1
    node.raft_node.tune(disk_reserve_bytes=size_bytes)
    wait_until("it is measured", lambda: node.raft_node._runtime.parts.disk.report.reserve_bytes == size_bytes)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Any]:
    with geraft.open(tmp_path / "n1", Structures, id="n1", members=ALONE) as opened:
        yield opened


@pytest.mark.slow
def test_rule_31_database_refuses_growth_then_changes_then_deletes(store: Any, tmp_path: Path) -> None:
    def refuses(sql: str) -> bool:
        before = connection.execute("SELECT count(*), total(number) FROM t").fetchone()
        try:
            connection.execute(sql)
        except geraft.db.Full as error:
            assert str(error).startswith("database or disk is full") and error.sqlite_errorcode == sqlite3.SQLITE_FULL
            connection.rollback()
            assert deleted_files_in(tmp_path) == []
            assert connection.execute("SELECT count(*), total(number) FROM t").fetchone() == before
            return True
        return False

    small, large = (f"INSERT INTO t VALUES (0, zeroblob({size}))" for size in (10**5, 5 * 10**6))
    with closing(geraft.db.connect(store, isolation_level=None, timeout=60)) as connection:
        connection.execute("CREATE TABLE t (number, data)")
        connection.executemany("INSERT INTO t VALUES (?, randomblob(9e5))", [(number,) for number in range(2, 7)])
        set_reserve(store.node, tmp_path, LOW)
        assert refuses(small) and refuses(large) and not refuses("UPDATE t SET number = 9 WHERE number = 2")
        status = store.node.status()
        assert "the disk has no room for new data" in status.explanation
        assert [fault.summary for fault in faults_in([{**vars_of(status), "peers": []}])] == ["its disk is nearly full"]
        set_reserve(store.node, tmp_path, LOWER)
        assert refuses("UPDATE t SET number = 2 WHERE number = 9")
        assert not refuses("DELETE FROM t WHERE number = 3") and not refuses("VACUUM")
        set_reserve(store.node, tmp_path, FULL)
        assert refuses("DELETE FROM t")
        set_reserve(store.node, tmp_path, 0)
        assert not refuses(small) and not refuses(large)


def deleted_files_in(directory: Path) -> list[str]:
    """Return the temporary files that this process has open. Without /proc none is found.

    Deleted data files do not count, as a process keeps those of its last version for a few seconds.
    """
    paths = [os.path.realpath(link) for link in Path("/proc/self/fd").glob("*")]
    deleted = [path for path in paths if path.startswith(str(directory)) and path.endswith("(deleted)")]
    return [path for path in deleted if not path.endswith(".data (deleted)")]


def vars_of(status: geraft.NodeStatus) -> dict[str, Any]:
    return {name: getattr(status, name) for name in status.__slots__}


@pytest.mark.slow
@pytest.mark.real_limits(call_seconds=3600.0)  # no call may wait for space
def test_structures_kv_and_sql_refuse_new_items_and_delete_old_ones(store: Any, tmp_path: Path) -> None:
    with ExitStack() as stack:
        keys = stack.enter_context(geraft.open(tmp_path / "kv", KeyValueApp, id="n1", members=ALONE))
        tables = stack.enter_context(geraft.open(tmp_path / "sql", Database, id="n1", members=ALONE))
        client = stack.enter_context(Client(keys.address))
        notes = store.dict("notes")
        notes["old"] = 1
        tables.execute("CREATE TABLE t (number)")
        for node in (store.node, keys, tables.node):
            set_reserve(node, tmp_path, LOW)
        for add in (
            lambda: notes.update(new=2),
            lambda: client.apply(kv.put("new", b"")),
            lambda: tables.execute("INSERT INTO t VALUES (1)"),
        ):
            with pytest.raises(DiskFull, match="database or disk is full: on n1"):
                add()
        for node in (store.node, keys, tables.node):
            set_reserve(node, tmp_path, LOWER)
        del notes["old"]
        client.apply(kv.delete("old"))
        tables.execute("DELETE FROM t")
        assert dict(notes) == {}


@pytest.mark.slow
def test_rule_31_one_full_disk_of_three_refuses_nothing_and_applies_all(tmp_path: Path) -> None:
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    with ExitStack() as stack:
        stores = {
            id: stack.enter_context(geraft.open(tmp_path / id, Structures, id=id, members=members)) for id in members
        }
        first = stores["n1"].node.wait_for_leader(30)
        full, second, third = stores.pop(first), *stores.values()
        set_reserve(full.node, tmp_path, FULL)
        wait_until("it hands over", lambda: full.node.status().leader_id not in ("", first))
        numbers = full.with_options(exactly_once=True, timeout_seconds=30).list("numbers")
        numbers.append(1)
        wait_until("it applies", lambda: list(full.with_options(consistency="stale").list("numbers")) == [1])

        def is_refused() -> bool:
            try:
                numbers.append(2)
            except DiskFull:
                return True
            return False

        set_reserve(second.node, tmp_path, LOW)
        wait_until("two full disks refuse", is_refused)
        set_reserve(second.node, tmp_path, 0)
        wait_until("the alarm ends", lambda: not is_refused())
        third.node.stop()
        wait_until("the full one is needed for a majority", is_refused)


@pytest.mark.slow
def test_rule_36_leader_keeps_the_room_of_its_followers_and_gives_them_entries(tmp_path: Path) -> None:
    def is_refused(sql: str) -> bool:
        try:
            connection.execute(sql)
        except geraft.db.Full:
            connection.rollback()
            return True
        return False

    def is_cache_refused() -> bool:
        with suppress(DiskFull):
            leader.cache("pages").set("key", 1)
            return False
        return True

    def set_room(room: UpkeepRoom) -> None:
        for follower in stores.values():
            follower.node.raft_node._runtime.parts.app.upkeep_room = lambda: room

    grow, change = "INSERT INTO t VALUES (0, zeroblob(9000))", "UPDATE t SET number = number + 1 WHERE rowid = 1"
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    with ExitStack() as stack:
        stores = {
            id: stack.enter_context(geraft.open(tmp_path / id, Structures, id=id, members=members)) for id in members
        }
        leader = stores.pop(stores["n1"].node.wait_for_leader(30))
        connection = stack.enter_context(closing(geraft.db.connect(leader, isolation_level=None)))
        connection.execute("CREATE TABLE t AS SELECT 2 AS number, '' AS data")
        set_room(UpkeepRoom(0, 2**60))
        wait_until("growth is refused", lambda: is_refused(grow))
        assert not is_refused(change)
        set_room(UpkeepRoom(2**60, 2**60))
        wait_until("changes are refused", lambda: is_refused(change))
        assert not is_cache_refused()
        set_room(UpkeepRoom(2**60, 2**60, 2**60))
        wait_until("caches leave the room of snapshots", is_cache_refused)
        leader.cache("pages").clear()
        index = leader.node.status().commit_index
        wait_until("empty entries follow", lambda: leader.node.status().commit_index > index + 8)
        for follower in stores.values():
            set_reserve(follower.node, tmp_path, 0)
        wait_until("a small reserve gives the room up", lambda: not is_refused(grow))


@pytest.mark.slow
def test_low_node_replaces_both_snapshots_after_its_keys_were_deleted(tmp_path: Path) -> None:
    def sizes() -> list[int]:
        with suppress(FileNotFoundError):
            return [path.stat().st_size // 10**6 for path in (tmp_path / "snapshots").iterdir()]
        return []

    with geraft.open(tmp_path, KeyValueApp, id="n1", members=ALONE) as node:
        for _ in range(2):
            node.apply(kv.put("file", bytes(5 * 10**6)))
            node.take_snapshot()
        set_reserve(node, tmp_path, LOW)
        node.apply(kv.delete("file"))
        wait_until("both are small", lambda: sizes() == [0, 0])


def test_rule_31_refusal_after_an_attempt_with_an_unknown_outcome_is_unknown() -> None:
    errors = [DiskFull("full"), OutcomeUnknown("no answer")]

    def attempt() -> None:
        raise errors.pop()

    with pytest.raises(OutcomeUnknown, match="no answer; last error: full"):
        retry_until(monotonic() + 60, attempt, lambda error: isinstance(error, OutcomeUnknown))


def test_status_warns_while_the_next_snapshot_still_fits() -> None:
    assert explain_disk(DiskReport(), 10**9) == explain_disk(DiskReport(24 * 10**8, 10**8), 10**9) == ""
    assert explain_disk(DiskReport(13 * 10**8, 10**8), 10**9, refers_to_files=True) == ""
    assert explain_disk(DiskReport(12 * 10**8, 10**8), 10**9, refers_to_files=True).startswith("the disk is filling up")
    assert explain_disk(DiskReport(22 * 10**8, 10**8), 10**9).startswith("the disk is filling up: 2200 MB are free")


def test_snapshot_leaves_the_rest_of_the_disk_to_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_repositories, "disk_space", lambda path: DiskSpace(2 * 2**20, 8 * 2**20))
    repository = geraft.FileRepository(tmp_path)
    repository.save(1, [b"small"])
    with pytest.raises(StorageFailed, match="the rest of the disk is kept for the log"):
        repository.save(2, [bytes(2**20)] * 3)
    assert [path.name[-2:] for path in tmp_path.iterdir()] == ["01"]
