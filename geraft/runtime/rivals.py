"""RivalWatch: keeps a node with data from running beside another cluster of its list (docs/hazards.md, rule 21)."""

from __future__ import annotations

from collections.abc import Callable

import gevent

from geraft.core.membership import Configuration
from geraft.errors import BootstrapRefused
from geraft.pb import geraft_pb2 as pb
from geraft.runtime.node_components import NodeComponents
from geraft.runtime.settings import NodeSpec
from geraft.storage.base import Identity, is_store_of

PAUSE_SECONDS = 1.0
"""Pause between two rounds of questions."""


class RivalWatch:
    """Asks the listed servers that are no voters, if they are half of the list: they may be a cluster of their own.

    members_at: returns the answers of those servers at the addresses that belong to a cluster.
    """

    def __init__(
        self, spec: NodeSpec, parts: NodeComponents, members_at: Callable[[list[str]], list[pb.ClusterInfoRep]]
    ) -> None:
        self._spec = spec
        self._listed = spec.bootstrap or {}
        self._parts = parts
        self._members_at = members_at

    def check(self) -> None:
        """Raise BootstrapRefused if a rival answers. For the start of the node."""
        for answer in self._rivals():
            raise rival_error(self._parts.identity, answer.cluster_id)

    def run(self, stop: Callable[[BootstrapRefused], None]) -> None:
        """Block until a rival has a leader, then call `stop`. Runs in its own greenlet."""
        while True:
            gevent.sleep(PAUSE_SECONDS)
            for answer in self._rivals():
                if answer.leader_id:
                    stop(rival_error(self._parts.identity, answer.cluster_id))
                    return

    def _rivals(self) -> list[pb.ClusterInfoRep]:
        id, configuration = self._spec.id, self._parts.raft.configuration
        others = [at for other, at in self._listed.items() if other != id and other not in configuration.voter_ids]
        if not others or 2 * len(others) < len(self._listed) or id not in configuration.members:
            return []
        return [answer for answer in self._members_at(others) if self._is_rival(answer, configuration)]

    def _is_rival(self, answer: pb.ClusterInfoRep, configuration: Configuration) -> bool:
        """Whether the answer is of another cluster that expects this node, and is not smaller than this node's.

        Of two clusters the smaller one gives way, so a stray node stops no others.
        """
        id, identity, voters = self._spec.id, self._parts.identity, answer.configuration.voters
        if (
            is_store_of(answer.store_id, self._spec.cluster_name) is False
            or len(voters) < len(configuration.voters)
            or not any((each.id, each.address) == (id, self._listed[id]) for each in (*answer.listed, *voters))
        ):
            return False
        if answer.cluster_id != identity.cluster_id:
            return True
        # Without a secret, a second founding from the same list has the same id. It has never recorded this store.
        # Only a leader's answer shows that, as a learner or a removed member may have just the start of the log.
        is_recorded = configuration.members[id].store_id == identity.store_id
        is_leader = answer.leader_id == answer.node_id != ""
        return is_recorded and is_leader and any(each.id == id and not each.store_id for each in voters)


def rival_error(identity: Identity, cluster_id: str) -> BootstrapRefused:
    """Return the error for a node that finds a member of the cluster with this id at the addresses of its list."""
    other = f"cluster {cluster_id}" if cluster_id != identity.cluster_id else "a second cluster with that id"
    return BootstrapRefused(
        f"the store holds the state of cluster {identity.cluster_id}, but a member of {other} answers at the addresses"
        " of the list: correct the list, or the directory; or stop the members of that cluster and empty their"
        " directories, if it was founded by mistake or if this store was recovered from it"
    )
