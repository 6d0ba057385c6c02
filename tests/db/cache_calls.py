"""The calls that the workers of list_run.py make on a site's cache."""

from __future__ import annotations

import threading
import time
from random import Random
from typing import Any, NamedTuple

from cache_history import READS, VALUE_STEP, CacheCall

from geraft.frameworks.kept_values import KeptValues
from geraft.frameworks.site_cache import SiteCache
from geraft.structures import Structures


class Load(NamedTuple):
    """write_share: among the calls of a worker that writes. clear_weight: beside WRITE_WEIGHTS."""

    write_share: float
    clear_weight: float
    ttl_seconds_max: float
    consistency: str = "lease"


LOADS = {"lease cache": Load(0.2, 1, 0.6), "sparse cache": Load(0.008, 6, 2.0)}
"""Up to 100 and 4 writes a second. In a steady stream, a follower that is cut off usually has a pending entry. It then
does not use its lease, which hides a leader that ignores the lease."""
LOADS["growing cache"] = Load(0.1, 1, 0.6, "linearizable")
WRITE_WEIGHTS = {"set": 40, "set_many": 15, "add": 15, "incr": 20, "delete": 10}
PAIR_WEIGHTS = (1, 2, 4, 8)
"""How often each of the pairs in use is written. All are read equally often, so some values stay kept for long."""
PAIR_SECONDS = 5.0
"""After this time a new pair replaces the oldest one, which keeps the history of each pair short."""

_running = threading.local()


def open_cache(store: Structures, mode: str) -> SiteCache:
    return SiteCache(store.with_options(consistency=LOADS[mode].consistency), "history")


def mark_kept_reads() -> None:
    """Set `is_kept` in each call of this process that kept values answer."""
    find = KeptValues.find

    def find_and_mark(*arguments: Any) -> Any:
        found = find(*arguments)
        _running.call.is_kept = found is not None
        return found

    KeptValues.find = find_and_mark


def draw_call(id: str, random: Random, load: Load, *, may_write: bool) -> CacheCall:
    one = CacheCall(id, time.monotonic(), method=random.choice(READS), side=random.randrange(2))
    if may_write and random.random() < load.write_share:
        (one.method,) = random.choices([*WRITE_WEIGHTS, "clear"], [*WRITE_WEIGHTS.values(), load.clear_weight])
    (offset,) = random.choices(range(len(PAIR_WEIGHTS)), PAIR_WEIGHTS if one.writes else None)
    one.pair = int(one.began / PAIR_SECONDS) + offset
    if one.method in ("set", "set_many", "add"):
        one.value = random.getrandbits(48) * VALUE_STEP
        one.ttl_seconds = random.uniform(0.05, load.ttl_seconds_max) if random.random() < 0.4 else None
    return one


def make_call(cache: SiteCache, one: CacheCall) -> Any:
    """Make the call, and return its `result`."""
    _running.call = one
    key = one.keys[0]
    match one.method:
        case "get":
            return [cache.get(key)]
        case "get_many":
            return list(map(cache.get_many(one.keys).get, one.keys))
        case "set":
            return cache.set(key, one.value, ttl_seconds=one.ttl_seconds)
        case "set_many":
            return cache.set_many(dict.fromkeys(one.keys, one.value), ttl_seconds=one.ttl_seconds)
        case "add":
            return cache.add(key, one.value, ttl_seconds=one.ttl_seconds)
        case "incr":
            try:
                return cache.incr(key)
            except KeyError:
                return None
        case "delete":
            return cache.delete(key)
        case "clear":
            return cache.clear()
    raise ValueError(f"unknown method: {one.method}")
