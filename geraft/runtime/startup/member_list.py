"""Checks the list of members in a node's settings against its store, when the node starts.

A list of members (bootstrap=..., members=...) brings empty stores into a cluster (listed_entry.py). If the store has
state, the log defines the members, and the list changes nothing. The list is often outdated: it may name the founders
although one of them was replaced. So a list is rejected only if it can't be meant for the cluster of the store. A
differing list is still useful for addresses: MovedMembers tries them for members that do not answer.

A store with state accepts these lists:

- The founders or the present members, in any order, with or without learners.
- All voters plus further machines, unless these machines make up half of the list and have formed another cluster.
- A list that shares a majority with the known members. This logs a warning.

There are some special cases:

- An undecided node accepts any list.
- Until it has voted or received a message from a leader, a founder accepts a list of only itself. In a group of a
  RaftHost, it accepts any list.
- Stores from before 0.2.0 do not record the name of their cluster. If a cluster name is given, such a store accepts
  the list of the founders. It accepts the list of the present members only while its log still names the founders.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import count

import gevent

from geraft.common.logs import Logger
from geraft.core.entries import Ballot, EntryBatch
from geraft.core.founding import first_entry, secret_mismatch
from geraft.core.membership import (
    Configuration,
    initial_cluster_id,
    initial_configuration,
    is_founded_by,
)
from geraft.errors import (
    BootstrapRefused,
    ConfigError,
    StorageForeign,
)
from geraft.runtime.startup.settings import NodeSpec
from geraft.storage.base import Identity, RaftStorage, StoredState, is_store_of, new_store_id

log = Logger(__name__)


def is_undecided(spec: NodeSpec, state: StoredState) -> bool:
    """Whether the node has to query the listed members before it founds or joins a cluster (listed_entry.py).

    Groups of a RaftHost never query, because thousands of groups would each open their own connections.
    """
    return len(spec.bootstrap or ()) > 1 and not spec.group and state.took_no_part and not state.last_entry.index


def prepare_store(spec: NodeSpec, storage: RaftStorage, state: StoredState, joined_id: str = "") -> StoredState:
    """Check that the store belongs to this node and the given cluster, and initialise the store if it is empty.

    Return the store's state with any changes. Raises ConfigError, BootstrapRefused or StorageForeign.

    state: the state of the open store.
    joined_id: the id of the cluster to join; "" if there is none.
    """
    id, listed, name, identity = spec.id, spec.bootstrap, spec.cluster_name, state.identity
    if listed is not None and id not in listed:
        raise ConfigError(f"the bootstrap list {sorted(listed)} does not name this node, {id!r}")
    is_blank = state.took_no_part and not state.last_entry.index
    if listed is not None and is_undecided(spec, state):
        if spec.has_secret and type(storage).recover is RaftStorage.recover:
            raise ConfigError(
                f"{type(storage).__name__} does not implement recover(), which a store needs to found or join a cluster"
                " that has a secret: implement recover(), or use another store"
            )
        # The store id stays, as other servers may have founded a cluster with it.
        keeps_id = identity is not None and identity.node_id == id and not spec.has_other_name(identity.store_id)
        store_id = identity.store_id if identity is not None and keeps_id else new_store_id(name)
        return _write_identity(storage, state, Identity(initial_cluster_id(listed, name), id, store_id), [])
    if listed is not None and (is_blank or _replaces_mistaken_list(spec, listed, state)):
        if spec.identity_in_secret and storage.durable:
            raise BootstrapRefused(
                "the store is empty, but the secret was made for an existing cluster: start with the directory that has"
                " its data. For a new node,"
                ' see "The secret belongs to an existing cluster" in docs/operations/troubleshooting.md'
            )
        if identity is not None:
            log.warning("%s: the first start never completed, so its store takes the new bootstrap list", spec.label)
        founder = Identity(initial_cluster_id(listed, name), id, new_store_id(name))
        return _write_identity(storage, state, founder, [first_entry(initial_configuration(listed))])
    if joined_id and (identity is None or (is_blank and identity.cluster_id != joined_id)):
        return _write_identity(storage, state, Identity(joined_id, id, new_store_id(name or None)), [])
    if identity is None or (is_blank and not joined_id):
        raise BootstrapRefused(
            "the store is empty and no voters are given: pass bootstrap={id: address, ...}, or members=... to"
            " geraft.open, the same on each node, to found a cluster; or join=[address, ...] of members to join one"
        )
    if identity.node_id != id:
        raise StorageForeign(
            f"the store belongs to node {identity.node_id!r}, not to {id!r}: correct the id or the directory. If the"
            " directory is a copy, first"
            ' see "The data directory belongs to another node" in docs/operations/troubleshooting.md'
        )
    return state


def _replaces_mistaken_list(spec: NodeSpec, listed: Mapping[str, str], state: StoredState) -> bool:
    """Whether the store may start over with this list, because it holds only the first entry that a different list
    created.

    This lets an operator correct a mistaken list. The result is always False for a list of several members, except
    in a group, because such a list founds a cluster only after all its members have answered.
    """
    identity = state.identity
    if identity is None or not state.took_no_part or (len(listed) > 1 and not spec.group):
        return False
    return identity.node_id != spec.id or not is_founded_by(identity.cluster_id, listed, spec.cluster_name)


def _write_identity(
    storage: RaftStorage, state: StoredState, identity: Identity, batches: Sequence[EntryBatch]
) -> StoredState:
    """Write the identity and the first entries to a store that has not taken part in a cluster. Return its new
    state."""
    if identity == state.identity:
        return state
    if state.identity is None:
        storage.initialise(identity, batches)
    else:
        storage.recover(identity, Ballot(0), batches)
    storage.close()
    return storage.open()


TRY_SECONDS = 2.0
TRIES = 4
"""How often the less likely of a member's two addresses is tried: once in TRIES attempts. The member may be starting
there."""


def check_member_list(spec: NodeSpec, state: StoredState, *, awaits_vote: bool = False) -> None:
    """Reject a list of members that can't be meant for the cluster of the store. Raises BootstrapRefused.

    A list is rejected if the cluster name differs. It is also rejected if it neither contains all known voters nor
    shares a majority with the known members. For an accepted list, logs how it differs from the known members.

    awaits_vote: whether the node is a learner that will become a voter. It then counts as one for the majority.
    """
    listed, identity = spec.bootstrap, state.identity
    if listed is None or identity is None:
        return
    known = _known(state)
    if len(listed) > 1 and (mismatch := secret_mismatch(spec.identity_in_secret, known)):
        if len(known.voters) == 1:  # only such a cluster can have been founded by a slip
            raise BootstrapRefused(mismatch)
        log.error("%s: %s", spec.label, mismatch)
    if is_founded_by(identity.cluster_id, listed, spec.cluster_name):
        return
    if not _has_name(state, identity, spec.cluster_name):
        name = f"named {spec.cluster_name!r}" if spec.cluster_name else "without a name"
        raise BootstrapRefused(
            f"the store already holds the state of cluster {identity.cluster_id}, and nothing shows that it is a"
            f" cluster {name}: start with the cluster_name or the group under which it was founded."
            ' See "The member list or the cluster name has changed" in docs/operations/troubleshooting.md'
        )
    common = listed.keys() & known.members.keys()
    voters = known.incoming_ids | {spec.id} if awaits_vote else known.incoming_ids
    if not known.voter_ids <= common and 2 * len(common) <= max(len(listed), len(voters)):
        raise BootstrapRefused(
            f"the store already holds the state of cluster {identity.cluster_id}, whose members are"
            f" {_as_text({id: each.address for id, each in known.members.items()})}; the list given,"
            f" {_as_text(listed)}, belongs to another cluster ({initial_cluster_id(listed, spec.cluster_name)}). To"
            " continue with this store, start without bootstrap (in geraft.open: without members)."
            ' See "The member list or the cluster name has changed" in docs/operations/troubleshooting.md'
        )
    strangers, missing = sorted(listed.keys() - common), sorted({each.id for each in known.voters} - common)
    if strangers and not missing:
        log.info("%s: the cluster admits %s, once started with the same list", spec.label, ", ".join(strangers))
    elif missing:
        differences = [f"{id} is not a member as far as this node knows" for id in strangers]
        differences += [f"{id} is a member and not in the list" for id in missing]
        log.warning(
            "%s: the given list of members is out of date, or this node's log is: %s. The list removes no"
            " members: see geraft status, and correct the list or use geraft remove-server",
            spec.label,
            ", ".join(differences),
        )


def _known(state: StoredState) -> Configuration:
    return state.configurations[-1][1] if state.configurations else Configuration(voters=())


def _has_name(state: StoredState, identity: Identity, name: str) -> bool:
    """Whether the cluster was founded under this name.

    The name can be verified against the cluster id as long as the log still names the founders.
    """
    for _, configuration in state.configurations:
        voters = {member.id: member.address for member in configuration.voters}
        if is_founded_by(identity.cluster_id, voters, name):
            return True
    of_name = is_store_of(identity.store_id, name)
    if of_name is not None:
        return of_name
    # Stores from before 0.2.0 lack the name. Without one, the founders may have been replaced since.
    return not name and bool(state.configurations) and state.configurations[0][0] > 1


def _as_text(members: Mapping[str, str]) -> str:
    return ",".join(f"{id}={members[id]}" for id in sorted(members))


class MovedMembers:
    """Finds members whose address in the list differs from their address in the log, by trying both addresses in
    turn.

    The listed address is tried first, unless the list is the one with which the cluster was founded. That list often
    stays in the settings forever, and so is probably older than the log. Use this class only on the hub.

    own_address: this node's new address, if a newer list shows that the node has moved; otherwise "".
    """

    def __init__(self, spec: NodeSpec, state: StoredState) -> None:
        listed, identity, known = spec.bootstrap or {}, state.identity, _known(state).members
        is_newer = identity is not None and not is_founded_by(identity.cluster_id, listed, spec.cluster_name)
        moved = {id: at for id, at in listed.items() if id in known and known[id].address != at}
        own = moved.pop(spec.id, "")
        self.own_address = own if is_newer and not own.endswith(":0") else ""
        self._places = {id: (known[id].address, at) for id, at in moved.items()}
        self._elsewhere = set(self._places) if is_newer else set()
        self.is_whole_cluster = bool(self._places) and is_newer and len(moved) == len(listed.keys() - {spec.id})
        """Whether the list has a new address for every other member. Then either all members have moved, or the list
        belongs to another cluster."""

    @property
    def addresses(self) -> list[str]:
        """The addresses in the list that the log does not have."""
        return [listed for _, listed in self._places.values()]

    def find(self, peers: Mapping[str, str]) -> dict[str, str]:
        """The address to try for each peer now. peers: addresses according to the log."""
        found = dict(peers)
        for id in self._elsewhere & self._places.keys() & peers.keys():
            known, listed = self._places[id]
            if peers[id] == known:  # otherwise the log has a newer address than the list
                found[id] = listed
        return found

    def seek(
        self, peers: Callable[[], Mapping[str, str]], connected: Callable[[], frozenset[str]], look: Callable[[], None]
    ) -> None:
        """Alternate between the two addresses of each member that does not answer. Runs in its own greenlet.

        It ends once the log has a new address for each of these members.

        peers: a function that returns the addresses in the log.
        connected: a function that returns the ids of the connected peers.
        look: a function that reconnects, using the addresses that find() returns.
        """
        preferred = frozenset(self._elsewhere)
        for turn in count(1):
            gevent.sleep(TRY_SECONDS)
            now, up = peers(), connected()
            self._places = {id: place for id, place in self._places.items() if now.get(id) == place[0]}
            if not self._places:
                return
            lost = self._places.keys() - up
            sought = lost - preferred if turn % TRIES == 0 else lost & preferred
            if lost & self._elsewhere != sought:
                self._elsewhere = self._elsewhere - lost | sought
                look()
