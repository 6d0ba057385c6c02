"""Rule 20: a replay may return list(a_set) in another order, but no other result."""

from __future__ import annotations

from typing import Any
from zlib import crc32

import msgpack
import pytest

import geraft
from geraft.errors import ClassEdited, CommandFailed
from geraft.objects.app import ObjectApp
from geraft.objects.calls import pack_batch, pack_call, pack_value, seal_method
from geraft.testing.memory import MemoryCluster

NAMES = [f"user{number}" for number in range(1000)]
REFUSE = object()


def apply(results: list[Any], record: bytes = b"", *, is_stored: bool = False) -> bytes:
    """Apply one entry whose calls have these results, and return its record. record: that of the first run."""

    class Echo(geraft.ReplicatedObject):
        @geraft.command
        def get(self, place: int) -> Any:
            if results[place] is REFUSE:
                raise geraft.Refused("no")
            self.stored = results[place] if is_stored else None
            return results[place]

    app, method = ObjectApp(Echo), Echo._geraft_methods["get"]
    if record:
        app._geraft_expect([record], 1, "store", is_alone=True)
    calls = [pack_call(seal_method("Echo", method), method, [place]) for place in range(len(results))]
    app._geraft_begin_batch()
    app.process_write(pack_batch(calls) if len(calls) > 1 else calls[0], 1)
    return app._geraft_end_batch(1)[0]


@pytest.mark.parametrize(
    ("first", "again"),
    [
        ([NAMES], [NAMES[::-1]]),
        ([[1, None, ("a", 2)]], [[("a", 2), 1, None]]),
        ([{"tags": (2, ["a", "b"])}], [{"tags": (2, ["b", "a"])}]),
        ([1, ["a", "b"], REFUSE, None, ["c", "d"], 2], [1, ["b", "a"], REFUSE, None, ["d", "c"], 2]),
    ],
)
def test_listed_set_may_have_another_order(first: list[Any], again: list[Any]) -> None:
    apply(again, apply(first))


@pytest.mark.parametrize(
    ("first", "again"),
    [
        ([["a", "b"]], [["a", "c"]]),
        ([NAMES], [NAMES[1:]]),
        ([[95, 105]], [[96, 104]]),
        ([[1, 1, 2]], [[1, 2, 1]]),
        ([[[1], [2]]], [[[2], [1]]]),
        ([(1, 2)], [(2, 1)]),
        ([{"ann": 1, "bob": 2}], [{"ann": 2, "bob": 1}]),
        ([["12"]], [["21"]]),
        (["12", [1, 2]], ["21", [1, 2]]),
        ([[1, 2], "12"], [[1, 2], "21"]),
        ([[1, 2], [3, 4]], [[3, 4], [1, 2]]),
        ([[1, 2], REFUSE, None], [[1, 2], None, REFUSE]),
        ([(1, 2), REFUSE], [(2, 1), REFUSE]),
        ([[*range(10_000)]], [[*range(10_000)][::-1]]),
    ],
)
def test_rule_20_other_differences_stop_the_replay(first: list[Any], again: list[Any]) -> None:
    with pytest.raises(ClassEdited, match="returns another result"):
        apply(again, apply(first))


def test_rule_20_order_of_a_stored_list_is_compared() -> None:
    with pytest.raises(ClassEdited, match="another value in the attribute stored"):
        apply([["b", "a"]], apply([["a", "b"]], is_stored=True), is_stored=True)


@pytest.mark.parametrize("results", [[["a", "b"]], [["a", "b"], 7, ["c"]]])
def test_record_is_compatible_with_release_0_4(results: list[Any]) -> None:
    checksum = crc32(b"".join(map(pack_value, results)))
    assert msgpack.unpackb(apply(results), strict_map_key=False)[0][1] == checksum
    record = msgpack.packb([{1: checksum}, {}])
    apply(results, record)
    with pytest.raises(ClassEdited):
        apply([["a", "c"], *results[1:]], record)


def test_stored_unordered_checksum_stays_valid() -> None:
    apply([["b", "a"]], bytes.fromhex("928201ceb2668778cf8000000000000001ce1d88683b80"))


def test_undo_may_list_a_set_in_another_order() -> None:
    class Seats(geraft.ReplicatedObject):
        def __init__(self) -> None:
            self.free = set(range(100))

        @geraft.command
        def take(self, seats: list[int]) -> list[int]:
            for seat in seats:
                self.free.remove(seat)
            return list(self.free)

    seats = MemoryCluster(Seats).object()
    seats.take([seat for seat in range(100) if seat not in (1, 2, 64)])  # a copy of this set has a smaller table
    assert seats.take([2]) == [1, 64]
    with pytest.raises(CommandFailed):
        seats.take([2])
    assert seats.take([]) == [64, 1]
