"""NodeServices: the interface through which the transport reaches a node.

The threads that exchange messages with peers read the configuration, the peers' store ids and the cluster's birth
without a lock. They may see an outdated configuration, but only one that was in force at some time. Acting on it has
the same effect as a delay in the network, and a wrongly refused message has the same effect as a lost one. For an
admitted message, Raft.step checks the sender's store id again.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any

from geraft import signals
from geraft.calls.requests import AdminRequest, Call, CallKind, Consistency, RemoteCall, SessionWrite
from geraft.common.logs import Logger
from geraft.config import Config
from geraft.core import admission
from geraft.core.entries import EntryId
from geraft.core.events import PeerConnected, PeerDisconnected, PeerExited, RivalLeaderSeen
from geraft.core.membership import PeerRefusal
from geraft.core.messages import (
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    PeerMessage,
    ReadIndexAnswer,
    RequestVote,
    RequestVoteReply,
)
from geraft.core.snapshots import Snapshot
from geraft.core.store_validation import committed_configuration_index
from geraft.errors import GeraftError, NoLeader, StorageError
from geraft.feeds.items import FeedPage, FeedRequest
from geraft.names import printable
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import encode_configuration
from geraft.rights import AccessRules
from geraft.runtime.applying.applier import PROBATION_ERROR
from geraft.runtime.reads.feeds import NodeFeeds
from geraft.runtime.reads.inline_reads import InlineReader, answer_read_question
from geraft.runtime.reports.measurements import encode_measurements
from geraft.runtime.reports.report import StatusReporter
from geraft.runtime.reports.status import encode_status
from geraft.runtime.startup.lifecycle import Lifecycle
from geraft.runtime.startup.node_components import NodeComponents
from geraft.runtime.startup.settings import NodeSpec, SettingsTuner
from geraft.threads.backends import ThreadBackend
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter, fail
from geraft.transport.clients.audit_log import ACT_CHARACTERS_MAX
from geraft.transport.members.keepalive import QuiesceNote
from geraft.transport.members.member_support import MemberSupport
from geraft.transport.protocol.wire import encode_term_mark
from geraft.transport.services import Services
from geraft.transport.serving.http_server import WsgiApplication

log = Logger(__name__)

RECORD_SECONDS = 60.0
"""How long the record of an administrative operation waits for a leader that can append it to the log."""
REPLIES = (AppendEntriesReply, HeartbeatReply, RequestVoteReply)


class NodeServices(Services):
    """The methods of one node that the transport calls. users_threads: the kind of threads on which user code runs."""

    def __init__(
        self,
        spec: NodeSpec,
        parts: NodeComponents,
        life: Lifecycle,
        report: StatusReporter,
        tuner: SettingsTuner,
        users_threads: ThreadBackend,
        feeds: NodeFeeds,
        pages: WsgiApplication,
        local_reads: InlineReader,
    ) -> None:
        self._local_reads = local_reads
        self._pages = pages
        self._spec = spec
        self._parts = parts
        self._life = life
        self._report = report
        self._tuner = tuner
        self._users_threads = users_threads
        self._feeds = feeds

    # Identity and state

    @property
    def cluster_id(self) -> str:
        return self._parts.identity.cluster_id

    @property
    def birth(self) -> str:
        birth = self._parts.raft.log.configuration.birth_in(self._parts.identity.cluster_id)
        return birth.name if birth is not None else ""

    @property
    def leads(self) -> bool:
        return self._parts.raft.leadership is not None

    @property
    def is_undecided(self) -> bool:
        return self._parts.join_state.is_undecided

    @property
    def node_id(self) -> str:
        return self._spec.id

    @property
    def store_id(self) -> str:
        return self._parts.identity.store_id

    @property
    def group(self) -> str:
        return self._spec.group

    @property
    def config(self) -> Config:
        return self._tuner.config

    def tuning(self, changes: Mapping[str, float]) -> Waiter:
        return self._tuner.tuning(changes)

    def cluster_info(self) -> pb.ClusterInfoRep:
        is_undecided = self.is_undecided  # read first: a node that has decided reports its final cluster id
        committed_index = committed_configuration_index(self._parts.raft)  # not later than the configuration
        info = self._report.cluster_info()
        configuration, leader_address = self._report.configuration, info.leader_address
        advertised = self._spec.advertise
        if advertised and configuration.members.keys() == {self.node_id}:
            # The log may still have the former address, at which the original of a copied directory answers.
            configuration = replace(configuration, voters=(configuration.voters[0]._replace(address=advertised),))
            leader_address = leader_address and advertised
        marks = self._parts.raft.history.marks
        leads = info.leader_id == self.node_id and bool(marks) and marks[-1].term == info.term
        return pb.ClusterInfoRep(
            app_name=self._parts.app_check.name if self._parts.join_state.is_undecided else "",
            cluster_id=info.cluster_id,
            identity=info.identity,
            generation=info.generation,
            run_id=self._report.run_id,
            committed_configuration_index=committed_index,
            process_id=os.getpid(),
            node_id=self.node_id,
            store_id=self.store_id,
            term=info.term,
            leader_id=info.leader_id,
            leader_address=leader_address,
            configuration=encode_configuration(configuration),
            leaderless_seconds=self._parts.raft_signals.leaderless_seconds(),
            undecided=is_undecided,
            commit_index=max(self._parts.raft.commit_index, self._parts.raft.history.earlier_commit_index),
            seeks_partner=self._parts.join_state.seeks_partner and not self._parts.raft.process.is_leaving,
            term_marks=map(encode_term_mark, marks if leads else ()),
            listed=[pb.Member(id=id, address=address) for id, address in (self._spec.bootstrap or {}).items()],
        )

    def status(self, *, makes_read: bool = False) -> pb.StatusRep:
        return encode_status(self._report.status(makes_read=makes_read))

    def measurements(self) -> pb.MeasureRep:
        return encode_measurements(self._report.measurements())

    # Peers

    def admit(self, header: pb.Header, contact: admission.Contact) -> PeerRefusal | None:
        raft = self._parts.raft
        return admission.refusal_of(raft, self.birth, header.sender, header.sender_store, header.birth, contact)

    def note_rival_leader(self, header: pb.Header) -> None:
        # Without credentials, the other cluster may be that of any program which has used this address.
        if self._spec.tls is not None and not self._spec.has_other_name(header.sender_store):
            self._parts.events.put(RivalLeaderSeen(leader=header.sender))

    def store_of(self, id: str) -> str:
        return self._parts.raft.peers.store_ids.get(id, "")

    def recorded_store_of(self, id: str) -> str:
        member = self._parts.raft.configuration.members.get(id)
        return member.store_id if member is not None else ""

    def is_member(self, id: str) -> bool:
        return id in self._parts.raft.configuration.members

    def deliver(self, message: PeerMessage) -> None:
        report = self._report
        # A replaced store may request votes, but does not answer for its member.
        if type(message) is not RequestVote or not self._parts.raft.refusal_of(message.sender, message.sender_store):
            report.record_contact(message.sender)
        # A reply shows that the peer accepts this node's messages; a request does not.
        if report.refusals and isinstance(message, REPLIES):
            report.refusals.pop(message.sender, None)
        events = self._parts.events
        if events.is_open:
            if type(message) is Heartbeat:
                self._parts.ticks.tick_with_heartbeat()
            events.message_arrived(message)

    def deliver_note(self, note: QuiesceNote | MemberSupport) -> None:
        self._report.record_contact(note.sender)
        self._parts.events.put(note)

    def answer_read_question(self, sender: str, sender_store: str, term: int) -> ReadIndexAnswer:
        return answer_read_question(self._parts, self._life, sender, sender_store, term)

    def peer_connected(self, peer: str, carrier: str) -> None:
        self._report.carriers[peer] = carrier
        self._parts.events.put(PeerConnected(peer=peer))
        self._parts.dispatcher.send(signals.peer_connected, peer=peer, carrier=carrier)

    def peer_disconnected(self, peer: str, reason: str) -> None:
        reason = printable(reason)
        log.info("%s: the stream to %s broke: %s", self._spec.label, peer, reason)
        self._parts.events.put(PeerDisconnected(peer=peer))
        self._parts.dispatcher.send(signals.peer_lost, peer=peer, reason=reason)

    def peer_gone(self, peer: str) -> bool:
        log.event("%s: the process of %s has ended", self._spec.label, peer)
        led = peer == self._parts.raft.watch.last_leader_id
        if led:  # the end of other processes needs no reaction, and quiescent nodes may stay quiescent
            self._parts.events.put(PeerExited(peer=peer))
        return led

    def peer_refused(self, peer: str, message: str, *, passing: bool = False) -> None:
        self._report.refused(peer, message, passing=passing)

    # Callers

    def submit(self, *calls: Waiter) -> None:
        self._life.put_all(calls)

    def submit_admin_request(self, admin_request: AdminRequest) -> None:
        self._life.put_all([admin_request])

    def read_directly(self, request: bytes, consistency: Consistency, min_index: int) -> bytes | None:
        return self._local_reads.read_soon(request, consistency, min_index)

    def resubmit(self, calls: list[Call]) -> None:
        """Queue forwarded calls that had no effect, to retry them once the next leader is known.

        This applies only to calls whose callers chose to wait for a leader.
        """
        now = monotonic()
        waiting = [call for call in calls if call.wait_for_leader and call.deadline > now]
        rest = [call for call in calls if not (call.wait_for_leader and call.deadline > now)]
        fail(rest, NoLeader(f"the leader {self._parts.raft.leader_id} did not accept the call: ask again"))
        try:
            self._life.post(self._parts.loop.park, waiting)
        except GeraftError as stopped:
            fail(waiting, stopped)

    def resubmit_admin_request(self, admin_request: AdminRequest) -> None:
        try:
            self._life.post(self._parts.loop.park_admin_request, admin_request)
        except GeraftError as stopped:
            fail([admin_request], stopped)

    def read_feed(self, ask: FeedRequest) -> FeedPage:
        return self._feeds.answer(ask)

    def record_admin_act(self, who: str, did: str) -> None:
        act = pb.AdminAct(who=who, did=did[:ACT_CHARACTERS_MAX])

        def ended(calls: list[RemoteCall]) -> None:
            for call in calls:
                if call.error is not None:
                    log.warning("%s: the log may lack the entry that %s %s: %s", label, who, did, call.error)

        label = self._spec.label
        self.submit(
            RemoteCall(
                CallKind.RECORD_ACT,
                act.SerializeToString(),
                deadline=monotonic() + RECORD_SECONDS,
                number=0,
                sink=ended,
                session=SessionWrite(0, 0, 0),
            )
        )

    @property
    def access_rules(self) -> AccessRules | None:
        return self._parts.key_authorizer.rules()

    def read_signals(self, after: int, wait_seconds: float) -> pb.ReadSignalsRep:
        return self._parts.dispatcher.buffer.read(after, wait_seconds)

    # Snapshots

    def reading_snapshot(self, last_entry: EntryId) -> AbstractContextManager[tuple[Snapshot, Iterator[bytes]]]:
        if self._parts.applier.on_probation:
            raise StorageError(PROBATION_ERROR)
        return self._parts.snapshot_manager.reading(last_entry)

    def visit(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        return self._pages(environ, start_response)

    def run_blocking(self, run: Callable[[], None], *, name: str) -> None:
        self._users_threads.start(run, name=name)

    @property
    def newest_snapshot(self) -> Snapshot | None:
        return self._parts.snapshot_manager.newest

    def take_snapshot(self) -> Waiter:
        self._life.check()
        return self._parts.snapshot_manager.request()
