"""Pages: what plugins serve over HTTP on the port of a node. docs/plugins.md shows how to write one."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from html import escape
from typing import Any
from urllib.parse import quote

from geraft.common.logs import Logger
from geraft.errors import ConfigError
from geraft.plugins import PAGES, find, names
from geraft.transport.visits import Wsgi

log = Logger(__name__)

HOME = "web"
"""The page of this name also gets every path that is no other page's."""


class Pages:
    """A WSGI application with the pages of all plugins for one node. Each is made when it is first asked for."""

    def __init__(self, node: Any) -> None:
        self._node = node
        self._made: dict[str, Wsgi] = {}
        self._there: dict[str, str] | None = None

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        """May block."""
        path = environ["PATH_INFO"]
        name = path.split("/")[1] if path.startswith("/") else ""
        there = self._there
        if there is None:  # it takes some milliseconds to look for plugins
            there = self._there = names(PAGES)
        try:
            if name in there and name != HOME:
                page = self._page(name)
                environ = below(environ, f"/{name}")
            elif HOME in there:
                page = self._page(HOME)
            else:
                pages = {f"/{quote(each)}/": each for each in there}
                return answer_links(start_response, "This node has no such page.", pages)
        except ConfigError as error:
            return answer_links(start_response, str(error), {}, "500 Internal Server Error")
        return page(environ, start_response)

    def _page(self, name: str) -> Wsgi:
        """Raises ConfigError if it can't be made."""
        made = self._made.get(name)
        if made is None:
            try:
                made = find(PAGES, name)(self._node)
            except ConfigError:
                raise
            except Exception as error:
                log.exception("the page %s can't be made", name)
                raise ConfigError(f"the page {name} can't be made: {error!r}") from None
            made = self._made.setdefault(name, made)
        return made

    def close(self) -> None:
        """End those that can be ended; again is no error."""
        made, self._made = self._made, {}
        for name, page in made.items():
            try:
                getattr(page, "close", lambda: None)()
            except Exception:
                log.exception("the page %s did not end cleanly", name)


def below(environ: dict[str, Any], prefix: str) -> dict[str, Any]:
    """The environment for an application that has all paths with the prefix."""
    path = environ["PATH_INFO"].removeprefix(prefix)
    return {**environ, "SCRIPT_NAME": environ.get("SCRIPT_NAME", "") + prefix, "PATH_INFO": path}


def answer_links(
    start_response: Callable[..., Any], sentence: str, links: Mapping[str, str], status: str = "404 Not Found"
) -> Iterable[bytes]:
    """A sentence, and where one may go on: names by path."""
    items = "".join(f'<li><a href="{escape(path)}">{escape(name)}</a></li>' for path, name in links.items())
    page = f"<!doctype html>\n<title>geraft</title>\n<p>{escape(sentence)}</p>\n<ul>{items}</ul>\n".encode()
    start_response(status, [("Content-Type", "text/html; charset=utf-8"), ("Content-Length", str(len(page)))])
    return [page]


class PagesOfGroups:
    """The same for a process that has nodes of several groups: each has its pages below /groups/NAME."""

    def __init__(self, pages: Callable[[], Mapping[str, Wsgi]]) -> None:
        self._pages = pages

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        """May block."""
        pages = self._pages()
        _, *parts = environ["PATH_INFO"].split("/")
        if len(parts) > 1 and parts[0] == "groups" and parts[1] in pages:
            return pages[parts[1]](below(environ, f"/groups/{parts[1]}"), start_response)
        if not environ["geraft.role"]:  # a stranger, who need not know their names
            return answer_links(start_response, "Each group has its page below /groups/NAME/.", {}, "403 Forbidden")
        links = {f"/groups/{quote(group, safe='')}/": group for group in sorted(pages)}
        status = "404 Not Found" if any(parts) else "200 OK"
        return answer_links(start_response, "The groups of this process:", links, status)
