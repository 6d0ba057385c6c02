"""Finds the lease file of a node. This also works in a running process of 0.5.0, which may import the module."""

from __future__ import annotations

from geraft.node.opened_node import OpenedNode
from geraft.node.raft_node import RaftNode


def lease_path_of(cluster: object) -> str:
    """Return the path of a node's lease file; "" if its store has none, and for a client."""
    if isinstance(cluster, OpenedNode):
        return cluster._storage.lease_path
    return cluster._runtime.parts.storage.lease_path if isinstance(cluster, RaftNode) else ""
