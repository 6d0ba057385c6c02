"""The members change one step at a time, and a new server starts as a learner (rule 7)."""

from __future__ import annotations

import pytest
from core_servers import (
    acknowledge,
    batch,
    configuration,
    configuration_batch,
    from_peer,
    log_of,
    make_leader,
    make_raft,
    only,
    pass_time,
    sent,
    step,
    write,
)
from rule_helpers import change, everyone_acknowledges, following, shape, vote_request

from geraft.core import election, replication
from geraft.core.effects import ChangeEnded, ChangeOutcome, ConfigurationChanged, Persist, RemovedFromCluster, Role
from geraft.core.election import start_pre_vote
from geraft.core.entries import Ballot, EntryId
from geraft.core.events import Propose
from geraft.core.leadership import Leadership
from geraft.core.log import Log
from geraft.core.membership import AddServer, DemoteServer, Member, PromoteServer, RemoveServer, ReplaceMembers
from geraft.core.messages import AppendEntries, Heartbeat, HeartbeatReply, RequestVote, RequestVoteReply, TimeoutNow


def ended(effects: list[object]) -> list[ChangeOutcome]:
    return [effect.outcome for effect in only(effects, ChangeEnded)]


ADD_4 = AddServer(id="4", address="4.test:1", store_id="s4")


def test_rule_07_new_server_is_a_learner_until_it_has_caught_up() -> None:
    """As a voter at once, a server with a mistyped address could cost the quorum for good."""
    raft = make_leader()
    effects = change(raft, ADD_4)
    assert shape(raft.configuration) == ("123", "4", "")
    effects += everyone_acknowledges(raft, "23")
    assert raft.commit_index == raft.log.configuration_index
    assert shape(raft.configuration) == ("123", "4", ""), "committed, but 4 has nothing yet"
    effects += everyone_acknowledges(raft, "4")
    assert shape(raft.configuration) == ("1234", "", "")
    assert ended(effects) == [], "a step is under way"
    assert ended(everyone_acknowledges(raft, "23")) == [ChangeOutcome.DONE]


def test_rule_07_catching_up_goes_in_rounds() -> None:
    """A server that holds the entries from the start of the round may still lack minutes of writes (4.2.1)."""
    raft = make_leader()
    change(raft, ADD_4)
    everyone_acknowledges(raft, "23")
    raft.leadership.progress["4"].heard_at_seconds = raft.now
    held = raft.log.last_entry.index
    step(raft, Propose(token=1, commands=(b"x", b"y")))
    raft.leadership.change.catching_up["4"].began_at_seconds -= 1.5  # type: ignore[union-attr]
    acknowledge(raft, 0, "4")
    acknowledge(raft, held, "4")
    assert shape(raft.configuration) == ("123", "4", ""), "the round took longer than an election timeout"
    acknowledge(raft, held + 2, "4")
    assert shape(raft.configuration) == ("1234", "", "")


@pytest.mark.parametrize("answered", [False, True])
def test_rule_07_server_that_does_not_catch_up_is_removed_again(answered: bool) -> None:
    raft = make_leader()
    effects = change(raft, ADD_4) + everyone_acknowledges(raft, "23")
    if answered:
        effects += step(raft, from_peer(HeartbeatReply, "4", term=3, round=raft.leadership.round))
        acknowledge(raft, 0, "4")
    for _ in range(60 if not answered else 320):
        effects += pass_time(raft, 0.1)
        for peer in "234" if answered else "23":
            effects += step(raft, from_peer(HeartbeatReply, peer, term=3, round=raft.leadership.round))
        if raft.leadership.change is not None and raft.leadership.change.given_up:
            break
    effects += everyone_acknowledges(raft, "23")
    assert ended(effects) == [ChangeOutcome.GIVEN_UP]
    (last,) = only(effects, ChangeEnded)
    assert last.message.startswith("4 at 4.test:1 still lacks" if answered else "4 at 4.test:1 never answered")
    assert shape(raft.configuration) == ("123", "", "")


def test_rule_07_one_change_at_a_time() -> None:
    """Of two that start from one configuration, one is lost, and their majorities need not share a voter."""
    raft = make_leader()
    change(raft, RemoveServer(id="3"))
    before = raft.log.last_entry
    effects = change(raft, RemoveServer(id="2"), token=51)
    assert [(effect.token, effect.outcome) for effect in only(effects, ChangeEnded)] == [(51, ChangeOutcome.PENDING)]
    assert raft.log.last_entry == before
    assert ended(everyone_acknowledges(raft, "2")) == [ChangeOutcome.DONE]
    change(raft, RemoveServer(id="2"), token=52)
    assert shape(raft.configuration) == ("1", "", "")


def test_rule_07_step_waits_for_the_previous_one() -> None:
    raft = make_leader()
    change(raft, AddServer(id="4", address="4.test:1", learner=True))
    everyone_acknowledges(raft, "4")
    assert shape(raft.configuration) == ("123", "4", "")
    assert raft.commit_index < raft.log.configuration_index
    raft.leadership.change = None  # as if the first change had ended
    change(raft, PromoteServer(id="4"))
    everyone_acknowledges(raft, "4")
    assert shape(raft.configuration) == ("123", "4", ""), "the learner's entry is not committed"
    everyone_acknowledges(raft, "2")
    assert shape(raft.configuration) == ("1234", "", "")


