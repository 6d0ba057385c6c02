"""Reads on followers over real connections: one round trip, early news of commits, and a leader that was deposed."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
from cluster_stories import KEEPS_LEADER, NEVER_SECONDS, make_impatient
from node_stories import BRISK, Nodes, running

from geraft import RaftNode
from geraft.core import replication
from geraft.core.messages import ReadIndexAnswer
from geraft.errors import OutcomeUnknown, ReadTimeout
from geraft.kv import decode_value, get, put
from geraft.pb import geraft_pb2 as pb
from geraft.pb.geraft_pb2_grpc import RaftStub
from geraft.runtime.loop import tick_schedule
from geraft.runtime.loop.feature_levels import FeatureLevels
from geraft.testing.cluster import LinkedCluster, free_addresses, wait_until
from geraft.testing.idle import wait_until_idle

pytestmark = pytest.mark.slow


def confirms(node: RaftNode) -> bool:
    return node._runtime.local_reads.confirms_in_one_round_trip


@pytest.fixture
def nodes() -> Iterator[Nodes]:
    with running() as nodes:
        yield nodes


def roles_without_heartbeats(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> tuple[RaftNode, RaftNode]:
    """Return the leader and a follower, and stop all rounds of heartbeats."""
    leader, (follower, _) = nodes.roles()
    leader.apply(put("key", b"first"), 30)
    wait_until("the follower can confirm its leader", lambda: confirms(follower))
    monkeypatch.setattr(replication, "send_round", lambda *_, **__: None)
    return leader, follower


def test_linearizable_read_does_not_wait_for_a_silent_follower(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader asks only the fastest follower at first, and the other one without waiting for its next heartbeat."""
    leader, followers = nodes.roles()
    wait_until_idle(leader, *followers)
    monkeypatch.setattr(replication, "heartbeat_pause_seconds", lambda *_: NEVER_SECONDS)
    monkeypatch.setattr(tick_schedule, "IDLE_HEARTBEATS", NEVER_SECONDS / BRISK.heartbeat_interval_seconds)
    parts = leader._runtime.parts
    leadership = parts.raft.leadership
    assert leadership is not None
    wait_until("the leader expects no tick", lambda: parts.ticks.expected_at > parts.raft.now + NEVER_SECONDS / 2)
    wait_until("the last heartbeat has shown the fastest follower", lambda: not leadership.full_round)
    (fastest,) = leadership.fastest_quorum
    with monkeypatch.context() as muted:
        muted.setattr(nodes[fastest]._runtime.transport, "send", lambda to, message: None)
        assert decode_value(leader.read(get("anything"))) is None
    monkeypatch.undo()


