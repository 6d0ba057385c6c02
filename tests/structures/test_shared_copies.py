"""The copy for an undo shares the values of the structures. It needs little memory, and the undo is still exact."""

from __future__ import annotations

import gc
import random
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import suppress
from io import BytesIO
from typing import Any
from unittest.mock import Mock, call

import pytest
from structure_models import Model
from test_models import MODELS

import geraft
from geraft.errors import CommandFailed, Refused
from geraft.objects.app import ObjectApp
from geraft.objects.state_machine import copier
from geraft.objects.values import pack, unpack_stream
from geraft.structures import Structures
from geraft.structures.base import snapshot_items
from geraft.testing.memory import MemoryCluster

pytestmark = pytest.mark.slow

PAGES, PAGE_BYTES = 200, 50_000
STATE_BYTES = PAGES * PAGE_BYTES


class Shop(Structures):
    @geraft.command
    def fail_halfway(self) -> None:
        self.cache("pages").set("/0", b"half")
        self.cache("pages").delete("/1")
        raise ZeroDivisionError

    @geraft.command
    def append(self, key: int, fails: bool) -> None:
        value = self.dict("d")[key]
        (value[0] if type(value) is tuple else value).append(1)
        if fails:
            raise ZeroDivisionError


class Timed(Structures):
    def time_passed(self) -> None:
        super().time_passed()
        if self.dict_get("fails", "once"):
            self.dict("d")[0].append(1)
            raise ZeroDivisionError


@pytest.fixture(autouse=True)
def copies_in_one_step(monkeypatch: pytest.MonkeyPatch) -> None:
    """A copy is complete after the command that begins it, at any speed of the machine."""
    monkeypatch.setattr(copier, "STEP_SECONDS", 600.0)


@pytest.fixture
def traced() -> Iterator[None]:
    tracemalloc.start()
    yield
    tracemalloc.stop()


def page(number: int) -> bytes:
    return random.Random(number).randbytes(PAGE_BYTES)


def renew_copy(cluster: MemoryCluster[Any]) -> None:
    """Make a snapshot as a node does, which also renews the copy for an undo."""
    for _ in cluster.app.begin_snapshot()():
        pass


def state_of(cluster: MemoryCluster[Any]) -> bytes:
    """Return the encoded state. Unlike a snapshot, this leaves the copy for an undo as it is."""
    return cluster.app._live.encode()


def pages_of(cluster: MemoryCluster[Any]) -> list[tuple[str, bytes]]:
    return list(cluster.app._live.state._held["pages"].items.items())


def fail_in_a_built_in_command(cluster: MemoryCluster[Any]) -> None:
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr("geraft.structures.base.state.check_name", lambda name: 1 / (name != "failing"))
        with pytest.raises(CommandFailed):
            cluster.object().dict_set.many([("half", 1, 1), ("failing", 1, 1)])


WRITES: dict[str, Callable[[Any, int], object]] = {
    "cache": lambda store, number: store.cache("pages").set(f"/{number % PAGES}", page(number), ttl_seconds=600),
    "cache of pairs": lambda store, number: store.cache("pages").set(f"/{number % PAGES}", ("p", page(number))),
    "cache of records": lambda store, number: store.cache("pages").set(f"/{number % PAGES}", {"a": [page(number)]}),
    "dicts of four items": lambda store, number: store.dict(f"d{number % PAGES // 4}").set(number % 4, page(number)),
    "list": lambda store, number: (store.list("l").append(page(number)), number < PAGES or store.list("l").pop(0)),
    "queue": lambda store, number: (store.queue("q").put(page(number)), number < PAGES or store.queue("q").get()),
}


@pytest.mark.usefixtures("traced")
@pytest.mark.parametrize(
    ("kind", "write"), [*((Structures, write) for write in WRITES), (Shop, "cache"), (Shop, "cache of records")]
)
def test_structures_need_about_their_own_size(kind: type[Structures], write: str) -> None:
    cluster = MemoryCluster(kind)
    store = cluster.object()
    tracemalloc.clear_traces()
    for number in range(3 * PAGES):
        WRITES[write](store, number)
        if number == 2 * PAGES:
            renew_copy(cluster)
    assert STATE_BYTES < tracemalloc.get_traced_memory()[1] < 1.4 * STATE_BYTES


