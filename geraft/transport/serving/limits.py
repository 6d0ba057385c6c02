"""Protection of a server from overload: limits on concurrent RPCs, a memory budget for requests and answers, and fair
scheduling among clients.

ConcurrencyLimit bounds how many RPCs of one kind are open at a time. Each kind has its own limit, so clients can
displace neither members nor health checks. An RPC is idle while the server waits for the caller to send its request or
to receive the answer. An idle RPC loses its slot to a new RPC, and is ended after a while.

MemoryBudget bounds the bytes of unanswered calls and of answers that wait to be received. Each stream has a share of
the budget. A share may grow as long as it is no larger than the free part of the budget. So one greedy stream leaves
half of the budget free, and two leave a third. A caller that needs little memory is still served while greedy ones are
rejected. All streams of an authenticated client have one share.

ClientUsage makes clients take turns. A client with many calls in progress is served for a while (its turn); then it
waits for twice as long while other clients are served. So that client takes less than half of the node's time, whatever
its calls cost. If no other client is active, a client may use the whole node.
"""

from __future__ import annotations

import ctypes
import math
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any
from weakref import WeakValueDictionary

from geraft.common.no_ops import return_empty_text
from geraft.config import Config
from geraft.errors import NodeFull
from geraft.security.identity import TlsIdentity
from geraft.threads.native import monotonic, native_lock, start_native_thread
from geraft.threads.waiters import Waiter, finish, sleep
from geraft.transport.protocol import failures
from geraft.transport.protocol.lazy_grpc import grpc
from geraft.transport.protocol.rpcs import Context

REQUEST_SECONDS = 15.0
"""Time limit for the arrival of a request."""
SMALL_REQUEST_SECONDS = 5.0
"""Time limit for the arrival of a request that fits into one packet."""
IDLE_SECONDS = 10.0
"""Time without calls after which a caller's stream is ended."""
UNTAKEN_SECONDS = 30.0
"""Time after which a caller that does not read its answers is disconnected."""
ABANDONED_BACKUP_SECONDS = 24 * 3600.0
"""Time without a read after which a backup is ended, so that it does not keep its snapshot on the disk for ever.

A pause is no sign of a dead reader: the reader takes nothing while it uploads a part, however slow its line is. The
pings of its connection detect a dead reader (grpc_server.PING_SECONDS).
"""
SLOWEST_BYTES = 32 * 1024
"""Minimum transfer rate, in bytes per second. A caller that transfers a large message in frames at this rate or faster
does not count as idle."""
TURN_SECONDS = 0.5
"""Minimum time for which a request keeps its slot while it is being received, even if other requests wait for a
slot."""
TURN_PAUSE_SECONDS = 0.01
"""Base interval at which a waiting request checks for a free slot. The interval grows with the number of waiting
requests per slot."""
WATCH_SECONDS = 1.0
"""Interval at which a server checks for idle RPCs."""

UNARY_CALLS_MAX = 256
LARGE_REQUESTS_MAX = 8
"""Maximum number of unary requests that are received at a time. This bounds the incomplete messages in memory."""
FAST_REQUESTS_MAX = 2
"""Maximum number of large requests that have been arriving for less than TURN_SECONDS.

The number is limited because gRPC assembles all messages in one thread, so large requests delay all other messages,
including those of members.
"""
QUESTIONS_MAX = 128
ADMIN_REQUESTS_MAX = 32
VOTES_MAX = 32
NEWCOMERS_MAX = 32
"""Maximum number of streams from peers that are not in the configuration or have not identified themselves yet."""
FORWARDERS_MAX = 64
PROCESSES_MAX = 256
"""Maximum number of streams from processes with many groups; each process has two."""
SNAPSHOTS_MAX = 16
BACKUPS_MAX = 4
HEALTH_MAX = 32
FEEDS_MAX = 64
"""Maximum number of feed consumers that wait at the node for new entries."""
SIGNALS_MAX = 64
"""Maximum number of attached processes that receive the node's signals."""
UNARY_CONNECTIONS_MAX = 512
"""Maximum number of connections for unary RPCs in frames. It exceeds the sum of the limits for those RPCs, so a new
connection always finds an idle one to evict."""


RESERVED = 8
"""Divisor for the reserved part of a ConcurrencyLimit: 1/RESERVED of its slots can be taken only by clients that
hold less than half of all slots."""


