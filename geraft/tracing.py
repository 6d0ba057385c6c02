"""Distributed tracing: the interface of a tracer, and the trace context of each traced call.

Tracing is off until trace_with is called. While it is off, its only cost is one look-up in an empty dict for each batch
of log entries.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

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

    def follow_to(self, kind: str, address: str) -> AbstractContextManager[bytes]:
        """Like follow(), for a call to a node in another process. By default, it calls follow().

        address: "host:port" of the node to which the call is sent.
        """
        return self.follow(kind)


tracer: Tracer | None = None
"""The tracer of this process; None while tracing is off. Set it with trace_with."""
followed: dict[Call, bytes] = {}
"""Trace context of each traced call that has no answer yet. All threads use this dict."""


def trace_with(new: Tracer | None) -> None:
    """Use this tracer for the calls that follow; None switches tracing off."""
    global tracer
    tracer = new


def follow(call: Call, address: str = "") -> AbstractContextManager[None]:
    """Return a context manager that traces the call. Enter it before the call is submitted, leave it after the
    answer.

    address: the node that gets the call; "" for a node in this process.
    """
    return _NOT_FOLLOWED if tracer is None or not tracer.on else _following(tracer, call, address)


def follow_all(calls: list[Call], send: Callable[[], list[Any]], address: str = "") -> list[Any]:
    """Trace the calls while send() runs, and return its result: the answer or the error of each call."""
    if tracer is None:
        return send()
    with ExitStack() as all_spans:
        spans = []
        for call in calls:
            spans.append(span := all_spans.enter_context(ExitStack()))
            span.enter_context(follow(call, address))
        answers = send()
        for span, answer in zip(reversed(spans), reversed(answers), strict=True):
            if isinstance(answer, BaseException):
                span.__exit__(type(answer), answer, answer.__traceback__)
            else:
                span.close()
        return answers


_NOT_FOLLOWED = nullcontext()


@contextmanager
def _following(tracer: Tracer, call: Call, address: str) -> Iterator[None]:
    kind = call.kind.name.lower()
    with tracer.follow_to(kind, address) if address else tracer.follow(kind) as context:
        if 0 < len(context) <= CONTEXT_BYTES_MAX:
            followed[call] = context
        try:
            yield
        finally:
            followed.pop(call, None)
