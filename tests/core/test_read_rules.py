"""Reads are linearizable, whether a round, a lease or a follower confirms the leader (rules 6, 23, 48)."""

from __future__ import annotations

import dataclasses
import math
import random

import pytest
from core_servers import (
    acknowledge,
    configuration,
    from_peer,
    log_of,
    make_candidate,
    make_leader,
    make_raft,
    only,
    pass_time,
    sent,
    step,
    write,
)
from rule_helpers import (
    answer_round,
    change,
    everyone_acknowledges,
    following,
    has_lease,
    only_voter,
    receive_heartbeat,
    retune,
    shape,
    vote_request,
    would_vote,
)

from geraft.core import reads
from geraft.core.effects import (
    Effect,
    LeaderConfirmed,
    LeaderLost,
    Persist,
    ProposalAccepted,
    ProposalRefused,
    ReadConfirmed,
    ReadRefused,
    RefusalReason,
)
from geraft.core.entries import VOTING_DISABLED, Ballot, EntryId, EntryKind
from geraft.core.events import (
    ChangeMembership,
    PeerExited,
    ProcessHealth,
    Propose,
    ReadRequested,
    Tick,
    TransferRequested,
)
from geraft.core.membership import AddServer, Configuration, RemoveServer
from geraft.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    ReadIndexAnswer,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from geraft.core.raft import Raft, Settings

PATIENT = {"election_timeout_seconds": 4.0, "heartbeat_interval_seconds": 0.4}
"""Settings under which followers grant leases of four seconds."""


def restart(raft: Raft, ballot: Ballot) -> Raft:
    """Restart the server with this ballot on its disk, and a short election timeout."""
    return Raft(
        id=raft.id,
        store_id=raft.store_id,
        ballot=ballot,
        log=log_of([2]),
        settings=Settings(election_timeout_seconds=0.5),
        rng=random.Random(1),
        now_seconds=raft.now,
    )


def heartbeat_round(leader: Raft, follower: Raft) -> list[Effect]:
    """Deliver a heartbeat of the leader to the follower, and its reply, without delay. Return the follower's effects.

    Both servers have the id "1", so each message gets another sender.
    """
    leader.leadership.leases_wanted_until_seconds = math.inf
    heartbeats = sent(step(leader, ReadRequested(token=99)), Heartbeat, "2")
    request = dataclasses.replace(heartbeats[-1], sender="3", sender_store="s3", commit_index=0)
    effects = step(follower, request)
    (reply,) = sent(effects, HeartbeatReply)
    step(leader, dataclasses.replace(reply, sender="2", sender_store="s2"))
    return effects


def lease_reply(raft: Raft, peer: str) -> HeartbeatReply:
    """The peer's reply to the newest round, which grants a lease of one second."""
    return from_peer(HeartbeatReply, peer, term=raft.term, round=raft.leadership.round, silent_seconds=1.0)


# 6: reads -------------------------------------------------------------------------------------------------------------


def test_rule_06_read_waits_for_an_entry_of_our_own_term() -> None:
    """Before that, a leader may not know all entries that its predecessor has committed."""
    raft = make_leader([2], matched="")
    for peer in "23":
        step(raft, lease_reply(raft, peer))  # so it would hold a lease
    for lease in (False, True):
        assert only(step(raft, ReadRequested(token=int(lease), lease=lease)), ReadConfirmed) == []
    for peer in "23":
        assert only(step(raft, lease_reply(raft, peer)), ReadConfirmed) == []


def test_rule_06_read_needs_a_round_that_started_after_it() -> None:
    raft = make_leader()
    earlier = raft.leadership.round
    assert only(step(raft, ReadRequested(token=1)), ReadConfirmed) == []
    assert step(raft, from_peer(HeartbeatReply, term=3, round=earlier)) == []
    confirmed = step(raft, from_peer(HeartbeatReply, term=3, round=earlier + 1))
    assert confirmed == [ReadConfirmed(tokens=(1,), read_index=2)]


def test_rule_06_read_requested_during_a_round_needs_the_next_one() -> None:
    raft = make_leader()
    step(raft, ReadRequested(token=1))
    round = raft.leadership.round
    step(raft, ReadRequested(token=2))
    effects = step(raft, from_peer(HeartbeatReply, term=3, round=round))
    assert only(effects, ReadConfirmed) == [ReadConfirmed(tokens=(1,), read_index=2)]


