"""A cluster with certificates keeps working while they are replaced, and while it is switched to TLS."""

from __future__ import annotations

import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from node_stories import BRISK, Nodes

import geraft
from geraft import Client, MemoryStorage
from geraft.errors import JoinRefused
from geraft.kv import commands
from geraft.security.authority import CertificateAuthority, write_credentials
from geraft.security.identity import SecurityRole, TlsIdentity
from geraft.security.tls import Plain, Tls
from geraft.structures import Structures
from geraft.testing.certificates import Certificates
from geraft.testing.cluster import free_addresses, wait_until


class Writer:
    """Writes one value after the other until it is stopped. Each must be applied exactly once."""

    def __init__(self, client: Client, key: str) -> None:
        self._client = client
        self._key = key
        self._ending = False
        self.written = 0
        self.error: Exception | None = None
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        try:
            while not self._ending:
                self._client.apply(commands.put(f"{self._key}-{self.written}", b"x"))
                self.written += 1
                time.sleep(0.005)  # a moderate load
        except Exception as error:
            self.error = error

    def goes_on(self) -> None:
        before = self.written
        wait_until("a write comes through", lambda: self.error or self.written > before + 2, 60.0)
        assert self.error is None, self.error

    def end(self) -> None:
        self._ending = True
        self._thread.join(60.0)
        assert self.error is None, self.error


@contextmanager
def writing(nodes: Nodes, key: str, tls: Tls | str | None = None) -> Iterator[Writer]:
    """Uses a session, as otherwise the last write on a closed connection would have an unknown outcome."""
    with Client(nodes.members.values(), 60.0, exactly_once=True, tls=tls) as client:
        writer = Writer(client, key)
        try:
            yield writer
        finally:
            writer.end()
        for number in range(writer.written):
            assert client.read(commands.get(f"{key}-{number}"))


@pytest.mark.slow
def test_all_certificates_and_the_authority_are_replaced_under_load(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("geraft.security.tls.WATCH_SECONDS", 1e6)  # no background thread reloads the files
    old, new = CertificateAuthority.new("bank"), CertificateAuthority.new("bank")
    owners = {id: TlsIdentity("bank", SecurityRole.MEMBER, id) for id in ("n1", "n2", "n3")}
    owners["ann"] = TlsIdentity("bank", SecurityRole.WRITE, "ann")

    def write(by: CertificateAuthority, *believed: CertificateAuthority) -> None:
        for name, identity in owners.items():
            write_credentials(str(tmp_path / name), *by.issue(identity), b"".join(each.pem for each in believed))

    write(old, old)
    credentials = {name: Tls(tmp_path / name) for name in owners}
    nodes = Nodes(config=replace(BRISK, acceptable_pause_seconds=60.0))  # also while the members connect again
    for id in nodes.members:
        nodes.make(id, tls=credentials[id]).start()
    try:
        term = nodes.leader().status().term
        with writing(nodes, "a", credentials["ann"]) as writer:
            for by, *believed in ((old, old, new), (new, old, new), (new, new)):
                writer.goes_on()
                write(by, *believed)
                for tls in credentials.values():
                    assert tls.refresh()
            writer.goes_on()
            gates = [node._runtime.transport._server._port._terminator for node in nodes.nodes.values()]  # type: ignore[union-attr]
            wait_until(
                "the old connections have ended",
                lambda: all(sock._root == _der(new) for gate in gates if gate for sock in list(gate._open)),
            )
            writer.goes_on()
        assert nodes.leader().status().term == term
    finally:
        nodes.stop()


def _der(authority: CertificateAuthority) -> bytes:
    import ssl

    return ssl.PEM_cert_to_DER_cert(authority.pem.decode())


def test_node_without_a_certificate_is_rejected_at_once(certificates: Certificates) -> None:
    nodes = Nodes(1)
    nodes.make("n1", tls=certificates.member("n1")).start()
    try:
        joining = {"bootstrap": None, "join": nodes.members.values(), "listen": "127.0.0.1:0"}
        stranger = nodes.make("n2", **joining)
        with pytest.raises(JoinRefused, match=r"takes TLS only: .* pass tls="):
            stranger.start(1000.0)
        nodes.make("n2", **joining, tls=certificates.member("n2")).start()
        wait_until("both are voters", lambda: len(nodes["n1"].cluster_info().members) == 2)
    finally:
        nodes.stop()


def test_attached_processes_reach_the_node_over_tls(certificates: Certificates, tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    ours = {"id": "n1", "members": {"n1": address}, "tls": certificates.member("n1")}
    with (
        geraft.open(tmp_path, Structures, **ours) as owner,  # type: ignore[call-overload]
        geraft.open(tmp_path, Structures, **ours, role="attach") as attached,  # type: ignore[call-overload]
    ):
        attached.dict("colors")["sky"] = "blue"
        assert owner.dict("colors")["sky"] == "blue"
        assert attached.node.attached_at is not None


FORKS = """
import os, sys
from geraft import MemoryStorage, RaftNode, to_raft_app
from geraft.kv import KeyValueApp, decode_value, get, put

address, credentials = sys.argv[1:]
with RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), id="n1", bootstrap={"n1": address}, tls=credentials) as node:
    node.apply(put("by", b"parent"), 30)
    child = os.fork()
    if not child:
        try:
            print(decode_value(node.read(get("by"), timeout_seconds=30)), flush=True)
            node.apply(put("by", b"child"), 30)
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    print(decode_value(node.read(get("by"), timeout_seconds=30)))
"""


@pytest.mark.slow
def test_a_forked_child_reaches_the_node_of_its_parent_over_tls(certificates: Certificates) -> None:
    done = subprocess.run(
        [sys.executable, "-c", FORKS, *free_addresses(1), certificates.member("n1")],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.stdout == "b'parent'\nb'child'\n", done.stderr


@pytest.mark.slow
@pytest.mark.real_limits("client", "connection")  # a request may get no answer while the nodes change their protocol
def test_running_cluster_is_switched_to_tls_and_back(certificates: Certificates) -> None:
    stores = {f"n{number}": MemoryStorage() for number in (1, 2, 3)}
    nodes = Nodes(storage=stores.__getitem__)
    nodes.start()

    def restart_with(plain: Plain | None) -> None:
        for id in nodes.members:
            nodes[id].stop()
            tls = Tls(certificates.member(id), plain=plain) if plain is not None else None
            nodes.make(id, tls=tls).start()
            nodes.leader()
            wait_until("all are connected", lambda: all(peer.connected for peer in nodes.leader().status().peers))

    try:
        nodes.leader()
        with writing(nodes, "plain") as writer:
            restart_with("dial")
            restart_with("accept")
            writer.goes_on()
        with writing(nodes, "encrypted", certificates.client("write")) as writer:
            restart_with("refuse")
            writer.goes_on()
            restart_with("accept")
            writer.goes_on()
        with writing(nodes, "back") as writer:
            restart_with("dial")
            restart_with(None)
            writer.goes_on()
    finally:
        nodes.stop()
