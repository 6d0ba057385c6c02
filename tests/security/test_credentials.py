"""Files with credentials: errors are explained, and changed files are used without a restart."""

from __future__ import annotations

import os
import ssl
import stat
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest
from click.testing import CliRunner
from cryptography.hazmat.primitives import serialization

from geraft import Client, MemoryStorage, RaftNode
from geraft.cli import main
from geraft.doctor.certificate import check
from geraft.errors import AccessDenied, ConfigError
from geraft.kv import KeyValueApp
from geraft.security.authority import CertificateAuthority, described, write_credentials
from geraft.security.identity import InvalidIdentity, SecurityRole, TlsIdentity, identity_from_uris, member_dns_name
from geraft.security.tls import DAY, Tls
from geraft.simple import to_raft_app
from geraft.testing.certificates import Certificates
from geraft.testing.cluster import free_addresses

N1 = TlsIdentity("bank", SecurityRole.MEMBER, "n1")


# Names


@pytest.mark.parametrize("name", ["n1", "http://127.0.0.1:7001", "a%2Fb", "N1", "-"])
def test_a_certificate_can_name_any_id(certificates: Certificates, tmp_path: Path, name: str) -> None:
    identity = TlsIdentity("the bank/1", SecurityRole.MEMBER, name)
    assert identity_from_uris([identity.uri, "https://example.org"]) == identity
    tls = Tls(certificates.write(tmp_path, identity))
    tls.check_member(name)
    assert tls.credentials.identity == identity


def test_each_id_has_its_own_dns_name() -> None:
    ids = ["n1", "N1", "n1.", "n-1", "n_1", "x--" + "0" * 40, "n" * 63, "n" * 64, "n1.bank"]
    names = [member_dns_name("bank", id) for id in ids]
    assert len(set(names)) == len(ids)
    assert names[0] == "n1.bank.geraft"
    assert all(len(label) <= 63 for name in names for label in name.split("."))


@pytest.mark.parametrize(
    "uris", [[], ["geraft://bank/boss/ann"], ["geraft://bank/read"], [N1.uri, N1.uri], ["geraft://bank/member/n1/x"]]
)
def test_a_certificate_without_a_geraft_identity_is_invalid(uris: list[str]) -> None:
    with pytest.raises(InvalidIdentity, match="geraft://CLUSTER/ROLE/NAME"):
        identity_from_uris(uris)


# Files


def test_errors_in_credential_files_are_explained(certificates: Certificates, tmp_path: Path) -> None:
    good = Path(certificates.member("n1"))
    with pytest.raises(ConfigError, match=f"{tmp_path}/none/tls.crt can't be read: No such file"):
        Tls(tmp_path / "none")
    with pytest.raises(ConfigError, match="name the directory of the credentials"):
        Tls(certificate=good / "tls.crt")
    with pytest.raises(ConfigError, match='plain must be "refuse", "accept" or "dial"'):
        Tls(good, plain="yes")  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="tls must be a Tls, or the directory of its files"):
        Client("127.0.0.1:1", tls=True)  # type: ignore[arg-type]
    other = Path(certificates.member("n2")) / "tls.key"
    with pytest.raises(ConfigError, match="can't be used: key values mismatch"):
        Tls(good, key=other)
    with pytest.raises(ConfigError, match="can't be used"):
        Tls(good, authorities=other)
    key = serialization.load_pem_private_key((good / "tls.key").read_bytes(), None)
    locked = tmp_path / "locked.key"
    locked.write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"x")
        )
    )
    with pytest.raises(ConfigError, match="the key is encrypted: use an unencrypted one"):
        Tls(good, key=locked)


def test_changed_files_are_used_once_they_are_valid(certificates: Certificates, tmp_path: Path) -> None:
    tls = Tls(certificates.write(tmp_path, N1))
    tls.check_member("n1")
    first = tls.credentials
    assert not tls.refresh()
    certificates.write(tmp_path, TlsIdentity("bank", SecurityRole.MEMBER, "n2"))  # of another identity
    assert not tls.refresh()
    certificates.write(tmp_path, N1, days=-0.02)  # expired
    assert not tls.refresh()
    certificates.write(tmp_path, N1, by=CertificateAuthority.new("bank"))  # other members would reject it
    assert not tls.refresh()
    (tmp_path / "tls.key").write_text("half a k")
    assert not tls.refresh()
    assert tls.credentials is first
    certificates.write(tmp_path, N1)
    assert tls.refresh()
    assert tls.credentials.certificate == (tmp_path / "tls.crt").read_bytes()
    assert tls.credentials.identity == N1


