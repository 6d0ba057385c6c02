"""A call of `later` is sent, or its failure reaches the program or the log."""

from __future__ import annotations

import gc
import threading
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from restarts import Machine, bank_class

from geraft.calls.pending import send_pending_calls
from geraft.errors import NoLeader, OutcomeUnknown, Refused
from geraft.objects import batch_sender
from geraft.objects.batch_sender import BatchSender
from geraft.objects.command_future import CommandFuture
from geraft.testing.cluster import wait_until
from geraft.testing.fork_server import run_script
from geraft.testing.memory import MemoryCluster
from geraft.threads.native import monotonic

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("way", ["opened node", "attached node", "raft node", "client"])
def test_stop_sends_the_pending_calls(tmp_path: Path, way: str) -> None:
    machine, kind = Machine(tmp_path), bank_class()
    with machine.open(kind) as bank, machine.open(kind) as attached, bank.node.make_client() as client:
        caller, stop = {
            "opened node": (bank.with_options(exactly_once=True), bank.node.stop),
            "attached node": (attached, attached.node.stop),
            "raft node": (kind.over(bank.node.raft_node), bank.node.raft_node.stop),
            "client": (kind.over(client), client.close),
        }[way]
        futures = [caller.deposit.later("bob", 1) for _ in range(2500)]
        stop()
        assert [future.get(0) for future in futures] == [None] * 2500


class HeldCluster(MemoryCluster):
    """Answers no write until it is released, and records the time limit of each."""

    def __init__(self) -> None:
        self.kind = bank_class()
        super().__init__(self.kind)
        self.released = threading.Event()
        self.limits: list[float] = []

    def apply(self, command: bytes, timeout_seconds: float = 0.0) -> bytes:
        self.limits.append(timeout_seconds)
        assert self.released.wait(60)
        return super().apply(command)


def test_time_limit_begins_when_the_call_is_sent_and_a_stop_gives_up_on_a_silent_cluster(
    caplog: pytest.LogCaptureFixture,
) -> None:
    cluster = HeldCluster()
    bank = cluster.kind.over(cluster).with_options(timeout_seconds=0.01)
    bank.deposit.later("bob", 1)
    wait_until("the first call is sent", lambda: cluster.limits, 60)
    second = bank.deposit.later("bob", 1)
    send_pending_calls(cluster)  # outlasts the time limit of a call
    assert "2 calls of later() have no answer at the stop" in caplog.text
    cluster.released.set()
    second.get()
    assert cluster.limits == [0.01, 0.01]


def test_slow_commands_travel_in_batches_that_fit_their_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = HeldCluster()
    bank = cluster.kind.over(cluster).with_options(timeout_seconds=60)
    times = [0]

    def clock() -> float:
        times.append(bank.all()["bob"])  # each deposit takes a second
        return times[-1]

    monkeypatch.setattr(batch_sender, "monotonic", clock)
    futures = [bank.deposit.later("bob", 1) for _ in range(200)]
    cluster.released.set()
    futures[-1].get()
    assert 1 < max(later - earlier for earlier, later in pairwise(times)) < 60


def test_stop_commits_the_calls_if_the_app_does_not_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    class Writer:
        def apply(self, command: bytes, timeout_seconds: float) -> bytes:
            wait_until("the stop waits", lambda: sender._awaited, 60)
            written["applied"].append(command)
            raise OutcomeUnknown("no answer")

        def commit(self, command: bytes, timeout_seconds: float) -> None:
            written["committed"].append(command)

    written: dict[str, list[bytes]] = {"applied": [], "committed": []}
    monkeypatch.setattr(batch_sender, "monotonic", lambda: monotonic() + 60 * len(written["applied"]))
    sender = BatchSender(writer := Writer(), writer, 60)
    futures = [sender.send("deposit", b"call", lambda: b"call") for _ in range(100)]
    send_pending_calls(writer)
    (first,), (rest,) = written.values()
    assert (first + rest).count(b"call") == 100
    for future in futures:
        with pytest.raises(OutcomeUnknown):
            future.get(0)


def test_calls_of_a_batch_wait_for_a_missing_leader_together() -> None:
    are_queued = threading.Event()
    questions = []

    def confirm() -> bytes:
        questions.append(are_queued.wait(60))
        raise NoLeader("no leader")

    sender = BatchSender(object(), None, 60)
    futures = [sender.send("deposit", b"call", confirm) for _ in range(100)]
    are_queued.set()
    for future in futures:
        with pytest.raises(NoLeader):
            future.get()
    assert len(questions) <= 2


@pytest.mark.parametrize("is_read", [True, False])
def test_failed_future_is_logged_unless_it_was_read(caplog: pytest.LogCaptureFixture, is_read: bool) -> None:
    future: CommandFuture[Any] = CommandFuture("pay")
    future.end(None, Refused("too much"))
    if is_read:
        with pytest.raises(Refused):
            future.get()
    del future
    gc.collect()
    assert caplog.messages.count("pay.later() has failed, and its future was never read: Refused: too much") != is_read


CHILDREN = """
import multiprocessing, threading
from geraft.objects.command_future import CommandFuture
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster

awaited, wait = threading.Event(), CommandFuture.wait
CommandFuture.wait = lambda *args: awaited.set() or wait(*args)

class Cluster(MemoryCluster):
    def apply(self, command, timeout_seconds=0.0):
        awaited.wait()  # so a call is done only if its caller has waited for it
        return super().apply(command)

def work():
    awaited.clear()
    future = Structures.over(Cluster(Structures)).dict_increase.later("counts", "orders", 1)
    print(future.done, future.get(), flush=True)

context = multiprocessing.get_context("fork")
work()
child = context.Process(target=work)
child.start()
child.join()
with context.Pool(1) as pool:
    pool.apply(work)
"""


def test_call_is_awaited_only_in_a_daemonic_child() -> None:
    result = run_script(CHILDREN, python_path=[])
    assert (result.returncode, result.stdout.splitlines()) == (0, ["False 1", "False 1", "True 1"]), result.stderr
