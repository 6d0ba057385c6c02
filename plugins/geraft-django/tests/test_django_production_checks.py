"""`manage.py check` warns about settings that work on a laptop, and fail in production."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")
pytest.importorskip("apsw", reason="make .venv/dev installs it")

from django.core.checks import run_checks
from django.test import override_settings
from django.urls import include, path, re_path
from django.views import static
from geraft_django.storage import serve


def reported(**settings: Any) -> list[str]:
    with override_settings(**settings):
        return [one.id for one in run_checks(tags=["geraft"])]


def test_check_reports_a_directory_in_the_project(tmp_path: Path) -> None:
    assert reported(BASE_DIR=tmp_path, GERAFT={"DIRECTORY": tmp_path / "n1"}) == ["geraft.W003"]
    assert reported(BASE_DIR=tmp_path / "code", GERAFT={"DIRECTORY": tmp_path / "n1"}) == []


SERVED = path("media/<path:name>", serve)
PUBLIC = re_path(r"^media/(?P<name>public/.+)", serve)


@pytest.mark.parametrize(
    ("url", "patterns", "is_served"),
    [
        ("/media/", [SERVED], True),
        ("media/", [re_path(r"^media/(.*)", lambda request, name: serve(request, name))], True),
        ("https://cdn.example/media/", [], True),
        ("/media/", [PUBLIC], True),
        ("/media/", [PUBLIC, re_path("^media/(?P<path>.*)$", static.serve)], True),
        ("/media/", [path("media/", include([path("logos/<name>", lambda request, name: None)]))], True),
        ("/media/", [re_path("^media/(?P<path>.*)$", static.serve), PUBLIC], False),
        ("/media/", [path("media/contact", lambda request: None)], False),
        ("/media/", [path("media/public/<path:name>", serve)], False),
        ("/media/", [], False),
        ("/files/", [SERVED], False),
        ("", [SERVED], False),
        ("/media/", [path("media/<path:path>", static.serve), SERVED], False),
        ("/media/", [path("<path:page>", lambda request, page: None), SERVED], False),
    ],
)
def test_check_finds_uploads_without_a_view(url: str, patterns: list[Any], is_served: bool) -> None:
    storages = {alias: {"BACKEND": "geraft_django.storage.GeraftStorage"} for alias in ("default", "private")}
    found = reported(STORAGES=storages, MEDIA_URL=url, ROOT_URLCONF=type("Urls", (), {"urlpatterns": patterns}))
    assert found == ([] if is_served else ["geraft.W010"])


def test_advice_for_uploads_names_a_public_folder() -> None:
    storages = {"default": {"BACKEND": "geraft_django.storage.GeraftStorage"}}
    with override_settings(STORAGES=storages, MEDIA_URL="/media/", ROOT_URLCONF=type("Urls", (), {"urlpatterns": []})):
        (warning,) = run_checks(tags=["geraft"])
    assert f'the folder public/, put path("{SERVED.pattern}", geraft_django.storage.serve)' in warning.hint


@pytest.mark.parametrize(
    ("directory", "size", "is_valid"),
    [
        ("media-copies", "1 GiB", True),
        ("media", 1, False),
        ("static/copies", 1, False),
        ("assets", 1, False),
        (True, 1, False),
        ("copies", "much", False),
        ("copies", None, False),
    ],
)
def test_check_finds_wrong_options_for_copies(directory: Any, size: Any, is_valid: bool) -> None:
    options = {"copies_directory": directory, "copies_bytes_max": size}
    storages = {"private": {"BACKEND": "geraft_django.storage.GeraftStorage", "OPTIONS": options}}
    found = reported(STORAGES=storages, MEDIA_ROOT="media", STATIC_ROOT="static", STATICFILES_DIRS=[("a", "assets")])
    assert found == ([] if is_valid else ["geraft.E010"])


@pytest.mark.parametrize(("url", "expected"), [("/srv/backup", []), ("oci://bucket/site", ["geraft.W011"])])
def test_check_finds_a_missing_package_of_the_backup(url: str, expected: list[str]) -> None:
    pytest.importorskip("fsspec", reason="without it, every URL lacks a package; make .venv/dev installs it")
    assert reported(GERAFT={"DIRECTORY": "/srv/n1", "BACKUP_URL": url}) == expected


@pytest.mark.filterwarnings("ignore:Overriding setting DATABASES")  # only the checks read it
@pytest.mark.parametrize("engine", ["db", "cache", "cached_db", "signed_cookies"])
@pytest.mark.parametrize("consistency", ["stale", "lease"])
def test_check_finds_a_session_engine_of_django_that_reads_stale(engine: str, consistency: str) -> None:
    found = reported(
        GERAFT={"DIRECTORY": "/srv/n1", "CONSISTENCY": consistency},
        DATABASES={"default": {"ENGINE": "geraft_django.db"}},
        SESSION_ENGINE=f"django.contrib.sessions.backends.{engine}",
    )
    assert ("geraft.W012" in found) == (consistency == "stale" and engine != "signed_cookies")


@pytest.mark.filterwarnings("ignore:Overriding setting DATABASES")  # only the checks read it
@pytest.mark.parametrize(
    ("engine", "database", "advised"),
    [
        ("file", "geraft_django.db", ["django.contrib.sessions.backends.db"]),
        ("file", "django.db.backends.postgresql", ["geraft_django.sessions"]),
        ("cache", "geraft_django.db", ["django.contrib.sessions.backends.db"]),
        ("cached_db", "geraft_django.db", []),
        ("db", "django.db.backends.sqlite3", []),
    ],
)
def test_check_finds_sessions_in_files_on_one_machine(engine: str, database: str, advised: list[str]) -> None:
    with override_settings(
        DATABASES={"default": {"ENGINE": database}},
        CACHES={"default": {"BACKEND": "django.core.cache.backends.filebased.FileBasedCache"}},
        SESSION_ENGINE=f"django.contrib.sessions.backends.{engine}",
    ):
        found = [(one.id, one.hint) for one in run_checks(tags=["geraft"])]
    assert found == [("geraft.W007", f'Set SESSION_ENGINE = "{one}".') for one in advised]
