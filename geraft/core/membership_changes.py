"""Membership changes by the leader (Raft dissertation 4): one at a time, each step after the previous one is
committed.

A change leads from the configuration in force to a target. membership.next_step returns the next configuration on the
way, and `advance` appends it. `advance` reads the configuration in force at the moment of the append, so two changes
never start from the same configuration.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from geraft.core import exclusive_lease, read_leases, replication, transfer
from geraft.core.effects import ChangeEnded, ChangeOutcome
from geraft.core.entries import EntryKind
from geraft.core.leadership import CatchUp, Leadership, PendingMembershipChange
from geraft.core.membership import (
    ChangeRefused,
    Configuration,
    DemoteServer,
    MembershipChange,
    RemoveServer,
    advice_after_data_loss,
    configuration_after,
    configuration_of,
    next_step,
)
from geraft.core.quorum import is_quorum

if TYPE_CHECKING:
    from geraft.core.events import ChangeMembership
    from geraft.core.state import RaftState

ROUNDS_MAX = 10
"""Maximum number of rounds in which a server must catch up. Each round replicates the entries that were appended during
the previous round (4.2.1)."""
SILENT_TIMEOUTS = 5
"""Number of election timeouts for which a future voter may be silent before the change is rolled back."""


def start(raft: RaftState, leader: Leadership, request: ChangeMembership) -> None:
    """Begin the change now, or once an entry of our term and the configuration in force are committed."""
    if leader.change is not None:
        message = "another membership change is under way: wait until it has ended, then try again"
        raft.emit(ChangeEnded(token=request.token, outcome=ChangeOutcome.PENDING, message=message))
        return
    leader.change = PendingMembershipChange(request.token, request.change, raft.now + request.timeout_seconds)
    advance(raft, leader)


def refuse(raft: RaftState, request: ChangeMembership) -> None:
    raft.emit(ChangeEnded(token=request.token, outcome=ChangeOutcome.NOT_LEADER, message="the leader decides"))


def is_settled(raft: RaftState, leader: Leadership) -> bool:
    """Return whether another configuration may be appended.

    That requires that the configuration in force is committed, and that an entry of our term is committed. Without the
    second condition, an earlier leader's change could still be committed by a majority that shares no voter with ours
    (the single-server bug of 2015, raft-dev).
    """
    return raft.commit_index >= max(leader.noop_index, raft.log.configuration_index) and leader.transfer is None


def advance(raft: RaftState, leader: Leadership) -> None:
    """Append the next step of the change under way, if it is due."""
    if not is_settled(raft, leader):
        return
    if raft.configuration.outgoing:
        step = Configuration(voters=raft.configuration.voters, learners=raft.configuration.learners)
        if exclusive_lease.allows_voter_change(raft, leader, step):
            _append(raft, leader, step)
        return
    change = leader.change
    if change is None:
        if raft.id not in raft.configuration.voter_ids:
            transfer.hand_over_after_removal(raft, leader)
        elif not _demote_lossy_voter(raft, leader):
            replication.record_store_ids(raft, leader)
        return
    if change.given_up:
        learners = [member for member in raft.configuration.learners if member.id not in change.added_learners]
        if len(learners) < len(raft.configuration.learners):
            _append(raft, leader, configuration_of(raft.configuration.voters, learners))
        else:
            _end(raft, leader, ChangeOutcome.GIVEN_UP if change.waited else ChangeOutcome.REFUSED, change.given_up)
        return
    if change.target is None:
        try:
            change.target = _target_of(raft, leader, change.wanted)
        except ChangeRefused as refused:
            _end(raft, leader, ChangeOutcome.REFUSED, str(refused))
            return
    if lossy := sorted(raft.peers.with_lost_data & (change.target.voter_ids - raft.configuration.voter_ids)):
        id = lossy[0]
        message = f"{id} has lost data that it had acknowledged, and may never vote with its store: "
        _roll_back(raft, leader, change, message + advice_after_data_loss(id), id)
        return
    wanted = next_step(
        raft.configuration, change.target, {id for id, catch_up in change.catching_up.items() if catch_up.done}
    )
    if wanted is None:
        _catch_up(raft, leader, change, change.target)
    elif wanted == raft.configuration:
        _end(raft, leader, ChangeOutcome.DONE)
    elif message := _why_not_committable(raft, leader, wanted):
        _roll_back(raft, leader, change, message)
    elif exclusive_lease.allows_voter_change(raft, leader, wanted):
        change.added_learners |= wanted.members.keys() - raft.configuration.members.keys()
        change.appended = True
        _append(raft, leader, wanted)


def _target_of(raft: RaftState, leader: Leadership, wanted: MembershipChange) -> Configuration:
    """Return the members after the change.

    Raises ChangeRefused if the change is not possible, or if it would replace a member that still answers.
    """
    target = configuration_after(raft.configuration, wanted)
    replaces = isinstance(wanted, RemoveServer) and wanted.replaced_by and wanted.id
    if replaces and target != raft.configuration and replaces in replication.recently_active(raft, leader):
        raise ChangeRefused(f"{_named(raft, replaces)} still answers: two servers have the same id")
    return target


def _demote_lossy_voter(raft: RaftState, leader: Leadership) -> bool:
    """Demote a voter that has lost acknowledged data to a learner, if the other voters are a quorum.

    Return whether a voter was demoted. Once a majority of the other voters has stored the demotion, the lost votes and
    acknowledgements do no harm. That majority holds all entries that were committed earlier, and does not vote for a
    server that lacks any of them (docs/internals/hazards.md).
    """
    configuration = raft.configuration
    lossy = sorted(raft.peers.with_lost_data & configuration.voter_ids)
    if not lossy or not is_quorum(replication.recently_active(raft, leader), configuration.quorum_groups):
        return False
    step = configuration_after(configuration, DemoteServer(id=lossy[0]))
    if not exclusive_lease.allows_voter_change(raft, leader, step):
        return False
    _append(raft, leader, step)
    return True


def _switch_read_leases(raft: RaftState, leader: Leadership) -> None:
    """Append the same members again if read leases are to be switched on or off, and no other change is due."""
    configuration = raft.configuration
    if configuration.has_read_leases == read_leases.should_be_on(raft, leader) or not is_settled(raft, leader):
        return
    if leader.change is None and not configuration.outgoing and raft.id in configuration.voter_ids:
        _append(raft, leader, configuration)


def _append(raft: RaftState, leader: Leadership, configuration: Configuration) -> None:
    newcomers = configuration.members.keys() - leader.progress.keys() - {raft.id}
    before = raft.configuration
    lossy_stores = tuple(
        member.store_id
        for member in configuration.learners
        if member.store_id in before.lossy_stores
        or (before.birth is not None and member.id in raft.peers.with_lost_data & before.voter_ids)
    )
    has_read_leases = read_leases.should_be_on(raft, leader)
    configuration = replace(
        configuration, birth=before.birth, lossy_stores=lossy_stores, has_read_leases=has_read_leases
    )
    raft.append_own(EntryKind.CONFIGURATION, (b"",), configuration.with_store_ids(raft.peers.store_ids))
    for id in leader.progress:
        if id in newcomers:
            replication.send_probe(raft, leader, id)
        else:
            replication.send_entries(raft, leader, id)


def _why_not_committable(raft: RaftState, leader: Leadership, step: Configuration) -> str:
    """Return why the configuration `step` could not be committed now, which would block all later entries; "" if it
    could."""
    if step.voter_ids == raft.configuration.voter_ids and not step.outgoing:
        return ""
    heard = replication.recently_active(raft, leader)
    if is_quorum(heard, step.quorum_groups):
        return ""
    silent = ", ".join(
        f"{id} at {member.address}" for id, member in sorted(step.members.items()) if id in step.voter_ids - heard
    )
    return (
        f"too many of the voters {', '.join(sorted(step.voter_ids))} do not answer ({silent}), so no write could be"
        " committed after this change: start them, or first remove those that are gone for good"
    )


def _catch_up(raft: RaftState, leader: Leadership, change: PendingMembershipChange, target: Configuration) -> None:
    """Track the catch-up rounds of the future voters, until each has finished a round within an election timeout
    (4.2.1)."""
    for id in sorted(target.voter_ids - raft.configuration.voter_ids):
        catch_up = change.catching_up.get(id)
        if catch_up is None:
            change.waited = True
            catch_up = change.catching_up[id] = CatchUp(raft.log.last_entry.index, raft.now)
        if id == raft.id:  # we were demoted a moment ago and are about to hand over: we hold the whole log
            catch_up.done = True
            continue
        progress = leader.progress[id]
        while not catch_up.done and progress.match_index >= catch_up.goal_index:
            if raft.now - catch_up.began_at_seconds <= raft.settings.election_timeout_seconds:
                catch_up.done = True
            elif catch_up.round >= ROUNDS_MAX:
                message = f"{_named(raft, id)} does not catch up: writes arrive faster than it stores them"
                _roll_back(raft, leader, change, message, id)
                return
            else:
                catch_up.round += 1
                catch_up.goal_index, catch_up.began_at_seconds = raft.log.last_entry.index, raft.now
    if all(catch_up.done for catch_up in change.catching_up.values()):
        advance(raft, leader)


def _named(raft: RaftState, id: str) -> str:
    return f"{id} at {raft.configuration.members[id].address}"


def tick(raft: RaftState, leader: Leadership) -> None:
    """Roll back a change whose future voter is silent or too slow. Also stop sending to members that were removed a
    while ago."""
    change = leader.change
    if change is not None and not change.given_up:
        silent_since = raft.now - SILENT_TIMEOUTS * raft.settings.election_timeout_seconds
        for id, catch_up in change.catching_up.items():
            progress = leader.progress.get(id)
            if catch_up.done or progress is None:
                continue
            if progress.heard_at_seconds + raft.patience_with(id) < silent_since:
                verb = "stopped answering" if progress.match_index else "never answered"
                _roll_back(
                    raft, leader, change, f"{_named(raft, id)} {verb}: start it there, or correct the address", id
                )
                return
            if raft.now >= change.deadline_seconds:
                lacks = raft.log.last_entry.index - progress.match_index
                _roll_back(
                    raft, leader, change, f"{_named(raft, id)} still lacks {lacks} entries: give it more time", id
                )
                return
    configuration = raft.configuration
    if (
        change is not None
        or configuration.outgoing
        or raft.id not in configuration.voter_ids
        or raft.peers.with_lost_data
    ):
        advance(raft, leader)
    if raft.leadership is leader:
        _switch_read_leases(raft, leader)
    if leader.departing and raft.leadership is leader:
        for id in [id for id, until in leader.departing.items() if raft.now >= until]:
            del leader.departing[id]
            del leader.progress[id]
        raft.update_peers()


def _roll_back(
    raft: RaftState, leader: Leadership, change: PendingMembershipChange, message: str, server: str = ""
) -> None:
    """Remove the servers that this change has added, then end the change with `message` as the reason."""
    change.given_up, change.lagging = message, server
    change.catching_up.clear()
    advance(raft, leader)


def _end(raft: RaftState, leader: Leadership, outcome: ChangeOutcome, message: str = "") -> None:
    change, leader.change, leader.is_leaving = leader.change, None, False
    assert change is not None, "a change is under way"
    raft.emit(ChangeEnded(token=change.token, outcome=outcome, message=message, server=change.lagging))
    advance(raft, leader)
