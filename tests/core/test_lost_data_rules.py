"""A member that has lost acknowledged data is detected, and counts for no majority (rule 14)."""

from __future__ import annotations

from core_servers import (
    acknowledge,
    configuration,
    from_peer,
    make_leader,
    make_raft,
    only,
    pass_time,
    reject,
    sent,
    step,
    write,
    written,
)
from rule_helpers import change, cut_leader, following, has_lease, heartbeat_with_acknowledged, vote_request

from geraft.core.effects import (
    Alarm,
    ChangeEnded,
    ChangeOutcome,
    Effect,
    FetchSnapshot,
    Persist,
    ReadConfirmed,
    RefusalReason,
    Role,
    Send,
    TransferEnded,
)
from geraft.core.entries import NO_ENTRY, VOTING_DISABLED, Ballot, EntryId
from geraft.core.events import PeerConnected, Propose, ReadRequested, TransferRequested
from geraft.core.membership import PromoteServer, RemoveServer
from geraft.core.messages import (
    AcknowledgedState,
    AppendEntries,
    AppendEntriesReply,
    HeartbeatReply,
    OfferSnapshot,
    RequestVoteReply,
)
from geraft.core.raft import Raft


def report_lost_data(raft: Raft, peer: str = "2", **fields: float) -> list[Effect]:
    """The leader receives a peer's reply saying that its store has lost data."""
    return step(
        raft, from_peer(HeartbeatReply, peer, term=raft.term, round=raft.leadership.round, lost_data=True, **fields)
    )


def test_rule_14_voter_that_lost_acknowledged_entries_never_votes_again() -> None:
    """2 committed entry 9 with us alone. We restart over an older copy of our store, and 3 requests our vote."""
    raft = following(2)
    effects = step(raft, heartbeat_with_acknowledged(EntryId(3, 9)))
    assert "geraft remove-server 1" in only(effects, Alarm)[0].message
    (persist,) = only(effects, Persist)
    assert persist.ballot == written(3, VOTING_DISABLED)
    (answer,) = persist.then  # not before that is durable
    assert isinstance(answer.message, HeartbeatReply) and answer.message.lacks_acknowledged and answer.message.lost_data
    assert sent(effects, HeartbeatReply) == []
    raft.now += 10
    effects = step(raft, vote_request(4))
    assert [reply.granted for reply in sent(write(raft, effects) + effects, RequestVoteReply)] in ([False], [])
    assert raft.voted_for == VOTING_DISABLED


def test_rule_14_voter_that_lost_a_term_never_votes_again() -> None:
    """We voted in term 3, but our store has term 2: we might vote in term 3 once more."""
    raft = make_raft([2], Ballot(2))
    effects = step(raft, heartbeat_with_acknowledged(NO_ENTRY))
    assert only(effects, Persist)[0].ballot == written(3, VOTING_DISABLED)


def test_rule_14_probe_reveals_a_lost_term_too() -> None:
    """It may arrive before any heartbeat, and is then the message by which we enter the leader's term."""
    raft = make_raft([2], Ballot(2))
    acknowledged = AcknowledgedState("s1", NO_ENTRY, True)
    effects = step(
        raft,
        from_peer(AppendEntries, term=3, prev=EntryId(2, 2), batches=(), commit_index=0, acknowledged=acknowledged),
    )
    assert only(effects, Persist)[0].ballot == written(3, VOTING_DISABLED)


def test_rule_14_lost_entries_are_detected_before_they_are_restored() -> None:
    """A snapshot would restore the acknowledged entries, and the next heartbeat would detect nothing."""
    acknowledged = AcknowledgedState("s1", EntryId(0, 5), True)
    for message in (
        from_peer(OfferSnapshot, term=3, last_entry=EntryId(3, 9), acknowledged=acknowledged),
        from_peer(AppendEntries, term=3, prev=EntryId(3, 9), batches=(), commit_index=9, acknowledged=acknowledged),
    ):
        raft = following(2)
        effects = step(raft, message)
        (persist,) = only(effects, Persist)
        assert (persist.ballot, persist.then) == (written(3, VOTING_DISABLED), ()), "a heartbeat reply reports it"
        assert not only(effects, FetchSnapshot) and not only(effects, Send)


def test_rule_14_probes_and_offers_carry_the_acknowledged_state() -> None:
    raft = cut_leader(matched="2")
    for peer, acknowledged in (("2", AcknowledgedState("s2", EntryId(3, 9), True)), ("3", None)):
        (probe,) = sent(step(raft, PeerConnected(peer=peer)), AppendEntries, peer)
        assert probe.acknowledged == acknowledged
    reject(raft, EntryId(3, 9), EntryId(1, 1), "3")
    step(raft, from_peer(HeartbeatReply, "3", term=3, round=1))
    (offer,) = sent(reject(raft, EntryId(2, 5), EntryId(1, 1), "3"), OfferSnapshot)
    assert offer.acknowledged == AcknowledgedState("s3", NO_ENTRY, True)


