"""The state of all kinds of structures is the same on every node, after every snapshot, and under faults."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest

from geraft import command, query
from geraft.errors import GeraftError, Refused
from geraft.structures import Structures
from geraft.testing.determinism import assert_deterministic
from geraft.testing.memory import MemoryCluster
from geraft.testing.objects import Calls, make_up, record


def story(store: Structures) -> None:
    """Every command, with existing and missing items."""
    store.dict_set("d", "a", 1, 5.0)
    store.dict_set("d", "b", {"x": [1]})
    store.dict_set("d", (1, "t"), None, 9.0)
    store.dict_update("d", {"c": 2.5, 1: "one"})
    store.dict_set_default("d", "c", 0)
    store.dict_increase("d", "a", 2)
    store.dict_expire("d", "b", 3.0)
    store.dict_watch("d")
    store.dict_pop("d", "c")
    store.dict_pop_last("d")
    store.dicts_change([("d", "a", [3])], [("d", "a", [4], 0), ("e", "z", [1], 7.0), ("d", "b", [], 0)])
    store.dicts_change([("d", "a", [])], [("d", "a", [5], 0)])
    store.dicts_change_and_expire([], [("f", "y", [1], 1.0), ("f", "z", [2], 0)], [("f", [], 8.0), ("e", ["z"], 9.0)])
    store.cache_set("c", {"a": 1, "b": b"page", "c": 3}, 6.0)
    store.cache_add("c", "d", 4, 0, 3, 2)
    store.cache_add("c", "d", 5)
    store.cache_increase("c", "d", 2)
    store.cache_increase("c", "none", 2)
    store.cache_expire("c", "c", 4.0)
    store.cache_delete("c", ["b", "none"])
    store.cache_set("c2", {"a": 1})
    store.cache_clear("c2")
    store.cache_fill("c", [("b", 1, 0, 0), ("d", 2, 0, 0), ("e", [3], 5.0, 0)], 0, 3)
    store.cache_set_limited("c3", {"a": bytes(5000), "b": 1}, 0, 0, 3, 6000, [5001, 2])
    store.cache_add_limited("c3", "c", ["x" * 5000], 5.0, 0, 3, 6000, [5005])
    store.cache_fill_limited("c3", [("d", bytes(4500), 0, 3)], 0, 3, 6000, [4501])
    store.set_add("s", [3, "x", 1, 3])
    store.set_remove("s", [1, 9])
    store.set_swap("s", ["x", "y"])
    store.set_keep("s", ["y", 3])
    store.set_pop("s")
    store.list_insert("l", [3, 1, 2])
    store.list_insert("l", ["end"], 1)
    store.list_set("l", 0, [9])
    store.list_set("l", (1, 2, None), [5, 6])
    store.list_remove("l", 9)
    store.list_pop("l", -1)
    store.list_sort("l", True)
    store.list_reverse("l")
    store.list_replace("l", store.list_length("l")[1], [4, 5, 6])
    store.list_delete("l", (0, 1, None))
    store.sorted_put("z", {"b": 2, "a": 2, b"x": 1, 7: 2})
    store.sorted_increase("z", "b", 0.5)
    store.sorted_set_default("z", "c", 3)
    store.sorted_remove("z", [7, "none"])
    store.sorted_pop("z", True)
    store.sorted_clear("nothing")
    store.counter_add("n", 5)
    store.counter_set("n", 7)
    store.queue_put("q", ["one", "two", "three"], 1, 0, 0)
    store.queue_put("q", ["later"], 0, 8.0)
    store.queue_take("q", b"c1", 5.0, 1)
    store.queue_take("q", b"c2", 5.0)
    store.queue_take("q", b"c3", 5.0)
    store.queue_acknowledge("q", b"c2", True)
    store.queue_task_done("q")
    store.queue_give_back("q", b"c1", 0, "failed")
    store.queue_give_back("q", b"c3", 2.0)
    store.queue_revive("q")
    store.queue_take("q", b"c4", 5.0, 1)
    store.claim_end("q", b"c4")
    store.queue_bury("q", [1])
    store.change_and_put([("d", "a", [4])], [("d", "a", [5], 0)], [("q2", ["x", "y"], 1, 0), ("q2", ["z"], 0, 6.0)])
    store.change_and_put([("d", "a", [4])], [("d", "a", [6], 0)], [("q2", ["never"], 0, 0)])
    store.queue_take("q2", b"c5", 5.0)
    store.queues_exchange([("q2", b"c5")], [], [("d", "r", [1], 0)], [], [("q2", [b"c6"], 5.0, 0)], 0)
    store.queue_give_back("q2", b"c6", 0, "", False)
    store.queues_exchange([], [], [], [], [("q3", [b"c7"], 5.0, 0), ("q4", [b"c8"], 5.0, 0)], 5.0)
    store.queue_clear("q2")
    store.claim("lock", "k", b"c1", 15.0)
    store.claim("lock", "k", b"c2", 15.0, about="second")
    store.claim("lock", "k", b"c3", 15.0)
    store.claims_renew([("k", b"c1", 20.0), ("k", b"c2", 2.0), ("k", b"none", 5.0), ("d", b"c1", 5.0)])
    store.claims_renew_in_groups([("k", b"c3", 9.0)], [(b"g", 20.0, 1, 0, [("k", [b"c1", b"none"])], [])])
    store.claim_end("k", b"c1")
    store.claims_renew_in_groups([], [(b"g", 6.0, 2, 1, [("k", [b"c2"])], []), (b"h", 6.0, 2, 1, [], [])])
    store.claim("rwlock", "rw", b"c1", 15.0, False)
    store.claim("rwlock", "rw", b"c2", 15.0, True)
    store.claim("barrier", "b", b"c1", 15.0, limit=2)
    store.claim("barrier", "b", b"c2", 15.0, limit=2)
    store.claim("double barrier", "b2", b"c1", 15.0, limit=3)
    store.barrier_break("b3", 2)
    store.barrier_reset("b")
    store.event_set("e1")
    store.event_clear("e2")
    store.limiter_take("r", "key", 2, 3, 10.0)
    store.limiter_take("r", "key", 2, 3, 10.0, 60.0)
    store.limiter_take("r", "key", 2, 3, 10.0)
    store.once_begin("o")
    store.once_take("o", 0.0, b"c1", 15.0)
    store.once_take("o", 5e9, b"c1", 15.0)
    store.once_take_later("o", 4.0, b"c2", 15.0, 3.0, 1)
    store.once_take_later("o", 9.0, b"c2", 15.0, 3.0, 2)
    store.once_finish("o", b"c1")
    store.dict_clear("e")
    store.delete("e1")
    for refused in (lambda: store.set_add("d", [1]), lambda: store.dict_set("d", "a", 1, -5.0)):
        with pytest.raises(GeraftError):
            refused()
    questions: list[Any] = [store.dict_page("d", 0, 0, True), store.names()]
    questions += [store.set_page("s", 0, 0), store.list_page("l", 0), store.sorted_slice("z", 0, None)]
    questions += [store.queue_sizes("q"), store.queue_dead("q"), store.claim_holders("lock", "k")]
    assert all(one is not None for one in questions)


@pytest.fixture(scope="module")
def calls() -> Calls:
    called = set()

    def watched(store: Structures) -> None:
        for name, method in type(store)._geraft_methods.items():
            if method.noun == "command":
                call = getattr(store, name)
                vars(store)[name] = lambda *args, _name=name, _call=call, **more: (
                    called.add(_name),
                    _call(*args, **more),
                )[1]
        story(store)

    recorded = record(Structures, watched)
    commands = {name for name, one in Structures._geraft_methods.items() if one.noun == "command"}
    assert called == commands, "the story leaves out some"
    return recorded


@pytest.mark.slow
def test_all_kinds_of_structures_are_equal_on_every_node(calls: Calls) -> None:
    assert_deterministic(Structures, calls.commands, queries=calls.queries)


def test_generated_calls_get_equal_answers_on_all_nodes() -> None:
    """This is how users check a class that extends Structures."""
    made = make_up(Structures)
    answers = []
    for _ in range(2):
        cluster = MemoryCluster(Structures)
        for one in made.commands:
            with suppress(GeraftError):
                cluster.apply(one)
        answers.append([outcome(cluster, request) for request in made.queries])
    assert answers[0] == answers[1]


def outcome(cluster: MemoryCluster[Structures], request: bytes) -> Any:
    try:
        return cluster.read(request)
    except GeraftError as error:
        return str(error)


@pytest.mark.slow
def test_structures_stay_equal_on_all_nodes_under_faults(simulated_cluster: Any, calls: Calls) -> None:
    simulated_cluster(Structures, calls.commands, seeds=range(1, 3))


class Shop(Structures):
    """A user's class with attributes beside the structures."""

    def __init__(self) -> None:
        super().__init__()
        self.prices: dict[str, int] = {}
        self._changes = 0

    @command
    def set_price(self, item: str, cents: int) -> None:
        self.prices[item] = cents
        self._changes += 1

    @command
    def sell(self, item: str) -> int:
        stock = self.dict("stock")
        if not stock.get(item):
            raise Refused(f"no {item} is left")
        stock[item] -= 1
        self.queue("parcels").put({"item": item})
        return self.counter("sold").add(self.prices[item])  # type: ignore[no-any-return]

    @query
    def price(self, item: str) -> tuple[int, int]:
        return self.prices[item], self._changes


