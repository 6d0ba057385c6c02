"""Hooks for the cache writes that a web request defers, in order to send them as one batch. The hooks flush these
writes before any other write of that request.

Only the fills of caches wait (geraft.frameworks.fills).
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Protocol


class WaitingWrites(Protocol):
    """The waiting writes of one request. Both methods may block, and log the errors of the cluster."""

    def before_command(self, name: str) -> None:
        """Send the writes, because the request is about to call this command of a replicated object."""

    def end(self) -> None:
        """Send the writes, and let no further ones wait."""


waiting_writes: ContextVar[WaitingWrites | None] = ContextVar("geraft_waiting_writes", default=None)


def end_waiting() -> None:
    """Send the waiting writes of the present request, if there are any, and let no further ones wait."""
    if (waiting := waiting_writes.get()) is not None:
        waiting.end()
