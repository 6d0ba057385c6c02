"""path("health/", include("geraft_django.urls")): a health check of this node for load balancers."""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache

from django.conf import settings
from django.db import connections
from django.http import HttpRequest, JsonResponse
from django.urls import Resolver404, URLPattern, URLResolver, get_resolver, path
from django.utils.log import log_response
from django.views.decorators.cache import never_cache

from geraft import web
from geraft.common.logs import Logger
from geraft_django.opened import check_site_key, site_node

log = Logger(__name__)


@never_cache  # type: ignore[untyped-decorator]
def ready(request: HttpRequest) -> JsonResponse:
    """Respond with 200 if this node can serve requests, else 503. The first call blocks for a few seconds, until the
    node runs."""
    status, why = web.readiness(site_node, log.warning, check_site_key)
    response = JsonResponse(why, status=status)
    if not why["ready"]:  # Django would log this ordinary answer as an error, and mail it to the ADMINS
        log_response("Not ready: %s", request.path, response=response, request=request, level="info")
    return response


# This is transaction.non_atomic_requests for every alias, without reading the settings during the import. With
# ATOMIC_REQUESTS, the page would wait for the write lease.
ready._non_atomic_requests = connections
ready.login_required = False


def asks_for_readiness(request: HttpRequest) -> bool:
    """Return whether the request is for the view `ready`. For any other path this takes only a lookup in a set."""
    if not getattr(settings, "ROOT_URLCONF", None):
        return False
    return request.path_info in _ready_paths(get_resolver())


@lru_cache(maxsize=1)
def _ready_paths(resolver: URLResolver) -> set[str]:
    """Return the fixed paths that lead to `ready`. An earlier pattern may hide a path."""
    paths = set()
    for route in _routes_to_ready(resolver):
        with suppress(Resolver404):
            if resolver.resolve(route).func is ready:
                paths.add(route)
    return paths


def _routes_to_ready(entry: URLResolver | URLPattern) -> list[str]:
    own = str(entry.pattern).removeprefix("^").removesuffix("$")
    if isinstance(entry, URLResolver):
        return [own + rest for inner in entry.url_patterns for rest in _routes_to_ready(inner)]
    return [own] if entry.callback is ready else []


app_name = "geraft"
urlpatterns = [path("", ready, name="ready")]
