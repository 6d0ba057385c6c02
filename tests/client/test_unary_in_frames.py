"""Unary requests travel in frames, with the checks of gRPC, and over gRPC only to servers that need it."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from transport_harness import Peer, wait_until

from geraft.client import Client
from geraft.client.single_requests import RequestSender
from geraft.errors import AccessDenied, NodeFull, OutcomeUnknown, Rejected, Unreachable, WrongCluster
from geraft.pb import geraft_pb2 as pb
from geraft.security.identity import SecurityRole
from geraft.testing.certificates import Certificates
from geraft.threads.native import monotonic
from geraft.transport.protocol.rpcs import store_metadata
from geraft.transport.serving.authorization import RPC_ROLES


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[Peer]:
    monkeypatch.setattr("geraft.transport.clients.unary_client.KEPT_SECONDS", 3600.0)
    with Peer("n1") as peer:
        yield peer


@pytest.fixture(autouse=True)
def over_grpc(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """The methods that were sent over gRPC. A test fails unless the list is empty at its end."""
    methods: list[str] = []
    send = RequestSender._send
    monkeypatch.setattr(RequestSender, "_send", lambda *args: methods.append(args[2]) or send(*args))
    yield methods
    assert methods == []


@pytest.fixture
def held(node: Peer, monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """Delays the node's status until the event is set."""
    released, status = threading.Event(), node.status()

    def late_status(makes_read: bool = False) -> pb.StatusRep:
        wait_until(released.is_set)  # in a patched process, an event can't wake another hub
        return status

    monkeypatch.setattr(node, "status", late_status)
    yield released
    released.set()


def ask(client: Client, method: str = "Status", seconds: float = 60.0, **options: Any) -> Any:
    request, deadline = pb.StatusReq(), monotonic() + seconds
    requests = client._gateway.requests
    return requests.ask(client.servers[0], method, request, pb.StatusRep, deadline, of_any_cluster=True, **options)


def test_requests_reuse_a_connection_also_after_errors(node: Peer) -> None:
    connections = node.transport.server_limits.unary_connections
    with Client(node.address) as client:
        with pytest.raises(Rejected, match="unknown method 'RequestVote'"):
            ask(client, "RequestVote")
        (slot,) = connections._slots
        with pytest.raises(WrongCluster):
            ask(client, metadata=store_metadata(b"another store"))
        assert ask(client) == node.status()
        assert connections._slots == {slot}
    wait_until(lambda: len(connections) == 0)


def test_slow_request_holds_a_slot_and_delays_no_other(node: Peer, held: threading.Event) -> None:
    questions = node.transport.server_limits.questions
    questions.slots_max = 1
    with ThreadPoolExecutor() as pool, Client(node.address) as client:
        slow = pool.submit(ask, client)
        wait_until(lambda: len(questions) == 1)
        with pytest.raises(NodeFull):
            ask(client)
        held.set()
        assert slow.result() == node.status()
        wait_until(lambda: len(questions) == 0)


def test_request_ends_at_its_deadline_and_closes_its_connection(node: Peer, held: threading.Event) -> None:
    with Client(node.address) as client:
        with pytest.raises(Unreachable, match="no answer in time"):
            ask(client, seconds=0.1)
        wait_until(lambda: len(node.transport.server_limits.unary_connections) == 0)


@pytest.mark.parametrize("changes_something", [False, True])
def test_only_harmless_request_is_repeated_after_a_lost_connection(
    node: Peer, held: threading.Event, changes_something: bool
) -> None:
    limits = node.transport.server_limits
    with ThreadPoolExecutor() as pool, Client(node.address) as client:
        with pytest.raises(Rejected):
            ask(client, "Unknown")  # opens the connection
        asked = pool.submit(ask, client, changes_something=changes_something)
        wait_until(lambda: len(limits.questions) == 1)
        (slot,) = limits.unary_connections._slots
        slot.end()
        held.set()
        assert type(asked.exception()) is (OutcomeUnknown if changes_something else type(None))


@pytest.mark.parametrize("over_socket", [False, True])
def test_roles_are_those_of_grpc(tmp_path: Path, over_socket: bool) -> None:
    certificates, path = Certificates(tmp_path), str(tmp_path / "socket")
    with Peer("n1", tls=certificates.tls("n1")) as node:
        node.transport.listen_unix(path)
        with Client(node.address, tls=certificates.client("read")) as reader, Client(node.address) as stranger:
            for client in (reader, stranger) if over_socket else ():
                client._gateway.dialer.beside = lambda address: path
            assert ask(reader) == node.status()
            for method in node.transport.handlers.unary_methods():
                if RPC_ROLES[f"/geraft.Raft/{method}"] > SecurityRole.READ:
                    with pytest.raises(AccessDenied, match=f"may not call {method}"):
                        ask(reader, method)
            with pytest.raises(AccessDenied, match="TLS only"):
                ask(stranger)


def test_proxy_without_its_node_is_not_asked_over_grpc() -> None:
    ended = threading.Event()

    def close_connections() -> None:
        while not ended.is_set():
            with suppress(TimeoutError):
                proxy.accept()[0].close()

    with socket.create_server(("127.0.0.1", 0)) as proxy, ThreadPoolExecutor() as pool:
        proxy.settimeout(0.02)
        pool.submit(close_connections)
        try:
            with Client(f"127.0.0.1:{proxy.getsockname()[1]}") as client:
                for request in (ask, Client.cluster_info):
                    with pytest.raises(Unreachable):
                        request(client)
        finally:
            ended.set()
