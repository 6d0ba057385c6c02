"""Who gets in where a port has credentials, and what he may do there."""

from __future__ import annotations

import http.client
import random
import socket
import ssl
from collections.abc import Iterator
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
from geraft.core.messages import AppendEntries, HeartbeatReply
from geraft.errors import AccessDenied, ConfigError
from geraft.names import split_address
from geraft.pb import geraft_pb2 as pb
from geraft.security import authority
from geraft.security.authority import Authority, write_credentials
from geraft.security.identity import CLIENT_ROLES, Identity, Role
from geraft.security.tls import Tls
from geraft.service import run_in_grpc
from geraft.testing.certificates import Certificates
from geraft.transport import peer_streams_frames as framed_streams
from geraft.transport import port, processes
from geraft.transport import tls_terminator as gate
from geraft.transport.audit_log import CHARACTERS_MAX
from geraft.transport.authorization import ROLES
from geraft.transport.dialer import Dialer, LazyChannel
from geraft.transport.frames import PREFACE, frame
from geraft.transport.health import HEALTH_SERVICE, REFLECTION_SERVICE

MESSAGES = Messages(CLUSTER)


@pytest.fixture(scope="module")
def node(certificates: Certificates) -> Iterator[Peer]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(port, "OWN", True)
        with Peer("n1", tls=certificates.tls("n1")) as peer:
            peer.leader = "n1", peer.address
            yield peer


def credentials_of(who: str, certificates: Certificates) -> str:
    return certificates.client(who) if who in CLIENT_ROLES else certificates.member(who)


def call(channel: LazyChannel, method: str, request: bytes = b"") -> tuple[str, str]:
    """Code and details with which any RPC ends that is sent one message."""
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


def test_members_speak_in_frames_over_tls(certificates: Certificates, node: Peer) -> None:
    with Peer("n2", tls=certificates.tls("n2")) as n2:
        n2.transport.set_peers({"n1": node.address})
        wait_until(lambda: n2.transport.send("n1", n2.heartbeat(1)) or n2.got(HeartbeatReply))
        large = batch(count=40, size=100_000)
        wait_until(lambda: n2.transport.send("n1", n2.append(large)) or node.got(AppendEntries))
        assert node.got(AppendEntries)[0].batches == (large,)
        assert n2.has_event("connected", "n1", "frames over TLS")


