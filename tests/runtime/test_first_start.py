"""After a failed first start, the corrected one works with the same store."""

from __future__ import annotations

import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from runtime_parts import QUICK, Journal, wait_until

from geraft import FileStorage, RaftNode, RocksdbStorage, SqliteStorage
from geraft.errors import AddressInUse, BootstrapRefused, ConfigError
from geraft.storage.base import RaftStorage
from geraft.testing.cluster import free_addresses


def node(storage: RaftStorage, **arguments: Any) -> RaftNode:
    return RaftNode(Journal(), storage, **{"id": "n1", "config": QUICK, **arguments})


@pytest.mark.parametrize(
    ("address", "error", "says"),
    [
        ("no-such-host.invalid:7001", ConfigError, "can't listen on"),
        ("192.0.2.1:7001", ConfigError, r"this machine has no such address.* listen on 0\.0\.0\.0:7001"),
        ("taken", AddressInUse, "is in use"),
    ],
)
def test_nothing_is_written_before_the_address_is_checked(
    tmp_path: Path, address: str, error: type[Exception], says: str
) -> None:
    path, (good,) = tmp_path / "log.db", free_addresses(1)
    with socket.create_server(("127.0.0.1", 0)) as other:
        taken = f"127.0.0.1:{other.getsockname()[1]}"
        with pytest.raises(error, match=says):
            node(SqliteStorage(path), bootstrap={"n1": taken if address == "taken" else address}).start()
    storage = SqliteStorage(path)
    state = storage.open()
    storage.close()
    assert state.identity is None
    with node(SqliteStorage(path), bootstrap={"n1": good}) as corrected:
        assert corrected.apply(b"x")


@pytest.mark.slow
@pytest.mark.parametrize("make", [SqliteStorage, FileStorage, RocksdbStorage])
def test_store_of_an_incomplete_first_start_accepts_a_corrected_list(
    tmp_path: Path, make: Callable[[Path], RaftStorage]
) -> None:
    """The other founders were never reachable, so nobody has voted and nothing was acknowledged."""
    if make is RocksdbStorage:
        pytest.importorskip("rocksdict", reason="needs the extra rocksdb")
    mine, wrong = free_addresses(2)
    path = tmp_path / "log"
    for mistaken in (
        {"bootstrap": {"n1": mine, "n2": wrong}},
        {"bootstrap": {"n1": mine, "n3": wrong}},
        {"bootstrap": {"n1": mine, "n2": wrong}, "cluster_name": "misspelt"},
        {"bootstrap": {"n2": mine, "n1": wrong}, "id": "n2"},
    ):
        with node(make(path), **mistaken) as alone:
            assert not alone.status().leader_id
    with node(make(path), bootstrap={"n1": mine}) as corrected:
        assert corrected.apply(b"x")
        assert [member.id for member in corrected.cluster_info().members] == ["n1"]
    with pytest.raises(BootstrapRefused, match="already holds the state"):
        node(make(path), bootstrap={"n1": mine}, cluster_name="misspelt").start()


def test_store_that_has_taken_part_accepts_no_other_list(tmp_path: Path) -> None:
    one, two, three = free_addresses(3)
    members = {"n1": one, "n2": two, "n3": three}
    with (
        node(SqliteStorage(tmp_path / "n1.db"), bootstrap=members) as first,
        node(SqliteStorage(tmp_path / "n2.db"), id="n2", bootstrap=members) as second,
        node(SqliteStorage(tmp_path / "n3.db"), id="n3", bootstrap=members),
    ):
        first.apply(b"x", timeout_seconds=20)
        second.read(b"", timeout_seconds=20)
    for id, address in (("n1", one), ("n2", two)):
        with pytest.raises(BootstrapRefused, match="already holds the state"):
            node(SqliteStorage(tmp_path / f"{id}.db"), id=id, bootstrap={id: address}).start()


def test_moved_node_does_not_need_its_first_address(tmp_path: Path) -> None:
    """Another process may use that address by now. The log has the node's own address."""
    first, now = free_addresses(2)
    storage, founders = SqliteStorage(tmp_path / "log.db"), {"n1": first}
    with node(storage, bootstrap=founders) as founder:
        assert founder.apply(b"x")
    with node(storage, bootstrap=founders, advertise=now) as moved:
        wait_until(lambda: moved.cluster_info().members[0].address == now)
    host, _, port = first.rpartition(":")
    with socket.create_server((host, int(port))), node(storage, bootstrap=founders) as again:
        assert again.address == now and again.apply(b"y")
