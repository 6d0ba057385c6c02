"""Sends blinker signals on separate threads, so that a failing or blocking receiver affects neither the node nor
other receivers.

One thread calls all receivers, in order. If a receiver blocks that thread, a new thread takes over the other receivers.
The slow receiver keeps the old thread, and gets its own queue until it has caught up. So there is one thread for each
receiver that is currently slow, and one for all others.

SignalBuffer keeps sent signals for other processes of the machine that have the same node open.
"""

from __future__ import annotations

import json
import time
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from blinker import Signal

from geraft import signals
from geraft.calls.shared_signals import LIST_RECEIVERS, NODE_PROCESS_SIGNALS, SHARED_SIGNALS
from geraft.common.logs import Logger
from geraft.common.no_ops import do_nothing
from geraft.common.time_limits import time_limits
from geraft.errors import NodeStopped
from geraft.pb import geraft_pb2 as pb
from geraft.runtime.reports.receiver_names import Relay, receiver_names
from geraft.runtime.reports.retained_signals import RETAINED_SIGNALS, STATE_SIGNALS, RetainedSignal
from geraft.runtime.reports.status import ReceiverStatus
from geraft.threads.backends import NATIVE_THREADS, ThreadBackend
from geraft.threads.native import fork_generation, monotonic, native_lock
from geraft.threads.pool import ThreadPool
from geraft.threads.signal_handlers import forward_exit
from geraft.threads.waiters import Waiter, finish
from geraft.threads.worker import WorkerThread

log = Logger(__name__)


QUEUE_MAX = 10_000
"""Maximum number of queued signals. Beyond it the oldest are dropped. The queue fills up if no receiver can run."""
RECEIVER_QUEUE_MAX = 1_000
"""Maximum number of signals queued for a slow receiver; beyond it the oldest are dropped, as the newest matter most."""
RECEIVER_ERRORS_MAX = 100
"""Maximum number of receivers whose errors are counted."""
COALESCED = frozenset({signals.committed, signals.applied, signals.snapshot_fetch, signals.log_compacted})
"""Signals that report progress. Several queued signals of one such kind are sent as one, with the fields of the
last."""
URGENT = frozenset({signals.leader_confirmed, signals.leader_lost})
"""Signals that overtake all other queued signals, because their receivers must stop leader-only work in time.

Urgent signals keep their order among themselves.
"""
CHECK_QUEUES = object()


class _QueuedSignal(NamedTuple):
    signal: Signal
    fields: dict[str, Any]
    retained: RetainedSignal | None = None
    follows_muted: bool = False
    """Whether the previous signal of this kind was muted. A merged range of indexes would include that signal."""

    def coalesce(self, later: _QueuedSignal) -> bool:
        """Merge a later signal into this one if both are of the same coalesced kind; True if it was merged."""
        if later.signal is not self.signal or self.signal not in COALESCED or later.follows_muted:
            return False
        first_index = self.fields.get("first_index")
        self.fields.update(later.fields)
        if first_index is not None:
            self.fields["first_index"] = first_index
        return True


class _Receiver(NamedTuple):
    """A connected function, and the object that it gets as the sender."""

    function: Callable[..., object]
    sender: object


class _SlowReceiver:
    """A receiver that blocks its thread, and the signals queued meanwhile for it, or for its group of relays."""

    def __init__(self, receiver: Callable[..., object]) -> None:
        self.receiver = receiver
        self.since = monotonic()
        self.waiting: deque[tuple[Callable[..., object], _QueuedSignal]] = deque()


class _SignalQueue:
    """The queued signals, and the receivers that have not yet been called for the signal that is being sent."""

    def __init__(self) -> None:
        self.waiting: deque[_QueuedSignal] = deque()
        self.deliveries: deque[tuple[_Receiver, _QueuedSignal]] = deque()


class _ReceiverErrors:
    """Counts of dropped signals and exceptions, by the name of the receiver."""

    def __init__(self) -> None:
        self.dropped = 0
        self.failed = 0


