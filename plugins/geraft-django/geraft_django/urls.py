"""path("health/", include("geraft_django.urls")): a health check of this node for load balancers."""

from __future__ import annotations

from django.db import connections
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.cache import never_cache

from geraft import ReplicatedObject, web
from geraft.common.logs import Logger
from geraft_django.opened import store

log = Logger(__name__)


@never_cache  # type: ignore[untyped-decorator]
def ready(request: HttpRequest) -> JsonResponse:
    """Respond with 200 if this node can serve requests, else 503. The first call blocks for a few seconds, until the
    node runs."""
    status, why = web.readiness(lambda: store(ReplicatedObject).node, log.warning)
    return JsonResponse(why, status=status)


# This is transaction.non_atomic_requests for every alias, without reading the settings during the import. With
# ATOMIC_REQUESTS, the page would wait for the write lease.
ready._non_atomic_requests = connections

app_name = "geraft"
urlpatterns = [path("", ready, name="ready")]
