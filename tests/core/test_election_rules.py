"""Elections do not disturb a live leader, and a leader without its quorum steps down (rule 9)."""

from __future__ import annotations

import random

import pytest
from core_servers import from_peer, log_of, make_leader, make_raft, only, pass_time, sent, step, write, written
from rule_helpers import following, receive_heartbeat, vote_request, would_vote

from geraft.core import election
from geraft.core.effects import Persist, Role
from geraft.core.entries import Ballot, EntryId
from geraft.core.events import PeerExited, Tick
from geraft.core.messages import AppendEntries, Heartbeat, HeartbeatReply, PeerMessage, RequestVote, RequestVoteReply
from geraft.core.raft import Raft, Settings


def test_rule_09_campaign_starts_with_a_pre_vote_that_changes_nothing() -> None:
    raft = make_raft([2])
    effects = pass_time(raft, 10.0)
    assert raft.term == 2
    assert only(effects, Persist) == []
    assert {message.pre_vote for message in sent(effects, RequestVote)} == {True}


def test_rule_09_leader_without_its_quorum_steps_down() -> None:
    raft = make_leader()
    pass_time(raft, 1.6)
    assert raft.role is Role.FOLLOWER


@pytest.mark.parametrize("pre_vote", [False, True])
def test_rule_09_leader_refuses_votes(pre_vote: bool) -> None:
    """Otherwise one follower with a one-way network fault could depose it again and again."""
    raft = make_leader()
    effects = step(raft, vote_request(9, EntryId(9, 9), pre_vote=pre_vote))
    assert [reply.granted for reply in sent(effects, RequestVoteReply)] == [False]
    assert (raft.role, raft.term) == (Role.LEADER, 3)


@pytest.mark.parametrize("pre_vote", [False, True])
def test_rule_09_follower_with_a_live_leader_refuses_votes(pre_vote: bool) -> None:
    raft = following(2)
    effects = step(raft, vote_request(9, EntryId(9, 9), sender="3", pre_vote=pre_vote))
    assert [reply.granted for reply in sent(effects, RequestVoteReply)] == [False]
    assert raft.term == 3


def test_rule_09_restarted_server_withholds_votes() -> None:
    raft = Raft(
        id="1", store_id="s1", ballot=Ballot(3), log=log_of([2]), settings=Settings(), rng=random.Random(1),
        now_seconds=5.0,
    )  # fmt: skip
    assert [reply.granted for reply in sent(step(raft, vote_request(4)), RequestVoteReply)] == [False]
    step(raft, Tick(now_seconds=6.0))
    assert only(step(raft, vote_request(4)), Persist)[0].ballot == written(4, "2")


@pytest.mark.parametrize(
    "message",
    [
        from_peer(AppendEntries, term=3, prev=EntryId(2, 2), batches=(), commit_index=0),
        from_peer(Heartbeat, term=3, commit_index=0, round=2),
        vote_request(3),
    ],
    ids=lambda message: type(message).__name__,
)
def test_rule_09_appends_heartbeats_and_granted_votes_delay_a_campaign(message: PeerMessage) -> None:
    """Each is a sign that a leader lives, or soon will."""
    raft = make_raft([2], Ballot(3))
    wait = raft.watch.detector.suspect_after_seconds()
    if not isinstance(message, RequestVote):
        step(raft, message)  # it is known as the leader already
    pass_time(raft, wait - 0.1)
    write(raft, step(raft, message))
    pass_time(raft, wait - 0.1)
    assert (raft.role, raft.campaign.at_seconds) == (Role.FOLLOWER, None)
    pass_time(raft, 5.0)  # a real silence is detected
    assert raft.role is Role.PRE_CANDIDATE


