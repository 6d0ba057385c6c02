"""The write that stores a message assigns it to a worker that waits."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from queue import Empty
from typing import Any

import pytest

from geraft.errors import OutcomeUnknown
from geraft.structures import Message, Queue, QueueGroup, Structures
from geraft.structures.coordination.lease_renewer import renewer_of
from geraft.structures.queueing.queue_state import ASSIGNED_SECONDS
from geraft.structures.queueing.takes import Take
from geraft.testing.cluster import wait_until
from geraft.testing.memory import MemoryCluster


@contextmanager
def waiting(queue: Queue[Any], wait_until_it_waits: Callable[[], object]) -> Iterator[list[Message[Any]]]:
    """A thread that waits for one message while the block runs. Its message is in the list at the end."""
    group, found = QueueGroup([queue]), list[Message[Any]]()

    def take() -> None:
        try:
            found.extend(group.take_many(5))
        except Empty:
            pass

    thread = threading.Thread(target=take)
    thread.start()
    try:
        wait_until_it_waits()
        yield found
    finally:
        group.stop()
        thread.join(30)
        assert not thread.is_alive()


def test_stored_message_belongs_to_the_worker_that_waits(cluster: Any, store: Structures) -> None:
    queue = store.queue("tasks", lease_seconds=60)

    def waits() -> None:
        wait_until("a worker waits", lambda: "tasks" in store.names())

    with waiting(queue, waits) as found:
        cluster.store().queue("tasks").put("at once")
        assert queue.sizes() == (0, 0, 1, 0)
        wait_until("the worker has it", lambda: found)
    (message,) = found
    assert (message.value, message.attempt) == ("at once", 1)
    message.check()
    message.acknowledge()
    assert store.names() == {}


def test_worker_that_stops_waits_no_longer(store: Structures) -> None:
    with waiting(store.queue("tasks"), lambda: wait_until("it waits", lambda: "tasks" in store.names())):
        pass
    assert store.names() == {}
    store.queue("tasks").put("for others")
    assert store.queue("tasks").sizes().ready == 1


def test_message_is_assigned_to_at_most_one_dead_worker(cluster: Any, store: Structures) -> None:
    queue = cluster.store().queue("tasks", attempts_max=2)
    for claim in (b"dead", b"dead too"):
        assert store.queue_take("tasks", claim, 3600.0, 2, 100.0) == [0]
    with waiting(queue, lambda: wait_until("a worker waits", lambda: len(line_of(cluster, "tasks")) == 3)) as found:
        queue.put("a task")
        assert store.queue_assigned("tasks", b"dead")[1:] == ["a task", 1]
        cluster.pass_time(ASSIGNED_SECONDS)
        wait_until("the living worker has it", lambda: found)
    assert (found[0].value, found[0].attempt) == ("a task", 2)


def test_message_with_one_attempt_is_taken_and_not_assigned(cluster: Any, store: Structures) -> None:
    assert store.queue_take("tasks", b"a worker", 60.0, 1, 100.0) == []
    asked = count_commands(cluster, b"queues_exchange")
    queue = cluster.store().queue("tasks", attempts_max=1)
    with waiting(queue, lambda: wait_until("it has asked", lambda: asked)) as found:
        store.queue("tasks").put("once")
        wait_until("the worker has it", lambda: found)
    assert (found[0].value, found[0].attempt) == ("once", 1)


def test_claim_of_a_dead_worker_ends(cluster: Any, store: Structures) -> None:
    assert store.queue_take("tasks", b"dead", 5.0, 0, 100.0) == [0]
    assert store.queue_assigned("tasks", b"dead") == [0]
    cluster.pass_time(100)
    assert store.queue_assigned("tasks", b"dead") == []
    assert store.names() == {}


def test_no_message_is_lost_if_the_answer_to_the_wait_is(cluster: Any, store: Structures) -> None:
    """The cluster lets the claim wait, or assigns a message, and the worker never reads that."""
    apply, lost = cluster.apply, []

    def lose_answers(command: bytes, timeout_seconds: float = 0.0) -> bytes:
        answer: bytes = apply(command, timeout_seconds)
        if b"queues_exchange" in command and len(lost) < 3:
            lost.append(command)
            raise OutcomeUnknown("the answer was lost")
        return answer

    cluster.apply = lose_answers
    queue = cluster.store().queue("tasks")
    with waiting(queue, lambda: wait_until("answers were lost", lambda: lost)) as found:
        queue.put("once")
        wait_until("the worker has it", lambda: found)
    assert [one.value for one in found] == ["once"]
    found[0].acknowledge()
    assert store.names() == {}


def line_of(cluster: Any, name: str) -> list[bytes]:
    """Return the claims that wait in the queue."""
    return list(getattr(cluster.app._live.state._held.get(name), "waiting", ()))


def count_commands(cluster: Any, name: bytes) -> list[bytes]:
    """Return a list that gets each command of this name through stores that are made from now on."""
    asked: list[bytes] = []
    apply = cluster.apply

    def note(command: bytes, *limit: float) -> Any:
        if name in command:
            asked.append(command)
        return apply(command, *limit)

    cluster.apply = note
    return asked


@pytest.mark.parametrize(("level", "answer", "names"), [(1, [], {}), (2, [0], {"tasks": "queue"})])
def test_claim_waits_from_feature_level_2_on(level: int, answer: list[int], names: dict[str, str]) -> None:
    store = MemoryCluster(Structures, feature_level=level).object()
    assert (store.queue_take("tasks", b"claim", 5.0, wait_seconds=60), store.names()) == (answer, names)


def test_first_lease_of_an_assigned_message_is_short_on_both_sides(cluster: Any, store: Structures) -> None:
    """The worker may have died while it waited. A living one must not rely on more than the cluster has granted."""
    queue = store.queue("tasks", lease_seconds=3600)
    take = Take([queue], 1, stands_in_line=True)
    assert take.look() is None
    queue.put("a task")
    (taken,) = take.look() or ()
    renewer_of(store).forget(taken.lease)
    assert taken.lease.seconds_left < ASSIGNED_SECONDS
    cluster.pass_time(ASSIGNED_SECONDS)
    assert queue.sizes() == (1, 0, 0, 0)
