"""Wrong options of backends fail when the site is loaded. Older packages work, or get a clear error."""

from __future__ import annotations

import math
import runpy
from datetime import timedelta
from importlib import metadata
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")
pytest.importorskip("flask_caching", reason="the plugin does not require it")
pytest.importorskip("flask_limiter", reason="the plugin does not require it")

from flask import Flask
from flask_caching import Cache
from flask_limiter import Limiter
from geraft_flask import Geraft, rate_limits
from geraft_flask.backend_checks import check_flask_session
from geraft_flask.cache import GeraftCache
from limits.storage import SCHEMES

from geraft.errors import ConfigError
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster


def new_site(**settings: Any) -> Flask:
    app = Flask(__name__)
    app.config.update(CACHE_TYPE="geraft_flask.cache.flask_caching", RATELIMIT_STORAGE_URI="geraft://", **settings)
    return app


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        *[({"CACHE_THRESHOLD": wrong}, "CACHE_THRESHOLD") for wrong in ("1000", None, -1, 1e5, math.inf, False, 2**64)],
        *[({"CACHE_DEFAULT_TIMEOUT": wrong}, "CACHE_DEFAULT_TIMEOUT") for wrong in (None, math.nan)],
        *[({"CACHE_OPTIONS": {"bytes_max": wrong}}, "bytes_max") for wrong in ("1000", None, -1, 2**63)],
        ({"CACHE_ARGS": [""]}, "name of a cache"),
        ({"CACHE_OPTIONS": {"store": "data/n1"}}, "must be a Structures object"),
        ({"CACHE_OPTIONS": {"store": Structures(), "signed_only": True}}, "needs a key"),
    ],
)
def test_wrong_setting_fails_when_the_cache_is_created(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Cache(new_site(**settings))


@pytest.mark.parametrize("timeout", [0, math.inf, timedelta(minutes=1)])
def test_unusual_default_timeouts_work(timeout: Any) -> None:
    cache = GeraftCache("pages", Structures(), default_timeout=timeout)
    assert (cache.set("a", 1), cache.get("a")) == (True, 1)


@pytest.mark.parametrize("option", ["name", "store"])
def test_wrong_option_fails_when_the_limiter_is_created(option: str) -> None:
    with pytest.raises(ConfigError, match=option):
        Limiter(lambda: "ann", app=new_site(RATELIMIT_STORAGE_OPTIONS={option: 5}))


@pytest.mark.parametrize(("elastic", "expected"), [(False, [2, 4, 2]), (True, [2, 4, 6])])
def test_storage_has_the_interface_of_limits_3(
    monkeypatch: pytest.MonkeyPatch, elastic: bool, expected: list[int]
) -> None:
    monkeypatch.delattr("limits.storage.base.TimestampedSlidingWindow")
    monkeypatch.setitem(SCHEMES, "geraft", None)
    runpy.run_path(rate_limits.__file__)
    cluster, counts = MemoryCluster(Structures), []
    storage = SCHEMES["geraft"](store=cluster.object())
    for _ in expected:
        counts.append(storage.incr("ann", 60, elastic_expiry=elastic, amount=2))
        cluster.pass_time(40)
    assert counts == expected


@pytest.mark.parametrize(("version", "kind"), [("0.5.0", "redis"), ("0.7.0", "cachelib"), ("0.10.0", "cachelib")])
def test_flask_session_that_has_the_type_is_accepted(monkeypatch: pytest.MonkeyPatch, version: str, kind: str) -> None:
    monkeypatch.setattr(metadata, "version", lambda name: version)
    check_flask_session({"SESSION_TYPE": kind, "SESSION_CACHELIB": GeraftCache("sessions")})


@pytest.mark.parametrize("version", ["0.5.0", "0.6.0"])
def test_old_flask_session_stops_the_start(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, version: str) -> None:
    monkeypatch.setattr(metadata, "version", lambda name: version)
    with pytest.raises(ConfigError, match=f"needs Flask-Session 0.7 or later, but {version} is installed"):
        Geraft(new_site(GERAFT_DIRECTORY=tmp_path, SESSION_TYPE="cachelib", SESSION_CACHELIB=GeraftCache("sessions")))
