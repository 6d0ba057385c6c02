"""Snapshots and log compaction: recording, sending and installing snapshots, and cutting the log behind them.

Source: Raft dissertation 5.1, 5.3. A snapshot is a record beside the log, not an entry of it. The app creates it. This
module has it recorded durably, then cuts the log in bounded steps. A follower whose next entry is gone is offered the
newest snapshot, and fetches its bytes while appends continue. Once they are verified and durable, it installs the
snapshot in one event.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from geraft.core import replication, roles
from geraft.core.effects import (
    Committed,
    CompactLog,
    DiscardSnapshot,
    FetchSnapshot,
    InstallSnapshot,
    RecordSnapshot,
    Role,
)
from geraft.core.entries import EntryId
from geraft.core.messages import OfferSnapshot
from geraft.core.snapshots import Fetch, Snapshot

if TYPE_CHECKING:
    from geraft.core.events import (
        LogCompacted,
        LogRetentionChanged,
        SnapshotCreated,
        SnapshotDamaged,
        SnapshotFetched,
        SnapshotFetchFailed,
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
    """Return the record for a snapshot of the app, with the term and members of its entry; None if it is outdated."""
    term = raft.log.term_at(made.index)
    outdated = raft.snapshot is not None and made.index < raft.snapshot.index
    if term is None or made.index > raft.handed_to_app or outdated:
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
    """Record a snapshot as durable: the log behind it may be cut, and followers may be offered it.

    Until then, only the log could restore its entries.
    """
    snapshot = recorded.snapshot
    others = [each for each in raft.snapshots if each.index != snapshot.index]
    raft.snapshots = sorted([*others, snapshot], key=lambda each: each.index)[-2:]
    if raft.damaged is not None and raft.damaged.index <= snapshot.index:
        raft.damaged = None


def note_damaged(raft: RaftState, damaged: SnapshotDamaged) -> None:
    """Replace an unreadable snapshot with the older one until another is created.

    Without a readable one it is still offered: the fetch then tells the follower why the snapshot is unavailable.
    """
    for snapshot in raft.snapshots:
        if snapshot.last_entry == damaged.last_entry:
            raft.snapshots.remove(snapshot)
            if raft.damaged is None or raft.damaged.index < snapshot.index:
                raft.damaged = snapshot
            break


# Cutting the log -----------------------------------------------------------------------------------------------------


def tick(raft: RaftState) -> None:
    """Cut the log by another step if one is due, one at a time so that writes proceed between them."""
    if raft.compacting:
        return
    base = raft.log.base.index
    if raft.compact_to <= base:
        target = cut_index(raft)
        frees_much = target > base + raft.settings.trailing_entries // 8 or base < target <= raft.log.evicted_to
        if not frees_much or target <= raft.futile_cut_index:
            return  # a step for a few entries would cost more than it frees
        raft.compact_to = target
    index = min(raft.compact_to, cut_index(raft))
    if index <= base:
        raft.compact_to = base
        return
    raft.compacting = index
    raft.emit(CompactLog(index=index, bytes_max=raft.settings.compact_bytes_max))


def cut_index(raft: RaftState) -> int:
    """Return the last entry that may be cut: at most that of the older snapshot, so that we can start from either.

    These entries stay in the log as well:
    - trailing entries behind the newest snapshot, for slow followers, as far as they fit into the cache
    - entries that the app has not applied
    - entries after a snapshot that a follower is fetching, until it has reached our newest snapshot: otherwise it would
      be offered one snapshot after another
    - entries that feeds need, up to a limit
    """
    if len(raft.snapshots) < 2:
        return raft.log.base.index
    older, newest = raft.snapshots
    trailing_from = max(newest.index - raft.settings.trailing_entries, raft.log.evicted_to)
    for_feeds = max(raft.feeds_need_after, raft.last_applied - raft.feed_entries_max)
    index = min(older.index, trailing_from, raft.last_applied, for_feeds)
    oldest = raft.now - raft.settings.election_timeout_seconds
    for progress in raft.leadership.progress.values() if raft.leadership is not None else ():
        if progress.offered is not None and progress.heard_at_seconds >= oldest:
            index = min(index, max(progress.offered.index, progress.match_index))
    return index


def note_retention(raft: RaftState, needed: LogRetentionChanged) -> None:
    """Store which entries feeds need."""
    raft.feeds_need_after, raft.feed_entries_max = needed.after, needed.entries_max


def note_compacted(raft: RaftState, compacted: LogCompacted) -> None:
    """Record that the store has cut the log up to base."""
    index, raft.compacting = raft.compacting, 0
    if compacted.base.index > raft.log.base.index:
        raft.log.compact_to(compacted.base.index)
    else:
        raft.compact_to, raft.futile_cut_index = raft.log.base.index, index


# Installing a snapshot -----------------------------------------------------------------------------------------------


def answer_offer(raft: RaftState, message: OfferSnapshot) -> None:
    """Fetch the offered snapshot, or acknowledge its last entry if our log agrees with the leader's up to it.

    A snapshot at or below commit_index is not fetched, as the leader's log has the same committed entries. Exception:
    our state is wrong, and the snapshot is of an entry that the app has not applied.
    """
    roles.hear_leader(raft, message.sender)
    if replication.detect_lost_entries(raft, message.acknowledged):
        return  # the leader probes again once a heartbeat reply reports the loss
    wanted = message.last_entry
    renews = raft.wants_replacement_state and wanted.index > raft.last_applied
    if renews and raft.fetching is not None and raft.fetching.leader == message.sender:
        return  # a newer one would do as well, but the fetch might never end if more follow
    if raft.agrees(wanted) and not renews:
        raft.commit_to(wanted.index)  # a snapshot contains committed entries only
        raft.send_when_durable(message.sender, raft.append_reply(match_index=wanted.index))
        return
    fetch = Fetch(message.sender, wanted)
    if raft.fetched_snapshot is None and raft.fetching != fetch:
        raft.fetching = fetch
        raft.emit(FetchSnapshot(leader=message.sender, last_entry=wanted))


def fetch_failed(raft: RaftState, failed: SnapshotFetchFailed) -> None:
    """Reject the offer, so that the leader offers another one: it lost the snapshot, or the bytes were damaged."""
    if raft.fetching != Fetch(failed.leader, failed.last_entry):
        return
    raft.fetching = None
    if raft.role is Role.FOLLOWER and raft.leader_id == failed.leader:
        raft.reply(failed.leader, raft.append_reply(rejected=failed.last_entry, hint=raft.log.last_entry))


def take_fetched(raft: RaftState, fetched: SnapshotFetched) -> None:
    """Install the fetched snapshot, or discard it if it is no longer wanted."""
    if raft.fetching != Fetch(fetched.leader, fetched.snapshot.last_entry):
        raft.emit(DiscardSnapshot(index=fetched.snapshot.index, fetched=True))
        return
    raft.fetching = None
    raft.fetched_snapshot = fetched.snapshot
    install_fetched(raft)


def install_fetched(raft: RaftState) -> None:
    """Install the fetched snapshot once the app has applied all entries it was given.

    An outdated snapshot is discarded. A log that agrees with the snapshot is kept; any other is replaced as a whole:
    none of its entries beyond commit_index was committed (5.1).
    """
    snapshot = raft.fetched_snapshot
    if snapshot is None or raft.applying:
        return
    raft.fetched_snapshot = None
    renews = raft.diverged and snapshot.index > raft.last_applied and raft.agrees(snapshot.last_entry)
    if (snapshot.index <= raft.commit_index and not renews) or raft.role is Role.LEADER:
        # A leader never removes entries from its log.
        raft.emit(DiscardSnapshot(index=snapshot.index, fetched=True))
    elif renews:
        _replace_state(raft, snapshot)
    elif raft.agrees(snapshot.last_entry):
        raft.emit(RecordSnapshot(snapshot=snapshot))
        raft.commit_to(snapshot.index)
    else:
        _replace_log(raft, snapshot)
    if raft.role is Role.FOLLOWER and raft.leader_id:
        raft.send_when_durable(raft.leader_id, raft.append_reply(match_index=snapshot.index))
    raft.hand_to_app()


def _replace_state(raft: RaftState, snapshot: Snapshot) -> None:
    """Replace a wrong app state: the log is right, so the app continues from the snapshot with the entries after it."""
    raft.emit(RecordSnapshot(snapshot=snapshot))
    raft.commit_to(snapshot.index)
    raft.handed_to_app = snapshot.index
    _install(raft, snapshot)


def _install(raft: RaftState, snapshot: Snapshot) -> None:
    raft.diverged = raft.wants_replacement_state = False
    raft.state_hashes = ()
    raft.installed_index = snapshot.index
    raft.applying.append((snapshot.index, 0))
    raft.emit(InstallSnapshot(snapshot=snapshot))


def _replace_log(raft: RaftState, snapshot: Snapshot) -> None:
    first_index = raft.commit_index + 1
    raft.log.reset(snapshot)
    raft.reset_to(snapshot)
    raft.durable_index = min(raft.durable_index, raft.commit_index)
    raft.commit_index = raft.handed_to_app = snapshot.index
    raft.configuration_changed()
    raft.emit(Committed(first_index=first_index, last_index=snapshot.index))
    _install(raft, snapshot)
