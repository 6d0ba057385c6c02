"""Reference models of structures, written as simply as possible: lists that are searched, without heaps or indexes.

The attributes of a model are its state. Its methods have the names of the commands, and return the expected answers.
`draw` generates a command, and `see` checks the structure, which is in a store under the name "x".
"""

from __future__ import annotations

import math
import random
from typing import Any, ClassVar

from pytest import approx

from geraft.app import LogTime
from geraft.errors import Refused
from geraft.structures import Structures

Drawn = tuple[Any, ...]
"""The name of a command, and its arguments."""
SECONDS = (0, 0.5, 1.5, 4.0)


class Model:
    feature_level: ClassVar[int] = 1
    """By whose rules the structure works."""

    def __init__(self) -> None:
        self.now = 0.0
        self.wall = 0.0

    def pass_time(self, time: LogTime) -> None:
        self.now, self.wall = time.elapsed_seconds, time.wall_seconds
        self.expire()

    def expire(self) -> None:
        """Apply everything that is due by now."""

    @staticmethod
    def draw(rng: random.Random) -> Drawn:
        raise NotImplementedError

    def see(self, store: Structures) -> None:
        raise NotImplementedError


class DictModel(Model):
    keys: ClassVar[list[Any]] = [*"abcdef", 1, True, (1, "x"), None]

    def __init__(self) -> None:
        super().__init__()
        self.items: dict[Any, Any] = {}
        self.until: dict[Any, float] = {}

    @staticmethod
    def draw(rng: random.Random) -> Drawn:
        key, value, seconds = rng.choice(DictModel.keys), rng.randint(0, 3), rng.choice(SECONDS)
        guard, change = rng.choice(([], [value])), rng.choice(([], [value + 1]))
        return rng.choice(
            [
                ("dict_set", "x", key, value, seconds),
                ("dict_set", "x", key, value, seconds),
                ("dict_update", "x", {key: value, "b": 1}),
                ("dict_set_default", "x", key, value),
                ("dict_pop", "x", key),
                ("dict_pop_last", "x"),
                ("dict_increase", "x", key, value, 5),
                ("dict_expire", "x", key, seconds),
                ("dicts_change", [("x", key, guard)], [("x", "b", change, seconds), ("x", key, [0], 0)]),
                ("dict_clear", "x") if rng.random() < 0.1 else ("dict_set", "x", key, value, seconds),
            ]
        )

    def expire(self) -> None:
        for key in [key for key, until in self.until.items() if until <= self.now]:
            del self.items[key], self.until[key]

    def dict_set(self, name: str, key: Any, value: Any, seconds: float = 0) -> None:
        self.items[key] = value
        self.dict_expire(name, key, seconds)

    def dict_update(self, name: str, items: dict[Any, Any]) -> None:
        for key, value in items.items():
            self.dict_set(name, key, value)

    def dict_set_default(self, name: str, key: Any, value: Any) -> Any:
        return self.items.setdefault(key, value)

    def dict_pop(self, name: str, key: Any) -> list[Any]:
        self.until.pop(key, None)
        return [self.items.pop(key)] if key in self.items else []

    def dict_pop_last(self, name: str) -> list[Any]:
        return [key := list(self.items)[-1], *self.dict_pop(name, key)] if self.items else []

    def dict_increase(self, name: str, key: Any, amount: Any, start: Any) -> Any:
        self.items[key] = self.items.get(key, start) + amount
        return self.items[key]

    def dict_expire(self, name: str, key: Any, seconds: float) -> bool:
        self.until.pop(key, None)
        if seconds and key in self.items:
            self.until[key] = self.now + seconds
        return key in self.items

    def dicts_change(self, guards: list[Any], changes: list[Any]) -> bool:
        if any([self.items[key]] != value if key in self.items else value for _, key, value in guards):
            return False
        for name, key, value, seconds in changes:
            if value:
                self.dict_set(name, key, value[0], seconds)
            else:
                self.dict_pop(name, key)
        return True

    def dict_clear(self, name: str) -> None:
        self.items, self.until = {}, {}

    def seconds_left(self) -> dict[Any, float]:
        return {key: until - self.now for key, until in self.until.items()}

    def see(self, store: Structures) -> None:
        held = store.dict("x")
        assert list(held.items()) == list(self.items.items())
        left = self.seconds_left()
        assert [held.ttl_seconds(key) for key in self.keys] == [approx(left.get(key)) for key in self.keys]


