"""A process that has a node's directory calls that node through the socket in it."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import geraft
from geraft.client.server_connections import ServerConnection
from geraft.errors import AccessDenied
from geraft.kv import KeyValueApp
from geraft.node.directory_client import directory_client
from geraft.opening import storage_in
from geraft.security.secret import SecretTls, new_secret
from geraft.storage.store_lock import holder_of
from geraft.testing.cluster import free_addresses, wait_until
from geraft.testing.namespaces import unavailable
from geraft.transport.serving.unix_socket import listen_unix

pytestmark = pytest.mark.slow


@pytest.mark.linux
@pytest.mark.parametrize(("ids", "role"), [("n1", "spawn"), ("n1 n2 n3", "")])
def test_commands_and_pages_work_in_a_second_container(tmp_path: Path, ids: str, role: str) -> None:
    for package in ("geraft_django", "geraft_flask", "sqlalchemy"):
        pytest.importorskip(package, reason="make .venv/dev installs it")
    if reason := unavailable():
        pytest.skip(f"there can be no network namespaces here: {reason}")
    command = ["unshare", "--net", sys.executable, str(Path(__file__).with_name("second_container.py")), *ids.split()]
    subprocess.run(command, cwd=tmp_path, env={**os.environ, "GERAFT_ROLE": role}, timeout=580, check=True)


@pytest.fixture(params=["frames", "grpc"])
def each_carrier(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "grpc":
        monkeypatch.setattr(ServerConnection, "send_unary", lambda *_: False)


def run_node(directory: Path, address: str, secret: str = "") -> geraft.OpenedNode:
    node = geraft.open(directory, KeyValueApp, id="n1", members={"n1": address}, secret=secret)
    wait_until("the address in the lock file", lambda: holder_of(node.lock_path)[1])
    return node


def client_of(directory: Path, tls: SecretTls | None = None) -> geraft.Client:
    storage = storage_in(directory)
    return directory_client(storage, (), exactly_once=False, message_bytes_max=2**24, tls=tls, timeout_seconds=30.0)


@pytest.mark.usefixtures("each_carrier")
def test_admin_requests_need_the_secret_at_the_socket_too(tmp_path: Path) -> None:
    (address,), secret = free_addresses(1), new_secret()
    with run_node(tmp_path, address, secret):
        with client_of(tmp_path, SecretTls(secret)) as client:
            assert client.status(address).id == "n1"
        for tls in (None, SecretTls(new_secret())):
            with client_of(tmp_path, tls) as client, pytest.raises(AccessDenied):
                client.take_snapshot(address)


@pytest.mark.usefixtures("each_carrier")
def test_client_follows_a_replaced_directory_and_uses_the_port_if_the_socket_is_dead(tmp_path: Path) -> None:
    (address,), directory = free_addresses(1), tmp_path / "n1"
    with run_node(directory, address) as node, client_of(directory) as client:
        assert client.status(address).id == "n1"
        node.stop()
        shutil.copytree(directory.rename(tmp_path / "earlier"), directory)
        with run_node(directory, address):
            assert client.status(address).id == "n1"
            listen_unix(storage_in(directory).socket_path).close()
            assert client.status(address).id == "n1"
