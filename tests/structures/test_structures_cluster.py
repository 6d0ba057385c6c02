"""Structures on three real nodes, during leader changes and after a node was stopped."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft.client import Client
from geraft.errors import GeraftError, NothingHappened, WrongKind
from geraft.structures import Structures
from geraft.structures.collections import dict_state
from geraft.structures.queueing import queue_state
from geraft.testing.cluster import free_addresses, wait_until
from geraft.testing.linearizability import Recorder, assert_linearizable
from geraft.testing.models import Allowance, Dequeue, Enqueue, FencedLock, Hold, Queue, Release, Spend
from geraft.watches import listener
from geraft.watches import notifications as news
from geraft.watches.topics import current_batch

pytestmark = pytest.mark.slow

IDS = ("n1", "n2", "n3")


@pytest.fixture
def stores(tmp_path: Path) -> Iterator[dict[str, Structures]]:
    members = dict(zip(IDS, free_addresses(3), strict=True))
    opened = {id: geraft.open(tmp_path / id, Structures, id=id, members=members) for id in IDS}
    patient = {id: store.with_options(timeout_seconds=30.0) for id, store in opened.items()}
    for store in patient.values():
        store.names()  # a node that joins knows no members until it has entries
    yield patient
    for store in opened.values():
        store.node.stop()


def test_structures_are_equal_through_node_and_client(stores: dict[str, Structures]) -> None:
    """Also without writes, as items expire by themselves."""
    members = stores["n1"].node.cluster_info().members
    with Client([member.address for member in members], timeout_seconds=30.0) as client:
        ways = [*stores.values(), Structures.over(client)]
        assert [way.counter("n").add() for way in ways] == [1, 2, 3, 4]
        ways[0].dict("codes").set("ann", 1, ttl_seconds=1.0)
        jobs = ways[1].queue("jobs")
        jobs.put("later", delay_seconds=0.5)
        for way in ways:
            with pytest.raises(WrongKind, match=r"^'n' is a counter, and no dict$"):
                way.dict("n")["a"]
            with pytest.raises(WrongKind, match=r"^'n' is a counter, and no set$"):
                way.set("n").add(1)
        assert ways[3].queue("jobs").get(timeout=30) == "later"
        # the claim of a dead worker
        assert ways[2].claim("lock", "l", b"dead", 1.0)
        with ways[3].lock("l") as lock:
            assert lock.token.number > 0
        wait_until("the code is gone", lambda: "ann" not in ways[3].dict("codes"))


def test_locks_queues_and_limits_are_linearizable_while_leaders_change(stores: dict[str, Structures]) -> None:
    recorder, ended = Recorder(), threading.Event()

    def lock(caller: str, store: Structures) -> None:
        held = store.lock("l")
        with recorder.operation(caller, Hold("l", caller)) as call:
            call.output = held.acquire(blocking=False)
            if call.output:
                call.input = Hold("l", caller, held.token)
        if call.output:
            with recorder.operation(caller, Release("l", caller)) as call:
                held.release()
                call.output = True

    def message(caller: str, store: Structures) -> None:
        with recorder.operation(caller, Enqueue("q", f"{caller} {time.monotonic()}")) as call:
            store.queue("q").put(call.input.value)
        with recorder.operation(caller, Dequeue("q")) as call, suppress(queue.Empty):
            call.output = store.queue("q").get(block=False)

    def spend(caller: str, store: Structures) -> None:
        with recorder.operation(caller, Spend()) as call:
            call.output = store.rate_limiter("r", 20, 1e8).acquire(blocking=False)

    def work(caller: str, store: Structures, does: Callable[[str, Structures], None]) -> None:
        while not ended.is_set():
            with suppress(NothingHappened):
                does(caller, store)

    threads = []
    for kind in (lock, message, spend):
        for id, store in stores.items():
            once = store.with_options(exactly_once=kind is not lock)
            threads.append(threading.Thread(target=work, args=[f"{kind.__name__} {id}", once, kind], daemon=True))
    for thread in threads:
        thread.start()
    for id in IDS:
        count = len(recorder.history())
        wait_until("this leader has answered enough calls", lambda count=count: len(recorder.history()) > count + 100)
        with suppress(GeraftError):
            stores[id].node.transfer_leadership(id)
    models = {(Hold, Release): FencedLock(), (Enqueue, Dequeue): Queue(), (Spend,): Allowance(20)}

    def successes(kinds: tuple[type, ...]) -> int:
        return sum(isinstance(one.input, kinds) and one.output not in (None, False) for one in recorder.history())

    wait_until("each kind has succeeded often enough", lambda: all(successes(kinds) > 10 for kinds in models), 60)
    ended.set()
    for thread in threads:
        thread.join(60)
        assert not thread.is_alive()
    history = recorder.history()
    for kinds, model in models.items():
        assert_linearizable([one for one in history if isinstance(one.input, kinds)], model)


def test_waiting_caller_gets_the_lock_of_a_stopped_node(stores: dict[str, Structures], tmp_path: Path) -> None:
    """The caller waits through a client. The lock of the stopped node is free after its lease."""
    members = stores["n1"].node.cluster_info().members
    leader = stores["n1"].node.wait_for_leader(30.0)
    lost = stores[leader].lock("l", lease_seconds=2.0)
    lost.acquire()
    token = lost._lease().token  # the lease is short, so it may end at any moment
    got: list[Any] = []
    with Client([member.address for member in members], timeout_seconds=30.0) as client:

        def work() -> None:
            with Structures.over(client).lock("l") as lock:
                got.append(lock.token)

        waits = threading.Thread(target=work, daemon=True)
        waits.start()
        wait_until("it waits", lambda: got or stores[leader].claim_waiting("lock", "l"))
        stores[leader].node.stop()
        waits.join(60)
        assert got and got[0] > token
    assert lost.lost


def test_first_commands_and_waits_ask_for_no_lease_that_would_delay_an_election(stores: dict[str, Structures]) -> None:
    """The leader answers the reads with which a process checks its commands, and those of a waiting caller."""
    leader = stores["n1"].node.wait_for_leader(30.0)
    holder, waiting = stores.pop(leader), stores.popitem()[1]
    with holder.lock("l"):
        assert not waiting.lock("l").acquire(timeout=0.1)
    for store in (holder, waiting):
        with pytest.raises(queue.Empty):
            store.queue("jobs").get(timeout=0.1)
    raft = holder.node.raft_node._runtime.parts.raft
    assert (raft.wants_lease, raft.configuration.has_read_leases) == (False, False)


def test_callers_without_a_node_are_notified_of_applied_entries(
    stores: dict[str, Structures], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only a notification from the leader can end their wait in time, as polls and new requests come much later."""

    def notify_other_processes(what: Any, key: Any = None) -> None:
        if (batch := current_batch.get()) is not None:
            batch.add(what, key)

    def note_and_listen(*arguments: Any) -> bool:
        listens.set()  # the caller has looked in vain
        return listen(*arguments)

    listens, listen = threading.Event(), listener.TopicListener.listen
    monkeypatch.setattr(listener.TopicListener, "listen", note_and_listen)
    monkeypatch.setattr(news, "PAUSE_SECONDS", 3600.0)
    monkeypatch.setattr(news, "PAUSE_SECONDS_FAR", 3600.0)
    monkeypatch.setattr(listener, "REQUEST_SECONDS_MAX", 280.0)
    for module in (queue_state, dict_state):
        monkeypatch.setattr(module, "notify", notify_other_processes)
    members = stores["n1"].node.cluster_info().members
    with Client([member.address for member in members], timeout_seconds=30.0) as client:
        far, near = Structures.over(client), stores["n2"]
        codes = far.dict("codes").watch()
        waits: list[tuple[Callable[[], Any], Callable[[], object]]] = [
            (lambda: far.queue("jobs").get(timeout=60), lambda: near.queue("jobs").put("a job")),
            (lambda: next(codes).value, lambda: near.dict("codes").update(ann="a job")),
        ]
        for wait, change in waits:
            received: list[Any] = []
            waiting = threading.Thread(target=lambda wait=wait, received=received: received.append(wait()))
            listens.clear()
            waiting.start()
            assert listens.wait(60)
            change()
            waiting.join(30)
            assert received == ["a job"]
