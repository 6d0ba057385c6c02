"""The option --crawl of growth.py: a crawler asks a Django site for a cached page, with ever new query strings.

The site has the default options of the cache, one worker, and a node in a process of its own. Needs Linux.
"""

from __future__ import annotations

import os
import tempfile
from typing import Any

from usage import peak_memory_bytes

from geraft.testing.cluster import free_addresses

CRAWLED_BYTES = 2_000_000_000
MEMORY_LIMIT_MIB = 512
MIB = 1 << 20
PEAK = "sum of both peaks, MiB"

urlpatterns: list[Any] = []


def set_up_django(folder: str) -> None:
    import django
    from django.conf import settings

    settings.configure(
        SECRET_KEY="only for this benchmark",
        ALLOWED_HOSTS=["testserver"],
        ROOT_URLCONF=__name__,
        INSTALLED_APPS=["geraft_django"],
        MIDDLEWARE=["geraft_django.middleware.GeraftMiddleware"],
        DATABASES={"default": {"ENGINE": "geraft_django.db"}},
        CACHES={"default": {"BACKEND": "geraft_django.cache.GeraftCache"}},
        GERAFT={
            "DIRECTORY": os.path.join(folder, "n1"),
            "ID": "n1",
            "MEMBERS": {"n1": free_addresses(1)[0]},
            "ROLE": "spawn",
            "CONSISTENCY": "lease",
        },
    )
    django.setup()


def crawl(page_bytes: int) -> dict[str, float]:
    """Crawl CRAWLED_BYTES in this process. Raises RuntimeError if a page fails, is not cached, or the node restarts."""
    set_up_django(tempfile.mkdtemp())  # the node outlives this call, so run_limits.py removes the folder
    import geraft_django
    from django.db import connection
    from django.http import HttpResponse
    from django.test import Client
    from django.urls import path
    from django.views.decorators.cache import cache_page

    def order(request: object) -> HttpResponse:
        with connection.cursor() as cursor:
            cursor.execute("CREATE TABLE IF NOT EXISTS orders (id)")
            cursor.execute("INSERT INTO orders VALUES (1)")
        return HttpResponse()

    def get(url: str) -> bytes:
        if (response := client.get(url)).status_code != 200:
            raise RuntimeError(f"{url} was answered with the status {response.status_code}")
        return bytes(response.content)

    catalogue = cache_page(3600)(lambda request: HttpResponse(os.urandom(page_bytes)))
    urlpatterns.extend([path("catalogue", catalogue), path("order", order)])
    client = Client()
    get("/order")
    node = geraft_django.store().node
    pid = node.status().process_id
    for number in range(CRAWLED_BYTES // page_bytes):
        page = get(url := f"/catalogue?from={number}")
        if number % 100 == 0 and get(url) != page:
            raise RuntimeError(f"{url} was not cached")
    get("/order")
    if node.status().process_id != pid:
        raise RuntimeError("the process of the node was replaced during the crawl")
    node_mib, worker_mib = peak_memory_bytes(pid) / MIB, peak_memory_bytes(os.getpid()) / MIB
    return {
        "peak memory of the node, MiB": node_mib,
        "peak memory of the worker, MiB": worker_mib,
        PEAK: node_mib + worker_mib,
    }