def test_follower_reads_need_no_round_of_heartbeats(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    leader, follower = roles_without_heartbeats(nodes, monkeypatch)
    for number in range(20):
        value = b"%d" % number
        index = leader.commit(put("key", value), 30)
        # Otherwise the leader would answer the read, after a round.
        wait_until("the follower holds the entry", lambda: follower.status().last_log_index >= index)  # noqa: B023
        assert decode_value(follower.read(get("key"), timeout_seconds=30)) == value
        assert decode_value(read_at(follower.address, "key", 30)) == value
    monkeypatch.undo()


def test_leader_answers_the_lease_reads_of_a_holder_whose_app_hangs(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, (follower, _) = nodes.roles()

    def has_lease_after_a_read() -> bool:
        follower.read(get("key"), "lease")
        return follower.status().has_read_lease

    wait_until("the follower has a lease", has_lease_after_a_read)
    released = threading.Event()
    batches = follower._runtime.parts.applier.batches
    apply = batches.apply
    monkeypatch.setattr(batches, "apply", lambda *arguments: released.wait() and apply(*arguments))
    try:
        index = leader.commit(put("key", b"new"), 30)
        wait_until("the follower has the commit", lambda: follower.status().commit_index >= index)
        assert decode_value(follower.read(get("key"), "lease")) == b"new"
    finally:
        released.set()


def test_rule_24_followers_apply_a_write_without_a_heartbeat(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    leader, follower = roles_without_heartbeats(nodes, monkeypatch)
    index = leader.commit(put("key", b"second"), 30)
    wait_until("the follower has applied the write", lambda: follower.status().last_applied >= index)
    monkeypatch.undo()


def test_rule_24_follower_with_a_waiting_read_asks_for_the_commit_index(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tick_schedule.TickSchedule, "delay_commit_notice", lambda _: None)
    with running() as nodes:
        leader, follower = roles_without_heartbeats(nodes, monkeypatch)
        index = leader.commit(put("key", b"second"), 30)
        wait_until("the follower holds the entry", lambda: follower.status().last_log_index >= index)
        assert decode_value(follower.read(get("key"), min_index=index, timeout_seconds=30)) == b"second"
        monkeypatch.undo()


def test_rule_24_follower_ignores_the_commit_index_of_another_store(monkeypatch: pytest.MonkeyPatch) -> None:
    """The founder returns with an empty store, and leads a second cluster with the same id, in the same term.

    Once the births are recorded, they keep the two from connecting at all.
    """
    monkeypatch.setattr(FeatureLevels, "awaits_birth", False)
    first, second, third = free_addresses(3)
    with running(members={"n1": first}) as nodes:
        leader = nodes.leader()
        learner = nodes.make("n2", bootstrap=None, join=[first], listen=second, learner=True)
        learner.start()
        nodes.make("n3", bootstrap=None, join=[first], listen=third).start()
        wait_until("n3 votes", lambda: "n3" in leader._runtime.parts.raft.configuration.voter_ids)
        leader.commit(put("key", b"committed"), 30)
        nodes["n3"].stop()
        with pytest.raises(OutcomeUnknown):
            leader.commit(put("key", b"never committed"), 0.1)
        wait_until("the entry is appended", lambda: (now := leader.status()).last_log_index > now.commit_index)
        index = leader.status().last_log_index
        wait_until("the learner holds the entry", lambda: learner.status().last_log_index == index)
        leader.stop()
        nodes.start("n1")
        while nodes["n1"].commit(put("other", b""), 30) < index:
            pass
        assert nodes["n1"].status().term == learner.status().term
        wait_until("the learner can ask n1", lambda: learner._runtime.transport.can_ask_read_index("n1"))
        with pytest.raises(ReadTimeout):
            learner.read(get("key"), min_index=index, timeout_seconds=0.3)
        assert learner.status().commit_index < index


def test_rule_23_stopped_leader_confirms_nothing(nodes: Nodes) -> None:
    """Its core still leads, while the next process over its store may have voted in a later term."""
    leader, (follower, _) = nodes.roles()
    follower.apply(put("key", b"first"), 30)
    runtime, store_id, term = leader._runtime, follower._runtime.services.store_id, leader.status().term

    def answer() -> ReadIndexAnswer:
        return runtime.services.answer_read_question(follower.id, store_id, term)

    wait_until("the leader confirms", lambda: answer().read_index)
    runtime.life.failed(RuntimeError("a component has failed"))
    assert runtime.parts.raft.leadership is not None
    assert answer() == ReadIndexAnswer(term)


def read_at(address: str, key: str, timeout_seconds: float) -> bytes:
    """Make a linearizable read at this node. Raises grpc.RpcError if it gives no answer."""
    with grpc.insecure_channel(address) as channel:
        asked = pb.ApplyReq(message=get(key), timeout_ms=int(timeout_seconds * 1000), wait_for_leader=True)
        return bytes(RaftStub(channel).RequestApply(asked, timeout=timeout_seconds + 5).message)


@pytest.mark.real_limits("member_patience_seconds")
@pytest.mark.parametrize("size", [3, 5])
def test_rule_23_follower_of_a_deposed_leader_gives_no_stale_answer(tmp_path: Path, size: int) -> None:
    """A leader that still leads is cut off with a minority. Of five nodes, that includes the follower that is asked."""
    with LinkedCluster(tmp_path, size, options=KEEPS_LEADER) as cluster:
        leader = cluster.heal()
        follower, *others = (node for node in cluster.members if node != leader)
        minority, majority = ([leader, follower], others) if size == 5 else ([leader], [follower, *others])

        def write(node: str, value: bytes) -> bool:
            with grpc.insecure_channel(cluster.address(node)) as channel:
                try:
                    RaftStub(channel).RequestApply(pb.ApplyReq(message=put("key", value), mutation=True), timeout=60)
                except grpc.RpcError:
                    return False
                return True

        wait_until("the first write succeeds", lambda: write(leader, b"before"))
        assert decode_value(read_at(cluster.address(follower), "key", 30)) == b"before"
        pairs = [(one, other) for one in minority for other in majority]
        with cluster.links.cut([*pairs, *((other, one) for one, other in pairs)]):
            make_impatient(cluster, *majority)
            wait_until("the write goes to a new leader", lambda: cluster.status(others[-1]).leader_id in majority)
            wait_until("the majority takes a write", lambda: write(others[-1], b"after"))
            assert cluster.status(leader).role == "leader"
            if follower in minority:
                with pytest.raises(grpc.RpcError):
                    read_at(cluster.address(follower), "key", 0.5)
            else:
                assert decode_value(read_at(cluster.address(follower), "key", 30)) == b"after"
        assert decode_value(read_at(cluster.address(follower), "key", 30)) == b"after"
