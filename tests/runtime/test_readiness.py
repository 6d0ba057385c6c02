"""The known causes for which a node is not ready: in geraft.web, at /ready and in the health service."""

from __future__ import annotations

import http.client
import threading
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import asdict, replace
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2
from grpc_health.v1.health_pb2_grpc import HealthStub
from quiescent_nodes import STEP_SECONDS, World, write
from runtime_parts import wait_for_heartbeats, wait_until_log_is_idle, why_not_ready

from geraft import Config, MemoryStorage, RaftNode, to_raft_app
from geraft.common.time_limits import time_limits
from geraft.kv import KeyValueApp, put
from geraft.names import split_address
from geraft.testing.cluster import free_addresses, wait_until
from geraft.testing.links import Links
from geraft.testing.patience import using_limits
from geraft.web import readiness

pytestmark = pytest.mark.slow

CONFIG = Config(heartbeat_interval_seconds=0.05, election_timeout_seconds=0.5)
Start = Callable[..., RaftNode]


@pytest.fixture
def start() -> Iterator[Start]:
    """Start a node. n1 leads whenever it can."""
    with ExitStack() as stack:

        def one(id: str, config: Config = CONFIG, app: Any = None, storage: Any = None, **options: Any) -> RaftNode:
            config = replace(config, leader_priority=int(id == "n1"))
            node = RaftNode(
                to_raft_app(app or KeyValueApp()), storage or MemoryStorage(), id=id, config=config, **options
            )
            return stack.enter_context(node)

        yield one


def members(count: int) -> dict[str, str]:
    return {f"n{number}": address for number, address in enumerate(free_addresses(count), 1)}


def wait_for(node: RaftNode, reason: str) -> None:
    """Wait until the node's own route, its health service and geraft.web agree on this reason; "" for a ready node."""

    def agree() -> bool:
        watched = node._runtime.transport.health._not_ready_reason  # what Watch streams of the health service get
        if reason not in watched or bool(watched) != bool(reason):
            return False  # without a known cause, a probe would wait for its read
        connection = http.client.HTTPConnection(*split_address(node.address), timeout=90)
        connection.request("GET", "/ready")
        answer, expected = connection.getresponse(), 503 if reason else 200
        body = answer.read().decode()
        connection.close()
        return answer.status == readiness(node)[0] == expected and reason in body

    wait_until(f"{node.id}: {reason or 'ready'}", agree)


def follow_n1(*nodes: RaftNode) -> None:
    wait_until("n1 leads", lambda: all(node.status().leader_id == "n1" for node in nodes))


def test_node_that_has_answered_a_write_is_ready_before_its_next_tick(start: Start) -> None:
    node = start("n1", Config(), bootstrap=members(1))
    node._runtime.parts.readiness._changed = lambda reason: None  # as if no tick came
    node._runtime.transport.health.set_not_ready_reason("the reason at the last tick")
    node.apply(put("a", b"1"), 20)
    with urllib.request.urlopen(f"http://{node.address}/ready", timeout=20) as answer:
        assert answer.read() == b"yes\n"
    with grpc.insecure_channel(node.address) as channel:
        request = health_pb2.HealthCheckRequest(service="geraft.Raft")
        assert HealthStub(channel).Check(request, timeout=20).status == health_pb2.HealthCheckResponse.SERVING


@pytest.mark.parametrize("has_forwarded", [False, True])
@pytest.mark.real_limits(member_unreachable_seconds=0.5)
def test_follower_that_gets_heartbeats_but_cannot_call_the_leader_is_not_ready(
    start: Start, has_forwarded: bool
) -> None:
    listed = members(3)
    with Links() as links:
        n1, n2 = start("n1", bootstrap=listed), start("n2", bootstrap=listed)
        n3 = start("n3", bootstrap=listed, dial={listed["n1"]: links.add("n3", "n1", listed["n1"])})
        follow_n1(n1, n2, n3)
        if has_forwarded:
            n3.apply(put("a", b"1"), 20)
        with links.cut([("n3", "n1")]):
            links.reset("n3", "n1")
            wait_for(n3, "can't connect to the leader n1")
            assert "can't connect to the leader n1" in why_not_ready(n3)
            wait_for(n2, "")
        wait_for(n3, "")


