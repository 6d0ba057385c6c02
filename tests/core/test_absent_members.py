"""The log is kept for a member that is absent, as far as the node allows that."""

from __future__ import annotations

import pytest
from core_servers import (
    acknowledge,
    configuration,
    from_peer,
    make_leader,
    make_raft,
    only,
    pass_time,
    sent,
    step,
    write,
)

from geraft.core.compaction import cut_index
from geraft.core.effects import CompactLog
from geraft.core.election import start_pre_vote
from geraft.core.entries import INDEX_MAX, Ballot, EntryId
from geraft.core.events import AbsenceAllowed, Applied, LogCompacted, SnapshotRecorded
from geraft.core.messages import Heartbeat, RequestVoteReply
from geraft.core.raft import Raft
from geraft.core.snapshots import Snapshot


def record_snapshots(raft: Raft, *indexes: int) -> None:
    step(raft, Applied(index=raft.commit_index))
    for index in indexes:
        snapshot = Snapshot(
            last_entry=EntryId(2, index),
            configuration=configuration(),
            configuration_index=1,
            size_bytes=10,
            checksum=7,
        )
        step(raft, SnapshotRecorded(snapshot=snapshot))


def leader_with_absent_member(allowed_after: int) -> Raft:
    """The leader has snapshots of the entries 7 and 8. Member 3 has left with 4 entries."""
    raft = make_leader([2] * 9, matched="2", trailing_entries=0)
    raft.leadership.progress["3"].match_index = 4
    step(raft, AbsenceAllowed(after=allowed_after))
    record_snapshots(raft, 7, 8)
    return raft


def follower_that_was_told(needed_after: int, allowed_after: int) -> Raft:
    raft = make_raft([2] * 9, Ballot(2), trailing_entries=0)
    step(raft, AbsenceAllowed(after=allowed_after))
    step(raft, from_peer(Heartbeat, term=2, commit_index=10, round=1, members_need_after=needed_after))
    record_snapshots(raft, 7, 8)
    return raft


@pytest.mark.parametrize(("allowed_after", "cut"), [(2, 4), (4, 4), (5, 7), (INDEX_MAX, 7)])
def test_leader_keeps_all_that_a_member_lacks_or_nothing_of_it(allowed_after: int, cut: int) -> None:
    assert cut_index(leader_with_absent_member(allowed_after)) == cut


def test_log_is_cut_without_another_snapshot_once_the_allowance_ends() -> None:
    raft = leader_with_absent_member(2)
    assert [effect.index for effect in only(pass_time(raft, 0.2), CompactLog)] == [4]
    step(raft, LogCompacted(base=EntryId(2, 4)))
    assert not only(pass_time(raft, 0.2), CompactLog)
    step(raft, AbsenceAllowed(after=5))
    assert [effect.index for effect in only(pass_time(raft, 0.2), CompactLog)] == [7]


def test_nothing_is_kept_for_a_member_that_lacks_entries_which_are_cut() -> None:
    raft = leader_with_absent_member(INDEX_MAX)
    pass_time(raft, 0.05)
    step(raft, LogCompacted(base=EntryId(2, 5)))
    step(raft, AbsenceAllowed(after=2))
    assert cut_index(raft) == 7


def test_heartbeats_name_what_the_leader_keeps() -> None:
    raft = leader_with_absent_member(2)
    assert {message.members_need_after for message in sent(pass_time(raft, 0.3), Heartbeat, "2")} == {4}
    acknowledge(raft, raft.commit_index, "3")
    assert {message.members_need_after for message in sent(pass_time(raft, 0.3), Heartbeat, "2")} == {raft.commit_index}


@pytest.mark.parametrize(("needed_after", "allowed_after", "cut"), [(4, 2, 4), (4, 5, 7), (0, 0, 7), (10, 2, 7)])
def test_follower_keeps_what_the_leader_names_within_its_own_allowance(
    needed_after: int, allowed_after: int, cut: int
) -> None:
    assert cut_index(follower_that_was_told(needed_after, allowed_after)) == cut


def test_heartbeat_without_the_field_changes_nothing() -> None:
    raft = follower_that_was_told(4, 2)
    step(raft, from_peer(Heartbeat, term=2, commit_index=10, round=2))
    assert cut_index(raft) == 4


def test_new_leader_keeps_the_log_for_a_member_that_it_has_never_heard() -> None:
    raft = follower_that_was_told(4, 2)
    raft.now += 50
    start_pre_vote(raft)
    write(raft, step(raft, from_peer(RequestVoteReply, term=3, granted=True, pre_vote=True)))
    write(raft, step(raft, from_peer(RequestVoteReply, term=3, granted=True)))
    for index in 10, 11:
        acknowledge(raft, index)
    assert {effect.index for effect in only(pass_time(raft, 0.3), CompactLog)} == {4}
    assert cut_index(raft) == 4
    step(raft, AbsenceAllowed(after=5))
    assert cut_index(raft) == 7
