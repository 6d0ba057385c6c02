"""A node on a gRPC server of the application, beside a service of its own."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest
from cryptography import x509
from grpc_health.v1 import health_pb2, health_pb2_grpc

from geraft import Config, MemoryStorage, RaftNode, make_raft_service, raft_server_options
from geraft.client import Client
from geraft.errors import AccessDenied, NodeStopped, Unreachable
from geraft.kv import KeyValueApp, decode_value, get, put
from geraft.security.identity import SecurityRole, TlsIdentity
from geraft.security.secret import SecretTls, new_secret
from geraft.security.tls import Tls
from geraft.service import grpc_executor, raft_server_credentials
from geraft.simple import MemoryRepository, to_raft_app
from geraft.testing.certificates import Certificates
from geraft.testing.cluster import free_addresses, wait_until, write_surely
from geraft.transport.protocol.dialer import Dialer
from geraft.transport.protocol.grpc_mode import NativeMode
from geraft.transport.serving.authorization import HostedServerAuthorizer
from geraft.transport.serving.server import HostedHandler, HostedServer


class Host:
    """A server with the application's service example.Echo, and a node; neither is started."""

    def __init__(
        self, id: str, voters: dict[str, str], executor: Any = None, options: Any = None, tls: Tls | str | None = None
    ) -> None:
        self.address = voters[id]
        self.server = grpc.server(
            executor or grpc_executor(), options=raft_server_options() if options is None else options
        )
        self.node: RaftNode = make_raft_service(
            self.server,
            to_raft_app(KeyValueApp(), MemoryRepository()),
            MemoryStorage(),
            id=id,
            address=self.address,
            bootstrap=voters,
            tls=tls,
        )
        methods = {"Write": grpc.unary_unary_rpc_method_handler(self.write)}
        self.server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("example.Echo", methods)])
        if tls is None:
            assert self.server.add_insecure_port(self.address)
        else:
            assert self.server.add_secure_port(self.address, raft_server_credentials(tls))
        self.channel = grpc.insecure_channel(self.address)

    def write(self, request: bytes, context: grpc.ServicerContext) -> bytes:
        self.node.apply(put("echo", request), timeout_seconds=20)
        return b"wrote " + request

    def ask(self, value: bytes) -> bytes:
        return bytes(self.channel.unary_unary("/example.Echo/Write")(value, timeout=30, wait_for_ready=True))

    def stop(self) -> None:
        self.node.stop()
        self.channel.close()
        self.server.stop(0.5).wait(60)


@pytest.fixture
def hosts() -> Iterator[list[Host]]:
    """Three servers of one cluster."""
    voters = dict(zip(["n1", "n2", "n3"], free_addresses(3), strict=True))
    hosts = [Host(id, voters) for id in voters]
    yield hosts
    for host in hosts:
        host.stop()


@pytest.mark.slow
def test_one_port_serves_the_node_and_the_applications_service(hosts: list[Host]) -> None:
    for host in hosts:
        host.node.start()
        host.server.start()
    assert [host.node.address for host in hosts] == [host.address for host in hosts]
    for number, host in enumerate(hosts):
        assert host.ask(b"%d" % number) == b"wrote %d" % number, "on each of the three, leader or not"
    with Client([host.address for host in hosts]) as client:
        large = bytes(6 * 1024 * 1024)  # more than a server without geraft's options takes
        client.apply(put("large", large), timeout_seconds=30)
        assert decode_value(client.read(get("large"), timeout_seconds=20)) == large
        assert decode_value(client.read(get("echo"), timeout_seconds=20)) == b"2"
        wait_until("all hold it", lambda: len({client.status(host.address).last_applied for host in hosts}) == 1)
    health = health_pb2_grpc.HealthStub(hosts[0].channel)
    serving = health.Check(health_pb2.HealthCheckRequest(service="geraft.Raft"), timeout=20)
    assert serving.status == health_pb2.HealthCheckResponse.SERVING


def test_a_server_without_its_node_continues_and_returns_clear_errors(hosts: list[Host]) -> None:
    host = hosts[0]
    host.server.start()
    with Client(host.address) as client:
        with pytest.raises(NodeStopped, match="no node runs on this server"):
            client.status(host.address)
        for each in hosts:
            each.node.start()
        for each in hosts[1:]:
            each.server.start()
        assert host.ask(b"x") == b"wrote x"
        host.node.stop()
        with pytest.raises(NodeStopped):
            client.status(host.address)
        with pytest.raises(grpc.RpcError) as caught:
            host.ask(b"y")
        assert "NodeStopped" in str(caught.value) or "was stopped" in str(caught.value), "its own service still answers"
    assert hosts[1].ask(b"z") == b"wrote z", "leadership was handed over"


