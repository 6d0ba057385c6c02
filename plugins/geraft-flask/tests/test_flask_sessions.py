"""Sessions of Flask-Session are never dropped, and never end early."""

from __future__ import annotations

from typing import Any

import pytest

pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")
pytest.importorskip("flask_caching", reason="the plugin does not require it")
pytest.importorskip("flask_session", reason="the plugin does not require it")

import geraft_flask
from flask import Flask, session
from flask_caching import Cache
from flask_session import Session
from geraft_flask.backend_checks import check_flask_session
from geraft_flask.cache import GeraftCache

from geraft import PerProcess
from geraft.errors import ConfigError
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster


@pytest.fixture
def cluster() -> MemoryCluster[Structures]:
    return MemoryCluster(Structures)


def new_site(cluster: MemoryCluster[Structures], **settings: Any) -> Flask:
    app = Flask(__name__)
    app.config.update(SECRET_KEY="a", CACHE_TYPE="geraft_flask.cache.flask_caching", SESSION_TYPE="cachelib")
    app.config.update(TESTING=True, **settings)
    app.extensions["geraft"] = PerProcess(cluster.object)
    app.add_url_rule("/login", "login", lambda: session.setdefault("user", "ann"))
    app.add_url_rule("/me", "me", lambda: session.get("user", "nobody"))
    return app


def with_sessions(app: Flask, cache: Any) -> Flask:
    app.config["SESSION_CACHELIB"] = cache
    Session(app)
    return app


def login(app: Flask) -> str:
    """Return the cookie of a new session."""
    return app.test_client().get("/login").headers["Set-Cookie"].partition(";")[0]


def user_of(app: Flask, cookie: str) -> str:
    return app.test_client(use_cookies=False).get("/me", headers={"Cookie": cookie}).text


@pytest.mark.parametrize(("lifetime_seconds", "spare_seconds"), [(1000, 100), (30 * 86400, 3600)])
def test_idle_session_lasts_its_whole_lifetime_and_little_longer(
    cluster: MemoryCluster[Structures], lifetime_seconds: int, spare_seconds: int
) -> None:
    app = with_sessions(new_site(cluster, PERMANENT_SESSION_LIFETIME=lifetime_seconds), GeraftCache("sessions"))
    cookie = login(app)
    for idle_seconds in (spare_seconds / 2, lifetime_seconds - 1, spare_seconds * 1.5, lifetime_seconds - 1):
        cluster.pass_time(idle_seconds)
        assert user_of(app, cookie) == "ann"
    cluster.pass_time(lifetime_seconds + spare_seconds + 1)
    assert user_of(app, cookie) == "nobody"


@pytest.mark.parametrize("is_backend", [False, True])
def test_sessions_in_the_limited_cache_of_flask_caching_are_refused(
    cluster: MemoryCluster[Structures], is_backend: bool
) -> None:
    app = new_site(cluster)
    pages = Cache(app)
    with_sessions(app, pages.cache if is_backend else pages)
    with pytest.raises(ConfigError, match=r"GeraftCache\('cache'\)"):
        login(app)


@pytest.mark.parametrize(("threshold", "status"), [(0, 200), (100, 503)])
def test_site_with_sessions_in_a_limited_cache_is_not_ready(
    cluster: MemoryCluster[Structures], threshold: int, status: int
) -> None:
    app = new_site(cluster, CACHE_THRESHOLD=threshold)
    app.register_blueprint(geraft_flask.pages)
    assert with_sessions(app, Cache(app).cache).test_client().get("/geraft/ready").status_code == status


def test_limited_cache_with_the_name_of_the_sessions_is_refused(cluster: MemoryCluster[Structures]) -> None:
    with pytest.raises(ConfigError, match="CACHE_KEY_PREFIX"):
        Cache(new_site(cluster, SESSION_CACHELIB=GeraftCache()))
    app = with_sessions(new_site(cluster), GeraftCache("sessions"))
    with app.app_context(), pytest.raises(ConfigError, match="has a limit"):
        GeraftCache("sessions", maxsize=1).set("page", 1)


@pytest.mark.parametrize("limit", ["maxsize", "bytes_max"])
def test_limit_of_the_cache_for_sessions_stops_the_start(limit: str) -> None:
    options: dict[str, Any] = {limit: 1000}
    with pytest.raises(ConfigError, match="has a limit"):
        check_flask_session({"SESSION_TYPE": "cachelib", "SESSION_CACHELIB": GeraftCache("sessions", **options)})


def test_sessions_are_kept_by_the_step_that_the_refusal_names(cluster: MemoryCluster[Structures]) -> None:
    before = new_site(cluster, CACHE_THRESHOLD=0)
    cookie = login(with_sessions(before, Cache(before).cache))
    app = with_sessions(new_site(cluster, CACHE_KEY_PREFIX="pages", CACHE_THRESHOLD=3), GeraftCache("cache"))
    Cache(app).set_many({str(number): number for number in range(10)})
    assert user_of(app, cookie) == "ann"


def test_pages_beside_sessions_are_cleared_alone_and_expire_on_time(cluster: MemoryCluster[Structures]) -> None:
    app = new_site(cluster, CACHE_THRESHOLD=0)
    pages = Cache(app)
    cookie = login(with_sessions(app, pages.cache))
    with app.app_context():
        pages.set("short", 1, 100)
        pages.set("long", 1, 1000)
        cluster.pass_time(101)
        assert pages.get_many("short", "long") == [None, 1]
        pages.clear()
        assert pages.get("long") is None
    assert user_of(app, cookie) == "ann"
