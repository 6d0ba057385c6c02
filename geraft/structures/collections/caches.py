"""Cache: a replicated cache with a time to live and a maximum size; and its state on the nodes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from heapq import nsmallest
from typing import Any, Generic, Self, TypeVar

from geraft.common.time_limits import time_limits
from geraft.errors import Refused
from geraft.objects.context import QUERY
from geraft.objects.methods import command, query
from geraft.replicated.layered_dict import first_keys
from geraft.replicated.pending_entries import passed_entries
from geraft.replicated.query_time import last_entry_age
from geraft.structures.base.forks import fork_of
from geraft.structures.base.handle import StructureHandle, call_store, checked_key, checked_ttl
from geraft.structures.base.pages import PAGE_BYTES, StructurePage, make_page
from geraft.structures.base.state import StructureState, check_seconds, describe_argument, register_structure
from geraft.structures.collections.cache_answer import CHANGED_CHARACTERS_MAX, CacheAnswer
from geraft.structures.collections.cache_sizes import (
    OVERHEAD_BYTES,
    SHRINK_BYTES_MAX,
    SPARE_DIVISOR,
    SizeTotals,
    are_sizes,
    measure_items,
)
from geraft.structures.collections.dict_state import (
    DictState,
    add_numbers,
    equals_its_copy,
    recorded_changes,
    seconds_left,
    set_time_to_live,
)
from geraft.watches.changes import WatchPosition

V = TypeVar("V")

PAGE_KEYS = 10_000
"""Maximum number of keys in an answer of cache_keys(). The limit is high because each answer needs a pass over the
whole cache."""
TASK_RESULTS_PREFIX = "django task results "
"""The start of the names of the caches that hold the results of Django's tasks. These results can't be computed again,
so no wall clock may end them. In stored logs and snapshots, only the name distinguishes these caches."""


@register_structure
class CacheState(DictState):
    """The state of one cache. Its items are ordered by the time of their last write."""

    kind = "cache"
    chosen_keys = DictState.chosen_keys | {"sizes"}
    unhashed = DictState.unhashed | {"sizes"}
    sizes: dict[Any, int] | None = None
    """The size that each item had when it was written with a limit in bytes, the oldest item first.

    The first such write creates the attribute, so snapshots of level 6 and below lack it.
    """

    def __init__(self) -> None:
        super().__init__()
        self._totals = SizeTotals()

    @property
    def ages_by_date(self) -> bool:
        return not self._name.startswith(TASK_RESULTS_PREFIX)

    def item_changes(self, key: Any) -> None:
        """Also record the key for the processes that keep values."""
        super().item_changes(key)
        if self._changes is not None:
            self._changes.note(key)

    def record_change(self, key: Any) -> None:
        """Do nothing, as a cache has no watches, and item_changes has recorded the key."""

    def fork(self) -> Self:
        fork = super().fork()
        fork._totals.large = fork_of(self._totals.large)
        return fork

    def restored(self) -> None:
        super().restored()
        self._totals = SizeTotals()
        for key, size_bytes in (self.sizes or {}).items():
            self._totals.add(key, size_bytes)

    def put(self, key: Any, value: Any) -> None:
        self.item_changes(key)
        self.items.pop(key, None)
        self._forget_size(key)
        super().put(key, value)

    def remove(self, key: Any) -> Any:
        value = super().remove(key)
        self._forget_size(key)
        return value

    def _forget_size(self, key: Any) -> None:
        if self.sizes is not None and key in self.sizes:
            self._totals.remove(key, self.sizes.pop(key))

    @property
    def counted_bytes(self) -> int:
        """The size of the items that were written with a limit in bytes, with their overhead."""
        return self._totals.total_bytes + OVERHEAD_BYTES * len(self.sizes or ())

    def limit_bytes(self, written: Iterable[tuple[Any, int]], bytes_max: int, drops_small_items: bool) -> None:
        """Count the items with these keys and sizes from now on, and drop counted items that exceed bytes_max.

        The oldest large items go first, until they have a quarter of the limit. Then the oldest items of any size go.
        The newest item stays, because its writer may keep it as its own last write (docs/internals/hazards.md).

        drops_small_items: False below feature level 8, which has only the first step, and counts no overhead.
        """
        if self.sizes is None:
            self.sizes = {}
        lowest_bytes = self.counted_bytes - SHRINK_BYTES_MAX
        for key, size_bytes in written:
            if key in self.items and key not in self.sizes and equals_its_copy(key):
                if type(key) is not str:
                    self.seed("sizes", key)
                self.sizes[key] = size_bytes
                self._totals.add(key, size_bytes)
        if drops_small_items:
            excess_bytes = self.counted_bytes - max(bytes_max, lowest_bytes)
        else:
            excess_bytes = self._totals.total_bytes - bytes_max
        if excess_bytes <= 0:
            return
        for key in self._totals.oldest_large(excess_bytes, bytes_max, OVERHEAD_BYTES if drops_small_items else 0):
            self.remove(key)
        if drops_small_items and self.counted_bytes > max(bytes_max, lowest_bytes):
            excess_bytes = self.counted_bytes - max(bytes_max - bytes_max // SPARE_DIVISOR, lowest_bytes)
            for key in first_keys(self.sizes, min(excess_bytes // OVERHEAD_BYTES + 1, len(self.sizes) - 1)):
                excess_bytes -= self.sizes[key] + OVERHEAD_BYTES
                self.remove(key)
                if excess_bytes <= 0:
                    break

    def make_room(self, maxsize: int, cull_frequency: int) -> None:
        """Drop the oldest items if the cache has maxsize items.

        Drops the fraction 1 / cull_frequency, and at least one item. A cull_frequency of 0 drops all items.
        """
        count = len(self.items)
        if 0 < maxsize <= count:
            dropped = max(count // cull_frequency, 1) if cull_frequency else count
            for key in first_keys(self.items, dropped):
                self.remove(key)


class CacheCommands(StructureState):
    """Commands and queries of caches. The argument `seconds` is the time to live of an item, 0 for no limit."""

    @command
    def cache_set(
        self, name: str, items: dict[Any, Any], seconds: float = 0, maxsize: int = 0, cull_frequency: int = 3
    ) -> None:
        check_seconds(seconds)
        _check_limits(maxsize, cull_frequency)
        if not items:
            return
        held = self._find_or_add(CacheState, name)
        for key, value in items.items():
            self._put(held, name, key, value, seconds, maxsize, cull_frequency)

    @command
    def cache_add(
        self, name: str, key: Any, value: Any, seconds: float = 0, maxsize: int = 0, cull_frequency: int = 3
    ) -> bool:
        """Set a missing key; return whether it was missing."""
        check_seconds(seconds)
        _check_limits(maxsize, cull_frequency)
        held = self._find_or_add(CacheState, name)
        if key in held.items:
            return False
        self._put(held, name, key, value, seconds, maxsize, cull_frequency)
        return True

    @command
    def cache_fill(
        self, name: str, fills: list[tuple[str, Any, float, int]], maxsize: int, cull_frequency: int
    ) -> None:
        """Set each key that is still missing, and was not deleted since the caller found it missing.

        fills: for each key, the key, its value, its time to live, and _geraft_deletion_count at the miss.
        """
        _check_limits(maxsize, cull_frequency)
        for _, _, seconds, _ in fills:
            check_seconds(seconds)
        held = self._find_or_add(CacheState, name)
        missing = [fill for fill in fills if fill[0] not in held.items]  # before a fill culls a newer value
        for key, value, seconds, deletion_count in missing:
            if not self._geraft_may_be_deleted_since(deletion_count, name, key):
                self._put(held, name, key, value, seconds, maxsize, cull_frequency)
        self._drop_if_empty(name)

    @command
    def cache_set_limited(
        self,
        name: str,
        items: dict[Any, Any],
        seconds: float,
        maxsize: int,
        cull_frequency: int,
        bytes_max: int,
        sizes: list[int],
    ) -> None:
        """Like cache_set, but then keep the items that were written with a limit within bytes_max bytes.

        sizes: the size of each item, as the caller has measured it.
        """
        _check_sizes(bytes_max, sizes, len(items))
        type(self).cache_set.run(self, name, items, seconds, maxsize, cull_frequency)
        self._geraft_limit_bytes(name, zip(items, sizes, strict=True), bytes_max)

    @command
    def cache_add_limited(
        self,
        name: str,
        key: Any,
        value: Any,
        seconds: float,
        maxsize: int,
        cull_frequency: int,
        bytes_max: int,
        sizes: list[int],
    ) -> bool:
        """Like cache_add, with the limit of cache_set_limited."""
        _check_sizes(bytes_max, sizes, 1)
        is_added: bool = type(self).cache_add.run(self, name, key, value, seconds, maxsize, cull_frequency)
        self._geraft_limit_bytes(name, [(key, sizes[0])] if is_added else [], bytes_max)
        return is_added

    @command
    def cache_fill_limited(
        self,
        name: str,
        fills: list[tuple[str, Any, float, int]],
        maxsize: int,
        cull_frequency: int,
        bytes_max: int,
        sizes: list[int],
    ) -> None:
        """Like cache_fill, with the limit of cache_set_limited."""
        _check_sizes(bytes_max, sizes, len(fills))
        present = self._find(CacheState, name) or ()
        missing = [(fill[0], size) for fill, size in zip(fills, sizes, strict=True) if fill[0] not in present]
        type(self).cache_fill.run(self, name, fills, maxsize, cull_frequency)
        self._geraft_limit_bytes(name, missing, bytes_max)

    def _geraft_limit_bytes(self, name: str, written: Iterable[tuple[Any, int]], bytes_max: int) -> None:
        """Apply a limit in bytes after a write; 0 means no limit."""
        if bytes_max and (held := self._find(CacheState, name)) is not None:
            held.limit_bytes(written, bytes_max, self.context.rules.cache_drops_small_items)

    def _put(
        self, held: CacheState, name: str, key: Any, value: Any, seconds: float, maxsize: int, cull_frequency: int
    ) -> None:
        if key not in held.items:
            held.make_room(maxsize, cull_frequency)
        elif self.context.rules.cache_counts_moves:
            # An overwritten item moves to the end, so the items after it move forward, as after a removal. All nodes
            # must count alike, because a reader may get its next page from another node.
            held.removed += 1
        held.put(key, value)
        held.set_ttl(self, name, key, seconds)

    @command
    def cache_increase(self, name: str, key: Any, amount: Any) -> list[Any]:
        """Add to the number stored under a key; return [sum], or [] if the key is missing. The time to live is
        unchanged.
        """
        held = self._find(CacheState, name)
        if held is None or key not in held.items:
            self._geraft_record_deletion(name, [key])  # a waiting fill would lack this change
            return []
        sum = add_numbers(held.items[key], amount)
        held.item_changes(key)
        held.items[key] = sum
        return [sum]

    @command
    def cache_expire(self, name: str, key: Any, seconds: float) -> bool:
        """Set the time to live from now on; return whether the key exists."""
        exists = set_time_to_live(self, CacheState, name, key, seconds)
        if exists:
            self._held[name].item_changes(key)
        else:
            self._geraft_record_deletion(name, [key])
        return exists

    @command
    def cache_delete(self, name: str, keys: list[Any]) -> int:
        """Delete the keys; return how many existed. Without keys, this drops all waiting fills of the cache."""
        count = self._remove_all(CacheState, name, keys)
        self._geraft_record_deletion(name, keys or None)
        return count

    @command
    def cache_clear(self, name: str) -> None:
        if self._find(CacheState, name) is not None:
            del self._held[name]
            self._watched.pop(name, None)
        self._geraft_record_deletion(name)

    def _geraft_entry_age_seconds(self) -> float:
        """Return the seconds since the node applied its last entry; 0 if that is unknown."""
        time, seconds = last_entry_age.get() or (None, 0.0)
        context = self.context
        # A command must depend on the log alone, also if an undo repeats it before a query.
        return seconds if seconds > 0 and time == context.time and context._purpose == QUERY else 0.0

    def _geraft_unexpired(self, held: CacheState, keys: list[Any]) -> list[Any]:
        """Return the keys without the expired ones whose removal by an entry is overdue."""
        overdue_seconds = self._geraft_entry_age_seconds() - time_limits.member_expiry_seconds
        if overdue_seconds <= 0 or self._geraft_date_lead_seconds is None or not held.ages_by_date:
            return keys
        now = self._geraft_time_of(held) + overdue_seconds
        return [key for key in keys if now < held.deadline_of(key)]

    @query
    def cache_get(self, name: str, keys: list[Any]) -> dict[Any, Any]:
        """Return the values of the keys that exist."""
        held = self._find(CacheState, name)
        if held is None:
            return {}
        return held.get_many(self._geraft_unexpired(held, keys) if held.expiring else keys)

    @query
    def _geraft_cache_look_up(self, name: str, keys: list[str], since: Sequence[int] | None) -> tuple[Any, ...]:
        """Return a CacheAnswer for the keys. since: the position of the caller's last answer, if it has kept values."""
        found = self._find(CacheState, name)
        changes = recorded_changes(self, name, found)
        changed_keys = None if since is None else changes.since(WatchPosition(*since))
        held = CacheState() if found is None else found
        now_seconds = self._geraft_time_of(held) + self._geraft_entry_age_seconds()
        pending, pending_changes = passed_entries.get() or (None, None)
        if pending_changes is not None:
            now_seconds = max(now_seconds, pending_changes.latest_seconds(self, held))
            if changed_keys is not None:
                changed_keys += pending_changes.written_keys(name)
        answer = CacheAnswer(
            values=held.get_many(self._geraft_unexpired(held, keys)),
            deadlines={key: held.deadline_of(key) for key in keys if key in held.expiring},
            now_seconds=now_seconds,
            position=list(changes.place),
            changed_keys=None if changed_keys is None else _text_keys(changed_keys),
            passed=None if pending is None else (pending.run, pending.last_index),
            deletion_count=self._geraft_deletion_count,
        )
        return tuple(answer)

    _geraft_cache_look_up.of_node = True

    @query
    def cache_seconds_left(self, name: str, key: Any) -> float | None:
        """Return the seconds until the key expires; None if it never does, or does not exist."""
        held = self._find(CacheState, name)
        if held is None or not self._geraft_unexpired(held, [key]):
            return None
        return seconds_left(self, CacheState, name, key)

    @query
    def cache_page(self, name: str, position: int, removed_before: int) -> StructurePage:
        """Return a page of keys with their values, like dict_page."""
        held = self._find(CacheState, name)
        if held is None:
            return 0, 0, []
        items = held.items
        return make_page(held, self._windows_of(held), items, lambda key: (key, items[key]), position, removed_before)

    cache_page.of_node = True

    @query
    def cache_keys(self, name: str, prefix: str, after: str | None) -> tuple[list[str], bool]:
        """Return one page of the sorted text keys that begin with `prefix` and come after `after`, and whether more
        keys follow.

        Pages are addressed by key and not by position, because a key is valid on every node and stays valid when writes
        reorder the items.
        """
        held = self._find(CacheState, name)
        keys = () if held is None else held.items
        wanted = [key for key in keys if type(key) is str and key.startswith(prefix) and (after is None or key > after)]
        if held is not None:
            wanted = self._geraft_unexpired(held, wanted)
        page, characters = [], 0
        for key in nsmallest(PAGE_KEYS, wanted):
            page.append(key)
            characters += len(key)
            if characters >= PAGE_BYTES:
                break
        return page, len(page) < len(wanted)

    @query
    def cache_length(self, name: str) -> int:
        held = self._find(CacheState, name)
        return 0 if held is None else len(held.items)


