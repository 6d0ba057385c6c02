"""Writes of caches and rate limits: sessions of the node, values that are too large, and full caches."""

from __future__ import annotations

import pickle
from datetime import datetime
from types import SimpleNamespace
from typing import Any
from zoneinfo import ZoneInfo

import pytest

pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")
pytest.importorskip("flask_caching", reason="the plugin does not require it")
pytest.importorskip("limits", reason="the plugin does not require it")

from flask import Flask
from flask_caching import Cache
from geraft_flask import current_geraft
from geraft_flask.cache import GeraftCache
from geraft_flask.rate_limits import GeraftStorage

from geraft import PerProcess
from geraft.errors import CommandTooLarge, OutcomeUnknown
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster


class FailingNode(MemoryCluster[Structures]):
    """A node that answers only the writes of its session, and only small ones."""

    def apply(self, command: bytes, timeout_seconds: float = 0.0) -> bytes:
        raise OutcomeUnknown("the leader died")

    def session(self) -> Any:
        return SimpleNamespace(apply=self._apply_once, commit=self.commit)

    def _apply_once(self, command: bytes) -> bytes:
        if len(command) > 10_000:
            raise CommandTooLarge("too large")
        return super().apply(command)


def new_site(**settings: Any) -> Flask:
    app = Flask(__name__)
    app.config.update(SECRET_KEY="for tests", CACHE_TYPE="geraft_flask.cache.flask_caching", **settings)
    app.extensions["geraft"] = PerProcess(FailingNode(Structures).object)
    return app


def test_caches_and_rate_limits_write_through_a_session() -> None:
    app = new_site()
    with app.app_context():
        for cache in (Cache(app).cache, GeraftCache("own", FailingNode(Structures).object())):
            assert [cache.set("a", 1), cache.inc("a"), cache.delete("a"), cache.add("a", 1)] == [True, 2, True, True]
        assert [GeraftStorage().incr("ann", 60) for _ in range(2)] == [1, 2]


def test_backends_follow_current_geraft_to_another_cluster() -> None:
    cache, storage = GeraftCache("pages", current_geraft), GeraftStorage(store=current_geraft)
    for _ in range(2):
        with new_site().app_context():
            assert (cache.inc("a"), storage.incr("ann", 60)) == (1, 1)


def test_used_cache_can_be_pickled() -> None:
    cache = GeraftCache("pages")
    with new_site().app_context():
        cache.set("a", 1)
        assert pickle.loads(pickle.dumps(cache)).get("a") == 1


def test_cache_works_over_a_client_without_sessions() -> None:
    client: Any = MemoryCluster(Structures)
    client.is_node = client.exactly_once = False
    assert GeraftCache("pages", Structures.over(client)).inc("a") == 1


def test_large_value_deletes_the_outdated_one(caplog: pytest.LogCaptureFixture) -> None:
    cache, large = Cache(new_site()).cache, bytes(20_000)
    cache.set_many({"a": "outdated", "b": "outdated"})
    assert (cache.set("a", large), cache.add("d", large), cache.set_many({"b": large, "c": 3})) == (False, False, ["c"])
    assert cache.get_many("a", "b", "c", "d") == [None, None, 3, None]
    assert "is not kept in the cache" in caplog.text


def test_large_session_raises_and_keeps_the_earlier_one() -> None:
    app, cache = new_site(), GeraftCache("sessions")
    app.session_interface = SimpleNamespace(cache=cache)
    with app.app_context():
        cache.set("ann", "logged in")
        with pytest.raises(CommandTooLarge):
            cache.set("ann", bytes(20_000))
        assert cache.get("ann") == "logged in"


@pytest.mark.parametrize("value", [datetime(2027, 1, 11, 9, tzinfo=ZoneInfo("Europe/Berlin")), bytearray(b"x")])
def test_session_keeps_a_value_that_the_cluster_would_refuse(value: Any) -> None:
    app, cache = new_site(), GeraftCache("sessions")
    app.extensions["geraft"] = PerProcess(MemoryCluster(Structures, feature_level=7).object)
    app.session_interface = SimpleNamespace(cache=cache)
    with app.app_context():
        cache.set("ann", {"value": value})
        assert repr(cache.get("ann")) == repr({"value": value})


@pytest.mark.parametrize(
    ("settings", "is_kept"), [({}, True), ({"CACHE_THRESHOLD": 0}, True), ({"CACHE_THRESHOLD": 500}, False)]
)
def test_only_a_chosen_threshold_of_500_drops_items(settings: dict[str, int], is_kept: bool) -> None:
    cache = Cache(new_site(**settings)).cache
    for start in range(0, 900, 10):
        cache.set_many({f"page {number}": 1 for number in range(start, start + 10)})
    assert cache.has("page 0") == is_kept


@pytest.mark.parametrize(
    ("settings", "kept_count"),
    [
        ({}, 63),
        ({"CACHE_THRESHOLD": 100}, 63),
        ({"CACHE_OPTIONS": {"maxsize": 0}}, 66),
        ({"CACHE_THRESHOLD": 0, "CACHE_OPTIONS": {"bytes_max": 3 << 20}}, 2),
    ],
)
def test_limit_in_bytes_drops_the_oldest_pages(settings: dict[str, Any], kept_count: int) -> None:
    app, page = new_site(**settings), bytes(1 << 20)
    app.extensions["geraft"] = PerProcess(MemoryCluster(Structures).object)
    cache = Cache(app).cache
    cache.set("visits", 1)
    for number in range(66):
        cache.set(str(number), page)
    assert [number for number in range(66) if cache.has(str(number))] == list(range(66 - kept_count, 66))
    assert cache.get("visits") == 1


def test_default_limit_in_bytes_spares_the_items_of_a_cache_without_a_name() -> None:
    app = new_site()
    app.extensions["geraft"] = PerProcess(MemoryCluster(Structures).object)
    pages = Cache(app).cache
    with app.app_context():
        carts = GeraftCache()
        carts.set("cart", bytes(6000))
        for number in range(66):
            pages.set(str(number), bytes(1 << 20))
        assert (carts.get("cart"), pages.has("cart"), pages.has("0")) == (bytes(6000), True, False)
