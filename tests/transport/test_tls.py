"""Authentication and authorization on a port with TLS."""

from __future__ import annotations

import http.client
import random
import select
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID
from transport_harness import CLUSTER, Peer, Process, batch, wait_until
from wire_messages import Messages

from geraft.calls.requests import READ_KINDS
from geraft.client import Client
from geraft.common.time_limits import time_limits
from geraft.core.messages import AppendEntries, HeartbeatReply
from geraft.errors import AccessDenied, ConfigError, Unreachable
from geraft.names import split_address
from geraft.pb import geraft_pb2 as pb
from geraft.security import authority
from geraft.security.authority import CertificateAuthority, write_credentials
from geraft.security.identity import CLIENT_ROLES, SecurityRole, TlsIdentity
from geraft.security.tls import Tls
from geraft.service import run_in_grpc
from geraft.testing.certificates import Certificates
from geraft.transport.clients.audit_log import ACT_CHARACTERS_MAX
from geraft.transport.members import multiplexer, peer_streams_frames
from geraft.transport.protocol.dialer import Dialer, LazyChannel
from geraft.transport.protocol.frames import PREFACE, frame
from geraft.transport.serving import tls_terminator
from geraft.transport.serving.authorization import RPC_ROLES
from geraft.transport.serving.health import HEALTH_SERVICE, REFLECTION_SERVICE

pytestmark = pytest.mark.slow

MESSAGES = Messages(CLUSTER)


@pytest.fixture
def node(certificates: Certificates) -> Iterator[Peer]:
    """Each test has its own node, because a message of an earlier test may arrive late."""
    with Peer("n1", tls=certificates.tls("n1")) as peer:
        peer.leader = "n1", peer.address
        yield peer


def credentials_of(who: str, certificates: Certificates) -> str:
    return certificates.client(who) if who in CLIENT_ROLES else certificates.member(who)


def call(channel: LazyChannel, method: str, request: bytes = b"") -> tuple[str, str]:
    """Status code and details with which an RPC ends after a single message."""
    return run_in_grpc(_call, channel, method, request)


def _call(channel: LazyChannel, method: str, request: bytes) -> tuple[str, str]:
    rpc: Any = channel.get().stream_stream(method)(iter([request]), timeout=20)
    try:
        for _ in rpc:
            rpc.cancel()
            break
        return "OK", ""
    except grpc.RpcError as error:
        return error.code().name, str(error.details())  # type: ignore[attr-defined]


# Members


def test_members_use_frames_over_tls(certificates: Certificates, node: Peer) -> None:
    with Peer("n2", tls=certificates.tls("n2")) as n2:
        n2.transport.set_peers({"n1": node.address})
        wait_until(lambda: n2.transport.send("n1", n2.heartbeat(1)) or n2.got(HeartbeatReply))
        large = batch(count=40, size=100_000)
        wait_until(lambda: n2.transport.send("n1", n2.append(large)) or node.got(AppendEntries))
        assert node.got(AppendEntries)[0].batches == (large,)
        assert n2.has_event("connected", "n1", "frames over TLS")


def test_members_without_frames_use_grpc_over_tls(
    certificates: Certificates, node: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peer_streams_frames.FramedPeerConnection, "takes_frames", False)
    with Peer("n2", tls=certificates.tls("n2")) as n2:
        n2.transport.set_peers({"n1": node.address})
        wait_until(lambda: n2.transport.send("n1", n2.heartbeat(1)) or n2.got(HeartbeatReply))
        wait_until(lambda: n2.has_event("connected", "n1", "grpc over TLS"))


@pytest.mark.parametrize("frames", [True, False])
def test_rule_16_a_member_cannot_send_as_another_member(
    certificates: Certificates, node: Peer, monkeypatch: pytest.MonkeyPatch, frames: bool
) -> None:
    if not frames:
        monkeypatch.setattr(peer_streams_frames.FramedPeerConnection, "takes_frames", False)
    with Peer("n2", tls=certificates.tls("n3")) as forger:  # all its messages name n2 as sender
        forger.transport.set_peers({"n1": node.address})
        wait_until(lambda: forger.transport.send("n1", forger.heartbeat(1)) or refusals(forger))
        assert "a message names n2 as its sender, but the certificate belongs to member n3" in refusals(forger)[0]
    assert node.delivered == []


