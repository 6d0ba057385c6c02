"""How a server with an empty log and a list of members gets into a cluster (docs/internals/hazards.md, rule 21).

The server starts as undecided: it has a store id, but accepts no Raft messages. It queries the listed servers in
rounds, and `next_move` derives the next action from each round of answers. An answer may be outdated when it arrives.
That is safe for three reasons: a cluster that is founded with a secret records the store id of every founder, a store
enters only one cluster, and the leader checks each membership change.

The cluster id is a digest of the first members, so that founders agree on it without a leader. With a secret, the first
entry and the digest also include the store ids of these members. The first leader then draws the cluster's identity,
and adds it to the configuration as its birth (`record_birth`).
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from geraft.core import membership_changes
from geraft.core.entries import EntryBatch, EntryKind
from geraft.core.membership import AddServer, Configuration, RemoveServer, initial_cluster_id, initial_configuration

if TYPE_CHECKING:
    from geraft.core.events import Found, NewcomerMarkChanged, RecordBirth
    from geraft.core.state import RaftState
    from geraft.core.store_validation import ServerReport


UNNAMED = "existing"
"""Stands in a secret for the identity of an existing cluster that has none yet."""
SECRET_ADVICE = "make a new secret there, with geraft secret --data-dir DIR"


@dataclass(frozen=True, slots=True, kw_only=True)
class Applicant:
    """A server with an empty log that wants to found or join a cluster.

    listed: the members in its settings, including the server itself, as addresses by id.
    has_credentials: whether it has a secret or a certificate.
    identity_in_secret: the identity of the existing cluster for which its secret was made, or UNNAMED; else "".
    """

    id: str
    store_id: str
    listed: Mapping[str, str]
    cluster_name: str = ""
    has_secret: bool = False
    has_credentials: bool = False
    identity_in_secret: str = ""
    app_name: str = ""

    @property
    def list_id(self) -> str:
        """An id derived from the list of members. An undecided server uses it as its cluster id."""
        return initial_cluster_id(self.listed, self.cluster_name)


@dataclass(frozen=True, slots=True)
class Enter:
    """Action: enter the cluster.

    configuration: the newest known configuration.
    is_first: whether it is the configuration of the first log entry, which the server then writes itself.
    """

    cluster_id: str
    configuration: Configuration
    is_first: bool


@dataclass(frozen=True, slots=True)
class Request:
    """Action: request a membership change from the cluster, through the listed server `via`."""

    cluster_id: str
    change: AddServer | RemoveServer
    via: str


@dataclass(frozen=True, slots=True)
class Wait:
    """Action: query the listed servers again later.

    refused_by: the listed server, if any, whose answer blocks this server until an operator acts.
    """

    reason: str
    refused_by: str = ""


Move = Enter | Request | Wait


def next_move(own: Applicant, answers: Mapping[str, ServerReport], entered_id: str = "") -> Move:
    """Return the next action of a server that wants to found or join a cluster.

    answers: the answers of the other listed servers, by id. Servers that did not answer are missing.
    entered_id: the id of the cluster that the server has already entered as a newcomer, if any. That cluster may still
    roll the admission back.
    """
    decided = {id: answer for id, answer in answers.items() if not answer.is_undecided}
    if entered_id:
        members = {id: answer for id, answer in decided.items() if answer.cluster_id == entered_id}
        return _join(own, entered_id, members, is_unused=False)
    if own.identity_in_secret:
        strangers = "".join(f"; {id} belongs to {answer.identity}" for id, answer in decided.items() if answer.identity)
        decided = {id: answer for id, answer in decided.items() if own.identity_in_secret in (UNNAMED, answer.identity)}
        if not decided:
            return Wait(
                f"the secret was made for an existing cluster, {own.identity_in_secret}, and no listed server answers"
                f" as its member{strangers}. Start the machine that has the data, with its directory. If it runs,"
                f" {SECRET_ADVICE}. For a new cluster, make a secret with geraft secret"
            )
    if not decided:
        return _found(own, answers)
    # The first entry has term 1, so a cluster with a later term has had an election and may hold data.
    clusters = sorted({answer.cluster_id for answer in decided.values() if answer.term > 1})
    births = sorted({answer.birth.name for answer in decided.values() if answer.birth is not None})
    if len(names := max(clusters, births, key=len)) > 1:
        reason = f"the listed members belong to different clusters, {' and '.join(names)}: correct the list"
        return Wait(reason, min(decided))
    cluster_id = clusters[0] if clusters else min(answer.cluster_id for answer in decided.values())
    members = {id: answer for id, answer in decided.items() if answer.cluster_id == cluster_id}
    return _join(own, cluster_id, members, is_unused=not clusters and len(answers) == len(own.listed) - 1)


def _found(own: Applicant, answers: Mapping[str, ServerReport]) -> Move:
    """Found a cluster if all listed servers are undecided, and have the same list and app.

    A majority is not enough, because a server that does not answer may hold the data of an existing cluster.
    """
    stores = {id: answer.store_id for id, answer in answers.items() if answer.cluster_id == own.list_id}
    stores[own.id] = own.store_id
    if len(stores) < len(own.listed):
        others = sorted(answers.keys() - stores.keys())
        return Wait(
            f"{len(stores)} of {len(own.listed)} voters {'answers' if len(stores) == 1 else 'answer'}, and it takes"
            f" {len(own.listed)} to found a cluster"
            f"{''.join(f'; {id} has another list or cluster name' for id in others)}",
            others[0] if others else "",
        )
    for id, answer in sorted(answers.items()):
        if answer.app_name not in ("", own.app_name):  # the first leader would bind the cluster to its app
            return Wait(f"{id} runs the app {answer.app_name!r}, and {own.id} runs {own.app_name!r}: run one app", id)
    first = initial_configuration(own.listed)
    if own.has_secret:
        first = first.with_store_ids(stores)
    return Enter(_founded_id(own, first), first, is_first=True)


def _founded_id(own: Applicant, first: Configuration) -> str:
    """Return the id of the cluster that starts with this configuration. It depends on the store ids, if there are
    any."""
    voters_id = initial_cluster_id({member.id: member.address for member in first.voters}, own.cluster_name)
    stores = "".join(member.store_id for member in first.voters)
    return f"{voters_id}.{hashlib.sha256(stores.encode()).hexdigest()[:16]}" if stores else voters_id


def _join(own: Applicant, cluster_id: str, answers: Mapping[str, ServerReport], *, is_unused: bool) -> Move:
    """Return the action for joining a cluster: enter it if its configuration has our store id, else request to be
    added.

    If the cluster has a lost member with our id, that member must be removed first.

    is_unused: whether no listed server has seen an election yet, for example after a restore. If so, no earlier server
    with our id can have voted.
    """
    informed = {id: answer for id, answer in answers.items() if answer.configuration.voters}
    if not informed:
        return Wait(f"no listed member answers with the members of cluster {cluster_id}")
    via = max(
        sorted(informed), key=lambda id: (informed[id].term, informed[id].leader_id == id, bool(informed[id].leader_id))
    )
    newest = informed[via].configuration
    member = newest.members.get(own.id)
    if member is not None and member.store_id == own.store_id:
        is_first = newest == Configuration(voters=newest.voters) and _founded_id(own, newest) == cluster_id
        return Enter(cluster_id, newest, is_first)
    named = [answer.configuration.members.get(own.id) for answer in informed.values()]
    is_vacant = member is not None and not any(each is not None and each.store_id for each in named)
    if is_vacant and not own.has_secret and cluster_id == own.list_id:
        return Enter(cluster_id, initial_configuration(own.listed), is_first=True)  # the others founded it first
    address = own.listed[own.id]
    is_expected = any(answer.listed.get(own.id) == address for answer in answers.values())
    # The members of a stateful set get the longer list only after the new ones are ready.
    extends = member is None and all(own.listed.get(voter.id) == voter.address for voter in newest.voters)
    if not is_expected and not (extends and own.has_credentials and not informed[via].has_other_name):
        return Wait(
            f"{via} belongs to cluster {cluster_id}, and no list of its members has {own.id}={address}: restart them"
            " with the list of this node, or start this node with join",
            via,
        )
    if is_vacant and (not own.has_secret or (is_unused and newest.voter_ids <= own.listed.keys())):
        return Enter(cluster_id, newest, is_first=False)
    if newest.voter_ids == {own.id}:
        return Wait(
            f"{own.id} is the only voter of cluster {cluster_id}, and had another store: start this node with the"
            f" directory that it had; if that is lost for good, stop {via} and run geraft recover there",
            via,
        )
    if (member is None or own.has_secret) and not informed[via].leader_id:
        return Wait(
            f"cluster {cluster_id} needs a leader to admit this node: start its other members; if most of them are lost"
            " for good, see geraft recover"
        )
    if member is None:
        return Request(cluster_id, AddServer(id=own.id, address=address, store_id=own.store_id, learner=True), via)
    if own.has_secret:
        return Request(cluster_id, RemoveServer(id=own.id, replaced_by=own.store_id), via)
    return Wait(
        f"cluster {cluster_id} knows {own.id} with another store: start this node with the directory that it had; if"
        f" that is lost, run geraft remove-server {own.id}, and this node joins by itself",
        via,
    )


def secret_mismatch(identity_in_secret: str, configuration: Configuration) -> str:
    """Return a message if the secret names another cluster than that of the configuration; else ""."""
    if configuration.birth is None or identity_in_secret in ("", UNNAMED, configuration.birth.identity):
        return ""
    return (
        f"the store belongs to cluster {configuration.birth.identity}, but the secret was made for cluster"
        f" {identity_in_secret}, so no empty node joins. If this is the right directory, {SECRET_ADVICE}"
    )


def first_entry(configuration: Configuration) -> EntryBatch:
    """Return the entry with which every log of a cluster begins."""
    return EntryBatch(term=1, first_index=1, kind=EntryKind.CONFIGURATION, commands=(b"",), configuration=configuration)


def found(raft: RaftState, event: Found) -> None:
    """Append the first entry to the empty log, and campaign soon."""
    if raft.term or raft.log.last_entry.index:
        return
    raft.term = 1
    raft.writes.durable_term = 1  # a term without votes, so it needs no ballot
    raft.append(first_entry(event.configuration))
    raft.campaign.at_seconds = raft.now + raft.rng.uniform(0, raft.settings.heartbeat_interval_seconds)


def note_newcomer_mark(raft: RaftState, event: NewcomerMarkChanged) -> None:
    """Record whether our store enters the cluster as a newcomer, and not as a founder."""
    raft.store_membership.is_newcomer = event.is_set


def record_birth(raft: RaftState, event: RecordBirth) -> None:
    """Add the birth to the configuration, as soon as this leader may append one.

    The birth follows from committed entries. So a leader that lacks this configuration appends an equal birth.
    """
    if raft.leadership is not None:
        raft.leadership.birth, raft.leadership.birth_index = event.birth, event.index
        membership_changes.advance(raft, raft.leadership)
