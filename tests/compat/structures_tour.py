"""A program that uses every command of the structures, through their handles where the caller decides the moment."""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from queue import Empty
from uuid import UUID

from geraft.errors import WrongKind
from geraft.structures import Structures, Transaction
from geraft.structures.queueing.queues import messages_of
from geraft.structures.queueing.takes import Take
from geraft.testing.memory import BEGAN_AT

VALUES = [
    *(None, True, 7, 2**80, 2.5, "żółć", b"\x00\xff", [1, [2]], {"a": (1, 2)}, {1}, frozenset({2}), deque([1])),
    *(OrderedDict(a=1), Counter("aab"), date(2026, 1, 2), datetime(2026, 1, 2, 3, tzinfo=UTC), timedelta(seconds=5)),
    *(Decimal("1.50"), UUID(int=5)),
]


def use_everything(store: Structures, pass_time: Callable[[float], None]) -> None:
    pass_time(1)
    for use in (use_dicts, use_caches, use_sets, use_lists, use_queues, use_claims, use_the_rest):
        use(store)
        pass_time(2)


def use_dicts(store: Structures) -> None:
    accounts = store.dict("accounts")
    accounts.update(enumerate(VALUES))
    accounts.set("brief", 1, ttl_seconds=5)
    accounts.setdefault("ann", 5)
    accounts.incr("ann", 2)
    accounts.expire(0, 10)
    accounts.compare_and_set("ann", 7, 8)
    accounts.pop(1)
    accounts["last"] = 1
    accounts.popitem()
    store.dict_watch("accounts")
    store.dict("other")["key"] = 1
    store.dict("other").clear()
    with suppress(WrongKind):
        store.counter("accounts").add()

    def move(transaction: Transaction) -> None:
        transaction.dict("accounts")["ann"] -= 1
        transaction.dict("other")["bob"] = 1

    def move_and_put(transaction: Transaction) -> None:
        move(transaction)
        transaction.put("mails", "bob")

    store.transact(move)
    store.transact(move_and_put)
    store.dicts_change_and_expire([], [("brief", "key", [1], 0)], [("brief", [], 5), ("accounts", [2], 5)])
    store.flags("features").set("search", share=0.1, subjects=["ann"])


def use_caches(store: Structures) -> None:
    pages = store.cache("pages", 5)
    pages.set("first", 1)
    pages.clear()
    for number in range(8):
        pages.set(f"/{number}", number, ttl_seconds=100)
    pages.add("hits", 0)
    pages.incr("hits")
    pages.expire("hits", 5)
    pages.delete("/7")
    # The first key was deleted after its miss, and the second one exists.
    store.cache_fill("pages", [(key, "filled", 100, 1) for key in ("/7", "hits", "/new")], 5, 3)
    # Each write drops the large item of the one before.
    store.cache_set_limited("large", {"small": 1, "a": bytes(4100)}, 0, 0, 3, 5000, [6, 4101])
    store.cache_add_limited("large", "b", ["b" * 4100], 0, 0, 3, 5000, [4105])
    store.cache_fill_limited("large", [("c", bytes(4100), 100, 2)], 0, 3, 5000, [4101])


def use_sets(store: Structures) -> None:
    tags = store.set("tags")
    tags.update(["a", "b", ("c", 1), "d", "e"])
    tags.discard("a")
    tags.intersection_update(["b", "d", "e"])
    tags.symmetric_difference_update(["b", "f"])
    tags.pop()
    scores = store.sorted_set("scores")
    scores["gone"] = 1
    scores.clear()
    scores.update({"ann": 3, "bob": 1.5, "cem": 7, "dan": 7, "eve": 0})
    scores.setdefault("fay", 2)
    scores.incr("ann", 2)
    del scores["bob"]
    scores.pop_first()
    scores.pop_last()


def use_lists(store: Structures) -> None:
    lines = store.list("lines")
    lines.extend([5, 3, 9, 1, 7, 8])
    lines.insert(1, 4)
    lines[0] = 6
    del lines[2:3]
    lines.remove(9)
    lines.pop()
    lines.reverse()
    lines.sort()
    lines.sort(key=lambda number: -number)


def use_queues(store: Structures) -> None:
    jobs = store.queue("jobs", attempts_max=2)
    jobs.put_many(range(10))
    jobs.put("soon", priority=-1)
    jobs.put("later", delay_seconds=10)
    with jobs.take():
        pass
    jobs.get()
    jobs.task_done()
    jobs.acknowledge_many(jobs.take_many(2))
    for _ in range(4):
        jobs.take().give_back(why="it failed")
    first, second = jobs.dead_letters()
    jobs.retry_dead(first.number)
    jobs.bury_dead(second.number)
    store.queue_take.later("jobs", b"of a worker that dies", 5.0).get(30)

    tasks = store.queue("tasks")
    with suppress(Empty):
        tasks.take(block=False)
    waiting = Take([tasks], 1, stands_in_line=True)
    assert waiting.look() is None
    tasks.put("task")
    assert waiting.look()
    (message,) = messages_of(waiting)
    message.acknowledge(lambda transaction: transaction.put("tasks", "next"))
    tasks.take().release(delay_seconds=1)
    store.queue_take("idle", b"of a worker that waits", 5.0, 0, 60.0)
    tasks.put_many(["a", "b"])
    tasks.clear()


def use_claims(store: Structures) -> None:
    table = store.rwlock("table")
    with store.lock("report"), store.rlock("again"), table.reader, store.semaphore("pool", 2):
        assert not store.lock("report").acquire(blocking=False)
    with store.election("chief", "ann"), store.party("team", "ann"), store.double_barrier("both", 1):
        pass
    store.barrier("start", 1, lambda: None).wait()
    barrier = store.barrier("broken", 2)
    barrier.abort()
    barrier.reset()
    store.claim("lock", "left", b"of a holder that dies", 5.0)
    store.claims_renew([("left", b"of a holder that dies", 10.0)])
    store.claims_renew_in_groups([], [(b"group", 10.0, 1, 0, [("left", [b"of a holder that dies"])], [])])


def use_the_rest(store: Structures) -> None:
    store.counter("tickets").set(40)
    store.counter("tickets").add()
    store.counter("gone").add()
    store.delete("gone")
    store.event("ready").set()
    store.event("ready").clear()
    store.rate_limiter("limit", 100, 100_000).acquire()
    with store.once("nightly").at(datetime.fromtimestamp(BEGAN_AT, UTC)) as slot:
        assert slot is not None
    begun = store.once_begin("hourly")
    store.once_take("hourly", begun, b"too late", 5.0)
    store.once_take("nightly", BEGAN_AT + 1, b"of a job that dies", 5.0)