def test_a_certificate_that_expires_soon_is_logged_once_a_day(
    certificates: Certificates, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    tls = Tls(certificates.write(tmp_path, N1, days=100))
    tls.warn(time.time() + 90 * DAY)  # until then the certificate was not checked as a member's
    tls.check_member("n1")
    now = time.time()
    for days, lines in ((0, 0), (69, 0), (71, 1), (71.5, 1), (72.1, 2), (99.9, 3), (100.1, 4), (100.2, 4)):
        tls.warn(now + days * DAY)
        assert len(caplog.records) == lines, days
    assert "expires in 29.0 days" in caplog.messages[0]
    assert "has expired, and other members reject it" in caplog.messages[3]


def test_a_client_learns_that_its_own_certificate_has_expired(certificates: Certificates, tmp_path: Path) -> None:
    """Otherwise the other end would close the connection without a reason, and the client would report that no server
    answers."""
    ann = TlsIdentity("bank", SecurityRole.WRITE, "ann")
    others = Certificates(tmp_path / "others").authority  # an authority for clients, which this client does not trust
    for made_by in (None, others):
        tls = Tls(certificates.write(tmp_path / "ann", ann, days=-0.02, by=made_by))
        with pytest.raises(AccessDenied, match="the certificate of this process has expired"):
            _ = tls.credentials.dialling
        certificates.write(tmp_path / "ann", ann, days=1, by=made_by)
        assert tls.refresh() and tls.credentials.dialling


def test_the_doctor_checks_the_certificate(certificates: Certificates, tmp_path: Path) -> None:
    assert not list(check(Tls(certificates.client("read")), time.time()))
    tls = Tls(certificates.write(tmp_path, N1, days=100))
    assert not list(check(tls, time.time()))
    (found,) = check(tls, time.time() + 80 * DAY)
    assert "expires in 20 days" in found.message and not found.serious
    (tmp_path / "tls.key").chmod(0o644)
    (found,) = check(tls, time.time())
    assert "other users of this machine can read" in found.message
    (tmp_path / "web").mkdir()
    (tmp_path / "web/token").write_text("geraft_abc")
    (tmp_path / "web/ca.crt").write_bytes((tmp_path / "ca.crt").read_bytes())
    (tmp_path / "web/token").chmod(0o640)
    (found,) = check(Tls(tmp_path / "web"), time.time())
    assert "web/token" in found.message
    certificates.write(tmp_path, N1, by=CertificateAuthority.new("bank"))
    (found,) = check(Tls(tmp_path), time.time())
    assert "the other members would reject" in found.message and found.serious


def test_a_node_needs_the_certificate_of_its_own_id(certificates: Certificates) -> None:
    with pytest.raises(ConfigError, match="belongs to member n2, but this node is n1"):
        RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), id="n1", tls=certificates.member("n2"))


# Without TLS


def test_a_node_without_tls_is_reachable_from_other_machines_only_with_insecure(
    certificates: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    (address,) = free_addresses(1)
    everywhere = address.replace("127.0.0.1", "0.0.0.0")

    def node(**options: object) -> RaftNode:
        arguments = {"id": "n1", "bootstrap": {"n1": address}, "listen": everywhere, **options}
        return RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), **arguments)  # type: ignore[arg-type]

    with pytest.raises(
        ConfigError, match=r"other machines reach .*: set GERAFT_SECRET .* pass tls= .* or insecure=True"
    ):
        node().start()
    with node(tls=certificates.member("n1")):
        assert "without TLS" not in caplog.text
    with node(insecure=True):
        assert f"{everywhere} is open without TLS" in caplog.text


# The command


def run(*arguments: str) -> str:
    done = CliRunner().invoke(main, ["certs", *arguments])
    return f"{done.exit_code} {done.output}"


