"""Servers compare their states, and a server that differs from the majority enters quarantine (rule 17)."""

from __future__ import annotations

import dataclasses

import pytest
from core_servers import acknowledge, batch, from_peer, make_leader, only, pass_time, reject, sent, step
from rule_helpers import (
    answer_round,
    change,
    checks,
    cut_leader,
    everyone_acknowledges,
    following,
    made,
    offer,
    only_voter,
    record,
    report_hashes,
    shape,
    vote_request,
)

from geraft.core.effects import (
    Alarm,
    Apply,
    CompactLog,
    CreateSnapshot,
    Effect,
    FailProbation,
    FetchSnapshot,
    InstallSnapshot,
    LeaderConfirmed,
    Persist,
    ProposalRefused,
    ReadConfirmed,
    ReadRefused,
    RecordSnapshot,
    RefusalReason,
    Role,
)
from geraft.core.entries import EntryId, StateCheck, StateHash
from geraft.core.events import (
    Applied,
    AppStateDiverged,
    PeerConnected,
    ProbationPassed,
    ProcessHealth,
    Propose,
    ReadRequested,
    ReplaceDivergedState,
    SnapshotFetched,
    SnapshotRecorded,
    StateHashed,
)
from geraft.core.membership import AddServer, PromoteServer
from geraft.core.messages import (
    AcknowledgedState,
    AppendEntries,
    Heartbeat,
    HeartbeatReply,
    OfferSnapshot,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from geraft.core.parts.app import AppHandOver, StateCheckMode
from geraft.core.raft import Raft


def leader_after_state_check() -> tuple[Raft, int]:
    """A leader that has just appended a state check, and the index of that entry."""
    raft = make_leader(matched="23", state_check_entries=1)
    raft.checks.mode = StateCheckMode.BINDING
    ((index, check),) = checks(pass_time(raft, 0.05))
    assert check == StateCheck()
    return raft, index


def test_rule_17_states_are_compared_after_the_configured_entries() -> None:
    raft = make_leader(matched="23", state_check_entries=2)
    assert not checks(pass_time(raft, 0.2)), "the app makes no hashes"
    raft.checks.mode = StateCheckMode.BINDING
    ((index, _),) = checks(pass_time(raft, 0.2))
    step(raft, Propose(token=1, commands=(b"x",)))
    assert not checks(pass_time(raft, 0.2))
    step(raft, Propose(token=2, commands=(b"y",)))
    ((next_index, _),) = checks(pass_time(raft, 0.2))
    assert next_index == index + 3


def test_rule_17_state_of_a_majority_is_right_whatever_the_leader_has() -> None:
    raft, index = leader_after_state_check()
    ((whole, check),) = checks(report_hashes(raft, index, b"turned", b"same", b"same"))
    assert check == StateCheck(full=True), "an incremental hash proves nothing"
    ((_, check),) = checks(report_hashes(raft, whole, b"turned", b"same", b"same", full=True))
    assert check == StateCheck(agreed=made(whole, b"same", full=True))


def test_rule_17_wrong_incremental_hash_proves_nothing() -> None:
    raft, index = leader_after_state_check()
    ((whole, _),) = checks(report_hashes(raft, index, b"same", b"same", b"kept wrong"))
    effects = report_hashes(raft, whole, b"same", b"same", b"same", full=True)
    assert not [check for _, check in checks(effects) if check.agreed is not None and check.agreed.hash[4:] != b"same"]
    (alarm,) = only(effects, Alarm)
    assert alarm.message.startswith("3 reported another hash")


def test_rule_17_full_hash_of_another_version_causes_no_alarm() -> None:
    raft, index = leader_after_state_check()
    ((whole, _),) = checks(report_hashes(raft, index, b"same", b"same", b"with a new field"))
    effects = report_hashes(raft, whole, b"same", b"same", b"", full=True)
    effects += answer_round(raft, "3", state_hashes=(StateHash(whole, b"next" + b"with a new field", full=True),))
    assert not only(effects, Alarm)


def report_with_schemas(raft: Raft, index: int, *reports: tuple[bytes, bytes], full: bool = False) -> list[Effect]:
    """Like report_hashes, but each server reports a state and its schemas."""
    own, *others = [made(index, state, full=full)._replace(schemas=schemas) for state, schemas in reports]
    effects = step(raft, StateHashed(made=own))
    for peer, hash in zip("23", others, strict=True):
        effects += answer_round(raft, peer, state_hashes=(hash,))
    return effects + pass_time(raft, 0.15)


@pytest.mark.parametrize("full", [False, True])
def test_rule_17_hashes_with_different_fields_of_one_type_are_not_compared(full: bool) -> None:
    raft, index = leader_after_state_check()
    older, newer = (b"same", b"cart0001page0001"), (b"with a new field", b"page0002cart0001")
    effects = report_with_schemas(raft, index, older, older, newer, full=full)
    assert not [check for _, check in checks(effects) if check.full]
    assert raft.leadership.tally.proven_index == 0


def test_rule_17_servers_that_know_different_types_are_compared() -> None:
    raft, index = leader_after_state_check()
    reports = (b"same", b"page0001"), (b"same", b"cart0001page0001"), (b"with a fee", b"page0001fees0001")
    ((whole, _),) = checks(report_with_schemas(raft, index, *reports))
    ((_, proof),) = checks(report_with_schemas(raft, whole, *reports, full=True))
    assert proof.agreed.matches(made(whole, b"same", full=True))
    assert raft.leadership.tally.proven_index == whole


def test_rule_17_no_state_is_judged_wrong_without_a_majority() -> None:
    raft, index = leader_after_state_check()
    ((whole, _),) = checks(report_hashes(raft, index, b"a", b"b", b"c"))
    effects = report_hashes(raft, whole, b"a", b"b", b"", full=True)
    assert not only(effects, Alarm), "the third may agree with one of them"
    effects = answer_round(raft, "3", state_hashes=(made(whole, b"c", full=True),)) + pass_time(raft, 0.15)
    (alarm,) = only(effects, Alarm)
    assert "no majority has the same" in alarm.message
    assert not [check for _, check in checks(effects) if check.agreed is not None]


def test_rule_17_hashes_of_two_versions_are_not_compared() -> None:
    raft, index = leader_after_state_check()
    step(raft, StateHashed(made=made(index, b"x")))
    other = StateHash(index, b"\0\0\0\2x")
    effects = [effect for peer in "23" for effect in answer_round(raft, peer, state_hashes=(other,))]
    assert not [check for _, check in checks(effects + pass_time(raft, 0.15)) if check.full]


def test_rule_17_diverged_server_applies_nothing_and_takes_no_leadership() -> None:
    raft = following(2, 2, 2)
    assert step(raft, AppStateDiverged(index=0)) == []
    entries = batch(3, 5, b"x")
    effects = step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 4), batches=(entries,), commit_index=5))
    assert not only(effects, Apply)
    assert only(effects, Persist), "its log is right, and counts"
    reply = answer_of(step(raft, from_peer(Heartbeat, term=3, commit_index=5, round=1)))
    assert reply.starved, "it should not lead"
    step(raft, from_peer(TimeoutNow, term=3))
    assert raft.role is Role.FOLLOWER


