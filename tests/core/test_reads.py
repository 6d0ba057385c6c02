"""Linearizable reads: rounds shared by all waiting reads, and leases (Raft dissertation 6.4)."""

from __future__ import annotations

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

from geraft.core.effects import Effect, ReadConfirmed, ReadRefused, RefusalReason, Role
from geraft.core.election import start_pre_vote
from geraft.core.events import ChangeMembership, PeerDisconnected, Propose, ReadRequested, Tick, TransferRequested
from geraft.core.membership import Configuration, RemoveServer
from geraft.core.messages import Heartbeat, HeartbeatReply, RequestVoteReply
from geraft.core.raft import Raft


def answer(raft: Raft, round: int, peer: str = "2") -> list[Effect]:
    return step(raft, from_peer(HeartbeatReply, peer, term=raft.term, round=round, silent_seconds=1.0))


def test_read_is_confirmed_by_a_round_sent_after_it() -> None:
    raft = make_leader()
    before = raft.leadership.round
    effects = step(raft, ReadRequested(token=1))
    assert [beat.round for beat in sent(effects, Heartbeat, "2")] == [before + 1]
    assert answer(raft, before) == [], "a round from before the read proves nothing for it"
    assert answer(raft, before + 1) == [ReadConfirmed(tokens=(1,), read_index=2)]
    assert answer(raft, before + 1, "3") == []


def test_read_index_is_the_commit_index_when_the_round_started() -> None:
    raft = make_leader()
    step(raft, Propose(token=9, commands=(b"x",)))
    step(raft, ReadRequested(token=1))
    for peer in "23":
        acknowledge(raft, 3, peer)
    assert answer(raft, raft.leadership.round) == [ReadConfirmed(tokens=(1,), read_index=2)]


def test_waiting_reads_share_the_next_round() -> None:
    raft = make_leader()
    step(raft, ReadRequested(token=1))
    first = raft.leadership.round
    for token in range(2, 50):
        assert step(raft, ReadRequested(token=token)) == []
    effects = answer(raft, first)
    assert only(effects, ReadConfirmed) == [ReadConfirmed(tokens=(1,), read_index=2)]
    assert len(sent(effects, Heartbeat, "2")) == 1
    assert answer(raft, raft.leadership.round) == [ReadConfirmed(tokens=tuple(range(2, 50)), read_index=2)]


def test_later_heartbeat_confirms_a_read_whose_round_was_lost() -> None:
    raft = make_leader()
    step(raft, ReadRequested(token=1))
    pass_time(raft, 0.2)
    assert answer(raft, raft.leadership.round) == [ReadConfirmed(tokens=(1,), read_index=2)]


def test_new_leader_delays_reads_until_its_first_entry_is_committed() -> None:
    raft = make_candidate([2])
    write(raft, step(raft, from_peer(RequestVoteReply, term=3, granted=True)))
    assert step(raft, ReadRequested(token=1)) == []
    assert only(answer(raft, raft.leadership.round), ReadConfirmed) == []
    acknowledge(raft, 2)
    effects = acknowledge(raft, 3)
    assert [beat.round for beat in sent(effects, Heartbeat, "2")] == [2]
    assert answer(raft, 2) == [ReadConfirmed(tokens=(1,), read_index=3)]


def asked(raft: Raft, effects: list[Effect]) -> list[str]:
    """Return the servers that received a round."""
    return [id for id in sorted(raft.leadership.progress) if sent(effects, Heartbeat, id)]


def leader_of(first: Configuration, elected_by: str = "2") -> Raft:
    """The leader of term 3, with its first entry committed."""
    raft = make_raft(log=log_of(first=first))
    start_pre_vote(raft)
    for pre_vote in (True, False):
        for peer in elected_by:
            write(raft, step(raft, from_peer(RequestVoteReply, peer, term=3, granted=True, pre_vote=pre_vote)))
    for match_index in (1, 2):
        for peer in elected_by:
            acknowledge(raft, match_index, peer)
    return raft


def leader_whom_2_answers_first() -> Raft:
    raft = make_leader()
    for peer in "23":
        answer(raft, raft.leadership.round, peer)
    return raft


def test_followers_that_answer_first_confirm_the_next_reads() -> None:
    raft = leader_whom_2_answers_first()
    for token in range(1, 9):
        assert asked(raft, step(raft, ReadRequested(token=token))) == ["2"]
        assert only(answer(raft, raft.leadership.round), ReadConfirmed)
    pass_time(raft, 0.2)
    for peer in "32":
        answer(raft, raft.leadership.round, peer)
    assert asked(raft, step(raft, ReadRequested(token=9))) == ["3"]


def test_read_round_goes_to_no_more_servers_than_a_quorum() -> None:
    raft = leader_of(configuration("12345", "6"), elected_by="23")
    for peer in "65432":
        answer(raft, raft.leadership.round, peer)
    assert asked(raft, step(raft, ReadRequested(token=1))) == ["4", "5"]


def test_remaining_followers_are_asked_once_the_fastest_fall_silent() -> None:
    raft = leader_whom_2_answers_first()
    step(raft, ReadRequested(token=1))
    assert asked(raft, pass_time(raft, 0.015, step_seconds=0.015)) == []
    assert asked(raft, pass_time(raft, 0.01, step_seconds=0.01)) == ["3"], "so no read asks a server twice"
    assert asked(raft, pass_time(raft, 0.05, step_seconds=0.01)) == []
    assert only(answer(raft, raft.leadership.round, "3"), ReadConfirmed)
    assert asked(raft, step(raft, ReadRequested(token=2))) == ["2", "3"], "the fastest followers are unknown"
    assert only(answer(raft, raft.leadership.round, "3"), ReadConfirmed)
    assert asked(raft, step(raft, ReadRequested(token=3))) == ["3"]


