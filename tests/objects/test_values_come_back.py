"""A value comes back as it went in, or its write is refused: random nestings of the built-in types and subclasses.

The tests run on each supported Python, as a release may add a type that msgpack converts by itself.
"""

from __future__ import annotations

import array
import builtins
import dataclasses
import math
from collections import ChainMap, Counter, OrderedDict, UserDict, defaultdict, deque, namedtuple
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Flag, IntEnum, StrEnum
from fractions import Fraction
from pathlib import PurePath
from random import Random
from types import MappingProxyType, SimpleNamespace
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgpack
import pytest

import geraft
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import AnswerLost, ArgumentRefused, CommandFailed, ConfigError
from geraft.objects.app import ObjectApp
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

BERLIN = ZoneInfo("Europe/Berlin")
FROZENDICT: Any = getattr(builtins, "frozendict", None)


@geraft.register_type(name="come back: box")
@dataclasses.dataclass(frozen=True)
class Box:
    content: Any


@geraft.register_type(name="come back: tray")
@dataclasses.dataclass
class Tray:
    content: Any


class Offset(tzinfo):
    """Like the zones of pytz and dateutil."""

    def utcoffset(self, moment: datetime | None) -> timedelta:
        return timedelta(hours=3)

    def dst(self, moment: datetime | None) -> None:
        return None

    def tzname(self, moment: datetime | None) -> str:
        return "three"


def subclass(kind: type) -> Any:
    return type(f"My{kind.__name__}", (kind,), {})


Level: Any = geraft.register_type(name="come back: level")(IntEnum("Level", "LOW HIGH"))
Word: Any = geraft.register_type(name="come back: word")(StrEnum("Word", "YES"))
Mode: Any = geraft.register_type(name="come back: mode")(Flag("Mode", "READ WRITE"))
ZONES = [None, UTC, BERLIN, ZoneInfo("UTC"), timezone(timedelta(microseconds=-1)), timezone(timedelta(hours=1), "CET")]
KEPT: list[Any] = [
    *(None, True, 0, -1, 2**64, -(2**200), 1.0, -0.0, math.inf, "", "\0é", b"", b"\xc1", UUID(int=7), Level.HIGH),
    *(Decimal("1.10"), Decimal("-0E+3"), date.min, timedelta.min, timedelta(microseconds=1), Word.YES, Mode(3)),
    *(datetime(2026, 10, day, 2, 30, tzinfo=zone, fold=fold) for day in (1, 25) for zone in ZONES for fold in (0, 1)),
    *(time(2, 30, tzinfo=zone, fold=fold) for zone in ZONES for fold in (0, 1)),
]
REFUSED: list[Any] = [
    *(bytearray(b"x"), memoryview(b"x"), msgpack.ExtType(7, bytes(16)), msgpack.Timestamp(1), 1j, range(2), slice(1)),
    *(Fraction(1, 3), PurePath("a"), array.array("b"), ..., int, "\ud800", IntEnum("Loose", "A").A),
    *(subclass(kind)() for kind in (int, float, str, bytes, bytearray, Decimal, timedelta, time)),
    *(subclass(date)(2026, 1, 1), subclass(datetime)(2026, 1, 1), subclass(UUID)(int=1)),
    *(datetime(2026, 1, 1, tzinfo=Offset()), time(tzinfo=Offset()), datetime(2026, 3, 29, 2, 30, tzinfo=BERLIN)),
    datetime(2026, 1, 1, tzinfo=subclass(ZoneInfo)("Europe/Berlin")),
]
Wrapper = Callable[[Any], Any]
KEPT_WRAPPERS: list[Wrapper] = [
    *(lambda one: [0, one], lambda one: (one,), lambda one: {"a": one}, lambda one: {one: 1}, lambda one: {one}),
    *(lambda one: frozenset([one]), lambda one: deque([one], 3), lambda one: OrderedDict(b=one, a=0), Box, Tray),
    *(lambda one: Counter({one: -1}), lambda one: [*range(300), one]),
]
REFUSED_WRAPPERS: list[Wrapper] = [
    *(lambda one, kind=kind: subclass(kind)([one]) for kind in (list, tuple, set, frozenset, deque)),
    *(lambda one, kind=kind: subclass(kind)(a=one) for kind in (dict, OrderedDict, Counter)),
    *(lambda one, kind=kind: kind({"a": one}) for kind in (MappingProxyType, ChainMap, UserDict, SimpleNamespace)),
    *(lambda one: defaultdict(int, a=one), namedtuple("Single", "a"), subclass(Box), lambda one: {1: one}.values()),
    *([lambda one: FROZENDICT(a=one), lambda one: subclass(FROZENDICT)(a=one)] if FROZENDICT else []),
]


def make_value(seed: int) -> tuple[Any, bool]:
    """Return a new value, and whether geraft must keep it. The first seeds give each leaf and wrapper by itself."""
    rng, leaves = Random(seed), KEPT + REFUSED
    if seed < len(leaves):
        return leaves[seed], seed < len(KEPT)
    if seed < len(leaves) + len(REFUSED_WRAPPERS):
        return REFUSED_WRAPPERS[seed - len(leaves)](1), False
    is_kept = rng.random() < 0.75
    value = rng.choice(KEPT if is_kept else REFUSED)
    for _ in range(rng.randint(1, 4)):
        wrappers = KEPT_WRAPPERS if rng.random() < 0.9 else REFUSED_WRAPPERS
        try:
            value = rng.choice(wrappers)(value)
        except TypeError:  # it is unhashable
            continue
        is_kept &= wrappers is KEPT_WRAPPERS
    return value, is_kept


