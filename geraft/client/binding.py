"""Bindings decide whether a server belongs to the cluster of a client, by its answer to a request for the leader.

An address proves nothing, as addresses are reused. Neither does a cluster id, which may be a hash of the member list.
Two values are random:

- The identity of a cluster. It is replicated state from feature level 3 on, and survives a restore or a recovery. A
  node reports it once it has applied the entry.
- The ids of the members' stores. Every release records them in the configuration, and a node reports them from its
  start on. A restore creates new stores.

A cluster from its founding, restore or recovery to the next one is an *incarnation*.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import NamedTuple

from geraft.errors import WrongCluster
from geraft.names import printable
from geraft.pb import geraft_pb2 as pb


class Incarnation(NamedTuple):
    """What is known of an incarnation. identity: "" if it is unknown. stores: the known store ids, by member id."""

    cluster_id: str
    identity: str
    stores: Mapping[str, str]

    @classmethod
    def of(cls, answer: pb.ClusterInfoRep) -> Incarnation:
        configuration = answer.configuration
        members = (*configuration.outgoing, *configuration.learners, *configuration.voters)
        stores = {member.id: member.store_id for member in members if member.store_id}
        if answer.store_id:
            stores[answer.node_id] = answer.store_id
        return cls(answer.cluster_id, answer.identity, stores)

    def shares_store_with(self, other: Incarnation) -> bool:
        return any(other.stores.get(id) == store for id, store in self.stores.items())

    def contradicts(self, other: Incarnation) -> bool:
        """Whether the two have different identities, or different stores under one member id."""
        if self.identity and other.identity and self.identity != other.identity:
            return True
        return any(other.stores.get(id, store) != store for id, store in self.stores.items())

    def may_be(self, other: Incarnation) -> bool:
        """Whether the two are one incarnation, as far as is known. Members may be replaced, or not be known yet."""
        return self.cluster_id == other.cluster_id and (self.shares_store_with(other) or not self.contradicts(other))

    def updated(self, newer: Incarnation) -> Incarnation:
        return Incarnation(self.cluster_id, newer.identity or self.identity, {**self.stores, **newer.stores})

    def __str__(self) -> str:
        return printable(f"cluster {self.cluster_id}" + (f" (identity {self.identity})" if self.identity else ""))


class OtherIncarnation(WrongCluster):
    """The server's cluster was restored or recovered from that of the client, or the other way round."""

    answer: pb.ClusterInfoRep


class OwnAddressTaken(WrongCluster):
    """The server of another cluster has the name of the store's own node, so that node will not listen there."""


class Binding(ABC):
    """The cluster of one client. For one thread at a time; a forked child continues with its copy."""

    _known: Incarnation | None = None
    _left: tuple[Incarnation, ...] = ()
    """The incarnations that the client has left. Their members may return, without its later writes."""

    @abstractmethod
    def check(self, address: str, answer: pb.ClusterInfoRep) -> None:
        """Raise WrongCluster unless the server that gave this answer belongs to the cluster."""

    def follow(self, answer: pb.ClusterInfoRep) -> None:
        """Go over to the incarnation of this answer, for which `check` has raised OtherIncarnation."""
        if self._known is not None:
            self._left += (self._known,)
        self._known = Incarnation.of(answer)


class FirstCluster(Binding):
    """Binds to the first cluster that answers and has had a leader."""

    def check(self, address: str, answer: pb.ClusterInfoRep) -> None:
        known, found = self._known, Incarnation.of(answer)
        if known is None:
            has_had_leader = answer.leader_id or any(member.store_id for member in answer.configuration.voters)
            if has_had_leader and not answer.undecided:
                self._known = found
            return
        if answer.undecided:
            raise WrongCluster(f"{address} is empty, and not yet a member of {known}, which this client uses")
        may_have_left = any(left.may_be(found) for left in self._left)
        if known.may_be(found) and (known.shares_store_with(found) or not may_have_left):
            self._known = known.updated(found)
        elif may_have_left:
            raise WrongCluster(f"{address} belongs to {found}, which this client has left for its copy, {known}")
        elif known.shares_store_with(found) or (known.identity and known.identity == found.identity):
            error = OtherIncarnation(
                f"{address} belongs to {found}, a restored or recovered copy of {known}, which this client uses as long"
                " as a member of it answers"
            )
            error.answer = answer
            raise error
        else:
            raise WrongCluster(
                f"{address} belongs to {found}, which is not the one that this client first reached, {known}: correct"
                " the address, or make a new Client for the new cluster"
            )