def test_rule_14_acknowledgements_of_another_store_are_ignored() -> None:
    """A heartbeat for an earlier server with our id arrives late."""
    raft = following(2)
    step(raft, heartbeat_with_acknowledged(EntryId(3, 9), "another store"))
    assert not raft.lost_data
    fresh = make_raft([2], Ballot(2))
    step(fresh, heartbeat_with_acknowledged(NO_ENTRY, "another store"))
    assert not fresh.lost_data


def test_rule_14_learner_receives_lost_entries_again() -> None:
    raft = following(2)
    (answer,) = sent(step(raft, heartbeat_with_acknowledged(EntryId(3, 9), counted=False)), HeartbeatReply)
    assert (answer.lacks_acknowledged, answer.lost_data) == (True, False)


def test_rule_14_heartbeat_commits_nothing_in_a_log_that_lost_entries() -> None:
    """An older copy may end in entries that were replaced since."""
    raft = following(2, 2, 2)
    step(raft, heartbeat_with_acknowledged(EntryId(3, 3), commit_index=3))
    step(raft, heartbeat_with_acknowledged(EntryId(0, 3), commit_index=3))  # the leader's log no longer holds it
    assert raft.commit_index == 0


def test_rule_14_disabled_vote_stays_disabled() -> None:
    raft = make_raft([2], Ballot(2, VOTING_DISABLED))
    assert pass_time(raft, 10.0) == []
    (answer,) = sent(step(raft, vote_request(3, pre_vote=True)), RequestVoteReply)
    assert (answer.granted, answer.lost_data) == (False, True)
    assert only(step(raft, vote_request(3)), Persist)[0].ballot == written(3, VOTING_DISABLED)


def test_rule_14_member_with_lost_data_counts_for_no_majority() -> None:
    """2 lost an entry that was committed with it, and 3 is away: nothing is committed, read or handed over with 2."""
    raft = make_leader(matched="23")
    report_lost_data(raft, silent_seconds=1.0)
    write(raft, step(raft, Propose(token=1, commands=(b"x",))))
    committed = raft.commit_index
    acknowledge(raft, raft.log.last_entry.index, "2")
    assert raft.commit_index == committed
    assert only(step(raft, ReadRequested(token=2)), ReadConfirmed) == []
    report_lost_data(raft, silent_seconds=1.0)
    assert raft.leadership.reads_confirming and not has_lease(raft)
    (ended,) = only(step(raft, TransferRequested(token=3, target="2")), TransferEnded)
    assert ended.reason is RefusalReason.NO_TARGET


def leader_with_2_alone() -> Raft:
    """3 has been silent for longer than an election timeout."""
    raft = make_leader(matched="23")
    for _ in range(12):
        step(raft, from_peer(HeartbeatReply, term=3, round=raft.leadership.round))
        pass_time(raft, 0.1)
    return raft


def test_rule_14_leader_alone_with_a_member_that_lost_data_steps_down() -> None:
    raft = leader_with_2_alone()
    for _ in range(10):
        if raft.role is Role.LEADER:
            report_lost_data(raft)
            pass_time(raft, 0.1)
    assert (raft.role, raft.configuration) == (Role.FOLLOWER, configuration("123"))


def test_rule_14_voter_with_lost_data_becomes_a_learner_for_good() -> None:
    raft = make_leader(matched="23")
    report_lost_data(raft)
    write(raft, pass_time(raft, 0.05))
    assert raft.configuration == configuration("13", learners="2")
    acknowledge(raft, raft.log.last_entry.index, "3")
    (ended,) = only(change(raft, PromoteServer(id="2")), ChangeEnded)
    assert ended.outcome is ChangeOutcome.REFUSED and "geraft remove-server 2" in ended.message


def test_rule_14_voter_with_lost_data_is_not_demoted_without_a_quorum() -> None:
    raft = leader_with_2_alone()
    report_lost_data(raft)
    pass_time(raft, 0.05)
    assert raft.configuration == configuration("123")


def test_rule_14_follower_receives_lost_entries_again() -> None:
    raft = make_leader([2, 2], matched="23")
    effects = report_lost_data(raft, lacks_acknowledged=True)
    assert raft.leadership.progress["2"].match_index == 0
    assert sent(effects, AppendEntries, "2")
    rejected = from_peer(
        AppendEntriesReply,
        term=3,
        match_index=0,
        rejected=EntryId(3, 4),
        hint=EntryId(2, 2),
        attempt=raft.leadership.progress["2"].attempt,
    )
    (probe,) = sent(step(raft, rejected), AppendEntries, "2")
    assert probe.prev == EntryId(2, 2)


def test_rule_14_new_store_counts_again() -> None:
    raft = make_leader(matched="23")
    report_lost_data(raft)
    change(raft, RemoveServer(id="2"))
    assert raft.peers.with_lost_data == set()