class ConcurrencySlot:
    """One RPC's slot within a ConcurrencyLimit.

    end: a function that ends the RPC; it must not block. It returns False if the RPC is being served and must continue.
    idle_since: the time since which the server has waited for the caller; None while the caller waits for the server.
    """

    __slots__ = ("_limit", "end", "owner", "idle_since")

    def __init__(self, limit: ConcurrencyLimit, end: Callable[[], bool | None], owner: str = "") -> None:
        self._limit = limit
        self.owner = owner
        self.end = end
        self.idle_since: float | None = monotonic()

    def release(self) -> None:
        """Free the slot when the RPC has ended. Idempotent."""
        self._limit.released(self)


class ConcurrencyLimit:
    """Limits the number of open RPCs of one kind. Each open RPC holds one slot.

    holds: a description of the RPCs, for the error message.
    patience_seconds: how long an RPC may be idle before it is ended. 0 means no limit while slots are free.
    grace_seconds: how long an RPC may be idle before a new RPC may evict it from its slot.
    new_max: the maximum number of slots that were taken within the last grace_seconds; 0 for no limit.
    turns: a second ConcurrencyLimit, for receiving requests. An RPC also holds a slot there until its request has
        arrived.
    """

    def __init__(
        self,
        holds: str,
        slots_max: int,
        *,
        patience_seconds: float = 0.0,
        grace_seconds: float = 0.0,
        new_max: int = 0,
        turns: ConcurrencyLimit | None = None,
    ) -> None:
        self._holds = holds
        self.slots_max = slots_max
        self._patience_seconds = patience_seconds
        self._grace_seconds = grace_seconds
        self._new_max = new_max
        self._turns = turns
        self._lock = native_lock()
        self._slots: set[ConcurrencySlot] = set()
        self._waiting_for_turn: set[ConcurrencySlot] = set()  # waiting for a slot of `turns`
        self._owned: Counter[str] = Counter()  # number of slots by owner

    def __len__(self) -> int:
        return len(self._slots)

    def acquire(self, end: Callable[[], bool | None], owner: str = "") -> ConcurrencySlot:
        """Take a slot, which counts as idle at first. If no slot is free, end an idle RPC.

        Call this only where gRPC may be used. Raises NodeFull.

        owner: the name of the authenticated client. A client that already holds half of the slots can't take the slots
        that are reserved for other clients (see RESERVED).
        """
        slot = ConcurrencySlot(self, end, owner)
        served: set[ConcurrencySlot] = set()
        while True:
            with self._lock:
                kept = self.slots_max // RESERVED if self._owned[owner] >= self.slots_max // 2 and owner else 0
                is_full = len(self._slots) >= self.slots_max - kept
                before = monotonic() - self._grace_seconds
                idle: list[ConcurrencySlot] = []
                if is_full or self._new_max:
                    idle = [each for each in self._slots - served if (each.idle_since or before + 1.0) <= before]
                admits_new = not self._new_max or len(self._slots) - len(idle) < self._new_max
                if admits_new and not is_full:
                    self._slots.add(slot)
                    if owner:
                        self._owned[owner] += 1
                    return slot
                if not admits_new or not idle:
                    raise NodeFull(f"{self.slots_max} {self._holds} are open, which is the limit: ask another member")
                longest = min(idle, key=lambda each: each.idle_since or 0.0)
            if longest.end() is False:
                served.add(longest)
            else:
                longest.release()

    def released(self, slot: ConcurrencySlot) -> None:
        with self._lock:
            if slot not in self._slots:
                return
            self._slots.remove(slot)
            if slot.owner:
                self._owned[slot.owner] -= 1
                if not self._owned[slot.owner]:
                    del self._owned[slot.owner]

    def end_idle(self) -> None:
        """End RPCs that have been idle for too long. Call this only where gRPC may be used. Must not block."""
        if self._turns is not None:
            self._turns.end_idle()
        if self._patience_seconds:
            before = monotonic() - self._patience_seconds
            with self._lock:
                idle = [slot for slot in self._slots if (slot.idle_since or before + 1.0) <= before]
            for slot in idle:
                slot.end()

    def unary(
        self,
        handler: Callable[[Any, grpc.ServicerContext], Any],
        request_deserializer: Callable[[bytes], Any] | None = None,
        response_serializer: Callable[[Any], bytes] | None = None,
        take: Callable[[Any, grpc.ServicerContext], Any] | None = None,
        owner_of: Callable[[grpc.ServicerContext], str] = return_empty_text,
    ) -> grpc.RpcMethodHandler[Any, Any]:
        """Return the gRPC handler of a unary call. `handler` runs in a slot of this limit once the request has
        arrived.

        The handler is registered for a stream of requests, although it reads only one. For a unary request, gRPC would
        wait without a time limit.

        take: a function that converts the request into the argument of `handler`. It runs before the next request is
            received, so that the memory of this request is freed first.
        owner_of: a function that returns the name of the client that the slot counts towards.
        """

        def serve(requests: Iterator[Any], context: grpc.ServicerContext) -> Any:
            slot = self.enter(context, owner=owner_of(context))
            # The slot is free once the handler has returned and the caller has received the answer or disconnected.
            holders = [1, 2]

            def leave() -> None:
                holders.pop()
                if not holders:
                    slot.release()

            if not context.add_callback(leave):
                leave()
            try:
                return handler(self.read(slot, requests, context, take), context)
            finally:
                slot.idle_since = monotonic()
                leave()

        return grpc.stream_unary_rpc_method_handler(serve, request_deserializer, response_serializer)

    def enter(
        self, context: grpc.ServicerContext, end: Callable[[], bool | None] | None = None, owner: str = ""
    ) -> ConcurrencySlot:
        """Take a slot for this RPC, or abort the RPC with NodeFull.

        end: a function that ends the RPC when it loses its slot (see ConcurrencySlot). By default the RPC is cancelled.
        """
        try:
            return self.acquire(end or context.cancel, owner)
        except NodeFull as full:
            failures.abort(context, full)
            raise

    def read(
        self,
        slot: ConcurrencySlot,
        requests: Iterator[Any],
        context: grpc.ServicerContext,
        take: Callable[[Any, grpc.ServicerContext], Any] | None = None,
    ) -> Any:
        """Receive and return the single request of an RPC. Afterwards the slot does not count as idle.

        take: a function that converts the request before it is returned; see `unary`.
        """
        turn = self._wait_for_turn(slot, context)
        try:
            request = next(requests, None)
            slot.idle_since = None
            if turn is not None:
                turn.idle_since = None
            if request is None:
                context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the call has no request")
            return take(request, context) if take is not None else request
        finally:
            if turn is not None:
                turn.release()

    def _wait_for_turn(self, slot: ConcurrencySlot, context: grpc.ServicerContext) -> ConcurrencySlot | None:
        """Block until a slot for receiving a large request is free."""
        if self._turns is None:
            return None
        slot.idle_since = None
        deadline = monotonic() + REQUEST_SECONDS
        try:
            while True:
                try:
                    turn = self._turns.acquire(context.cancel)
                    slot.idle_since = monotonic()
                    return turn
                except NodeFull as full:
                    if monotonic() > deadline or not context.is_active():
                        failures.abort(context, full)
                self._waiting_for_turn.add(slot)
                sleep(TURN_PAUSE_SECONDS * max(len(self._waiting_for_turn) / self._turns.slots_max, 1))
        finally:
            self._waiting_for_turn.discard(slot)


