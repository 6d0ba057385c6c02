"""Checks that a server belongs to the client's cluster, so that the client does not use another cluster that runs at a
known address.

The check is done by a `Binding`, which identifies the client's cluster. It uses the server's answer to a request for
the leader.

An address does not identify a cluster, because addresses are reused. A cluster id does not either, because it may be
just a hash of the member list. So bindings compare births (core/membership.py). An *incarnation* of a cluster begins
with its founding, a restore or a recovery, and has one birth.

A server has no birth for a moment after its first election. The same holds after its first start on a directory of
feature level 3 or below. Two random values then take its place:

- The identity of a cluster. It is replicated state, and survives a restore or a recovery. A node reports it once
  it has applied the entry.
- The ids of the members' stores. The configuration records them, and a node reports them from its start on.
  A restore creates new stores.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import NamedTuple

from geraft.errors import WrongCluster
from geraft.names import printable
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic, native_lock
from geraft.transport.protocol.rpcs import store_metadata, store_name

Metadata = tuple[tuple[str, str | bytes], ...]
"""The metadata of a gRPC request."""


class Incarnation(NamedTuple):
    """The known facts about one incarnation of a cluster.

    identity: the cluster's identity; "" if it is unknown.
    stores: the known store ids, by member id.
    generation: the highest generation that was reported. A server without a birth may report too low a value.
    birth: None if no server has reported one.
    """

    cluster_id: str
    identity: str
    stores: Mapping[str, str]
    generation: int = 0
    birth: pb.Birth | None = None

    @classmethod
    def of(cls, answer: pb.ClusterInfoRep) -> Incarnation:
        configuration = answer.configuration
        members = (*configuration.outgoing, *configuration.learners, *configuration.voters)
        stores = {member.id: member.store_id for member in members if member.store_id}
        if answer.store_id:
            stores[answer.node_id] = answer.store_id
        if (birth := configuration.birth).identity and birth.cluster_id == answer.cluster_id:
            return cls(answer.cluster_id, birth.identity, stores, birth.generation, birth)
        return cls(answer.cluster_id, answer.identity, stores, answer.generation)

    def shares_store_with(self, other: Incarnation) -> bool:
        return any(other.stores.get(id) == store for id, store in self.stores.items())

    def matches(self, other: Incarnation) -> bool:
        """Return whether the births are equal or, if one is unknown, whether the incarnations share a store."""
        return self.birth == other.birth if self.birth and other.birth else self.shares_store_with(other)

    def contradicts(self, other: Incarnation) -> bool:
        """Return whether the two incarnations have different births, identities, or stores for the same member id."""
        if self.birth and other.birth:
            return self.birth != other.birth
        if self.identity and other.identity and self.identity != other.identity:
            return True
        return any(other.stores.get(id, store) != store for id, store in self.stores.items())

    def may_be(self, other: Incarnation) -> bool:
        """Return whether the two records may describe the same incarnation.

        Their members may differ, as members can be replaced or may not be known yet.
        """
        return self.cluster_id == other.cluster_id and (self.matches(other) or not self.contradicts(other))

    def updated(self, newer: Incarnation) -> Incarnation:
        identity, generation = newer.identity or self.identity, max(self.generation, newer.generation)
        return Incarnation(
            self.cluster_id, identity, {**self.stores, **newer.stores}, generation, newer.birth or self.birth
        )

    def __str__(self) -> str:
        facts = f"identity {self.identity}" + (f", generation {self.generation}" if self.generation else "")
        return printable(f"cluster {self.cluster_id}" + (f" ({facts})" if self.identity else ""))


class OtherIncarnation(WrongCluster):
    """The server belongs to another incarnation of the client's cluster: one of the two was restored or recovered from
    the other."""

    answer: pb.ClusterInfoRep
    is_later = False
    """Whether the server reports a later generation than the client knows."""


class OwnAddressTaken(WrongCluster):
    """The address and the id of the local store's node are in use by a server of another cluster. So the store's own
    node will never listen at that address."""


class Binding(ABC):
    """Identifies the cluster that one client belongs to.

    Only one thread at a time may use it. A forked child continues with its own copy.
    """

    _known: Incarnation | None = None
    _left: tuple[Incarnation, ...] = ()
    """The earlier incarnations of the cluster that the client has switched away from. Their members may come back,
    but they lack the client's later writes."""

    @abstractmethod
    def check(self, address: str, answer: pb.ClusterInfoRep) -> None:
        """Raise WrongCluster unless the server that gave this answer belongs to the cluster."""

    def follow(self, answer: pb.ClusterInfoRep) -> None:
        """Switch to the cluster incarnation that gave this answer. Call this after `check` has raised
        OtherIncarnation for the answer."""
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
        if known.may_be(found) and (known.matches(found) or not may_have_left):
            self._known = known.updated(found)
        elif may_have_left:
            raise WrongCluster(f"{address} belongs to {found}, but this client has moved to a copy of it, {known}")
        elif known.shares_store_with(found) or (known.identity and known.identity == found.identity):
            if found.generation < known.generation:
                raise WrongCluster(
                    f"{address} belongs to {found}, but this client has seen a later generation, {known}"
                )
            error = OtherIncarnation(
                f"{address} belongs to {found}, a restored or recovered copy of {known}, which this client uses as long"
                " as a member of it answers"
            )
            error.answer, error.is_later = answer, found.generation > known.generation
            raise error
        else:
            raise WrongCluster(
                f"{address} belongs to {found}, but this client uses {known}, which it reached first: correct"
                " the address, or make a new Client for the new cluster"
            )


class CheckedServer(NamedTuple):
    """A record that a server was found to belong to the client's cluster.

    at: the time of the check.
    metadata: the gRPC metadata for unary requests, which restricts them to the store of that server.
    """

    at: float
    metadata: Metadata


class CheckedServers:
    """Checks servers with a binding, and records those that belong to the client's cluster. Safe in any thread."""

    def __init__(self, binding: Binding) -> None:
        self._lock = native_lock()
        self._binding = binding
        self._checked: dict[str, CheckedServer] = {}

    @property
    def takes_first_cluster(self) -> bool:
        """Whether the client accepts the first cluster that it reaches. If not, it accepts only the cluster of a given
        store."""
        return isinstance(self._binding, FirstCluster)

    def check(self, address: str, answer: pb.ClusterInfoRep) -> None:
        """Raise WrongCluster unless the server that gave this answer belongs to the client's cluster."""
        store = store_metadata(store_name(answer.cluster_id, answer.store_id))
        with self._lock:
            self._checked.pop(address, None)
            self._binding.check(address, answer)
            self._checked[address] = CheckedServer(monotonic(), store)

    def last_check(self, address: str) -> CheckedServer | None:
        """Return the record of the server's last check; None if the server has to be checked first."""
        return self._checked.get(address)

    def discard(self, address: str) -> None:
        """Discard the record of a server, so that it is checked again before the next unary request."""
        self._checked.pop(address, None)

    def follow(self, answer: pb.ClusterInfoRep) -> None:
        """Switch to the incarnation that gave this answer, like Binding.follow, and discard all records."""
        with self._lock:
            self._binding.follow(answer)
            self._checked.clear()
