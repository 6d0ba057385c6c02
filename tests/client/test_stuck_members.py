"""A read leaves a member whose applying stalled before the query, but not one that its own query holds up."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from opened_nodes import OpenedNodes

from geraft import Client, Config, SimpleRaftApp
from geraft.client import remote_route, stuck_members
from geraft.client.cluster_view import ClusterView
from geraft.common.time_limits import time_limits
from geraft.node import attached_routes
from geraft.pb import geraft_pb2 as pb
from geraft.runtime.applying import watchdog
from geraft.threads.native import monotonic

LIMIT_SECONDS = 30.0

apps: dict[bytes, Locking] = {}


class Locking(SimpleRaftApp):
    """Answers a read with its own name. A write of that name, and the read b"slow", hold the lock until may_end."""

    def __init__(self) -> None:
        self.name = b"%d" % id(self)
        self.lock, self.is_holding, self.may_end = threading.Lock(), threading.Event(), threading.Event()
        apps[self.name] = self

    def hold(self) -> None:
        self.is_holding.set()
        self.may_end.wait(2 * LIMIT_SECONDS)

    def process_read(self, request: bytes) -> bytes:
        with self.lock:
            if request == b"slow":
                self.hold()
            return self.name

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        with self.lock:
            if request == self.name:
                self.hold()
            return b""

    def snapshot(self) -> bytes:
        return b""

    def restore(self, snapshot: bytes | None) -> None:
        pass


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[OpenedNodes]:
    apps.clear()
    monkeypatch.setattr(watchdog, "BLOCKING_SECONDS", 0.01)
    is_alive = attached_routes._is_node_alive
    monkeypatch.setattr(
        attached_routes, "_is_node_alive", lambda gateway, storage, by: is_alive(gateway, storage, by + LIMIT_SECONDS)
    )
    with closing(OpenedNodes(tmp_path, Locking, lambda id: Config())) as nodes:
        yield nodes
        for app in apps.values():
            app.may_end.set()


def member(nodes: OpenedNodes, role: str) -> tuple[str, Locking]:
    leader = nodes["n1"].wait_for_leader(LIMIT_SECONDS)
    id = leader if role == "leader" else min(set(nodes.members) - {leader})
    return id, apps[nodes[id].read(b"", "stale")]


def shorten_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("client_attempt_seconds", "client_home_read_seconds", "client_direct_answer_seconds"):
        monkeypatch.setattr(time_limits, name, 0.2)


def reader(nodes: OpenedNodes, id: str, way: str) -> Any:
    if way in ("any", "leader"):
        client = nodes._stack.enter_context(Client(nodes.members.values(), read_from=way))
        client.apply(b"")
        return client
    attached = nodes.open(id, "attach")
    if way == "stream":
        attached._slot().route.direct_reads.close()
    attached.read(b"", "stale")
    return attached


@pytest.mark.slow
@pytest.mark.parametrize(
    ("way", "role"), [("any", "follower"), ("leader", "leader"), ("direct", "leader"), ("stream", "follower")]
)
def test_stale_read_leaves_a_stuck_member(
    nodes: OpenedNodes, monkeypatch: pytest.MonkeyPatch, way: str, role: str
) -> None:
    id, app = member(nodes, role)
    caller = reader(nodes, id, way)
    nodes[id].commit(app.name)
    assert app.is_holding.wait(LIMIT_SECONDS)
    shorten_attempts(monkeypatch)
    for _ in nodes.members:
        assert caller.read(b"", "stale", timeout_seconds=LIMIT_SECONDS) != app.name


@pytest.mark.slow
def test_linearizable_read_leaves_a_follower_that_stalls_just_before_the_query(
    nodes: OpenedNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    id, app = member(nodes, "follower")
    client = reader(nodes, id, "any")
    gate = nodes[id].raft_node._runtime.parts.applier.read_gate
    read: Callable[[bytes], bytes] = gate.read

    def stall_and_read(request: bytes) -> bytes:
        client.commit(app.name)
        app.is_holding.wait(LIMIT_SECONDS)
        return read(request)

    monkeypatch.setattr(gate, "read", stall_and_read)
    shorten_attempts(monkeypatch)
    deadline = monotonic() + LIMIT_SECONDS
    while not app.is_holding.is_set():
        assert monotonic() < deadline
        assert client.read(b"", timeout_seconds=LIMIT_SECONDS) != app.name


@pytest.mark.slow
@pytest.mark.parametrize("way", ["leader", "direct"])
def test_slow_query_that_stalls_the_applying_runs_once(
    nodes: OpenedNodes, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    id, app = member(nodes, "leader")
    caller = reader(nodes, id, way)
    is_checked, decisions = threading.Event(), set()

    def should_leave(*arguments: Any, **options: Any) -> bool:
        has_stalled = bool(nodes[id].status().apply_error)
        leaves = stuck_members.should_leave(*arguments, **options)
        decisions.add(leaves)
        if has_stalled:
            is_checked.set()
        return leaves

    for module in (remote_route, attached_routes):
        monkeypatch.setattr(module, "should_leave", should_leave)
    monkeypatch.setattr(time_limits, "slow_app_seconds", watchdog.BLOCKING_SECONDS)
    shorten_attempts(monkeypatch)
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(caller.read, b"slow", "stale", timeout_seconds=LIMIT_SECONDS)
        assert app.is_holding.wait(LIMIT_SECONDS)
        nodes[id].commit(b"")
        assert is_checked.wait(LIMIT_SECONDS)
        for each in apps.values():
            each.may_end.set()
        assert (answer.result(), decisions) == (app.name, {False})
    assert [each for each in apps.values() if each.is_holding.is_set()] == [app]


OTHER = [pb.PeerStatus(address="127.0.0.1:2")]


@pytest.mark.parametrize(
    ("status", "leaves"),
    [
        pytest.param(pb.StatusRep(is_blocking_reads=True, peers=OTHER), True, id="stall"),
        pytest.param(pb.StatusRep(peers=OTHER), False, id="no stall"),
        pytest.param(pb.StatusRep(apply_error="stuck", is_blocking_reads=False, peers=OTHER), False, id="query"),
        pytest.param(pb.StatusRep(is_blocking_reads=True), False, id="only member"),
        pytest.param(pb.StatusRep(is_blocking_reads=True, role="leader", peers=OTHER), False, id="needed leader"),
    ],
)
def test_status_decides_whether_a_read_leaves(status: pb.StatusRep, leaves: bool) -> None:
    with closing(ClusterView(("127.0.0.1:1",))) as view:
        gateway: Any = SimpleNamespace(view=view, requests=SimpleNamespace(ask=lambda *_: status))
        assert stuck_members.should_leave(gateway, "127.0.0.1:1", 10.0, may_leave_leader=False) is leaves
        assert view.is_stuck("127.0.0.1:1") is leaves
