"""Marks the beginning and the end of a web request, and holds its state in a context variable: whether it may have
committed a write, and for which databases it has asked for the newest version.

With the consistency "request", only the first read of a request asks. The request then sees all commits that were
answered before it began, and those of its own process.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar


class WebRequest:
    """How one web request has used the databases so far. Tasks and threads that have a copy of the request's context
    share this object."""

    def __init__(self, description: str = "", *, is_block: bool = False) -> None:
        self.description = description
        """The method and the path without the query string, or "". The visitor chooses both: escape it for logs."""
        self.asked: set[object] = set()
        """The databases for whose newest version the request has asked."""
        self.commits: set[object] = set()
        """The tokens of the transactions that the request has committed, or may have committed. The commands that
        may have changed data are here too (request_writes.py)."""
        self.is_block = is_block
        """Whether this request was begun by request_block()."""
        self.has_ended = False
        """Whether the request has ended. A task may outlive the request, and still have this object in its context."""


_request: ContextVar[WebRequest | None] = ContextVar("geraft_web_request", default=None)


def present_request() -> WebRequest:
    """Return the web request of the current context. Outside of a request, each call returns a new WebRequest."""
    request = _request.get()
    return WebRequest() if request is None or request.has_ended else request


def is_in_request() -> bool:
    """Return whether the current context handles a web request."""
    request = _request.get()
    return request is not None and not request.has_ended


def begin_request(description: str = "") -> None:
    """Mark the beginning of a web request in this thread, greenlet or task. The plugins for Django and Flask call this
    function for you. With another framework, call it before each view, and call end_request() afterwards.

    Marking a web request has three effects:

    - With the consistency "request", only the first read of each database checks that the local copy is current.
    - geraft.web.answer_to detects whether a failed request may have changed data, and is unsafe to retry.
    - Calls fail quickly if this machine's node has already had no leader for longer than their timeout. Databases
      and uploads then raise geraft.db.Unavailable, and other calls raise NoLeader.

    A call still gets its whole timeout if it begins within 3 seconds after the node has lost its leader, or if the node
    is a learner. Reads with the consistency "stale" need no leader. A wait for a lock or a queue continues if its
    timeout is longer than the site's TIMEOUT_SECONDS.

    description: the HTTP method and the path, such as "POST /orders/". Warnings about slow transactions show this text.
    """
    _request.set(WebRequest(description))


def end_request() -> None:
    """Mark the end of the web request that begin_request() began. Does nothing outside a web request.

    Call this function after you have handled the request's errors, because geraft.web.answer_to needs the record of the
    request's writes. Outside a web request, the consistency "request" behaves like "linearizable": each read checks
    that the local copy of the database is current.
    """
    present_request().has_ended = True


@contextmanager
def request_block(description: str = "") -> Iterator[None]:
    """Run the `with` block as one web request.

    If another request is already active, both share the record of writes (`WebRequest.commits`).

    description: the method and the path, such as "POST /orders/". The block reads it from present_request().
    """
    outer, request = _request.get(), WebRequest(description, is_block=True)
    request.commits = present_request().commits
    try:
        _request.set(request)
        yield
    finally:
        request.has_ended = True
        _request.set(outer)


def run_uncounted(function: Callable[..., object], *arguments: object) -> None:
    """Call the function as a part of the present request, if there is one, but hide its commits from that request."""
    context = Context()
    if is_in_request():
        context.run(_request.set, WebRequest(present_request().description))
    context.run(function, *arguments)


def may_have_committed() -> bool:
    """Return whether the present request may have changed data, so that it must not simply be repeated."""
    return bool(present_request().commits)
