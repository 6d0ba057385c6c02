"""Calls that are followed through the cluster: who starts spans for them, and what travels along.

Off, which it is until somebody calls trace_with, this costs a look at an empty dict per batch.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from geraft.calls.requests import Call

CONTEXT_BYTES_MAX = 64
"""A longer one is not sent along: it stands in the log."""


class Tracer(ABC):
    """What makes spans, as the plugin geraft-otel."""

    @property
    def on(self) -> bool:
        """Whether anybody wants spans at present; asked at each call."""
        return True

    @abstractmethod
    def follow(self, kind: str) -> AbstractContextManager[bytes]:
        """A span around a call of this process: apply, commit, read and so on.

        Gives what the other processes are to know of it, b"" if the call is not sampled. Must not block.
        """


tracer: Tracer | None = None
followed: dict[Call, bytes] = {}
"""The calls that are followed, as long as they are unanswered, each with its context. Any thread."""


def trace_with(new: Tracer | None) -> None:
    """Have this one make the spans from now on; None for nobody."""
    global tracer
    tracer = new


def follow(call: Call) -> AbstractContextManager[None]:
    """To be put around the call, from before it is handed in until it is answered."""
    return _NOT_FOLLOWED if tracer is None or not tracer.on else _following(tracer, call)


_NOT_FOLLOWED = nullcontext()


@contextmanager
def _following(tracer: Tracer, call: Call) -> Iterator[None]:
    with tracer.follow(call.kind.name.lower()) as context:
        if 0 < len(context) <= CONTEXT_BYTES_MAX:
            followed[call] = context
        try:
            yield
        finally:
            followed.pop(call, None)
