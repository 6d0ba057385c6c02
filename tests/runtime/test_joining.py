"""Which nodes may join a running cluster, and which errors the others get."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from runtime_parts import Journal, wait_until

from geraft import Config, MemoryRepository, MemoryStorage, RaftNode, RaftStorage, SqliteStorage, kv, to_raft_app
from geraft.calls.requests import MembershipRequest
from geraft.core.membership import AddServer
from geraft.core.state import RaftState
from geraft.errors import ConfigError, JoinRefused, MembershipRefused
from geraft.runtime.startup import joining
from geraft.runtime.startup.joining import ClusterJoin
from geraft.runtime.startup.lifecycle import Lifecycle
from geraft.testing.cluster import free_addresses
from geraft.threads.waiters import sleep
from geraft.transport.clients.seeds import SeedClient
from geraft.transport.transport import Transport

pytestmark = pytest.mark.slow

BRISK = Config(heartbeat_interval_seconds=0.05, election_timeout_seconds=0.5, acceptable_pause_seconds=2.0)


def node(id: str, storage: RaftStorage | None = None, **arguments: object) -> RaftNode:
    arguments = {"config": BRISK, "listen": f"127.0.0.1:{free_addresses(1)[0].rpartition(':')[2]}", **arguments}
    return RaftNode(Journal(), storage or MemoryStorage(), id=id, **arguments)  # type: ignore[arg-type]


@pytest.fixture
def founder() -> Iterator[RaftNode]:
    (address,) = free_addresses(1)
    with node("n1", listen=address, bootstrap={"n1": address}) as founder:
        founder.wait_for_leader()
        yield founder


def voters(founder: RaftNode) -> set[str]:
    """Add the node once no other change is in progress."""
    wait_until(lambda: not founder.status().membership_change)
    info = founder.cluster_info()
    return {member.id for member in info.members} - {member.id for member in info.learners}


def test_node_joins_by_itself_and_resumes_after_a_restart(founder: RaftNode, tmp_path: Path) -> None:
    founder.apply(b"before")
    with node("n2", SqliteStorage(tmp_path / "log.db"), join=[founder.address]) as joined:
        wait_until(lambda: voters(founder) == {"n1", "n2"})
        address, cluster_id = joined.address, joined.status().cluster_id
        assert cluster_id == founder.status().cluster_id
    for join in ([founder.address], ["127.0.0.1:1"], None):  # has no effect on later starts
        with node("n2", SqliteStorage(tmp_path / "log.db"), listen=address, join=join) as joined:
            wait_until(lambda joined=joined: joined.read(b"", "stale") == b"1")
            wait_until(lambda joined=joined: joined.status().membership == "voter")


def test_learner_stays_a_learner_and_does_not_count_for_quorums(founder: RaftNode) -> None:
    with node("n2", join=[founder.address], learner=True) as learner:
        wait_until(lambda: learner.status().membership == "learner")
        assert voters(founder) == {"n1"}
    founder.apply(b"without it")
    assert voters(founder) == {"n1"}


def test_joining_with_the_id_of_another_store_is_rejected(founder: RaftNode) -> None:
    with node("n2", join=[founder.address], learner=True):
        with pytest.raises(JoinRefused, match="the id 'n2' is taken by another store"):
            node("n2", join=[founder.address]).start(30)
        with pytest.raises(JoinRefused, match="the id 'n1' is taken by another store"):
            node("n1", join=[founder.address]).start(30)


def test_joining_with_the_address_of_another_member_is_rejected(founder: RaftNode) -> None:
    with pytest.raises(JoinRefused, match=f"{founder.address} is the address of 'n1'"):
        node("n2", join=[founder.address], advertise=founder.address).start(30)
    assert voters(founder) == {"n1"}


def test_foreign_and_old_state_are_rejected(founder: RaftNode) -> None:
    storage = MemoryStorage()
    (address,) = free_addresses(1)
    with node("n2", storage, listen=address, bootstrap={"n2": address}) as other:
        other.wait_for_leader()
        with pytest.raises(JoinRefused, match="different clusters"):
            node("n3", join=[founder.address, other.address]).start(30)
        with node("n5", storage := MemoryStorage(), join=[other.address], learner=True):
            wait_until(lambda: storage.state.ballot.term)
    with pytest.raises(JoinRefused, match="holds the state of cluster"):
        node("n5", storage, join=[founder.address]).start(30)
    old = MemoryStorage()
    with node("n4", old, join=[founder.address]) as n4:
        wait_until(lambda: voters(founder) == {"n1", "n4"})
        founder.remove_server("n4")
        wait_until(lambda: n4.status().membership == "removed")
        wait_until(lambda: "n4" not in old.state.configurations[-1][1].members)  # the status precedes the write
    with pytest.raises(JoinRefused, match="old state of cluster"):
        node("n4", old, join=[founder.address]).start(30)
    assert voters(founder) == {"n1"}


class HeldPromotion:
    """Holds back the request of a joining node for its promotion, either before it is sent or once it is answered."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, held: str) -> None:
        self.is_held = self.is_released = False
        put, result = Lifecycle.put, MembershipRequest.result

        def hold(request: object) -> None:
            change = getattr(request, "change", None)
            if isinstance(change, AddServer) and change.store_id and not change.learner:
                self.is_held = True
                while not self.is_released:
                    sleep(0.01)

        def late_put(life: Lifecycle, request: Any) -> None:
            hold(request)
            put(life, request)

        def late_result(request: MembershipRequest, *arguments: Any) -> Any:
            answer = result(request, *arguments)
            hold(request)
            return answer

        if held == "request":
            monkeypatch.setattr(Lifecycle, "put", late_put)
        else:
            monkeypatch.setattr(MembershipRequest, "result", late_result)


