"""The methods that the cache has in common with django-redis. The expected results are those of a Redis server."""

from __future__ import annotations

import math
import os
import time
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")

from django.core.cache import cache
from django.core.exceptions import ImproperlyConfigured
from geraft_django.cache import GeraftCache
from geraft_django.locks import LockError, LockNotOwnedError
from geraft_django.patterns import KeyPattern

from geraft.errors import NoLeader


def test_time_to_live_is_read_and_changed(cluster: Any) -> None:
    cache.set("a", "value", 100)
    cluster.pass_time(0.4)
    assert (cache.ttl("a"), cache.pttl("a"), cache.ttl("a", version=2), cache.pttl("missing")) == (100, 99_600, 0, 0)
    assert [cache.persist("a"), cache.persist("a"), cache.persist("missing")] == [True, False, False]
    assert (cache.ttl("a"), cache.pttl("a"), cache.expire("missing", 5)) == (None, None, False)
    for change, when, seconds in [
        (cache.expire, 5, 5),
        (cache.expire, timedelta(minutes=2), 120),
        (cache.pexpire, 7000, 7),
        (cache.pexpire, timedelta(seconds=9), 9),
        (cache.expire_at, datetime.now(UTC) + timedelta(days=1), 86_400),
        (cache.expire_at, time.time() + 50_000, 50_000),
        (cache.pexpire_at, (time.time() + 70_000) * 1000, 70_000),
    ]:
        assert change("a", when) is True
        assert cache.ttl("a") == pytest.approx(seconds, rel=0.01)
    assert [cache.expire("a", 0), cache.expire("a", -1), cache.has_key("a")] == [True, False, False]


