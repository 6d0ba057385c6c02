"""Log replication, on the leader and on followers (Raft dissertation 3.5, 10.2)."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING

from geraft.core import compaction, leaving, read_leases, roles
from geraft.core.effects import (
    AlarmCause,
    CreateSnapshot,
    LoadEntries,
    LogTruncated,
    ProposalAccepted,
    ProposalRefused,
    RefusalReason,
)
from geraft.core.entries import EntryBatch, EntryId, EntryKind, TermMark, total_bytes
from geraft.core.messages import (
    AcknowledgedState,
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    OfferSnapshot,
)
from geraft.core.progress import FollowerProgress, ReplicationState
from geraft.core.quiescence import heartbeat_pause_seconds
from geraft.core.quorum import agreed_value, is_quorum

if TYPE_CHECKING:
    from geraft.core.events import CommitNoticeDue, EntriesLoaded, HeartbeatRequested, Propose
    from geraft.core.leadership import Leadership
    from geraft.core.state import RaftState

ROUNDS_REMEMBERED = 256

# Leader --------------------------------------------------------------------------------------------------------------


def append_proposal(raft: RaftState, leader: Leadership, proposal: Propose) -> None:
    """Append the commands as one batch, and send it while our own disk writes it (10.2.1)."""
    transfer = leader.transfer
    if raft.app.diverged or (transfer is not None and raft.now >= transfer.not_before_seconds):
        raft.emit(ProposalRefused(token=proposal.token, reason=RefusalReason.TRANSFERRING))
        return
    if raft.process.is_leaving and transfer is None:  # a transfer takes writes while it waits for a lease to end
        raft.emit(ProposalRefused(token=proposal.token, reason=RefusalReason.TRANSFERRING))
        return
    if leader.uncommitted_bytes > raft.settings.uncommitted_bytes_max:
        raft.emit(ProposalRefused(token=proposal.token, reason=RefusalReason.OVERLOADED))
        return
    first_index = raft.append_own(proposal.kind, proposal.commands, trace=proposal.trace)
    raft.emit(
        ProposalAccepted(token=proposal.token, term=raft.term, first_index=first_index, count=len(proposal.commands))
    )
    for id in leader.progress:
        send_entries(raft, leader, id)


def refuse_proposal(raft: RaftState, proposal: Propose) -> None:
    raft.emit(ProposalRefused(token=proposal.token, reason=RefusalReason.NOT_LEADER))


def tick(raft: RaftState, leader: Leadership) -> None:
    """Send heartbeats, and repeat messages that may have been lost. Step down if no quorum answers (check-quorum,
    6.2)."""
    settings = raft.settings
    if not has_active_quorum(raft, leader):
        roles.become_follower(raft, raft.term, "")
        return
    if raft.now >= leader.heartbeat_at_seconds:
        send_heartbeats(raft, leader)
    for id, progress in leader.progress.items():  # by its own timer, as reads may delay the heartbeats
        silent = raft.now - progress.moved_at_seconds
        if progress.state is ReplicationState.PROBE and silent >= settings.heartbeat_interval_seconds:
            send_probe(raft, leader, id)
        elif progress.state is ReplicationState.SNAPSHOT:
            repeat_offer(raft, leader, id)
        elif progress.inflight and silent >= 3 * settings.election_timeout_seconds:
            _probe_after_loss(progress)
            send_probe(raft, leader, id)


def has_active_quorum(raft: RaftState, leader: Leadership) -> bool:
    """Return whether a quorum has answered recently: within the time that followers wait before they campaign.

    With a shorter limit the leader would step down before any follower suspects it, and the cluster would have no
    leader meanwhile.
    """
    # A leader that is no longer a voter continues until its removal is committed (4.2.2), and is not counted.
    heard = recently_active(raft, leader, raft.settings.acceptable_pause_seconds)
    return is_quorum(heard, raft.configuration.quorum_groups)


def recently_active(raft: RaftState, leader: Leadership, patience_seconds: float = 0.0) -> set[str]:
    """Return this server and the followers that have answered within an election timeout plus patience_seconds.

    Members whose stores have lost acknowledged data are excluded.
    """
    oldest = raft.now - raft.settings.election_timeout_seconds - patience_seconds
    heard = {
        id for id, progress in leader.progress.items() if progress.heard_at_seconds + raft.patience_with(id) >= oldest
    }
    heard.add(raft.id)
    return heard - raft.peers.with_lost_data


def progress_for_quorum(raft: RaftState, leader: Leadership, id: str) -> FollowerProgress | None:
    """Return a follower's progress, for counting a majority; None if its store has lost acknowledged data."""
    return None if id in raft.peers.with_lost_data else leader.progress.get(id)


