"""Cutting the log and installing a snapshot lose no entry that is still needed (rules 8, 14)."""

from __future__ import annotations

from core_servers import (
    acknowledge,
    batch,
    configuration,
    from_peer,
    make_leader,
    make_raft,
    only,
    ours,
    pass_time,
    reject,
    sent,
    step,
    write,
)
from rule_helpers import cut_leader, following, offer, record, retune

from geraft.core.effects import (
    CancelFetch,
    CompactLog,
    ConfigurationChanged,
    DiscardSnapshot,
    FetchSnapshot,
    InstallSnapshot,
    Persist,
    RecordSnapshot,
)
from geraft.core.entries import INDEX_MAX, Ballot, EntryId
from geraft.core.events import (
    Applied,
    LogCompacted,
    LogRetentionChanged,
    PeerConnected,
    Propose,
    SnapshotCreated,
    SnapshotDamaged,
    SnapshotFetched,
    SnapshotRecorded,
)
from geraft.core.log import Log
from geraft.core.messages import AppendEntries, AppendEntriesReply, Heartbeat, HeartbeatReply, OfferSnapshot


def test_rule_08_log_is_cut_behind_a_durable_snapshot_only() -> None:
    raft = make_leader([2] * 7, trailing_entries=0)
    step(raft, Applied(index=raft.commit_index))
    step(raft, SnapshotRecorded(snapshot=record(2, 7)))
    (effect,) = only(step(raft, SnapshotCreated(index=8, size_bytes=10, checksum=7)), RecordSnapshot)
    assert effect.snapshot == record(2, 8)
    assert not only(pass_time(raft, 0.2), CompactLog), "the catalogue does not have it yet"
    step(raft, SnapshotRecorded(snapshot=effect.snapshot))
    (cut,) = only(pass_time(raft, 0.2), CompactLog)
    assert cut.index == 7


def test_rule_14_log_reaches_back_to_the_older_of_two_snapshots() -> None:
    raft = make_leader([2] * 7, trailing_entries=0)
    step(raft, Applied(index=raft.commit_index))
    step(raft, SnapshotRecorded(snapshot=record(2, 4)))
    assert not only(pass_time(raft, 0.2), CompactLog), "were it damaged, nothing but the log would be left"
    step(raft, SnapshotRecorded(snapshot=record(2, 8)))
    step(raft, SnapshotDamaged(last_entry=EntryId(2, 8)))
    assert not only(pass_time(raft, 0.2), CompactLog), "one that can't be read does not count"
    step(raft, SnapshotRecorded(snapshot=record(2, 6)))
    (cut,) = only(pass_time(raft, 0.2), CompactLog)
    assert cut.index == 4


def test_rule_08_cut_that_frees_nothing_is_not_repeated() -> None:
    """A snapshot may end in the middle of a batch, and a store removes whole batches."""
    raft = make_leader([2] * 7, trailing_entries=0)
    step(raft, Applied(index=raft.commit_index))
    for index in (6, 7):
        step(raft, SnapshotRecorded(snapshot=record(2, index)))
    assert only(pass_time(raft, 0.2), CompactLog)
    step(raft, LogCompacted(base=EntryId(0, 0)))
    assert not only(pass_time(raft, 0.2), CompactLog)
    step(raft, SnapshotRecorded(snapshot=record(2, 8)))
    (cut,) = only(pass_time(raft, 0.2), CompactLog)
    assert cut.index == 7


def test_rule_14_damaged_snapshot_is_offered_only_without_a_readable_one() -> None:
    raft = cut_leader(matched="2")
    reject(raft, EntryId(2, 8), EntryId(1, 1), "3")
    reject(raft, EntryId(2, 5), EntryId(1, 1), "3")

    def offered_after(refused: int) -> EntryId:
        reject(raft, EntryId(2, refused), EntryId(1, 1), "3")
        (message, *_) = sent(pass_time(raft, 0.3), OfferSnapshot, "3")
        return message.last_entry

    step(raft, SnapshotDamaged(last_entry=EntryId(2, 8)))
    assert offered_after(8) == EntryId(2, 7)
    step(raft, SnapshotDamaged(last_entry=EntryId(2, 7)))
    assert offered_after(7) == EntryId(2, 8), "the fetch fails with the reason"
    step(raft, SnapshotRecorded(snapshot=record(3, 9)))
    assert offered_after(8) == EntryId(3, 9)


def test_rule_08_trailing_and_unapplied_entries_stay() -> None:
    raft = make_leader([2] * 7, trailing_entries=3)
    step(raft, SnapshotRecorded(snapshot=record(2, 7)))
    step(raft, SnapshotRecorded(snapshot=record(2, 8)))
    assert not only(pass_time(raft, 0.2), CompactLog), "nothing is applied"
    step(raft, Applied(index=4))
    (cut,) = only(pass_time(raft, 0.2), CompactLog)
    assert cut.index == 4
    step(raft, LogCompacted(base=EntryId(2, 4)))
    step(raft, Applied(index=9))
    (cut,) = only(pass_time(raft, 0.2), CompactLog)
    assert cut.index == 5
    assert raft.log.configuration == configuration(), "its entry was cut, but it is still in force"


