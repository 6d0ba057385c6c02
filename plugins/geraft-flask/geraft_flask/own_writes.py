"""A signed cookie with the index of a visitor's last write, so that reads on any node include that write."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from flask import Flask
from itsdangerous import BadSignature, Signer
from werkzeug.http import dump_cookie, parse_cookie

from geraft.errors import ConfigError
from geraft.web import Visits

if TYPE_CHECKING:
    from _typeshed.wsgi import StartResponse, WSGIEnvironment


def watch_visits(app: Flask, name: str) -> Visits:
    """Wrap the site's WSGI app so that it reads and sets the read-your-writes cookie. Raises ConfigError.

    name: the name of the cookie, which is that of the extension, `geraft` by default.

    The cookie is set only when the response starts. It then also covers the write of the session, which Flask saves
    after the view and after_request.
    """
    if not app.secret_key:
        raise ConfigError("own_writes needs a signed cookie: set SECRET_KEY, the same on all hosts, before init_app")
    visits = Visits()
    serve: Callable[[WSGIEnvironment, StartResponse], Iterable[bytes]] = app.wsgi_app

    def signer() -> Signer:
        before = app.config.get("SECRET_KEY_FALLBACKS") or ()
        keys: list[Any] = [*reversed(before), app.secret_key or ""]  # the last key signs
        return Signer(keys, salt="geraft own writes")

    def place() -> dict[str, Any]:
        """Return the attributes of the cookie, which are those of the session cookie."""
        like = app.session_interface
        # Flask and Werkzeug have partitioned cookies from version 3.1 on.
        is_partitioned = hasattr(like, "get_cookie_partitioned") and like.get_cookie_partitioned(app)
        return {
            "path": like.get_cookie_path(app),
            "domain": like.get_cookie_domain(app),
            "secure": like.get_cookie_secure(app),
            "samesite": like.get_cookie_samesite(app) or "Lax",
            **({"partitioned": True} if is_partitioned else {}),
        }

    def watched(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        try:
            mark = signer().unsign(parse_cookie(environ).get(name, "")).decode()
        except BadSignature, UnicodeError:
            mark = ""
        with visits.visit(mark) as visit:

            def start(status: str, headers: list[tuple[str, str]], *error: Any) -> Any:
                if new_mark := visit.mark():
                    cookie = dump_cookie(name, signer().sign(new_mark).decode(), httponly=True, **place())
                    headers = [*headers, ("Set-Cookie", cookie)]
                return start_response(status, headers, *error)

            return serve(environ, start)

    app.wsgi_app = watched  # type: ignore[method-assign]
    return visits