@pytest.mark.usefixtures("traced")
def test_restored_snapshot_is_freed_after_a_few_commands() -> None:
    source = MemoryCluster(Structures)
    source.object().cache("pages").set_many({f"/{number}": page(number) for number in range(PAGES)})
    cluster = MemoryCluster(Structures)
    tracemalloc.clear_traces()
    cluster.app.restore(state_of(source))
    for number in range(3):
        WRITES["cache"](cluster.object(), number)
    gc.collect()
    assert STATE_BYTES < tracemalloc.get_traced_memory()[0] < 1.2 * STATE_BYTES


@pytest.mark.parametrize("model", MODELS, ids=lambda model: model.__name__)
def test_rule_51_built_in_commands_leave_the_shared_values_unchanged(
    model: type[Model], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_items, "SHARED_BYTES_MIN", 0)
    monkeypatch.setattr(copier.StateCopier, "renew_copy", lambda self: None)
    rng = random.Random(model.__name__)
    cluster = MemoryCluster(Structures)
    for _ in range(40):
        renew_copy(cluster)
        for _ in range(rng.randrange(20)):
            name, *arguments = model.draw(rng)
            if rng.random() < 0.2:
                cluster.pass_time(rng.random() * 3)
            with suppress(Refused, CommandFailed):
                getattr(cluster.object(), name)(*arguments)
        before = state_of(cluster), cluster.app.state_hash(0, True)
        assert cluster.app._undo.shared_copy is not None
        for _ in range(2):  # the first undo must not spoil the copy
            cluster.app._undo.roll_back()
            assert (state_of(cluster), cluster.app.state_hash(0, True)) == before


def test_failed_command_of_a_subclass_is_undone_from_shared_values() -> None:
    cluster = MemoryCluster(Shop)
    shop = cluster.object()
    for number in range(2 * PAGES):
        WRITES["cache"](shop, number)
        if number % 37 == 36:
            before = pages_of(cluster), cluster.app.state_hash(0, True)
            with pytest.raises(CommandFailed):
                shop.fail_halfway()
            assert cluster.app._undo.shared_copy is not None
            assert (pages_of(cluster), cluster.app.state_hash(0, True)) == before


@pytest.mark.parametrize("wrap", [lambda value: value, lambda value: (value,)], ids=["list", "list in a tuple"])
@pytest.mark.parametrize("key", [0, 300, 599])
def test_rule_51_change_in_place_by_a_subclass_does_not_reach_the_copy(key: int, wrap: Callable[[Any], Any]) -> None:
    cluster = MemoryCluster(Shop)
    shop = cluster.object()
    shop.dict("d").update(dict.fromkeys(range(600), bytes(100)) | {key: wrap([0])})
    renew_copy(cluster)
    assert cluster.app._undo.shared_copy is not None
    shop.append(key, False)
    for _ in range(2):
        with pytest.raises(CommandFailed):
            shop.append(key, True)
        cluster.app._undo.roll_back()
        assert shop.dict("d")[key] == wrap([0, 1])


def test_rule_51_old_call_changes_no_value_of_the_copy() -> None:
    cluster = MemoryCluster(Shop, feature_level=7)
    shop = cluster.object()
    shop.dict("d").update(dict.fromkeys(range(600), bytes(100)) | {0: [0]})
    renew_copy(cluster)
    shop.append(0, False)
    with pytest.raises(CommandFailed):
        shop.append(0, True)
    assert shop.dict("d")[0] == [0, 1]


@pytest.mark.parametrize("count", [1, 16, 17, 40])
def test_undo_restores_large_mutable_values_that_were_encoded_one_at_a_time(count: int) -> None:
    cluster = MemoryCluster(Shop)
    shop = cluster.object()
    values = {number: [page(number) * 4] for number in range(count)}
    shop.dict("d").update(values)
    shop.list("l").extend(values.values())
    renew_copy(cluster)
    assert cluster.app._undo.shared_copy is not None
    with pytest.raises(CommandFailed):
        shop.append(0, True)
    assert shop.dict("d").copy() == values
    assert list(shop.list("l")) == list(values.values())


def test_rule_51_change_in_place_by_time_passed_does_not_reach_the_copy() -> None:
    cluster = MemoryCluster(Timed)
    store = cluster.object()
    store.dict("d").update(dict.fromkeys(range(600), bytes(100)) | {0: [0]})
    renew_copy(cluster)
    assert cluster.app._undo.shared_copy is not None
    store.dict("fails")["once"] = True
    cluster.pass_time(1.0)
    assert store.dict("d")[0] == [0]


