"""Whose a log store is: an empty one becomes this node's, and that of another node or cluster is refused."""

from __future__ import annotations

import uuid
from collections.abc import Mapping

from geraft.common.logs import Logger
from geraft.core.entries import Ballot, EntryBatch, EntryKind
from geraft.core.membership import initial_cluster_id, initial_configuration, is_founded_by
from geraft.errors import BootstrapRefused, ConfigError, StorageForeign
from geraft.runtime.spec import NodeSpec
from geraft.storage.base import Identity, RaftStorage, StoredState

log = Logger(__name__)


def own_store(spec: NodeSpec, storage: RaftStorage, state: StoredState, joined_id: str = "") -> StoredState:
    """Make sure that the store is this node's, and that of the cluster it was told; bootstrap it if it is empty.

    state: what the store holds, which is open; given back as it is in the end. joined_id: of the cluster that the node
    joins, "" if it joins none. Raises ConfigError, BootstrapRefused, StorageForeign.
    """
    id, bootstrap = spec.id, spec.bootstrap
    cluster_id = initial_cluster_id(bootstrap, spec.cluster_name) if bootstrap is not None else ""
    if bootstrap is not None and id not in bootstrap:
        raise ConfigError(f"the bootstrap list {sorted(bootstrap)} does not name this node, {id!r}")
    identity = state.identity
    corrected = identity is not None and (identity.cluster_id, identity.node_id) != (cluster_id, id)
    if bootstrap is not None and corrected and state.took_no_part:
        log.warning("%s: the store of a first start that came to nothing takes the new bootstrap list", spec.label)
        storage.recover(Identity(cluster_id, id, uuid.uuid4().hex), Ballot(0), [_founding(bootstrap)])
        storage.close()
        return own_store(spec, storage, storage.open())
    if identity is None:
        if joined_id:
            storage.initialise(Identity(joined_id, id, uuid.uuid4().hex), [])
            storage.close()
            return own_store(spec, storage, storage.open(), joined_id)
        if bootstrap is None:
            raise BootstrapRefused(
                "the store is empty and no voters are given: pass bootstrap={id: address, ...}, or members=... to"
                " geraft.open, the same on each node, to found a cluster; or join=[address, ...] of members to join one"
            )
        storage.initialise(Identity(cluster_id, id, uuid.uuid4().hex), [_founding(bootstrap)])
        storage.close()
        return own_store(spec, storage, storage.open())
    if identity.node_id != id:
        raise StorageForeign(
            f"the store belongs to node {identity.node_id!r}, not to {id!r}: give each node a store of its own"
        )
    if bootstrap is not None and not is_founded_by(identity.cluster_id, bootstrap, spec.cluster_name):
        raise BootstrapRefused(
            f"the store already holds the state of cluster {identity.cluster_id}; the bootstrap list"
            f" {sorted(bootstrap.items())} would found another one ({cluster_id}): start without bootstrap, or"
            " without members in geraft.open, to go on, or with an empty store to begin anew"
        )
    return state


def _founding(voters: Mapping[str, str]) -> EntryBatch:
    """The first entry of a cluster. voters: address by id."""
    return EntryBatch(
        term=1,
        first_index=1,
        kind=EntryKind.CONFIGURATION,
        commands=(b"",),
        configuration=initial_configuration(voters),
    )
