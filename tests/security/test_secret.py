"""Credentials from a secret: which values are accepted, and which processes trust each other."""

from __future__ import annotations

import os
import ssl
import subprocess
import sys
from hashlib import sha256
from itertools import product
from pathlib import Path

import pytest
from click.testing import CliRunner
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from geraft import Client, RaftHost
from geraft.admin.command import Failed, print_secret
from geraft.cli import main
from geraft.errors import ConfigError
from geraft.security.secret import SecretTls, credentials_from, new_secret
from geraft.security.tls import Tls, _memory_handshake
from geraft.testing.certificates import Certificates

pytestmark = pytest.mark.slow

OLD, NEW = new_secret(), new_secret()


def connects(client: Tls | None, server_secret: str) -> bool:
    """Whether a handshake succeeds, with the strict checks that are the default of Python 3.13."""
    assert client is not None
    ends = client.credentials.dialling, SecretTls(server_secret, member="n1").credentials.listening
    for end in ends:
        end.verify_flags |= ssl.VERIFY_X509_STRICT
    try:
        return all(_memory_handshake(*ends))
    except ssl.SSLError:
        return False


def test_processes_trust_each_other_if_they_share_a_secret() -> None:
    for ours, theirs in product([[OLD], [NEW], [NEW, OLD], [OLD, NEW], [new_secret(), NEW]], repeat=2):
        assert connects(SecretTls(",".join(ours)), ",".join(theirs)) == bool({*ours} & {*theirs})


def test_authority_of_a_secret_is_the_same_in_every_release() -> None:
    root = x509.load_pem_x509_certificate(SecretTls(32 * "a").credentials.authorities)
    key = root.public_key().public_bytes(Encoding.X962, PublicFormat.CompressedPoint)
    assert sha256(key + root.subject.public_bytes()).hexdigest()[:16] == "beefee941735b5b2"


def test_certificates_are_valid_whatever_the_clock_shows() -> None:
    credentials = SecretTls(f"{NEW},{OLD}", member="n1").credentials
    certificates = x509.load_pem_x509_certificates(credentials.certificate + credentials.authorities)
    assert [(each.not_valid_before_utc.year, each.not_valid_after_utc.year) for each in certificates] == 4 * [
        (1970, 9999)
    ]


@pytest.mark.parametrize(
    "pasted", ["{}\n", "{}\r\n", '"{}"', "'{}'\r", " {} ", "\ufeff{}", "\u201c{}\u201d", "{},", "{0}, {0}"]
)
def test_characters_around_a_secret_are_ignored(pasted: str) -> None:
    assert connects(SecretTls(pasted.format(NEW)), NEW)


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ("hunter2", "has 7 characters, and needs at least 32"),
        (f"{NEW},hunter2", "has 7 characters"),
        ('""', "has 0 characters"),
        (f"hunter2 {NEW}", "has spaces"),
        (f"hunter2\udcff{NEW}", "not printable ASCII"),
        (f"{NEW},{OLD},hunter2", "has 3 parts"),
        (b"hunter2" * 9, "must be a str, not bytes"),
        (False, "must be a str, not bool"),
    ],
    ids=range(8),
)
def test_invalid_secret_is_refused_without_showing_it(wrong: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message) as raised:
        Client("127.0.0.1:1", secret=wrong)
    assert "hunter2" not in str(raised.value) and NEW not in str(raised.value)


def test_arguments_take_precedence_over_the_variable(
    monkeypatch: pytest.MonkeyPatch, certificates: Certificates
) -> None:
    assert credentials_from(None, None) is None
    monkeypatch.setenv("GERAFT_SECRET", OLD)
    assert connects(credentials_from(None, None), OLD)
    assert not connects(credentials_from(None, NEW), OLD)
    assert credentials_from(None, "") is None
    tls = certificates.tls("n1")
    assert credentials_from(tls, None) is tls
    with pytest.raises(ConfigError, match="pass only one of secret and tls"):
        credentials_from(tls, NEW)
    with pytest.raises(ConfigError, match=r"^tls is the directory of certificates: pass a secret as secret=$"):
        credentials_from(new_secret(), None)
    with pytest.raises(ConfigError, match="pass it to RaftHost as id"):
        RaftHost("127.0.0.1:0")


def test_secret_is_read_from_a_file(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("GERAFT_SECRET_FILE", str(tmp_path / NEW))
    with pytest.raises(
        ConfigError, match=r"^the file that GERAFT_SECRET_FILE names can't be read: No such file[ a-z]*$"
    ):
        credentials_from(None, None)
    file = tmp_path / "file"
    monkeypatch.setenv("GERAFT_SECRET_FILE", str(file))
    for content, message in (("", "has 0 characters"), (5000 * "a", "too large")):
        file.write_text(content)
        with pytest.raises(ConfigError, match=message):
            credentials_from(None, None)
    file.write_text(f"{NEW}\r\n{OLD}\r\n", encoding="utf-16")
    assert connects(credentials_from(None, None), NEW) and connects(credentials_from(None, None), OLD)
    monkeypatch.setenv("GERAFT_SECRET", NEW)
    with pytest.raises(ConfigError, match="are both set"):
        credentials_from(None, None)


def test_command_prints_a_new_valid_secret_each_time() -> None:
    first, second = (CliRunner().invoke(main, ["secret"]).output for _ in range(2))
    assert connects(SecretTls(first), first) and not connects(SecretTls(first), second)


def test_command_makes_its_output_file_private(tmp_path: Path) -> None:
    with (path := tmp_path / "secret").open("w") as file:
        path.chmod(0o644)
        subprocess.run([sys.executable, "-m", "geraft", "secret"], stdout=file, check=True, timeout=60)
    assert (path.stat().st_mode & 0o777, path.read_text()[:7]) == (0o600, "geraft_")


def test_secret_is_not_written_to_a_file_that_stays_public(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(descriptor: int, mode: int) -> None:
        raise PermissionError("the file belongs to another user")

    with (path := tmp_path / "secret").open("w") as file, monkeypatch.context() as patches:
        path.chmod(0o640)
        patches.setattr(sys, "stdout", file)
        patches.setattr(os, "fchmod", refuse)
        with pytest.raises(Failed, match="chmod 600"):
            print_secret(NEW)
    assert path.read_text() == ""
