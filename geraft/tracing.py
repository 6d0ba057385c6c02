"""Distributed tracing: the interface of a tracer, and the trace context of each traced call.

Tracing is off until trace_with is called. While it is off, its only cost is one look-up in an empty dict for each batch
of log entries.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from geraft.calls.requests import Call

CONTEXT_BYTES_MAX = 64
"""Maximum size of a trace context. A longer context is not sent, because contexts are stored in the log."""


class Tracer(ABC):
    """Creates spans, as the plugin geraft-otel does for OpenTelemetry."""

    @property
    def on(self) -> bool:
        """Whether spans are recorded at present. geraft checks this property before each call that it could trace."""
        return True

    @abstractmethod
    def follow(self, kind: str) -> AbstractContextManager[bytes]:
        """Return a context manager that records a span around a call made by this process. Must not block.

        The value of the context manager is the trace context to send to other processes; b"" if the call is not
        sampled.

        kind: the kind of call, such as "apply", "commit" or "read".
        """


tracer: Tracer | None = None
"""The tracer of this process; None while tracing is off. Set it with trace_with."""
followed: dict[Call, bytes] = {}
"""Trace context of each traced call that has no answer yet. All threads use this dict."""


def trace_with(new: Tracer | None) -> None:
    """Use this tracer for the calls that follow; None switches tracing off."""
    global tracer
    tracer = new


def follow(call: Call) -> AbstractContextManager[None]:
    """Return a context manager that traces the call. Enter it before the call is submitted, leave it after the
    answer."""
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
