"""Members and configurations: the servers of the cluster, which of them vote, and the steps from one configuration to
another.

Source: Raft dissertation 4.1 (the latest configuration in the log is in force, committed or not), 4.2.1 (learners), 4.3
(joint consensus).
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import IntEnum
from functools import cached_property
from typing import NamedTuple

from geraft.core.frozen import frozen_dataclass


class PeerRefusal(IntEnum):
    """Why all messages of a sender are ignored."""

    FOREIGN_CLUSTER = 1
    WRONG_RECEIVER = 2
    STORE_REPLACED = 3


class Member(NamedTuple):
    """One node of a cluster.

    id: the node's name, which never changes.
    address: the "host:port" at which the other nodes reach it.
    store_id: the identity of the log store that holds its log and vote; "" until it is known. If a node has this
    member's `id` but a different log store, it has lost the member's votes and entries, so the cluster refuses it (Raft
    dissertation 3.8).
    """

    id: str
    address: str
    store_id: str = ""


@dataclass(frozen=True)
class Birth:
    """Identifies one generation of a cluster. A generation begins when the cluster is created, restored or recovered
    (docs/internals/hazards.md, rule 21).

    cluster_id: the cluster id at that time.
    identity: the random identity of the cluster, which a restore or a recovery keeps.
    generation: 0 for a new cluster. A restore or a recovery raises it to the Unix time, and at least by one.
    """

    cluster_id: str
    identity: str
    generation: int

    @cached_property
    def name(self) -> str:
        return f"{self.identity}.{self.generation}"


@dataclass(frozen=True, kw_only=True)
class Configuration:
    """The members of a cluster. Each tuple is sorted by id.

    outgoing: in a joint configuration, the voters of the old configuration; otherwise empty. A joint configuration
    needs a majority of both the old and the new voters.
    birth: the cluster's random identity and its generation, a number that rises with each restore or recovery. Members
    compare this field to refuse nodes of another cluster. It is None until a leader has recorded it, and in stored
    logs below feature level 4.
    lossy_stores: a list of log store ids. When the leader demotes a voter to a learner because it has lost acknowledged
    data, the leader adds the id of that member's log store. A node that finds its log store listed never votes again,
    even if it runs on another copy of the data directory. The list is empty while `birth` is None.
    has_read_leases: whether leaders may grant read leases (read_leases.py).

    Comparisons of configurations ignore `birth`, lossy_stores and has_read_leases.
    """

    voters: tuple[Member, ...]
    learners: tuple[Member, ...] = ()
    outgoing: tuple[Member, ...] = ()
    birth: Birth | None = field(default=None, compare=False, repr=False)
    lossy_stores: tuple[str, ...] = field(default=(), compare=False, repr=False)
    has_read_leases: bool = field(default=False, compare=False, repr=False)

    def birth_in(self, cluster_id: str) -> Birth | None:
        """Return the field `birth`; None if it describes the cluster before a recovery."""
        birth = self.birth
        return birth if birth is not None and birth.cluster_id == cluster_id else None

    @cached_property
    def members(self) -> dict[str, Member]:
        """All nodes that receive the log, by id."""
        return {member.id: member for group in (self.outgoing, self.learners, self.voters) for member in group}

    @cached_property
    def voter_ids(self) -> frozenset[str]:
        """All nodes whose votes are requested."""
        return frozenset(member.id for group in (self.outgoing, self.voters) for member in group)

    @cached_property
    def unidentified_ids(self) -> frozenset[str]:
        """The ids of the members whose log store ids are not recorded yet."""
        return frozenset(id for id, member in self.members.items() if not member.store_id)

    @cached_property
    def incoming_ids(self) -> frozenset[str]:
        """The ids of the new voters of a joint configuration; in any other configuration, the ids of all voters."""
        return frozenset(member.id for member in self.voters)

    @cached_property
    def quorum_groups(self) -> tuple[frozenset[str], ...]:
        """The groups of voters that must each have a majority: one, or two in a joint configuration (4.3)."""
        groups = (self.voters, self.outgoing) if self.outgoing else (self.voters,)
        return tuple(frozenset(member.id for member in group) for group in groups)

    def with_store_ids(self, store_ids: Mapping[str, str]) -> Configuration:
        """Return this configuration with missing log store identities filled in."""

        def filled(group: tuple[Member, ...]) -> tuple[Member, ...]:
            return tuple(
                member if member.store_id else member._replace(store_id=store_ids.get(member.id, ""))
                for member in group
            )

        return replace(self, voters=filled(self.voters), learners=filled(self.learners), outgoing=filled(self.outgoing))


NO_MEMBERS = Configuration(voters=())
"""The configuration of a server that has received none yet."""


def refusal_of(
    configuration: Configuration, store_ids: Mapping[str, str], sender: str, sender_store: str
) -> PeerRefusal | None:
    """Return why messages of this sender are ignored; None if they are accepted.

    A sender outside our configuration is accepted. It may belong to a later configuration that we lack, and an election
    may need a vote between that sender and us (Raft dissertation 4.1). A removed server still can't disturb the
    cluster, because of pre-votes, and because votes are refused while a leader is alive (4.2.3).

    store_ids: for each member, the store id in the first message received from it. This id is used if the configuration
    has no store id for the member.
    """
    member = configuration.members.get(sender)
    known_store = (member.store_id if member is not None else "") or store_ids.get(sender, "")
    if known_store and known_store != sender_store:
        return PeerRefusal.STORE_REPLACED
    return None


def advice_after_data_loss(id: str) -> str:
    """Return what to do about a member whose store has lost acknowledged data."""
    return f"run geraft remove-server {id}, move its directory away, and start it again"


def initial_configuration(voters: Mapping[str, str]) -> Configuration:
    """Return the first configuration of a cluster. voters: the address of each voter, by its id."""
    return Configuration(voters=tuple(Member(id, voters[id]) for id in sorted(voters)))


def initial_cluster_id(voters: Mapping[str, str], name: str = "") -> str:
    """Return the id of the cluster that starts with these voters.

    The id depends only on the arguments. So servers with the same list agree on the id without exchanging messages, and
    servers with different lists never form one cluster.
    """
    digest = hashlib.sha256(name.encode())
    for id in sorted(voters):
        digest.update(f"\0{id}\0{voters[id]}".encode())
    return digest.hexdigest()[:16]


def restored_cluster_id(voters: Mapping[str, str], name: str, source: str) -> str:
    """Return the id of a new cluster of these voters that is restored from the state of an old cluster.

    The id differs from the old cluster's id even if voters and name are the same, so the old servers cannot join.

    source: a text that identifies the restored state.
    """
    return f"{initial_cluster_id(voters, name)}.{hashlib.sha256(source.encode()).hexdigest()[:8]}"


def is_founded_by(cluster_id: str, voters: Mapping[str, str], name: str = "") -> bool:
    """Return whether the cluster started with these voters, over empty or restored stores."""
    return cluster_id.partition(".")[0] == initial_cluster_id(voters, name)


# Changes that the leader can make -------------------------------------------------------------------------------------


@frozen_dataclass
class AddServer:
    """Add a server as a learner, or as a voter once it has caught up.

    learner: whether the server stays a learner.
    store_id: the id of its store, if the server itself sends the request. If an existing member sends the request with
    a new address, only its address changes.
    must_be_member: whether the request is refused unless the server is a member. A member sets this in requests about
    itself, because it may have been removed before the leader receives them.
    partner_store_id: the store id of a member that becomes a voter in the same step as this server; "" for none.
    """

    id: str
    address: str
    store_id: str = ""
    learner: bool = False
    must_be_member: bool = False
    partner_store_id: str = ""


@frozen_dataclass
class RemoveServer:
    """Remove a member.

    replaced_by: the store id of an empty node that is to take over the member's id. If the member already has that
    store id, it is not removed.
    """

    id: str
    replaced_by: str = ""


@frozen_dataclass
class PromoteServer:
    """Make a learner a voter once it has caught up."""

    id: str


@frozen_dataclass
class DemoteServer:
    """Make a voter a learner."""

    id: str


@frozen_dataclass
class ReplaceMembers:
    """Make these servers the only members. A member with an empty address keeps the one it has."""

    voters: tuple[Member, ...]
    learners: tuple[Member, ...] = ()


MembershipChange = AddServer | RemoveServer | PromoteServer | DemoteServer | ReplaceMembers


NO_VOTER = "this would leave the cluster without a voter: add or promote another server first"


class ChangeRefused(Exception):
    """The change is not possible. The message says why, and what to do."""


def configuration_after(configuration: Configuration, change: MembershipChange) -> Configuration:
    """Return the members after the whole change; the present ones if it changes nothing.

    configuration: must not be a joint configuration. Raises ChangeRefused.
    """
    voters = {member.id: member for member in configuration.voters}
    learners = {member.id: member for member in configuration.learners}
    match change:
        case AddServer():
            known = configuration.members.get(change.id)
            if known is None:
                if change.must_be_member:
                    raise ChangeRefused(
                        f"{change.id!r} was removed from the cluster: start it over an empty store to join again"
                    )
                _refuse_taken_address(configuration, change.id, change.address)
                member = Member(change.id, change.address, change.store_id)
                (learners if change.learner else voters)[change.id] = member
            else:
                member = _same_server(configuration, known, change)
                if not change.learner:
                    learners.pop(change.id, None)
                    voters[change.id] = member
                else:
                    (voters if change.id in voters else learners)[change.id] = member
            if change.partner_store_id:
                partner = _require_store(configuration, change.partner_store_id)
                voters[partner.id] = learners.pop(partner.id, partner)
        case RemoveServer():
            known = configuration.members.get(change.id)
            if change.replaced_by and (known is None or known.store_id == change.replaced_by):
                return configuration  # a repeated request
            _require_member(configuration, change.id)
            voters.pop(change.id, None)
            learners.pop(change.id, None)
        case PromoteServer():
            voters[change.id] = _require_member(configuration, change.id)
            learners.pop(change.id, None)
        case DemoteServer():
            learners[change.id] = _require_member(configuration, change.id)
            voters.pop(change.id, None)
        case ReplaceMembers():
            voters = {member.id: _kept(configuration, member) for member in change.voters}
            learners = {member.id: _kept(configuration, member) for member in change.learners}
            twice = sorted(voters.keys() & learners.keys())
            if twice:
                raise ChangeRefused(f"{', '.join(twice)} can't be a voter and a learner at once: name it in one list")
    if not voters:
        raise ChangeRefused(NO_VOTER)
    return configuration_of(voters.values(), learners.values())


def configuration_of(voters: Iterable[Member], learners: Iterable[Member] = ()) -> Configuration:
    return Configuration(voters=tuple(sorted(voters)), learners=tuple(sorted(learners)))


def _require_member(configuration: Configuration, id: str) -> Member:
    member = configuration.members.get(id)
    if member is None:
        raise ChangeRefused(f"no member is called {id!r}: the members are {', '.join(sorted(configuration.members))}")
    return member


def _require_store(configuration: Configuration, store_id: str) -> Member:
    for member in configuration.members.values():
        if member.store_id == store_id:
            return member
    raise ChangeRefused("the learner that was to become a voter in the same step has been removed")


def _same_server(configuration: Configuration, known: Member, change: AddServer) -> Member:
    """Return the existing member that an AddServer names, with a new address if the server itself has requested one."""
    if change.store_id and known.store_id and change.store_id != known.store_id:
        raise ChangeRefused(
            f"the id {known.id!r} is taken by another store, the server at {known.address}: add this server under"
            f" another id, or remove {known.id!r} first if its store is lost"
        )
    if change.address in ("", known.address):
        return known
    if not change.store_id:
        raise ChangeRefused(
            f"{known.id!r} is a member already, at {known.address}: start it at its new address, which it reports"
            " itself, or remove it first if this is another server"
        )
    _refuse_taken_address(configuration, known.id, change.address)
    return known._replace(address=change.address, store_id=change.store_id)


def _refuse_taken_address(configuration: Configuration, id: str, address: str) -> None:
    for member in configuration.members.values():
        if member.address == address and member.id != id:
            raise ChangeRefused(f"{address} is the address of {member.id!r}: choose another one for {id!r}")


def _kept(configuration: Configuration, wanted: Member) -> Member:
    known = configuration.members.get(wanted.id)
    if known is None:
        if not wanted.address:
            raise ChangeRefused(f"{wanted.id!r} is not a member yet: name its address too")
        return wanted
    if wanted.address not in ("", known.address):
        raise ChangeRefused(
            f"{known.id!r} is a member already, at {known.address}: start it at its new address, which it reports"
            " itself"
        )
    return known


def next_step(now: Configuration, target: Configuration, caught_up: Collection[str]) -> Configuration | None:
    """Return the next configuration on the way from `now` to `target`; None while future voters have to catch up first.

    Returns `now` once the change is complete. New members start as learners (Raft dissertation 4.2.1). A single voter
    is then changed directly, as any old and any new majority share a voter (4.1). Several voters are changed through a
    joint configuration, which is left as soon as it is committed (4.3).
    """
    if now.outgoing:
        return Configuration(voters=now.voters, learners=now.learners)
    target = target.with_store_ids({member.id: member.store_id for member in now.members.values()})
    newcomers = [member for id, member in sorted(target.members.items()) if id not in now.members]
    if newcomers and any(member.id in target.voter_ids for member in newcomers):
        return configuration_of(now.voters, [*now.learners, *newcomers])
    if any(id not in caught_up for id in target.voter_ids - now.voter_ids):
        return None
    if len(target.voter_ids ^ now.voter_ids) > 1:
        return Configuration(voters=target.voters, learners=target.learners, outgoing=now.voters)
    return target
