"""From feature level 2 on, a call with invalid arguments is refused before it runs, so nothing has to be undone."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from decimal import Decimal
from functools import total_ordering
from typing import Any
from uuid import UUID

import pytest

import geraft
from geraft.errors import Refused
from geraft.objects.app import ObjectApp
from geraft.objects.calls import pack_batch, read_answer, seal_method
from geraft.objects.values import pack
from geraft.structures import Structures
from geraft.structures.base.argument_checks import check_arguments
from geraft.testing.memory import MemoryCluster

MODULUS = sys.hash_info.modulus


def call(name: str, *arguments: Any) -> bytes:
    return pack([seal_method("Structures", Structures._geraft_methods[name]), *arguments])


@pytest.fixture
def app() -> ObjectApp:
    app = ObjectApp(Structures)
    app.feature_level_raised(2)
    return app


WRONG = [
    call("dict_set", "d", [], 0, 0),
    call("dict_set", "d", {"a": 1}, 0, 0),
    call("dict_set", ["d"], "a", 0, 0),
    call("dict_set", "d", "a", 0, 10**5000),
    call("dict_update", "d", [1]),
    call("dicts_change", [("d", "a")], []),
    call("dicts_change", [], [("d", [], [1], 0)]),
    call("dicts_change_and_expire", [], [("d", "new", [1], 0)], [("d", [[]], 1)]),
    call("dicts_change_and_expire", [], [("d", "new", [1], 0)], [("d", [], -1)]),
    call("dicts_change_and_expire", [], [("d", "new", [1], 0)], [("d", 1)]),
    call("cache_set_limited", "c", {"a": 1}, 0, 0, 3, -1, [2]),
    call("cache_set_limited", "c", {"a": 1}, 0, 0, 3, 100, [-1]),
    call("cache_set_limited", "c", {"a": 1}, 0, 0, 3, 100, [2, 2]),
    call("cache_add_limited", "c", "a", 1, 0, 0, 3, 100, []),
    call("cache_add_limited", "c", "a", 1, 0, 0, 3, "1", [2]),
    call("cache_fill_limited", "c", [("a", 1, 0, 0)], 0, 3, -1, [2]),
    call("set_add", "s", [[1]]),
    call("set_add", "s", 5),
    call("list_set", "l", [1, 2], [1]),
    call("list_insert", "l", "abc", None),
    call("list_pop", "l", "a"),
    call("sorted_put", "z", [1]),
    call("queue_put", "q", [1], 10**400, 0, 0),
    call("queue_put", "q", None, 0, 0, 0),
    call("claim", "barrier", "b", b"x", 5, True, 1.5, True, None),
    call("claim", "lock", "b", "x", 5, True, 1, True, None),
    call("claims_renew", [("a", b"x")]),
    call("claims_renew_in_groups", [], [(b"g", 5, 1, 0, [("a",)], [])]),
    call("claims_renew_in_groups", [], [(b"g", 5, 1, 0, [], []), (b"h", -5, 1, 0, [], [])]),
    call("claims_renew_in_groups", [("a", b"x", -5)], [(b"g", 5, 1, 0, [], [])]),
    call("once_take_later", "o", 1.0, b"x", 5, 5, None),
    call("limiter_take", "r", "a", "b", 1, 1, 0),
    call("counter_add", "c", "a"),
]


@pytest.mark.parametrize("command", WRONG)
def test_invalid_arguments_are_refused_before_the_command_runs(
    app: ObjectApp, command: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(app._undo, "roll_back", lambda: pytest.fail("the state is made again"))
    with pytest.raises(Refused):
        app.process_write(command, 1)


def test_every_command_has_checkable_arguments() -> None:
    """This also covers structures that are added later."""
    for method in Structures._geraft_methods.values():
        if method.noun == "command":
            with pytest.raises(Refused):
                check_arguments({}, method, [object()] * len(method.parameters) if method.parameters else [None])


@pytest.mark.parametrize("make", [lambda one: one, lambda one: (one,), lambda one: UUID(int=one), Decimal])
def test_number_of_keys_with_equal_hashes_is_limited_across_calls(app: ObjectApp, make: Any) -> None:
    commands = {
        "d": lambda key: call("dict_set", "d", key, 0, 0),
        "c": lambda key: call("cache_set", "c", {key: 0}, 0, 0, 3),
        "s": lambda key: call("set_add", "s", [key]),
        "z": lambda key: call("sorted_put", "z", {key: 1}),
    }
    keys = [make(number * MODULUS) for number in range(1, 150)]
    for command in commands.values():
        outcomes = []
        for index, key in enumerate(keys):
            try:
                app.process_write(command(key), index)
                outcomes.append("done")
            except Refused as refused:
                outcomes.append(str(refused))
        assert outcomes[:99] == ["done"] * 99 and "hash" in outcomes[-1]
    for number in range(1, 1000):
        app.process_write(call("dict_set", "d", make(number), 0, 0), number)
    assert read_answer(app.process_write(call("dict_pop", "d", keys[0]), 1)) == [0], "what is there can go"


def test_argument_checks_do_not_depend_on_earlier_calls() -> None:
    """One node has executed calls of the same types, and another one has just restarted."""
    seen, restarted = (ObjectApp(Structures) for _ in "ab")
    setup = [call("dict_set", "d", number * MODULUS, 0, 0) for number in range(1, 300)]
    setup += [call("claim", "semaphore", "s", b"x", 5, True, 2.0, True, None)]
    for app in (seen, restarted):
        for index, command in enumerate(setup):
            app.process_write(command, index)
        app.feature_level_raised(2)
    keys = [0.0, 0, False, 2**64 - 8, float(MODULUS), "a", b"a", None, 2**63 + 6]
    for key in keys:
        seen.process_write(call("dict_set", "other", key, 0, 0), 1)
    seen.process_write(setup[-1], 1)
    judged = [call("dict_set", "d", key, 0, 0) for key in keys]
    judged += [call("claim", "barrier", "b", b"x", 5, True, 1.5, True, None)]
    for index, command in enumerate(judged):
        outcomes = []
        for app in (seen, restarted):
            try:
                outcomes.append(app.process_write(command, index))
            except Refused as refused:
                outcomes.append(str(refused).encode())
        assert outcomes[0] == outcomes[1], command


def test_work_of_a_batch_is_limited(app: ObjectApp, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("geraft.objects.state_machine.dispatcher.WORK_MAX", 10_000)
    app.process_write(call("list_insert", "l", [0] * 1000, None), 1)
    outcomes = read_answer(app.process_write(pack_batch([call("list_remove", "l", 1)] * 50), 2))
    assert outcomes[:5] == [False] * 5 and "took too long" in str(outcomes[-1])
    assert read_answer(app.process_write(call("list_remove", "l", 0), 3)) is True


@pytest.mark.slow
def test_last_key_is_found_fast_after_many_deletions(app: ObjectApp) -> None:
    """A search from the end would pass each deleted key: with 100,000 of them it took 20 seconds."""
    app.process_write(call("set_add", "s", list(range(100_000))), 1)
    app.process_write(call("dict_update", "d", dict.fromkeys(range(100_000))), 1)
    pop, pop_last = call("set_pop", "s"), call("dict_pop_last", "d")
    for number in reversed(range(100_000)):
        assert read_answer(app.process_write(pop, 2)) == [number]
        assert read_answer(app.process_write(pop_last, 2)) == [number, None]


def test_claim_without_its_optional_arguments_is_applied(app: ObjectApp) -> None:
    short = Structures._geraft_methods["claim"].before(4)
    answer = app.process_write(pack([seal_method("Structures", short), "lock", "l", b"x", 5]), 1)
    assert read_answer(answer) == [0, 1]


@pytest.mark.parametrize(
    "command",
    [
        call("dict_set", frozenset("ab"), "key", 1, 0),
        call("dict_set", "d", "key", 1, {"a", "b"}),
        call("queue_put", "q", [1], {"a", "b"}, 0, 0),
        call("cache_set", "c", {}, 0, {"a", "b"}, {"a", "b"}),
        call("once_take", "job", {"a", "b"}, b"x", 5),
        call("once_take_later", "job", 1, b"x", 5, 0, {"a", "b"}),
        call("claim", frozenset("ab"), "l", b"x", 5, True, 0, True, None),
    ],
)
def test_refusal_does_not_show_a_set_whose_order_differs_between_nodes(command: bytes) -> None:
    with pytest.raises(Refused, match=r"a value of the type \w*set"):
        ObjectApp(Structures).process_write(command, 1)


def test_handle_does_not_show_a_set_whose_order_differs_between_nodes() -> None:
    with pytest.raises(TypeError, match="a value of the type set"):
        Structures().dict({"a", "b"})


@pytest.mark.parametrize("puts", [False, True])
def test_transaction_with_an_empty_name_changes_nothing(puts: bool) -> None:
    def change(transaction: Any) -> None:
        transaction.dict("d")["a"] = 1
        if puts:
            transaction.put("", 2)
        else:
            transaction.dict("")["b"] = 2

    store = MemoryCluster(Structures).object()
    with pytest.raises(Refused, match="name of a structure"):
        store.transact(change)
    assert store.names() == {}


@pytest.mark.parametrize("level", [2, 3])
@pytest.mark.parametrize("puts", [False, True])
def test_entry_with_an_empty_name_is_applied_in_part_only_below_level_3(level: int, puts: bool) -> None:
    """Earlier releases kept the changes before it, and later entries of their logs may depend on these."""
    store = MemoryCluster(Structures, feature_level=level).object()
    with pytest.raises(Refused, match="name of a structure"):
        if puts:
            store.change_and_put([], [("d", "a", [1], 0)], [("", [2], 0, 0)])
        else:
            store.dicts_change([], [("d", "a", [1], 0), ("", "b", [2], 0)])
    assert store.names() == ({"d": "dict"} if level < 3 else {})


@pytest.mark.parametrize("items", [[2, 1, 1, 0, float("nan")], [(1, {2}), (1, {3})]])
@pytest.mark.parametrize("reverse", [False, True])
def test_items_without_an_order_are_not_sorted_from_level_3_on(items: list[Any], reverse: bool) -> None:
    earlier, newest = (MemoryCluster(Structures, feature_level=level).object().list("l") for level in (2, 3))
    earlier.extend(items)
    newest.extend(items)
    earlier.sort(reverse=reverse)
    with pytest.raises(Refused, match="no order"):
        newest.sort(reverse=reverse)
    assert repr(newest.copy()) == repr(items)


def test_items_with_ties_are_sorted() -> None:
    @geraft.register_type(name="job with a priority")
    @total_ordering
    @dataclass
    class Job:
        priority: int
        name: str

        def __lt__(self, other: Job) -> bool:
            return self.priority < other.priority

    jobs = MemoryCluster(Structures).object().list("jobs")
    jobs.extend([Job(2, "c"), Job(1, "b"), Job(1, "a")])
    jobs.sort()
    assert [job.name for job in jobs.copy()] == ["b", "a", "c"]
