"""How a node becomes a member of a cluster that others have founded, and a voter in it."""

from __future__ import annotations

import itertools
from collections.abc import Callable

from geraft.calls.requests import Change
from geraft.common.logs import Logger
from geraft.core.effects import Role
from geraft.core.membership import AddServer, Member
from geraft.core.raft import Raft
from geraft.errors import (
    AccessDenied,
    GeraftError,
    JoinRefused,
    MembershipRefused,
    OutcomeUnknown,
    Unreachable,
)
from geraft.replicated.encoding import decode_configuration
from geraft.runtime.lifecycle import Lifecycle, Phase
from geraft.runtime.node_components import Parts
from geraft.runtime.spec import NodeSpec
from geraft.storage.base import Identity, StoredState
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter
from geraft.transport.grpc_mode import sleep
from geraft.transport.seeds import Seeds

log = Logger(__name__)

SEED_PAUSE_SECONDS = 0.25
"""Between two attempts to be let in."""
MEMBER_PROBE_SECONDS = 0.5
"""For so long a member that starts with join waits for what the seeds say."""
ADD_SECONDS = 5.0
"""What one attempt may take."""
SETTLE_SECONDS = 300.0
"""What catching up may take before it is asked for again."""
SETTLE_PAUSE_SECONDS = 2.0


