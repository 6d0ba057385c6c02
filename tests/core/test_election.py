"""Votes, elections and the time of campaigns (Raft dissertation 3.4, 3.6.1, 4.2, 9.6)."""

from __future__ import annotations

import pytest
from core_servers import (
    batch,
    configuration,
    configuration_batch,
    from_peer,
    log_of,
    make_candidate,
    make_leader,
    make_raft,
    only,
    ours,
    pass_time,
    sent,
    step,
    write,
    written,
)

from geraft.core import election
from geraft.core.effects import LeaderChanged, Persist, ProposalsOutcomeUnknown, Role, RoleChanged, Send
from geraft.core.election import start_pre_vote
from geraft.core.entries import INDEX_MAX, NO_ENTRY, Ballot, EntryId
from geraft.core.events import PeerConnected, PeerDisconnected, Tick
from geraft.core.messages import (
    AcknowledgedState,
    AppendEntries,
    Heartbeat,
    HeartbeatReply,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from geraft.core.raft import Raft


def request(sender: str = "2", **fields: object) -> RequestVote:
    return from_peer(RequestVote, sender, **{"term": 3, "last_entry": EntryId(2, 3), **fields})


# Granting votes. The server is in term 2 with the log 1.1, 2.2, 2.3. -------------------------------------------------


def test_vote_is_durable_before_it_is_granted() -> None:
    raft = make_raft([2, 2])
    assert step(raft, request()) == [
        Persist(
            sequence=1,
            ballot=written(3, "2"),
            then=(Send(to="2", message=ours(RequestVoteReply, term=3, granted=True)),),
        )
    ]


@pytest.mark.parametrize(
    ("last_entry", "granted"),
    [
        (EntryId(2, 3), True),  # the same log
        (EntryId(2, 4), True),  # longer
        (EntryId(2, 2), False),  # shorter
        (EntryId(1, 9), False),  # longer, but of an earlier term
        (EntryId(3, 1), True),  # shorter, but of a later term
    ],
)
@pytest.mark.parametrize("pre_vote", [False, True])
def test_vote_needs_a_log_at_least_as_complete(last_entry: EntryId, granted: bool, pre_vote: bool) -> None:
    raft = make_raft([2, 2])
    effects = step(raft, request(last_entry=last_entry, term=4, pre_vote=pre_vote))
    waiting = [send.message for persist in only(effects, Persist) for send in persist.then]
    replies = [reply for reply in [*sent(effects, RequestVoteReply), *waiting] if isinstance(reply, RequestVoteReply)]
    assert [reply.granted for reply in replies] == [granted]
    assert raft.voted_for == ("2" if granted and not pre_vote else "")


def test_one_vote_per_term() -> None:
    raft = make_raft([2, 2])
    write(raft, step(raft, request("2")))
    refused = ours(RequestVoteReply, term=3, granted=False)
    assert step(raft, request("3", last_entry=EntryId(2, 9))) == [Send(to="3", message=refused)]
    again = ours(RequestVoteReply, term=3, granted=True)
    assert step(raft, request("2")) == [Send(to="2", message=again)], "its answer may have been lost"
    assert raft.voted_for == "2"


def test_vote_survives_a_restart() -> None:
    raft = make_raft([2, 2], Ballot(3, "2"))
    assert sent(step(raft, request("3")), RequestVoteReply) == [ours(RequestVoteReply, term=3, granted=False)]


def test_candidate_of_an_earlier_term_receives_our_term() -> None:
    raft = make_raft([2, 2], Ballot(5))
    assert step(raft, request(term=4)) == [Send(to="2", message=ours(RequestVoteReply, term=5, granted=False))]


def test_later_term_is_adopted_although_the_vote_is_refused() -> None:
    """The refusal carries our new term, so it waits until that is durable."""
    raft = make_raft([2, 2])
    assert step(raft, request(term=9, last_entry=EntryId(1, 1))) == [
        Persist(
            sequence=1,
            ballot=written(9),
            then=(Send(to="2", message=ours(RequestVoteReply, term=9, granted=False)),),
        )
    ]


def test_a_pre_vote_changes_nothing() -> None:
    raft = make_raft([2, 2])
    granted = ours(RequestVoteReply, term=3, granted=True, pre_vote=True)
    assert step(raft, request(pre_vote=True)) == [Send(to="2", message=granted)]
    assert (raft.term, raft.voted_for) == (2, "")


def test_pre_vote_for_our_present_term_is_refused() -> None:
    raft = make_raft([2, 2], Ballot(3))
    refused = ours(RequestVoteReply, term=3, granted=False, pre_vote=True)
    assert step(raft, request(pre_vote=True)) == [Send(to="2", message=refused)]


@pytest.mark.parametrize("pre_vote", [False, True])
def test_follower_with_a_live_leader_neither_votes_nor_adopts_the_term(pre_vote: bool) -> None:
    raft = make_raft([2, 2])
    step(raft, from_peer(Heartbeat, "3", term=2, commit_index=0, round=1))
    refused = ours(RequestVoteReply, term=2, granted=False, pre_vote=pre_vote)
    assert step(raft, request(term=9, pre_vote=pre_vote)) == [Send(to="2", message=refused)]
    assert raft.term == 2
    pass_time(raft, 2.0)
    assert raft.role is not Role.LEADER
    effects = step(raft, request(term=9, pre_vote=pre_vote))
    granted = Send(to="2", message=ours(RequestVoteReply, term=9, granted=True, pre_vote=pre_vote))
    once_written = [send for persist in only(effects, Persist) for send in persist.then]
    assert granted in (effects if pre_vote else once_written), "it may vote again"


def test_election_requested_by_the_leader_is_answered() -> None:
    raft = make_raft([2, 2])
    step(raft, from_peer(Heartbeat, "3", term=2, commit_index=0, round=1))
    assert only(step(raft, request(forced=True, term=3)), Persist)[0].ballot == written(3, "2")


@pytest.mark.parametrize("fields", [{"term": 4}, {"term": 2}, {"term": 3, "pre_vote": True}])
def test_forced_applies_to_a_vote_in_the_next_term_only(fields: dict[str, object]) -> None:
    raft = make_raft([2, 2])
    step(raft, from_peer(Heartbeat, "3", term=2, commit_index=0, round=1))
    replies = sent(step(raft, request(forced=True, **fields)), RequestVoteReply)
    assert [reply.granted for reply in replies] == [False]


def test_forced_vote_is_granted_if_another_message_brought_its_term_first() -> None:
    """The candidate answers the leader that asked it to campaign, and that answer may overtake its request."""
    raft = make_raft([2, 2])
    step(raft, from_peer(Heartbeat, "3", term=2, commit_index=0, round=1))
    step(raft, from_peer(HeartbeatReply, "2", term=3, round=0))
    assert (raft.term, raft.leader_id) == (3, "")
    assert only(step(raft, request(forced=True, term=3)), Persist)[0].ballot == written(3, "2")


def test_leader_refuses_votes_and_continues() -> None:
    raft = make_leader()
    assert sent(step(raft, request(term=9)), RequestVoteReply) == [ours(RequestVoteReply, term=3, granted=False)]
    assert raft.role is Role.LEADER


def test_restarted_server_withholds_votes_for_an_election_timeout() -> None:
    """A leader may hold a lease that this server granted before."""
    raft = make_raft([2, 2])
    raft.granted_lease.until_seconds = raft.now + 1.0  # as __init__ sets it
    assert sent(step(raft, request()), RequestVoteReply)[0].granted is False
    step(raft, Tick(now_seconds=raft.now + 1.0))
    assert only(step(raft, request()), Persist)[0].ballot == written(3, "2")


def test_server_without_a_term_has_granted_no_lease() -> None:
    raft = make_raft(ballot=Ballot(0))
    assert not raft.withholds_votes


def test_granted_vote_delays_our_campaign_and_is_no_heartbeat_sample() -> None:
    """As a sample, the silence before it would make the detector slow to see the candidate fail."""
    raft = make_raft([2, 2])
    pass_time(raft, 1.1)
    usual = raft.watch.detector.suspect_after_seconds()
    write(raft, step(raft, request()))
    assert not raft.watch.detector.suspects(raft.now + 0.9)
    assert raft.watch.detector.suspect_after_seconds() == usual


def test_server_outside_the_configuration_may_grant_a_vote() -> None:
    """The candidate may have a later configuration that contains this server (4.2.3)."""
    raft = make_raft(log=log_of(first=configuration("23", learners="1")))
    assert only(step(raft, request()), Persist)[0].ballot == written(3, "2")


def campaign_in_seconds(raft: Raft) -> float:
    """How long until the server campaigns, which it is about to do."""
    assert raft.campaign.at_seconds is not None
    return raft.campaign.at_seconds - raft.now


def test_granted_pre_vote_delays_our_campaign_by_a_heartbeat() -> None:
    raft = make_raft([2, 2])
    raft.campaign.at_seconds = raft.now + 0.01
    step(raft, request(pre_vote=True))
    assert campaign_in_seconds(raft) == pytest.approx(raft.settings.heartbeat_interval_seconds)
    raft.campaign.at_seconds = raft.now + 3.0
    step(raft, request(pre_vote=True))
    assert campaign_in_seconds(raft) == pytest.approx(3.0)


@pytest.mark.parametrize(
    ("last_entry", "makes_way"),
    [
        (EntryId(2, 3), False),  # equal, and our id comes first
        (EntryId(2, 4), True),
        (EntryId(2, 2), False),  # it gets no pre-vote either
    ],
)
def test_one_of_two_crossing_pre_candidates_defers(last_entry: EntryId, makes_way: bool) -> None:
    raft = make_raft([2, 2])
    start_pre_vote(raft)
    step(raft, request(pre_vote=True, last_entry=last_entry))
    assert raft.role is (Role.FOLLOWER if makes_way else Role.PRE_CANDIDATE)
    assert campaign_in_seconds(raft) >= (raft.settings.heartbeat_interval_seconds if makes_way else 0)
    number = raft.campaign.number
    effects = step(raft, from_peer(RequestVoteReply, "3", term=3, granted=True, pre_vote=True, campaign=number))
    assert bool(sent(effects, RequestVote) or only(effects, Persist)) is not makes_way


def test_server_that_refuses_a_pre_vote_for_its_longer_log_campaigns() -> None:
    raft = make_raft([2, 2])
    step(raft, request(pre_vote=True, last_entry=EntryId(2, 2)))
    assert raft.campaign.at_seconds is None, "the leader may still be heard"
    raft.campaign.at_seconds = raft.now + 3.0
    step(raft, request(pre_vote=True, last_entry=EntryId(2, 2)))
    assert campaign_in_seconds(raft) == 0


def test_running_election_is_not_restarted_for_a_candidate_with_a_shorter_log() -> None:
    raft = make_candidate([2, 2])
    until = raft.campaign.at_seconds
    step(raft, request(pre_vote=True, term=4, last_entry=EntryId(2, 2)))
    assert raft.campaign.at_seconds == until


@pytest.mark.parametrize(("unapplied", "seconds"), [(900, 0.0), (4_000, 0.2), (400_000, 0.5)])
def test_server_whose_app_lags_campaigns_later(unapplied: int, seconds: float) -> None:
    raft = make_raft(log=log_of([2] * 2))
    ready = make_raft(log=log_of([2] * 2))
    raft.commit_index, raft.last_applied = unapplied, 0
    for one in (raft, ready):
        one.watch.detector.has_exited = True
        election.tick(one)
    assert campaign_in_seconds(raft) - campaign_in_seconds(ready) == pytest.approx(seconds)


# Campaigns and elections ----------------------------------------------------------------------------------------------


def test_a_silence_leads_to_a_pre_vote_after_a_random_pause() -> None:
    raft = make_raft([2, 2])
    effects = pass_time(raft, raft.watch.detector.suspect_after_seconds() + 0.5)
    ask = ours(RequestVote, term=3, last_entry=EntryId(2, 3), pre_vote=True, campaign=1)
    assert effects[:3] == [
        RoleChanged(old=Role.FOLLOWER, new=Role.PRE_CANDIDATE, term=2),
        Send(to="2", message=ask),
        Send(to="3", message=ask),
    ]
    assert only(effects, Persist) == []


def test_a_majority_of_pre_votes_starts_the_election() -> None:
    raft = make_raft([2, 2])
    start_pre_vote(raft)
    ask = ours(RequestVote, term=3, last_entry=EntryId(2, 3))
    assert step(raft, from_peer(RequestVoteReply, term=3, granted=True, pre_vote=True)) == [
        RoleChanged(old=Role.PRE_CANDIDATE, new=Role.CANDIDATE, term=3),
        Persist(sequence=1, ballot=written(3, "1"), then=(Send(to="2", message=ask), Send(to="3", message=ask))),
    ]


@pytest.mark.parametrize(
    "fields",
    [
        {"term": 2, "granted": False, "pre_vote": True},  # refused
        {"term": 4, "granted": True, "pre_vote": True},  # of another campaign
        {"term": 2, "granted": True, "pre_vote": False},  # a real vote of an earlier one
    ],
)
def test_replies_that_grant_no_pre_vote_do_not_count(fields: dict[str, object]) -> None:
    raft = make_raft([2, 2])
    start_pre_vote(raft)
    step(raft, from_peer(RequestVoteReply, **fields))
    assert (raft.role, raft.term) == (Role.PRE_CANDIDATE, 2)


def test_a_majority_of_votes_makes_a_leader() -> None:
    raft = make_candidate([2, 2])
    effects = step(raft, from_peer(RequestVoteReply, term=3, granted=True))
    assert effects[:2] == [
        RoleChanged(old=Role.CANDIDATE, new=Role.LEADER, term=3),
        LeaderChanged(leader="1", term=3),
    ]
    heartbeat = ours(Heartbeat, term=3, commit_index=0, round=1, elapsed_us=1, lease_seconds=0.0)
    assert sent(effects, Heartbeat, "3") == [heartbeat]
    probe = {"term": 3, "prev": EntryId(2, 3), "batches": (), "commit_index": 0}
    assert sent(effects, AppendEntries) == [
        ours(AppendEntries, **probe, acknowledged=AcknowledgedState("s2", NO_ENTRY, True)),
        ours(AppendEntries, **probe),
    ]
    assert [part.last_entry for part in only(effects, Persist)[0].batches] == [EntryId(3, 4)]


@pytest.mark.parametrize(
    "fields",
    [
        {"term": 3, "granted": False},
        {"term": 2, "granted": True},  # of an earlier campaign
        {"term": 4, "granted": True, "pre_vote": True},
    ],
)
def test_replies_that_grant_no_vote_do_not_count(fields: dict[str, object]) -> None:
    raft = make_candidate([2, 2])
    step(raft, from_peer(RequestVoteReply, **fields))
    assert (raft.role, raft.term) == (Role.CANDIDATE, 3)


def test_the_vote_of_one_server_counts_once() -> None:
    raft = make_raft(log=log_of(first=configuration("12345")))
    start_pre_vote(raft)
    for sender in "23":
        effects = step(raft, from_peer(RequestVoteReply, sender, term=3, granted=True, pre_vote=True))
    write(raft, effects)
    for _ in range(3):
        step(raft, from_peer(RequestVoteReply, term=3, granted=True))
    assert raft.role is Role.CANDIDATE
    step(raft, from_peer(RequestVoteReply, "4", term=3, granted=True))
    assert raft.role is Role.LEADER


def test_a_learner_neither_campaigns_nor_is_counted() -> None:
    learner = make_raft(log=log_of(first=configuration("23", learners="1")))
    assert pass_time(learner, 10.0) == []
    voter = make_raft(log=log_of(first=configuration("12", learners="3")))
    start_pre_vote(voter)
    step(voter, from_peer(RequestVoteReply, "3", term=3, granted=True, pre_vote=True))
    assert voter.role is Role.PRE_CANDIDATE


def test_a_server_whose_removal_is_not_committed_may_still_campaign() -> None:
    """The removal may need exactly its log; its own vote does not count (4.2.2)."""
    log = log_of([2])
    log.append(configuration_batch(2, 3, configuration("23")))
    raft = make_raft(log=log)
    pass_time(raft, 3.0)
    assert raft.role is Role.PRE_CANDIDATE
    effects = step(raft, from_peer(RequestVoteReply, "2", term=3, granted=True, pre_vote=True))
    assert raft.role is Role.PRE_CANDIDATE, "one of two, and itself, is no majority"
    effects = step(raft, from_peer(RequestVoteReply, "3", term=3, granted=True, pre_vote=True))
    write(raft, effects)
    step(raft, from_peer(RequestVoteReply, "2", term=3, granted=True))
    assert raft.role is Role.CANDIDATE
    step(raft, from_peer(RequestVoteReply, "3", term=3, granted=True))
    assert raft.role is Role.LEADER


def test_a_joint_configuration_needs_both_majorities() -> None:
    raft = make_raft(log=log_of(first=configuration("145", outgoing="123")))
    start_pre_vote(raft)
    step(raft, from_peer(RequestVoteReply, "4", term=3, granted=True, pre_vote=True))
    assert raft.role is Role.PRE_CANDIDATE
    step(raft, from_peer(RequestVoteReply, "2", term=3, granted=True, pre_vote=True))
    assert raft.role is Role.CANDIDATE


def test_candidate_without_a_majority_starts_another_pre_vote() -> None:
    raft = make_candidate([2, 2])
    pass_time(raft, 1.1)
    assert (raft.role, raft.term) == (Role.PRE_CANDIDATE, 3)


def test_a_candidate_follows_the_leader_of_its_term() -> None:
    raft = make_candidate([2, 2])
    assert step(raft, from_peer(Heartbeat, "2", term=3, commit_index=0, round=5)) == [
        RoleChanged(old=Role.CANDIDATE, new=Role.FOLLOWER, term=3),
        LeaderChanged(leader="2", term=3),
        Send(to="2", message=ours(HeartbeatReply, term=3, round=5, silent_seconds=1.0)),
    ]


def test_a_single_voter_elects_itself_once_its_vote_is_durable() -> None:
    raft = make_raft(log=log_of(first=configuration("1")))
    effects = pass_time(raft, 3.0)
    assert (raft.role, sent(effects, RequestVote)) == (Role.CANDIDATE, [])
    write(raft, write(raft, effects))
    assert (raft.role, raft.commit_index) == (Role.LEADER, 2)


def test_term_beyond_the_range_of_the_store_is_never_entered() -> None:
    raft = make_raft(ballot=Ballot(INDEX_MAX))
    assert pass_time(raft, 10.0) == []
    assert raft.term == INDEX_MAX


# Check-quorum ---------------------------------------------------------------------------------------------------------


def test_a_leader_without_its_quorum_steps_down_when_followers_would_suspect_it() -> None:
    """After an election timeout and the acceptable pause: followers campaign no earlier."""
    raft = make_leader()
    pass_time(raft, 1.4)
    assert raft.role is Role.LEADER
    effects = pass_time(raft, 0.2)
    assert (raft.role, raft.term) == (Role.FOLLOWER, 3)
    assert ProposalsOutcomeUnknown(term=3) in effects


def test_one_of_two_followers_is_enough() -> None:
    raft = make_leader()
    for _ in range(50):
        pass_time(raft, 0.1)
        step(raft, from_peer(HeartbeatReply, "3", term=3, round=raft.leadership.round))
    assert raft.role is Role.LEADER


def test_own_pause_does_not_count_as_silence_of_the_others() -> None:
    leader, follower = make_leader(), make_raft([2])
    step(follower, from_peer(Heartbeat, "2", term=2, commit_index=0, round=1))
    for raft in (leader, follower):
        step(raft, Tick(now_seconds=raft.now + 5.0))
        pass_time(raft, 0.3)
    assert leader.role is Role.LEADER
    assert follower.role is Role.FOLLOWER


def test_server_that_stalls_repeatedly_still_detects_silence() -> None:
    leader, follower = make_leader(), make_raft([2])
    step(follower, from_peer(Heartbeat, "2", term=2, commit_index=0, round=1))
    for raft in (leader, follower):
        for _ in range(10):
            step(raft, Tick(now_seconds=raft.now + 0.8))
    assert leader.role is not Role.LEADER
    assert follower.role is not Role.FOLLOWER


# TimeoutNow -----------------------------------------------------------------------------------------------------------


def test_timeout_now_of_our_leader_starts_a_forced_election() -> None:
    raft = make_raft([2, 2])
    step(raft, from_peer(Heartbeat, "3", term=2, commit_index=0, round=1))
    effects = step(raft, from_peer(TimeoutNow, "3", term=2))
    ask = ours(RequestVote, term=3, last_entry=EntryId(2, 3), forced=True)
    assert only(effects, Persist) == [
        Persist(sequence=1, ballot=written(3, "1"), then=(Send(to="2", message=ask), Send(to="3", message=ask)))
    ]


@pytest.mark.parametrize(("sender", "term"), [("2", 2), ("3", 1), ("2", 5)])
def test_timeout_now_of_other_servers_is_ignored(sender: str, term: int) -> None:
    """Otherwise any server could depose the leader again and again."""
    raft = make_raft([2, 2])
    step(raft, from_peer(Heartbeat, "3", term=2, commit_index=0, round=1))
    step(raft, from_peer(TimeoutNow, sender, term=term))
    assert raft.role is Role.FOLLOWER


def test_log_helpers_build_the_expected_log() -> None:
    raft = make_raft([2, 2])
    assert raft.log.cached(1, 3, 1000) == (
        configuration_batch(1, 1, configuration()),
        batch(2, 2),
        batch(2, 3),
    )


def test_follower_is_patient_until_its_connection_to_the_leader_closes() -> None:
    """A follower answers on the leader's connection, so it may be patient without one of its own."""
    raft = make_raft([2, 2], patience_seconds=60.0)
    step(raft, from_peer(Heartbeat, "3", term=2, commit_index=0, round=1))
    assert not sent(pass_time(raft, 10.0), RequestVote)
    step(raft, PeerDisconnected(peer="3"))
    assert sent(pass_time(raft, 1.0), RequestVote)


@pytest.mark.parametrize("patience_seconds", [0.0, 60.0])
def test_only_a_patient_server_gives_further_campaigns_more_time_until_it_hears_a_leader(
    patience_seconds: float,
) -> None:
    """Otherwise no election would end on a machine whose replies take longer than the election timeout."""
    raft = make_raft([2, 2], patience_seconds=patience_seconds)
    step(raft, PeerConnected(peer="3"))

    def next_campaign_outlasts_the_timeout() -> bool:
        start_pre_vote(raft)
        assert raft.campaign.at_seconds is not None
        return raft.campaign.at_seconds > raft.now + raft.settings.election_timeout_seconds

    outlasts = [next_campaign_outlasts_the_timeout() for _ in range(6)]
    assert (outlasts[0], outlasts[-1]) == (False, patience_seconds > 0)
    step(raft, from_peer(Heartbeat, "3", term=2, commit_index=0, round=1))
    assert not next_campaign_outlasts_the_timeout()
