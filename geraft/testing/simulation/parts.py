"""Components of a simulated server, wired as in a real node. Their work is scheduled by the Agenda, not by threads.

A simulated power failure may occur in most calls between the components.
"""

from __future__ import annotations

import random
from _queue import Empty, SimpleQueue
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from blinker import Signal

from geraft import signals
from geraft.app import MakeSnapshot, RaftApp
from geraft.calls.requests import Call
from geraft.common.no_ops import return_false
from geraft.core.effects import Committed
from geraft.core.entries import NO_ENTRY, EntryBatch, StateHash
from geraft.core.events import EntriesLoaded, Persisted
from geraft.core.invariants import InvariantBroken
from geraft.core.snapshots import Snapshot
from geraft.errors import ReadTimeout, StorageCorrupt, StorageFailed
from geraft.runtime.applying.applier import Applier, FetchWork
from geraft.runtime.applying.applier_events import NodeApplierEvents
from geraft.runtime.loop.loop_events import LoopEvents
from geraft.runtime.loop.raft_driver import PeerTransport
from geraft.runtime.reads.lease_publisher import NO_LEASE, LeasePublisher
from geraft.runtime.reads.passing_reads import PassingReads
from geraft.runtime.reads.read_workers import ReadWorkers
from geraft.runtime.reports.signal_dispatcher import SignalDispatcher
from geraft.runtime.snapshots.snapshot_catalogue import WRONG_STATE
from geraft.runtime.snapshots.snapshot_fetch import SnapshotFetch
from geraft.runtime.snapshots.snapshot_manager import FoldWork, SnapshotManager
from geraft.runtime.startup.node_components import NodeComponents
from geraft.runtime.startup.settings import ComponentSettings
from geraft.simple import to_raft_app
from geraft.storage.base import StoredState
from geraft.testing.simulation.own_disk import RegistersOnDisk
from geraft.testing.simulation.published_leases import PublishedLeases, SimulatedLeaseFile, may_change_database
from geraft.testing.simulation.referee import CheckedRaft, Referee
from geraft.testing.simulation.register import HashedRegisters, Registers, TimedRegisters
from geraft.testing.simulation.world import Server
from geraft.threads.inbox import Inbox
from geraft.threads.waiters import fail, finish
from geraft.threads.worker import END

STALL_SECONDS = 10.0
"""Default of Config.storage_stall_seconds."""


class PowerFailed(BaseException):
    """Ends the code that runs on a server when its power fails. A BaseException, so that no `except Exception` catches
    it."""


class InjectedAppError(Exception):
    """An injected exception of the app, raised before the app has changed anything."""


class InboxEmpty(Exception):
    """The inbox is empty, so a real node loop would wait now."""


class CountingSnapshotManager(SnapshotManager):
    """Counts the outcomes of folds, and permits only the failures that were injected."""

    server: Server

    def _request_applied_state(self, take_state: Callable[[int, bytes], None]) -> None:
        app_under_test = self.server.app_under_test

        def report(index: int, sessions: bytes) -> None:
            if app_under_test is not None:
                app_under_test.compare(index)  # a later fold of this index must give the same state
            take_state(index, sessions)

        super()._request_applied_state(report)

    def _report_failure(self, index: int, error: Exception) -> None:
        if isinstance(error, StorageCorrupt) and is_of_wrong_state(error):
            self.server.world.count("snapshot of a wrong state not used")
        elif isinstance(error, StorageCorrupt):
            damaged = self.server.repository.damaged
            assert index in damaged, f"{self.server.id} takes snapshot {index} for damaged: {error}"
            self.server.world.count("damage found while the server runs")
        elif isinstance(error, StorageFailed):
            self.server.world.count("snapshot that could not be stored")
        else:
            raise error
        super()._report_failure(index, error)

    def _fold(self, work: FoldWork) -> None:
        newest = self.newest
        overtaken = newest is not None and newest.index >= work.snapshot_index
        super()._fold(work)
        self.server.world.count("fold that a newer snapshot made needless", overtaken)
        if not overtaken and work.snapshot_index:
            made = work.snapshot_index in self.catalogue.unrecorded
            self.server.world.count("snapshot folded" if made else "fold without its log")


