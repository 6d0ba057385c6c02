"""The rules of FetchRoom, on disks with invented figures. integration/test_room_to_catch_up.py has real disks."""

from __future__ import annotations

import errno
import os
import sqlite3
from contextlib import ExitStack, closing
from dataclasses import asdict
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

import geraft
from geraft import kv
from geraft.doctor.faults import faults_in
from geraft.doctor.survival import survival_of
from geraft.errors import StorageFailed
from geraft.files import DiskSpace
from geraft.replicated.fetch_need import FetchNeed
from geraft.runtime.extension import NodeExtension
from geraft.runtime.snapshots import fetch_room
from geraft.runtime.snapshots.fetch_room import Disk, FetchRoom, NoRoomToFetch
from geraft.runtime.snapshots.snapshot_catalogue import SnapshotCatalogue
from geraft.sql.snapshots import connect, install_copy
from geraft.testing.cluster import free_addresses, wait_until

MIB = 2**20


class Machine:
    """A node with a state of 100 MiB, whose default reserve is 256 MiB."""

    def __init__(self, directory: Path) -> None:
        self.disk = Disk(1, 10_000 * MIB, 0)
        self.app: Any = SimpleNamespace(snapshots_directory=str(directory), save_snapshot=lambda *_: None)
        self.extension: Any = NodeExtension()
        self.reserve: Any = SimpleNamespace(wanted_bytes=0)
        catalogue = SimpleNamespace(kept=[record(100)] * 2, is_fetch_pending=False, collect=lambda: None)
        self.snapshots: Any = SimpleNamespace(
            may_compact=True, is_replacing=False, next_size_bytes=100 * MIB, log_bytes_min=MIB, catalogue=catalogue
        )
        self.room = FetchRoom(self.app, self.extension, self.reserve, self.snapshots, str(directory / "log.db"))

    def leave(self, free: float) -> None:
        self.disk = self.disk._replace(free_bytes=int(free * MIB))

    def missing(self, *, free: float) -> float:
        self.leave(free)
        self.room.measure()
        return self.room.missing_bytes / MIB

    def fetches(self, size: float, *, free: float) -> bool:
        self.leave(free)
        try:
            self.room.save(record(size), iter(()))
        except NoRoomToFetch:
            return False
        return True


def record(size: float) -> Any:
    return SimpleNamespace(index=9, size_bytes=int(size * MIB))


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    machine = Machine(tmp_path)
    monkeypatch.setattr(fetch_room, "measure_disk", lambda _: machine.disk)
    return machine


def test_status_asks_for_a_snapshot_beside_the_reserve(machine: Machine) -> None:
    assert [machine.missing(free=free) for free in (356, 300)] == [0, 56]
    machine.reserve.wanted_bytes = 10 * MIB
    assert [machine.missing(free=free) for free in (110, 100)] == [0, 10]


def test_missing_space_includes_the_larger_reserve_of_an_enlarged_disk(machine: Machine) -> None:
    machine.disk = Disk(1, 1000 * MIB, 0)
    assert machine.missing(free=110) == pytest.approx(100)


def test_snapshot_in_the_making_neither_raises_nor_hides_an_alarm(machine: Machine) -> None:
    machine.snapshots.is_replacing = True
    assert [machine.missing(free=free) for free in (256, 250)] == [0, 6]
    machine.snapshots.is_replacing = False
    assert machine.missing(free=300) == 56
    machine.snapshots.is_replacing = True
    assert machine.missing(free=250) == 56


