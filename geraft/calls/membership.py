"""MembershipMethods: the membership changes that RaftNode, OpenedNode and Client offer."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping

from geraft.core.membership import (
    NO_VOTER,
    AddServer,
    DemoteServer,
    Member,
    MembershipChange,
    PromoteServer,
    RemoveServer,
    ReplaceMembers,
)
from geraft.errors import MembershipRefused
from geraft.names import check_id, checked_member_address


class MembershipMethods(ABC):
    """Checks the arguments of each change and passes it to `_change`."""

    def add_server(self, id: str, address: str, *, learner: bool = False, timeout_seconds: float = 30.0) -> None:
        """Add a node to the cluster. Blocks until it is a voter, or a learner if `learner` is True (dissertation
        4.2.1).

        The new node must already be running at the given address, "host:port". It must have been started with the
        argument `join`. It becomes a learner first, and a voter when it has caught up. Adding an existing member again
        is not an error: a learner becomes a voter, but a voter does not become a learner.

        Raises MembershipRefused, MembershipPending, NoLeader and CatchUpFailed. After CatchUpFailed, which names the
        address, the members are unchanged. Raises OutcomeUnknown if the leader changed during the call: check
        cluster_info(), and repeat the call. A Client also raises Unreachable.
        """
        self._change(
            AddServer(id=check_id(id), address=checked_member_address(address), learner=learner), timeout_seconds
        )

    def remove_server(self, id: str, *, timeout_seconds: float = 30.0) -> None:
        """Remove a member. Blocks until the change is committed.

        A removed leader transfers leadership at once. The data of the member may be deleted afterwards; to add it
        again, start it with an empty log store and the argument `join`.

        Raises the errors of add_server. MembershipRefused is raised if you try to remove the last voter, or if the
        remaining voters would have no majority.
        """
        check_id(id)
        self._change(RemoveServer(id=id), timeout_seconds)

    def promote(self, id: str, *, timeout_seconds: float = 30.0) -> None:
        """Make a learner a voter when it has caught up. Blocks until then. Raises the errors of add_server."""
        check_id(id)
        self._change(PromoteServer(id=id), timeout_seconds)

    def demote(self, id: str, *, timeout_seconds: float = 30.0) -> None:
        """Make a voter a learner. Blocks until the change is committed. Raises the errors of add_server.

        If the voter is the leader, it transfers leadership.
        """
        check_id(id)
        self._change(DemoteServer(id=id), timeout_seconds)

    def change_membership(
        self,
        *,
        voters: Mapping[str, str] | Iterable[str],
        learners: Mapping[str, str] | Iterable[str] = (),
        timeout_seconds: float = 30.0,
    ) -> None:
        """Replace the whole membership. Blocks until the change is committed.

        voters, learners: the new members, each as a mapping from id to address. For existing members a list of ids is
        enough.

        New members first catch up as learners. Then all voters change in one step, which needs a majority of the old
        voters and a majority of the new voters (Raft dissertation 4.3). Raises the errors of add_server.
        """
        change = ReplaceMembers(voters=named_members(voters), learners=named_members(learners))
        if not change.voters:
            raise MembershipRefused(NO_VOTER)
        self._change(change, timeout_seconds)

    @abstractmethod
    def _change(self, change: MembershipChange, timeout_seconds: float) -> None:
        """Send the change to the leader, and block until it is committed."""


def named_members(given: Mapping[str, str] | Iterable[str]) -> tuple[Member, ...]:
    """Convert a mapping from id to address, or a list of ids, into Member objects. Raises ConfigError.

    An empty address means that the member keeps its current address.
    """
    named = dict(given) if isinstance(given, Mapping) else dict.fromkeys(given, "")
    return tuple(
        Member(check_id(id), checked_member_address(named[id], f"the address of {id}") if named[id] else "")
        for id in sorted(named)
    )