def seconds_to_campaign(raft: Raft) -> float:
    began = raft.now
    while not sent(pass_time(raft, 0.01, 0.01), RequestVote):
        assert raft.now < began + 20.0, "it never does"
    return raft.now - began


def test_rule_17_diverged_server_campaigns_last() -> None:
    """It would have to hand over again."""
    sound, raft = following(2, 2, 2), following(2, 2, 2)
    step(raft, AppStateDiverged(index=0))
    assert seconds_to_campaign(raft) == pytest.approx(seconds_to_campaign(sound) + 1.0)


def test_rule_17_diverged_server_campaigns_if_another_lacks_entries() -> None:
    """They may be committed, and no other live server may have them."""
    raft = following(2, 2, 2)
    step(raft, AppStateDiverged(index=0))
    pass_time(raft, 1.7)
    assert raft.campaign.at_seconds is not None
    (reply,) = sent(step(raft, vote_request(4, EntryId(2, 3), pre_vote=True)), RequestVoteReply)
    assert not reply.granted
    assert sent(pass_time(raft, 0.01, 0.01), RequestVote)
    (reply,) = sent(step(raft, vote_request(4, EntryId(2, 4), "3", pre_vote=True)), RequestVoteReply)
    assert reply.granted and raft.role is Role.FOLLOWER, "an equal log is enough for the other one to lead"


