"""A leader in another process wakes the callers of a topic, and no others. Polling is off, so a lost wake-up hangs."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack
from itertools import count
from threading import Thread
from typing import Any

import pytest

import geraft
from geraft.client import Client
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until
from geraft.threads.native import own_thread_name
from geraft.watches import listener, notifications
from geraft.watches.notifications import notify, wait_for

pytestmark = pytest.mark.slow

NODE = """
import sys, geraft
from geraft.structures import Structures
with geraft.open(sys.argv[1], Structures, id=sys.argv[2], members=eval(sys.argv[3])):
    print(flush=True)
    sys.stdin.read()
"""
LIMIT_SECONDS = 60.0
NAMES = (f"name {number}" for number in count())


class Cluster:
    """n1 and n2 run in processes of their own, and n3 in this one. ways: stores whose leader runs elsewhere."""

    def __init__(self, directory: Any, stack: ExitStack) -> None:
        members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
        for id in ("n1", "n2"):
            command = [sys.executable, "-c", NODE, str(directory / id), id, repr(members)]
            process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            assert process.stdout is not None and process.stdout.readline()
        self.client = stack.enter_context(Client(list(members.values()), LIMIT_SECONDS))
        self.writer = Structures.over(self.client)
        self.ways = {"client": Structures.over(stack.enter_context(Client(list(members.values()), LIMIT_SECONDS)))}
        for way, id in (("follower", "n3"), ("attached to leader", "n1"), ("attached to follower", "n2")):
            self.ways[way] = stack.enter_context(geraft.open(directory / id, Structures, id=id, members=members))

    def lead(self, id: str) -> None:
        def leads() -> bool:
            if self.client.cluster_info().leader_id != id:
                self.client.transfer_leadership(id)
            return self.client.cluster_info().leader_id == id

        wait_until(f"{id} leads", leads, LIMIT_SECONDS)


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with ExitStack() as stack:
        yield Cluster(tmp_path_factory.mktemp("cluster"), stack)


@pytest.fixture
def cluster(running: Cluster, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    running.lead("n1")
    monkeypatch.setattr(listener, "REQUEST_SECONDS_MAX", 280.0)
    monkeypatch.setattr(notifications, "PAUSE_SECONDS_FAR", 3600.0)
    # The short pauses stay for callers whose request has failed.
    monkeypatch.setattr(notifications, "PAUSE_SECONDS", 3600.0)
    end = notifications._end
    # The follower in this process applies the same entries, and would make up for a wake-up that the leader omits.
    monkeypatch.setattr(notifications, "_end", lambda waits: own_thread_name() == "geraft applier" or end(waits))
    return running


@pytest.fixture(params=["client", "follower", "attached to leader", "attached to follower"])
def store(cluster: Cluster, request: pytest.FixtureRequest) -> Structures:
    return cluster.ways[request.param]


class Calls:
    """Counts the requests for topics that this process sends. Each wake-up by the leader needs one."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sent: list[bytes] = []
        send = Client._wait_for_topics

        def counted(client: Client, topics: bytes, after: int, seconds: float, answered: Any) -> None:
            send(client, topics, after, seconds, answered)
            if after:  # else the leader answers at once
                self.sent.append(topics)

        monkeypatch.setattr(Client, "_wait_for_topics", counted)

    def waiting(self, name: str, run: Callable[[], object]) -> Future[object]:
        """Run it in a thread, and return once it has sent a request for this structure."""
        future: Future[object] = Future()

        def answer() -> None:
            try:
                future.set_result(run())
            except BaseException as error:
                future.set_exception(error)

        before = self.count(name)
        Thread(target=answer, daemon=True).start()
        wait_until("a request is sent", lambda: self.count(name) > before, LIMIT_SECONDS)
        return future

    def count(self, name: str) -> int:
        return sum(name.encode() in topics for topics in self.sent)


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> Calls:
    return Calls(monkeypatch)


def test_writes_to_other_structures_and_keys_wake_nobody(cluster: Cluster, store: Structures, calls: Calls) -> None:
    writer, (jobs, lock, prices, event) = cluster.writer, [next(NAMES) + "." for _ in range(4)]
    writer.claim("lock", lock, b"holder", 600.0)
    watch = store.dict(prices).watch("eu/")

    def take_lock() -> bool:
        with store.lock(lock, lease_seconds=600.0):
            return True

    waits = [
        calls.waiting(jobs, store.queue(jobs).get),
        calls.waiting(lock, take_lock),
        calls.waiting(prices, lambda: next(watch).key),
        calls.waiting(event, store.event(event).wait),
    ]
    for number in range(30):
        writer.dict("other")["eu/tea"] = number
        writer.dict(prices)["us/tea"] = number
        writer.queue("other jobs").put(number)
    # A first request may ask about entries from before the leader recorded notifications.
    assert max(map(calls.count, (jobs, lock, prices, event))) <= 5 and not any(wait.done() for wait in waits)
    writer.queue(jobs).put("job")
    writer.claim_end(lock, b"holder")
    writer.dict(prices)["eu/tea"] = 3
    writer.event(event).set()
    assert [wait.result(LIMIT_SECONDS) for wait in waits] == ["job", True, "eu/tea", True]


