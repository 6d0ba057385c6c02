"""GeraftMiddleware: HTTP responses for errors of geraft, and reads that include the visitor's own writes."""

from __future__ import annotations

import logging
import sqlite3
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

from asgiref.sync import iscoroutinefunction, markcoroutinefunction, sync_to_async
from django.conf import settings
from django.contrib.sessions.backends.base import UpdateError
from django.contrib.sessions.exceptions import SessionInterrupted
from django.core.handlers import exception as exception_handling
from django.core.signals import got_request_exception
from django.db import OperationalError
from django.http import HttpRequest, HttpResponse
from django.template import TemplateDoesNotExist, loader
from django.utils.log import log_response

from geraft.calls.web_requests import request_block
from geraft.common.logs import Logger
from geraft.errors import GeraftError
from geraft.frameworks.failure_reports import FailureReports, is_failure, reporting
from geraft.node.web_servers import finish_loading
from geraft.web import answer_to
from geraft_django import late
from geraft_django.fills import batching_locations
from geraft_django.opened import visits
from geraft_django.urls import asks_for_readiness, ready

log = Logger(__name__)

RAISED = "_geraft_error"
"""Name of the request attribute that holds an exception raised by another middleware."""
REPORT_LOGGER = "django.request.geraft"
"""The logger for failed requests. Its records reach the handlers of django.request, which mail the ADMINS. Sentry
ignores django.request itself."""
COOKIE = "geraft"
"""Cookie with the index of the visitor's last write; set only with CONSISTENCY "own_writes"."""
SALT = "geraft own writes"

_reports = FailureReports()
_running: ContextVar[GeraftMiddleware | None] = ContextVar("geraft_middleware", default=None)
"""The middleware that is waiting for the response to the present request."""


class GeraftMiddleware:
    """Middleware that turns errors of geraft into HTTP responses.

    The status is 503 with Retry-After if the request had no effect, 504 if a write may have happened, and 409 if a
    write was refused or the request was only partly done. Failed requests are logged as errors, at a limited rate.

    Put it first in MIDDLEWARE. It then also handles the exceptions of other middlewares, such as the session
    middleware, and its read-your-writes cookie covers their writes. It answers the readiness page itself, so that no
    session, login, redirect or rate limit applies to that page. It also writes the fills of caches with BATCH_FILLS.

    The middleware reports the statuses 503 and 504, a lost lock, and each request that was only partly done. It sends
    got_request_exception, and logs an error to django.request.geraft. Under Django's test client, the error of a view
    sends no signal, so try your error tracker on a running server. Within 10 minutes, a process reports 3 requests with
    status 503 and 10 with each other status, for each class of errors. It logs further failures as warnings. It does
    not report a refusal in a request that has changed nothing, and a failed readiness check is only a warning.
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
        # Later middlewares of many sites set the test client's attribute too, to turn the CSRF check off.
        request._geraft_is_of_test_client = _is_of_test_client(request)
        if self._asynchronous:
            return self._acall(request)
        if asks_for_readiness(request):
            return ready(request)
        if _reports.has_expired_periods():
            _reports.end_periods(logging.getLogger(REPORT_LOGGER))
        with request_block(f"{request.method} {request.path}"), visits.visit(_mark_of(request)) as visit:
            fills = late.begin_fills(request.method) if self._batches_fills else None
            token = _running.set(self)
            try:
                response = self.get_response(request)
            finally:
                _running.reset(token)
                if fills is not None:
                    fills.end()
            _set_cookie(response, visit.mark())
        return response

    async def _acall(self, request: HttpRequest) -> HttpResponse:
        if asks_for_readiness(request):
            return await sync_to_async(ready)(request)
        if _reports.has_expired_periods():
            await sync_to_async(_reports.end_periods)(logging.getLogger(REPORT_LOGGER))
        with request_block(f"{request.method} {request.path}"), visits.visit(_mark_of(request)) as visit:
            fills = late.begin_fills(request.method) if self._batches_fills else None
            token = _running.set(self)
            try:
                response = await self.get_response(request)
            finally:
                _running.reset(token)
                if fills is not None and fills.close():
                    await sync_to_async(fills.send)()
            _set_cookie(response, await sync_to_async(visit.mark)())
        return response

    def process_exception(self, request: HttpRequest, error: BaseException) -> HttpResponse | None:
        """Return the response for an error of geraft, and report the failure. Return None for any other error."""
        cause = _unwrapped(error)
        answer = answer_to(cause)
        if answer is None:
            return None
        accept = request.headers.get("Accept", "")
        content_type, body = answer.body(accept)
        body = answer.site_page(accept, _render) or body
        response = HttpResponse(body, content_type, answer.status, headers=answer.headers)
        _report(request, response, error)
        return response


def _report(request: HttpRequest, response: HttpResponse, error: BaseException) -> None:
    """Report a failed request as Django reports an unhandled exception. Above the limit, only log warnings."""
    cause, status = _unwrapped(error), response.status_code
    with reporting():
        log.warning("%s %s: %d, %s: %s", request.method, request.path, status, type(cause).__name__, cause)
    is_reported = is_failure(cause, status) and _reports.admit(cause, status)
    if is_reported and not _is_of_test_client(request):
        with reporting():
            got_request_exception.send(sender=None, request=request)
    with reporting():
        log_response(
            "%s: %s",
            response.reason_phrase,
            request.path,
            response=response,
            request=request,
            logger=logging.getLogger(REPORT_LOGGER if is_reported else "django.request"),
            level="error" if is_reported else "warning",
            exception=error if is_reported else None,
        )
    # Django must not log the response again, which would send a mail for each 503. log_response() sets this attribute
    # only if all handlers succeed.
    response._has_been_logged = True


def _is_of_test_client(request: HttpRequest) -> bool:
    """Return whether Django's test client sent the request. After got_request_exception, that client raises the error
    instead of returning the response."""
    return getattr(request, "_geraft_is_of_test_client", hasattr(request, "_dont_enforce_csrf_checks"))


def _render(name: str) -> str | None:
    """Render a template without a context, as Django renders 500.html. Return None if the site lacks it."""
    try:
        template = loader.get_template(name)
    except TemplateDoesNotExist:
        return None
    page: str = template.render()
    return page


def _unwrapped(error: BaseException) -> BaseException:
    """Return the geraft error that Django has wrapped in one of its own errors; any other error unchanged."""
    cause: BaseException | None = error
    # Django takes any failure to update a session in the database for a logout, and would answer with the status 400.
    while isinstance(cause, SessionInterrupted | UpdateError):
        cause = cause.__context__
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


def _response_for_exception(request: HttpRequest, exc: Exception) -> HttpResponse:
    """Answer an error of geraft that a later middleware has raised. Pass every other exception on to Django.

    Django has no hook for the exceptions of middlewares. Its own function reports each of them, so during an outage a
    middleware that reads the session would cause a mail and an event in the error tracker for every request.
    """
    middleware, response = _running.get(), None
    if middleware is not None and isinstance(_unwrapped(exc), GeraftError) and not settings.DEBUG_PROPAGATE_EXCEPTIONS:
        setattr(request, RAISED, exc)
        response = middleware.process_exception(request, exc)
    if response is None:
        return _djangos_response_for_exception(request, exc)
    if _is_of_test_client(request):  # tests get the exception, whatever the failures of earlier tests
        got_request_exception.send(sender=None, request=request)
    # Sentry wraps the same function. If it was set up after this module, it would report every 503 by itself.
    request._sentry_exception_reported = True
    return response


_djangos_response_for_exception = exception_handling.response_for_exception
exception_handling.response_for_exception = _response_for_exception