def test_rule_06_a_lease_ends_before_any_follower_may_vote() -> None:
    leader, follower = make_leader(now=100.0), make_raft(ballot=Ballot(3), now=100.0)
    heartbeat_round(leader, follower)
    while only(step(leader, ReadRequested(token=1, lease=True)), ReadConfirmed):
        for raft in (leader, follower):
            step(raft, Tick(now_seconds=raft.now + 0.01))
        refused = sent(step(follower, vote_request(4, EntryId(9, 9))), RequestVoteReply)
        assert [reply.granted for reply in refused] == [False]
    assert 100.85 < leader.now < 100.95, "a tenth of the election timeout before the granted lease ends"


def test_rule_06_late_reply_counts_from_the_sending_of_its_own_round() -> None:
    """The follower may have counted its lease since then; later rounds have not reached it."""
    leader = make_leader(now=100.0)
    first = leader.leadership.round
    pass_time(leader, 0.5)
    assert leader.leadership.round > first
    step(leader, from_peer(HeartbeatReply, term=3, round=first, silent_seconds=1.0))
    while has_lease(leader):
        step(leader, Tick(now_seconds=leader.now + 0.01))
    assert leader.now == pytest.approx(100.9, abs=0.02)


@pytest.mark.parametrize("leaders_timeout_seconds", [0.5, 1.0, 4.0])
def test_rule_06_lease_lasts_as_long_as_the_follower_grants(leaders_timeout_seconds: float) -> None:
    """While a cluster is being tuned, its nodes have different election timeouts."""
    leader, follower = make_leader(now=100.0), make_raft(ballot=Ballot(3), now=100.0)
    retune(leader, election_timeout_seconds=leaders_timeout_seconds)
    heartbeat_round(leader, follower)
    while has_lease(leader):
        for raft in (leader, follower):
            step(raft, Tick(now_seconds=raft.now + 0.01))
        refused = sent(step(follower, vote_request(4, EntryId(9, 9))), RequestVoteReply)
        assert [reply.granted for reply in refused] == [False]
    least = min(leaders_timeout_seconds, 1.0)
    assert leader.now == pytest.approx(100.0 + 0.9 * least, abs=0.02)


@pytest.mark.parametrize("heard_again", [False, True])
def test_rule_06_lower_election_timeout_does_not_shorten_a_granted_lease(heard_again: bool) -> None:
    """The follower neither votes nor campaigns while a lease rests on it."""
    leader, follower = make_leader(now=100.0, **PATIENT), make_raft(ballot=Ballot(3), now=100.0, **PATIENT)
    heartbeat_round(leader, follower)
    retune(follower, election_timeout_seconds=0.5)
    if heard_again:
        step(follower, Tick(now_seconds=follower.now + 0.05))
        heartbeat_round(leader, follower)
    while has_lease(leader):
        for raft in (leader, follower):
            effects = step(raft, Tick(now_seconds=raft.now + 0.05))
        assert sent(effects, RequestVote) == [], f"it campaigns at {follower.now}"
        refused = sent(step(follower, vote_request(4, EntryId(9, 9))), RequestVoteReply)
        assert [reply.granted for reply in refused] == [False]
    assert leader.now > 103.5
    assert sent(pass_time(follower, 5.0), RequestVote), "the lease ends"


@pytest.mark.parametrize("is_written", [False, True])
def test_rule_06_lease_is_no_longer_than_a_restart_respects(is_written: bool) -> None:
    """Whatever its settings are after the restart: the granted lease is in the ballot on disk."""
    on_disk = Ballot(3, silent_seconds=0.7)
    leader, follower = make_leader(now=100.0, **PATIENT), make_raft(ballot=on_disk, now=100.0, **PATIENT)
    effects = heartbeat_round(leader, follower)
    if is_written:
        write(follower, effects)
        (persist,) = only(effects, Persist)
        assert persist.ballot is not None
        on_disk = persist.ballot
    heartbeat_round(leader, follower)
    restarted = restart(follower, on_disk)
    while has_lease(leader):
        for raft in (leader, restarted):
            step(raft, Tick(now_seconds=raft.now + 0.01))
        refused = sent(step(restarted, vote_request(4, EntryId(9, 9))), RequestVoteReply)
        assert [reply.granted for reply in refused] == [False]
    assert leader.now == pytest.approx(100.0 + 0.9 * (4.0 if is_written else 0.7), abs=0.02)


