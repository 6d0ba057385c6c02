"""What the transport may ask of a node, and tell it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import Any

from geraft import signals
from geraft.calls.requests import AdminRequest, Call, CallKind, RemoteCall, SessionWrite
from geraft.common.logs import Logger
from geraft.config import Config
from geraft.core.entries import EntryId
from geraft.core.events import PeerConnected, PeerDisconnected, PeerGone
from geraft.core.membership import Refusal, refusal_of
from geraft.core.messages import AppendEntriesReply, Heartbeat, HeartbeatReply, PeerMessage, RequestVoteReply
from geraft.core.snapshots import Snapshot
from geraft.core.value import passed_on
from geraft.errors import GeraftError, NoLeader
from geraft.feeds.items import Ask, Page
from geraft.names import printable
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import encode_configuration
from geraft.rights import AccessRules
from geraft.runtime.lifecycle import Lifecycle
from geraft.runtime.measurements import encode_measurements
from geraft.runtime.node_components import Parts
from geraft.runtime.report import Report
from geraft.runtime.spec import NodeSpec
from geraft.runtime.status import encode_status
from geraft.runtime.tuning import Tuner
from geraft.threads.backends import Threads
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter, fail
from geraft.transport.audit_log import CHARACTERS_MAX
from geraft.transport.keepalive import QuiesceNote
from geraft.transport.services import Services
from geraft.transport.visits import Wsgi

log = Logger(__name__)

RECORD_SECONDS = 60.0
"""For so long what an admin did waits for a leader who writes it down."""
REPLIES = (AppendEntriesReply, HeartbeatReply, RequestVoteReply)


class NodeServices(Services):
    """One node's. users_threads: on which the code of users runs."""

    def __init__(
        self,
        spec: NodeSpec,
        parts: Parts,
        life: Lifecycle,
        report: Report,
        tuner: Tuner,
        users_threads: Threads,
        take_snapshot: Callable[[], Waiter],
        answer_feed: Callable[[Ask], Page],
        pages: Wsgi,
    ) -> None:
        self._pages = pages
        self._spec = spec
        self._parts = parts
        self._life = life
        self._report = report
        self._tuner = tuner
        self._users_threads = users_threads
        self._take_snapshot = take_snapshot
        self._answer_feed = answer_feed

    # Who we are, and how we stand

    cluster_id: str = passed_on("_parts.identity.cluster_id")
    node_id: str = passed_on("_spec.id")
    store_id: str = passed_on("_parts.identity.store_id")
    group: str = passed_on("_spec.group")
    config: Config = passed_on("_tuner.config")

    def tuning(self, changes: Mapping[str, float]) -> Waiter:
        return self._tuner.tuning(changes)

    def cluster_info(self) -> pb.ClusterInfoRep:
        info = self._report.cluster_info(self._life.reached_at)
        return pb.ClusterInfoRep(
            cluster_id=info.cluster_id,
            term=info.term,
            leader_id=info.leader_id,
            leader_address=info.leader_address,
            configuration=encode_configuration(self._parts.raft.configuration),
        )

    def status(self) -> pb.StatusRep:
        return encode_status(self._report.status(self._life.address))

    def measurements(self) -> pb.MeasureRep:
        return encode_measurements(self._report.measurements())

    # Peers

    def admit(self, sender: str, sender_store: str) -> Refusal | None:
        raft = self._parts.raft
        return refusal_of(raft.configuration, raft.store_ids, sender, sender_store)

    def is_member(self, id: str) -> bool:
        return id in self._parts.raft.configuration.members

    def deliver(self, message: PeerMessage) -> None:
        report = self._report
        report.heard(message.sender)
        # A request only shows that we hear it, not that it hears us.
        if report.refusals and isinstance(message, REPLIES):
            report.refusals.pop(message.sender, None)
        if self._parts.listening:
            if type(message) is Heartbeat:
                self._parts.loop.tick_along()
            self._parts.loop.message_arrived(message)

    def deliver_note(self, note: QuiesceNote) -> None:
        self._report.heard(note.sender)
        self._parts.tell(note)

    def peer_connected(self, peer: str, carrier: str) -> None:
        self._report.carriers[peer] = carrier
        self._parts.tell(PeerConnected(peer=peer))
        self._parts.dispatcher.send(signals.peer_connected, peer=peer, carrier=carrier)

    def peer_disconnected(self, peer: str, reason: str) -> None:
        reason = printable(reason)
        log.info("%s: the stream to %s broke: %s", self._spec.label, peer, reason)
        self._parts.tell(PeerDisconnected(peer=peer))
        self._parts.dispatcher.send(signals.peer_lost, peer=peer, reason=reason)

    def peer_gone(self, peer: str) -> bool:
        log.info("%s: the process of %s has ended", self._spec.label, peer)
        led = peer == self._parts.raft.last_leader_id
        if led:  # nobody else matters, and who is quiescent may stay so
            self._parts.tell(PeerGone(peer=peer))
        return led

    def peer_refused(self, peer: str, sentence: str, *, passing: bool = False) -> None:
        self._report.refused(peer, sentence, passing=passing)

    # Callers

    def submit(self, *calls: Waiter) -> None:
        self._life.put_all(calls)

    def submit_admin_request(self, admin_request: AdminRequest) -> None:
        self.submit(admin_request)

    def resubmit(self, calls: list[Call]) -> None:
        """Those that would wait for a leader do so again."""
        now = monotonic()
        waiting = [call for call in calls if call.wait_for_leader and call.deadline > now]
        rest = [call for call in calls if not (call.wait_for_leader and call.deadline > now)]
        fail(rest, NoLeader(f"the leader {self._parts.raft.leader_id} did not take the call: ask again"))
        try:
            self._life.post(self._parts.loop.park, waiting)
        except GeraftError as stopped:
            fail(waiting, stopped)

    def resubmit_admin_request(self, admin_request: AdminRequest) -> None:
        try:
            self._life.post(self._parts.loop.park_admin_request, admin_request)
        except GeraftError as stopped:
            fail([admin_request], stopped)

    def read_feed(self, ask: Ask) -> Page:
        return self._answer_feed(ask)

    def record_act(self, who: str, did: str) -> None:
        act = pb.AdminAct(who=who, did=did[:CHARACTERS_MAX])

        def ended(calls: list[RemoteCall]) -> None:
            for call in calls:
                if call.error is not None:
                    log.warning("%s: it may not stand in the log that %s %s: %s", label, who, did, call.error)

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
        return self._parts.judge.rules()

    def read_signals(self, after: int, wait_seconds: float) -> pb.ReadSignalsRep:
        return self._parts.dispatcher.told.read(after, wait_seconds)

    # Snapshots

    def reading_snapshot(self, last_entry: EntryId) -> AbstractContextManager[tuple[Snapshot, Iterator[bytes]]]:
        return self._parts.snapshot_manager.reading(last_entry)

    def visit(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        return self._pages(environ, start_response)

    def run_beside_app(self, run: Callable[[], None], *, name: str) -> None:
        self._users_threads.start(run, name=name)

    @property
    def newest_snapshot(self) -> Snapshot | None:
        return self._parts.snapshot_manager.newest

    def take_snapshot(self) -> Waiter:
        return self._take_snapshot()
