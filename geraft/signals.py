"""Events of a node as blinker signals. Separate threads send the signals after the events have happened.

    from geraft import signals

    def report(node, *, leader_id, term, **_):
        print(f"{leader_id} leads term {term}")

    signals.leader_changed.connect(report)

The sender is the RaftNode. The other arguments are keyword arguments, and later releases may add some: end your
signature in **_. Exceptions of receivers are logged. A receiver that blocks gets a queue of its own, and delays neither
the node nor other receivers. blinker holds receivers weakly, so keep a reference to each. While signals can't be
delivered to any receiver, the node queues the newest 10,000. docs/toolkit/signals.md has details.

`connect(report, sender=node)` receives the signals of one node only. If `store` is an object from geraft.open, you can
pass `sender=store.node`, which is an OpenedNode. The receiver then gets `store.node` as its first argument. This also
works if the node runs in another process. In that case, the sender is always the OpenedNode, and a receiver that blocks
delays the other receivers.

A leader that has sent the signal leader_lost may regain contact with a majority. It then sends leader_confirmed again.

A receiver that you connect while the node already runs still gets the latest role_changed, leader_changed and
configuration_changed. It also gets leader_confirmed, if the node has sent that signal and no leader_lost since. A
receiver must be a plain function: connect() refuses an `async def` with a RuntimeWarning.

`with signal.muted():` drops the signals of the events that happen on the node during the block, for all receivers of
this process. Signals of earlier events are still delivered, even during the block.
"""

from __future__ import annotations

import inspect
import math
import time
import warnings
from collections import deque
from collections.abc import Callable, Generator, Hashable
from itertools import count
from typing import Any, TypeVar
from weakref import ref

from blinker import ANY, NamedSignal, Namespace

__all__ = [
    "applied",
    "apply_failed",
    "apply_stuck",
    "committed",
    "configuration_changed",
    "disk_slow",
    "hub_stalled",
    "leader_changed",
    "leader_confirmed",
    "leader_lost",
    "lease_lost",
    "log_compacted",
    "node_started",
    "node_stopped",
    "node_stopping",
    "peer_caught_up",
    "peer_connected",
    "peer_lost",
    "role_changed",
    "snapshot_created",
    "snapshot_failed",
    "snapshot_fetch",
    "snapshot_installed",
    "state_diverged",
    "transfer_ended",
    "write_traced",
]

Receiver = TypeVar("Receiver", bound=Callable[..., Any])

AT_ONCE_SECONDS = 0.01
"""Time after connect() within which a garbage-collected receiver is assumed to have had no other reference."""
MUTED_PERIODS_MAX = 1_000
"""Number of muted() blocks whose times a signal keeps, for the events that another process reports late."""


