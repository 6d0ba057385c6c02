"""Answers to reads are sent before too many of them are in memory."""

from __future__ import annotations

import threading
from typing import Any

from geraft.calls.requests import Call, CallKind
from geraft.errors import ReadTimeout
from geraft.runtime.reads.read_workers import AT_A_TIME_BYTES, ReadWorkers
from geraft.threads.native import monotonic


def test_large_answers_are_sent_before_the_next_read() -> None:
    calls = [Call(CallKind.READ, b"%d" % number, deadline=monotonic() + 60) for number in range(3)]
    answered_before: list[list[bool]] = []

    class App:
        def process_read(self, request: bytes) -> bytes:
            answered_before.append([call.value is not None for call in calls])
            return bytes(AT_A_TIME_BYTES + 1)

    app: Any = App()
    crashed = threading.Event()
    readers = ReadWorkers(app, 1, lambda error: crashed.set())
    readers.start()
    readers.read(calls)
    assert all(len(call.result(60, AssertionError)) > AT_A_TIME_BYTES for call in calls) and not crashed.is_set()
    assert answered_before == [[False] * 3, [True, False, False], [True, True, False]]
    assert readers.stop(60)


def test_read_behind_busy_threads_fails_at_its_deadline_and_never_runs() -> None:
    may_end, crashed = threading.Event(), threading.Event()
    ran: list[bytes] = []

    class App:
        def process_read(self, request: bytes) -> bytes:
            may_end.wait(60)
            ran.append(request)
            return request

    app: Any = App()
    readers = ReadWorkers(app, 1, lambda error: crashed.set())
    readers.start()
    now = monotonic()
    late = Call(CallKind.READ, b"late", deadline=now + 1000)
    readers.read([Call(CallKind.READ, b"slow", deadline=now + 3000)])
    readers.read([late])
    readers.fail_late(now + 2000)
    may_end.set()
    assert readers.stop(60) and not crashed.is_set()
    assert isinstance(late.error, ReadTimeout) and ran == [b"slow"]