def test_rule_17_diverged_leader_hands_over_to_the_first_voter_with_its_log() -> None:
    raft = make_leader(matched="2")
    assert sent(step(raft, AppStateDiverged(index=1)), TimeoutNow, "2")
    raft = make_leader(matched="")
    step(raft, AppStateDiverged(index=0))
    for _ in range(30):
        assert sent(pass_time(raft, 0.1), TimeoutNow) == []
        for peer in "23":
            answer_round(raft, peer)
    assert raft.role is Role.LEADER, "the others need its log"
    acknowledge(raft, 1, "3")
    assert sent(acknowledge(raft, 2, "3"), TimeoutNow, "3")


def test_rule_17_diverged_leader_serves_no_call() -> None:
    raft = make_leader(matched="")
    step(raft, ProcessHealth(needs_exclusive_lease=True))
    step(raft, AppStateDiverged(index=0))
    assert only(step(raft, Propose(token=1, commands=(b"x",))), ProposalRefused)
    step(raft, ReadRequested(token=1))
    step(raft, ReadRequested(token=2, lease=True))
    answer_round(raft, "2", state_wanted_from=1, silent_seconds=1.0)
    acknowledge(raft, 1, "2")
    effects = acknowledge(raft, 2, "2")
    assert sent(effects, TimeoutNow, "2") and raft.commit_index == 2
    effects += answer_round(raft, "2", state_wanted_from=1, silent_seconds=1.0) + pass_time(raft, 0.1)
    assert not only(effects, ReadConfirmed | CreateSnapshot | LeaderConfirmed)
    effects = step(raft, from_peer(HeartbeatReply, term=4, round=0))
    assert ReadRefused(tokens=(1, 2), reason=RefusalReason.STEPPED_DOWN) in effects, "the next leader answers them"


def test_rule_17_diverged_only_voter_adds_another_and_hands_over() -> None:
    """Otherwise it could never receive another state, nor serve a call."""
    raft = only_voter(needs_exclusive_lease=False)
    change(raft, AddServer(id="2", address="2.test:1", store_id="s2", learner=True))
    everyone_acknowledges(raft, "2")
    step(raft, AppStateDiverged(index=0))
    change(raft, PromoteServer(id="2"), 51)
    effects = everyone_acknowledges(raft, "2")
    assert shape(raft.configuration) == ("12", "", "")
    assert sent(effects + everyone_acknowledges(raft, "2") + pass_time(raft, 0.1), TimeoutNow, "2")


def test_rule_17_diverged_leader_offers_no_snapshot() -> None:
    """The incremental hash may have been right while the state was wrong."""
    for is_wrong in (False, True):
        raft = cut_leader(matched="2")
        if is_wrong:
            step(raft, AppStateDiverged(index=9))
        reject(raft, EntryId(2, 8), EntryId(1, 1), "3")
        effects = reject(raft, EntryId(2, 5), EntryId(1, 1), "3") + pass_time(raft, 0.5)
        assert bool(sent(effects, OfferSnapshot)) is not is_wrong
        assert bool(sent(answer_round(raft, "3", state_wanted_from=1), OfferSnapshot)) is not is_wrong


def test_rule_17_starved_voter_takes_over_only_if_there_is_no_other() -> None:
    """It may be in quarantine too: two such servers would hand over to each other forever."""
    raft = make_leader(matched="")
    answer_round(raft, "2", starved=True)
    step(raft, AppStateDiverged(index=0))
    acknowledge(raft, 1, "2")
    assert not sent(acknowledge(raft, 2, "2"), TimeoutNow)
    for _ in range(11):
        answer_round(raft, "2", starved=True)
        effects = pass_time(raft, 0.1)
    assert sent(effects, TimeoutNow, "2")


