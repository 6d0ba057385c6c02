"""A command copies only the used items of a large list or dict, with the same effect as a copy of the whole value."""

from __future__ import annotations

import copy
import heapq
import logging
from collections.abc import Callable
from datetime import datetime
from enum import StrEnum
from random import Random
from typing import Any
from zoneinfo import ZoneInfo

import pytest

import geraft
from geraft.errors import CommandFailed
from geraft.objects.values import pack, unpack
from geraft.structures import Structures
from geraft.structures.base import copies, large_values
from geraft.structures.base.large_values import LARGE_ITEMS
from geraft.testing.memory import MemoryCluster


class Key(StrEnum):
    """Equal to a stored key, but of a type that can't be stored."""

    A = "a"


def add_in_place(target: Any, items: Any) -> None:
    target += items


# Each use gets the object, a list or dict, another value, and a position or key.
USES: list[Callable[[Any, Any, Any, Any], Any]] = [
    *[lambda shop, one, other, at: one[at], lambda shop, one, other, at: one.append(other)] * 6,
    *[lambda shop, one, other, at: one.__setitem__(at, other), lambda shop, one, other, at: one.get(at)] * 3,
    lambda shop, one, other, at: one[Key.A],
    lambda shop, one, other, at: one[at:][0],
    lambda shop, one, other, at: one.__setitem__(slice(at, at), [other]),
    lambda shop, one, other, at: one.setdefault(at, other),
    lambda shop, one, other, at: one.extend([other, other]),
    lambda shop, one, other, at: one.extend(other),
    lambda shop, one, other, at: add_in_place(one, other),
    lambda shop, one, other, at: one.insert(at, other),
    lambda shop, one, other, at: one.pop(at),
    lambda shop, one, other, at: one.update({at: other}),
    lambda shop, one, other, at: dict.update(one, {at: other}),
    lambda shop, one, other, at: (one[at], dict.pop(one, at))[0],
    lambda shop, one, other, at: one.reverse(),
    lambda shop, one, other, at: [*one][at],
    lambda shop, one, other, at: {**one}[at],
    lambda shop, one, other, at: ({} | one)[at],
    lambda shop, one, other, at: ([0] + one)[at],  # noqa: RUF005  (the operator is under test)
    lambda shop, one, other, at: (2 * one)[at],
    lambda shop, one, other, at: next(iter(one.values())),
    lambda shop, one, other, at: copy.copy(one),
    lambda shop, one, other, at: heapq.heappush(one, other),
    lambda shop, one, other, at: heapq.heappop(one),
    lambda shop, one, other, at: heapq.heapreplace(one, other),
    lambda shop, one, other, at: one.append(datetime(2026, 3, 28, tzinfo=ZoneInfo("Europe/Berlin"))),
    lambda shop, one, other, at: one.append(object()),
    lambda shop, one, other, at: setattr(shop, "kept", one),
    lambda shop, one, other, at: shop.dict("d").set("b", one),
    lambda shop, one, other, at: shop.dict("d").set("b", {"a": one, "b": other}),
    lambda shop, one, other, at: shop.dict("d").pop("b"),
    lambda shop, one, other, at: shop.list("l").__setitem__(0, one),
    lambda shop, one, other, at: shop.queue("q").put(one),
]


class Shop(Structures):
    def __init__(self) -> None:
        super().__init__()
        self.kept: Any = []

    @geraft.command
    def use(self, seed: int) -> None:
        random = Random(seed)
        values = [self.dict("d")["a"], self.dict("d").get("b", []), self.list("l")[0], [1]]
        for _ in range(random.randrange(1, 6)):
            arguments = random.choice(values), random.choice(values), random.choice([0, 1, -1, "a", "b", "new"])
            try:
                found = random.choice(USES)(self, *arguments)
            except AttributeError, LookupError, TypeError, RecursionError:
                continue
            if isinstance(found, list | dict):
                values += [found] * 3
        self.kept = [self.kept, values[-1]]

    @geraft.command
    def book(self, path: list[str], key: Any) -> Any:
        bookings = account = self.dict("d")["account"]
        for name in path:
            bookings = bookings[name]
        bookings[key]["paid"] = True
        if isinstance(bookings, list):
            bookings.append({"cents": len(bookings)})
        else:
            bookings.setdefault("new", {})
        self.dict("d")["account"] = account
        return bookings[key]


def stored_values(cluster: MemoryCluster[Shop]) -> list[Any]:
    held = cluster.app._live.state._held
    return [*held["d"].items.values(), *held["l"].items, *(held["q"].messages.values() if "q" in held else ())]


def containers_in(value: Any) -> list[Any]:
    parts = value.values() if isinstance(value, dict) else value if isinstance(value, list) else None
    return [] if parts is None else [value, *(inner for part in parts for inner in containers_in(part))]


@pytest.mark.slow
def test_drawn_commands_have_the_same_effect_as_at_the_level_before(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(large_values, "LARGE_ITEMS", 2)
    caplog.set_level(logging.ERROR)  # many commands fail
    clusters = [MemoryCluster(Shop, feature_level=level) for level in (3, 4)]
    for seed in range(1000):
        effects = []
        for cluster in clusters:
            shop = cluster.object()
            shop.dict("d").update(
                a=[[1], [2], [3]], b={"a": {"a": [[1], [2]], "b": [4]}} if seed % 2 else {0: [], "a": []}
            )
            shop.list("l")[:] = [[[5], [6]]]
            shop.delete("q")
            try:
                shop.use(seed)
            except CommandFailed:
                effects.append("failed")
                continue
            state = cluster.app._live.state
            stored = [part for value in stored_values(cluster) for part in containers_in(value)]
            assert {type(part) for part in stored} <= {list, dict}, seed
            assert len({*map(id, stored)} - ids_in(state.kept)) == len(stored), f"a value is shared: {seed}"
            effects.append(repr(stored_values(cluster)))
            state.kept = []
        assert effects[1] == effects[0], seed


def ids_in(value: Any) -> set[int]:
    """Return the ids of the containers in a value, which may contain itself."""
    waiting, found = [value], set()
    while waiting:
        part = waiting.pop()
        if isinstance(part, list | dict) and id(part) not in found:
            found.add(id(part))
            waiting += part.values() if isinstance(part, dict) else part
    return found


@pytest.mark.parametrize("path", [[], ["2026", "bookings"]])
@pytest.mark.parametrize("kind", [list, dict])
def test_command_copies_only_the_items_that_it_uses(
    path: list[str], kind: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    items = [{"cents": number} for number in range(20 * LARGE_ITEMS)]
    account: Any = items if kind is list else dict(enumerate(items))
    for name in reversed(path):
        account = {name: account}
    cluster = MemoryCluster(Shop)
    cluster.object().dict("d")["account"] = account
    cluster.app.snapshot()  # so that no copy for an undo is due
    copied: list[bytes] = []
    monkeypatch.setattr(copies, "unpack", lambda packed: (copied.append(packed), unpack(packed))[1])
    assert cluster.object().book(path, 7) == {"cents": 7, "paid": True}
    assert 0 < sum(map(len, copied)) < 100
    items[7]["paid"] = True
    bookings = account["2026"]["bookings"] if path else account
    if kind is list:
        bookings.append({"cents": len(items)})
    else:
        bookings["new"] = {}
    assert pack(cluster.object().dict("d")["account"]) == pack(account)
