"""Signals are sent in order, and receivers can't harm the node."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Iterator
from typing import Any

import pytest
from runtime_parts import QUICK, Gate, lone_node, wait_until

from geraft import RaftNode, signals
from geraft.errors import NodeStopped
from geraft.runtime.reports import signal_dispatcher as dispatcher
from geraft.runtime.reports.signal_dispatcher import SignalDispatcher
from geraft.testing.patience import patient_except, using_limits
from geraft.threads.pool import ThreadPool

# A test that is over within a moment drops what it has connected as fast as one who forgot to hold it.
pytestmark = pytest.mark.filterwarnings("ignore:the receiver of .* has no other reference")


class Sender:
    pass


@pytest.fixture(params=["its own threads", "those of a host"])
def running(request: pytest.FixtureRequest) -> Iterator[SignalDispatcher]:
    crashes: list[BaseException] = []
    pool = ThreadPool("receivers", 8) if request.param == "those of a host" else None
    running = SignalDispatcher(Sender(), crashes.append, pool)
    running.start()
    yield running
    assert running.stop(20) and crashes == []
    if pool is not None:
        pool.end_soon()


def test_receivers_get_signals_of_their_sender_in_order(running: SignalDispatcher) -> None:
    heard: list[Any] = []

    def role(sender: object, *, new_role: str, **_: Any) -> None:
        heard.append((sender, new_role))

    def leader(sender: object, *, leader_id: str, **_: Any) -> None:
        heard.append((sender, leader_id))

    def other(sender: object, **_: Any) -> None:
        heard.append("not for us")

    stranger = Sender()
    signals.role_changed.connect(role, sender=running._sender)
    signals.leader_changed.connect(leader, sender=running._sender)
    signals.leader_changed.connect(other, sender=stranger)
    running.send(signals.role_changed, old_role="follower", new_role="candidate", term=2)
    running.send(signals.leader_changed, leader_id="n1", term=2)
    running.send(signals.role_changed, old_role="candidate", new_role="leader", term=2)
    wait_until(lambda: len(heard) == 3)
    assert heard == [(running._sender, "candidate"), (running._sender, "n1"), (running._sender, "leader")]


def test_receiver_that_calls_a_stopped_node_does_not_count_as_failed(
    running: SignalDispatcher, caplog: pytest.LogCaptureFixture
) -> None:
    """The last signals of a normal stop are sent when the node answers no calls any more."""
    heard: list[BaseException] = []

    def ask(sender: object, **_: Any) -> None:
        heard.append(NodeStopped("node n1 was stopped"))
        raise heard[-1]

    signals.leader_changed.connect(ask, sender=running._sender)
    running.send(signals.leader_changed, leader_id="", term=2)
    assert running.stop(20) and heard
    assert running.receivers == () and not [one for one in caplog.records if one.levelno >= logging.WARNING]


@pytest.mark.parametrize("error", [ValueError("bad receiver"), SystemExit(1)])
def test_receiver_that_raises_is_logged_and_the_next_one_is_called(
    running: SignalDispatcher, error: BaseException, caplog: pytest.LogCaptureFixture
) -> None:
    heard: list[int] = []

    def bad(sender: object, **_: Any) -> None:
        raise error

    def good(sender: object, *, term: int, **_: Any) -> None:
        heard.append(term)

    signals.role_changed.connect(bad, sender=running._sender)
    signals.role_changed.connect(good, sender=running._sender)
    with caplog.at_level(logging.ERROR):
        running.send(signals.role_changed, old_role="", new_role="", term=1)
        running.send(signals.role_changed, old_role="", new_role="", term=2)
        wait_until(lambda: heard == [1, 2])
    assert "a receiver of the signal role_changed raised" in caplog.text


def test_queued_commits_are_merged_but_not_across_another_signal(running: SignalDispatcher) -> None:
    gate, heard = Gate(), []
    gate.close()

    def committed(sender: object, *, first_index: int, last_index: int, **_: Any) -> None:
        gate()
        heard.append((first_index, last_index))

    def role(sender: object, *, term: int, **_: Any) -> None:
        heard.append(term)

    signals.committed.connect(committed, sender=running._sender)
    signals.role_changed.connect(role, sender=running._sender)
    running.send(signals.committed, first_index=1, last_index=1)
    assert gate.held.wait(20)
    for first, last in ((2, 4), (5, 5), (6, 9)):
        running.send(signals.committed, first_index=first, last_index=last)
    running.send(signals.role_changed, old_role="", new_role="", term=7)
    running.send(signals.committed, first_index=10, last_index=10)
    gate.open()
    wait_until(lambda: len(heard) == 4)
    assert heard == [(1, 1), (2, 9), 7, (10, 10)]


def test_slow_receiver_loses_signals_instead_of_using_memory(
    running: SignalDispatcher, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(dispatcher, "QUEUE_MAX", 5)
    gate, heard = Gate(), []
    gate.close()

    def slow(sender: object, *, term: int, **_: Any) -> None:
        gate()
        heard.append(term)

    signals.role_changed.connect(slow, sender=running._sender)
    running.send(signals.role_changed, old_role="", new_role="", term=0)
    assert gate.held.wait(20)
    with caplog.at_level(logging.WARNING):
        for term in range(1, 100):
            running.send(signals.role_changed, old_role="", new_role="", term=term)
    assert caplog.text.count("too slow") == 1
    gate.open()
    wait_until(lambda: len(heard) == 6)
    assert heard == [0, 95, 96, 97, 98, 99], "the last ones tell how things stand"


class Heard:
    """A receiver that records the terms that it gets, and can be blocked at a gate."""

    def __init__(self, dispatcher: SignalDispatcher, *of: Any) -> None:
        self.gate = Gate()
        self.terms: list[int] = []
        for signal in of or (signals.role_changed,):
            signal.connect(self.hear, sender=dispatcher._sender)

    def hear(self, sender: object, *, term: int = 0, **_: Any) -> None:
        self.gate()
        self.terms.append(term)


def test_receiver_that_follows_a_freed_one_is_connected(running: SignalDispatcher) -> None:
    """A new object often gets the address of the freed one, which blinker before 1.8 took for a known receiver."""
    for _ in range(100):
        heard = Heard(running, signals.role_changed, signals.node_stopped)
        assert heard.hear in list(signals.role_changed.receivers_for(running._sender))
        del heard


def send(dispatcher: SignalDispatcher, *terms: int) -> None:
    for term in terms:
        dispatcher.send(signals.role_changed, old_role="", new_role="", term=term)


def replace_blocked_thread(running: SignalDispatcher, gate: Gate) -> None:
    """Wait until a receiver is blocked at the gate, and let its time run out. That of other receivers never does."""
    assert gate.held.wait(60)
    with using_limits(patient_except(slow_receiver_seconds=0.0)):
        running.replace_blocked_thread()


def test_blocking_receiver_gets_its_own_queue_and_others_continue(
    running: SignalDispatcher, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(dispatcher, "RECEIVER_QUEUE_MAX", 5)
    slow, other = Heard(running), Heard(running)
    slow.gate.close()
    send(running, 0)
    assert slow.gate.held.wait(20)
    with caplog.at_level(logging.WARNING):
        send(running, *range(1, 21))
        replace_blocked_thread(running, slow.gate)
        wait_until(lambda: other.terms == list(range(21)) and running.receivers[0].dropped >= 15)
        (reported,) = running.receivers
        assert reported.name == "test_signal_dispatcher.Heard.hear"
        assert (reported.waiting, reported.dropped, reported.failed) == (5, 15, 0) and reported.busy_seconds > 0
    assert caplog.text.count("gets its own thread") == 1
    assert caplog.text.count("some signals are dropped for the receiver") == 1
    slow.gate.open()
    wait_until(lambda: len(slow.terms) == 6)
    assert slow.terms == [0, 16, 17, 18, 19, 20], "the last ones tell how things stand"
    wait_until(lambda: running.receivers[0].busy_seconds == 0)
    send(running, 21)
    wait_until(lambda: (slow.terms[-1], other.terms[-1]) == (21, 21))


@pytest.mark.slow
@pytest.mark.real_limits("slow_receiver_seconds")
def test_several_blocking_receivers_do_not_keep_the_node_from_ending(running: SignalDispatcher) -> None:
    stuck = [Heard(running, signals.role_changed, signals.node_stopped) for _ in range(3)]
    other = Heard(running, signals.role_changed, signals.node_stopped)
    for one in stuck:
        one.gate.close()
    send(running, 1, 2)
    wait_until(lambda: running.replace_blocked_thread() or other.terms == [1, 2])
    running.send(signals.node_stopped, cause=None)
    running.end_soon()
    wait_until(lambda: other.terms == [1, 2, 0])  # all others get the last signal
    assert not running.wait_until_ended(1.0), "they hang"
    for one in stuck:
        one.gate.open()
    wait_until(lambda: all(one.terms == [1, 2, 0] for one in stuck))


def test_leader_lost_is_sent_before_all_queued_signals(running: SignalDispatcher) -> None:
    slow, heard = Heard(running), []
    slow.gate.close()

    def tell(name: str) -> Any:
        def note(sender: object, **_: Any) -> None:
            heard.append(name)

        getattr(signals, name).connect(note, sender=running._sender)
        return note

    kept = [tell(name) for name in ("leader_changed", "leader_confirmed", "leader_lost")]
    send(running, 1)
    assert slow.gate.held.wait(20)
    for _ in range(100):
        running.send(signals.leader_changed, leader_id="", term=1)
    running.send(signals.leader_confirmed, term=2)
    running.send(signals.leader_lost, term=2, seconds_left=0.3)
    slow.gate.open()
    wait_until(lambda: len(heard) == 102)
    assert heard[:2] == ["leader_confirmed", "leader_lost"] and kept


def test_queued_progress_signals_of_a_slow_receiver_are_merged(running: SignalDispatcher) -> None:
    gate, heard = Gate(), []
    gate.close()

    def slow(sender: object, *, first_index: int, last_index: int, **_: Any) -> None:
        gate()
        heard.append((first_index, last_index))

    signals.applied.connect(slow, sender=running._sender)
    running.send(signals.applied, first_index=1, last_index=1)
    replace_blocked_thread(running, gate)
    for index in range(2, 500):
        running.send(signals.applied, first_index=index, last_index=index)
    gate.open()
    wait_until(lambda: heard and heard[-1][1] == 499)
    assert heard[0] == (1, 1) and len(heard) < 10
    assert all(last + 1 == first for (_, last), (first, _) in itertools.pairwise(heard)), "none left out"


def test_disconnected_receiver_gets_no_queued_signals(running: SignalDispatcher) -> None:
    slow, other = Heard(running), Heard(running)
    slow.gate.close()
    send(running, 1, 2)
    replace_blocked_thread(running, slow.gate)
    wait_until(lambda: other.terms == [1, 2])
    signals.role_changed.disconnect(slow.hear, sender=running._sender)
    slow.gate.open()
    wait_until(lambda: running.receivers == ())
    assert slow.terms == [1]


def test_receiver_that_raised_appears_in_status(running: SignalDispatcher) -> None:
    def bad(sender: object, **_: Any) -> None:
        raise ValueError("bad receiver")

    signals.role_changed.connect(bad, sender=running._sender)
    send(running, 1, 2)
    wait_until(lambda: running.receivers and running.receivers[0].failed == 2)
    assert "bad" in running.receivers[0].name


@pytest.mark.slow
@pytest.mark.real_limits("slow_receiver_seconds")
def test_flooding_or_blocking_receiver_causes_no_election_and_delays_no_commit() -> None:
    node = lone_node(config=QUICK)
    heard: list[int] = []
    gate = Gate()
    gate.close()

    def flood(sender: RaftNode, *, last_index: int, **_: Any) -> None:
        if last_index < 300:
            sender.commit(b"more", 30)  # committed, and reported by a signal

    def block(sender: object, **_: Any) -> None:
        gate()

    def hear(sender: object, *, last_index: int, **_: Any) -> None:
        heard.append(last_index)

    for receiver in (flood, block, hear):
        signals.committed.connect(receiver, sender=node)
    with node:
        node.wait_for_leader(20)
        term = node.status().term
        for _ in range(20):
            assert node.apply(b"x", 30)
        wait_until(lambda: heard and heard[-1] >= 300)
        status = node.status()
        assert (status.role, status.term) == ("leader", term)
        wait_until(lambda: any("block" in one.name and one.busy_seconds > 0 for one in node.status().receivers))
        gate.open()


def test_node_continues_while_a_receiver_is_stuck() -> None:
    gate, node = Gate(), lone_node()
    gate.close()

    def stuck(sender: object, **_: Any) -> None:
        gate()

    signals.role_changed.connect(stuck, sender=node)
    node.start()
    assert gate.held.wait(20)
    assert node.apply(b"x", 30)
    gate.open()
    node.stop()
