"""ReadWorkers: threads that run process_read for callers."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

from geraft.app import RaftApp
from geraft.calls.requests import Call
from geraft.common.read_deadline import start_deadline
from geraft.errors import GeraftError, ProposalDropped, ReadFailed, ReadTimeout
from geraft.rights import AccessRules
from geraft.runtime.applying.read_gate import ReadGate
from geraft.runtime.key_authorizer import KeyAuthorizer
from geraft.runtime.reads.passing_reads import PassingReads
from geraft.threads.backends import NATIVE_THREADS, ThreadBackend
from geraft.threads.native import monotonic
from geraft.threads.pool import ThreadPool
from geraft.threads.signal_handlers import forward_exit
from geraft.threads.waiters import fail, finish
from geraft.threads.worker import END, WorkerThread

AT_A_TIME_BYTES = 1024 * 1024
"""Size of collected answers above which they are sent before the next read begins.

This bounds the memory that answers take. Callers may be slow to receive them, and the node may reject them
(waiting_bytes_max).
"""


class ReadWorkers:
    """Threads that run nothing but process_read, because that may hang.

    An exception of process_read goes to the caller of the read. Native threads share one queue. Threads of a pool each
    have their own queue, and get reads in round-robin order.

    key_authorizer: the component that enforces the clients' access rules. By default there are no rules.
    gate: the gate through which the app is read. By default it is always open.
    """

    CHUNK = 64
    """Number of reads that a thread takes at a time, and answers with a single wake-up."""
    WAITING_MAX = 10_000
    """Maximum number of chunks of reads in the queue. Further reads are rejected, because process_read must be
    hanging or far too slow."""

    def __init__(
        self,
        app: RaftApp,
        threads: int,
        on_crash: Callable[[BaseException], None],
        pool: ThreadPool | None = None,
        key_authorizer: KeyAuthorizer | None = None,
        gate: ReadGate | None = None,
    ) -> None:
        self.gate = gate = gate or ReadGate(app)
        key_authorizer = key_authorizer or KeyAuthorizer()
        self._queued: dict[int, list[Call]] = {}
        """The chunks in the queues, by their id(). The thread that removes a chunk from this dict answers it."""
        self._workers = [_ReadWorker(gate, on_crash, pool, key_authorizer, self._queued) for _ in range(threads)]
        self._turns = itertools.cycle(self._workers)

    def start(self, threads: ThreadBackend = NATIVE_THREADS) -> None:
        shared = threads.queue()
        for worker in self._workers:
            worker.start(threads, shared)

    def read(self, calls: list[Call]) -> None:
        queue = next(self._turns).queue
        if queue.qsize() >= self.WAITING_MAX:
            fail(calls, ProposalDropped("too many reads wait for process_read: try again later, or make it faster"))
            return
        for start in range(0, len(calls), self.CHUNK):
            chunk = calls[start : start + self.CHUNK]
            self._queued[id(chunk)] = chunk
            queue.put(chunk)
            queue = next(self._turns).queue

    def fail_late(self, now: float) -> None:
        """Fail the reads that no thread has taken by their deadline, so that their callers can ask another member."""
        for key, chunk in self._queued.copy().items():
            if all(call.deadline < now for call in chunk) and self._queued.pop(key, None) is not None:
                fail(chunk, ReadTimeout("the read timed out before process_read got it"))

    def read_past(self, reads: PassingReads) -> None:
        """Queue the reads if there is room. The caller must claim them if no thread does."""
        queue = next(self._turns).queue
        if queue.qsize() < self.WAITING_MAX:
            queue.put(reads)

    @property
    def inside(self) -> bool:
        """Whether the current thread is one of the read workers."""
        return any(worker.inside for worker in self._workers)

    def end_soon(self) -> None:
        """End the threads after all queued reads. Never blocks."""
        for worker in self._workers:
            worker.end_soon()

    def wait_until_ended(self, timeout_seconds: float) -> bool:
        """Wait for the threads after end_soon, and return whether all have ended in time. If not, queued reads are
        dropped."""
        deadline = monotonic() + timeout_seconds
        ended = [worker.wait_until_ended(max(deadline - monotonic(), 0.0)) for worker in self._workers]
        if not all(ended):
            for worker in self._workers:
                worker.drop_queue()
        return all(ended)

    def stop(self, timeout_seconds: float) -> bool:
        """End the threads after all queued reads; True if they ended in time."""
        self.end_soon()
        return self.wait_until_ended(timeout_seconds)


class _ReadWorker(WorkerThread):
    def __init__(
        self,
        gate: ReadGate,
        on_crash: Callable[[BaseException], None],
        pool: ThreadPool | None,
        key_authorizer: KeyAuthorizer,
        queued: dict[int, list[Call]],
    ) -> None:
        super().__init__("geraft reader", on_crash, pool)
        self._gate = gate
        self._key_authorizer = key_authorizer
        self._queued = queued
        self._shares = pool is None

    def _take(self, item: Any) -> bool:
        if item is END and self._shares:
            self.queue.put(END)  # for the other threads of the queue
        return super()._take(item)

    def drop(self, item: Any) -> None:
        fail(self._claim(item), ReadTimeout("the node stopped before process_read got the read: ask another node"))

    def _claim(self, item: Any) -> list[Call]:
        return item.claim() if isinstance(item, PassingReads) else self._queued.pop(id(item), [])

    def work(self, item: Any) -> bool:
        is_passing = isinstance(item, PassingReads)
        calls = self._claim(item)
        key_authorizer = self._key_authorizer
        rules = key_authorizer.rules()
        if rules is not None:
            calls = self._allowed(calls, rules)
        answered: list[Call] = []
        values: list[bytes] = []
        size_bytes = 0
        process_read: Callable[[bytes], bytes | None] = item.read if is_passing else self._gate.read
        now = monotonic()
        for call in calls:
            if call.deadline < now:  # its caller has stopped waiting
                fail([call], ReadTimeout("the read timed out before process_read got it"))
                continue
            start_deadline.set(call.deadline)
            caller = call.caller
            account = caller.account if caller is not None else None
            began = monotonic() if account is not None else 0.0
            try:
                value = process_read(call.message)
                if isinstance(value, bytes):
                    values.append(value)
                    answered.append(call)
                    size_bytes += len(value)
                elif is_passing:
                    item.hand_back(call)
                else:
                    raise TypeError(f"process_read must return bytes, not {type(value).__name__}")
            except GeraftError as error:
                fail([call], error)
            except BaseException as error:  # sys.exit() in process_read must end neither the thread nor the node
                if forward_exit(error):
                    fail([call], ReadTimeout("a signal handler ends the program: ask another node"))
                else:
                    failure = ReadFailed(f"process_read raised {error!r}")
                    failure.__cause__ = error
                    fail([call], failure)
            if account is not None:
                account.took(monotonic() - began)
            if size_bytes > AT_A_TIME_BYTES:
                self._answer(answered, values, rules)
                answered, values, size_bytes, value = [], [], 0, b""
        start_deadline.set(None)
        self._answer(answered, values, rules)
        return False

    def _answer(self, answered: list[Call], values: list[bytes], rules: AccessRules | None) -> None:
        """Send the answers, except for reads that a change of the access rules has forbidden while they ran."""
        key_authorizer = self._key_authorizer
        if key_authorizer.rules() is not rules:  # the values may have been written after the new rules
            allowed = set(self._allowed(answered, key_authorizer.rules()))
            values = [value for call, value in zip(answered, values, strict=True) if call in allowed]
            answered = [call for call in answered if call in allowed]
        finish(answered, values)

    def _allowed(self, calls: list[Call], rules: AccessRules | None) -> list[Call]:
        """Return the reads that the access rules permit, and fail the others."""
        if rules is None:
            return calls
        allowed = []
        for call in calls:
            refusal = self._key_authorizer.refusal(rules, call)
            if refusal is None:
                allowed.append(call)
            else:
                fail([call], refusal)
        return allowed
