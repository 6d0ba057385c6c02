"""A cache: many keys at once, expiry, and removal of old items."""

from __future__ import annotations

from typing import Any

import pytest

from geraft.errors import Refused, WrongKind
from geraft.structures import Cache, Structures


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