def test_members_that_take_no_frames_speak_over_grpc(
    certificates: Certificates, node: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(framed_streams.FramedStreams, "takes_frames", False)
    with Peer("n2", tls=certificates.tls("n2")) as n2:
        n2.transport.set_peers({"n1": node.address})
        wait_until(lambda: n2.transport.send("n1", n2.heartbeat(1)) or n2.got(HeartbeatReply))
        wait_until(lambda: n2.has_event("connected", "n1", "grpc over TLS"))


@pytest.mark.parametrize("frames", [True, False])
def test_rule_16_nobody_speaks_for_another_member(
    certificates: Certificates, node: Peer, monkeypatch: pytest.MonkeyPatch, frames: bool
) -> None:
    if not frames:
        monkeypatch.setattr(framed_streams.FramedStreams, "takes_frames", False)
    node.delivered.clear()
    with Peer("n2", tls=certificates.tls("n3")) as forger:  # all that it sends says that n2 does
        forger.transport.set_peers({"n1": node.address})
        wait_until(lambda: forger.transport.send("n1", forger.heartbeat(1)) or refusals(forger))
        assert "a message says that n2 sends it, and the certificate is that of member n3" in refusals(forger)[0]
    assert node.delivered == []


@pytest.mark.slow
def test_two_who_speak_as_one_member_are_told(
    certificates: Certificates, node: Peer, caplog: pytest.LogCaptureFixture
) -> None:
    with Peer("n2", tls=certificates.tls("n2")) as n2, Peer("n2", tls=certificates.tls("n2")) as twin:
        for sender in (n2, twin):
            sender.transport.set_peers({"n1": node.address})

        def are_told() -> bool:
            for sender in (n2, twin):
                sender.transport.send("n1", sender.heartbeat(1))
            return "two connections speak as member n2 at the same time" in caplog.text

        wait_until(are_told)


def test_rule_16_each_call_of_its_own_is_held_to_the_certificate_too(certificates: Certificates, node: Peer) -> None:
    node.delivered.clear()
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
        assert code == "PERMISSION_DENIED" and "certificate is that of member n3" in details, method
    run_in_grpc(channel.close)
    assert node.delivered == []


def test_rule_16_who_answers_must_be_whom_we_dialled(certificates: Certificates) -> None:
    with Peer("n2", tls=certificates.tls("n3")) as other, Peer("n1", tls=certificates.tls("n1")) as n1:
        n1.transport.set_peers({"n2": other.address})
        wait_until(lambda: n1.transport.send("n2", n1.heartbeat(1)) or refusals(n1))
        assert "shows the certificate of member n3, and not of member n2" in refusals(n1)[0]
        channel = Dialer(2**20, tls=certificates.tls("n1")).channel(other.address, "n2")
        assert call(channel, "/geraft.Raft/Status")[0] == "UNAVAILABLE"
        run_in_grpc(channel.close)


def test_rule_16_the_streams_that_groups_share_are_held_to_the_certificate_too(certificates: Certificates) -> None:
    with (
        Process("a", "b", node_id="n1", tls=certificates.tls("n1")) as one,
        Process("a", "b", node_id="n2", tls=certificates.tls("n2")) as two,
        Process("a", node_id="n2", tls=certificates.tls("n3")) as forger,
    ):
        forged = forger.peers["a"]
        forged.transport.set_peers({"n1": one.address})
        wait_until(lambda: forged.transport.send("n1", forged.heartbeat(1)) or refusals(forged))
        assert "certificate is that of member n3" in refusals(forged)[0]
        assert one.peers["a"].delivered == []
        for sender in two.peers.values():
            sender.transport.set_peers({"n1": one.address})
            wait_until(lambda: sender.transport.send("n1", sender.heartbeat(1)) or sender.got(HeartbeatReply))  # noqa: B023


def refusals(peer: Peer) -> list[str]:
    return [event[2] for event in peer.events if event[0] == "refused"]


# Roles


def test_every_rpc_has_a_role() -> None:
    ours = {f"/geraft.Raft/{method.name}" for method in pb.DESCRIPTOR.services_by_name["Raft"].methods}
    standard = {f"/{HEALTH_SERVICE}/Check", f"/{HEALTH_SERVICE}/Watch", f"/{REFLECTION_SERVICE}/ServerReflectionInfo"}
    assert ours | standard == ROLES.keys()


@pytest.mark.parametrize("who", [*CLIENT_ROLES, "n2"])
def test_each_role_may_call_what_the_table_says(certificates: Certificates, node: Peer, who: str) -> None:
    role = CLIENT_ROLES.get(who, Role.MEMBER)
    channel = Dialer(2**20, tls=Tls(credentials_of(who, certificates))).channel(node.address)
    for method, needed in ROLES.items():
        code, details = call(channel, method, b"\xff\xff")  # what is no message has no effect
        if method == processes.METHOD:
            assert code == "UNIMPLEMENTED"  # it is for processes that hold groups
        elif role < needed:
            assert code == "PERMISSION_DENIED" and f"the role {needed.word}" in details, method
        else:
            assert code != "PERMISSION_DENIED", method
    run_in_grpc(channel.close)


def test_what_is_not_in_the_table_is_for_admins(
    certificates: Certificates, node: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(ROLES, "/geraft.Raft/Status")
    with (
        Client(node.address, tls=certificates.client("write")) as client,
        pytest.raises(AccessDenied, match="takes a certificate with the role admin"),
    ):
        client.status(node.address)
    with Client(node.address, tls=certificates.client("admin")) as client:
        assert client.status(node.address).id == "n1"


def test_it_is_logged_who_did_what_only_admins_may(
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


def test_nobody_is_too_long_named_for_the_log(certificates: Certificates, node: Peer, tmp_path: Path) -> None:
    """It takes no act of more characters, and so would not tell of him."""
    directory = certificates.write(tmp_path, Identity(certificates.cluster, Role.ADMIN, "n" * 5000))
    with Client(node.address, tls=directory) as client:
        client.transfer_leadership()
    who, did = node.acts[-1]
    assert did == "had another member lead" and who == f"client {'n' * 5000}"[:CHARACTERS_MAX]


def test_who_may_only_read_does_not_write(certificates: Certificates, node: Peer) -> None:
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


@pytest.mark.slow
def test_whatever_a_client_sends_who_may_only_read_changes_nothing(certificates: Certificates, node: Peer) -> None:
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
        call(channel, rng.choice(list(ROLES)), bytes(message))
    run_in_grpc(channel.close)
    assert node.delivered == delivered and node.admin_requests == asked
    assert all(each.kind in READ_KINDS for each in node.calls[before:])
    with Client(node.address, tls=certificates.client("write")) as client:
        assert client.apply(b"w") == b"echo w"


# Strangers


def greeting(address: str, context: ssl.SSLContext, said: bytes = b"GET /health HTTP/1.1\r\n\r\n") -> bytes:
    """What comes back over TLS. Raises ssl.SSLError if we are not let in."""
    with socket.create_connection(split_address(address), 20) as plain, context.wrap_socket(plain) as sock:
        sock.sendall(said)
        return sock.recv(65536)


def context_of(directory: str | Path = "", authorities: str = "") -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=authorities or f"{directory}/ca.crt")
    context.check_hostname = False
    if directory:
        context.load_cert_chain(f"{directory}/tls.crt", f"{directory}/tls.key")
    return context


def test_a_certificate_that_is_not_valid_does_not_get_in(
    certificates: Certificates, node: Peer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ann = Identity(certificates.cluster, Role.ADMIN, "ann")
    assert b"503" in greeting(node.address, context_of(certificates.write(tmp_path, ann)))
    certificates.write(tmp_path, ann, days=-0.02)
    with pytest.raises(ssl.SSLError, match="EXPIRED"):
        greeting(node.address, context_of(tmp_path))
    certificates.write(tmp_path, ann, by=Authority.new(certificates.cluster))
    with pytest.raises(ssl.SSLError, match="UNKNOWN_CA"):
        greeting(node.address, context_of(tmp_path))
    monkeypatch.setattr(authority, "SLOW_CLOCKS", timedelta(hours=-1))
    certificates.write(tmp_path, ann)
    with pytest.raises(ssl.SSLError, match="alert"):  # it is valid from the next hour on
        greeting(node.address, context_of(tmp_path))
    monkeypatch.undo()
    monkeypatch.setattr(authority, "ExtendedKeyUsageOID", ForServersAlone)
    certificates.write(tmp_path, ann)
    with pytest.raises(ssl.SSLError, match="alert"):
        greeting(node.address, context_of(tmp_path))


class ForServersAlone:
    """Makes certificates of clients that say they are for servers."""

    CLIENT_AUTH = SERVER_AUTH = ExtendedKeyUsageOID.SERVER_AUTH


def test_an_older_tls_is_refused(certificates: Certificates, node: Peer) -> None:
    context = context_of(certificates.client("admin"))
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises(ssl.SSLError, match="PROTOCOL_VERSION"):
        greeting(node.address, context)


@pytest.mark.slow
def test_without_a_certificate_no_rpc_is_answered(certificates: Certificates, node: Peer, tmp_path: Path) -> None:
    (tmp_path / "token").write_text("made-up")
    (tmp_path / "ca.crt").write_bytes(certificates.authority.pem)
    channel = Dialer(2**20, tls=Tls(tmp_path)).channel(node.address)
    before = len(node.calls), list(node.delivered), list(node.admin_requests)
    for method in ROLES:
        code, details = call(channel, method, b"")
        assert code in ("UNAVAILABLE", "PERMISSION_DENIED"), (method, code, details)
    run_in_grpc(channel.close)
    assert (len(node.calls), node.delivered, node.admin_requests) == before


STRANGERS = {
    "another cluster": (Identity("shop", Role.ADMIN, "ann"), "is for cluster shop, and this is bank"),
    "another cluster's member": (Identity("shop", Role.MEMBER, "n2"), "is for cluster shop"),
}


@pytest.mark.parametrize("case", STRANGERS)
def test_a_valid_certificate_of_somebody_else_is_told_why(
    certificates: Certificates, node: Peer, tmp_path: Path, case: str
) -> None:
    identity, sentence = STRANGERS[case]
    directory = certificates.write(tmp_path, identity)
    with Client(node.address, 20.0, tls=directory) as client, pytest.raises(AccessDenied, match=sentence):
        client.status(node.address)


def test_the_authority_of_clients_makes_no_member(certificates: Certificates, tmp_path: Path) -> None:
    clients = Authority.new(certificates.cluster)
    (tmp_path / "clients.crt").write_bytes(clients.pem)
    tls = Tls(certificates.member("n1"), client_authorities=tmp_path / "clients.crt")
    with Peer("n1", tls=tls) as node:
        node.leader = "n1", node.address
        ann = Identity(certificates.cluster, Role.ADMIN, "ann")
        with Client(node.address, tls=certificates.write(tmp_path / "ann", ann, by=clients)) as client:
            assert client.status(node.address).id == "n1"
        forged = certificates.write(tmp_path / "n2", Identity(certificates.cluster, Role.MEMBER, "n2"), by=clients)
        with (
            Client(node.address, 20.0, tls=forged) as client,
            pytest.raises(AccessDenied, match="authority for clients"),
        ):
            client.status(node.address)


@pytest.mark.slow
def test_the_authority_of_clients_makes_no_member_below_a_common_one(tmp_path: Path) -> None:
    company = authority_below(None)
    members, clients = authority_below(company), authority_below(company)

    def credentials(role: Role, name: str, by: Authority) -> str:
        certificate, key = by.issue(Identity("bank", role, name))
        write_credentials(str(tmp_path / name), certificate + by.pem, key, company.pem, clients.pem)
        return str(tmp_path / name)

    with Peer("n1", tls=Tls(credentials(Role.MEMBER, "n1", members))) as node:
        node.leader = "n1", node.address
        for name, role in (("ann", Role.ADMIN), ("n3", Role.MEMBER)):
            by = clients if role is Role.ADMIN else members
            with Client(node.address, 20.0, tls=credentials(role, name, by)) as client:
                assert client.status(node.address).id == "n1"
        forged = credentials(Role.MEMBER, "n2", clients)
        with (
            Client(node.address, 20.0, tls=forged) as client,
            pytest.raises(AccessDenied, match="authority for clients"),
        ):
            client.status(node.address)


def authority_below(above: Authority | None) -> Authority:
    """One that another one answers for, or nobody."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = authority._subject("bank", str(random.random()))
    issuer, signer = (subject, key) if above is None else (above._certificate.subject, above._key)
    made = authority._begun(subject, issuer, key.public_key(), 10)
    made = made.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    return Authority(made.sign(signer, hashes.SHA256()), key)


def test_a_certificate_of_a_client_is_no_good_for_a_server(certificates: Certificates, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="other members would refuse it: unsuitable certificate purpose"):
        Tls(certificates.client("admin")).check_member("admin")
    with pytest.raises(ConfigError, match="is that of member n2, and this node is n1"):
        certificates.tls("n2").check_member("n1")


def test_without_a_certificate_there_is_health_and_nothing_else(certificates: Certificates, node: Peer) -> None:
    nobody = context_of(authorities=f"{certificates.member('n1')}/ca.crt")
    connection = http.client.HTTPSConnection(*split_address(node.address), timeout=20, context=nobody)
    connection.request("GET", "/health")
    assert connection.getresponse().status == 503
    hello = PREFACE + frame(pb.ITEM_KIND_HELLO_REQ, pb.HelloReq(header=MESSAGES.header()).SerializeToString())
    assert b"AccessDenied" in greeting(node.address, nobody, hello)
    assert gate.NO_CERTIFICATE.encode() in greeting(node.address, nobody, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")


def test_a_page_is_told_the_role_that_a_certificate_or_a_token_proves(certificates: Certificates, node: Peer) -> None:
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
    assert visit(nobody) == (200, b"https  a stranger")
    assert visit(nobody, Authorization="Bearer made-up")[0] == 401
    for role in ("read", "admin"):
        shown = context_of(certificates.client(role))
        assert visit(shown) == (200, f"https {role} client {role} with the role {role}".encode())


def test_who_speaks_two_kinds_of_http_gets_the_one_in_which_pages_are_served(
    certificates: Certificates, node: Peer
) -> None:
    for offered, chosen in ((["h2", "http/1.1"], "http/1.1"), (["h2"], "h2"), (["grpc-exp", "h2"], "h2")):
        context = context_of(authorities=f"{certificates.member('n1')}/ca.crt")
        context.set_alpn_protocols(offered)
        with socket.create_connection(split_address(node.address), 20) as sock, context.wrap_socket(sock) as tls:
            assert tls.selected_alpn_protocol() == chosen


def test_without_tls_a_neighbour_is_told_whether_the_node_is_well_and_nobody_anything_else(
    node: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def ask(path: str) -> tuple[int, bytes]:
        connection = http.client.HTTPConnection(*split_address(node.address), timeout=20)
        connection.request("GET", path)
        answer = connection.getresponse()
        return answer.status, answer.read()

    monkeypatch.setattr(node, "page", lambda environ, start_response: [b"nobody may see it"])
    assert ask("/health") == (503, b"no\n")  # as nobody has told it that it serves
    assert ask("/ready")[0] == 503
    for path in ("/", "/v1/kv", "/healthy"):
        status, told = ask(path)
        assert status == 403 and b"takes TLS only" in told
    monkeypatch.setattr(gate, "is_neighbour", lambda sock: False)
    assert ask("/health")[0] == 403


@pytest.mark.slow
def test_without_tls_everybody_is_told_what_is_missing(node: Peer) -> None:
    with Client(node.address, 20.0) as client, pytest.raises(AccessDenied, match="takes TLS only: pass tls="):
        client.status(node.address)
    with Client(node.address, 20.0) as client, pytest.raises(AccessDenied, match="takes TLS only: pass tls="):
        client.apply(b"w")
    with Peer("n2") as n2:
        n2.transport.set_peers({"n1": node.address})
        wait_until(lambda: n2.transport.send("n1", n2.heartbeat(1)) or refusals(n2))
        assert "takes TLS only" in refusals(n2)[0]
