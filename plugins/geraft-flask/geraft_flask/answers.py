"""HTTP responses for errors of geraft, and their reports to the error tracker of the site."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, cast

from flask import Flask, Response, current_app, got_request_exception, request
from jinja2 import TemplateNotFound
from werkzeug.exceptions import default_exceptions

from geraft.errors import GeraftError
from geraft.frameworks.failure_reports import FailureReports, is_failure, reporting
from geraft.names import printable
from geraft.web import answer_to


def answer_errors(app: Flask) -> None:
    """Register a handler that turns errors into responses, unless the site has a handler for GeraftError."""
    reports = FailureReports()

    def answer(error: GeraftError) -> Response:
        found = answer_to(error)
        if found is None:
            raise error  # an error in the program: status 500, a traceback in the log, the debugger
        _report(app, reports, error, found.status)
        if app.debug and found.message != str(error):
            found = found._replace(sentence=f"{found.message} ({type(error).__name__}: {error})")
        accept = request.headers.get("Accept", "")
        content_type, body = found.body(accept)
        response = app.response_class(body, found.status, content_type=content_type)
        # Like abort() in the view, so that the site's own page for this status is used.
        failure = default_exceptions[found.status](found.message, response)
        handled = app.handle_http_exception(failure)
        if handled is failure and (text := found.site_page(accept, _render)):
            response.set_data(text)
        page = app.make_response(handled)
        for name, value in found.headers.items():
            page.headers.setdefault(name, value)
        return page

    _unwrap_errors(app)
    if GeraftError in app.error_handler_spec[None][None]:
        return
    app.register_error_handler(GeraftError, answer)
    _end_periods_before_requests(app, reports)
    handle_exception = app.handle_exception

    def handle(*given: Any) -> Response:
        """Turn a geraft error that was raised outside of a view into a response. Flask calls no error handler in
        that case.

        An example is an error while the session is read or saved.
        """
        error = _wrapped_in(given[-1]) or given[-1]
        if isinstance(error, GeraftError) and answer_to(error) is not None:
            return answer(error)  # without after_request, which would save the session again and fail again
        return handle_exception(*given)

    app.handle_exception = cast(Any, handle)  # type: ignore[method-assign]


def _report(app: Flask, reports: FailureReports, error: GeraftError, status: int) -> None:
    """Report a failed request as Flask reports an unhandled exception. Above the limit, only log a warning."""
    if not is_failure(error, status):
        return
    template = "%s %s: %d, %s: %s"
    values = printable(request.method), printable(request.path), status, type(error).__name__, printable(str(error))
    if not reports.admit(error, status):
        with reporting():
            app.logger.warning(template, *values)
        return
    # If SQLAlchemy has wrapped the error, only the wrapper's traceback has the frames of the view.
    handled = sys.exception()
    raised = handled if handled is not None and _wrapped_in(handled) is error else error
    with reporting():
        app.logger.error(template, *values, exc_info=raised)
    with reporting():
        got_request_exception.send(app, _async_wrapper=app.ensure_sync, exception=raised)


def _end_periods_before_requests(app: Flask, reports: FailureReports) -> None:
    """Wrap the WSGI app. A before_request hook would not run while the session can't be read."""
    serve: Callable[..., Any] = app.wsgi_app

    def end_and_serve(*given: Any) -> Any:
        if reports.has_expired_periods():
            reports.end_periods(app.logger)
        return serve(*given)

    app.wsgi_app = cast(Any, end_and_serve)  # type: ignore[method-assign]


def _render(name: str) -> str | None:
    """Render a template without the context processors. Return None if the site lacks it."""
    try:
        template = current_app.jinja_env.get_template(name)
    except TemplateNotFound:
        return None
    return template.render()


def _unwrap_errors(app: Flask) -> None:
    """Unwrap errors of geraft that SQLAlchemy has wrapped, unless the site has a handler for the wrapper.

    Registering a handler for SQLAlchemy's class instead would require importing SQLAlchemy, and would hide the site's
    own handler.
    """
    handle_user_exception: Callable[..., Any] = app.handle_user_exception

    def handle(*given: Any) -> Any:
        wrapped = _wrapped_in(given[-1])
        if wrapped is None or _has_handler(app, given[-1]):
            return handle_user_exception(*given)
        return handle_user_exception(*given[:-1], wrapped)

    app.handle_user_exception = cast(Any, handle)  # type: ignore[method-assign]


def _wrapped_in(error: BaseException) -> GeraftError | None:
    """Return the geraft error that SQLAlchemy has wrapped, if an HTTP response is defined for it; otherwise None."""
    wrapped = getattr(error, "orig", None)
    return wrapped if isinstance(wrapped, GeraftError) and answer_to(wrapped) is not None else None


def _has_handler(app: Flask, error: BaseException) -> bool:
    """Whether the request has a handler for the error, other than one for all exceptions."""
    classes = [one for scope in (*request.blueprints, None) for one in app.error_handler_spec[scope][None]]
    return any(isinstance(error, one) for one in classes if one is not Exception)
