"""BatchSender: sends commands whose callers do not wait, in batches and in the order of the calls."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from geraft.errors import CommandFailed, GeraftError, ProposalDropped
from geraft.objects.calls import BATCH_CALLS_MAX, pack_batch, read_answer
from geraft.objects.command_future import CommandFuture
from geraft.threads.native import monotonic, native_lock, start_native_thread

BATCH_BYTES = 256 * 1024
"""Maximum size of the calls that are sent as one log entry."""
WAITING_BYTES_MAX = 16 * 1024 * 1024
"""Maximum total size of the pending calls. Above this size, a caller blocks until some of the calls have been
answered."""


class _QueuedCall(NamedTuple):
    """A call that waits to be sent.

    confirm: a function that returns the encoded call in a version that the cluster can run, or raises if there is no
    such version.
    """

    call: bytes
    confirm: Callable[[], bytes]
    until: float
    later: CommandFuture[Any]


class BatchSender:
    """Sends the pending calls in a thread, which runs only while calls are pending.

    The calls that are pending at the same time share one log entry.
    """

    def __init__(self, apply: Callable[..., bytes], timeout_seconds: float) -> None:
        self._apply = apply
        self._timeout_seconds = timeout_seconds
        self._calls: deque[_QueuedCall] = deque()
        self._bytes = 0
        self._lock = native_lock()
        self._at_work = False
        self._work: CommandFuture[None] = CommandFuture()
        """A future that completes when no call is pending. It is replaced each time the sending thread starts."""
        self.pid = os.getpid()
        """The id of the process that created the sender. A forked child can't use it: the thread is missing there, and
        the lock may be held.
        """

    def send(self, call: bytes, confirm: Callable[[], bytes]) -> CommandFuture[Any]:
        later: CommandFuture[Any] = CommandFuture()
        waiting = _QueuedCall(call, confirm, monotonic() + self._timeout_seconds, later)
        with self._lock:
            self._calls.append(waiting)
            self._bytes += len(call)
            too_much = self._calls[0] if self._bytes > WAITING_BYTES_MAX else None
            begins, self._at_work = not self._at_work, True
            if begins:
                self._work = CommandFuture()
        if begins:
            try:
                start_native_thread(self._run, name="geraft later")
            except GeraftError as error:
                self._drop(error)
        if too_much is not None:
            too_much.later.wait(self._timeout_seconds)
        return later

    def finish(self) -> None:
        """Block until all calls have been answered, for at most the time limit of a call."""
        with self._lock:
            work = self._work if self._at_work else None
        if work is not None:
            work.wait(self._timeout_seconds)

    def _run(self) -> None:
        while calls := self._take():
            try:
                self._send(calls)
            except BaseException as error:
                for waiting in calls:
                    if not waiting.later.done:
                        waiting.later.end(None, error)

    def _take(self) -> list[_QueuedCall]:
        """Remove and return the next batch of pending calls. An empty batch makes the sending thread exit."""
        taken: list[_QueuedCall] = []
        size_bytes = 0
        with self._lock:
            while self._calls and len(taken) < BATCH_CALLS_MAX:
                size_bytes += len(self._calls[0].call)
                if taken and size_bytes > BATCH_BYTES:
                    break
                taken.append(self._calls.popleft())
            self._bytes -= sum(len(waiting.call) for waiting in taken)
            if not taken:
                self._at_work = False
                self._work.end(None)
        return taken

    def _send(self, calls: list[_QueuedCall]) -> None:
        while ready := [(call, waiting) for waiting in calls if (call := self._confirmed(waiting))]:
            calls = [waiting for _, waiting in ready]
            packed = pack_batch([call for call, _ in ready])
            try:
                answer = self._apply(packed, timeout_seconds=max(calls[0].until - monotonic(), 0.0))
                outcomes = read_answer(answer)
            except CommandFailed as error:  # none of the batch was applied: send the others again
                failed = calls.pop(error.position)
                failed.later.end(None, error)
                continue
            for waiting, outcome in zip(calls, outcomes, strict=True):
                if isinstance(outcome, GeraftError):
                    waiting.later.end(None, outcome)
                else:
                    waiting.later.end(outcome)
            return

    def _confirmed(self, waiting: _QueuedCall) -> bytes:
        """Return the bytes to send for a call. If its time limit has passed or the cluster can't run it, fail its
        future and return b"".
        """
        try:
            call = waiting.confirm()
            if waiting.until <= monotonic():
                raise ProposalDropped("the time limit of the call passed before it could be sent")
        except GeraftError as error:
            waiting.later.end(None, error)
            return b""
        return call

    def _drop(self, error: GeraftError) -> None:
        with self._lock:
            calls, self._calls = list(self._calls), deque()
            self._at_work, self._bytes = False, 0
            self._work.end(None)
        for waiting in calls:
            waiting.later.end(None, error)
