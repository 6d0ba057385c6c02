"""Start, stop and failure of a node. A node starts once and ends once, even if some of its components hang.

The names in brackets are the hooks of the app's NodeExtension. tests/runtime/test_extension.py checks their order.

A node starts in this order (NodeRuntime._begin):

1. The log writer checks the name of the app, opens the store, and checks or initialises it. Before the store is created
   or initialised, the applier looks for files that contradict it [find_files].
2. The applier ends the read lease of an earlier process, and opens the app's files [before_restore]. It restores the
   app from its own disk or files [resume], or from the newest snapshot that is readable and that the hook has not
   excluded. The data of another app ends the start [on_foreign_snapshot, before_empty_state].
3. The hub creates the core, the transport and the node loop, but starts none of them.
4. The applier starts the extension [on_start]. It replays the entries whose replies the node has recorded
   [after_batch]. An error fails the start, and the log is then unchanged.
5. The log writer records the name of the app. The transport starts, and the node asks the other members whether it
   may run.
6. The node accepts calls, and its loop begins [the hooks for calls].

From step 3 on, a node repairs damaged files of its app if the cluster has another voter. The applier enters quarantine
and drops entries, the loop fetches a snapshot, and the applier installs that snapshot and goes on. The extension is not
started again. Without another voter, the only repair is an older snapshot in step 2.

A node ends in this order, whether it is stopped or fails:

1. It announces the end through the health service and the signal node_stopping. On a regular stop, a node whose app's
   code may be edited applies the commands in its log, a leader transfers its leadership, and a follower returns its
   read lease.
2. The node loop ends, and with it the core. The stall detector no longer watches the hub for this node.
3. Quiescence ends, the inbox closes, and every waiting caller gets an answer.
4. After those answers have been sent, the transport stops. Then the signal node_stopped is sent.
5. The threads that work for the app end after their queued work: applier, snapshots, reads, log reads, signals. Calls
   that wait for a hanging app get an error. On a regular stop, the applier may first make a snapshot or a checkpoint
   [has_last_work, before_stop, after_last_entry]. It then closes the app's files [on_abandon, on_stop]. If it hangs,
   only on_abandon is called. Then the lease server ends.
6. The log writer ends last, because the other threads may still write, and closes the store.
7. The node releases its hub.

A failing node takes steps 1 to 4 by itself, and the other steps when stop() is called.

The threads of a start and a stop read the core, which is safe for these reasons:

- The starting thread reads the log's configurations and terms. The applier reads them in on_start, and for the last
  snapshot. Raft.step can't run at these times: the replay begins only after on_start, and the last snapshot is
  requested only after the node loop has ended. A thread that waits for a join after the loop has begun reads only the
  leader's id.
- The stopping thread reads whether the node leads, and which peers are connected. If it then requests a transfer of
  leadership, the node loop checks that request again. Any polling of the core during a stop runs on the hub.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

import gevent
from gevent.event import Event as GeventEvent

from geraft import signals
from geraft.calls.requests import TransferRequest
from geraft.common.logs import Logger
from geraft.common.no_ops import do_nothing
from geraft.common.phases import Phase as Phase
from geraft.common.time_limits import time_limits
from geraft.core import leaving, read_leases
from geraft.core.effects import Role
from geraft.core.events import HeartbeatRequested, ProcessStopping, ReadLeaseGivenUp
from geraft.errors import GeraftError, NodeForked, NodeStopped, OutcomeUnknown, StorageFailed
from geraft.names import join_address, split_address
from geraft.runtime.snapshots.last_snapshot import do_last_work
from geraft.runtime.startup.node_components import NodeComponents
from geraft.threads.forked_greenlets import call_in_this_process
from geraft.threads.log_queue import flush_logs
from geraft.threads.native import fork_generation, monotonic, native_rlock
from geraft.threads.signal_handlers import raised_by_signal_handler
from geraft.threads.waiters import Waiter, fail, finish

log = Logger(__name__)

LEAVE_SECONDS = 2.0
"""Time limit for a failing node to end its loop, answer its callers and leave the network (steps 2 to 4 of its end)."""
TEAR_DOWN_SECONDS = 5.0
"""Time limit for releasing everything after a start that has failed or was stopped."""
SETTLE_POLL_SECONDS = 0.002
HANG_MESSAGES = {
    "applier": "process_write hangs; its thread is abandoned",
    "snapshot_manager": "the app hangs while it makes a snapshot; its thread is abandoned",
    "readers": "process_read hangs; its thread is abandoned",
    "dispatcher": "a receiver of a signal hangs; its thread is abandoned",
    "log_reader": "a read of the log store hangs; its thread is abandoned",
}
"""The log message for each worker thread that does not end in time when the node stops, by component name (step 5
of its end)."""


class NodeHub(Protocol):
    """The event loop that runs the node's greenlets (threads.hub.HubThread)."""

    def spawn(self, run: Callable[..., object], *args: Any) -> None: ...

    def call(self, run: Callable[..., Any], *args: Any, timeout_seconds: float | None = None) -> Any: ...

    def post(self, run: Callable[..., object], *args: Any) -> None: ...


