"""Sends blinker signals on threads of its own: a receiver that raises, blocks or floods harms neither node nor others.

One thread tells all receivers, in order. If one of them keeps it, another thread goes on with the rest, and the slow
one has a queue of its own until it has caught up. So there are as many threads as receivers that are slow at the
moment, and one more.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from blinker import Signal

from geraft import signals
from geraft.common.logs import Logger
from geraft.errors import NodeStopped
from geraft.runtime.status import ReceiverStatus
from geraft.runtime.told import STANDING, ToldSignals
from geraft.threads.backends import NATIVE, Threads, pass_on
from geraft.threads.native import monotonic, native_lock
from geraft.threads.pool import Pool
from geraft.threads.worker import Worker

log = Logger(__name__)

QUEUE_MAX = 10_000
"""Signals that nobody has come to yet, as where receivers run nothing can go on; beyond them the oldest are dropped."""
RECEIVER_QUEUE_MAX = 1_000
"""Signals that wait for one slow receiver; beyond them its oldest are dropped: the last ones tell how things stand."""
PATIENCE_SECONDS = 0.1
"""For so long the others wait for one receiver."""
TROUBLES_MAX = 100
"""Receivers of which it is remembered that they raised, or were too slow."""
MERGED = frozenset({signals.committed, signals.applied, signals.snapshot_fetch, signals.log_compacted})
"""Several that wait are told as one: what counts is how far it is."""
URGENT = frozenset({signals.leader_confirmed, signals.leader_lost})
"""Told before all others, and in order among themselves: somebody has to end his work in time."""
LOOK = object()


class _Sending(NamedTuple):
    signal: Signal
    fields: dict[str, Any]

    def take_in(self, later: _Sending) -> bool:
        """Tell what the later one does, too, if that is possible."""
        if later.signal is not self.signal or self.signal not in MERGED:
            return False
        first_index = self.fields.get("first_index")
        self.fields.update(later.fields)
        if first_index is not None:
            self.fields["first_index"] = first_index
        return True


class _Slow:
    """A receiver that keeps the thread which tells it, and what waits for it meanwhile."""

    def __init__(self, receiver: Callable[..., object]) -> None:
        self.receiver = receiver
        self.since = monotonic()
        self.waiting: deque[_Sending] = deque()


class _Line:
    """Signals that wait, and who has not heard yet the one whose turn it is."""

    def __init__(self) -> None:
        self.waiting: deque[_Sending] = deque()
        self.turn: deque[tuple[Callable[..., object], _Sending]] = deque()


class _Trouble:
    """What is remembered of a receiver by its name."""

    def __init__(self) -> None:
        self.dropped = 0
        self.failed = 0


class _Teller(Worker):
    """One of the dispatcher's threads. telling: what it tells just now, to whom and since when; slow: that receiver, if
    it keeps the thread, which then belongs to it."""

    def __init__(self, dispatcher: Dispatcher, on_crash: Callable[[BaseException], None], pool: Pool | None) -> None:
        super().__init__("geraft signal dispatcher", on_crash, pool)
        self._dispatcher = dispatcher
        self.telling: tuple[Callable[..., object], float] | None = None
        self.slow: _Slow | None = None

    def work(self, item: Any) -> bool:
        """Tell one receiver, so that whoever shares the thread has his turn; True if the receiver has kept it."""
        if self._dispatcher.tell_one(self) and self.slow is None:
            self.queue.put(LOOK)
        return self.slow is not None

    def after_end(self) -> None:
        """Another thread is in the place of one that was kept; else all that was sent is told first."""
        while self.slow is None and self._dispatcher.tell_one(self):
            pass
        if self.slow is not None:
            self._dispatcher.catch_up(self.slow)


class Dispatcher:
    """Sends what it is given, in order. sender: what receivers get as the sender, the node. label: for the log.

    on_crash: told what ended one of its threads, which no receiver can do.
    """

    def __init__(
        self, sender: object, on_crash: Callable[[BaseException], None], pool: Pool | None = None, label: str = ""
    ) -> None:
        self.told = ToldSignals()
        self._sender = sender
        self._on_crash = on_crash
        self._pool = pool
        self._label = label
        self._threads: Threads = NATIVE
        self._urgent, self._waiting = _Line(), _Line()
        self._lock = native_lock()  # of what follows; held for a moment, never across a wait
        self._teller = _Teller(self, on_crash, pool)
        self._tellers = [self._teller]
        self._slow: dict[tuple[int, int], _Slow] = {}
        self._troubles: dict[str, _Trouble] = {}
        self._awake = False
        self._dropping = False
        self._ending = False

    # What the node does with it

    def send(self, signal: Signal, **fields: Any) -> None:
        """Send soon, in order. Any thread, never blocks; costs next to nothing while nobody listens."""
        if self.told.wanted or signal in STANDING:
            self.told.note(signal, fields)
        if not signal.receivers:
            return
        waiting = (self._urgent if signal in URGENT else self._waiting).waiting
        if len(waiting) >= QUEUE_MAX:
            if not self._dropping:
                log.warning("%s: receivers of signals are too slow: some signals are dropped", self._label)
            self._dropping = True
            try:
                waiting.popleft()
            except IndexError:
                pass  # another thread has taken all of them
        else:
            self._dropping = False
        waiting.append(_Sending(signal, fields))
        if not self._awake:
            self._awake = True
            self._teller.queue.put(LOOK)

    def listened(self, *of: Signal) -> bool:
        """Whether anybody receives one of these signals of this node."""
        return any(signal.receivers and signal.has_receivers_for(self._sender) for signal in of)

    @property
    def waiting_count(self) -> int:
        """Signals that nobody has heard yet. Any thread."""
        return len(self._waiting.waiting)

    @property
    def telling(self) -> bool:
        """Whether a receiver is at work for which others may have to wait. Any thread."""
        return self._teller.telling is not None

    def look_after(self) -> None:
        """Let the others go on if one receiver keeps the thread. To be called now and then.

        Any thread; never blocks.
        """
        teller = self._teller
        telling = teller.telling
        if telling is None or monotonic() - telling[1] < PATIENCE_SECONDS:
            return
        successor = _Teller(self, self._on_crash, self._pool)
        try:
            successor.start(self._threads)
        except NodeStopped:
            return  # the interpreter ends
        with self._lock:
            needed = teller is self._teller and teller.telling is telling
            if needed:
                receiver = telling[0]
                teller.slow = self._slow[_identity(receiver)] = _Slow(receiver)
                self._teller = successor
                self._tellers = [one for one in self._tellers if not one.ended] + [successor]
        if not needed:
            successor.end_soon()
            return
        log.warning("%s: the receiver %s is slow: it gets a thread of its own for now", self._label, _name(receiver))
        successor.queue.put(LOOK)
        if self._ending:
            successor.end_soon()

    @property
    def receivers(self) -> tuple[ReceiverStatus, ...]:
        """Those that are slow at the moment, and those that ever raised, or for which signals were dropped."""
        with self._lock:
            slow = {_name(one.receiver): one for one in self._slow.values()}
            troubles = dict(self._troubles)
        now, told = monotonic(), []
        for name in sorted(slow.keys() | troubles.keys()):
            one, trouble = slow.get(name), troubles.get(name) or _Trouble()
            told.append(
                ReceiverStatus(
                    name=name,
                    waiting=len(one.waiting) if one is not None else 0,
                    busy_seconds=now - one.since if one is not None else 0.0,
                    dropped=trouble.dropped,
                    failed=trouble.failed,
                )
            )
        return tuple(told)

    # Its life, as that of a Worker

    def start(self, threads: Threads = NATIVE) -> None:
        """Begin to tell. threads: of which kind its own ones are."""
        self._threads = threads
        self._teller.start(threads)
        self._teller.queue.put(LOOK)

    @property
    def inside(self) -> bool:
        """Whether a receiver makes this call."""
        return any(teller.inside for teller in self._tellers)

    def end_soon(self) -> None:
        """Let the threads end once all that was sent is told; again is no error. Never blocks."""
        self._ending = True
        self._teller.end_soon()

    def wait_until_ended(self, timeout_seconds: float) -> bool:
        """After end_soon(): True once all is told. A receiver that hangs keeps no other one from hearing the end."""
        deadline = monotonic() + timeout_seconds
        while not self._teller.wait_until_ended(min(max(deadline - monotonic(), 0.0), PATIENCE_SECONDS)):
            if monotonic() >= deadline:
                return False
            self.look_after()
        return all(teller.wait_until_ended(max(deadline - monotonic(), 0.0)) for teller in self._tellers)

    def stop(self, timeout_seconds: float) -> bool:
        """End the threads once all is told; True if they ended in time."""
        self.end_soon()
        return self.wait_until_ended(timeout_seconds)

    # What its threads do

    def tell_one(self, teller: _Teller) -> bool:
        """Tell one receiver what is next; False if nothing is. In the thread that is not kept by anyone."""
        self._awake = False  # first: whatever is sent from now on wakes us again
        line = self._urgent if self._has_turn(self._urgent) else self._waiting
        if not self._has_turn(line):
            return False
        receiver, sending = line.turn.popleft()
        if not (self._slow and self._left_to_slow(receiver, sending)):
            teller.telling = receiver, monotonic()
            self._call(receiver, sending)
            with self._lock:  # look_after has seen us with this receiver, or never will
                teller.telling = None
        return True

    def _has_turn(self, line: _Line) -> bool:
        """Whether somebody of this line is to hear something now."""
        waiting = line.waiting
        while not line.turn and waiting:
            try:
                sending = waiting.popleft()
                while waiting and sending.take_in(waiting[0]):
                    waiting.popleft()
            except IndexError:
                continue  # a thread that sends has just dropped it
            line.turn.extend((receiver, sending) for receiver in list(sending.signal.receivers_for(self._sender)))
        return bool(line.turn)

    def _left_to_slow(self, receiver: Callable[..., object], sending: _Sending) -> bool:
        """Whether the receiver is slow; then it gets this one later, in its own thread."""
        with self._lock:
            slow = self._slow.get(_identity(receiver))
            if slow is None:
                return False
            waiting = slow.waiting
            if waiting and waiting[-1].take_in(sending):
                return True
            waiting.append(_Sending(sending.signal, dict(sending.fields)))
            if len(waiting) <= RECEIVER_QUEUE_MAX:
                return True
            waiting.popleft()
            trouble = self._trouble_of(receiver)
            trouble.dropped += 1
            first = trouble.dropped == 1
        if first:
            log.warning(
                "%s: some signals are dropped for the receiver %s, which is too slow", self._label, _name(receiver)
            )
        return True

    def catch_up(self, slow: _Slow) -> None:
        """In the receiver's own thread: tell it what has waited, until it hears what all others hear."""
        while True:
            with self._lock:
                if not slow.waiting:
                    del self._slow[_identity(slow.receiver)]
                    return
                sending = slow.waiting.popleft()
                slow.since = monotonic()
            if slow.receiver in list(sending.signal.receivers_for(self._sender)):  # not disconnected meanwhile
                self._call(slow.receiver, sending)

    def _call(self, receiver: Callable[..., object], sending: _Sending) -> None:
        try:
            receiver(self._sender, **sending.fields)
        except BaseException as error:  # one that calls sys.exit() ends neither us nor the node
            log.exception("a receiver of the signal %s raised", getattr(sending.signal, "name", sending.signal))
            with self._lock:
                self._trouble_of(receiver).failed += 1
            pass_on(error)

    def _trouble_of(self, receiver: Callable[..., object]) -> _Trouble:
        """What is remembered of it, from now on. With the lock held."""
        name = _name(receiver)
        if name not in self._troubles and len(self._troubles) >= TROUBLES_MAX:
            del self._troubles[next(iter(self._troubles))]
        return self._troubles.setdefault(name, _Trouble())


def _identity(receiver: Any) -> tuple[int, int]:
    """The same for each of the objects that stand for one bound method."""
    return id(getattr(receiver, "__func__", receiver)), id(getattr(receiver, "__self__", None))


def _name(receiver: Any) -> str:
    name = getattr(receiver, "__qualname__", type(receiver).__qualname__)
    return f"{getattr(receiver, '__module__', '')}.{name}"