def test_rule_09_regular_heartbeats_cause_no_suspicion() -> None:
    """Because of the least deviation, and the allowed pause."""
    raft = following(2)
    for round in range(2, 200):
        step(raft, Tick(now_seconds=raft.now + 0.1))
        step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=round))
    pass_time(raft, 1.1)  # beyond the granted lease
    assert raft.role is Role.FOLLOWER
    assert raft.campaign.at_seconds is None


def test_rule_09_exit_of_the_leader_allows_an_election_at_once() -> None:
    raft = make_raft(ballot=Ballot(3))
    receive_heartbeat(raft)
    assert not would_vote(raft)
    step(raft, PeerExited(peer="2"))
    assert would_vote(raft)
    asked = sent(pass_time(raft, 0.15), RequestVote)
    assert [ask.pre_vote for ask in asked] == [True, True]


def test_rule_09_leader_that_is_heard_again_has_not_exited() -> None:
    """Only our own path to it was blocked."""
    raft = make_raft(ballot=Ballot(3))
    receive_heartbeat(raft)
    step(raft, PeerExited(peer="2"))
    receive_heartbeat(raft, round=2)
    assert not would_vote(raft)
    assert sent(pass_time(raft, 1.15), RequestVote) == []


def test_rule_09_exit_of_another_server_changes_nothing() -> None:
    raft = make_raft(ballot=Ballot(3))
    receive_heartbeat(raft)
    step(raft, PeerExited(peer="3"))
    assert not would_vote(raft)


@pytest.mark.parametrize("knows_before", [True, False])
def test_rule_09_server_that_has_voted_gives_the_new_leader_time(knows_before: bool) -> None:
    """The exit of the last leader is no reason to campaign against the new one."""
    raft = make_raft(ballot=Ballot(3))
    receive_heartbeat(raft)
    if knows_before:
        step(raft, PeerExited(peer="2"))
    else:
        pass_time(raft, 1.05)  # long enough to vote, but not to campaign
    assert only(step(raft, vote_request(4, EntryId(3, 9), sender="3")), Persist)[0].ballot == written(4, "3")
    step(raft, PeerExited(peer="2"))
    assert sent(pass_time(raft, 0.9), RequestVote) == []


def test_rule_09_deposed_leader_ignores_the_exit_of_its_predecessor() -> None:
    raft = make_raft(ballot=Ballot(2))
    step(raft, from_peer(Heartbeat, "3", term=2, commit_index=0, round=1, lease_seconds=0.0))
    step(raft, PeerExited(peer="3"))
    pass_time(raft, 0.15)
    write(raft, step(raft, from_peer(RequestVoteReply, term=3, granted=True, pre_vote=True)))
    write(raft, step(raft, from_peer(RequestVoteReply, term=3, granted=True)))
    assert raft.role is Role.LEADER
    step(raft, from_peer(HeartbeatReply, term=4, round=0))
    assert raft.role is Role.FOLLOWER
    assert sent(pass_time(raft, 0.9), RequestVote) == []


def test_rule_09_repeated_exits_of_a_leader_are_ignored() -> None:
    raft = make_raft(ballot=Ballot(3))
    for round in (1, 2, 3):
        receive_heartbeat(raft, round)
        step(raft, PeerExited(peer="2"))
        assert would_vote(raft) is (round < 3)
        pass_time(raft, 0.05)
    pass_time(raft, 10.0)
    receive_heartbeat(raft, round=4)
    step(raft, PeerExited(peer="2"))
    assert would_vote(raft)


def test_rule_09_reply_to_an_earlier_campaign_is_ignored() -> None:
    """The sender may have heard a leader since."""
    raft = make_raft()
    election.start_pre_vote(raft)
    election.start_pre_vote(raft)
    step(raft, from_peer(RequestVoteReply, term=3, granted=True, pre_vote=True, campaign=1))
    assert raft.role is Role.PRE_CANDIDATE
    step(raft, from_peer(RequestVoteReply, term=3, granted=True, pre_vote=True, campaign=2))
    assert raft.role is Role.CANDIDATE
