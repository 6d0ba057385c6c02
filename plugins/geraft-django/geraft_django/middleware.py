"""GeraftMiddleware: HTTP responses for errors of geraft, and reads that include the visitor's own writes."""

from __future__ import annotations

import logging
import sqlite3
import sys
from collections.abc import Awaitable, Callable
from typing import Any

from asgiref.sync import iscoroutinefunction, markcoroutinefunction, sync_to_async
from django.conf import settings
from django.core.signals import got_request_exception
from django.db import OperationalError
from django.http import HttpRequest, HttpResponse
from django.template import TemplateDoesNotExist, loader

from geraft.calls.web_requests import request_block
from geraft.common.logs import Logger
from geraft.errors import GeraftError
from geraft.frameworks.fills import begin_fills
from geraft.node.web_servers import finish_loading
from geraft.web import answer_to
from geraft_django.fills import batching_locations
from geraft_django.opened import visits
from geraft_django.urls import asks_for_readiness, ready

log = Logger(__name__)

RAISED = "_geraft_error"
"""Name of the request attribute that holds an exception raised by another middleware."""
COOKIE = "geraft"
"""Cookie with the index of the visitor's last write; set only with CONSISTENCY "own_writes"."""
SALT = "geraft own writes"


class GeraftMiddleware:
    """Middleware that turns errors of geraft into HTTP responses.

    The status is 503 with Retry-After if the call had no effect, 504 if a write may have happened, and 409 if a write
    was refused.

    Put it first in MIDDLEWARE. It then also handles the exceptions of other middlewares, such as the session
    middleware, and its read-your-writes cookie covers their writes. It answers the readiness page itself, so that no
    session, login, redirect or rate limit applies to that page. It also writes the fills of caches with BATCH_FILLS.
    """

    sync_capable = True
    async_capable = True

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        self.get_response = get_response
        self._asynchronous = iscoroutinefunction(get_response)
        if self._asynchronous:
            markcoroutinefunction(self)
        self._batches_fills = bool(batching_locations())
        finish_loading()

    def __call__(self, request: HttpRequest) -> HttpResponse | Awaitable[HttpResponse]:
        if self._asynchronous:
            return self._acall(request)
        if asks_for_readiness(request):
            return ready(request)
        with request_block(f"{request.method} {request.path}"), visits.visit(_mark_of(request)) as visit:
            fills = begin_fills(request.method) if self._batches_fills else None
            try:
                response = self._answered(request, self.get_response(request))
            finally:
                if fills is not None:
                    fills.end()
            _set_cookie(response, visit.mark())
        return response

    async def _acall(self, request: HttpRequest) -> HttpResponse:
        if asks_for_readiness(request):
            return await sync_to_async(ready)(request)
        with request_block(f"{request.method} {request.path}"), visits.visit(_mark_of(request)) as visit:
            fills = begin_fills(request.method) if self._batches_fills else None
            try:
                response = await self.get_response(request)
            finally:
                if fills is not None and fills.close():
                    await sync_to_async(fills.send)()
            if hasattr(request, RAISED):  # in a thread, as the site's template may block
                response = await sync_to_async(self._answered)(request, response)
            _set_cookie(response, await sync_to_async(visit.mark)())
        return response

    def process_exception(self, request: HttpRequest, error: BaseException) -> HttpResponse | None:
        """Return the response for an exception of a view."""
        error = _unwrapped(error)
        answer = answer_to(error)
        if answer is None:
            return None
        level = logging.ERROR if answer.needs_repair else logging.WARNING
        log.log(level, "%s %s: %d, %s: %s", request.method, request.path, answer.status, type(error).__name__, error)
        accept = request.headers.get("Accept", "")
        content_type, body = answer.body(accept)
        body = answer.site_page(accept, _render) or body
        return HttpResponse(body, content_type, answer.status, headers=answer.headers)

    def _answered(self, request: HttpRequest, response: HttpResponse) -> HttpResponse:
        """Return the response, unless it is Django's 500 for a geraft error in another middleware. In that case,
        return the proper response for that error."""
        error = getattr(request, RAISED, None)
        if error is not None and response.status_code == 500:
            return self.process_exception(request, error) or response
        return response


def _render(name: str) -> str | None:
    """Render a template without a context, as Django renders 500.html. Return None if the site lacks it."""
    try:
        template = loader.get_template(name)
    except TemplateDoesNotExist:
        return None
    page: str = template.render()
    return page


def _unwrapped(error: BaseException) -> BaseException:
    """Return the geraft error that Django has wrapped in one of its database errors; any other error unchanged."""
    cause: BaseException | None = error
    while isinstance(cause, OperationalError | sqlite3.OperationalError) and not isinstance(cause, GeraftError):
        cause = cause.__cause__
    return cause if isinstance(cause, GeraftError) else error


def _mark_of(request: HttpRequest) -> str:
    mark: str = request.get_signed_cookie(COOKIE, default="", salt=SALT)
    return mark


def _set_cookie(response: HttpResponse, mark: str) -> None:
    if mark:
        response.set_signed_cookie(
            COOKIE,
            mark,
            salt=SALT,
            path=settings.SESSION_COOKIE_PATH,
            domain=settings.SESSION_COOKIE_DOMAIN,
            secure=settings.SESSION_COOKIE_SECURE,
            httponly=True,
            samesite=settings.SESSION_COOKIE_SAMESITE,
        )


def _remember(sender: Any, request: HttpRequest | None = None, **_: Any) -> None:
    error = sys.exc_info()[1]
    if request is not None and error is not None and isinstance(_unwrapped(error), GeraftError):
        setattr(request, RAISED, error)


got_request_exception.connect(_remember, dispatch_uid=__name__)
