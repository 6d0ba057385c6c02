"""A project with the database backend, in processes of its own: its tests, and web servers."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.request import urlopen

import pytest
from home_project import project_is_home  # noqa: F401

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")
pytest.importorskip("apsw", reason="make .venv/dev installs it")

import django

from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow  # starts Django in several processes

FILES = {
    "manage.py": """
import multiprocessing, os
from django.core.management import execute_from_command_line

if __name__ == "__main__":
    multiprocessing.set_start_method(os.environ.get("START", "fork"))
    execute_from_command_line()
""",
    "settings.py": """
import os
from pathlib import Path

SECRET_KEY = "for this test"
ALLOWED_HOSTS = ["*"]
STATIC_URL = "static/"
ROOT_URLCONF = "shop.urls"
INSTALLED_APPS = ["geraft_django", "shop"]
MIDDLEWARE = ["geraft_django.middleware.GeraftMiddleware"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
GERAFT = {"DIRECTORY": Path(__file__).with_name("n1"), "MEMBERS": {"n1": os.environ["ADDRESS"]}}
DATABASES = {
    "default": {"ENGINE": "geraft_django.db", "OPTIONS": {"idle_seconds": 30}, "TEST": {"NAME": os.getenv("FILE")}},
    "reports": {"ENGINE": "geraft_django.db", "NAME": "default", "TEST": {"MIRROR": "default"}},
    "archive": {"ENGINE": "geraft_django.db"},
}
""",
    "patching.py": "from gevent import monkey; monkey.patch_all()",
    "shop/__init__.py": "",
    "shop/models.py": """
from django.db import models

class Order(models.Model):
    number = models.IntegerField(unique=True)
""",
    "shop/urls.py": """
from django.db import transaction
from django.http import HttpResponse
from django.urls import path
from shop.models import Order

@transaction.atomic
def order(request):
    return HttpResponse(str(Order.objects.create(number=Order.objects.count() + 1).number))

async def count(request):
    return HttpResponse(str(await Order.objects.acount()))

urlpatterns = [path("order", order), path("count", lambda request: HttpResponse(str(Order.objects.count())))]
urlpatterns += [path("acount", count)]
""",
    "shop/wsgi.py": """
import os
from django.core.wsgi import get_wsgi_application

application = get_wsgi_application()
if os.getenv("QUERY_AT_IMPORT"):
    from django.db import connections
    from shop.models import Order

    Order.objects.count()
    connections.close_all()
""",
    "shop/tests.py": """
import sys, unittest
from concurrent.futures import ThreadPoolExecutor
from urllib.request import urlopen
from django.db import connection
from django.test import LiveServerTestCase, TestCase
from geraft_django.test import GeraftTestMixin
from shop.models import Order
import apsw

@unittest.skip("a skipped class is not set up")
class Skipped(GeraftTestMixin, TestCase):
    def test_nothing(self):
        self.fail()

class Models(TestCase):
    databases = "__all__"

    def test_order(self):
        self.assertEqual(self.client.get("/order").content, b"1")
        self.assertEqual(Order.objects.using("archive").count(), 0)
        (version,) = connection.cursor().execute("SELECT sqlite_version()").fetchone()
        self.assertEqual(version, apsw.sqlite_lib_version())
        if connection.is_in_memory_db():
            connection.close()  # has no effect, as with Django's backend
            self.assertEqual(ThreadPoolExecutor().submit(Order.objects.count).result(), 0)
            self.assertEqual(Order.objects.count(), 1)

class Live(LiveServerTestCase):
    host = "127.0.0.1"
    databases = {"default", "reports"} if "--parallel=1" in sys.argv else {"default"}

    def test_order(self):
        self.assertEqual(urlopen(f"{self.live_server_url}/order").read(), b"1")
        self.assertEqual({Order.objects.using(alias).count() for alias in self.databases}, {1})
""",
}


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))  # for the control socket of gunicorn
    monkeypatch.setenv("ADDRESS", free_addresses(1)[0])
    return tmp_path


def manage(*arguments: str, **variables: str) -> str:
    command = [sys.executable, "manage.py", *arguments]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.mark.parametrize(
    ("processes", "variables"),
    [
        (1, {}),
        (2, {"FILE": "tests.sqlite3"}),
        pytest.param(1, {"FILE": "tests"}, marks=pytest.mark.long),
        (2, {}),
        pytest.param(2, {"START": "spawn"}, marks=pytest.mark.long),
    ],
)
def test_tests_of_a_project_need_no_node(project: Path, processes: int, variables: dict[str, str]) -> None:
    (project / "temporary").mkdir()
    output = manage("test", f"--parallel={processes}", TMPDIR=str(project / "temporary"), **variables)
    assert "Found 3 test(s)" in output
    assert "OK (skipped=1)" in output
    assert not (project / "n1").exists()
    assert [*project.glob("*.sqlite3*"), *project.glob("temporary/geraft-*")] == []


def test_workers_of_a_fork_server_never_reach_the_cluster(project: Path) -> None:
    """It is the default start method on Linux. Django 5.2 leaves its workers with the settings of the real database."""
    command = [sys.executable, "manage.py", "test", "--parallel=2"]
    environment = os.environ | {"START": "forkserver"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=False)
    assert not (project / "n1").exists()
    expected = "OK (skipped=1)" if django.VERSION >= (6,) else 'call multiprocessing.set_start_method("fork")'
    assert expected in done.stderr, done.stderr


SLOW_MIGRATION = """
import time
from django.db import migrations

class Migration(migrations.Migration):
    operations = [
        migrations.RunSQL("CREATE TABLE once (x)"),
        migrations.RunPython(lambda *_: time.sleep(2)),  # lets the other command plan
    ]
"""


def test_migrate_runs_in_several_processes_at_once_beside_a_node_process(project: Path) -> None:
    """The class of APP imports models, so the node process has to set Django up."""
    (project / "shop/migrations").mkdir()
    (project / "shop/migrations/__init__.py").touch()
    (project / "shop/migrations/0001_initial.py").write_text(SLOW_MIGRATION)
    state = "import shop.models\nfrom geraft.structures import Structures\nclass Shop(Structures): pass"
    (project / "shop/state.py").write_text(state)
    (project / "settings.py").write_text(FILES["settings.py"] + "GERAFT['APP'] = 'shop.state.Shop'")
    with ThreadPoolExecutor(3) as pool:
        outputs = list(pool.map(lambda _: manage("migrate", GERAFT_ROLE="spawn"), range(3)))
    assert sorted("Applying shop.0001_initial... OK" in output for output in outputs) == [False, False, True]
    manage("geraft", "log", "dump", GERAFT_ROLE="spawn")  # waits until the node process has ended
    assert "no process uses it" in (project / "n1/node.log").read_text()


@contextmanager
def serving(command: str) -> Iterator[str]:
    """Run a web server, and yield its URL when it answers."""
    (address,) = free_addresses(1)
    host, port = address.split(":")
    words = command.format(address=address, host=host, port=port).split()
    server = subprocess.Popen([sys.executable, *words], start_new_session=True)
    try:
        wait_until("the server answers", lambda: answer_of(f"http://{address}/count"), timeout_seconds=120)
        yield f"http://{address}"
    finally:
        os.killpg(server.pid, signal.SIGKILL)
        server.wait()


def get(url: str) -> str:
    with urlopen(url, timeout=60) as answer:
        return str(answer.read().decode())


def answer_of(url: str) -> str:
    """Return the body, or "" if the server does not answer with one."""
    with suppress(OSError):
        return get(url)
    return ""


@pytest.mark.long
@pytest.mark.parametrize(
    "command",
    [
        "-m gunicorn -b {address} -w 2 --threads 4 --preload -e QUERY_AT_IMPORT=1 shop.wsgi",
        "-m gunicorn -b {address} -w 2 --preload shop.wsgi",
        "-m gunicorn -b {address} -w 2 -k gevent shop.wsgi",
        "-m gunicorn -b {address} -w 2 -k gevent --preload -c patching.py -e QUERY_AT_IMPORT=1 shop.wsgi",
        "-m uvicorn --host {host} --port {port} --workers 2 --factory django.core.asgi:get_asgi_application",
    ],
)
def test_concurrent_requests_and_commands_lose_no_write(project: Path, command: str) -> None:
    pytest.importorskip(command.split()[1], reason="make .venv/dev installs it")
    manage("migrate", "--run-syncdb")
    with serving(command) as url, ThreadPoolExecutor(8) as pool:
        assert sorted(map(int, pool.map(get, [f"{url}/order"] * 40))) == list(range(1, 41))
        manage("dbshell", "DELETE FROM shop_order WHERE number > 30")
        assert set(pool.map(get, [f"{url}/acount" if "uvicorn" in command else f"{url}/count"] * 8)) == {"30"}
    assert manage("dbshell", "SELECT count(*) FROM shop_order").splitlines()[0] == "30"


@pytest.mark.long
def test_runserver_keeps_the_data_over_a_reload(project: Path) -> None:
    manage("migrate", "--run-syncdb")
    urls = project / "shop" / "urls.py"

    def has_reloaded() -> bool:
        answer = answer_of(f"{url}/new")
        if not answer:
            urls.touch()  # the reloader misses a change that precedes its first look at the file
        return answer == "1"

    with serving("manage.py runserver {address}") as url:
        assert get(f"{url}/order") == "1"
        urls.write_text(urls.read_text().replace('"count"', '"new"'))
        wait_until("the server has reloaded", has_reloaded, timeout_seconds=120)
        assert get(f"{url}/order") == "2"
