"""Runs process_read, on threads of their own: it may hang."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

from geraft.app import RaftApp
from geraft.calls.requests import Call
from geraft.errors import GeraftError, ProposalDropped, ReadFailed, ReadTimeout
from geraft.rights import AccessRules
from geraft.runtime.key_authorizer import Judge
from geraft.threads.backends import NATIVE, Threads, pass_on
from geraft.threads.native import monotonic
from geraft.threads.pool import Pool
from geraft.threads.waiters import fail, finish
from geraft.threads.worker import END, Worker


class Readers:
    """Threads that run process_read, and nothing else: it may hang.

    What process_read raises stays with its caller. They take from one queue; where they are threads of a pool, each has
    its own, and gets its turn. judge: whose rules clients are held to; by default there are none.
    """

    CHUNK = 64
    """Reads that one thread takes together, and answers with one wake."""
    WAITING_MAX = 10_000
    """Such chunks in the queue; beyond them reads are dropped: process_read hangs, or is far too slow."""

    def __init__(
        self,
        app: RaftApp,
        threads: int,
        on_crash: Callable[[BaseException], None],
        pool: Pool | None = None,
        judge: Judge | None = None,
    ) -> None:
        self._app = app
        judge = judge or Judge()
        self._workers = [_Reader(app, on_crash, pool, judge) for _ in range(threads)]
        self._turns = itertools.cycle(self._workers)

    def start(self, threads: Threads = NATIVE) -> None:
        shared = threads.queue()
        for worker in self._workers:
            worker.start(threads, shared)

    def read(self, calls: list[Call]) -> None:
        queue = next(self._turns).queue
        if queue.qsize() >= self.WAITING_MAX:
            fail(calls, ProposalDropped("too many reads wait for process_read: try again later, or make it faster"))
            return
        for start in range(0, len(calls), self.CHUNK):
            queue.put(calls[start : start + self.CHUNK])
            queue = next(self._turns).queue

    @property
    def inside(self) -> bool:
        """Whether the caller runs on one of the threads."""
        return any(worker.inside for worker in self._workers)

    def end_soon(self) -> None:
        """Let the threads end once all that is queued is done. Never blocks."""
        for worker in self._workers:
            worker.end_soon()

    def wait_until_ended(self, timeout_seconds: float) -> bool:
        """After end_soon(): True once all threads have ended. The reads that none of them came to are dropped."""
        deadline = monotonic() + timeout_seconds
        ended = [worker.wait_until_ended(max(deadline - monotonic(), 0.0)) for worker in self._workers]
        if not all(ended):
            for worker in self._workers:
                worker.drop_queue()
        return all(ended)

    def stop(self, timeout_seconds: float) -> bool:
        """End the threads once all that is queued is done; True if they ended in time."""
        self.end_soon()
        return self.wait_until_ended(timeout_seconds)


class _Reader(Worker):
    def __init__(
        self,
        app: RaftApp,
        on_crash: Callable[[BaseException], None],
        pool: Pool | None,
        judge: Judge,
    ) -> None:
        super().__init__("geraft reader", on_crash, pool)
        self._app = app
        self._judge = judge
        self._shares = pool is None

    def _take(self, item: Any) -> bool:
        if item is END and self._shares:
            self.queue.put(END)  # for the other readers
        return super()._take(item)

    def drop(self, item: Any) -> None:
        if isinstance(item, list):
            fail(item, ReadTimeout("the node stopped before process_read came to the read: ask another one"))

    def work(self, item: Any) -> bool:
        calls: list[Call] = item
        judge = self._judge
        rules = judge.rules()
        if rules is not None:
            calls = self._allowed(calls, rules)
        answered: list[Call] = []
        values: list[bytes] = []
        process_read = self._app.process_read
        now = monotonic()
        for call in calls:
            if call.deadline < now:  # nobody waits any more, and others do
                fail([call], ReadTimeout("the read's time ran out before process_read came to it"))
                continue
            caller = call.caller
            account = caller.account if caller is not None else None
            began = monotonic() if account is not None else 0.0
            try:
                value = process_read(call.message)
                if not isinstance(value, bytes):
                    raise TypeError(f"process_read must give bytes, not {type(value).__name__}")
                values.append(value)
                answered.append(call)
            except GeraftError as error:
                fail([call], error)
            except BaseException as error:  # one that calls sys.exit() ends neither the thread nor the node
                failure = ReadFailed(f"process_read raised {error!r}")
                failure.__cause__ = error
                fail([call], failure)
                pass_on(error)
            if account is not None:
                account.took(monotonic() - began)
        if judge.rules() is not rules:  # what was read may have been written under the new ones
            allowed = set(self._allowed(answered, judge.rules()))
            values = [value for call, value in zip(answered, values, strict=True) if call in allowed]
            answered = [call for call in answered if call in allowed]
        finish(answered, values)
        return False

    def _allowed(self, calls: list[Call], rules: AccessRules | None) -> list[Call]:
        """The reads that their callers may do; the others are told so."""
        if rules is None:
            return calls
        allowed = []
        for call in calls:
            refusal = self._judge.refusal(rules, call)
            if refusal is None:
                allowed.append(call)
            else:
                fail([call], refusal)
        return allowed
