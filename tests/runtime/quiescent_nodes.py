"""Three nodes of one group, each as if in its own process, on virtual time: real cores, node loops, quiescence and
keep-alives.

The test controls network, disks and keep-alives: nothing moves by itself. Everything that a node sends is recorded in
order.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from runtime_parts import Journal

from geraft import MemoryStorage
from geraft.calls.requests import Call, CallKind, Consistency, RemoteCall
from geraft.common.versions import FEATURE_LEVEL
from geraft.core.effects import Persist, Role
from geraft.core.entries import Ballot, EntryId
from geraft.core.events import Event, PeerConnected, PeerDisconnected, Persisted
from geraft.core.log import Log
from geraft.core.messages import Heartbeat, PeerMessage
from geraft.core.raft import Raft
from geraft.core.settings import Settings
from geraft.replicated.sessions import SessionLimits
from geraft.runtime.applying.applier import ApplyWork
from geraft.runtime.loop.loop_events import TICK_DUE, WAKE_UP
from geraft.runtime.loop.quiescence import QuiescenceState
from geraft.runtime.startup.node_components import NodeComponents
from geraft.runtime.startup.settings import ComponentSettings
from geraft.storage.base import Identity
from geraft.testing.simulation.parts import unexpected
from geraft.testing.virtual import bootstrap_batch, configuration_of
from geraft.transport.members.keepalive import ProcessKeepalive, QuiesceAnswer, QuiesceOffer

IDS = ("1", "2", "3")
IDLE_SECONDS = 0.3
BEAT_SECONDS = 0.1
STEP_SECONDS = 0.05
"""Interval of the ticks."""
SETTINGS = Settings()
PATIENCE_SECONDS = 0.75
"""As in the implementation: three quarters of the election timeout of 1 s."""


class Offered(NamedTuple):
    """A leader's offer to quiesce; number 0 withdraws it or ends quiescence."""

    to: str
    term: int
    last_entry: EntryId
    number: int


class Answered(NamedTuple):
    to: str
    term: int
    number: int
    quiescent: bool


class SteppedEvent(NamedTuple):
    """An event that a core got, with the core's time."""

    now: float
    event: Event


class NothingMore(Exception):
    """The loop would wait for events now."""


class HandInbox:
    def __init__(self) -> None:
        self.items: deque[Any] = deque()

    def put(self, item: Any) -> None:
        self.items.append(item)

    put_without_waking = put

    def wake(self) -> None:
        pass

    def wait(self) -> None:
        if not self.items:
            raise NothingMore


class NotingRaft(Raft):
    """stepped: every event in order."""

    stepped: list[SteppedEvent]

    def step(self, event: Event) -> list[Any]:
        effects = super().step(event)
        self.stepped.append(SteppedEvent(self.now, event))
        return effects


class Queue:
    def __init__(self, put: Callable[[Any], None]) -> None:
        self.put = put


class HandParts(NodeComponents):
    """The real node loop with its handlers. The test's node stands in for the threads that work for store and app."""

    def __init__(self, node: Any, settings: Settings) -> None:
        super().__init__(
            Journal(),
            MemoryStorage(),
            ComponentSettings(
                core=settings, sessions=SessionLimits(), compaction_log_bytes=0, compaction_interval_seconds=0.0
            ),
            dispatcher=node,
            on_crash=unexpected,
            clock=node.world.clock,
            label=node.id,
        )
        self.log_writer.queue = self.applier.queue = node.queue
        self.applier.cluster_state.feature_level = FEATURE_LEVEL  # no applier runs
        node.gate = self.applier.read_gate
        self.readers = node
        self.identity = Identity("cluster", node.id, node.raft.store_id)
        self.raft, self.inbox = node.raft, node.inbox
        self.events.connect(node.inbox, node.raft)

    def connect(self, *arguments: Any, **options: Any) -> None:
        super().connect(*arguments, **options)
        self.calls.levels.tick = lambda: None  # without an applier, the leader has no birth to record


