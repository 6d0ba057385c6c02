"""When a group is idle, and which messages a keep-alive replaces."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest
from core_servers import acknowledge, from_peer, log_of, make_leader, make_raft, members, only, sent, step, write

from geraft.core.effects import Apply
from geraft.core.events import (
    Applied,
    DeadlineUpdated,
    PeerConnected,
    Propose,
    ReadRequested,
    SettingsChanged,
    Tick,
)
from geraft.core.leadership import LeadershipTransfer, PendingMembershipChange
from geraft.core.membership import Configuration
from geraft.core.messages import AppendEntries, Heartbeat, HeartbeatReply
from geraft.core.quiescence import implied_heartbeat, implied_heartbeat_reply, is_idle, quiescent_followers
from geraft.core.raft import Raft
from geraft.core.settings import Settings


def idle_leader() -> Raft:
    """The leader of "2" and "3", with connections to both. All entries are committed and applied."""
    raft = make_leader()
    for peer in "23":
        step(raft, PeerConnected(peer=peer))
        acknowledge(raft, raft.log.last_entry.index, peer)
    step(raft, Applied(index=raft.commit_index))
    return raft


def proposed(raft: Raft) -> None:
    step(raft, Propose(token=1, commands=(b"x",)))


def written(raft: Raft) -> None:
    write(raft, step(raft, Propose(token=1, commands=(b"x",))))


def committed(raft: Raft) -> None:
    written(raft)
    for peer in "23":
        effects = acknowledge(raft, raft.log.last_entry.index, peer)
        assert peer == "3" or only(effects, Apply)


UNDER_WAY: dict[str, Callable[[Raft], Any]] = {
    "an entry that no disk has": proposed,
    "an entry that no follower has": written,
    "an entry that the app has not applied": committed,
    "a read that a round confirms": lambda raft: step(raft, ReadRequested(token=1)),
    "a transfer": lambda raft: setattr(raft.leadership, "transfer", LeadershipTransfer(1, "2", 1e9, 0.0)),
    "a change of members": lambda raft: setattr(raft.leadership, "change", PendingMembershipChange(1, None, 1e9)),  # type: ignore
    "a server that is being removed": lambda raft: raft.leadership.departing.update({"4": 1e9}),
    "a cut of the log": lambda raft: setattr(raft.cut, "step_index", 1),
    "a follower that shall rather lead": lambda raft: setattr(raft.leadership.progress["2"], "priority", 1),
}


@pytest.mark.parametrize("what", UNDER_WAY)
def test_a_group_is_idle_once_nothing_is_under_way(what: str) -> None:
    raft = idle_leader()
    assert is_idle(raft)
    UNDER_WAY[what](raft)
    assert not is_idle(raft)


def heard_at(raft: Raft, seconds: float) -> list[float]:
    """Return the times at which "2" receives heartbeats. Both followers answer each."""
    began, heard = raft.now, []
    while raft.now < began + seconds - 1e-6:
        if sent(step(raft, Tick(now_seconds=raft.now + 0.01)), Heartbeat, "2"):
            heard.append(round(raft.now - began, 2))
            for peer in "23":
                reply = from_peer(HeartbeatReply, peer, term=3, round=raft.leadership.round, silent_seconds=1.0)  # type: ignore
                step(raft, reply)
    return heard


def pauses(heard: list[float]) -> set[float]:
    return {round(later - earlier, 2) for earlier, later in pairwise(heard)}


def test_an_idle_leader_sends_half_of_the_heartbeats() -> None:
    raft = idle_leader()
    heard_at(raft, 0.2)
    assert pauses(heard_at(raft, 2.0)) == {0.2}


@pytest.mark.parametrize("what", ["an entry that no follower has", "an entry that the app has not applied"])
def test_busy_leader_sends_heartbeats_at_the_normal_interval(what: str) -> None:
    raft = idle_leader()
    heard_at(raft, 0.3)
    while not heard_at(raft, 0.01):
        pass  # until just before the next heartbeat
    UNDER_WAY[what](raft)
    heard = heard_at(raft, 1.0)
    assert heard[0] <= 0.06 and pauses(heard) == {0.1}


def test_leader_with_an_exclusive_lease_sends_heartbeats_at_the_normal_interval() -> None:
    raft = idle_leader()
    step(raft, ReadRequested(token=1, lease=True))
    heard_at(raft, 0.2)
    assert pauses(heard_at(raft, 2.0)) == {0.1}


def test_an_election_timeout_has_room_for_four_heartbeats() -> None:
    raft = idle_leader()
    step(raft, SettingsChanged(settings=Settings(heartbeat_interval_seconds=0.1, election_timeout_seconds=0.4)))
    heard_at(raft, 0.2)
    assert pauses(heard_at(raft, 2.0)) == {0.1}


def test_deadline_of_the_app_is_met_while_nobody_writes() -> None:
    raft = idle_leader()
    heard_at(raft, 0.25)
    due_us = raft.leadership.clock.running_us(raft.now) + 1_000_000
    step(raft, DeadlineUpdated(time=raft.clock.latest, due_us=due_us))
    last_index, began = raft.log.last_entry.index, raft.now
    while raft.log.last_entry.index == last_index:
        leader = raft.leadership
        assert leader is not None
        step(raft, Tick(now_seconds=max(leader.heartbeat_at_seconds, raft.now + 0.001)))  # as an idle node does
        for peer in "23":
            step(raft, from_peer(HeartbeatReply, peer, term=3, round=leader.round))
    assert 0.99 <= raft.now - began <= 1.11


def test_group_is_idle_again_after_its_work() -> None:
    raft = idle_leader()
    committed(raft)
    step(raft, Applied(index=raft.commit_index))
    assert is_idle(raft)


def test_group_with_a_joint_configuration_is_not_idle() -> None:
    joint = Configuration(voters=members("12"), outgoing=members("123"))
    raft = make_raft(log=log_of(first=joint))
    raft.commit_index = raft.last_applied = raft.app.handed_index = 1
    assert not is_idle(raft)
    raft = make_raft(log=log_of())
    raft.commit_index = raft.last_applied = raft.app.handed_index = 1
    assert is_idle(raft)


def test_all_connected_followers_become_quiescent_or_none() -> None:
    raft = idle_leader()
    assert quiescent_followers(raft) == ["2", "3"]
    raft.peers.connected.discard("3")
    assert quiescent_followers(raft) == ["2"], "a follower that is down wakes the group when it is back"
    raft.peers.connected.discard("2")
    assert quiescent_followers(raft) is None, "a leader alone is no quorum"
    assert quiescent_followers(make_raft()) is None, "only a leader has followers"


def test_follower_that_lacks_an_entry_keeps_all_heartbeats_running() -> None:
    raft = idle_leader()
    written(raft)
    acknowledge(raft, raft.log.last_entry.index, "2")
    assert quiescent_followers(raft) is None


def test_member_with_lost_data_does_not_count_for_the_quorum() -> None:
    raft = idle_leader()
    raft.peers.connected.discard("3")
    raft.peers.with_lost_data.add("2")
    assert quiescent_followers(raft) is None


def test_keepalive_of_a_follower_counts_as_a_reply_and_extends_no_lease() -> None:
    raft = idle_leader()
    step(raft, from_peer(HeartbeatReply, term=3, round=raft.leadership.round, silent_seconds=1.0))
    progress = raft.leadership.progress["2"]
    before = progress.lease_until_seconds
    step(raft, Tick(now_seconds=raft.now + 0.1))
    step(raft, implied_heartbeat_reply(raft, "2"))
    assert (progress.heard_at_seconds, progress.lease_until_seconds) == (raft.now, before)
    assert implied_heartbeat_reply(raft, "9") is None


def test_keepalive_of_a_leader_delays_the_followers_campaign_and_commits_nothing() -> None:
    raft = make_raft([1])
    batch = raft.log.cached(2, 2, 1)
    write(raft, step(raft, from_peer(AppendEntries, term=2, prev=raft.log.last_entry, batches=(), commit_index=1)))
    assert batch and raft.commit_index == 1 and raft.leader_id == "2"
    step(raft, Tick(now_seconds=raft.now + 0.4))
    heartbeat = implied_heartbeat(raft)
    assert isinstance(heartbeat, Heartbeat)
    step(raft, heartbeat)
    assert (raft.watch.detector.heard_at_seconds, raft.commit_index) == (raft.now, 1)