class AgendaInbox(Inbox):
    """An inbox that schedules a turn of the node loop on the agenda, instead of waking a greenlet."""

    def __init__(self, ask_for_turn: Callable[[], None], ask_for_tick: Callable[[], None]) -> None:
        self.items: deque[Any] = deque()
        self.closed = False
        self._ask_for_turn = ask_for_turn
        self._ask_for_tick = ask_for_tick

    def put(self, item: Any) -> None:
        self.items.append(item)
        self._ask_for_turn()

    def wake(self) -> None:
        self._ask_for_turn()

    def put_without_waking(self, item: Any) -> None:
        self.items.append(item)
        self._ask_for_tick()

    def wait(self) -> None:
        if not self.items:
            raise InboxEmpty

    def close(self) -> list[Any]:
        self.closed = True
        left = list(self.items)
        self.items.clear()
        return left


class AgendaQueue(SimpleQueue[Any]):
    """A worker's queue that calls a function after each new item.

    takeable: the number of items that the worker may still remove, or None for no limit. The limit imitates a real
    worker thread, which takes only the items that are queued when it begins a batch.
    """

    def __init__(self, put: Callable[[], None]) -> None:
        self._on_put = put
        self.takeable: int | None = None

    def put(self, item: Any, block: bool = True, timeout: float | None = None) -> None:
        super().put(item)
        if item is not END:
            self._on_put()

    def get_nowait(self) -> Any:
        if self.takeable is not None:
            if self.takeable == 0:
                raise Empty
            self.takeable -= 1
        return super().get_nowait()


class DelayedReaders(ReadWorkers):
    """Runs the app's reads shortly after they were requested, in place of the read threads."""

    server: Server

    def __init__(self, app: RaftApp, threads: int, *others: Any) -> None:
        super().__init__(app, 0, *others)
        self._read_by = app.process_read
        self._delayed: dict[int, list[Call]] = {}
        self._passing: list[PassingReads] = []
        self._number = 0

    def read(self, calls: list[Call]) -> None:
        self._number += 1
        self._delayed[self._number] = calls
        self.server.later(self.server.world.app_seconds(), self._read, self._number)

    def _read(self, number: int) -> None:
        calls = self._delayed.pop(number)
        finish(calls, [self._read_by(call.message) for call in calls])

    def read_past(self, reads: PassingReads) -> None:
        self._passing.append(reads)
        self.server.later(self.server.world.app_seconds(), self._read_past, reads)

    def _read_past(self, reads: PassingReads) -> None:
        self._passing.remove(reads)
        for call in reads.claim():
            if (answer := reads.read(call.message)) is None:
                self.server.world.count("queued read met a conflicting entry")
                reads.hand_back(call)
            else:
                self.server.world.count("queued read passed pending entries")
                finish([call], [answer])

    def drop_queue(self) -> None:
        """Fail the queued reads, because real read threads also do not run them when the node ends."""
        for calls in (*self._delayed.values(), *(reads.claim() for reads in self._passing)):
            fail(calls, ReadTimeout("the node stopped before process_read got the read: ask another node"))


class PromptApplier(Applier):
    """An applier that repeats a failed command without a pause, because virtual time stands still while it works."""

    server: Server
    referee: Referee

    def _apply(self, batch: EntryBatch, replies: list[Any] | None) -> None:
        super()._apply(batch, replies)
        self.referee.time_passed(self.server, batch, self.time)

    def _pause(self, seconds: float) -> None:
        pass

    def _snapshot_request(self, snapshot_request: MakeSnapshot, index: int) -> None:
        if snapshot_request is not MakeSnapshot.COPY:
            self.server.world.count("fold requested by the app")
        super()._snapshot_request(snapshot_request, index)

    def _copy(self, index: int) -> None:
        manager = self._links.snapshots
        assert isinstance(manager, SnapshotManager)
        error = manager.error
        super()._copy(index)
        assert manager.error == error, f"{self.server.id}: {manager.error}"


class PowerFailingEvents(LoopEvents):
    """Forwards the reports of workers to the node loop, and may simulate a power failure at each report."""

    server: Server

    def put(self, event: object) -> None:
        if type(event) is not EntriesLoaded:  # the request for these already allowed a power loss
            self.server.may_lose_power()
        super().put(event)

    def persisted(self, event: Persisted) -> None:
        self.server.may_lose_power()
        super().persisted(event)


