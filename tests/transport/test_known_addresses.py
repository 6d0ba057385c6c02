"""The table of last known addresses, and the connections that use it while a name server fails or a name moves."""

from __future__ import annotations

import gc
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import gevent
import pytest
from name_server import OUTAGES, NameServer, State, name_server
from transport_harness import Peer, wait_until

from geraft.names import join_address, split_address
from geraft.testing.certificates import Certificates
from geraft.testing.cluster import free_addresses
from geraft.transport.protocol import dialer, name_keeper, resolver
from geraft.transport.protocol.dialer import Dialer
from geraft.transport.protocol.resolver import NameNotResolved, host_name, lookup_failure, resolve

FOREVER = 1e6
impatient = pytest.mark.real_limits(connection_fresh_lookup_seconds=0.01, connection_lookup_seconds=FOREVER)


@pytest.fixture
def names() -> Iterator[NameServer]:
    with name_server() as server:
        yield server


@pytest.fixture
def node() -> Iterator[Peer]:
    with Peer("n1") as peer:
        yield peer


def known(names: NameServer, address: str) -> str:
    name = names.add(address)
    resolve(name)
    return name


def reached(node: Peer, name: str) -> str:
    """Connect to the name, and return the address that has accepted the connection."""
    with closing(node.hub.call(dialer.connect, name, FOREVER, timeout_seconds=60)) as sock:
        return join_address(*sock.getpeername())


@impatient
@pytest.mark.parametrize("outage", OUTAGES)
def test_all_known_addresses_are_tried_in_an_outage(names: NameServer, node: Peer, outage: State) -> None:
    name = names.add(node.address)
    names.move(name, *free_addresses(1), node.address)
    resolve(name)
    names.state = outage
    assert [reached(node, name) for _ in range(3)] == [node.address] * 3


@pytest.mark.real_limits(connection_fresh_lookup_seconds=FOREVER, connection_lookup_seconds=FOREVER)
def test_no_connection_waits_for_a_lookup_after_a_failed_one(names: NameServer, node: Peer) -> None:
    name = known(names, node.address)
    names.state = "refuses"
    resolve(name)
    names.state = "silent"
    assert reached(node, name) == node.address


@impatient
@pytest.mark.parametrize("outage", OUTAGES)
def test_errors_name_the_failed_lookup(
    names: NameServer, node: Peer, outage: State, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resolver, "SILENT_SECONDS", 0.01)
    closed = known(names, free_addresses(1)[0])
    names.state = outage
    wait_until(lambda: resolve(closed) and lookup_failure(closed))
    with pytest.raises(ConnectionRefusedError, match=r"can't be resolved .* last known address fails"):
        reached(node, closed)

    def connect_to_unknown() -> None:
        with gevent.Timeout(0.01, TimeoutError("the server does not respond")):
            dialer.connect(names.add(node.address), FOREVER)

    with pytest.raises(NameNotResolved, match="can't be resolved"):
        node.hub.call(connect_to_unknown)


def test_first_connection_after_a_move_avoids_the_server_at_the_old_address(names: NameServer, node: Peer) -> None:
    name = known(names, node.address)
    with Peer("n2") as moved:
        names.move(name, moved.address)
        assert reached(node, name) == moved.address


@pytest.mark.real_limits(connection_fresh_lookup_seconds=0.0)
def test_connection_waits_as_long_as_the_last_lookup_took(
    names: NameServer, node: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resolver, "USUAL_SECONDS_MAX", FOREVER)
    name = known(names, free_addresses(1)[0])
    host_name(name).lookup_seconds = FOREVER
    names.state = "silent"
    names.move(name, node.address)
    node.hub.post(gevent.spawn_later, 0.1, setattr, names, "state", "works")
    assert reached(node, name) == node.address


