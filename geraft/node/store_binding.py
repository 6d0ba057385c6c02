"""StoreBinding: restricts the clients of a node or an opened directory to the cluster that the store belongs to.

"Identity" in docs/internals/architecture.md explains cluster ids, births, incarnations and store ids. The class
Identity is not the identity of a cluster: it holds the cluster id, the node id and the store id of one log store.
"""

from __future__ import annotations

import os

from geraft.client.binding import Binding, Incarnation, OwnAddressTaken
from geraft.errors import WrongCluster
from geraft.pb import geraft_pb2 as pb
from geraft.storage.base import Identity, RaftStorage
from geraft.storage.disk import DiskStorage
from geraft.storage.identity_file import read_identity
from geraft.storage.origin_file import is_copy
from geraft.storage.store_lock import holder_of, is_held


class StoreBinding(Binding):
    """Restricts a client to the servers of the cluster that a store is a member of. A restored or recovered copy
    counts as another cluster.

    At first, the binding has only the store's own ids. It accepts a server with the same cluster id whose configuration
    names this store. From each accepted server, it adds the birth and the store ids of the other members. It then
    accepts the servers with that birth or, while one of the two births is unknown, those that name any of these stores.

    In a copy of a directory, it accepts only a node that runs in that copy.

    id: the id of the store's node, if the node's address is fixed. If a rejected server answers with this id, the
    client stops retrying.
    started: the identity of the store, if this process or its parent has started the node.
    """

    def __init__(self, storage: RaftStorage, id: str, started: Identity | None = None) -> None:
        self._disk = storage if isinstance(storage, DiskStorage) else None
        self._place = storage.path or f"the store of {id}"
        self._id = id
        # The cluster id is left out, as it may change after this process was forked.
        self._started = started._replace(cluster_id="") if started is not None else None
        self._own_ids: Identity | None = None
        """The ids of the store at the last check; None until a node has recorded them."""

    def check(self, address: str, answer: pb.ClusterInfoRep) -> None:
        self._reload_own_ids()
        if self._disk is not None and is_copy(self._disk.path) and not self._has_own_node_at(address):
            raise self._rejection(
                answer,
                f"{self._place} is in a copy of a data directory, so it does not call {address}: open the original. If"
                " the copy replaces the original, start its node. For a second cluster, restore a backup",
            )
        if self._runs_in_copy(answer):
            raise self._rejection(
                answer,
                f"{address} runs in another copy of {self._place}, in process {answer.process_id}: give each site or"
                " cluster addresses of its own",
            )
        known, found = self._known, Incarnation.of(answer)
        if known is not None and _fits_cluster_id(answer, known.cluster_id) and known.matches(found):
            self._known = known.updated(found)
            return
        # A node on a full disk may have failed to write the identity file. Then only its address identifies it.
        if self._own_ids is None and self._own_node_listens_at(address):
            self._known = found
            return
        reason = "is not a member of that cluster" if known is not None else "has no node yet"
        raise self._rejection(
            answer,
            f"{address} belongs to {found}, and {self._place} {reason}. If two sites or clusters use this address,"
            " give each one addresses of its own",
        )

    def _rejection(self, answer: pb.ClusterInfoRep, message: str) -> WrongCluster:
        has_own_node_id = bool(self._id) and answer.node_id == self._id
        return OwnAddressTaken(message) if has_own_node_id else WrongCluster(message)

    def _reload_own_ids(self) -> None:
        """Read the store's identity file. If the store was initialised, restored or recovered since the last check,
        discard the birth and the store ids that accepted servers have reported."""
        stored = read_identity(self._disk.path) if self._disk is not None else None
        ids = stored or self._own_ids or self._started
        if ids is not None and ids != self._own_ids:
            self._known = Incarnation(ids.cluster_id, identity="", stores={ids.node_id: ids.store_id})
            self._own_ids = ids

    def _runs_in_copy(self, answer: pb.ClusterInfoRep) -> bool:
        """Return whether the server runs on a copy of this directory: it has this store's id, but a different process
        holds the store's lock."""
        if self._disk is None or self._own_ids is None or answer.store_id != self._own_ids.store_id:
            return False
        holder_process_id, _ = holder_of(self._disk.lock_path)
        return holder_process_id not in (0, answer.process_id)

    def _has_own_node_at(self, address: str) -> bool:
        """Return whether a node runs in this copy. A copy of hard links shares its lock with the original's node."""
        assert self._disk is not None
        return self._own_node_listens_at(address) and os.stat(self._disk.lock_path).st_nlink == 1

    def _own_node_listens_at(self, address: str) -> bool:
        if self._disk is None:
            return False
        _, holder_address = holder_of(self._disk.lock_path)
        return holder_address == address and is_held(self._disk.lock_path)


def _fits_cluster_id(answer: pb.ClusterInfoRep, cluster_id: str) -> bool:
    """Return whether the server has this cluster id, or one of the two ids is not final yet.

    A node writes its final cluster id to the store a moment before it stops answering as undecided.
    """
    return answer.undecided or cluster_id in ("", answer.cluster_id)
