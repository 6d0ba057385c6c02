"""The limit in bytes of a cache: which items it drops, and that all nodes drop the same ones."""

from __future__ import annotations

import math
from dataclasses import field, make_dataclass
from itertools import pairwise
from typing import Any

import pytest

import geraft
from geraft.calls.waiting_writes import end_waiting
from geraft.common.versions import FEATURE_LEVEL
from geraft.frameworks.fills import FillingCache, begin_fills
from geraft.objects.methods import command
from geraft.structures import Cache, Structures
from geraft.structures.collections.cache_sizes import OVERHEAD_BYTES, SHRINK_BYTES_MAX, item_bytes
from geraft.testing.memory import MemoryCluster

PAGE = bytes(9999 - OVERHEAD_BYTES)
"""With a key of one character, this value makes an item that counts as 10,000 bytes."""


def keys_of(cache: Cache[Any]) -> str:
    return "".join(cache.iter_keys())


def test_oldest_large_items_are_dropped_until_the_rest_fits(store: Structures) -> None:
    pages: Cache[bytes] = store.cache("pages", bytes_max=30_000)
    pages.set_many(dict.fromkeys("abc", PAGE))
    pages.set("a", PAGE)
    assert keys_of(pages) == "abc"
    assert pages.add("d", PAGE)
    assert keys_of(pages) == "acd"
    pages.set("e", PAGE * 2)
    assert keys_of(pages) == "de"


@pytest.mark.parametrize("value", [None, bytes(100), bytes(3500), bytes(5000)], ids=range(4))
@pytest.mark.parametrize("key_of", [str, lambda number: ("x" * 500, number)], ids=["text", "tuple"])
def test_limit_holds_whatever_the_size_of_the_items(store: Structures, key_of: Any, value: Any) -> None:
    pages: Cache[Any] = store.cache("pages", bytes_max=100_000)
    keys = [key_of(number) for number in range(1000, 1400)]
    for key in keys[:100]:
        pages.set(key, value)
    pages.set_many(dict.fromkeys(keys[100:], value))
    size_bytes = len(str(keys[0])) + len(value or b"") + OVERHEAD_BYTES
    assert 90_000 < len(pages) * size_bytes <= 100_000
    assert list(pages.get_many(keys)) == keys[-len(pages) :]


def test_small_items_outlast_large_ones_while_these_fill_the_cache(store: Structures) -> None:
    pages: Cache[Any] = store.cache("pages", bytes_max=31_000)
    pages.set("1", 1)
    for key in "abcdef":
        pages.set(key, PAGE)
    assert keys_of(pages) == "1def"


def test_cache_of_level_7_shrinks_to_its_limit_in_short_steps() -> None:
    older, cluster = MemoryCluster(Structures, feature_level=7), MemoryCluster(Structures)
    older.object().cache("pages", bytes_max=100_000).set_many({str(number): 1 for number in range(5000)})
    cluster.app.restore(older.app.snapshot())
    cluster.app.feature_level_raised(FEATURE_LEVEL)
    pages = cluster.object().cache("pages", bytes_max=100_000)
    counts = [len(pages)]
    for number in range(10):
        pages.set(f"new {number}", 1)
        counts.append(len(pages))
    assert counts[0] == 5000 and 0 < counts[-1] <= 100_000 // OVERHEAD_BYTES
    assert max(before - after for before, after in pairwise(counts)) <= SHRINK_BYTES_MAX // OVERHEAD_BYTES + 1


def test_items_of_up_to_4_kib_count_but_stay_at_level_7() -> None:
    pages: Cache[Any] = MemoryCluster(Structures, feature_level=7).object().cache("pages", bytes_max=20_000)
    pages.set_many({"1": 1, "2": bytes(4095), "a": bytes(4096), "b": PAGE})
    assert keys_of(pages) == "12ab"
    pages.set_many(dict.fromkeys("3456789", bytes(4095)))
    assert keys_of(pages) == "123456789b"