class NodeNetwork(Protocol):
    """The part of the transport that the lifecycle uses (transport.transport.Transport)."""

    @property
    def address(self) -> str: ...

    def report_unhealthy(self) -> None: ...

    def stop(self, timeout_seconds: float) -> None: ...


class StartDeadline:
    """Time limit of a start, shared by its steps."""

    def __init__(self, timeout_seconds: float, check: Callable[[], None]) -> None:
        self.deadline = monotonic() + timeout_seconds
        self._timeout_seconds = timeout_seconds
        self._check = check

    def left(self) -> float:
        """Seconds left for the next step. Raises NodeStopped if `stop` was called meanwhile."""
        self._check()
        return float(max(self.deadline - monotonic(), 0.1))

    def too_long(self, what: str) -> Callable[[], BaseException]:
        return lambda: StorageFailed(f"{what} took longer than {self._timeout_seconds} s")


_RUNNING = Phase.RUNNING  # looked up once, as each read and write needs it


class Lifecycle:
    """Starts and stops the components of one node. Any thread may call its methods, unless their docstrings state
    otherwise.

    hub, network, greenlets: the node's hub, transport and greenlets. The function that starts the node sets these
    attributes once the objects exist.
    release: a function that releases the hub.
    listen: the address to report for the node until its transport exists.
    """

    def __init__(self, parts: NodeComponents, label: str, listen: str = "") -> None:
        self.parts = parts
        self._label = label
        self._listen = listen
        self.attached_to = ""
        """Address of the running node, if this process was forked from the one that runs it."""
        self.phase = Phase.NEW
        self.cause: BaseException | None = None
        self.generation = fork_generation()
        self.hub: NodeHub | None = None
        self.release: Callable[[float], object] = do_nothing
        self.network: NodeNetwork | None = None
        self.greenlets: list[gevent.Greenlet[[], None]] = []
        self.stop_ticks: Callable[[], None] = do_nothing  # for timers, and a ticker that many nodes share
        self.stop_watch: Callable[[], None] = do_nothing
        self.offline: GeventEvent | None = None
        """Event that is set once the node has stopped its transport."""
        self.stop_wanted = False
        self._ran = False
        self._stopped_signal_sent = False
        self._lock = native_rlock()  # guards phase and the following; reentrant, as a signal handler may call stop()
        self._transition_owner: object = None  # the greenlet or thread that is starting or stopping the node
        self._transition_waiters: list[Waiter] = []  # other callers of stop()

    # Start

    def start(self, begin: Callable[[StartDeadline], None], timeout_seconds: float) -> None:
        """Start the node by calling `begin`. If that raises, everything is released again.

        If `stop` is called at any time during the start, the node ends and this method raises.

        begin: a function that starts the components and then calls runs().
        """
        with self._lock:
            if self.phase is not Phase.NEW:
                raise NodeStopped(
                    f"node {self._label} {self.phase.value}: a node can be started only once; make a new RaftNode"
                )
            self.phase = Phase.STARTING
            self._transition_owner = gevent.getcurrent()
            self.generation = fork_generation()  # a node that was created before a fork may be started in the child
        try:
            call_in_this_process(begin, StartDeadline(timeout_seconds, self._check_not_stopped))
        except BaseException as error:
            with self._lock:
                self.parts.events.is_open = False
                self.phase, self.cause = Phase.FAILED, error
            self._tear_down(TEAR_DOWN_SECONDS)
            raise
        finally:
            self._end_transition()
        if self.stop_wanted:  # the caller of `stop` may have returned, as a signal handler does
            call_in_this_process(self.stop, TEAR_DOWN_SECONDS)
            self._check_not_stopped()

    def _check_not_stopped(self) -> None:
        if self.stop_wanted:
            raise NodeStopped(f"node {self._label} was stopped while it started")

    def runs(self) -> None:
        """Mark the node as running, so that it accepts calls and events. Raises NodeStopped if `stop` was called
        meanwhile."""
        with self._lock:
            self._check_not_stopped()
            if self.phase is not Phase.STARTING:
                raise self.cause or NodeStopped(f"node {self._label} {self.phase.value}")
            self.phase = Phase.RUNNING
            self._ran = self.parts.events.is_open = True

    def _end_transition(self) -> None:
        with self._lock:
            if self.stop_wanted and self.phase is Phase.FAILED:
                self.phase = Phase.STOPPED
            self._transition_owner = None
            waiters, self._transition_waiters = self._transition_waiters, []
        finish(waiters, [None] * len(waiters))

    # While it runs

    @property
    def address(self) -> str:
        """The address that the node listens on."""
        return self.network.address if self.network is not None else self._listen

    @property
    def reached_at(self) -> str:
        """The address at which other processes of this machine reach the node."""
        host, port = split_address(self.attached_to or self.address)
        return join_address({"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), port)

    def check(self) -> None:
        """Raise NodeStopped unless the node runs, or NodeForked if it runs in the parent process."""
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
        """Whether the node runs in this process."""
        return self.phase is _RUNNING and self.generation == fork_generation()

    def put(self, item: Waiter) -> None:
        """Pass a call to the node loop, which will answer it. Raises as `check` does; never blocks."""
        if not self.runs_here:
            self.check()
        inbox = self.parts.inbox
        inbox.put(item)
        if inbox.closed and inbox.take_back(item):  # the loop has ended without it
            raise self.ended()

    def put_all(self, items: Sequence[Waiter]) -> None:
        """Pass calls to the node loop. Never raises: if the node does not run, the calls fail instead."""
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
        """Run a function on the hub. Raises as `check` does; never blocks."""
        hub = self.hub
        self.check()
        if hub is None:
            raise self.ended()
        hub.post(run, *args)

    def ended(self) -> NodeStopped:
        """Return the error for calls that arrive before the node has started or after it has ended."""
        because = f": {self.cause}" if self.cause is not None else ""
        todo = ": call start() first" if self.phase is Phase.NEW else ""
        return NodeStopped(f"node {self._label} {self.phase.value}{because}{todo}", cause=self.cause)

    # The end

    def failed(self, cause: BaseException) -> None:
        """Stop the node, as one of its components failed: every waiting call gets an error."""
        with self._lock:
            if self.phase not in (Phase.STARTING, Phase.RUNNING):
                return
            was_running = self.phase is Phase.RUNNING
            self.parts.events.is_open = False
            self.phase, self.cause = Phase.FAILED, _explained(cause)
        log.error("node %s stops: %s", self._label, self.cause, exc_info=cause)
        hub = self.hub
        if was_running and hub is not None:
            self._report_unhealthy()
            self.parts.dispatcher.send(signals.node_stopping)
            self.parts.applier.give_up_retries()
            hub.spawn(self.go_offline, LEAVE_SECONDS)

    def greenlet_died(self, greenlet: gevent.Greenlet[[], None]) -> None:
        self.failed(greenlet.exception or GeraftError("a greenlet of the node ended"))

    def go_offline(self, timeout_seconds: float) -> None:
        """End the node loop, answer all callers and stop the transport (steps 2 to 4 of a node's end).

        Runs on the hub. A second call waits until the first has finished.
        """
        if self.offline is not None:
            self.offline.wait(timeout_seconds)
            return
        self.offline = GeventEvent()
        parts = self.parts
        self.stop_watch()
        try:
            for greenlet in self.greenlets:
                greenlet.unlink(self.greenlet_died)
            # Blocks, as a logging handler of the user may have switched away from the loop in the middle of a step.
            gevent.killall(self.greenlets, block=True, timeout=timeout_seconds / 2)
            self.stop_ticks()
            parts.commit_record.save(parts.raft, parts.identity)
            parts.lease_reads.publisher.withdraw()
            parts.lease_reads.sole_voter.withdraw()
            if parts.quiescence is not None:
                parts.quiescence.end()
            unprocessed = parts.inbox.close()
            because = f": {self.cause}" if self.cause is not None else ""
            parts.raft_signals.end()
            parts.loop.end(
                OutcomeUnknown(
                    f"node {self._label} {self.phase.value}{because}; the other members may still commit the write"
                ),
                self.ended,
                unprocessed,
            )
        finally:
            if self.network is not None:
                self.network.stop(timeout_seconds / 2)
            self._send_stopped_signal()
            self.offline.set()

    def _send_stopped_signal(self) -> None:
        """Send the signal node_stopped, only once. Both the hub and the stopping thread call this, as the hub may
        hang."""
        if self._ran and not self._stopped_signal_sent:
            self._stopped_signal_sent = True
            self.parts.dispatcher.send(signals.node_stopped, cause=self.cause)

    def stop(self, timeout_seconds: float) -> None:
        """Transfer leadership, answer all callers and release everything, within the time limit.

        If another thread is starting or stopping the node, wait until it has finished. The method returns at once if it
        is called from one of the node's own threads, or from a signal handler that interrupted a start or stop.
        """
        self.attached_to = ""
        if self.generation != fork_generation():
            self.phase = Phase.STOPPED
            return
        transition: Waiter | None = None
        with self._lock:
            if self.phase is Phase.NEW:
                self.phase = Phase.STOPPED
            if self.phase is Phase.STOPPED and self._transition_owner is None:
                return
            self.stop_wanted = True
            if self._transition_owner is not None:
                if self._transition_owner is gevent.getcurrent() or self._on_own_thread():
                    return
                transition = Waiter()
                self._transition_waiters.append(transition)
            else:
                self._transition_owner = gevent.getcurrent()
        deadline = monotonic() + timeout_seconds
        if transition is not None:
            if transition.wait(timeout_seconds):
                self.stop(max(deadline - monotonic(), 0.0))  # a start may have ended with a running node
            return
        try:
            if self.phase is Phase.RUNNING:
                self._report_unhealthy()
                self.parts.dispatcher.send(signals.node_stopping)
                if self.parts.extension.is_editable:
                    self._return_read_lease(timeout_seconds / 8)  # a follower ignores new commands from here on
                    self._settle_log(timeout_seconds / 8)
                self.transfer_leadership((deadline - monotonic()) / 2)
                if self.parts.extension.is_editable and self.parts.raft.process.needs_exclusive_lease:
                    self._settle_log(timeout_seconds / 8)  # the writes during the wait for the end of the lease
                self._return_read_lease(timeout_seconds / 8)
            with self._lock:
                if self.phase is Phase.RUNNING:
                    self.phase = Phase.STOPPING
            self._tear_down(max(deadline - monotonic(), 0.5))
            with self._lock:
                self.parts.events.is_open = False
                self.phase = Phase.STOPPED
        finally:
            self._end_transition()

    def _report_unhealthy(self) -> None:
        """Make the health service report that the node is not serving. Call this before any component stops."""
        if self.network is not None:
            self.network.report_unhealthy()

    def _on_own_thread(self) -> bool:
        parts = self.parts
        workers = (parts.applier, parts.dispatcher, parts.log_writer, parts.snapshot_manager)
        return parts.readers.inside or any(worker.inside for worker in workers)

    def _settle_log(self, timeout_seconds: float) -> None:
        """Stop accepting commands, and wait until those in the log are applied, so that the last snapshot contains
        them.

        See core/leaving.py.
        """
        raft = self.parts.raft
        events = self.parts.events
        hub = self.hub
        until = monotonic() + min(timeout_seconds, raft.settings.election_timeout_seconds / 2)

        def settle() -> None:
            events.put_and_wait(ProcessStopping(), max(until - monotonic(), 0.0))
            while not leaving.is_settled(raft) and monotonic() < until:
                if raft.leadership is not None:
                    events.put(HeartbeatRequested())
                    self.parts.ticks.tick_now()
                gevent.sleep(SETTLE_POLL_SECONDS)

        if hub is not None and raft.peer_ids:
            with suppress(GeraftError, TimeoutError):  # the hub hangs or has ended, which the next steps report
                hub.call(settle, timeout_seconds=2 * timeout_seconds)

    def _return_read_lease(self, timeout_seconds: float) -> None:
        """Answer one more heartbeat, without a request for a read lease, so that commits do not wait for this node.

        A node that holds no lease does so too, because a leader that has just been elected waits for all members.
        """
        raft = self.parts.raft
        hub = self.hub
        until = monotonic() + min(timeout_seconds, read_leases.WAIT_SECONDS / 2)

        def give_up() -> None:
            self.parts.events.put(ReadLeaseGivenUp())
            while not (raft.read_lease.is_returned and raft.writes.durable_term == raft.term) and monotonic() < until:
                gevent.sleep(SETTLE_POLL_SECONDS)

        if hub is not None and raft.configuration.has_read_leases and raft.leadership is None:
            with suppress(GeraftError, TimeoutError):  # the hub hangs or has ended, which the next steps report
                hub.call(give_up, timeout_seconds=2 * timeout_seconds)

    def transfer_leadership(self, timeout_seconds: float) -> None:
        """Let another voter lead, if this node leads and is connected to one. Ignores a failure."""
        raft = self.parts.raft
        if raft.role is not Role.LEADER or not raft.peers.connected & raft.configuration.voter_ids:
            return
        transfer = TransferRequest("")
        try:
            self.put(transfer)
            transfer.wait(
                min(timeout_seconds, 2 * raft.settings.election_timeout_seconds + raft.settings.patience_seconds)
            )
        except GeraftError:
            pass  # the node is ending already; without a transfer the other members elect a leader after a timeout

    def _tear_down(self, timeout_seconds: float) -> None:
        """Stop and release all components, whatever state they are in (steps 2 to 7 of a node's end).

        Each component gets a share of the time limit, so a hanging component does not use up all of it. May be called
        again.
        """
        deadline = monotonic() + timeout_seconds

        def left(part: float) -> float:
            return float(max(part * (deadline - monotonic()), 0.05))

        parts, hub = self.parts, self.hub
        if hub is not None:
            try:
                hub.call(self._leave_hub, left(0.3), timeout_seconds=left(0.5))
            except Exception as error:
                log.warning("node %s did not leave the network in time: %s", self._label, error)
        self._send_stopped_signal()
        if (
            self.phase is Phase.STOPPING
            and self.offline is not None
            and self.offline.is_set()
            and (parts.extension.is_editable or parts.extension.has_last_work())
        ):
            parts.applier.give_up_retries()
            parts.snapshot_manager.stop(left(0.3))
            parts.applier.queue.put(partial(do_last_work, parts))
            parts.applier.stop(left(0.8))
            if not parts.applier.ended and parts.extension.is_editable:
                log.warning(
                    "node %s may stop without a snapshot: its time ran out, or the caller of stop() can't wait, as in a"
                    " signal handler of a patched process",
                    self._label,
                )
        for name in HANG_MESSAGES:
            getattr(parts, name).end_soon()
        for name, message in HANG_MESSAGES.items():
            if not getattr(parts, name).wait_until_ended(left(0.3)):
                log.error("node %s: %s", self._label, message)
                if name == "applier":
                    parts.applier.drop_queue()
        if hasattr(parts, "lease_reads"):
            parts.lease_reads.publisher.stop_sharing(left(0.3))
        parts.log_writer.end_soon(last=parts.store_opener.close)
        if not parts.log_writer.wait_until_ended(left(0.8)):
            log.error("node %s: the log store hangs; its thread is abandoned", self._label)
        if hub is not None:
            self.hub = None
            self.release(left(1.0))
        flush_logs(min(left(1.0), time_limits.local_last_records_seconds))

    def _leave_hub(self, timeout_seconds: float) -> None:
        """End this node's work on the hub. Runs on the hub."""
        if hasattr(self.parts, "loop"):
            self.go_offline(timeout_seconds)
        elif hasattr(self.parts, "inbox"):  # the start failed before the components were connected
            self.parts.inbox.close()


def _explained(cause: BaseException) -> BaseException:
    """Return the cause of a failure, or a GeraftError that describes the cause if its own message is not
    informative."""
    if raised_by_signal_handler(cause):
        error = GeraftError(
            f"a signal handler raised {cause!r} inside work of the node or the app that must not be repeated: start the"
            " node again. To limit a call, use its timeout_seconds or gevent.Timeout"
        )
    elif not str(cause):
        error = GeraftError(repr(cause))
    else:
        return cause
    error.__cause__ = cause
    return error