def test_rule_08_entries_needed_by_feeds_stay_up_to_a_limit() -> None:
    raft = make_leader([2] * 9, trailing_entries=0)
    step(raft, Applied(index=9))
    step(raft, LogRetentionChanged(after=3, entries_max=1000))
    step(raft, SnapshotRecorded(snapshot=record(2, 7)))
    step(raft, SnapshotRecorded(snapshot=record(2, 8)))
    (cut,) = only(pass_time(raft, 0.2), CompactLog)
    assert cut.index == 3
    step(raft, LogCompacted(base=EntryId(2, 3)))
    step(raft, LogRetentionChanged(after=3, entries_max=4))
    (cut,) = only(pass_time(raft, 0.2), CompactLog)
    assert cut.index == 5
    step(raft, LogCompacted(base=EntryId(2, 5)))
    step(raft, LogRetentionChanged(after=INDEX_MAX, entries_max=1000))
    (cut,) = only(pass_time(raft, 0.2), CompactLog)
    assert cut.index == 7, "no feed needs entries"


def test_rule_08_trailing_entries_are_limited_by_the_cache() -> None:
    """Ten thousand entries of a MiB each would fill the disk."""
    raft = make_leader([2] * 7, trailing_entries=1000, cache_bytes_max=4000)
    for number in range(20):
        write(raft, step(raft, Propose(token=number + 1, commands=(b"x" * 500,))))
        acknowledge(raft, raft.log.last_entry.index)
    step(raft, Applied(index=raft.commit_index))
    for index in (27, 28):
        step(raft, SnapshotRecorded(snapshot=record(3, index)))
    (cut,) = only(pass_time(raft, 0.2), CompactLog)
    assert 20 <= cut.index < 27


def test_rule_08_entries_after_a_fetched_snapshot_stay() -> None:
    raft = cut_leader(matched="2", heartbeat_interval_seconds=10)
    reject(raft, EntryId(2, 8), EntryId(1, 1), "3")
    (message,) = sent(reject(raft, EntryId(2, 5), EntryId(1, 1), "3"), OfferSnapshot, "3")
    assert message.last_entry == EntryId(2, 8)
    retune(raft, trailing_entries=0)
    step(raft, Propose(token=1, commands=(b"x",) * 10))
    acknowledge(raft, 19, "2")
    write(raft, [Persist(sequence=raft.writes.next_persist - 1, batches=(batch(3, 10, *(b"x",) * 10),))])
    step(raft, Applied(index=19))
    step(raft, SnapshotRecorded(snapshot=record(3, 18)))
    step(raft, SnapshotRecorded(snapshot=record(3, 19)))
    (cut,) = only(pass_time(raft, 0.1), CompactLog)
    assert cut.index == 8, "what follows the snapshot that it fetches is needed next"
    step(raft, LogCompacted(base=EntryId(2, 8)))
    acknowledge(raft, 12, "3")
    (cut,) = only(pass_time(raft, 0.1), CompactLog)
    assert cut.index == 12, "and what it lacks behind our newest one, or it would need that as well"
    step(raft, LogCompacted(base=EntryId(3, 12)))
    acknowledge(raft, 19, "3")
    (cut,) = only(pass_time(raft, 0.1), CompactLog)
    assert cut.index == 18


def test_rule_08_follower_is_offered_the_same_snapshot_again() -> None:
    raft = cut_leader(matched="2")
    reject(raft, EntryId(2, 8), EntryId(1, 1), "3")
    reject(raft, EntryId(2, 5), EntryId(1, 1), "3")
    step(raft, SnapshotRecorded(snapshot=record(3, 9)))
    (again,) = sent(step(raft, PeerConnected(peer="3")), OfferSnapshot, "3")
    assert again.last_entry == EntryId(2, 8), "another one would restart the fetch"
    refused = reject(raft, EntryId(2, 8), EntryId(1, 1), "3")
    assert not sent(refused, OfferSnapshot), "it may refuse at once, and again"
    (newer, *_) = sent(pass_time(raft, 0.3), OfferSnapshot, "3")
    assert newer.last_entry == EntryId(3, 9)


def test_rule_08_snapshot_of_committed_entries_is_acknowledged_without_a_fetch() -> None:
    log = Log(base=EntryId(2, 5), last_entry=EntryId(2, 9), terms=[(6, 2)], configurations=[(1, configuration())])
    raft = make_raft(ballot=Ballot(3), log=log, snapshot=record(2, 8))
    for index in (3, 8):
        effects = step(raft, offer(2, index))
        assert not only(effects, FetchSnapshot)
        assert sent(effects, AppendEntriesReply) == [ours(AppendEntriesReply, term=3, match_index=index)]
    assert raft.commit_index == 8


