"""Checks that a connection or a Raft message comes from a member of this cluster, and not from another cluster or from
a server that only has a member's id (docs/internals/hazards.md, rule 21).

The transport has compared the cluster ids before. An equal cluster id proves little, as it may be a digest of the list
of members. So two servers compare the births in their configurations. If either has no birth yet, the ids of the
members' stores take its place.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING

from geraft.core import roles
from geraft.core.membership import PeerRefusal

if TYPE_CHECKING:
    from geraft.core.events import RivalLeaderSeen
    from geraft.core.state import RaftState


class Contact(Enum):
    """What the sender wants from this server."""

    OPENING = auto()
    """A connection, a pre-vote or the bytes of a snapshot. None of them changes the term, the vote or the log."""
    REQUEST = auto()
    """A message of a leader, or a request for a vote."""
    REPLY = auto()
    """A reply, which may count for a majority."""


def refusal_of(
    raft: RaftState, own_birth: str, sender: str, sender_store: str, sender_birth: str, contact: Contact
) -> PeerRefusal | None:
    """Return why the contact is refused; None if it is accepted. Any thread.

    own_birth, sender_birth: the names of the births; "" for a server whose log has none.
    """
    if own_birth and sender_birth:
        if own_birth != sender_birth:
            return PeerRefusal.FOREIGN_CLUSTER
        if contact is not Contact.REPLY:
            # The sender belongs to our cluster. Our configuration may have another store for its id, but the cluster
            # may have replaced that store while this server was down.
            return None
    refusal = raft.refusal_of(sender, sender_store)
    if refusal is None and own_birth and contact is Contact.REQUEST:
        # Only while our entry with the birth is uncommitted can a leader lack it. The members are then unchanged.
        member = raft.configuration.members.get(sender)
        if member is None or member.store_id != sender_store:
            return PeerRefusal.FOREIGN_CLUSTER
    return refusal


def note_rival_leader(raft: RaftState, event: RivalLeaderSeen) -> None:
    """Stop leading for a while if we are the only voter, as the leader of another cluster takes us for its member."""
    if raft.is_only_voter:
        raft.store_membership.note_rival_leader(event.leader, raft.now)
        roles.become_follower(raft, raft.term, "")
