"""ClusterJoin: how a node is added to a running cluster, becomes a voter in it, and reports a new address."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from geraft.calls.requests import Call, CallKind, MembershipRequest
from geraft.common.logs import Logger
from geraft.common.time_limits import time_limits
from geraft.core.effects import Role
from geraft.core.founding import UNNAMED
from geraft.core.membership import AddServer, Member
from geraft.errors import (
    AccessDenied,
    GeraftError,
    JoinRefused,
    MembershipRefused,
    OutcomeUnknown,
    ReadTimeout,
    StorageFailed,
    Unreachable,
    WrongCluster,
)
from geraft.names import may_hide_loopback
from geraft.replicated.encoding import decode_configuration
from geraft.runtime.startup.lifecycle import Lifecycle, Phase
from geraft.runtime.startup.node_components import NodeComponents
from geraft.runtime.startup.settings import NodeSpec
from geraft.runtime.startup.vote_deferral import VoteDeferral
from geraft.storage.base import Identity, StoredState
from geraft.storage.newcomer_mark import LearnerMark, NewcomerMark
from geraft.threads.native import monotonic
from geraft.threads.waiters import sleep
from geraft.transport.clients.seeds import SeedClient

log = Logger(__name__)


SEED_PAUSE_SECONDS = 0.25
"""Pause between two requests to the seeds."""
ADD_SECONDS = 5.0
"""Time limit for one request to add this node to the cluster."""
SETTLE_SECONDS = 300.0
"""Time limit for one request to become a voter, which includes catching up. After that the request is repeated."""
SETTLE_PAUSE_SECONDS = 2.0
CATCH_UP_POLL_SECONDS = 0.05
DEFERRAL_POLL_SECONDS = 0.5
UNSETTLED_SECONDS = 15.0
"""How long a join may stay incomplete before that is logged. An election or another membership change can cause such
a delay."""


class ClusterJoin:
    """Makes a node a member of an existing cluster, and later a voter in it.

    The seeds are the servers at the addresses in the setting `join`.

    seeds: a function that creates the client that queries other servers.
    must_request_admission: whether the node is not yet a member of the cluster.
    has_earlier_log: whether the log had entries at the start, so that the node may have missed changes of its role.
    addresses: the members' addresses as the seeds reported them. They are used until the log has addresses.
    other_addresses: further addresses at which members may be reachable.
    """

    def __init__(self, spec: NodeSpec, parts: NodeComponents, life: Lifecycle, seeds: Callable[[], SeedClient]) -> None:
        self._spec = spec
        self._id = spec.id
        self._parts = parts
        self._life = life
        self._seeds = seeds
        self.must_request_admission = False
        self.has_earlier_log = False
        self._joins_in_this_run = False
        self._outdated_mark: LearnerMark | None = None
        self.addresses: dict[str, str] = {}
        self.other_addresses: Sequence[str] = ()

    def cluster_to_join(self, state: StoredState, deadline: float) -> str:
        """Return the id of the seeds' cluster, which this node is to join; "" if the node is a member already.

        Raises JoinRefused with the reason if the node can't join.
        """
        identity, seeds = state.identity, self._seeds()
        if identity is not None and state.configurations:
            member = state.configurations[-1][1].members.get(self._id)
            if member is not None and member.store_id in ("", identity.store_id):
                self._refuse_foreign_seeds(identity, seeds)
                return ""  # it has joined in an earlier run
        while True:
            answers, reasons = seeds.cluster_infos(self._spec.join)
            known = [answer for answer in answers if answer.configuration.voters and not answer.undecided]
            if known and self._spec.identity_in_secret not in ("", UNNAMED, *(answer.identity for answer in known)):
                known, reasons = [], [WrongCluster("the secret was made for another cluster than that of the seeds")]
            if known:
                break
            final = bool(reasons) and all(isinstance(reason, AccessDenied) for reason in reasons)
            if final or self._life.stop_wanted or monotonic() + SEED_PAUSE_SECONDS > deadline:
                why = "; ".join(map(str, reasons)) or "the servers that answer are members of no cluster themselves"
                if any(map(may_hide_loopback, self._spec.join)) and any(
                    isinstance(one, Unreachable) for one in reasons
                ):
                    why += "; if a seed runs, check that /etc/hosts on its machine gives its name no loopback address"
                raise JoinRefused(f"no seed of {', '.join(self._spec.join)} answered as a member of a cluster: {why}")
            sleep(SEED_PAUSE_SECONDS)
        clusters = sorted({answer.cluster_id for answer in known})
        if len(clusters) > 1:
            raise JoinRefused(
                f"the seeds belong to different clusters, {', '.join(clusters)}: name only seeds of one cluster"
            )
        if identity is not None and identity.cluster_id != clusters[0] and (state.configurations or state.ballot.term):
            raise _foreign(identity, clusters[0])
        configuration = decode_configuration(max(known, key=lambda answer: answer.term).configuration)
        # The first thing to arrive may be the offer of a snapshot, which this node fetches from a member.
        self.addresses = {id: each.address for id, each in configuration.members.items() if id != self._id}
        member = configuration.members.get(self._id)
        store_id = identity.store_id if identity is not None else ""
        if member is None:
            if state.last_entry.index:
                raise JoinRefused(
                    f"the store holds old state of cluster {clusters[0]}, from which {self._id} was removed:"
                    " start this node over an empty store to join again"
                )
            self.must_request_admission = True
        elif member.store_id not in ("", store_id):
            raise JoinRefused(
                f"the id {self._id!r} is taken by another store, the server at {member.address}: join under another"
                f" id, or remove {self._id!r} first if its store is lost"
            )
        self._joins_in_this_run = True
        return clusters[0]

    def _refuse_foreign_seeds(self, identity: Identity, seeds: SeedClient) -> None:
        """Raise JoinRefused if this node is a member of one cluster, but its seeds belong to another. Waits only
        briefly."""
        answers, _ = seeds.cluster_infos(self._spec.join, time_limits.member_seed_check_seconds)
        for answer in answers:
            if answer.cluster_id != identity.cluster_id and not answer.undecided:
                raise _foreign(identity, answer.cluster_id)

    def moved(self, address: str) -> None:
        """Note that this node has a new address. complete_membership reports it to the cluster."""
        self._spec = replace(self._spec, advertise=address)

    def request_membership(self, deadline: float) -> None:
        """Become a learner: block until the leader has added and reached this node. Raises JoinRefused."""
        seeds = self._seeds()
        address = self._spec.advertise or self._life.address
        admin_request = MembershipRequest(
            AddServer(id=self._id, address=address, store_id=self._parts.identity.store_id, learner=True), deadline
        )
        reason: object = "no time was left"
        for seed in itertools.cycle(self._spec.join):
            left = deadline - monotonic()
            if left <= 0 or self._life.stop_wanted:
                raise JoinRefused(f"{self._id} could not join in time: {reason}")
            try:
                seeds.send_admin_request(seed, admin_request, self._parts.identity.cluster_id, min(left, ADD_SECONDS))
                break
            except (MembershipRefused, AccessDenied) as error:
                raise JoinRefused(str(error)) from None
            except GeraftError as error:
                reason = error
                sleep(SEED_PAUSE_SECONDS)
        while not self._parts.raft.leader_id and not self._life.stop_wanted:
            if monotonic() > deadline or self._life.phase is not Phase.RUNNING:
                if cause := self._parts.join_state.loopback_error:
                    raise JoinRefused(f"{self._id} was added as a learner, but {cause}")
                raise JoinRefused(
                    f"{self._id} was added as a learner, but the leader does not reach it at {address}: correct"
                    f" the setting advertise or listen, remove {self._id!r} from the cluster, and start this node"
                    " again with an empty store"
                )
            sleep(0.05)

    def complete_membership(self, mark: NewcomerMark, deferral: VoteDeferral) -> None:
        """Report a changed address to the cluster, and request promotion if this node is meant to be a voter.

        Runs in its own greenlet and retries until both are done. Then it removes the mark in the store that identifies
        the node as a newcomer. It requests nothing while the node is removed from the cluster.
        """
        said, patience_ends = "", monotonic() + UNSETTLED_SECONDS
        may_be_outdated = self.has_earlier_log
        promoted_after: int | None = None  # the index of the configuration that preceded a granted promotion
        needed_index = 0  # the log shows the node's role once it is committed up to here
        while self._life.phase is Phase.RUNNING and self._life.hub is not None:
            raft = self._parts.raft
            member = raft.configuration.members.get(self._id)
            partner: str | None = None
            try:
                is_current = raft.commit_index >= max(
                    raft.log.configuration_index, raft.store_membership.catch_up_index
                )
                is_voter = self._id in raft.configuration.voter_ids
                lacks_granted_vote = promoted_after == raft.log.configuration_index and not is_voter
                if raft.store_membership.is_newcomer and not (raft.was_member and is_current):
                    sleep(CATCH_UP_POLL_SECONDS)
                elif raft.is_removed:  # a later entry, which the node has yet to receive, may add it again
                    sleep(SETTLE_PAUSE_SECONDS)
                elif member is not None and self._spec.advertise not in ("", member.address):
                    self._report_address(member)
                elif raft.commit_index < needed_index or lacks_granted_vote or raft.configuration.outgoing:
                    sleep(CATCH_UP_POLL_SECONDS)
                elif promoted_after is None and self._awaits_first_vote():
                    if may_be_outdated:
                        needed_index, may_be_outdated = self._ask_current_index(), False
                        continue
                    asked_at = raft.log.configuration_index
                    partner = deferral.find_partner()
                    if partner is None:
                        sleep(DEFERRAL_POLL_SECONDS)
                    if partner is None or asked_at != raft.log.configuration_index:
                        continue
                    address = member.address if member is not None else self._spec.advertise or self._life.address
                    change = replace(self._own_change(address, learner=False), partner_store_id=partner)
                    admin_request = MembershipRequest(change, monotonic() + SETTLE_SECONDS)
                    self._life.put(admin_request)
                    admin_request.result(
                        SETTLE_SECONDS + 1.0, lambda: OutcomeUnknown("no answer of the leader in time")
                    )
                    promoted_after = asked_at
                else:
                    self._parts.readiness.is_meant_to_vote = False
                    deferral.end()
                    if raft.store_membership.is_newcomer:
                        self._parts.log_writer.queue.put(mark.clear)
                    if self._outdated_mark is not None:
                        self._parts.log_writer.queue.put(self._outdated_mark.clear)
                    return
            except GeraftError as error:
                if isinstance(error, MembershipRefused) and not partner:  # otherwise the partner may be the cause
                    log.error("%s: %s", self._spec.label, error)
                    return
                if str(error) != said and self._life.phase is Phase.RUNNING and monotonic() > patience_ends:
                    said = str(error)
                    log.warning("%s is not a full member of the cluster yet: %s", self._spec.label, error)
                sleep(SETTLE_PAUSE_SECONDS)

    def note_learner_setting(self, mark: LearnerMark) -> None:
        """Record the setting `learner`, or find out that it was dropped since an earlier start. Blocks."""
        if not self._spec.learner:
            self._outdated_mark = mark if mark.is_set() else None
        elif not mark.is_set():
            with suppress(StorageFailed):  # a full disk must not prevent the start
                mark.set()

    def _awaits_first_vote(self) -> bool:
        """Whether this node is meant to be a voter, and is known not to have been one since it was added.

        A compacted log looks the same before a promotion and after a demotion, so the setting `join` is no evidence. A
        store without the newcomer's mark, such as one without a path, needs the entry that added the node.
        """
        raft = self._parts.raft
        if self._outdated_mark is not None:  # the operator has dropped the setting `learner`
            return self._id not in raft.configuration.voter_ids
        if self._spec.learner or raft.was_promoted_by(raft.log.last_entry.index):
            return False
        if raft.store_membership.is_newcomer or self._joins_in_this_run:
            return True
        for _, configuration in reversed(list(raft.log.configurations)):
            if self._id in configuration.voter_ids:
                return False
            if self._id not in configuration.members:
                return bool(self._spec.join)
        return False

    def _ask_current_index(self) -> int:
        """Return an index that covers every committed change of members. Blocks for a linearizable read."""
        call = Call(CallKind.INDEX, b"", deadline=monotonic() + ADD_SECONDS)
        self._life.put(call)
        index: int = call.result(ADD_SECONDS + 1.0, lambda: ReadTimeout("it has not caught up with the leader"))
        return index

    def _own_change(self, address: str, *, learner: bool) -> AddServer:
        """Return a change of this member's address or role. It never undoes a removal, of which this node may learn
        late or not at all."""
        store_id = self._parts.identity.store_id
        return AddServer(id=self._id, address=address, store_id=store_id, learner=learner, must_be_member=True)

    def _report_address(self, member: Member) -> None:
        """Ask the cluster to record this node's new address, as the leader can no longer reach the node at the old
        one."""
        change = self._own_change(self._spec.advertise, learner=True)
        admin_request = MembershipRequest(change, monotonic() + ADD_SECONDS)
        peers = [*self.other_addresses, *self._parts.raft.peers.addresses.values(), *self._spec.join]
        if self._parts.raft.role is Role.LEADER or not peers:
            self._life.put(admin_request)
            admin_request.result(ADD_SECONDS, lambda: OutcomeUnknown("no answer in time"))
            return
        error: GeraftError = Unreachable("no other member is known")
        for address in peers:
            try:
                seeds = self._seeds()
                self._check_own_cluster(seeds, address)
                seeds.send_admin_request(address, admin_request, self._parts.identity.cluster_id, ADD_SECONDS)
            except MembershipRefused:
                raise
            except GeraftError as reason:
                error = reason
            else:
                log.info(
                    "%s: the cluster has its new address %s, in place of %s",
                    self._spec.label,
                    self._spec.advertise,
                    member.address,
                )
                wait_until = monotonic() + ADD_SECONDS
                while monotonic() < wait_until and self._parts.raft.configuration.members.get(self._id) == member:
                    sleep(0.1)  # until the leader has sent the entry with the new address
                return
        raise error

    def _check_own_cluster(self, seeds: SeedClient, address: str) -> None:
        """Raise WrongCluster unless the server at `address` belongs to this node's cluster.

        That server's members must include this node, or a store that this node knows. An equal cluster id is not
        enough: a founder that restarts with an empty store can lead a second cluster with the same id, and would add
        this node to it (docs/internals/hazards.md, rule 22).
        """
        answers, reasons = seeds.cluster_infos([address], ADD_SECONDS)
        if not answers:
            raise reasons[0]
        identity, members = self._parts.identity, self._parts.raft.configuration.members
        known = {(self._id, ""), (self._id, identity.store_id)}
        known |= {(id, member.store_id) for id, member in members.items() if member.store_id}
        listed = answers[0].configuration  # empty if the server is a member of no cluster yet
        theirs = {(member.id, member.store_id) for member in (*listed.voters, *listed.learners, *listed.outgoing)}
        if answers[0].cluster_id != identity.cluster_id or known.isdisjoint(theirs):
            raise WrongCluster(f"the server at {address} is not a member of this node's cluster")


def _foreign(identity: Identity, cluster_id: str) -> JoinRefused:
    return JoinRefused(
        f"the store holds the state of cluster {identity.cluster_id}, and the seeds belong to {cluster_id}: correct the"
        " seeds. To join their cluster, keep this store, and start the node with another directory"
    )