def test_certs_creates_credentials_for_members_and_clients(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert "make an authority by `geraft certs ca`" in run("member", "n1")
    assert run("ca", "--cluster", "bank").startswith("0 ")
    assert "its certificates would become invalid" in run("ca")
    assert run("member", "n1", "http://n2").startswith("0 ")
    assert run("client", "ann", "--role", "admin").startswith("0 ")
    assert "belongs to member n1: choose another name" in run("client", "n1")
    assert "no directory can have the name .." in run("client", "..")
    Tls("certs/n1").check_member("n1")
    Tls("certs/http:__n2").check_member("http://n2")
    assert [found.identity for found in described("certs/ann/tls.crt")] == [
        TlsIdentity("bank", SecurityRole.ADMIN, "ann")
    ]
    for path in Path("certs").rglob("*"):
        assert stat.S_IMODE(os.stat(path).st_mode) == (0o700 if path.is_dir() else 0o600), path


def test_certs_overwrites_no_credentials_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert "name the cluster" in run("ca", "--cluster", "")
    assert run("ca", "--days", "99999999").startswith("2 ")
    assert run("ca", "--cluster", "bank").startswith("0 ")
    believed = Path("certs/ca.crt").read_bytes()
    Path("certs/ca.key").rename("ca.key")  # as its owner learns from the command
    assert "certs already has an authority" in run("ca", "--cluster", "bank")
    assert Path("certs/ca.crt").read_bytes() == believed
    Path("ca.key").rename("certs/ca.key")
    for name in ("ca.crt", "ca.key", "clients-ca.crt", "tokens", "tokens.new"):
        assert f"no directory can have the name {name}" in run("member", name)
        assert f"no directory can have the name {name}" in run("token", name)
    assert run("client", "web").startswith("0 ")
    assert "certs/web has a certificate, which would be used instead of a token" in run("token", "web")


def test_a_certificate_expires_no_later_than_its_authority(tmp_path: Path) -> None:
    path = str(tmp_path / "n1/tls.crt")
    authority = CertificateAuthority.new("bank", 20)
    write_credentials(str(tmp_path / "n1"), *authority.issue(N1, 365), authority.pem)
    assert described(path)[0].days_left == 19
    with pytest.raises(ConfigError, match="the authority expired on 20"):
        CertificateAuthority.new("bank", -0.02).issue(N1)


@pytest.mark.slow
def test_an_authority_is_replaced_by_the_commands_in_the_docs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("geraft.security.tls.WATCH_SECONDS", 1e6)  # no background thread reloads the files
    run("ca", "--cluster", "bank")
    run("member", "n1", "n2")
    old, other = Tls("certs/n1"), Tls("certs/n2")
    page = (Path(__file__).parents[2] / "docs/operations/security.md").read_text()
    (steps,) = [block.split("\n\n") for block in page.split("```") if "--ca next" in block]
    assert len(steps) == 3
    for step in steps:
        commands = step.removeprefix("sh\n").replace("geraft ", f"{sys.executable} -m geraft ").replace(" n3", "")
        subprocess.run(["sh", "-ec", commands], check=True, stdout=subprocess.DEVNULL)
        for tls, seen in ((old, other), (other, old)):  # each trusts the other before it has reloaded its own files
            assert tls.refresh()
            assert believes(tls, seen) and believes(seen, tls)
    roots = {root for tls in (old, other) for root in tls.credentials.roots}
    assert len(roots) == 1
    assert described("certs/n1/tls.crt")[0].identity == N1


def believes(one: Tls, another: Tls) -> bool:
    """Whether both ends accept each other's certificate in a handshake."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    dialling = one.credentials.dialling.wrap_bio(back, there)
    listening = another.credentials.listening.wrap_bio(there, back, server_side=True)
    for _ in range(3):
        for end in (dialling, listening):
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    return bool(dialling.getpeercert() and listening.getpeercert())


def test_certs_show_warns_before_a_certificate_expires(tmp_path: Path) -> None:
    authority = CertificateAuthority.new("bank")
    write_credentials(str(tmp_path / "n1"), *authority.issue(N1, 365), authority.pem)
    assert run("show", str(tmp_path)).startswith("0 ")
    write_credentials(str(tmp_path / "n1"), *authority.issue(N1, 20), authority.pem)
    shown = run("show", str(tmp_path))
    assert "member n1 of cluster bank, valid until" in shown and "19 days" in shown
    assert shown.startswith("1 ") and f"replace these soon: {tmp_path}/n1/tls.crt" in shown
    write_credentials(str(tmp_path / "n1"), *authority.issue(N1, -0.02), authority.pem)
    assert ", expired on 20" in run("show", str(tmp_path / "n1/tls.crt"))
    (tmp_path / "empty").mkdir()
    assert "there is no certificate in" in run("show", str(tmp_path / "empty"))


@pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="only Linux has files in memory")
def test_the_copy_of_a_key_has_no_name_that_a_killed_process_could_leave(
    certificates: Certificates, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, links = certificates.write(tmp_path, N1), set()
    monkeypatch.delattr(os, "memfd_create", raising=False)  # as in the Python of conda
    monkeypatch.setattr(ssl.SSLContext, "load_cert_chain", lambda _, path, **__: links.add(os.stat(path).st_nlink))
    Tls(directory)
    assert links == {0}