class ServerLimits:
    """All concurrency limits of one server, and its memory budget."""

    def __init__(self, config: Config) -> None:
        self.budget = MemoryBudget(int(max(config.waiting_bytes_max, 2 * config.message_bytes_max)))
        self.unary_share = self.budget.share()
        large = ConcurrencyLimit(
            "requests in transfer",
            LARGE_REQUESTS_MAX,
            patience_seconds=REQUEST_SECONDS,
            grace_seconds=TURN_SECONDS,
            new_max=FAST_REQUESTS_MAX,
        )
        clients_max = int(config.client_streams_max)
        self.clients = ConcurrencyLimit(
            "streams of busy clients (client_streams_max)", clients_max, patience_seconds=IDLE_SECONDS
        )
        self.forwarders = ConcurrencyLimit(
            "streams of members that forward calls", FORWARDERS_MAX, patience_seconds=IDLE_SECONDS
        )
        self.calls = ConcurrencyLimit("unary calls", UNARY_CALLS_MAX, grace_seconds=TURN_SECONDS, turns=large)
        self.questions = ConcurrencyLimit("questions", QUESTIONS_MAX, patience_seconds=SMALL_REQUEST_SECONDS)
        self.admin_requests = ConcurrencyLimit(
            "admin requests to the leader", ADMIN_REQUESTS_MAX, patience_seconds=SMALL_REQUEST_SECONDS
        )
        self.votes = ConcurrencyLimit("votes", VOTES_MAX, patience_seconds=SMALL_REQUEST_SECONDS)
        self.newcomers = ConcurrencyLimit("streams of unknown peers", NEWCOMERS_MAX)
        self.processes = ConcurrencyLimit("streams of other processes", PROCESSES_MAX)
        self.snapshots = ConcurrencyLimit("snapshot streams", SNAPSHOTS_MAX, patience_seconds=UNTAKEN_SECONDS)
        self.backups = ConcurrencyLimit("backups", BACKUPS_MAX, patience_seconds=ABANDONED_BACKUP_SECONDS)
        self.feeds = ConcurrencyLimit("feed consumers", FEEDS_MAX, patience_seconds=SMALL_REQUEST_SECONDS)
        self.signals = ConcurrencyLimit("signal receivers", SIGNALS_MAX, patience_seconds=SMALL_REQUEST_SECONDS)
        self.health = ConcurrencyLimit("health checks", HEALTH_MAX, patience_seconds=SMALL_REQUEST_SECONDS)
        self.unary_connections = ConcurrencyLimit(
            "connections for unary requests", UNARY_CONNECTIONS_MAX, patience_seconds=UNTAKEN_SECONDS
        )
        self._all = [limit for limit in vars(self).values() if isinstance(limit, ConcurrencyLimit)]

    def share_for(self, identity: TlsIdentity | None) -> BudgetShare:
        """Share of the memory budget for a stream of this identity."""
        client = client_for_quotas(identity)
        return self.budget.share(self.budget.account(client) if client else None)

    @property
    def slots_max(self) -> int:
        """Total number of slots for RPCs, each of which may need a thread."""
        return sum(limit.slots_max for limit in self._all if limit is not self.unary_connections)

    def end_idle(self) -> None:
        """End idle RPCs. Called every WATCH_SECONDS, where gRPC may be used; must not block."""
        for limit in self._all:
            limit.end_idle()
        self.budget.trim()


