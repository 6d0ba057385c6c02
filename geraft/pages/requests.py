"""The scope of a web request, in which only the first read of a database asks the cluster for the newest version.

So a request sees all commits that were answered before it began, and those of its own process.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar


class WebRequest:
    """The state of one web request's use of the databases. Tasks and threads with a copy of its context share this
    object.
    """

    def __init__(self, *, is_block: bool = False) -> None:
        self.asked_at: dict[object, float] = {}
        """For each database, the time at which the request last asked for the newest version."""
        self.commits: set[bytes] = set()
        """The tokens of the transactions that the request has committed, or may have committed."""
        self.is_block = is_block
        """Whether request_block has begun this request."""
        self.has_ended = False
        """Whether the request has ended. A task may outlive the request, and still have this object in its context."""


_request: ContextVar[WebRequest | None] = ContextVar("geraft_web_request", default=None)


def present_request() -> WebRequest:
    """Return the request of this context. Outside of one, each call counts as a request of its own."""
    request = _request.get()
    return WebRequest() if request is None or request.has_ended else request


def begin_request() -> None:
    """Begin a request in this thread, greenlet or task. The plugins for Django and Flask do that themselves.

    Only the first read of a request asks for the newest version. The request asks again after a second, and after it
    has acquired a lock. A transaction with the write lease always reads the newest version.
    """
    _request.set(WebRequest())


def end_request() -> None:
    """End the request: each read asks for the newest version again."""
    present_request().has_ended = True


@contextmanager
def request_block() -> Iterator[None]:
    """Run the block as one request. It shares its commits with a request that has begun before the block."""
    outer, request = _request.get(), WebRequest(is_block=True)
    request.commits = present_request().commits
    try:
        _request.set(request)
        yield
    finally:
        request.has_ended = True
        _request.set(outer)


def ask_again() -> None:
    """Make the next read of the request ask for the newest version again. A caller that has acquired a lock must see
    the writes of the last holder.
    """
    present_request().asked_at.clear()


def may_have_committed() -> bool:
    """Return whether the present request may have changed a database, so that it must not simply be repeated."""
    return bool(present_request().commits)
