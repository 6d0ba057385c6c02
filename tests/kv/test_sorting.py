"""Keys are sorted in steps, and no step or garbage collection handles all of them."""

from __future__ import annotations

import gc
import random

import pytest

from geraft.kv import sorting
from geraft.kv.sorting import SORTED_AT_A_TIME, sorted_parts
from geraft.replicated.background_work import BackgroundWork


def shuffled_keys(count: int) -> dict[str, None]:
    return dict.fromkeys(f"key {number}" for number in random.Random(count).sample(range(count), count))


@pytest.mark.parametrize("count", [0, 1, 10, 11, 500, 5000])
@pytest.mark.parametrize("order", ["shuffled", "ascending", "descending"])
def test_parts_hold_each_key_once_in_order(monkeypatch: pytest.MonkeyPatch, count: int, order: str) -> None:
    monkeypatch.setattr(sorting, "SORTED_AT_A_TIME", 10)
    monkeypatch.setattr(sorting, "KEYS_PER_SAMPLE", 3)
    monkeypatch.setattr(sorting, "KEYS_IN_A_TUPLE", 4)
    keys = shuffled_keys(count)
    given = keys if order == "shuffled" else sorted(keys, reverse=order == "descending")
    parts = list(sorted_parts(given, BackgroundWork()))
    assert [key for part in parts for key in part] == sorted(keys)
    assert all(parts)


def test_parts_are_small() -> None:
    parts = sorted_parts(shuffled_keys(50_000), BackgroundWork())
    assert max(map(len, parts)) < 3 * SORTED_AT_A_TIME


def test_garbage_collections_visit_few_of_the_waiting_keys() -> None:
    """A collection blocks all threads, and so the writes, for a time that grows with the references that it visits."""
    keys = shuffled_keys(50_000)
    parts = sorted_parts(keys, BackgroundWork())
    next(parts)
    gc.collect()
    containers = [one for one in gc.get_objects() if type(one) in (list, tuple)]
    visited = sum(type(item) is str and item in keys for container in containers for item in container)
    assert visited < len(keys) / 5
