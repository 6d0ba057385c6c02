"""The scope of a web request, in which only the first read of a database asks the cluster for the newest version.

So a request sees all commits that were answered before it began, and those of its own process.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar


class WebRequest:
    """What a request has done with the databases."""

    def __init__(self) -> None:
        self.asked_at: dict[object, float] = {}
        """The time at which it has asked for the newest version of each database."""
        self.may_have_committed = False
        self.is_in_block = False
        """Whether the block of request_block still runs."""


present_request: ContextVar[WebRequest | None] = ContextVar("geraft_web_request", default=None)


def begin_request() -> None:
    """Begin a request in this thread, greenlet or task. The plugins for Django and Flask do that themselves."""
    present_request.set(WebRequest())


def end_request() -> None:
    """End the request: each read asks for the newest version again."""
    present_request.set(None)


@contextmanager
def request_block() -> Iterator[None]:
    """Run the block as one request, which the tasks and threads that get a copy of its context share.

    It counts the commits of a request that has begun before the block.
    """
    outer, request = present_request.get(), WebRequest()
    request.may_have_committed, request.is_in_block = may_have_committed(), True
    try:
        present_request.set(request)
        yield
    finally:
        request.is_in_block = False
        present_request.set(outer)


def is_in_request_block() -> bool:
    request = present_request.get()
    return request is not None and request.is_in_block


def ask_again() -> None:
    """Have the next read of the request ask again: a caller that gets a lock must see what the last holder wrote."""
    if (request := present_request.get()) is not None:
        request.asked_at.clear()


def may_have_committed() -> bool:
    """Return whether the present request may have changed a database, so that it must not simply be repeated."""
    request = present_request.get()
    return request is not None and request.may_have_committed
