"""The scope of a web request, in which only the first read of a database asks the cluster for the newest version.

So a request sees all commits that were answered before it began, and those of its own process.
"""

from __future__ import annotations

from contextvars import ContextVar

asked_in_request: ContextVar[dict[object, float] | None] = ContextVar("geraft_asked_in_request", default=None)
"""The time at which the present request has asked for each database; None outside of requests."""


def begin_request() -> None:
    """Begin a request in this thread, greenlet or task. The plugins for Django and Flask call this."""
    asked_in_request.set({})


def end_request() -> None:
    """End the request: each read asks for the newest version again."""
    asked_in_request.set(None)


def ask_again() -> None:
    """Have the next read of the request ask again: a caller that gets a lock must see what the last holder wrote."""
    if asked := asked_in_request.get():
        asked.clear()
