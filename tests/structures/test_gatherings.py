"""Elections, parties, barriers, events, rate limiters, sorted sets and flags."""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime
from inspect import signature
from typing import Any

import pytest

from geraft import structures
from geraft.errors import ConfigError, NoLeader, Refused
from geraft.structures import Structures
from geraft.structures.coordination.lease_renewer import renewer_of
from geraft.testing.cluster import wait_until


def in_small_letters(kind: str) -> str:
    """RateLimiter: rate_limiter."""
    return re.sub("(?<=[a-z])(?=[A-Z])", "_", kind).lower()


def side_by_side(count: int, run: Any) -> list[Any]:
    """Run the function in this number of threads. Return the results, with exceptions as values."""
    results: list[Any] = []

    def one(number: int) -> None:
        try:
            results.append(run(number))
        except Exception as error:
            results.append(error)

    threads = [threading.Thread(target=one, args=[number], daemon=True) for number in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    return results


def test_election_has_one_leader_at_a_time(cluster: Any, store: Structures) -> None:
    cluster.pass_time(50)
    seen = []

    def stand(number: int) -> str:
        election = cluster.store().election("main", f"host-{number}")

        def lead(word: str) -> str:
            leader = election.leader
            assert leader is not None and leader.candidate == f"host-{number}" and leader.token == election.token
            assert leader.since == datetime.fromtimestamp(1_800_000_050, UTC)
            seen.append(leader.token)
            return word

        return election.run(lead, "done")

    with store.election("main", "first"):
        waits = threading.Thread(target=lambda: seen.append(side_by_side(3, stand)), daemon=True)
        waits.start()
        wait_until("all stand for election", lambda: len(store.election("main").contenders()) == 4)
        assert store.election("main").contenders()[0] == "first"
        assert not store.election("main", "late").acquire(timeout_seconds=0.01)
    waits.join(60)
    assert seen.pop() == ["done"] * 3
    assert seen == sorted(seen)
    assert store.election("main").leader is None
    with pytest.raises(RuntimeError):
        store.election("main").resign()


def test_party_lists_its_members(cluster: Any, store: Structures) -> None:
    one, two = store.party("workers", "one"), cluster.store().party("workers", {"address": "two"})
    with one, two:
        one.join()
        assert list(one) == ["one", {"address": "two"}]
        assert len(two) == 2
        cluster.store().claim("party", "workers", b"dead", 15.0, False, about="three")
        assert len(two) == 3
        one.leave()
        one.leave()
        one.join()
        assert [*two][-1] == "one"
        two.store.claims_renew([("workers", lease.claim, 60.0) for lease in one._renewer._leases.values()])
        two.store.claims_renew([("workers", lease.claim, 60.0) for lease in two._renewer._leases.values()])
        cluster.pass_time(15)
        assert len(two) == 2
    assert not store.names()


def test_threads_can_join_a_party_as_different_members(store: Structures) -> None:
    """Both members are in one process."""
    with store.party("workers", "one"), store.party("workers", "two") as two:
        assert list(two) == ["one", "two"]
        store.party("workers", "three").leave()
        two.leave()
        assert list(two) == ["one"]
        two.join()
        store.party("workers").leave()  # without a name, the last member that this thread added leaves
        assert list(two) == ["one"]  # the end of the block has no effect for the other member
    with store.election("main", "one"):
        with pytest.raises(RuntimeError, match="does not hold"):
            store.election("main", "two").resign()
        store.election("main").check()


def test_barrier_is_reusable(cluster: Any) -> None:
    for _ in range(3):
        numbers = side_by_side(3, lambda _: cluster.store().barrier("b", 3).wait(60))
        assert sorted(numbers) == [0, 1, 2]


def test_broken_barrier_raises_in_all_callers(cluster: Any, store: Structures) -> None:
    barrier = store.barrier("b", 3)
    assert (barrier.broken, barrier.n_waiting) == (False, 0)
    results = side_by_side(2, lambda number: cluster.store().barrier("b", 3).wait(60 if number else 0.1))
    assert [type(one) for one in results] == [threading.BrokenBarrierError] * 2
    assert barrier.broken
    with pytest.raises(threading.BrokenBarrierError):
        barrier.wait()
    barrier.reset()
    assert not barrier.broken

    def wait(number: int) -> int:
        if number == 2:
            wait_until("two wait", lambda: barrier.n_waiting == 2)
            barrier.abort()
            return 5
        return cluster.store().barrier("b", 3).wait(60)

    assert sorted(map(str, side_by_side(3, wait))) == ["", "", "5"]


def test_barrier_action_runs_once_before_the_release(cluster: Any) -> None:
    done: list[str] = []

    def act() -> None:
        time.sleep(0.05)
        done.append("acted")

    def wait(_: int) -> int:
        number = cluster.store().barrier("b", 3, act).wait(60)
        assert done == ["acted"]
        return number

    assert sorted(side_by_side(3, wait)) == [0, 1, 2]

    def fail() -> None:
        raise LookupError("it can't be done")

    results = side_by_side(3, lambda _: cluster.store().barrier("b", 3, action=fail).wait(60))
    assert sorted(type(one).__name__ for one in results) == ["BrokenBarrierError", "BrokenBarrierError", "LookupError"]
    assert cluster.store().barrier("b", 3).broken


def test_death_during_the_action_breaks_the_barrier(cluster: Any, store: Structures) -> None:
    barrier = store.barrier("b", 2)
    for dies in (True, False):
        for claim in (b"one", b"two"):
            store.claim("barrier", "b", claim, 3.0, limit=2, about="acts")
        actor, other = sorted((b"one", b"two"), key=lambda claim: store.claim_standing("b", claim)[1] % 2)
        store.claim_end("b", other if dies else actor)
        cluster.pass_time(3.0)
        assert barrier.broken == dies
        barrier.reset()


def test_double_barrier_starts_and_ends_together(cluster: Any) -> None:
    story: list[str] = []

    def work(number: int) -> None:
        with cluster.store().double_barrier("step", 3):
            story.append("in")
            time.sleep(0.02 * number)
            story.append("done")
        story.append("out")

    assert side_by_side(3, work) == [None] * 3
    assert story[:3] == ["in"] * 3 or story.index("done") >= 1
    assert story[-3:] == ["out"] * 3


def test_event_wakes_waiting_callers(cluster: Any, store: Structures) -> None:
    event = store.event("imported")
    assert (event.is_set(), event.wait(0.01)) == (False, False)
    waits = threading.Thread(target=cluster.store().event("imported").wait, daemon=True)
    waits.start()
    event.set()
    waits.join(60)
    assert not waits.is_alive()
    assert event.wait()
    event.clear()
    event.clear()
    assert not event.is_set()


def test_rate_limiter_enforces_its_limit(cluster: Any, store: Structures) -> None:
    mails = store.rate_limiter("mails", 4, 2.0)
    assert [mails.acquire(blocking=False) for _ in range(5)] == [True] * 4 + [False]
    assert mails.acquire(blocking=False, key="another customer")
    assert mails.left() == 0
    cluster.pass_time(0.5)
    assert [mails.acquire(blocking=False) for _ in range(2)] == [True, False]
    assert not mails.acquire(timeout=0.4)
    assert mails.acquire(0.1, timeout=5)  # the turn comes within 0.05 s
    cluster.pass_time(100)
    assert store.names() == {}
    assert [mails.acquire(3, blocking=False) for _ in range(2)] == [True, False]  # never more
    with pytest.raises(ValueError, match="never allowed"):
        mails.acquire(5)


def test_flags_are_cached(cluster: Any, store: Structures) -> None:
    flags = cluster.store().flags("features")
    assert (flags.is_on("search"), flags.is_on("search", default=True)) == (False, True)
    flags.set("search", share=0.3, subjects=["ann"])
    flags.set("export", subjects=["bob"])
    flags.set("login")
    assert flags.is_on("search", "ann")
    assert not flags.is_on("search")
    on = {user for user in range(1000) if flags.is_on("search", user)}
    assert 200 < len(on) < 400
    assert [flags.is_on("export", user) for user in ("ann", "bob")] == [False, True]
    cluster.unreachable = NoLeader("cut off")
    quick = store.flags("features")
    assert flags.is_on("login")
    with pytest.raises(NoLeader):
        quick.is_on("login")
    cluster.unreachable = None
    flags.set("search", share=0.6)
    assert on < {user for user in range(1000) if flags.is_on("search", user)}
    flags.set("login", False)
    assert not store.flags("features").is_on("login")
    flags.remove("login")
    assert sorted(flags.all()) == ["export", "search"]


def test_sorted_set_is_ordered_by_score(store: Structures) -> None:
    points = store.sorted_set("points")
    points.update(ann=50, bob=40, cid=50, dan=10)
    assert list(points.items()) == [("dan", 10), ("bob", 40), ("ann", 50), ("cid", 50)]
    assert points.incr("dan", 35) == 45
    assert points.top(2) == [("cid", 50), ("ann", 50)]
    assert points.slice(0, 2) == [("bob", 40), ("dan", 45)]
    assert (points.rank("bob"), points.rank("bob", reverse=True)) == (0, 3)
    assert points.between(45, 50) == [("dan", 45), ("ann", 50), ("cid", 50)]
    assert points.between(high=45, limit=1) == [("bob", 40)]
    assert (points.pop_first(), points.pop_last()) == (("bob", 40), ("cid", 50))
    points["ann"] = 1
    assert list(points) == ["ann", "dan"]
    del points["ann"]
    assert (points.get("ann"), "dan" in points, len(points)) == (None, True, 1)
    for wrong in (float("nan"), "high"):
        with pytest.raises(Exception, match="number"):
            points["eve"] = wrong
    with pytest.raises(KeyError):
        points.rank("ann")
    points.clear()
    with pytest.raises(KeyError):
        points.pop_first()


def test_sorted_set_views_read_pages(cluster: Any, store: Structures) -> None:
    """Otherwise they would raise KeyError for a member that was removed meanwhile."""
    points, others = store.sorted_set("points"), cluster.store().sorted_set("points")
    points.update(ann=5, bob=2, eve=7)
    seen = []
    for member, score in points.items():
        others.pop("eve", None)
        seen.append((member, score))
    assert seen == [("bob", 2), ("ann", 5), ("eve", 7)]
    assert list(reversed(points)) == ["ann", "bob"]
    assert list(points.values()) == [2, 5] and points.copy() == {"bob": 2, "ann": 5}
    assert sorted(map(str, side_by_side(4, lambda _: points.pop("ann", None)))) == ["5", "None", "None", "None"]
    with pytest.raises(KeyError):
        points.pop("ann")
    assert len({*side_by_side(4, lambda number: points.setdefault("fay", number))}) == 1
    assert points.setdefault("bob", 9) == 2


@pytest.mark.parametrize("kind", [one for one in structures.__all__ if hasattr(Structures, in_small_letters(one))])
def test_store_methods_pass_all_arguments_to_the_handles(kind: str) -> None:
    """An argument in the docstring of a handle must also be accepted by the method of the store."""
    made_by, made = (
        [(one.name, one.default, one.kind) for one in [*signature(call).parameters.values()][1:]]
        for call in (getattr(Structures, in_small_letters(kind)), getattr(structures, kind))
    )
    assert made_by == [
        ("candidate", *rest) if kind == "Election" and name == "member" else (name, *rest) for name, *rest in made
    ]


def test_error_names_the_invalid_argument(store: Structures) -> None:
    jobs = store.queue("jobs")
    jobs.put(1)
    store.dict("d")["a"] = 1
    wrong: list[tuple[str, Callable[[], Any]]] = [
        ("^lease_seconds must", lambda: store.lock("l", lease_seconds=0)),
        ("^lease_seconds must", lambda: store.queue("q", lease_seconds=-1)),
        ("^seconds must", lambda: store.rate_limiter("r", 5, 0)),
        ("^subjects must", lambda: store.flags("f").set("new", subjects="ann")),
        ("^prefix must", lambda: store.dict("d").watch(5)),  # type: ignore[arg-type]
        ("^None is not a time zone", lambda: store.once("o", 5, time_zone=None)),  # type: ignore[arg-type]
        ("^a value of the type str", lambda: store.sorted_set("s").between("a")),
        ("^'d' is a dict", lambda: store.lock("d").locked()),
    ]
    for words, call in wrong:
        with pytest.raises((ValueError, TypeError, ConfigError), match=words):
            call()
    job = jobs.take()
    with pytest.raises(Refused, match="a time must"):
        job.give_back(delay_seconds=-1)
    assert job._lease.claim in renewer_of(jobs.store)._leases, "it is renewed as before"