def test_rule_06_later_ballot_keeps_a_granted_lease() -> None:
    """It is shorter by the time that has passed since."""
    raft = make_raft(ballot=Ballot(3), now=100.0, **PATIENT)
    step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=1))
    retune(raft, election_timeout_seconds=0.5)
    step(raft, Tick(now_seconds=101.0))
    (persist,) = only(step(raft, from_peer(Heartbeat, "3", term=4, commit_index=0, round=1)), Persist)
    assert persist.ballot == Ballot(4, "", 4.0)
    step(raft, Tick(now_seconds=102.5))
    (persist,) = only(step(raft, from_peer(Heartbeat, "2", term=5, commit_index=0, round=1)), Persist)
    assert persist.ballot == Ballot(5, "", 2.5)


def test_rule_06_granted_lease_is_counted_from_the_next_tick() -> None:
    """The last tick may be older than the heartbeat, and the leader counts from when it sent that."""
    raft = following(2)
    step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=2))
    step(raft, Tick(now_seconds=100.2))
    for now, granted in ((101.1, False), (101.2, True)):
        step(raft, Tick(now_seconds=now))
        effects = step(raft, vote_request(4, EntryId(3, 9), pre_vote=True))
        assert [reply.granted for reply in sent(effects, RequestVoteReply)] == [granted]


def test_rule_06_transfer_ends_the_lease() -> None:
    raft = make_leader()
    step(raft, lease_reply(raft, "2"))
    step(raft, TransferRequested(token=1, target="2"))
    assert only(step(raft, ReadRequested(token=2, lease=True)), ReadConfirmed) == []


def test_rule_06_removed_leader_has_no_lease() -> None:
    """The last remaining voter elects itself, and respects no lease when it restarts."""
    raft = make_leader()
    change(raft, RemoveServer(id="1"))
    pass_time(raft, 0.15)
    for peer in "23":
        step(raft, from_peer(HeartbeatReply, peer, term=3, round=raft.leadership.round, silent_seconds=1.0))
    assert only(step(raft, ReadRequested(token=1, lease=True)), ReadConfirmed) == []
    for peer in "23":  # a round confirms it as ever
        effects = step(raft, from_peer(HeartbeatReply, peer, term=3, round=raft.leadership.round, silent_seconds=1.0))
    assert only(effects, ReadConfirmed) == [ReadConfirmed(tokens=(1,), read_index=raft.commit_index)]


def test_rule_06_no_other_server_leads_before_the_exclusive_lease_ends() -> None:
    """So work that only the leader may do can end in time."""
    leader, follower = make_leader(now=100.0), make_raft(ballot=Ballot(3), now=100.0)
    heartbeat_round(leader, follower)
    assert only(step(leader, Tick(now_seconds=100.01)), LeaderConfirmed) == [LeaderConfirmed(term=3)]
    lost: list[LeaderLost] = []
    while not lost:
        lost = only(step(leader, Tick(now_seconds=leader.now + 0.01)), LeaderLost)
    assert lost[0].seconds_left == pytest.approx(0.3, abs=0.02)
    step(follower, Tick(now_seconds=leader.now + lost[0].seconds_left))
    refused = sent(step(follower, vote_request(4, EntryId(9, 9))), RequestVoteReply)
    assert [reply.granted for reply in refused] == [False]


def test_rule_06_transfer_target_is_asked_after_the_exclusive_lease() -> None:
    """The target may be elected before the followers' leases end."""
    raft = make_leader()
    step(raft, ProcessHealth(needs_exclusive_lease=True))
    step(raft, lease_reply(raft, "2"))
    assert only(pass_time(raft, 0.05), LeaderConfirmed)
    effects = step(raft, TransferRequested(token=1, target="2"))
    (lost,) = only(effects, LeaderLost)
    assert effects[0] is lost and sent(effects, TimeoutNow) == []
    until = raft.now + lost.seconds_left
    while not sent(step(raft, Tick(now_seconds=raft.now + 0.01)), TimeoutNow):
        assert raft.now < until + 0.1
    assert raft.now >= until > 100.25


