"""A call makes one trace over all nodes, and leaves no state behind."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import pytest

geraft_otel = pytest.importorskip("geraft_otel", reason="make .venv/dev installs it")
pytest.importorskip("opentelemetry.sdk", reason="make .venv/dev installs it")

from opentelemetry.sdk.trace import ReadableSpan, TracerProvider  # noqa: E402
from opentelemetry.sdk.trace.export import SimpleSpanProcessor  # noqa: E402
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter  # noqa: E402
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ALWAYS_ON  # noqa: E402
from opentelemetry.trace import SpanKind  # noqa: E402

from geraft import Client, MemoryStorage, RaftNode, tracing  # noqa: E402
from geraft.errors import Refused  # noqa: E402
from geraft.kv import KeyValueApp, get, put  # noqa: E402
from geraft.simple import MemoryRepository, to_raft_app  # noqa: E402
from geraft.testing.cluster import free_addresses, wait_until  # noqa: E402


class RefusingApp(KeyValueApp):
    def process_write(self, request: bytes, entry_index: int) -> Any:
        if request == b"no command":
            raise Refused("this is no command")
        return super().process_write(request, entry_index)


@pytest.fixture(scope="module")
def three() -> Iterator[dict[str, RaftNode]]:
    voters = dict(zip(["n1", "n2", "n3"], free_addresses(3), strict=True))
    nodes = {
        id: RaftNode(to_raft_app(RefusingApp(), MemoryRepository()), MemoryStorage(), id=id, bootstrap=voters)
        for id in voters
    }
    for node in nodes.values():
        node.start()
    nodes["n1"].wait_for_leader(30)
    yield nodes
    for node in nodes.values():
        node.stop()


@pytest.fixture
def spans(request: pytest.FixtureRequest) -> Iterator[InMemorySpanExporter]:
    """Spans recorded while the plugin is connected. The parameter is its sampler."""
    provider, exporter = TracerProvider(sampler=getattr(request, "param", ALWAYS_ON)), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    tracer = geraft_otel.OtelTracer(provider)
    tracer.connect()
    yield exporter
    tracer.disconnect()


def steps_of(spans: InMemorySpanExporter) -> dict[str, set[Any]]:
    """Return the nodes that recorded each step."""
    found: dict[str, set[Any]] = {}
    for span in spans.get_finished_spans():
        if span.kind is SpanKind.SERVER:
            found.setdefault(span.name, set()).add(span.attributes["geraft.node"])
    return found


def root_of(spans: InMemorySpanExporter) -> ReadableSpan:
    (root,) = [span for span in spans.get_finished_spans() if span.parent is None]
    return root


@pytest.mark.parametrize("through", ["the leader", "a follower", "a client"])
def test_a_write_is_one_trace_across_the_cluster(
    three: dict[str, RaftNode], spans: InMemorySpanExporter, through: str
) -> None:
    leader_id = three["n1"].wait_for_leader(30)
    follower_id = next(id for id in three if id != leader_id)
    if through == "a client":
        with Client(three[follower_id].address) as client:
            client.apply(put("a", b"1"), 30.0)
    else:
        three[leader_id if through == "the leader" else follower_id].apply(put("a", b"1"), 30.0)
    everywhere = {"geraft.commit": {leader_id}, "geraft.log_write": {*three}, "geraft.apply": {*three}}
    wait_until("each node has reported its steps", lambda: steps_of(spans) == everywhere)
    root = root_of(spans)
    assert root.name == "geraft.apply"
    host, port = three[leader_id].address.split(":")
    server = {"server.address": host, "server.port": int(port)} if through == "a client" else {}
    assert root.attributes == {"db.system.name": "geraft", "db.operation.name": "apply", **server}
    for span in spans.get_finished_spans():
        assert span.context.trace_id == root.context.trace_id
        assert span is root or span.parent.span_id == root.context.span_id
        assert span.start_time <= span.end_time
    assert tracing.followed == {}


def test_a_read_and_an_error_are_spans_of_the_caller(three: dict[str, RaftNode], spans: InMemorySpanExporter) -> None:
    with Client(three["n1"].address) as client:
        client.read(get("a"), timeout_seconds=30.0)
    assert [span.name for span in spans.get_finished_spans()] == ["geraft.read"]
    assert tracing.followed == {}


@pytest.mark.parametrize("through", ["a node", "a client"])
def test_only_the_spans_of_failed_calls_have_an_error_type(
    three: dict[str, RaftNode], spans: InMemorySpanExporter, through: str
) -> None:
    leader = three[three["n1"].wait_for_leader(30)]
    with Client(leader.address) if through == "a client" else nullcontext(leader) as caller:
        with pytest.raises(Refused):
            caller.apply(b"no command", 30.0)
        caller.apply_many([put("a", b"1"), put("a", b"2"), b"no command"], 30.0)
    called = [span for span in spans.get_finished_spans() if span.kind is SpanKind.CLIENT]
    refused = "geraft.errors.Refused"
    assert [span.attributes.get("error.type") for span in called] == [refused, refused, None, None]  # in order of ends
    assert {"server.port" in span.attributes for span in called} == {through == "a client"}
    assert tracing.followed == {}


def test_address_of_ipv6_has_no_brackets(spans: InMemorySpanExporter) -> None:
    with tracing.tracer.follow_to("read", "[::1]:7001"):
        pass
    attributes = root_of(spans).attributes
    assert (attributes["server.address"], attributes["server.port"]) == ("::1", 7001)


@pytest.mark.parametrize("spans", [ALWAYS_OFF], indirect=True)
def test_unsampled_calls_carry_no_context(three: dict[str, RaftNode], spans: InMemorySpanExporter) -> None:
    leader = three[three["n1"].wait_for_leader(30)]
    index = leader.commit(put("a", b"2"), 30.0)
    # Followers may have stored it before the leader.
    (batch,) = wait_until("it is stored", lambda: leader._runtime.parts.storage.read(index, index, 1))
    assert batch.trace == b"" and spans.get_finished_spans() == ()


def test_without_a_tracer_nothing_is_traced(three: dict[str, RaftNode]) -> None:
    leader = three[three["n1"].wait_for_leader(30)]
    index = leader.commit(put("a", b"3"), 30.0)
    # Followers may have stored it before the leader.
    (batch,) = wait_until("it is stored", lambda: leader._runtime.parts.storage.read(index, index, 1))
    assert batch.trace == b"" and tracing.tracer is None


@pytest.mark.parametrize("through", ["the leader", "a follower"])
def test_nodes_without_a_tracer_pass_the_context_on(three: dict[str, RaftNode], through: str) -> None:
    class OnlyAtCaller(tracing.Tracer):
        def follow(self, kind: str) -> AbstractContextManager[bytes]:
            tracing.trace_with(None)  # before the call reaches the nodes, which share this process
            return nullcontext(b"context")

    leader = three[three["n1"].wait_for_leader(30)]
    follower = next(node for node in three.values() if node is not leader)
    with Client(leader.address, exactly_once=False) as client:
        tracing.trace_with(OnlyAtCaller())
        index = (client if through == "the leader" else follower).commit(put("a", b"5"), 30.0)
    (batch,) = wait_until("it is stored", lambda: follower._runtime.parts.storage.read(index, index, 1))
    assert batch.trace == b"context"


def test_a_program_without_a_provider_has_no_spans(three: dict[str, RaftNode], monkeypatch: pytest.MonkeyPatch) -> None:
    tracer = geraft_otel.OtelTracer()
    monkeypatch.setattr(tracer, "follow", None)  # a call of it would raise
    tracer.connect()
    try:
        three["n1"].apply(put("a", b"4"), 30.0)
    finally:
        tracer.disconnect()


def test_context_of_another_tracer_is_ignored() -> None:
    assert geraft_otel.unpacked(b"something else") is None
