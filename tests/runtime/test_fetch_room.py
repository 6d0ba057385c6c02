"""The rules of FetchRoom, on disks with invented figures. integration/test_room_to_catch_up.py has real disks."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import geraft
from geraft import kv
from geraft.doctor.faults import faults_in
from geraft.doctor.survival import survival_of
from geraft.files import DiskSpace
from geraft.replicated.space_needs import FetchNeed
from geraft.runtime.extension import NodeExtension
from geraft.runtime.snapshots import fetch_room
from geraft.runtime.snapshots.fetch_room import Disk, FetchRoom, NoRoomToFetch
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


def test_fetch_borrows_from_a_large_reserve_but_does_not_grow_into_it(machine: Machine) -> None:
    machine.reserve.wanted_bytes = 4000 * MIB
    assert [machine.fetches(100, free=free) for free in (116, 115)] == [True, False]
    assert [machine.fetches(300, free=free) for free in (1200, 1199)] == [True, False]
    assert machine.fetches(0.1, free=1)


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