class Node:
    """One node. sent: its messages as (peer, message) and notes of its quiescence, in order. disk_works: whether writes
    complete; messages that depend on them wait. ticking: whether it gets ticks."""

    def __init__(self, world: World, id: str, settings: Settings, idle_seconds: float) -> None:
        self.world = world
        self.id = id
        first = bootstrap_batch(configuration_of({each: f"s{each}" for each in world.ids}))
        log = Log()
        log.append(first)
        self.raft = NotingRaft(
            id=id,
            store_id=f"s{id}",
            ballot=Ballot(0),
            log=log,
            settings=settings,
            rng=random.Random(id),
            now_seconds=world.now,
        )
        self.raft.stepped = []
        if id != "1":
            self.raft.campaign.at_seconds = None  # so that the first one leads
        self.sent: list[Any] = []
        self.ticking = True
        self.wake_at = math.inf
        self.disk_works = True
        self._for_disk: list[Persist] = []
        self.keepalives: dict[str, ProcessKeepalive] = {}  # of streams that it opened
        self.inbox = HandInbox()
        self.queue = Queue(self._take_work)
        self.parts = parts = HandParts(self, settings)
        parts.connect(
            self,
            why_no_leader=lambda: "no leader is known",
            why_refused=lambda peer: "",
            readiness_changed=lambda reason: None,
        )
        parts.enable_quiescence(
            self,
            idle_seconds=idle_seconds,
            keepalive_seconds=BEAT_SECONDS,
            pause=self._pause,
            resume=self._resume,
            wake_in=self._wake_in,
        )
        parts.events.is_open = True
        self.loop, self.quiescence = parts.loop, parts.quiescence

    def take(self, *items: Any) -> None:
        """Handle these items as one batch and carry out the effects. Messages stay in the network."""
        self.inbox.items.extend(items)
        try:
            self.loop.run()
        except NothingMore:
            pass

    def notes(self) -> list[Any]:
        """The sent notes of quiescence."""
        return [each for each in self.sent if isinstance(each, Offered | Answered)]

    def messages(self, kind: type[Any]) -> list[Any]:
        return [each for each in self.sent if isinstance(each, tuple) and isinstance(each[1], kind)]

    def stepped(self, kind: type[Event]) -> list[SteppedEvent]:
        return [stepped for stepped in self.raft.stepped if isinstance(stepped.event, kind)]

    def forget(self) -> None:
        """Everything that it has got and sent so far."""
        self.raft.stepped.clear()
        self.sent.clear()

    def _pause(self) -> None:
        assert self.ticking, "it is quiescent already"
        self.ticking = False

    def _resume(self) -> None:
        assert not self.ticking, "it was awake"
        self.ticking = True
        self.wake_at = math.inf

    def _wake_in(self, seconds: float) -> None:
        self.wake_at = self.world.now + seconds

    # Receivers of signals. works: whether one needs the lease; running: whether one is being called

    works = False
    running = False

    def has_receivers(self, *signals: object) -> bool:
        return self.works

    def serve_late_receivers(self, *, is_lease_guaranteed: bool) -> None:
        pass

    def replace_blocked_thread(self) -> None:
        pass

    # Disk and app, which complete at once

    def _take_work(self, work: Any) -> None:
        match work:
            case Persist():
                self._for_disk.append(work)
                if self.disk_works:
                    self.write()
            case ApplyWork():
                self.parts.events.applied(work.last_index)
            case _:
                raise AssertionError(f"{work} is none of a test of quiescence")

    def write(self) -> None:
        """Complete all waiting writes."""
        waiting, self._for_disk = self._for_disk, []
        for persist in waiting:
            last_entry = persist.batches[-1].last_entry if persist.batches else None
            self.parts.events.persisted(
                Persisted(sequence=persist.sequence, last_entry=last_entry, ballot=persist.ballot)
            )
            for send in persist.then:
                self._out(send.to, send.message)

    def fail_late(self, now: float) -> None:
        """No read waits for a thread here."""

    def read(self, calls: Sequence[Call]) -> None:
        """Position of the app."""

    # Transport of the loop and of quiescence

    def is_unresolved(self, peer: str) -> bool:
        return False

    def keep_connected(self, peer: str) -> bool:
        return True

    command_bytes_max = 1 << 20

    def _out(self, to: str, message: PeerMessage) -> None:
        if isinstance(message, Heartbeat):
            message = replace(message, lease_seconds=math.inf)
        self.sent.append((to, message))
        self.world.post(self.id, to, message)

    def send(self, to: str, message: Any = None, **fields: Any) -> None:
        if isinstance(to, str):  # otherwise a signal
            self._out(to, message)

    def set_peers(self, peers: dict[str, str]) -> None:
        pass

    def keepalive_of(self, peer: str) -> ProcessKeepalive | None:
        return self.keepalives.get(peer)

    def offer_quiesce(self, peer: str, term: int, last_entry: EntryId, number: int) -> None:
        self.sent.append(Offered(peer, term, last_entry, number))
        stream = self.world.streams.get((self.id, peer))
        if stream is not None:
            offer = QuiesceOffer(sender=self.id, term=term, last_entry=last_entry, number=number, keepalive=stream)
            self.world.post(self.id, peer, offer)

    def answer_quiesce(self, leader_id: str, term: int, number: int, quiescent: bool) -> None:
        self.sent.append(Answered(leader_id, term, number, quiescent))
        self.world.post(self.id, leader_id, QuiesceAnswer(sender=self.id, number=number, quiescent=quiescent))


