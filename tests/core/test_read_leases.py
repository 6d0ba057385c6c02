"""Read leases (docs/internals/hazards.md, rule 33), one rule at a time. Server 1 is the one under test."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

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
    sent,
    step,
    write,
)

from geraft.core import read_leases
from geraft.core.effects import Effect, Persist
from geraft.core.election import start_vote
from geraft.core.entries import EntryId
from geraft.core.events import (
    AppStateDiverged,
    ChangeMembership,
    HeartbeatRequested,
    PeerExited,
    Propose,
    ReadLeaseGivenUp,
    ReadLeaseWanted,
    ReadRequested,
    Tick,
)
from geraft.core.membership import Configuration, RemoveServer
from geraft.core.messages import (
    AcknowledgedState,
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    ReadLeaseGrant,
    RequestVoteReply,
)
from geraft.core.raft import Raft

LEASE_SECONDS = 0.432


def switched_on(voters: str = "123", learners: str = "") -> Configuration:
    return replace(configuration(voters, learners), has_read_leases=True)


def elected(raft: Raft, matched: str) -> Raft:
    """Elect the server with the votes of all, and let those of `matched` acknowledge its no-op."""
    start_vote(raft)
    write(raft, write(raft, raft.finish_step()))  # the only voter leads at once, and writes its no-op
    for peer in sorted(raft.configuration.voter_ids - {"1"}):
        write(raft, step(raft, from_peer(RequestVoteReply, peer, term=raft.term, granted=True)))
    for peer in matched:
        acknowledge(raft, raft.leadership.noop_index - 1, peer)
        acknowledge(raft, raft.leadership.noop_index, peer)
    return raft


def leader_with_leases(voters: str = "123", learners: str = "") -> Raft:
    return elected(make_raft(log=log_of(first=switched_on(voters, learners))), voters[1:] + learners)


def tick(raft: Raft, seconds: float) -> list[Effect]:
    return step(raft, Tick(now_seconds=raft.now + seconds))


def heartbeats(raft: Raft, seconds: float = 0.0) -> dict[str, ReadLeaseGrant | None]:
    """Let the time pass, start a round of heartbeats, and return its grants by follower."""
    step(raft, HeartbeatRequested())
    effects = tick(raft, seconds)
    return {id: sent(effects, Heartbeat, id)[0].read_lease for id in raft.leadership.progress}


def reply(raft: Raft, peer: str, *, asks: bool = False, **fields: Any) -> list[Effect]:
    fields = {"round": raft.leadership.round, "lease_asked_us": int(raft.now * 1e6) if asks else 0, **fields}
    return step(raft, from_peer(HeartbeatReply, peer, term=raft.term, **fields))


def grant_to(raft: Raft, holder: str, others: str = "2") -> ReadLeaseGrant | None:
    heartbeats(raft)
    for peer in others:
        reply(raft, peer)
    reply(raft, holder, asks=True)
    return heartbeats(raft)[holder]


def propose(raft: Raft, acknowledged_by: str = "2") -> int:
    write(raft, step(raft, Propose(token=1, commands=(b"x",))))
    for peer in acknowledged_by:
        acknowledge(raft, raft.log.last_entry.index, peer)
    return raft.log.last_entry.index


def heartbeat_to(raft: Raft, grant: ReadLeaseGrant | None = None, term: int = 2) -> int:
    """Pass a heartbeat to a follower, and return the request in its reply."""
    effects = step(raft, from_peer(Heartbeat, term=term, commit_index=1, round=1, read_lease=grant))
    after_disk = [send for persist in only(effects, Persist) for send in persist.then]
    return sent([*effects, *after_disk], HeartbeatReply)[0].lease_asked_us


def holder() -> tuple[Raft, ReadLeaseGrant]:
    raft = make_raft(log=log_of(first=switched_on()))
    step(raft, ReadLeaseWanted())
    grant = ReadLeaseGrant(heartbeat_to(raft), 0.4, 1)
    tick(raft, 0.1)
    heartbeat_to(raft, grant)
    assert read_leases.held_until_seconds(raft) == pytest.approx(100.4)
    return raft, grant


# 1: the length of a lease


@pytest.mark.parametrize(("voters", "learners", "others"), [("123", "", ""), ("123", "4", "2"), ("1234", "", "2")])
def test_rule_33_lease_needs_a_round_that_a_quorum_has_answered(voters: str, learners: str, others: str) -> None:
    raft = leader_with_leases(voters, learners)
    asker = (voters + learners)[-1]
    if others:
        assert grant_to(raft, asker, others="") is None
    assert grant_to(raft, asker, others) == (100_000_000, pytest.approx(LEASE_SECONDS), 2)


def test_rule_33_request_that_arrives_late_gets_a_shorter_lease() -> None:
    raft = leader_with_leases()
    heartbeats(raft)
    sent_round = raft.leadership.round
    tick(raft, 0.09)
    reply(raft, "3", asks=True, round=sent_round)
    assert heartbeats(raft)["3"].seconds == pytest.approx(LEASE_SECONDS - 0.09)
    assert read_leases.held_until_seconds(raft) == pytest.approx(100 + LEASE_SECONDS)


def test_rule_33_follower_ignores_a_grant_for_a_request_of_another_process() -> None:
    raft = make_raft(log=log_of(first=switched_on()))
    step(raft, ReadLeaseWanted())
    asked_us = heartbeat_to(raft)
    heartbeat_to(raft, ReadLeaseGrant(asked_us + 1, 0.4, 1))
    assert read_leases.held_until_seconds(raft) == -math.inf


def test_rule_33_member_with_lost_data_confirms_no_lease() -> None:
    raft = leader_with_leases()
    heartbeats(raft)
    reply(raft, "2", lost_data=True)
    assert read_leases.held_until_seconds(raft) == -math.inf


def test_rule_33_follower_takes_no_lease_that_is_longer_than_the_wait() -> None:
    raft, grant = holder()
    heartbeat_to(raft, grant._replace(seconds=60.0))
    assert read_leases.held_until_seconds(raft) == pytest.approx(100 + read_leases.WAIT_SECONDS)


def test_only_voter_renews_its_lease_without_replies() -> None:
    raft = leader_with_leases("1")
    heartbeats(raft, 0.2)
    assert read_leases.held_until_seconds(raft) == pytest.approx(100.2 + LEASE_SECONDS)


# 2: commits wait for holders


def test_rule_33_leader_commits_only_what_the_holder_has_acknowledged() -> None:
    raft = leader_with_leases()
    assert grant_to(raft, "3")
    index = propose(raft)
    assert raft.commit_index == index - 1
    acknowledge(raft, index, "3")
    assert raft.commit_index == index


def test_rule_33_commit_waits_for_the_whole_lease_of_a_holder_whose_process_has_ended() -> None:
    raft = leader_with_leases()
    grant_to(raft, "3")
    index = propose(raft)
    step(raft, PeerExited(peer="3"))
    tick(raft, 0.49)
    assert raft.commit_index == index - 1
    tick(raft, 0.02)
    assert raft.commit_index == index


def test_rule_33_only_a_reply_after_the_grant_returns_the_lease() -> None:
    raft = leader_with_leases()
    heartbeats(raft)
    first_round = raft.leadership.round
    heartbeats(raft)
    reply(raft, "3", asks=True, round=first_round)
    assert heartbeats(raft)["3"]
    index = propose(raft)
    reply(raft, "3", round=first_round + 1)
    tick(raft, 0.0)
    assert raft.commit_index == index - 1
    reply(raft, "3")
    tick(raft, 0.0)
    assert raft.commit_index == index


@pytest.mark.parametrize("kind", [HeartbeatReply, AppendEntriesReply])
def test_rule_33_another_store_with_the_id_of_a_removed_holder_does_not_end_the_wait(kind: type[Any]) -> None:
    """The workers of the old store may still use its lease."""
    raft = leader_with_leases()
    assert grant_to(raft, "3")
    write(raft, step(raft, ChangeMembership(token=1, change=RemoveServer(id="3"), timeout_seconds=5.0)))
    index = raft.log.configuration_index
    acknowledge(raft, index, "2")
    fields = {"round": raft.leadership.round} if kind is HeartbeatReply else {"match_index": index}
    step(raft, kind(sender="3", sender_store="new", term=raft.term, **fields))
    tick(raft, 0.49)
    assert raft.commit_index < index
    tick(raft, 0.02)
    assert raft.commit_index == index


def test_follower_that_lags_gets_no_lease() -> None:
    raft = leader_with_leases()
    propose(raft)
    assert grant_to(raft, "3") is None


def run_with_holder(raft: Raft, seconds: float, delay_seconds: float) -> list[float]:
    """Write all the time, while server 3 acknowledges late. Return the length of each time in which it was refused."""
    refusals: dict[float, float] = {}
    until = raft.now + seconds
    while raft.now < until:
        grant_to(raft, "3")
        index = propose(raft)
        for _ in range(round(delay_seconds / 0.02)):
            tick(raft, 0.02)
        acknowledge(raft, index, "3")
        refused_until = raft.leadership.holders.by_id["3"].refused_until_seconds
        if refused_until > raft.now:
            refusals.setdefault(refused_until, refused_until - raft.now)
            assert grant_to(raft, "3") is None
    return [round(length) for length in refusals.values()]


def test_slow_holder_is_refused_for_a_growing_time() -> None:
    assert run_with_holder(leader_with_leases(), 12.0, delay_seconds=0.06) == [1, 2, 4, 8]


def test_distant_holder_keeps_its_lease() -> None:
    assert run_with_holder(leader_with_leases(), 12.0, delay_seconds=0.02) == []


def test_pause_of_the_leader_does_not_count_against_a_holder() -> None:
    raft = leader_with_leases()
    grant_to(raft, "3")
    index = propose(raft)
    tick(raft, 0.3)
    acknowledge(raft, index, "3")
    assert grant_to(raft, "3")


# 3: the index of a read


def test_rule_33_follower_reads_wait_for_its_whole_log_and_for_the_index_of_the_grant() -> None:
    raft, grant = holder()
    step(raft, from_peer(AppendEntries, term=2, prev=EntryId(1, 1), batches=(batch(2, 2),), commit_index=1))
    assert (raft.commit_index, read_leases.read_index(raft)) == (1, 2)
    heartbeat_to(raft, grant._replace(commit_index=5))
    assert read_leases.read_index(raft) == 5


def test_rule_33_leader_reads_wait_for_its_commit_index() -> None:
    raft = leader_with_leases()
    index = propose(raft)
    propose(raft, acknowledged_by="")
    assert raft.last_applied < read_leases.read_index(raft) == index


def test_rule_33_follower_that_may_have_entries_of_an_earlier_leader_gets_no_lease() -> None:
    """The leader may replace these entries, and the lease file would not examine their successors."""
    raft = elected(make_raft(log=log_of(first=switched_on())), matched="2")
    reply(raft, "3", asks=True)
    acknowledge(raft, 1, "3")
    assert raft.commit_index == raft.leadership.noop_index
    heartbeats(raft)
    reply(raft, "2")
    assert heartbeats(raft)["3"] is None
    acknowledge(raft, raft.leadership.noop_index, "3")
    assert heartbeats(raft)["3"]


# 4: the end of a lease


def test_rule_33_holder_drops_its_lease_in_a_new_term() -> None:
    raft, _ = holder()
    heartbeat_to(raft, term=3)
    assert read_leases.held_until_seconds(raft) == -math.inf


def test_rule_33_holder_drops_its_lease_and_late_grants_with_a_new_configuration() -> None:
    raft, _ = holder()
    tick(raft, 0.1)
    late = ReadLeaseGrant(heartbeat_to(raft), 0.4, 1)
    entry = configuration_batch(2, 2, configuration())
    write(raft, step(raft, from_peer(AppendEntries, term=2, prev=EntryId(1, 1), batches=(entry,), commit_index=1)))
    heartbeat_to(raft)
    heartbeat_to(raft, late)
    assert read_leases.held_until_seconds(raft) == -math.inf


def test_rule_33_holder_drops_its_lease_before_it_returns_it() -> None:
    raft, grant = holder()
    step(raft, ReadLeaseGivenUp())
    assert heartbeat_to(raft, grant) == 0
    assert (read_leases.held_until_seconds(raft), raft.read_lease.is_returned) == (-math.inf, True)


def test_rule_33_server_in_quarantine_has_no_lease() -> None:
    raft, _ = holder()
    step(raft, AppStateDiverged(index=1))
    assert read_leases.held_until_seconds(raft) == -math.inf


def test_rule_33_learner_that_has_lost_acknowledged_entries_takes_no_lease() -> None:
    """The leader would commit these entries without waiting for the learner."""
    raft, grant = holder()
    acknowledged = AcknowledgedState("s1", EntryId(2, 2), counted=False)
    step(raft, from_peer(Heartbeat, term=2, commit_index=1, round=2, acknowledged=acknowledged, read_lease=grant))
    assert (read_leases.held_until_seconds(raft), raft.lost_data) == (-math.inf, False)


# 5: a new leader


@pytest.mark.parametrize(("learners", "matched"), [("", "2"), ("4", "23")])
def test_rule_33_new_leader_waits_for_a_silent_member(learners: str, matched: str) -> None:
    raft = make_leader(log=log_of(first=switched_on("123", learners)), matched=matched)
    tick(raft, 0.49)
    assert raft.commit_index < raft.leadership.noop_index
    tick(raft, 0.02)
    assert raft.commit_index == raft.leadership.noop_index


def test_new_leader_commits_once_all_members_have_answered() -> None:
    raft = leader_with_leases("123", "4")
    assert raft.commit_index == raft.leadership.noop_index


def test_rule_33_new_leader_waits_for_a_member_whose_removal_may_not_be_committed() -> None:
    log = log_of(first=switched_on("123", "4"))
    log.append(configuration_batch(2, 2, configuration()))
    raft = make_leader(log=log)
    assert raft.commit_index < raft.leadership.noop_index


@pytest.mark.parametrize("replaced_id", ["1", "3"])
def test_rule_33_leader_of_a_recovered_cluster_waits_for_the_old_stores(replaced_id: str) -> None:
    old = switched_on()
    voters = tuple(member._replace(store_id="lost") if member.id == replaced_id else member for member in old.voters)
    log = log_of(first=replace(old, voters=voters))
    log.append(configuration_batch(2, 2, configuration()))
    raft = make_leader(log=log)
    assert raft.commit_index < raft.leadership.noop_index


# 6: the switch


def test_rule_33_first_lease_follows_the_commit_of_the_switch() -> None:
    raft = make_leader()
    assert grant_to(raft, "3") is None
    assert raft.configuration.has_read_leases
    assert grant_to(raft, "3") is None
    acknowledge(raft, raft.log.configuration_index, "2")
    acknowledge(raft, raft.log.configuration_index, "3")
    assert grant_to(raft, "3")


def test_rule_33_removed_member_gets_no_lease_and_its_last_one_is_respected() -> None:
    raft = leader_with_leases("123", "4")
    assert grant_to(raft, "4")
    write(raft, step(raft, ChangeMembership(token=1, change=RemoveServer(id="4"), timeout_seconds=5.0)))
    index = raft.log.configuration_index
    acknowledge(raft, index, "2")
    assert raft.commit_index < index
    acknowledge(raft, index, "4")
    assert raft.commit_index == index
    assert raft.configuration.has_read_leases
    assert grant_to(raft, "4") is None


def test_rule_33_leader_takes_no_lease_while_leases_are_switched_off() -> None:
    raft = make_leader()
    heartbeats(raft)
    reply(raft, "2")
    assert read_leases.held_until_seconds(raft) == -math.inf


def test_rule_33_leader_takes_no_lease_before_it_has_committed_an_entry_of_its_term() -> None:
    raft = make_raft(log=log_of(first=switched_on()))
    heartbeat_to(raft)
    assert raft.commit_index == raft.log.configuration_index
    elected(raft, matched="")
    reply(raft, "2")
    assert read_leases.held_until_seconds(raft) == -math.inf


def test_rule_33_removed_leader_takes_no_lease() -> None:
    raft = leader_with_leases()
    heartbeats(raft)
    reply(raft, "2")
    reply(raft, "3")
    write(raft, step(raft, ChangeMembership(token=1, change=RemoveServer(id="1"), timeout_seconds=5.0)))
    for peer in "23":
        acknowledge(raft, raft.log.configuration_index, peer)
    assert "1" not in raft.log.configuration_at(raft.commit_index)[1].members
    heartbeats(raft)
    assert read_leases.held_until_seconds(raft) == -math.inf


def test_leader_switches_unused_leases_off() -> None:
    raft = make_leader(log=log_of(first=switched_on()), read_leases_unused_seconds=0.4)
    tick(raft, 0.3)
    assert raft.configuration.has_read_leases
    tick(raft, 0.2)
    assert not raft.configuration.has_read_leases


def test_lease_reads_delay_no_election_once_read_leases_are_wanted() -> None:
    raft = make_leader()
    step(raft, ReadLeaseWanted())
    effects = step(raft, ReadRequested(token=1, lease=True))
    assert {heartbeat.lease_seconds for heartbeat in sent(effects, Heartbeat)} == {0.0}
