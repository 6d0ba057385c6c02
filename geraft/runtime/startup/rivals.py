"""Checks that keep a node with existing data from running if its list of members points to another cluster, or if a
copy of the node is already running."""

from __future__ import annotations

from collections.abc import Callable, Container

import gevent

from geraft.core.membership import Configuration, is_founded_by
from geraft.errors import BootstrapRefused, GeraftError
from geraft.pb import geraft_pb2 as pb
from geraft.runtime.startup.node_components import NodeComponents
from geraft.runtime.startup.settings import NodeSpec
from geraft.storage.base import Identity, StoredState, is_store_of
from geraft.transport.clients.seeds import SeedClient, shows_leader

PAUSE_SECONDS = 1.0
"""Pause between two rounds of queries to the listed servers."""
ANSWER_SECONDS = 0.5
"""Time limit for a listed server's answer. It is short, because the start of a node waits for the answers."""

MembersAt = Callable[[list[str]], list[pb.ClusterInfoRep]]
"""The type of the function `members_at` without its first argument."""


def members_at(seeds: SeedClient, addresses: list[str]) -> list[pb.ClusterInfoRep]:
    """Query the servers at the addresses, and return the answers of the servers that belong to a cluster."""
    answers = seeds.ask(addresses, ANSWER_SECONDS).values()
    return [answer for answer in answers if not isinstance(answer, GeraftError) and not answer.undecided]


def check_cluster_at(seeds: SeedClient, addresses: list[str], identity: Identity) -> None:
    """Raise BootstrapRefused if a member of another cluster answers at one of the addresses."""
    for cluster_id in sorted({one.cluster_id for one in members_at(seeds, addresses)} - {identity.cluster_id}):
        raise _rival_error(identity, cluster_id)


def check_is_no_copy(seeds: SeedClient, left_address: str, identity: Identity) -> None:
    """Raise BootstrapRefused if this node has a new address, but a node with its identity still answers at
    left_address.

    This node's store is then a copy. Two nodes with one identity would vote twice and acknowledge entries twice.
    """
    answers = members_at(seeds, [left_address])
    if any(one.cluster_id == identity.cluster_id and one.store_id in ("", identity.store_id) for one in answers):
        raise BootstrapRefused(
            f"node {identity.node_id!r} of cluster {identity.cluster_id} still runs at {left_address}, so this"
            " store is a copy of its store. To move that node here, stop it first. To make a second cluster, use geraft"
            " backup and geraft restore"
        )


def check_is_no_second_restore(members_at: MembersAt, state: StoredState) -> None:
    """Raise BootstrapRefused if this store was just restored, but a running cluster from the same backup has removed
    this node.

    Restoring one backup twice with the same list of members gives the same cluster id. If removed machines repeated the
    restore, they would form a second cluster with that id, and members of the first cluster might follow its leader.
    """
    identity = state.identity
    if identity is None or not state.snapshots or state.last_entry.term != 1:  # the first leader has term 2
        return
    others = {member.id: member.address for member in state.snapshots[-1].configuration.voters}
    if others.pop(identity.node_id, None) is None or not others:
        return
    for answer in members_at(list(others.values())):
        known = answer.configuration
        ids = {member.id for member in (*known.voters, *known.learners, *known.outgoing)}
        if answer.cluster_id == identity.cluster_id and ids and identity.node_id not in ids:
            raise BootstrapRefused(
                f"the cluster that was restored from this backup, {identity.cluster_id}, still runs, and has removed"
                f" {identity.node_id!r}: to join that cluster, empty this directory and start without the restore. To"
                " go back to the backup, stop the members of that cluster"
            )


class RivalWatch:
    """Detects a rival: a second cluster among the servers in this node's list of members.

    It queries the listed servers that are not voters of this node's cluster. It does so only if they make up at least
    half of the list. See docs/hazards.md, rule 21.
    """

    def __init__(self, spec: NodeSpec, parts: NodeComponents, members_at: MembersAt) -> None:
        self._spec = spec
        self._listed = spec.bootstrap or {}
        self._parts = parts
        self._members_at = members_at

    def check(self) -> None:
        """Raise BootstrapRefused if a member of a rival cluster answers. Called when the node starts."""
        needs_leader = not self._outside(self._parts.raft.configuration.members)  # our learners can't elect a rival
        for answer in self._rivals():
            if shows_leader(answer) or not needs_leader:
                raise _rival_error(self._parts.identity, answer.cluster_id)

    def run(self, stop: Callable[[BootstrapRefused], None]) -> None:
        """Call `stop` once a rival cluster has a leader.

        Runs in its own greenlet. For a group of a RaftHost, the greenlet ends when there is no server to query.
        """
        while not self._spec.group or self._addresses(self._parts.raft.configuration):
            gevent.sleep(PAUSE_SECONDS)
            for answer in self._rivals():
                if shows_leader(answer):
                    stop(_rival_error(self._parts.identity, answer.cluster_id))
                    return

    def _rivals(self) -> list[pb.ClusterInfoRep]:
        configuration = self._parts.raft.configuration
        addresses = self._addresses(configuration)
        return [one for one in self._members_at(addresses) if self._is_rival(one, configuration)] if addresses else []

    def _addresses(self, configuration: Configuration) -> list[str]:
        """Return the addresses to query.

        The result is empty for a group of a RaftHost that still has the list with which it was founded. A process may
        run thousands of such groups, so their queries would cost too much.
        """
        spec = self._spec
        if spec.group and is_founded_by(self._parts.identity.cluster_id, self._listed, spec.cluster_name):
            return []
        return self._outside(configuration.voter_ids) if spec.id in configuration.members else []

    def _outside(self, ids: Container[str]) -> list[str]:
        """Return the addresses of the other listed servers that are not in `ids`; [] if they are fewer than half of
        the list."""
        addresses = [at for id, at in self._listed.items() if id != self._spec.id and id not in ids]
        return addresses if 2 * len(addresses) >= len(self._listed) else []

    def _is_rival(self, answer: pb.ClusterInfoRep, configuration: Configuration) -> bool:
        """Whether the answer comes from another cluster that lists this node, and has at least as many voters as our
        cluster.

        Only the nodes of the smaller cluster stop, so a single stray node can't stop a whole cluster.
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


def _rival_error(identity: Identity, cluster_id: str) -> BootstrapRefused:
    """Return the error for a node that finds a member of another cluster, cluster_id, at an address in its list."""
    other = f"cluster {cluster_id}" if cluster_id != identity.cluster_id else "a second cluster with that id"
    return BootstrapRefused(
        f"the store holds the state of cluster {identity.cluster_id}, but a member of {other} answers at the addresses"
        " of the list: correct the list or the directory. If that cluster was founded by mistake, or if this store"
        " was recovered from it, stop its members and empty their directories"
    )