def send_heartbeats(raft: RaftState, leader: Leadership) -> None:
    """Start the next heartbeat round with all followers. Later rounds for reads go to the followers that answer
    first."""
    leader.heartbeat_at_seconds = raft.now + heartbeat_pause_seconds(raft, leader)
    raft.cut.members_need_after = compaction.members_need_after(raft)
    send_round(raft, leader, leader.progress, renews_read_leases=raft.configuration.has_read_leases)
    leader.full_round = leader.round


def make_heartbeat_due(raft: RaftState, leader: Leadership, _: HeartbeatRequested) -> None:
    """Let the next tick start a heartbeat round."""
    leader.heartbeat_at_seconds = raft.now


def send_round(raft: RaftState, leader: Leadership, ids: Iterable[str], *, renews_read_leases: bool = False) -> None:
    """Start the next heartbeat round. Our leadership is confirmed once a quorum has replied with its number (6.4)."""
    leader.round += 1
    leader.rounds_sent.append((leader.round, raft.now))
    elapsed_us = leader.clock.elapsed_us(raft.now, raft.configuration)
    lease_seconds = raft.lease_seconds if raft.wants_lease else 0.0
    if len(leader.rounds_sent) > ROUNDS_REMEMBERED:
        leader.rounds_sent.popleft()
    if renews_read_leases:
        read_leases.renew_own(raft, leader)  # the only voter has no replies that would renew it
    for id in ids:
        progress = leader.progress[id]
        raft.send(
            id,
            Heartbeat(
                sender=raft.id,
                sender_store=raft.store_id,
                term=raft.term,
                commit_index=min(raft.commit_index, progress.match_index),
                round=leader.round,
                acknowledged=acknowledged_by(raft, leader, id, progress),
                elapsed_us=elapsed_us,
                lease_seconds=lease_seconds,
                read_lease=read_leases.grant(raft, leader, id) if renews_read_leases else None,
                members_need_after=raft.cut.members_need_after,
                replies=raft.checks.replies_after(progress.applied_index),
            ),
        )


def acknowledged_by(
    raft: RaftState, leader: Leadership, id: str, progress: FollowerProgress
) -> AcknowledgedState | None:
    """Return what the follower has acknowledged in our term; None if nothing."""
    match_index = progress.match_index
    if not (match_index or progress.acked_round or id in leader.elected_by):
        return None
    entry = EntryId(raft.log.term_at(match_index) or 0, match_index)
    return AcknowledgedState(raft.peers.store_ids.get(id, ""), entry, raft.log.votes_since(raft.commit_index, id))


def restart_replication(raft: RaftState, leader: Leadership, id: str) -> None:
    """Probe a follower that has lost acknowledged entries, as if we had never heard from it."""
    if id not in raft.peers.with_lost_data:
        raft.alarm(
            f"{id} has lost entries that it had acknowledged; it does not vote, so it receives them again",
            AlarmCause.LOST_DATA,
        )
    leader.progress[id] = FollowerProgress(next_index=raft.log.last_entry.index + 1, now_seconds=raft.now)
    send_probe(raft, leader, id)


