"""Answers that cross threads: a Waiter blocks its creator until another thread answers.

A thread may not touch the event loop of another thread's hub. Other threads reach a hub only through HubCallbacks,
which queues functions and wakes the hub once per batch. It uses `async_watcher.send()`, the only libev call that is
safe from another thread. gevent's run_callback_threadsafe is not used: it loses updates of the loop's reference count,
which makes the hub exit at random.
"""

from __future__ import annotations

import sys
from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Any

import gevent

from geraft.errors import ConfigError, NodeStopped
from geraft.threads.native import existing_hub, monotonic, native_lock
from geraft.threads.signal_handlers import forward_exit

DEADLINE_STEP_SECONDS = 0.05
"""Timer resolution for long waits: a timeout of PRECISE_SECONDS or more is rounded up to a multiple of this time."""
PRECISE_SECONDS = 1.0
"""Timeout below which a wait gets its own precise timer, instead of the hub's shared timer."""
TIMEOUT_SECONDS_MAX = 1e8
"""Longest allowed timeout: about three years, which every clock and lock can handle."""

call_failures: Counter[str] | None = None
"""Number of failed calls, by the name of the error; None while nothing collects this metric. The counts may be slightly
inexact, as they have no lock."""

AnswerSink = Callable[[list[Any]], None]


def check_timeout(timeout_seconds: float) -> None:
    """Raise ConfigError unless timeout_seconds is a number that a call can wait for."""
    try:
        if 0 <= timeout_seconds <= TIMEOUT_SECONDS_MAX:
            return
    except TypeError:
        pass
    raise ConfigError(f"timeout_seconds must be a number from 0 to {TIMEOUT_SECONDS_MAX:.0f}, not {timeout_seconds!r}")


class HubCallbacks:
    """Runs functions in one gevent hub, posted from any thread. Created in the hub's thread.

    waiters: number of greenlets of this hub that wait for an answer of geraft. While any greenlet waits, the hub must
    not exit for lack of other work. Only the hub's thread may use this number.
    """

    def __init__(self, hub: Any, *, ref: bool) -> None:
        self.hub = hub
        self.waiters = 0
        self.watcher = hub.loop.async_(ref=ref)
        self.watcher.start(self._drain)
        self._items: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        self._awake = False
        self._woken_at = 0.0
        self._due: dict[int, set[Waiter]] = {}
        self._timer: Any = None

    def post(self, run: Callable[..., object], *args: Any) -> None:
        """Schedule the function to run in the hub's own greenlet. The function must not block. Safe in any thread."""
        self._items.append((run, args))
        if not self._awake:
            self._woken_at = monotonic()
            self._awake = True
            try:
                self.watcher.send()
            except ValueError:
                pass  # the hub has ended, and its greenlets with it

    @property
    def silent_seconds(self) -> float:
        """Time for which posted functions have waited since the hub was woken; 0 if no function waits. Safe in any
        thread."""
        return monotonic() - self._woken_at if self._items else 0.0

    def reset_after_fork(self) -> None:
        """In a forked child: clear the flag for a pending wake-up.

        A thread of the parent may have set the flag just before the fork. That thread does not run in the child, so it
        would never wake the hub.
        """
        self._awake = False

    def _drain(self) -> None:
        self._awake = False  # first: a post after this line wakes the hub again
        items = self._items
        for _ in range(len(items)):
            run, args = items[0]  # removed once it has run: a signal handler may raise anywhere in the user's thread
            try:
                run(*args)
            except BaseException:  # an error must not delay the other functions until the next post
                self.hub.handle_error((run, args), *sys.exc_info())
                if run is wake_all:
                    run(*args)  # for the waiters that are left
            items.popleft()

    def due_in(self, seconds: float) -> set[Waiter]:
        """Return the set to which a waiter adds itself to be woken after `seconds`, rounded up to
        DEADLINE_STEP_SECONDS.

        All waiters of the hub share one timer, because a timer for each call would double the cost of a call.
        """
        step = int((monotonic() + seconds) / DEADLINE_STEP_SECONDS) + 1
        waiters = self._due.get(step)
        if waiters is None:
            waiters = self._due[step] = set()
        if self._timer is None:
            timer = self.hub.loop.timer(DEADLINE_STEP_SECONDS, DEADLINE_STEP_SECONDS, ref=False)
            timer.start(self._wake_due)
            self._timer = timer
        return waiters

    def _wake_due(self) -> None:
        if self._items:  # left over by an exception of a signal handler
            self._drain()
        now = monotonic() / DEADLINE_STEP_SECONDS
        for step in [step for step in self._due if step <= now]:
            wake_all(deque(self._due[step]), False)
            self._due.pop(step, set()).clear()
        if not self._due:
            timer, self._timer = self._timer, None
            if timer is not None:
                timer.stop()
                timer.close()

    def close(self) -> None:
        self.watcher.stop()
        self.watcher.close()


def callbacks_of(hub: Any) -> HubCallbacks:
    """Return the callbacks of a hub, created at the first use. Call this in the hub's thread."""
    try:
        callbacks: HubCallbacks = hub._geraft_callbacks
    except AttributeError:  # the first use in this hub
        callbacks = hub._geraft_callbacks = HubCallbacks(hub, ref=False)
    return callbacks


