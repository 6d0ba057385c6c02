"""Encoding of the values of replicated objects: values are restored unchanged, and no bytes do harm."""

from __future__ import annotations

import gc
import string
import subprocess
import sys
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag, IntEnum
from functools import cached_property
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from geraft import register_type
from geraft.errors import ConfigError
from geraft.objects import registry, values
from geraft.objects.values import (
    ClassMismatch,
    Malformed,
    Unserializable,
    is_too_deep,
    may_be_deep,
    pack,
    pack_plain,
    seal,
    unpack,
)

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Generating overly large repr")]

ROOT = Path(__file__).resolve().parent.parent.parent


@register_type
class Color(Enum):
    RED = "r"
    GREEN = "g"


@register_type
class Size(IntEnum):
    SMALL = 1
    LARGE = 2


@register_type
class Rights(Flag):
    READ = 1
    WRITE = 2


@register_type
@dataclass(frozen=True)
class Money:
    cents: int
    currency: str = "EUR"

    @cached_property
    def units(self) -> float:
        return self.cents / 100


@register_type
@dataclass(slots=True)
class Depositor:
    owner: str
    money: Money
    tags: set[str] = field(default_factory=set)


offsets = st.integers(-1439, 1439).map(lambda minutes: timezone(timedelta(minutes=minutes)))
zones = st.none() | offsets | st.just(timezone(timedelta(hours=1), "CET"))
keys = (
    st.none()
    | st.booleans()
    | st.integers(-(2**200), 2**200)
    | st.floats(allow_nan=False)
    | st.text()
    | st.binary()
    | st.decimals(allow_nan=False)
    | st.datetimes(timezones=zones)
    | st.dates()
    | st.times(timezones=zones)
    | st.timedeltas()
    | st.uuids()
    | st.sampled_from([*Color, *Size, *Rights, Rights.READ | Rights.WRITE])
    | st.builds(Money, st.integers(), st.text())
)
hashables = st.recursive(keys, lambda inner: st.lists(inner, max_size=3).map(tuple) | st.frozensets(inner, max_size=3))
anything = st.recursive(
    hashables,
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(hashables, inner, max_size=4)
        | st.sets(hashables, max_size=4)
        | st.lists(inner, max_size=4).map(lambda items: deque(items, 9))
        | st.dictionaries(st.text(), inner, max_size=3).map(OrderedDict)
        | st.lists(st.text(), max_size=4).map(Counter)
        | st.builds(Depositor, st.text(), st.builds(Money, st.integers()), st.sets(st.text(), max_size=3))
    ),
    max_leaves=12,
)


def types_in(value: Any) -> Any:
    """Return the value with the types of all its parts, as 1, True and 1.0 are equal."""
    parts = value.items() if isinstance(value, dict) else values.parts_of(value)
    inner = [types_in(part) for part in parts]
    return type(value), sorted(inner, key=repr) if isinstance(value, set | frozenset) else inner


@given(anything)
def test_values_are_restored_unchanged(value: Any) -> None:
    packed = pack(value)
    again = unpack(packed)
    assert again == value
    assert types_in(again) == types_in(value)
    assert pack(again) == packed


def test_datetime_keeps_its_zone_and_its_fold() -> None:
    moment = datetime(2026, 7, 1, 12, tzinfo=ZoneInfo("Europe/Berlin"))
    again = unpack(pack(moment))
    assert again == moment
    assert again.tzinfo is moment.tzinfo
    assert unpack(pack(datetime(2026, 10, 25, 2, 30, fold=1))).fold == 1
    assert unpack(pack(datetime(2026, 7, 1, tzinfo=UTC))).tzinfo is UTC


@given(st.lists(st.one_of(st.none(), st.booleans(), st.integers(), st.floats(), st.text(), st.binary())))
def test_pack_plain_gives_the_same_bytes_as_pack(plain: list[Any]) -> None:
    assert pack_plain(plain) == pack(plain)