def test_small_items_leave_the_large_ones_a_quarter_of_the_limit(store: Structures) -> None:
    pages: Cache[bytes] = store.cache("pages", bytes_max=120_000)
    pages.set_many({f"{number:02}": bytes(4000) for number in range(40)})
    for key in "abcde":
        pages.set(key, PAGE)
    assert keys_of(pages).lstrip("0123456789") == "cde"


def test_newest_item_stays_although_it_exceeds_the_limit(store: Structures) -> None:
    pages: Cache[bytes] = store.cache("pages", bytes_max=5000)
    for key in "ab":
        pages.set(key, PAGE)
        assert keys_of(pages) == key


def test_deleted_and_expired_items_leave_room(cluster: Any, store: Structures) -> None:
    pages: Cache[bytes] = store.cache("pages", bytes_max=30_000)
    pages.set_many(dict.fromkeys("ab", PAGE))
    pages.set("c", PAGE, ttl_seconds=5)
    pages.delete("b")
    cluster.pass_time(5)
    pages.set_many(dict.fromkeys("de", PAGE))
    assert keys_of(pages) == "ade"


def restore(cluster: MemoryCluster[Any]) -> None:
    cluster.app.restore(cluster.app.snapshot())
    cluster.app.feature_level_raised(FEATURE_LEVEL)


@pytest.mark.parametrize("is_restored", [False, True])
def test_items_that_were_written_without_a_limit_neither_count_nor_are_dropped(is_restored: bool) -> None:
    cluster = MemoryCluster(Structures)
    unlimited, pages = cluster.object().cache("pages"), cluster.object().cache("pages", bytes_max=30_000)
    unlimited.set_many(dict.fromkeys("ABC", PAGE))
    pages.set_many(dict.fromkeys("Dab", PAGE))
    unlimited.set("D", PAGE)
    assert not pages.add("A", PAGE)
    if is_restored:
        restore(cluster)
    for key in "cd":
        pages.set(key, PAGE)
    assert keys_of(pages) == "ABCDbcd"


def test_fill_that_comes_too_late_leaves_the_item_without_a_limit(store: Structures) -> None:
    store.cache("pages").set("A", PAGE)
    store.cache_fill_limited("pages", [(key, PAGE, 0, 0) for key in "Aabc"], 0, 3, 20_000, [len(PAGE) + 1] * 4)
    assert keys_of(store.cache("pages")) == "Abc"


def test_sizes_of_many_items_are_restored_as_they_were_when_the_snapshot_began() -> None:
    cluster, other = MemoryCluster(Structures), MemoryCluster(Structures)
    writes = [dict.fromkeys(range(start, start + 1500), bytes(4597)) for start in (0, 1000)]
    cluster.object().cache("pages", bytes_max=10_000_000).set_many(writes[0])
    complete = cluster.app.begin_snapshot()
    cluster.object().cache("pages", bytes_max=10_000_000).set_many(writes[1])
    other.app.restore(b"".join(complete()))
    other.app.feature_level_raised(FEATURE_LEVEL)
    other.object().cache("pages", bytes_max=10_000_000).set_many(writes[1])
    for one in (cluster, other):
        assert list(one.object().cache("pages").get_many(range(2500))) == list(range(500, 2500))


def test_key_that_differs_from_its_copy_is_not_counted() -> None:
    """After a restore, its recorded size would belong to no item."""
    cluster = MemoryCluster(Structures)
    pages: Cache[bytes] = cluster.object().cache("pages", bytes_max=20_000)
    pages.set(math.nan, PAGE)
    restore(cluster)
    pages.set_many(dict.fromkeys("abc", PAGE))
    assert (keys_of(pages), len(pages)) == ("bc", 3)


