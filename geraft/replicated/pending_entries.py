"""PendingEntries: the newest log entries, which may be committed but not yet applied. A lease read need not wait for
them if the app finds that they can't change its answer (docs/internals/hazards.md, rule 33)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Any, TypeVar

from geraft.app import LogTime

T = TypeVar("T")


class PendingEntries:
    """The last entries that may be committed. The app has applied all earlier ones, and perhaps some of these.

    commands: their commands, without the envelopes of sessions.
    times: the log time of each batch, in order.
    last_index, run: the fields read_index and run of the node's LeaseRecord.
    """

    def __init__(self, commands: Sequence[bytes], times: Sequence[LogTime], last_index: int, run: int) -> None:
        self.commands = commands
        self.times = times
        self.last_index = last_index
        self.run = run
        self._decoded: dict[object, Any] = {}

    def decoded(self, decode: Callable[[PendingEntries], T]) -> T:
        """Return the result of the function for these entries. It is kept for later reads. Any thread."""
        if decode not in self._decoded:
            self._decoded[decode] = decode(self)
        result: T = self._decoded[decode]
        return result


passed_entries: ContextVar[tuple[PendingEntries, Any] | None] = ContextVar("passed_entries", default=None)
"""The entries that the running query has passed, and what its class has found out about their changes."""
