"""A site that queries while it loads waits for the other machines."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from home_project import project_is_home  # noqa: F401
from web_sites import running, wait_until_it_serves

import geraft
from geraft.calls.web_requests import request_block
from geraft.errors import NoLeader
from geraft.frameworks import first_leader
from geraft.frameworks.site_store import open_store
from geraft.node import gunicorn_master
from geraft.sites import SiteSettings
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")
pytestmark = pytest.mark.slow

SHORT_WAITS = """
from types import SimpleNamespace
from geraft.frameworks import first_leader

first_leader.time_limits = SimpleNamespace(call_seconds=0)
"""
SITES = {
    "flask": """
from flask import Flask
from geraft_flask import current_geraft

app = Flask(__name__)
with app.app_context():
    current_geraft.counter("starts").add()
""",
    "django": """
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection

urlpatterns = []
settings.configure(
    ROOT_URLCONF=__name__, INSTALLED_APPS=["geraft_django"], DATABASES={"default": {"ENGINE": "geraft_django.db"}}
)
app = get_wsgi_application()
connection.cursor().execute("SELECT * FROM sqlite_master").close()
""",
}
WAITS = "for the other machines of the site"


@pytest.fixture
def members(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    members = dict(zip(("n1", "n2"), free_addresses(2), strict=True))
    monkeypatch.setenv("GERAFT_DIRECTORY", str(tmp_path / "n1"))
    monkeypatch.setenv("GERAFT_MEMBERS", ",".join(map("=".join, members.items())))
    return members


@pytest.mark.parametrize("framework", SITES)
def test_worker_serves_once_the_other_machine_runs(tmp_path: Path, members: dict[str, str], framework: str) -> None:
    (tmp_path / "shop.py").write_text(SHORT_WAITS + SITES[framework])
    (address,) = free_addresses(1)
    with running(tmp_path, "-m", "gunicorn", "-b", address, "shop:app") as log:
        wait_until("the worker waits", lambda: WAITS in log.read_text())
        with geraft.open(tmp_path / "n2", Structures, id="n2", members=members):
            wait_until_it_serves(address, log, "/")
    assert log.read_text().count("Booting worker") == 1


def test_server_replaces_a_worker_that_gave_up_and_stops_one_that_waits(tmp_path: Path, members: Any) -> None:
    gives_up_once = """
import os
if not os.path.exists("n1"):
    os.environ["GERAFT_START_TIMEOUT_SECONDS"] = "0.001"
    os.environ["GERAFT_TIMEOUT_SECONDS"] = "0.1"
"""
    (tmp_path / "shop.py").write_text(SHORT_WAITS + gives_up_once + SITES["flask"])
    with running(tmp_path, "-m", "gunicorn", "-b", *free_addresses(1), "--graceful-timeout", "999", "shop:app") as log:
        wait_until("the second worker waits", lambda: WAITS in log.read_text().partition("Exception in worker")[2])


@pytest.mark.parametrize("place", ["urls", "thread"])
def test_server_stops_while_the_urls_or_a_thread_wait(tmp_path: Path, members: Any, place: str) -> None:
    site = SITES["django"].partition("connection.cursor()")[0]
    if place == "urls":
        site = site.replace("ROOT_URLCONF=__name__", "ROOT_URLCONF='query'")
    else:
        site += "import threading; threading.Thread(target=__import__, args=['query']).start()"
    (tmp_path / "shop.py").write_text(SHORT_WAITS + site)
    query = "from geraft_django import store; store().with_options(timeout_seconds=0.1).counter('starts').value"
    (tmp_path / "query.py").write_text(query)
    with running(tmp_path, "-m", "gunicorn", "-b", *free_addresses(1), "--graceful-timeout", "999", "shop:app") as log:
        wait_until("the worker waits", lambda: WAITS in log.read_text())


def test_only_a_loading_worker_extends_its_timeout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def load_wsgi() -> None:
        gunicorn_master.LoadingWorker().extend_timeout(4)

    with (tmp_path / "heartbeat").open("w") as file:
        monkeypatch.setattr(gunicorn_master, "find_worker", lambda: SimpleNamespace(tmp=file))
        os.utime(file.name, (100, 100))
        gunicorn_master.LoadingWorker().extend_timeout(30)
        load_wsgi()
        assert os.stat(file.name).st_mtime == 104


@pytest.fixture
def store(tmp_path: Path, members: dict[str, str]) -> Iterator[Structures]:
    with open_store(SiteSettings(str(tmp_path / "n1"), members=members), Structures, [], lambda: False) as store:
        yield store


def forbid_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(first_leader, "_obstacle", lambda slot: pytest.fail("the call waits"))


def test_stale_reads_and_requests_do_not_wait(store: Structures, monkeypatch: pytest.MonkeyPatch) -> None:
    forbid_waits(monkeypatch)
    assert store.with_options(consistency="stale").counter("starts").value == 0
    with request_block(), pytest.raises(NoLeader):
        store.with_options(timeout_seconds=0.1).counter("starts").add()


def test_flask_site_that_has_served_does_not_wait(members: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    from flask import Flask
    from geraft_flask import Geraft

    app = Flask(__name__)
    app.config["GERAFT_DIRECTORY"] = os.environ["GERAFT_DIRECTORY"]
    forbid_waits(monkeypatch)
    with Geraft(app).object as store:
        app.test_client().get("/")
        with pytest.raises(NoLeader):
            store.with_options(timeout_seconds=0.1).counter("starts").add()


def test_process_waits_only_for_its_first_leader(
    store: Structures, tmp_path: Path, members: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with geraft.open(tmp_path / "n2", Structures, id="n2", members=members):
        assert store.counter("starts").add() == 1
        forbid_waits(monkeypatch)
        assert store.counter("starts").add() == 2