def test_change_between_look_and_request_is_not_lost(cluster: Cluster, store: Structures) -> None:
    for _ in range(5):
        name = next(NAMES)

        def look(name: str = name) -> bool | None:
            is_set = store.event(name).is_set()
            cluster.writer.event(name).set()
            return is_set or None

        assert wait_for(look, ("event", name), None, store)


def test_expiry_and_deletion_wake_callers(cluster: Cluster, calls: Calls) -> None:
    store, writer, (prices, lock) = cluster.ways["client"], cluster.writer, [next(NAMES) + "." for _ in range(2)]
    writer.dict(prices).update({"eu/tea": 1, "eu/rice": 2})
    watch = store.dict(prices).watch("eu/")
    expired = calls.waiting(prices, lambda: next(watch))
    writer.dict_expire(prices, "eu/tea", 0.01)
    assert expired.result(LIMIT_SECONDS) == ("eu/tea", None, True)
    deleted = calls.waiting(prices, lambda: next(watch))
    writer.delete(prices)
    assert deleted.result(LIMIT_SECONDS) == ("eu/rice", None, True)

    def take_lock() -> bool:
        with store.lock(lock, lease_seconds=600.0):  # a renewal would find the claim gone as well
            return True

    for end in (lambda: writer.claim("lock", lock, b"holder", 0.01), lambda: writer.delete(lock)):
        writer.claim("lock", lock, b"holder", 600.0)
        taken = calls.waiting(lock, take_lock)
        end()
        assert taken.result(LIMIT_SECONDS)


def test_last_holder_wakes_those_that_leave_a_double_barrier(cluster: Cluster, calls: Calls) -> None:
    name = next(NAMES) + "."
    cluster.writer.claim("double barrier", name, b"other", 600.0, False, 2)

    def pass_through() -> bool:
        with cluster.ways["client"].double_barrier(name, 2):
            return True

    passed = calls.waiting(name, pass_through)
    cluster.writer.claim_end(name, b"other")
    assert passed.result(LIMIT_SECONDS)


def test_callers_follow_a_new_leader(cluster: Cluster, calls: Calls) -> None:
    name = next(NAMES) + "."
    waits = [calls.waiting(name, store.event(name).wait) for store in cluster.ways.values()]
    before = calls.count(name)
    cluster.lead("n2")
    wait_until("all have asked again", lambda: calls.count(name) >= before + len(waits), LIMIT_SECONDS)
    cluster.writer.event(name).set()
    assert all(wait.result(LIMIT_SECONDS) for wait in waits)


def test_notify_in_this_process_wakes_a_caller_of_the_leader(cluster: Cluster, calls: Calls) -> None:
    name, stop, stopped = next(NAMES) + ".", object(), list[bool]()
    topics = frozenset({("event", name), stop})
    wait = calls.waiting(name, lambda: wait_for(lambda: stopped or None, topics, None, cluster.ways["client"]))
    stopped.append(True)
    notify(stop)
    assert wait.result(LIMIT_SECONDS)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_does_not_rely_on_the_request_of_its_parent(cluster: Cluster, calls: Calls) -> None:
    name = next(NAMES) + "."
    event = cluster.ways["client"].event(name)
    wait = calls.waiting(name, event.wait)
    child = os.fork()
    if not child:
        try:
            own = calls.waiting(name, event.wait)
            event.set()
            os._exit(0 if own.result(LIMIT_SECONDS) else 1)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0 and wait.result(LIMIT_SECONDS)


def test_callers_are_woken_by_each_entry_if_the_leader_rejects_topics(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An invalid request is rejected like any request by a release before 0.3.0."""
    monkeypatch.setattr(listener, "encode_topics", lambda topics: b"")
    store, name, looks = Structures.over(cluster.client), next(NAMES), count()

    def look() -> bool | None:
        if next(looks) < 5:
            cluster.writer.counter(name).add()
            return None
        return True

    assert wait_for(look, ("event", name), None, store)
