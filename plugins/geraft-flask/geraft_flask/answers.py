"""HTTP responses for errors of geraft."""

from __future__ import annotations

from typing import Any, cast

from flask import Flask, Response, request
from werkzeug.exceptions import default_exceptions

from geraft.errors import GeraftError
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
        elif found.status >= 500:
            app.logger.warning("%s: %s", type(error).__name__, printable(str(error)))  # the message may quote a visitor
        if app.debug and found.sentence != str(error):
            found = found._replace(sentence=f"{found.sentence} ({type(error).__name__}: {error})")
        content_type, body = found.body(request.headers.get("Accept", ""))
        response = app.response_class(body, found.status, content_type=content_type)
        # Like abort() in the view, so that the site's own page for this status is used.
        failure = default_exceptions[found.status](found.sentence, response)
        told = app.make_response(app.handle_http_exception(failure))
        for name, value in found.headers.items():
            told.headers.setdefault(name, value)
        return told

    if GeraftError in app.error_handler_spec[None][None]:
        return
    app.register_error_handler(GeraftError, answer)
    handle_exception = app.handle_exception

    def handle(*given: Any) -> Response:
        """Handle errors outside of views, for which Flask calls no handler, such as a session that can't be read or
        saved."""
        error = given[-1]
        if isinstance(error, GeraftError) and answer_to(error) is not None:
            return answer(error)  # without after_request, which would save the session again and fail again
        return handle_exception(*given)

    app.handle_exception = cast(Any, handle)  # type: ignore[method-assign]