def leader_with_exclusive_lease(voters: str = "123") -> Raft:
    """A leader with an exclusive lease, on which work in its process relies."""
    raft = make_leader(log=log_of(first=configuration(voters)))
    step(raft, ProcessHealth(needs_exclusive_lease=True))
    step(raft, lease_reply(raft, "2"))
    assert only(pass_time(raft, 0.05), LeaderConfirmed) and raft.leadership.exclusive_lease_in_use
    return raft


def test_rule_06_leader_that_hands_over_serves_no_more_lease_reads() -> None:
    """Reads under the lease use the announced time, but the target may lead at once if no work relies on the lease."""
    raft = make_leader()
    step(raft, ReadRequested(token=1, lease=True))
    step(raft, lease_reply(raft, "2"))
    assert only(pass_time(raft, 0.05), LeaderConfirmed)
    while not (lost := only(step(raft, Tick(now_seconds=raft.now + 0.01)), LeaderLost)):
        pass
    until = raft.now + lost[0].seconds_left
    assert raft.leadership.exclusive_until_seconds == pytest.approx(until)
    assert sent(step(raft, TransferRequested(token=2, target="2")), TimeoutNow)
    assert raft.leadership.exclusive_until_seconds <= raft.now < until


def test_rule_06_leader_that_hands_over_accepts_writes_until_its_exclusive_lease_ends() -> None:
    """Work under the lease continues until then. New work cannot start."""
    raft = leader_with_exclusive_lease()
    until = raft.leadership.exclusive_until_seconds
    effects = step(raft, TransferRequested(token=1, target="2"))
    assert raft.leadership.exclusive_until_seconds == -math.inf
    assert only(effects, LeaderLost) == [LeaderLost(term=3, seconds_left=pytest.approx(until - raft.now))]
    while raft.now < until:
        assert sent(effects, TimeoutNow) == []
        effects = step(raft, Propose(token=2, commands=(b"x",)))
        assert only(effects, ProposalAccepted)
        write(raft, effects)
        everyone_acknowledges(raft, "2")
        effects = step(raft, Tick(now_seconds=raft.now + 0.01))
    assert sent(effects, TimeoutNow, "2")
    assert only(step(raft, Propose(token=3, commands=(b"x",))), ProposalRefused)


def test_rule_06_deposed_leader_withholds_votes_until_its_exclusive_lease_ends() -> None:
    """Otherwise its vote and that of a follower without a granted lease would be a majority."""
    raft = leader_with_exclusive_lease()
    until = raft.leadership.exclusive_until_seconds
    effects = step(raft, from_peer(HeartbeatReply, "3", term=4, round=0))
    assert effects[0] == LeaderLost(term=3, seconds_left=pytest.approx(until - raft.now))
    write(raft, effects)
    while raft.now < until:
        (refused,) = sent(step(raft, vote_request(5, EntryId(9, 9), "3")), RequestVoteReply)
        assert not refused.granted
        assert sent(step(raft, Tick(now_seconds=raft.now + 0.01)), RequestVote) == []
    effects = step(raft, vote_request(5, EntryId(9, 9), "3", pre_vote=True))
    assert [reply.granted for reply in sent(effects, RequestVoteReply)] == [True]


def test_rule_06_exclusive_lease_of_the_only_voter_is_kept_when_voters_are_added() -> None:
    raft = only_voter(needs_exclusive_lease=True)
    until = raft.leadership.exclusive_until_seconds
    assert raft.now < until <= raft.now + 1.0
    effects = change(raft, AddServer(id="2", address="2.test:1", store_id="s2"))
    effects += everyone_acknowledges(raft, "2")
    assert shape(raft.configuration) == ("12", "", ""), "which elect no leader without us"
    assert only(effects, LeaderLost) == [LeaderLost(term=raft.term, seconds_left=pytest.approx(until - raft.now))]
    everyone_acknowledges(raft, "2")
    change(raft, AddServer(id="3", address="3.test:1", store_id="s3"), 51)
    everyone_acknowledges(raft, "23")
    assert shape(raft.configuration) == ("12", "3", ""), "2 and 3 could elect one of them, and have granted no lease"
    while raft.now < until:
        assert shape(raft.configuration) == ("12", "3", "")
        for peer in "23":
            answer_round(raft, peer)
        pass_time(raft, 0.01, 0.01)
    assert shape(raft.configuration) == ("123", "", "")


