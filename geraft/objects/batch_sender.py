"""BatchSender: sends commands whose callers do not wait, in batches and in the order of the calls."""

from __future__ import annotations

import os
import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

from geraft.calls.pending import register_sender
from geraft.calls.request_writes import RecordedWrite
from geraft.common.logs import Logger
from geraft.errors import CommandFailed, GeraftError, OutcomeUnknown, Rejected
from geraft.objects.calls import BATCH_CALLS_MAX, pack_batch, read_answer
from geraft.objects.command_future import CommandFuture
from geraft.threads.native import monotonic, native_lock, start_native_thread

log = Logger(__name__)

BATCH_BYTES = 256 * 1024
"""Maximum size of the calls that are sent as one log entry."""
FIRST_BATCH_CALLS = 16
BATCH_TIME_SHARE = 0.25
"""The share of its time limit that a batch should take. Slow commands therefore travel in smaller batches."""
WAITING_BYTES_MAX = 16 * 1024 * 1024
"""Maximum total size of the pending calls. Above this size, a caller blocks until some of the calls have been
answered."""


def _is_daemonic() -> bool:
    """Return whether this is a daemonic child of multiprocessing, which its parent may terminate at any time."""
    current_process = getattr(sys.modules.get("multiprocessing"), "current_process", None)
    return current_process is not None and bool(current_process().daemon)


class _QueuedCall(NamedTuple):
    """A call that waits to be sent.

    confirm: a function that returns the encoded call in a version that the cluster can run, or raises if there is no
    such version.
    """

    call: bytes
    confirm: Callable[[], bytes]
    later: CommandFuture[Any]


class BatchSender:
    """Sends the pending calls in a thread, which runs only while calls are pending.

    The calls that are pending at the same time share one log entry. No caller holds a lock that the thread waits for,
    because a signal handler may interrupt the caller, and stop the node.

    cluster: the node or client whose stop waits for the calls.
    writer: that node or client, or its session.
    timeout_seconds: the time limit of each batch, which begins when the batch is sent.
    """

    def __init__(self, cluster: object, writer: Any, timeout_seconds: float) -> None:
        self.cluster = cluster
        self._writer = writer
        self._calls_max = FIRST_BATCH_CALLS
        self._awaited: CommandFuture[Any] | None = None
        """The last call for which finish() has begun to wait."""
        self._is_app_silent = False
        self._timeout_seconds = timeout_seconds
        self._calls: deque[_QueuedCall] = deque()
        """The pending calls. A call stays here until its batch has ended."""
        self._queued_bytes = 0
        self._ended_bytes = 0
        self._sending = native_lock()  # held while the thread runs
        self._answered_at = 0.0
        self._abandoned: CommandFuture[Any] | None = None
        """The last call for which finish() has ceased to wait."""
        self._is_daemonic = _is_daemonic()
        self.pid = os.getpid()
        """The id of the process that created the sender. A forked child can't use it, as it lacks the thread."""
        register_sender(self)

    def send(
        self, name: str, call: bytes, confirm: Callable[[], bytes], recorded: RecordedWrite | None = None
    ) -> CommandFuture[Any]:
        """Queue a call, and return its future. ClusterLink.send describes the arguments.

        In a daemonic process, this waits for the call: the end of `with Pool()` would not let the process send it.
        """
        later: CommandFuture[Any] = CommandFuture(name)
        later._recorded = recorded
        size_bytes = len(call)
        self._queued_bytes += size_bytes
        self._calls.append(_QueuedCall(call, confirm, later))
        self._start_thread()
        if self._is_daemonic:
            later.wait()
        elif self._queued_bytes - self._ended_bytes > WAITING_BYTES_MAX:
            with suppress(IndexError):
                self._calls[0].later.wait(self._timeout_seconds)
        return later

    def finish(self, began_at: float, deadline: float) -> None:
        """Wait for the present calls; see BackgroundSender. Logs an error if some of them remain."""
        try:
            last = self._awaited = self._calls[-1].later
        except IndexError:
            return
        self._start_thread()
        while not last.done and last is not self._abandoned:
            # A batch may need its time limit twice: to ask for the cluster's commands, and to be written.
            until = min(max(began_at, self._answered_at) + 2 * self._timeout_seconds, deadline)
            if monotonic() < until:
                last.wait(until - monotonic())
            else:
                self._abandoned = last
                log.error("%d calls of later() have no answer at the stop, and may be lost", len(self._calls))

    def _start_thread(self) -> None:
        while self._calls and self._sending.acquire(False):
            try:
                start_native_thread(self._run, name="geraft later")
                return
            except GeraftError as error:
                self._end(list(self._calls), error)
                self._sending.release()

    def _run(self) -> None:
        while self._calls:
            self._send_next_batch()
        self._is_app_silent = False
        self._sending.release()
        self._start_thread()  # for a call that was queued just before the release

    def _send_next_batch(self) -> None:
        calls = [self._calls[0]]
        size_bytes = len(calls[0].call)
        for place in range(1, min(len(self._calls), self._calls_max)):
            size_bytes += len(self._calls[place].call)
            if size_bytes > BATCH_BYTES:
                break
            calls.append(self._calls[place])
        try:
            self._send(calls)
        except BaseException as error:
            self._end(calls, error)
            self._calls_max = BATCH_CALLS_MAX  # in an outage, small batches would each wait for their time limit
        else:
            self._end(calls, None)

    def _end(self, calls: list[_QueuedCall], error: BaseException | None) -> None:
        """Remove the first calls from the queue. Those without an answer fail with the error."""
        for waiting in calls:
            if not waiting.later.done:
                waiting.later.end(None, error)
            self._calls.popleft()
            self._ended_bytes += len(waiting.call)

    def _send(self, calls: list[_QueuedCall]) -> None:
        while ready := [(call, waiting) for waiting in calls if (call := self._confirmed(waiting))]:
            calls = [waiting for _, waiting in ready]
            answer = self._write([call for call, _ in ready])
            try:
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

    def _write(self, calls: list[bytes]) -> bytes:
        """Write the calls as one entry, and return its answer.

        If the app does not answer during a stop, the calls are only committed, and take effect when it continues. In a
        patched process, a signal handler that stops the node keeps the app from running.
        """
        began_at = monotonic()
        if self._is_app_silent and self._awaited is not None and not self._awaited.done:
            self._writer.commit(pack_batch(calls), timeout_seconds=self._timeout_seconds)
            self._answered_at = monotonic()
            raise OutcomeUnknown("the call is committed, but the stop could not wait for its result")
        try:
            answer: bytes = self._writer.apply(pack_batch(calls), timeout_seconds=self._timeout_seconds)
        except OutcomeUnknown:
            self._is_app_silent = monotonic() - began_at > self._timeout_seconds / 2  # a failover ends a call sooner
            raise
        self._is_app_silent = False
        self._answered_at = monotonic()
        calls_per_second = len(calls) / max(self._answered_at - began_at, 1e-6)
        self._calls_max = int(min(1 + calls_per_second * self._timeout_seconds * BATCH_TIME_SHARE, BATCH_CALLS_MAX))
        return answer

    def _confirmed(self, waiting: _QueuedCall) -> bytes:
        """Return the bytes to send for a call. If the cluster can't run it, fail its future and return b"".

        Raises if the cluster does not answer, so that not each call of the batch waits for it in turn.
        """
        try:
            return waiting.confirm()
        except Rejected as error:
            waiting.later.end(None, error)
            return b""
