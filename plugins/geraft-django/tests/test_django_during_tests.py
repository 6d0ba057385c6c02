"""The site's own tests never reach its real cluster, unless they ask for it."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")

from django.core.cache import cache
from django.core.checks import run_checks
from django.test import override_settings
from django.test.utils import setup_test_environment, teardown_test_environment
from geraft_django.test import GeraftTestMixin

from geraft.testing.cluster import free_addresses, wait_until

Python = Callable[..., str]

SETTINGS = """
import os

SECRET_KEY = "for this test"
INSTALLED_APPS = ["geraft_django", "early.Early"]
DATABASES = {"default": {"ENGINE": "geraft_django.db"}}
CACHES = {"default": {"BACKEND": "geraft_django.cache.GeraftCache"}}
SESSION_ENGINE = "geraft_django.sessions"
STORAGES = {"default": {"BACKEND": "geraft_django.storage.GeraftStorage"}}
TASKS = {"default": {"BACKEND": "geraft_django.tasks.GeraftTasks"}}
GERAFT = {"REAL_CLUSTER_IN_TESTS": "REAL" in os.environ}
"""
EARLY = """
from contextlib import suppress
from django.apps import AppConfig
from django.db import OperationalError, connection
from geraft_django import store

class Early(AppConfig):
    name = "early"

    def ready(self):
        store().dict("starts")["any"] = True
        with suppress(OperationalError):
            connection.cursor().execute("SELECT 1")
"""
TESTS = """
import os
import django
import geraft.db
import geraft_jobs.celery
from celery import Celery
from django.apps import apps
from django.conf import settings
from django.core.cache import cache
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.core.management import call_command
from django.test import SimpleTestCase, override_settings
from geraft.db.url_nodes import UrlNode
from geraft.errors import ConfigError
from geraft_django import store
from geraft_django.test import GeraftTestMixin

store().dict("imports")["any"] = True
DIRECTORY = os.environ.get("GERAFT_DIRECTORY", "/nowhere")
celery = Celery("shop", broker=f"geraft://{DIRECTORY}", backend=f"geraft://{DIRECTORY}")

def close_account():
    pass

by_variable = geraft_jobs.task(close_account)
by_store = geraft_jobs.Tasks("geraft_django:store", name="shop").task(close_account)
if django.VERSION >= (6,):
    from django.tasks import task

    @task
    def send_mail():
        pass

class Plain(SimpleTestCase):
    def test_everything(self):
        with cache.lock("prices"), override_settings(TIME_ZONE="UTC"):
            cache.set("price", 1)
        session = self.client.session
        session["name"] = "ann"
        session.save()
        self.assertEqual((cache.get("price"), self.client.session["name"]), (1, "ann"))
        self.assertTrue(default_storage.exists(default_storage.save("a", ContentFile("a"))))
        for run, name in (by_variable.later(), "tasks"), (by_store.later(), "shop"):
            self.assertIn(run.id, store().dict(f"{name}:pending-runs"))
        if django.VERSION >= (6,):
            send_mail.enqueue()

class Second(Plain):
    def test_celery(self):
        self.assertEqual(celery.send_task("close").state, "PENDING")
        self.assertIn("kombu queue celery", store().names())

@override_settings(GERAFT={**settings.GERAFT, "TIMEOUT_SECONDS": 20})
class Overridden(Plain):
    pass

class Mixed(GeraftTestMixin, Plain):
    pass

class Refused(SimpleTestCase):
    def test_what_needs_a_node(self):
        ways = [lambda: geraft.db.connect(store())]
        if "GERAFT_DIRECTORY" in os.environ and apps.ready:  # Django 5.2 loads none in the workers of a fork server
            ways += [lambda: call_command("geraft", "status"), UrlNode(DIRECTORY, "geraft.structures:Structures").get]
        for way in ways:
            self.assertRaisesMessage(ConfigError, "REAL_CLUSTER_IN_TESTS", way)
"""
REPORT = """
from django.core.cache import cache
from django.core.files.storage import default_storage
from geraft_django import store
sizes = [len(store().cache("django cache sessions")), len(store().dict("tasks:pending-runs"))]
print(cache.get("price"), default_storage.exists("a"), *sizes)
"""
PRICES = """
from concurrent.futures import ThreadPoolExecutor
from unittest import TestCase, main
from django.core.cache import cache

