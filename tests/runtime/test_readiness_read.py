"""A process is ready only if it has just made a current read, and only voters that keep up count for survival."""

from __future__ import annotations

import http.client
import math
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import asdict
from pathlib import Path
from threading import Event
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2
from grpc_health.v1.health_pb2_grpc import HealthStub
from runtime_parts import wait_until_log_is_idle, why_not_ready

import geraft
import geraft.db
from geraft import Client, Config, MemoryStorage, RaftNode, to_raft_app
from geraft.calls import readiness_read
from geraft.calls.readiness_read import SharedRead, why_not_current
from geraft.common.time_limits import time_limits
from geraft.core import replication
from geraft.db.link import DatabaseLink
from geraft.doctor.survival import Survival, survival_of
from geraft.errors import AccessDenied
from geraft.kv import KeyValueApp, put
from geraft.names import split_address
from geraft.runtime.reports.recent_commits import RecentCommits
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until
from geraft.web import Visits, readiness


@pytest.fixture(autouse=True)
def unshared_results(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readiness_read, "SHARED_SECONDS", 0.0)


def shorten_limits(patch: pytest.MonkeyPatch) -> None:
    for name in ("call_readiness_seconds", "client_last_attempt_seconds"):
        patch.setattr(time_limits, name, 0.2)


@pytest.fixture
def nodes() -> Iterator[list[RaftNode]]:
    """Three ready nodes, of which the first one leads."""
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    with ExitStack() as stack:
        started = []
        for id in members:
            config = Config(leader_priority=int(id == "n1"), trailing_entries=1, election_timeout_seconds=0.5)
            node = RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), id=id, bootstrap=members, config=config)
            started.append(stack.enter_context(node))
        wait_until("n1 leads", lambda: all(node.status().leader_id == "n1" for node in started))
        wait_until_all_are_ready(started)
        yield started


def ask_port(node: RaftNode, path: str = "/ready") -> str:
    with closing(http.client.HTTPConnection(*split_address(node.address), timeout=90)) as connection:
        connection.request("GET", path)
        answer = connection.getresponse()
        return f"{answer.status} {answer.read().decode().strip()}"


def survival(nodes: list[RaftNode]) -> Survival:
    statuses = [asdict(node.status()) for node in nodes]
    return survival_of(statuses, statuses[0])


def wait_until_all_are_ready(nodes: list[RaftNode]) -> None:
    wait_until("readiness", lambda: all(ask_port(node) == "200 yes" and readiness(node)[0] == 200 for node in nodes))
    wait_until("survival", lambda: survival(nodes).survives)


def withhold_entries(patch: pytest.MonkeyPatch, follower: str) -> None:
    """Let the leader send only heartbeats to this follower."""
    send = replication.send_entries
    patch.setattr(replication, "send_entries", lambda raft, leader, id: id == follower or send(raft, leader, id))


@pytest.mark.slow
def test_follower_that_gets_heartbeats_but_no_entries(nodes: list[RaftNode]) -> None:
    leader, other, follower = nodes
    with pytest.MonkeyPatch.context() as patch:
        withhold_entries(patch, "n3")
        leader.apply(put("a", b"1"))
        assert (readiness(other)[0], survival(nodes).survives) == (200, True)
        shorten_limits(patch)
        wait_until("the reason on the port", lambda: "503 no: this node does not keep up" in ask_port(follower))
        assert (readiness(follower)[0], ask_port(follower, "/health")) == (503, "200 yes")
        with grpc.insecure_channel(follower.address) as channel:
            answer = HealthStub(channel).Check(health_pb2.HealthCheckRequest(service="geraft.Raft"), timeout=60)
        assert answer.status == health_pb2.HealthCheckResponse.NOT_SERVING
        patch.setattr(time_limits, "member_lag_seconds", 0.2)
        wait_until("n3 does not count", lambda: "2 of 3 voters are ready (not n3)" in survival(nodes).reason)
    leader.apply(put("a", b"2"))
    wait_until_all_are_ready(nodes)


