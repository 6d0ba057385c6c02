"""StoreBinding: restricts the clients of a node or an opened directory to the cluster that the store belongs to."""

from __future__ import annotations

from geraft.client.binding import Binding, Incarnation, OwnAddressTaken
from geraft.errors import WrongCluster
from geraft.pb import geraft_pb2 as pb
from geraft.storage.base import Identity, RaftStorage
from geraft.storage.disk import DiskStorage
from geraft.storage.identity_file import read_identity
from geraft.storage.store_lock import holder_of, is_held


class StoreBinding(Binding):
    """Restricts a client to the servers of the cluster that a store is a member of. A restored or recovered copy
    counts as another cluster.

    A server is accepted if it meets two conditions. It has the store's cluster id. And it has the birth of a server
    that was accepted before. Until both births are known, its configuration must instead name this store, or the store
    of such a server.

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
        self._identity: Identity | None = None

    def check(self, address: str, answer: pb.ClusterInfoRep) -> None:
        self._read_identity()
        known, found = self._known, Incarnation.of(answer)
        kind = OwnAddressTaken if self._id and answer.node_id == self._id else WrongCluster
        if self._runs_in_copy(answer):
            raise kind(
                f"{address} runs in another copy of {self._place}, in process {answer.process_id}: give each site or"
                " cluster addresses of its own"
            )
        # A node writes its final cluster id to the store a moment before it stops to answer as undecided.
        has_cluster_id = known is not None and (answer.undecided or known.cluster_id in ("", found.cluster_id))
        if known is not None and has_cluster_id and known.matches(found):
            self._known = known.updated(found)
        elif self._identity is None and self._runs_at(address):
            self._known = found
        else:
            reason = "is not a member of that cluster" if known is not None else "has no node yet"
            raise kind(
                f"{address} belongs to {found}, and {self._place} {reason}. If two sites or clusters use this address,"
                " give each one addresses of its own"
            )

    def _read_identity(self) -> None:
        """Reload the store's identity. If the store was initialised, restored or recovered since the last check,
        discard the list of accepted servers."""
        stored = read_identity(self._disk.path) if self._disk is not None else None
        identity = stored or self._identity or self._started
        if identity is not None and identity != self._identity:
            self._known = Incarnation(identity.cluster_id, "", {identity.node_id: identity.store_id})
            self._identity = identity

    def _runs_in_copy(self, answer: pb.ClusterInfoRep) -> bool:
        """Return whether the server runs on a copy of this directory: it has this store's id, but a different process
        holds the store's lock."""
        if self._disk is None or self._identity is None or answer.store_id != self._identity.store_id:
            return False
        return holder_of(self._disk.lock_path)[0] not in (0, answer.process_id)

    def _runs_at(self, address: str) -> bool:
        """Whether the store's node listens at the address now.

        This is a fallback for nodes of releases before 0.3.0, which write no identity file.
        """
        disk = self._disk
        return disk is not None and holder_of(disk.lock_path)[1] == address and is_held(disk.lock_path)
