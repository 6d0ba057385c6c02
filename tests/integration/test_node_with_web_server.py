"""The node of a site starts with its web server, and outlasts its workers."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, suppress
from pathlib import Path

import pytest
from home_project import project_is_home  # noqa: F401
from web_sites import ask, running

from geraft.node.candidates import Candidacy, read_candidates
from geraft.opening import storage_in
from geraft.storage.store_lock import holder_of, is_held
from geraft.testing.cluster import free_addresses, wait_until

pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")
pytest.importorskip("geraft_django", reason="make .venv/dev installs it")
pytestmark = [pytest.mark.slow, pytest.mark.linux]

TILL = """
import geraft

class Till(geraft.ReplicatedObject):
    def __init__(self):
        self.orders = []

    @geraft.command
    def order(self, name):
        self.orders.append(name)

    @geraft.query
    def ordered(self):
        return self.orders
"""
FLASK_SITE = """
import os, time
from flask import Flask
from geraft_flask import Geraft
from till import Till

app = Flask(__name__)
app.config["GERAFT_DIRECTORY"] = "~/too early"
geraft = Geraft(app, Till)
time.sleep(0.2)  # a node that starts during the import gets the wrong directory
app.config["GERAFT_DIRECTORY"] = "~/n1"
app.add_url_rule("/order", "order", lambda: str(geraft.object.order("tea")))
app.add_url_rule("/master", "master", lambda: str(os.getppid()))
"""
DJANGO_SETTINGS = """
import os
SECRET_KEY = "for this test"
ALLOWED_HOSTS = ["*"]
INSTALLED_APPS = ["geraft_django"]
ROOT_URLCONF = "views"
MIDDLEWARE = ["geraft_django.middleware.GeraftMiddleware"]
GERAFT = {"DIRECTORY": os.path.abspath("n1"), "APP": "till.Till"}
"""
DJANGO_VIEWS = """
import os, pathlib, signal
from django.http import HttpResponse
from django.urls import path
from geraft import signals
from geraft_django import store
from till import Till

signal.signal(signal.SIGURG, signal.SIG_IGN)  # raises outside the main thread

@signals.node_started.connect
def started(node, **_):
    pathlib.Path("started").touch()

urlpatterns = [
    path("order", lambda request: HttpResponse(store(Till).order("tea"))),
    path("master", lambda request: HttpResponse(os.getppid())),
]
"""
RARE_SEGMENTS = """
import sys
if sys.orig_argv[-1].startswith("backup of"):
    from geraft import ContinuousBackup
    ContinuousBackup.segment_seconds = property(lambda self: 1000)
"""
ORDERS_AND_KILL = """
import os, signal, geraft, till
for name in "tea", "milk":  # the backup continues after the first user has left
    options = {"role": "spawn", "backup": os.path.abspath("bucket"), "config": geraft.Config(stop_timeout_seconds=50)}
    with geraft.open("n1", till.Till, members={"n1": os.environ["GERAFT_LISTEN"]}, **options) as opened:
        opened.order(name)
