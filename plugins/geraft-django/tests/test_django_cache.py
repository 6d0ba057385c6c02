"""The cache backend, on a cluster in memory. Run Django's own tests of it by hand: see the README."""

from __future__ import annotations

import asyncio
import math
import pickle
from concurrent.futures import ThreadPoolExecutor, wait
from decimal import Decimal
from typing import Any

import pytest

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")

from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore as CacheSessionStore
from django.core.cache import CacheKeyWarning, cache, caches
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings
from django.utils.crypto import salted_hmac
from django.utils.safestring import mark_safe
from geraft_django.cache import GeraftCache
from geraft_django.sessions import SessionCache

from geraft.errors import NoLeader


def test_items_expire(cluster: Any) -> None:
    cache.set("a", "default")
    cache.set("b", "short", 10)
    cache.set("c", "for ever", None)
    cache.set("d", "never", 0)
    assert not cache.add("b", "other")
    assert cache.add("e", "touched", 10)
    assert cache.touch("e", 400)
    assert not cache.touch("nothing")
    cluster.pass_time(10)
    assert cache.get_many("abcde") == {"a": "default", "c": "for ever", "e": "touched"}
    cluster.pass_time(290)
    assert cache.get_many("abcde") == {"c": "for ever", "e": "touched"}
    assert cache.touch("c", 0)
    assert cache.get("c", "none") == "none"


@pytest.mark.parametrize("key", ["a b", "a\0", "a\n", "a\x7f", "a" * 248], ids=range(5))
def test_key_that_memcached_would_refuse_gives_djangos_warning(cluster: Any, key: str) -> None:
    with pytest.warns(CacheKeyWarning):
        cache.get(key)


@pytest.mark.parametrize(
    ("options", "kept_count"),
    [
        ({}, 63),
        ({"MAX_ENTRIES": 100}, 63),
        ({"MAX_ENTRIES": 0}, 66),
        ({"MAX_BYTES": 0}, 66),
        ({"MAX_ENTRIES": 0, "MAX_BYTES": 3 << 20}, 2),
    ],
)
def test_limit_in_bytes_drops_the_oldest_pages(cluster: Any, options: dict[str, int], kept_count: int) -> None:
    pages, page = GeraftCache("pages", {"OPTIONS": options}), bytes(1 << 20)
    pages.set("visits", 1)
    for number in range(66):
        pages.set(f"{number:02}", page)
    assert pages.keys("*") == [*(f"{number:02}" for number in range(66 - kept_count, 66)), "visits"]


def test_default_limit_in_bytes_spares_the_items_of_an_alias_without_a_limit(cluster: Any) -> None:
    carts, pages = GeraftCache("shared", {"OPTIONS": {"MAX_ENTRIES": 0}}), GeraftCache("shared", {})
    carts.set("cart", bytes(6000))
    for number in range(66):
        pages.set(str(number), bytes(1 << 20))
    assert (carts.get("cart"), pages.get("0")) == (bytes(6000), None)


def test_sessions_have_no_limit_in_bytes(cluster: Any) -> None:
    assert SessionCache()._cache.bytes_max == 0


def test_sessions_of_a_limited_cache_are_kept_by_the_step_that_the_refusal_names(cluster: Any) -> None:
    backend = {"BACKEND": "geraft_django.cache.GeraftCache"}
    with override_settings(CACHES={"default": backend}):
        session = CacheSessionStore()
        session["user"] = "ann"
        session.save()
    entries = {
        "default": {**backend, "LOCATION": "pages", "OPTIONS": {"MAX_BYTES": 5000}},
        "sessions": {**backend, "OPTIONS": {"MAX_ENTRIES": 0}},
    }
    with override_settings(CACHES=entries, SESSION_CACHE_ALIAS="sessions", SESSION_ENGINE=CacheSessionStore.__module__):
        caches["default"].set_many({str(number): number for number in range(100)})
        caches["default"].clear()
        assert CacheSessionStore(session.session_key)["user"] == "ann"
        with pytest.raises(ImproperlyConfigured, match="cached_db"):
            GeraftCache("", {})