class _DispatcherThread(WorkerThread):
    """One thread of the dispatcher.

    running: the receiver that is being called, and the time at which the call began.
    slow: the receiver that has blocked this thread, if any. The thread then serves only that receiver.
    """

    def __init__(
        self, dispatcher: SignalDispatcher, on_crash: Callable[[BaseException], None], pool: ThreadPool | None
    ) -> None:
        super().__init__("geraft signal dispatcher", on_crash, pool)
        self._dispatcher = dispatcher
        self.running: tuple[Callable[..., object], float] | None = None
        self.slow: _SlowReceiver | None = None

    def work(self, item: Any) -> bool:
        """Call one receiver, then yield to the thread's other work. Return True if the receiver has blocked the
        thread."""
        if self._dispatcher.deliver_next(self) and self.slow is None:
            self.queue.put(CHECK_QUEUES)
        return self.slow is not None

    def after_end(self) -> None:
        """Send the remaining signals. A thread that was blocked and replaced sends them only to its slow receiver."""
        while self.slow is None and self._dispatcher.deliver_next(self):
            pass
        if self.slow is not None:
            self._dispatcher.catch_up(self.slow)


class SignalDispatcher:
    """Sends signals in order to their receivers.

    sender: the node, which receivers get as the sender.
    on_crash: a callback that receives an internal error that has ended one of the threads. Exceptions of receivers do
    not end a thread.
    label: the node's name in log messages.
    """

    def __init__(
        self, sender: object, on_crash: Callable[[BaseException], None], pool: ThreadPool | None = None, label: str = ""
    ) -> None:
        self.buffer = SignalBuffer()
        self.opened_node: object = None
        """The OpenedNode that runs this node. Receivers that are connected for it get it as the sender."""
        self.wake_node: Callable[[], object] = do_nothing
        """A function that makes a quiescent node tick. Any thread calls it."""
        self._sender = sender
        self._retained: dict[Signal, RetainedSignal] = {}  # for the node loop only
        self._with_late_receivers: set[Signal] = set()
        self._last_muted: set[Signal] = set()  # the kinds whose last signal was muted
        self._generation = fork_generation()
        self._on_crash = on_crash
        self._pool = pool
        self._label = label
        self._threads: ThreadBackend = NATIVE_THREADS
        self._urgent, self._waiting = _SignalQueue(), _SignalQueue()
        self._lock = native_lock()  # guards the following; never held across a wait
        self._thread = _DispatcherThread(self, on_crash, pool)
        self._all_threads = [self._thread]
        self._slow: dict[tuple[int, int], _SlowReceiver] = {}
        self._errors: dict[str, _ReceiverErrors] = {}
        self._awake = False
        self._dropping = False
        self._ending = False

    # Called by the node

    def send(self, signal: Signal, **fields: Any) -> None:
        """Queue the signal, unless it is muted. Any thread; never blocks. Costs next to nothing without receivers."""
        if self.buffer.wanted or signal in STATE_SIGNALS:
            self.buffer.note(signal, fields)
        retained = None
        if signal in RETAINED_SIGNALS:
            retained = self._retained[signal] = RetainedSignal(signal, fields)
        elif signal is signals.leader_lost:
            self._retained.pop(signals.leader_confirmed, None)
        if not signal.receivers:
            return
        if signal.is_muted:
            self._last_muted.add(signal)
            if retained is not None:
                retained.skip_present_receivers()
        else:
            self._queue(_QueuedSignal(signal, fields, retained, signal in self._last_muted))
            self._last_muted.discard(signal)

    def serve_late_receivers(self, *, is_lease_guaranteed: bool) -> None:
        """Queue the retained signals for receivers that have connected since. The node loop calls this at each tick.

        is_lease_guaranteed: whether a transfer of leadership would wait for the end of the exclusive lease. It does
        not while no receiver relies on that lease, so leader_confirmed waits until the core has learned of this one.
        """
        for signal in self._with_late_receivers.copy():
            retained = self._retained.get(signal)
            if signal is signals.leader_confirmed and retained is not None and not is_lease_guaranteed:
                continue
            self._with_late_receivers.discard(signal)
            if retained is not None:
                self._queue(_QueuedSignal(signal, retained.fields, retained))

    def _on_receiver_connected(self, signal: Signal, **_: object) -> None:
        if signal.is_muted:
            return
        if self._generation == fork_generation() and not self._ending and self.has_receivers(signal):
            self._with_late_receivers.add(signal)
            self.wake_node()

    def _queue(self, sending: _QueuedSignal) -> None:
        waiting = (self._urgent if sending.signal in URGENT else self._waiting).waiting
        if len(waiting) >= QUEUE_MAX:
            if not self._dropping:
                log.warning("%s: receivers of signals are too slow: some signals are dropped", self._label)
            self._dropping = True
            try:
                waiting.popleft()
            except IndexError:
                pass  # a dispatcher thread has emptied the queue
        else:
            self._dropping = False
        waiting.append(sending)
        if not self._awake:
            self._awake = True
            self._thread.queue.put(CHECK_QUEUES)

    def has_receivers(self, *of: Signal) -> bool:
        """Whether one of these signals of this node has a receiver."""
        senders = self._sender, self.opened_node or self._sender
        return any(signal.receivers and any(map(signal.has_receivers_for, senders)) for signal in of)

    def _receivers_of(self, signal: Signal) -> list[_Receiver]:
        # These come first, so that a receiver for all senders that connects in between is not taken for one of them.
        of_opened = [] if self.opened_node is None else list(signal.receivers_for(self.opened_node))
        of_node = list(signal.receivers_for(self._sender))
        receivers = [_Receiver(function, self._sender) for function in of_node]
        return receivers + [_Receiver(function, self.opened_node) for function in of_opened if function not in of_node]

    @property
    def waiting_count(self) -> int:
        """Number of queued signals. Any thread."""
        return len(self._waiting.waiting)

    @property
    def running(self) -> bool:
        """Whether a receiver is running, which could delay other receivers. Any thread."""
        return self._thread.running is not None

    @property
    def thread(self) -> WorkerThread:
        """The thread that now serves all receivers but the slow ones. Any thread."""
        return self._thread

    @property
    def has_slow_receiver(self) -> bool:
        """Whether a receiver runs on a thread of its own. Any thread."""
        return bool(self._slow)

    def replace_blocked_thread(self) -> None:
        """Replace the thread if a receiver blocks it. To be called regularly, on any thread; never blocks."""
        thread = self._thread
        running = thread.running
        if running is None or monotonic() - running[1] < time_limits.slow_receiver_seconds:
            return
        successor = _DispatcherThread(self, self._on_crash, self._pool)
        try:
            successor.start(self._threads)
        except NodeStopped:
            return  # the interpreter is ending
        with self._lock:
            needed = thread is self._thread and thread.running is running
            if needed:
                receiver = running[0]
                thread.slow = self._slow[_identity(receiver)] = _SlowReceiver(receiver)
                self._thread = successor
                self._all_threads = [one for one in self._all_threads if not one.ended] + [successor]
        if not needed:
            successor.end_soon()
            return
        log.warning("%s: the receiver %s is slow: it gets its own thread for now", self._label, _name(receiver))
        successor.queue.put(CHECK_QUEUES)
        if self._ending:
            successor.end_soon()

    @property
    def receivers(self) -> tuple[ReceiverStatus, ...]:
        """Receivers that are slow at the moment, have raised, or have missed signals."""
        with self._lock:
            slow = {_name(one.receiver): one for one in self._slow.values()}
            errors = dict(self._errors)
        now, statuses = monotonic(), []
        for name in sorted(slow.keys() | errors.keys()):
            one, counts = slow.get(name), errors.get(name) or _ReceiverErrors()
            statuses.append(
                ReceiverStatus(
                    name=name,
                    waiting=len(one.waiting) if one is not None else 0,
                    busy_seconds=now - one.since if one is not None else 0.0,
                    dropped=counts.dropped,
                    failed=counts.failed,
                )
            )
        return tuple(statuses)

    # Start and end, as for a WorkerThread

    def start(self, threads: ThreadBackend = NATIVE_THREADS) -> None:
        """Start sending signals. threads: the kind of threads to use."""
        self._threads = threads
        self._generation = fork_generation()
        for signal in RETAINED_SIGNALS:
            signal.receiver_connected.connect(self._on_receiver_connected)
        self._thread.start(threads)
        self._thread.queue.put(CHECK_QUEUES)

    @property
    def inside(self) -> bool:
        """Whether the current call comes from a receiver."""
        return any(thread.inside for thread in self._all_threads)

    def end_soon(self) -> None:
        """End the threads once all queued signals are sent. Never blocks; may be repeated."""
        self._ending = True
        self._thread.end_soon()

    def wait_until_ended(self, timeout_seconds: float) -> bool:
        """Wait after end_soon, and return True once all signals are sent. A hanging receiver does not delay the
        others."""
        deadline = monotonic() + timeout_seconds
        while not self._thread.wait_until_ended(
            min(max(deadline - monotonic(), 0.0), time_limits.slow_receiver_seconds)
        ):
            if monotonic() >= deadline:
                return False
            self.replace_blocked_thread()
        return all(thread.wait_until_ended(max(deadline - monotonic(), 0.0)) for thread in self._all_threads)

    def stop(self, timeout_seconds: float) -> bool:
        """End the threads once all signals are sent; True if they ended in time."""
        self.end_soon()
        return self.wait_until_ended(timeout_seconds)

    # Called by its threads

    def deliver_next(self, thread: _DispatcherThread) -> bool:
        """Call the next receiver; return False if nothing is queued. Call this only on the thread that serves all
        receivers.
        """
        self._awake = False  # first: signals queued from now on wake the thread again
        queue = self._urgent if self._has_delivery(self._urgent) else self._waiting
        if not self._has_delivery(queue):
            return False
        receiver, sending = queue.deliveries.popleft()
        if not (self._slow and self._queue_if_slow(receiver.function, sending)):
            thread.running = receiver.function, monotonic()
            self._call(receiver, sending)
            with self._lock:  # replace_blocked_thread either has marked this receiver as slow, or will not
                thread.running = None
        return True

    def _has_delivery(self, queue: _SignalQueue) -> bool:
        """Whether this queue has a receiver to call. Takes the next signal from it if needed."""
        waiting = queue.waiting
        while not queue.deliveries and waiting:
            try:
                sending = waiting.popleft()
                while waiting and sending.coalesce(waiting[0]):
                    waiting.popleft()
            except IndexError:
                continue  # `send` has dropped it from the full queue
            for receiver in self._receivers_of(sending.signal):
                if sending.retained is None or sending.retained.mark_delivered(receiver.function):
                    queue.deliveries.append((receiver, sending))
        return bool(queue.deliveries)

    def _queue_if_slow(self, receiver: Callable[..., object], sending: _QueuedSignal) -> bool:
        """If the receiver is slow, queue the signal for the receiver's own thread and return True."""
        with self._lock:
            slow = self._slow.get(_identity(receiver))
            if slow is None:
                return False
            waiting = slow.waiting
            last = next((queued for function, queued in reversed(waiting) if function == receiver), None)
            if last is not None and last.coalesce(sending):
                return True
            waiting.append((receiver, _QueuedSignal(sending.signal, dict(sending.fields))))
            if len(waiting) <= RECEIVER_QUEUE_MAX:
                return True
            waiting.popleft()
            counts = self._errors_of(receiver)
            counts.dropped += 1
            first = counts.dropped == 1
        if first:
            log.warning(
                "%s: some signals are dropped for the receiver %s, which is too slow", self._label, _name(receiver)
            )
        return True

    def catch_up(self, slow: _SlowReceiver) -> None:
        """Send a slow receiver its queued signals, on its own thread, until it has caught up."""
        while True:
            with self._lock:
                if not slow.waiting:
                    del self._slow[_identity(slow.receiver)]
                    return
                function, sending = slow.waiting.popleft()
                slow.since = monotonic()
            for receiver in self._receivers_of(sending.signal):  # it may have been disconnected
                if receiver.function == function:
                    self._call(receiver, sending)

    def _call(self, receiver: _Receiver, sending: _QueuedSignal) -> None:
        try:
            receiver.function(receiver.sender, **sending.fields)
        except BaseException as error:  # sys.exit() in a receiver must end neither the thread nor the node
            if forward_exit(error):
                return
            signal = getattr(sending.signal, "name", sending.signal)
            if isinstance(error, NodeStopped) and error.cause is None:
                log.info("a receiver of the signal %s called a stopped node", signal)
                return
            log.exception("a receiver of the signal %s raised", signal)
            with self._lock:
                self._errors_of(receiver.function).failed += 1

    def _errors_of(self, receiver: Callable[..., object]) -> _ReceiverErrors:
        """Return the error counts of this receiver. Call this with the lock held."""
        name = _name(receiver)
        if name not in self._errors and len(self._errors) >= RECEIVER_ERRORS_MAX:
            del self._errors[next(iter(self._errors))]
        return self._errors.setdefault(name, _ReceiverErrors())