def test_packing_is_safe_during_garbage_collection() -> None:
    """A value without an encoding raises in the middle of the packing, and the exception may start a garbage
    collection."""
    packed: list[bytes] = []

    class Garbage:
        def __init__(self) -> None:
            self.itself = self

        def __del__(self) -> None:
            packed.append(pack_plain(["bob", 5]))

    before = gc.get_threshold()
    gc.set_threshold(1)
    try:
        for _ in range(100):
            Garbage()
            assert pack_plain(["ann", 2**70]) == pack(["ann", 2**70])
    finally:
        gc.set_threshold(*before)
    assert set(packed) == {pack(["bob", 5])}


def test_the_same_value_gives_the_same_bytes_in_every_process() -> None:
    script = (
        "from geraft.objects.values import pack; from uuid import UUID; from decimal import Decimal, getcontext;"
        "getcontext().capitals = 0;"
        "print(pack([{'b', 'a', 'c', ('d', 1), 2.5}, {'x': frozenset('hello')}, Decimal('1E+9'), UUID(int=7)]).hex())"
    )
    seen = {
        subprocess.run(
            [sys.executable, "-c", script],
            env={"PYTHONPATH": str(ROOT), "PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("0", "1", "77")
    }
    assert len(seen) == 1


class Text(str):
    pass


Point = namedtuple("Point", "x y")


@dataclass
class Unregistered:
    x: int = 1


class Loose(Enum):
    A = 1


@register_type
@dataclass
class Sloppy:
    x: int

    def __post_init__(self) -> None:
        self.twice = 2 * self.x


HIMSELF: list[Any] = []
HIMSELF.append(HIMSELF)


@pytest.mark.parametrize(
    ("value", "says"),
    [
        (object(), "what can: None, bool"),
        ((part for part in "ab"), "the type generator"),
        (Text("x"), r"pass str\(value\)"),
        (defaultdict(int), r"pass dict\(value\)"),
        (Point(1, 2), "make it a dataclass"),
        (Unregistered(), "register_type"),
        (Loose.A, "register_type"),
        (Sloppy(1), "Sloppy.twice is no field"),
        ("\ud800", "surrogates"),
        (HIMSELF, "holds itself"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_unserializable_value_is_refused_with_advice(value: Any, says: str) -> None:
    for whole in (value, [value], {"key": (1, value)}):
        with pytest.raises(Unserializable, match=says):
            pack(whole)
    assert unpack(pack({"still": "well"})) == {"still": "well"}


def nested(depth: int, around: Any) -> Any:
    value: Any = 1
    for _ in range(depth):
        value = around(value)
    return value


@pytest.mark.parametrize("around", [lambda v: [v], lambda v: {1: v}, lambda v: (v,)], ids=["list", "dict", "tuple"])
def test_nesting_depth_is_independent_of_size(around: Any) -> None:
    flat = [[number] for number in range(500)]
    assert may_be_deep(pack(flat)) and not is_too_deep(flat)
    shallow = nested(30, around)
    assert not may_be_deep(pack(shallow)) and not is_too_deep(shallow)
    with pytest.raises(Unserializable):
        deep = nested(values.DEPTH_MAX + 5, around)
        if may_be_deep(pack(deep)) and is_too_deep(deep):
            raise Unserializable


# Hostile bytes -------------------------------------------------------------------------------------------------------


def reads_or_refuses(packed: bytes) -> None:
    """Check that the result is a value that can be stored, or the error Malformed."""
    try:
        value = unpack(packed)
    except Malformed:
        return
    if not (may_be_deep(packed) and is_too_deep(value)):
        try:
            pack(value)
        except Unserializable as error:
            assert "surrogates" not in str(error)


@given(st.binary(max_size=200))
@example(b"\x91" * 2000 + b"\x01")
@example(b"\xdd\xff\xff\xff\xff")
@example(b"\xc9\xff\xff\xff\xff\x10")
@example(b"\xd6\xff\x00\x00\x00\x01")  # a timestamp type of MessagePack itself
@example(b"\x81\x90\x01")  # a list as a key
@example(b"\xc7\x03\x06nan")
@example(b"\xc7\x04\x061_00")
@settings(max_examples=500)
def test_random_bytes_are_decoded_or_refused(packed: bytes) -> None:
    reads_or_refuses(packed)


@given(anything, st.data())
@settings(max_examples=500)
def test_mutated_bytes_are_decoded_or_refused(value: Any, data: st.DataObject) -> None:
    """ClassMismatch is not allowed either, as a node would wait for a newer class: names have a checksum."""
    packed = bytearray(pack(value))
    for _ in range(data.draw(st.integers(1, 3))):
        packed[data.draw(st.integers(0, len(packed) - 1))] = data.draw(st.integers(0, 255))
    reads_or_refuses(bytes(packed))
    reads_or_refuses(bytes(packed[: data.draw(st.integers(0, len(packed)))]))


def test_nesting_of_extensions_is_limited() -> None:
    packed = b"\x01"
    for _ in range(500):
        packed = b"\xc9" + (len(packed) + 1).to_bytes(4, "big") + b"\x10\x91" + packed
    with pytest.raises(Malformed):
        unpack(packed)


# Classes that change -------------------------------------------------------------------------------------------------


def forget(name: str) -> None:
    """Remove the class, as in a process that has not loaded its module."""
    kind = registry.by_name.pop(name).kind
    registry.by_kind.pop(kind)
    registry.with_factories.pop(name, None)
    values.decoded_members.clear()
    values.decoded_schemas.clear()


def test_class_that_is_registered_again_replaces_the_earlier_one() -> None:
    def run_cell() -> tuple[Any, Any]:
        @register_type(name="cell state")
        class State(Enum):
            PAID = 1

        @register_type(name="cell order")
        @dataclass
        class Order:
            cents: int = 5

        return State.PAID, Order()

    earlier = run_cell()
    packed = pack(earlier)
    assert unpack(packed) == earlier
    unused = run_cell()
    present = run_cell()
    assert pack(unused) == packed
    assert unpack(packed) == present != earlier
    forget("cell state")
    forget("cell order")


def test_unregistered_class_is_distinguished_from_corrupt_bytes() -> None:
    @register_type(name="passing")
    class Passing(Enum):
        ONE = 1

    @register_type(name="transient")
    @dataclass
    class Transient:
        x: int = 1

    both = [pack(Passing.ONE), pack(Transient())]
    forget("passing")
    forget("transient")
    for packed in both:
        with pytest.raises(ClassMismatch, match="not registered here"):
            unpack(packed)


def test_dataclass_fields_can_be_added_and_removed() -> None:
    @register_type(name="person")
    @dataclass
    class Person:
        name: str

    old = pack(Person("ann"))
    forget("person")

    @register_type(name="person")
    @dataclass
    class WithAge:
        age: int = 0
        name: str = ""
        tags: list[str] = field(default_factory=list)

    assert [unpack(old) for _ in range(2)] == [WithAge(0, "ann", [])] * 2
    newer = pack(WithAge(3, "bob"))
    forget("person")
    register_type(name="person")(Person)
    with pytest.raises(ClassMismatch, match=r"person\.age is not known here"):
        unpack(newer)
    forget("person")

    @register_type(name="person")
    @dataclass
    class WithoutDefault:
        name: str
        age: int

    with pytest.raises(ClassMismatch, match="give it a default"):
        unpack(old)


def test_registered_name_belongs_to_one_class() -> None:
    @dataclass
    class Another:
        x: int

    with pytest.raises(ConfigError, match="register_type\\(name="):
        register_type(name="Money")(Another)
    for wrong in (str, 7, lambda: None):
        with pytest.raises(ConfigError, match="takes a dataclass or an enum"):
            register_type(wrong)  # type: ignore[call-overload]


@given(st.lists(st.text(string.printable) | st.integers(0, 9), min_size=1, max_size=5))
def test_sealed_names(names: list[str | int]) -> None:
    assert values.unseal(seal(*names)) == names
    with pytest.raises(Malformed):
        values.unseal(seal(*names)[:-1] + b"\xc1")


def test_plain_dates() -> None:
    assert unpack(pack([date(1, 1, 1), time(23, 59), Decimal("-0.0")])) == [
        date(1, 1, 1),
        time(23, 59),
        Decimal("-0.0"),
    ]


def test_msgpack_without_buf_size_is_named_at_the_import() -> None:
    program = """
import msgpack
packer = msgpack.Packer
msgpack.version, msgpack.Packer = (1, 0, 8), lambda: packer()
from geraft.structures import Structures
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "is too old for geraft" in done.stderr.splitlines()[-1]
