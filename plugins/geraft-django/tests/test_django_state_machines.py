"""A site whose APP is a SimpleRaftApp, a RaftApp or a DiskRaftApp. This module is also its ROOT_URLCONF."""

from __future__ import annotations

import unittest
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")

from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured
from django.http import HttpRequest, HttpResponse
from django.test import Client, SimpleTestCase, override_settings
from django.urls import include, path
from geraft_django import store
from geraft_django.test import GeraftTestMixin
from site_machines import FACTORIES, load_machines

import geraft
from geraft.errors import NoLeader
from geraft.structures import Structures
from geraft.testing.ports import free_addresses

Shop = Callable[..., override_settings]


def stock(request: HttpRequest) -> HttpResponse:
    return HttpResponse(store().apply(request.body) if request.method == "PUT" else store().read(b"tea"))


urlpatterns = [path("", stock), path("health/", include("geraft_django.urls"))]


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shop:
    load_machines(tmp_path, monkeypatch)

    def settings(name: str, **others: Any) -> override_settings:
        given = {"APP": f"machines.{name}", "DIRECTORY": tmp_path / "n1", "LISTEN": free_addresses(1)[0]}
        given |= {"TIMEOUT_SECONDS": 60, "EXACTLY_ONCE": True, "CONSISTENCY": "own_writes"}
        plain = {"CACHES": {}, "SESSION_ENGINE": "django.contrib.sessions.backends.signed_cookies"}
        return override_settings(GERAFT=given, ROOT_URLCONF=__name__, **plain | others)

    return settings


def check_views() -> None:
    browser = Client()
    assert browser.put("/", b"tea 5").content == b"5"
    assert "geraft" in browser.cookies
    refused = browser.put("/", b"tea many")
    assert refused.status_code == 409 and b" and a number" in refused.content
    assert browser.get("/").content == b"5"
    assert browser.get("/health/").status_code == 200


@pytest.mark.parametrize("name", [*FACTORIES, "instance"])
def test_views_get_the_opened_node(shop: Shop, name: str) -> None:
    with shop(name):
        assert run_checks(tags=["geraft"]) == []
        check_views()
        assert type(store()) is geraft.OpenedNode and store(geraft.RaftApp) is store()
        with pytest.raises(ImproperlyConfigured, match="not a Structures"):
            store(Structures)


@pytest.mark.parametrize("name", FACTORIES)
def test_mixin_undoes_the_writes_of_each_test(shop: Shop, name: str, tmp_path: Path) -> None:
    class ShopTests(GeraftTestMixin, SimpleTestCase):
        @classmethod
        def setUpClass(cls) -> None:
            super().setUpClass()
            store().apply(b"rice 3")

        def test_views(self) -> None:
            check_views()
            assert store().read(b"rice") == b"3"
            self.cluster.unreachable = NoLeader("cut off")
            assert self.client.put("/", b"tea 1").status_code == 503

        test_views_again = test_views

    with shop(name):
        result = unittest.defaultTestLoader.loadTestsFromTestCase(ShopTests).run(unittest.TestResult())
    assert (result.testsRun, result.errors, result.failures) == (2, [], [])
    assert not (tmp_path / "n1").exists()


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("CACHES", {"default": {"BACKEND": "geraft_django.cache.GeraftCache"}}),
        ("SESSION_ENGINE", "geraft_django.sessions"),
        ("STORAGES", {"private": {"BACKEND": "geraft_django.storage.GeraftStorage"}}),
        ("TASKS", {"default": {"BACKEND": "geraft_django.tasks.GeraftTasks"}}),
        ("DATABASES", {"default": {"ENGINE": "geraft_django.db"}}),
    ],
)
@pytest.mark.filterwarnings("ignore:Overriding setting DATABASES")
def test_setting_that_needs_structures_is_refused_at_the_start(
    shop: Shop, tmp_path: Path, setting: str, value: Any
) -> None:
    with shop("Stock", **{setting: value}):
        (found,) = run_checks(tags=["geraft"])
        with pytest.raises(ImproperlyConfigured, match=f"no structures, so geraft can't hold {setting}") as raised:
            store()
    assert (found.id, found.msg) == ("geraft.E002", f"GERAFT: {raised.value}")
    assert not (tmp_path / "n1").exists()
