"""Log compaction: recording the app's snapshots, and removing the log entries that they cover.

The app creates each snapshot. This module emits the effect that durably stores a record of the snapshot, outside the
log. It then cuts the log in bounded steps. snapshot_fetching.py handles a follower that needs removed entries.

Source: Raft dissertation 5.1, 5.3.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from geraft.core.effects import (
    CompactLog,
    DiscardSnapshot,
    RecordSnapshot,
)
from geraft.core.entries import EntryId
from geraft.core.snapshots import Snapshot

if TYPE_CHECKING:
    from geraft.core.events import (
        AbsenceAllowed,
        LogCompacted,
        LogRetentionChanged,
        SnapshotCreated,
        SnapshotDamaged,
        SnapshotRecorded,
    )
    from geraft.core.state import RaftState


# Snapshots created here ----------------------------------------------------------------------------------------------


def record_created(raft: RaftState, made: SnapshotCreated) -> None:
    """Record a durable snapshot of the app, unless a newer one is recorded."""
    snapshot = describe_created(raft, made)
    if snapshot is None:
        raft.emit(DiscardSnapshot(index=made.index, fetched=False))
        return
    raft.emit(RecordSnapshot(snapshot=snapshot))


def describe_created(raft: RaftState, made: SnapshotCreated) -> Snapshot | None:
    """Return the record for a snapshot that the app has created; None if the snapshot is outdated.

    The record includes the term and the configuration at the snapshot's last entry.
    """
    term = raft.log.term_at(made.index)
    outdated = raft.snapshot is not None and made.index < raft.snapshot.index
    if term is None or made.index > raft.app.handed_index or outdated:
        return None
    configuration_index, configuration = raft.log.configuration_at(made.index)
    return Snapshot(
        last_entry=EntryId(term, made.index),
        configuration=configuration,
        configuration_index=configuration_index,
        size_bytes=made.size_bytes,
        checksum=made.checksum,
        sessions=made.sessions,
    )


def note_recorded(raft: RaftState, recorded: SnapshotRecorded) -> None:
    """Note that a snapshot's record is durable. The entries that it covers may now be cut, and followers may be
    offered the snapshot.

    Neither is allowed earlier, because until then a restart could restore these entries only from the log.
    """
    raft.snapshots.record(recorded.snapshot)


def note_damaged(raft: RaftState, damaged: SnapshotDamaged) -> None:
    """Stop using an unreadable snapshot. The older snapshot takes its place until a new one is created.

    If no readable snapshot is left, the damaged one is still offered, so that the follower's fetch fails with the
    reason.
    """
    raft.snapshots.mark_damaged(damaged.last_entry)


# Cutting the log -----------------------------------------------------------------------------------------------------


def tick(raft: RaftState) -> None:
    """Start the next step of compaction if one is due. Only one step runs at a time, so writes proceed between
    steps.

    A server on probation keeps its log, because as the leader it could not send a snapshot instead.
    """
    cut = raft.cut
    if cut.step_index or raft.app.on_probation:
        return
    base = raft.log.base.index
    if cut.target_index <= base:
        target = cut_index(raft)
        frees_much = target > base + raft.settings.trailing_entries // 8 or base < target <= raft.log.evicted_to
        if not frees_much or target <= cut.futile_index:
            return  # a step for a few entries would cost more than it frees
        cut.target_index = target
    if cut.start_step(cut_index(raft), base):
        raft.emit(CompactLog(index=cut.step_index, bytes_max=raft.settings.compact_bytes_max))


def cut_index(raft: RaftState) -> int:
    """Return the index of the last entry that may be cut from the log.

    The result is at most the index of the older of our two snapshots, so that the server can restart from either
    snapshot.

    These entries stay in the log as well:
    - Settings.trailing_entries entries before the newest snapshot, for slow followers, if they fit into the cache.
    - Entries that the app has not applied.
    - Entries after a snapshot that a follower is fetching, until that follower has reached our newest snapshot.
      Otherwise the follower would be offered one snapshot after another.
    - Entries that feeds need, up to a limit.
    - Entries that a member lacks, while they cost less than a snapshot and the disk can spare them.
    """
    if len(raft.snapshots.readable) < 2:
        return raft.log.base.index
    older, newest = raft.snapshots.readable
    trailing_from = max(newest.index - raft.settings.trailing_entries, raft.log.evicted_to)
    for_feeds = raft.cut.limit_for_feeds(raft.last_applied)
    index = min(older.index, trailing_from, raft.last_applied, for_feeds)
    oldest = raft.now - raft.settings.election_timeout_seconds
    for progress in raft.leadership.progress.values() if raft.leadership is not None else ():
        if progress.offered is not None and progress.heard_at_seconds >= oldest:
            index = min(index, max(progress.offered.index, progress.match_index))
    if raft.cut.allowed_after < index:
        index = min(index, members_need_after(raft))
    return index


def members_need_after(raft: RaftState) -> int:
    """Return the entry after which the log is kept for the members. A member that lacks more gets a snapshot.

    A follower keeps what its leader has named, because it may lead when an absent member returns.
    """
    named_index = raft.cut.members_need_after
    if raft.leadership is None:
        held = [named_index]
    else:  # for a member that has not answered in this term, the earlier leader has known more
        held = [each.match_index or min(named_index, each.next_index - 1) for each in raft.leadership.progress.values()]
    lowest = max(raft.cut.allowed_after, raft.sendable_after, 1)
    return min([raft.commit_index, *(index for index in held if index >= lowest)])


def note_allowance(raft: RaftState, allowance: AbsenceAllowed) -> None:
    raft.cut.allowed_after = allowance.after


def note_retention(raft: RaftState, needed: LogRetentionChanged) -> None:
    """Store which entries feeds need."""
    raft.cut.keep_for_feeds(needed)


def note_compacted(raft: RaftState, compacted: LogCompacted) -> None:
    """Record that the store has cut the log up to base."""
    raft.cut.end_step(raft.log.base.index, compacted.base.index)
    if compacted.base.index > raft.log.base.index:
        raft.log.compact_to(compacted.base.index)