def test_two_processes_with_one_member_id_are_logged(
    certificates: Certificates, node: Peer, caplog: pytest.LogCaptureFixture
) -> None:
    with Peer("n2", tls=certificates.tls("n2")) as n2, Peer("n2", tls=certificates.tls("n2")) as twin:
        for sender in (n2, twin):
            sender.transport.set_peers({"n1": node.address})

        def are_reported() -> bool:
            for sender in (n2, twin):
                sender.transport.send("n1", sender.heartbeat(1))
            return "two connections send as member n2 at the same time" in caplog.text

        wait_until(are_reported)


def test_rule_16_unary_calls_are_checked_against_the_certificate(certificates: Certificates, node: Peer) -> None:
    channel = Dialer(2**20, tls=certificates.tls("n3")).channel(node.address, "n1")
    snapshot = pb.GetSnapshotReq(header=MESSAGES.header(), last_entry=pb.EntryId(term=1, index=1))
    sent = {
        "RequestVote": MESSAGES.vote(),
        "TimeoutNow": pb.TimeoutNowReq(header=MESSAGES.header()).SerializeToString(),
        "GetSnapshot": snapshot.SerializeToString(),
        "SendAppendEntry": MESSAGES.append(),
        "SendHeartbeat": MESSAGES.heartbeat(),
    }
    for method, message in sent.items():
        code, details = call(channel, f"/geraft.Raft/{method}", message)
        assert code == "PERMISSION_DENIED" and "certificate belongs to member n3" in details, method
    run_in_grpc(channel.close)
    assert node.delivered == []


def test_rule_16_the_answering_member_must_be_the_expected_one(certificates: Certificates) -> None:
    with Peer("n2", tls=certificates.tls("n3")) as other, Peer("n1", tls=certificates.tls("n1")) as n1:
        n1.transport.set_peers({"n2": other.address})
        wait_until(lambda: n1.transport.send("n2", n1.heartbeat(1)) or refusals(n1))
        assert "shows the certificate of member n3, not of member n2" in refusals(n1)[0]
        channel = Dialer(2**20, tls=certificates.tls("n1")).channel(other.address, "n2")
        assert call(channel, "/geraft.Raft/Status")[0] == "UNAVAILABLE"
        run_in_grpc(channel.close)


def test_rule_16_shared_streams_are_checked_against_the_certificate(certificates: Certificates) -> None:
    with (
        Process("a", "b", node_id="n1", tls=certificates.tls("n1")) as one,
        Process("a", "b", node_id="n2", tls=certificates.tls("n2")) as two,
        Process("a", node_id="n2", tls=certificates.tls("n3")) as forger,
    ):
        forged = forger.peers["a"]
        forged.transport.set_peers({"n1": one.address})
        wait_until(lambda: forged.transport.send("n1", forged.heartbeat(1)) or refusals(forged))
        assert "certificate belongs to member n3" in refusals(forged)[0]
        assert one.peers["a"].delivered == []
        for sender in two.peers.values():
            sender.transport.set_peers({"n1": one.address})
            wait_until(lambda: sender.transport.send("n1", sender.heartbeat(1)) or sender.got(HeartbeatReply))  # noqa: B023


@pytest.mark.parametrize("renewed", ["n1", "n2"])
@pytest.mark.parametrize("has_groups", [False, True])
def test_members_connect_without_a_pause_after_either_has_renewed_its_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, renewed: str, has_groups: bool
) -> None:
    monkeypatch.setattr("geraft.transport.members.peer.monotonic", lambda: 1.0)  # no pause ever ends
    certificates = Certificates(tmp_path)
    tls = {id: certificates.tls(id) for id in ("n1", "n2")}
    identity, directory = tls[renewed].credentials.identity, Path(certificates.member(renewed))
    certificates.write(directory, identity, days=-0.02)
    expired = Tls(directory).credentials
    vars(expired)["identity"] = identity  # as if it had been loaded while it was valid
    tls[renewed]._seen, tls[renewed]._credentials = tls[renewed]._read(), expired
    ended: list[Any] = []
    monkeypatch.setattr(tls_terminator.HandshakeLimiter, "left", lambda *arguments: ended.append(arguments))

    def start(id: str) -> Any:
        return Process("a", node_id=id, tls=tls[id]) if has_groups else Peer(id, tls=tls[id])

    with start("n1") as one, start("n2") as two:
        sender = two.peers["a"] if has_groups else two
        sender.transport.set_peers({"n1": one.address})
        wait_until(lambda: sender.transport.send("n1", sender.heartbeat(1)) or len(ended + refusals(sender)) >= 4)
        assert not sender.got(HeartbeatReply)
        certificates.write(directory, identity)
        tls[renewed].refresh()
        for _ in range(2):  # the first heartbeat may have waited for the connection
            sender.delivered.clear()
            wait_until(lambda: sender.transport.send("n1", sender.heartbeat(1)) or sender.got(HeartbeatReply))


