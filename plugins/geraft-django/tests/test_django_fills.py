"""The option BATCH_FILLS: when the fills of a request are written, under WSGI and ASGI."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import Context
from typing import Any

import pytest

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")

from asgiref.sync import sync_to_async
from django.core.cache import cache, caches
from django.http import HttpResponse, StreamingHttpResponse
from django.test import RequestFactory, override_settings
from geraft_django.checks import BACKEND, check_settings
from geraft_django.middleware import GeraftMiddleware

from geraft.frameworks.site_cache import SiteCache

CACHES = {
    "default": {"BACKEND": BACKEND, "OPTIONS": {"BATCH_FILLS": True}},
    "alias": {"BACKEND": BACKEND},
    "other": {"BACKEND": BACKEND, "LOCATION": "other"},
}


@pytest.fixture(params=["WSGI", "ASGI"])
def visit(request: pytest.FixtureRequest, cluster: Any) -> Iterator[Callable[..., Any]]:
    """A function that runs a view behind the middleware, and returns the response."""

    def run(view: Callable[[], Any], method: str = "GET") -> Any:
        def respond(_: Any) -> Any:
            result = view()
            return StreamingHttpResponse(result) if isinstance(result, Iterator) else HttpResponse(result)

        sent = RequestFactory().generic(method, "/")
        if request.param == "WSGI":
            return GeraftMiddleware(respond)(sent)
        return asyncio.run(GeraftMiddleware(sync_to_async(respond))(sent))

    with override_settings(CACHES=CACHES):
        cache.clear()  # which registers the site's name
        yield run


def stored() -> str:
    return "".join(key.removeprefix(":1:") for key in Context().run(cache._cache.iter_keys))


def fill(key: str) -> str:
    """Set a missing key, and return the keys that the cluster has afterwards."""
    assert cache.get(key) is None
    assert cache.set(key, 1)
    return stored()


def test_fills_of_a_request_are_one_entry(visit: Any, cluster: Any) -> None:
    index = cluster.index
    assert visit(lambda: fill("a") + fill("b")).content == b""
    assert (stored(), cluster.index) == ("ab", index + 1)
    assert type(caches["other"]._cache) is SiteCache


CHANGES_OF_A_MISSING_KEY = {
    "delete_pattern": lambda: cache.delete_pattern("a*"),
    "delete_pattern of an alias": lambda: caches["alias"].delete_pattern("a*"),
    "deletion of listed keys": lambda: cache.delete_many(cache.keys("a*")),
    "incr": lambda: cache.incr("a"),
    "touch": lambda: cache.touch("a", 1),
}


@pytest.mark.parametrize("change", CHANGES_OF_A_MISSING_KEY)
def test_rule_38_change_that_finds_no_key_drops_the_fill(visit: Any, change: str) -> None:
    def view() -> None:
        fill("a")
        with suppress(ValueError):
            Context().run(CHANGES_OF_A_MISSING_KEY[change])

    visit(view)
    assert stored() == ""


def test_ttl_of_another_request_drops_no_fill(visit: Any) -> None:
    cache.set("b", 1)
    visit(lambda: (fill("a"), Context().run(cache.ttl, "b")))
    assert stored() == "ab"


def test_no_set_waits_in_a_post_a_streamed_body_or_under_a_lock(visit: Any) -> None:
    def locked() -> str:
        with cache.lock("report", timeout=60):
            return fill("c")

    assert visit(lambda: fill("a"), "POST").content == b"a"
    assert list(visit(lambda: map(fill, "b"))) == [b"ab"]
    assert visit(locked).content == b"abc"


def test_fills_of_a_failed_view_are_written(visit: Any) -> None:
    with pytest.raises(ValueError, match="invalid literal"):
        visit(lambda: int(fill("a")))
    assert fill("b") == "ab"


@pytest.mark.parametrize("alias", ["default", "alias"])
def test_all_methods_see_a_waiting_fill(visit: Any, alias: str) -> None:
    def view() -> None:
        for name in (
            "get",
            "get_many",
            "has_key",
            "incr",
            "touch",
            "ttl",
            "persist",
            "keys",
            "delete",
            "delete_pattern",
        ):
            assert fill("a") == ""
            assert getattr(caches[alias], name)("a"), name
            cache.clear()
        assert fill("a") == ""
        assert not caches[alias].add("a", 2)

    visit(view)


@pytest.mark.parametrize("engine", ["cache", "cached_db"])
def test_rule_38_session_in_the_same_cache_never_waits(visit: Any, engine: str) -> None:
    key = f"django.contrib.sessions.{engine}123"
    with override_settings(SESSION_ENGINE=f"django.contrib.sessions.backends.{engine}"):
        assert visit(lambda: fill(key)).content == key.encode()


def test_checks_report_a_wrong_value_and_a_missing_middleware() -> None:
    def reported(**changed: Any) -> list[str]:
        with override_settings(**changed):
            return [message.id for message in check_settings(None)]

    assert reported(CACHES=CACHES) == []
    assert reported(CACHES=CACHES, MIDDLEWARE=[]) == ["geraft.W014"]
    assert reported(CACHES={"default": {"BACKEND": BACKEND, "OPTIONS": {"BATCH_FILLS": "no"}}}) == ["geraft.E007"]
