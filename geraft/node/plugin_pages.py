"""Routes for the web pages of plugins on the port of a node: /NAME of a node, /groups/GROUP/NAME of a RaftHost.

docs/toolkit/plugins.md shows how to write a page.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from html import escape
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from geraft.common.logs import Logger
from geraft.errors import ConfigError
from geraft.plugins import PAGES, find, names

if TYPE_CHECKING:
    from geraft.transport.serving.http_server import WsgiApplication

log = Logger(__name__)

HOME = "web"
"""Name of the plugin page that also receives the requests for all paths that belong to no other page."""


class Pages:
    """WSGI application that routes /NAME to the page of the plugin NAME.

    The application of a page is created at its first request, once per node. Its method `close`, if it has one, is
    called when the node stops. The page named "web" also gets all paths that belong to no other page.
    """

    def __init__(self, node: Any) -> None:
        self._node = node
        self._made: dict[str, WsgiApplication] = {}
        self._there: dict[str, str] | None = None

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        """Answer one request. May block."""
        path = environ["PATH_INFO"]
        name = path.split("/")[1] if path.startswith("/") else ""
        there = self._there
        if there is None:  # cached, as finding the plugins takes some milliseconds
            there = self._there = names(PAGES)
        try:
            if name in there and name != HOME:
                page = self._page(name)
                environ = mounted_environ(environ, f"/{name}")
            elif HOME in there:
                page = self._page(HOME)
            else:
                pages = {f"/{quote(each)}/": each for each in there}
                return respond_with_links(start_response, "This node has no such page.", pages)
        except ConfigError as error:
            log.warning("%s", error)
            # Without the reason, as anyone may request the page.
            message = "This page can't be shown. The log of the node has the reason."
            return respond_with_links(start_response, message, {}, "500 Internal Server Error")
        return page(environ, start_response)

    def _page(self, name: str) -> WsgiApplication:
        """Return the application of the page, created at its first request. Raises ConfigError if that fails."""
        made = self._made.get(name)
        if made is None:
            try:
                made = find(PAGES, name)(self._node)
            except ConfigError:
                raise
            except Exception as error:
                log.exception("the page %s can't be created", name)
                raise ConfigError(f"the page {name} can't be created: {error!r}") from None
            made = self._made.setdefault(name, made)
        return made

    def close(self) -> None:
        """Close all pages that have a method close. May be called again."""
        made, self._made = self._made, {}
        for name, page in made.items():
            try:
                getattr(page, "close", lambda: None)()
            except Exception:
                log.exception("the page %s failed to close", name)


def mounted_environ(environ: dict[str, Any], prefix: str) -> dict[str, Any]:
    """Return the WSGI environment for an application mounted at the prefix."""
    path = environ["PATH_INFO"].removeprefix(prefix)
    return {**environ, "SCRIPT_NAME": environ.get("SCRIPT_NAME", "") + prefix, "PATH_INFO": path}


def respond_with_links(
    start_response: Callable[..., Any], message: str, links: Mapping[str, str], status: str = "404 Not Found"
) -> Iterable[bytes]:
    """Respond with an HTML page that shows a message and links.

    links: a mapping from the path of each link to its text.
    """
    items = "".join(f'<li><a href="{escape(path)}">{escape(name)}</a></li>' for path, name in links.items())
    page = f"<!doctype html>\n<title>geraft</title>\n<p>{escape(message)}</p>\n<ul>{items}</ul>\n".encode()
    start_response(status, [("Content-Type", "text/html; charset=utf-8"), ("Content-Length", str(len(page)))])
    return [page]


class GroupPages:
    """WSGI application of a RaftHost: routes /groups/GROUP/... to the pages of that group's node."""

    def __init__(self, pages: Callable[[], Mapping[str, WsgiApplication]]) -> None:
        self._pages = pages

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        """Answer one request. May block."""
        pages = self._pages()
        _, *parts = environ["PATH_INFO"].split("/")
        if len(parts) > 1 and parts[0] == "groups" and parts[1] in pages:
            return pages[parts[1]](mounted_environ(environ, f"/groups/{parts[1]}"), start_response)
        if not environ["geraft.role"]:  # unauthenticated callers do not get the names of groups
            return respond_with_links(
                start_response, "Each group has its page below /groups/NAME/.", {}, "403 Forbidden"
            )
        links = {f"/groups/{quote(group, safe='')}/": group for group in sorted(pages)}
        status = "404 Not Found" if any(parts) else "200 OK"
        return respond_with_links(start_response, "The groups of this process:", links, status)
