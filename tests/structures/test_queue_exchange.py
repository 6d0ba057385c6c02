"""Attempts, fairness, outages and shared entries of queues, as their callers see them."""

from __future__ import annotations

import logging
import threading
from queue import Empty
from typing import Any

import pytest

from geraft.errors import (
    AnswerLost,
    ArgumentRefused,
    LeaseLost,
    NodeStopped,
    NoLeader,
    OutcomeUnknown,
    Refused,
    WrongKind,
)
from geraft.objects import link
from geraft.structures import Message, QueueGroup, Structures, Transaction, Worker
from geraft.structures.coordination.lease_renewer import renewer_of
from geraft.structures.queueing import postponing
from geraft.structures.queueing.queue_exchange import ANSWER_BYTES_MAX
from geraft.structures.queueing.settling import UNSTORED
from geraft.structures.queueing.takes import UNREADABLE_SECONDS, Take
from geraft.testing.cluster import wait_until
from geraft.testing.memory import MemoryCluster
from geraft.threads.log_queue import flush_logs
from geraft.threads.native import monotonic

pytestmark = pytest.mark.slow

SHORT_LEASE_SECONDS = 0.2


def stand_in_line(cluster: Any, *names: str, lease_seconds: float = 30.0) -> Take:
    """Return the take of a worker in another process, which waits in these queues."""
    store = cluster.object()
    take = Take([store.queue(name, lease_seconds=lease_seconds) for name in names], 1, stands_in_line=True)
    assert take.look() is None
    return take


def values_of(take: Take) -> list[Any]:
    return [one.value for one in take.look() or ()]


def is_lost(message: Message[Any]) -> bool:
    try:
        message.check()
    except LeaseLost:
        return True
    return False


def store_result(transaction: Transaction) -> None:
    results = transaction.dict("results")
    results["runs"] = results.get("runs", 0) + 1
    transaction.put("next", "follows", priority=3)


# Attempts


def test_released_messages_use_no_attempt_and_keep_their_order(cluster: Any, store: Structures) -> None:
    queue = store.queue("tasks", attempts_max=1)
    queue.put_many("abc")
    for _ in range(3):
        messages = queue.take_many(3)
        assert [(one.value, one.attempt) for one in messages] == [("a", 1), ("b", 1), ("c", 1)]
        before = cluster.index
        queue.release_many(reversed(messages))
        assert cluster.index == before + 1
    queue.take().release(delay_seconds=5)
    assert queue.sizes() == (2, 1, 0, 0)


def test_message_that_was_dropped_unread_uses_no_attempt(store: Structures) -> None:
    queue = store.queue("tasks", attempts_max=1)
    queue.put("a")
    queue.take()
    assert queue.take(timeout=30).attempt == 1


def test_each_dead_letter_is_logged(cluster: Any, store: Structures, caplog: pytest.LogCaptureFixture) -> None:
    queue = store.queue("tasks", attempts_max=1)
    queue.put_many("ab")
    with caplog.at_level(logging.WARNING):
        queue.take().give_back(why="it\nfailed")
        store.queue_take("tasks", b"of a dead worker", 5.0, 1)
        cluster.pass_time(5)
        flush_logs(30)
    first, second = (one.getMessage() for one in caplog.records if "dead letter" in one.getMessage())
    assert first == "message 1 of the queue 'tasks' is a dead letter after 1 attempts: it\\nfailed"
    assert second.endswith("its lease ended")


