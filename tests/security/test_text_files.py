"""Key files work as editors save them; otherwise the error names the file and the problem."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from geraft.errors import ConfigError
from geraft.security.at_rest import keys_in
from geraft.security.authority import CertificateAuthority, described, described_tokens, save_token
from geraft.security.identity import SecurityRole, TlsIdentity
from geraft.security.tls import Tls
from geraft.security.tokens import read_token
from geraft.testing.certificates import Certificates

N1 = TlsIdentity("bank", SecurityRole.MEMBER, "n1")
COMMENT = "# \u0141\u00f3d\u017a\n"

Save = Callable[[str], bytes]


@pytest.fixture(
    params=[
        lambda text: b"\xef\xbb\xbf" + text.encode(),
        lambda text: text.encode("utf-16"),
        lambda text: b"\xfe\xff" + text.encode("utf-16-be"),
        lambda text: text.encode("utf-16-le"),
        lambda text: text.replace("\n", "\r\n").encode(),
        lambda text: (COMMENT + text).encode(),
        lambda text: (COMMENT + text).encode("cp1250"),
    ],
    ids=["UTF-8 with a mark", "UTF-16", "big-endian", "UTF-16 without a mark", "CRLF", "comment", "comment of Windows"],
)
def save(request: pytest.FixtureRequest) -> Save:
    """Save a text as an editor does."""
    found: Save = request.param
    return found


def test_credentials_work_in_every_text_encoding(certificates: Certificates, tmp_path: Path, save: Save) -> None:
    certificates.write(tmp_path, N1)
    for name in ("ca.crt", "tls.crt", "tls.key"):
        (tmp_path / name).write_bytes(save((tmp_path / name).read_text()))
    tls = Tls(tmp_path)
    tls.check_member("n1")
    assert tls.credentials.roots
    assert described(str(tmp_path / "tls.crt"))[0].identity == N1


def test_an_authority_and_its_tokens_work_in_every_text_encoding(tmp_path: Path, save: Save) -> None:
    CertificateAuthority.new("bank").keep(str(tmp_path))
    save_token(str(tmp_path), "ann", SecurityRole.READ, 10)
    for name in ("ca.crt", "ca.key", "tokens"):
        (tmp_path / name).write_bytes(save((tmp_path / name).read_text()))
    save_token(str(tmp_path), "bob", SecurityRole.READ, 10)
    listed = [each.identity for each in described_tokens(str(tmp_path / "tokens"))]
    assert listed == [TlsIdentity("", SecurityRole.READ, "ann"), TlsIdentity("", SecurityRole.READ, "bob")]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_a_token_works_in_every_text_encoding(encoding: str) -> None:
    assert read_token("geraft_a-word\r\n".encode(encoding)) == "geraft_a-word"


def test_backup_keys_work_in_every_text_encoding(tmp_path: Path, save: Save) -> None:
    path = tmp_path / "backups.key"
    path.write_bytes(save("11" * 32 + "\n" + "22" * 32 + "\n"))
    assert keys_in(path)() == [b"\x11" * 32, b"\x22" * 32]


@pytest.mark.parametrize(
    ("name", "text", "cause"),
    [
        ("tls.crt", "", "no block from -----BEGIN CERTIFICATE-----"),
        ("tls.key", "half a key", "no block from -----BEGIN PRIVATE KEY-----"),
        ("ca.crt", "-----BEGIN CERTIFICATE-----\n\u0141\n-----END CERTIFICATE-----\n", "not ASCII"),
    ],
)
def test_an_error_names_the_file_and_the_cause(
    certificates: Certificates, tmp_path: Path, name: str, text: str, cause: str
) -> None:
    certificates.write(tmp_path, N1)
    (tmp_path / name).write_text(text)
    with pytest.raises(ConfigError, match=f"{tmp_path}/{name} can't be used: .*{cause}"):
        Tls(tmp_path)
