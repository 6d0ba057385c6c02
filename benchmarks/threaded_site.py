"""The Django site of threaded_servers.py: views that time their queries, and a view that computes.

The environment variable THREADED_SITE holds the settings for the database, as JSON. The servers load `wsgi` or `asgi`.
Each view answers with JSON.
"""

from __future__ import annotations

import json
import os
import random
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.db import connection, models, transaction
from django.http import HttpRequest, JsonResponse
from django.template import Context, Engine
from django.urls import URLPattern, path

ROWS = 10_000
TEXT_BYTES = 300
ROWS_PER_MATCH = 1000
TEMPLATE = "{% for row in rows %}<tr><td>{{ row }}</td><td>{{ row|floatformat:2 }}</td></tr>{% endfor %}"
TEMPLATE_ROWS = 500
CORES = sorted(os.sched_getaffinity(0))

given = json.loads(os.environ["THREADED_SITE"])
uses_geraft = "GERAFT" in given
settings.configure(
    SECRET_KEY="k" * 50,
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["geraft_django"] if uses_geraft else [],
    MIDDLEWARE=["geraft_django.middleware.GeraftMiddleware"] if uses_geraft else [],
    LOGGING_CONFIG=None,  # so that Python prints the errors of views
    **given,
)
urlpatterns: list[URLPattern] = []  # geraft_django may read the URLs before the views below exist
wsgi, asgi = get_wsgi_application(), get_asgi_application()
template = Engine().from_string(TEMPLATE)
has_begun, must_stop = threading.Semaphore(0), threading.Event()


class Item(models.Model):
    id = models.BigAutoField(primary_key=True)
    edits = models.IntegerField(default=0)
    text = models.TextField()

    class Meta:
        app_label = "bench"


def create(request: HttpRequest) -> JsonResponse:
    with connection.schema_editor() as editor:
        editor.execute("DROP TABLE IF EXISTS bench_item")  # all web servers use the same PostgreSQL, one after another
        editor.create_model(Item)
    generator = random.Random(0)
    Item.objects.bulk_create(
        Item(pk=key, text=generator.randbytes(TEXT_BYTES // 2).hex() + ("" if key % ROWS_PER_MATCH else "zebra"))
        for key in range(1, ROWS + 1)
    )
    connection.cursor().execute("ANALYZE")
    return JsonResponse({})


def read_eight_rows() -> None:
    for key in range(1, ROWS, ROWS // 8):
        assert len(Item.objects.get(pk=key).text) == TEXT_BYTES


def edit_row() -> None:
    with transaction.atomic():
        item = Item.objects.select_for_update().get(pk=ROWS // 2)
        item.edits += 1
        item.save(update_fields=["edits"])


def search() -> None:
    assert Item.objects.filter(text__icontains="zebra").count() == ROWS // ROWS_PER_MATCH


@contextmanager
def pinned_on_request(request: HttpRequest, core: int) -> Iterator[None]:
    """Keep the calling thread on this core during the block, if the URL has the parameter `pinned`."""
    os.sched_setaffinity(0, [core] if "pinned" in request.GET else CORES)
    try:
        yield
    finally:
        os.sched_setaffinity(0, CORES)


def time_work(request: HttpRequest, name: str) -> JsonResponse:
    work = {"queries": read_eight_rows, "transaction": edit_row, "search": search}[name]
    connection.ensure_connection()
    with pinned_on_request(request, CORES[0]):
        began_at = time.perf_counter()
        work()
        return JsonResponse({"ms": (time.perf_counter() - began_at) * 1000})


def compute(request: HttpRequest) -> JsonResponse:
    """Render the template again and again until a request to `stop`, and answer with the rate and the CPU use."""
    must_stop.clear()
    with pinned_on_request(request, CORES[-1]):
        has_begun.release()
        count, began_at, cpu_before = 0, time.perf_counter(), time.thread_time()
        while not must_stop.is_set():
            template.render(Context({"rows": range(TEMPLATE_ROWS)}))
            count += 1
        seconds = time.perf_counter() - began_at
        return JsonResponse({"rate": count / seconds, "cpu_percent": 100 * (time.thread_time() - cpu_before) / seconds})


def wait_until_computing(request: HttpRequest) -> JsonResponse:
    has_begun.acquire()
    return JsonResponse({})


def stop(request: HttpRequest) -> JsonResponse:
    must_stop.set()
    return JsonResponse({})


urlpatterns += [
    path("create", create),
    path("work/<name>", time_work),
    path("compute", compute),
    path("wait", wait_until_computing),
    path("stop", stop),
]
