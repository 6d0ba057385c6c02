"""Exactly-once writes, client side: what is repeated, under which number, and the final errors."""

from __future__ import annotations

import threading
import time
from typing import Any

import gevent
import pytest
from stub_clusters import SessionCluster, time_running_out

from geraft.calls.requests import Call, CallKind, SessionWrite
from geraft.errors import (
    AccessDenied,
    CommandTooLarge,
    GeraftError,
    NodeStopped,
    NoLeader,
    OutcomeUnknown,
    ProposalDropped,
    Rejected,
    SessionExpired,
)
from geraft.threads.native import monotonic


@pytest.fixture
def cluster() -> SessionCluster:
    return SessionCluster()


def test_first_write_opens_the_session_and_each_acknowledges_earlier_ones(cluster: SessionCluster) -> None:
    assert not cluster.sent
    assert [cluster.write() for _ in range(3)] == [b"1", b"2", b"3"]
    assert cluster.sent[0] == (CallKind.OPEN_SESSION, SessionWrite(0, 0, 0))
    assert cluster.writes == [SessionWrite(10, 1, 1), SessionWrite(10, 2, 2), SessionWrite(10, 3, 3)]


def test_write_of_unknown_outcome_is_repeated_with_the_same_number(cluster: SessionCluster) -> None:
    cluster.outcomes = [OutcomeUnknown("leadership was lost"), NoLeader("none"), OutcomeUnknown("it broke"), b"done"]
    assert cluster.write() == b"done"
    assert cluster.writes == [SessionWrite(10, 1, 1)] * 4
    assert cluster.write() == b"2"


def test_refused_write_is_not_repeated(cluster: SessionCluster) -> None:
    cluster.outcomes = [Rejected("no such thing")]
    with pytest.raises(Rejected):
        cluster.write()
    assert len(cluster.writes) == 1


@pytest.mark.parametrize("kind", [AccessDenied, CommandTooLarge])
def test_refused_repetition_does_not_prove_that_nothing_happened(
    cluster: SessionCluster, kind: type[GeraftError]
) -> None:
    """The reason may be an expired certificate, or a new rule for keys."""
    cluster.outcomes = [OutcomeUnknown("leadership was lost"), kind("no more")]
    with pytest.raises(OutcomeUnknown, match="leadership was lost; last error: no more"):
        cluster.write()
    cluster.outcomes = [kind("no more")]
    with pytest.raises(kind):
        cluster.write()
    assert len(cluster.writes) == 3


@pytest.mark.slow
def test_timeout_error_says_whether_the_write_may_have_been_applied(cluster: SessionCluster) -> None:
    cluster.outcomes = [NoLeader("none")] * 1000
    with time_running_out(), pytest.raises(NoLeader):
        cluster.write()
    cluster.outcomes = [OutcomeUnknown("the connection broke"), *[NoLeader("none is known")] * 1000]
    with (
        time_running_out(),
        pytest.raises(OutcomeUnknown, match="the connection broke; last error: none is known") as unknown,
    ):
        cluster.write()
    assert unknown.value.may_still_happen
    cluster.outcomes = []
    assert cluster.write() == b"3"
    assert cluster.writes[-1] == SessionWrite(10, 3, 3)  # does not block others


def test_first_attempt_in_an_expired_session_is_repeated_in_a_new_one(cluster: SessionCluster) -> None:
    cluster.write()
    cluster.outcomes = [SessionExpired("session 10 has expired"), b"done"]
    assert cluster.write() == b"done"
    assert cluster.writes == [SessionWrite(10, 1, 1), SessionWrite(10, 2, 2), SessionWrite(40, 1, 1)]
    assert cluster.opened() == 2


def test_repeated_attempt_in_an_expired_session_has_unknown_outcome(cluster: SessionCluster) -> None:
    cluster.write()
    cluster.outcomes = [OutcomeUnknown("leadership was lost"), SessionExpired("session 10 has expired")]
    with pytest.raises(SessionExpired, match=r"an earlier attempt may have been.*leadership was lost") as expired:
        cluster.write()
    assert isinstance(expired.value, OutcomeUnknown) and not expired.value.may_still_happen
    assert len(cluster.writes) == 3
    assert cluster.write() == b"1"  # the next write uses a new session
    assert cluster.opened() == 2