class WholeDictModel(DictModel):
    """A dict that may also expire as a whole."""

    feature_level = 7

    def __init__(self) -> None:
        super().__init__()
        self.whole_until = math.inf

    @staticmethod
    def draw(rng: random.Random) -> Drawn:
        if rng.random() < 0.8:
            return DictModel.draw(rng)
        key = rng.choice(DictModel.keys)
        changes = rng.choice(([], [("x", key, [1], rng.choice(SECONDS))], [("x", key, [], 0)]))
        expiries = [("x", rng.choice(([], [key], ["b"])), rng.choice(SECONDS)) for _ in range(2)]
        return "dicts_change_and_expire", rng.choice(([], [("x", "a", [])])), changes, expiries

    def expire(self) -> None:
        super().expire()
        if self.whole_until <= self.now or not self.items:
            self.dict_clear("x")

    def dict_pop(self, name: str, key: Any) -> list[Any]:
        popped = super().dict_pop(name, key)
        self.expire()
        return popped

    def dict_clear(self, name: str) -> None:
        super().dict_clear(name)
        self.whole_until = math.inf

    def dicts_change_and_expire(self, guards: list[Any], changes: list[Any], expiries: list[Any]) -> bool:
        if not self.dicts_change(guards, changes):
            return False
        for name, key, seconds in expiries:
            if key:
                self.dict_expire(name, key[0], seconds)
            elif self.items:
                self.until, self.whole_until = {}, self.now + (seconds or math.inf)
        return True

    def seconds_left(self) -> dict[Any, float]:
        if self.whole_until == math.inf:
            return super().seconds_left()
        return {key: min(self.until.get(key, math.inf), self.whole_until) - self.now for key in self.items}