def test_rule_06_unused_exclusive_lease_ends_when_voters_are_added() -> None:
    """Each read checks the lease again, so no time has to be kept."""
    raft = only_voter(needs_exclusive_lease=False)
    until = raft.leadership.exclusive_until_seconds
    pass_time(raft, 0.01, 0.001)
    assert raft.leadership.exclusive_until_seconds > until
    change(raft, AddServer(id="2", address="2.test:1", store_id="s2"))
    everyone_acknowledges(raft, "2")
    assert shape(raft.configuration) == ("12", "", "")
    assert raft.leadership.exclusive_until_seconds == -math.inf


def test_rule_06_leader_is_removed_after_its_exclusive_lease() -> None:
    """A single remaining voter needs no other vote, and respects no lease if it restarts."""
    raft = leader_with_exclusive_lease("12")
    until = raft.leadership.exclusive_until_seconds
    effects = step(raft, ChangeMembership(token=50, change=RemoveServer(id="1"), timeout_seconds=30.0))
    assert effects == [LeaderLost(term=3, seconds_left=pytest.approx(until - raft.now))]
    while raft.now < until:
        assert shape(raft.configuration) == ("12", "", "")
        step(raft, lease_reply(raft, "2"))
        assert not only(pass_time(raft, 0.01, 0.01), LeaderConfirmed)
    assert shape(raft.configuration) == ("2", "", "")


def test_rule_06_exclusive_lease_needs_a_committed_entry_of_the_term() -> None:
    """Otherwise reads under the lease could miss entries that an earlier leader has committed."""
    raft = make_leader(matched="")
    step(raft, ProcessHealth(needs_exclusive_lease=True))
    step(raft, lease_reply(raft, "2"))
    assert only(pass_time(raft, 0.05), LeaderConfirmed) == []
    assert raft.leadership.exclusive_until_seconds == -math.inf
    everyone_acknowledges(raft, "2")
    assert only(pass_time(raft, 0.05), LeaderConfirmed) == [LeaderConfirmed(term=3)]


def test_rule_06_step_down_refuses_waiting_reads() -> None:
    raft = make_leader()
    step(raft, ReadRequested(token=1))
    effects = step(raft, from_peer(HeartbeatReply, term=4, round=0))
    assert ReadRefused(tokens=(1,), reason=RefusalReason.STEPPED_DOWN) in effects


@pytest.mark.parametrize("ticks", [0, 1])
def test_rule_06_lease_survives_the_exit_of_the_leader(ticks: int) -> None:
    """Perhaps only its connections are closed, and it still answers reads under its lease."""
    raft = make_raft(ballot=Ballot(3))
    receive_heartbeat(raft, lease_seconds=1.0)
    for _ in range(ticks):
        step(raft, Tick(now_seconds=raft.now + 0.01))
    step(raft, PeerExited(peer="2"))
    assert not would_vote(raft)
    assert sent(pass_time(raft, 0.95), RequestVote) == []
    pass_time(raft, 0.15)
    assert would_vote(raft)


def test_rule_06_lease_is_granted_only_on_request() -> None:
    leader, follower = make_leader(), make_raft(ballot=Ballot(3))
    asked = [beat.lease_seconds for beat in sent(pass_time(leader, 0.2), Heartbeat, "2")]
    assert asked and set(asked) == {0.0}
    step(leader, ReadRequested(token=1, lease=True))
    asked = [beat.lease_seconds for beat in sent(pass_time(leader, 0.2), Heartbeat, "2")]
    assert asked and set(asked) == {1.0}
    for wanted in (0.0, 0.5):
        effects = step(follower, from_peer(Heartbeat, term=3, commit_index=0, round=1, lease_seconds=wanted))
        assert [reply.silent_seconds for reply in sent(effects, HeartbeatReply)] == [wanted]


