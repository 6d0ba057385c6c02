"""One server of a simulated cluster: the real core, node loop, log writer and applier, on virtual time.

What runs on threads in a node runs here when the agenda says so: each turn of the node loop, each write of the disk,
each group of entries for the app. Power may fail between any two effects.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from geraft.calls.requests import Call, Consistency, RemoteCall, Transfer
from geraft.core.effects import Persist
from geraft.core.entries import EntryBatch, EntryId
from geraft.core.events import SettingsChanged
from geraft.core.messages import PeerMessage
from geraft.core.raft import Raft
from geraft.core.settings import Settings
from geraft.core.snapshots import Snapshot
from geraft.errors import BootstrapRefused, StorageCorrupt, StorageFailed
from geraft.feeds.items import Page
from geraft.runtime.inline_reads import LocalReads
from geraft.runtime.lifecycle import Lifecycle, Start
from geraft.runtime.news import TICK_DUE, WOKEN
from geraft.runtime.settings import PartSettings
from geraft.storage.base import Identity, StoredState
from geraft.testing.simulation.app_under_test import AppUnderTest
from geraft.testing.simulation.disk import SimulatedDisk, SimulatedFiles
from geraft.testing.simulation.keepalives import BEAT_SECONDS, KeepAlives
from geraft.testing.simulation.mail import SimulatedMail
from geraft.testing.simulation.own_disk import AppDisk
from geraft.testing.simulation.parts import AgendaInbox, NothingMore, PowerLoss, SimulatedParts
from geraft.testing.simulation.referee import Referee, Watched, term_in
from geraft.testing.simulation.register import parts_of
from geraft.testing.simulation.world import Server, World
from geraft.testing.virtual import bootstrap_batch, configuration_of
from geraft.threads.waiters import Waiter, finish
from geraft.transport.services import SnapshotSink


class AtOnce:
    """Runs whatever it is given in that moment, in the place of a hub."""

    def spawn(self, run: Callable[..., object], *args: Any) -> None:
        run(*args)

    post = spawn

    def call(self, run: Callable[..., Any], *args: Any, timeout_seconds: float | None = None) -> Any:
        return run(*args)


class SimulatedServer(Server):
    """raft is None while it is down. life: how often it was started. clock_rate: of its clock, 1 for a perfect one."""

    def __init__(
        self, world: World, referee: Referee, id: str, batches: Sequence[EntryBatch], clock_rate: float
    ) -> None:
        self.world = world
        self._referee = referee
        self.id = id
        self.store_id = f"store{id}"
        self.clock_rate = clock_rate
        self.clock_zero = 1000.0 * int(id)  # nobody may compare times of two servers
        self.wall_ahead_seconds = 0.0
        self.raft: Watched | None = None
        self.life = 0
        self.process = 0  # how often its process was started: among many groups that outlives a node which fails
        self.process_runs = False
        self.paused_until = 0.0
        self.effects_to_crash: int | None = None
        self.app_errors_due = 0
        self.awake_since = 0.0  # when it began to run, started or after a pause
        self.heard: dict[str, float] = {}  # when a message of each peer last came
        self.transfers: list[tuple[float, Transfer]] = []  # with when each was asked for
        self.transfer_ended_at = 0.0  # the last one of them
        self.term = 0
        self.app_under_test: AppUnderTest | None = None
        self._agenda = world.agenda
        self._mail = SimulatedMail(self)
        self._prompt = world.turn_mean == 0
        self.calls: dict[int, tuple[RemoteCall, Callable[[], None]]] = {}  # unanswered, each with what a crash means
        self.taken: set[int] = set()  # of those, which the node has got
        self.on_their_way: dict[int, Call] = {}  # to the leader, or back
        self.repository = SimulatedFiles(self._snapshot_saved, self._files_fail)
        self.app_disk = AppDisk()
        self.disk = SimulatedDisk()
        self.disk.recorded = lambda snapshot: self.repository.recorded(snapshot)
        self.disk.watch = lambda: referee.check_committed_lasts(f"{id}'s disk dropped entries")
        self.disk.open()
        self.disk.initialise(Identity("simulated", id, self.store_id), batches)
        self.disk.close()

    def let_quiesce(self, keepalives: KeepAlives) -> None:
        """Its nodes quiesce when idle. To be called before the first one starts."""
        self._mail.keepalives = keepalives

    @property
    def stays_awake(self) -> bool:
        return self._mail.keepalives is None

    def clock(self) -> float:
        return self.clock_zero + self._agenda.now * self.clock_rate

    def wall_clock(self) -> float:
        return self.world.wall_clock() + self.wall_ahead_seconds

    def start(self, settings: Settings) -> None:
        assert self.raft is None, "it runs already"
        world = self.world
        self.disk.broken = False
        self.life += 1
        in_old_process = self.process_runs
        if not in_old_process:
            self.process += 1
            self.process_runs = True
        self.effects_to_crash = None
        self.paused_until = 0.0
        self._rng = random.Random(world.rng.random())
        self.snapshots_asked: list[tuple[int, Waiter]] = []  # with how far the app was when each was asked for
        self.arrives_damaged: SnapshotSink | None = None
        self.app_under_test = (
            AppUnderTest(self.id, world.app_factory, world.comparison, world.rng)
            if world.app_factory is not None
            else None
        )
        self._turn_due = self._running = False
        self._tick_at = math.inf
        self._idle_seconds = _idle_seconds(settings)
        self._quiescent = False
        self._parts = SimulatedParts(
            self,
            self._referee,
            PartSettings(
                core=settings,
                sessions=world.session_limits,
                compaction_log_bytes=world.compaction_log_bytes,
                compaction_interval_seconds=world.compaction_interval_seconds,
                followers_read=world.followers_read,
            ),
        )
        self._lifecycle = Lifecycle(self._parts, self.id)
        self._local_reads = LocalReads(self._parts, self._lifecycle)
        self._amid_effects: list[Callable[[], None]] = []
        self._lifecycle.hub = AtOnce()
        self._lifecycle.network = self._mail
        self._lifecycle.start(self._begin, 0.0)
        if in_old_process and self._mail.keepalives is not None:
            self._mail.keepalives.attach(self)
        self._tick_in(0.0)

    def _begin(self, _: Start) -> None:
        """Start as a node does, but for its threads and its hub."""
        parts, world = self._parts, self.world
        state = parts.open_store()
        self._befall_store(state)
        recorded = {each.index for each in state.snapshots}
        orphans = set(self.repository.indexes()) - recorded
        snapshot = parts.recover_app(state)
        damaged = parts.snapshot_manager.catalogue.damaged.keys()
        world.count("orphaned snapshot swept", len(orphans))
        unexpected = damaged - self.repository.damaged
        assert not unexpected, f"{self.id}: snapshots {unexpected} are not what was recorded"
        world.count("damaged snapshot not used", len(damaged))
        assert set(self.repository.indexes()) == recorded, "all others are swept"
        parts.start_workers()
        parts.begin(state, snapshot, AgendaInbox(self._ask_for_turn, self.tick_soon), self._rng)
        self.raft = parts.raft
        self.raft.server, self.raft.referee = self, self._referee
        self._referee.history.restarted(self.id, state.ballot)
        self.awake_since = self._agenda.now
        self.app_errors_due = 0
        self.heard.clear()
        self.transfers.clear()
        parts.connect(self._mail, why_no_leader=lambda: "no leader is known")
        self.loop = parts.loop
        self._wait_for_interval()
        keepalives = self._mail.keepalives
        if keepalives is not None:
            parts.let_quiesce(
                self._mail,
                idle_seconds=keepalives.idle_seconds,
                keepalive_seconds=BEAT_SECONDS,
                pause=self._begin_quiescence,
                resume=self._end_quiescence,
                wake_in=lambda seconds: self.later(seconds / self.clock_rate, self.put, WOKEN),
            )
        self._lifecycle.runs()

    def _befall_store(self, state: StoredState) -> None:
        """What may happen to a store while its server is down, and when it is started."""
        world = self.world
        chance = world.chance
        if not world.injector.raging:
            return
        if state.identity is not None and chance.random() < 0.2:
            first = bootstrap_batch(configuration_of({self.id: ""}))
            try:
                self.disk.initialise(Identity("another", self.id, "another"), [first])
            except BootstrapRefused:
                world.count("bootstrap over state refused")
        if world.faults.disks and chance.random() < 0.2:
            self.damage_newest(state)

    def damage_newest(self, state: StoredState) -> bool:
        """A bit of the newest snapshot turns, unless it is the only one that the log goes on from.

        A node keeps two, and drops the others whatever it does not know yet of these: so one of the two stays whole.
        """
        damaged = self.repository.damaged
        if any(each.index in damaged for each in state.snapshots[-2:]):
            return False
        whole = [each.index for each in state.snapshots if each.index not in damaged]
        usable = [index for index in whole if index >= state.base.index]
        if not usable or (state.base.index > 0 and len(usable) == 1):
            return False
        self.world.log(self.id, f"has a snapshot {usable[-1]} with a bit turned")
        self.repository.damage(usable[-1], self.world.chance)
        return True

    def pause(self, seconds: float) -> None:
        """Stand still from now on; what comes meanwhile waits."""
        self.world.log(self.id, f"stands still for {seconds:.3f} s")
        self.paused_until = max(self.paused_until, self._agenda.now + seconds)

    def tune(self, settings: Settings) -> None:
        """Go by these settings until the next restart."""
        self._idle_seconds = _idle_seconds(settings)
        self.at_once(self.put, SettingsChanged(settings=settings))

    def later(self, seconds: float, action: Callable[..., None], *args: Any) -> None:
        """Do it then, if this life still lasts, or as soon as the process goes on; power may fail in it."""
        self._agenda.at(seconds, self._do, self.life, action, args)

    def at_once(self, action: Callable[..., None], *args: Any) -> None:
        """Do it now, if the server runs, or as soon as the process goes on."""
        self._do(self.life, action, args)

    def _do(self, life: int, action: Callable[..., None], args: tuple[Any, ...]) -> None:
        if self.raft is None or self.life != life:
            return
        if self.paused_until:
            pause = self.paused_until - self._agenda.now
            if pause > 0:
                self._agenda.at(pause, self._do, life, action, args)
                return
            self.awake_since, self.paused_until = self.paused_until, 0.0
        try:
            action(*args)
            if self._turn_due and self._prompt:
                self._turn()
        except PowerLoss:
            self.world.count("crash between two effects")
            self.crash()
            self.world.restart_later(self)

    def may_lose_power(self) -> None:
        """Between two effects."""
        self._let_threads_in()
        if self.effects_to_crash is not None:
            self.effects_to_crash -= 1
            if self.effects_to_crash < 0:
                raise PowerLoss

    def _let_threads_in(self) -> None:
        actions, self._amid_effects = self._amid_effects, []
        for act in actions:
            act()

    # An older copy of its disk ----------------------------------------------------------------------------------------

    def keep_copy(self) -> None:
        self._copy = self.disk.image(), self.repository.copy()

    @property
    def is_ahead_of_copy(self) -> bool:
        """Whether its disk holds entries that the copy lacks."""
        (state, _), _ = self._copy
        return term_in(state, self.disk.last_index) != term_in(self.disk.state, self.disk.last_index)

    def return_to_copy(self) -> None:
        """Go on with the copy, as if nothing had happened since it was taken."""
        self.crash()
        image, self.repository = self._copy
        self.disk.put_back(image)
        self.world.log(self.id, f"comes back over an older copy of its store, which ends at {image[0].last_entry}")
        self.world.at(0.1, self.world.start, self)

    # The ends of a life -----------------------------------------------------------------------------------------------

    def crash(self) -> None:
        """Power off: memory is gone; of what waits for the disk the first part may have reached it, or nothing."""
        if self.raft is None:
            return
        self.world.log(self.id, "crashes")
        waiting = self._parts.lose_power()
        written = self.world.rng.randrange(len(waiting) + 1) if waiting else 0
        if self.disk.broken:
            written = 0
        for item in waiting[:written]:
            self.disk.carry_out(item)
        if 0 < written < len(waiting):
            self.world.count("crash that tore what was written")
        ballots = [item.ballot for item in waiting[written:] if isinstance(item, Persist) and item.ballot is not None]
        if any(ballot.voted_for for ballot in ballots):
            self.world.count("crash that lost a vote")
        if self.loop.fetch is not None:
            self.world.count("crash while a snapshot came")
        if self.world.own_disks:
            self.app_disk.lose_power(self.world.chance)
        self._end()
        self.process_runs = False
        self.world.injector.process_ended(self.id)
        self.transfers.clear()
        self.snapshots_asked.clear()
        self.on_their_way = {}
        lost, self.calls = list(self.calls.values()), {}
        for _, tell in lost:
            tell()

    def crash_and_return(self, life: int) -> None:
        if self.life == life and self.raft is not None:
            self.crash()
            self.world.restart_later(self)

    def fail(self, error: StorageFailed) -> None:
        """The disk let it down: the node ends as any does, and every caller is told."""
        self.world.log(self.id, f"stops: {error}")
        self.world.count("disk failed")
        self.effects_to_crash = None
        if self._parts.quiescence is not None:
            self.world.count("node that ended in a process that lives")
        else:
            self.process_runs = False
        self._lifecycle.failed(error)
        self._lifecycle.stop(0.0)
        self._parts.end_workers()
        self._end()
        self._judge_snapshots_asked()
        assert not self.snapshots_asked, f"{self.id} stopped and left who asked for a snapshot unanswered"
        lost, self.calls = self.calls, {}
        left = sorted(set(lost) & self.taken)
        assert not left, f"{self.id} stopped and left callers without an answer: {left}"
        assert all(transfer.done for _, transfer in self.transfers), f"{self.id} stopped and left a transfer unanswered"
        for _, tell in lost.values():  # they came too late to be taken
            tell()

    def _end(self) -> None:
        self.raft = None
        self._quiescent = False
        self._parts.close_store()

    # The node loop ----------------------------------------------------------------------------------------------------

    def _ask_for_turn(self) -> None:
        """A prompt loop runs as soon as what happens now is over, one that is not takes what comes meanwhile too."""
        if not self._turn_due and not self._running:
            self._turn_due = True
            if not self._prompt:
                self.later(self.world.turn_seconds(), self._turn)

    def _turn(self) -> None:
        self._turn_due = False
        self._running = True
        try:
            self.loop.run()
        except NothingMore:
            pass
        finally:
            self._running = False

    def _tick_in(self, seconds: float) -> None:
        """The ticker ticks then, or earlier."""
        at = self._agenda.now + seconds
        if at < self._tick_at:
            self._tick_at = at
            self.later(seconds, self._tick, at)

    def _tick(self, at: float) -> None:
        """What the ticker does, but only where it can matter."""
        if at != self._tick_at:
            return
        self._tick_at = math.inf
        raft = self.raft
        assert raft is not None
        if self._quiescent:
            return
        if self.snapshots_asked:
            self._judge_snapshots_asked()
        # What is parked is looked at by a tick alone, however often heartbeats put the deadline off.
        if self._parts.inbox.items or self.loop.callers.any_waiting or self.clock() >= self._deadline(raft):
            self._parts.inbox.items.append(TICK_DUE)
            self._turn()
        resolution = self.world.settings.heartbeat_interval_seconds / 4
        wait = (self._deadline(raft) - self.clock()) / self.clock_rate + self.world.rng.random() * resolution
        self._tick_in(max(wait, resolution))

    def _deadline(self, raft: Raft) -> float:
        """When a tick can matter next, if nothing else happens."""
        if raft.leadership is not None:
            matters = raft.leadership.heartbeat_at_seconds
        elif raft.campaign_at_seconds is not None:
            matters = raft.campaign_at_seconds
        else:
            detector = raft.detector
            matters = detector.heard_at_seconds + detector.floor_seconds
            if matters < raft.now + self._idle_seconds:  # else it is too early to ask how long exactly
                matters = detector.heard_at_seconds + detector.suspect_after_seconds()
        return min(matters, raft.now + self._idle_seconds)

    def tick_soon(self) -> None:
        """At the ticker's next tick there is something to do."""
        self._tick_in(self.world.settings.heartbeat_interval_seconds / 4)

    def put(self, item: Any) -> None:
        """Into the node's inbox."""
        if isinstance(item, RemoteCall):
            self.taken.add(item.number)
        self._parts.inbox.put(item)

    def amid_effects(self, action: Callable[..., None], *args: Any) -> None:
        """A thread does it between two effects, or after a second if there are none."""
        self._amid_effects.append(partial(action, *args))
        self.later(1.0, self._let_threads_in)

    def can_answer(self, consistency: Consistency) -> bool:
        """Whether a thread of this process could read without the node loop."""
        return self._local_reads.can_answer(consistency)

    def read_here(self, call: RemoteCall) -> None:
        if self.can_answer(call.consistency):
            self.world.count("read answered where it was asked")
            if self.world.rng.random() < 0.7:
                self._answer_here(call)
            else:
                self.later(self.world.app_seconds(), self._answer_here, call)
        else:
            self.later(0.0, self.put, call)

    def _answer_here(self, call: RemoteCall) -> None:
        finish([call], [self._local_reads.read(call.message)])

    @property
    def has_no_news(self) -> bool:
        """What it gets now, it takes before anything else."""
        return not self._parts.inbox.items and self.paused_until <= self._agenda.now

    def arrived(self, message: PeerMessage) -> None:
        """A message of a peer's comes in."""
        self.heard[message.sender] = self._agenda.now
        self.loop.message_arrived(message)

    def answered(self, number: int) -> None:
        """A call of this server's has its answer."""
        self.calls.pop(number, None)

    # Quiescence (quiescence.QuiesceMail) ------------------------------------------------------------------------------

    @property
    def quiescent(self) -> bool:
        return self.raft is not None and self._parts.quiescence is not None and self._parts.quiescence.quiescent

    def _begin_quiescence(self) -> None:
        self.world.count("a node is quiescent")
        self._quiescent = True

    def _end_quiescence(self) -> None:
        self._quiescent = False
        self._tick_in(0.0)

    def stuck_for(self, seconds: float) -> bool:
        """Whether the write that runs takes so much longer."""
        return self._parts.stuck_for(seconds)

    # Snapshots --------------------------------------------------------------------------------------------------------

    def _files_fail(self) -> bool:
        world = self.world
        return world.injector.raging and world.faults.disks and world.chance.random() < 0.05

    def _wait_for_interval(self) -> None:
        seconds = self._parts.compactor.seconds_left(self.clock())
        if seconds is not None:
            self.later(seconds, self._look_whether_to_fold)

    def _look_whether_to_fold(self) -> None:
        self._parts.compactor.look(self.clock())
        self._wait_for_interval()

    def take_snapshot(self) -> None:
        """Somebody asks for one of what the app has applied, and waits for its index."""
        waiter = Waiter()
        waiter.wait_natively()  # done when it is answered, whatever hub this thread may have
        self.snapshots_asked.append((self._parts.applied_index, waiter))
        self._parts.snapshot_manager.make(waiter)

    def turn_bit(self) -> None:
        """The memory of this process loses a bit, in a register that nobody uses."""
        self._parts.registers.turn_bit(b"unused")

    def state(self) -> bytes:
        """What all servers must have in common that have applied the same entries."""
        return self._parts.registers.cells()

    def _judge_snapshots_asked(self) -> None:
        for applied_index, waiter in self.snapshots_asked:
            if waiter.done and waiter.error is None:
                self.world.count("snapshot asked for and made", waiter.value > 0)
                assert waiter.value >= applied_index, (
                    f"{self.id} tells of snapshot {waiter.value}, but {applied_index} was applied when it was asked"
                )
        self.snapshots_asked = [asked for asked in self.snapshots_asked if not asked[1].done]

    def _snapshot_saved(self, index: int, content: bytes) -> None:
        cells, app_state = parts_of(content)
        self._referee.saved(self.id, index, cells)
        if self.app_under_test is not None and app_state is not None:
            self.app_under_test.compare_snapshot(index, app_state)

    def read_applied(self, after: int, bytes_max: int, *, from_disk: bool) -> Page:
        if from_disk:
            self._parts.applier.recent.want_no_more()
        return self._parts.applied_log.read(after, bytes_max)

    def read_snapshot(self, last_entry: EntryId, read: list[tuple[Snapshot, bytes] | str]) -> None:
        """For a follower: the snapshot and its bytes, or why they can't be had."""
        try:
            with self._parts.snapshot_manager.reading(last_entry) as (snapshot, chunks):
                read.append((snapshot, b"".join(chunks)))
        except KeyError:
            self.world.count("snapshot was gone")
            read.append("it is not held any more")
        except StorageCorrupt as error:
            assert last_entry.index in self.repository.damaged, f"{self.id} takes a sound snapshot for damaged: {error}"
            self.world.count("damaged snapshot not sent")
            read.append(str(error))


def _idle_seconds(settings: Settings) -> float:
    """After a longer time without a tick Raft would believe that the process stood still."""
    return 0.6 * min(settings.acceptable_pause_seconds, settings.election_timeout_seconds / 2)
