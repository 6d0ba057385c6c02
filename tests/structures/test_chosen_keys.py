"""No large structure keeps numbers in a plain dict, where clients can choose them so that look-ups take seconds."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from geraft.objects.app import ObjectApp
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster

MAX = 20


@pytest.fixture(autouse=True)
def _small_dicts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("geraft.replicated.layered_dict.UNSEEDED_MAX", MAX)
    monkeypatch.setattr("geraft.structures.base.snapshots.ITEMS", MAX)
    monkeypatch.setattr("geraft.structures.base.snapshot_items.ITEMS_AT_ONCE", MAX)


def plain_dicts_of_numbers(app: ObjectApp) -> Iterator[str]:
    for name, held in app._live.state._held.items():
        for attribute, items in {**vars(held), "_before": held._hash and held._hash._before}.items():
            if type(items) is dict and sum(type(key) is int for key in items) > MAX:
                yield f"{name}.{attribute}"


def add(store: Any, begin: int) -> None:
    """Add numbers to every structure that takes keys of any type, many at once and one by one."""
    many, single = range(begin, begin + 100), range(begin + 100, begin + 200)
    store.dict("dict").update(dict.fromkeys(many, 0))
    store.set("set").update(many)
    store.sorted_set("sorted set").update(dict.fromkeys(many, 0))
    store.cache("cache").set_many(dict.fromkeys(many, 0), ttl_seconds=60)
    for number in single:
        store.dict("dict").set(number, 0, ttl_seconds=60)
        store.set("set").add(number)
        store.sorted_set("sorted set")[number] = 0
        store.cache("cache").set(number, 0)


def test_numbers_are_kept_in_seeded_dicts() -> None:
    cluster = MemoryCluster(Structures)
    store = cluster.object()
    store.dict("dict")["text"] = 0
    cluster.app.state_hash(0, False)
    add(store, 0)
    assert list(plain_dicts_of_numbers(cluster.app)) == []
    make = cluster.app.begin_snapshot()
    add(store, 1000)
    made = b"".join(make())
    assert list(plain_dicts_of_numbers(cluster.app)) == []
    restored = ObjectApp(Structures)
    restored.restore(made)
    assert list(plain_dicts_of_numbers(restored)) == []
    assert restored._live.state.set_length("set") == 200
    assert cluster.app.state_hash(0, False) == cluster.app.state_hash(0, True)