class _Signal(NamedSignal):
    """A signal that keeps its receivers in the order of their connection, and warns about those that would never run.

    These are coroutine functions, and receivers without another reference, such as a lambda. blinker holds receivers
    weakly, and would drop such a receiver silently.
    """

    def __init__(self, name: str, doc: str) -> None:
        self._muted_since = math.inf
        self._muted_periods: deque[tuple[float, float]] = deque(maxlen=MUTED_PERIODS_MAX)
        super().__init__(name, doc)
        self._watched: dict[int, ref[Any]] = {}
        self._numbers: dict[object, int] = {}  # of the connections, by the keys of `receivers`
        self._count = count(1)

    @property
    def is_muted(self) -> bool:
        """Whether the signal is muted now. blinker's muted() sets this attribute."""
        return self._muted_since < math.inf

    @is_muted.setter
    def is_muted(self, is_muted: bool) -> None:
        since, now = self._muted_since, time.monotonic()
        if since < math.inf and not is_muted:
            self._muted_periods.append((since, now))
        self._muted_since = min(since, now) if is_muted else math.inf

    def _was_muted_at(self, moment: float) -> bool:
        """Return whether the signal was muted at this time of the monotonic clock, which all local processes share."""
        if moment >= self._muted_since:
            return True
        for since, until in reversed(self._muted_periods.copy()):
            if moment >= since:
                return moment <= until
        return False

    def connect(self, receiver: Receiver, sender: Any = ANY, weak: bool = True) -> Receiver:
        if inspect.iscoroutinefunction(receiver) or inspect.iscoroutinefunction(type(receiver).__call__):
            warnings.warn(
                f"{receiver!r} is not connected to {self.name}, because nothing would await it: connect a plain"
                " function, which may pass a coroutine to asyncio.run_coroutine_threadsafe",
                RuntimeWarning,
                stacklevel=2,
            )
            return receiver
        if not self._by_receiver.get(_key_of(receiver)):  # it is connected for no sender
            self._numbers[_key_of(receiver)] = next(self._count)
        if weak:
            held = receiver.__self__ if inspect.ismethod(receiver) else receiver
            key, receiver_key, clock = id(held), _key_of(receiver), time.monotonic
            soon = clock() + AT_ONCE_SECONDS

            # Uses no globals that may be gone: it can run while the interpreter shuts down.
            def collected(_: object) -> None:
                self._numbers.pop(receiver_key, None)
                if self._watched.pop(key, None) is not None and clock() < soon:
                    warnings.warn(
                        f"the receiver of {self.name} has no other reference, so it was garbage-collected and gets no"
                        " signals: keep a reference to it, or connect it with weak=False",
                        RuntimeWarning,
                        stacklevel=2,
                    )

            self._watched[key] = ref(held, collected)
        return super().connect(receiver, sender, weak)

    def disconnect(self, receiver: Callable[..., Any], sender: Any = ANY) -> None:
        self._watched.pop(id(receiver.__self__ if inspect.ismethod(receiver) else receiver), None)
        super().disconnect(receiver, sender)
        if sender is ANY:
            self._numbers.pop(_key_of(receiver), None)

    def receivers_for(self, sender: Any) -> Generator[Callable[..., Any]]:
        yield from sorted(super().receivers_for(sender), key=self._connection_number)

    def _connection_number(self, receiver: Callable[..., Any]) -> int:
        """Return a number that no other connection to this signal has or had."""
        return self._numbers.get(_key_of(receiver), 0)


def _key_of(receiver: Callable[..., Any]) -> Hashable:
    """Return the key of a receiver in Signal.receivers. Each access to a bound method creates a new object."""
    return (id(receiver.__func__), id(receiver.__self__)) if inspect.ismethod(receiver) else id(receiver)


_namespace = Namespace()


def _signal(name: str, doc: str) -> NamedSignal:
    made = _namespace[name] = _Signal(name, doc)
    return made


# Life of the node

node_started = _signal(
    "node_started",
    "The node is running and answers calls. Only the process that runs the node gets this signal. No arguments.",
)
node_stopping = _signal(
    "node_stopping",
    "stop() was called, or the node failed. Only the process that runs the node gets this signal. No arguments.",
)
node_stopped = _signal(
    "node_stopped",
    "The node has stopped, and every pending call has returned or raised. Only the process that runs the node gets"
    " this signal. cause: Exception, None if stop() was called.",
)
hub_stalled = _signal(
    "hub_stalled",
    "A part of the process is blocked (docs/toolkit/signals.md). Only the process that runs the node gets this"
    " signal. what: str, the blocked part, which is `hub` (the node's event loop, which sends the heartbeats), `app`"
    " (your event loop, in a process that gevent has patched), `interpreter` (all threads, because a C function"
    " holds the GIL) or `process` (all threads, because the process was suspended or got no CPU time); seconds:"
    ' float, the duration so far; stack: str, the stack trace of the blocking code, "" if unknown, as for `process`.',
)
disk_slow = _signal(
    "disk_slow",
    "A write to the log store is slow, and still running. Sent once for each write that has taken a second. seconds:"
    " float, the duration so far; size_bytes: int, the size of the written entries.",
)

# Leadership

role_changed = _signal(
    "role_changed",
    "The Raft role of the node changed. old_role, new_role: follower, pre_candidate, candidate or leader; term: int.",
)
leader_changed = _signal(
    "leader_changed",
    'The node learned of a new leader, or no longer knows of any leader. leader_id: str, "" if none is known; term:'
    " int.",
)
leader_confirmed = _signal(
    "leader_confirmed",
    "This node is the leader, and no other node can become the leader until this node has sent leader_lost. Only"
    " the process that runs the node gets this signal. It is delivered ahead of any other queued signals. term: int.",
)
leader_lost = _signal(
    "leader_lost",
    "Another node may soon become the leader, so stop any work that only the leader may do. Only the process that"
    " runs the node gets this signal. It is delivered ahead of any other queued signals. term: int; seconds_left:"
    " float, the time until another node can become the leader, or 0 if that time ran out while this process was"
    " suspended.",
)
transfer_ended = _signal(
    "transfer_ended",
    'A transfer of leadership from this node ended. target: str, the next leader, "" if no voter was suitable; error:'
    ' str, why the transfer failed, "" if it succeeded.',
)

