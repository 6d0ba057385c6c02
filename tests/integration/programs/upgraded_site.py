"""A Django site that counts the visits of each visitor in a model, in the cache and in the session."""

import sys

from django.conf import settings
from django.core.wsgi import get_wsgi_application

settings.configure(
    SECRET_KEY="the same on all machines",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["geraft_django"],
    MIDDLEWARE=["geraft_django.middleware.GeraftMiddleware", "django.contrib.sessions.middleware.SessionMiddleware"],
    DATABASES={"default": {"ENGINE": "geraft_django.db", "OPTIONS": {"timeout": 60}}},
    CACHES={"default": {"BACKEND": "geraft_django.cache.GeraftCache", "TIMEOUT": None}},
    SESSION_ENGINE="geraft_django.sessions",
    GERAFT={"ROLE": "spawn", "CONSISTENCY": "lease"},
    DEBUG_PROPAGATE_EXCEPTIONS=True,  # gunicorn logs them
)
application = get_wsgi_application()

from django.core.cache import cache  # noqa: E402
from django.db import connection, models  # noqa: E402
from django.http import HttpRequest, JsonResponse  # noqa: E402
from django.urls import include, path  # noqa: E402
from geraft_django import store  # noqa: E402


class Visit(models.Model):
    visitor = models.CharField(max_length=20)

    class Meta:
        app_label = "site"


def create_table(request: HttpRequest) -> JsonResponse:
    with connection.schema_editor() as editor:
        editor.create_model(Visit)
    return JsonResponse({})


def visit(request: HttpRequest, visitor: str) -> JsonResponse:
    """Answer with the three counts of the earlier visits."""
    counts = {
        "model": Visit.objects.filter(visitor=visitor).count(),
        "cache": cache.get(visitor, {}).get("count", 0),
        "session": request.session.get("count", 0),
    }
    Visit.objects.create(visitor=visitor)
    cache.set(visitor, {"count": counts["cache"] + 1})
    request.session["count"] = counts["session"] + 1
    return JsonResponse(counts)


def code(request: HttpRequest) -> JsonResponse:
    """Answer with the release of this machine's node, and the files of this worker's packages."""
    files = [sys.modules[name].__file__ for name in ("geraft", "geraft_django")]
    return JsonResponse({"node": store().node.status().release, "files": files})


urlpatterns = [
    path("create-table", create_table),
    path("visit/<visitor>", visit),
    path("code", code),
    path("health/", include("geraft_django.urls")),
]