def test_patient_follower_waits_for_its_connection_to_the_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, a new leader may need seconds to accept that connection."""
    world = World(idle_seconds=0.0)
    checks = world.followers[0].parts.readiness
    monkeypatch.setattr(checks._transport, "keep_connected", lambda peer: peer != checks._raft.leader_id)
    world.pass_seconds(10.0)
    assert (checks.not_ready_reason, checks.leader_to_replace) == ("", "")
    with using_limits({}):
        world.pass_seconds(1.0)
    assert checks.leader_to_replace


@pytest.mark.real_limits(member_unreachable_seconds=0.5)
def test_leader_that_a_quorum_cannot_call_hands_over(start: Start) -> None:
    listed = members(3)
    with Links() as links:
        dial = {listed["n1"]: links.add("others", "n1", listed["n1"])}
        n1, *others = (start(id, bootstrap=listed, dial=dial) for id in listed)
        follow_n1(n1, *others)
        with links.cut([("others", "n1")]):
            links.reset("others", "n1")
            wait_until("another leader", lambda: others[0].status().leader_id in ("n2", "n3"))
            for node in others:
                node.apply(put("a", b"1"), 20)
                wait_for(node, "")
            wait_for(n1, "no leader is known")


@pytest.mark.real_limits(member_unreachable_seconds=0.5)
def test_leader_stays_if_no_follower_could_be_elected(start: Start) -> None:
    listed = members(3)
    with Links() as links:
        dial = {address: links.add("followers", "all", address) for address in listed.values()}
        n1, *others = (start(id, bootstrap=listed, dial={} if id == "n1" else dial) for id in listed)
        follow_n1(n1, *others)
        term = n1.status().term
        with links.cut([("followers", "all")]):
            links.reset("followers", "all")
            for node in others:
                wait_for(node, "can't connect")
            wait_for_heartbeats(n1, 10)  # a transfer would begin with the next one
            n1.apply(put("a", b"1"), 20)
            assert n1.status().term == term


def test_leader_without_a_quorum_is_not_ready_before_it_steps_down(start: Start) -> None:
    listed, patient = members(2), replace(CONFIG, acceptable_pause_seconds=60.0)
    n1, n2 = (start(id, patient, bootstrap=listed) for id in listed)
    follow_n1(n1, n2)
    wait_for(n1, "")
    n2.stop()
    with using_limits({**asdict(time_limits), "call_readiness_seconds": 0.1, "client_last_attempt_seconds": 0.1}):
        wait_until("n1 is not ready", lambda: readiness(n1)[0] == 503)
        assert "the leader has not answered" in why_not_ready(n1)
    assert n1.status().role == "leader"


def test_learner_is_not_ready_without_heartbeats_or_after_its_removal(start: Start) -> None:
    listed = members(3)
    n1 = start("n1", bootstrap={"n1": listed["n1"]})
    n2, n3 = (start(id, join=[listed["n1"]], listen=listed[id], learner=True) for id in ("n2", "n3"))
    for node in (n2, n3):
        wait_for(node, "")
    n1.remove_server("n3")
    wait_for(n3, "removed")
    n1.stop()
    wait_for(n2, "n1 is silent")


def test_node_with_a_stuck_app_is_not_ready(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time_limits, "slow_app_seconds", 0.2)
    go_on = threading.Event()

    class Hangs(KeyValueApp):
        def process_write(self, *args: Any) -> Any:
            go_on.wait(30)
            return super().process_write(*args)

    node = start("n1", app=Hangs(), bootstrap=members(1))
    writer = threading.Thread(target=node.apply, args=(put("a", b"1"), 30))
    writer.start()
    wait_for(node, "the app")
    go_on.set()
    writer.join()
    wait_for(node, "")


@pytest.mark.real_limits(member_commit_seconds=0.5)
def test_node_whose_disk_hangs_is_not_ready(start: Start) -> None:
    node, go_on = start("n1", bootstrap=members(1)), threading.Event()
    wait_for(node, "")
    node._runtime.parts.log_writer.queue.put(lambda: go_on.wait(30))
    writer = threading.Thread(target=node.apply, args=(put("a", b"1"), 30))
    writer.start()
    wait_for(node, "not being committed")
    go_on.set()
    writer.join()
    wait_for(node, "")


@pytest.mark.real_limits
def test_leader_with_an_uncommitted_entry_at_each_check_is_ready_while_commits_advance() -> None:
    world = World(idle_seconds=0.0)
    leader = world.leader
    for _ in range(round(2 * time_limits.member_commit_seconds / STEP_SECONDS)):
        leader.take(write(world))
        world.pass_seconds(STEP_SECONDS)  # the tick precedes the acknowledgements
        assert leader.parts.readiness.not_ready_reason == ""
    for follower in world.followers:
        follower.disk_works = False
    leader.take(write(world))
    world.pass_seconds(time_limits.member_commit_seconds + 1.0)
    assert leader.parts.readiness.not_ready_reason == "entries are not being committed"


def test_probes_append_nothing(start: Start) -> None:
    listed = members(3)
    nodes = [start(id, bootstrap=listed) for id in listed]
    follow_n1(*nodes)
    nodes[1].apply(put("a", b"1"))
    wait_until_log_is_idle(nodes[0])
    last_index = nodes[0].status().last_log_index
    for node in nodes * 5:
        wait_for(node, "")
    assert nodes[0].status().last_log_index == last_index