class CacheModel(DictModel):
    @staticmethod
    def draw(rng: random.Random) -> Drawn:
        key, value, seconds = rng.choice(DictModel.keys), rng.randint(0, 3), rng.choice(SECONDS)
        return rng.choice(
            [
                ("cache_set", "x", {key: value, "b": 1}, seconds, 4, rng.choice((0, 2, 9))),
                ("cache_add", "x", key, value, seconds, 3, 2),
                ("cache_increase", "x", key, value),
                ("cache_expire", "x", key, seconds),
                ("cache_delete", "x", [key, key, "none"]),
            ]
        )

    def cache_set(self, name: str, items: dict[Any, Any], seconds: float, maxsize: int, cull: int) -> None:
        for key, value in items.items():
            if key not in self.items and len(self.items) >= maxsize:
                for oldest in list(self.items)[: max(len(self.items) // cull, 1) if cull else None]:
                    self.dict_pop(name, oldest)
            self.dict_pop(name, key)
            self.dict_set(name, key, value, seconds)

    def cache_add(self, name: str, key: Any, value: Any, seconds: float, maxsize: int, cull: int) -> bool:
        if key in self.items:
            return False
        self.cache_set(name, {key: value}, seconds, maxsize, cull)
        return True

    def cache_increase(self, name: str, key: Any, amount: Any) -> list[Any]:
        return [self.dict_increase(name, key, amount, 0)] if key in self.items else []

    def cache_expire(self, name: str, key: Any, seconds: float) -> bool:
        return self.dict_expire(name, key, seconds)

    def cache_delete(self, name: str, keys: list[Any]) -> int:
        return sum(len(self.dict_pop(name, key)) for key in keys)

    def see(self, store: Structures) -> None:
        held = store.cache("x")
        assert (held.get_many(self.keys), len(held)) == (self.items, len(self.items))
        left = {key: until - self.now for key, until in self.until.items()}
        assert [held.ttl_seconds(key) for key in self.keys] == [approx(left.get(key)) for key in self.keys]


class LimitedCacheModel(CacheModel):
    """A cache with a limit in bytes, to which some callers write without that limit.

    Its items do not expire, because at this level they would also age by the date, which the model lacks.
    """

    feature_level = 7
    limited_keys: frozenset[Any] = frozenset()

    @staticmethod
    def draw(rng: random.Random) -> Drawn:
        key, value = rng.choice(DictModel.keys), bytes(rng.choice((10, 4095, 4096, 4097, 6000)))
        limits, bytes_max = (0, 7, 3), rng.choice((5000, 15_000, 20_000))
        sizes = [len(value)]
        return rng.choice(
            [
                *[("cache_set_limited", "x", {key: value}, *limits, bytes_max, sizes)] * 3,
                ("cache_add_limited", "x", key, value, *limits, bytes_max, sizes),
                ("cache_set", "x", {key: value}, *limits),
                ("cache_delete", "x", [key]),
            ]
        )

    def cache_set(self, name: str, items: dict[Any, Any], *arguments: Any) -> None:
        super().cache_set(name, items, *arguments)
        self.limited_keys -= set(items)

    def cache_set_limited(self, name: str, items: dict[Any, Any], *arguments: Any) -> None:
        self.cache_set(name, items, *arguments[:-2])
        self.limit_bytes(set(items), arguments[-2])

    def cache_add_limited(self, name: str, key: Any, *arguments: Any) -> bool:
        is_added = self.cache_add(name, key, *arguments[:-2])
        self.limit_bytes({key} if is_added else set(), arguments[-2])
        return is_added

    def limit_bytes(self, written_keys: set[Any], bytes_max: int) -> None:
        self.limited_keys |= written_keys
        counted = [key for key in self.items if key in self.limited_keys]
        sizes = {key: len(self.items[key]) for key in counted}
        for key in [key for key, size in sizes.items() if size > 4096][:-1]:
            left = sizes.values()
            if sum(left) > bytes_max and sum(size for size in left if size > 4096) > bytes_max // 4:
                self.dict_pop("x", key)
                del sizes[key]


class SetModel(Model):
    def __init__(self) -> None:
        super().__init__()
        self.values: list[Any] = []

    @staticmethod
    def draw(rng: random.Random) -> Drawn:
        values = [rng.choice(["a", "b", 1, 1.0, 2, None]) for _ in range(rng.randint(0, 3))]
        kind = rng.choice(("set_add", "set_add", "set_remove", "set_keep", "set_swap", "set_pop"))
        return ("set_pop", "x") if kind == "set_pop" else (kind, "x", values)

    def set_add(self, name: str, values: list[Any]) -> int:
        new = [value for place, value in enumerate(values) if value not in self.values + values[:place]]
        self.values += new
        return len(new)

    def set_remove(self, name: str, values: list[Any]) -> int:
        before = len(self.values)
        self.values = [value for value in self.values if value not in values]
        return before - len(self.values)

    def set_keep(self, name: str, values: list[Any]) -> None:
        self.values = [value for value in self.values if value in values]

    def set_swap(self, name: str, values: list[Any]) -> None:
        there = [value for value in values if value in self.values]
        self.set_add(name, [value for value in values if value not in self.values])
        self.set_remove(name, there)

    def set_pop(self, name: str) -> list[Any]:
        return [self.values.pop()] if self.values else []

    def see(self, store: Structures) -> None:
        assert list(store.set("x")) == self.values
        assert len(store.set("x")) == len(self.values)


class ListModel(Model):
    def __init__(self) -> None:
        super().__init__()
        self.items: list[Any] = []

    @staticmethod
    def draw(rng: random.Random) -> Drawn:
        index, value = rng.randint(-4, 4), rng.randint(0, 9)
        some = [rng.randint(0, 9) for _ in range(rng.randint(0, 3))]
        start, stop, step = (rng.choice((None, -2, -1, 1, 2, 5)) for _ in range(3))
        return rng.choice(
            [
                ("list_insert", "x", some, rng.choice((None, index))),
                ("list_insert", "x", [value], None),
                ("list_set", "x", index, [value]),
                ("list_set", "x", (start, stop, step), some),
                ("list_delete", "x", (start, stop, step)),
                ("list_pop", "x", index),
                ("list_remove", "x", value),
                ("list_reverse", "x"),
                ("list_sort", "x", value > 5),
                ("list_replace", "x", 0, some),
            ]
        )

    def list_insert(self, name: str, values: list[Any], index: int | None) -> None:
        place = len(self.items) if index is None else index
        self.items[place:place] = values

    def list_set(self, name: str, place: Any, values: list[Any]) -> bool:
        try:
            if isinstance(place, int):
                self.items[place] = values[0]
            else:
                self.items[slice(*place)] = values
        except IndexError:
            return False
        except ValueError as error:
            raise Refused(str(error)) from None
        return True

    def list_delete(self, name: str, place: Any) -> None:
        del self.items[slice(*place)]

    def list_pop(self, name: str, index: int) -> list[Any]:
        return [self.items.pop(index)] if -len(self.items) <= index < len(self.items) else []

    def list_remove(self, name: str, value: Any) -> bool:
        found = value in self.items
        if found:
            self.items.remove(value)
        return found

    def list_reverse(self, name: str) -> None:
        self.items.reverse()

    def list_sort(self, name: str, reverse: bool) -> None:
        self.items.sort(reverse=reverse)

    def list_replace(self, name: str, changes: int, values: list[Any]) -> bool:
        """The number 0 is returned only for an empty list."""
        if self.items:
            return False
        self.items = values
        return True

    def see(self, store: Structures) -> None:
        assert list(store.list("x")) == self.items


class SortedSetModel(Model):
    def __init__(self) -> None:
        super().__init__()
        self.scores: dict[str, Any] = {}

    @staticmethod
    def draw(rng: random.Random) -> Drawn:
        one, other, score = rng.choice("abcdef"), rng.choice("abcdef"), rng.choice((0, 1, 1.5, 2, -1))
        return rng.choice(
            [
                ("sorted_put", "x", {one: score, other: 1}),
                ("sorted_increase", "x", one, score),
                ("sorted_set_default", "x", one, score),
                ("sorted_remove", "x", [one, other]),
                ("sorted_pop", "x", score > 1),
                ("sorted_clear", "x") if score == 2 else ("sorted_put", "x", {one: score}),
            ]
        )

    def ordered(self) -> list[tuple[str, Any]]:
        return sorted(self.scores.items(), key=lambda item: (item[1], item[0]))

    def sorted_put(self, name: str, scores: dict[str, Any]) -> None:
        self.scores.update(scores)

    def sorted_increase(self, name: str, member: str, amount: Any) -> Any:
        self.scores[member] = self.scores.get(member, 0) + amount
        return self.scores[member]

    def sorted_set_default(self, name: str, member: str, score: Any) -> Any:
        return self.scores.setdefault(member, score)

    def sorted_remove(self, name: str, members: list[str]) -> int:
        return sum(self.scores.pop(member, None) is not None for member in dict.fromkeys(members))

    def sorted_pop(self, name: str, last: bool) -> list[Any]:
        if not self.scores:
            return []
        member, score = self.ordered()[-1 if last else 0]
        del self.scores[member]
        return [member, score]

    def sorted_clear(self, name: str) -> None:
        self.scores = {}

    def see(self, store: Structures) -> None:
        held = store.sorted_set("x")
        assert held.slice() == self.ordered()
        assert [held.rank(member) for member, _ in self.ordered()] == list(range(len(self.scores)))


class CounterModel(Model):
    def __init__(self) -> None:
        super().__init__()
        self.value = 0

    @staticmethod
    def draw(rng: random.Random) -> Drawn:
        return rng.choice(("counter_add", "counter_add", "counter_set")), "x", rng.randint(-2, 2)

    def counter_add(self, name: str, amount: int) -> int:
        self.value += amount
        return self.value

    def counter_set(self, name: str, value: int) -> int:
        before, self.value = self.value, value
        return before

    def see(self, store: Structures) -> None:
        assert store.counter("x").value == self.value


class EventModel(Model):
    def __init__(self) -> None:
        super().__init__()
        self.is_set = False

    @staticmethod
    def draw(rng: random.Random) -> Drawn:
        return rng.choice(("event_set", "event_clear")), "x"

    def event_set(self, name: str) -> None:
        self.is_set = True

    def event_clear(self, name: str) -> None:
        self.is_set = False

    def see(self, store: Structures) -> None:
        assert store.event("x").is_set() == self.is_set


class LimiterModel(Model):
    """A token bucket: 4 in 6 seconds."""

    def __init__(self) -> None:
        super().__init__()
        self.left: dict[str, list[float]] = {}
        """[remaining amount, time of this amount] by key. Negative while a caller waits for its turn."""

    @staticmethod
    def draw(rng: random.Random) -> Drawn:
        return "limiter_take", "x", rng.choice("ab"), rng.choice((1, 1, 2, 5)), 4, 6.0, rng.choice((0, 2.0))

    def left_now(self, key: str) -> float:
        left, at = self.left.get(key, [4.0, self.now])
        return min(left + (self.now - at) * 4 / 6, 4.0)

    def limiter_take(self, name: str, key: str, amount: float, limit: float, seconds: float, patience: float) -> Any:
        if amount > limit:
            raise Refused(f"{amount} at once are never free where there are {limit} in {seconds} s")
        left = self.left_now(key) - amount
        wait = max(-left * seconds / limit, 0.0)
        if wait > patience:
            return approx(-wait)
        self.left[key] = [left, self.now]
        return approx(wait)

    def see(self, store: Structures) -> None:
        held = store.rate_limiter("x", 4, 6.0)
        assert [held.left(key) for key in "ab"] == [approx(max(self.left_now(key), 0.0)) for key in "ab"]
