"""Limits for the cost of decoding a call: costly messages are refused, the same on every node."""

from __future__ import annotations

import sys
from collections import Counter, OrderedDict, deque
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest

import geraft
from geraft import ReplicatedObject
from geraft.errors import ArgumentRefused, ReadFailed, Refused
from geraft.objects.app import ObjectApp
from geraft.objects.bounded import BoundedReader, TooCostly, check_lengths
from geraft.objects.calls import describe_call, pack_batch, read_answer, seal_method
from geraft.objects.history import method_calls
from geraft.objects.state_machine.dispatcher import ANSWERS_BYTES_MAX
from geraft.objects.values import Malformed, pack
from geraft.testing.memory import MemoryCluster

pytestmark = pytest.mark.slow

MODULUS = sys.hash_info.modulus
EQUAL = [number * MODULUS for number in range(1, 500)]
"""Integers with the hash 0."""
MIB = 1024 * 1024


class Shelf(ReplicatedObject):
    def __init__(self) -> None:
        self.held: list[Any] = []

    @geraft.command
    def put(self, value: Any) -> int:
        self.held.append(value)
        return len(self.held)

    @geraft.command
    def last(self) -> Any:
        return self.held[-1]

    @geraft.command
    def fail(self) -> None:
        raise KeyError("x")

    @geraft.query
    def has(self, value: Any) -> bool:
        return value in self.held


def call(name: str, *arguments: Any) -> bytes:
    return pack([seal_method("Shelf", Shelf._geraft_methods[name]), *arguments])


def app_for_old_calls() -> ObjectApp:
    app = ObjectApp(Shelf)
    app.accept_old_calls()
    return app


COSTLY = {
    "dict": dict.fromkeys(EQUAL, 0),
    "set": set(EQUAL),
    "frozenset": frozenset(EQUAL),
    "ordered dict": OrderedDict.fromkeys(EQUAL, 0),
    "counter": Counter(EQUAL),
    "tuples": {(one, 5): 0 for one in EQUAL},
    "UUIDs": {UUID(int=one) for one in EQUAL},
    "decimals": {Decimal(one) for one in EQUAL},
    "in a list in a tuple": ([{"a": set(EQUAL)}],),
    "integer": 1 << 100_000,
}


@pytest.mark.parametrize("name", COSTLY)
def test_quadratic_arguments_are_refused_from_feature_level_2_on(name: str) -> None:
    app = app_for_old_calls()
    command = call("put", COSTLY[name])
    assert read_answer(app.process_write(command, 1)) == 1, "as all releases do it before"
    app.feature_level_raised(2)
    with pytest.raises(Refused, match="a call can't have"):
        app.process_write(command, 2)
    assert read_answer(app.process_write(call("put", 0), 3)) == 2
    with pytest.raises(ReadFailed):
        app.process_read(call("has", COSTLY[name]))


@pytest.mark.parametrize("name", COSTLY)
def test_leader_does_not_run_a_call_with_quadratic_arguments(name: str) -> None:
    cluster = MemoryCluster(Shelf)
    with pytest.raises(Refused, match=r"one hash|an integer of more"):
        cluster.apply(call("put", COSTLY[name]))
    assert cluster.object().put(0) == 1


def test_costly_arguments_are_refused_before_the_write() -> None:
    shelf = Shelf.over(MemoryCluster(Shelf))
    with pytest.raises(ArgumentRefused, match="one hash"):
        shelf.put({(one,): 0 for one in EQUAL})
    with pytest.raises(ArgumentRefused, match="one hash"):
        shelf.has([set(EQUAL)])


def test_refused_calls_in_the_log_do_not_slow_down_readers() -> None:
    command = call("put", set(EQUAL))
    assert describe_call(command) is None and method_calls(command) == []


def test_ordinary_values_pass_the_limits() -> None:
    values = [
        [(number, Decimal(number % 7), UUID(int=number)) for number in range(2000)],
        {(number, "a"): {number} for number in range(2000)},
        {number * 1000: None for number in range(-2000, 2000)},
        [Decimal("1.0"), Decimal("1.00"), 1, True] * 500,
        [deque([1], 5), Counter("abc"), OrderedDict(a=1), 1 << 8000] * 50,
    ]
    for value in values:
        assert BoundedReader().unpack(pack(value)) == value


@pytest.mark.parametrize("level", [1, 2])
@pytest.mark.parametrize("wrong", [b"\x91" * 100_000 + b"\xc0", b"\xdd\x00\xff\xff\xff" * 1000, b"\xff" * 5000, b""])
def test_invalid_calls_of_any_size_are_refused(level: int, wrong: bytes) -> None:
    app = app_for_old_calls()
    app.feature_level_raised(level)
    with pytest.raises(Refused, match="no command of a Shelf"):
        app.process_write(wrong, 1)


def test_announced_lengths_are_verified_before_allocation() -> None:
    announced = (b"\xdd" + (8 * MIB).to_bytes(4, "big")) * 500
    for read in (check_lengths, BoundedReader().unpack):
        with pytest.raises(Malformed):
            read(announced + bytes(MIB))
    check_lengths(pack(["x" * MIB, {"a": [1, 2]}]))


@pytest.mark.extended
def test_number_of_containers_is_limited() -> None:
    for item in ([], {}, {"a": ()}):
        with pytest.raises(TooCostly, match="lists, dicts"):
            BoundedReader().unpack(pack([item] * 2_100_000))
    assert len(BoundedReader().unpack(pack([[]] * 1_900_000))) == 1_900_000
    assert BoundedReader().unpack(pack([b"\x90" * 3_000_000])) == [b"\x90" * 3_000_000]


def test_results_of_a_batch_have_a_size_limit() -> None:
    app = app_for_old_calls()
    app.feature_level_raised(2)
    app.process_write(call("put", "x" * MIB), 1)
    outcomes = read_answer(app.process_write(pack_batch([call("last")] * 100), 2))
    given = [one for one in outcomes if isinstance(one, str)]
    assert len(given) == ANSWERS_BYTES_MAX // MIB and "answers of calls made at once" in str(outcomes[-1])


def test_replay_applies_the_rules_of_the_feature_level_of_each_entry() -> None:
    """To undo a failed command, the state is restored from its last copy, and later commands are repeated."""
    app = app_for_old_calls()
    app.process_write(call("put", set(EQUAL)), 1)
    app.feature_level_raised(2)
    app.process_write(call("put", 1), 2)
    for _ in "ab":
        with pytest.raises(geraft.errors.CommandFailed):
            read_answer(app.process_write(call("fail"), 3))
    assert read_answer(app.process_read(call("has", 1)))
    with pytest.raises(Refused):
        app.process_write(call("put", set(EQUAL)), 4)
    assert read_answer(app.process_write(call("put", 1), 5)) == 3