def refusals(peer: Peer) -> list[str]:
    return [event[2] for event in peer.events if event[0] == "refused"]


# Roles


def test_every_rpc_has_a_role() -> None:
    ours = {f"/geraft.Raft/{method.name}" for method in pb.DESCRIPTOR.services_by_name["Raft"].methods}
    standard = {f"/{HEALTH_SERVICE}/Check", f"/{HEALTH_SERVICE}/Watch", f"/{REFLECTION_SERVICE}/ServerReflectionInfo"}
    assert ours | standard == RPC_ROLES.keys()


@pytest.mark.parametrize("who", [*CLIENT_ROLES, "n2"])
def test_each_role_may_call_what_the_table_says(certificates: Certificates, node: Peer, who: str) -> None:
    role = CLIENT_ROLES.get(who, SecurityRole.MEMBER)
    channel = Dialer(2**20, tls=Tls(credentials_of(who, certificates))).channel(node.address)
    for method, needed in RPC_ROLES.items():
        code, details = call(channel, method, b"\xff\xff")  # an invalid message has no effect
        if method == multiplexer.CARRY_METHOD:
            assert code == "UNIMPLEMENTED"  # for processes with many groups
        elif role < needed:
            assert code == "PERMISSION_DENIED" and f"the role {needed.word}" in details, method
        else:
            assert code != "PERMISSION_DENIED", method
    run_in_grpc(channel.close)