def _identity(receiver: Any) -> tuple[int, int]:
    """Return a stable key for a receiver. id() is not enough: each access to a bound method creates a new object."""
    owner = getattr(receiver, "__self__", None)
    if isinstance(owner, Relay) and owner.group is not None:
        owner = owner.group
    return id(getattr(receiver, "__func__", receiver)), id(owner)


def _name(receiver: Any) -> str:
    name = getattr(receiver, "__qualname__", type(receiver).__qualname__)
    return f"{getattr(receiver, '__module__', '')}.{name}"


KEPT_MAX = 1_000
WANTED_SECONDS = 30.0
"""How long after the last read() the buffer keeps recording signals for the reader's next call. STATE_SIGNALS are
always recorded."""


class SignalBuffer:
    """Keeps sent signals for other processes that have the node open. Any thread. Costs next to nothing without
    readers.

    wanted: whether the buffer currently records all shared signals, not only STATE_SIGNALS.
    """

    def __init__(self) -> None:
        self.wanted = False
        self._wanted_until = 0.0
        self._guard = native_lock()  # protects the attributes below; held for a moment only
        self._retained: dict[str, pb.Signal] = {}
        self._kept: deque[pb.Signal] = deque(maxlen=KEPT_MAX)
        self._last = time.time_ns() // 1000
        """Number of the newest signal. Numbering starts at the time in microseconds, so it rises across restarts."""
        self._waiting: list[Waiter] = []

    def note(self, signal: Signal, fields: dict[str, Any]) -> None:
        name = getattr(signal, "name", "")
        if name not in SHARED_SIGNALS:
            return
        record = pb.Signal(name=name, fields=json.dumps(fields, default=repr), monotonic_seconds=time.monotonic())
        with self._guard:
            if signal in STATE_SIGNALS:
                self._retained[name] = record
            self._last += 1
            if monotonic() > self._wanted_until:
                self.wanted = False
                self._kept.clear()
            else:
                self._kept.append(record)
            waiting, self._waiting = self._waiting, []
        finish(waiting, [None] * len(waiting))

    def read(self, after: int, wait_seconds: float) -> pb.ReadSignalsRep:
        """Return the signals with a number above `after`. Blocks until there is one, for at most wait_seconds."""
        if after == LIST_RECEIVERS:
            return pb.ReadSignalsRep(
                signals=[
                    pb.Signal(name=signal.name, fields=json.dumps(sorted(receiver_names(signal))))
                    for signal in NODE_PROCESS_SIGNALS
                ]
            )
        deadline = monotonic() + wait_seconds
        while True:
            waiter = Waiter()
            with self._guard:
                now = monotonic()
                self.wanted, self._wanted_until = True, now + wait_seconds + WANTED_SECONDS
                missed = self._last - after
                if not 0 <= missed <= len(self._kept):
                    return pb.ReadSignalsRep(signals=self._retained.values(), last=self._last)
                if missed or now >= deadline:
                    return pb.ReadSignalsRep(signals=list(self._kept)[len(self._kept) - missed :], last=self._last)
                self._waiting.append(waiter)
            waiter.wait(deadline - now)
            with self._guard:
                if waiter in self._waiting:
                    self._waiting.remove(waiter)