CALL_BYTES = 1024
"""Approximate memory that a call with a small answer needs in addition to its message. An answer up to this size
needs no separate reservation in the memory budget."""
BUDGET_EXHAUSTED = (
    "the node's memory for waiting calls and answers is used up (waiting_bytes_max): try again in a moment"
)
TRIM_BYTES = 32 * 1024 * 1024
"""Threshold above which the process returns free memory to the operating system.

Memory is returned if the reserved bytes exceeded the threshold and most of them were released since. It is also
returned if the rejected reservations add up to more than the threshold.
"""
LARGE_BYTES = 1024 * 1024
"""Size from which a rejected reservation counts towards TRIM_BYTES. It counts because the rejected answer had
already been allocated."""


class MemoryBudget:
    """Memory for the calls and answers of all callers of one server. Safe in any thread."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._lock = native_lock()
        self._held_bytes = 0
        self._most_bytes = 0
        self._refused_bytes = 0
        self._accounts: WeakValueDictionary[str, ClientUsage] = WeakValueDictionary()
        self._forwarded_at = -math.inf

    def trim(self) -> None:
        """Return free memory to the system if much was released recently. Called periodically; never blocks.

        Without this, fragmentation would make glibc keep several times as much memory as was reserved.
        """
        was_held = self._most_bytes > TRIM_BYTES and self._held_bytes < self._most_bytes // 4
        if was_held or self._refused_bytes > TRIM_BYTES:
            self._most_bytes, self._refused_bytes = self._held_bytes, 0
            start_native_thread(_trim, name="geraft memory")

    @property
    def held_bytes(self) -> int:
        """Total of all shares."""
        return self._held_bytes

    def note_forwarding(self) -> None:
        """Record that calls are being forwarded to another server. Other clients may be active on that server, so a
        client can't count as the only active one. Safe in any thread."""
        self._forwarded_at = monotonic()

    def _are_others_active(self, account: ClientUsage, now: float) -> bool:
        """Whether any other client has calls in progress."""
        return self._held_bytes > account.held_bytes or now - self._forwarded_at < OTHERS_SECONDS

    def share(self, account: ClientUsage | None = None) -> BudgetShare:
        """Return a new, empty share of the budget.

        account: the ClientUsage of the authenticated client that the share belongs to.
        """
        return BudgetShare(self, account)

    def account(self, client: str) -> ClientUsage:
        """Return the ClientUsage of a client. It is kept as long as something references it."""
        with self._lock:
            account = self._accounts.get(client)
            if account is None:
                account = self._accounts[client] = ClientUsage(self._are_others_active)
            return account


