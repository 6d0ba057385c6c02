"""The process of a listed machine: the real core and startup code, with imitated threads and sockets.

Real are Raft, prepare_store, check_member_list, ListedEntry, ClusterJoin, StoreValidator, FeatureLevels, Readiness,
ClusterState and admission.refusal_of. `Node` imitates NodeRuntime and NodeServices, and serves as their `parts`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from listed_directory import Directory
from listed_network import EPOCH_SECONDS, TICK_SECONDS, Network, address_of

from geraft.common.versions import FEATURE_LEVEL
from geraft.core import admission, effects, events
from geraft.core.admission import Contact
from geraft.core.effects import ChangeEnded, ChangeOutcome
from geraft.core.entries import EntryKind
from geraft.core.membership import MembershipChange, PeerRefusal, initial_configuration
from geraft.core.messages import AppendEntriesReply, HeartbeatReply, PeerMessage, RequestVote, RequestVoteReply
from geraft.core.settings import Settings
from geraft.core.store_validation import ServerReport, committed_configuration_index
from geraft.errors import (
    BootstrapRefused,
    GeraftError,
    MembershipRefused,
    OutcomeUnknown,
    StorageForeign,
    StoreOutdated,
    Unreachable,
)
from geraft.replicated.cluster_state import ClusterState
from geraft.replicated.encoding import encode_level
from geraft.runtime.loop.feature_levels import FeatureLevels
from geraft.runtime.reports.readiness import Readiness
from geraft.runtime.startup.join_state import JoinState
from geraft.runtime.startup.joining import ClusterJoin
from geraft.runtime.startup.lifecycle import Phase
from geraft.runtime.startup.listed_entry import ListedEntry
from geraft.runtime.startup.member_list import check_member_list, is_undecided, prepare_store
from geraft.runtime.startup.settings import NodeSpec
from geraft.runtime.startup.store_validator import StoreValidator
from geraft.runtime.startup.vote_deferral import VoteDeferral
from geraft.transport.members.member_support import MemberSupport

if TYPE_CHECKING:
    from listed_checks import Checks

# One batch per append, so that a newcomer holds a part of the log for a while.
SETTINGS = Settings(append_bytes_max=1, heartbeat_interval_seconds=TICK_SECONDS)
START_SECONDS = 6.0
REPLIES = (AppendEntriesReply, HeartbeatReply, RequestVoteReply)


class Seeds:
    """Stands in for the SeedClient of a node. Questions fail only if the server is down or cut off."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._network = node.network

    def server_reports(self, addresses: Iterable[str], *_: object, **__: object) -> dict[str, ServerReport | Exception]:
        node, network = self._node, self._network
        reached = {address: network.reach(node.address, address) for address in addresses}
        node.checks.asks(node, [other for other in reached.values() if other not in (None, node)])
        answers = {
            address: other.server_report if other else Unreachable("no answer") for address, other in reached.items()
        }
        network.sleep(network.rng.uniform(0, network.rng.choice((0.02, 0.5))))  # so the answers may be outdated
        return answers

    ask = server_reports

    def send_admin_request(self, address: str, request: Any, cluster_id: str, timeout_seconds: float) -> None:
        via = self._network.reach(self._node.address, address)
        if via is None or not via.has_started or via.identity.cluster_id != cluster_id:
            raise Unreachable("no member answers")
        via.request(request.change).result(timeout_seconds)


class ChangeRequest:
    """Stands in for a MembershipRequest that a node forwards to its leader."""

    def __init__(self, node: Node, change: MembershipChange) -> None:
        self._node = node
        self._change = change

    def result(self, timeout_seconds: float = 5.0, *_: object) -> None:
        node, network = self._node, self._node.network
        leader = node if node.raft.leadership else node.links.get(node.raft.leader_id)
        token, end = next(network.numbers), network.now + min(timeout_seconds, 3.0)
        if leader is not None:
            change = events.ChangeMembership(token=token, change=self._change, timeout_seconds=timeout_seconds)
            network.transmit(partial(leader.step, change))
            while token not in leader.ended and leader.is_running and network.now < end:
                network.sleep(0.1)
        ended = leader.ended.get(token) if leader is not None else None
        if ended is not None and ended.outcome is ChangeOutcome.REFUSED:
            raise MembershipRefused(ended.message)
        if ended is None or ended.outcome is not ChangeOutcome.DONE:
            raise OutcomeUnknown("the change has not ended")


