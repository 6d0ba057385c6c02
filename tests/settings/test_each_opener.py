"""Each way to open the node of a site passes each setting to geraft.open."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from geraft import Config
from geraft.backups.settings import KEEP_DAYS_MAX, ContinuousBackup
from geraft.cli import main
from geraft.errors import ConfigError
from geraft.frameworks.site_store import open_store
from geraft.security.secret import SecretTls, new_secret
from geraft.settings import misspelt
from geraft.settings.backup_record import record_backup, with_recorded_settings
from geraft.settings.reader import read_site_settings
from geraft.sites import SETTING_NAMES, SiteSettings
from geraft.structures import Structures

for package in ("apsw", "fsspec", "geraft_django", "geraft_flask", "geraft_jobs"):
    pytest.importorskip(package, reason="make .venv/dev installs it")

STRUCTURES = "geraft.structures:Structures"
ADDRESS, OTHER = "127.0.0.1:7001", "127.0.0.2:7001"
BACKUP = {"BACKUP_URL": "/saved", "BACKUP_KEEP_DAYS": "7"}
CASES: dict[str, tuple[dict[str, str], str, Any]] = {
    "ID": ({"ID": "n2", "MEMBERS": f"n1={ADDRESS},n2={OTHER}"}, "id", "n2"),
    "MEMBERS": ({"MEMBERS": f"n1={OTHER}"}, "members", {"n1": OTHER}),
    "JOIN": ({"JOIN": OTHER, "LISTEN": ADDRESS, "MEMBERS": ""}, "join", (OTHER,)),
    "LISTEN": ({"LISTEN": OTHER}, "listen", OTHER),
    "ADVERTISE": ({"ADVERTISE": ADDRESS}, "advertise", ADDRESS),
    "INSECURE": ({"INSECURE": "true"}, "insecure", True),
    "ROLE": ({"ROLE": "spawn"}, "role", "spawn"),
    "CONFIG": ({"CONFIG": "trailing_entries=9"}, "config", Config(trailing_entries=9)),
    "OPEN_TIMEOUT_SECONDS": ({"OPEN_TIMEOUT_SECONDS": "77"}, "timeout_seconds", 77),
    "BACKUP_URL": (BACKUP, "backup", ContinuousBackup("/saved")),
    "BACKUP_KEEP_DAYS": (BACKUP | {"BACKUP_KEEP_DAYS": "3"}, "backup", ContinuousBackup("/saved", keep_days=3)),
    "BACKUP_SEGMENT_SECONDS": (
        BACKUP | {"BACKUP_SEGMENT_SECONDS": "5"},
        "backup",
        ContinuousBackup("/saved", segment_seconds=5),
    ),
}
"""For each setting: the variables, and the argument of geraft.open with its value."""
OF_THE_COMMAND = {"role": "own", "timeout_seconds": 30}
"""The node of `geraft db` ends with the command, and the option --timeout limits its start."""


def open_django(directory: Path) -> None:
    from geraft_django import opened

    settings = SimpleNamespace(SETTINGS_MODULE="", SECRET_KEY="key", SECRET_KEY_FALLBACKS=[])
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(vars(opened), "settings", settings)
        patch.setitem(vars(opened.conf), "settings", settings)
        opened._open()


def open_flask(directory: Path) -> None:
    from flask import Flask
    from geraft_flask import Geraft

    Geraft(Flask("shop")).start()


def open_database_url(directory: Path) -> None:
    from geraft.db.url_nodes import UrlNode

    UrlNode(str(directory), STRUCTURES).get()


def open_broker_url(directory: Path) -> None:
    from geraft_jobs.places import place_of

    place_of([f"geraft://{directory}"], {}).open()


def open_command(directory: Path) -> None:
    sqlite3.Connection(file := directory.parent / "old.sqlite3").close()
    main(["db", "import", str(file), "--app", STRUCTURES], standalone_mode=False)


URLS = [open_database_url, open_broker_url]
OPENERS = [open_django, open_flask, *URLS, open_command]
Arguments = Callable[..., dict[str, Any]]


class Opened(BaseException):
    """Carries the arguments of geraft.open."""


@pytest.fixture
def arguments_of(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Arguments:
    """Return a function that opens the directory n1 with further variables, and returns the arguments of the node."""

    def record(directory: str, app: Any, **arguments: Any) -> None:
        assert directory == str(tmp_path / "n1")
        raise Opened(arguments)

    def run(opener: Callable[[Path], None], **variables: str) -> dict[str, Any]:
        for name, value in ({"DIRECTORY": str(tmp_path / "n1"), "MEMBERS": f"n1={ADDRESS}"} | variables).items():
            monkeypatch.setenv(f"GERAFT_{name}", value)
        with pytest.raises(Opened) as caught:
            opener(tmp_path / "n1")
        return dict(caught.value.args[0])

    (tmp_path / "n1").mkdir()
    monkeypatch.setattr("geraft.opening.open", record)
    monkeypatch.setattr("geraft.db.url_nodes.NODE_FINDERS", [])  # the sites of earlier tests may still exist
    monkeypatch.setattr("geraft.settings.url_sites.LOADED_SITES", [])
    monkeypatch.setattr(misspelt, "_reported", set())
    return run


def test_each_setting_of_the_node_has_a_test() -> None:
    tested_below = {"DIRECTORY", "SECRET", "TLS_DIR", "BACKUP_KEY_FILE"}
    of_calls = {"TIMEOUT_SECONDS", "START_TIMEOUT_SECONDS", "CONSISTENCY", "EXACTLY_ONCE", "SITE"}
    assert {*CASES, *tested_below, *of_calls} == set(SETTING_NAMES)


@pytest.mark.parametrize("opener", OPENERS)
@pytest.mark.parametrize("setting", CASES)
def test_opener_passes_the_setting(arguments_of: Arguments, opener: Any, setting: str) -> None:
    variables, name, value = CASES[setting]
    if opener is open_command:
        value = OF_THE_COMMAND.get(name, value)
    found = arguments_of(opener, **variables)[name]
    assert (ContinuousBackup(**vars(found)) if name == "backup" else found) == value


@pytest.mark.parametrize("opener", OPENERS)
def test_opener_passes_the_keys(arguments_of: Arguments, opener: Any, tmp_path: Path) -> None:
    (key := tmp_path / "key").write_text("ab" * 32)
    found = arguments_of(opener, SECRET=new_secret(), BACKUP_KEY_FILE=str(key), **BACKUP)
    assert isinstance(found["tls"], SecretTls)
    assert found["backup"].key_file == str(key)
    with pytest.raises(Exception, match="missing-certificates"):
        arguments_of(opener, SECRET="", TLS_DIR=str(tmp_path / "missing-certificates"))


@pytest.mark.parametrize("opener", [*URLS, open_command])
def test_backup_keeps_the_key_and_the_retention_in_the_code_of_the_site(
    arguments_of: Arguments, opener: Any, tmp_path: Path
) -> None:
    (key := tmp_path / "key").write_text("ab" * 32)
    (tmp_path / "n1" / "log.db.lock").touch()
    for key_file, days in ((str(key), 90), ("", 30)):
        site = SiteSettings(str(tmp_path / "n1"), backup_url="/saved", backup_key_file=key_file, backup_keep_days=days)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("geraft.sites.Site.open", lambda *_: None)
            patch.setattr("sys.argv", ["manage.py", "runserver"])
            open_store(site, Structures, (), bool)
        assert arguments_of(opener, **BACKUP)["backup"] == ContinuousBackup("/saved", key_file, days)


def test_command_without_the_key_does_not_weaken_the_record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", ["manage.py", "clearsessions"])
    directory, plain, encrypted = str(tmp_path), ContinuousBackup("/saved"), ContinuousBackup("/saved", "/key", 90)
    record_backup(directory, plain)
    assert with_recorded_settings(directory, plain).key_file == ""
    record_backup(directory, encrypted)
    record_backup(directory, plain)
    monkeypatch.setenv("GERAFT_BACKUP_KEEP_DAYS", "7")
    assert with_recorded_settings(directory, plain) == ContinuousBackup("/saved", "/key", 90)


def test_record_permits_no_deletions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The site may get a longer retention after a worker has read the record."""
    monkeypatch.setattr("sys.argv", ["manage.py", "runserver"])
    record_backup(str(tmp_path), plain := ContinuousBackup("/saved"))
    assert with_recorded_settings(str(tmp_path), plain) == ContinuousBackup("/saved", "", KEEP_DAYS_MAX)


