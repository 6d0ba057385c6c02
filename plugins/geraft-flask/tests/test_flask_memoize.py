"""Flask-Caching writes back the versions of memoized functions. That must not undo an invalidation."""

from __future__ import annotations

from contextvars import Context
from typing import Any

import pytest

pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")
pytest.importorskip("flask_caching", reason="the plugin does not require it")

from flask import Flask
from flask_caching import Cache
from geraft_flask.cache import GeraftCache

from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster


@pytest.mark.parametrize("batch_fills", [False, True])
@pytest.mark.parametrize("invalidation", ["delete_memoized", "delete_memoized_verhash"])
@pytest.mark.parametrize("shop_of_miss", ["known", "new"])
@pytest.mark.parametrize("reads_before", [0, 1])
def test_invalidation_after_any_read_of_the_versions_holds(
    monkeypatch: pytest.MonkeyPatch, batch_fills: bool, invalidation: str, shop_of_miss: str, reads_before: int
) -> None:
    app, prices = Flask(__name__), {"tea": "old"}
    options = {"store": MemoryCluster(Structures).object(), "batch_fills": batch_fills, "secret_key": "for tests"}
    app.config.update(CACHE_TYPE="geraft_flask.cache.flask_caching", CACHE_ARGS=["prices"], CACHE_OPTIONS=options)
    cache = Cache(app)

    class Shop(str):
        @cache.memoize(60)
        def price(self, article: str) -> str:
            return prices.get(article, "none")

    assert Shop("known").price("tea") == "old"
    get_many, reads = cache.cache.get_many, []

    def read_and_invalidate(*keys: str) -> Any:
        found = get_many(*keys)
        reads.append(keys)
        if len(reads) == reads_before + 1:
            prices["tea"] = "new"
            Context().run(getattr(cache, invalidation), Shop.price)
        return found

    app.add_url_rule("/", "miss", lambda: Shop(shop_of_miss).price("milk"))
    with monkeypatch.context() as patch:
        patch.setattr(cache.cache, "get_many", read_and_invalidate)
        assert app.test_client().get("/").text == "none"
    if len(reads) <= reads_before:
        pytest.skip("Flask-Caching before 2.5 reads the versions only once")
    assert Shop("known").price("tea") == "new"


@pytest.mark.parametrize(("timeout", "at_the_end"), [(100, [None, None]), (0, ["a", "b"])])
def test_versions_that_are_written_back_are_renewed_in_one_entry(timeout: int, at_the_end: list[Any]) -> None:
    cluster, versions = MemoryCluster(Structures), {"f_memver": "a", "f.self_memver": "b"}
    cache = GeraftCache("prices", cluster.object())
    cache.set_many(versions, 10)
    cache.get_many(*versions)
    assert (cache.set_many(versions, timeout), cluster.index) == ([*versions], 2)
    cluster.pass_time(90)
    assert cache.get_many(*versions) == ["a", "b"]
    cluster.pass_time(20)
    assert cache.get_many(*versions) == at_the_end


def test_other_keys_and_other_caches_store_a_value_that_was_just_read() -> None:
    store = MemoryCluster(Structures).object()
    cache = GeraftCache("prices", store)
    for key, target in [("tea", cache), ("f_memver", GeraftCache("copy", store))]:
        cache.set(key, "a")
        cache.get_many(key)
        target.delete(key)
        assert (target.set_many({key: "a"}), target.get(key)) == ([key], "a")


def test_first_miss_with_batched_fills_is_one_entry() -> None:
    app, cluster = Flask(__name__), MemoryCluster(Structures)
    options = {"store": cluster.object(), "batch_fills": True}
    app.config.update(CACHE_TYPE="geraft_flask.cache.flask_caching", CACHE_ARGS=["prices"], CACHE_OPTIONS=options)
    app.add_url_rule("/", "price", Cache(app).memoize(60)(lambda: "tea"))
    assert (app.test_client().get("/").text, cluster.index) == ("tea", 1)