def test_a_subclass_keeps_its_own_attributes_in_snapshots() -> None:
    cluster, late = MemoryCluster(Shop), MemoryCluster(Shop)
    shop = cluster.object()
    shop.set_price("tea", 300)
    shop.dict("d")["a"] = 1
    late.app.restore(cluster.app.snapshot())
    late.app.feature_level_raised(cluster.status().feature_level)
    assert late.object().price("tea") == (300, 1)
    assert late.object().dict("d").copy() == {"a": 1}
    with cluster.rolled_back():
        shop.set_price("tea", 400)
        shop.dict("d")["a"] = 2
    assert (shop.price("tea"), shop.dict("d")["a"]) == ((300, 1), 1)


def test_command_of_a_subclass_can_change_several_structures() -> None:
    cluster = MemoryCluster(Shop)
    shop = cluster.object()
    shop.set_price("tea", 300)
    shop.dict("stock")["tea"] = 1
    before = cluster.index
    assert shop.sell("tea") == 300 and cluster.index == before + 1
    with pytest.raises(Refused, match="no tea"):
        shop.sell("tea")
    assert (shop.dict("stock")["tea"], shop.counter("sold").value, shop.queue("parcels").qsize()) == (0, 300, 1)
    kept = cluster.app._live.state.state_hash(False)
    assert kept == cluster.app._live.state.state_hash(True)


def test_deadlines_are_equal_after_a_snapshot(cluster: Any) -> None:
    """A node that started from a snapshot passes through the same states as one that applied the whole log."""
    OneApp = type(cluster)
    store = cluster.store()
    story(store)
    for name in ("d", "x", "y"):
        for number in range(300):  # so that the heap is rebuilt as well
            store.dict_set(name, number % 7, number, 3.0 + number % 5)
    late = OneApp()
    late.app.restore(cluster.app.snapshot())
    late.app.feature_level_raised(cluster.status().feature_level)
    late.index, late.seconds = cluster.index, cluster.seconds
    states = set()
    for _ in range(25):
        cluster.pass_time(1.0)
        late.pass_time(1.0)
        states.add(cluster.app.snapshot())
        assert late.app.snapshot() == cluster.app.snapshot()
        assert late.app.next_deadline() == cluster.app.next_deadline()
    assert len(states) > 10
    assert len(cluster.app._live.state._due) < 200
