"""A node starts gRPC for its first caller. On a busy machine that takes longer than a connection may take."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from geraft import MemoryStorage, RaftNode, to_raft_app
from geraft.client import Client, checked_requests
from geraft.client.server_connections import ServerConnection
from geraft.errors import Unreachable
from geraft.kv import KeyValueApp
from geraft.testing.cluster import free_addresses, wait_until
from geraft.transport.protocol.dialer import channel_options
from geraft.transport.serving import grpc_server

pytestmark = pytest.mark.slow  # each test waits for the start

START_SECONDS = 2.5


@pytest.fixture
def leader_and_follower(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[RaftNode, RaftNode]]:
    make_server = grpc_server._grpc_server

    def make_slowly(*arguments: Any) -> Any:
        time.sleep(START_SECONDS)  # This is the fault under test: a start as slow as on a busy machine.
        return make_server(*arguments)

    def connect_impatiently(*arguments: Any) -> list[tuple[str, int]]:
        """Only the limit for gRPC to connect is under test, not the one for its pings."""
        return list({**dict(channel_options(*arguments)), "grpc.min_reconnect_backoff_ms": 1000}.items())

    monkeypatch.setattr("geraft.transport.protocol.dialer.channel_options", connect_impatiently)
    monkeypatch.setattr(ServerConnection, "send_unary", lambda *_: False)  # as with a server without frames
    monkeypatch.setattr(grpc_server, "_grpc_server", make_slowly)
    members = dict(zip(("n1", "n2"), free_addresses(2), strict=True))
    with ExitStack() as running:
        nodes = {id: RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), id=id, bootstrap=members) for id in members}
        for node in nodes.values():
            running.enter_context(node)
        leader = nodes.pop(nodes["n1"].wait_for_leader(30))
        (follower,) = nodes.values()
        wait_until("both know the leader", lambda: follower.status().leader_id == leader.id, 30)
        yield leader, follower


@pytest.mark.parametrize(
    "ask",
    [
        pytest.param(lambda client, address: client.status(address).id, id="status"),
        pytest.param(lambda client, address: client.get_config(address), id="config"),
        pytest.param(lambda client, address: b"".join(client.backup(address).pieces), id="backup"),
    ],
)
def test_first_request_waits_for_grpc(
    leader_and_follower: tuple[RaftNode, RaftNode], ask: Callable[[Client, str], Any]
) -> None:
    leader, _ = leader_and_follower
    with Client(leader.address, timeout_seconds=30) as client:
        assert ask(client, leader.address)


def test_forwarded_request_waits_for_grpc(leader_and_follower: tuple[RaftNode, RaftNode]) -> None:
    _, follower = leader_and_follower
    follower.transfer_leadership(follower.id, timeout_seconds=30)
    wait_until("the follower leads", lambda: follower.status().role == "leader", 30)


def test_wait_for_grpc_ends_with_the_timeout(leader_and_follower: tuple[RaftNode, RaftNode]) -> None:
    leader, _ = leader_and_follower
    with Client(leader.address) as client, pytest.raises(Unreachable):
        client.status(leader.address, timeout_seconds=START_SECONDS / 2)


def test_attempt_that_meets_the_deadline_keeps_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    silent = Unreachable("it does not respond")
    silent.is_unresponsive = True
    errors = [silent, Unreachable("no answer in time")]

    def ask() -> None:
        raise errors.pop(0)

    monkeypatch.setattr(checked_requests, "monotonic", lambda: 0.0 if errors else 10.0)
    with pytest.raises(Unreachable) as raised:
        checked_requests._repeat_while_unresponsive(ask, 10.0)
    assert raised.value is silent
