"""Commands of a subclass share no value with the structures after they have ended, nor with a snapshot or hash."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timedelta
from math import nan
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from test_restored_state import LEVELS, restart

import geraft
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import ArgumentRefused, CommandFailed, Refused
from geraft.objects.values import pack, unpack
from geraft.structures import Structures
from geraft.structures.base import copies
from geraft.structures.base.pages import PAGE_BYTES
from geraft.testing.memory import MemoryCluster

pytestmark = pytest.mark.slow

Step = Callable[[Any], Any]

steps: list[Step] = []
"""What the commands and queries of Shop do, by number."""


class Shop(Structures):
    def __init__(self) -> None:
        super().__init__()
        self.kept: Any = []
        self.on_time = -1

    @geraft.command
    def run(self, number: int) -> Any:
        return steps[number](self)

    @geraft.query
    def ask(self, number: int) -> Any:
        return steps[number](self)

    def time_passed(self) -> None:
        super().time_passed()
        if self.on_time >= 0:
            steps[self.on_time](self)


def number_of(step: Step) -> int:
    steps.append(step)
    return len(steps) - 1


def run(cluster: MemoryCluster[Shop], step: Step) -> Any:
    return cluster.object().run(number_of(step))


def keep(shop: Any, value: Any) -> None:
    shop.kept = value


def filled(level: int) -> MemoryCluster[Shop]:
    """Return a cluster whose structures hold mutable values, and whose hash is updated incrementally."""
    cluster = MemoryCluster(Shop, feature_level=level)
    shop = cluster.object()
    shop.dict("d").update({"a": [0], "b": [0]})
    shop.cache("c").set("a", [0])
    shop.list("l").extend([[0], [0], [0]])
    shop.queue_put("q", [[0]])
    shop.claim("party", "p", b"claim", 60.0, False, 0, True, [0])
    shop.once_take("job", 0.0, b"claim", 60.0)
    cluster.app.state_hash(0, False)
    return cluster


def joined(snapshot: Any) -> bytes:
    """Return the snapshot of a copy, which is made at once below feature level 8, and else in pieces."""
    return snapshot if isinstance(snapshot, bytes) else b"".join(snapshot)


def structures_of(cluster: MemoryCluster[Shop]) -> bytes:
    held = cluster.app._live.state._held
    return pack({name: {k: v for k, v in sorted(vars(one).items()) if k[0] != "_"} for name, one in held.items()})


@pytest.fixture(autouse=True)
def without_copies_for_undo(monkeypatch: pytest.MonkeyPatch) -> None:
    """Snapshots begin only where a test begins them."""
    monkeypatch.setattr("geraft.objects.state_machine.copier.STEP_SECONDS", 60.0)


READS: dict[str, Step] = {
    "dict item": lambda shop: shop.dict("d")["a"],
    "dict get_many": lambda shop: shop.dict("d").get_many(["a"])["a"],
    "dict setdefault": lambda shop: shop.dict("d").setdefault("a", []),
    "dict pop": lambda shop: shop.dict("d").pop("a"),
    "dict popitem": lambda shop: shop.dict("d").popitem()[1],
    "command by name": lambda shop: shop.dict_get(key="a", name="d")[0],
    "cache get": lambda shop: shop.cache("c").get("a"),
    "list item": lambda shop: shop.list("l")[-1],
    "list slice": lambda shop: shop.list("l")[1:][0],
    "list pop": lambda shop: shop.list("l").pop(0),
    "list item that moves": lambda shop: (shop.list("l")[0], shop.list("l").reverse())[0],
    "message": lambda shop: shop.queue_take("q", b"claim", 60.0)[1],
    "member of a party": lambda shop: shop.claim_holders("party", "p")[0][0],
    "unfinished slots": lambda shop: shop.once_slots("job")[2],
}
WRITES: dict[str, Step] = {
    "dict item": lambda shop: shop.dict("d").set("new", {"inner": shop.kept}),
    "dict update": lambda shop: shop.dict("d").update(a=shop.kept),
    "dict setdefault": lambda shop: shop.dict("new").setdefault("a", shop.kept),
    "compare_and_set": lambda shop: shop.dict("d").compare_and_set("a", [0], shop.kept),
    "transaction": lambda shop: shop.transact(lambda one: (one.dict("d").set("a", shop.kept), one.put("q", shop.kept))),
    "cache set": lambda shop: shop.cache("c").set("a", (shop.kept,)),
    "cache add": lambda shop: shop.cache("c").add("new", shop.kept),
    "list append": lambda shop: shop.list("l").append(shop.kept),
    "list insert": lambda shop: shop.list("l").insert(1, shop.kept),
    "list item": lambda shop: shop.list("l").__setitem__(-2, shop.kept),
    "list slice": lambda shop: shop.list("l").__setitem__(slice(1), [shop.kept] * 2),
    "list replace": lambda shop: shop.list_replace("l", shop.list_length("l")[1], [shop.kept]),
    "list item that moves": lambda shop: (shop.list("l").append(shop.kept), shop.list("l").pop(0)),
    "message": lambda shop: shop.queue("q").put(shop.kept),
    "dead letter": lambda shop: (
        shop.queue("new").put(shop.kept),
        shop.queue_take("new", b"claim", 60.0, 1),
        shop.queue_give_back("new", b"claim"),
    ),
    "member of a party": lambda shop: shop.claim("party", "p", b"other", 60.0, False, 0, True, shop.kept),
}


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("large", [False, True])
def test_value_changed_in_place_changes_neither_snapshot_nor_hash_of_an_earlier_entry(
    level: int, read: str, large: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if large:
        monkeypatch.setattr("geraft.structures.base.snapshots.ITEMS", 0)
    cluster = filled(level)
    expected = cluster.app.snapshot()
    make = cluster.app.begin_snapshot()
    run(cluster, lambda shop: READS[read](shop).append(1))
    incremental = cluster.app.state_hash(0, False)
    assert joined(make()) == expected
    assert incremental == restart(cluster).app.state_hash(0, True)


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize(
    "share",
    [
        *(pytest.param(lambda shop, read=read: keep(shop, read(shop)), id=f"from {id}") for id, read in READS.items()),
        *(pytest.param(write, id=f"to {id}") for id, write in WRITES.items()),
    ],
)
def test_attribute_shares_no_value_with_a_structure(level: int, share: Step) -> None:
    cluster = filled(level)
    run(cluster, share)
    before = structures_of(cluster)
    run(cluster, lambda shop: shop.kept.append(1))
    assert structures_of(cluster) == before


@pytest.mark.parametrize("level", LEVELS)
def test_keys_and_structures_share_no_value(level: int) -> None:
    def share(shop: Shop) -> None:
        value = shop.dict("d")["a"]
        shop.dict("d")["b"] = value
        shop.list("l")[:] = [value, value]

    def book(shop: Shop) -> None:
        for structure, place in ((shop.dict("d"), "a"), (shop.list("l"), 0)):
            value = structure[place]
            value.append(1)
            structure[place] = value

    cluster = filled(level)
    run(cluster, share)
    run(cluster, book)
    shop = cluster.object()
    assert (shop.dict("d").copy(), shop.list("l").copy()) == ({"a": [0, 1], "b": [0]}, [[0, 1], [0]])


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("read", ["dict item", "cache get", "list item"])
def test_query_changes_a_copy(level: int, read: str) -> None:
    cluster = filled(level)
    before = structures_of(cluster)
    cluster.object().ask(number_of(lambda shop: READS[read](shop).append(1)))
    assert structures_of(cluster) == before


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("in_time_passed", [False, True])
def test_change_in_place_without_assignment_takes_effect(level: int, in_time_passed: bool) -> None:
    """Programs rely on such changes, and so do their stored logs."""

    def change(shop: Shop) -> None:
        first, second = shop.dict("d")["a"], shop.dict("d")["a"]
        first.append(1)
        second.append(2)
        shop.dict("d").setdefault("new", []).append(1)
        shop.cache("c").get("a").append(1)
        item = shop.list("l")[0]
        shop.list("l").insert(0, "first")
        item.append(1)
        shop.list("l")[1].append(2)
        stored: list[int] = []
        shop.dict("d")["b"] = stored
        shop.list("l").append(stored)
        shop.queue("new").put(stored)
        stored.append(1)
        shop.list("l")[-1].append(2)

    cluster = filled(level)
    if in_time_passed:
        run(cluster, lambda shop: setattr(shop, "on_time", number_of(change)))
        cluster.pass_time(1)
    else:
        run(cluster, change)
    shop = cluster.object()
    found = [shop.dict("d").copy(), shop.cache("c").get("a"), shop.list("l").copy(), shop.queue_take("new", b"c", 1)[1]]
    assert found == [{"a": [0, 1, 2], "b": [1, 2], "new": [1]}, [0, 1], ["first", [0, 1, 2], [0], [0], [1, 2]], [1, 2]]


MOVES: dict[str, tuple[Step, Step]] = {
    "dict pop": (READS["dict item"], READS["dict pop"]),
    "dict popitem": (lambda shop: shop.dict("d")["b"], READS["dict popitem"]),
    "list pop": (lambda shop: shop.list("l")[0], READS["list pop"]),
}


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("move", MOVES)
def test_value_that_was_read_is_still_shared_after_it_has_moved(level: int, move: str) -> None:
    read, remove = MOVES[move]

    def finish(shop: Shop) -> None:
        order = read(shop)
        shop.dict("done")["a"] = remove(shop)
        order.append(1)

    cluster = filled(level)
    run(cluster, finish)
    assert cluster.object().dict("done")["a"] == [0, 1]


@pytest.mark.parametrize("level", LEVELS)
def test_change_in_place_before_a_refusal_stays_only_in_old_logs(level: int) -> None:
    def refuse(shop: Shop) -> None:
        shop.dict("d")["a"].append(1)
        raise Refused("too many")

    cluster = filled(level)
    with pytest.raises(Refused):
        run(cluster, refuse)
    with pytest.raises(CommandFailed):
        run(cluster, lambda shop: (shop.dict("d")["a"].append(2), 1 / 0))
    assert cluster.object().dict("d")["a"] == ([0] if level >= 8 else [0, 1])


class Stocked(Structures):
    def __init__(self, first: int = 0) -> None:
        super().__init__()
        self.kept = self.dict("d").setdefault("a", [])
        self.kept.append(first)

    @geraft.command
    def book(self, *, cents: int) -> None:
        self.dict("d")["a"].append(cents)
        self.kept.append(None)


@pytest.mark.parametrize("on_node", [False, True])
def test_change_in_place_takes_effect_in_init_and_on_a_plain_object(on_node: bool) -> None:
    store = MemoryCluster(Stocked).object() if on_node else Stocked(first=0)
    store.book(cents=1)
    assert store.dict("d")["a"] == [0, 1]


def test_change_in_place_takes_effect_in_restore() -> None:
    class Migrating(Stocked):
        def restore(self, snapshot: bytes) -> None:
            super().restore(snapshot)
            self.dict("d")["a"].append("restored")

    store = Migrating()
    store.restore(Migrating().snapshot())
    assert store.dict("d")["a"] == [0, "restored"]


def test_init_of_each_mixin_runs() -> None:
    class Logged:
        def __init__(self: Any) -> None:
            super().__init__()
            self.dict("d").setdefault("calls", []).append("Logged")

    class Audited(Logged):
        def __init__(self: Any) -> None:
            super().__init__()
            self.dict("d")["calls"].append("Audited")

    class First(Logged, Structures):
        pass

    class Second(First, Audited):
        pass

    assert Second().dict("d")["calls"] == ["Logged", "Audited"]


def test_short_change_of_a_long_list_visits_few_items() -> None:
    class Counting(list[Any]):
        reads = 0

        def __getitem__(self, index: Any) -> Any:
            self.reads += 1
            return super().__getitem__(index)

    cluster = filled(3)
    items = cluster.app._live.state._held["l"].items = Counting(range(1000))
    run(cluster, lambda shop: (shop.list("l").append(shop.kept), shop.list("l").pop(0), shop.list("l").insert(0, [])))
    assert items.reads < 20
    assert items[-1] is not cluster.app._live.state.kept


@pytest.fixture
def copied(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """The encoded form of each value that is copied."""
    found: list[bytes] = []
    monkeypatch.setattr(copies, "unpack", lambda packed: (found.append(packed), unpack(packed))[1])
    return found


def with_large_values(level: int) -> MemoryCluster[Shop]:
    cluster, large = filled(level), [{"large": 0}]
    shop = cluster.object()
    shop.dict("d")["b"] = shop.list("l")[0] = large
    shop.cache("c").set("b", large)
    cluster.app.snapshot()  # so that no copy for an undo is due
    return cluster


COPIES: dict[str, tuple[Step, int]] = {
    "dict item": (lambda shop: shop.dict("d").set("b", shop.dict("d")["b"]), 1),
    "dict setdefault": (lambda shop: shop.dict("d").setdefault("b", []).append(1), 1),
    "cache get": (lambda shop: shop.cache("c").get("b").append(1), 1),
    "list item": (lambda shop: shop.list("l")[0].append(1), 1),
    "move": (lambda shop: shop.queue("q").put(shop.dict("d").pop("b")), 1),
    "dict in": (lambda shop: "b" in shop.dict("d"), 0),
    "dict overwrite": (lambda shop: shop.dict("d").update(b=0), 0),
    "dict pop": (lambda shop: shop.dict("d").pop("b"), 0),
    "dict popitem": (lambda shop: shop.dict("d").popitem(), 0),
    "cache in": (lambda shop: "b" in shop.cache("c"), 0),
    "cache overwrite": (lambda shop: shop.cache("c").set("b", 0), 0),
    "cache add": (lambda shop: shop.cache("c").add("b", 0), 0),
    "list append": (lambda shop: shop.list("l").append([]), 0),
    "list pop": (lambda shop: shop.list("l").pop(0), 0),
}


@pytest.mark.parametrize("use", COPIES)
def test_command_copies_only_the_shared_values_that_stay_stored_and_each_once(use: str, copied: list[bytes]) -> None:
    step, count = COPIES[use]
    run(with_large_values(3), step)
    assert sum(b"large" in one for one in copied) == count


def test_query_copies_no_value_to_find_a_key(copied: list[bytes]) -> None:
    step = number_of(lambda shop: [key in one for one in (shop.dict("d"), shop.cache("c")) for key in ("b", "z")])
    assert with_large_values(3).object().ask(step) == [True, False, True, False]
    assert copied == []


@pytest.mark.parametrize("read", ["dict item", "dict popitem", "list item", "list pop"])
def test_change_in_place_does_not_reach_a_snapshot_that_a_later_one_has_overtaken(read: str) -> None:
    cluster = filled(FEATURE_LEVEL)
    expected = cluster.app.snapshot()
    make = cluster.app.begin_snapshot()
    cluster.app.begin_snapshot()()
    run(cluster, lambda shop: READS[read](shop).append(1))
    assert joined(make()) == expected


def test_plain_object_copies_values_as_a_cluster_does() -> None:
    store, value = Structures(), [0]
    store.dict("d")["a"] = value
    value.append(1)
    store.dict("d")["a"].append(2)
    assert store.dict("d")["a"] == [0]
    with pytest.raises(ArgumentRefused, match="object"):
        store.dict("d")["a"] = object()


@pytest.mark.parametrize("level", LEVELS)
def test_stored_value_is_what_a_snapshot_restores(level: int) -> None:
    """A snapshot has the offset of a time, and not the name of its zone."""
    running = MemoryCluster(Shop, feature_level=level)
    run(running, lambda shop: shop.dict("d").set("at", datetime(2026, 3, 28, 12, tzinfo=ZoneInfo("Europe/Berlin"))))
    later = [run(one, lambda shop: shop.dict("d")["at"] + timedelta(1)) for one in (restart(running), running)]
    assert later[0] == later[1]


@pytest.mark.parametrize(
    "add",
    [
        lambda shop: (shop.dict("d").set(nan, 1), len(shop.dict("d")))[1],
        lambda shop: (shop.dict("d").update({nan: 1}), len(shop.dict("d")))[1],
        lambda shop: (shop.dicts_change([], [("d", nan, [1], 0)]), len(shop.dict("d")))[1],
        lambda shop: (shop.set("s").add(nan), len(shop.set("s")))[1],
    ],
)
def test_one_nan_is_another_key_each_time(add: Step) -> None:
    running = MemoryCluster(Shop)
    run(running, add)
    assert [run(cluster, add) for cluster in (restart(running), running)] == [2, 2]


@pytest.mark.parametrize(
    ("level", "step"),
    [
        (3, lambda shop: shop.dict("d").set("a", object())),
        (3, lambda shop: shop.dict("d").set(object(), 1)),
        (3, lambda shop: shop.dict("d")["a"].append(object())),
        (3, lambda shop: shop.list("l").append(object())),
        (3, lambda shop: shop.queue("q").put(object())),
        (3, lambda shop: shop.set("s").add(object())),
        *((level, lambda shop: shop.dict(7)) for level in LEVELS),
    ],
)
def test_command_with_an_invalid_argument_for_a_structure_fails_and_is_undone(level: int, step: Step) -> None:
    cluster = filled(level)
    with pytest.raises(CommandFailed, match=r"TypeError|ArgumentRefused"):
        run(cluster, lambda shop: (shop.counter("n").add(1), step(shop)))
    assert cluster.object().counter_value("n") == 0


def test_value_is_stored_only_if_a_snapshot_can_hold_it() -> None:
    store, value = Structures(), []
    with pytest.raises(ArgumentRefused, match="can't hold"):
        for depth in range(2000):
            value = [value]
            if depth % 512 > 500 or depth > 1000:
                store.queue("q").put(value)
    restored = Structures()
    restored.restore(store.snapshot())
    assert restored.state_hash(True) == store.state_hash(True)


@pytest.mark.parametrize("level", LEVELS)
def test_order_of_keys_in_a_command_does_not_depend_on_readers_of_the_node(level: int) -> None:
    read, unread = clusters = [MemoryCluster(Shop, feature_level=level) for _ in range(2)]
    for cluster in clusters:
        cluster.object().dict("d").update(a=bytes(PAGE_BYTES), b=1, c=2)
    next(iter(read.object().dict("d").items()))
    for cluster in clusters:
        cluster.object().dict("d")["b"] = cluster.object().dict("d").pop("b")
    assert [run(one, lambda shop: list(shop.dict("d"))) for one in (read, unread)] == [["a", "c", "b"]] * 2


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("method", ["update", "symmetric_difference_update"])
def test_order_of_a_set_does_not_depend_on_the_hash_seed(level: int, method: str) -> None:
    cluster = MemoryCluster(Shop, feature_level=level)
    tags = [("tag", letter) for letter in "abcdefghijklmnop"]
    run(cluster, lambda shop: getattr(shop.set("tags"), method)(set(tags)))
    assert list(cluster.object().set("tags")) == tags


@pytest.mark.parametrize("level", LEVELS)
def test_set_of_numbers_is_added_in_the_order_of_python_below_level_3(level: int) -> None:
    cluster = MemoryCluster(Shop, feature_level=level)
    run(cluster, lambda shop: shop.set("numbers").update({8, 1}))
    assert list(cluster.object().set("numbers")) == ([8, 1] if level < 3 else [1, 8])