def test_rule_17_diverged_state_is_replaced_by_a_later_snapshot_on_request() -> None:
    raft = following(2, 2, 2)
    step(
        raft,
        from_peer(
            Heartbeat, term=3, commit_index=4, round=1, acknowledged=AcknowledgedState("s1", EntryId(2, 4), True)
        ),
    )
    step(raft, AppStateDiverged(index=2))
    assert not only(step(raft, offer(2, 4)), FetchSnapshot), "no replacement was requested"
    step(raft, ReplaceDivergedState())
    assert answer_of(step(raft, from_peer(Heartbeat, term=3, commit_index=4, round=2))).state_wanted_from == 3
    assert not only(step(raft, offer(2, 2)), FetchSnapshot), "it may hold what is wrong, too"
    assert only(step(raft, offer(2, 4)), FetchSnapshot)
    effects = step(raft, SnapshotFetched(leader="2", snapshot=record(2, 4)))
    assert only(effects, InstallSnapshot) and only(effects, RecordSnapshot)
    assert raft.log.last_entry == EntryId(2, 4), "the log was right"
    step(raft, Applied(index=4))
    effects = step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 4), batches=(batch(3, 5),), commit_index=5))
    assert [apply.first_index for apply in only(effects, Apply)] == [5]


def test_rule_17_replacement_is_later_than_the_wrong_state_of_an_earlier_run() -> None:
    raft = following(2, 2, 2)
    step(raft, AppStateDiverged(index=0, last_wrong_index=3))
    step(raft, ReplaceDivergedState())
    assert answer_of(step(raft, from_peer(Heartbeat, term=3, commit_index=1, round=1))).state_wanted_from == 4
    assert not only(step(raft, offer(2, 3)), FetchSnapshot)
    assert only(step(raft, offer(2, 4)), FetchSnapshot)


def test_rule_17_follower_on_probation_applies_entries_but_is_not_trusted() -> None:
    raft = following(2, 2, 2)
    raft.app = AppHandOver(applied_index=0, edited_index=0, on_probation=True)
    effects = step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 4), batches=(batch(3, 5),), commit_index=5))
    assert only(effects, Apply)
    reply = answer_of(step(raft, from_peer(Heartbeat, term=3, commit_index=5, round=1)))
    assert reply.on_probation and reply.starved
    step(raft, AppStateDiverged(index=2))
    step(raft, ProbationPassed())
    reply = answer_of(step(raft, from_peer(Heartbeat, term=3, commit_index=5, round=2)))
    assert not reply.on_probation and reply.starved


def test_rule_17_probation_causes_one_full_check_for_each_start() -> None:
    raft = make_leader(matched="23", state_check_entries=1000)
    raft.checks.mode = StateCheckMode.BINDING

    def new_checks(lag: int = 0) -> list[tuple[int, StateCheck]]:
        index = raft.log.last_entry.index
        raft.commit_to(index)
        step(raft, Applied(index=index))
        answer_round(raft, "3", last_applied=index - lag, on_probation=True)
        return checks(pass_time(raft, 0.15))

    assert not new_checks(lag=1)
    ((whole, check),) = new_checks()
    assert check == StateCheck(full=True)
    ((_, check),) = checks(report_hashes(raft, whole, b"same", b"same", b"", full=True))
    assert check == StateCheck(agreed=made(whole, b"same", full=True))
    assert not new_checks()
    step(raft, PeerConnected(peer="2"))
    assert [check for _, check in new_checks()] == [StateCheck(full=True)]
    answer_round(raft, "3")  # in a host, a node restarts without a new connection
    assert [check for _, check in new_checks()] == [StateCheck(full=True)]