# 23: a follower confirms its leader -----------------------------------------------------------------------------------


def read_index_for(raft: Raft, sender: str = "2") -> int:
    return reads.answer_follower(raft, sender, f"s{sender}", raft.term).read_index


def leader_of(members: Configuration) -> Raft:
    """A leader with a committed no-op that has heard from all members of this configuration."""
    raft = make_leader()
    raft.append_own(EntryKind.CONFIGURATION, (b"",), members)
    raft.peers.store_ids |= {id: f"s{id}" for id in members.members}
    for id in raft.leadership.progress:
        acknowledge(raft, raft.leadership.noop_index, id)
    return raft


def test_rule_23_question_confirms_only_the_leader_of_its_term() -> None:
    """A follower in term 4 may have elected another leader. The log of one in term 2 may differ from ours."""
    raft = make_leader()
    assert reads.answer_follower(raft, "2", "s2", 3) == ReadIndexAnswer(3, commit_index=2, read_index=2)
    for term in (2, 4):
        assert reads.answer_follower(raft, "2", "s2", term) == ReadIndexAnswer(term)
    assert reads.answer_follower(make_candidate(), "2", "s2", 3) == ReadIndexAnswer(3)


@pytest.mark.parametrize(
    ("members", "confirming"),
    [
        (configuration("123"), "23"),
        (configuration("1234"), ""),
        (configuration("12345"), ""),
        (configuration("123", learners="4"), "23"),
        (configuration("124", outgoing="123"), "2"),
        (configuration("145", outgoing="123"), ""),
        (configuration("234"), ""),
        (configuration("12"), "2"),
    ],
    ids=["three", "four", "five", "learner", "joint", "disjoint", "removed leader", "removed follower"],
)
def test_rule_23_leader_and_follower_must_be_a_quorum(members: Configuration, confirming: str) -> None:
    raft = leader_of(members)
    assert "".join(id for id in "2345" if read_index_for(raft, id)) == confirming


def test_rule_23_question_waits_for_an_entry_of_the_leaders_term() -> None:
    """Before that, the leader may not know all entries that its predecessor has committed."""
    raft = make_leader([2, 2], matched="")
    step(raft, from_peer(AppendEntriesReply, term=3, match_index=2))
    raft.commit_to(2)
    assert reads.answer_follower(raft, "2", "s2", 3) == ReadIndexAnswer(3, commit_index=2)


def test_rule_48_leader_names_no_index_to_a_follower_that_has_accepted_no_probe() -> None:
    raft = make_leader(matched="3")
    assert reads.answer_follower(raft, "3", "s3", 3) == ReadIndexAnswer(3, commit_index=2, read_index=2)
    assert reads.answer_follower(raft, "2", "s2", 3) == ReadIndexAnswer(3)


def test_rule_23_question_of_another_store_confirms_nothing() -> None:
    for store_id in ("another", "s3"):
        assert reads.answer_follower(make_leader(), "2", store_id, 3).read_index == 0


def test_rule_23_question_of_a_member_with_lost_data_confirms_nothing() -> None:
    raft = make_leader()
    raft.peers.with_lost_data.add("2")
    assert (read_index_for(raft, "2"), read_index_for(raft, "3")) == (0, 2)


def test_rule_23_leader_in_quarantine_confirms_no_question() -> None:
    raft = make_leader()
    raft.app.diverged = True
    assert read_index_for(raft) == 0


def test_rule_23_follower_confirms_only_after_a_heartbeat_has_checked_its_store() -> None:
    """An append does not show that the store is an older copy, which may lack a vote in a later term."""
    raft = make_raft(ballot=Ballot(3))
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(1, 1), batches=(), commit_index=0))
    assert (raft.leader_id, reads.confirming_term(raft)) == ("2", 0)
    step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=1))
    assert reads.confirming_term(raft) == 3


def test_rule_23_follower_with_lost_data_confirms_no_leader() -> None:
    raft = make_raft(ballot=Ballot(3, VOTING_DISABLED))
    step(raft, from_peer(Heartbeat, term=3, commit_index=0, round=1))
    assert reads.confirming_term(raft) == 0