def test_rule_08_log_that_passes_the_snapshot_ends_the_fetch() -> None:
    raft = following(2, 2, 2)
    assert only(step(raft, offer(3, 9)), FetchSnapshot)
    entries = batch(3, 5, *(b"x",) * 5)
    append = from_peer(AppendEntries, term=3, prev=EntryId(2, 4), batches=(entries,), commit_index=9)
    effects = step(raft, append)
    assert only(effects, CancelFetch)
    write(raft, effects)
    late = step(raft, SnapshotFetched(leader="2", snapshot=record(3, 9)))
    assert late == [DiscardSnapshot(index=9, fetched=True)]


def test_rule_08_conflicting_log_is_replaced_by_the_snapshot() -> None:
    raft = following(2, 2, 2, 2, 2)  # entry 4 of the leader is of term 3
    assert only(step(raft, offer(3, 4)), FetchSnapshot) == [FetchSnapshot(leader="2", last_entry=EntryId(3, 4))]
    snapshot = record(3, 4, voters="124")
    effects = step(raft, SnapshotFetched(leader="2", snapshot=snapshot))
    (persist,) = only(effects, Persist)
    assert persist.reset == snapshot
    assert only(effects, InstallSnapshot) == [InstallSnapshot(snapshot=snapshot)]
    assert raft.log.last_entry == raft.log.base == EntryId(3, 4)
    assert raft.commit_index == 4
    assert not sent(effects, AppendEntriesReply), "it is acknowledged once it is durable"
    assert [send.message for send in persist.then] == [ours(AppendEntriesReply, term=3, match_index=4)]


def test_rule_08_configuration_of_an_installed_snapshot_is_in_force() -> None:
    raft = following(2)
    step(raft, offer(3, 40))
    effects = step(raft, SnapshotFetched(leader="2", snapshot=record(3, 40, voters="124")))
    (changed,) = only(effects, ConfigurationChanged)
    assert changed.configuration == raft.configuration == configuration("124")


def test_rule_08_log_that_agrees_with_the_snapshot_is_kept() -> None:
    raft = following(2, 2, 2)
    step(raft, offer(3, 9))
    entries = batch(3, 5, *(b"x",) * 7)
    append = from_peer(AppendEntries, term=3, prev=EntryId(2, 4), batches=(entries,), commit_index=0)
    write(raft, step(raft, append))
    effects = step(raft, SnapshotFetched(leader="2", snapshot=record(3, 9)))
    assert only(effects, RecordSnapshot) == [RecordSnapshot(snapshot=record(3, 9))]
    assert not only(effects, InstallSnapshot)
    assert (raft.commit_index, raft.log.last_entry) == (9, EntryId(3, 11))


def test_rule_08_snapshot_is_installed_after_the_entries_given_to_the_app() -> None:
    raft = following(2, 2, 2)
    write(raft, step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 4), batches=(), commit_index=3)))
    assert raft.app.handed_index == 3
    step(raft, offer(3, 40))
    effects = step(raft, SnapshotFetched(leader="2", snapshot=record(3, 40)))
    assert not only(effects, InstallSnapshot)
    effects = step(raft, Applied(index=3))
    assert only(effects, InstallSnapshot) == [InstallSnapshot(snapshot=record(3, 40))]
    assert raft.last_applied == 3
    step(raft, Applied(index=40))
    assert raft.last_applied == 40


def test_rule_08_snapshot_is_fetched_from_the_present_leader_only() -> None:
    raft = following(2)
    step(raft, offer(2, 40))
    effects = step(raft, from_peer(Heartbeat, "3", term=4, commit_index=0, round=1))
    assert only(effects, CancelFetch)
    assert step(raft, SnapshotFetched(leader="2", snapshot=record(2, 40))) == [DiscardSnapshot(index=40, fetched=True)]
    (fetch,) = only(step(raft, offer(4, 50, leader_term=4, sender="3")), FetchSnapshot)
    assert fetch.leader == "3"


def test_rule_08_appends_and_heartbeats_are_answered_during_a_fetch() -> None:
    raft = following(2, 2)
    step(raft, offer(3, 40))
    effects = step(raft, from_peer(AppendEntries, term=3, prev=EntryId(2, 3), batches=(), commit_index=3))
    assert sent(effects, AppendEntriesReply) == [ours(AppendEntriesReply, term=3, match_index=3)]
    assert sent(step(raft, from_peer(Heartbeat, term=3, commit_index=3, round=2)), HeartbeatReply)
    assert not only(step(raft, offer(3, 40)), FetchSnapshot), "and it goes on where it is when it is offered again"