@pytest.fixture
def ended_joins(monkeypatch: pytest.MonkeyPatch) -> list[ClusterJoin]:
    """One item for each node that started after this fixture, and that will request no further change of members."""
    ended: list[ClusterJoin] = []
    complete_membership = ClusterJoin.complete_membership

    def noting(join: ClusterJoin, *arguments: Any) -> None:
        complete_membership(join, *arguments)
        ended.append(join)

    monkeypatch.setattr(ClusterJoin, "complete_membership", noting)
    return ended


def members(founder: RaftNode) -> set[str]:
    return {member.id for member in founder.cluster_info().members}


@pytest.mark.parametrize("held", ["request", "answer"])
def test_node_that_is_removed_during_its_promotion_stays_removed(
    founder: RaftNode, ended_joins: list[ClusterJoin], monkeypatch: pytest.MonkeyPatch, held: str
) -> None:
    pauses: list[float] = []
    monkeypatch.setattr(joining, "sleep", lambda seconds: (pauses.append(seconds), sleep(seconds)))
    promotion = HeldPromotion(monkeypatch, held)
    with node("n2", join=[founder.address]) as n2:
        wait_until(lambda: promotion.is_held)
        founder.remove_server("n2")
        wait_until(lambda: n2.status().membership == "removed")
        pauses.clear()
        promotion.is_released = True
        wait_until(lambda: ended_joins or joining.SETTLE_PAUSE_SECONDS in pauses)
        assert members(founder) == {"n1"}


