"""Queues have the interface of queue.Queue, and lose no message when a worker dies."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from typing import Any

import pytest

from geraft.errors import LeaseLost, OutcomeUnknown, Refused, WrongKind
from geraft.structures import Structures
from geraft.testing.cluster import wait_until


def test_queue_has_the_interface_of_queue_queue(store: Structures) -> None:
    ours, theirs = store.queue("q", 2), queue.Queue(2)  # type: ignore[var-annotated]
    uses: list[Callable[[Any], object]] = [
        lambda q: q.get(False),
        lambda q: q.get(timeout=0.01),
        lambda q: q.get(timeout=-1),
        lambda q: q.get_nowait(),
        lambda q: (q.put("a"), q.put("b", False), q.qsize(), q.full(), q.empty()),
        lambda q: q.put("c", False),
        lambda q: q.put("c", timeout=0.01),
        lambda q: q.put("c", timeout=-1),
        lambda q: q.put_nowait("c"),
        lambda q: (q.get(), q.get(True, 5), q.empty()),
    ]
    for number, use in enumerate(uses):
        outcomes = []
        for one in (theirs, ours):
            try:
                outcomes.append(use(one))
            except (ValueError, queue.Empty, queue.Full) as error:
                outcomes.append((type(error), str(error)))
        assert outcomes[0] == outcomes[1], number
    with pytest.raises(ValueError, match="3 messages at once never fit"):
        ours.put_many("abc")


def test_message_is_redelivered_until_acknowledged(cluster: Any, store: Structures) -> None:
    jobs, others = store.queue("jobs", attempts_max=3), cluster.store().queue("jobs", attempts_max=3)
    jobs.put_many(["first", "second"])
    with pytest.raises(ZeroDivisionError), jobs.take() as message:
        assert (message.value, message.attempt) == ("first", 1)
        _ = 1 / 0
    message = jobs.take()
    assert (message.value, message.attempt) == ("first", 2)  # it keeps its place in the queue
    cluster.pass_time(30)  # like after the death of this worker
    with others.take() as again:
        assert (again.value, again.attempt) == ("first", 3)
        assert again.token > message.token
    with pytest.raises(LeaseLost, match="not acknowledged"):
        message.acknowledge()
    assert others.get() == "second"
    others.task_done()
    jobs.join()
    assert store.names() == {}


def test_message_becomes_a_dead_letter_after_too_many_attempts(cluster: Any, store: Structures) -> None:
    jobs = store.queue("jobs", attempts_max=2)
    jobs.put({"order": 5}, priority=3)
    for _ in range(2):
        with pytest.raises(LookupError), jobs.take():
            raise LookupError("no such order")
    assert jobs.sizes() == (0, 0, 0, 1)
    with pytest.raises(queue.Empty):
        jobs.take(block=False)
    (letter,) = jobs.dead_letters()
    assert (letter.value, letter.attempts, letter.why) == ({"order": 5}, 2, "LookupError('no such order')")
    assert (jobs.retry_dead(99), jobs.retry_dead(letter.number)) == (0, 1)
    held = jobs.take()  # without a reference, it would be released in the background
    assert held.attempt == 1
    cluster.pass_time(31)
    jobs.take().give_back(why="again")
    assert [letter.why for letter in jobs.dead_letters()] == ["again"]
    assert jobs.bury_dead() == 1
    assert store.names() == {}


def test_order_and_delay(cluster: Any, store: Structures) -> None:
    jobs = store.queue("jobs")
    jobs.put("later", delay_seconds=5)
    jobs.put("usual")
    jobs.put("usual too")
    jobs.put("urgent", priority=-1)
    jobs.put("some day", priority=0.5)
    assert jobs.sizes() == (4, 1, 0, 0)
    cluster.app.restore(cluster.app.snapshot())  # the snapshot does not contain their order
    assert [jobs.get() for _ in range(4)] == ["urgent", "usual", "usual too", "some day"]
    cluster.pass_time(4.9)
    assert jobs.qsize() == 1
    with pytest.raises(queue.Empty):
        jobs.get_nowait()
    cluster.pass_time(0.1)
    message = jobs.take()
    message.give_back(delay_seconds=2)
    with pytest.raises(queue.Empty):
        jobs.get_nowait()
    cluster.pass_time(2)
    assert jobs.get() == "later"


def test_concurrent_workers_get_each_message_once(cluster: Any) -> None:
    done: list[int] = []

    def work() -> None:
        jobs = cluster.store().queue("jobs")
        while True:
            with jobs.take() as message:
                if message.value is None:
                    return
                done.append(message.value)

    workers = [threading.Thread(target=work, daemon=True) for _ in range(4)]
    for worker in workers:
        worker.start()
    jobs = cluster.store().queue("jobs", maxsize=10)
    for number in range(100):
        jobs.put(number, timeout=60)
    jobs.join()
    assert sorted(done) == list(range(100))
    jobs.put_many([None] * 4)
    for worker in workers:
        worker.join(60)
        assert not worker.is_alive()


def test_take_of_unknown_outcome_returns_one_message(cluster: Any, store: Structures) -> None:
    jobs = store.queue("jobs")
    jobs.put_many(["a", "b"])
    apply = cluster.apply
    lost = []

    def lose_the_first(command: bytes, timeout_seconds: float = 0.0) -> bytes:
        answer: bytes = apply(command)
        if not lost:
            lost.append(command)
            raise OutcomeUnknown("lost")
        return answer

    cluster.apply = lose_the_first
    message = cluster.store().queue("jobs").take()
    cluster.apply = apply
    assert (message.value, message.attempt) == ("a", 1)
    assert jobs.sizes() == (1, 0, 1, 0)


def test_interrupted_take_releases_its_messages(cluster: Any, store: Structures) -> None:
    class Interrupted(BaseException):
        pass

    jobs = store.queue("jobs")
    jobs.put("a")
    apply = cluster.apply

    def interrupt(command: bytes, timeout_seconds: float = 0.0) -> bytes:
        apply(command)
        cluster.apply = apply
        raise Interrupted

    cluster.apply = interrupt
    with pytest.raises(Interrupted):
        cluster.store().queue("jobs").take()
    wait_until("it is given back", lambda: jobs.sizes().ready == 1)


def test_messages_are_taken_and_acknowledged_in_batches(cluster: Any, store: Structures) -> None:
    jobs = store.queue("jobs", lease_seconds=5)
    jobs.put_many(range(5))
    before = cluster.index
    messages = jobs.take_many(3)
    assert [message.value for message in messages] == [0, 1, 2]
    assert len({message.token for message in messages}) == 3
    assert jobs.acknowledge_many(messages) == []
    assert cluster.index == before + 2
    late = jobs.take_many(10)
    assert [message.value for message in late] == [3, 4]
    cluster.pass_time(5)
    again = cluster.store().queue("jobs").take()
    assert jobs.acknowledge_many(late) == late
    again.acknowledge()
    assert jobs.clear() == 1
    with pytest.raises(queue.Empty):
        jobs.take_many(3, timeout=0.01)
    with pytest.raises(ValueError, match="not 0"):
        jobs.take_many(0)
    assert jobs.acknowledge_many([]) == []


def test_clear_keeps_taken_messages(cluster: Any, store: Structures) -> None:
    jobs = store.queue("jobs")
    jobs.put_many(range(3))
    jobs.put("later", delay_seconds=5)
    with jobs.take():
        assert jobs.clear() == 3
        assert jobs.sizes() == (0, 0, 1, 0)
    cluster.pass_time(5)
    assert store.names() == {} and jobs.clear() == 0


def test_transaction_adds_messages_atomically(cluster: Any, store: Structures) -> None:
    accounts, mails = store.dict("accounts"), store.queue("mails")
    accounts["ann"] = 5

    def pay(transaction: Any) -> None:
        mine = transaction.dict("accounts")
        if not mails.qsize():
            cluster.store().dict("accounts")["ann"] = mine["ann"] + 1  # another caller is faster, once
            mails.put("of that one")
        mine["ann"] -= 5
        transaction.put("mails", mine["ann"], priority=-1)

    store.transact(pay)
    assert accounts["ann"] == 1
    assert [mails.get(False), mails.get(False)] == [1, "of that one"]
    store.transact(lambda transaction: transaction.dict("accounts").set("bob", 7, ttl_seconds=5))
    assert accounts.get_many(["ann", "bob", "none"]) == {"ann": 1, "bob": 7}
    cluster.pass_time(5)
    assert "bob" not in accounts
    with pytest.raises(Refused, match="both a dict and a queue"):
        store.transact(lambda transaction: (transaction.dict("x").update(a=1), transaction.put("x", 1)))
    with pytest.raises(WrongKind):
        store.transact(lambda transaction: (transaction.dict("x").update(a=1), transaction.put("accounts", 1)))
    assert "x" not in store.names()
