"""Detection of members whose process has exited."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

import gevent
import pytest
from transport_harness import Process, wait_until

from geraft.core.messages import Heartbeat
from geraft.names import join_address
from geraft.testing.cluster import free_addresses
from geraft.transport.members import liveness
from geraft.transport.members.liveness import PeerExitDetector
from geraft.transport.members.multiplexer import ProcessLink


def found_gone(address: str, *, is_connected: bool = False) -> list[str]:
    """Members reported as exited after a connection of n1 has ended."""
    gone: list[str] = []
    looking = PeerExitDetector(lambda member: is_connected, lambda member: address, gone.append)
    looking.connection_ended("n1")
    with gevent.Timeout(60):
        while looking._looked_at:
            gevent.sleep(0.01)
    return gone


def test_a_member_without_connections_whose_port_refuses_has_exited() -> None:
    (address,) = free_addresses(1)
    assert found_gone(address) == ["n1"]


def test_a_member_that_still_listens_has_not_exited() -> None:
    """As with a stopped process, for which the system still accepts connections."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        assert found_gone(join_address(*listening.getsockname())) == []


@pytest.mark.parametrize("address", ["", "known"])
def test_a_member_with_another_connection_has_not_exited(address: str) -> None:
    (free,) = free_addresses(1)
    assert found_gone(free if address else "", is_connected=bool(address)) == []


@pytest.fixture
def pair() -> Iterator[tuple[Process, ExitStack]]:
    """A process with three groups that has received messages from another one, and a function that ends their
    connection."""
    with Process("a", "b", "c") as one, ExitStack() as stack:
        other = stack.enter_context(Process("a", "b", "c", node_id="n2"))
        for process, peer, address in ((one, "n2", other.address), (other, "n1", one.address)):
            for node in process.peers.values():
                node.transport.set_peers({peer: address})
                wait_until(partial(node.has_event, "connected", peer))
        heartbeat = Heartbeat(sender="n2", sender_store="store-n2", term=1, commit_index=0, round=1)
        for group, node in other.peers.items():
            node.transport.send("n1", heartbeat)
            wait_until(partial(one.peers[group].got, Heartbeat))
        yield one, stack


def test_all_groups_are_notified_that_a_process_has_exited(pair: tuple[Process, ExitStack]) -> None:
    one, other = pair
    other.close()
    for node in one.peers.values():
        wait_until(partial(node.has_event, "gone", "n2"))


@pytest.mark.parametrize("up", [True, False], ids=["we reach it", "it reaches us"])
def test_a_process_with_an_open_connection_has_not_exited(
    pair: tuple[Process, ExitStack], monkeypatch: pytest.MonkeyPatch, up: bool
) -> None:
    """Even if a firewall refuses connections to its port."""
    one, _ = pair
    monkeypatch.setattr(liveness, "is_refused", lambda address, seconds: True)
    monkeypatch.setattr(ProcessLink, "up", up)
    one.hub.call(one.multiplexer._check_processes, {("a", "n2")}, timeout_seconds=60.0)
    wait_until(lambda: not one.multiplexer._endings._looked_at)
    assert not any(node.has_event("gone") for node in one.peers.values())
