"""SoleVoterReader: reads the commit index that the only voter of a cluster shows (docs/internals/hazards.md, rule
43)."""

from __future__ import annotations

from geraft.client.cluster_methods import ClusterMethods
from geraft.node.lease_path import lease_path_of
from geraft.storage.lease_file import LeaseFileReader, LeaseRecord
from geraft.threads.greenlet_turns import greenlet_turns

IS_AVAILABLE = hasattr(LeaseFileReader, "read_sole_voter")
"""False in a running process of 0.5.0, which may import this module."""


class SoleVoterReader(LeaseFileReader):
    """Gives linearizable reads the record of a sole voter, where lease reads get that of a read lease."""

    def __init__(self, node: ClusterMethods) -> None:
        super().__init__(lease_path_of(node))
        self._node = node

    def read(self) -> LeaseRecord | None:
        """Return the record; None if the caller must ask the node."""
        record = self.read_sole_voter() if IS_AVAILABLE else None
        return None if record is None or self._node._has_ended() or greenlet_turns.is_over() else record

    def count_read(self) -> None:
        """Do nothing, because the count would make the node request a read lease."""
