"""Transfers of leadership (Raft dissertation 3.10)."""

from __future__ import annotations

import pytest
from core_servers import (
    acknowledge,
    configuration,
    from_peer,
    log_of,
    make_leader,
    make_raft,
    only,
    ours,
    pass_time,
    sent,
    step,
    write,
)

from geraft.core.effects import ProposalAccepted, ProposalRefused, RefusalReason, Role, Send, TransferEnded
from geraft.core.entries import EntryId
from geraft.core.events import (
    ChangeMembership,
    PeerConnected,
    PeerDisconnected,
    ProcessHealth,
    Propose,
    TransferRequested,
)
from geraft.core.membership import RemoveServer
from geraft.core.messages import Heartbeat, HeartbeatReply, RequestVote, RequestVoteReply, TimeoutNow
from geraft.core.raft import Raft


def test_up_to_date_target_is_asked_at_once() -> None:
    raft = make_leader()
    assert step(raft, TransferRequested(token=1, target="2")) == [Send(to="2", message=ours(TimeoutNow, term=3))]


def test_lagging_target_is_brought_up_to_date_first() -> None:
    raft = make_leader()
    step(raft, Propose(token=1, commands=(b"x",)))
    assert step(raft, TransferRequested(token=2, target="2")) == []
    assert sent(acknowledge(raft, 3, "3"), TimeoutNow) == []
    assert sent(acknowledge(raft, 3, "2"), TimeoutNow, "2") == [ours(TimeoutNow, term=3)]
    assert sent(acknowledge(raft, 3, "2"), TimeoutNow) == [], "asked once"


def test_target_that_reconnects_is_asked_again() -> None:
    """The request may be lost with the old connection, and writes are refused until the transfer ends."""
    raft = make_leader()
    step(raft, TransferRequested(token=1, target="2"))
    step(raft, PeerDisconnected(peer="2"))
    assert sent(step(raft, PeerConnected(peer="3")), TimeoutNow) == []
    assert sent(step(raft, PeerConnected(peer="2")), TimeoutNow, "2") == [ours(TimeoutNow, term=3)]


def test_default_target_is_the_most_up_to_date_voter() -> None:
    raft = make_leader()
    step(raft, Propose(token=1, commands=(b"x",)))
    acknowledge(raft, 3, "3")
    step(raft, TransferRequested(token=2))
    assert raft.leadership.transfer is not None and raft.leadership.transfer.target == "3"
    assert sent(acknowledge(raft, 3, "2"), TimeoutNow, "3")


def test_writes_are_refused_during_a_transfer() -> None:
    raft = make_leader()
    step(raft, TransferRequested(token=1, target="2"))
    refused = ProposalRefused(token=2, reason=RefusalReason.TRANSFERRING)
    assert step(raft, Propose(token=2, commands=(b"x",))) == [refused]


def test_transfer_ends_when_a_later_term_arrives() -> None:
    raft = make_leader()
    step(raft, TransferRequested(token=1, target="2"))
    request = from_peer(RequestVote, term=4, last_entry=EntryId(3, 2), forced=True)
    assert only(step(raft, request), TransferEnded) == [TransferEnded(token=1, reason=None, target="2")]


@pytest.mark.parametrize(("behind", "reason"), [(False, RefusalReason.UNANSWERED), (True, RefusalReason.TIMED_OUT)])
def test_transfer_ends_after_an_election_timeout_and_writes_continue(behind: bool, reason: RefusalReason) -> None:
    """The reason says whether the target was asked to start an election: then it may still take over."""
    raft = make_leader()
    if behind:
        step(raft, Propose(token=9, commands=(b"w",)))
    step(raft, TransferRequested(token=1, target="2"))
    ended = []
    for _ in range(12):
        ended += only(pass_time(raft, 0.1), TransferEnded)
        step(raft, from_peer(HeartbeatReply, "3", term=3, round=raft.leadership.round))
    assert ended == [TransferEnded(token=1, reason=reason, target="2")]
    assert only(step(raft, Propose(token=2, commands=(b"x",))), ProposalAccepted)


def test_leader_that_loses_its_quorum_ends_the_transfer() -> None:
    raft = make_leader()
    pass_time(raft, 1.0)
    step(raft, TransferRequested(token=1, target="2"))
    assert TransferEnded(token=1, reason=RefusalReason.STEPPED_DOWN, target="2") in pass_time(raft, 0.6)