def test_time_to_live_falls_while_nothing_is_written(cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    apply = cluster.apply  # a node's log time advances only with an entry
    monkeypatch.setattr(cluster, "apply", lambda *a, **k: cluster.pass_time(60) or apply(*a, **k))
    cache.set("lasting", "value", None)
    cache.set("a", "value", 100)
    assert [cache.ttl(key) for key in ("missing", "lasting", "a", "a")] == [0, None, 40, 0]


def test_set_with_nx_keeps_an_existing_value(cluster: Any) -> None:
    assert [cache.set("a", 1, nx=True), cache.set("a", 2, nx=True), cache.set("a", 3, 0, nx=True)] == [
        True,
        False,
        False,
    ]
    assert cache.get("a") == 1
    assert [cache.set("a", 4, 10, 2), cache.set("a", 4, 0), cache.set("a", 4, 0)] == [True, True, False]
    assert (cache.get("a"), cache.get("a", version=2)) == (None, 4)


@pytest.mark.parametrize(
    ("pattern", "matching", "others"),
    [
        ("a*", ["a", "a:b\n"], ["ba", ""]),
        ("a?c", ["abc", "a?c"], ["ac", "aüc"]),
        ("ü*.", ["ü."], ["üx"]),
        ("*a*b*a", ["aba", "xaabba"], ["ab", "baa"]),
        ("[ab][^c-e][z-x]", ["afy"], ["ady", "cfy", "afw"]),
        (r"\*[\]]\a", ["*]a"], ["x]a"]),
        ("[!a]", ["!", "a"], ["b"]),
        ("a[bc", ["ab"], ["a[bc"]),
        ("a[]", [], ["a", "a[]", "a]"]),
        ("[^]", ["x"], [""]),
        ("a\\", ["a\\"], ["a"]),
        ("*a" * 200 + "*b", ["a" * 200 + "b"], ["a" * 5000]),  # would never end with backtracking
    ],
    ids=lambda value: value[:20] if isinstance(value, str) else "",
)
def test_patterns_match_as_in_redis(pattern: str, matching: list[str], others: list[str]) -> None:
    compiled = KeyPattern(pattern)
    assert [key for key in matching + others if compiled.matches(key)] == matching
    assert all(key.startswith(compiled.prefix) for key in matching)


def test_patterns_stay_within_prefix_and_version(cluster: Any) -> None:
    ours, theirs = (GeraftCache("", {"KEY_PREFIX": prefix}) for prefix in ("a:[b]*\\", "a:bc"))
    for one in (ours, theirs):
        one.set_many({"user:1": 1, "user:2": 2, "page": 3})
        one.set("user:3", 3, version=11)
    assert (ours.keys("user:*"), list(ours.iter_keys("*", version=11))) == (["user:1", "user:2"], ["user:3"])
    assert [ours.delete_pattern("user:*"), ours.delete_pattern("user:*"), ours.delete_pattern("*", 11)] == [2, 0, 1]
    assert (ours.keys("*"), theirs.keys("*")) == (["page"], ["page", "user:1", "user:2"])
    assert ours.delete_pattern("*2", prefix="a:bc", itersize=10) == 1
    with pytest.raises(TypeError, match="must be text"):
        ours.delete_pattern(b"*")  # type: ignore[arg-type]


@pytest.mark.parametrize("form", ["[{1}]:{2}:{0}", "{1}*{2}*{0}", "{0}*{1}?{2}"])
def test_text_of_a_key_function_has_no_wildcards(cluster: Any, form: str) -> None:
    ours, theirs = (GeraftCache("", {"KEY_FUNCTION": form.format, "KEY_PREFIX": one}) for one in ("shop", "shop2"))
    for one in (ours, theirs):
        one.set("a", 1)
    ours.set("a", 1, version=11)
    assert (ours.keys("*"), ours.delete_pattern("a*")) == (["a"], 1)
    assert (ours.get("a"), ours.get("a", version=11), theirs.get("a")) == (None, 1, 1)


def test_keys_are_restored_from_a_key_function(cluster: Any) -> None:
    def made(function: Any, **others: Any) -> GeraftCache:
        one = GeraftCache("", {"KEY_FUNCTION": function, **others})
        one.clear()
        one.set("a/b", 1)
        return one

    assert made(lambda key, prefix, version: f"<{key}>{version:d}").keys("a*") == ["a/b"]
    assert made(lambda key, *_: key.upper(), REVERSE_KEY_FUNCTION=str.lower).keys("a*") == ["a/b"]
    assert made(lambda key, prefix, _: prefix + key.upper(), KEY_PREFIX="[p]").delete_pattern("a*") == 1
    hexadecimal = made(lambda key, *_: key.encode().hex())
    with pytest.raises(ImproperlyConfigured, match="REVERSE_KEY_FUNCTION"):
        hexadecimal.keys("a/b")


def test_reads_that_precede_a_write_keep_the_consistency_lease(cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    read, asked = cluster.read, []
    monkeypatch.setattr(cluster, "read", lambda *a, **k: asked.append(k["consistency"]) or read(*a, **k))
    leased = GeraftCache("", {"OPTIONS": {"CONSISTENCY": "lease"}})
    leased.set("a", 1, 60)
    asked.clear()  # the first use has looked up the name of the cache
    assert leased.persist("a")
    assert leased.delete_pattern("*") == 1
    assert set(asked) == {"lease"}


def test_delete_pattern_reads_the_latest_keys_and_writes_small_entries(
    cluster: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    stale = GeraftCache("", {"OPTIONS": {"CONSISTENCY": "stale"}})
    stale.set_many({f"{number:0200}": 1 for number in range(2000)})
    apply, read, sizes, asked = cluster.apply, cluster.read, [], []
    monkeypatch.setattr(cluster, "apply", lambda data, *a, **k: sizes.append(len(data)) or apply(data, *a, **k))
    monkeypatch.setattr(cluster, "read", lambda *a, **k: asked.append(k["consistency"]) or read(*a, **k))
    assert stale.delete_pattern("*") == 2000
    assert max(sizes) < 40_000
    assert set(asked) == {"linearizable"}
    assert stale.keys("*") == []


@pytest.mark.parametrize("timeout", [None, 60])
def test_lock_waits_no_longer_than_its_blocking_timeout(cluster: Any, timeout: float | None) -> None:
    with cache.lock("report", timeout=timeout) as held:
        assert held.locked() and held.owned()
        for options in ({"blocking_timeout": 0.01}, {"blocking_timeout": -1}, {"blocking": False}):
            other = cache.lock("report", timeout=timeout, **options)
            assert not other.acquire() and not other.owned()
            assert not cache.lock("report", timeout=timeout).acquire(**options)
            with pytest.raises(LockError, match="another holder"), other:
                pytest.fail("held twice")
        with pytest.raises(ValueError, match="nan"):
            other.acquire(True, blocking_timeout=math.nan)
    assert not held.locked() and not held.owned()
    with pytest.raises(LockError):
        held.release()


def test_timeout_frees_the_lock_of_a_living_holder(cluster: Any) -> None:
    first, second = cache.lock("report", timeout=600), cache.lock("report", timeout=600)
    assert first.acquire()
    cluster.pass_time(599)
    assert not second.acquire(blocking=False)
    with pytest.raises(LockError):
        second.release()
    cluster.pass_time(1)
    assert second.acquire(blocking=False) and second.token > first.token
    with pytest.raises(LockNotOwnedError):
        first.release()
    assert second.owned() and not first.owned()


def test_timeout_of_a_lock_is_extended_only_while_it_is_held(cluster: Any) -> None:
    lock = cache.lock("report", timeout=1000)
    for change, seconds in [(lambda: lock.extend(1000), 2000), (lambda: lock.extend(200, True), 200)]:
        assert lock.acquire(blocking=False) and change()
        cluster.pass_time(seconds - 100)
        assert lock.owned()
        cluster.pass_time(100)
        assert not lock.locked()
    for call in (lock.reacquire, lock.reacquire, lock.release):
        with pytest.raises(LockNotOwnedError):
            call()
    assert cache.lock("report").acquire(blocking_timeout=60)


def test_lock_with_a_timeout_belongs_to_its_thread_and_wakes_waiters(cluster: Any) -> None:
    lock, shared = cache.lock("report", timeout=60), cache.lock("report", timeout=60, thread_local=False)
    with ThreadPoolExecutor(1) as threads:
        with lock:
            assert isinstance(threads.submit(lock.release).exception(), LockError)
            waiting = threads.submit(shared.acquire)
            assert not wait([waiting], 0.05).done
        assert waiting.result(60)
    shared.release()
    assert not lock.locked()


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("timeout", [None, 60])
def test_forked_child_does_not_hold_the_lock_of_its_parent(cluster: Any, timeout: float | None) -> None:
    with cache.lock("report", timeout=timeout) as lock:
        if not (child := os.fork()):
            try:
                assert not lock.owned()
                for call in (lock.reacquire, lock.release):
                    with pytest.raises(LockError):
                        call()
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0


def test_lock_with_a_timeout_raises_an_error_while_the_cluster_is_unreachable(cluster: Any) -> None:
    lock = cache.lock("report", timeout=60)
    lock.store = lock.store.with_options(timeout_seconds=0.05)
    cluster.unreachable = NoLeader("cut off")
    with pytest.raises(NoLeader), lock:
        pass


@pytest.mark.parametrize("timeout", [-1, math.nan])
def test_invalid_timeout_of_a_lock_is_refused(cluster: Any, timeout: float) -> None:
    with pytest.raises(ValueError, match="timeout must be above 0"):
        cache.lock("report", timeout=timeout)