class Node:
    """A process, from its start until it stops.

    links: the processes that have accepted a connection of this one, by id.
    error: why the node has stopped by itself, if it has.
    """

    def __init__(self, network: Network, checks: Checks, spec: NodeSpec, directory: Directory) -> None:
        self.network, self.checks, self.spec, self.directory = network, checks, spec, directory
        self.id = spec.id
        self.listed: Mapping[str, str] = spec.bootstrap or {}
        self.address = spec.advertise or address_of(spec.id)
        self.run_id = f"run{next(network.numbers)}"
        self.is_running, self.listens, self.has_started = True, False, False
        self.error: GeraftError | None = None
        self.links: dict[str, Node] = {}
        self.ended: dict[int, ChangeEnded] = {}
        self._callers: dict[str, Node] = {}
        self.storage = directory.storage
        self.applier = SimpleNamespace(cluster_state=ClusterState(), done_index=0, snapshots_directory="")
        self.app = self.applier
        self.app_check = SimpleNamespace(name="app")
        self.join_state = JoinState()
        self.raft_signals = SimpleNamespace(begin_conflict=StorageForeign)
        self.events = SimpleNamespace(put=self.step, put_and_wait=self.step)
        self.log_writer = SimpleNamespace(
            run=lambda write, *_: write(), queue=SimpleNamespace(put=lambda write: write())
        )
        self._seeds = Seeds(self)
        self._watch = StoreValidator(spec, self, self.run_id, lambda: self._seeds)
        network.nodes[self.address] = self
        network.spawn(self, self._run)

    def stop(self) -> None:
        if self.is_running:
            self.is_running = self.listens = False
            self.directory.server.crash()
            del self.network.nodes[self.address]

    def _run(self) -> None:
        try:
            self._start()
            self.error = self._watch.wait_for_store_error(self.spec.advertise)
        except (BootstrapRefused, StorageForeign) as error:
            self.error = error
        self.checks.stops(self)
        self.stop()
        if isinstance(self.error, StoreOutdated) and self.error.can_rejoin:
            self.checks.on_set_aside(self)

    def _start(self) -> None:
        spec, server, network = self.spec, self.directory.server, self.network
        self._watch.check_name(self.storage.state, network.now + START_SECONDS)
        try:
            state = prepare_store(spec, self.storage, self.storage.open())
        finally:
            self.storage.close()
        assert state.identity is not None
        self.identity = state.identity
        self.join_state.is_undecided = is_undecided(spec, state)
        if server.store_id not in ("", self.identity.store_id):
            self.directory.clear()  # the mark names a store
        if state.configurations and not server.is_newcomer:
            check_member_list(spec, state)
        server.id, server.store_id, server.clock_seconds = self.id, self.identity.store_id, network.now
        self.raft = server.start(SETTINGS, network.rng)
        if state.snapshots:
            self.applier.cluster_state = ClusterState.decode(state.snapshots[-1].sessions)
            self.raft.clock.advance_to(self.applier.cluster_state.time.entry)
        driver = SimpleNamespace(raft=self.raft, clock=lambda: network.now, step=self.step)
        self._levels = FeatureLevels(
            driver,
            SimpleNamespace(forward=lambda leader_id, calls: None),
            cluster_level=lambda: self.applier.cluster_state.feature_level,
            applied_birth=lambda: self.applier.cluster_state.birth_in(self.identity.cluster_id),
            allowed=FEATURE_LEVEL,
            propose=self._propose_level,
            label=self.id,
        )
        self.readiness = Readiness(
            driver,
            SimpleNamespace(keep_connected=self.links.__contains__, is_unresolved=lambda peer: False),
            SimpleNamespace(state_error="", apply_error=""),
            self.applier,
            lambda reason: None,
        )
        self.readiness.is_meant_to_vote = True
        self.listens = True
        self.checks.starts(self)
        self._watch.check(spec.advertise)
        self.has_started = True
        self.checks.has_started(self)
        network.after(network.rng.uniform(0, TICK_SECONDS), self._tick)
        network.spawn(self, self._enter)

    def _enter(self) -> None:
        ListedEntry(self.spec, self, self.directory, self._seeds, lambda addresses: None).run()
        life = SimpleNamespace(phase=Phase.RUNNING, hub=self, address=self.address, put=lambda request: None)
        mark = SimpleNamespace(set=lambda: None, clear=lambda: None)  # only a start without a list reads it
        deferral = VoteDeferral(self.spec, self, mark, lambda: self._seeds, was_deferred=False, will_last=lambda: True)
        ClusterJoin(self.spec, self, life, lambda: self._seeds).complete_membership(self.directory, deferral)

    def request(self, change: MembershipChange, *_: object) -> ChangeRequest:
        return ChangeRequest(self, change)

    # What others see of the node --------------------------------------------------------------------------------------

    @property
    def is_ready(self) -> bool:
        return self.is_running and self.has_started and not self.readiness.not_ready_reason

    @property
    def leads(self) -> bool:
        return self.is_running and self.has_started and self.raft.leadership is not None

    @property
    def birth(self) -> str:
        birth = self.raft.configuration.birth_in(self.identity.cluster_id)
        return birth.name if birth is not None else ""

    @property
    def server_report(self) -> ServerReport:
        raft, cluster_id = self.raft, self.identity.cluster_id
        return ServerReport(
            cluster_id=cluster_id,
            store_id=raft.store_id,
            is_undecided=self.join_state.is_undecided,
            term=raft.term,
            leader_id=raft.leader_id,
            configuration=initial_configuration(self.listed) if self.join_state.is_undecided else raft.configuration,
            listed=self.listed,
            node_id=self.id,
            run_id=self.run_id,
            identity=(raft.configuration.birth_in(cluster_id) or self.applier.cluster_state).identity,
            committed_index=committed_configuration_index(raft),
            commit_index=raft.commit_index,
            seeks_partner=self.join_state.seeks_partner,
            term_marks=raft.history.marks if raft.leadership is not None else (),
        )

    # Connections ------------------------------------------------------------------------------------------------------

    def refusal_of(self, sender: Node, birth: str, contact: Contact) -> PeerRefusal | None:
        if sender.identity.cluster_id != self.identity.cluster_id:
            return PeerRefusal.FOREIGN_CLUSTER
        return admission.refusal_of(self.raft, self.birth, sender.id, sender.raft.store_id, birth, contact)

    def _accepts_connection(self, sender: Node) -> bool:
        if self.join_state.is_undecided or not self.has_started:
            return False
        refusal = self.refusal_of(sender, sender.birth, Contact.OPENING)
        if refusal is PeerRefusal.FOREIGN_CLUSTER and sender.leads and self.spec.tls and self.raft.is_only_voter:
            self.step(events.RivalLeaderSeen(leader=sender.id))
        return refusal is None

    def _connect(self) -> None:
        for id, peer in list(self.links.items()):
            if id not in self.raft.peers.addresses or self.network.reach(self.address, peer.address) is not peer:
                self._disconnect(id)
        for id, address in self.raft.peers.addresses.items():
            if (peer := self.network.reach(self.address, address)) is None:
                continue
            if self.leads:
                self.checks.contacts(self, peer)
            if id not in self.links and peer._accepts_connection(self):
                self.links[id] = peer
                self.step(events.PeerConnected(peer=id))

    def _disconnect(self, id: str) -> None:
        if self.links.pop(id, None) is not None:
            self.step(events.PeerDisconnected(peer=id))

    def _send(self, send: effects.Send) -> None:
        """Send a request on our own connection, and a reply on the connection of the last request of that name."""
        is_reply = isinstance(send.message, REPLIES)
        if (peer := (self._callers if is_reply else self.links).get(send.to)) is not None:
            self.network.transmit(partial(peer._receive, self, "" if is_reply else self.birth, send.message))

    def _receive(self, sender: Node, birth: str, message: PeerMessage) -> None:
        if self.network.reach(sender.address, self.address) is not self:
            return
        self._levels.record_support(MemberSupport(sender=sender.id, level=FEATURE_LEVEL, allowed=FEATURE_LEVEL))
        if isinstance(message, REPLIES):
            if self.refusal_of(sender, birth, Contact.REPLY) is None:
                self.step(message)
            return
        is_pre_vote = isinstance(message, RequestVote) and message.pre_vote
        if self.refusal_of(sender, birth, Contact.OPENING if is_pre_vote else Contact.REQUEST) is not None:
            sender._disconnect(self.id)
            return
        self._callers[sender.id] = sender
        self.checks.receives(self, message)
        self.step(message)

    def _fetch(self, fetch: effects.FetchSnapshot) -> None:
        leader = self.network.reach(self.address, address_of(fetch.leader))
        snapshot = leader.raft.snapshot if leader is not None and leader._accepts_connection(self) else None
        if snapshot is None or self.refusal_of(leader, leader.birth, Contact.OPENING) is not None:
            self.step(events.SnapshotFetchFailed(leader=fetch.leader, last_entry=fetch.last_entry))
        else:
            self.step(events.SnapshotFetched(leader=fetch.leader, snapshot=snapshot))

    # The node loop ----------------------------------------------------------------------------------------------------

    def _tick(self) -> None:
        if not self.is_running:
            return
        network, raft = self.network, self.raft
        network.after(TICK_SECONDS, self._tick)
        self._connect()
        self.step(events.Tick(now_seconds=network.now, wall_us=int((EPOCH_SECONDS + network.now) * 1_000_000)))
        self.readiness.check()
        self._levels.tick()
        if raft.leadership is not None and network.rng.random() < 0.3:
            self.step(events.Propose(token=0, commands=(self.checks.next_write(self),)))

    def _propose_level(self, level: int, identity: str) -> int:
        index = self.raft.log.last_entry.index + 1
        self.step(events.Propose(token=0, commands=(encode_level(level, identity),), kind=EntryKind.LEVEL))
        return index if self.raft.log.last_entry.index >= index else 0

    def step(self, event: events.Event) -> None:
        if not self.is_running:
            return
        server, following = self.directory.server, []
        if isinstance(event, events.Found):
            self.checks.founds(self)
        for effect in (done := self.raft.step(event)):
            if isinstance(effect, effects.Persist | effects.RecordSnapshot):
                before = self.directory.batches
                server.for_disk.append(effect)
                sends, reports = server.write_next()
                self.checks.has_written(self, before)
                following += reports
                for send in sends:
                    self._send(send)
        for effect in done:
            match effect:
                case effects.Send():
                    self._send(effect)
                case effects.Apply():
                    self._apply(effect)
                    following.append(events.Applied(index=effect.last_index))
                case effects.InstallSnapshot():
                    self.applier.cluster_state = ClusterState.decode(effect.snapshot.sessions)
                    following.append(events.Applied(index=effect.snapshot.index))
                case effects.LoadEntries():
                    following.append(server.load(effect))
                case effects.FetchSnapshot():
                    self.network.after(
                        self.network.rng.uniform(0, 0.5), lambda e=effect: self.listens and self._fetch(e)
                    )
                case effects.Committed():
                    self.checks.commits(self, effect)
                case effects.RoleChanged(new=effects.Role.LEADER):
                    self.checks.is_elected(self)
                    self._levels.became_leader = True
                case effects.LeaderChanged():
                    self.readiness.leader_changed()
                case ChangeEnded():
                    self.ended[effect.token] = effect
        if self._levels.became_leader:
            self._levels.start_leadership()
        for each in following:
            self.step(each)

    def _apply(self, apply: effects.Apply) -> None:
        state = self.applier.cluster_state
        for batch in self.storage.read(apply.first_index, apply.last_index, 1 << 30):
            state.time.advance_to(batch.time, state.rules)
            if batch.kind is EntryKind.LEVEL:
                state.raise_level(batch.commands[0])
            elif batch.kind is EntryKind.SESSION:
                state.apply(batch.first_index, batch.commands[0], lambda command, index: b"")