def send_probe(raft: RaftState, leader: Leadership, id: str) -> None:
    """Ask whether the follower's log agrees with ours before its next_index."""
    progress = leader.progress[id]
    if progress.next_index <= raft.sendable_after:
        offer_snapshot(raft, leader, id)
        return
    prev = _prev_of(raft, progress.next_index)
    progress.moved_at_seconds = raft.now
    acknowledged = acknowledged_by(raft, leader, id, progress)
    raft.send(id, _append_message(raft, progress, prev, (), acknowledged, raft.history.marks))


def _prev_of(raft: RaftState, next_index: int) -> EntryId:
    term = raft.log.term_at(next_index - 1)
    assert term is not None, "next_index lies within the log, or directly after it"
    return EntryId(term, next_index - 1)


def _append_message(
    raft: RaftState,
    progress: FollowerProgress,
    prev: EntryId,
    batches: tuple[EntryBatch, ...],
    acknowledged: AcknowledgedState | None = None,
    term_marks: tuple[TermMark, ...] = (),
) -> AppendEntries:
    return AppendEntries(
        sender=raft.id,
        sender_store=raft.store_id,
        term=raft.term,
        prev=prev,
        batches=batches,
        commit_index=raft.commit_index,
        attempt=progress.attempt,
        acknowledged=acknowledged,
        term_marks=term_marks,
    )


def send_entries(raft: RaftState, leader: Leadership, id: str) -> None:
    """Send the entries that the follower lacks without waiting for replies, up to the limit of unacknowledged
    messages."""
    progress = leader.progress[id]
    settings = raft.settings
    last_index = raft.log.last_entry.index
    if progress.state is ReplicationState.PIPELINE and progress.next_index <= raft.sendable_after:
        offer_snapshot(raft, leader, id)
    while (
        progress.state is ReplicationState.PIPELINE
        and progress.next_index <= last_index
        and _window_open(raft, progress)
    ):
        batches = raft.log.cached(progress.next_index, last_index, settings.append_bytes_max)
        if batches is None:
            progress.state = ReplicationState.LOAD
            progress.loading_index = progress.next_index
            raft.emit(
                LoadEntries(
                    peer=id,
                    first_index=progress.next_index,
                    last_index=last_index,
                    bytes_max=settings.append_bytes_max,
                )
            )
            return
        _send_batches(raft, leader, id, progress, batches)


def send_commit_notices(raft: RaftState, leader: Leadership, _: CommitNoticeDue) -> None:
    """Send the commit index to the followers in an append without entries, unless a later append has already carried
    it.

    Such a commit notice arrives after the entries that were sent before it, which a heartbeat may not. So it can also
    commit entries that the follower has not acknowledged yet.
    """
    last_entry = raft.log.last_entry
    if raft.commit_index < last_entry.index:
        return
    for id, progress in leader.progress.items():
        if progress.state is ReplicationState.PIPELINE and progress.next_index > last_entry.index:
            raft.send(id, _append_message(raft, progress, last_entry, ()))


def _window_open(raft: RaftState, progress: FollowerProgress) -> bool:
    return (
        len(progress.inflight) < raft.settings.inflight_messages_max
        and progress.inflight_bytes < raft.settings.inflight_bytes_max
    )


def _send_batches(
    raft: RaftState, leader: Leadership, id: str, progress: FollowerProgress, batches: tuple[EntryBatch, ...]
) -> None:
    prev = _prev_of(raft, progress.next_index)
    progress.sent(batches[-1].last_index, total_bytes(batches), raft.now)
    raft.send(id, _append_message(raft, progress, prev, batches))


