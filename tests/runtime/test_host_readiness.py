"""A RaftHost is ready only while all groups that it should run are ready, over HTTP and over gRPC."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from runtime_parts import QUICK, Journal, in_thread, wait_until

from geraft import MemoryStorage, RaftHost, RaftNode, SqliteStorage
from geraft.errors import GeraftError, NodeStopped, StorageFailed
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

READY = (200, "SERVING", "SERVING")
NOT_READY = (503, "NOT_SERVING", "NOT_SERVING")
UNKNOWN = (404, "NOT_FOUND", "SERVICE_UNKNOWN")
status_name = health_pb2.HealthCheckResponse.ServingStatus.Name


class Disk(SqliteStorage):
    is_broken = False

    def write(self, *arguments: Any) -> None:
        if self.is_broken:
            raise StorageFailed("input/output error")
        super().write(*arguments)


class Host:
    """A running host, and the checks of its operator."""

    def __init__(self, host: RaftHost, channel: grpc.Channel, directory: Path) -> None:
        self.host = host
        self.directory = directory
        self.health = health_pb2_grpc.HealthStub(channel)
        self.disks: dict[str, Disk] = {}

    def node(self, group: str, **options: Any) -> RaftNode:
        self.disks[group] = Disk(str(self.directory / f"{group}.db"))
        options = options or {"bootstrap": {"n1": self.host.address}}
        return self.host.node(group, Journal(), self.disks[group], id="n1", **options)

    def start(self, group: str, **options: Any) -> RaftNode:
        node = self.node(group, **options).start()
        wait_until(lambda: self.readiness(group) == READY)
        return node

    def fail(self, group: str) -> None:
        """Break the group's store, and wait until its node has left the network."""
        node = self.host.nodes[group]
        self.disks[group].is_broken = True
        with pytest.raises(GeraftError):
            node.apply(b"lost", 20)
        life = node._runtime.life
        wait_until(lambda: life.offline is not None and life.offline.is_set())

    def get(self, path: str) -> tuple[int, str]:
        with closing(HTTPConnection(self.host.address, timeout=30)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode().strip()

    def readiness(self, group: str = "") -> tuple[int, str, str]:
        """Return the answers of /ready, Check and Watch, for the host or for one group."""
        suffix = f"/{group}" if group else ""
        request = health_pb2.HealthCheckRequest(service=f"geraft.Raft{suffix}")
        try:
            checked = status_name(self.health.Check(request, timeout=30).status)
        except grpc.RpcError as error:
            checked = error.code().name
        watch = self.health.Watch(request, timeout=30)
        watched = status_name(next(watch).status)
        watch.cancel()
        return self.get(f"/ready{suffix}")[0], checked, watched


@pytest.fixture
def host(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Host]:
    """A host in which the group ann is ready, and the group bob has no node yet."""
    (address,) = free_addresses(1)
    with (
        RaftHost(address, config=QUICK).start(groups=getattr(request, "param", ("ann", "bob"))) as running,
        grpc.insecure_channel(address) as channel,
    ):
        made = Host(running, channel, tmp_path)
        made.start("ann")
        yield made


@pytest.mark.parametrize("host", [()], indirect=True)
def test_undeclared_group_counts_only_while_its_node_runs(host: Host) -> None:
    host.start("bob")
    host.fail("bob")
    assert (host.readiness(), host.readiness("bob")) == (READY, UNKNOWN)
    (absent,) = free_addresses(1)
    with host.node("cem", bootstrap={"n1": host.host.address, "n2": absent}):
        assert host.readiness() == NOT_READY
    assert host.readiness() == READY


def test_failed_group_keeps_the_host_unready_until_its_new_node_is_ready(host: Host) -> None:
    host.start("bob")
    host.fail("bob")
    assert [host.readiness(group) for group in ("", "ann", "bob")] == [NOT_READY, READY, NOT_READY]
    assert host.get("/ready") == (503, "no: the node of a group has failed or has not started yet")
    assert host.get("/health") == (200, "yes")
    node = host.node("bob")
    assert host.readiness() == NOT_READY
    node.start()
    wait_until(lambda: host.readiness() == READY)


@pytest.mark.parametrize("step", ["store", "transport"])
def test_failed_start_keeps_the_host_unready(step: str, host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*arguments: object) -> None:
        raise StorageFailed("input/output error")

    with monkeypatch.context() as patch, pytest.raises(StorageFailed):
        if step == "store":
            patch.setattr(Disk, "open", fail)
        else:
            patch.setattr("geraft.transport.transport.Transport.start", fail)
        host.node("bob").start()
    assert (host.readiness(), host.readiness("bob")) == (NOT_READY, NOT_READY)
    host.start("bob")
    assert host.readiness() == READY


def test_failed_group_counts_after_its_stop_until_it_is_forgotten(host: Host) -> None:
    with host.start("bob"):
        host.fail("bob")
    assert host.readiness() == NOT_READY
    host.host.forget("bob")
    assert (host.readiness(), host.readiness("bob")) == (READY, UNKNOWN)


def test_declared_group_without_a_node_can_be_forgotten(host: Host) -> None:
    assert host.readiness() == NOT_READY
    host.host.forget("bob")
    assert (host.readiness(), host.readiness("bob")) == (READY, UNKNOWN)


@pytest.mark.parametrize("is_started", [False, True])
def test_stopped_group_does_not_count(is_started: bool, host: Host) -> None:
    node = host.start("bob") if is_started else host.node("bob")
    node.stop()
    with pytest.raises(NodeStopped):
        node.start()
    assert (host.readiness(), host.readiness("bob")) == (READY, UNKNOWN)


def test_starting_group_counts_until_it_is_stopped(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    is_opening, may_open = threading.Event(), threading.Event()

    def open_slowly(disk: Disk) -> Any:
        is_opening.set()
        may_open.wait(30)
        return SqliteStorage.open(disk)

    monkeypatch.setattr(Disk, "open", open_slowly)
    node = host.node("bob")
    thread, _ = in_thread(node.start)
    try:
        assert is_opening.wait(30)
        assert host.readiness() == NOT_READY
        node.stop(0.01)
    finally:
        may_open.set()
        thread.join(30)
    assert (host.readiness(), host.readiness("bob")) == (READY, UNKNOWN)


def test_repeated_stop_of_an_earlier_node_does_not_hide_a_failure(host: Host) -> None:
    earlier = host.start("bob")
    host.host.forget("bob")
    host.start("bob")
    host.fail("bob")
    earlier.stop()
    assert host.readiness() == NOT_READY


def test_watch_reports_each_change_of_the_host(host: Host) -> None:
    watch = host.health.Watch(health_pb2.HealthCheckRequest(service="geraft.Raft"), timeout=60)
    assert status_name(next(watch).status) == "NOT_SERVING"
    for change, expected in ((host.start, "SERVING"), (host.fail, "NOT_SERVING"), (host.start, "SERVING")):
        change("bob")
        assert status_name(next(watch).status) == expected
    host.host.stop()
    assert [status_name(answer.status) for answer in watch] == ["NOT_SERVING"]


def test_node_that_was_removed_from_its_cluster_does_not_count(host: Host) -> None:
    (address,) = free_addresses(1)
    members = {"n1": host.host.address, "n2": address}
    with RaftHost(address, config=QUICK) as other:
        remaining = other.node("bob", Journal(), MemoryStorage(), id="n2", bootstrap=members).start()
        host.start("bob", bootstrap=members).apply(b"first", 30)
        remaining.remove_server("n1", timeout_seconds=30)
        wait_until(lambda: (host.readiness("bob"), host.readiness()) == (NOT_READY, READY))