class BudgetShare:
    """The part of the memory budget that one stream has reserved. The stream must release all of it again. Safe in
    any thread."""

    __slots__ = ("_budget", "account", "held_bytes")

    def __init__(self, budget: MemoryBudget, account: ClientUsage | None = None) -> None:
        self._budget = budget
        self.account = account
        self.held_bytes = 0

    def reserve(self, size_bytes: int) -> bool:
        """Reserve size_bytes. Returns False and reserves nothing if too little memory would remain for other shares."""
        budget, account = self._budget, self.account
        with budget._lock:
            held_bytes = self.held_bytes if account is None else account.held_bytes
            if held_bytes + size_bytes > budget.bytes_max - budget._held_bytes:
                if size_bytes >= LARGE_BYTES:
                    budget._refused_bytes += size_bytes
                return False
            self.held_bytes += size_bytes
            if account is not None:
                account.held_bytes += size_bytes
            budget._held_bytes += size_bytes
            if budget._held_bytes > budget._most_bytes:
                budget._most_bytes = budget._held_bytes
            return True

    def reservation_bytes_max(self, held_bytes: int) -> int:
        """Return the most that this share can reserve while it holds held_bytes, and all other shares hold nothing."""
        return self._budget.bytes_max - 2 * held_bytes

    def reserve_until_end(self, size_bytes: int, context: Context) -> bool:
        """Reserve size_bytes until the RPC ends. Returns False if there is too little memory, or if the RPC has
        ended."""
        if not self.reserve(size_bytes):
            return False
        if context.add_callback(lambda: self.release(size_bytes)):
            return True
        self.release(size_bytes)
        return False

    def release(self, size_bytes: int) -> None:
        """Release size_bytes that were reserved earlier."""
        budget, account = self._budget, self.account
        with budget._lock:
            self.held_bytes -= size_bytes
            if account is not None:
                account.held_bytes -= size_bytes
            budget._held_bytes -= size_bytes
        if account is not None and account.line:
            account.wake_next_waiter()


def answer_bytes(answer: object) -> int:
    """Return the memory that a call's answer needs in addition to the call's own reservation."""
    return len(answer) if type(answer) is bytes and len(answer) > CALL_BYTES else 0


def _trim() -> None:
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # only glibc has it
    if trim is not None:
        trim(0)


WINDOW_BYTES = 128 * 1024
"""Total size of a client's calls in progress above which the client has to take turns with other clients. This is
enough for some hundred small calls with their answers."""
ALONE_BYTES = 4 * 1024 * 1024
"""Maximum total size of a client's calls in progress while no other client is active. A limit is needed because a
client that becomes active has to wait for all these calls."""
READS_SECONDS = 0.005
"""Limit for one client's reads in progress, measured as the estimated time that the app needs for all of them."""
READS_MAX = 32
"""Maximum number of reads that one client may have in progress. It applies in addition to READS_SECONDS, because
reads may take longer than estimated."""
CLIENT_TURN_SECONDS = 0.02
"""Minimum time for which a client that exceeds its limit is served before it has to pause for other clients."""
PAUSE_FACTOR = 2.0
"""Length of a busy client's pause, as a multiple of the time for which it was just served."""
READ_PAUSE_FACTOR = 8.0
"""Length of a client's pause after a slow read, as a multiple of the read's duration. It is higher than
PAUSE_FACTOR, because the answer causes further work."""
PAUSE_SECONDS_MAX = 0.5
"""Longest pause of a client. Pauses are computed from measured times, which are too high if something else has
delayed the node."""
OTHERS_SECONDS = 0.25
"""Time after its last call for which a client still counts as active, because it is probably about to call again."""
LONG_SECONDS = 0.001
"""Duration above which a read counts as slow, so that the client has to pause afterwards."""
LOOK_SECONDS = 0.05
IN_LINE_SECONDS = 0.4
"""Interval at which a waiting connection checks whether it may continue, in case it is not woken. The first
connection in the queue checks every LOOK_SECONDS instead."""