def send_loaded(raft: RaftState, leader: Leadership, loaded: EntriesLoaded) -> None:
    """Send entries that the store has read for a follower that lags behind the cache."""
    progress = leader.progress.get(loaded.peer)
    if progress is None or progress.state is not ReplicationState.LOAD or loaded.first_index != progress.loading_index:
        return  # for an earlier attempt; the entries for this one are still being read
    progress.state = ReplicationState.PIPELINE
    batches = loaded.batches
    if progress.next_index == loaded.first_index:  # else the follower has acknowledged some of them meanwhile
        usable = (
            loaded.first_index > raft.log.base.index
            and batches
            and raft.log.term_at(batches[-1].last_index) == batches[-1].term
        )
        if not usable:
            progress.probe_from(progress.match_index + 1)
            return  # the next tick sends another probe
        _send_batches(raft, leader, loaded.peer, progress, batches)
    send_entries(raft, leader, loaded.peer)


def note_append_reply(raft: RaftState, leader: Leadership, reply: AppendEntriesReply) -> FollowerProgress | None:
    """Update the follower's progress from its reply. Return the progress if the follower accepted the entries, else
    None."""
    progress = leader.progress.get(reply.sender)
    if progress is None or read_leases.is_of_other_store(raft, leader, reply):
        return None
    progress.heard_at_seconds = raft.now
    if reply.rejected is not None:
        _find_common(raft, leader, progress, reply, reply.rejected)
        return None
    if reply.match_index > raft.log.last_entry.index:
        raft.alarm(f"{reply.sender} acknowledged entry {reply.match_index}, which was never sent")
        return None
    progress.acknowledged(reply.match_index, raft.now)
    if progress.offered is not None and raft.snapshot is not None and progress.match_index >= raft.snapshot.index:
        progress.offered = None
    if progress.state is ReplicationState.SNAPSHOT:
        if progress.match_index < raft.sendable_after:
            return None  # for a message sent before the offer
        progress.state = ReplicationState.PIPELINE
        progress.next_index = progress.match_index + 1
    elif progress.state is ReplicationState.PROBE:
        if reply.match_index + 1 < progress.next_index:
            return None  # for an earlier message; the reply to the probe is still to come
        progress.state = ReplicationState.PIPELINE
        progress.next_index = progress.match_index + 1
    return progress


def _find_common(
    raft: RaftState, leader: Leadership, progress: FollowerProgress, reply: AppendEntriesReply, rejected: EntryId
) -> None:
    """Go back to the last entry that both logs may share, because the follower lacks the entry `rejected`.

    The search skips a whole term at a time. If the follower holds the entry found, it also holds all earlier entries
    (3.5), so all later entries are sent at once. A lost message therefore costs one round trip. Rejections of the other
    messages that were already in flight are ignored.
    """
    if progress.state is ReplicationState.SNAPSHOT:
        note_offer_refused(raft, leader, reply.sender, rejected)
        return
    if reply.attempt != progress.attempt:
        return
    if rejected.index <= progress.match_index:
        progress.probe_from(progress.match_index + 1)
        return  # the reply is contradictory or out of order; the next tick sends another probe
    common = raft.log.last_possible_match(reply.hint)
    progress.probe_from(min(common.index + 1, rejected.index))
    if common == reply.hint and common != raft.log.last_entry:
        progress.state = ReplicationState.PIPELINE
        send_entries(raft, leader, reply.sender)
    else:
        send_probe(raft, leader, reply.sender)


def agreed_index(raft: RaftState, leader: Leadership, own_index: int) -> int:
    """Return the last index that a quorum holds, given that we hold all entries up to own_index."""

    def match_index(id: str) -> int:
        if id == raft.id:
            return own_index
        known = progress.get(id)
        return known.match_index if known is not None and id not in lossy else 0

    progress = leader.progress
    lossy = raft.peers.with_lost_data
    return int(agreed_value(match_index, raft.configuration.quorum_groups))


