"""A follower accepts only entries that match its log, and no entry is committed too early (rules 3, 4, 24)."""

from __future__ import annotations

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
from rule_helpers import following

from geraft.core.effects import Alarm, Role
from geraft.core.entries import Ballot, EntryId
from geraft.core.events import CommitNoticeDue, CommitReported, Propose
from geraft.core.messages import AppendEntries, Heartbeat, RequestVoteReply

# 3: appends -----------------------------------------------------------------------------------------------------------


def test_rule_03_entries_that_do_not_follow_the_log_are_rejected() -> None:
    raft = following(2, 2)
    for prev in (EntryId(3, 3), EntryId(2, 9)):
        step(raft, from_peer(AppendEntries, term=3, prev=prev, batches=(batch(3, prev.index + 1),), commit_index=0))
        assert raft.log.last_entry == EntryId(2, 3)


def test_rule_03_a_conflict_drops_everything_after_it() -> None:
    """A remaining suffix would make a log that no leader ever had."""
    raft = following(2, 2, 2, 2)
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 2), batches=(batch(3, 3),), commit_index=0))
    assert raft.log.last_entry == EntryId(3, 3)
    assert raft.log.term_at(4) is None


def test_rule_03_late_append_removes_nothing() -> None:
    raft = following(2, 3, 3)
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(1, 1), batches=(batch(2, 2),), commit_index=0))
    assert raft.log.last_entry == EntryId(3, 4)


def test_rule_03_removed_configuration_is_rolled_back() -> None:
    """Otherwise the server would count a quorum of a configuration that was never committed."""
    log = log_of([2])
    log.append(configuration_batch(2, 3, configuration("12345")))
    raft = make_raft(log=log, ballot=Ballot(3))
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 2), batches=(batch(3, 3),), commit_index=0))
    assert raft.configuration == configuration("123")


def test_rule_03_committed_entries_are_never_removed() -> None:
    """Whatever a leader sends."""
    raft = following(2, 2)
    step(raft, from_peer(Heartbeat, term=3, commit_index=3, round=2))
    conflict = from_peer(AppendEntries, term=3, prev=EntryId(1, 1), batches=(batch(3, 2),), commit_index=0)
    effects = step(raft, conflict)
    assert len(only(effects, Alarm)) == 1
    assert (raft.log.last_entry, raft.commit_index) == (EntryId(2, 3), 3)


def test_rule_03_no_more_is_committed_than_the_message_verified() -> None:
    """Our entries after it may be those of a deposed leader."""
    raft = following(2, 2, 2)
    step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 2), batches=(), commit_index=9))
    assert raft.commit_index == 2


def test_rule_03_heartbeat_commits_no_more_than_the_follower_acknowledged() -> None:
    """A heartbeat does not compare logs, so its commit index must need no comparison."""
    raft = make_leader([2, 2], matched="2")
    effects = pass_time(raft, 0.1)
    assert raft.commit_index == 4
    assert {beat.commit_index for beat in sent(effects, Heartbeat, "3")} == {0}


# 4: commit by counting ------------------------------------------------------------------------------------------------


def test_rule_04_entry_of_an_earlier_term_is_not_committed_by_counting() -> None:
    """Figure 3.7: a server with a later term may still be elected, and replace the entry."""
    raft = make_leader([2, 2], matched="")  # 1.1, 2.2, 2.3, and its own 3.4
    for peer in "23":
        acknowledge(raft, 3, peer)
    assert raft.commit_index == 0
    acknowledge(raft, 4, "2")
    assert raft.commit_index == 4, "with an entry of our term, all before it is safe"


def test_rule_04_leader_counts_itself_only_once_durable() -> None:
    raft = make_leader(matched="2")
    effects = step(raft, Propose(token=1, commands=(b"x",)))
    acknowledge(raft, 3, "2")
    assert raft.commit_index == 2
    write(raft, effects)
    assert raft.commit_index == 3


def test_rule_04_voters_of_the_latest_configuration_count() -> None:
    raft = make_leader(log=log_of(first=configuration("123", learners="4")), matched="")
    acknowledge(raft, 2, "4")
    assert raft.commit_index == 0, "a learner does not count"
    acknowledge(raft, 2, "3")
    assert raft.commit_index == 2


def test_rule_04_leader_outside_the_configuration_does_not_count_itself() -> None:
    """Raft dissertation 4.2.2."""
    log = log_of([])
    log.append(configuration_batch(2, 2, configuration("23")))
    raft = make_raft(log=log)
    pass_time(raft, 3.0)
    for pre_vote in (True, False):
        for peer in "23":
            write(raft, step(raft, from_peer(RequestVoteReply, peer, term=3, granted=True, pre_vote=pre_vote)))
    assert raft.role is Role.LEADER
    acknowledge(raft, 3, "2")
    assert raft.commit_index == 0
    acknowledge(raft, 3, "3")
    assert raft.commit_index == 3


# 24: early news of a commit -------------------------------------------------------------------------------------------


def test_rule_24_reported_commit_index_counts_only_for_a_log_that_ends_in_its_term() -> None:
    """Entries 2 and 3 of a deposed leader are not those that the leader of term 3 has committed."""
    raft = make_raft([2, 2], Ballot(3))
    assert step(raft, CommitReported(term=3, index=3)) == []
    raft = make_raft([2, 3], Ballot(3))
    step(raft, CommitReported(term=3, index=9))
    assert raft.commit_index == 3


def test_rule_24_commit_notice_names_the_last_entry_also_to_a_follower_that_has_not_acknowledged_it() -> None:
    raft = make_leader()
    write(raft, step(raft, Propose(token=1, commands=(b"x",))))
    acknowledge(raft, 3, "2")
    effects = step(raft, CommitNoticeDue())
    for peer in "23":
        (notice,) = sent(effects, AppendEntries, peer)
        assert (notice.prev, notice.batches, notice.commit_index) == (EntryId(3, 3), (), 3)


def test_rule_24_no_commit_notice_is_sent_after_a_later_append() -> None:
    raft = make_leader()
    step(raft, Propose(token=1, commands=(b"x",)))
    assert step(raft, CommitNoticeDue()) == []