def test_rpcs_without_a_role_need_the_role_admin(
    certificates: Certificates, node: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(RPC_ROLES, "/geraft.Raft/Status")
    with (
        Client(node.address, tls=certificates.client("write")) as client,
        pytest.raises(AccessDenied, match="requires a certificate with the role admin"),
    ):
        client.status(node.address)
    with Client(node.address, tls=certificates.client("admin")) as client:
        assert client.status(node.address).id == "n1"


def test_admin_actions_are_logged_with_their_user(
    certificates: Certificates, node: Peer, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "geraft.audit")
    with Client(node.address, tls=certificates.client("admin")) as client:
        client.status(node.address)
        client.transfer_leadership()
    with Client(node.address, tls=certificates.client("write")) as client, pytest.raises(AccessDenied):
        client.transfer_leadership()
    assert [record.getMessage() for record in caplog.records if record.name == "geraft.audit"] == [
        "client admin with the role admin may call TransferLeadership, and does",
        "client write with the role write was not allowed to call TransferLeadership",
    ]
    assert node.acts[-1] == ("client admin with the role admin", "had another member lead")


def test_long_names_are_cut_for_the_audit_log(certificates: Certificates, node: Peer, tmp_path: Path) -> None:
    """The log takes only texts of limited length, so a long name would hide the action."""
    directory = certificates.write(tmp_path, TlsIdentity(certificates.cluster, SecurityRole.ADMIN, "n" * 5000))
    with Client(node.address, tls=directory) as client:
        client.transfer_leadership()
    who, did = node.acts[-1]
    assert did == "had another member lead" and who == f"client {'n' * 5000}"[:ACT_CHARACTERS_MAX]


def test_the_role_read_does_not_allow_writes(certificates: Certificates, node: Peer) -> None:
    with Client(node.address, tls=certificates.client("read")) as client:
        assert client.read(b"r") == b"echo r"
        calls = len(node.calls)
        for write in (client.apply, client.commit):
            with pytest.raises(AccessDenied, match=r"client read with the role read may not write: .* the role write"):
                write(b"w")
        with pytest.raises(AccessDenied, match=r"may not call TransferLeadership: .* the role admin"):
            client.transfer_leadership()
        channel = client._gateway.connection(node.address).channel
        write_alone = pb.ApplyReq(message=b"w", mutation=True).SerializeToString()
        assert call(channel, "/geraft.Raft/RequestApply", write_alone)[0] == "PERMISSION_DENIED"
        assert call(channel, "/geraft.Raft/RequestApply", pb.ApplyReq(message=b"r").SerializeToString())[0] == "OK"
        assert len(node.calls) == calls + 1
        assert client.read(b"r") == b"echo r"
    with Client(node.address, tls=certificates.client("write")) as client:
        assert client.apply(b"w") == b"echo w"


def test_no_message_of_a_client_with_the_role_read_changes_anything(certificates: Certificates, node: Peer) -> None:
    rng = random.Random(1)
    good = [
        MESSAGES.append(),
        MESSAGES.heartbeat(),
        MESSAGES.vote(),
        pb.ApplyReq(message=b"w", mutation=True).SerializeToString(),
        pb.CallReq(calls=[pb.CallItem(number=1, kind=pb.CALL_KIND_APPLY, message=b"w")]).SerializeToString(),
        pb.ChangeMembershipReq(voters=[pb.Member(id="evil", address="127.0.0.1:1")]).SerializeToString(),
        pb.TuneConfigReq(changes={"storage_stall_seconds": 0.5}).SerializeToString(),
    ]
    before, delivered, asked = len(node.calls), list(node.delivered), list(node.admin_requests)
    channel = Dialer(2**20, tls=Tls(certificates.client("read"))).channel(node.address)
    for _ in range(250):
        message = bytearray(rng.choice(good))
        for _ in range(rng.choice((0, 0, 1, 3))):
            message[rng.randrange(len(message))] = rng.randrange(256)
        call(channel, rng.choice(list(RPC_ROLES)), bytes(message))
    run_in_grpc(channel.close)
    assert node.delivered == delivered and node.admin_requests == asked
    assert all(each.kind in READ_KINDS for each in node.calls[before:])
    with Client(node.address, tls=certificates.client("write")) as client:
        assert client.apply(b"w") == b"echo w"


# Invalid credentials


def greeting(address: str, context: ssl.SSLContext, message: bytes = b"GET /health HTTP/1.1\r\n\r\n") -> bytes:
    """The answer over TLS. Raises ssl.SSLError if the connection is rejected."""
    with socket.create_connection(split_address(address), 20) as plain, context.wrap_socket(plain) as sock:
        sock.sendall(message)
        return sock.recv(65536)


def context_of(directory: str | Path = "", authorities: str = "") -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=authorities or f"{directory}/ca.crt")
    context.check_hostname = False
    if directory:
        context.load_cert_chain(f"{directory}/tls.crt", f"{directory}/tls.key")
    return context


