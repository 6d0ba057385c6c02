"""HTTP responses for errors of geraft."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

from flask import Flask, Response, current_app, request
from jinja2 import TemplateNotFound
from werkzeug.exceptions import default_exceptions

from geraft.errors import GeraftError, NothingHappened
from geraft.names import printable
from geraft.web import answer_to


def answer_errors(app: Flask) -> None:
    """Register a handler that turns errors into responses, unless the site has a handler for GeraftError."""

    def answer(error: GeraftError) -> Response:
        found = answer_to(error)
        if found is None:
            raise error  # an error in the program: status 500, a traceback in the log, the debugger
        if found.needs_repair:
            app.logger.error("%s: %s", type(error).__name__, error, exc_info=error)
        elif found.status >= 500 or isinstance(error, NothingHappened):  # that is 409 after a commit of the request
            app.logger.warning("%s: %s", type(error).__name__, printable(str(error)))  # the message may quote a visitor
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