@pytest.mark.parametrize(
    ("target", "reason"), [("9", RefusalReason.NO_TARGET), ("4", RefusalReason.NO_TARGET), ("1", None)]
)
def test_only_another_voter_can_take_over(target: str, reason: RefusalReason | None) -> None:
    """4 is a learner. A transfer to the leader itself succeeds at once."""
    raft = make_leader(log=log_of(first=configuration("123", learners="4")))
    ended = TransferEnded(token=1, reason=reason, target=target)
    assert step(raft, TransferRequested(token=1, target=target)) == [ended]


def test_one_transfer_at_a_time() -> None:
    raft = make_leader()
    step(raft, TransferRequested(token=1, target="2"))
    refused = TransferEnded(token=2, reason=RefusalReason.TRANSFERRING, target="3")
    assert step(raft, TransferRequested(token=2, target="3")) == [refused]


def test_silent_voters_are_not_chosen() -> None:
    raft = make_leader()
    for progress in raft.leadership.progress.values():
        progress.heard_at_seconds -= 10.0
    assert step(raft, TransferRequested(token=1)) == [TransferEnded(token=1, reason=RefusalReason.NO_TARGET)]


def test_default_target_has_applied_the_requested_entry() -> None:
    raft = make_leader()
    step(raft, from_peer(HeartbeatReply, "3", term=3, round=raft.leadership.round, last_applied=2))
    nobody = TransferEnded(token=1, reason=RefusalReason.NO_TARGET)
    assert step(raft, TransferRequested(token=1, applied_index=3)) == [nobody]
    assert raft.leadership.transfer is None
    effects = step(raft, TransferRequested(token=2, applied_index=2))
    assert sent(effects, TimeoutNow, "3") and not sent(effects, TimeoutNow, "2")


def test_follower_refuses_a_transfer() -> None:
    assert step(make_raft(), TransferRequested(token=1)) == [TransferEnded(token=1, reason=RefusalReason.NOT_LEADER)]


def follower_wants_to_lead(raft: Raft, priority: int, peer: str = "3") -> list[object]:
    return step(raft, from_peer(HeartbeatReply, peer, term=3, round=raft.leadership.round, priority=priority))


def test_voter_of_higher_priority_takes_over_once_it_holds_the_whole_log() -> None:
    raft = make_leader(matched="2", leader_priority=1)
    follower_wants_to_lead(raft, 5)
    assert sent(pass_time(raft, 0.1), TimeoutNow) == [], "3 lacks the no-op"
    acknowledge(raft, 1, "3")
    acknowledge(raft, 2, "3")
    assert sent(pass_time(raft, 0.1), TimeoutNow, "3") == [ours(TimeoutNow, term=3)]


def test_target_that_does_not_take_over_is_not_asked_again_for_a_while() -> None:
    raft = make_leader()
    follower_wants_to_lead(raft, 1)
    asked = 0
    for _ in range(100):
        asked += len(sent(pass_time(raft, 0.1), TimeoutNow))
        follower_wants_to_lead(raft, 1)
        follower_wants_to_lead(raft, 0, "2")
    assert asked in (1, 2), "once in ten election timeouts"
    assert only(step(raft, Propose(token=2, commands=(b"x",))), ProposalAccepted), "and writes go on"


def test_equal_priorities_cause_no_transfer() -> None:
    raft = make_leader(leader_priority=5)
    for peer in "23":
        follower_wants_to_lead(raft, 5, peer)
    assert sent(pass_time(raft, 0.5), TimeoutNow) == []


def test_learner_never_takes_over() -> None:
    raft = make_leader(log=log_of(first=configuration("123", learners="4")))
    acknowledge(raft, 2, "4")
    follower_wants_to_lead(raft, 9, "4")
    assert sent(pass_time(raft, 0.5), TimeoutNow) == []


def is_starved(raft: Raft, peer: str) -> None:
    step(raft, from_peer(HeartbeatReply, peer, term=3, round=raft.leadership.round, starved=True))


def test_starved_leader_hands_over_to_a_voter_that_is_not_starved() -> None:
    raft = make_leader()
    step(raft, ProcessHealth(starved=True))
    assert sent(pass_time(raft, 0.5), TimeoutNow) == []
    for peer in "23":
        follower_wants_to_lead(raft, 0, peer)
    is_starved(raft, "2")
    assert sent(pass_time(raft, 0.6), TimeoutNow) == [ours(TimeoutNow, term=3)]
    assert raft.leadership.transfer is not None and raft.leadership.transfer.target == "3"


def cannot_call(raft: Raft, peers: str) -> None:
    for peer in peers:
        step(raft, from_peer(HeartbeatReply, peer, term=3, round=raft.leadership.round, cannot_call=True))


def test_leader_hands_over_only_if_a_quorum_without_it_cannot_call_it() -> None:
    raft = make_leader()
    cannot_call(raft, "2")
    assert sent(pass_time(raft, 0.1), TimeoutNow) == []
    cannot_call(raft, "23")
    assert sent(pass_time(raft, 0.1), TimeoutNow) == [ours(TimeoutNow, term=3)]