class Prices(TestCase):
    def test_price(self):
        ThreadPoolExecutor().submit(lambda: cache.set("price", 1)).result()
"""
STARTING = """
import os, subprocess, sys
from django.test import SimpleTestCase

class Tests(SimpleTestCase):
    def test_process(self):
        command = [sys.executable, "-c", "import geraft_jobs; geraft_jobs.Tasks().store.names()"]
        done = subprocess.run(command, capture_output=True, text=True)
        self.assertEqual(done.returncode == 0, "REAL" in os.environ, done.stderr)
        self.assertEqual("REAL_CLUSTER_IN_TESTS" in done.stderr, "REAL" not in os.environ, done.stderr)
        if "REAL" not in os.environ:
            subprocess.run(command, env=os.environ | {"GERAFT_DIRECTORY": os.environ["OTHER"]}, check=True)
"""
MACHINE = """
import geraft
from django.test import SimpleTestCase
from geraft_django import store

class Echo(geraft.SimpleRaftApp):
    def process_write(self, request, index): return request
    def process_read(self, request): return request
    def snapshot(self): return b""
    def restore(self, snapshot): pass

class Tests(SimpleTestCase):
    def test_command(self):
        self.assertEqual(store(Echo).apply(b"tea"), b"tea")
"""


@pytest.fixture
def python(tmp_path: Path) -> Python:
    """Run Python in a site whose empty data directory is tmp_path/n1."""
    for needed in ("apsw", "celery", "geraft_jobs"):
        pytest.importorskip(needed)
    code = tmp_path / "code"
    code.mkdir()
    (tmp_path / "n1").mkdir()
    for name, text in {"settings": SETTINGS, "early": EARLY, "shop": TESTS, "machine": MACHINE}.items():
        (code / f"{name}.py").write_text(text)
    site = {"GERAFT_DIRECTORY": str(tmp_path / "n1"), "GERAFT_LISTEN": free_addresses(1)[0]}
    environment = os.environ | site | {"DJANGO_SETTINGS_MODULE": "settings"}

    def run(*arguments: str, **variables: str) -> str:
        given = {name: value for name, value in (environment | variables).items() if value}
        done = subprocess.run(
            [sys.executable, *arguments], cwd=code, env=given, capture_output=True, text=True, timeout=300, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_tests_start_no_node(python: Python, tmp_path: Path, processes: int) -> None:
    python("-m", "django", "test", "shop", f"--parallel={processes}")
    assert os.listdir(tmp_path / "n1") == []


@pytest.mark.slow
def test_tests_need_no_directory(python: Python) -> None:
    python("-m", "django", "test", "shop", GERAFT_DIRECTORY="", GERAFT_LISTEN="")


@pytest.mark.slow
@pytest.mark.parametrize("runner", ["pytest -p loader shop.py", "pytest -p xdist -n1 loading.py", "unittest loading"])
def test_tests_of_other_runners_start_no_node(python: Python, tmp_path: Path, runner: str) -> None:
    (tmp_path / "code" / "loader.py").write_text("import django; django.setup()")  # a plugin, like pytest-django
    (tmp_path / "code" / "loading.py").write_text("import loader; from shop import Plain, Second, Refused")
    python("-m", *runner.split(), PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    assert os.listdir(tmp_path / "n1") == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "stored"),
    [
        ("import unittest; unittest.main('prices')", "None"),
        ("import pytest; raise SystemExit(pytest.main(['prices.py']))", "None"),
        ("import prices; kept = prices.main(prices, exit=False); prices.cache.add('price', 2)", "2"),
    ],
    ids=["unittest", "pytest", "goes on afterwards"],
)
def test_script_is_a_test_while_it_calls_a_runner(python: Python, tmp_path: Path, script: str, stored: str) -> None:
    (tmp_path / "code" / "prices.py").write_text(PRICES)
    python("-c", f"import django; django.setup(); {script}", PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    assert python("-m", "django", "shell", "--command", REPORT).splitlines()[-1].split()[0] == stored


@pytest.mark.slow
def test_process_of_a_test_is_refused_only_the_directory_of_the_site(python: Python, tmp_path: Path) -> None:
    (tmp_path / "code" / "starting.py").write_text(STARTING)
    python = partial(
        python, OTHER=str(tmp_path / "other"), GERAFT_LISTEN="", GERAFT_MEMBERS=f"n1={free_addresses(1)[0]}"
    )
    python("-m", "django", "test", "starting")
    (tmp_path / "code" / "early.py").write_text(EARLY.replace("def ready", "def unused"))
    script = "import django.test.runner as r, django; django.setup(); exit(r.DiscoverRunner().run_tests(['starting']))"
    python("-c", script)
    assert os.listdir(tmp_path / "n1") == []
    python("-m", "django", "test", "starting", REAL="1")
    assert os.listdir(tmp_path / "n1") != []


@pytest.mark.slow
@pytest.mark.parametrize(
    "script",
    [
        "import unittest; django.setup(); unittest.main('starting')",
        "django.setup(); import sys; assert 'unittest' not in sys.modules; import unittest; unittest.main('starting')",
        "import pytest; django.setup(); exit(pytest.main(['starting.py']))",
    ],
    ids=["unittest", "unittest imported later", "pytest"],
)
def test_process_is_refused_before_the_tests_of_a_script_use_geraft(
    python: Python, tmp_path: Path, script: str
) -> None:
    (tmp_path / "code" / "starting.py").write_text(STARTING)
    (tmp_path / "code" / "early.py").write_text(EARLY.replace("def ready", "def unused"))
    node = {"GERAFT_LISTEN": "", "GERAFT_MEMBERS": f"n1={free_addresses(1)[0]}", "OTHER": str(tmp_path / "other")}
    python("-c", f"import django; {script}", PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", **node)
    assert os.listdir(tmp_path / "n1") == []


@pytest.mark.slow
def test_script_opens_the_directory_after_its_tests(python: Python, tmp_path: Path) -> None:
    (tmp_path / "code" / "prices.py").write_text(PRICES)
    script = "prices.main(prices, exit=False); geraft.open(os.environ['GERAFT_DIRECTORY'], Structures, role='attach')"
    imports = "import django, geraft, os, prices; from geraft.structures import Structures"
    python("-c", f"{imports}; django.setup(); {script}")


@pytest.mark.slow
def test_tests_of_a_state_machine_start_no_node(python: Python, tmp_path: Path) -> None:
    (tmp_path / "code" / "settings.py").write_text(
        'INSTALLED_APPS, GERAFT = ["geraft_django"], {"APP": "machine.Echo"}'
    )
    python("-m", "django", "test", "machine")
    assert os.listdir(tmp_path / "n1") == []


@pytest.mark.slow
def test_real_cluster_gets_the_data_of_tests_that_ask_for_it(python: Python) -> None:
    python("-m", "django", "test", "shop.Plain", REAL="1")
    assert python("-m", "django", "shell", "--command", REPORT).splitlines()[-1] == "1 True 1 1"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("modules", "variables"),
    [("pytest, django.test.runner", {}), ("pytest, unittest", {"PYTEST_VERSION": ""})],
    ids=["started by a test", "imports the tests"],
)
def test_worker_is_not_taken_for_a_test(
    python: Python, tmp_path: Path, modules: str, variables: dict[str, str]
) -> None:
    python("-c", f"import {modules}, django; django.setup()", "test", **variables)
    assert os.listdir(tmp_path / "n1") != []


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


@pytest.mark.parametrize(
    ("key", "message"),
    [
        ("REAL_CLUSTER_IN_TESTS", "GERAFT[\"REAL_CLUSTER_IN_TESTS\"] must be True or False, not 'false'"),
        ("REAL_CACHE_IN_TESTS", "GERAFT has no key 'REAL_CACHE_IN_TESTS': did you mean REAL_CLUSTER_IN_TESTS?"),
    ],
)
def test_wrong_setting_for_the_real_cluster_is_reported(key: str, message: str) -> None:
    with override_settings(GERAFT={"DIRECTORY": "/srv/n1", key: "false"}):
        (error,) = run_checks(tags=["geraft"])
    assert error.msg == message