class ClientUsage:
    """Tracks the calls that one client has in progress over all its connections, and pauses a busy client so that
    other clients are served.

    held_bytes: the total size of the client's shares of the memory budget.
    are_others_active: a function that returns whether another client is active.
    """

    __slots__ = (
        "__weakref__",
        "_full_at",
        "_full_since",
        "_is_alone",
        "_lock",
        "_others_at",
        "_are_others_active",
        "_read_seconds",
        "_pauses_until",
        "held_bytes",
        "line",
        "reads",
    )

    def __init__(self, are_others_active: Callable[[ClientUsage, float], bool]) -> None:
        self._lock = native_lock()
        self.held_bytes = 0
        self.reads = 0
        """Reads that were submitted and have no answer yet."""
        self._read_seconds = READS_SECONDS  # moving average of the time that one read of this client takes
        self._are_others_active = are_others_active
        self._is_alone = False
        self._others_at = 0.0  # when another client was last seen active
        self._full_since = 0.0  # start of the current turn
        self._full_at = 0.0
        self._pauses_until = 0.0
        self.line: deque[Waiter] = deque()
        """Queue of the client's connections that wait until the client may submit calls again."""

    def is_others_turn(self) -> bool:
        """Return whether this client has to wait, because it is the turn of other clients. Safe in any thread."""
        now = monotonic()
        if self._are_others_active(self, now):
            self._others_at = now
        self._is_alone = now - self._others_at > OTHERS_SECONDS
        if self._is_alone:
            self._full_since = 0.0
            return self._is_full
        if now < self._pauses_until:
            return True
        if self._is_full:
            self._full_since = self._full_since or now
            self._full_at = now
            return True
        if not self._full_since:
            return False
        if now - self._full_at > CLIENT_TURN_SECONDS:
            self._full_since = 0.0
            return False
        had_seconds = now - self._full_since
        if had_seconds < CLIENT_TURN_SECONDS:
            return False
        self._full_since = 0.0
        self._pauses_until = now + min(PAUSE_FACTOR * had_seconds, PAUSE_SECONDS_MAX)
        return True

    @property
    def _is_full(self) -> bool:
        return self.held_bytes >= (ALONE_BYTES if self._is_alone else WINDOW_BYTES)

    def count_reads(self, more: int) -> None:
        """Add `more`, which may be negative, to the number of reads in progress."""
        with self._lock:
            self.reads += more

    @property
    def reads_slowly(self) -> bool:
        """Return whether this client's reads are so slow or so many that each read must first call wait_for_turn."""
        return self._read_seconds > LONG_SECONDS / 2 or self.reads >= READS_MAX

    @property
    def has_enough_reads(self) -> bool:
        """Return whether the client has reached its limit of reads in progress, so that its next read must wait."""
        return self.reads > 0 and (self.reads * self._read_seconds >= READS_SECONDS or self.reads >= READS_MAX)

    def took(self, seconds: float) -> None:
        """Record the time that the app took for a read, or that the server took to send an answer. Safe in any
        thread."""
        self._read_seconds = max(seconds, 0.9 * self._read_seconds)  # a slow read is seldom the only one
        if seconds > LONG_SECONDS:
            now = monotonic()
            rest_seconds = READ_PAUSE_FACTOR * seconds
            self._pauses_until = min(max(self._pauses_until, now) + rest_seconds, now + PAUSE_SECONDS_MAX)

    def wait_for_turn(self, is_waited_for: Callable[[], bool], *, to_read: bool = False) -> None:
        """Block the calling thread or greenlet until the client may submit its next call.

        is_waited_for: a function that returns whether the caller is still waiting. It is called at least twice a
            second, and the wait ends if it returns False.
        to_read: True if the next call is a read.
        """
        while (self.is_others_turn() or (to_read and self.has_enough_reads)) and is_waited_for():
            waiter = Waiter()
            is_first = not self.line
            self.line.append(waiter)
            waiter.wait(max(self._pauses_until - monotonic(), LOOK_SECONDS if is_first else IN_LINE_SECONDS))
            with suppress(ValueError):
                self.line.remove(waiter)
        if self.line:
            self.wake_next_waiter()  # another one may fit as well

    def wake_next_waiter(self) -> None:
        """Wake the client's next waiting connection if the client is below its limits. Called when calls were
        answered, in any thread."""
        if not self._is_full and not self.has_enough_reads:
            with suppress(IndexError):  # another thread took it
                finish([self.line.popleft()], [None])


def client_for_quotas(identity: TlsIdentity | None) -> str:
    """Return the client name under which an identity's load on the server is counted.

    Returns "" for unauthenticated callers. Also returns "" for members, because they forward the calls of many clients.
    """
    return identity.name if identity is not None and not identity.is_member else ""
