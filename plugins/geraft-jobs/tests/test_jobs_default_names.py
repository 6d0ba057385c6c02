"""Sites and Celery applications that name no tasks and no beat are kept apart."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("geraft_jobs", reason="make .venv/dev installs it")
pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")
pytest.importorskip("celery")

from celery import Celery
from flask import Flask
from geraft_flask import Geraft, pages
from geraft_jobs import Tasks
from geraft_jobs.celery import GeraftScheduler
from geraft_jobs.overview import Overview

import geraft
from geraft.errors import ConfigError, NoLeader
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses
from geraft.testing.memory import MemoryCluster
from geraft.web import SITES, SiteNames

Site = Callable[..., tuple[Flask, Callable[[], Structures]]]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    """Return a function that creates a Flask site on a common node, and returns it with the function for its store."""
    (address,), extensions = free_addresses(1), []

    def make(key: str, name: str = "") -> tuple[Flask, Callable[[], Structures]]:
        app = Flask(__name__)
        app.config.update(SECRET_KEY=key, GERAFT_SITE=name, GERAFT_DIRECTORY=tmp_path / "n1", GERAFT_LISTEN=address)
        app.register_blueprint(pages)
        extensions.append(extension := Geraft(app))
        return app, lambda: extension.object

    yield make
    for extension in reversed(extensions):
        extension.stop()


def tasks_of(store: Any, result: str = "", **options: Any) -> tuple[Tasks, Any]:
    tasks = Tasks(store, **options)
    return tasks, tasks.task(name="delete")(lambda: result)


@pytest.mark.slow
def test_sites_run_only_their_own_tasks(site: Site) -> None:
    runs = {}
    for name in "", "blog":
        app, store = site(f"key of {name}", name)
        with app.app_context():
            tasks, delete = tasks_of(store, name)
            runs[name] = tasks, delete.later()
    assert [place.app for place in Overview(store()).queues().values()] == ["tasks", "tasks@blog"]
    for name in "blog", "":
        tasks, run = runs[name]
        assert run.status == "pending"
        tasks.worker().run(until_empty=True)
        assert run.get(timeout_seconds=60) == name


@pytest.mark.slow
def test_unknown_key_stops_tasks_and_readiness(site: Site) -> None:
    tasks_of(site("old")[1])[1].later()
    app, store = site("new")
    store().names()
    assert app.test_client().get("/geraft/ready").status_code == 503
    with app.app_context(), pytest.raises(ConfigError, match="another SECRET_KEY"):
        tasks_of(store)[1].later()


@pytest.mark.slow
def test_unknown_key_fails_the_readiness_of_a_site_with_a_cache(site: Site) -> None:
    apps = []
    for app, store in map(site, ("old", "new")):
        apps.append(app)
        store().names()  # waits for a leader
        app.config["CACHE_TYPE"] = "geraft_flask.cache.flask_caching"
    answers = [app.test_client().get("/geraft/ready") for app in apps]
    assert [(one.status_code, one.json) for one in answers] == [(200, {"ready": True}), (503, {"ready": False})]


def test_script_works_with_the_only_site_and_must_name_one_of_several(monkeypatch: pytest.MonkeyPatch) -> None:
    store = MemoryCluster(Structures).object()

    def name_with(site: str, **options: Any) -> str:
        monkeypatch.setenv("GERAFT_SITE", site)
        return Tasks(store, **options).records.name

    assert [name_with(site) for site in ("", "shop", "", "blog", "shop")] == [*["tasks"] * 3, "tasks@blog", "tasks"]
    with pytest.raises(ConfigError, match=r"set GERAFT_SITE .* \['blog', 'shop'\]. The default name belongs to 'shop'"):
        name_with("")
    assert name_with("", name="tasks") == name_with("blog", name="tasks") == "tasks"


@pytest.mark.slow
@pytest.mark.parametrize("is_scheduled", [False, True])
def test_worker_without_a_site_stops_when_a_second_site_appears(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_scheduled: bool
) -> None:
    store = geraft.open(tmp_path / "n1", Structures, id="n1", members={"n1": free_addresses(1)[0]})
    request.addfinalizer(store.node.stop)
    with monkeypatch.context() as patch:
        patch.setenv("GERAFT_SITE", "shop")
        of_shop, delete = tasks_of(store, "shop")
        run = delete.later(delay_seconds=1e6 if is_scheduled else 0)
    of_blog, _ = tasks_of(store, "blog")
    if is_scheduled:
        of_blog.task(name="delete", schedule=1)(lambda: "blog")
    worker = of_blog.worker()
    SiteNames(store, [], "blog").check()
    with pytest.raises(ConfigError, match="set GERAFT_SITE"):
        worker.run(until_empty=not is_scheduled)
    assert (run.status, len(store.dict("tasks:pending-runs"))) == ("pending", 1)
    if not is_scheduled:
        monkeypatch.setenv("GERAFT_SITE", "shop")
        of_shop.worker().run(until_empty=True)
        assert run.get(timeout_seconds=60) == "shop"


def test_script_is_refused_before_one_of_several_sites_has_tasks() -> None:
    store = MemoryCluster(Structures).object()
    store.dict(SITES).update({"key 1": "1", "key 2": "2"})
    with pytest.raises(ConfigError, match="set GERAFT_SITE"):
        tasks_of(store)[1].later()
    store.dict(SITES)["before 2"] = "1"  # one site whose key has changed
    assert Tasks(store).records.name == "tasks"


def test_beat_without_a_site_stops_when_a_second_site_appears() -> None:
    store = MemoryCluster(Structures).object()
    SiteNames(store, [], "shop").own("celery beat:site", lasting=True)
    app = Celery("shop", broker="memory://", set_as_current=False)
    app.conf.update(geraft_store=store, geraft_lease_seconds=3600)
    with closing(GeraftScheduler(app)) as beat:
        beat.tick()
        SiteNames(store, [], "blog").check()
        with pytest.raises(ConfigError, match="set GERAFT_SITE"):
            beat.tick()


def test_worker_that_starts_during_an_outage_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = MemoryCluster(Structures)
    cluster.unreachable = NoLeader("cut off")
    monkeypatch.setattr(
        "geraft.structures.queueing.settling.log.warning", lambda *_: vars(cluster).update(unreachable=None)
    )
    Tasks(cluster.object()).worker()
    assert vars(cluster)["unreachable"] is None


def active_beats(store: Structures, *applications: str | None, **settings: Any) -> list[str]:
    """Let a beat of each application tick, and return the names of the elections that they have won."""
    beats = []
    for application in applications:
        app = Celery(application, broker="memory://", set_as_current=False)
        app.conf.update(geraft_store=store, geraft_lease_seconds=3600, **settings)
        beats.append(GeraftScheduler(app))
    try:
        for beat in beats:
            beat.tick()
        return [beat._held.name for beat in beats if beat._held is not None]
    finally:
        for beat in beats:
            beat.close()


def test_each_application_and_site_has_one_active_beat(monkeypatch: pytest.MonkeyPatch) -> None:
    store = MemoryCluster(Structures).object()
    monkeypatch.setenv("GERAFT_SITE", "live")
    assert active_beats(store, "shop", "blog", "shop", "blog") == ["celery beat", "celery beat/blog"]
    assert active_beats(store, "blog") == ["celery beat/blog"]
    monkeypatch.setenv("GERAFT_SITE", "staging")
    assert active_beats(store, "shop") == ["celery beat@staging"]


@pytest.mark.parametrize("applications", [("shop", "__main__"), (None, "shop")])
def test_application_whose_name_differs_between_processes_gets_no_second_beat(
    applications: tuple[str | None, ...],
) -> None:
    store = MemoryCluster(Structures).object()
    with pytest.raises(ConfigError, match="geraft_name = 'celery beat'"):
        active_beats(store, *applications)
    assert active_beats(store, *applications, geraft_name="celery beat") == ["celery beat"]
    assert active_beats(MemoryCluster(Structures).object(), None, "__main__") == ["celery beat"]


@pytest.mark.slow
def test_tasks_expand_the_tilde_of_the_directory_as_a_site_does(site: Site, tmp_path: Path) -> None:
    tasks_of(site("key")[1])[1].later()
    variables = os.environ | {"HOME": str(tmp_path), "GERAFT_DIRECTORY": "~/n1", "GERAFT_PLUGINS_OFF": ""}
    for arguments in ("-m", "geraft", "tasks"), ("-c", "import geraft_jobs; print(geraft_jobs.Tasks().store.names())"):
        assert "default" in subprocess.check_output([sys.executable, *arguments], env=variables, text=True, timeout=120)