class CheckedApplierEvents(NodeApplierEvents):
    """Checks and counts what the applier reports. on_installed: gets each installed snapshot."""

    server: Server
    on_installed: Callable[[Snapshot], None]

    def state_hashed(self, made: StateHash) -> None:
        self.server.world.count("state compared")
        super().state_hashed(made)

    def apply_failed(self, index: int, attempt: int, error: BaseException) -> None:
        if not isinstance(error, InjectedAppError):
            raise error
        self.server.world.count("app raised and the command was repeated")
        super().apply_failed(index, attempt, error)

    def fetched(self, fetch: SnapshotFetch, snapshot: Snapshot | None) -> None:
        if fetch is self.server.arrives_damaged:
            assert snapshot is None, f"{self.server.id} takes snapshot {fetch.last_entry.index}, which came damaged"
            self.server.world.count("snapshot damaged in transfer rejected")
        super().fetched(fetch, snapshot)

    def installed(self, snapshot: Snapshot) -> None:
        self.on_installed(snapshot)
        super().installed(snapshot)


class CheckedPublisher(LeasePublisher):
    """Publishes the read lease in a simulated lease file, and has each lease checked."""

    def connect(self, file: SimulatedLeaseFile, leases: PublishedLeases) -> None:
        self._simulated_file = file
        self._leases = leases
        self._shown = 0, NO_ENTRY  # the last run, and the last entry of the log in it

    def start_sharing(self) -> None:
        self._memory = self._simulated_file

    def publish(self) -> None:
        super().publish()
        self._simulated_file.view = self.view
        self._leases.check(self._simulated_file)
        if self.view is not NO_LEASE:
            self._check_entries()

    def _check_entries(self) -> None:
        """Require that the pending entries end at the read index, and that no entry is replaced within a run."""
        log, (run, entry), (_, read_index, tail) = self._raft.log, self._shown, self.view
        if tail is not None and tail.batches[-1].last_entry != (log.term_at(read_index), read_index):
            raise InvariantBroken(f"the pending entries of {self._label} do not end with its entry {read_index}")
        if run == self._run and entry.index >= log.base.index and log.term_at(entry.index) != entry.term:
            raise InvariantBroken(f"{self._label} has replaced entry {entry.index} within one run of its read lease")
        self._shown = self._run, log.last_entry

    def withdraw(self) -> None:
        super().withdraw()
        self._simulated_file.view = self.view


NODE_LOOP_SIGNALS = (
    signals.role_changed,
    signals.leader_changed,
    signals.committed,
    signals.configuration_changed,
    signals.snapshot_created,
    signals.node_stopping,
)
"""Signals that the node loop sends while it handles an effect, one signal per effect.

The power may fail at such a signal, before the effect is carried out. For a commit, it may fail after the effect.
"""


class CheckingDispatcher(SignalDispatcher):
    """A signal dispatcher without receivers, which checks the signals that the node loop sends."""

    def __init__(self, server: Server, leases: PublishedLeases) -> None:
        super().__init__(server, unexpected)
        self._server = server
        self._leases = leases
        self.committed_index = 0

    def has_receivers(self, *of: Signal) -> bool:
        """Whether to pretend that the application has receivers that must run only on the sole leader.

        This is true for some seeds, but never if the nodes may quiesce.
        """
        world = self._server.world
        works = world.seed % 7 == 6 or (world.settings.state_check_entries > 0 and world.seed % 2 == 0)
        return works and self._server.stays_awake

    def send(self, signal: Signal, **fields: Any) -> None:
        if signal not in NODE_LOOP_SIGNALS:
            return
        if signal is signals.committed:
            self._leases.committed(fields["last_index"])
            first = fields["first_index"]
            assert first == self.committed_index + 1, (
                f"the signal committed reports {first} after {self.committed_index}"
            )
            self.committed_index = fields["last_index"]
            return
        self._server.may_lose_power()
        if signal is signals.role_changed:
            self._server.tick_soon()


def is_of_wrong_state(error: StorageCorrupt) -> bool:
    """Whether a snapshot with intact bytes was rejected because it was created from a wrong state."""
    return WRONG_STATE in str(error)


def unexpected(error: BaseException) -> None:
    raise error


class AgendaThreads:
    """A thread factory that starts no threads, because the agenda schedules each step of a worker.

    A worker therefore can't make progress while a caller waits for it.
    """

    blocked_by_caller = True
    includes_caller = True
    stall_reason = ""
    ident = 0
    silent_seconds = 0.0

    def queue(self) -> SimpleQueue[Any]:
        return SimpleQueue()

    def start(self, run: Callable[[], None], *, name: str) -> None:
        pass


