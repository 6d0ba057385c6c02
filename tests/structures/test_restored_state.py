"""A node that starts from a snapshot has the state, the hash and the answers of one that was never interrupted."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import IntEnum, StrEnum
from math import nan
from typing import Any

import pytest

import geraft
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import Refused
from geraft.objects.app import ObjectApp
from geraft.objects.bounded import EQUAL_HASHES_MAX
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster

pytestmark = pytest.mark.slow

EAST = timezone(timedelta(hours=2))


@geraft.register_type(name="restored.Size")
class Size(IntEnum):
    SEVEN = 7


@geraft.register_type(name="restored.Color")
class Color(StrEnum):
    RED = "red"


@geraft.register_type(name="restored.Customer")
@dataclass(frozen=True)
class Customer:
    number: int
    note: str = field(compare=False)


EQUAL_KEYS = {
    "float": (7, 7.0),
    "bool": (1, True),
    "zero": (0.0, -0.0),
    "decimal": (Decimal("1.10"), Decimal("1.1")),
    "decimal and float": (Decimal("1.5"), 1.5),
    "large": (10**30 + 1, Decimal(10**30 + 1)),
    "huge": (10**4400, Decimal("1e4400")),
    "tuple": ((1, "a"), (1.0, "a")),
    "frozenset": (frozenset({1, 2}), frozenset({1.0, 2})),
    "datetime": (datetime(2026, 1, 1, 10, tzinfo=UTC), datetime(2026, 1, 1, 12, tzinfo=EAST)),
    "fold": (datetime(2026, 1, 1), datetime(2026, 1, 1, fold=1)),
    "time": (time(10, tzinfo=UTC), time(12, tzinfo=EAST)),
    "int enum": (7, Size.SEVEN),
    "str enum": ("red", Color.RED),
    "dataclass": (Customer(1, "first"), Customer(1, "second")),
}
LEVELS = range(1, FEATURE_LEVEL + 1)


def restart(cluster: MemoryCluster[Any]) -> MemoryCluster[Any]:
    """Return a cluster that continues from a snapshot of this one."""
    level = cluster.status().feature_level
    restored = MemoryCluster(cluster.app.kind, feature_level=level)
    restored.app.restore(cluster.app.snapshot())
    restored.app.feature_level_raised(level)
    restored.index, restored.seconds = cluster.index, cluster.seconds
    return restored


def test_scheduled_job_has_the_same_hash_after_a_restart(cluster: Any, store: Structures) -> None:
    store.once_begin("report")
    assert restart(cluster).app.state_hash(0, True) == cluster.app.state_hash(0, True)


@pytest.mark.parametrize("kind", ["dict", "cache", "set", "sorted_set"])
@pytest.mark.parametrize("keys", EQUAL_KEYS)
def test_hash_does_not_depend_on_which_of_two_equal_keys_a_command_names(kind: str, keys: str) -> None:
    for first, second in (EQUAL_KEYS[keys], EQUAL_KEYS[keys][::-1]):
        cluster = MemoryCluster(Structures)
        structure = getattr(cluster.object(), kind)("x")
        write: Callable[[Any, int], None] = {
            "set": lambda key, _: structure.add(key),  # noqa: B023
            "cache": getattr(structure, "set", None),
        }.get(kind) or structure.__setitem__
        write("other", 0)
        write(first, 1)
        cluster.app.state_hash(0, False)
        write(second, 2)
        incremental = cluster.app.state_hash(0, False)
        assert incremental == restart(cluster).app.state_hash(0, True)


def test_different_keys_have_different_hashes() -> None:
    keys = [1, 2, 2**63, 2**63 + 1, 1.5, "1", b"1", None, (1,), (2,), frozenset({1}), frozenset({2}), time(1), time(2)]
    keys += [datetime(2026, 1, day, tzinfo=zone) for day in (1, 2) for zone in (None, UTC)]
    keys += [Customer(1, ""), Customer(2, ""), timedelta(1), timedelta(2)]
    hashes = set()
    for key in keys:
        cluster = MemoryCluster(Structures)
        cluster.object().set("x").add(key)
        hashes.add(cluster.app.state_hash(0, True))
    assert len(hashes) == len(keys)


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("keys", [name for name in EQUAL_KEYS if name != "huge"])
def test_sorted_set_has_the_member_as_it_was_written_last(level: int, keys: str) -> None:
    for first, second in (EQUAL_KEYS[keys], EQUAL_KEYS[keys][::-1]):
        cluster = MemoryCluster(Structures, feature_level=level)
        points = cluster.object().sorted_set("points")
        points.update({first: 10, 8: 10, "text": 10})
        points[second] = 10
        assert repr((second, 10)) in repr(points.slice())
        assert repr(restart(cluster).object().sorted_set("points").slice()) == repr(points.slice())


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("key", [nan, (1, nan), Decimal("NaN")], ids=repr)
def test_key_that_does_not_equal_itself_expires(level: int, key: Any) -> None:
    running = MemoryCluster(Structures, feature_level=level)
    codes = running.object().dict("codes")
    codes["stays"] = 0
    codes.set("expires", 1, ttl_seconds=10)
    codes.set(key, 2, ttl_seconds=5)
    codes.set(key, 3, ttl_seconds=5)
    clusters = running, restart(running)
    for cluster in clusters:
        assert cluster.object().dict("codes").popitem()[1] == 3
        cluster.pass_time(10)
        assert cluster.object().dict("codes").copy() == {"stays": 0}
    assert clusters[0].app.snapshot() == clusters[1].app.snapshot()


def test_limit_of_equal_hashes_does_not_depend_on_the_size_of_the_table() -> None:
    """Python may compare a key twice in one look-up, and a restored dict has another table than the running one."""
    for start in range(1, 9):
        cluster = MemoryCluster(Structures)
        numbers = cluster.object().dict("numbers")
        keys = [start * 1_000_003**3 + count * (2**61 - 1) for count in range(10, 12 + EQUAL_HASHES_MAX)]
        for key in keys[:-1]:
            numbers[key] = 1
        with pytest.raises(Refused, match="other keys with the hash"):
            numbers[keys[-1]] = 1


class Seeded(Structures):
    def __init__(self) -> None:
        super().__init__()
        self.invitation = "welcome"
        self.queue_put("setup", ["first task"])
        self.dict("prices")["tea"] = 3
        self.dict("stock")["tea"] = 5

    @geraft.command
    def use_invitation(self) -> str | None:
        return vars(self).pop("invitation", None)


class SeededLater(Seeded, name="Seeded"):
    def __init__(self) -> None:
        super().__init__()
        self.dict("added later")["key"] = 1


def test_deleted_initial_state_stays_deleted() -> None:
    running = MemoryCluster(Seeded)
    shop = running.object()
    assert shop.use_invitation() == "welcome"
    assert shop.delete("setup") and shop.delete("prices")
    shop.dict("prices")["coffee"] = 4
    restored = restart(restart(running))
    assert restored.app.snapshot() == running.app.snapshot()
    assert restored.object().names() == {"prices": "dict", "stock": "dict"}
    assert restored.object().use_invitation() is None


def test_structure_that_a_newer_class_begins_with_is_added_to_an_older_snapshot() -> None:
    older, newer = MemoryCluster(Seeded), MemoryCluster(SeededLater)
    older.object().delete("setup")
    newer.app.restore(older.app.snapshot())
    assert list(newer.object().names()) == ["added later", "prices", "stock"]


def test_hashes_are_not_compared_with_those_of_earlier_releases() -> None:
    """Those had version 1, or that of the subclass, and hashed equal states differently."""

    class Second(Structures):
        state_hash_version = 2

    class OfSecond(Second):
        pass

    class Versioned:
        state_hash_version = 3

    class Third(Structures, Versioned):
        pass

    plain, seeded, second, of_second, third = (
        ObjectApp(kind).state_hash_version for kind in (Structures, Seeded, Second, OfSecond, Third)
    )
    assert (plain, second) == (seeded, of_second)
    assert len({1, 2, 3, plain, second, third}) == 6
