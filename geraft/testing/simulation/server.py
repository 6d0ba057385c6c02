"""One server of a simulated cluster: the real core, node loop, log writer and applier, in virtual time.

The agenda schedules the work that a real node does in threads: each turn of the node loop, each disk write, each group
of entries for the app. Power may fail between any two effects.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from geraft.calls.requests import Call, Consistency, RemoteCall, TransferRequest
from geraft.common.versions import FEATURE_LEVEL
from geraft.core.effects import Persist
from geraft.core.entries import EntryBatch, EntryId
from geraft.core.events import CommitNoticeDue, SettingsChanged
from geraft.core.messages import PeerMessage, ReadIndexAnswer
from geraft.core.raft import Raft
from geraft.core.settings import Settings
from geraft.core.snapshots import Snapshot
from geraft.errors import BootstrapRefused, StorageCorrupt, StorageFailed
from geraft.feeds.items import FeedPage
from geraft.runtime.loop.loop_events import TICK_DUE, WAKE_UP
from geraft.runtime.reads.inline_reads import InlineReader, answer_read_question
from geraft.runtime.reads.lease_publisher import NO_LEASE
from geraft.runtime.startup.lifecycle import Lifecycle, StartDeadline
from geraft.runtime.startup.settings import ComponentSettings
from geraft.storage.base import Identity, StoredState
from geraft.testing.simulation.app_under_test import AppUnderTest
from geraft.testing.simulation.disk import SimulatedDisk, SimulatedFiles
from geraft.testing.simulation.keepalives import BEAT_SECONDS, KeepAlives
from geraft.testing.simulation.mail import SimulatedMail
from geraft.testing.simulation.own_disk import SimulatedAppDisk
from geraft.testing.simulation.parts import AgendaInbox, InboxEmpty, PowerFailed, SimulatedParts, is_of_wrong_state
from geraft.testing.simulation.published_leases import SimulatedLeaseFile
from geraft.testing.simulation.referee import CheckedRaft, Referee, term_in
from geraft.testing.simulation.register import Cell, cell_of, parts_of
from geraft.testing.simulation.world import Server, World
from geraft.testing.virtual import bootstrap_batch, configuration_of
from geraft.threads.waiters import Waiter, fail, finish
from geraft.transport.members.member_support import MemberSupport
from geraft.transport.services import SnapshotSink


class ImmediateHub:
    """A replacement for a hub that runs each function immediately."""

    def spawn(self, run: Callable[..., object], *args: Any) -> None:
        run(*args)

    post = spawn

    def call(self, run: Callable[..., Any], *args: Any, timeout_seconds: float | None = None) -> Any:
        return run(*args)


class SimulatedServer(Server):
    """A simulated server with its own clock, network and disk.

    raft: the server's Raft instance, or None while the server is down.
    life: the number of times that the server was started.
    clock_rate: the speed of its clock, 1 for a perfect clock.
    """

    def __init__(
        self, world: World, referee: Referee, id: str, batches: Sequence[EntryBatch], clock_rate: float
    ) -> None:
        self.world = world
        self._referee = referee
        self.id = id
        self.store_ids = []
        self.clock_rate = clock_rate
        self.clock_zero = 1000.0 * int(id)  # differs, to reveal code that compares the clocks of two servers
        self.wall_ahead_seconds = 0.0
        self.wall_leap_seconds = 0.0
        self.raft: CheckedRaft | None = None
        self.life = 0
        self.process = 0  # how often its process was started; with many groups it outlives a failed node
        self.process_runs = False
        self.paused_until = 0.0
        self.effects_to_crash: int | None = None
        self.app_errors_due = 0
        self.awake_since = 0.0  # time of the last start, or of the end of the last pause
        self.heard: dict[str, float] = {}  # time of the last message from each peer
        self.transfers: list[tuple[float, TransferRequest]] = []  # each with the time of the request
        self.transfer_ended_at = 0.0  # time at which the last transfer ended
        self.term = 0
        self._notice_delays = 0
        self.app_under_test: AppUnderTest | None = None
        self._agenda = world.agenda
        self._mail = SimulatedMail(self)
        self._prompt = world.turn_mean == 0
        self.calls: dict[int, tuple[RemoteCall, Callable[[], None]]] = {}  # unanswered, each with its crash handler
        self.taken: set[int] = set()  # numbers of the calls that reached the node
        self.on_their_way: dict[int, Call] = {}  # forwarded calls, on their way to the leader or back
        self._create_store(f"store{id}", batches)

    def _create_store(self, store_id: str, batches: Sequence[EntryBatch]) -> None:
        id, referee = self.id, self._referee
        self.store_id = store_id
        self.store_ids.append(store_id)
        self.lease_file = SimulatedLeaseFile(store_id, self.clock)
        referee.read_leases.files.append(self.lease_file)
        self.repository = SimulatedFiles(self._snapshot_saved, self._files_fail)
        self.app_disk = SimulatedAppDisk()
        self.disk = SimulatedDisk()
        self.disk.recorded = lambda snapshot: self.repository.recorded(snapshot)
        self.disk.watch = lambda: referee.check_committed_lasts(f"{id}'s disk dropped entries")
        self.disk.open()
        self.disk.initialise(Identity("simulated", id, self.store_id), batches)
        self.disk.close()

    def replace_store(self) -> None:
        """End the process, and give the server an empty store. The lease file of the old store stays as it is."""
        self.crash()
        self._create_store(f"{self.store_id}+", [])
        self.world.log(self.id, f"gets the empty store {self.store_id}")

    def enable_quiescence(self, keepalives: KeepAlives) -> None:
        """Let the server's nodes quiesce when idle. Call this before the first start."""
        self._mail.keepalives = keepalives

    @property
    def stays_awake(self) -> bool:
        return self._mail.keepalives is None

    def clock(self) -> float:
        return self.clock_zero + self._agenda.now * self.clock_rate

    def wall_clock(self) -> float:
        return self.world.wall_clock() + self.wall_ahead_seconds + self.wall_leap_seconds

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
        self.snapshots_asked: list[tuple[int, Waiter]] = []  # each with the index applied at the request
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
        self._leased_count = 0
        self._parts = SimulatedParts(
            self,
            self._referee,
            ComponentSettings(
                core=settings,
                sessions=world.session_limits,
                compaction_log_bytes=world.compaction_log_bytes,
                compaction_interval_seconds=world.compaction_interval_seconds,
                followers_read=world.followers_read,
            ),
        )
        self._lifecycle = Lifecycle(self._parts, self.id)
        self._local_reads = InlineReader(self._parts, self._lifecycle)
        self._amid_effects: list[Callable[[], None]] = []
        self._lifecycle.hub = ImmediateHub()
        self._lifecycle.network = self._mail
        self._lifecycle.start(self._begin, 0.0)
        if in_old_process and self._mail.keepalives is not None:
            self._mail.keepalives.attach(self)
        self._tick_in(0.0)

    def _begin(self, _: StartDeadline) -> None:
        """Start as a real node does, but without threads and a hub."""
        parts, world = self._parts, self.world
        state = parts.store_opener.open()
        self._inject_store_faults(state)
        recorded = {each.index for each in state.snapshots}
        orphans = set(self.repository.indexes()) - recorded
        snapshot = parts.recover_app(state)
        damaged = parts.snapshot_manager.catalogue.damaged.keys()
        kept = orphans if damaged else set()  # damage may mean that the snapshots belong to another log
        world.count("orphaned snapshot swept", len(orphans - kept))
        unexpected = damaged - self.repository.damaged
        assert not unexpected, f"{self.id}: snapshots {unexpected} are not what was recorded"
        world.count("damaged snapshot not used", len(damaged))
        assert set(self.repository.indexes()) == recorded | kept, "all others are swept"
        parts.start_workers()
        parts.begin(state, snapshot, AgendaInbox(self._ask_for_turn, self.tick_soon), self._rng)
        self.raft = parts.raft
        self.raft.server, self.raft.referee = self, self._referee
        self._referee.history.restarted(self.id, state.ballot)
        self.awake_since = self._agenda.now
        self.app_errors_due = 0
        self.heard.clear()
        self.transfers.clear()
        parts.connect_mail(self._mail)
        self.loop = parts.loop
        self._wait_for_interval()
        keepalives = self._mail.keepalives
        if keepalives is None and world.followers_read:
            parts.ticks.restart_notice_timer = self._restart_notice_timer
        if keepalives is not None:
            parts.enable_quiescence(
                self._mail,
                idle_seconds=keepalives.idle_seconds,
                keepalive_seconds=BEAT_SECONDS,
                pause=self._begin_quiescence,
                resume=self._end_quiescence,
                wake_in=lambda seconds: self.later(seconds / self.clock_rate, self.put, WAKE_UP),
            )
        self._lifecycle.runs()

    def _inject_store_faults(self, state: StoredState) -> None:
        """Inject faults into the store of a server that starts: a second bootstrap, which must be refused, or a damaged
        snapshot."""
        world = self.world
        chance = world.chance
        if not world.injector.is_active:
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
        """Flip a bit of the newest snapshot, unless the node could not recover without it. Return whether a bit was
        flipped.

        A node keeps its two newest snapshots and deletes the others, even if the two have damage that it has not yet
        detected. So one of the two must stay intact.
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
        """Pause the process from now on. Events that arrive during the pause wait."""
        self.world.log(self.id, f"stands still for {seconds:.3f} s")
        self.paused_until = max(self.paused_until, self._agenda.now + seconds)

    def tune(self, settings: Settings) -> None:
        """Use these settings until the next restart."""
        self._idle_seconds = _idle_seconds(settings)
        self.at_once(self.put, SettingsChanged(settings=settings))

    def later(self, seconds: float, action: Callable[..., None], *args: Any) -> None:
        """Run the action after the given time. If the server is paused then, run it at the end of the pause.

        Does nothing if the server has crashed or restarted by then. The power may fail during the action.
        """
        self._agenda.at(seconds, self._do, self.life, action, args)

    def at_once(self, action: Callable[..., None], *args: Any) -> None:
        """Run the action now, or at the end of a pause. Does nothing if the server is down."""
        self._do(self.life, action, args)

    def _do(self, life: int, action: Callable[..., None], args: tuple[Any, ...]) -> None:
        if self.raft is None or self.life != life:
            return
        if self.paused_until:
            pause = self.paused_until - self._agenda.now
            if pause > 0:
                self._agenda.at(pause, self._do, life, action, args)
                return
            self.awake_since, self.paused_until = max(self.awake_since, self.paused_until), 0.0
        try:
            action(*args)
            if self._turn_due and self._prompt:
                self._turn()
        except PowerFailed:
            self.world.count("crash between two effects")
            self.crash()
            self.world.restart_later(self)

    def may_lose_power(self) -> None:
        """Mark a point between two effects of the node loop, at which the power may fail. Raises PowerFailed if it
        does.

        Actions that were scheduled by amid_effects() run at this point.
        """
        if self._amid_effects:
            self._let_threads_in()
        if self.effects_to_crash is not None:
            self.effects_to_crash -= 1
            if self.effects_to_crash < 0:
                raise PowerFailed

    def _let_threads_in(self) -> None:
        actions, self._amid_effects = self._amid_effects, []
        for act in actions:
            act()

    # An older copy of its disk ----------------------------------------------------------------------------------------

    has_copy = False

    def keep_copy(self) -> None:
        self.has_copy = True
        self._copy = self.disk.image(), self.repository.copy()

    @property
    def is_ahead_of_copy(self) -> bool:
        """Whether the server's disk holds entries that the saved copy lacks."""
        (state, _), _ = self._copy
        return term_in(state, self.disk.last_index) != term_in(self.disk.state, self.disk.last_index)

    def return_to_copy(self) -> None:
        """Crash the server, and restart it with the saved older copy of its disk. All later changes are lost."""
        self.crash()
        image, self.repository = self._copy
        self.disk.put_back(image)
        self.world.log(self.id, f"comes back over an older copy of its store, which ends at {image[0].last_entry}")
        self.world.at(0.1, self.world.start, self)

    # The ends of a life -----------------------------------------------------------------------------------------------

    def crash(self) -> None:
        """Cut the power. Memory is lost. Any prefix of the queued disk writes may have reached the disk."""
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
            self.world.count("crash that tore a write")
        ballots = [item.ballot for item in waiting[written:] if isinstance(item, Persist) and item.ballot is not None]
        if any(ballot.voted_for for ballot in ballots):
            self.world.count("crash that lost a vote")
        if self._parts.snapshot_handler.fetch is not None:
            self.world.count("crash during a snapshot transfer")
        if self.world.own_disks:
            self.app_disk.lose_power(self.world.chance)
        self._end()
        self.process_runs = False
        self.world.injector.process_ended(self.id)
        self.transfers.clear()
        self.snapshots_asked.clear()
        self.on_their_way = {}
        lost, self.calls = list(self.calls.values()), {}
        for _, report_loss in lost:
            report_loss()

    def crash_and_return(self, life: int) -> None:
        if self.life == life and self.raft is not None:
            self.crash()
            self.world.restart_later(self)

    def fail(self, error: StorageFailed) -> None:
        """Stop the node after a storage error, as a real node stops. Every caller gets an error."""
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
        assert not self.snapshots_asked, f"{self.id} stopped without an answer to a request for a snapshot"
        lost, self.calls = self.calls, {}
        left = sorted(set(lost) & self.taken)
        assert not left, f"{self.id} stopped without an answer to callers: {left}"
        assert all(transfer.done for _, transfer in self.transfers), (
            f"{self.id} stopped without an answer to a transfer"
        )
        for _, report_loss in lost.values():  # calls that never reached the node
            report_loss()

    def _end(self) -> None:
        self.raft = None
        self._quiescent = False
        self.lease_file.view = NO_LEASE
        self._parts.store_opener.close()

    # The node loop ----------------------------------------------------------------------------------------------------

    def _ask_for_turn(self) -> None:
        """Schedule an iteration of the node loop.

        If the server is set to be prompt, the iteration runs right after the current action. Otherwise it runs after a
        delay, and also handles the items that arrive meanwhile.
        """
        if not self._turn_due and not self._running:
            self._turn_due = True
            if not self._prompt:
                self.later(self.world.turn_seconds(), self._turn)

    def _turn(self) -> None:
        self._turn_due = False
        self._running = True
        try:
            self.loop.run()
        except InboxEmpty:
            pass
        finally:
            self._running = False
        if self.world.read_leases:
            self._count_leased_reads()

    def _count_leased_reads(self) -> None:
        """Count the reads that the node has answered under a lease since the last call."""
        raft, lease_reads = self._parts.raft, self._parts.lease_reads
        count = lease_reads.local_count - lease_reads.publisher.file_read_count
        if count > self._leased_count:
            is_voter = self.id in raft.configuration.voter_ids
            role = "leader" if raft.leadership is not None else "follower" if is_voter else "learner"
            self.world.count(f"local lease read on a {role}", count - self._leased_count)
            self._leased_count = count

    def _tick_in(self, seconds: float) -> None:
        """Schedule the next tick no later than the given number of seconds from now."""
        at = self._agenda.now + seconds
        if at < self._tick_at:
            self._tick_at = at
            self.later(seconds, self._tick, at)

    def _tick(self, at: float) -> None:
        """Tick as the real ticker does, but skip ticks that can have no effect."""
        if at != self._tick_at:
            return
        self._tick_at = math.inf
        raft = self.raft
        assert raft is not None
        if self._quiescent:
            return
        if self.snapshots_asked:
            self._judge_snapshots_asked()
        # Only a tick checks the parked calls, however often heartbeats postpone the deadline.
        # Only a tick keeps a read lease that other threads and processes use.
        is_needed = self.loop.callers.any_waiting or self.lease_file.read() is not None
        if self._parts.inbox.items or is_needed or self.clock() >= self._deadline(raft):
            self._parts.inbox.items.append(TICK_DUE)
            self._turn()
        resolution = self.world.settings.heartbeat_interval_seconds / 4
        wait = (self._deadline(raft) - self.clock()) / self.clock_rate + self.world.rng.random() * resolution
        self._tick_in(max(wait, resolution))

    def _deadline(self, raft: Raft) -> float:
        """Return the time of the next tick that can have an effect, if nothing else happens before."""
        if raft.leadership is not None:
            matters = raft.leadership.heartbeat_at_seconds
        elif raft.campaign.at_seconds is not None:
            matters = raft.campaign.at_seconds
        else:
            detector = raft.watch.detector
            matters = detector.heard_at_seconds + detector.floor_seconds
            if matters < raft.now + self._idle_seconds:  # otherwise the exact time is not needed yet
                matters = detector.heard_at_seconds + detector.suspect_after_seconds()
        return min(matters, raft.now + self._idle_seconds)

    def _restart_notice_timer(self, seconds: float) -> None:
        self._notice_delays += 1
        self.later(seconds, self._end_notice_delay, self._notice_delays)

    def _end_notice_delay(self, number: int) -> None:
        if number == self._notice_delays:
            self.world.count("commit notice due")
            self.put(CommitNoticeDue())

    def tick_soon(self) -> None:
        """Schedule the next tick soon, because it has work to do."""
        self._tick_in(self.world.settings.heartbeat_interval_seconds / 4)

    def put(self, item: Any) -> None:
        """Put an item into the node's inbox."""
        if isinstance(item, RemoteCall):
            self.taken.add(item.number)
        self._parts.inbox.put(item)

    def amid_effects(self, action: Callable[..., None], *args: Any) -> None:
        """Run the action as another thread would: between two effects, or after one second if no effect occurs."""
        self._amid_effects.append(partial(action, *args))
        self.later(1.0, self._let_threads_in)

    def can_answer(self, consistency: Consistency) -> bool:
        """Whether a thread of this process could answer a read without the node loop."""
        return self._local_reads.can_answer(consistency)

    def read_here(self, call: RemoteCall) -> None:
        if self.can_answer(call.consistency):
            self.world.count("read answered where it was asked")
            if self.world.rng.random() < 0.7:
                self._answer_here(call)
            else:
                self.later(self.world.app_seconds(), self._answer_here, call)
        elif call.consistency is Consistency.LEASE and (answer := self._local_reads.read_past(call.message)):
            self.world.count("inline read passed pending entries")
            finish([call], [answer])
        elif call.consistency is Consistency.LINEARIZABLE and self.can_answer(Consistency.STALE):
            inline = RemoteCall(
                call.kind,
                call.message,
                deadline=call.deadline,
                number=call.number,
                sink=lambda calls: self._inline_read_ended(call, calls[0]),
                wait_for_leader=call.wait_for_leader,
            )
            self._local_reads.submit(inline)
        else:
            self.later(0.0, self.put, call)

    def _inline_read_ended(self, call: RemoteCall, inline: RemoteCall) -> None:
        if inline.error is not None:
            fail([call], inline.error)
        elif inline.value is not None:
            finish([call], [inline.value])
        else:
            self.world.count("follower read without the node loop")
            self._answer_here(call)

    def answer_read_question(self, sender: str, sender_store: str, term: int) -> ReadIndexAnswer:
        return answer_read_question(self._parts, self._lifecycle, sender, sender_store, term)

    def read_stored(self, key: bytes) -> tuple[int, Cell]:
        """Return the last applied entry and a register, as other processes find them in the files of the app."""
        return self._parts.applier.applied_index, cell_of(self._parts.registers.process_read(key))

    def _answer_here(self, call: RemoteCall) -> None:
        finish([call], [self._local_reads.read(call.message)])

    @property
    def has_no_pending_work(self) -> bool:
        """Whether the node has no pending work, so that an item put into its inbox now would be handled first."""
        return not self._parts.inbox.items and self.paused_until <= self._agenda.now

    def arrived(self, message: PeerMessage) -> None:
        """Receive a message from a peer."""
        self.heard[message.sender] = self._agenda.now
        self._parts.calls.levels.record_support(MemberSupport(message.sender, FEATURE_LEVEL, FEATURE_LEVEL))
        self._parts.events.message_arrived(message)

    def answered(self, number: int) -> None:
        """Remove an answered call from the server's open calls."""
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
        """Whether the current disk write will take more than the given time from now."""
        return self._parts.stuck_for(seconds)

    # Snapshots --------------------------------------------------------------------------------------------------------

    def _files_fail(self) -> bool:
        world = self.world
        return world.injector.is_active and world.faults.disks and world.chance.random() < 0.05

    def _wait_for_interval(self) -> None:
        seconds = self._parts.compactor.seconds_left(self.clock())
        if seconds is not None:
            self.later(seconds, self._fold_if_due)

    def _fold_if_due(self) -> None:
        if self._parts.compactor.seconds_left(self.clock()) == 0.0:
            self.world.count("fold at the interval")
        self._parts.compactor.look(self.clock())
        self._wait_for_interval()

    def take_snapshot(self) -> None:
        """Request a snapshot of the applied state, like a caller that waits for the index of the new snapshot."""
        waiter = Waiter()
        waiter.block_whole_thread()  # so the reply completes it, whatever hub this thread has
        self.snapshots_asked.append((self._parts.applied_index, waiter))
        self._parts.snapshot_manager.make(waiter)

    def enter_quarantine(self) -> None:
        """Put the node into quarantine, as if a state check had found that its state differs from the majority's."""
        if self._parts.force_quarantine():
            self.world.log(self.id, "is put into quarantine")
            self.world.count("server in quarantine under faults")

    def flip_state_bit(self) -> None:
        """Flip a bit in the memory of this process, in a register that no client uses."""
        self._parts.registers.flip_state_bit(b"unused")

    def state(self) -> bytes:
        """Return the state that must be equal on all servers that have applied the same entries."""
        return self._parts.registers.cells()

    def _judge_snapshots_asked(self) -> None:
        for applied_index, waiter in self.snapshots_asked:
            if waiter.done and waiter.error is None:
                self.world.count("snapshot requested and created", waiter.value > 0)
                assert waiter.value >= applied_index, (
                    f"{self.id} reports snapshot {waiter.value}, but {applied_index} was applied when it was asked"
                )
        self.snapshots_asked = [asked for asked in self.snapshots_asked if not asked[1].done]

    def _snapshot_saved(self, index: int, content: bytes) -> None:
        cells, app_state = parts_of(content)
        self._referee.saved(self.id, index, cells)
        if self.app_under_test is not None and app_state is not None:
            self.app_under_test.compare_snapshot(index, app_state)

    def read_applied(self, after: int, bytes_max: int, *, from_disk: bool) -> FeedPage:
        if from_disk:
            self._parts.applier.recent.stop_keeping()
        return self._parts.applied_log.read(after, bytes_max)

    def read_snapshot(self, last_entry: EntryId, read: list[tuple[Snapshot, bytes] | str]) -> None:
        """Read a snapshot for a follower, and append the result to the list `read`.

        The result is the snapshot record with the snapshot's bytes, or the reason why the snapshot is unavailable.
        """
        try:
            with self._parts.snapshot_manager.reading(last_entry) as (snapshot, chunks):
                read.append((snapshot, b"".join(chunks)))
        except KeyError:
            self.world.count("snapshot was gone")
            read.append("it is not held any more")
        except StorageCorrupt as error:
            known = last_entry.index in self.repository.damaged or is_of_wrong_state(error)
            assert known, f"{self.id} rejects an undamaged snapshot: {error}"
            self.world.count("damaged snapshot not sent")
            read.append(str(error))


def _idle_seconds(settings: Settings) -> float:
    """Return the longest permitted gap between ticks. After a longer gap, Raft would assume that the process was
    paused.
    """
    return 0.6 * min(settings.acceptable_pause_seconds, settings.election_timeout_seconds / 2)