def record_store_ids(raft: RaftState, leader: Leadership) -> None:
    """Append a configuration with the members' store identities and the cluster's birth, as soon as they are known.

    Once that configuration is replicated, every server can recognise a member that lost its state, even after restarts.
    The voters stay the same, so every old quorum overlaps every new one.
    """
    configuration = raft.configuration
    if not configuration.unidentified_ids & raft.peers.store_ids.keys() and leader.birth is None:
        return
    awaited_index = max(leader.noop_index, leader.birth_index, raft.log.configuration_index)
    if raft.commit_index < awaited_index or leader.transfer is not None:
        return  # during a transfer, the target would lack the entry
    if raft.id not in configuration.voter_ids:
        return  # we are about to hand over
    configuration, leader.birth = replace(configuration, birth=leader.birth or configuration.birth), None
    raft.append_own(EntryKind.CONFIGURATION, (b"",), configuration.with_store_ids(raft.peers.store_ids))
    for id in leader.progress:
        send_entries(raft, leader, id)


def peer_connected(raft: RaftState, leader: Leadership, id: str) -> None:
    """Probe the follower again: messages in flight on the old stream may be lost."""
    if peer_disconnected(leader, id):
        send_probe(raft, leader, id)


def peer_disconnected(leader: Leadership, id: str) -> bool:
    """Treat all messages in flight to the peer as lost. Return whether the peer is one of our followers."""
    progress = leader.progress.get(id)
    if progress is None:
        return False
    _probe_after_loss(progress)
    return True


def _probe_after_loss(progress: FollowerProgress) -> None:
    """Probe the follower again, because the messages in flight are lost.

    If the follower has never replied, the probe starts at next_index and not at the start of the log, because our log
    may no longer hold the first entries.
    """
    progress.probe_from(progress.match_index + 1 if progress.match_index else progress.next_index)


def offer_snapshot(raft: RaftState, leader: Leadership, id: str) -> None:
    """Offer a snapshot, because the follower's next entry is no longer in our log, or must not be sent.

    The same snapshot is offered until it is fetched or refused.

    A leader in quarantine offers no snapshot. Any of its snapshots may contain the wrong state, because the state may
    have been wrong long before that was detected.
    """
    progress = leader.progress[id]
    is_owed = raft.app.owes_snapshot and (raft.snapshot is None or raft.snapshot.index < raft.app.edited_index)
    if raft.app.diverged or is_owed:
        progress.probe_from(progress.next_index)
        progress.moved_at_seconds = raft.now
        if not raft.app.diverged and raft.now >= leader.next_snapshot_at_seconds:
            leader.next_snapshot_at_seconds = raft.now + raft.settings.election_timeout_seconds
            raft.emit(CreateSnapshot())
        return
    snapshot = progress.offered
    if snapshot is None or snapshot.index < raft.sendable_after:
        snapshot = raft.snapshot
    if snapshot is None or snapshot.index < raft.log.base.index:
        snapshot = raft.snapshots.damaged
    assert snapshot is not None and snapshot.index >= raft.log.base.index, "a log is cut behind a snapshot only"
    progress.await_snapshot_install(snapshot, raft.now)
    send_offer(raft, leader, id, snapshot.last_entry)


def send_offer(raft: RaftState, leader: Leadership, id: str, last_entry: EntryId) -> None:
    """Send the offer of the snapshot that ends at last_entry."""
    acknowledged = acknowledged_by(raft, leader, id, leader.progress[id])
    offer = raft.message(OfferSnapshot, last_entry=last_entry, acknowledged=acknowledged, term_marks=raft.history.marks)
    raft.send(id, offer)


def note_offer_refused(raft: RaftState, leader: Leadership, id: str, refused: EntryId) -> None:
    """Forget the offered snapshot, which the follower could not fetch. The next tick offers the newest one."""
    progress = leader.progress[id]
    if progress.offered is not None and progress.offered.last_entry == refused:
        progress.offered = None
        progress.moved_at_seconds = raft.now


