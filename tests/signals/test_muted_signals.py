"""muted() drops the signals of the events in its block, whenever they would be delivered, and no others."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft import signals
from geraft.kv import KeyValueApp, put
from geraft.node.signal_listener import SignalListener
from geraft.runtime.applying import applier
from geraft.runtime.reports.signal_dispatcher import SignalDispatcher
from geraft.testing.cluster import free_addresses, wait_until
from geraft.testing.idle import wait_until_idle

pytestmark = pytest.mark.usefixtures("patient_limits")


class Receiver:
    def __init__(self) -> None:
        self.got: list[tuple[Any, ...]] = []

    def __call__(self, node: object, **fields: Any) -> None:
        self.got.append(tuple(fields.values()))


class InlineThreads:
    def start(self, run: Callable[[], object], *, name: str) -> None:
        if name != "geraft listener":
            run()


class Delivery:
    """A dispatcher whose signals are delivered only by deliver(), as in its own or in an attached process."""

    def __init__(self, process: str) -> None:
        self.sender = object()
        self._is_attached = process == "attached"
        self.dispatcher = SignalDispatcher(object() if self._is_attached else self.sender, pytest.fail)
        threads: Any = InlineThreads()
        read = self.dispatcher.buffer.read
        self._listener = SignalListener(self.sender, lambda last, _: read(last, 0), lambda: self._is_attached, threads)
        self._last = read(0, 600).last

    def deliver(self) -> None:
        if following := self._listener.forward_new_signals(self._last):
            self._last = following[0]
        while self.dispatcher.deliver_next(self.dispatcher.thread):
            pass

    def connect_late(self, signal: Any, receiver: Receiver) -> None:
        signal.connect(receiver, self.sender)
        self.dispatcher._on_receiver_connected(signal)
        self.dispatcher.serve_late_receivers(is_lease_guaranteed=True)


@pytest.fixture(params=["own", "attached"])
def delivery(request: pytest.FixtureRequest) -> Delivery:
    return Delivery(request.param)


@pytest.mark.parametrize("delivers_in_block", [False, True])
def test_only_the_events_in_the_block_are_muted(delivery: Delivery, delivers_in_block: bool) -> None:
    def commit(index: int) -> None:
        delivery.dispatcher.send(signals.committed, first_index=index, last_index=index)

    receiver = Receiver()
    with signals.committed.connected_to(receiver, delivery.sender):
        commit(1)
        for muted, heard in ((2, 3), (4, 5)):
            with signals.committed.muted():
                commit(muted)
                if delivers_in_block:
                    delivery.deliver()
            commit(heard)
        delivery.deliver()
    assert receiver.got == [(1, 1), (3, 3), (5, 5)]


def test_muted_state_reaches_only_receivers_that_connect_later(delivery: Delivery) -> None:
    early, late = Receiver(), Receiver()
    with signals.leader_changed.connected_to(early, delivery.sender):
        with signals.leader_changed.muted():
            delivery.dispatcher.send(signals.leader_changed, leader_id="n2", term=7)
        delivery.deliver()
        delivery.connect_late(signals.leader_changed, late)
        delivery.deliver()
        signals.leader_changed.disconnect(late)
    assert (early.got, late.got) == ([], [("n2", 7)])


@pytest.mark.parametrize("role", ["own", "attach"])
def test_no_receiver_is_called_for_the_writes_in_the_block(tmp_path: Path, role: str) -> None:
    members, receiver = {"n1": free_addresses(1)[0]}, Receiver()
    with (
        geraft.open(tmp_path, KeyValueApp, id="n1", members=members, role="own") as owner,
        geraft.open(tmp_path, KeyValueApp, id="n1", members=members, role="attach") as attached,
    ):
        node = owner if role == "own" else attached

        def is_reported(index: int) -> bool:
            return any(first <= index <= last for first, last in receiver.got.copy())

        with signals.committed.connected_to(receiver, node):
            wait_until("the receiver gets signals", lambda: node.commit(put("a", b"")) and receiver.got)
            before = node.commit(put("a", b""))
            with signals.committed.muted():
                muted = [node.commit(put("a", b"")) for _ in range(5)]
            after = node.commit(put("a", b""))
            wait_until("the last write is reported", lambda: is_reported(after))
    assert is_reported(before) and not any(map(is_reported, muted))


def test_write_in_the_block_is_muted_although_the_applier_is_late(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_left_block = threading.Event()
    muted_indexes: list[int] = []
    answer_calls = applier.answer_calls

    def answer_and_stall(proposal: Any, replies: Any, first_index: int, **options: Any) -> None:
        muted_indexes.append(first_index)
        answer_calls(proposal, replies, first_index, **options)
        has_left_block.wait(60)

    receiver = Receiver()
    with geraft.open(tmp_path, KeyValueApp, members={"n1": free_addresses(1)[0]}) as node:
        node.apply(put("first", b"1"))
        wait_until_idle(node)
        monkeypatch.setattr(applier, "answer_calls", answer_and_stall)
        with signals.applied.connected_to(receiver):
            with signals.applied.muted():
                node.apply(put("second", b"2"))
            has_left_block.set()
            wait_until_idle(node)
    assert [first for first, last in receiver.got if first <= muted_indexes[0] <= last] == []