def test_rule_17_check_for_a_probation_delays_no_other_check() -> None:
    raft = make_leader(matched="23", state_check_entries=1000)
    raft.checks.mode = StateCheckMode.BINDING
    step(raft, Applied(index=raft.commit_index))
    answer_round(raft, "3", last_applied=raft.commit_index, on_probation=True)
    ((whole, _),) = checks(pass_time(raft, 0.15))
    ((_, check),) = checks(report_hashes(raft, whole + 1, b"same", b"same", b"wrong again"))
    assert check == StateCheck(full=True)


def test_rule_17_server_on_probation_keeps_its_log() -> None:
    raft = make_leader([2] * 7, matched="23", trailing_entries=3)
    step(raft, Applied(index=raft.commit_index))
    raft.app = AppHandOver(applied_index=raft.commit_index, edited_index=0, on_probation=True)
    step(raft, SnapshotRecorded(snapshot=record(2, 7)))
    step(raft, SnapshotRecorded(snapshot=record(2, 8)))
    assert not only(pass_time(raft, 0.05), CompactLog)
    step(raft, ProbationPassed())
    assert only(pass_time(raft, 0.05), CompactLog)


def test_rule_17_probation_is_given_up_only_for_an_offered_snapshot() -> None:
    raft = following(2, 2, 2)
    raft.app = AppHandOver(applied_index=0, edited_index=0, on_probation=True)
    assert not only(step(raft, offer(2, 2)), FailProbation), "no replacement was requested"
    step(raft, ReplaceDivergedState())
    reply = answer_of(step(raft, from_peer(Heartbeat, term=3, commit_index=2, round=1)))
    assert reply.on_probation and reply.state_wanted_from
    assert only(step(raft, offer(2, 4)), FailProbation | FetchSnapshot) == [FailProbation()]
    step(raft, ProbationPassed())
    assert not answer_of(step(raft, from_peer(Heartbeat, term=3, commit_index=2, round=2))).state_wanted_from


def test_rule_17_only_voter_on_probation_checks_itself_before_it_serves() -> None:
    raft = only_voter(needs_exclusive_lease=False)
    raft.checks.mode = StateCheckMode.BINDING
    raft.settings = dataclasses.replace(raft.settings, state_check_entries=1000)
    raft.app = AppHandOver(applied_index=raft.commit_index, edited_index=0, on_probation=True)
    step(raft, Applied(index=raft.commit_index))
    assert only(step(raft, Propose(token=1, commands=(b"x",))), ProposalRefused)
    effects = step(raft, ReadRequested(token=1)) + pass_time(raft, 0.15)
    assert [check.full for _, check in checks(effects)] == [True] and not only(effects, ReadConfirmed)
    assert only(step(raft, ProbationPassed()), ReadConfirmed)


def test_rule_17_leader_on_probation_hands_over_only_to_a_healthy_voter() -> None:
    raft = make_leader(matched="23")
    raft.app = AppHandOver(applied_index=raft.commit_index, edited_index=0, on_probation=True)
    for _ in range(15):
        effects = answer_round(raft, "2", starved=True) + answer_round(raft, "3", starved=True) + pass_time(raft, 0.1)
        assert not sent(effects, TimeoutNow)
    assert sent(answer_round(raft, "3") + pass_time(raft, 0.1), TimeoutNow, "3")


def answer_of(effects: list[Effect]) -> HeartbeatReply:
    replies = [send.message for persist in only(effects, Persist) for send in persist.then]
    (reply,) = [*sent(effects, HeartbeatReply), *(reply for reply in replies if isinstance(reply, HeartbeatReply))]
    return reply


def test_rule_17_leader_has_a_snapshot_created_for_a_diverged_follower() -> None:
    raft = make_leader(matched="23")
    step(raft, Applied(index=raft.commit_index))
    wanted = raft.commit_index
    assert only(answer_round(raft, "2", state_wanted_from=wanted), CreateSnapshot)
    assert not only(answer_round(raft, "2", state_wanted_from=wanted), CreateSnapshot), "one is on its way"
    step(raft, SnapshotRecorded(snapshot=record(raft.term, wanted)))
    (offered,) = sent(answer_round(raft, "2", state_wanted_from=wanted), OfferSnapshot)
    assert offered.last_entry == EntryId(raft.term, wanted)
