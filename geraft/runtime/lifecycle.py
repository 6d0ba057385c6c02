"""A node's life: it starts once, runs, and ends once, whoever asks for it and whatever hangs.

A node ends in this order, whether it is stopped or fails:

1. It says so: the health service, and the signal node_stopping. One that is stopped hands leadership over.
2. Its loop ends: no event reaches the core any more, and nobody watches its hub.
3. It is quiescent no more, its inbox closes, and every caller has an answer.
4. It leaves the network, after those answers. The signal node_stopped tells it.
5. What works for the app ends: the applier, snapshots, reads, reads of the log, signals. Each does what it was given;
   whoever waits for what an app that hangs does not come to is told.
6. The log writer ends, behind all who may still write, and closes the store.
7. The hub is given back.

A node that fails takes steps 1 to 4 by itself, and the rest when it is stopped.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum
from typing import Any, Protocol

import gevent
from gevent.event import Event as GeventEvent

from geraft import signals
from geraft.calls.requests import Transfer
from geraft.common.logs import Logger
from geraft.core.effects import Role
from geraft.errors import GeraftError, NodeForked, NodeStopped, OutcomeUnknown, StorageFailed
from geraft.names import join_address, split_address
from geraft.runtime.node_components import Parts
from geraft.threads.native import fork_generation, monotonic, native_rlock
from geraft.threads.signal_handlers import raised_by_signal_handler
from geraft.threads.waiters import Waiter, fail, finish

log = Logger(__name__)

SILENCE_SECONDS = 2.0
"""What leaving the network takes at most."""
TEAR_DOWN_SECONDS = 5.0
"""What it takes at most to let go of everything after a start that failed."""
HANGING = {
    "applier": "process_write hangs; its thread is left as it is",
    "snapshot_manager": "the app hangs over a snapshot; its thread is left as it is",
    "readers": "process_read hangs; its thread is left as it is",
    "dispatcher": "a receiver of a signal hangs; its thread is left as it is",
    "log_reader": "a read of the log store hangs; its thread is left as it is",
}
"""The parts of step 5, and what is said of one that does not end in time."""


class Phase(Enum):
    """A stage of a node's life; it goes through these once, in order."""

    NEW = "was not started"
    STARTING = "is starting"
    RUNNING = "runs"
    STOPPING = "is stopping"
    STOPPED = "was stopped"
    FAILED = "failed"


class Hub(Protocol):
    """The loop of greenlets in which the node runs (threads.hub.HubThread)."""

    def spawn(self, run: Callable[..., object], *args: Any) -> None: ...

    def call(self, run: Callable[..., Any], *args: Any, timeout_seconds: float | None = None) -> Any: ...

    def post(self, run: Callable[..., object], *args: Any) -> None: ...


class Network(Protocol):
    """What a node takes part by (transport.transport.Transport)."""

    @property
    def address(self) -> str: ...

    def say_unhealthy(self) -> None: ...

    def stop(self, timeout_seconds: float) -> None: ...


class Start:
    """One start that is under way, and how much time it has."""

    def __init__(self, timeout_seconds: float, check: Callable[[], None]) -> None:
        self.deadline = monotonic() + timeout_seconds
        self._timeout_seconds = timeout_seconds
        self._check = check

    def left(self) -> float:
        """Seconds for the next step. Raises NodeStopped if somebody wants the node stopped."""
        self._check()
        return float(max(self.deadline - monotonic(), 0.1))

    def too_long(self, what: str) -> Callable[[], BaseException]:
        return lambda: StorageFailed(f"{what} took longer than {self._timeout_seconds} s")


