"""The scope of a web request, in which only the first read of a database asks the cluster for the newest version.

So a request sees all commits that were answered before it began, and those of its own process.
"""

from __future__ import annotations

from contextvars import ContextVar


class WebRequest:
    """What a request has done with the databases."""

    def __init__(self) -> None:
        self.asked_at: dict[object, float] = {}
        """The time at which it has asked for the newest version of each database."""
        self.may_have_committed = False


present_request: ContextVar[WebRequest | None] = ContextVar("geraft_web_request", default=None)


def begin_request() -> None:
    """Begin a request in this thread, greenlet or task. The plugins for Django and Flask call this."""
    present_request.set(WebRequest())


def end_request() -> None:
    """End the request: each read asks for the newest version again."""
    present_request.set(None)


def ask_again() -> None:
    """Have the next read of the request ask again: a caller that gets a lock must see what the last holder wrote."""
    if (request := present_request.get()) is not None:
        request.asked_at.clear()


def may_have_committed() -> bool:
    """Return whether the present request may have changed a database, so that it must not simply be repeated."""
    request = present_request.get()
    return request is not None and request.may_have_committed