def exactly(value: Any) -> Any:
    """Return all that a program can observe of a value, as == ignores types, zones and folds."""
    kind = value.__class__
    if isinstance(value, dict):
        return kind, [(exactly(key), exactly(part)) for key, part in value.items()]
    if isinstance(value, list | tuple | deque | set | frozenset):
        return kind, getattr(value, "maxlen", None), list(map(exactly, value))
    if isinstance(value, Box | Tray):
        return kind, exactly(value.content)
    return kind, repr(value), type(getattr(value, "tzinfo", None))


class Store(Structures):
    def __init__(self) -> None:
        super().__init__()
        self.value: Any = None
        self.values: list[Any] = [None]

    @geraft.command
    def put(self, value: Any) -> None:
        self.value = value

    @geraft.command
    def put_attribute(self, seed: int) -> None:
        self.value = make_value(seed)[0]

    @geraft.command
    def put_item(self, seed: int) -> None:
        self.values.append(make_value(seed)[0])

    @geraft.command
    def put_into_structure(self, seed: int) -> None:
        self.dict("values")["own"] = [make_value(seed)[0]]

    @geraft.command
    def change_in_structure(self, seed: int) -> None:
        self.dict("values")["own"][0] = make_value(seed)[0]

    @geraft.command
    def command_result(self, seed: int) -> Any:
        return make_value(seed)[0]

    @geraft.query
    def query_result(self, seed: int) -> Any:
        return make_value(seed)[0]

    @geraft.query
    def attributes(self) -> Any:
        return self.value, self.values[-1]


def own_value(store: Any) -> Any:
    return store.dict("values")["own"][0]


WAYS: dict[str, tuple[Callable[[Any, int], Any], Callable[[Any], Any], type[Exception]]] = {
    "argument": (lambda store, seed: store.put(make_value(seed)[0]), lambda one: one.attributes()[0], ArgumentRefused),
    "attribute": (lambda store, seed: store.put_attribute(seed), lambda one: one.attributes()[0], CommandFailed),
    "item": (lambda store, seed: store.put_item(seed), lambda one: one.attributes()[1], CommandFailed),
    "structure": (
        lambda store, seed: store.dict("values").set("own", [make_value(seed)[0]]),
        own_value,
        ArgumentRefused,
    ),
    "structure in a command": (lambda store, seed: store.put_into_structure(seed), own_value, CommandFailed),
    "structure in place": (lambda store, seed: store.change_in_structure(seed), own_value, CommandFailed),
}
"""For each way to store a value: the write, the read, and the error of a refusal."""
SEEDS = range(400)


@pytest.mark.parametrize("way", WAYS)
def test_stored_value_comes_back_or_changes_nothing(way: str) -> None:
    write, read, refusal = WAYS[way]
    cluster = MemoryCluster(Store)
    store = cluster.object()
    store.dict("values")["own"] = [None]
    expected = exactly(None)
    for seed in SEEDS:
        value, is_kept = make_value(seed)
        try:
            write(store, seed)
        except refusal:
            assert not is_kept, f"seed {seed}"
        else:
            assert is_kept, f"seed {seed}"
            expected = exactly(value)
        assert exactly(read(store)) == expected, f"seed {seed}"
        if way != "item" or seed % 20 == 0:
            cluster.app.restore(cluster.app.snapshot())
            cluster.app.feature_level_raised(FEATURE_LEVEL)
            assert exactly(read(store)) == expected, f"seed {seed}, after a snapshot"


@pytest.mark.parametrize("method", ["command_result", "query_result"])
def test_result_comes_back_or_raises(method: str) -> None:
    call = getattr(MemoryCluster(Store).object(), method)
    for seed in SEEDS:
        value, is_kept = make_value(seed)
        try:
            result = call(seed)
        except AnswerLost:
            assert not is_kept, f"seed {seed}"
        else:
            assert is_kept and exactly(result) == exactly(value), f"seed {seed}"


@pytest.mark.parametrize("is_structure", [False, True])
def test_initial_value_comes_back_or_the_class_is_refused(is_structure: bool) -> None:
    class Filled(Store):
        def __init__(self) -> None:
            super().__init__()
            if is_structure:
                self.dict("values")["own"] = [make_value(seed)[0]]
            else:
                self.value = make_value(seed)[0]

    for seed in SEEDS[::2]:
        value, is_kept = make_value(seed)
        try:
            ObjectApp(Filled)
        except ConfigError:
            assert not is_kept, f"seed {seed}"
            continue
        store = MemoryCluster(Filled).object()
        store.command_result(0)
        found = own_value(store) if is_structure else store.attributes()[0]
        assert is_kept and exactly(found) == exactly(value), f"seed {seed}"


def test_keys_of_a_structure_come_back_or_are_refused() -> None:
    store = MemoryCluster(Structures).object()
    for seed in SEEDS:
        key, is_kept = make_value(seed)
        try:
            hash(key)
        except TypeError:
            continue
        keys = store.dict(f"keys {seed}")
        try:
            keys[key] = 1
        except ArgumentRefused:
            assert not is_kept and not keys, f"seed {seed}"
        else:
            assert is_kept and keys[key] == 1 and list(map(exactly, keys)) == [exactly(key)], f"seed {seed}"