@pytest.mark.parametrize("make", [lambda size: "x" * size, lambda size: {"picture": bytes(size)}])
def test_take_is_bounded_in_bytes_and_the_rest_uses_no_attempt(store: Structures, make: Any) -> None:
    queue = store.queue("tasks", attempts_max=1)
    queue.put_many([make(ANSWER_BYTES_MAX + 1), *[make(ANSWER_BYTES_MAX // 3 + 1)] * 3])
    batches = [queue.take_many(10, block=False) for _ in range(3)]
    assert [[one.attempt for one in batch] for batch in batches] == [[1], [1, 1], [1]]


def test_worker_goes_on_after_a_message_that_it_cannot_decode(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = MemoryCluster(Structures)
    store, read = cluster.object(), link.read_answer

    def read_without_the_class(answer: bytes) -> Any:
        if b"of a newer class" in answer:
            raise AnswerLost("the answer can't be read here")
        return read(answer)

    queue, done = store.queue("tasks", attempts_max=3), []
    queue.put_many(["first", "of a newer class", "last"])
    with monkeypatch.context() as patch:
        patch.setattr(link, "read_answer", read_without_the_class)
        Worker([queue], lambda message: done.append(message.value)).run(until_empty=True)
    assert done == ["first", "last"]
    cluster.pass_time(UNREADABLE_SECONDS)
    assert queue.take(block=False).attempt == 1


def test_backlog_that_a_worker_cannot_decode_is_spaced_out_and_logged_once(
    cluster: Any, store: Structures, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    read = link.read_answer

    def read_without_the_class(answer: bytes) -> Any:
        if b"of a newer class" in answer:
            raise AnswerLost("the backlog can't be read here")
        return read(answer)

    monkeypatch.setattr(link, "read_answer", read_without_the_class)
    monkeypatch.setattr(postponing, "SPACING_FACTOR", 10**9)  # each message gets the longest spacing
    monkeypatch.setattr(postponing, "SPACING_SECONDS_MAX", 1000)
    queue = store.queue("tasks")
    queue.put_many(["of a newer class"] * 5)
    Worker([queue], print).run(until_empty=True)
    cluster.pass_time(UNREADABLE_SECONDS + 1)
    flush_logs(60)
    assert (queue.sizes(), caplog.text.count("the backlog can't be read here")) == ((1, 4, 0, 0), 1)


# Fairness


def test_worker_that_has_waited_longest_gets_the_next_message(cluster: Any, store: Structures) -> None:
    takes = [stand_in_line(cluster, "a"), stand_in_line(cluster, "b", "a"), stand_in_line(cluster, "a")]
    store.queue("a").put_many([1, 2, 3])
    assert [values_of(take) for take in takes] == [[1], [2], [3]]
    wait_until("the claim in the other queue has ended", lambda: "b" not in store.names())


def test_second_message_for_a_worker_of_two_queues_goes_to_the_next_worker(cluster: Any, store: Structures) -> None:
    first, second = stand_in_line(cluster, "a", "b"), stand_in_line(cluster, "b")
    store.queue("b").put("later")
    store.queue("a").put("urgent")
    assert values_of(first) == ["urgent"]
    (taken,) = wait_until("the next worker has it", second.look)
    assert (taken.value, taken.attempt) == ("later", 1)


def test_queues_take_turns_on_request(store: Structures) -> None:
    queues, done = [store.queue("a"), store.queue("empty"), store.queue("b")], []
    queues[0].put_many([1, 2, 3, 4])
    queues[2].put_many("xy")
    Worker(queues, lambda message: done.append(message.value), take_turns=True).run(until_empty=True)
    assert done == [1, "x", 2, "y", 3, 4]


def test_group_reads_queues_of_two_clusters(store: Structures) -> None:
    queues, done = [store.queue("tasks"), MemoryCluster(Structures).object().queue("tasks")], []
    for number, queue in enumerate(queues):
        queue.put(number)
    Worker(queues, lambda message: done.append(message.value)).run(until_empty=True)
    assert done == [0, 1]
    assert [queue.sizes() for queue in queues] == [(0, 0, 0, 0)] * 2


# Leases


def test_lease_of_an_assigned_message_counts_from_a_write_of_its_worker(cluster: Any, store: Structures) -> None:
    """A read may answer that the claim waits although the entry that assigns a message has got its time already."""
    take = stand_in_line(cluster, "tasks")
    written_at = monotonic()
    (lease,) = take._waiting.values()
    renewer_of(take._store).forget(lease)
    wait_until("time has passed", lambda: monotonic() > written_at + 0.05)
    safe_until = lease._safe_until
    assert take.look() is None
    store.queue("tasks").put("a task")
    (taken,) = take.look() or ()
    assert taken.lease._safe_until == safe_until


def test_assigned_message_whose_time_has_run_out_here_is_taken_with_a_write(cluster: Any, store: Structures) -> None:
    take = stand_in_line(cluster, "tasks")
    (lease,) = take._waiting.values()
    renewer_of(take._store).forget(lease)
    lease._safe_until = 0.0
    store.queue("tasks").put("a task")
    (taken,) = take.look() or ()
    assert (taken.attempt, taken.lease.holds) == (1, True)


def test_late_renewal_does_not_shorten_a_lease(cluster: Any, store: Structures) -> None:
    store.queue("tasks").put("a task")
    store.queue_take("tasks", b"worker", 60.0)
    store.claims_renew([("tasks", b"worker", 10.0)])
    cluster.pass_time(59)
    assert store.queue("tasks").sizes().taken == 1


# Outages


def test_message_is_kept_through_an_outage_that_outlasts_its_lease(cluster: Any, store: Structures) -> None:
    queue = store.queue("tasks", lease_seconds=SHORT_LEASE_SECONDS)
    queue.put("a task")
    with queue.take() as message:
        cluster.unreachable = NoLeader("nobody leads")
        wait_until("the renewer has reported the lease", lambda: message._lease.is_reported)
        assert is_lost(message)
        cluster.unreachable = None
        wait_until("the lease is renewed", lambda: not is_lost(message))


def test_lease_is_not_revived_by_a_delayed_take_of_another_message(cluster: Any, store: Structures) -> None:
    queue = store.queue("tasks", lease_seconds=SHORT_LEASE_SECONDS)
    queue.put("first")
    message = queue.take()
    message.ends_with_object = True
    token = message.token
    renewer_of(store).forget(message._lease)
    cluster.pass_time(1)
    store.queue_take("tasks", b"of another worker", 60.0)
    queue.put("second")
    store.queue_take("tasks", message._lease.claim, 60.0)
    renewer_of(store).add(message._lease, message)
    wait_until("the lease is gone", lambda: message._lease.gone)
    assert message.token == token


def test_message_outside_a_block_expires_after_its_holder_got_lease_lost(cluster: Any, store: Structures) -> None:
    """Such a holder may go on to the next message, and leave this one to the expiry of its lease."""
    queue = store.queue("tasks", lease_seconds=SHORT_LEASE_SECONDS)
    queue.put("a task")
    message = queue.take()
    cluster.unreachable = NoLeader("nobody leads")
    wait_until("the lease is no longer renewed", lambda: message._lease.gone)


def test_acknowledgement_and_release_are_completed_after_an_outage(cluster: Any, store: Structures) -> None:
    queue = store.queue("tasks", lease_seconds=SHORT_LEASE_SECONDS, attempts_max=1)
    queue.put_many(["processed", "unprocessed", "failed", "with a result"])
    processed, unprocessed, failed, with_result = queue.take_many(4)
    cluster.unreachable = NoLeader("nobody leads")
    with pytest.raises(OutcomeUnknown, match="when the cluster is back"):
        processed.acknowledge()
    with pytest.raises(NoLeader):
        unprocessed.release()
    with pytest.raises(NoLeader):
        failed.give_back(why="it raised")
    with pytest.raises(NoLeader):
        with_result.acknowledge(lambda transaction: transaction.put("next", 1))
    cluster.unreachable = None
    wait_until("all are settled", lambda: queue.sizes() == (1, 0, 0, 2))
    assert queue.take().value == "unprocessed"
    assert {one.value: one.why for one in queue.dead_letters()} == {"failed": "it raised", "with a result": UNSTORED}


@pytest.mark.parametrize("change", [store_result, lambda transaction: transaction.put("next", "without a read")])
def test_worker_keeps_its_result_through_an_outage(cluster: Any, store: Structures, change: Any) -> None:
    queue, runs = cluster.object().queue("tasks", lease_seconds=SHORT_LEASE_SECONDS), []

    def carry_out(message: Message[str]) -> None:
        runs.append(message)
        cluster.unreachable = NoLeader("nobody leads")
        message.acknowledge(change)

    queue.put("a task")
    worker = Worker([queue], carry_out)
    running = threading.Thread(target=worker.run)
    running.start()
    wait_until("the task has run", lambda: runs)
    worker.stop()
    until = monotonic() + 3 * SHORT_LEASE_SECONDS
    wait_until("several leases have passed", lambda: monotonic() > until)
    cluster.unreachable = None
    running.join(30)
    assert (running.is_alive(), len(runs), store.queue("next").qsize()) == (False, 1, 1)
    assert "tasks" not in store.names()


def test_error_that_ends_a_thread_of_a_worker_is_raised(cluster: Any, store: Structures) -> None:
    cluster.unreachable = NodeStopped("the node has stopped")
    with pytest.raises(NodeStopped):
        Worker([store.queue("tasks")], print, threads=3).run()


def lose_answer(cluster: Any, part: bytes) -> list[bytes]:
    """Lose the answer to the first command that contains these bytes. Returns a list that gets the command."""
    apply, lost = cluster.apply, list[bytes]()

    def apply_and_lose(command: bytes, timeout_seconds: float = 0.0) -> bytes:
        answer: bytes = apply(command, timeout_seconds)
        if part in command and not lost:
            lost.append(command)
            raise OutcomeUnknown("the answer was lost")
        return answer

    cluster.apply = apply_and_lose
    return lost


def test_delayed_write_of_a_take_does_not_end_the_claim_of_its_message(cluster: Any, store: Structures) -> None:
    delayed = lose_answer(cluster, b"queues_exchange")
    take = stand_in_line(cluster, "a", "b")
    assert take.look() is None
    renewer_of(take._store).end = lambda lease: None  # type: ignore[method-assign]  # the background is slow
    store.queue("b").put("running")
    (taken,) = take.look() or ()
    store.queue("a").put("later")
    cluster.apply(delayed[0])
    assert store.claim_standing("b", taken.lease.claim) == list(taken.lease.token or ())


def test_take_from_two_clusters_resumes_at_the_queue_whose_answer_was_lost() -> None:
    cluster, first = MemoryCluster(Structures), MemoryCluster(Structures).object().queue("first")
    cluster.object().queue("second").put("taken")
    lose_answer(cluster, b"second")
    take = Take([first, cluster.object().queue("second")], 1)
    assert take.look() is None
    first.put("later")
    assert values_of(take) == ["taken"]


# Shared entries


def test_worker_does_not_start_a_next_message_whose_lease_has_ended(cluster: Any, store: Structures) -> None:
    queue, runs = store.queue("tasks"), []
    queue.put_many("ab")

    def carry_out(message: Message[str]) -> None:
        runs.append(message.value)
        message.acknowledge(lambda transaction: None)
        cluster.pass_time(queue.lease_seconds)
        for lease in [*renewer_of(store)._leases.values()]:
            lease._safe_until = 0.0
        store.queue_take("tasks", b"of another worker", 60.0)

    Worker([queue], carry_out).run(until_empty=True)
    assert runs == ["a"]


def test_worker_calls_run_next_of_a_subclass(store: Structures) -> None:
    returned = []

    class Counting(Worker[str]):
        def run_next(self, timeout: float | None = None) -> Message[str] | None:
            returned.append(super().run_next(timeout))
            return returned[-1]

    store.queue("tasks").put_many("ab")
    Counting([store.queue("tasks")], lambda message: None).run(until_empty=True)
    assert [one and one.value for one in returned] == ["a", "b", None]


def test_result_acknowledgement_and_next_take_share_one_entry(cluster: Any, store: Structures) -> None:
    queue = store.queue("tasks")
    queue.put_many(range(10))
    before = cluster.index
    Worker([queue], lambda message: message.acknowledge(store_result)).run(until_empty=True)
    assert cluster.index - before <= 12
    assert (store.dict("results")["runs"], store.queue("next").qsize(), queue.sizes()) == (10, 10, (0, 0, 0, 0))


def test_group_acknowledges_in_the_entry_of_its_take(cluster: Any, store: Structures) -> None:
    queue = store.queue("tasks")
    queue.put_many(range(4))
    group = QueueGroup([queue])
    processed = group.take_many(2)
    before = cluster.index
    following = group.take_many(2, acknowledge=processed)
    assert (cluster.index - before, [one.value for one in following], queue.sizes()) == (1, [2, 3], (0, 0, 2, 0))
    group.stop()
    with pytest.raises(Empty):
        group.take_many(2, acknowledge=following)
    assert store.names() == {}


def test_stopped_worker_releases_the_message_that_its_acknowledgement_took(store: Structures) -> None:
    queue = store.queue("tasks", attempts_max=1)
    queue.put_many("ab")

    def carry_out(message: Message[str]) -> None:
        message.acknowledge(lambda transaction: None)
        worker.stop()

    worker = Worker([queue], carry_out)
    worker.run()
    assert queue.sizes() == (1, 0, 0, 0)


def test_changes_are_applied_only_while_the_message_is_held() -> None:
    cluster = MemoryCluster(Structures)
    store = cluster.object()
    queue = store.queue("tasks", lease_seconds=3600)
    queue.put("a task")
    late = queue.take()
    cluster.pass_time(3600)
    current = queue.take()
    with pytest.raises(LeaseLost):
        late.acknowledge(store_result)
    current.acknowledge(store_result)
    assert (store.dict("results")["runs"], store.queue("next").qsize(), queue.sizes()) == (1, 1, (0, 0, 0, 0))


def test_changes_are_applied_once_if_their_answer_is_lost(cluster: Any) -> None:
    lost = lose_answer(cluster, b"results")
    store, runs = cluster.object(), []
    store.queue("tasks").put_many("ab")

    def carry_out(message: Message[str]) -> None:
        runs.append((message.value, message.attempt))
        message.acknowledge(store_result)

    Worker([store.queue("tasks")], carry_out).run(until_empty=True)
    assert (len(lost), runs, store.dict("results")["runs"]) == (1, [("a", 1), ("b", 1)], 2)


def test_conflict_runs_the_function_again_and_acknowledges_once(store: Structures) -> None:
    store.queue("tasks").put("a task")
    conflicts = [10]

    def change(transaction: Transaction) -> None:
        store_result(transaction)
        if conflicts:
            store.dict("results")["runs"] = conflicts.pop()

    store.queue("tasks").take().acknowledge(change)
    assert (store.dict("results")["runs"], store.queue("next").qsize(), "tasks" in store.names()) == (11, 1, False)


def test_message_is_still_held_after_its_changes_were_rejected(store: Structures) -> None:
    store.queue("tasks").put("a task")
    store.counter("counter").add(1)
    message = store.queue("tasks").take()
    with pytest.raises(ArgumentRefused):
        message.acknowledge(lambda transaction: transaction.put("next", object()))
    with pytest.raises(WrongKind):
        message.acknowledge(lambda transaction: transaction.put("counter", 1))
    assert not message.is_settled
    message.acknowledge(store_result)
    assert "tasks" not in store.names()


@pytest.mark.parametrize(
    "wanted",
    [
        [("results", [b"c"], 5.0, 0)],
        [("counter", [b"c"], 5.0, 0)],
        [("", [b"c"], 5.0, 0)],
        [("tasks", [], 5.0, 0)],
        [("tasks", [b"c"], -1.0, 0)],
        [("tasks", [b"c"], 5.0, 0), ("tasks", [b"d"], 5.0, 0)],
    ],
)
def test_invalid_exchange_is_refused_before_its_first_change(wanted: Any) -> None:
    store = Structures()  # a node would undo the changes of a command that raises
    store.counter("counter").add(1)
    store.queue("tasks").put_many("ab")
    store.queue_take("tasks", b"held", 5.0)
    before = store.snapshot()
    with pytest.raises(Refused):
        store.queues_exchange([("tasks", b"held")], [], [("results", 1, [2], 0)], [], wanted, 1.0)
    assert store.snapshot() == before