@impatient
@pytest.mark.parametrize("outage", OUTAGES)
def test_late_answer_ends_the_wait_for_a_black_hole(
    names: NameServer, node: Peer, outage: State, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = known(names, free_addresses(1)[0])
    becomes_writable = dialer._becomes_writable
    attempts: list[Any] = []

    def first_socket_hangs(sock: Any, seconds: float) -> bool:
        attempts.append(sock)
        if sock is not attempts[0]:
            return becomes_writable(sock, seconds)
        names.state = "works"
        gevent.sleep(seconds)
        return False

    monkeypatch.setattr(dialer, "_becomes_writable", first_socket_hangs)
    names.state = outage
    names.move(name, node.address)
    assert reached(node, name) == node.address


@impatient
@pytest.mark.parametrize("has_tls", [False, True])
def test_late_answer_ends_a_connection_to_the_old_address(
    names: NameServer, certificates: Certificates, has_tls: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    ended: list[Any] = []
    monkeypatch.setattr(dialer, "shut", ended.append)
    tls = certificates.tls("n1") if has_tls else None
    with Peer("n1", tls=tls) as node:
        name = known(names, node.address)
        names.state = "silent"
        with closing(node.hub.call(Dialer(1024, tls=tls).connect, node.hub, name, "n1", 60)) as sock:
            names.move(name, *free_addresses(1))
            names.state = "works"
            wait_until(lambda: ended == [sock])


def test_connection_survives_a_name_that_rotates_among_its_addresses(
    names: NameServer, node: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resolver, "ROTATION_SECONDS", FOREVER)
    name = known(names, node.address)
    for address in free_addresses(2):
        names.move(name, address)
        resolve(name)
    with socket.create_connection(split_address(node.address)) as sock:
        dialer._shut_if_moved(sock, host_name(name), 0.0)
        assert sock.send(b"x") == 1


def test_node_keeps_the_names_of_idle_peers_current_and_logs_an_outage(
    names: NameServer, node: Peer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for interval in ("KEEP_SECONDS", "RETRY_SECONDS", "CHECK_SECONDS"):
        monkeypatch.setattr(name_keeper, interval, 0.01)
    name = names.add(node.address)
    names.move(name)
    node.transport.set_peers({"n2": name})
    wait_until(lambda: node.transport.is_unresolved("n2") and "so that member is unreachable" in caplog.text)
    for address in free_addresses(2):
        names.move(name, address)
        wait_until(lambda: host_name(name).places == names.places[name])


def test_silent_lookups_of_a_name_are_limited(names: NameServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resolver, "SILENT_SECONDS", 0.0)
    names.state = "silent"
    name = host_name(names.add("127.0.0.1:1"))
    for _ in range(100):
        name.refresh()
    assert len(name._running) == resolver.LOOKUPS_MAX
    wait_until(lambda: names.lookups.total() == resolver.LOOKUPS_MAX)


def test_table_drops_only_old_names_that_are_not_in_use() -> None:
    used = host_name("used.localhost:1")
    host_name("unused.localhost:1")
    for number in range(resolver.NAMES_MAX):
        host_name(f"other.localhost:{number}")
    gc.collect()
    assert host_name("used.localhost:1") is used
    assert "unused.localhost:1" not in resolver._table


FORK_AND_EXIT = """
import _socket, os, sys
from time import sleep
if sys.argv[1] == "patched":
    from gevent import monkey
    monkey.patch_all()
from geraft.transport.protocol import resolver

def getaddrinfo(host, port, *others):
    if ip is None:
        sleep(1e6)
    return [(2, 1, 6, "", (ip, port))]

_socket.getaddrinfo = getaddrinfo
resolver.LOOKUPS_MAX = 1
ip = "127.0.0.1"
resolver.resolve("a.test:1")
ip = None
assert resolver.resolve("a.test:1") == [("127.0.0.1", 1)]
if os.fork() == 0:
    assert resolver.host_name("a.test:1").places == [("127.0.0.1", 1)]
    ip = "127.0.0.2"
    for _ in range(3000):
        if resolver.resolve("a.test:1") == [(ip, 1)]:
            sys.exit(0)
        sleep(0.01)
    sys.exit(1)
assert os.wait()[1] == 0
"""


@impatient
@pytest.mark.slow
@pytest.mark.parametrize("mode", ["plain", "patched"])
def test_silent_lookup_blocks_neither_a_forked_child_nor_the_exit(mode: str) -> None:
    subprocess.run([sys.executable, "-c", FORK_AND_EXIT, mode], check=True, timeout=120)
