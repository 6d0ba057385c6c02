"""SoleVoterPublisher: shows the commit index of a cluster's only voter, so that linearizable reads need not ask for it.

docs/internals/hazards.md, rule 43, has the argument.
"""

from __future__ import annotations

import math
import os

from geraft.core.raft import Raft
from geraft.runtime.reads.lease_publisher import LeasePublisher
from geraft.storage.lease_file import SOLE_VOTER_AT, LeaseRecord

SHOWN_SECONDS = 1
"""Least time for which other processes use a record. It ends only so that they notice a node that hangs."""


class SoleVoterPublisher:
    """Keeps `commit_index` and the sole voter's record in the lease memory up to date. Use it on the hub.

    leases: the publisher that has the lease memory.
    """

    def __init__(self, raft: Raft, leases: LeasePublisher) -> None:
        self._raft = raft
        self._leases = leases
        self.commit_index: int | None = None
        """The last committed entry; None if another server may commit. Any thread may read it."""
        self._written: LeaseRecord | None = None

    def publish(self) -> None:
        """Show the commit index after a step of the core, before the step's effects are carried out."""
        raft, memory, written = self._raft, self._leases.memory, self._written
        if not commits_alone(raft):
            self.withdraw()
            return
        index = self.commit_index = raft.commit_index
        until_seconds = math.ceil(raft.now) + SHOWN_SECONDS
        if memory is None or (written and written.commit_index == index and written.until_seconds == until_seconds):
            return
        run = written.run if written else int.from_bytes(os.urandom(8))
        self._written = LeaseRecord(until_seconds, run, self._leases.files_index(written, index), index, index)
        memory.write(self._written, SOLE_VOTER_AT)

    def withdraw(self) -> None:
        """Make each linearizable read ask the node loop."""
        self.commit_index = None
        if self._leases.memory is not None and self._written is not None:
            self._leases.memory.write(None, SOLE_VOTER_AT)
            self._written = None


def commits_alone(raft: Raft) -> bool:
    """Return whether this server knows of each committed entry, and no other server can commit one."""
    leader = raft.leadership
    if leader is None or not raft.is_only_voter or raft.app.diverged:
        return False
    return raft.commit_index >= max(leader.noop_index, raft.log.configuration_index)
