"""Checks of replies: all servers report the checksum of their app's replies at the same entry, and the leader writes
the majority's checksum to the log (docs/internals/hazards.md, rule 53).

A check follows soon after each reply, and a second one carries its result. Only the apps of users have a checksum, from
feature level 8 on. If such an app has no state hash, these checks also take the place of state_checks.py.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from geraft.core import replication
from geraft.core.effects import CreateSnapshot
from geraft.core.entries import HASH_VERSION_BYTES, EntryKind, StateCheck, StateHash
from geraft.core.parts.app import StateCheckMode
from geraft.core.quorum import is_quorum

if TYPE_CHECKING:
    from geraft.core.events import RepliesChecked, RepliesGiven
    from geraft.core.leadership import Leadership
    from geraft.core.messages import HeartbeatReply
    from geraft.core.state import RaftState

_VERSION = slice(HASH_VERSION_BYTES, 2 * HASH_VERSION_BYTES)
"""The app's state_hash_version within a checksum (replicated/reply_checksum.py)."""


def note_replies(raft: RaftState, given: RepliesGiven) -> None:
    """Note that the app has given further replies."""
    raft.checks.last_replies = given.made
    if raft.leadership is not None:
        raft.leadership.reply_tally.is_due = True


def record_own(raft: RaftState, checked: RepliesChecked) -> None:
    """Store the checksum of our own replies."""
    raft.checks.replies = checked.made
    if raft.leadership is not None:
        _record(raft, raft.leadership, raft.id, checked.made)


def handle_reply(raft: RaftState, leader: Leadership, reply: HeartbeatReply) -> None:
    """Store the checksum that a follower reports. Check again if a snapshot has replaced its differing state."""
    if reply.replies is not None and reply.sender in leader.progress:
        _record(raft, leader, reply.sender, reply.replies)
    elif reply.sender in leader.reply_tally.suspects and not reply.starved:
        leader.reply_tally.is_due = True


def _record(raft: RaftState, leader: Leadership, id: str, made: StateHash) -> None:
    tally = leader.reply_tally
    if not tally.note(id, (made,)):
        return
    heard = tally.of(made.index)
    hashes, groups = set(heard.values()), raft.configuration.quorum_groups
    agreed = next((one for one in hashes if is_quorum({id for id in heard if heard[id] == one}, groups)), None)
    if agreed is not None and (tally.agreed is None or tally.agreed.index < agreed.index):
        tally.is_due |= tally.agreed is None or tally.agreed.hash != agreed.hash
        tally.agreed = agreed
    origins, versions = {one.hash[: _VERSION.stop] for one in hashes}, {one.hash[_VERSION] for one in hashes}
    if len(origins) > len(versions) and made.index >= tally.full_check_index:
        tally.must_restart = True  # a deploy has raised the version at another entry on each server
    if raft.checks.mode is not StateCheckMode.BINDING:
        _judge(raft, leader, made.index, agreed)


def _judge(raft: RaftState, leader: Leadership, index: int, agreed: StateHash | None) -> None:
    """Report the servers whose replies differ at this check, or withdraw an earlier report."""
    tally, heard = leader.reply_tally, leader.reply_tally.of(index)
    against = set(heard.values()) if agreed is None else {agreed}
    differing = {id for id in heard if any(heard[id].contradicts(other) for other in against)}
    if not differing:
        if index > tally.alarmed_index and heard.keys() >= tally.suspects & raft.configuration.members.keys():
            tally.suspects, tally.alarmed_ids, tally.difference = set(), set(), ""
        return
    tally.suspects, tally.alarmed_index = differing, max(tally.alarmed_index, index)
    ids = " and ".join(sorted(differing))
    how = "each other, and no majority agrees" if agreed is None else "the majority's"
    tally.difference = (
        f"the replies of {ids} up to entry {index} differ from {how}: the app was edited, or is not deterministic"
        " (docs/toolkit/state-machine.md)"
    )
    is_complete = heard.keys() >= replication.recently_active(raft, leader)
    if differing != tally.alarmed_ids and (is_complete or agreed is not None):
        tally.alarmed_ids = differing
        raft.alarm(tally.difference)
        if agreed is not None and raft.snapshot is None:
            raft.emit(CreateSnapshot())


def _may_quarantine(raft: RaftState, leader: Leadership) -> bool:
    """Return whether a server differs from a majority, and a snapshot could end its quarantine."""
    tally = leader.reply_tally
    has_majority = tally.agreed is not None and tally.agreed.index >= tally.alarmed_index
    return bool(tally.suspects) and has_majority and raft.snapshot is not None


def is_due(raft: RaftState, leader: Leadership) -> bool:
    """Return whether the leader has to append a check."""
    tally = leader.reply_tally
    if not (raft.checks.last_replies and raft.settings.state_check_entries):
        return False
    needs_proof = _may_quarantine(raft, leader) and tally.proven_index < tally.alarmed_index
    return tally.is_due or tally.must_restart or needs_proof


def tick(raft: RaftState, leader: Leadership) -> None:
    """Append a check if one is due, at most one per election timeout."""
    tally = leader.reply_tally
    pause_seconds = raft.settings.election_timeout_seconds
    if leader.transfer is not None or not is_due(raft, leader):
        return
    leader.tally.settled_at_seconds = raft.now + pause_seconds  # a group does not quiesce until then
    if raft.now < tally.checked_at_seconds + pause_seconds:
        return
    agreed = tally.agreed
    if agreed is not None and _may_quarantine(raft, leader):
        agreed, tally.proven_index = agreed._replace(full=True), agreed.index
    index = raft.append_own(EntryKind.NOOP, (b"",), check=StateCheck(tally.must_restart, agreed, of_replies=True))
    if tally.must_restart:
        tally.full_check_index = index
    tally.is_due = tally.must_restart = False
    tally.checked_at_seconds = raft.now
    for id in leader.progress:
        replication.send_entries(raft, leader, id)