def test_an_invalid_certificate_is_rejected(
    certificates: Certificates, node: Peer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ann = TlsIdentity(certificates.cluster, SecurityRole.ADMIN, "ann")
    assert b"503" in greeting(node.address, context_of(certificates.write(tmp_path, ann)))
    certificates.write(tmp_path, ann, days=-0.02)
    with pytest.raises(ssl.SSLError, match="EXPIRED"):
        greeting(node.address, context_of(tmp_path))
    certificates.write(tmp_path, ann, by=CertificateAuthority.new(certificates.cluster))
    with pytest.raises(ssl.SSLError, match="UNKNOWN_CA"):
        greeting(node.address, context_of(tmp_path))
    monkeypatch.setattr(authority, "SLOW_CLOCKS", timedelta(hours=-1))
    certificates.write(tmp_path, ann)
    with pytest.raises(ssl.SSLError, match="alert"):  # it is valid only from the next hour on
        greeting(node.address, context_of(tmp_path))
    monkeypatch.undo()
    monkeypatch.setattr(authority, "ExtendedKeyUsageOID", ForServersAlone)
    certificates.write(tmp_path, ann)
    with pytest.raises(ssl.SSLError, match="alert"):
        greeting(node.address, context_of(tmp_path))


class ForServersAlone:
    """Issues client certificates that claim to be for servers."""

    CLIENT_AUTH = SERVER_AUTH = ExtendedKeyUsageOID.SERVER_AUTH


def test_a_certificate_of_an_unknown_authority_is_rejected_with_the_reason(
    certificates: Certificates, node: Peer, tmp_path: Path
) -> None:
    ann = TlsIdentity("bank", SecurityRole.WRITE, "ann")
    with Client(
        node.address, 20.0, tls=certificates.write(tmp_path, ann, by=CertificateAuthority.new("bank"))
    ) as client:
        for call in (client.cluster_info, lambda: client.apply(b"w"), lambda: client.status(node.address)):
            with pytest.raises(AccessDenied, match=r"does not accept the certificate of this process .*unknown ca"):
                call()
        client._gateway.connection(node.address).send_unary = lambda rpc: False  # over gRPC
        with pytest.raises(Unreachable, match="its authority is not known there"):
            client.status(node.address)


def test_older_tls_versions_are_rejected(certificates: Certificates, node: Peer) -> None:
    context = context_of(certificates.client("admin"))
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises(ssl.SSLError, match="PROTOCOL_VERSION"):
        greeting(node.address, context)


def test_rpcs_without_a_certificate_are_rejected(certificates: Certificates, node: Peer, tmp_path: Path) -> None:
    (tmp_path / "token").write_text("made-up")
    (tmp_path / "ca.crt").write_bytes(certificates.authority.pem)
    channel = Dialer(2**20, tls=Tls(tmp_path)).channel(node.address)
    before = len(node.calls), list(node.delivered), list(node.admin_requests)
    for method in RPC_ROLES:
        code, details = call(channel, method, b"")
        assert code in ("UNAVAILABLE", "PERMISSION_DENIED"), (method, code, details)
    run_in_grpc(channel.close)
    assert (len(node.calls), node.delivered, node.admin_requests) == before


STRANGERS = {
    "another cluster": (TlsIdentity("shop", SecurityRole.ADMIN, "ann"), "is for cluster shop, and this is bank"),
    "another cluster's member": (TlsIdentity("shop", SecurityRole.MEMBER, "n2"), "is for cluster shop"),
}


@pytest.mark.parametrize("case", STRANGERS)
def test_a_certificate_of_another_cluster_is_rejected_with_the_reason(
    certificates: Certificates, node: Peer, tmp_path: Path, case: str
) -> None:
    identity, message = STRANGERS[case]
    directory = certificates.write(tmp_path, identity)
    with Client(node.address, 20.0, tls=directory) as client, pytest.raises(AccessDenied, match=message):
        client.status(node.address)


HTTP2_BEGINNING = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\6\4\0\0\0\0\0" + b"\0\2\0\0\0\0"
"""The preface, and a SETTINGS frame with one setting."""
HTTP2_CALL = b"\0\0\1\1\4\0\0\0\1" + b"\x83"
"""A HEADERS frame that begins a POST request."""
HTTP2_PING = b"\0\0\x08\6\0\0\0\0\0" + bytes(8)


@pytest.mark.parametrize("last", [HTTP2_CALL, HTTP2_PING * 300], ids=["a call", "much data without a call"])
def test_a_rejected_grpc_connection_gets_the_reason_after_its_first_call(node: Peer, last: bytes) -> None:
    """If the reason came earlier, gRPC 1.71 would connect again and again instead of reporting it."""
    with socket.create_connection(split_address(node.address), 20) as sock:
        sock.sendall(HTTP2_BEGINNING + HTTP2_PING + last[:5])
        assert sock.recv(65536) == tls_terminator.EMPTY_SETTINGS
        assert select.select([sock], [], [], 0.1)[0] == []
        sock.sendall(last[5:])
        assert b"takes TLS only" in sock.recv(65536)


def test_a_rejected_grpc_connection_stays_open_until_the_time_limit(
    node: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """gRPC may drop the reason if the connection ends directly after it."""
    monkeypatch.setattr(time_limits, "connection_first_bytes_seconds", 2.0)

    def gets_the_reason() -> bool:
        """Return False if the limit has expired before the call arrived."""
        began, answer = time.monotonic(), b""
        with socket.create_connection(split_address(node.address), 20) as sock, suppress(ConnectionError):
            sock.sendall(HTTP2_BEGINNING + HTTP2_CALL)
            answer = sock.makefile("rb").read()
        assert time.monotonic() - began > 1.0
        return b"takes TLS only" in answer

    wait_until(gets_the_reason)


def test_the_client_authority_cannot_issue_member_certificates(certificates: Certificates, tmp_path: Path) -> None:
    clients = CertificateAuthority.new(certificates.cluster)
    (tmp_path / "clients.crt").write_bytes(clients.pem)
    tls = Tls(certificates.member("n1"), client_authorities=tmp_path / "clients.crt")
    with Peer("n1", tls=tls) as node:
        node.leader = "n1", node.address
        ann = TlsIdentity(certificates.cluster, SecurityRole.ADMIN, "ann")
        with Client(node.address, tls=certificates.write(tmp_path / "ann", ann, by=clients)) as client:
            assert client.status(node.address).id == "n1"
        forged = certificates.write(
            tmp_path / "n2", TlsIdentity(certificates.cluster, SecurityRole.MEMBER, "n2"), by=clients
        )
        with (
            Client(node.address, 20.0, tls=forged) as client,
            pytest.raises(AccessDenied, match="authority for clients"),
        ):
            client.status(node.address)


def test_the_client_authority_cannot_issue_member_certificates_below_a_common_root(tmp_path: Path) -> None:
    company = authority_below(None)
    members, clients = authority_below(company), authority_below(company)

    def credentials(role: SecurityRole, name: str, by: CertificateAuthority) -> str:
        certificate, key = by.issue(TlsIdentity("bank", role, name))
        write_credentials(str(tmp_path / name), certificate + by.pem, key, company.pem, clients.pem)
        return str(tmp_path / name)

    with Peer("n1", tls=Tls(credentials(SecurityRole.MEMBER, "n1", members))) as node:
        node.leader = "n1", node.address
        for name, role in (("ann", SecurityRole.ADMIN), ("n3", SecurityRole.MEMBER)):
            by = clients if role is SecurityRole.ADMIN else members
            with Client(node.address, 20.0, tls=credentials(role, name, by)) as client:
                assert client.status(node.address).id == "n1"
        forged = credentials(SecurityRole.MEMBER, "n2", clients)
        with (
            Client(node.address, 20.0, tls=forged) as client,
            pytest.raises(AccessDenied, match="authority for clients"),
        ):
            client.status(node.address)


def authority_below(above: CertificateAuthority | None) -> CertificateAuthority:
    """An authority issued by another one, or by itself."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = authority._subject("bank", str(random.random()))
    issuer, signer = (subject, key) if above is None else (above._certificate.subject, above._key)
    made = authority._builder(subject, issuer, key.public_key(), 10)
    made = made.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    return CertificateAuthority(made.sign(signer, hashes.SHA256()), key)


def test_a_server_cannot_use_a_client_certificate(certificates: Certificates, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="other members would reject it: unsuitable certificate purpose"):
        Tls(certificates.client("admin")).check_member("admin")
    with pytest.raises(ConfigError, match="belongs to member n2, but this node is n1"):
        certificates.tls("n2").check_member("n1")


def test_only_health_is_available_without_a_certificate(certificates: Certificates, node: Peer) -> None:
    nobody = context_of(authorities=f"{certificates.member('n1')}/ca.crt")
    connection = http.client.HTTPSConnection(*split_address(node.address), timeout=20, context=nobody)
    connection.request("GET", "/health")
    assert connection.getresponse().status == 503
    hello = PREFACE + frame(pb.ITEM_KIND_HELLO_REQ, pb.HelloReq(header=MESSAGES.header()).SerializeToString())
    assert b"AccessDenied" in greeting(node.address, nobody, hello)
    with socket.create_connection(split_address(node.address), 20) as plain, nobody.wrap_socket(plain) as sock:
        sock.sendall(HTTP2_BEGINNING + HTTP2_CALL)
        assert sock.recv(len(tls_terminator.EMPTY_SETTINGS)) == tls_terminator.EMPTY_SETTINGS
        assert tls_terminator.CERTIFICATE_REQUIRED.encode() in sock.recv(65536)


@pytest.mark.parametrize(
    ("rest", "expected"),
    [(b"OST /health HTTP/1.1\r\n\r\n", b"HTTP/1.1 503"), (b"RI * HTTP/2.0\r\n\r\nSM\r\n\r\n", b"\0\0\0\4")],
)
def test_protocol_is_recognised_when_its_first_byte_comes_alone(
    certificates: Certificates, node: Peer, rest: bytes, expected: bytes
) -> None:
    nobody = context_of(authorities=f"{certificates.member('n1')}/ca.crt")
    with socket.create_connection(split_address(node.address), 20) as plain, nobody.wrap_socket(plain) as sock:
        sock.sendall(b"P")
        time.sleep(0.2)  # the port reads the first byte by itself
        sock.sendall(rest)
        assert sock.recv(65536).startswith(expected)


def test_a_page_gets_the_role_of_the_certificate_or_token(certificates: Certificates, node: Peer) -> None:
    def page(environ: dict[str, Any], start_response: Any) -> list[bytes]:
        start_response("200 OK", [])
        return [f"{environ['wsgi.url_scheme']} {environ['geraft.role']} {environ['geraft.caller']}".encode()]

    def visit(context: Any, **headers: str) -> tuple[int, bytes]:
        connection = http.client.HTTPSConnection(*split_address(node.address), timeout=20, context=context)
        connection.request("POST", "/page", b"{}", headers)
        answer = connection.getresponse()
        return answer.status, answer.read()

    node.page = page
    nobody = context_of(authorities=f"{certificates.member('n1')}/ca.crt")
    assert visit(nobody) == (200, b"https  an unauthenticated client")
    assert visit(nobody, Authorization="Bearer made-up")[0] == 401
    for role in ("read", "admin"):
        shown = context_of(certificates.client(role))
        assert visit(shown) == (200, f"https {role} client {role} with the role {role}".encode())


def test_browsers_with_http_2_are_served_over_http_1(certificates: Certificates, node: Peer) -> None:
    for offered, chosen in ((["h2", "http/1.1"], "http/1.1"), (["h2"], "h2"), (["grpc-exp", "h2"], "h2")):
        context = context_of(authorities=f"{certificates.member('n1')}/ca.crt")
        context.set_alpn_protocols(offered)
        with socket.create_connection(split_address(node.address), 20) as sock, context.wrap_socket(sock) as tls:
            assert tls.selected_alpn_protocol() == chosen


def test_only_local_health_checks_are_served_without_tls(node: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    def ask(path: str) -> tuple[int, bytes]:
        connection = http.client.HTTPConnection(*split_address(node.address), timeout=20)
        connection.request("GET", path)
        answer = connection.getresponse()
        return answer.status, answer.read()

    monkeypatch.setattr(node, "page", lambda environ, start_response: [b"nobody may see it"])
    assert ask("/health") == (503, b"no\n")  # the node has not reported itself healthy yet
    assert ask("/ready")[0] == 503
    for path in ("/", "/v1/kv", "/healthy"):
        status, reported = ask(path)
        assert status == 403 and b"takes TLS only" in reported
    monkeypatch.setattr(tls_terminator, "is_same_machine", lambda sock: False)
    assert ask("/health")[0] == 403
    with socket.create_connection(split_address(node.address), 20) as sock:
        sock.sendall(b"HEAD /health HTTP/1.1\r\nHost: n1\r\n\r\n")
        answer = sock.makefile("rb").read()
    assert answer.startswith(b"HTTP/1.1 403") and answer.endswith(b"\r\n\r\n")


def test_connections_without_tls_are_rejected_with_the_reason(node: Peer) -> None:
    with Client(node.address, 20.0) as client, pytest.raises(AccessDenied, match=r"takes TLS only: .* pass tls="):
        client.status(node.address)
    with Client(node.address, 20.0) as client, pytest.raises(AccessDenied, match=r"takes TLS only: .* pass tls="):
        client.apply(b"w")
    with Peer("n2") as n2:
        n2.transport.set_peers({"n1": node.address})
        wait_until(lambda: n2.transport.send("n1", n2.heartbeat(1)) or refusals(n2))
        assert "takes TLS only" in refusals(n2)[0]
