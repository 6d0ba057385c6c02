"""Locks: one holder at a time, FIFO order, and the release after a death or a lost connection."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from functools import partial
from queue import Empty
from typing import Any

import pytest

from geraft import signals
from geraft.errors import LeaseLost, NoLeader, OutcomeUnknown, Refused
from geraft.structures import Structures
from geraft.structures.coordination import claims
from geraft.structures.coordination import lease_renewer as keeper
from geraft.testing.cluster import wait_until


def in_thread(run: Callable[[], object]) -> threading.Thread:
    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread


@pytest.fixture
def let_pass(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Return a function that advances the clock of lease holders, so that tests need no short leases."""
    passed = [0.0]
    for module in (claims, keeper):
        monkeypatch.setattr(module, "monotonic", lambda: time.monotonic() + sum(passed))
    return passed.append


def test_lock_has_one_holder_and_rising_tokens(cluster: Any) -> None:
    inside, tokens = [], []

    def work() -> None:
        lock = cluster.store().lock("report")
        for _ in range(5):
            with lock:
                inside.append(1)
                assert len(inside) == 1
                tokens.append(lock.token)
                inside.pop()

    for thread in [in_thread(work) for _ in range(6)]:
        thread.join(60)
    assert len(tokens) == 30
    assert tokens == sorted(set(tokens))
    assert cluster.store().names() == {}


def test_lock_waiters_are_served_in_fifo_order(cluster: Any) -> None:
    order: list[int] = []
    first = cluster.store().lock("l")
    first.acquire()
    threads = []
    for number in range(5):
        other = cluster.store()

        def work(number: int = number, other: Structures = other) -> None:
            with other.lock("l"):
                order.append(number)

        threads.append(in_thread(work))
        wait_until("it waits", lambda: len(first.store.claim_waiting("lock", "l")) == number + 1)  # noqa: B023
    assert not cluster.store().lock("l").acquire(blocking=False)
    first.release()
    for thread in threads:
        thread.join(60)
    assert order == list(range(5))


@pytest.mark.parametrize("kind", ["lock", "rlock"])
def test_wrong_use_of_locks_raises_the_errors_of_threading(store: Structures, kind: str) -> None:
    ours, theirs = getattr(store, kind)("l"), getattr(threading, {"lock": "Lock", "rlock": "RLock"}[kind])()
    uses: list[Callable[[Any], object]] = [
        lambda lock: lock.acquire(False, 5),
        lambda lock: lock.acquire(timeout=-2),
        lambda lock: lock.acquire(True, -1),
        lambda lock: lock.release(),
        lambda lock: lock.release(),
        lambda lock: lock.acquire(False),
        lambda lock: lock.release(),
    ]
    for number, use in enumerate(uses):
        outcomes = []
        for lock in (theirs, ours):
            try:
                outcomes.append(use(lock))
            except ValueError as error:  # its text differs between versions of Python
                outcomes.append(type(error))
            except RuntimeError as error:
                outcomes.append(str(error))
        assert outcomes[0] == outcomes[1], number


def test_acquire_times_out_while_another_caller_holds_the_lock(cluster: Any, store: Structures) -> None:
    with cluster.store().lock("l"):
        started = time.monotonic()
        assert not store.lock("l").acquire(timeout=0.05)
        assert time.monotonic() - started >= 0.05
        assert store.lock("l").locked()
        assert store.claim_waiting("lock", "l") == []
    assert not store.lock("l").locked()


def test_rlock_belongs_to_its_thread(cluster: Any, store: Structures) -> None:
    with store.rlock("l") as outer, store.rlock("l") as inner:
        assert outer.token == inner.token
        reported = []

        def elsewhere() -> None:
            reported.append(store.rlock("l").acquire(blocking=False))
            with pytest.raises(RuntimeError, match="un-acquired"):
                store.rlock("l").release()

        in_thread(elsewhere).join(60)
        assert reported == [False]
    assert not store.lock("l").locked()