@pytest.mark.slow
def test_a_hosted_server_authenticates_members_and_clients_by_certificate(certificates: Certificates) -> None:
    voters = dict(zip(["n1", "n2", "n3"], free_addresses(3), strict=True))
    hosts = [Host(id, voters, tls=certificates.member(id)) for id in voters]
    try:
        for host in hosts:
            host.node.start()
            host.server.start()
        with Client(voters.values(), 30.0, tls=certificates.client("write")) as client:
            client.apply(put("color", b"blue"))
            mine = client.channel().unary_unary("/example.Echo/Write")
            assert mine(b"x", timeout=30, wait_for_ready=True) == b"wrote x"  # a service beside the node's
        with Client(voters.values(), 30.0, tls=certificates.client("read")) as client:
            assert decode_value(client.read(get("color"))) == b"blue"
            with pytest.raises(AccessDenied, match="requires a certificate with the role write"):
                client.apply(put("color", b"red"))
        with Client(voters.values(), 2.0) as client, pytest.raises(Unreachable):
            client.status()
    finally:
        for host in hosts:
            host.stop()


@pytest.mark.slow
def test_hosted_servers_reach_each_other_in_both_rounds_of_a_rotation() -> None:
    old, new = new_secret(), new_secret()
    for secrets in ({"n1": old, "n2": f"{new},{old}"}, {"n1": new, "n2": f"{new},{old}"}):
        voters = dict(zip(secrets, free_addresses(2), strict=True))
        hosts = [Host(id, voters, tls=SecretTls(secret, member=id)) for id, secret in secrets.items()]
        try:
            for host in hosts:
                host.server.start()
                host.node.start()
            with Client(voters.values(), 30.0, secret=secrets["n1"]) as client:
                write_surely(client, "color", b"blue")
        finally:
            for host in hosts:
                host.stop()


def test_a_hosted_server_reads_only_uris_from_certificates(
    certificates: Certificates, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tls = certificates.tls("n1")

    def who(request: bytes, context: grpc.ServicerContext) -> bytes:
        try:
            return str(HostedServerAuthorizer(tls).caller(context)).encode()
        except AccessDenied as error:
            return str(error).encode()

    methods = {"Who": grpc.unary_unary_rpc_method_handler(who)}
    server = grpc.server(grpc_executor(), handlers=[grpc.method_handlers_generic_handler("example", methods)])
    plain = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    encrypted = f"127.0.0.1:{server.add_secure_port('127.0.0.1:0', raft_server_credentials(tls))}"
    server.start()

    def ask(address: str, shown: Tls | None = None) -> str:
        channel = Dialer(1024, tls=shown).channel(address)
        try:
            return bytes(channel.get().unary_unary("/example/Who")(b"", timeout=30, wait_for_ready=True)).decode()
        finally:
            channel.close()

    try:
        assert ask(encrypted, Tls(certificates.client("read"))) == "client read with the role read"
        monkeypatch.setattr(x509, "UniformResourceIdentifier", x509.RFC822Name)
        eve = certificates.write(tmp_path, TlsIdentity("bank", SecurityRole.ADMIN, "eve@example.com"))
        assert "and has none" in ask(encrypted, Tls(eve))
        assert "the call came without TLS" in ask(plain)
        tls.plain = "accept"
        assert ask(plain) == "None"
    finally:
        server.stop(None)


def test_missing_server_options_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    (address,) = free_addresses(1)
    with caplog.at_level(logging.WARNING, "geraft"):
        host = Host("n1", {"n1": address}, executor=ThreadPoolExecutor(10), options=())
        try:
            assert "executor has 10 threads" in caplog.text
            host.node.start()
            host.server.start()
            wait_until("the probe tells", lambda: "takes no message of 5242880 bytes" in caplog.text)
            assert "raft_server_options" in caplog.text
        finally:
            host.stop()


def test_a_reachable_server_without_tls_is_logged(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(HostedServer, "_probe", lambda self: None)
    handler = HostedHandler(grpc.server(grpc_executor()))
    for address, is_logged in {
        "10.0.0.1:7001": True,
        "node-1:7001": True,
        "localhost:1": False,
        "[::1]:1": False,
    }.items():
        caplog.clear()
        HostedServer(handler, [], NativeMode(), address, Config()).start()
        assert ("without TLS" in caplog.text) == is_logged, address


def test_nothing_is_logged_for_a_complete_server(hosts: list[Host], caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING, "geraft"):
        for host in hosts:
            host.node.start()
            host.server.start()
        assert hosts[0].ask(b"x") == b"wrote x"
    assert "server" not in caplog.text
