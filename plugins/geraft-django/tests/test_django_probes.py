"""The readiness page runs no middleware of the site."""

from __future__ import annotations

from typing import Any

import pytest

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")

from asgiref.sync import async_to_sync
from django.test import AsyncClient, Client, modify_settings, override_settings

from geraft.errors import NoLeader


async def get_async(path: str) -> Any:
    return await AsyncClient().get(path)


@pytest.mark.parametrize("is_async", [False, True])
def test_only_the_readiness_page_skips_later_middleware(cluster: Any, is_async: bool) -> None:
    get = async_to_sync(get_async) if is_async else Client().get
    redirects = modify_settings(MIDDLEWARE={"append": "django.middleware.security.SecurityMiddleware"})
    with redirects, override_settings(SECURE_SSL_REDIRECT=True):
        assert [get(path).status_code for path in ("/health/", "/health/other", "/total")] == [200, 301, 301]
        cluster.unreachable = NoLeader("cut off")
        assert get("/health/").status_code == 503
