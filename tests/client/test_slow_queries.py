"""A query that takes longer than an attempt runs once, and a node that can't start a query is left."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest
from opened_nodes import OpenedNodes

from geraft import Client, Config, SimpleRaftApp
from geraft.calls.requests import CallKind, Consistency
from geraft.common.time_limits import time_limits
from geraft.errors import ReadTimeout
from geraft.node import attached_routes
from geraft.runtime.loop import call_handler
from geraft.threads.native import monotonic
from geraft.transport.clients import call_client

pytestmark = pytest.mark.slow

ATTEMPT_SECONDS = 0.05
LIMIT_SECONDS = 60.0

runs: list[bytes] = []


class Report(SimpleRaftApp):
    def process_read(self, request: bytes) -> bytes:
        if request:
            runs.append(request)
            time.sleep(5 * ATTEMPT_SECONDS)  # stands for work that outlasts several attempts
        return request

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        return b""

    def snapshot(self) -> bytes:
        return b""

    def restore(self, snapshot: bytes | None) -> None:
        pass


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OpenedNodes]:
    with closing(OpenedNodes(tmp_path_factory.mktemp("nodes"), Report, lambda id: Config())) as nodes:
        yield nodes


def follower_of(nodes: OpenedNodes) -> str:
    return min(set(nodes.members) - {nodes["n1"].wait_for_leader(LIMIT_SECONDS)})


def check_runs_once(read: Callable[[bytes], bytes], monkeypatch: pytest.MonkeyPatch) -> None:
    read(b"")  # connects
    for name in ("client_attempt_seconds", "client_home_read_seconds", "client_direct_answer_seconds"):
        monkeypatch.setattr(time_limits, name, ATTEMPT_SECONDS)
    runs.clear()
    assert read(b"report") == b"report"
    assert runs == [b"report"]


@pytest.mark.parametrize("read_from", ["leader", "any"])
def test_slow_query_of_a_client_runs_once(nodes: OpenedNodes, monkeypatch: pytest.MonkeyPatch, read_from: str) -> None:
    with Client(nodes.members.values(), read_from=read_from) as client:
        check_runs_once(client.read, monkeypatch)


@pytest.mark.parametrize("over_grpc", [False, True])
def test_forwarded_query_runs_once_while_other_calls_sweep_the_streams(
    nodes: OpenedNodes, monkeypatch: pytest.MonkeyPatch, over_grpc: bool
) -> None:
    streams: set[call_client.CallStream] = set()
    submit, process_read = call_client.CallStream.submit, Report.process_read

    def note_stream(stream: call_client.CallStream, *arguments: object) -> None:
        streams.add(stream)
        submit(stream, *arguments)

    def read_and_sweep(app: Report, request: bytes) -> bytes:
        answer = process_read(app, request)
        for stream in list(streams):
            stream._sweep()
        return answer

    monkeypatch.setattr(call_client, "SWEEP_GRACE_SECONDS", 0.0)
    monkeypatch.setattr(call_client.CallStream, "submit", note_stream)
    monkeypatch.setattr(Report, "process_read", read_and_sweep)
    with Client(nodes.members.values()) as client:
        follower = client._gateway.connection(nodes.members[follower_of(nodes)])
        follower._grpc_until = monotonic() + 3600 * over_grpc
        monkeypatch.setattr(client._gateway, "route", lambda deadline: (follower, False))
        check_runs_once(lambda request: client.read(request, Consistency.LEADER), monkeypatch)


@pytest.mark.parametrize("is_direct", [True, False])
@pytest.mark.parametrize("consistency", ["linearizable", "lease", "stale"])
def test_slow_query_of_an_attached_process_runs_once(
    nodes: OpenedNodes, monkeypatch: pytest.MonkeyPatch, consistency: str, is_direct: bool
) -> None:
    is_alive = attached_routes._is_node_alive
    monkeypatch.setattr(
        attached_routes, "_is_node_alive", lambda gateway, storage, by: is_alive(gateway, storage, by + LIMIT_SECONDS)
    )
    attached = nodes.open(follower_of(nodes), "attach")
    if not is_direct:
        attached._slot().route.direct_reads.close()
    check_runs_once(lambda request: attached.read(request, consistency), monkeypatch)


def test_direct_read_that_a_reader_thread_runs_is_not_declined(
    nodes: OpenedNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(call_handler, "INLINE_READS_MAX", 0)
    attached = nodes.open(nodes["n1"].wait_for_leader(LIMIT_SECONDS), "attach")
    runs.clear()
    assert attached.read(b"report") == b"report"
    assert runs == [b"report"]


def test_node_that_lags_returns_the_read_at_the_end_of_the_attempt(
    nodes: OpenedNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(call_handler, "SWEEP_GRACE_SECONDS", 3600.0)
    with Client(nodes.members.values()) as client:
        client.read(b"")
        now = monotonic()
        with pytest.raises(ReadTimeout, match="did not reach the index"):
            client._remote().attempt(
                CallKind.READ, b"", None, now + ATTEMPT_SECONDS, Consistency.REACHED, 10**9, until=now + LIMIT_SECONDS
            )