def test_lock_of_a_dead_holder_is_released(cluster: Any) -> None:
    """A dead process leaves a claim that is not renewed, held or waiting."""
    dead = cluster.store()
    assert len(dead.claim("lock", "l", b"dead", 3.0)) == 2
    assert dead.claim("lock", "l", b"dead too", 2.0) == [0]
    tokens = []

    def work() -> None:
        with cluster.store().lock("l") as lock:
            tokens.append(lock.token)

    waits = in_thread(work)
    wait_until("it waits", lambda: len(dead.claim_waiting("lock", "l")) == 2)
    cluster.pass_time(2.5)
    assert len(dead.claim_waiting("lock", "l")) == 1
    assert dead.claims_renew([("l", b"dead", 3.0), ("l", b"dead too", 3.0)]) == [[0, 1], []]
    cluster.pass_time(2.9)
    assert not tokens
    cluster.pass_time(0.1)
    waits.join(60)
    assert tokens


def test_lost_lock_sends_a_signal_and_raises(
    cluster: Any, store: Structures, let_pass: Callable[[float], None]
) -> None:
    reported = []

    def on_lost(lock: Any, **arguments: Any) -> None:
        reported.append((lock, arguments))

    lock = store.lock("l", lease_seconds=600.0)
    with signals.lease_lost.connected_to(on_lost), pytest.raises(LeaseLost), lock:
        token = lock.token
        assert not lock.lost
        cluster.unreachable = NoLeader("cut off")
        let_pass(600.0)
        keeper.renewer_of(store)._inbox.put(None)  # its thread sleeps in real time
        assert lock.lost
        for use in (lock.check, lambda: lock.token):
            with pytest.raises(LeaseLost):
                use()
        wait_until("the signal is sent", lambda: reported)
        cluster.unreachable = None
    assert reported == [(lock, {"kind": "lock", "name": "l", "token": token})]
    assert lock.acquire()  # no claim is left
    lock.release()
    with pytest.raises(ZeroDivisionError), lock:  # the exception of the block takes precedence
        store.delete("l")
        _ = 1 / 0
    with pytest.raises(LeaseLost, match="lost before"), lock:
        store.delete("l")


def test_lease_of_the_holder_ends_before_that_of_the_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    """The holder's clock may be a tenth slow, and the cluster's a tenth fast."""
    now = [103.0]
    monkeypatch.setattr(keeper, "monotonic", lambda: now[0])
    lease = keeper.Lease("lock", "l", 10.0, True, None)
    lease.renewed(100.0, [1, 5])
    assert lease.holds
    now[0] = 108.1
    assert lease.holds
    now[0] = 108.2
    assert not lease.holds
    lease.renewed(108.0, [])
    now[0] = 108.0
    assert not lease.holds


