"""Fills of caches: which sets wait in a request, and which of them the nodes store. test_fill_mutations.py runs the
tests of rule 38 too, so those use no fixtures."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context, copy_context
from typing import Any

import pytest

from geraft.calls.waiting_writes import end_waiting
from geraft.errors import ArgumentRefused, CommandFailed, CommandTooLarge, NoLeader, Refused
from geraft.frameworks import fills
from geraft.frameworks.fills import FillingCache, FillReadingCache, begin_fills
from geraft.objects.methods import command
from geraft.structures import Structures
from geraft.structures.base.deletions import CACHE_BUCKETS, KEY_BUCKETS, bucket_of_cache, bucket_of_key
from geraft.testing.memory import MemoryCluster


class Shop(Structures):
    @command
    def clear_and_fail(self) -> None:
        self.cache("c").clear()
        raise KeyError


class Site:
    """A cache with the option, and the store of another process."""

    def __init__(self, maxsize: int = 0, **options: Any) -> None:
        self.cluster = MemoryCluster(Shop, **options)
        self.store = self.cluster.object()
        self.cache = FillingCache(self.store, "c", maxsize)

    def fill(self, key: str, value: Any = "old", ttl_seconds: float | None = None) -> None:
        assert self.cache.get(key) is None
        assert self.cache.replace({key: value}, ttl_seconds) == []

    def elsewhere(self, name: str, *arguments: Any) -> None:
        """Call a command for the cache outside of the present request."""
        Context().run(getattr(self.store, name), "c", *arguments)

    def stored(self) -> dict[str, Any]:
        return self.store.cache_get("c", list("abcd"))


@contextmanager
def request(method: str = "GET") -> Iterator[None]:
    begin_fills(method)
    try:
        yield
    finally:
        end_waiting()


def test_fills_of_all_caches_travel_as_one_entry() -> None:
    site = Site()
    second = FillingCache(site.store, "second")
    with request():
        site.fill("a", 1)
        site.fill("b", 2)
        assert second.get_many(["a"]) == {}
        second.replace({"a": 3}, None)
        assert site.cluster.index == 0
    assert (site.cluster.index, site.stored(), second.get("a")) == (1, {"a": 1, "b": 2}, 3)


@pytest.mark.parametrize("deletion", [("cache_delete", ["a"]), ("cache_clear",), ("delete",)])
@pytest.mark.parametrize("others", [{}, {"other": 1}])
def test_rule_38_deletion_after_the_first_miss_drops_the_fill(deletion: Any, others: dict[str, int]) -> None:
    site = Site()
    site.elsewhere("cache_set", others)
    with request():
        assert site.cache.get("a") is None
        site.elsewhere(*deletion)
        site.fill("a")
        site.cache.replace({"a": "old"}, None)
        with site.cluster.rolled_back():  # which restores a snapshot
            pass
    assert site.stored() == {}
    with request():
        site.fill("a", "new")
    assert site.stored() == {"a": "new"}


def test_rule_38_fill_replaces_no_value() -> None:
    site = Site()
    with request():
        site.fill("a")
        site.elsewhere("cache_set", {"a": "new"})
    assert site.stored() == {"a": "new"}


def test_fill_takes_no_place_that_its_own_entry_has_culled() -> None:
    site = Site(maxsize=1)
    with request():
        site.fill("a")
        site.fill("b")
        site.elsewhere("cache_set", {"b": "new"})
    assert site.stored() == {"a": "old"}


def test_rule_38_count_of_a_lost_history_drops_the_fill() -> None:
    site = Site()
    site.store.cache_fill("c", [("a", "old", 0, 1)], 0, 3)
    assert site.store.names() == {}


def test_rule_38_set_waits_only_in_a_request_that_reads() -> None:
    site = Site()
    with request("POST"):
        site.fill("a")
        assert site.stored() == {"a": "old"}
    with request():
        site.store.counter("n").add()
        site.fill("b")
        assert site.stored() == {"a": "old", "b": "old"}


def test_rule_38_set_waits_only_while_its_key_counts_as_missing() -> None:
    site = Site()
    with request():
        site.cache.get("a")
        site.cache.add("a", 1)
        site.cache.replace({"a": 2}, None)
        site.cache.get("b")
        site.elsewhere("cache_set", {"b": 1})
        site.cache.replace({"b": site.cache.get("b") + 1}, None)
        site.fill("c", 1)
        assert "c" in site.cache
        site.cache.replace({"c": 2}, None)
        site.cache.replace({"d": 2}, None)
        assert site.stored() == dict.fromkeys("abcd", 2)


@pytest.mark.parametrize(
    "write",
    [
        lambda store: store.cache_increase("c", "a", 1),
        lambda store: store.cache_increase.commit("c", "a", 1),
        lambda store: store.cache_increase.many([("c", "a", 1)]),
        lambda store: store.cache_increase.later("c", "a", 1).get(),
    ],
)
def test_rule_38_fills_precede_other_writes(write: Callable[[Structures], object]) -> None:
    site = Site()
    with request():
        site.fill("a", 1)
        write(site.store)
        site.fill("b")
        assert site.stored() == {"a": 2}


def test_undo_keeps_earlier_deletions_and_drops_its_own() -> None:
    site = Site()
    with request():
        site.fill("a")
        site.fill("b")
        site.elsewhere("cache_delete", ["a"])
        with pytest.raises(CommandFailed):
            Context().run(site.store.clear_and_fail)
    assert site.stored() == {"b": "old"}


def test_buckets_are_stable_and_bounded() -> None:
    assert (bucket_of_key("c", "ä"), bucket_of_cache("c")) == (1165, 4975)
    state = Structures()
    state.context.follow_level(6)
    state.cache_delete("c", [1, None, *map(str, range(20_000))])
    assert 0 < len(state._geraft_last_deletions or ()) <= KEY_BUCKETS + CACHE_BUCKETS


def test_below_level_6_no_deletion_is_recorded() -> None:
    site = Site(feature_level=5)
    site.cache.set("a", "old")
    site.cache.delete("a")
    site.cache.clear()
    site.store.delete("c")
    assert b"deletion" not in site.cluster.app.snapshot()


@pytest.mark.parametrize("wrong", [("b", 1, -1, 0), (7, 1, 0, 0), ("b", 1, 0, None), ("b", 1), "b"])
def test_invalid_fill_refuses_the_whole_command(wrong: Any) -> None:
    site = Site()
    with pytest.raises(Refused):
        site.store.cache_fill("c", [("a", 1, 0, 0), wrong], 0, 3)
    assert site.store.names() == {}


def test_request_reads_copies_of_its_fills_through_every_alias() -> None:
    site, value = Site(), [1]
    with request():
        site.fill("a", value)
        value.append(2)
        site.cache.get("a").append(3)
        assert FillReadingCache(site.cluster.object(), "c").get_many("ab") == {"a": [1]}
        assert (Site().cache.get("a"), site.stored()) == (None, {})
        assert len(site.cache) == 1
        site.fill("b")
        assert list(site.cache.iter_keys()) == ["a", "b"]
        site.fill("c", 1, 1e6)
        assert site.cache.ttl_seconds("c")


def test_time_to_live_runs_while_a_fill_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    site = Site()
    monkeypatch.setattr(fills, "monotonic", lambda: 100.0)
    with request():
        for key, seconds in {"a": 5, "b": 20, "c": None}.items():
            site.fill(key, 1, seconds)
        monkeypatch.setattr(fills, "monotonic", lambda: 105.0)
        assert site.cache.get_many("abc") == {"b": 1, "c": 1}
    assert {key: site.cache.ttl_seconds(key) for key in site.stored()} == {"b": 15, "c": None}


def test_waiting_bytes_and_misses_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    site = Site()
    with request():
        for key in "ab":
            site.fill(key, bytes(fills.WAITING_BYTES_MAX // 2))
        assert [*site.stored()] == ["a"]
        site.fill("c", bytes(fills.WAITING_BYTES_MAX))
        assert [*site.stored()] == ["a", "b", "c"]
        monkeypatch.setattr(fills, "MISSES_MAX", 2)
        site.cache.get_many("xy")
        site.fill("d")
        assert "d" in site.stored()


def test_invalid_set_raises_at_once_and_sets_no_key() -> None:
    site = Site()
    with request():
        site.cache.get_many("ab")
        with pytest.raises(ArgumentRefused, match="cache_set"):
            site.cache.replace({"a": 1, "b": object()}, None)
        with pytest.raises(ValueError, match="ttl_seconds"):
            site.cache.replace({"a": 1}, float("nan"))
    assert site.stored() == {}


def test_entry_that_is_too_large_is_split(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    def apply_small(cluster: Any, command: bytes, apply: Any = MemoryCluster.apply) -> Any:
        if len(command) > 1000:
            raise CommandTooLarge("too large")
        return apply(cluster, command)

    monkeypatch.setattr(MemoryCluster, "apply", apply_small)
    site = Site()
    with request():
        for key, size in {"a": 600, "b": 1200, "c": 600}.items():
            site.fill(key, bytes(size))
    assert [*site.stored()] == ["a", "c"]
    assert "is not kept in the cache" in caplog.text


def test_failed_write_of_fills_is_only_logged(caplog: pytest.LogCaptureFixture) -> None:
    site = Site()
    with request():
        site.fill("a")
        site.cluster.unreachable = NoLeader("cut off")
    assert "NoLeader: cut off" in caplog.text


def test_task_that_outlives_its_request_writes_at_once() -> None:
    site = Site()
    with request():
        site.cache.get("a")
        of_task = copy_context()
    of_task.run(site.fill, "a")
    assert site.stored() == {"a": "old"}


def test_set_that_meets_the_end_of_its_request_is_written(monkeypatch: pytest.MonkeyPatch) -> None:
    site = Site()
    monkeypatch.setattr(site.cache, "_fill_bytes_max", lambda: end_waiting() or 1000)
    with request():
        site.fill("a")
        assert site.stored() == {"a": "old"}