def test_rule_07_change_waits_for_an_entry_of_our_term() -> None:
    """An earlier leader's change may exist whose majority shares no voter with ours (raft-dev, 2015)."""
    raft = make_leader(matched="")
    raft.commit_index = 1  # as received from an earlier leader
    change(raft, RemoveServer(id="3"))
    assert shape(raft.configuration) == ("123", "", "")
    everyone_acknowledges(raft, "2")
    assert shape(raft.configuration) == ("12", "", "")


def test_rule_07_configuration_is_in_force_when_it_is_appended() -> None:
    raft = following(2)
    wider = configuration("1234")
    request = from_peer(
        AppendEntries, term=3, prev=EntryId(2, 2), batches=(configuration_batch(3, 3, wider),), commit_index=0
    )
    assert only(step(raft, request), ConfigurationChanged) == [ConfigurationChanged(configuration=wider, index=3)]
    assert (raft.configuration, raft.commit_index) == (wider, 0)


def test_rule_07_several_voters_change_through_a_joint_configuration() -> None:
    """Majorities of 1 2 3 and of 1 4 5 need not meet (4.3)."""
    raft = make_leader(log=log_of(first=configuration("123", learners="45")))
    effects = change(raft, ReplaceMembers(voters=(Member("1", ""), Member("4", ""), Member("5", ""))))
    effects += everyone_acknowledges(raft, "45")
    assert shape(raft.configuration) == ("145", "", "123")
    effects += everyone_acknowledges(raft, "45")
    assert raft.commit_index < raft.log.configuration_index, "no majority of the old voters holds it"
    assert shape(raft.configuration) == ("145", "", "123")
    effects += everyone_acknowledges(raft, "2")
    assert shape(raft.configuration) == ("145", "", ""), "left as soon as it is committed"
    assert ended(effects) == []
    assert ended(everyone_acknowledges(raft, "45")) == [ChangeOutcome.DONE]


def test_rule_07_new_leader_leaves_the_joint_configuration_of_a_dead_one() -> None:
    raft = make_leader(log=log_of(first=configuration("124", outgoing="123")), matched="")
    everyone_acknowledges(raft, "2")
    assert shape(raft.configuration) == ("124", "", "")


def test_rule_07_last_voter_cannot_be_removed() -> None:
    """Otherwise no write and no membership change would ever be possible again."""
    raft = make_raft(log=log_of(first=configuration("1", learners="2")))
    write(raft, write(raft, write(raft, pass_time(raft, 3.0))))
    assert raft.role is Role.LEADER
    before = raft.log.last_entry
    for wanted in (RemoveServer(id="1"), DemoteServer(id="1"), ReplaceMembers(voters=())):
        (refused,) = only(change(raft, wanted), ChangeEnded)
        assert refused.outcome is ChangeOutcome.REFUSED
        assert "without a voter" in refused.message
    assert raft.log.last_entry == before


def test_rule_07_server_with_another_store_cannot_take_the_id_of_a_member() -> None:
    """Its votes and entries were lost with the old one (3.8)."""
    raft = make_leader()
    (refused,) = only(change(raft, AddServer(id="3", address="3.test:1", store_id="another")), ChangeEnded)
    assert refused.outcome is ChangeOutcome.REFUSED
    assert "taken by another store" in refused.message
    assert ended(change(raft, AddServer(id="3", address="3.test:1", store_id="s3"))) == [ChangeOutcome.DONE]


def test_rule_07_change_that_could_not_be_committed_is_refused() -> None:
    raft = make_leader()
    raft.leadership.progress["2"].heard_at_seconds -= 10
    assert ended(change(raft, RemoveServer(id="3"))) == [ChangeOutcome.REFUSED]
    assert shape(raft.configuration) == ("123", "", "")


def test_rule_07_removed_leader_leads_until_the_removal_is_committed() -> None:
    """It does not count itself (4.2.2)."""
    raft = make_leader()
    effects = change(raft, RemoveServer(id="1"))
    effects += acknowledge(raft, raft.log.last_entry.index, "2")
    assert ended(effects) == []
    assert sent(pass_time(raft, 0.15), Heartbeat, "3"), "it still leads"
    effects = acknowledge(raft, raft.log.last_entry.index, "3")
    assert ended(effects) == [ChangeOutcome.DONE]
    assert only(effects, RemovedFromCluster) == [RemovedFromCluster(index=raft.log.configuration_index)]
    assert len(sent(effects, TimeoutNow)) == 1
    assert not election.may_campaign(raft)
    round = raft.leadership.round
    for _ in range(12):
        pass_time(raft, 0.1)
        step(raft, from_peer(HeartbeatReply, "2", term=raft.term, round=round))
    assert raft.role is Role.FOLLOWER, "whether the target took over or not"