def repeat_offer(raft: RaftState, leader: Leadership, id: str) -> None:
    """Offer the snapshot again after a pause, as the offer may have been lost."""
    progress = leader.progress[id]
    settings = raft.settings
    pause = settings.heartbeat_interval_seconds if progress.offered is None else settings.election_timeout_seconds
    if raft.now - progress.moved_at_seconds >= pause:
        offer_snapshot(raft, leader, id)


# Follower ------------------------------------------------------------------------------------------------------------


def answer_append(raft: RaftState, request: AppendEntries) -> None:
    """Append the entries if the logs agree before them. Remove conflicting entries, but never committed ones (3.5)."""
    if request.term_marks and raft.history.differs_from(request.term_marks, raft.seen_committed):
        refuse_history(raft, request.sender)
        return
    roles.record_leader_contact(raft, request.sender)
    if raft.store_membership.catch_up_term != request.term:
        raft.store_membership.catch_up_to(request.term, max(request.commit_index, request.prev.index))
    if detect_lost_entries(raft, request.acknowledged):
        return  # the leader probes again once a heartbeat reply reports the loss
    if raft.process.is_leaving and leaving.ignores(raft, request):
        return
    log = raft.log
    prev = request.prev
    if prev.index > log.base.index and log.term_at(prev.index) != prev.term:
        hint = log.last_possible_match(prev)
        raft.reply(request.sender, raft.append_reply(rejected=prev, hint=hint, attempt=request.attempt))
        return
    if _contradicts_base(raft, request):
        refuse_history(raft, request.sender)
        return
    verified = prev.index
    for batch in request.batches:
        verified = batch.last_index
        if verified <= log.base.index:
            continue  # already part of a snapshot
        if batch.first_index <= log.base.index:
            batch = batch.slice(log.base.index + 1, verified)
        if batch.first_index <= log.last_entry.index:
            first_new = log.first_conflict(batch)
            if first_new > verified:
                continue  # we hold all of it
            if first_new <= raft.seen_committed.index:
                refuse_history(raft, request.sender)
                return
            if first_new <= log.last_entry.index:
                _truncate_to(raft, first_new - 1)
            batch = batch.slice(first_new, verified)
        raft.append(batch)
    raft.commit_to(min(request.commit_index, verified))
    raft.send_when_durable(request.sender, raft.append_reply(match_index=verified))


def refuse_history(raft: RaftState, leader_id: str) -> None:
    """Report a leader whose log contradicts ours. The runtime stops this server, which may have the last copy."""
    raft.alarm(raft.describe_conflict(leader_id), AlarmCause.OTHER_HISTORY)


def _contradicts_base(raft: RaftState, request: AppendEntries) -> bool:
    """Return whether the request disagrees with us about our log's base, the last entry that was cut from our log.

    That entry is committed, so a valid leader never sends a different one.
    """
    base = raft.log.base
    if request.prev.index >= base.index:
        return request.prev.index == base.index and request.prev.term != base.term
    return any(
        batch.first_index <= base.index <= batch.last_index and batch.term != base.term for batch in request.batches
    )


def _truncate_to(raft: RaftState, index: int) -> None:
    configuration_index = raft.log.configuration_index
    raft.log.truncate_to(index)
    raft.history.end_at(raft.log.last_entry, raft.history.marks)
    raft.writes.truncate_to(index)
    raft.emit(LogTruncated(last=raft.log.last_entry))
    if raft.log.configuration_index != configuration_index:
        raft.configuration_changed()  # rolled back with its entry (4.1)


