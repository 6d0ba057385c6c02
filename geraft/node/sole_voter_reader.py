"""Finds the lease file of a node. SoleVoterReader reads from it the commit index that the only voter of a cluster shows
(docs/internals/hazards.md, rule 43)."""

from __future__ import annotations

from geraft.client.cluster_methods import ClusterMethods
from geraft.node.opened_node import OpenedNode
from geraft.node.raft_node import RaftNode
from geraft.storage.lease_file import LeaseFileReader, LeaseRecord
from geraft.threads.greenlet_turns import greenlet_turns


def lease_path_of(cluster: object) -> str:
    """Return the path of a node's lease file; "" if its store has none, and for a client."""
    if isinstance(cluster, OpenedNode):
        return cluster._storage.lease_path
    return cluster._runtime.parts.storage.lease_path if isinstance(cluster, RaftNode) else ""


class SoleVoterReader(LeaseFileReader):
    """Gives linearizable reads the record of a sole voter, where lease reads get that of a read lease."""

    def __init__(self, node: ClusterMethods) -> None:
        super().__init__(lease_path_of(node))
        self._node = node

    def read(self) -> LeaseRecord | None:
        """Return the record; None if the caller must ask the node."""
        record = self.read_sole_voter()
        return None if record is None or self._node._has_ended() or greenlet_turns.is_over() else record

    def count_read(self) -> None:
        """Do nothing, because the count would make the node request a read lease."""