@pytest.mark.slow
def test_new_leader_does_not_count_a_voter_without_its_first_entry(
    nodes: list[RaftNode], monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second, third = nodes
    withhold_entries(monkeypatch, "n3")
    term = first.status().term
    first.transfer_leadership("n2")
    second.transfer_leadership("n1")
    first.apply(put("a", b"1"))
    wait_until("n3 follows", lambda: (status := third.status()).term > term and status.leader_id == "n1")
    assert {peer.id: peer.is_behind for peer in first.status().peers} == {"n2": False, "n3": True}


@pytest.mark.slow
def test_voter_that_never_gets_its_snapshot_does_not_count(nodes: list[RaftNode]) -> None:
    leader = nodes[0]
    raft = leader._runtime.parts.raft
    leader.apply(put("a", b"1"))
    leader.take_snapshot()
    with pytest.MonkeyPatch.context() as patch:
        withhold_entries(patch, "n3")
        patch.setattr(replication, "repeat_offer", lambda *_: None)

        def is_left_out() -> bool:
            leader._runtime.life.post(raft.progress_of("n3").await_snapshot_install, raft.snapshot, raft.now)
            return "2 of 3 voters are ready (not n3)" in survival(nodes).reason

        wait_until("n3 does not count", is_left_out)
        assert nodes[2].status().not_ready_reason == ""


@pytest.mark.slow
def test_page_reads_the_files_of_databases_and_appends_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with geraft.open(tmp_path / "n1", Structures, id="n1", members={"n1": free_addresses(1)[0]}) as store:
        with closing(geraft.db.connect(store, "shop")) as connection:
            connection.execute("CREATE TABLE orders (id)")
        wait_until_log_is_idle(store.node)
        last_index = store.node.status().last_log_index
        assert [readiness(store.node)[0] for _ in range(5)] == [200] * 5
        assert store.node.status().last_log_index == last_index

        monkeypatch.setattr(DatabaseLink.of(store, "shop"), "directory", str(tmp_path / "other files"))
        with Client([store.node.address]) as client:
            assert readiness(client)[0] == 200  # it has no files
        shorten_limits(monkeypatch)
        assert readiness(Visits().through(store.node))[0] == 503
        wait_until("the reason", lambda: "has not reached version 1" in why_not_ready(store.node))


def test_probes_share_a_running_read_and_its_result(monkeypatch: pytest.MonkeyPatch) -> None:
    shared, may_end, deadlines = SharedRead(), Event(), []

    def read(deadline: float) -> str:
        deadlines.append(deadline)
        may_end.wait(60)
        return f"failure {len(deadlines)}"

    with ThreadPoolExecutor(3) as pool:
        probes = [pool.submit(shared.failure_of, read) for _ in range(3)]
        wait_until("two probes wait", lambda: deadlines and len(shared._flight._flight.waiters) == 2)
        may_end.set()
        assert [probe.result() for probe in probes] == ["failure 1"] * 3
    assert shared.failure_of(read) == "failure 2"
    monkeypatch.setattr(readiness_read, "SHARED_SECONDS", 3600.0)
    assert shared.failure_of(read) == "failure 2"


def test_rejected_read_fails_without_naming_the_address() -> None:
    def ask_index(*_: Any) -> int:
        raise AccessDenied("web1:7001")

    assert why_not_current(ask_index, math.inf) == "the leader has not answered a current read"


@pytest.mark.real_limits
def test_entries_are_due_five_seconds_after_their_commit() -> None:
    commits = RecentCommits()
    for second in range(100):
        commits.note(second, 10 * second)
        assert commits.due_index(second) == max(10 * (second - 5), 0)
    assert len(commits._samples) < 10
    assert commits.due_index(200) == 990  # a quiescent group has no ticks
