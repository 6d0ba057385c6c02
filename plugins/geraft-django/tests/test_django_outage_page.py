"""A site's template 503.html."""

from __future__ import annotations

from typing import Any

import pytest

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")

from asgiref.sync import async_to_sync
from django.test import AsyncClient, Client, override_settings

from geraft.errors import NoLeader

BROWSER = {"Accept": "text/html,*/*;q=0.8"}


def with_template(text: str) -> Any:
    options = {
        "loaders": [("django.template.loaders.locmem.Loader", {"503.html": text})],
        "context_processors": ["must.not_run"],
    }
    return override_settings(
        TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates", "OPTIONS": options}]
    )


@pytest.mark.parametrize("path", ["/", "/enter/bob"], ids=["view", "middleware"])
def test_browsers_get_the_template_and_programs_json(cluster: Any, path: str) -> None:
    cluster.unreachable = NoLeader("cut off")
    client, async_client = Client(raise_request_exception=False), AsyncClient(raise_request_exception=False)

    async def get_async(path: str, **options: Any) -> Any:
        return await async_client.get(path, **options)

    with with_template("Back {{ 'soon'|upper }}"):
        for get in (client.get, async_to_sync(get_async)):
            page = get(path, headers=BROWSER)
            assert (page.status_code, page["Retry-After"], page.content) == (503, "1", b"Back SOON")
            assert get(path).json()["status"] == 503


@pytest.mark.parametrize("text", ["{% if %}", "{% extends 'gone' %}", "{% load cache %}{% cache 5 a %}{% endcache %}"])
def test_failing_template_is_logged_and_replaced(cluster: Any, caplog: pytest.LogCaptureFixture, text: str) -> None:
    cluster.unreachable = NoLeader("cut off")
    with with_template(text):
        page = Client().get("/", headers=BROWSER)
    assert page.status_code == 503 and b"<h1>Service Unavailable</h1>" in page.content
    assert "503.html" in caplog.text
