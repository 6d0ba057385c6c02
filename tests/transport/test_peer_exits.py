"""What shows that the process of a member has ended, and what does not."""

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
from geraft.transport import liveness as endings
from geraft.transport.liveness import Endings
from geraft.transport.processes import ProcessLink


def found_gone(address: str, *, is_connected: bool = False) -> list[str]:
    """Who is taken for gone once a connection of n1 has ended."""
    gone: list[str] = []
    looking = Endings(lambda member: is_connected, lambda member: address, gone.append)
    looking.connection_ended("n1")
    with gevent.Timeout(60):
        while looking._looked_at:
            gevent.sleep(0.01)
    return gone


def test_whose_port_refuses_and_who_has_no_connection_is_gone() -> None:
    (address,) = free_addresses(1)
    assert found_gone(address) == ["n1"]


def test_who_still_listens_is_not_gone() -> None:
    """As a process that stands still: the system takes the connection for it."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        assert found_gone(join_address(*listening.getsockname())) == []


@pytest.mark.parametrize("address", ["", "known"])
def test_who_has_another_connection_or_is_no_member_is_not_gone(address: str) -> None:
    (free,) = free_addresses(1)
    assert found_gone(free if address else "", is_connected=bool(address)) == []


@pytest.fixture
def pair() -> Iterator[tuple[Process, ExitStack]]:
    """A process with three groups, whose nodes have heard those of another one; and what ends that."""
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


def test_all_groups_hear_that_a_process_has_ended(pair: tuple[Process, ExitStack]) -> None:
    one, other = pair
    other.close()
    for node in one.peers.values():
        wait_until(partial(node.has_event, "gone", "n2"))


@pytest.mark.parametrize("up", [True, False], ids=["we reach it", "it reaches us"])
def test_a_process_with_which_a_connection_stands_has_not_ended(
    pair: tuple[Process, ExitStack], monkeypatch: pytest.MonkeyPatch, up: bool
) -> None:
    """Though a firewall refuses in its name."""
    one, _ = pair
    monkeypatch.setattr(endings, "is_refused", lambda address, seconds: True)
    monkeypatch.setattr(ProcessLink, "up", up)
    one.hub.call(one.multiplexer._look_for, {("a", "n2")}, timeout_seconds=10.0)
    wait_until(lambda: not one.multiplexer._endings._looked_at)
    assert not any(node.has_event("gone") for node in one.peers.values())
