"""Tokens for clients without a certificate."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from geraft import Client, MemoryStorage, RaftNode
from geraft.cli import main
from geraft.errors import AccessDenied
from geraft.kv import KeyValueApp, get, put
from geraft.security.identity import SecurityRole, TlsIdentity
from geraft.security.tls import Tls
from geraft.security.tokens import ClientToken, digest_of, read_token, read_tokens, valid_token, write_tokens
from geraft.simple import to_raft_app
from geraft.testing.cluster import free_addresses, wait_until
from geraft.transport.serving.authorization import TlsAuthorizer, token_in


def test_tokens_survive_writing_and_reading() -> None:
    later = time.time() // 1 + 50
    tokens = (
        ClientToken(digest_of("a"), SecurityRole.READ, 5.0, "ann"),
        ClientToken(digest_of("b"), SecurityRole.ADMIN, later, "bob"),
    )
    assert read_tokens("# digests\n\n" + write_tokens(tokens)) == tokens
    assert valid_token(tokens, digest_of("a")) is None  # expired
    assert valid_token(tokens, digest_of("b")) is tokens[1]
    assert valid_token(tokens, digest_of("c")) is None


@pytest.mark.parametrize(
    "wrong", ["x read 5 ann", "{0} member 5 n1", "{0} read soon ann", "{0} read 5", "{0}00 read 5 a"]
)
def test_invalid_token_lines_and_the_role_member_are_rejected(wrong: str) -> None:
    with pytest.raises(ValueError, match="line 1 of the tokens"):
        read_tokens(wrong.format(digest_of("a")))


def certs(directory: Path, *arguments: str) -> None:
    done = CliRunner().invoke(main, ["certs", *arguments, "--ca", str(directory)])
    assert done.exit_code == 0, done.output


def test_certs_show_lists_when_tokens_expire(tmp_path: Path) -> None:
    def show() -> Any:
        return CliRunner().invoke(main, ["certs", "show", str(tmp_path)])

    certs(tmp_path, "ca")
    certs(tmp_path, "member", "n1")
    certs(tmp_path, "token", "web")
    shown = show()
    assert shown.exit_code == 0 and shown.output.count("token of client web with the role write, valid until") == 1
    certs(tmp_path, "token", "page", "--days", "20")
    shown = show()
    assert shown.exit_code == 1 and f"replace these soon: {tmp_path}/tokens" in shown.output


@pytest.mark.parametrize("wrong", [b"\n", b"one\ntwo\n", b"one two", b"one\x01", "schön".encode()])
def test_a_token_file_must_have_exactly_one_word(wrong: bytes) -> None:
    assert read_token(b"geraft_abc\r\n") == "geraft_abc"
    assert read_token(b"") == ""
    with pytest.raises(ValueError, match="must contain one word of printable ASCII"):
        read_token(wrong)


def test_a_member_created_later_accepts_the_same_tokens(tmp_path: Path) -> None:
    certs(tmp_path, "ca")
    certs(tmp_path, "member", "n1")
    certs(tmp_path, "token", "web")
    (tmp_path / "clients-ca.crt").write_bytes((tmp_path / "ca.crt").read_bytes())
    certs(tmp_path, "member", "n2")
    certs(tmp_path, "client", "ann")
    assert (tmp_path / "n2/tokens").read_text() == (tmp_path / "n1/tokens").read_text()
    assert (tmp_path / "n2/clients-ca.crt").exists()
    assert {path.name for path in (tmp_path / "ann").iterdir()} == {"ca.crt", "tls.crt", "tls.key"}


def test_withdrawing_an_unknown_token_fails(tmp_path: Path) -> None:
    certs(tmp_path, "ca")
    certs(tmp_path, "token", "web")
    done = CliRunner().invoke(main, ["certs", "token", "wbe", "--withdraw", "--ca", str(tmp_path)])
    assert done.exit_code == 1 and "no token of wbe, so nothing was withdrawn: it has tokens of web" in done.output
    certs(tmp_path, "token", "web", "--withdraw")
    assert (tmp_path / "tokens").read_text() == ""


def test_a_connection_ends_when_its_token_is_withdrawn_or_changes_its_role(tmp_path: Path) -> None:
    certs(tmp_path, "ca")
    certs(tmp_path, "member", "n1")
    certs(tmp_path, "token", "web", "--role", "write")
    certs(tmp_path, "token", "page", "--role", "read")
    tls = Tls(tmp_path / "n1")
    access, web, page = TlsAuthorizer(tls), Somebody(), Somebody()
    word = (tmp_path / "web/token").read_text().strip()
    assert access.identity_of(web, word) == TlsIdentity("geraft", SecurityRole.WRITE, "web")
    access.identity_of(page, (tmp_path / "page/token").read_text().strip())
    tokens = tmp_path / "n1/tokens"
    tokens.write_text(tokens.read_text().replace("write", "read"))
    assert tls.refresh()
    assert access.is_late(web) and not access.is_late(page)
    tokens.write_text("")
    assert tls.refresh()
    assert access.is_late(page)


class Somebody:
    identity = None


def test_the_authorization_scheme_is_case_insensitive() -> None:
    assert [token_in(f"{word} abc") for word in ("Bearer", "bearer", "BEARER", "Basic")] == ["abc"] * 3 + [""]


@pytest.mark.slow
def test_a_token_has_its_role_until_it_is_withdrawn(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("geraft.security.tls.WATCH_SECONDS", 1e6)  # no background thread reloads the files
    certs(tmp_path, "ca")
    certs(tmp_path, "member", "n1")
    tls = Tls(tmp_path / "n1")
    (address,) = free_addresses(1)
    with RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), id="n1", bootstrap={"n1": address}, tls=tls) as node:
        certs(tmp_path, "token", "web")
        certs(tmp_path, "token", "page", "--role", "read")
        with Client(address, 20.0, tls=tmp_path / "web") as early:
            with pytest.raises(AccessDenied, match="does not belong to this cluster"):
                early.status(address)
            early._gateway.connection(address).send_unary = lambda rpc: False  # over gRPC
            with pytest.raises(AccessDenied, match="show a certificate"):
                early.status(address)
        assert tls.refresh()
        with Client(address, 20.0, tls=tmp_path / "web") as web, Client(address, 20.0, tls=tmp_path / "page") as page:
            web.apply(put("color", b"blue"))
            assert page.read(get("color"))
            with pytest.raises(AccessDenied, match="client page with the role read may not write"):
                page.apply(put("color", b"red"))
            with pytest.raises(AccessDenied, match="client web with the role write may not call TransferLeadership"):
                web.transfer_leadership()
            certs(tmp_path, "token", "web", "--withdraw")
            assert tls.refresh()

            def is_turned_away() -> bool:
                try:
                    web.read(get("color"))
                except AccessDenied as error:
                    return "the token has expired, or does not belong to this cluster" in str(error)
                return False

            wait_until("the token is worth nothing", is_turned_away)
            assert page.read(get("color"))
        access: Any = node._runtime.transport._server._authorizer  # type: ignore[union-attr]
        wait_until("nothing is kept of those who are gone", lambda: not access._tokens)
