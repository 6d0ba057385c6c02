"""gRPC channels resolve host names with the system's resolver, as connections in frames do."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from transport_harness import Peer, Process, wait_until

from geraft.core.messages import HeartbeatReply
from geraft.errors import Unreachable
from geraft.names import split_address
from geraft.security.tls import Tls
from geraft.service import run_in_grpc
from geraft.testing.certificates import Certificates
from geraft.testing.cluster import free_addresses
from geraft.transport.protocol import dialer, resolver
from geraft.transport.protocol.dialer import Dialer, LazyChannel
from geraft.transport.protocol.unary_call import UnaryCall, error_for_caller

NAME = "pi1.localhost:7001"
ask_system = resolver._ask_system


class NameService:
    """Stands in for the system's resolver. It also chooses the ports, as a machine may have one loopback address."""

    def __init__(self) -> None:
        self.places: list[Any] = []
        self.lookups = 0
        self.answers = True

    def resolve(self, address: str, flags: int = 0) -> list[Any]:
        if address != NAME:
            return ask_system(address, flags)
        places = self.places
        self.lookups += 1
        wait_until(lambda: self.answers)
        if not places:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return places


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> NameService:
    service = NameService()
    monkeypatch.setattr(resolver, "_ask_system", service.resolve)
    resolver._table.pop(NAME, None)
    monkeypatch.setattr(dialer, "REFRESH_SECONDS", 0.0)
    return service


@contextmanager
def opened(tls: Tls | None = None, id: str = "") -> Iterator[LazyChannel]:
    channel = Dialer(2**20, tls=tls).channel(NAME, id)
    try:
        yield channel
    finally:
        run_in_grpc(channel.close)


def send(channel: LazyChannel, timeout_seconds: float = 60) -> list[Any]:
    """Start a call, and return the list that will get "answered" or the error."""
    ended: list[Any] = []

    def failed(error: Exception) -> None:
        ended.append(error_for_caller(error, NAME, has_secret=False, changes_state=True))

    def start() -> None:
        call = UnaryCall(channel, "RequestClusterInfo", b"", timeout_seconds=timeout_seconds)
        call.on_end(lambda encoded: "answered", ended.append, failed)

    run_in_grpc(start)
    return ended


def outcome(ended: list[Any]) -> Any:
    wait_until(lambda: ended)
    return ended[0]


@pytest.mark.parametrize("has_ipv6", [False, True])
def test_channel_tries_all_addresses_of_a_name(names: NameService, has_ipv6: bool) -> None:
    host, closed = split_address(free_addresses(1)[0])
    with Peer("n1") as node, opened() as channel:
        names.places = [("::1", closed, 0, 1) if has_ipv6 else (host, closed), split_address(node.address)]
        assert outcome(send(channel)) == "answered"


def test_channel_to_a_name_checks_the_certificate(names: NameService, certificates: Certificates) -> None:
    tls = certificates.tls("n2")
    with Peer("n1", tls=certificates.tls("n1")) as node, opened(tls, "n1") as right, opened(tls, "n3") as wrong:
        names.places = [split_address(node.address)]
        assert outcome(send(right)) == "answered"
        assert isinstance(outcome(send(wrong)), Unreachable)


def test_unknown_name_is_unreachable_until_it_resolves_and_then_keeps_its_address(names: NameService) -> None:
    with Peer("n1") as node, opened() as channel:
        error = outcome(send(channel))
        assert isinstance(error, Unreachable)
        assert str(error) == f"{NAME}: the name pi1.localhost can't be resolved (Name or service not known)"
        names.places = [split_address(node.address)]
        assert outcome(send(channel)) == "answered"
        names.places = []
        while names.lookups < 5:
            assert outcome(send(channel)) == "answered"


def test_hanging_lookup_blocks_no_sender_and_ends_calls_at_their_timeout(names: NameService) -> None:
    with Peer("n1") as node, opened() as channel:
        names.places, names.answers = [split_address(node.address)], False
        patient = send(channel)
        assert "can't be resolved (no answer in time)" in str(outcome(send(channel, 0.01)))
        names.answers = True
        assert outcome(patient) == "answered"


@pytest.mark.parametrize("answers", [True, False])
@pytest.mark.real_limits(connection_fresh_lookup_seconds=0.01)
def test_new_channel_uses_the_known_address_in_an_outage(names: NameService, answers: bool) -> None:
    """Each fetch of a snapshot has a new channel."""
    with Peer("n1") as node:
        names.places = [split_address(node.address)]
        node.hub.call(dialer.connect, NAME, 60).close()
        names.places, names.answers = [], answers
        with opened() as channel:
            assert outcome(send(channel)) == "answered"
        names.answers = True


def test_first_call_after_an_idle_time_uses_the_new_address(
    names: NameService, monkeypatch: pytest.MonkeyPatch
) -> None:
    with opened() as channel:
        monkeypatch.setattr(dialer, "IDLE_SECONDS", -1.0)
        for _ in range(2):
            with Peer("n1") as node:
                names.places = [split_address(node.address)]
                assert outcome(send(channel)) == "answered"


def test_streams_between_hosts_follow_a_changed_address(names: NameService) -> None:
    names.places = [split_address(free_addresses(1)[0])]
    with Process("a", node_id="n1") as one, Process("a", node_id="n2") as two:
        sender = two.peers["a"]
        sender.transport.set_peers({"n1": NAME})
        wait_until(lambda: sender.transport.send("n1", sender.heartbeat(1)) or names.lookups >= 2)
        names.places = [split_address(one.address)]
        wait_until(lambda: sender.transport.send("n1", sender.heartbeat(1)) or sender.got(HeartbeatReply))
