"""A follower decides whether to fetch the snapshot that its leader offers, and installs the fetched snapshot.

Source: Raft dissertation 5.1. The leader offers its newest snapshot to a follower whose next entry is no longer in the
leader's log. The follower fetches the bytes while appends continue. Once they are verified and durable, it installs the
snapshot in one event.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from geraft.core import replication, roles
from geraft.core.effects import (
    Committed,
    DiscardSnapshot,
    FailProbation,
    FetchSnapshot,
    InstallSnapshot,
    RecordSnapshot,
    Role,
)
from geraft.core.messages import OfferSnapshot
from geraft.core.snapshots import Fetch, Snapshot

if TYPE_CHECKING:
    from geraft.core.events import (
        SnapshotFetched,
        SnapshotFetchFailed,
    )
    from geraft.core.state import RaftState


def answer_offer(raft: RaftState, message: OfferSnapshot) -> None:
    """Fetch the offered snapshot, or acknowledge its last entry if our log agrees with the leader's up to that
    entry.

    A snapshot at or below commit_index is normally not fetched, because we already have the same committed entries. It
    is fetched, however, if our app's state is wrong and the app has not applied the snapshot's last entry.
    """
    if _is_of_other_history(raft, message):
        replication.refuse_history(raft, message.sender)
        return
    raft.history.note_offer(message.term_marks)
    roles.record_leader_contact(raft, message.sender)
    if replication.detect_lost_entries(raft, message.acknowledged):
        return  # the leader probes again once a heartbeat reply reports the loss
    wanted = message.last_entry
    if raft.app.wants_replacement and raft.app.on_probation:
        # Give up our suspect state only now that a leader offers another. Without such a leader, only a passed state
        # check could end our quarantine (quarantine.py).
        raft.emit(FailProbation())
        return
    renews = raft.app.wants_replacement and wanted.index > raft.app.last_wrong_index
    if renews and raft.snapshots.fetching is not None and raft.snapshots.fetching.leader == message.sender:
        return  # a newer one would do as well, but the fetch might never end if more follow
    if raft.agrees(wanted) and not renews:
        raft.commit_to(wanted.index)  # a snapshot contains committed entries only
        raft.send_when_durable(message.sender, raft.append_reply(match_index=wanted.index))
        return
    if raft.snapshots.start_fetch(Fetch(message.sender, wanted)):
        raft.emit(FetchSnapshot(leader=message.sender, last_entry=wanted))


def _is_of_other_history(raft: RaftState, offer: OfferSnapshot) -> bool:
    """Return whether the offer proves that the leader lacks an entry that we have seen committed."""
    committed, offered = raft.seen_committed, offer.last_entry
    if raft.history.differs_from(offer.term_marks, committed):
        return True
    # The marks cover only the last terms, and none that the first release has stored.
    return offered.index <= committed.index and raft.log.term_at(offered.index) not in (None, offered.term)


def fetch_failed(raft: RaftState, failed: SnapshotFetchFailed) -> None:
    """Reject the offer, so that the leader offers another snapshot.

    A fetch fails if the leader no longer has the snapshot, or if the bytes were damaged.
    """
    if raft.snapshots.fetching != Fetch(failed.leader, failed.last_entry):
        return
    raft.snapshots.end_fetch()
    if raft.role is Role.FOLLOWER and raft.leader_id == failed.leader:
        raft.reply(failed.leader, raft.append_reply(rejected=failed.last_entry, hint=raft.log.last_entry))


def take_fetched(raft: RaftState, fetched: SnapshotFetched) -> None:
    """Install the fetched snapshot, or discard it if it is no longer wanted."""
    if raft.snapshots.fetching != Fetch(fetched.leader, fetched.snapshot.last_entry):
        raft.emit(DiscardSnapshot(index=fetched.snapshot.index, fetched=True))
        return
    raft.snapshots.end_fetch(fetched.snapshot)
    install_fetched(raft)


def install_fetched(raft: RaftState) -> None:
    """Install the fetched snapshot once the app has applied all entries that it was given.

    An outdated snapshot is discarded. If our log agrees with the snapshot, the log is kept. Otherwise the whole log is
    replaced, which is safe because none of its entries beyond commit_index was committed (5.1).
    """
    snapshot = raft.snapshots.fetched
    if snapshot is None or raft.app.pending:
        return
    raft.snapshots.fetched = None
    renews = raft.app.halted and snapshot.index > raft.last_applied and raft.agrees(snapshot.last_entry)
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
    """Replace a wrong app state with the snapshot. The log is correct, so it is kept, and its later entries are
    applied."""
    raft.emit(RecordSnapshot(snapshot=snapshot))
    raft.commit_to(snapshot.index)
    _install(raft, snapshot)


def _install(raft: RaftState, snapshot: Snapshot) -> None:
    raft.app.install(snapshot.index)
    raft.checks.drop_hashes()
    raft.emit(InstallSnapshot(snapshot=snapshot))


def _replace_log(raft: RaftState, snapshot: Snapshot) -> None:
    first_index = raft.commit_index + 1
    raft.log.reset(snapshot)
    raft.clock.record_last_entry(snapshot.last_entry.term, None)
    raft.history.reset_to(snapshot.last_entry)
    raft.writes.reset_to(snapshot, raft.commit_index)
    raft.commit_index = snapshot.index
    raft.configuration_changed()
    raft.emit(Committed(first_index=first_index, last_index=snapshot.index))
    _install(raft, snapshot)
