"""Features of replicated dicts beyond Python's: expiry, numbers, compare and set, transactions, watches."""

from __future__ import annotations

import threading
from decimal import Decimal
from typing import Any

import pytest

from geraft.errors import ArgumentRefused, Conflict, Refused, WrongKind
from geraft.structures import Dict, FellBehind, Structures
from geraft.structures.base.handle import call_store
from geraft.structures.collections import transactions


def test_dict_key_expires_after_its_time_to_live(cluster: Any, store: Structures) -> None:
    codes = store.dict("codes")
    codes.set("ann", 1, ttl_seconds=10)
    codes.set("bob", 2, ttl_seconds=10)
    codes.set("cid", 3, ttl_seconds=10)
    codes.set("dan", 4, ttl_seconds=10)
    codes["eve"] = 5
    codes["bob"] = 2  # set again, without a time to live
    codes.expire("cid", 20)
    codes.expire("dan", None)
    codes.expire("eve", 30)
    cluster.pass_time(9.5)
    assert len(codes) == 5
    assert codes.ttl_seconds("ann") == 0.5
    assert codes.ttl_seconds("bob") is None
    cluster.pass_time(0.5)
    assert codes.copy() == {"bob": 2, "cid": 3, "dan": 4, "eve": 5}
    cluster.pass_time(20)
    assert codes.copy() == {"bob": 2, "dan": 4}
    with pytest.raises(KeyError):
        codes.expire("ann", 5)
    for wrong in (0, -1, float("nan"), float("inf")):
        with pytest.raises(ValueError, match="ttl_seconds must be above 0"):
            codes.set("ann", 1, ttl_seconds=wrong)


def test_equal_keys_share_their_time_to_live(cluster: Any, store: Structures) -> None:
    """1 and True are one key of a dict, although their encodings differ."""
    held = store.dict("d")
    held.set(1, "old", ttl_seconds=5)
    held[True] = "new"
    cluster.pass_time(10)
    assert held.copy() == {1: "new"}
    held.set(1.0, "short", ttl_seconds=5)
    held.expire(1, 20)
    cluster.pass_time(10)
    assert 1 in held
    cluster.pass_time(10)
    assert not held


def test_incr_accepts_numbers_only(store: Structures) -> None:
    held: Dict[str, Any] = store.dict("d")
    assert (held.incr("n"), held.incr("n", 4), held.incr("n", 0.5)) == (1, 5, 5.5)
    assert held.incr("cents", Decimal("0.1"), start=Decimal("1.1")) == Decimal("1.2")
    held["text"] = "a"
    with pytest.raises(WrongKind, match="str is no number"):
        held.incr("text")
    with pytest.raises(TypeError, match="Decimal and float can't be added"):
        held.incr("cents", 0.1)
    with pytest.raises(TypeError, match="NoneType is no number"):
        held.incr("n", None)
    assert held["n"] == 5.5


def test_compare_and_set(store: Structures) -> None:
    held = store.dict("d")
    assert not held.compare_and_set("a", 1, 2)
    assert held.compare_and_set("a", Dict.ABSENT, None)
    assert not held.compare_and_set("a", Dict.ABSENT, 2)
    assert held.compare_and_set("a", None, 2)
    assert held.compare_and_set("a", 2, Dict.ABSENT)
    assert "a" not in held