os.kill(int(open("n1/log.db.lock").readline()), signal.SIGKILL)
"""
GUNICORN = "-m gunicorn -b {address}"
DJANGO = "django.core.wsgi:get_wsgi_application()"
SERVERS = {
    "gunicorn-preload": f"{GUNICORN} --workers 2 --preload notes:app",
    "uvicorn": "-m uvicorn --host {host} --port {port} --factory django.core.asgi:get_asgi_application",
    "gevent-preload": f"{GUNICORN} -k gevent --preload notes:app",
    "gevent": f"{GUNICORN} -k gevent {DJANGO}",
    "uvicorn-worker": f"{GUNICORN} -k uvicorn.workers.UvicornWorker django.core.asgi:get_asgi_application()",
    "uvicorn-workers": "-m uvicorn --host {host} --port {port} --workers 2 --interface wsgi notes:app",
    "uwsgi": "run_uwsgi.py --http-socket {address} --master --die-on-term --enable-threads -w notes:app",
    "uwsgi-lazy": "run_uwsgi.py --http-socket {address} --master --die-on-term --lazy-apps -T -w notes:app",
}
SERVERS_IN_CI = ("gunicorn-preload", "uvicorn")


class Site:
    """A Flask site and a Django site, which share the directory of their node."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.storage = storage_in(directory / "n1")
        self.address, self.node_address, self.unused_address = free_addresses(3)

    def served_by(self, command: str) -> AbstractContextManager[Path]:
        host, _, port = self.address.partition(":")
        return running(self.directory, *command.format(address=self.address, host=host, port=port).split())

    def node(self) -> int:
        """Return the id of the process that runs the node; 0 if none does."""
        holder, address = holder_of(self.storage.lock_path)
        return holder if address and is_held(self.storage.lock_path) else 0

    def users(self) -> set[str]:
        return {token for one in read_candidates(self.storage) for token in one.users}

    def kill_node(self) -> None:
        with suppress(ProcessLookupError):
            if node := self.node():
                os.kill(node, signal.SIGKILL)

    def get(self, page: str) -> bytes:
        status, body = ask(self.address, "GET", page)
        assert status == 200, body
        return body

    def python(self, *arguments: str) -> str:
        command = [sys.executable, *arguments]
        done = subprocess.run(command, cwd=self.directory, capture_output=True, text=True, timeout=90, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    files = {"till": TILL, "notes": FLASK_SITE, "shop_settings": DJANGO_SETTINGS, "views": DJANGO_VIEWS}
    for name, text in (files | {"run_uwsgi": "import pyuwsgi; pyuwsgi.run()"}).items():
        (tmp_path / f"{name}.py").write_text(text)
    site = Site(tmp_path)
    monkeypatch.setenv("GERAFT_LISTEN", site.node_address)
    monkeypatch.setenv("GERAFT_ROLE", "spawn")
    monkeypatch.setenv("GERAFT_CONFIG", "stop_timeout_seconds=50")
    yield site
    site.kill_node()


@pytest.mark.parametrize(
    "server", [pytest.param(name, marks=() if name in SERVERS_IN_CI else pytest.mark.extended) for name in SERVERS]
)
def test_node_starts_without_a_request_and_keeps_its_data_when_the_server_has_ended(site: Site, server: str) -> None:
    workers = 2 if "--workers 2" in SERVERS[server] else 1
    with site.served_by(SERVERS[server]):
        wait_until("each worker uses the node", lambda: len(site.users()) == workers, 60)
        site.get("/order")
    if SERVERS[server].startswith(GUNICORN):
        assert not site.node()
    site.kill_node()
    assert any(b"\xa3tea" in path.read_bytes() for path in site.directory.glob("n1/log.db*") if path.is_file())
    assert not (site.directory / "too early").exists()


def test_reload_and_recycled_worker_keep_the_node(site: Site) -> None:
    with site.served_by(f"{GUNICORN} --preload --max-requests 2 notes:app"):
        first, node = wait_until("a worker uses the node", site.users, 60), site.node()
        task_worker = Candidacy(site.storage, tuple, launch="with other settings")
        task_worker.update(is_server=False, is_command=False)
        site.get("/order")
        master = int(site.get("/master"))
        second = wait_until("the recycled worker uses the node", lambda: site.users() - first, 60)
        os.kill(master, signal.SIGHUP)
        wait_until("the reloaded worker uses the node", lambda: site.users() - first - second, 60)
        assert site.node() == node


@pytest.mark.parametrize("server", [f"{GUNICORN} --preload {DJANGO}", SERVERS["uvicorn"]], ids=["gunicorn", "uvicorn"])
def test_default_role_runs_the_node_in_a_worker_that_has_imported_the_views(
    site: Site, monkeypatch: pytest.MonkeyPatch, server: str
) -> None:
    monkeypatch.delenv("GERAFT_ROLE")
    with site.served_by(server):
        wait_until("the receiver in the views is called", (site.directory / "started").exists, 60)
        assert site.node() not in (0, int(site.get("/master")))


def test_site_serves_while_its_node_can_not_start_and_tries_again(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GERAFT_MEMBERS", f"n1={site.node_address},n2={site.unused_address}")
    (obstacle := site.directory / "n1").touch()
    with site.served_by("-m waitress --listen {address} notes:app") as log:
        wait_until("the failure is logged", lambda: "the node of this site did not start" in log.read_text(), 60)
        wait_until("waitress listens", lambda: "Serving on" in log.read_text(), 60)
        site.get("/master")
        obstacle.unlink()
        wait_until("the node runs", site.node, 60)


def test_script_that_imports_a_server_opens_nothing(site: Site) -> None:
    assert site.python("-c", "import waitress, notes, threading; print(threading.active_count())") == "1\n"
    assert not (site.directory / "n1").exists()


def test_last_process_waits_for_the_last_segment_of_the_backup(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    (site.directory / "sitecustomize.py").write_text(RARE_SEGMENTS)
    monkeypatch.setenv("PYTHONPATH", str(site.directory), prepend=os.pathsep)
    site.python("-c", ORDERS_AND_KILL)
    (site.directory / "n1").rename(site.directory / "lost")
    site.python("-m", "flask", "--app", "notes", "geraft", "restore", str(site.directory / "bucket"))
    monkeypatch.delenv("GERAFT_ROLE")
    assert site.python("-c", "import notes; print(notes.geraft.object.ordered())").startswith("['tea', 'milk']\n")
