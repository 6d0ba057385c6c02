"""Failed requests reach the error tracker and the ADMINS, at a limited rate."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")

import django
from asgiref.sync import async_to_sync, sync_to_async
from django.core import mail
from django.core.cache import cache
from django.core.handlers.wsgi import WSGIHandler
from django.core.signals import got_request_exception
from django.test import AsyncClient, Client, RequestFactory, modify_settings, override_settings
from django.urls import include, path
from geraft_django import middleware, store

from geraft.errors import NoLeader, OutcomeUnknown, Refused
from geraft.frameworks import failure_reports

pytestmark = pytest.mark.slow


def order(request: Any) -> None:
    cache.set("key", "value")
    request.session.create()
    if "credit" in request.GET:
        store().dict("balances").incr("ann", 100)
    raise Refused("sold out") if "refuse" in request.GET else NoLeader("cut off")


async def async_order(request: Any) -> None:
    await sync_to_async(order, thread_sensitive=False)(request)


urlpatterns = [path("order", order), path("async", async_order), path("", include("django_site"))]


@pytest.fixture(autouse=True)
def site(cluster: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(middleware, "_reports", failure_reports.FailureReports())
    monkeypatch.setattr(failure_reports, "monotonic", lambda: cluster.seconds)
    monkeypatch.setattr(mail, "outbox", [], raising=False)
    with override_settings(
        ROOT_URLCONF=__name__,
        ADMINS=["admin@example.org"] if django.VERSION >= (6,) else [("Admin", "admin@example.org")],
        EMAIL_BACKEND="django.core.mail.backends.locmem.EmailBackend",
    ):
        yield


def by_wsgi(url: str) -> int:
    return Client().get(url).status_code


async def by_asgi(url: str) -> int:
    return (await AsyncClient().get(url)).status_code


both_handlers = pytest.mark.parametrize("get", [by_wsgi, lambda url: async_to_sync(by_asgi)(url)], ids=["WSGI", "ASGI"])


@both_handlers
@pytest.mark.parametrize("url", ["/order", "/async"])
def test_outage_hides_no_half_done_request(cluster: Any, caplog: Any, get: Callable[[str], int], url: str) -> None:
    assert [get(url) for _ in range(8)] == [503] * 8
    rare = [f"{url}?credit", "/fail/unknown", f"{url}?refuse", f"{url}?credit&refuse"]
    assert list(map(get, rare)) == [409, 504, 409, 409]
    reported = [(one.status_code, one.exc_info[0]) for one in caplog.records if one.levelno == logging.ERROR]
    assert reported == [(503, NoLeader)] * 3 + [(409, NoLeader), (504, OutcomeUnknown), (409, Refused)]
    assert len(mail.outbox) == 6

    cluster.pass_time(failure_reports.PERIOD_SECONDS)
    assert get("/total") == 200
    assert "5 more requests have failed with status 503 (NoLeader)" in mail.outbox[-1].subject
    assert (get(url), len(mail.outbox)) == (503, 8)
    assert "5 failures like this were left out" in mail.outbox[-1].body


def disable_csrf(get_response: Callable[[Any], Any]) -> Callable[[Any], Any]:
    def serve(request: Any) -> Any:
        request._dont_enforce_csrf_checks = True
        return get_response(request)

    return serve


@pytest.mark.parametrize("further", [[], [f"{__name__}.disable_csrf"]], ids=["with CSRF", "without CSRF"])
@pytest.mark.parametrize("url", ["/total", "/enter/bob"], ids=["view", "middleware"])
def test_signal_has_the_same_limit(cluster: Any, url: str, further: list[str]) -> None:
    cluster.unreachable = NoLeader("cut off")
    with modify_settings(MIDDLEWARE={"append": further}):
        signalled, handler = [], WSGIHandler()

    def receive(**_: Any) -> None:
        signalled.append(type(sys.exception()))

    got_request_exception.connect(receive)
    try:
        statuses = {handler.get_response(RequestFactory().get(url)).status_code for _ in range(8)}
    finally:
        got_request_exception.disconnect(receive)
    assert (statuses, signalled, len(mail.outbox)) == ({503}, [NoLeader] * 3, 3)


@both_handlers
def test_test_client_raises_each_error_of_a_middleware(cluster: Any, get: Callable[[str], int]) -> None:
    cluster.unreachable = NoLeader("cut off")
    for _ in range(5):
        with pytest.raises(NoLeader):
            get("/enter/bob")


@both_handlers
def test_readiness_page_mails_nobody(cluster: Any, get: Callable[[str], int]) -> None:
    cluster.unreachable = NoLeader("cut off")
    assert get("/health/") == 503
    with override_settings(MIDDLEWARE=[]):
        assert get("/health/") == 503
    assert mail.outbox == []


def queue_mail(*arguments: Any, **others: Any) -> None:
    store().queue("mail").put("a report")


@pytest.mark.parametrize("url", ["/total", "/enter/bob"], ids=["view", "middleware"])
def test_report_that_needs_the_cluster_does_not_break_the_answer(
    cluster: Any, monkeypatch: pytest.MonkeyPatch, url: str
) -> None:
    monkeypatch.setattr(mail, "mail_admins", queue_mail)
    cluster.unreachable = NoLeader("cut off")
    got_request_exception.connect(queue_mail)
    try:
        for _ in range(2):
            assert {WSGIHandler().get_response(RequestFactory().get(url)).status_code for _ in range(5)} == {503}
            monkeypatch.setattr(failure_reports, "monotonic", lambda: cluster.seconds + failure_reports.PERIOD_SECONDS)
    finally:
        got_request_exception.disconnect(queue_mail)
