"""JoinState: whether a node has entered a cluster, and why it still waits."""

from __future__ import annotations

from dataclasses import dataclass

from geraft.core.founding import Wait


@dataclass(slots=True)
class JoinState:
    """The start, ListedEntry, VoteDeferral and StoreValidator set these fields. Any thread may read them.

    is_undecided: whether the node has an empty log, and has neither founded nor joined a cluster (core/founding.py).
    wait: the reason why a node with an empty or an outdated store has not entered a cluster yet.
    loopback_error: why other machines can't reach the node (loopback_watch.py); "" if no such cause is known.
    seeks_partner: whether the node is a learner that wants its vote as soon as another learner can get one with it.
    """

    is_undecided: bool = False
    wait: Wait | None = None
    loopback_error: str = ""
    seeks_partner: bool = False