def answer_heartbeat(raft: RaftState, request: Heartbeat) -> None:
    """Answer the leader's heartbeat, and adopt its commit index.

    That is safe, because the index covers only entries that we have acknowledged in this term. The index is ignored if
    our store has lost any of these entries, after a disk failure or a restore of an older copy.
    """
    roles.record_leader_contact(raft, request.sender)
    acknowledged = request.acknowledged
    lacks_acknowledged = detect_lost_entries(raft, acknowledged)
    raft.store_membership.heartbeat_term = request.term  # after the check, as other threads read both results
    if acknowledged is not None:
        if (
            raft.store_membership.catch_up_term != request.term
        ):  # if we have acknowledged nothing, an append will follow
            raft.store_membership.catch_up_index = acknowledged.entry.index or raft.log.last_entry.index + 1
        # A voter that was demoted while it was down is confirmed only once its log shows that. A node that is confirmed
        # already stays so, as this heartbeat may be older than its promotion.
        lacks_demotion = raft.id in raft.configuration.voter_ids and not acknowledged.counted
        is_confirmed = raft.store_membership.is_counted or not lacks_demotion
        # This is set last, as other threads may then find us ready.
        raft.store_membership.is_counted = is_confirmed and acknowledged.store_id == raft.store_id
    if acknowledged is None or (acknowledged.entry.term and not lacks_acknowledged):
        raft.commit_to(request.commit_index)
    if request.replies is not None and request.replies.index <= raft.commit_index:
        raft.checks.leader_replies = request.replies
    raft.cut.members_need_after = request.members_need_after or raft.cut.members_need_after
    if raft.clock.has_leapt(request.term, request.elapsed_us, raft.now):
        raft.alarm(
            f"the log time of {request.sender} has leapt ahead of our own clock: leases and deadlines of the app may"
            " expire too early. Check the clocks of both machines"
        )
    reply = raft.message(
        HeartbeatReply,
        round=request.round,
        last_applied=raft.last_applied,
        silent_seconds=raft.grant_lease(request.lease_seconds),
        priority=raft.settings.leader_priority,
        lacks_acknowledged=lacks_acknowledged,
        elapsed_us=raft.clock.follow_leader(request.term, request.elapsed_us, raft.now),
        wall_us=raft.clock.wall_now_us(raft.now),
        starved=raft.process.starved_since_seconds is not None or raft.app.diverged,
        cannot_call=raft.process.unreachable_leader == request.sender,
        disk_space=raft.process.disk_space,
        state_hashes=raft.checks.hashes,
        replies=raft.checks.replies,
        wants_state_check=raft.checks.is_wanted,
        on_probation=raft.app.on_probation,
        state_wanted_from=raft.app.last_wrong_index + 1 if raft.app.wants_replacement else 0,
        lease_asked_us=read_leases.answer_grant(raft, request.read_lease, lacks_acknowledged=lacks_acknowledged),
    )
    if lacks_acknowledged:
        raft.send_when_durable(request.sender, reply)  # the leader restarts replication with this reply
    else:
        raft.reply(request.sender, reply)


def detect_lost_entries(raft: RaftState, acknowledged: AcknowledgedState | None) -> bool:
    """Return whether our store lacks entries that we have acknowledged to the leader. If so, a voter stops voting.

    A follower never removes an entry during the term in which it acknowledged the entry. So a missing entry must have
    been lost, even if the leader's message was delayed.
    """
    if acknowledged is None or acknowledged.store_id != raft.store_id or holds_acknowledged(raft, acknowledged.entry):
        return False
    if acknowledged.counted:
        raft.disable_voting(f"entry {acknowledged.entry.index}")
    return True


def holds_acknowledged(raft: RaftState, entry: EntryId) -> bool:
    """Return whether our log holds an entry that we have acknowledged.

    entry.term is 0 if the leader's log no longer holds the entry.
    """
    return raft.agrees(entry) if entry.term else entry.index <= raft.log.last_entry.index


def detect_lost_term(raft: RaftState, acknowledged: AcknowledgedState) -> None:
    """Disable voting if our store has lost a term.

    We detect the loss when we enter the leader's term only now, although the leader has already received replies from
    us in that term. We may also have voted in that term, and lost the vote.
    """
    if acknowledged.store_id == raft.store_id and acknowledged.counted:
        raft.disable_voting(f"term {raft.term}")
