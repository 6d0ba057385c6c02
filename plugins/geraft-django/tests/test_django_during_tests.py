"""The site's own tests keep their caches and sessions away from the real cluster, unless they ask for it."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")

from django.core.cache import cache
from django.core.checks import run_checks
from django.test import override_settings
from django.test.utils import setup_test_environment, teardown_test_environment
from geraft_django.test import GeraftTestMixin

from geraft.testing.cluster import free_addresses, wait_until

Manage = Callable[..., str]

SETTINGS = """
import os

SECRET_KEY = "for this test"
INSTALLED_APPS = ["geraft_django"]
CACHES = {"default": {"BACKEND": "geraft_django.cache.GeraftCache"}}
SESSION_ENGINE = "geraft_django.sessions"
GERAFT = {"DIRECTORY": os.path.abspath("n1"), "LISTEN": os.environ["ADDRESS"]}
GERAFT["REAL_CACHE_IN_TESTS"] = "REAL" in os.environ
"""
TESTS = """
from django.conf import settings
from django.core.cache import cache
from django.test import SimpleTestCase, override_settings
from geraft_django import store

class Plain(SimpleTestCase):
    def test_cache_lock_and_session(self):
        with cache.lock("prices"), override_settings(TIME_ZONE="UTC"):
            cache.set("price", 1)
        session = self.client.session
        session["name"] = "ann"
        session.save()
        self.assertEqual((cache.get("price"), self.client.session["name"]), (1, "ann"))

class Second(Plain):
    pass

@override_settings(GERAFT=settings.GERAFT)
class Overridden(Plain):
    pass

class WithStore(Plain):
    def setUp(self):
        store().counter("tests").add()
"""
REPORT = """
from django.core.cache import cache
from geraft_django import store
print(cache.get("price"), len(store().cache("django cache sessions")), store().counter("tests").value)
"""


@pytest.fixture
def manage(tmp_path: Path) -> Manage:
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "shop.py").write_text(TESTS)
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "settings", "ADDRESS": free_addresses(1)[0]}

    def run(*arguments: str, **variables: str) -> str:
        command = [sys.executable, "-m", "django", *arguments]
        done = subprocess.run(
            command, cwd=tmp_path, env=environment | variables, capture_output=True, text=True, timeout=300, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_tests_with_a_cache_and_sessions_start_no_node(manage: Manage, tmp_path: Path, processes: int) -> None:
    manage("test", "shop.Plain", "shop.Second", f"--parallel={processes}")
    assert not (tmp_path / "n1").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "variables", "expected"),
    [("Overridden", {}, "1 1 0"), ("Plain", {"REAL": "1"}, "1 1 0"), ("WithStore", {}, "None 0 1")],
)
def test_real_cluster_gets_only_what_the_tests_ask_for(
    manage: Manage, case: str, variables: dict[str, str], expected: str
) -> None:
    manage("test", f"shop.{case}", **variables)
    assert manage("shell", "--command", REPORT).splitlines()[-1] == expected


@pytest.fixture
def test_environment() -> Iterator[None]:
    """The state in which a test runner runs the site's tests."""
    setup_test_environment()
    try:
        yield
        cache.clear()
    finally:
        teardown_test_environment()


def test_items_and_locks_in_memory_expire_by_themselves(test_environment: None) -> None:
    cache.set("lasting", 1, 3600)
    cache.set("brief", 1, 0.01)
    assert cache.lock("report", timeout=0.01).acquire()
    wait_until("the item has expired", lambda: cache.get("brief") is None)
    assert cache.lock("report", blocking_timeout=60, timeout=0.01).acquire()
    assert cache.get("lasting") == 1


def test_mixin_keeps_its_own_cluster_and_clock(test_environment: None) -> None:
    cache.set("price", 1)
    with GeraftTestMixin.cluster_in_memory() as cluster:
        assert cache.add("price", 2, 60)
        cluster.pass_time(61)
        assert cache.get("price") is None
    assert cache.get("price") == 1


def test_setting_for_the_real_cache_must_be_a_boolean() -> None:
    with override_settings(GERAFT={"DIRECTORY": "/srv/n1", "REAL_CACHE_IN_TESTS": "false"}):
        (error,) = run_checks(tags=["geraft"])
    assert error.msg == "GERAFT[\"REAL_CACHE_IN_TESTS\"] must be True or False, not 'false'"
