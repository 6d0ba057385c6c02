"""A receiver gets the same signals, whether the node runs in its process or not, and whenever it connects."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from opened_nodes import OpenedNodes

from geraft import Config, MemoryStorage, RaftHost, signals, to_raft_app
from geraft.kv import KeyValueApp
from geraft.runtime.loop.quiescence import QuiescenceState
from geraft.runtime.reports.signal_dispatcher import SignalDispatcher
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

Listen = Callable[..., "Recorder"]


class Recorder:
    def __init__(self) -> None:
        self.senders: list[Any] = []

    def receive(self, sender: Any, **_: Any) -> None:
        self.senders.append(sender)

    def wait_until_called(self) -> None:
        wait_until("the receiver is called", lambda: self.senders, 60)


@pytest.fixture
def listen() -> Iterator[Listen]:
    """A function that connects a new recorder until the end of the test."""

    def connect(signal: Any, **options: Any) -> Recorder:
        recorder = Recorder()
        signal.connect(recorder.receive, **options)
        stack.callback(signal.disconnect, recorder.receive, **options)
        return recorder

    with ExitStack() as stack:
        yield connect


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[OpenedNodes]:
    nodes = OpenedNodes(tmp_path, Structures, lambda id: Config(), size=1)
    nodes["n1"].dict("prices")["tea"] = 1
    yield nodes
    nodes.close()


def test_each_receiver_gets_the_sender_that_it_has_asked_for(nodes: OpenedNodes, listen: Listen) -> None:
    opened = nodes["n1"].node
    of_other = listen(signals.node_stopping, sender=nodes)
    of_opened = listen(signals.node_stopping, sender=opened)
    of_raft_node = listen(signals.node_stopping, sender=opened.raft_node)
    of_all = listen(signals.node_stopping)
    opened.stop()
    assert (of_opened.senders, of_other.senders) == ([opened], [])
    assert of_raft_node.senders == of_all.senders == [opened.raft_node]


@pytest.mark.slow
@pytest.mark.parametrize("module", ["geraft.signals", "geraft_django.signals"])
@pytest.mark.parametrize(
    ("name", "is_attached"), [("leader_changed", True), ("leader_changed", False), ("leader_confirmed", False)]
)
def test_late_receiver_gets_a_standing_signal_once(
    nodes: OpenedNodes, listen: Listen, monkeypatch: pytest.MonkeyPatch, module: str, name: str, is_attached: bool
) -> None:
    imported = pytest.importorskip(module, reason="make .venv/dev installs it")
    monkeypatch.setattr(imported, "close_old_connections", lambda: None, raising=False)  # it needs a site
    signal = getattr(imported, name)
    node = (nodes.open("n1", "attach") if is_attached else nodes["n1"]).node
    first = listen(signal, sender=node)
    first.wait_until_called()
    signal.connect(first.receive, sender=node)
    second = listen(signal, sender=node)
    second.wait_until_called()
    assert first.senders == second.senders == [node]
    signal.disconnect(first.receive, sender=node)
    first.senders.clear()
    signal.connect(first.receive, sender=node)
    first.wait_until_called()


@pytest.mark.real_limits(slow_receiver_seconds=0.01)
def test_receiver_of_django_waits_for_a_slow_one_before_it(listen: Listen, monkeypatch: pytest.MonkeyPatch) -> None:
    bridged = pytest.importorskip("geraft_django.signals", reason="make .venv/dev installs it")
    monkeypatch.setattr(bridged, "close_old_connections", lambda: None)  # it needs a site
    node, released = Recorder(), threading.Event()
    dispatcher = SignalDispatcher(node, pytest.fail)
    dispatcher.start()
    bridged.disk_slow.connect(slow := lambda **_: released.wait(60), sender=node)
    second, unrelated = listen(bridged.disk_slow, sender=node), listen(signals.disk_slow, sender=node)
    dispatcher.send(signals.disk_slow, seconds=1.0, size_bytes=1)
    wait_until("the other receivers go on", lambda: dispatcher.replace_blocked_thread() or unrelated.senders, 60)
    before = list(second.senders)
    released.set()
    assert dispatcher.stop(60)
    bridged.disk_slow.disconnect(slow, sender=node)
    assert (before, second.senders) == ([], [node])


@pytest.mark.parametrize(
    ("is_lost", "guarantees", "calls"), [(False, [False], 0), (False, [False, True, True], 1), (True, [True], 0)]
)
def test_late_receiver_gets_leader_confirmed_only_under_a_guaranteed_lease(
    listen: Listen, is_lost: bool, guarantees: list[bool], calls: int
) -> None:
    node = Recorder()
    dispatcher = SignalDispatcher(node, pytest.fail)
    dispatcher.start()
    dispatcher.send(signals.leader_confirmed, term=1)
    if is_lost:
        dispatcher.send(signals.leader_lost, term=1, seconds_left=0.0)
    after_these = listen(signals.node_started, sender=node)
    dispatcher.send(signals.node_started)
    after_these.wait_until_called()
    late = listen(signals.leader_confirmed, sender=node)
    for is_guaranteed in guarantees:
        dispatcher.serve_late_receivers(is_lease_guaranteed=is_guaranteed)
    assert dispatcher.stop(60)
    assert len(late.senders) == calls


@pytest.mark.slow
def test_late_receiver_wakes_a_quiescent_group(listen: Listen) -> None:
    (address,) = free_addresses(1)
    with RaftHost(listen=address, quiesce_after_seconds=0.2) as host:
        node = host.node("a", to_raft_app(KeyValueApp()), MemoryStorage(), id="n1", bootstrap={"n1": address}).start()
        quiescence = node._runtime.parts.quiescence
        awake = QuiescenceState.AWAKE, QuiescenceState.OFFERING
        wait_until("the group is quiescent", lambda: quiescence.state not in awake, 60)
        listen(signals.leader_confirmed, sender=node).wait_until_called()


class Awaited:
    async def __call__(self, node: object) -> None: ...


@pytest.mark.parametrize("receiver", [Awaited.__call__, Awaited().__call__, Awaited(), partial(Awaited.__call__, 1)])
def test_async_receiver_is_refused_with_a_warning(receiver: Any) -> None:
    with pytest.warns(RuntimeWarning, match="is not connected to applied, because nothing would await it"):
        assert signals.applied.connect(receiver) is receiver
    assert receiver not in signals.applied.receivers_for(None)


def test_receivers_keep_the_order_of_their_connection(listen: Listen) -> None:
    node = Recorder()
    connected = [listen(signals.applied, sender=node).receive for _ in range(20)]
    assert list(signals.applied.receivers_for(node))[-20:] == connected