def test_joining_node_that_replays_its_earlier_removal_becomes_a_voter(
    founder: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log of a node that joins for the second time holds its removal, and only later its second addition."""
    is_removed, replayed = RaftState.is_removed, [True]

    def is_removed_at_first(raft: RaftState) -> bool:
        is_asked_by_the_join = sys._getframe(1).f_code is ClusterJoin.complete_membership.__code__
        return replayed.pop() if is_asked_by_the_join and replayed and raft.id == "n2" else is_removed.__get__(raft)

    monkeypatch.setattr(RaftState, "is_removed", property(is_removed_at_first))
    monkeypatch.setattr(joining, "SETTLE_PAUSE_SECONDS", 0.01)
    with node("n2", join=[founder.address]):
        wait_until(lambda: voters(founder) == {"n1", "n2"})
    assert not replayed


def test_node_that_was_removed_while_it_was_down_stays_removed_at_a_new_address(
    founder: RaftNode, ended_joins: list[ClusterJoin], caplog: pytest.LogCaptureFixture
) -> None:
    storage, (first, second) = MemoryStorage(), free_addresses(2)
    with node("n2", storage, listen=first, join=[founder.address], learner=True):
        wait_until(lambda: ended_joins and "n2" in storage.state.configurations[-1][1].members)
    founder.remove_server("n2")
    with node("n2", storage, listen=second, advertise=second, join=[founder.address], learner=True):
        wait_until(lambda: len(ended_joins) == 2)
        assert members(founder) == {"n1"}
        wait_until(lambda: "'n2' was removed from the cluster" in caplog.text)


COMPACTING = replace(BRISK, trailing_entries=1)


def compact(founder: RaftNode, member: RaftNode) -> None:
    """Write until the member's log has none of the present entries."""
    index = founder.commit(kv.put("k", b"last"))

    def is_compacted() -> bool:
        founder.apply(kv.put("k", b"more"))
        member.take_snapshot()
        return member.status().log_base_index >= index

    wait_until(is_compacted)


class Rejoiner:
    """Starts the node n2 repeatedly, with the same settings and data."""

    def __init__(self, founder: RaftNode, directory: Path | None) -> None:
        self._settings: Any = {"listen": free_addresses(1)[0], "join": [founder.address], "config": COMPACTING}
        self._directory, self._memory, self._snapshots = directory, MemoryStorage(), MemoryRepository()

    def __call__(self, **options: Any) -> RaftNode:
        storage = SqliteStorage(self._directory / "log.db") if self._directory else self._memory
        return RaftNode(to_raft_app(kv.KeyValueApp(), self._snapshots), storage, id="n2", **self._settings, **options)


@pytest.fixture
def leader() -> Iterator[RaftNode]:
    """A founder whose app makes snapshots."""
    app, members = to_raft_app(kv.KeyValueApp(), MemoryRepository()), {"n1": free_addresses(1)[0]}
    with RaftNode(app, MemoryStorage(), id="n1", bootstrap=members, config=COMPACTING) as leader:
        leader.wait_for_leader()
        yield leader


@pytest.mark.parametrize("has_path", [True, False])
def test_demoted_node_stays_a_ready_learner_after_a_restart_with_a_compacted_log(
    leader: RaftNode, ended_joins: list[ClusterJoin], tmp_path: Path, has_path: bool
) -> None:
    start = Rejoiner(leader, tmp_path if has_path else None)
    with start() as n2:
        wait_until(lambda: ended_joins and voters(leader) == {"n1", "n2"})
        leader.demote("n2")
        compact(leader, n2)
    with start() as n2:
        wait_until(lambda: len(ended_joins) == 2)
        assert voters(leader) == {"n1"}
        wait_until(lambda: not n2._runtime.parts.readiness.not_ready_reason)


@pytest.mark.parametrize("has_path", [True, False])
def test_interrupted_join_ends_with_a_vote(leader: RaftNode, tmp_path: Path, has_path: bool) -> None:
    start = Rejoiner(leader, tmp_path if has_path else None)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ClusterJoin, "complete_membership", lambda join, *_: None)
        with start() as n2:
            wait_until(lambda: n2.status().membership == "learner")
            if has_path:
                compact(leader, n2)
    with start():
        wait_until(lambda: voters(leader) == {"n1", "n2"})


def test_learner_gets_its_vote_once_after_a_start_without_that_setting(
    leader: RaftNode, ended_joins: list[ClusterJoin], tmp_path: Path
) -> None:
    start = Rejoiner(leader, tmp_path)
    with start(learner=True) as n2:
        wait_until(lambda: ended_joins)
        compact(leader, n2)
        leader.promote("n2")
        leader.demote("n2")
        n2.wait_until_applied(leader.read_index())
    with start() as n2:
        wait_until(lambda: len(ended_joins) == 2 and voters(leader) == {"n1", "n2"})
        leader.demote("n2")
        compact(leader, n2)
    with start():
        wait_until(lambda: len(ended_joins) == 3)
        assert voters(leader) == {"n1"}