@pytest.mark.parametrize("value", [list(range(5000)), {"rows": [[number, "text"] for number in range(50)]}, bytes(100)])
def test_values_without_long_texts_are_encoded_once(value: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = MemoryCluster(Structures)
    cluster.object().dict("d").update(dict.fromkeys(range(100), value))
    monkeypatch.setattr("geraft.objects.state_machine.snapshot_pieces.pack", Mock(side_effect=AssertionError))
    assert b"".join(cluster.app.begin_snapshot()()) == state_of(cluster)


@pytest.mark.parametrize(
    "value", [bytes(2000), {f"field {number}": "text" * 4 for number in range(20)}], ids=["bytes", "records"]
)
def test_overwriting_many_small_values_makes_few_copies(value: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = MemoryCluster(Structures)
    items = cluster.object().dict("d")
    items.update(dict.fromkeys(range(4000), value))
    renew_copy(cluster)
    undo = cluster.app._undo
    monkeypatch.setattr(undo, "begin_gradual_copy", begin := Mock(wraps=undo.begin_gradual_copy))
    for first in range(0, 4000, 20):
        items.update(dict.fromkeys(range(first, first + 20), value))
    assert 3 <= begin.call_count <= 8


def test_undo_restores_tiny_values_from_the_pieces_of_a_snapshot() -> None:
    cluster = MemoryCluster(Structures)
    cluster.object().dict("d").update({key: page(key) if key % 700 == 699 else key for key in range(2000)})
    cluster.object().list("l").extend(range(2000))
    renew_copy(cluster)
    assert cluster.app._undo.shared_copy.own_bytes < 8 * (2 * 2000 + 2000), "references would need this much"
    before = state_of(cluster)
    cluster.app._undo.roll_back()
    assert state_of(cluster) == before


def test_large_values_after_many_small_ones_are_encoded_in_small_pieces() -> None:
    cluster = MemoryCluster(Structures)
    cluster.object().list("l").extend([*range(300), *map(page, range(PAGES))])
    assert max(map(len, cluster.app.begin_snapshot()())) < 2 * snapshot_items.PIECE_BYTES_MAX


@pytest.mark.parametrize("count", [1, 16, 17, 40])
def test_large_values_are_encoded_one_at_a_time_into_the_same_bytes(count: int) -> None:
    cluster = MemoryCluster(Structures)
    values = [page(number) * 4 for number in range(count)]
    cluster.object().dict("d").update(enumerate(values))
    cluster.object().list("l").extend(values)
    pieces = list(cluster.app.begin_snapshot()())
    assert max(map(len, pieces)) < 5 * PAGE_BYTES
    copy = ObjectApp(Structures)
    copy.restore(b"".join(pieces))
    assert copy._live.state._held["d"].items == dict(enumerate(values))
    assert copy._live.state._held["l"].items == values
    encoded = b"".join(pieces[2:])
    records = list(unpack_stream(BytesIO(encoded)))
    assert b"".join(map(pack, records)) == encoded
    lengths = [(kind, len(value)) for kind, name, value in records[1:] if name == "items" and type(value) is not dict]
    # These are the records that 0.7.0 writes, first for the dict and then for the list.
    rest = count - 16
    added = [("add", 32), *[("add", 2)] * rest, ("set", 0), ("add", 16), *[("add", 1)] * rest]
    assert lengths == (added if rest > 0 else [("set", count)])


@pytest.mark.parametrize("is_changed", [False, True])
@pytest.mark.parametrize("name", ["d", "q"])
def test_snapshot_discards_the_updated_hash_only_after_a_change_outside_of_commands(
    name: str, is_changed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = MemoryCluster(Structures)
    cluster.app.state_hash(0, True)
    cluster.object().dict("d").update(
        {key: [0] for number in range(300) for key in (number, number + 0.5, f"{number}")}
    )
    cluster.object().queue_put("q", [[number] for number in range(300)])
    cluster.app.state_hash(0, False)
    held = cluster.app._live.state._held[name]
    if is_changed:
        getattr(held, held.items_attribute)[200][0] = 7
    monkeypatch.setattr(Structures, "_reset_item_hashes", reset := Mock())
    renew_copy(cluster)
    assert reset.call_args_list == ([call(name)] if is_changed else [])
