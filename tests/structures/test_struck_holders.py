"""A signal handler may raise during acquire or release. Others can acquire the lock then, at the latest after the
lease."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from interruptions import Interrupted, interrupted_at

from geraft.errors import GeraftError
from geraft.structures import Structures, Worker
from geraft.structures.coordination.lease_renewer import renewer_of
from geraft.testing.cluster import wait_until
from geraft.testing.memory import MemoryCluster

LEASE_SECONDS = 30.0
"""Longer than any lease in these tests."""


class Apart(MemoryCluster[Structures]):
    """Runs commands in another thread, as nodes do, so an exception in their caller does not affect them."""

    def __init__(self) -> None:
        super().__init__(Structures)
        self.thread = ThreadPoolExecutor(1)
        self.wall_clock = time.time  # determines the slots of jobs
        self.strikes = False
        """Whether the next caller is interrupted while its command waits."""

    def apply(self, command: bytes, timeout_seconds: float = 0.0) -> bytes:
        if self.strikes:
            self.strikes = False
            self.thread.submit(time.sleep, 0.05)
            self.thread.submit(super().apply, command)
            raise Interrupted
        return self.thread.submit(super().apply, command).result()


@pytest.fixture
def apart(monkeypatch: pytest.MonkeyPatch) -> Iterator[Apart]:
    monkeypatch.setattr("geraft.structures.coordination.once.JITTER_SECONDS", 0.0)
    cluster = Apart()
    yield cluster
    cluster.thread.shutdown()


def with_lock(store: Structures) -> None:
    with store.lock("l"):
        pass


def waits_in_vain(store: Structures) -> None:
    store.claim("lock", "l", b"of another process", 5.0)
    assert not store.lock("l").acquire(timeout=0.001)


def with_nested_rlock(store: Structures) -> None:
    lock = store.rlock("l")
    with lock, lock:
        pass


def with_semaphore(store: Structures) -> None:
    places = store.semaphore("l", 3)
    with places, places:
        pass


def with_rwlock(store: Structures) -> None:
    lock = store.rwlock("l")
    with lock.reader, lock.reader:
        pass
    with lock.writer:
        pass


def election(store: Structures) -> None:
    store.election("l", "host-1").run(lambda: None)


def party(store: Structures) -> None:
    with store.party("l", "host-1"):
        pass


def barrier(store: Structures) -> None:
    store.barrier("l", 1, lambda: None).wait()


def double_barrier(store: Structures) -> None:
    with store.double_barrier("l", 1):
        pass


def with_message(store: Structures) -> None:
    with store.queue("q").take():
        pass


def with_message_in_a_variable(store: Structures) -> None:
    job = store.queue("q").take()
    with job as same:
        assert same is job


def got_message(store: Structures) -> None:
    store.queue("q").get()


def with_many_messages(store: Structures) -> None:
    for job in store.queue("q").take_many(2):
        with job:
            pass


def worker(store: Structures) -> None:
    Worker([store.queue("q")], lambda message: None).run_next(0)


def slot_of_a_scheduler(store: Structures) -> None:
    job = store.once("o")
    with job.at(job.slots().last + timedelta(milliseconds=1)) as slot:
        assert slot is not None


def slot_of_a_schedule(store: Structures) -> None:
    job = store.once("o", 0.001)
    job.run(lambda slot: job.stop())


@pytest.mark.parametrize(
    "use",
    [
        with_lock,
        waits_in_vain,
        with_nested_rlock,
        with_semaphore,
        with_rwlock,
        election,
        party,
        barrier,
        double_barrier,
        with_message,
        with_message_in_a_variable,
        got_message,
        with_many_messages,
        worker,
        slot_of_a_scheduler,
        slot_of_a_schedule,
    ],
)
@pytest.mark.parametrize("every", [pytest.param(31, id="some"), pytest.param(1, id="each", marks=pytest.mark.extended)])
def test_claims_of_an_interrupted_caller_are_released(
    apart: Apart, use: Callable[[Structures], None], every: int
) -> None:
    assert strike(apart, use, every) == []


def test_interruption_during_a_command_leaves_nothing_held(apart: Apart) -> None:
    """The command is applied nevertheless, after the exception and before commands of others."""
    store, others = apart.object(), apart.object()
    others.queue("q").put("order")
    assert others.lock("l").acquire(blocking=False)
    others.lock("l").release()
    uses: list[Callable[[], object]] = [store.lock("l").acquire, store.queue("q").take]
    for use in uses:
        apart.strikes = True
        with pytest.raises(Interrupted):
            use()
    assert others.lock("l").acquire(blocking=False)
    others.lock("l").release()
    assert others.queue("q").get_nowait() == "order"


@pytest.mark.slow
def test_without_a_with_block_two_moments_are_unprotected(apart: Apart) -> None:
    """These are just after acquire has returned, and just before release begins, as with threading.Lock."""

    def acquire_and_release(store: Structures) -> None:
        lock = store.lock("l")
        lock.acquire()
        lock.release()

    left = strike(apart, acquire_and_release, 1)
    assert [place.split(",")[0] for place in left] == ["Lock.acquire", "ClaimHandle.release"]


def strike(apart: Apart, use: Callable[[Structures], None], every: int) -> list[str]:
    """Interrupt at this number of points. Return those after which something stays held for good."""
    left: list[str] = []
    point = 0
    while True:
        store, others = apart.object(), apart.object()
        if not others.queue("q").sizes().ready:
            others.queue("q").put("order")
        with interrupted_at(point) as reached:
            try:
                use(store)
            except Interrupted, GeraftError:
                assert reached
        if not reached:
            assert point > 50
            return left
        keeper = renewer_of(store)
        if all(one.token and one.holder is None for one in [*keeper._leases.values()]) and keeper._leases:
            left.append(reached[0])
            keeper._leases.clear()
        wait_until(f"nothing is renewed after {reached[0]}", lambda: not keeper._leases)  # noqa: B023
        apart.pass_time(LEASE_SECONDS)
        assert others.names("l") in ({}, {"l": "barrier"}), reached[0]
        others.barrier("l", 1).reset()
        assert not others.queue("q").sizes().taken, reached[0]
        assert not others.once("o").slots().running, reached[0]
        point += every