def test_node_that_has_missed_its_promotion_and_demotion_stays_a_learner(
    leader: RaftNode, ended_joins: list[ClusterJoin], tmp_path: Path
) -> None:
    """The node has its newcomer's mark, and a snapshot in which it is a learner."""
    start = Rejoiner(leader, tmp_path)
    app = to_raft_app(kv.KeyValueApp(), MemoryRepository())
    with RaftNode(app, MemoryStorage(), id="n3", listen=free_addresses(1)[0], join=[leader.address], config=BRISK):
        wait_until(lambda: ended_joins and voters(leader) == {"n1", "n3"})
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(ClusterJoin, "complete_membership", lambda join, *_: None)
            with start() as n2:
                compact(leader, n2)
                send = Transport.send

                def send_without_promotion(transport: Transport, to: str, message: Any) -> None:
                    if to != "n2" or "n2" not in leader._runtime.parts.raft.configuration.voter_ids:
                        send(transport, to, message)

                patch.setattr(Transport, "send", send_without_promotion)
                leader.promote("n2")
        leader.demote("n2")
        with start() as n2:
            wait_until(lambda: len(ended_joins) == 2)
            assert voters(leader) == {"n1", "n3"}
            wait_until(lambda: not n2._runtime.parts.readiness.not_ready_reason)


def test_start_without_an_answering_seed_reports_that(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(joining, "monotonic", lambda: math.inf)  # the time is up after the first attempt
    with pytest.raises(JoinRefused, match=r"no seed of 127\.0\.0\.1:9 answered as a member of a cluster"):
        node("n2", join=["127.0.0.1:9"]).start()


def test_joining_node_reports_that_the_leader_can_not_reach_it(
    founder: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its own address is wrong, so it stays a learner that does not count."""
    send_admin_request = SeedClient.send_admin_request

    def send_and_end_the_time(*arguments: Any) -> None:
        send_admin_request(*arguments)
        monkeypatch.setattr(joining, "monotonic", lambda: math.inf)

    monkeypatch.setattr(SeedClient, "send_admin_request", send_and_end_the_time)
    with pytest.raises(JoinRefused, match=r"does not reach it at 127\.0\.0\.1:9"):
        node("n2", join=[founder.address], advertise="127.0.0.1:9").start()
    founder.apply(b"unharmed")
    founder.remove_server("n2")


def test_contradictory_arguments_are_rejected_at_once() -> None:
    for arguments, message in (
        ({"join": []}, "join is empty"),
        ({"join": ["nowhere"]}, "join address must be host:port"),
        ({"join": ["127.0.0.1:1"], "bootstrap": {"n2": "127.0.0.1:1"}}, "pass only one of them"),
        ({"join": ["127.0.0.1:1"], "listen": "0.0.0.0:7001"}, "join needs advertise"),
        ({"join": ["127.0.0.1:1"], "listen": ""}, "join needs advertise"),
        ({"advertise": "x"}, "advertise must be host:port"),
    ):
        with pytest.raises(ConfigError, match=message):
            node("n2", **arguments)


def test_invalid_names_and_addresses_are_rejected_before_any_request(founder: RaftNode) -> None:
    for call in (
        lambda: founder.add_server("", "127.0.0.1:1"),
        lambda: founder.add_server("n2", "nowhere"),
        lambda: founder.remove_server("a b"),
        lambda: founder.change_membership(voters={"n1": "nowhere"}),
        lambda: founder.promote("n2", timeout_seconds=-1),
    ):
        with pytest.raises(ConfigError):
            call()
    for refused, message in (
        (lambda: founder.promote("n2"), "no member is called 'n2'"),
        (lambda: founder.demote("n1"), "without a voter"),
        (lambda: founder.change_membership(voters=["n2"]), "name its address"),
    ):
        with pytest.raises(MembershipRefused, match=message):
            refused()


def test_joint_change_replaces_all_voters(founder: RaftNode) -> None:
    """n1 replaces itself by two others in one call."""
    with node("n2", join=[founder.address], learner=True) as n2, node("n3", join=[founder.address], learner=True) as n3:
        founder.apply(b"by n1")
        founder.change_membership(voters=["n2", "n3"])
        wait_until(lambda: founder.status().membership == "removed")
        wait_until(lambda: n2.status().leader_id in ("n2", "n3"))
        n3.apply(b"by the others", timeout_seconds=20)
        assert voters(n2) == {"n2", "n3"}
