"""A node without credentials serves only its own user, the owner of its store, and root."""

from __future__ import annotations

import errno
import json
import os
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft import Client, MemoryStorage, RaftNode
from geraft.common import platform
from geraft.common.platform import can_find_users_of_peers, user_of_peer
from geraft.kv import KeyValueApp, put
from geraft.security.secret import new_secret
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as other users")]

SITE, GUEST = 54321, 54322
PROGRAM = Path(__file__).with_name("other_user.py")
HEALTH = {"/health": 200, "/ready": 200, "gRPC health": "SERVING"}
SERVED = HEALTH | {"write": "served", "status": "served", "backup": "served", "gRPC": "served", "page": "served"}
REFUSED = HEALTH | dict.fromkeys(SERVED.keys() - HEALTH.keys(), "refused")


def calls_of(user: int, address: str, **environment: str) -> Any:
    command = [sys.executable, PROGRAM, str(user), "call", address]
    return json.loads(subprocess.check_output(command, timeout=120, env=os.environ | environment))


@contextmanager
def node_of(user: int, kind: str, id: str, members: dict[str, str]) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, PROGRAM, str(user), kind, id, json.dumps(members)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as child:
        try:
            yield child
        finally:
            child.kill()


def read_until(child: subprocess.Popen[str], text: str) -> None:
    assert child.stdout is not None
    assert any(text in line for line in child.stdout), f"the process has ended without {text!r}"


def new_node(**options: Any) -> RaftNode:
    (address,) = free_addresses(1)
    return RaftNode(KeyValueApp(), MemoryStorage(), id="n1", bootstrap={"n1": address}, **options)


@pytest.mark.parametrize("kind", ["node", "host"])
def test_other_user_gets_only_the_health_checks(kind: str) -> None:
    (address,) = free_addresses(1)
    with node_of(SITE, kind, "n1", {"n1": address}) as child:
        read_until(child, "started")
        group = "shop" if kind == "host" else ""
        assert [calls_of(user, address, GROUP=group) for user in (SITE, GUEST, 0)] == [SERVED, REFUSED, SERVED]


def test_insecure_node_serves_other_users() -> None:
    with new_node(insecure=True) as node:
        assert calls_of(GUEST, node.address) == SERVED


def test_other_user_with_the_secret_is_served() -> None:
    with new_node(secret=(secret := new_secret())) as node:
        assert calls_of(GUEST, node.address, GERAFT_SECRET=secret)["write"] == "served"


def test_system_that_can_not_answer_serves_other_users(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "_find_tcp_socket", lambda *ends: None)  # a kernel without the module
    with new_node() as node:
        assert calls_of(GUEST, node.address) == SERVED


def test_caller_that_the_kernel_does_not_find_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with new_node() as node, Client([node.address]) as client:
        monkeypatch.setattr(platform, "_find_tcp_socket", lambda *ends: None)
        with pytest.raises(geraft.errors.AccessDenied, match="only its own user"):
            client.apply(put("a", b""))


def test_node_of_root_serves_the_owner_of_its_store() -> None:
    (address,) = free_addresses(1)
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, directory := tempfile.mkdtemp(prefix="geraft-users-", dir="/tmp"))
        os.chown(directory, SITE, SITE)
        stack.enter_context(geraft.open(directory, KeyValueApp, id="n1", members={"n1": address}))
        assert [calls_of(user, address) for user in (SITE, GUEST)] == [SERVED, REFUSED]


@pytest.mark.parametrize("kind", ["node", "host"])
def test_members_of_different_users_log_the_reason(kind: str) -> None:
    members = dict(zip(("n1", "n2"), free_addresses(2), strict=True))
    with node_of(SITE, kind, "n1", members) as first, node_of(GUEST, kind, "n2", members) as second:
        read_until(first, f"only its own user (uid {GUEST})")
        read_until(second, f"only its own user (uid {SITE})")


@contextmanager
def connection_of_guest(listen: str = "127.0.0.1", dial: str = "127.0.0.1", device: bytes = b"") -> Iterator[Any]:
    """Yield a listener, the guest's end of a connection to it, and the accepted end."""
    family, dialled_family = (socket.AF_INET6 if ":" in host else socket.AF_INET for host in (listen, dial))
    if socket.AF_INET6 in (family, dialled_family) and not socket.has_dualstack_ipv6():
        pytest.skip("this machine has no IPv6")
    listener = socket.create_server((listen, 0), family=family, dualstack_ipv6=listen.startswith("::ffff"))
    with listener, socket.socket(dialled_family) as guest:
        os.fchown(guest.fileno(), GUEST, GUEST)
        guest.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device)
        guest.connect((dial, listener.getsockname()[1]))
        with listener.accept()[0] as accepted:
            yield listener, guest, accepted


@pytest.mark.parametrize("device", [b"", b"lo"])
@pytest.mark.parametrize(
    ("listen", "dial"),
    [
        ("127.0.0.1", "127.0.0.1"),
        ("127.0.0.9", "127.0.0.9"),
        ("::1", "::1"),
        ("127.0.0.1", "::ffff:127.0.0.1"),
        ("::ffff:127.0.0.1", "127.0.0.1"),
    ],
)
def test_kernel_names_the_user_for_each_kind_of_address(listen: str, dial: str, device: bytes) -> None:
    with connection_of_guest(listen, dial, device) as (listener, guest, accepted):
        assert can_find_users_of_peers(listener)
        assert user_of_peer(accepted) == GUEST
        guest.shutdown(socket.SHUT_WR)
        assert user_of_peer(accepted) == GUEST


@pytest.mark.parametrize("resets", [False, True])
def test_closed_peer_has_no_user(resets: bool) -> None:
    with connection_of_guest() as (_, guest, accepted):
        guest.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
        guest.close()
        wait_until("the end arrives", lambda: accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) != b"\1")
        with pytest.raises(OSError, match=r"has closed|not connected"):
            user_of_peer(accepted)


def test_listener_at_the_port_of_a_vanished_peer_does_not_stand_for_it() -> None:
    class Vanished:
        def getpeername(self) -> Any:
            return listener.getsockname()

        def getsockname(self) -> Any:
            return "127.0.0.1", 1

    sock: Any = Vanished()
    with socket.create_server(("127.0.0.1", 0)) as listener, pytest.raises(ConnectionResetError):
        user_of_peer(sock)


def test_lack_of_descriptors_does_not_open_a_node_to_all_users(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*ends: object) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(platform, "_find_tcp_socket", fail)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        number = errno.EPROTONOSUPPORT
        assert not can_find_users_of_peers(listener)
        number = errno.EMFILE
        with pytest.raises(OSError, match="open files"):
            can_find_users_of_peers(listener)
