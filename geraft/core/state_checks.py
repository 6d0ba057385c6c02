"""State checks: all servers hash their state after the same entry, and the leader compares the hashes.

A no-op entry with a StateCheck requests the hashes, and the servers report them in their heartbeat replies. The next
StateCheck entry carries the hash on which a majority agreed.

If hashes differ, a full check follows, in which each server hashes its whole state. This is needed because an
incrementally updated hash may itself be wrong. Only a full check proves that a server's state is wrong. That server
then enters quarantine (quarantine.py). Likewise, only a full check proves that a server on probation is right.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from geraft.core import advisory_checks, replication
from geraft.core.effects import CreateSnapshot
from geraft.core.entries import EntryKind, StateCheck, StateHash
from geraft.core.parts.app import StateCheckMode
from geraft.core.quorum import is_quorum

if TYPE_CHECKING:
    from geraft.core.events import StateHashed
    from geraft.core.leadership import Leadership
    from geraft.core.messages import HeartbeatReply
    from geraft.core.state import RaftState

FULL_CHECK_INTERVAL_SECONDS = 60.0
"""The shortest time between two checks of whole states that differing hashes cause."""
START_CHECKS_MAX = 2
"""Number of early checks for one start of a server. Some apps can hash their state only from the second check on."""


def record_own_hash(raft: RaftState, hashed: StateHashed) -> None:
    """Store the hash of our own state."""
    raft.checks.record(hashed.made, hashed.seconds)
    if raft.leadership is not None:
        _record(raft, raft.leadership, raft.id, (hashed.made,))


def handle_reply(raft: RaftState, leader: Leadership, reply: HeartbeatReply) -> None:
    """Store the hashes that a follower reports, and offer the follower a snapshot if its state is wrong."""
    if reply.state_hashes:
        leader.tally.note(raft.id, raft.checks.hashes)  # including those from before we led
        _record(raft, leader, reply.sender, reply.state_hashes)
    if reply.on_probation:
        _check_for_probation(raft, leader, reply.sender, reply.last_applied)
    else:
        leader.tally.probation_ids.discard(reply.sender)
    if reply.state_wanted_from:
        _offer_newer_snapshot(raft, leader, reply.sender, reply.state_wanted_from)
    elif reply.wants_state_check or raft.checks.is_wanted:
        _check_after_start(raft, leader, reply)


def _check_after_start(raft: RaftState, leader: Leadership, reply: HeartbeatReply) -> None:
    """Request an early check once the follower has caught up, because it or this leader has restarted."""
    tally = leader.tally
    count = tally.start_checks.get(reply.sender, 0)
    may_check = count < START_CHECKS_MAX and tally.wanted is None and reply.sender in leader.progress
    if may_check and _has_caught_up(raft, leader, reply.last_applied):
        tally.start_checks[reply.sender] = count + 1
        tally.wanted = StateCheck(agreed=tally.agreed)


def _check_for_probation(raft: RaftState, leader: Leadership, id: str, applied_index: int) -> None:
    """Request a full check for a server on probation, once that server has caught up.

    The check is repeated only after a peer has connected, because only a restart changes how a server hashes its state.
    """
    tally = leader.tally
    if id not in tally.probation_ids:
        tally.probation_ids.add(id)
        tally.has_checked_whole = False
    if not tally.has_checked_whole and tally.wanted is None and _has_caught_up(raft, leader, applied_index):
        tally.wanted = StateCheck(full=True)


def _has_caught_up(raft: RaftState, leader: Leadership, applied_index: int) -> bool:
    """Return whether a server and this leader have both applied the start of the term and the last check."""
    return min(applied_index, raft.last_applied) >= max(leader.noop_index, raft.checks.last_index)


def peer_connected(leader: Leadership, id: str) -> None:
    """Allow further early checks for a peer, which may have restarted."""
    leader.tally.start_checks.pop(id, None)
    leader.tally.has_checked_whole = False
    leader.reply_tally.is_due = True


def _record(raft: RaftState, leader: Leadership, id: str, hashes: tuple[StateHash, ...]) -> None:
    if id == raft.id or id in leader.progress:
        for index in leader.tally.note(id, hashes):
            if raft.checks.mode is StateCheckMode.ADVISORY:
                advisory_checks.compare(raft, leader, index, is_complete=_all_answered(raft, leader, index))
            else:
                _compare(raft, leader, index)


def _compare(raft: RaftState, leader: Leadership, index: int) -> None:
    """Compare the hashes of the check at index. Called each time that a further server has reported its hash.

    The hash that a majority reports counts as correct, even if the leader's own hash differs.
    """
    tally, heard = leader.tally, leader.tally.of(index)
    hashes, groups = set(heard.values()), raft.configuration.quorum_groups
    agreed = next((one for one in hashes if is_quorum(_reporters(heard, one), groups)), None)
    if agreed is not None and (tally.agreed is None or tally.agreed.index < index):
        tally.agreed = agreed
    if agreed is not None and index >= tally.alarmed_index:
        tally.difference = ""
    if _all_answered(raft, leader, index):
        tally.settled_at_seconds = raft.now
    against = hashes if agreed is None else {agreed}
    differing = {id for id in heard if any(heard[id].contradicts(other) for other in against)}
    if any(one.full for one in hashes):
        _compare_full(raft, leader, index, agreed, differing)
    elif differing and index > tally.full_check_index and raft.now >= tally.next_full_check_at_seconds:
        tally.suspects = differing
        tally.wanted = StateCheck(full=True)


def _reporters(heard: Mapping[str, StateHash], wanted: StateHash) -> set[str]:
    """Return the servers whose hashes show the same state as this one."""
    return {id for id in heard if heard[id].matches(wanted)}


def _all_answered(raft: RaftState, leader: Leadership, index: int) -> bool:
    """Return whether all servers heard recently have answered the check."""
    return leader.tally.of(index).keys() >= replication.recently_active(raft, leader)


def _compare_full(
    raft: RaftState, leader: Leadership, index: int, agreed: StateHash | None, differing: set[str]
) -> None:
    """Like _compare, for a check of whole states, whose result is certain."""
    tally = leader.tally
    if agreed is not None and (differing or tally.probation_ids) and tally.proven_index < index:
        tally.proven_index = index
        tally.wanted = StateCheck(agreed=agreed)
    if not differing:
        if agreed is not None and tally.suspects and tally.suspects <= _reporters(tally.of(index), agreed):
            raft.alarm(
                f"{' and '.join(sorted(tally.suspects))} reported another hash of the state than the others, but the"
                " states are the same: if that happens again, test the memory of that machine"
            )
            tally.suspects = set()
    elif agreed is None and tally.alarmed_index < index and _all_answered(raft, leader, index):
        tally.alarmed_index = index
        tally.difference = (
            f"the states of {' and '.join(sorted(differing))} differ at entry {index}, and no majority has the same"
            " state, so it is unknown which is right: the result of a command depends on more than the log"
            " (docs/internals/hazards.md)"
        )
        raft.alarm(tally.difference)


def tick(raft: RaftState, leader: Leadership) -> None:
    """Append a check if one is due, at most one per heartbeat interval."""
    tally = leader.tally
    every = raft.settings.state_check_entries
    is_enabled = every and raft.checks.mode is not StateCheckMode.NONE
    if not is_enabled or leader.transfer is not None or raft.now < tally.next_check_at_seconds:
        return
    if raft.app.on_probation:
        _check_for_probation(raft, leader, raft.id, raft.last_applied)
    check, tally.wanted = tally.wanted, None
    if raft.checks.mode is StateCheckMode.ADVISORY:
        if (check := advisory_checks.due_check(raft, leader)) is None:
            return
    elif check is None:
        if raft.log.last_entry.index - raft.checks.last_index < every:
            return
        check = StateCheck(agreed=tally.agreed)
    index = raft.append_own(EntryKind.NOOP, (b"",), check=check)
    tally.next_check_at_seconds = raft.now + raft.settings.heartbeat_interval_seconds
    tally.settled_at_seconds = raft.now + raft.settings.election_timeout_seconds
    if check.full:
        tally.full_check_index = index
        is_for_probation = tally.probation_ids and not tally.has_checked_whole
        if not is_for_probation:
            tally.next_full_check_at_seconds = raft.now + FULL_CHECK_INTERVAL_SECONDS
        tally.has_checked_whole = True
    for id in leader.progress:
        replication.send_entries(raft, leader, id)


def _offer_newer_snapshot(raft: RaftState, leader: Leadership, id: str, wanted_from: int) -> None:
    """Offer a snapshot that is newer than the follower's app state. If there is none, ask our app to create one.

    If the follower has applied our whole log, a no-op entry comes first.
    """
    snapshot, progress = raft.snapshot, leader.progress.get(id)
    if progress is None or raft.app.diverged:
        return
    if snapshot is not None and snapshot.index >= wanted_from:
        replication.send_offer(raft, leader, id, snapshot.last_entry)
    elif raft.last_applied >= wanted_from and raft.now >= leader.next_snapshot_at_seconds:
        leader.next_snapshot_at_seconds = raft.now + raft.settings.election_timeout_seconds
        raft.emit(CreateSnapshot())
    elif raft.log.last_entry.index < wanted_from and leader.transfer is None:
        raft.append_own(EntryKind.NOOP, (b"",))
        for follower in leader.progress:
            replication.send_entries(raft, leader, follower)