class World:
    """Begins with node 1 as the leader of all, and nothing in progress. Followers always grant leases, as to a leader
    of an earlier release, so there are leases while the group may quiesce.

    streams: the keep-alive at the listening side, by (dialler, listener). network: whether messages arrive; otherwise
    they are lost, as are the kinds in `loses`. halted: processes that are paused and send no keep-alives.
    """

    def __init__(
        self,
        ids: Sequence[str] = IDS,
        *,
        idle_seconds: float = IDLE_SECONDS,
        settings: dict[str, Settings] | None = None,
    ) -> None:
        self.ids = ids
        self.now = 100.0
        self.network = True
        self.loses: tuple[type[Any], ...] = ()
        self.halted: set[str] = set()
        self.on_its_way: deque[tuple[str, str, Any]] = deque()
        self.streams: dict[tuple[str, str], ProcessKeepalive] = {}
        self._posted: deque[Callable[[], None]] = deque()
        self.nodes = {id: Node(self, id, (settings or {}).get(id, SETTINGS), idle_seconds) for id in ids}
        for dialler in ids:
            for listener in ids:
                if dialler != listener:
                    self.connect(dialler, listener)
        self._beat_at = self.now
        self.pass_until(lambda: self.leader.raft.role is Role.LEADER)
        # All nodes have the leader's first entry and know that it is committed.
        self.pass_until(lambda: all(node.raft.last_applied == 2 for node in self.nodes.values()))
        for node in self.nodes.values():
            node.quiescence._readiness.check()  # as its next tick would, it reports that it is ready now
            node.forget()

    def clock(self) -> float:
        return self.now

    @property
    def leader(self) -> Node:
        return self.nodes["1"]

    @property
    def followers(self) -> list[Node]:
        return [node for node in self.nodes.values() if node is not self.leader]

    @property
    def quiescent(self) -> set[str]:
        return {id for id, node in self.nodes.items() if node.quiescence.quiescent}

    def connect(self, dialler: str, listener: str) -> None:
        self.nodes[dialler].keepalives[listener] = ProcessKeepalive(self._posted.append, self.clock)
        self.streams[dialler, listener] = ProcessKeepalive(self._posted.append, self.clock)
        self.nodes[dialler].take(PeerConnected(peer=listener))

    def cut(self, dialler: str, listener: str) -> None:
        """Break the stream on both sides."""
        self.nodes[dialler].keepalives.pop(listener).end()
        self.streams.pop((dialler, listener)).end()
        self._run_posted()
        self.nodes[dialler].take(PeerDisconnected(peer=listener))

    def post(self, sender: str, to: str, item: Any) -> None:
        if self.network and not isinstance(item, self.loses):
            self.on_its_way.append((sender, to, item))

    def settle(self) -> None:
        """Deliver all messages, and those that result."""
        for _ in range(10_000):
            self._run_posted()
            for id, node in self.nodes.items():
                if id not in self.halted:
                    node.take()
            if not self.on_its_way:
                return
            sender, to, item = self.on_its_way.popleft()
            if to not in self.halted and sender not in self.halted:
                self._hand_in(self.nodes[to], item)
        raise AssertionError("the nodes never come to an end of what they tell each other")

    @staticmethod
    def _hand_in(node: Node, item: Any) -> None:
        if isinstance(item, QuiesceOffer | QuiesceAnswer):
            node.take(item)
        else:
            node.parts.events.message_arrived(item)
            node.take()

    def _run_posted(self) -> None:
        while self._posted:
            self._posted.popleft()()

    def pass_seconds(self, seconds: float) -> None:
        """Let time pass, with all keep-alives, ticks and messages."""
        for _ in range(round(seconds / STEP_SECONDS)):
            self.now += STEP_SECONDS
            if self.now >= self._beat_at - STEP_SECONDS / 10:
                self._beat_at += BEAT_SECONDS
                self._beat()
            for id, node in self.nodes.items():
                if node.ticking and id not in self.halted:
                    node.take(TICK_DUE)
                elif self.now >= node.wake_at:
                    node.take(WAKE_UP)
            self.settle()

    def _beat(self) -> None:
        for (dialler, listener), keepalive in self.streams.items():
            if not {dialler, listener} & self.halted:
                keepalive.seen()
                self.nodes[dialler].keepalives[listener].seen()
        for dialler, node in self.nodes.items():
            if dialler not in self.halted:
                for keepalive in node.keepalives.values():
                    keepalive.check(self.now)
        for (_, listener), keepalive in self.streams.items():
            if listener not in self.halted:
                keepalive.check(self.now)

    def pass_until(self, condition: Callable[[], Any]) -> None:
        """Let time pass in steps until the condition holds, 50 s at most."""
        for _ in range(1000):
            if condition():
                return
            self.pass_seconds(STEP_SECONDS)
        raise AssertionError("the condition did not come true in 50 s")

    def fall_asleep(self) -> World:
        """Let time pass until all nodes are quiescent that can be."""
        self.pass_until(lambda: self.quiescent >= set(self.ids) - self.halted)
        self.settle()
        for node in self.nodes.values():
            node.forget()
        return self

    def until_offered(self) -> Offered:
        """Let time pass until the leader makes an offer, which gets lost. Returns the one to the first follower."""
        self.loses = (QuiesceOffer,)
        self.pass_until(lambda: self.leader.quiescence.state is QuiescenceState.OFFERING)
        self.loses = ()
        return next(note for note in reversed(self.leader.notes()) if note.to == self.followers[0].id)

    def offer(self, **changes: Any) -> QuiesceOffer:
        """The offer that the leader would make to node 2, with changes."""
        raft = self.leader.raft
        keepalive = self.streams["1", "2"]
        offer = QuiesceOffer(sender="1", term=raft.term, last_entry=raft.log.last_entry, number=7, keepalive=keepalive)
        return replace(offer, **changes)


def write(world: World) -> RemoteCall:
    """A write that another node has forwarded."""
    return RemoteCall(CallKind.COMMIT, b"x", deadline=world.now + 10.0, number=1, sink=lambda calls: None)


def lease_read(world: World) -> RemoteCall:
    return RemoteCall(
        CallKind.READ,
        b"x",
        deadline=world.now + 10.0,
        number=1,
        sink=lambda calls: None,
        consistency=Consistency.LEASE,
    )
