"""Follows calls through the cluster, as traces for OpenTelemetry.

There is one span at the caller, and one for each step of a write on the leader and the followers.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from opentelemetry import trace
from opentelemetry.trace import NonRecordingSpan, SpanContext, SpanKind, TraceFlags

from geraft import RaftNode, signals, tracing

TRACE_BYTES, SPAN_BYTES = 16, 8
LOOK_SECONDS = 0.01
"""How often to look whether the program has a provider by now: to look takes as long as all else that a call does."""


class OtelTracer(tracing.Tracer):
    """Makes the spans. provider: by default the one that the program has set, whenever it does so."""

    def __init__(self, provider: trace.TracerProvider | None = None) -> None:
        self._tracer = trace.get_tracer("geraft", tracer_provider=provider)
        self._on = provider is not None
        self._looked_at = -LOOK_SECONDS

    @property
    def on(self) -> bool:
        """Once the program has a provider: until then each span would be made for nobody."""
        if not self._on and time.monotonic() - self._looked_at >= LOOK_SECONDS:
            self._on = not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider)
            self._looked_at = time.monotonic()
        return self._on

    @contextmanager
    def follow(self, kind: str) -> Iterator[bytes]:
        with self._tracer.start_as_current_span(f"geraft.{kind}", kind=SpanKind.CLIENT) as span:
            yield packed(span.get_span_context())

    def step_taken(
        self, node: RaftNode, *, step: str, index: int, context: bytes, began: float, ended: float, **_: Any
    ) -> None:
        """A receiver of write_traced."""
        parent = unpacked(context)
        if parent is None:
            return  # of another tracer
        span = self._tracer.start_span(
            f"geraft.{step}",
            context=trace.set_span_in_context(NonRecordingSpan(parent)),
            kind=SpanKind.SERVER,
            start_time=int(began * 1e9),
            attributes={"geraft.node.raft_node": node.id, "geraft.index": index},
        )
        span.end(int(ended * 1e9))

    def connect(self) -> None:
        """Follow the calls of this process, and the writes that come to its nodes."""
        tracing.trace_with(self)
        signals.write_traced.connect(self.step_taken)

    def disconnect(self) -> None:
        tracing.trace_with(None)
        signals.write_traced.disconnect(self.step_taken)


def packed(context: SpanContext) -> bytes:
    """What travels with a call; nothing if nobody records it."""
    if not context.is_valid or not context.trace_flags.sampled:
        return b""
    return context.trace_id.to_bytes(TRACE_BYTES, "big") + context.span_id.to_bytes(SPAN_BYTES, "big")


def unpacked(context: bytes) -> SpanContext | None:
    if len(context) != TRACE_BYTES + SPAN_BYTES:
        return None
    trace_id, span_id = (int.from_bytes(part, "big") for part in (context[:TRACE_BYTES], context[TRACE_BYTES:]))
    return SpanContext(trace_id, span_id, is_remote=True, trace_flags=TraceFlags(TraceFlags.SAMPLED))


_tracer: OtelTracer | None = None


def connect() -> None:
    """The plugin."""
    global _tracer
    if _tracer is None:
        _tracer = OtelTracer()
        _tracer.connect()