def test_transaction_is_atomic(store: Structures) -> None:
    """Concurrent transfers keep the sum, and a transaction that raises changes nothing."""
    accounts, log = store.dict("accounts"), store.dict("log")
    accounts.update(dict.fromkeys("abcd", 100))

    def transfer(number: int) -> None:
        def move(transaction: Any) -> None:
            of = transaction.dict("accounts")
            giver, taker = "abcd"[number % 4], "abcd"[(number + 1) % 4]
            of[giver] -= 1
            of[taker] += 1
            transaction.dict("log")[number] = giver

        store.transact(move)

    threads = [
        threading.Thread(target=lambda first=first: [transfer(first + 10 * turn) for turn in range(10)], daemon=True)
        for first in range(5)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert sum(accounts.values()) == 400
    assert len(log) == 50

    def fail(transaction: Any) -> None:
        transaction.dict("accounts")["a"] = 0
        raise LookupError("no")

    before = accounts.copy()
    with pytest.raises(LookupError):
        store.transact(fail)
    assert accounts.copy() == before


def test_transaction_can_change_values_in_place(store: Structures) -> None:
    """As with Python's dict. A transaction must not take its own change for that of another caller."""
    orders = store.dict("orders")
    orders.update(ann=[1], bob=[1], eve=[1])

    def add(transaction: Any) -> None:
        of = transaction.dict("orders")
        of["ann"] = [*of["ann"], 2]
        found = of["bob"]
        found.append(2)
        of["bob"] = found
        of["eve"].append(2)
        of.setdefault("new", []).append(2)

    store.transact(add, timeout_seconds=0)
    assert orders.copy() == {"ann": [1, 2], "bob": [1, 2], "eve": [1, 2], "new": [2]}
    with pytest.raises(ArgumentRefused, match="object"):
        store.transact(lambda transaction: transaction.dict("orders")["ann"].append(object()))
    assert orders["ann"] == [1, 2]


def test_transaction_raises_conflict_at_its_timeout(store: Structures, monkeypatch: pytest.MonkeyPatch) -> None:
    held = store.dict("d")

    def change(transaction: Any) -> None:
        count = transaction.dict("d").get("n", 0)
        held["n"] = count + 1
        transaction.dict("d")["n"] = 0

    monkeypatch.setattr(transactions, "monotonic", lambda: held.get("n", 0))  # each attempt takes a second
    with pytest.raises(Conflict):
        store.transact(change, timeout_seconds=2.5)
    assert held["n"] == 3
    with pytest.raises(TypeError, match="single keys"):
        store.transact(lambda transaction: list(transaction.dict("d")))


def test_watch_returns_the_newest_value_of_each_key(cluster: Any, store: Structures) -> None:
    held = cluster.store().dict("d")
    held.update({"eu/a": 1, "eu/b": 2, "us/a": 3})
    changes = store.dict("d").watch("eu/", timeout_seconds=0.05)
    held["eu/a"] = 10
    held["us/a"] = 30
    held["eu/c"] = 40
    held["eu/b"] = 2  # the same value, so no change
    del held["eu/c"]
    del held["eu/b"]
    assert list(changes) == [("eu/a", 10, False), ("eu/b", None, True)]
    assert [key for key, *_ in store.dict("d").watch(initial=True, timeout_seconds=0.01)] == ["eu/a", "us/a"]

    found: list[Any] = []
    waits = threading.Thread(target=lambda: found.append(next(store.dict("d").watch(timeout_seconds=30))), daemon=True)
    waits.start()
    while not found:
        held.incr("us/a")
        waits.join(0.01)
    assert found[0].key == "us/a"


def test_watch_misses_nothing_under_many_changes(cluster: Any, store: Structures) -> None:
    """There are more changes than nodes remember, and the dict is deleted meanwhile."""
    held = store.dict("d")
    held.update({"old": 1, "stays": 1})
    changes = held.watch(timeout_seconds=0.05)
    held.update({f"{number}": number for number in range(3000)})
    del held["old"]
    found = {key: value for key, value, _ in changes}
    assert found == {"old": None, **{f"{number}": number for number in range(3000)}}
    changes = held.watch(timeout_seconds=0.05)
    store.delete("d")
    held["stays"] = 2
    assert {key: value for key, value, _ in changes} == {"stays": 2, **{f"{number}": None for number in range(3000)}}


def test_watch_continues_after_the_index_of_another(cluster: Any, store: Structures) -> None:
    held = store.dict("d")
    held.update({"eu/a": 1, "us/a": 1})
    first = held.watch("eu/", timeout_seconds=0.05)
    held["eu/a"] = 2
    assert list(first) == [("eu/a", 2, False)]
    held["eu/b"] = 3
    del held["eu/a"]
    later = cluster.store().dict("d").watch("eu/", after=first.index, timeout_seconds=0.05)
    assert set(later) == {("eu/b", 3, False), ("eu/a", None, True)}
    held.update({f"eu/{number}": number for number in range(11_000)})
    behind = held.watch("eu/", after=first.index, timeout_seconds=0.05)
    assert isinstance(next(behind), FellBehind), "too much has changed, so all keys must be read again"
    held["eu/b"] = 4
    assert list(behind) == [("eu/b", 4, False)]


def test_name_belongs_to_one_kind_while_the_structure_exists(store: Structures) -> None:
    store.dict("a")["x"] = 1
    store.counter("n").add(2)
    assert store.names() == {"a": "dict", "n": "counter"}
    uses = {
        "set": store.set("a").pop,
        "list": lambda: store.list("a").append(1),
        "queue": store.queue("a").qsize,
        "lock": store.lock("a").acquire,
    }
    for kind, use in uses.items():
        with pytest.raises(WrongKind, match=f"^'a' is a dict, and no {kind}$"):
            use()
    del store.dict("a")["x"]
    store.set("a").add(1)
    assert (store.delete("a"), store.delete("a")) == (True, False)
    assert store.counter("n").set(0) == 2
    assert store.names() == {}
    with pytest.raises(TypeError, match="must be text"):
        store.dict(5)  # type: ignore[arg-type]


def test_only_the_tag_at_the_start_of_a_refusal_makes_it_a_wrong_kind(store: Structures) -> None:
    store.dict("a")["x"] = 1
    with pytest.raises(Refused, match=r"^wrong kind: 'a' is a dict, and no list$") as stored:  # as in all releases
        store.list_reverse("a")

    def refuse(error: Exception) -> None:
        raise error

    with pytest.raises(WrongKind, match=r"^'a' is a dict, and no list$"):
        call_store(refuse, stored.value)
    with pytest.raises(Refused) as other:
        call_store(refuse, Refused("the queue 'wrong kind: mail' is full"))
    assert type(other.value) is Refused