def test_rule_07_removed_leader_learns_at_once_of_the_election_of_its_target() -> None:
    """Otherwise it would continue to lead until a heartbeat is answered, and keep its callers waiting."""
    heir = make_raft([1])
    removal = configuration_batch(2, 3, configuration("13"))
    write(heir, step(heir, from_peer(AppendEntries, term=2, prev=EntryId(1, 2), batches=(removal,), commit_index=3)))
    effects = step(heir, from_peer(TimeoutNow, term=2))
    asked = {send.to for persist in only(effects, Persist) for send in persist.then}
    assert asked == {"2", "3"}
    assert "2" in heir.peers.addresses, "so it must stay reachable"
    write(heir, effects)
    step(heir, from_peer(RequestVoteReply, term=3, granted=True))
    assert heir.role is Role.CANDIDATE, "its vote counts for nothing"
    step(heir, from_peer(RequestVoteReply, "3", term=3, granted=True))
    assert heir.role is Role.LEADER
    assert heir.peers.addresses.keys() == {"3"}


def test_rule_07_removed_server_receives_its_removal() -> None:
    raft = make_leader()
    effects = change(raft, RemoveServer(id="3"))
    assert [message.batches[-1].configuration for message in sent(effects, AppendEntries, "3")] == [raft.configuration]
    everyone_acknowledges(raft, "23")
    beats = sent(pass_time(raft, 0.15), Heartbeat, "3")
    assert beats[-1].commit_index == raft.log.configuration_index, "and that it is committed"
    step(raft, from_peer(HeartbeatReply, "2", term=3, round=raft.leadership.round))
    pass_time(raft, 0.5)
    step(raft, from_peer(HeartbeatReply, "2", term=3, round=raft.leadership.round))
    assert sent(pass_time(raft, 0.9), Heartbeat, "3")[5:] == [], "then it is left alone"


def test_rule_07_server_whose_removal_is_not_committed_campaigns() -> None:
    """Of two servers, the removed leader alone has the entry of its removal, and restarts (4.2.2)."""
    log = log_of(first=configuration("12"))
    log.append(configuration_batch(2, 2, configuration("2")))
    raft = make_raft(log=log)
    pass_time(raft, 3.0)
    assert raft.role is Role.PRE_CANDIDATE
    write(raft, step(raft, from_peer(RequestVoteReply, term=3, granted=True, pre_vote=True)))
    assert raft.role is Role.CANDIDATE, "it asks for votes, and does not count its own"
    step(raft, from_peer(RequestVoteReply, term=3, granted=True))
    assert raft.role is Role.LEADER


def test_rule_07_removed_server_stops_campaigning() -> None:
    raft = make_raft([2])
    start_pre_vote(raft)
    reply = from_peer(RequestVoteReply, term=2, granted=False, pre_vote=True, removed_at=7)
    assert only(step(raft, reply), RemovedFromCluster) == [RemovedFromCluster(index=7)]
    assert raft.role is Role.FOLLOWER
    assert sent(pass_time(raft, 10.0), RequestVote) == []
    again = configuration_batch(3, 9, configuration())
    filler = tuple(batch(2, index) for index in range(3, 9))
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 2), batches=(*filler, again), commit_index=0))
    assert sent(pass_time(raft, 10.0), RequestVote), "let in again, it takes part again"


def test_rule_07_older_configuration_without_us_is_ignored() -> None:
    log = log_of([2] * 6)
    log.append(configuration_batch(2, 8, configuration()))
    raft = make_raft(log=log)
    start_pre_vote(raft)
    reply = from_peer(RequestVoteReply, term=2, granted=False, pre_vote=True, removed_at=7)
    assert only(step(raft, reply), RemovedFromCluster) == []
    assert raft.role is Role.PRE_CANDIDATE


def test_rule_07_removed_candidate_learns_of_its_removal() -> None:
    log = log_of([2], first=configuration("1234"))
    log.append(configuration_batch(2, 3, configuration("123")))
    raft = make_raft(log=log, ballot=Ballot(3))
    request = vote_request(term=4, last_entry=EntryId(2, 2), sender="4", pre_vote=True)
    assert [reply.removed_at for reply in sent(step(raft, request), RequestVoteReply)] == [0], "not committed yet"
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 3), batches=(), commit_index=3))
    assert [reply.removed_at for reply in sent(step(raft, request), RequestVoteReply)] == [3]


def test_rule_07_vote_does_not_depend_on_our_configuration() -> None:
    """Neither the candidate nor this server is in it: others may have a later one (4.1)."""
    raft = make_raft([2], log=log_of([2], first=configuration("23")))
    effects = step(raft, vote_request(sender="4"))
    (reply,) = [send.message for persist in only(effects, Persist) for send in persist.then]
    assert isinstance(reply, RequestVoteReply)
    assert reply.granted


def test_rule_07_nothing_is_committed_without_voters() -> None:
    """An empty configuration has no majority, and causes no error."""
    raft = make_raft(log=Log())
    assert pass_time(raft, 10.0) == []
    assert raft.role is Role.FOLLOWER
    leader = Leadership(term=1, elected_by=set(), peers=(), next_index=1, now_seconds=raft.now, log_clock=raft.clock)
    assert replication.agreed_index(raft, leader, 9) == 0
