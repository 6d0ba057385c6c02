"""The leader changes who is a member (Raft dissertation 4): one change at a time, each step once the last is committed.

A change is a way from the configuration in force to a wanted one; membership.next_step says where it leads next, and
`advance` goes there, and looks at the moment of the append, so no two changes start from the same base.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from geraft.core import replication, transfer
from geraft.core.effects import ChangeEnded, ChangeOutcome
from geraft.core.entries import EntryKind
from geraft.core.leadership import CatchUp, Change, Leadership
from geraft.core.membership import (
    ChangeRefused,
    Configuration,
    DemoteServer,
    advice_for_forgetful,
    changed,
    configuration_of,
    next_step,
)
from geraft.core.quorum import is_quorum

if TYPE_CHECKING:
    from geraft.core.events import ChangeMembership
    from geraft.core.state import RaftState

ROUNDS_MAX = 10
"""A server catches up in so many rounds or not at all: each has what was appended during the one before (4.2.1)."""
SILENT_TIMEOUTS = 5
"""A server that shall become a voter may be silent for so many election timeouts."""


def start(raft: RaftState, leader: Leadership, request: ChangeMembership) -> None:
    """Begin at once, or as soon as an entry of our term and the configuration in force are committed."""
    if leader.change is not None:
        sentence = "another change of the membership is under way: wait until it has ended, then ask again"
        raft.emit(ChangeEnded(token=request.token, outcome=ChangeOutcome.PENDING, sentence=sentence))
        return
    leader.change = Change(request.token, request.change, raft.now + request.timeout_seconds)
    advance(raft, leader)


def refuse(raft: RaftState, request: ChangeMembership) -> None:
    raft.emit(ChangeEnded(token=request.token, outcome=ChangeOutcome.NOT_LEADER, sentence="the leader decides"))


def is_settled(raft: RaftState, leader: Leadership) -> bool:
    """Whether another configuration may be appended: the one in force is committed, and an entry of our term.

    Without the second a change of an earlier leader could be forgotten that a majority of neither the old nor the new
    voters rules out (the single-server bug of 2015, raft-dev).
    """
    return raft.commit_index >= max(leader.noop_index, raft.log.configuration_index) and leader.transfer is None


def advance(raft: RaftState, leader: Leadership) -> None:
    """Take the next step of what is under way, if it is time for it."""
    if not is_settled(raft, leader):
        return
    if raft.configuration.outgoing:
        _append(raft, leader, Configuration(voters=raft.configuration.voters, learners=raft.configuration.learners))
        return
    change = leader.change
    if change is None:
        if raft.id not in raft.configuration.voter_ids:
            transfer.leave(raft, leader)
        elif not _demote_forgetful(raft, leader):
            replication.record_store_ids(raft, leader)
        return
    if change.given_up:
        learners = [member for member in raft.configuration.learners if member.id not in change.came_in]
        if len(learners) < len(raft.configuration.learners):
            _append(raft, leader, configuration_of(raft.configuration.voters, learners))
        else:
            _end(raft, leader, ChangeOutcome.GIVEN_UP if change.waited else ChangeOutcome.REFUSED, change.given_up)
        return
    if change.target is None:
        try:
            change.target = changed(raft.configuration, change.wanted)
        except ChangeRefused as refused:
            _end(raft, leader, ChangeOutcome.REFUSED, str(refused))
            return
    if forgetful := sorted(raft.forgetful & (change.target.voter_ids - raft.configuration.voter_ids)):
        id = forgetful[0]
        sentence = f"{id} has lost what it had acknowledged and may never vote with its store: "
        _give_up(raft, leader, change, sentence + advice_for_forgetful(id), id)
        return
    step = next_step(raft.configuration, change.target, {id for id, way in change.catching_up.items() if way.done})
    if step is None:
        _catch_up(raft, leader, change, change.target)
    elif step == raft.configuration:
        _end(raft, leader, ChangeOutcome.DONE)
    elif sentence := _hopeless(raft, leader, step):
        _give_up(raft, leader, change, sentence)
    else:
        change.came_in |= step.members.keys() - raft.configuration.members.keys()
        change.appended = True
        _append(raft, leader, step)


def _demote_forgetful(raft: RaftState, leader: Leadership) -> bool:
    """Make a learner of a voter that no majority may rest on, if the others are enough to go on; whether we did.

    What it had promised counts no more once a majority of the other voters holds the demotion: that majority has all
    that was committed before, and refuses its vote to whoever lacks it (docs/hazards.md).
    """
    configuration = raft.configuration
    forgetful = sorted(raft.forgetful & configuration.voter_ids)
    if not forgetful or not is_quorum(replication.heard_lately(raft, leader), configuration.quorum_groups):
        return False
    _append(raft, leader, changed(configuration, DemoteServer(id=forgetful[0])))
    return True


def _append(raft: RaftState, leader: Leadership, configuration: Configuration) -> None:
    newcomers = configuration.members.keys() - leader.progress.keys() - {raft.id}
    raft.append_own(EntryKind.CONFIGURATION, (b"",), configuration.with_store_ids(raft.store_ids))
    for id in leader.progress:
        if id in newcomers:
            replication.send_probe(raft, leader, id)
        else:
            replication.send_entries(raft, leader, id)


def _hopeless(raft: RaftState, leader: Leadership, step: Configuration) -> str:
    """Why the step could not be committed now, nor anything after it; "" if it could."""
    if step.voter_ids == raft.configuration.voter_ids and not step.outgoing:
        return ""
    heard = replication.heard_lately(raft, leader)
    if is_quorum(heard, step.quorum_groups):
        return ""
    silent = ", ".join(
        f"{id} at {member.address}" for id, member in sorted(step.members.items()) if id in step.voter_ids - heard
    )
    return (
        f"too many of the voters {', '.join(sorted(step.voter_ids))} would not answer ({silent}), so that nothing could"
        " be written any more: start them, or remove those first that are gone for good"
    )


def _catch_up(raft: RaftState, leader: Leadership, change: Change, target: Configuration) -> None:
    """Count the rounds of those who shall vote; go on once a round took them less than an election timeout (4.2.1)."""
    for id in sorted(target.voter_ids - raft.configuration.voter_ids):
        way = change.catching_up.get(id)
        if way is None:
            change.waited = True
            way = change.catching_up[id] = CatchUp(raft.log.last_entry.index, raft.now)
        if id == raft.id:  # demoted a moment ago, and about to hand over: it holds all there is
            way.done = True
            continue
        progress = leader.progress[id]
        while not way.done and progress.match_index >= way.goal_index:
            if raft.now - way.began_at_seconds <= raft.settings.election_timeout_seconds:
                way.done = True
            elif way.round >= ROUNDS_MAX:
                sentence = f"{_named(raft, id)} does not catch up: writes come faster than it takes them"
                _give_up(raft, leader, change, sentence, id)
                return
            else:
                way.round += 1
                way.goal_index, way.began_at_seconds = raft.log.last_entry.index, raft.now
    if all(way.done for way in change.catching_up.values()):
        advance(raft, leader)


def _named(raft: RaftState, id: str) -> str:
    return f"{id} at {raft.configuration.members[id].address}"


def tick(raft: RaftState, leader: Leadership) -> None:
    """Give up on who is silent or takes too long, and let go of who was removed a while ago."""
    change = leader.change
    if change is not None and not change.given_up:
        silent_since = raft.now - SILENT_TIMEOUTS * raft.settings.election_timeout_seconds
        for id, way in change.catching_up.items():
            progress = leader.progress.get(id)
            if way.done or progress is None:
                continue
            if progress.heard_at_seconds < silent_since:
                verb = "stopped answering" if progress.match_index else "never answered"
                _give_up(raft, leader, change, f"{_named(raft, id)} {verb}: start it there, or correct the address", id)
                return
            if raft.now >= change.deadline_seconds:
                lacks = raft.log.last_entry.index - progress.match_index
                _give_up(raft, leader, change, f"{_named(raft, id)} still lacks {lacks} entries: give it more time", id)
                return
    if change is not None or raft.id not in raft.configuration.voter_ids or raft.forgetful:
        advance(raft, leader)
    if leader.departing and raft.leadership is leader:
        for id in [id for id, until in leader.departing.items() if raft.now >= until]:
            del leader.departing[id]
            del leader.progress[id]
        raft.tell_peers()


def _give_up(raft: RaftState, leader: Leadership, change: Change, sentence: str, server: str = "") -> None:
    """End the change as soon as who came in by it is out again, so that the cluster is as it was."""
    change.given_up, change.lagging = sentence, server
    change.catching_up.clear()
    advance(raft, leader)


def _end(raft: RaftState, leader: Leadership, outcome: ChangeOutcome, sentence: str = "") -> None:
    change, leader.change = leader.change, None
    assert change is not None, "only what is under way can end"
    raft.emit(ChangeEnded(token=change.token, outcome=outcome, sentence=sentence, server=change.lagging))
    advance(raft, leader)