@pytest.mark.parametrize("opener", [*URLS, open_command])
def test_unknown_retention_of_the_site_deletes_no_backups(arguments_of: Arguments, opener: Any) -> None:
    assert arguments_of(opener, BACKUP_URL="/saved")["backup"].keep_days == KEEP_DAYS_MAX


@pytest.mark.parametrize("opener", OPENERS)
def test_wrong_value_is_refused_with_the_name_of_its_variable(arguments_of: Arguments, opener: Any) -> None:
    with pytest.raises(Exception, match="GERAFT_BACKUP_KEEP_DAYS: "):
        arguments_of(opener, BACKUP_KEEP_DAYS="a week")


@pytest.mark.parametrize("opener", URLS)
@pytest.mark.parametrize("of_site", ["/srv/other/n1", ""])
def test_url_of_another_directory_takes_neither_backup_nor_address(
    arguments_of: Arguments, opener: Any, of_site: str, caplog: pytest.LogCaptureFixture
) -> None:
    found = arguments_of(opener, DIRECTORY=of_site, LISTEN=OTHER, **BACKUP)
    assert (found["backup"], found["listen"], found["members"]) == (None, "", {"n1": ADDRESS})
    assert ("name that directory in GERAFT_DIRECTORY" in caplog.text) == (not of_site)


