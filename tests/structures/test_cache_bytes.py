"""The limit in bytes of a cache: which items it drops, and that all nodes drop the same ones."""

from __future__ import annotations

from dataclasses import make_dataclass
from typing import Any

import pytest

import geraft
from geraft.calls.waiting_writes import end_waiting
from geraft.frameworks.fills import FillingCache, begin_fills
from geraft.objects.methods import command
from geraft.structures import Cache, Structures
from geraft.structures.collections.cache_sizes import item_bytes
from geraft.testing.memory import MemoryCluster

PAGE = bytes(9999)
"""With a key of one character, this value makes an item of 10,000 bytes."""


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


def test_items_of_up_to_4_kib_count_but_stay(store: Structures) -> None:
    pages: Cache[Any] = store.cache("pages", bytes_max=20_000)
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


def test_items_that_were_written_without_a_limit_count(store: Structures) -> None:
    store.cache("pages").set_many({key: [key * 9000] for key in "abcde"})
    assert keys_of(store.cache("pages")) == "abcde"
    store.cache("pages", bytes_max=20_000).set("1", 1)
    assert keys_of(store.cache("pages")) == "1de"


@pytest.mark.parametrize(("level", "kept"), [(6, "abcd"), (7, "cd")])
def test_sets_adds_and_fills_work_at_each_level(level: int, kept: str) -> None:
    cluster = MemoryCluster(Structures, feature_level=level)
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
    assert (keys_of(pages), cluster.index) == (kept, index + 1)


def test_running_process_applies_the_limit_once_the_level_has_risen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("geraft.structures.base.cluster_level.ASK_AGAIN_SECONDS", 0)
    cluster = MemoryCluster(Structures, feature_level=6)
    pages: Cache[bytes] = cluster.object().cache("pages", bytes_max=20_000)
    pages.set_many(dict.fromkeys("abc", PAGE))
    cluster.app.feature_level_raised(7)
    pages.set("d", PAGE)
    assert keys_of(pages) == "cd"


class Growing(Structures):
    @command
    def grow(self, key: str) -> None:
        """Change a value in place, after a write that has measured it."""
        pages: Cache[Any] = self.cache("pages", bytes_max=25_000)
        value = pages.get(key)
        pages.set("1", 1)
        value.append(PAGE)

    @command
    def cache_pages(self) -> None:
        self.cache("pages", bytes_max=20_000).set_many(dict.fromkeys("abcd", PAGE))


@pytest.mark.parametrize(("level", "kept"), [(6, "abcd"), (7, "cd")])
def test_limit_within_a_command_follows_the_level_of_its_entry(level: int, kept: str) -> None:
    store = MemoryCluster(Growing, feature_level=level).object()
    store.cache_pages()
    assert keys_of(store.cache("pages")) == kept


@pytest.mark.parametrize("is_restored", [False, True])
def test_value_that_a_subclass_has_enlarged_counts_in_its_place(is_restored: bool) -> None:
    cluster = MemoryCluster(Growing)
    store = cluster.object()
    pages: Cache[Any] = store.cache("pages", bytes_max=25_000)
    pages.set_many({"a": [], "b": PAGE, "c": PAGE})
    store.grow("a")
    if is_restored:
        cluster.app.restore(cluster.app.snapshot())
        cluster.app.feature_level_raised(7)
    pages.set("2", 2)
    assert keys_of(pages) == "12bc"


def test_added_field_of_a_dataclass_does_not_change_the_size() -> None:
    """During a deploy, nodes with the older and the newer class apply the same entries."""
    older = geraft.register_type(make_dataclass("OlderPage", [("text", str)]))
    newer = geraft.register_type(make_dataclass("NewerPage", [("text", str), ("language", str, "en")]))
    assert item_bytes("a", older("x" * 5000)) == item_bytes("a", newer("x" * 5000)) > 5000


@pytest.mark.parametrize("wrong", [-1, "1000", 1e6, None, True, 2**63])
def test_wrong_limit_is_refused(store: Structures, wrong: Any) -> None:
    with pytest.raises(ValueError, match="bytes_max"):
        store.cache("pages", bytes_max=wrong)