def test_pause_between_transfers_of_an_unreachable_leader_doubles_until_the_cause_has_ended() -> None:
    raft = make_leader()

    def transfers_within(seconds: int, *, blocked: bool) -> list[int]:
        began, times = raft.now, []
        for _ in range(seconds * 10):
            for peer in "23":
                step(raft, from_peer(HeartbeatReply, peer, term=3, round=raft.leadership.round, cannot_call=blocked))
            if sent(pass_time(raft, 0.1), TimeoutNow):
                times.append(round(raft.now - began))
        return times

    assert transfers_within(75, blocked=True) == [0, 10, 30, 70]
    assert transfers_within(160, blocked=False) == []
    assert transfers_within(15, blocked=True) == [0, 10]


@pytest.mark.parametrize(("unreachable", "reported"), [("2", True), ("3", False), ("", False)])
def test_follower_reports_only_to_the_leader_that_it_cannot_call(unreachable: str, reported: bool) -> None:
    raft = make_raft()
    step(raft, ProcessHealth(unreachable_leader=unreachable))
    (reply,) = sent(step(raft, from_peer(Heartbeat, "2", term=raft.term, commit_index=0, round=1)), HeartbeatReply)
    assert reply.cannot_call is reported


def test_leadership_stays_where_all_are_starved() -> None:
    raft = make_leader()
    step(raft, ProcessHealth(starved=True))
    for _ in range(30):
        for peer in "23":
            is_starved(raft, peer)
        assert sent(pass_time(raft, 0.1), TimeoutNow) == []


def test_starved_voter_is_chosen_last_and_gets_no_leadership_for_its_priority() -> None:
    raft = make_leader()
    step(raft, from_peer(HeartbeatReply, "3", term=3, round=raft.leadership.round, priority=9, starved=True))
    assert sent(pass_time(raft, 0.1), TimeoutNow) == []
    assert sent(step(raft, TransferRequested(token=1)), TimeoutNow, "2") == [ours(TimeoutNow, term=3)]


@pytest.mark.parametrize(("applied", "takes_over"), [(2, True), (1, False)])
def test_voter_whose_app_lags_is_chosen_last_and_gets_no_leadership_for_its_priority(
    applied: int, takes_over: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("geraft.core.progress.UNAPPLIED_MAX", 0)
    raft = make_leader()
    for peer, index, priority in (("2", 2, 0), ("3", applied, 9)):
        reply = from_peer(
            HeartbeatReply, peer, term=3, round=raft.leadership.round, priority=priority, last_applied=index
        )
        step(raft, reply)
    assert bool(sent(pass_time(raft, 0.1), TimeoutNow, "3")) is takes_over
    if not takes_over:
        assert sent(step(raft, TransferRequested(token=1)), TimeoutNow, "2") == [ours(TimeoutNow, term=3)]


def test_voter_that_lacks_entries_is_not_chosen_for_its_app() -> None:
    raft = make_leader([2] * 20_000, matched="2")
    step(raft, from_peer(HeartbeatReply, "2", term=3, round=raft.leadership.round, last_applied=5_000))
    assert sent(step(raft, TransferRequested(token=1)), TimeoutNow, "2")


def test_leader_starts_a_new_term_before_it_regains_the_exclusive_lease() -> None:
    """The earlier target may still campaign in the present term."""
    raft = make_leader()
    step(raft, TransferRequested(token=1, target="2"))
    for _ in range(12):
        pass_time(raft, 0.1)
        follower_wants_to_lead(raft, 0)
    assert raft.leadership.transfer is None
    step(raft, ProcessHealth(needs_exclusive_lease=True))
    write(raft, pass_time(raft, 0.1))
    assert (raft.role, raft.term) == (Role.CANDIDATE, 4)
    write(raft, step(raft, from_peer(RequestVoteReply, "3", term=4, granted=True)))
    assert raft.role is Role.LEADER and not raft.leadership.lease_broken


def test_membership_change_waits_for_a_transfer() -> None:
    """The target would no longer hold all that we do."""
    raft = make_leader()
    step(raft, TransferRequested(token=1, target="2"))
    step(raft, ChangeMembership(token=2, change=RemoveServer(id="3"), timeout_seconds=10.0))
    assert set(raft.configuration.members) == set("123")
    for _ in range(12):
        pass_time(raft, 0.1)
        for peer in "23":
            follower_wants_to_lead(raft, 0, peer)
    assert set(raft.configuration.members) == set("12"), "it continued when the transfer ended"