def test_failed_opening_of_a_session_means_that_nothing_was_written(cluster: SessionCluster) -> None:
    def fail(kind: CallKind, name: SessionWrite) -> None:
        raise OutcomeUnknown("leadership was lost")

    cluster.on_send = fail
    with pytest.raises(ProposalDropped, match="could not be opened: leadership was lost"):
        cluster.write(0.3)
    assert not cluster.writes
    cluster.on_send = lambda kind, name: None
    assert cluster.write() == b"1"


def test_concurrent_writes_open_one_session_and_acknowledge_only_answered_ones(cluster: SessionCluster) -> None:
    under_way: set[int] = set()
    lock = threading.Lock()
    wrong: list[str] = []

    def on_send(kind: CallKind, name: SessionWrite) -> None:
        if kind is CallKind.OPEN_SESSION:
            time.sleep(0.1)
            return
        with lock:
            under_way.add(name.number)
            if name.answered_below > min(under_way):
                wrong.append(f"{name} while {min(under_way)} is under way")
        time.sleep(0.001 * (name.number % 3))
        with lock:
            under_way.discard(name.number)

    cluster.on_send = on_send
    threads = [threading.Thread(target=lambda: [cluster.write() for _ in range(20)]) for _ in range(20)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert not wrong
    assert cluster.opened() == 1
    assert sorted(name.number for name in cluster.writes) == list(range(1, 401))
    cluster.write()
    assert cluster.writes[-1] == SessionWrite(10, 401, 401)


def test_greenlets_wait_for_one_opening_without_blocking_their_hub(cluster: SessionCluster) -> None:
    cluster.on_send = lambda kind, name: gevent.sleep(0.05) if kind is CallKind.OPEN_SESSION else None
    greenlets = [gevent.spawn(cluster.write) for _ in range(10)]
    gevent.joinall(greenlets, timeout=20, raise_error=True)
    assert sorted(greenlet.value for greenlet in greenlets) == sorted(b"%d" % number for number in range(1, 11))
    assert cluster.opened() == 1


def test_waiting_callers_open_the_session_after_an_interruption(cluster: SessionCluster) -> None:
    first = [True]

    def on_send(kind: CallKind, name: SessionWrite) -> None:
        if kind is CallKind.OPEN_SESSION and first:
            first.clear()
            gevent.sleep(30)

    cluster.on_send = on_send
    killed = gevent.spawn(cluster.write)
    gevent.sleep(0.01)
    waiting = gevent.spawn(cluster.write)
    gevent.sleep(0.01)
    killed.kill()
    assert waiting.get(timeout=20) == b"1"
    assert cluster.opened() == 2


def test_only_failed_writes_of_a_batch_are_repeated(cluster: SessionCluster) -> None:
    sent: list[list[int]] = []

    def attempt_all(calls: list[Call]) -> list[Any]:
        names = [call.session for call in calls if call.session is not None]
        sent.append([name.number for name in names])
        return [
            OutcomeUnknown("it broke") if name.number in (3, 5) else Rejected("no") if name.number == 4 else b"first"
            for name in names
        ]

    answers = cluster.session.write_all(CallKind.APPLY, [b"c"] * 6, monotonic() + 20, attempt_all)
    assert sent == [[2, 3, 4, 5, 6]], "the one before has opened the session"
    assert cluster.writes == [SessionWrite(10, 1, 1), SessionWrite(10, 3, 3), SessionWrite(10, 5, 5)]
    assert [answer for answer in answers if isinstance(answer, bytes)] == [b"1", b"first", b"3", b"5", b"first"]
    assert isinstance(answers[3], Rejected)
    assert cluster.write() == b"7" and cluster.writes[-1].answered_below == 7, "none of them is waited for"


def test_closed_session_refuses_writes(cluster: SessionCluster) -> None:
    cluster.session.close()
    assert not cluster.sent  # no session was opened
    with pytest.raises(NodeStopped):
        cluster.write(0.2)
    other = SessionCluster()
    other.write()
    other.session.close()
    other.session.close()
    assert other.sent[-1] == (CallKind.CLOSE_SESSION, SessionWrite(10, 0, 0)) and len(other.sent) == 3
    failing = SessionCluster()
    failing.write()

    def fail(kind: CallKind, name: SessionWrite) -> None:
        raise NoLeader("none")

    failing.on_send = fail
    failing.session.close()  # closing is best effort