def test_snapshots_count_on_their_own_disk(machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    machine.app.snapshots_directory = ""
    assert machine.missing(free=1) == 0 and machine.fetches(100, free=1)
    machine.app.snapshots_directory = str(tmp_path.parent)
    disks = {str(tmp_path): machine.disk, str(tmp_path.parent): Disk(2, 10_000 * MIB, 350 * MIB)}
    monkeypatch.setattr(fetch_room, "measure_disk", disks.get)
    assert machine.missing(free=1) == 6 and machine.fetches(100, free=1)


def test_node_with_a_log_in_memory_lacks_no_room(machine: Machine) -> None:
    machine.room = FetchRoom(machine.app, machine.extension, machine.reserve, machine.snapshots, "")
    assert machine.missing(free=1) == 0 and machine.fetches(100, free=1)


@pytest.mark.parametrize(("reserve", "kept"), [(0, 16), (32, 2), (4000, 250)])
def test_fetch_leaves_a_sixteenth_of_the_reserve(machine: Machine, reserve: int, kept: int) -> None:
    machine.extension.before_fetch = lambda size, chunks: (FetchNeed(file_bytes=size), chunks)
    machine.reserve.wanted_bytes = reserve * MIB
    machine.snapshots.catalogue.kept = []
    assert machine.fetches(300, free=300 + kept)
    assert not machine.fetches(300, free=295 + kept)
    assert machine.room.refused_missing_bytes == 5 * MIB + fetch_room.OVERHEAD_BYTES
    assert machine.fetches(0.1, free=1)


@pytest.mark.parametrize("length", [MIB, 200 * MIB], ids=["repository", "file system"])
def test_status_counts_the_space_that_compressed_snapshots_take(machine: Machine, tmp_path: Path, length: int) -> None:
    (tmp_path / "both").write_bytes(os.urandom(MIB))
    os.truncate(tmp_path / "both", length)
    assert machine.missing(free=260) == 0
    assert machine.missing(free=250) == pytest.approx(6.5, abs=0.5)


def test_repository_may_compress_the_first_snapshot_of_a_node(machine: Machine) -> None:
    machine.snapshots.catalogue.kept = []
    assert machine.fetches(100, free=50)


def test_attempt_ends_at_the_limit_and_is_not_repeated(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    written: list[bytes] = []
    machine.app.save_snapshot = lambda chunks, _: written.extend(chunks)
    monkeypatch.setattr(fetch_room, "disk_space", lambda _: DiskSpace((50 - len(written)) * MIB, 256 * MIB))
    machine.leave(50)
    for expected_count in (34, 0):
        written.clear()
        with pytest.raises(NoRoomToFetch, match="Add 71 MB"):
            machine.room.save(record(100), iter([bytes(MIB)] * 100))
        assert len(written) == expected_count
    assert machine.fetches(100, free=116)


def test_full_disk_of_an_undeclared_directory_is_reported_until_a_fetch_succeeds(machine: Machine) -> None:
    machine.app.snapshots_directory = ""
    machine.app.save_snapshot = Mock(side_effect=OSError(errno.ENOSPC, "full"))
    assert not machine.fetches(100, free=5000)
    assert machine.room.refused_missing_bytes == 100 * MIB + fetch_room.OVERHEAD_BYTES
    during_attempt = []
    machine.app.save_snapshot = lambda *_: during_attempt.append(machine.room.refused_index)
    assert machine.fetches(100, free=5000)
    assert (during_attempt, machine.room.refused_index) == ([9], 0)


@pytest.mark.parametrize("writer", ["app", "geraft", "sqlite"])
def test_full_disk_at_the_start_is_not_reported_as_damage(writer: str) -> None:
    errors: dict[str, Any] = {"app": OSError(errno.ENOSPC, ""), "geraft": StorageFailed(""), "sqlite": sqlite3.Error()}
    errors["geraft"].__cause__ = errors["app"]
    errors["sqlite"].sqlite_errorname = "SQLITE_FULL"
    app = Mock(open_snapshot=lambda _: iter(()), install_snapshot=Mock(side_effect=errors[writer]))
    catalogue = SnapshotCatalogue(app, NodeExtension(), forget=Mock(), found_damaged=Mock(), failed=Mock())
    snapshot = Mock(index=9, size_bytes=0, checksum=0)
    with pytest.raises(StorageFailed, match="add disk space"):
        catalogue.recover(Mock(snapshots=[snapshot], base=snapshot, last_entry=snapshot), {})
    assert not catalogue.damaged


def test_sql_installation_reuses_the_space_of_a_wal_without_checkpoint(tmp_path: Path) -> None:
    path, wal = str(tmp_path / "data.db"), tmp_path / "data.db-wal"
    with closing(connect(path)) as database:
        database.execute("PRAGMA journal_mode = WAL")
        database.execute("CREATE TABLE items AS SELECT randomblob(1000000)")
        size_bytes = wal.stat().st_size
        install_copy([database.serialize()], path, database)
        assert wal.stat().st_size <= size_bytes


def test_small_reserve_also_applies_to_the_code_that_writes_the_files(machine: Machine) -> None:
    space, answers = DiskSpace(2 * MIB, 256 * MIB), []
    machine.app.save_snapshot = lambda *_: answers.extend([space.has_room(MIB), space.has_room(MIB + 1)])
    machine.reserve.wanted_bytes = 16 * MIB
    assert machine.fetches(100, free=101)
    assert answers == [True, False] and not space.has_room(MIB)


def test_installation_waits_until_the_spare_snapshot_is_deleted(machine: Machine) -> None:
    machine.extension.before_fetch = lambda size, chunks: (FetchNeed(size, install_bytes=2 * size), chunks)
    assert [machine.fetches(100, free=free) for free in (215, 216)] == [False, True]
    machine.leave(116)
    free_at_installation = []
    machine.app.install_snapshot = lambda _: free_at_installation.append(machine.disk.free_bytes)
    machine.room.install(record(100), lambda _: machine.leave(216))
    assert free_at_installation == [216 * MIB]


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 2, 3])
def test_only_nodes_that_can_miss_writes_have_the_fault(count: int, machine: Machine, tmp_path: Path) -> None:
    members = {f"n{number}": address for number, address in enumerate(free_addresses(count), 1)}
    with ExitStack() as stack:
        nodes: list[Any] = [
            stack.enter_context(geraft.open(tmp_path / id, kv.KeyValueApp, id=id, members=members)) for id in members
        ]
        nodes[0].apply(kv.put("file", bytes(MIB)))
        rooms = [node.raft_node._runtime.parts.fetch_room for node in nodes]
        wait_until("it is measured", lambda: all(room.missing_bytes > 257 * MIB for room in rooms))
        wait_until("all are ready", lambda: not any(node.status().not_ready_reason for node in nodes))
        statuses = [asdict(node.status()) for node in nodes]
    faults = [str(fault) for fault in faults_in(statuses) if "room" in fault.summary]
    expected = [f"{id}: its disk lacks the room to catch up after an absence: 270 MB are missing" for id in members]
    assert faults == (expected if count == 3 else [])


def test_surviving_a_loss_includes_the_return() -> None:
    peers = [{"id": id, "voter": True, "connected": True, "refusal": ""} for id in ("n2", "n3")]
    nodes: list[dict[str, Any]] = [{"id": id, "not_ready_reason": "", "peers": peers} for id in ("n1", "n2", "n3")]
    assert survival_of(nodes, nodes[0]).survives
    nodes[2]["disk_missing_bytes"] = 1
    assert survival_of(nodes, nodes[0]) == (False, "n3 would lack the disk space to catch up afterwards")