@pytest.mark.parametrize("opener", URLS)
def test_url_takes_the_settings_in_the_code_of_a_loaded_site(
    arguments_of: Arguments, opener: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (link := tmp_path / "link").symlink_to("n1")
    sites = [
        SiteSettings(str(link), members={"n1": OTHER}, role="spawn", backup_url="/of/the/code"),
        SiteSettings("/srv/other/n1", backup_url="/of/another/site"),
    ]
    monkeypatch.setattr("geraft.settings.url_sites.LOADED_SITES", [lambda: sites])
    found = arguments_of(opener, DIRECTORY="", **BACKUP)
    assert (found["backup"].url, found["role"], found["members"]) == ("/of/the/code", "spawn", {"n1": OTHER})


@pytest.mark.parametrize("opener", URLS)
def test_url_without_the_key_of_the_backup_starts_and_logs_an_error(
    arguments_of: Arguments, opener: Any, caplog: pytest.LogCaptureFixture
) -> None:
    assert arguments_of(opener, BACKUP_KEY_FILE="/missing/key", **BACKUP)["backup"] is None
    assert "makes no backup" in caplog.text


def test_broker_shares_the_node_of_a_site_that_owns_it(arguments_of: Arguments) -> None:
    assert arguments_of(open_broker_url, ROLE="own")["role"] == ""
    assert arguments_of(open_broker_url, ROLE="spawn", MEMBERS="")["role"] == "attach"


def test_wrong_url_parameter_is_named(tmp_path: Path) -> None:
    from geraft.db.url_nodes import UrlNode

    with pytest.raises(ConfigError, match="the URL parameter members: "):
        UrlNode(str(tmp_path), members="n1").get()


# Misspelt variables ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("opener", [open_flask, *URLS, open_command])
def test_misspelt_variable_gets_one_warning(
    arguments_of: Arguments, opener: Any, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(2):
        arguments_of(opener, BACKUP_URI="s3://key:password@bucket")
    assert caplog.text.count("GERAFT_BACKUP_URI: did you mean GERAFT_BACKUP_URL?") == 1
    assert "password" not in caplog.text


@pytest.mark.parametrize("site", ['"shop"', "'shop'", "shop\r", " shop", '"shop', "shop", "Ann's shop"])
def test_site_keeps_its_quotes_and_line_end_with_one_warning(
    site: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("QUOTED_SITE", site)
    assert [read_site_settings({}, prefix="QUOTED").site for _ in range(2)] == [site, site]
    shown = site.replace("\r", "\\r")
    assert caplog.text.count(f"QUOTED_SITE is <{shown}>") == (site not in ("shop", "Ann's shop"))


@pytest.mark.parametrize(
    ("typed", "intended"),
    [
        *[("MEMBER", "MEMBERS"), ("members", "MEMBERS"), ("DIRECTROY", "DIRECTORY"), ("DIR", "DIRECTORY")],
        *[("BACKUP", "BACKUP_URL"), ("ROEL", "ROLE"), ("SECRETFILE", "SECRET_FILE"), ("TIMEOUT", "TIMEOUT_SECONDS")],
        *[("PORT", ""), ("SERVICE_HOST", ""), ("VERSION", ""), ("PLAIN", ""), ("LISTENS", "")],
    ],
)
def test_only_a_name_that_resembles_an_unset_setting_is_reported(
    typed: str, intended: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(misspelt, "_reported", set())
    monkeypatch.setenv(f"BANK_{typed}", "1")
    misspelt.warn_of_misspelt_variables(["LISTEN"], "BANK")
    expected = [f"geraft ignores the variable BANK_{typed}: did you mean BANK_{intended}?"] if intended else []
    assert [message for message in caplog.messages if "BANK_" in message] == expected