def test_many_keys_are_one_write(cluster: Any) -> None:
    cache.get("a")  # the first call also records to which site the cache belongs
    before = cluster.index
    cache.set_many({"a": 1, "b": [2, None], "c": (3,)})
    cache.set_many({"a": 4}, version=2)
    cache.delete_many(["c", "none"])
    assert cluster.index == before + 3
    assert cache.get_many(["a", "b", "c"]) == {"a": 1, "b": [2, None]}
    assert cache.incr_version("b") == 2
    assert cache.get_many(["a", "b"], version=2) == {"a": 4, "b": [2, None]}
    caches["small"].set("a", "apart")
    cache.clear()
    assert (cache.get("a"), caches["small"].get("a")) == (None, "apart")


def test_full_cache_removes_its_oldest_items(cluster: Any) -> None:
    for key in "abcde":
        caches["small"].set(key, key)
    assert caches["small"].get_many("abcde") == {key: key for key in "cde"}


def test_concurrent_increments_are_not_lost(cluster: Any) -> None:
    cache.set("visits", 0, None)
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda _: cache.incr("visits"), range(100)))
    assert cache.decr("visits", 10) == 90
    with pytest.raises(ValueError, match="'none' not found"):
        cache.incr("none")
    cache.set("text", "text")
    with pytest.raises(TypeError):
        cache.incr("text")


def test_asynchronous_calls_work(cluster: Any) -> None:
    async def story() -> dict[str, Any]:
        await cache.aset_many({"a": 1, "b": "text", "c": 3})
        await cache.aincr("a", 4)
        await cache.adelete_many(["c"])
        assert await cache.aget_or_set("d", lambda: "made") == "made"
        found: dict[str, Any] = await cache.aget_many("abcd")
        return found

    assert asyncio.run(story()) == {"a": 5, "b": "text", "d": "made"}