class Admission:
    """One node's. seeds: makes what asks other servers. put: hands an admin request to the node loop. address: what
    the node listens on.

    must_ask: whether a cluster has to be asked for admission. addresses: of the members, as the seeds told; they are
    used until our own log names any.
    """

    def __init__(
        self,
        spec: NodeSpec,
        parts: Parts,
        life: Lifecycle,
        *,
        seeds: Callable[[], Seeds],
        put: Callable[[Waiter], None],
        address: Callable[[], str],
    ) -> None:
        self._spec = spec
        self._id = spec.id
        self._parts = parts
        self._life = life
        self._seeds = seeds
        self._put = put
        self._address = address
        self.must_ask = False
        self.addresses: dict[str, str] = {}

    def cluster_to_join(self, state: StoredState, deadline: float) -> str:
        """The id of the seeds' cluster, if this node may become, or is, a member of it; "" if it need not ask.

        Raises JoinRefused with the reason why it may not.
        """
        identity, seeds = state.identity, self._seeds()
        if identity is not None and state.configurations:
            member = state.configurations[-1][1].members.get(self._id)
            if member is not None and member.store_id in ("", identity.store_id):
                self._refuse_foreign_seeds(identity, seeds)
                return ""  # a member since an earlier start
        while True:
            answers, reasons = seeds.cluster_infos(self._spec.join)
            known = [answer for answer in answers if answer.configuration.voters]
            if known:
                break
            final = bool(reasons) and all(isinstance(reason, AccessDenied) for reason in reasons)
            if final or self._life.stop_wanted or monotonic() + SEED_PAUSE_SECONDS > deadline:
                why = "; ".join(map(str, reasons)) or "those that answer are members of no cluster themselves"
                raise JoinRefused(f"no seed of {', '.join(self._spec.join)} tells of a cluster: {why}")
            sleep(SEED_PAUSE_SECONDS)
        clusters = sorted({answer.cluster_id for answer in known})
        if len(clusters) > 1:
            raise JoinRefused(f"the seeds belong to different clusters, {', '.join(clusters)}: name those of one only")
        if identity is not None and identity.cluster_id != clusters[0]:
            raise _foreign(identity, clusters[0])
        configuration = decode_configuration(max(known, key=lambda answer: answer.term).configuration)
        # A snapshot may be the first that we get, and must be pulled from a member that we can reach.
        self.addresses = {id: each.address for id, each in configuration.members.items() if id != self._id}
        member = configuration.members.get(self._id)
        store_id = identity.store_id if identity is not None else ""
        if member is None:
            if state.last_entry.index:
                raise JoinRefused(
                    f"the store holds old state of cluster {clusters[0]}, of which {self._id} is no member any more:"
                    " start this node over an empty store to join again"
                )
            self.must_ask = True
        elif member.store_id not in ("", store_id):
            raise JoinRefused(
                f"the id {self._id!r} is taken by another store, the server at {member.address}: join under another"
                f" id, or remove {self._id!r} first if its store is lost"
            )
        return clusters[0]

    def _refuse_foreign_seeds(self, identity: Identity, seeds: Seeds) -> None:
        """A member need not ask anybody; but it shall know if it was told to join another cluster than its own."""
        answers, _ = seeds.cluster_infos(self._spec.join, MEMBER_PROBE_SECONDS)
        for answer in answers:
            if answer.cluster_id != identity.cluster_id:
                raise _foreign(identity, answer.cluster_id)

    def ask_to_be_added(self, deadline: float) -> None:
        """Become a learner: block until the cluster has us as one and its leader reaches us. Raises JoinRefused."""
        seeds = self._seeds()
        address = self._spec.advertise or self._address()
        admin_request = Change(
            AddServer(id=self._id, address=address, store_id=self._parts.identity.store_id, learner=True), deadline
        )
        reason: object = "no time was left"
        for seed in itertools.cycle(self._spec.join):
            left = deadline - monotonic()
            if left <= 0 or self._life.stop_wanted:
                raise JoinRefused(f"{self._id} could not join in time: {reason}")
            try:
                seeds.fulfil(seed, admin_request, self._parts.identity.cluster_id, min(left, ADD_SECONDS))
                break
            except (MembershipRefused, AccessDenied) as error:
                raise JoinRefused(str(error)) from None
            except GeraftError as error:
                reason = error
                sleep(SEED_PAUSE_SECONDS)
        while not self._parts.raft.leader_id:
            if monotonic() > deadline or self._life.phase is not Phase.RUNNING:
                raise JoinRefused(
                    f"{self._id} was added as a learner, but the leader does not reach it at {address}: correct"
                    f" advertise or listen, remove {self._id!r} and start over an empty store"
                )
            sleep(0.05)

    def settle_in(self) -> None:
        """Tell the cluster of our address if it is another one now, and become a voter if we joined to be one.

        In a greenlet of its own, for as long as it takes.
        """
        said = ""
        while self._life.phase is Phase.RUNNING and self._life.hub is not None:
            raft = self._parts.raft
            member = raft.configuration.members.get(self._id)
            try:
                if member is not None and self._spec.advertise not in ("", member.address):
                    self._tell_address(member)
                elif self._spec.join and not self._spec.learner and _still_to_be_voter(raft):
                    address = member.address if member is not None else self._spec.advertise or self._address()
                    change = AddServer(id=self._id, address=address, store_id=self._parts.identity.store_id)
                    admin_request = Change(change, monotonic() + SETTLE_SECONDS)
                    self._put(admin_request)
                    admin_request.result(
                        SETTLE_SECONDS + 1.0, lambda: OutcomeUnknown("no answer of the leader in time")
                    )
                else:
                    return
            except MembershipRefused as error:
                log.error("%s: %s", self._spec.label, error)
                return
            except GeraftError as error:
                if str(error) != said and self._life.phase is Phase.RUNNING:
                    said = str(error)
                    log.warning("%s is not settled in the cluster yet: %s", self._spec.label, error)
                sleep(SETTLE_PAUSE_SECONDS)

    def _tell_address(self, member: Member) -> None:
        """Have our address in the configuration changed: the leader can't reach us under the one that it has."""
        change = AddServer(
            id=self._id, address=self._spec.advertise, store_id=self._parts.identity.store_id, learner=True
        )
        admin_request = Change(change, monotonic() + ADD_SECONDS)
        peers = [*self._parts.raft.addresses.values(), *self._spec.join]
        if self._parts.raft.role is Role.LEADER or not peers:
            self._put(admin_request)
            admin_request.result(ADD_SECONDS, lambda: OutcomeUnknown("no answer in time"))
            return
        error: GeraftError = Unreachable("nobody to ask")
        for address in peers:
            try:
                seeds = self._seeds()
                seeds.fulfil(address, admin_request, self._parts.identity.cluster_id, ADD_SECONDS)
            except MembershipRefused:
                raise
            except GeraftError as reason:
                error = reason
            else:
                log.info(
                    "%s: the others know that it is at %s now, not at %s",
                    self._spec.label,
                    self._spec.advertise,
                    member.address,
                )
                wait_until = monotonic() + ADD_SECONDS
                while monotonic() < wait_until and self._parts.raft.configuration.members.get(self._id) == member:
                    sleep(0.1)  # until the leader, which reaches us now, has sent us that entry
                return
        raise error


def _foreign(identity: Identity, cluster_id: str) -> JoinRefused:
    return JoinRefused(
        f"the store holds the state of cluster {identity.cluster_id}, and the seeds belong to {cluster_id}: start this"
        " node over an empty store to join that one"
    )


def _still_to_be_voter(raft: Raft) -> bool:
    """Whether we are no voter, and never have been: one who was made a learner again stays one.

    An earlier server of our id, with another store, does not count.
    """
    voters = [member for _, known in list(raft.log.configurations) for member in (*known.voters, *known.outgoing)]
    return not any(member.id == raft.id and member.store_id == raft.store_id for member in voters)