# The log and the app

committed = _signal(
    "committed",
    "Entries were committed. One signal is sent for each batch of entries. If several of these signals queue up for"
    " a slow receiver, they are merged into one. After a restart, the node sends this signal again for the entries"
    " after its newest snapshot. A DiskRaftApp repeats only the entries that its stored state lacks. first_index,"
    " last_index: int, the range of log indexes, with both ends included.",
)
applied = _signal(
    "applied",
    "The app has applied a range of log entries, or has loaded a snapshot that includes them. If several of these"
    " signals queue up for a slow receiver, they are merged into one. After a restart, the node sends this signal"
    " again for the entries after its newest snapshot. A DiskRaftApp repeats only the entries that its stored state"
    " lacks. first_index, last_index: int, the range of log indexes, with both ends included.",
)
apply_failed = _signal(
    "apply_failed",
    "process_write or install_snapshot raised an exception and will be repeated. index: int; attempt: int, counted"
    " from 1; error: Exception.",
)
apply_stuck = _signal(
    "apply_stuck",
    "The app is stuck while applying a log entry. The signal is sent after five seconds. index: int; seconds: float,"
    " the duration so far; error: str, the reason as far as known.",
)
state_diverged = _signal(
    "state_diverged",
    "The state of the app differs from that of the majority or is damaged, so the node refuses reads. index: int, last"
    " applied entry; error: str, what happened and what to do.",
)
log_compacted = _signal(
    "log_compacted",
    "Entries covered by a snapshot were deleted from the log. If several of these signals queue up for a slow"
    " receiver, they are merged into one. index: int, the index of the last deleted entry.",
)

write_traced = _signal(
    "write_traced",
    'A traced write has completed a step on this node. The step "commit" occurs only on the leader. Only the'
    " process that runs the node gets this signal. step: commit, log_write or apply; index: int; context: bytes, the"
    " trace context from the Tracer; began, ended: float, Unix time.",
)

# Members

configuration_changed = _signal(
    "configuration_changed",
    "The node uses a new set of members. The log entry with this change may not be committed yet. voters, learners:"
    " dict of address by id; outgoing: dict of address by id, the old voters while several voters are being replaced;"
    " index: int, the log index of the change.",
)
peer_connected = _signal(
    "peer_connected",
    "The node has connected to another member. peer: str, the member's id; carrier: str, the kind of the connection.",
)
peer_lost = _signal(
    "peer_lost",
    "The connection to another member broke. The signal is also sent when a connection is closed because it is no"
    " longer needed. peer: str, the member's id; reason: str.",
)
peer_caught_up = _signal(
    "peer_caught_up",
    "This node is the leader, and a lagging member has received all committed entries. A new leader sends this"
    " signal for each member. peer: str, the member's id; index: int.",
)

# Snapshots

snapshot_created = _signal(
    "snapshot_created",
    "A snapshot was stored durably. This node either made the snapshot, or received it from the leader. The snapshot"
    " of a clean stop causes no signal. index, size_bytes: int.",
)
snapshot_failed = _signal(
    "snapshot_failed",
    "A snapshot could not be made, or its file can't be read. The log is unchanged. index: int; error: Exception.",
)
snapshot_fetch = _signal(
    "snapshot_fetch",
    "The node is receiving a snapshot from the leader. Sent a few times a second, and at the end. If several of"
    " these signals queue up for a slow receiver, they are merged into one. leader_id: str; index, fetched_bytes,"
    " size_bytes: int.",
)
snapshot_installed = _signal(
    "snapshot_installed",
    "The app has replaced its state by a snapshot from the leader. index, size_bytes: int.",
)

# Leases of processes

lease_lost = _signal(
    "lease_lost",
    "This process lost a lock or a similar item, because it could not renew its time-limited hold on the item. The"
    " sender is the object that held the item, such as the Lock. kind, name: str; token: Token.",
)
