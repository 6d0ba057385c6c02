"""Quarantine: a server with a wrong app state votes and replicates, but serves nothing from that state.

state_checks.py detects the difference. The server then applies no more entries. To recover, it needs a snapshot from
another server, taken at an entry that its own app has not applied yet.

The server's log is correct, and may hold committed entries that no other live server has. So the server may win an
election, although it lets the others campaign first. As the leader it replicates its log, and hands over to the first
voter that holds the whole log. Until then it refuses writes, confirms no reads, holds no lease and offers no snapshots.
It still accepts membership changes, because a cluster with one voter needs a second voter to hand over to.

A restart may correct the state, so a server that restarts in quarantine is on probation. It applies entries again, but
all other limits remain until a check of whole states has shown that its state is the majority's.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from geraft.core import reads, snapshot_fetching, transfer

if TYPE_CHECKING:
    from geraft.core.events import AppStateDiverged, ProbationPassed, ReplaceDivergedState
    from geraft.core.state import RaftState


def begin(raft: RaftState, diverged: AppStateDiverged) -> None:
    """Stop applying entries, as the app's state is wrong. A leader hands over as soon as another voter can lead."""
    if diverged.index < raft.app.installed_index:
        return  # a snapshot that replaces the wrong state is being installed
    raft.last_applied = max(raft.last_applied, diverged.index)
    raft.app.diverge(raft.last_applied, diverged.last_wrong_index)
    raft.checks.drop_hashes()
    leader = raft.leadership
    if leader is not None and leader.transfer is None:
        transfer.hand_over_diverged(raft, leader)
    snapshot_fetching.install_fetched(raft)


def end_probation(raft: RaftState, _: ProbationPassed) -> None:
    """Serve from the app's state again."""
    raft.app.end_probation()
    if raft.leadership is not None:
        reads.start_read_round(raft, raft.leadership)


def renew(raft: RaftState, _: ReplaceDivergedState) -> None:
    """Request the state of another server in every heartbeat reply from now on."""
    raft.app.request_replacement()