class SimulatedParts(NodeComponents):
    """The components of a simulated server, wired as in a real node.

    The power may fail whenever a component reports to the node loop. The referee checks everything that is passed to
    the app.

    applied_index: the index of the last entry in the app's state.
    """

    events_kind = PowerFailingEvents
    applier_kind = PromptApplier
    applier_events_kind = CheckedApplierEvents
    readers_kind = DelayedReaders
    snapshot_manager_kind = CountingSnapshotManager
    raft_kind = CheckedRaft
    publisher_kind = CheckedPublisher

    raft: CheckedRaft
    events: PowerFailingEvents
    applier: PromptApplier
    applier_events: CheckedApplierEvents
    readers: DelayedReaders
    snapshot_manager: CountingSnapshotManager
    dispatcher: CheckingDispatcher

    def __init__(self, server: Server, referee: Referee, settings: ComponentSettings) -> None:
        self._server = server
        self._referee = referee
        self._world = world = server.world
        self.applied_index = 0
        app, index_of = server.app_under_test, referee.index_of
        if app is not None and app.hears_time:
            self.registers: Registers = TimedRegisters(self._app_writes, index_of, app)
        else:
            kind = HashedRegisters if world.settings.state_check_entries else Registers
            self.registers = kind(self._app_writes, index_of, app)
        raft_app = to_raft_app(self.registers, server.repository)
        raft_app.keep_beside("")
        if world.own_disks:
            raft_app = RegistersOnDisk(raft_app, self.registers, server.app_disk, self._app_may_fail)
        super().__init__(
            raft_app,
            server.disk,
            settings,
            dispatcher=CheckingDispatcher(server, referee.read_leases),
            on_crash=unexpected,
            clock=server.clock,
            wall_clock=server.wall_clock,
            label=server.id,
        )
        self.events.server = self.readers.server = self.applier.server = self.snapshot_manager.server = server
        self.applier.referee = referee
        self.extension.read_past = self.registers.read_past
        self.extension.may_change_files = may_change_database
        self._write_due_at: float | None = None
        self._applying = False
        self._fetch_held: FetchWork | None = None
        self._keeping = False

    def recover_app(self, state: StoredState) -> Snapshot | None:
        snapshot = super().recover_app(state)
        own_index = self.applier.done_index
        if snapshot is not None and snapshot.index == own_index:
            self._world.count("restart from a snapshot")
            self._state_is(snapshot)
        elif own_index:
            self._world.count("restart from the app's own disk")
            self.applied_index = own_index
            self._referee.installed(self.label, own_index, self.registers.cells())
        self.dispatcher.committed_index = self.applied_index
        return snapshot

    def _end_earlier_lease(self) -> None:
        self._server.lease_file.write(None)

    def connect_mail(self, mail: PeerTransport) -> None:
        """Create the node loop. A simulated server has no status and no health service."""
        self.connect(
            mail,
            why_no_leader=lambda: "no leader is known",
            why_refused=lambda peer: "",
            readiness_changed=lambda reason: None,
        )
        handlers = self.driver.handlers
        handlers[Committed] = partial(self._commit, handlers[Committed])
        self.start_extension()
        self.applier_events.server = self._server
        self.applier_events.on_installed = self._installed
        if not self._world.read_leases:
            self.lease_reads.is_allowed = return_false
        publisher = self.lease_reads.publisher
        assert isinstance(publisher, CheckedPublisher)
        publisher.connect(self._server.lease_file, self._referee.read_leases)
        identities = random.Random(f"identity {self._world.seed} {self.label} {self._server.life}")
        self.calls.levels.draw_identity = lambda: identities.randbytes(16).hex()

    def _commit(self, answer_callers: Callable[[Committed], None], effect: Committed) -> None:
        """Let other threads run after the answers, because only then must their reads see the committed writes."""
        answer_callers(effect)
        self._server.may_lose_power()

    # The workers ------------------------------------------------------------------------------------------------------

    def start_workers(self) -> None:
        """Start the workers. Each handles an item some time after the item was queued."""
        threads = AgendaThreads()
        self._disk_queue = AgendaQueue(self._disk_has_work)
        self.log_writer.start(threads, self._disk_queue)
        self.applier.start(threads, AgendaQueue(self._app_has_work))
        self.snapshot_manager.start(threads, AgendaQueue(self._snapshot_manager_has_work))
        self.log_reader.start(threads, AgendaQueue(self._entries_wanted))

    def lose_power(self) -> list[Any]:
        """Empty the queue of the log writer at a power failure, and return the items that waited in it."""
        waiting: list[Any] = []
        self._disk_queue.takeable = None
        while (item := self.log_writer.take_more()) is not None:
            waiting.append(item)
        return waiting

    def end_workers(self) -> None:
        """End the workers and drop their queued work.

        The node's life cycle calls this method when the node ends, and does not wait for the workers.
        """
        self._disk_queue.takeable = None
        if self._fetch_held is not None:
            self._fetch_held.fetch.cancel()
        for worker in (self.applier, self.snapshot_manager, self.log_reader, self.log_writer):
            worker.drop_queue()
            worker.end_here()
        self.readers.drop_queue()

    def _disk_has_work(self) -> None:
        self._server.may_lose_power()
        if self._write_due_at is None:
            self._disk_queue.takeable = self._disk_queue.qsize()
            seconds = self._world.disk_seconds(self._server)
            self._write_due_at = self._world.now + seconds
            if seconds > STALL_SECONDS:
                self._server.later(STALL_SECONDS, self._stalled)
            self._server.later(seconds, self._write)

    def stuck_for(self, seconds: float) -> bool:
        """Whether the current disk write will take more than the given time from now."""
        return self._write_due_at is not None and self._write_due_at - self._world.now > seconds

    def _stalled(self) -> None:
        self._server.fail(StorageFailed("a write to the log store has hung for too long"))
        self._world.restart_later(self._server)

    def _write(self) -> None:
        """Complete the current disk write. The items that arrived meanwhile form the next write."""
        self._write_due_at = None
        try:
            self.log_writer._take(self.log_writer.queue.get_nowait())
        except StorageFailed as error:
            self._server.fail(error)
            self._world.restart_later(self._server)
            return
        if not self._disk_queue.empty():
            self._disk_has_work()

    def _app_has_work(self) -> None:
        self._server.may_lose_power()
        if not self._applying:
            self._applying = True
            self._server.later(self._world.app_seconds(), self._apply)

    def _apply(self) -> None:
        self._applying = False
        item = self._fetch_held or self.applier.queue.get_nowait()
        self._fetch_held = None
        if isinstance(item, FetchWork) and not (item.fetch.ended or item.fetch.complete):
            self._fetch_held = item  # the app's thread waits for the bytes
        else:
            self.applier._take(item)
        if self._fetch_held is not None or self.applier.queue.qsize():
            self._app_has_work()

    def _snapshot_manager_has_work(self) -> None:
        self._server.may_lose_power()
        if not self._keeping:
            self._keeping = True
            self._server.later(self._world.app_seconds(), self._keep)

    def _keep(self) -> None:
        self._keeping = False
        self.snapshot_manager._take(self.snapshot_manager.queue.get_nowait())
        if self.snapshot_manager.queue.qsize():
            self._snapshot_manager_has_work()

    def _entries_wanted(self) -> None:
        self._server.may_lose_power()
        self._server.later(self._world.app_seconds(), self._load_entries)

    def _load_entries(self) -> None:
        self.log_reader.work(self.log_reader.queue.get_nowait())

    # The app ----------------------------------------------------------------------------------------------------------

    def force_quarantine(self) -> bool:
        """Make the applier treat its state as wrong, which quarantines the node. Return False if it is already in
        quarantine."""
        if self.applier.state_error:
            return False
        self.applier._quarantine(self.applier.done_index)
        return True

    def _installed(self, snapshot: Snapshot) -> None:
        assert snapshot.index > self.applied_index, f"{self.label} installs {snapshot.index} over {self.applied_index}"
        self._world.count("snapshot installed")
        self._state_is(snapshot)

    def _app_writes(self, index: int, command: bytes) -> MakeSnapshot:
        world = self._world
        self._app_may_fail()
        assert index > self.applied_index, f"{self.label} applies {index} after {self.applied_index}"
        self.applied_index = index
        self._referee.applied(self.label, index, command)
        if world.rng.random() >= world.snapshot_chance:
            return MakeSnapshot.NONE
        return MakeSnapshot.FOLD if world.chance.random() < world.fold_share else MakeSnapshot.COPY

    def _app_may_fail(self) -> None:
        if self._server.app_errors_due and self.events.is_open:  # an error during the start would end the start
            self._server.app_errors_due -= 1
            raise InjectedAppError("the simulated app raises an error")

    def _state_is(self, snapshot: Snapshot) -> None:
        self.applied_index = snapshot.index
        self._referee.installed(self.label, snapshot.index, self.registers.cells())
