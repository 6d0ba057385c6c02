"""Traces of calls for OpenTelemetry: a span at the caller, and one for each step of a write on leader and followers."""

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
"""Interval between checks whether the program has set a tracer provider.

Checking at each call would double the cost of the call.
"""


class OtelTracer(tracing.Tracer):
    """Creates the spans. provider: by default the global provider, which the program may set at any time."""

    def __init__(self, provider: trace.TracerProvider | None = None) -> None:
        self._tracer = trace.get_tracer("geraft", tracer_provider=provider)
        self._on = provider is not None
        self._looked_at = -LOOK_SECONDS

    @property
    def on(self) -> bool:
        """Whether the program has set a provider. Spans that are created before that would be dropped."""
        if not self._on and time.monotonic() - self._looked_at >= LOOK_SECONDS:
            self._on = _has_provider()
            self._looked_at = time.monotonic()
        return self._on

    @contextmanager
    def follow(self, kind: str) -> Iterator[bytes]:
        attributes = {"db.system.name": "geraft", "db.operation.name": kind}
        with self._tracer.start_as_current_span(f"geraft.{kind}", kind=SpanKind.CLIENT, attributes=attributes) as span:
            try:
                yield packed(span.get_span_context())
            except Exception as error:
                span.set_attribute("error.type", f"{type(error).__module__}.{type(error).__qualname__}")
                raise

    @contextmanager
    def follow_to(self, kind: str, address: str) -> Iterator[bytes]:
        with self.follow(kind) as context:
            if context:
                host, _, port = address.rpartition(":")
                trace.get_current_span().set_attributes({"server.address": host.strip("[]"), "server.port": int(port)})
            yield context

    def step_taken(
        self, node: RaftNode, *, step: str, index: int, context: bytes, began: float, ended: float, **_: Any
    ) -> None:
        """Create a span for one stage of a traced write at a node. This is a receiver of the signal write_traced."""
        parent = unpacked(context)
        if parent is None:
            return  # traced by another tracer
        span = self._tracer.start_span(
            f"geraft.{step}",
            context=trace.set_span_in_context(NonRecordingSpan(parent)),
            kind=SpanKind.SERVER,
            start_time=int(began * 1e9),
            attributes={"geraft.node": node.id, "geraft.index": index},
        )
        span.end(int(ended * 1e9))

    def connect(self) -> None:
        """Trace the calls of this process, and writes at its nodes."""
        tracing.trace_with(self)
        signals.write_traced.connect(self.step_taken)

    def disconnect(self) -> None:
        tracing.trace_with(None)
        signals.write_traced.disconnect(self.step_taken)


def packed(context: SpanContext) -> bytes:
    """Encode the context that a call carries; empty if the call is not sampled."""
    if not context.is_valid or not context.trace_flags.sampled:
        return b""
    return context.trace_id.to_bytes(TRACE_BYTES, "big") + context.span_id.to_bytes(SPAN_BYTES, "big")


def unpacked(context: bytes) -> SpanContext | None:
    if len(context) != TRACE_BYTES + SPAN_BYTES:
        return None
    trace_id, span_id = (int.from_bytes(part, "big") for part in (context[:TRACE_BYTES], context[TRACE_BYTES:]))
    return SpanContext(trace_id, span_id, is_remote=True, trace_flags=TraceFlags(TraceFlags.SAMPLED))


def _has_provider() -> bool:
    return not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider)


def _connect_with_provider(tracer: OtelTracer) -> None:
    """Connect the tracer once the program has set a provider, so that tracing costs nothing until then.

    OpenTelemetry has no callback for that, so this function wraps the internal function that sets the provider. If a
    release of OpenTelemetry lacks it, the tracer is connected at once and checks for a provider itself.
    """
    set_provider = getattr(trace, "_set_tracer_provider", None)
    if set_provider is None:
        tracer.connect()
        return

    def set_and_connect(*arguments: Any, **options: Any) -> None:
        set_provider(*arguments, **options)
        if tracing.tracer is None:  # else the program has connected a tracer of its own
            tracer.connect()

    trace._set_tracer_provider = set_and_connect
    if _has_provider():  # last, as another thread may set it meanwhile
        tracer.connect()


_tracer: OtelTracer | None = None


def connect() -> None:
    """Start the plugin."""
    global _tracer
    if _tracer is None:
        _tracer = OtelTracer()
        _connect_with_provider(_tracer)