class Lifecycle:
    """Takes one node's parts through their life. Every method is for any thread unless it says otherwise.

    hub, network, greenlets: given by who starts the node, as soon as there are any. release: gives the hub back.
    listen: the node's address as long as there is no network.
    """

    def __init__(self, parts: Parts, label: str, listen: str = "") -> None:
        self.parts = parts
        self._label = label
        self._listen = listen
        self.attached_to = ""
        """Address of the same node, if it runs in the process that started this one."""
        self.phase = Phase.NEW
        self.cause: BaseException | None = None
        self.generation = fork_generation()
        self.hub: Hub | None = None
        self.release: Callable[[float], object] = lambda timeout_seconds: None
        self.network: Network | None = None
        self.greenlets: list[gevent.Greenlet[[], None]] = []
        self.stop_ticks: Callable[[], None] = lambda: None  # where they come from outside
        self.stop_watch: Callable[[], None] = lambda: None
        self.silent: GeventEvent | None = None
        """Set once it has left the network."""
        self.stop_wanted = False
        self._ran = False
        self._told_stopped = False
        self._lock = native_rlock()  # of phase and what follows; a signal handler may come in while its thread holds it
        self._turner: object = None  # the greenlet or thread that starts or stops the node just now
        self._turned: list[Waiter] = []  # who waits for it

    # Start

    def start(self, begin: Callable[[Start], None], timeout_seconds: float) -> None:
        """Run `begin`, which starts the parts and says `runs()`. Whatever goes wrong, nothing stays behind."""
        with self._lock:
            if self.phase is not Phase.NEW:
                raise NodeStopped(f"node {self._label} {self.phase.value}: a node starts once; make a new RaftNode")
            self.phase = Phase.STARTING
            self._turner = gevent.getcurrent()
            self.generation = fork_generation()  # made before a fork, it may be started in the child
        try:
            begin(Start(timeout_seconds, self._check_wanted))
        except BaseException as error:
            with self._lock:
                self.parts.listening = False
                self.phase, self.cause = Phase.FAILED, error
            self._tear_down(TEAR_DOWN_SECONDS)
            raise
        finally:
            self._end_turn()

    def _check_wanted(self) -> None:
        if self.stop_wanted:
            raise NodeStopped(f"node {self._label} was stopped while it started")

    def runs(self) -> None:
        """From now on callers are let in, and what the parts tell the loop counts. Raises NodeStopped."""
        with self._lock:
            self._check_wanted()
            if self.phase is not Phase.STARTING:
                raise self.cause or NodeStopped(f"node {self._label} {self.phase.value}")
            self.phase = Phase.RUNNING
            self._ran = self.parts.listening = True

    def _end_turn(self) -> None:
        with self._lock:
            if self.stop_wanted and self.phase is Phase.FAILED:
                self.phase = Phase.STOPPED
            self._turner = None
            turned, self._turned = self._turned, []
        finish(turned, [None] * len(turned))

    # While it runs

    @property
    def address(self) -> str:
        """What it listens on."""
        return self.network.address if self.network is not None else self._listen

    @property
    def reached_at(self) -> str:
        """The address by which other processes of this machine reach it."""
        host, port = split_address(self.attached_to or self.address)
        return join_address({"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), port)

    def check(self) -> None:
        """Raises NodeStopped unless the node runs, and NodeForked if it does so in the parent process."""
        if self.attached_to:
            raise NodeForked(
                f'node {self._label} runs in the process that started this one: use Client("{self.attached_to}") here'
            )
        if self.phase is not Phase.RUNNING:
            raise self.ended()
        if self.generation != fork_generation():
            raise NodeForked(
                f"node {self._label} was started before a fork and runs in the parent process: use"
                f' Client("{self.reached_at}") in the child'
            )

    @property
    def runs_here(self) -> bool:
        """Whether the node runs, in this very process."""
        return self.phase is Phase.RUNNING and self.generation == fork_generation()

    def put(self, item: Waiter) -> None:
        """Hand what somebody waits for to the node loop, which will answer it. Raises as check does; never blocks."""
        if not self.runs_here:
            self.check()
        inbox = self.parts.inbox
        inbox.put(item)
        if inbox.closed and inbox.take_back(item):  # nobody has seen it
            raise self.ended()

    def put_all(self, items: Sequence[Waiter]) -> None:
        """As put, many at once. Whoever comes too early or too late is answered with what put raises."""
        try:
            if not self.runs_here:
                self.check()
        except GeraftError as error:
            fail(items, error)
            return
        inbox = self.parts.inbox
        inbox.put(*items)
        if inbox.closed:
            fail([item for item in items if inbox.take_back(item)], self.ended())

    def post(self, run: Callable[..., object], *args: Any) -> None:
        """Run it soon on the hub, where the node loop is. Raises as check does; never blocks."""
        hub = self.hub
        self.check()
        if hub is None:
            raise self.ended()
        hub.post(run, *args)

    def ended(self) -> NodeStopped:
        """What a caller is told who comes before the start or after the end."""
        because = f": {self.cause}" if self.cause is not None else ""
        todo = ": call start() first" if self.phase is Phase.NEW else ""
        return NodeStopped(f"node {self._label} {self.phase.value}{because}{todo}", cause=self.cause)

    # The end

    def failed(self, cause: BaseException) -> None:
        """A part of the node died: the node stops, and every caller is told."""
        with self._lock:
            if self.phase not in (Phase.STARTING, Phase.RUNNING):
                return
            was_running = self.phase is Phase.RUNNING
            self.parts.listening = False
            self.phase, self.cause = Phase.FAILED, _with_words(cause)
        log.error("node %s stops: %s", self._label, self.cause, exc_info=cause)
        hub = self.hub
        if was_running and hub is not None:
            self._say_unhealthy()
            self.parts.dispatcher.send(signals.node_stopping)
            self.parts.applier.give_up_retries()
            hub.spawn(self.fall_silent, SILENCE_SECONDS)

    def greenlet_died(self, greenlet: gevent.Greenlet[[], None]) -> None:
        self.failed(greenlet.exception or GeraftError("a greenlet of the node ended"))

    def fall_silent(self, timeout_seconds: float) -> None:
        """End the loop, answer every caller, and leave the network; again, wait until that is done. On the hub."""
        if self.silent is not None:
            self.silent.wait(timeout_seconds)
            return
        self.silent = GeventEvent()
        parts = self.parts
        self.stop_watch()
        try:
            for greenlet in self.greenlets:
                greenlet.unlink(self.greenlet_died)
            # Waits, as a logging handler of the host's may have switched away from the loop in the middle of its work.
            gevent.killall(self.greenlets, block=True, timeout=timeout_seconds / 2)
            self.stop_ticks()
            if parts.quiescence is not None:
                parts.quiescence.end()
            untaken = parts.inbox.close()
            because = f": {self.cause}" if self.cause is not None else ""
            parts.loop.end(
                OutcomeUnknown(
                    f"node {self._label} {self.phase.value}{because}; the write may still be committed by the others"
                ),
                self.ended,
                untaken,
            )
        finally:
            if self.network is not None:
                self.network.stop(timeout_seconds / 2)
            self._tell_stopped()
            self.silent.set()

    def _tell_stopped(self) -> None:
        """Once, by whoever comes to it: the hub may hang."""
        if self._ran and not self._told_stopped:
            self._told_stopped = True
            self.parts.dispatcher.send(signals.node_stopped, cause=self.cause)

    def stop(self, timeout_seconds: float) -> None:
        """Hand leadership over, answer what can be answered, and let go of everything. Ends within the time.

        While another thread starts or stops the node, this waits for that to end; from the app's methods and from
        signal handlers that interrupted it, it does not.
        """
        self.attached_to = ""
        if self.generation != fork_generation():
            self.phase = Phase.STOPPED
            return
        turned: Waiter | None = None
        with self._lock:
            if self.phase is Phase.NEW:
                self.phase = Phase.STOPPED
            if self.phase is Phase.STOPPED and self._turner is None:
                return
            self.stop_wanted = True
            if self._turner is not None:
                if self._turner is gevent.getcurrent() or self._on_own_thread():
                    return
                turned = Waiter()
                self._turned.append(turned)
            else:
                self._turner = gevent.getcurrent()
        if turned is not None:
            turned.wait(timeout_seconds)
            return
        deadline = monotonic() + timeout_seconds
        try:
            if self.phase is Phase.RUNNING:
                self._say_unhealthy()
                self.parts.dispatcher.send(signals.node_stopping)
                self._hand_over(timeout_seconds / 2)
            with self._lock:
                if self.phase is Phase.RUNNING:
                    self.phase = Phase.STOPPING
            self._tear_down(max(deadline - monotonic(), 0.5))
            with self._lock:
                self.parts.listening = False
                self.phase = Phase.STOPPED
        finally:
            self._end_turn()

    def _say_unhealthy(self) -> None:
        """Tell whoever watches the health service, before anything is let go of."""
        if self.network is not None:
            self.network.say_unhealthy()

    def _on_own_thread(self) -> bool:
        parts = self.parts
        workers = (parts.applier, parts.dispatcher, parts.log_writer, parts.snapshot_manager)
        return parts.readers.inside or any(worker.inside for worker in workers)

    def _hand_over(self, timeout_seconds: float) -> None:
        raft = self.parts.raft
        if raft.role is not Role.LEADER or not raft.connected & raft.configuration.voter_ids:
            return
        transfer = Transfer("")
        try:
            self.put(transfer)
            transfer.wait(min(timeout_seconds, 2 * raft.settings.election_timeout_seconds))
        except GeraftError:
            pass  # it ended by itself; without a hand-over the others elect someone after a timeout

    def _tear_down(self, timeout_seconds: float) -> None:
        """Let go of everything, whatever state it is in; what hangs gets a part of the time. Again is no error."""
        deadline = monotonic() + timeout_seconds

        def left(part: float) -> float:
            return float(max(part * (deadline - monotonic()), 0.05))

        parts, hub = self.parts, self.hub
        if hub is not None:
            try:
                hub.call(self._leave_hub, left(0.3), timeout_seconds=left(0.5))
            except Exception as error:
                log.warning("node %s did not fall silent in time: %s", self._label, error)
        self._tell_stopped()
        for name in HANGING:
            getattr(parts, name).end_soon()
        for name, sentence in HANGING.items():
            if not getattr(parts, name).wait_until_ended(left(0.3)):
                log.error("node %s: %s", self._label, sentence)
                if name == "applier":
                    parts.applier.drop_queue()
        parts.log_writer.end_soon(last=parts.close_store)
        if not parts.log_writer.wait_until_ended(left(0.8)):
            log.error("node %s: the log store hangs; it is left as it is", self._label)
        if hub is not None:
            self.hub = None
            self.release(left(1.0))

    def _leave_hub(self, timeout_seconds: float) -> None:
        """On the hub."""
        if hasattr(self.parts, "loop"):
            self.fall_silent(timeout_seconds)
        elif hasattr(self.parts, "inbox"):  # it could not be put together
            self.parts.inbox.close()


def _with_words(cause: BaseException) -> BaseException:
    """The same, or an error in its place that says what happened, as many exceptions of others do not."""
    if raised_by_signal_handler(cause):
        told = GeraftError(
            f"a signal handler raised {cause!r} while the node's own work was done, or the app's, and none of it may be"
            " done twice: start the node again. To limit a call, use its timeout_seconds or gevent.Timeout"
        )
    elif not str(cause):
        told = GeraftError(repr(cause))
    else:
        return cause
    told.__cause__ = cause
    return told