def test_sets_adds_and_fills_apply_the_limit() -> None:
    cluster = MemoryCluster(Structures)
    pages = FillingCache(cluster.object(), "pages", bytes_max=20_000)
    pages.set("a", PAGE)
    assert pages.add("b", PAGE)
    index = cluster.index
    begin_fills("GET")
    try:
        for key in "cd":
            assert (pages.get(key), pages.replace({key: PAGE}, None)) == (None, [])
    finally:
        end_waiting()
    assert (keys_of(pages), cluster.index) == ("cd", index + 1)


class Growing(Structures):
    @command
    def grow(self, key: str) -> None:
        self.cache("pages").get(key).append(PAGE)

    @command
    def cache_pages(self) -> None:
        self.cache("pages", bytes_max=20_000).set_many(dict.fromkeys("abcd", PAGE))

    @command
    def cache_value(self, value: Any, bytes_max: int) -> None:
        self.cache("pages", bytes_max=bytes_max).set("a", value)


def test_items_that_were_written_without_a_limit_are_not_counted() -> None:
    store = MemoryCluster(Structures).object()
    store.cache("pages").set_many(dict.fromkeys("abc", PAGE))
    pages: Cache[bytes] = store.cache("pages", bytes_max=20_000)
    pages.set("d", PAGE)
    pages.set_many(dict.fromkeys("ef", PAGE))
    assert keys_of(pages) == "abcef"


@pytest.mark.parametrize(("level", "kept"), [(6, "abcd"), (7, "cd")])
def test_limit_within_a_command_follows_the_level_of_its_entry(level: int, kept: str) -> None:
    store = MemoryCluster(Growing, feature_level=level).object()
    store.cache_pages()
    assert keys_of(store.cache("pages")) == kept


@pytest.mark.parametrize("is_restored", [False, True])
def test_value_that_a_subclass_has_enlarged_counts_as_it_was_written(is_restored: bool) -> None:
    cluster = MemoryCluster(Growing)
    store = cluster.object()
    pages: Cache[Any] = store.cache("pages", bytes_max=25_000)
    pages.set_many({"a": [], "b": PAGE, "c": PAGE})
    store.grow("a")
    if is_restored:
        restore(cluster)
    pages.set("d", PAGE)
    assert keys_of(pages) == "acd"


DEPLOYED_FIELDS = {
    "added field": lambda: [("language", str, "en"), ("title", str, "untitled" * 100)],
    "added factory": lambda: [("language", str, "en"), ("tags", list, field(default_factory=lambda: ["news"] * 100))],
    "changed default": lambda: [("language", str, "de")],
}


def register_page(*fields: Any) -> Any:
    return geraft.register_type(make_dataclass("CachedPage", [("text", str), *fields]))


@pytest.mark.parametrize("change", DEPLOYED_FIELDS)
def test_node_with_a_changed_dataclass_drops_the_same_items(change: str, monkeypatch: pytest.MonkeyPatch) -> None:
    page = register_page(("language", str, "en"))("x" * 5000)
    older, newer = MemoryCluster(Structures), MemoryCluster(Structures)
    log, apply = [], older.apply
    monkeypatch.setattr(older, "apply", lambda request, *_: log.append(request) or apply(request))
    pages = older.object().cache("pages", bytes_max=3 * (item_bytes("a", page) + OVERHEAD_BYTES))
    pages.set_many(dict.fromkeys("abc", page))
    pages.add("d", page)
    register_page(*DEPLOYED_FIELDS[change]())
    for request in log:
        newer.apply(request)
    assert keys_of(newer.object().cache("pages")) == keys_of(pages) == "bcd"


def test_command_stores_a_dataclass_as_the_leader_measures_it() -> None:
    store = MemoryCluster(Growing).object()
    value = [(1, register_page()("text"))]
    store.cache_value(value, 20_000)
    assert store.cache("pages").get("a") == value


@pytest.mark.parametrize("wrong", [-1, "1000", 1e6, None, True, 2**63])
def test_wrong_limit_is_refused(store: Structures, wrong: Any) -> None:
    with pytest.raises(ValueError, match="bytes_max"):
        store.cache("pages", bytes_max=wrong)