def wake_all(group: deque[Waiter], are_answered: bool) -> None:
    """Remove each waiter from the group, and switch to its greenlet so that its wait() returns. Runs in the hub of
    the waiting greenlets.

    At each switch, neither the group nor a local variable may still refer to the waiter. The hub stays suspended in
    this function until the woken greenlet waits again, which may never happen. A reference would keep the waiter's
    command and answer in memory for that time.
    """
    while group:
        if are_answered:
            group[0].done = True
        greenlet = group[0]._greenlet
        del group[0]  # after a call of popleft, a signal handler could raise before the switch
        if greenlet is not None:
            try:
                greenlet.switch()
            except BaseException:  # an error of a raw greenlet must not keep the others waiting
                gevent.get_hub().handle_error(greenlet, *sys.exc_info())


class Waiter:
    """A future for a single answer. Any thread may set the answer once. The creator waits for it, and may be a
    native thread or a greenlet of any hub.

    _deliver_to: how the answer is delivered. For a greenlet this is the HubCallbacks of its hub, for a native thread it
    is None, and for a RemoteCall it is the call's completion callback.
    """

    __slots__ = ("_deliver_to", "_greenlet", "_lock", "done", "error", "value")

    is_call = False
    """Whether the waiter belongs to a user's call, whose failure is counted in call_failures."""

    _deliver_to: HubCallbacks | AnswerSink | None

    def __init__(self) -> None:
        self.value: Any = None
        self.error: BaseException | None = None
        self.done = False
        self._greenlet: Any = None
        hub: Any = existing_hub()
        if hub is None or hub is gevent.getcurrent():
            self.block_whole_thread()
        else:
            try:
                self._deliver_to = hub._geraft_callbacks
            except AttributeError:
                self._deliver_to = callbacks_of(hub)

    def block_whole_thread(self) -> None:
        """Make wait() block the whole thread, even if the thread has a hub. `done` then becomes true as soon as the
        answer is set."""
        self._deliver_to = None
        self._lock = native_lock()
        self._lock.acquire()

    def wait(self, timeout_seconds: float | None) -> bool:
        """Block until the answer is set; return False after a timeout. In a thread with a hub, only the calling
        greenlet blocks."""
        callbacks = self._deliver_to
        if callbacks is None:
            return self._lock.acquire(True, -1 if timeout_seconds is None else max(timeout_seconds, 0)) or self.done
        if self.done:
            return True
        assert isinstance(callbacks, HubCallbacks), "no thread waits for a remote call"
        due: set[Waiter] | None = None
        timer = None
        unexpired: Container[Waiter]
        if timeout_seconds is None:
            unexpired = (self,)
        elif timeout_seconds >= PRECISE_SECONDS:
            unexpired = due = callbacks.due_in(timeout_seconds)
            due.add(self)
        else:
            timer = callbacks.hub.loop.timer(max(timeout_seconds, 0))
            unexpired = deque((self,))
            timer.start(wake_all, unexpired, False, update=True)  # the loop's clock stands still while code runs
        self._greenlet = gevent.getcurrent()
        if not callbacks.waiters:
            callbacks.watcher.ref = True
        callbacks.waiters += 1
        try:
            if not self.done and self in unexpired:  # the hub may have run while a signal handler made a call
                callbacks.hub.switch()  # until the answer or the timer
        finally:
            self._greenlet = None
            callbacks.waiters -= 1
            if not callbacks.waiters:
                callbacks.watcher.ref = False
            if due is not None:
                due.discard(self)
            if timer is not None:
                timer.stop()
                timer.close()
        return self.done

    def result(self, timeout_seconds: float | None, on_timeout: Callable[[], BaseException]) -> Any:
        """Wait and return the answer. If the answer is an error, raise it. After a timeout, raise the result of
        on_timeout()."""
        if not self.wait(timeout_seconds):
            raise on_timeout()
        if self.error is not None:
            raise self.error
        return self.value


def finish(waiters: Sequence[Waiter], values: Iterable[Any]) -> None:
    """Answer each waiter with the corresponding value. Safe in any thread.

    The answers are delivered in batches: each hub is woken once, and each completion callback of remote calls is called
    once.
    """
    for waiter, value in zip(waiters, values, strict=True):
        waiter.value = value
    _deliver(waiters)


def fail(waiters: Iterable[Waiter], error: BaseException) -> None:
    """Answer all waiters with the error. Safe in any thread."""
    waiters = list(waiters)
    for waiter in waiters:
        waiter.error = error
    if call_failures is not None and (count := sum(waiter.is_call for waiter in waiters)):
        call_failures[type(error).__name__] += count
    _deliver(waiters)


def _deliver(waiters: Iterable[Waiter]) -> None:
    groups: dict[HubCallbacks | AnswerSink, list[Waiter]] = {}
    last: HubCallbacks | AnswerSink | None = None
    group: list[Waiter] = []
    for waiter in waiters:
        target = waiter._deliver_to
        if target is None:
            waiter.done = True
            waiter._lock.release()
            continue
        if target is not last:  # usually all waiters of a batch belong to one hub
            group = groups.setdefault(target, [])
            last = target
        group.append(waiter)
    for target, group in groups.items():
        if isinstance(target, HubCallbacks):
            target.post(wake_all, deque(group), True)
        else:
            target(group)


def run_and_answer(waiter: Waiter, run: Callable[..., Any], *args: Any) -> None:
    """Call the function and answer the waiter with its result or error."""
    try:
        value = run(*args)
    except BaseException as error:
        fail([waiter], NodeStopped("a signal handler ends the program") if forward_exit(error) else error)
    else:
        finish([waiter], [value])


def sleep(seconds: float) -> None:
    """Block the calling native thread, or only the calling greenlet if there is one. Works in patched and unpatched
    processes."""
    if seconds > 0:
        Waiter().wait(seconds)