def _text_keys(keys: list[Any]) -> list[str] | None:
    """Return the keys that equal a text, as plain text; None if they are too long for an answer."""
    texts = [str.__str__(key) for key in keys if isinstance(key, str)]
    return texts if sum(map(len, texts)) <= CHANGED_CHARACTERS_MAX else None


def _check_limits(maxsize: int, cull_frequency: int) -> None:
    if type(maxsize) is not int or type(cull_frequency) is not int or maxsize < 0 or cull_frequency < 0:
        given = " and ".join(map(describe_argument, (maxsize, cull_frequency)))
        raise Refused(f"maxsize and cull_frequency must be 0 or more, not {given}")


def _check_sizes(bytes_max: int, sizes: list[int], item_count: int) -> None:
    if type(bytes_max) is not int or bytes_max < 0:
        raise Refused(f"bytes_max must be 0 or more, not {describe_argument(bytes_max)}")
    if not are_sizes(sizes) or len(sizes) != item_count:
        raise Refused(f"sizes must have a number of 0 or more for each item, not {describe_argument(sizes)}")


class Cache(StructureHandle[CacheCommands], Generic[V]):
    """A replicated cache for values that can be computed again. Each method is a single write or read in the cluster,
    even if it handles many keys.

        pages = store.cache("pages", maxsize=10_000)
        pages.set("/", "<h1>...", ttl_seconds=60)

    The cache holds at most `maxsize` items; 0 means no limit. Adding a key to a full cache drops the oldest items: a
    third of them with cull_frequency=3, half with 2, and all with 0.

    `bytes_max` limits the total size of the keys and serialised values, plus 400 bytes for each item; 0 means no limit.
    A write that exceeds it drops the oldest items of more than 4 KiB, as long as these take over a quarter of the
    limit, and then the oldest items of any size. The newest item always stays. A cache far above its limit shrinks by
    256 KiB with each write. The limit counts and drops only the items that were written with such a limit, each with
    the size that it had then. Below feature level 8, it drops no items of up to 4 KiB.

    A write applies the limits of the Cache object on which you call it, so pass the same limits in all processes.
    Reading an item does not extend its life.

    An item's time to live keeps running while the cluster is down, because it is measured by the system clocks of a
    majority of the nodes. Items expire early if these clocks are set forward.

    Setting the clocks back extends the life of items only if it happens during an outage. Just after an outage, an item
    may be readable for one second beyond its expiry, and len() counts it until the next log entry. On a node that has
    just restarted, a read with consistency="stale" can return an expired item until the node has applied an entry of
    the new leader.
    """

    kind = "cache"

    def __init__(
        self, store: CacheCommands, name: str, maxsize: int = 0, *, cull_frequency: int = 3, bytes_max: int = 0
    ) -> None:
        super().__init__(store, name)
        if maxsize < 0 or cull_frequency < 0:
            raise ValueError(f"maxsize and cull_frequency must be 0 or more, not {maxsize} and {cull_frequency}")
        if type(bytes_max) is not int or not 0 <= bytes_max < 2**63:
            raise ValueError(f"bytes_max must be a positive int, or 0 for no limit, not {bytes_max!r}")
        self.maxsize = maxsize
        self.cull_frequency = cull_frequency
        self.bytes_max = bytes_max

    def get(self, key: Any, default: Any = None) -> Any:
        """Return the value of the key, or `default` if the key is missing."""
        return call_store(self.store.cache_get, self.name, [checked_key(key)]).get(key, default)

    def get_many(self, keys: Iterable[Any]) -> dict[Any, V]:
        """Return a dict of the given keys and their values. Missing keys are left out."""
        return call_store(self.store.cache_get, self.name, [checked_key(key) for key in keys])

    def __contains__(self, key: object) -> bool:
        return self._finds("cache_get", [checked_key(key)])

    def __len__(self) -> int:
        return call_store(self.store.cache_length, self.name)

    def iter_keys(self, prefix: str = "") -> Iterator[str]:
        """Iterate over the text keys that begin with the prefix, in sorted order, with one query for each batch of
        keys.

        A key that exists throughout the iteration is returned once; keys that are added or removed meanwhile may be
        missed. Each query scans the whole cache.
        """
        if type(prefix) is not str:
            raise TypeError(f"the prefix must be text, not {describe_argument(prefix)}")
        after, has_more = None, True
        while has_more:
            page, has_more = call_store(self.store.cache_keys, self.name, prefix, after)
            after = page[-1] if page else None
            yield from page

    def set(self, key: Any, value: V, *, ttl_seconds: float | None = None) -> None:
        """Set the key; it expires after ttl_seconds."""
        self.set_many({key: value}, ttl_seconds=ttl_seconds)

    def set_many(self, items: Mapping[Any, V], *, ttl_seconds: float | None = None) -> None:
        """Set all the keys atomically; they expire after ttl_seconds."""
        items = dict(items)
        arguments = self.name, items, checked_ttl(ttl_seconds), self.maxsize, self.cull_frequency
        if self.bytes_max and self._may_limit_bytes():
            call_store(self.store.cache_set_limited, *arguments, self.bytes_max, measure_items(items))
        else:
            call_store(self.store.cache_set, *arguments)

    def add(self, key: Any, value: V, *, ttl_seconds: float | None = None) -> bool:
        """Set the key only if it is missing; return whether it was set."""
        arguments = self.name, checked_key(key), value, checked_ttl(ttl_seconds), self.maxsize, self.cull_frequency
        if self.bytes_max and self._may_limit_bytes():
            sizes = measure_items({key: value})
            return call_store(self.store.cache_add_limited, *arguments, self.bytes_max, sizes)
        return call_store(self.store.cache_add, *arguments)

    def _may_limit_bytes(self) -> bool:
        """Return False within a command of a subclass in a log of level 6 or below, whose writes have no such limit."""
        if self.store._geraft_link_or_none() is not None:
            return True
        context = self.store.context
        return context.rules.cache_byte_limits or not context._on_node

    def incr(self, key: Any, amount: Any = 1) -> V:
        """Add to the number stored under the key, and return the sum. The time to live is unchanged. Raises KeyError if
        the key is missing.

        Numbers are int, float or Decimal. Raises WrongKind, a TypeError, for anything else.
        """
        found = call_store(self.store.cache_increase, self.name, checked_key(key), amount)
        if not found:
            raise KeyError(key)
        sum: V = found[0]
        return sum

    def expire(self, key: Any, ttl_seconds: float | None) -> None:
        """Let the key expire ttl_seconds from now, or never if ttl_seconds is None. Raises KeyError if the key is
        missing."""
        if not call_store(self.store.cache_expire, self.name, checked_key(key), checked_ttl(ttl_seconds)):
            raise KeyError(key)

    def ttl_seconds(self, key: Any) -> float | None:
        """Return the seconds until the key expires; None if the key never expires or does not exist.

        The remaining time is measured from the cluster's last write, and not from the moment of this call.
        """
        return call_store(self.store.cache_seconds_left, self.name, checked_key(key))

    def delete(self, key: Any) -> bool:
        """Delete the key; return whether it existed."""
        return bool(self.delete_many([key]))

    def delete_many(self, keys: Iterable[Any]) -> int:
        """Delete the keys; return how many existed."""
        return call_store(self.store.cache_delete, self.name, [checked_key(key) for key in keys])

    def clear(self) -> None:
        """Remove all items."""
        call_store(self.store.cache_clear, self.name)