def test_too_large_value_deletes_the_older_one(cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    from geraft.errors import CommandTooLarge

    def apply(command: bytes, **others: Any) -> bytes:
        if len(command) > 10_000:
            raise CommandTooLarge("it has more than 10,000 bytes")
        return plain(command, **others)

    plain = cluster.apply
    monkeypatch.setattr(cluster, "apply", apply)
    cache.set_many({"a": "old", "b": "old"})
    assert cache.set_many({"a": "new" * 10_000, "b": "new"}) == ["a"]
    assert not cache.add("c", "new" * 10_000)
    assert cache.get_many("abc") == {"b": "new"}


class Trap:
    """Sets a mark when it is unpickled, which must never happen."""

    sprung = False

    def __reduce__(self) -> Any:
        return setattr, (Trap, "sprung", True)


def test_bytes_without_a_valid_signature_are_not_unpickled(cluster: Any) -> None:
    cache.set("a", "ours")
    with override_settings(SECRET_KEY="a newer key"):
        assert cache.get("a") is None
    with override_settings(SECRET_KEY="a newer key", SECRET_KEY_FALLBACKS=["a key for tests"]):
        assert cache.get("a") == "ours"
    stranger = cluster.object().cache("django cache")
    for forged in (pickle.dumps(Trap()), bytes(32) + pickle.dumps(Trap()), "text", b""):
        stranger.set(":1:a", forged)
        assert cache.get("a") is None
    assert not Trap.sprung


@pytest.mark.parametrize("secret", ["a key for tests", "clé", b"\xff bytes"])
def test_values_have_the_signature_of_earlier_releases(cluster: Any, secret: Any) -> None:
    key, pickled = 'it\'s-"ü"-\\', pickle.dumps(["value"], pickle.HIGHEST_PROTOCOL)
    salt = "geraft_django.cache " + repr(("django cache", f":1:{key}"))
    with override_settings(SECRET_KEY=secret):
        cache.set(key, ["value"])
    signature = salted_hmac(salt, pickled, secret, algorithm="sha256").digest()
    assert cluster.object().cache("django cache").get(f":1:{key}") == signature + pickled


def test_keys_that_change_without_a_signal_take_effect(cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    cache.set("a", "ours")
    fallbacks = ["a key for tests"]
    monkeypatch.setattr(settings, "SECRET_KEY", "a newer key")
    monkeypatch.setattr(settings, "SECRET_KEY_FALLBACKS", fallbacks)
    assert cache.get("a") == "ours"
    fallbacks.clear()
    assert cache.get("a") is None


def test_site_does_not_clear_the_cache_of_another_site(cluster: Any) -> None:
    cache.set("page", "of the first site")
    with override_settings(SECRET_KEY="of another site"):
        assert cache.get("page") is None
        cache.set("page", "of the other site")
        with cache.lock("report"), override_settings(SECRET_KEY="a key for tests"):
            assert cache.lock("report").acquire(blocking=False)
        with override_settings(SECRET_KEY="a new key", SECRET_KEY_FALLBACKS=["of another site"]):
            assert cache.get("page") == "of the other site"
        cache.clear()
        assert cache.get("page") is None
    assert cache.get("page") == "of the first site"


def test_sites_with_one_secret_key_can_have_separate_caches(cluster: Any, settings_of: Any) -> None:
    with settings_of(site="shop"):
        cache.set("page", "of the shop")
    with settings_of(site="blog"):
        assert cache.get("page") is None
        cache.clear()
    with settings_of(site="shop"):
        assert cache.get("page") == "of the shop"


@pytest.fixture
def settings_of(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that changes settings of geraft for the site, over the same cluster."""
    from contextlib import contextmanager

    from geraft_django import opened

    @contextmanager
    def site(**changes: Any) -> Any:
        read = opened.conf.read_settings
        with monkeypatch.context() as patched:
            patched.setattr(opened.conf, "read_settings", lambda: read()._replace(**changes))
            patched.setattr(opened, "_site", None)
            yield

    return site


def test_value_moved_to_another_key_counts_as_missing(cluster: Any) -> None:
    cache.set("session-of-ann", "may do everything")
    (moved,) = cluster.object().cache("django cache").get_many([":1:session-of-ann"]).values()
    cluster.object().cache("django cache").set(":1:session-of-bob", moved)
    cluster.object().cache("django cache small").set(":1:session-of-ann", moved)
    assert (cache.get("session-of-ann"), cache.get("session-of-bob")) == ("may do everything", None)
    assert caches["small"].get("session-of-ann") is None


def test_a_lock_has_one_holder(cluster: Any) -> None:
    with cache.lock("report") as lock:
        assert not cache.lock("report").acquire(blocking=False) or pytest.fail("held twice")
        assert caches["small"].lock("report").acquire(blocking=False)
        assert lock.locked()
    assert not cache.lock("report").locked()


def test_lock_raises_an_error_while_the_cluster_is_unreachable(cluster: Any) -> None:
    """A lock that waited for the cluster would soon block all threads of the site."""
    cluster.unreachable = NoLeader("cut off")
    with pytest.raises(NoLeader), cache.lock("report"):
        pass
    cluster.unreachable = None
    with cache.lock("report"), ThreadPoolExecutor(1) as threads:
        assert not threads.submit(cache.lock("report").acquire, timeout=0.1).result()
        waiting = threads.submit(cache.lock("report").acquire)
        assert not wait([waiting], 0.1).done
        cache.lock("report").release()
        assert waiting.result(60)
        cache.lock("report").release()
        assert cache.lock("report").acquire()


@pytest.mark.parametrize("timeout", [math.inf, 10**400, Decimal("Infinity"), Decimal("2.5")])
def test_timeout_may_be_any_number(cluster: Any, timeout: Any) -> None:
    cache.set_many({"set": 1, "touch": 1}, timeout)
    assert cache.add("add", 1, timeout) and cache.touch("touch", timeout)
    cluster.pass_time(1e9)
    assert len(cache.get_many(["set", "touch", "add"])) == (3 if timeout > 3 else 0)


def test_timeout_that_is_not_a_number_is_refused(cluster: Any) -> None:
    with pytest.raises(ValueError, match="not nan"):
        cache.set("key", 1, math.nan)


@pytest.mark.parametrize("params", [{}, {"KEY_FUNCTION": lambda key, prefix, version: key}])
def test_safe_text_is_the_same_key_as_plain_text(cluster: Any, params: dict[str, Any]) -> None:
    pages = GeraftCache("pages", params)
    pages.set(mark_safe("page"), "text")
    assert pages.get("page") == pages.get(mark_safe("page")) == "text"
