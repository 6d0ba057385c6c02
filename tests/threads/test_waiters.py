"""Every answer arrives once: in a native thread, a greenlet of any hub, or a remote stream."""

from __future__ import annotations

import gc
import time
import traceback
import weakref
from functools import partial
from typing import Any

import gevent
import pytest
from runtime_parts import in_thread, wait_until

from geraft.calls.requests import Call, CallKind, RemoteCall
from geraft.errors import OutcomeUnknown
from geraft.threads.native import monotonic
from geraft.threads.waiters import PRECISE_SECONDS, Waiter, fail, finish

pytestmark = pytest.mark.interpreter


def too_late() -> BaseException:
    return TimeoutError("too late")


def call(number: int = 0) -> Call:
    return Call(CallKind.APPLY, b"%d" % number, deadline=monotonic() + 60)


def test_native_thread_waits_for_its_answer() -> None:
    waiters: list[Waiter] = []

    def wait() -> Any:
        waiters.append(Waiter())
        return waiters[0].result(30, too_late)

    thread, outcome = in_thread(wait)
    wait_until(lambda: waiters)
    finish(waiters, ["answer"])
    thread.join(30)
    assert outcome == ["answer"]


def test_one_batch_answers_threads_and_greenlets_of_two_hubs() -> None:
    calls: list[Call] = []

    def wait(number: int) -> Any:
        mine = call(number)
        calls.append(mine)
        return mine.result(30, too_late)

    def many_greenlets(first: int) -> list[Any]:
        greenlets = [gevent.spawn(wait, first + number) for number in range(20)]
        gevent.joinall(greenlets)
        return [greenlet.value for greenlet in greenlets]

    native = [in_thread(partial(wait, number)) for number in range(20)]
    hubs = [in_thread(partial(many_greenlets, first)) for first in (20, 40)]
    wait_until(lambda: len(calls) == 60)
    finish(calls, [one.message for one in calls])
    for thread, _ in native + hubs:
        thread.join(30)
    found = [outcome[0] for _, outcome in native] + hubs[0][1][0] + hubs[1][1][0]
    assert found == [b"%d" % number for number in range(60)]


def test_batch_wakes_each_hub_and_remote_stream_once() -> None:
    batches: list[list[RemoteCall]] = []
    remote = [RemoteCall(CallKind.APPLY, b"", deadline=0, number=number, sink=batches.append) for number in range(100)]
    sent = []

    def greenlets() -> None:
        waiting = [gevent.spawn(lambda: calls.append(one := call()) or one.result(30, too_late)) for _ in range(100)]
        gevent.sleep(0)
        callbacks = calls[0]._deliver_to
        post = callbacks.post  # type: ignore[union-attr]
        callbacks.post = lambda *args: sent.append(1) or post(*args)  # type: ignore[union-attr, method-assign]
        mixed: list[Waiter] = [one for pair in zip(calls, remote, strict=True) for one in pair]
        finish(mixed, range(200))
        gevent.joinall(waiting)

    calls: list[Call] = []
    thread, outcome = in_thread(greenlets)
    thread.join(30)
    assert outcome == [None]
    assert sent == [1]
    assert [len(batch) for batch in batches] == [100]
    assert [one.value for one in batches[0]] == list(range(1, 200, 2))


@pytest.mark.parametrize("seconds", [0.0, 0.05, 1.05], ids=["at once", "precise", "coarse"])
@pytest.mark.parametrize("greenlet", [False, True], ids=["thread", "greenlet"])
def test_wait_ends_at_its_timeout_and_not_before(seconds: float, greenlet: bool) -> None:
    def wait() -> float:
        began = time.monotonic()
        with pytest.raises(TimeoutError, match="too late"):
            call().result(seconds, too_late)
        return time.monotonic() - began

    thread, outcome = in_thread(lambda: gevent.spawn(wait).get() if greenlet else wait())
    thread.join(30)
    assert outcome[0] >= seconds - 0.005


def test_timeout_does_not_include_the_time_for_which_the_hub_stood_still_before() -> None:
    def wait() -> float:
        gevent.sleep(0.001)
        time.sleep(0.1)  # like a computation, this does not advance the clock of the hub's loop
        began = time.monotonic()
        Waiter().wait(0.05)
        return time.monotonic() - began

    thread, outcome = in_thread(wait)
    thread.join(30)
    assert outcome[0] >= 0.045


