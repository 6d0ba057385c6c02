"""Advisory state checks: the leader compares hashes of the app's state on all servers, and only reports a difference. A
server whose state differs goes on serving, and is not quarantined.

These checks are for apps that define no state hash of their own. Such an app can only hash its whole state, and writes
wait meanwhile. So the interval between checks depends on the clock and on the cost of a hash, not on the number of
entries. Unlike in state_checks.py, the majority's hash is never written to the log.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from geraft.core.entries import StateCheck
from geraft.core.quorum import is_quorum

if TYPE_CHECKING:
    from geraft.core.leadership import Leadership
    from geraft.core.state import RaftState

INTERVAL_TIMEOUTS = 10
"""The shortest time between two checks, in election timeouts."""
COST_FACTOR = 100
"""Minimum time between two checks, as a multiple of the time that the leader needed to compute its last hash."""


def due_check(raft: RaftState, leader: Leadership) -> StateCheck | None:
    """Return the next state check if one is due; otherwise None.

    A check is needed if the log has grown since the last check, or if a member has connected since, because that member
    may have restarted.
    """
    tally, connected = leader.tally, raft.peers.connected & leader.progress.keys()
    tally.checked_ids &= connected
    is_outdated = raft.log.last_entry.index > raft.checks.last_index or connected != tally.checked_ids
    timeout_seconds = raft.settings.election_timeout_seconds
    pause_seconds = max(INTERVAL_TIMEOUTS * timeout_seconds, COST_FACTOR * raft.checks.hash_seconds)
    due_seconds = tally.checked_at_seconds + (pause_seconds if tally.full_check_index else timeout_seconds)
    if not (connected and is_outdated) or raft.now < due_seconds:
        return None
    tally.checked_ids, tally.checked_at_seconds = connected, raft.now
    return StateCheck(full=True)


def compare(raft: RaftState, leader: Leadership, index: int, *, is_complete: bool) -> None:
    """Report a difference if the hashes of the last check differ, or withdraw an earlier report if they agree.

    is_complete: whether all servers that answered recently have reported their hashes.
    """
    tally, heard = leader.tally, leader.tally.of(index)
    if index != tally.full_check_index:
        return
    hashes = set(heard.values())
    if not any(one.contradicts(other) for one in hashes for other in hashes):
        if is_complete and heard.keys() >= tally.suspects & raft.configuration.members.keys():
            tally.suspects, tally.alarmed_ids, tally.difference = set(), set(), ""
        return
    groups = raft.configuration.quorum_groups
    agreed = next((one for one in hashes if is_quorum({id for id in heard if heard[id] == one}, groups)), None)
    differing = {id for id in heard if agreed is None or heard[id].contradicts(agreed)}
    ids = " and ".join(sorted(differing))
    tally.difference = (
        (f"the states of {ids} differ" if agreed is None else f"the state of {ids} differs from the majority's")
        + f" at entry {index}: a query has changed a stored value, or the memory of a machine is faulty"
        " (docs/data/objects.md, When states differ)"
    )
    tally.suspects = differing
    if differing != tally.alarmed_ids and (is_complete or agreed is not None):
        tally.alarmed_ids = differing
        raft.alarm(tally.difference)
