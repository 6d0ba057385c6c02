"""A cache: many keys at once, expiry, and removal of old items."""

from __future__ import annotations

from functools import partial
from operator import itemgetter
from typing import Any

import pytest

from geraft.errors import Refused, WrongKind
from geraft.structures import Cache, Structures
from geraft.structures.base.pages import PAGE_ITEMS, read_pages
from geraft.testing.memory import MemoryCluster


def test_cache_items_expire(cluster: Any, store: Structures) -> None:
    pages: Cache[Any] = store.cache("pages")
    pages.set_many({"a": 1, "b": 2}, ttl_seconds=10)
    assert not pages.add("b", 3)
    assert pages.add("c", 3, ttl_seconds=10)
    pages.set("d", 4)
    assert pages.incr("a", 4) == 5
    pages.expire("c", None)
    cluster.pass_time(9)
    assert [pages.ttl_seconds(key) for key in "bce"] == [pytest.approx(1), None, None]
    assert pages.get_many(["a", "b", "c", "d", "e"]) == {"a": 5, "b": 2, "c": 3, "d": 4}
    cluster.pass_time(1)
    assert pages.get_many(["a", "b", "c", "d"]) == {"c": 3, "d": 4}
    assert (pages.get("a"), pages.get("a", "none"), "c" in pages, len(pages)) == (None, "none", True, 2)
    for call in (lambda: pages.incr("a"), lambda: pages.expire("a", 5)):
        with pytest.raises(KeyError):
            call()
    assert pages.delete_many(["c", "c", "a"]) == 1
    assert pages.delete("d")
    assert store.names() == {}, "an empty one takes no room"


def test_full_cache_drops_the_oldest_writes(store: Structures) -> None:
    pages: Cache[int] = store.cache("pages", 6)
    for number in range(6):
        pages.set(str(number), number)
    pages.set("0", 0)  # written again, so another item is the oldest
    assert len(pages) == 6
    pages.set("6", 6)
    assert set(pages.get_many(map(str, range(7)))) == {"0", "3", "4", "5", "6"}
    small: Cache[int] = store.cache("small", 1)
    small.set_many({"a": 1, "b": 2})
    assert small.get_many("ab") == {"b": 2}
    emptied: Cache[int] = store.cache("emptied", 2, cull_frequency=0)
    emptied.set_many({"a": 1, "b": 2, "c": 3})
    assert emptied.get_many("abc") == {"c": 3}


@pytest.mark.parametrize(("limit", "value"), [("PAGE_KEYS", 3), ("PAGE_BYTES", 8)])
def test_listing_skips_no_key_while_items_are_written(
    store: Structures, monkeypatch: pytest.MonkeyPatch, limit: str, value: int
) -> None:
    monkeypatch.setattr(f"geraft.structures.collections.caches.{limit}", value)
    pages: Cache[int] = store.cache("pages")
    keys = [f"a{number:02}" for number in range(20)]
    pages.set_many(dict.fromkeys([7, b"a", "b", "", *reversed(keys)], 0))
    assert store.cache_keys("pages", "a", None) == (keys[:3], True)
    assert list(pages.iter_keys()) == ["", *keys, "b"]
    found = []
    for key in pages.iter_keys("a"):
        found.append(key)
        pages.set("a19", 1)
        pages.delete(key)
    assert found == keys
    assert list(store.cache("missing").iter_keys()) == []


def test_pages_skip_no_item_while_others_are_rewritten() -> None:
    store = MemoryCluster(Structures).object()
    numbers: Cache[int] = store.cache("numbers")
    items = dict.fromkeys(range(2 * PAGE_ITEMS), 0)
    numbers.set_many(items)
    found = []
    for key, _ in read_pages(partial(store.cache_page, "numbers"), itemgetter(0)):
        found.append(key)
        if key < 10:
            numbers.set(key, 1)
    assert found == list(items)


def test_invalid_cache_call_changes_nothing(store: Structures) -> None:
    pages: Cache[Any] = store.cache("pages")
    pages.set("a", "text")
    with pytest.raises(WrongKind):
        pages.incr("a")
    with pytest.raises(WrongKind):
        store.dict("pages")["a"] = 1
    with pytest.raises(ValueError, match="0 or more"):
        store.cache("pages", -1)
    with pytest.raises(Refused, match="0 or more"):
        store.cache_set("pages", {"a": 1}, 0, -1)
    assert pages.get("a") == "text"
