"""Sender: commands whose callers do not wait go out together, in the order in which they were made."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from geraft.errors import CommandFailed, GeraftError, ProposalDropped
from geraft.objects.calls import pack_at_once, read_answer
from geraft.objects.command_future import Later
from geraft.threads.native import monotonic, native_lock, start_native_thread

TOGETHER_BYTES = 256 * 1024
"""The size of the calls that go out as one entry."""
TOGETHER_MAX = 1000
WAITING_BYTES_MAX = 16 * 1024 * 1024
"""Who calls while more than this waits is held up until some of it is answered."""


class _Waiting(NamedTuple):
    """A call that waits to go out. confirm: gives it as the cluster can run it, and raises if it can't."""

    call: bytes
    confirm: Callable[[], bytes]
    until: float
    later: Later[Any]


class Sender:
    """Sends calls in a thread of its own, which lives while there are some: all that wait go out in one entry."""

    def __init__(self, apply: Callable[..., bytes], timeout_seconds: float) -> None:
        self._apply = apply
        self._timeout_seconds = timeout_seconds
        self._calls: deque[_Waiting] = deque()
        self._bytes = 0
        self._lock = native_lock()
        self._at_work = False
        self._work: Later[None] = Later()
        """Done when nothing waits any more; another one each time that the thread begins."""
        self.pid = os.getpid()
        """Of the process that it is for: a forked child has no thread that sends, and can't tell who holds the lock."""

    def send(self, call: bytes, confirm: Callable[[], bytes]) -> Later[Any]:
        later: Later[Any] = Later()
        waiting = _Waiting(call, confirm, monotonic() + self._timeout_seconds, later)
        with self._lock:
            self._calls.append(waiting)
            self._bytes += len(call)
            too_much = self._calls[0] if self._bytes > WAITING_BYTES_MAX else None
            begins, self._at_work = not self._at_work, True
            if begins:
                self._work = Later()
        if begins:
            try:
                start_native_thread(self._run, name="geraft later")
            except GeraftError as error:
                self._drop(error)
        if too_much is not None:
            too_much.later.wait(self._timeout_seconds)
        return later

    def finish(self) -> None:
        """Block until all calls have been answered, for as long as a call may take."""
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

    def _take(self) -> list[_Waiting]:
        """The next calls that go out together; none: the thread ends."""
        taken: list[_Waiting] = []
        size_bytes = 0
        with self._lock:
            while self._calls and len(taken) < TOGETHER_MAX:
                size_bytes += len(self._calls[0].call)
                if taken and size_bytes > TOGETHER_BYTES:
                    break
                taken.append(self._calls.popleft())
            self._bytes -= sum(len(waiting.call) for waiting in taken)
            if not taken:
                self._at_work = False
                self._work.end(None)
        return taken

    def _send(self, calls: list[_Waiting]) -> None:
        while ready := [(call, waiting) for waiting in calls if (call := self._confirmed(waiting))]:
            calls = [waiting for _, waiting in ready]
            packed = pack_at_once([call for call, _ in ready])
            try:
                answer = self._apply(packed, timeout_seconds=max(calls[0].until - monotonic(), 0.0))
                outcomes = read_answer(answer)
            except CommandFailed as error:  # so none of them is applied: the others go again
                failed = calls.pop(error.position)
                failed.later.end(None, error)
                continue
            for waiting, outcome in zip(calls, outcomes, strict=True):
                if isinstance(outcome, GeraftError):
                    waiting.later.end(None, outcome)
                else:
                    waiting.later.end(outcome)
            return

    def _confirmed(self, waiting: _Waiting) -> bytes:
        """What is to be sent; "" if there is no time left or the cluster can't run it, which its caller is told."""
        try:
            call = waiting.confirm()
            if waiting.until <= monotonic():
                raise ProposalDropped("the call's time was up before it could be sent")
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