@pytest.mark.parametrize("lost", "23")
def test_all_followers_are_asked_after_a_connection_ended(lost: str) -> None:
    raft = leader_whom_2_answers_first()
    step(raft, ReadRequested(token=1))
    assert asked(raft, step(raft, PeerDisconnected(peer=lost))) == ["2", "3"]
    assert only(answer(raft, raft.leadership.round, "3"), ReadConfirmed)


def test_disconnected_fastest_follower_is_not_asked_alone() -> None:
    raft = make_leader()
    step(raft, PeerDisconnected(peer="2"))
    answer(raft, raft.leadership.round)  # sent before the change
    assert asked(raft, step(raft, ReadRequested(token=1))) == ["2", "3"]


def test_follower_with_lost_data_is_not_asked_alone() -> None:
    raft = make_leader()
    step(raft, from_peer(HeartbeatReply, term=raft.term, round=raft.leadership.round, lost_data=True))
    answer(raft, raft.leadership.round, "3")
    assert asked(raft, step(raft, ReadRequested(token=1))) == ["3"]


def test_read_is_confirmed_when_the_only_other_voter_is_removed() -> None:
    raft = leader_of(configuration("12"))
    step(raft, ReadRequested(token=1))
    effects = step(raft, ChangeMembership(token=9, change=RemoveServer(id="2"), timeout_seconds=5.0))
    for _ in range(20):
        write(raft, effects)
        effects = pass_time(raft, 0.05)
        if found := only(effects, ReadConfirmed):
            break
    assert [read.tokens for read in found] == [(1,)]


def test_all_followers_are_asked_after_a_membership_change() -> None:
    raft = leader_whom_2_answers_first()
    step(raft, ChangeMembership(token=9, change=RemoveServer(id="2"), timeout_seconds=5.0))
    assert asked(raft, step(raft, ReadRequested(token=1))) == ["2", "3"]


def test_other_followers_keep_their_heartbeats_while_reads_ask_only_one() -> None:
    raft = leader_whom_2_answers_first()
    heartbeats = 0
    for token in range(1, 101):
        step(raft, ReadRequested(token=token))
        answer(raft, raft.leadership.round)
        heartbeats += len(sent(pass_time(raft, 0.01, step_seconds=0.01), Heartbeat, "3"))
    assert heartbeats == 10


def test_learner_confirms_no_read() -> None:
    raft = leader_of(configuration("123", learners="4"))
    step(raft, ReadRequested(token=1))
    assert answer(raft, raft.leadership.round, "4") == []
    assert answer(raft, raft.leadership.round, "3") == [ReadConfirmed(tokens=(1,), read_index=2)]


def test_single_voter_confirms_reads_at_once() -> None:
    raft = make_raft(log=log_of(first=configuration("1")))
    write(raft, write(raft, pass_time(raft, 3.0)))
    assert only(step(raft, ReadRequested(token=1)), ReadConfirmed) == [ReadConfirmed(tokens=(1,), read_index=2)]


def test_round_that_was_never_sent_confirms_nothing() -> None:
    raft = make_leader()
    step(raft, ReadRequested(token=1))
    assert answer(raft, raft.leadership.round + 5) == []


def test_step_down_refuses_waiting_reads() -> None:
    raft = make_leader()
    step(raft, ReadRequested(token=1))
    step(raft, ReadRequested(token=2))
    effects = step(raft, from_peer(HeartbeatReply, term=9, round=0))
    assert only(effects, ReadRefused) == [ReadRefused(tokens=(1, 2), reason=RefusalReason.STEPPED_DOWN)]
    assert step(raft, ReadRequested(token=3)) == [ReadRefused(tokens=(3,), reason=RefusalReason.NOT_LEADER)]


# Leases ---------------------------------------------------------------------------------------------------------------


def leased(raft: Raft, token: int = 1) -> bool:
    return bool(only(step(raft, ReadRequested(token=token, lease=True)), ReadConfirmed))


def test_lease_counts_from_the_sending_of_the_round_and_ends_before_the_grant() -> None:
    raft = make_leader()
    sent_at = raft.now
    pass_time(raft, 0.05)
    answer(raft, raft.leadership.round)
    step(raft, Tick(now_seconds=sent_at + 0.89))
    assert leased(raft)
    step(raft, Tick(now_seconds=sent_at + 0.91))
    assert not leased(raft), "a tenth of the second is for clocks that differ in speed"


def test_without_a_confirmed_round_there_is_no_lease() -> None:
    raft = make_leader()
    assert not leased(raft)


def test_a_pause_of_the_process_ends_the_lease() -> None:
    """The server takes its own pause into account when it suspects others, but a lease is not prolonged."""
    raft = make_leader()
    answer(raft, raft.leadership.round)
    step(raft, Tick(now_seconds=raft.now + 5.0))
    assert raft.role is Role.LEADER
    assert not leased(raft)


def test_a_new_leader_has_no_lease_before_its_first_entry_commits() -> None:
    raft = make_leader(matched="")
    answer(raft, raft.leadership.round)
    assert not leased(raft)


def test_request_for_another_election_ends_every_lease_of_the_term() -> None:
    raft = make_leader()
    answer(raft, raft.leadership.round)
    assert leased(raft)
    step(raft, TransferRequested(token=9, target="2"))
    assert not leased(raft)
    for _ in range(30):
        pass_time(raft, 0.1)
        answer(raft, raft.leadership.round)
    assert raft.leadership.transfer is None
    assert not leased(raft), "the request may still be on its way"