@pytest.mark.parametrize("blocking", [True, False])
def test_lock_granted_after_its_lease_is_requested_again(
    cluster: Any, let_pass: Callable[[float], None], blocking: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The granted claim must not block its own holder."""
    monkeypatch.setattr(keeper.LeaseRenewer, "_due", lambda renewer: [])  # a renewal would race with the request
    apply, answers = cluster.apply, []

    def take_long_at_first(command: bytes, timeout_seconds: float = 0.0) -> bytes:
        answers.append(apply(command))
        if len(answers) == 1:
            let_pass(600.0)
        return bytes(answers[-1])

    cluster.apply = take_long_at_first
    lock = cluster.store().lock("l", lease_seconds=600.0)
    assert lock.acquire(blocking)
    assert len(answers) == 2 and lock.token
    lock.release()
    assert not lock.locked()


def test_deleted_lock_is_lost_at_the_next_renewal(store: Structures) -> None:
    lock = store.lock("l", lease_seconds=0.3)
    lock.acquire()
    store.delete("l")
    started = time.monotonic()
    while not lock.lost:
        time.sleep(0.01)
        lock._lease()._safe_until = time.monotonic() + 60  # so that only the cluster's answer shows the loss
        assert time.monotonic() - started < 60
    with pytest.raises(LeaseLost):
        lock.release()


def test_held_lock_is_renewed(cluster: Any, store: Structures, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keeper, "RENEWALS_PER_LEASE", 10_000)
    with store.lock("l", lease_seconds=500.0) as lock:
        lease = lock._lease()
        for _ in range(10):
            last = lease.renew_at
            wait_until("it is renewed", lambda: lease.renew_at > last)  # noqa: B023
            cluster.pass_time(100.0)
        assert lock.token
        assert not cluster.store().lock("l").acquire(blocking=False)


def test_acquire_of_unknown_outcome_is_repeated_safely(cluster: Any, store: Structures) -> None:
    """The command was applied, but its answer was lost."""
    apply, lost = cluster.apply, []

    def lose_answers(command: bytes, timeout_seconds: float = 0.0) -> bytes:
        answer: bytes = apply(command)
        if len(lost) % 2 == 0:
            lost.append(command)
            raise OutcomeUnknown("lost")
        lost.append(command)
        return answer

    cluster.apply = lose_answers
    other = cluster.store()
    with other.lock("l") as lock:
        cluster.apply = apply
        assert len(other.claim_holders("lock", "l")) == 1
        assert lock.token[1] == other.claim_holders("lock", "l")[0][2]
    assert lost[0] == lost[1]
    assert store.names() == {}


def test_claim_of_an_interrupted_caller_is_released(cluster: Any, store: Structures) -> None:
    class Interrupted(BaseException):
        pass

    read, other, waited = cluster.read, cluster.store().lock("l"), []

    def interrupt(*args: Any, **options: Any) -> bytes:
        cluster.read = read
        waited.append(store.claim_waiting("lock", "l"))
        raise Interrupted

    with store.lock("l"):
        assert not other.acquire(blocking=False)
        cluster.read = interrupt  # interrupts the check whether the lock is granted
        with pytest.raises(Interrupted):
            other.acquire()
        assert waited == [[None]]
        wait_until("its place is given up", lambda: not store.claim_waiting("lock", "l"))


def test_lock_granted_at_the_deadline_is_held(cluster: Any, store: Structures) -> None:
    """The asked node lags, so only the attempt to give up the claim reveals that it was granted."""
    read, other, first = cluster.read, cluster.store().lock("l"), []

    def lag(*args: Any, **options: Any) -> bytes:
        if not first:
            first.append(read(*args, **options))
            store.lock("l").release()
        return bytes(first[0])

    store.lock("l").acquire()
    assert not other.acquire(blocking=False)
    cluster.read = lag
    assert other.acquire(timeout=0.3)
    cluster.read = read
    assert first
    assert other.token.number == store.claim_holders("lock", "l")[0][2]
    other.release()


def test_rwlock_is_shared_by_readers_and_exclusive_for_writers(cluster: Any, store: Structures) -> None:
    one, two, three = (cluster.store().rwlock("l") for _ in "abc")
    written = []
    with one.reader, two.reader:
        assert not three.writer.acquire(blocking=False)
        with pytest.raises(RuntimeError, match="wait for itself"):
            one.writer.acquire()

        def write() -> None:
            with three.writer:
                written.append(1)

        waits = in_thread(write)
        wait_until("the writer waits", lambda: store.claim_waiting("rwlock", "l"))
        assert not store.rwlock("l").reader.acquire(blocking=False)  # otherwise readers could block the writer for ever
        with one.reader:  # this thread holds it already: waiting for the writer would be a deadlock
            assert not written
        one.reader.check()
        assert not written
    waits.join(60)
    assert written
    with one.writer:
        assert not two.reader.acquire(blocking=False)
        with pytest.raises(RuntimeError, match="a writer may read without"):
            one.reader.acquire()


def test_semaphore_limits_the_number_of_holders(cluster: Any, store: Structures) -> None:
    places = store.semaphore("s", 2)
    assert [places.acquire(), places.acquire(timeout=60), places.acquire(False)] == [True, True, False]
    with pytest.raises(Refused, match="is for 2 at a time"):
        cluster.store().semaphore("s", 3).acquire()
    places.release(2)
    for wrong, error in ((lambda: places.release(), "too many"), (lambda: places.release(0), "one or more")):
        with pytest.raises(ValueError, match=error):
            wrong()
    with cluster.store().semaphore("s", 3) as other:
        assert other.token


def test_non_blocking_acquire_gives_the_cluster_time_to_answer(cluster: Any) -> None:
    """Not waiting for other holders does not shorten the time for the cluster's answer."""
    given: list[float] = []
    answer = cluster.apply

    def apply(command: bytes, timeout_seconds: float = 5.0) -> bytes:
        given.append(timeout_seconds)
        return answer(command)

    cluster.apply = apply
    store = cluster.store()
    assert store.lock("l").acquire(timeout=0) and not cluster.store().lock("l").acquire(timeout=0)
    assert store.election("e").acquire(timeout_seconds=0)
    with pytest.raises(Empty):
        store.queue("q").get(timeout=0)
    assert min(given) >= 1


@pytest.mark.parametrize("error", [NoLeader("none is elected yet"), OutcomeUnknown("the leader died")])
def test_non_blocking_acquire_waits_for_an_election(cluster: Any, error: Exception) -> None:
    """The call does not wait for other holders, but for the cluster."""
    cluster.store().queue("q").put_many([1, 2])
    calls: list[Callable[[Structures], object]] = [
        lambda store: store.lock("l").acquire(blocking=False),
        lambda store: store.rlock("l2").acquire(timeout=0.001),
        lambda store: store.semaphore("s").acquire(blocking=False),
        lambda store: store.rwlock("rw").writer.acquire(blocking=False),
        lambda store: store.election("el").acquire(timeout_seconds=0),
        lambda store: store.double_barrier("d", 1).acquire(timeout_seconds=0),
        lambda store: store.queue("q").get_nowait() == 1,
        lambda store: store.queue("q").take(timeout=0.001).value == 2,
    ]
    for call in calls:
        asked: list[object] = []
        apply = cluster.apply

        def fail_at_first(ask: Callable[..., bytes], *args: Any, asked: list[object] = asked, **options: Any) -> bytes:
            asked.append(args)
            if len(asked) < 4:
                raise error
            return ask(*args, **options)

        cluster.apply = partial(fail_at_first, apply)
        assert call(cluster.store()) is True
        assert len(asked) >= 4
        cluster.apply = apply


def test_acquire_without_leader_raises(cluster: Any, store: Structures) -> None:
    changes = store.dict("d").watch(timeout_seconds=0)
    assert not store.event("e").wait(0) and list(changes) == []
    cluster.unreachable = NoLeader("nobody leads")
    for ask in (lambda: store.event("e").wait(0.01), lambda: next(changes)):
        with pytest.raises(NoLeader):
            ask()


def test_leases_acquired_at_different_times_are_renewed_by_one_command(monkeypatch: pytest.MonkeyPatch) -> None:
    now, renewed = [100.0], []

    class Store:
        def with_options(self, timeout_seconds: float) -> Store:
            return self

        def claims_renew(self, claims: list[tuple[str, bytes, float]]) -> list[list[int]]:
            renewed.append([name for name, _, _ in claims])
            return [[1, 1]] * len(claims)

    monkeypatch.setattr(keeper, "monotonic", lambda: now[0])
    monkeypatch.setattr(keeper.LeaseRenewer, "_run_thread", lambda renewer: None)
    monkeypatch.setattr(keeper, "GROUP_CLAIMS_MIN", 100)  # so that each renewal names its claims
    renewer = keeper.LeaseRenewer(Store())  # type: ignore[arg-type]
    names = [f"lock {number}" for number in range(10)]
    for name in names:
        lease = keeper.Lease("lock", name, 15.0, True, None)
        lease.renewed(now[0], [1, 1])
        renewer.add(lease)
        now[0] += 0.5

    def let_pass(seconds: float) -> None:
        for _ in range(round(4 * seconds)):
            now[0] += 0.25
            renewer._renew(renewer._due())

    let_pass(10.0)  # two intervals
    renewed.clear()
    let_pass(15.0)
    assert renewed == [names] * keeper.RENEWALS_PER_LEASE


def test_renewed_lease_is_counted_from_the_request(cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The cluster may have renewed it long before its answer arrives."""
    now = [100.0]
    monkeypatch.setattr(keeper, "monotonic", lambda: now[0])
    apply = cluster.apply

    def answer_late(command: bytes, *limit: float) -> Any:
        answer = apply(command, *limit)
        now[0] += 5.0
        return answer

    lease = keeper.Lease("lock", "l", 11.0, True, None)
    lease.renewed(now[0], cluster.store().claim("lock", "l", lease.claim, lease.seconds))
    cluster.apply = answer_late
    now[0] = 103.0
    keeper.LeaseRenewer(cluster.store())._renew([lease])
    assert now[0] + lease.seconds_left == pytest.approx(103.0 + 11.0 * keeper.SAFE_FRACTION)
