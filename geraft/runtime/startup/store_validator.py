"""StoreValidator: queries the other servers, and stops a node whose log store is outdated, is a copy of a running
node's store, or conflicts with another cluster. core/store_validation.py evaluates the answers."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from geraft.common.time_limits import time_limits
from geraft.core import store_validation
from geraft.core.events import RivalLeaderSeen
from geraft.core.founding import Wait
from geraft.core.membership import NO_MEMBERS, is_founded_by
from geraft.core.store_validation import Conflict, OtherHistory, Outdated, ServerReport, Superseded, Suspicion
from geraft.errors import BootstrapRefused, GeraftError, StoreOutdated
from geraft.runtime.startup.member_list import is_undecided
from geraft.runtime.startup.node_components import NodeComponents
from geraft.runtime.startup.settings import NodeSpec
from geraft.storage.base import StoredState
from geraft.storage.set_aside import can_be_set_aside
from geraft.threads.native import monotonic
from geraft.threads.waiters import sleep
from geraft.transport.clients.seeds import SeedClient

PAUSE_SECONDS = 1.0
"""Pause between two rounds of queries."""
ORIGINAL_SECONDS = 15.0
"""How long a node with the store of another member waits for that member, whose machine may be starting too."""


class StoreValidator:
    """Validates the node's log store by querying the members and the listed servers: at the start, and while no leader
    has confirmed the store or a second cluster may exist.

    run_id: the id by which this node recognises its own answer.
    The argument `advertise` of the methods is the node's address if it has a new one, else "".
    """

    def __init__(self, spec: NodeSpec, parts: NodeComponents, run_id: str, seeds: Callable[[], SeedClient]) -> None:
        self._spec = spec
        self._listed = spec.bootstrap or {}
        self._parts = parts
        self._run_id = run_id
        self._seeds = seeds
        self._suspicion = ""
        self._has_missed_leader = True
        """Whether no leader has answered since the start, or since the leader of this learner was last silent."""
        self.is_superseded = False
        """Whether the last answers have shown that this sole voter must never lead with its store."""
        self._joins_by_itself = spec.has_secret and len(self._listed) > 1

    def check_name(self, state: StoredState, deadline: float) -> None:
        """Raise StoreOutdated if the store belongs to another member, and the cluster can do without it."""
        identity, id = state.identity, self._spec.id
        if identity is None or identity.node_id == id or is_undecided(self._spec, state) or not self._joins_by_itself:
            return
        index, configuration = state.configurations[-1] if state.configurations else (0, NO_MEMBERS)
        birth = configuration.birth_in(identity.cluster_id)
        until = min(monotonic() + ORIGINAL_SECONDS, deadline - 2 * PAUSE_SECONDS)
        while not store_validation.is_spare(identity.store_id, birth, index, self._ask(self._listed.values()).values()):
            if monotonic() > until:
                return  # prepare_store refuses the store
            sleep(PAUSE_SECONDS / 4)
        raise self._outdated(f"the store of {id} is a copy of the store of {identity.node_id}", "")

    def check_cluster_at(self, addresses: Iterable[str], cluster_id: str) -> None:
        """Raise BootstrapRefused if a member of another cluster answers at one of the addresses."""
        for answer in self._ask(addresses).values():
            if not answer.is_undecided and answer.cluster_id != cluster_id:
                raise BootstrapRefused(store_validation.conflict_of_clusters(cluster_id, answer))

    def check(self, advertise: str) -> None:
        """Ask once, if the node could otherwise acknowledge writes or report a new address as a copy.

        Call this before the node accepts calls. Raises BootstrapRefused and StoreOutdated.
        """
        raft = self._parts.raft
        has_moved = store_validation.has_moved(raft, self._listed, advertise)
        may_be_superseded = raft.is_only_voter and raft.peer_ids and not self._spec.group  # by one of its learners
        if (self._may_have_rival() or has_moved or may_be_superseded) and (error := self._query_store_error(advertise)):
            raise error

    def wait_for_store_error(self, advertise: str) -> GeraftError | None:
        """Block until the node must not run, and return why. Return None if the node has no reason to ask again.

        A group of a RaftHost asks only about rivals, as a process may run thousands of groups.
        """
        raft = self._parts.raft
        while not self._spec.group or self._may_have_rival():
            self._act_on_suspicion()  # of the start, before the node can be elected
            is_unconfirmed = not (raft.leader_id and raft.store_membership.is_counted) or raft.lost_data
            if raft.id not in raft.configuration.voter_ids:
                # A learner starts no election, and so keeps a silent leader, which may return from an old image.
                self._has_missed_leader |= raft.watch.detector.suspects(raft.now)
                is_unconfirmed |= self._has_missed_leader
            if (self._may_have_rival() or (is_unconfirmed and raft.peer_ids)) and (
                error := self._query_store_error(advertise)
            ):
                return error
            self._act_on_suspicion()
            sleep(PAUSE_SECONDS)
        return None

    def _act_on_suspicion(self) -> None:
        parts, raft = self._parts, self._parts.raft
        if self._suspicion and raft.is_only_voter:
            parts.events.put(RivalLeaderSeen(leader="another server"))
        if raft.was_member:
            parts.join_state.wait = Wait(self._suspicion) if self._suspicion and not raft.leader_id else None

    def _may_have_rival(self) -> bool:
        spec, parts = self._spec, self._parts
        is_founded_group = spec.group and is_founded_by(parts.identity.cluster_id, self._listed, spec.cluster_name)
        return not is_founded_group and store_validation.has_minority_of(self._listed, parts.raft)

    def _query_store_error(self, advertise: str) -> GeraftError | None:
        raft, identity, id = self._parts.raft, self._parts.identity, self._spec.id
        members = raft.configuration.members
        if id not in members or not raft.was_member:
            return None
        homes = {members[id].address, advertise, self._listed.get(id, "")} - {""}
        committed_before = raft.seen_committed
        answers = self._ask({*homes, *self._listed.values(), *(member.address for member in members.values())})
        self._has_missed_leader &= not any(answer.leader_id == answer.node_id for answer in answers.values())
        copy = store_validation.conflict_with_original(identity, self._run_id, homes, answers)
        problem = copy or store_validation.find_store_problem(
            raft, identity.cluster_id, self._listed, answers.values(), committed_before
        )
        self.is_superseded = isinstance(problem, Superseded)
        if isinstance(problem, OtherHistory):
            return self._parts.raft_signals.begin_conflict(problem.reason)
        if isinstance(problem, Outdated):
            return self._outdated(problem.reason, f"run geraft remove-server {id} on another machine, ")
        if isinstance(problem, Suspicion) or not raft.is_only_voter:  # for the only voter, a proof lasts
            self._suspicion = problem.reason if problem is not None else ""
        return BootstrapRefused(problem.reason) if isinstance(problem, Conflict) else None

    def _ask(self, addresses: Iterable[str]) -> dict[str, ServerReport]:
        answers = self._seeds().server_reports(
            sorted(addresses), self._spec.has_other_name, time_limits.member_standing_seconds
        )
        return {address: answer for address, answer in answers.items() if isinstance(answer, ServerReport)}

    def _outdated(self, reason: str, removal: str) -> StoreOutdated:
        storage, joins = self._parts.storage, self._joins_by_itself
        advice = f"{'' if joins else removal}move the directory of this node away, and start it again"
        can_rejoin = joins and not self._spec.group and can_be_set_aside(storage, self._parts.app.snapshots_directory)
        return StoreOutdated(reason, advice, path=storage.path, can_rejoin=can_rejoin)
