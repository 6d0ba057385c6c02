"""The scope of a web request, in which only the first read of a database asks the cluster for the newest version.

So a request sees all commits that were answered before it began, and those of its own process.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar


class WebRequest:
    """What a request has done with the databases. Tasks and threads with a copy of its context share this object."""

    def __init__(self, *, is_block: bool = False) -> None:
        self.asked_at: dict[object, float] = {}
        """The time at which it has asked for the newest version of each database."""
        self.commits: set[bytes] = set()
        """The tokens of the transactions that it has committed, or may have."""
        self.is_block = is_block
        """Whether request_block has begun it."""
        self.has_ended = False
        """A task may outlive the request, and its copy of the context still has this object."""


_request: ContextVar[WebRequest | None] = ContextVar("geraft_web_request", default=None)


def present_request() -> WebRequest:
    """Return the request of this context. Outside of one, each call counts as a request of its own."""
    request = _request.get()
    return WebRequest() if request is None or request.has_ended else request


def begin_request() -> None:
    """Begin a request in this thread, greenlet or task. The plugins for Django and Flask do that themselves."""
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
    """Have the next read of the request ask again: a caller that gets a lock must see what the last holder wrote."""
    present_request().asked_at.clear()


def may_have_committed() -> bool:
    """Return whether the present request may have changed a database, so that it must not simply be repeated."""
    return bool(present_request().commits)
