"""A process attached to a node gets the same answers, errors and signals as the process that runs it."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from weakref import ref

import pytest

import geraft
from geraft import signals
from geraft.doctor.page_read import _Probes
from geraft.errors import ConfigError, OutcomeUnknown, ReadTimeout, StorageForeign, Unreachable
from geraft.node.signal_listener import ERROR_PAUSE_SECONDS, PAUSE_SECONDS, SignalListener
from geraft.pb import geraft_pb2 as pb
from geraft.testing.cluster import free_addresses, wait_until
from geraft.web import readiness

pytestmark = pytest.mark.interpreter


class Bank(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.total = 0

    @geraft.command
    def deposit(self, cents: int) -> int:
        if cents < 0:
            raise geraft.Refused(f"{cents} cents are no deposit")
        self.total += cents
        return self.total

    @geraft.query
    def share(self, parts: int) -> float:
        return self.total / parts


@pytest.fixture
def banks(tmp_path: Path) -> Iterator[tuple[Bank, Bank]]:
    """The object of the process that runs the node, and an attached one. Both are in this process."""
    members = {"n1": free_addresses(1)[0]}
    with (
        geraft.open(tmp_path, Bank, id="n1", members=members) as own,
        geraft.open(tmp_path, Bank, id="n1", members=members, role="attach") as attached,
    ):
        own.node.wait_for_leader(30.0)
        yield own, attached


CALLS = """
bank.deposit(5) > 0
bank.deposit(-5)
bank.deposit("x")
bank.deposit(object())
bank.deposit()
bank.deposit.many([(1,), (-1,)])
bank.deposit.later(-5).get()
bank.share(0)
bank.with_options(min_index=10**9, timeout_seconds=1).share(1)
bank.node.apply("text")
bank.node.apply(b"junk")
bank.node.apply(b"", timeout_seconds=-1)
bank.node.session().apply(b"junk")
bank.node.read("text")
bank.node.read(b"junk")
bank.node.read(b"", "wrong")
bank.node.read(b"", "lease", min_index=5)
bank.node.wait_until_applied(10**9, 1)
bank.node.add_server("n1", "127.0.0.1:1")
bank.node.add_server("n2", "nonsense")
bank.node.remove_server("n1")
bank.node.promote("n9")
bank.node.demote("n1")
bank.node.change_membership(voters=[])
bank.node.transfer_leadership("n9")
bank.node.transfer_leadership()
bank.node.drop_feed("")
"""


def outcome(call: str, bank: Bank) -> Any:
    """Return the result or the error of a call."""
    try:
        return eval(call, {"bank": bank})
    except Exception as error:
        return type(error), getattr(error, "may_still_happen", None)


@pytest.mark.slow
def test_attached_process_gets_the_same_answers_and_errors(banks: tuple[Bank, Bank]) -> None:
    calls = CALLS.split("\n")[1:-1]
    own, attached = ([outcome(call, bank) for call in calls] for bank in banks)
    assert dict(zip(calls, attached, strict=True)) == dict(zip(calls, own, strict=True))
    assert len({str(one) for one in own}) > 9


@pytest.mark.slow
def test_read_that_has_timed_out_at_its_node_does_not_blame_the_last_attempt(
    banks: tuple[Bank, Bank], monkeypatch: pytest.MonkeyPatch
) -> None:
    """That attempt has too little time to find another member."""
    attached = banks[1]
    route = attached.node._slot().route
    monkeypatch.setattr(route, "_ask_home", Mock(side_effect=ReadTimeout("the node lacks the entry")))
    monkeypatch.setattr(route, "ask", Mock(side_effect=Unreachable("no answer in time")))
    with pytest.raises(ReadTimeout, match="lacks the entry"):
        attached.node.read(b"", min_index=10**9, timeout_seconds=0)


@pytest.mark.slow
def test_concurrent_probes_share_one_status_and_ask_only_their_own_node(
    banks: tuple[Bank, Bank], monkeypatch: pytest.MonkeyPatch
) -> None:
    banks[0].deposit(1)
    node = banks[1].node
    route, flight, status = node._slot().route, _Probes.of(node)._flight, node.status()

    def answer_late(timeout_seconds: float, makes_read: bool) -> Any:
        wait_until("the other probes wait", lambda: len(flight._flight.waiters) == 2)
        return status

    monkeypatch.setattr(route, "status", Mock(side_effect=answer_late))
    monkeypatch.setattr(route, "ask", Mock(side_effect=Unreachable("the network is unreachable")))
    with ThreadPoolExecutor(3) as pool:
        assert [code for code, _ in pool.map(readiness, [node] * 3)] == [200] * 3
    assert route.status.call_count == 1


def test_attached_process_gets_the_signals_of_the_node(banks: tuple[Bank, Bank]) -> None:
    """A late receiver first gets the last signal. Signals for work of the leader alone are sent only where the node
    runs."""
    own, attached = banks
    received: dict[str, Any] = {}

    def tell(name: str) -> Any:
        return lambda node, **fields: received.update({name: fields})

    with ExitStack() as stack:
        for name in ("leader_changed", "committed", "applied", "leader_confirmed"):
            stack.enter_context(getattr(signals, name).connected_to(tell(name), sender=attached.node))
        wait_until("leader_changed arrives", lambda: "leader_changed" in received)
        index = own.deposit.commit(5)
        wait_until("applied arrives for the deposit", lambda: received.get("applied", {}).get("last_index", 0) >= index)
    assert received["leader_changed"] == {"leader_id": "n1", "term": own.node.status().term}
    assert received["committed"]["last_index"] >= index
    assert "leader_confirmed" not in received


def test_late_receiver_gets_the_last_leader_change(banks: tuple[Bank, Bank]) -> None:
    """The process already listens, as plugins connect receivers of their own when a directory is opened."""
    own, attached = banks
    applied: list[int] = []
    late: list[dict[str, Any]] = []

    def note(node: object, *, last_index: int, **_: object) -> None:
        applied.append(last_index)

    def note_late(node: object, **fields: Any) -> None:
        late.append(fields)

    with signals.applied.connected_to(note, sender=attached.node):
        wait_until("this process gets signals", lambda: own.deposit(1) and applied)
        for _ in range(2):
            with signals.leader_changed.connected_to(note_late, sender=attached.node):
                wait_until("the late receiver is called", lambda: late)
            assert late == [{"leader_id": "n1", "term": own.node.status().term}]
            late.clear()


def test_signal_listener_continues_after_any_error() -> None:
    """The listener runs for the life of the process, so an error must not end it."""
    answers: list[Any] = [
        OutcomeUnknown("internal error"),
        ValueError("no answer"),
        pb.ReadSignalsRep(signals=[pb.Signal(name="leader_changed", fields='{"leader_id": "n1", "term": 3}')], last=9),
    ]

    def ask(after: int, wait_seconds: float) -> pb.ReadSignalsRep:
        answer = answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    got: list[dict[str, Any]] = []

    def note(node: object, **fields: Any) -> None:
        got.append(fields)

    class Threads:
        def start(self, run: object, *, name: str) -> None: ...

    node: Any = object()
    listener = SignalListener(node, ask, lambda: True, Threads())  # type: ignore[arg-type]
    with signals.leader_changed.connected_to(note):
        assert [listener.forward_new_signals(5) for _ in range(3)] == [
            (5, ERROR_PAUSE_SECONDS),
            (5, ERROR_PAUSE_SECONDS),
            (9, PAUSE_SECONDS),
        ]
    assert got == [{"leader_id": "n1", "term": 3}]


def test_unused_opened_nodes_are_garbage_collected(banks: tuple[Bank, Bank], tmp_path: Path) -> None:
    """As a notebook does that runs the same cell repeatedly."""
    first, second = (ref(geraft.open(tmp_path, Bank, id="n1").node) for _ in range(2))
    with signals.applied.connected_to(lambda *_, **__: None):
        banks[0].deposit(5)  # the listener of the second node gets this signal, and ends
        wait_until("the second node is garbage-collected", lambda: gc.collect() is not None and second() is None)
    assert first() is not None, "the first node stays, so that the process can take over"
    first().stop()


def test_open_rejects_another_object_class_while_the_node_runs(banks: tuple[Bank, Bank], tmp_path: Path) -> None:
    """It would take the node over later, and skip all commands of the first class."""

    class Shop(geraft.ReplicatedObject): ...

    class Renamed(geraft.ReplicatedObject, name="Bank"): ...

    with pytest.raises(StorageForeign, match=r"belongs to the object Bank.* not to the object Shop: pass that class"):
        geraft.open(tmp_path, Shop, id="n1")
    geraft.open(tmp_path, Renamed, id="n1").node.stop()


def test_open_rejects_an_empty_directory_name() -> None:
    with pytest.raises(ConfigError, match="pass a path"):
        geraft.open("", Bank, id="n1", members={"n1": "127.0.0.1:0"})
