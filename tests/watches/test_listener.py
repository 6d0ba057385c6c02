"""Which requests a process sends to the leader, and which notifications commands add for callers elsewhere."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace

from geraft.structures import Structures
from geraft.structures.collections.dict_state import change_topic
from geraft.watches.changes import CHANGES_MAX
from geraft.watches.listener import TopicListener
from geraft.watches.topics import BATCH_KEYS_MAX, NotifiedBatch, current_batch


def notified_by(command: Callable[[], object]) -> NotifiedBatch:
    batch = NotifiedBatch(1)
    token = current_batch.set(batch)
    try:
        command()
    finally:
        current_batch.reset(token)
    return batch


def test_callers_share_a_request_only_if_it_covers_the_entries_since_their_reads() -> None:
    sent: list[int] = []
    leader = SimpleNamespace(_wait_for_topics=lambda topics, after, seconds, answered: sent.append(after))
    listener = TopicListener(SimpleNamespace(leader_elsewhere=lambda: leader))
    for after in (20, 20, 25, 10):
        assert listener.listen(frozenset({("dict", "results")}), after, 5.0)
    assert sent == [20, 10]


def test_watch_of_a_quiet_prefix_is_woken_before_it_falls_behind() -> None:
    store, count = Structures(), BATCH_KEYS_MAX // 2
    batches = [
        notified_by(lambda: store.dict_update("prices", {f"us/{number}": 1 for number in range(count)}))
        for _ in range(CHANGES_MAX // 2 // count)
    ]
    wakes_all = [batch.keys[hash(change_topic("prices"))] is None for batch in batches]
    assert any(wakes_all) and not all(wakes_all)


def test_join_is_woken_when_the_last_message_becomes_a_dead_letter() -> None:
    store = Structures()
    store.queue_put("jobs", ["a job"])
    store.queue_take("jobs", b"worker", 5.0, 1)
    assert hash(("queue done", "jobs")) in notified_by(lambda: store.queue_give_back("jobs", b"worker")).keys