def test_answer_after_the_timeout_is_ignored() -> None:
    late: list[Call] = []

    def wait() -> None:
        late.append(call())
        with pytest.raises(TimeoutError):
            late[-1].result(0.01, too_late)

    thread, outcome = in_thread(lambda: (wait(), gevent.spawn(wait).get()))
    thread.join(30)
    assert len(outcome) == 1 and not isinstance(outcome[0], BaseException)
    finish(late, [1, 2])


def test_killed_or_timed_out_greenlet_leaves_no_waiter() -> None:
    def host() -> int:
        killed = gevent.spawn(lambda: call().result(60, too_late))
        gevent.sleep(0.01)
        killed.kill()
        with pytest.raises(gevent.Timeout), gevent.Timeout(0.01):
            call().result(60, too_late)
        return gevent.get_hub()._geraft_callbacks.waiters  # type: ignore[attr-defined, no-any-return]

    thread, outcome = in_thread(lambda: gevent.spawn(host).get())
    thread.join(30)
    assert outcome == [0]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["answered", "too late"])
def test_failing_raw_greenlet_does_not_block_other_waiters(how: str) -> None:
    """An error of a raw greenlet propagates to the greenlet that switched to it, which has to wake the others."""
    seconds = 3600.0 if how == "answered" else 1.0

    def host() -> int:
        calls: list[Call] = []
        ended: list[int] = []

        def wait(number: int) -> None:
            calls.append(call())
            calls[-1]._deliver_to.hub.print_exception = lambda *_: None  # type: ignore[union-attr]
            try:
                calls[-1].result(seconds, lambda: OutcomeUnknown("too late"))
            finally:
                ended.append(number)

        for number in range(5):
            gevent.spawn_raw(wait, number)
        gevent.sleep(0.01)
        if how == "answered":
            fail(calls, OutcomeUnknown("lost leadership"))
        while len(ended) < 5:
            gevent.sleep(0.01)
        return len(ended)

    thread, outcome = in_thread(lambda: gevent.spawn(host).get())
    thread.join(30)
    assert outcome == [5]


def test_callers_of_a_failed_batch_get_tracebacks_of_their_own() -> None:
    calls = [call(), call()]
    fail(calls, OutcomeUnknown("lost leadership"))

    def lengths(one: Call) -> int:
        try:
            one.result(1, too_late)
        except OutcomeUnknown as error:
            return len(traceback.extract_tb(error.__traceback__))
        return 0

    assert lengths(calls[0]) == lengths(calls[1]) == 2


class WatchedCall(Call):
    """A call to which a weak reference can be made."""


def test_failed_call_is_freed_without_a_garbage_collection() -> None:
    failed = WatchedCall(CallKind.APPLY, b"", deadline=monotonic() + 60)
    left = weakref.ref(failed)
    gc.disable()
    try:
        fail([failed], OutcomeUnknown("lost leadership"))
        with pytest.raises(OutcomeUnknown):
            failed.result(1, too_late)
        del failed
        assert left() is None
    finally:
        gc.enable()


def test_answer_for_an_ended_hub_does_not_affect_others() -> None:
    """The thread of a user ended, and its hub with it, while one of its greenlets was waiting."""
    gone: list[Call] = []

    def host() -> None:
        gevent.spawn(lambda: gone.append(call()) or gone[0].result(60, too_late))
        gevent.sleep(0)
        gevent.get_hub().destroy(destroy_loop=True)

    thread, outcome = in_thread(host)
    thread.join(30)
    assert outcome == [None] and gone
    alive = call()
    finish([gone[0], alive], [1, 2])
    assert alive.result(5, too_late) == 2


class Watched(Waiter):
    """A waiter to which a weak reference can be made."""


@pytest.mark.parametrize(
    ("timeout_seconds", "is_answered"),
    [(30.0, True), (0.01, False), pytest.param(PRECISE_SECONDS, False, marks=pytest.mark.slow)],
)
def test_suspended_hub_keeps_no_waiter_in_memory(timeout_seconds: float, is_answered: bool) -> None:
    """A thread may never run its hub again after a call, and the call may hold a command or answer of many MB."""

    def wait() -> tuple[bool, bool]:
        gevent.get_hub()
        waiter = Watched()
        left = weakref.ref(waiter)
        if is_answered:
            finish([waiter], [b"answer"])
        was_answered = waiter.wait(timeout_seconds)
        del waiter
        return was_answered, left() is None

    thread, outcome = in_thread(wait)
    thread.join(30)
    assert outcome == [(is_answered, True)]
