"""The edited code of an app applies no old entries, and differences between states are reported (rule 20)."""

from __future__ import annotations

from core_servers import batch, from_peer, make_leader, only, pass_time, reject, sent, step
from rule_helpers import answer_round, checks, cut_leader, following, made, report_hashes

from geraft.core import leaving
from geraft.core.effects import Alarm, ProposalRefused
from geraft.core.entries import EntryId, StateCheck
from geraft.core.events import (
    AppCodeEdited,
    HeartbeatRequested,
    ProcessStopping,
    Propose,
    StateHashed,
    Tick,
    TransferRequested,
)
from geraft.core.messages import AppendEntries, Heartbeat, OfferSnapshot
from geraft.core.parts.app import StateCheckMode
from geraft.core.raft import Raft


def test_rule_20_follower_gets_a_snapshot_instead_of_entries_that_earlier_code_applied() -> None:
    for is_edited in (False, True):
        raft = cut_leader(matched="2")
        assert raft.snapshot is not None
        base = raft.log.base
        step(raft, AppCodeEdited(index=raft.snapshot.index if is_edited else 0))
        assert base.index < raft.snapshot.index
        effects = reject(raft, EntryId(2, 8), base, "3") + pass_time(raft, 0.5)
        entries = [message for message in sent(effects, AppendEntries, "3") if message.prev == base]
        assert (bool(sent(effects, OfferSnapshot)), bool(entries)) == (is_edited, not is_edited)


def advisory_leader() -> Raft:
    raft = make_leader(matched="23", state_check_entries=1000)
    raft.checks.mode = StateCheckMode.ADVISORY
    raft.peers.connected = {"2", "3"}
    return raft


def checks_within(raft: Raft, seconds: int) -> list[tuple[int, StateCheck]]:
    """Let time pass while the followers answer; return the checks that the leader appends."""
    effects = []
    for _ in range(2 * seconds):
        effects += answer_round(raft, "2") + answer_round(raft, "3") + pass_time(raft, 0.5)
    return checks(effects)


def test_rule_20_advisory_checks_follow_writes_restarts_and_the_cost_of_a_hash() -> None:
    raft = advisory_leader()
    ((index, check),) = checks_within(raft, 15)
    assert check == StateCheck(full=True)
    step(raft, StateHashed(made=made(index, b"same", full=True), seconds=0.3))
    step(raft, Propose(token=1, commands=(b"x",)))
    assert not checks_within(raft, 14), "a hundred times the duration of the hash has not passed"
    assert len(checks_within(raft, 40)) == 1
    raft.peers.connected = {"2"}
    assert not checks_within(raft, 1)
    raft.peers.connected = {"2", "3"}
    assert len(checks_within(raft, 1)) == 1


def test_rule_20_advisory_difference_is_reported_once_and_quarantines_no_server() -> None:
    raft = advisory_leader()
    assert raft.leadership is not None
    alarms, reports = [], []
    for third in (b"other", b"other", b"", b"same"):
        step(raft, Propose(token=1, commands=(b"x",)))
        ((index, check),) = checks_within(raft, 11)
        assert check.agreed is None
        alarms += only(report_hashes(raft, index, b"same", b"same", third, full=True), Alarm)
        reports.append(raft.leadership.tally.difference.startswith("the state of 3 differs"))
    assert (len(alarms), reports) == (1, [True, True, True, False])


def test_rule_20_leaving_follower_stores_no_command_and_learns_which_are_committed() -> None:
    raft = following(2, 2, 2)
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 4), batches=(batch(3, 5, b"x"),), commit_index=4))
    step(raft, ProcessStopping())
    raft.peers.connected = {raft.leader_id}
    assert not leaving.is_settled(raft)
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(3, 5), batches=(batch(3, 6, b"y"),), commit_index=6))
    assert (raft.log.last_entry.index, raft.commit_index, leaving.is_settled(raft)) == (5, 5, True)


def test_rule_20_leaving_follower_commits_no_entry_of_an_earlier_leader() -> None:
    raft = following(2, 2, 2)
    step(raft, ProcessStopping())
    committed = raft.commit_index
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 3), batches=(batch(3, 4, b"x"),), commit_index=4))
    assert raft.commit_index == committed < 4


def test_leaving_leader_takes_commands_while_its_transfer_waits_for_a_lease() -> None:
    raft = make_leader(matched="23")
    assert raft.leadership is not None
    step(raft, ProcessStopping())
    raft.peers.connected = {"2", "3"}
    raft.leadership.guaranteed_until_seconds = raft.now + 0.8
    step(raft, TransferRequested(token=1, target="2"))
    assert not only(step(raft, Propose(token=2, commands=(b"x",))), ProposalRefused)


def test_requested_heartbeats_are_sent_at_the_next_tick() -> None:
    raft = make_leader(matched="23")
    assert sent(step(raft, Tick(now_seconds=raft.now + 0.001)), Heartbeat) == []
    assert step(raft, HeartbeatRequested()) == []
    assert len(sent(step(raft, Tick(now_seconds=raft.now + 0.001)), Heartbeat)) == 2


def test_rule_20_leaving_leader_takes_no_command_and_waits_for_its_followers() -> None:
    raft = make_leader(matched="23")
    step(raft, ProcessStopping())
    raft.peers.connected = {"2", "3"}
    assert only(step(raft, Propose(token=1, commands=(b"x",))), ProposalRefused)
    answer_round(raft, "2", last_applied=raft.commit_index)
    assert not leaving.is_settled(raft)
    answer_round(raft, "3", last_applied=raft.commit_index)
    assert leaving.is_settled(raft)
