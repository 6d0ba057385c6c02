"""Which log store belongs to which member: whether the cluster accepts our store as that of a member, and the
addresses, connections and store ids of the other servers (docs/internals/hazards.md, rule 21).

Other threads read these fields without a lock.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from geraft.core.membership import Configuration

RIVAL_SECONDS = 5.0
"""How long the only voter of a cluster stays without leadership after another leader has contacted it. That leader
connects again within a second."""


class StoreMembership:
    """The membership status of our log store: whether the cluster counts it as the member with our id.

    is_newcomer: whether the store is no founder's, and was added to the cluster with its store id.
    """

    __slots__ = (
        "catch_up_index",
        "catch_up_term",
        "heartbeat_term",
        "is_counted",
        "is_newcomer",
        "removed_at",
        "rival_id",
        "rival_until_seconds",
    )

    def __init__(self, *, is_newcomer: bool) -> None:
        self.is_newcomer = is_newcomer
        # A leader's heartbeat names the store that the leader has on record for our id. True if the last such heartbeat
        # named our store, or if we have become the leader since. It allows other threads to report the node as ready,
        # so a step sets catch_up_index first.
        self.is_counted = False
        self.heartbeat_term = 0  # the last term in which a heartbeat has checked our store for lost data
        # This server has caught up once it has applied catch_up_index. That is the position which the leader of
        # catch_up_term had reached when it sent us its first append.
        self.catch_up_term = 0
        self.catch_up_index = 0
        self.removed_at = 0  # index of the last committed configuration known not to contain us; never decreases
        self.rival_id = ""  # the last leader of another cluster that has contacted us (admission.note_rival_leader)
        self.rival_until_seconds = 0.0

    def catch_up_to(self, term: int, index: int) -> None:
        """Set the entry that this server must apply to have caught up with the leader of the term."""
        self.catch_up_term = term
        self.catch_up_index = index

    def note_rival_leader(self, leader_id: str, now_seconds: float) -> None:
        """Record that the leader of another cluster takes this server for its member."""
        self.rival_id = leader_id
        self.rival_until_seconds = now_seconds + RIVAL_SECONDS


class Peers:
    """The other servers: their addresses, the connections to them, and the stores from which they have sent.

    id, store_id: the ids of this server and of its store.
    """

    __slots__ = ("_own_id", "addresses", "connected", "store_ids", "with_lost_data")

    def __init__(self, id: str, store_id: str, configuration: Configuration) -> None:
        self._own_id = id
        # The peers that we need connections to. The dict is replaced and never changed, because effects share it.
        self.addresses = {peer: member.address for peer, member in configuration.members.items() if peer != id}
        self.connected: set[str] = set()
        # By member, including this server: the id of the store from which its first message came.
        self.store_ids: dict[str, str] = {id: store_id}
        # Other members whose stores have lost votes or entries that they had acknowledged. No quorum includes them.
        self.with_lost_data: set[str] = set()

    def drop_replaced_stores(self, configuration: Configuration) -> list[str]:
        """Drop the records of the stores that are not in the configuration, and return the ids of their servers.

        A removed member may be added again with another store.
        """
        dropped = []
        for id, store_id in list(self.store_ids.items()):
            member = configuration.members.get(id)
            if id != self._own_id and (member is None or member.store_id not in ("", store_id)):
                del self.store_ids[id]
                self.with_lost_data.discard(id)
                dropped.append(id)
        return dropped
