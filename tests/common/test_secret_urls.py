"""No message, traceback or repr shows the key or the password of a URL."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any
from unittest.mock import Mock
from urllib.parse import quote, unquote

import pytest
from click.testing import CliRunner

from geraft import FsspecRepository
from geraft.backups.location import BackupDirectory
from geraft.backups.settings import ContinuousBackup
from geraft.cli import main
from geraft.common.urls import scrubbed, without_secrets
from geraft.errors import GeraftError
from geraft.names import split_address
from geraft.sites import SiteSettings
from geraft.webhook import Webhook

PASSWORDS = [f"Sesame{between}Opens" for between in ("", "/", "?", "#", "@", "::", " ", "%2F", "[x]", "é", ";")]


def check_hidden(text: str) -> None:
    assert not [word for word in ("sesame", "opens", "akia") if word in text.lower()], text


def check_error(use: Callable[[str], object], url: str, kind: type[Exception] = GeraftError) -> None:
    with pytest.raises(kind) as raised:
        use(url)
    error: BaseException | None = raised.value
    while error is not None:
        check_hidden(f"{error} {error!r} {vars(error)}")
        error = error.__cause__ or error.__context__


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("s3://KEY:se/cr+et@bucket/shop", "s3://***@bucket/shop"),
        ("ftp://ann:a/b#c@d@host:21/shop", "ftp://ann@host:21/shop"),
        ("ftp://ann:a?b@host/shop", "ftp://***"),
        ("https://token@host/shop?sig=a", "https://***@host/shop?***"),
        ("https://host/shop?to=a@b&sig=c", "https://***"),
        ("zip:///a::simplecache::ftp://ann:a::b@[::1]/c", "zip:///a::simplecache::ftp://ann@[::1]/c"),
        ("s3:/KEY:secret@bucket", "***@bucket"),
        *((url, url) for url in ("s3://bucket/a@b", "sftp://ann@host/a", "file:///a:b@c?d", "/a:b@c", "a@b", "")),
    ],
)
def test_url_is_shown_without_its_secrets(url: str, shown: str) -> None:
    assert without_secrets(url) == shown


def test_text_of_a_library_keeps_its_reason() -> None:
    assert scrubbed('Invalid bucket name "KEY:a+b"', "s3://KEY:a+b/c@bucket") == 'Invalid bucket name "***"'


@pytest.mark.parametrize("password", PASSWORDS)
def test_errors_of_file_systems_show_no_secret(password: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("geraft.backups.connections.time_limits.call_file_server_seconds", 0)
    for url in f"s3://AKIA:{password}@bucket", f"cached::ftp://ann:{password}@host", f"https://host/a?sig={password}":
        for kind in ValueError, FileNotFoundError, RuntimeError, NotImplementedError:
            fail = Mock(side_effect=kind(url.lower(), url.split("/"), quote(url, safe=":/=@"), unquote(url)))
            files = Mock(protocol="any", fs=None, size=fail, makedirs=fail)
            for url_to_fs in fail, Mock(return_value=(files, url)):
                monkeypatch.setattr("fsspec.core.url_to_fs", url_to_fs)
                check_error(lambda url: BackupDirectory(url).put([], datetime.now(UTC), 1), url)
                check_error(FsspecRepository, url)


@pytest.mark.parametrize("password", PASSWORDS)
def test_settings_show_no_secret(password: str) -> None:
    url = f"s3://AKIA:{password}@bucket"
    settings = SiteSettings.read({"BACKUP_URL": url})
    backup = pickle.loads(pickle.dumps(ContinuousBackup(url)))
    check_hidden(repr([settings, settings.of_node(dict), backup]))
    assert settings.backup_url == backup.url == url
    check_error(ContinuousBackup, url.replace("://", ":/"))
    check_error(lambda url: SiteSettings.read({"BACKUP_URL": [url]}), url)
    check_error(split_address, url)


@pytest.mark.parametrize("arguments", [["backup"], ["backup", "file"], ["status", "--seeds"]])
def test_commands_show_no_secret(arguments: list[str]) -> None:
    done = CliRunner().invoke(main, [*arguments, "ftp://ann:Sesame/Opens@127.0.0.1/a"])
    assert done.exit_code
    assert "ftp://ann@127.0.0.1/a" in done.output or "not a URL" in done.output
    check_hidden(done.output)


@pytest.mark.parametrize("rest", ["AKIA:Sesame@127.0.0.1", "AKIA:Sesame/Opens@127.0.0.1", "127.0.0.1:1/Sesame ?Opens"])
def test_webhook_shows_no_secret(rest: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """urllib rejects these URLs before it connects."""
    monkeypatch.setenv("no_proxy", "*")
    node: Any = Mock(running=False)
    check_error(lambda url: Webhook(node, url), f"htp://{rest}")
    with Webhook(node, f"http://{rest}") as webhook:
        assert webhook._post(b"")
        check_hidden(webhook.error + webhook._host)


@pytest.mark.parametrize("password", PASSWORDS)
def test_urls_of_databases_and_brokers_show_no_secret(password: str) -> None:
    pytest.importorskip("apsw", reason="make .venv/dev installs it")
    sqlalchemy = pytest.importorskip("sqlalchemy", reason="make .venv/dev installs it")
    places = pytest.importorskip("geraft_jobs.places", reason="make .venv/dev installs it")
    url = f"geraft://AKIA:{password}@127.0.0.1/shop"
    check_error(sqlalchemy.create_engine, url, sqlalchemy.exc.ArgumentError)
    check_error(lambda url: places.place_of(url.split(";"), {}), url)


def test_url_that_a_command_takes_for_a_path_shows_no_secret() -> None:
    result = CliRunner().invoke(main, ["recover", "--data-dir", "s3:/AKIA:Sesame@bucket/shop"])
    assert result.exit_code and "bucket" in result.output
    check_hidden(result.output)
