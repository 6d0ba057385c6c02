"""A snapshot holds the structures as they are after one entry, whatever commands do while it is encoded."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest
from structure_models import Model
from test_models import MODELS

from geraft.errors import CommandFailed, Refused
from geraft.objects.app import ObjectApp
from geraft.objects.state_machine import copier
from geraft.replicated.background_work import BackgroundWork
from geraft.replicated.layered_dict import LayeredDict
from geraft.runtime.extension import extension_of
from geraft.structures import Structures
from geraft.structures.base import snapshot_items, snapshots
from geraft.testing.memory import MemoryCluster

pytestmark = pytest.mark.slow


@pytest.fixture
def between_steps(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Callable[[], None]]]:
    """Functions that run after each step of a snapshot, in place of the pauses."""
    run: list[Callable[[], None]] = []
    monkeypatch.setattr(BackgroundWork, "pause_if_due", lambda self: [one() for one in run])
    for module in ("geraft.structures.base.snapshots", "geraft.objects.snapshots"):
        monkeypatch.setattr(f"{module}.ITEMS", 2)
    monkeypatch.setattr(snapshot_items, "ITEMS_AT_ONCE", 2)
    monkeypatch.setattr(snapshot_items, "ITEMS_FIRST", 1)
    monkeypatch.setattr(snapshots, "STEP_SECONDS", 0.0)
    monkeypatch.setattr(copier, "CHANGES_AT_ONCE", 2)
    monkeypatch.setattr("geraft.replicated.layered_dict.UNSEEDED_MAX", 2)
    yield run


@pytest.mark.parametrize("model", MODELS, ids=lambda model: model.__name__)
def test_snapshot_equals_the_state_of_its_entry(model: type[Model], between_steps: list[Callable[[], None]]) -> None:
    rng = random.Random(model.__name__)
    cluster, same = MemoryCluster(Structures), MemoryCluster(Structures)

    def run_commands() -> None:
        """Apply some commands, equally to a cluster without snapshots."""
        for _ in range(rng.randrange(4)):
            name, *arguments = model.draw(rng)
            if rng.random() < 0.3:
                arguments[0] = "y" if arguments[0] == "x" else arguments[0]
            seconds = rng.random() * 3 if rng.random() < 0.2 else 0
            answers = []
            for one in (cluster, same):
                if seconds:
                    one.pass_time(seconds)
                with suppress(Refused, CommandFailed):
                    answers.append(getattr(one.object(), name)(*arguments))
            assert answers[1:] == answers[:-1]

    for round in range(12):
        run_commands()
        if round % 2:
            cluster.app.state_hash(0, False)  # from then on, snapshots compare the hashes
        expected = same.app.snapshot()
        make = cluster.app.begin_snapshot()
        between_steps[:] = [run_commands]
        made = b"".join(make())
        between_steps.clear()
        copy = ObjectApp(Structures)
        copy.restore(made)
        assert copy.snapshot() == expected == made
        assert cluster.app.state_hash(0, False) == same.app.state_hash(0, True)
        assert type(cluster.app._live.state._held) is dict, "the state is as before once the snapshot is made"


def test_commands_neither_encode_nor_copy_a_large_structure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copier, "STEP_SECONDS", 60.0)  # no copy is under way after a command
    cluster = MemoryCluster(Structures)
    store = cluster.object()
    attributes = {"dict": "items", "set": "values", "list": "items", "queue": "messages"}
    store.dict("dict").update(dict.fromkeys(range(20_000), "x"))
    store.set("set").update(range(20_000))
    store.list("list").extend(range(20_000))
    store.queue_put("queue", list(range(20_000)))
    held = cluster.app._live.state._held
    before = [getattr(held[name], attribute) for name, attribute in attributes.items()]
    encoded: list[int] = []
    pack = snapshots.pack
    applier = threading.get_ident()

    def count(value: Any) -> bytes:
        encoded.append(threading.get_ident())
        return pack(value)

    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(snapshots, "pack", count)
        make = cluster.app.begin_snapshot()
        store.dict("dict")[1] = "z"
        store.set("set").add(-1)
        store.list("list").append(-1)
        store.queue_put("queue", [-1])
        assert encoded == [applier]  # the head of the snapshot
        frozen = [getattr(held[name], attribute) for name, attribute in attributes.items()]
        for one, earlier in zip(frozen, before, strict=True):
            assert one is earlier or (isinstance(one, LayeredDict) and one.frozen is earlier)
        made: list[bytes] = []
        other = threading.Thread(target=lambda: made.extend(make()))
        other.start()
        other.join()
        assert encoded.count(applier) == 1 < len(encoded)
    copy = ObjectApp(Structures)
    copy.restore(b"".join(made))
    assert [copy._live.state.dict_length("dict"), copy._live.state.set_length("set")] == [20_000, 20_000]


def test_snapshot_waits_until_changes_beside_an_earlier_copy_are_merged(monkeypatch: pytest.MonkeyPatch) -> None:
    """To merge them all at once would hold up writes, for a second after an import of a million items."""
    cluster = MemoryCluster(Structures)
    store = cluster.object()
    store.dict("dict").update(dict.fromkeys(range(20_000), "x"))
    monkeypatch.setattr(copier, "STEP_SECONDS", 0.0)  # one step of a copy after each command
    for number in range(20_000):
        store.dict("dict")[number] = "x" * 100
        if cluster.app._copier._renewal is not None:
            break
    for number in range(1000):
        store.dict("dict")[number] = "y"
    assert not extension_of(cluster.app).before_snapshot()
    while not extension_of(cluster.app).before_snapshot():
        pass
    assert not isinstance(cluster.app._live.state._held["dict"].items, LayeredDict)
    merged: list[int] = []
    with monkeypatch.context() as patches:
        patches.setattr(LayeredDict, "merge", lambda self, changes_max: merged.append(changes_max))
        make = cluster.app.begin_snapshot()
    assert not merged
    copy = ObjectApp(Structures)
    copy.restore(b"".join(make()))
    assert copy._live.state.dict_length("dict") == 20_000


def test_second_snapshot_may_begin_before_the_first_one_is_made() -> None:
    cluster = MemoryCluster(Structures)
    store = cluster.object()
    expected, makes = [], []
    for round in range(4):
        store.dict("d").update({f"{round} {number}": number for number in range(3000)})
        store.list("l").extend(range(3000))
        store.list("l")[round] = "changed"
        expected.append(cluster.app.snapshot())
        makes.append(cluster.app.begin_snapshot())
        del store.dict("d")[f"{round} 0"]
    makes.pop(2), expected.pop(2)  # never made
    for make, whole in zip(reversed(makes), reversed(expected), strict=True):
        assert b"".join(make()) == whole


def test_second_snapshot_may_begin_after_a_command_replaced_a_frozen_dict(
    between_steps: list[Callable[[], None]],
) -> None:
    cluster = MemoryCluster(Structures)
    store = cluster.object()
    store.queue_take.many([("q", b"%d" % number, 60.0, 0, 60.0) for number in range(5)])
    expected = cluster.app.snapshot()
    first = cluster.app.begin_snapshot()
    store.queue_put("q", ["assigned"])
    second = cluster.app.begin_snapshot()
    assert b"".join(first()) == expected
    assert b"".join(second()) == cluster.app.snapshot() != expected


def test_commands_are_undone_while_a_snapshot_is_made(between_steps: list[Callable[[], None]]) -> None:
    cluster = MemoryCluster(Structures)
    store = cluster.object()
    store.dict("d").update(dict.fromkeys(range(10), 0))
    expected = cluster.app.snapshot()
    make = cluster.app.begin_snapshot()
    seen = []

    def fail_halfway() -> None:
        store.dict("d")[len(seen)] = 1
        with pytest.MonkeyPatch.context() as patches:
            patches.setattr("geraft.structures.collections.dict_state.DictState.remove_ttl", lambda *_: 1 / 0)
            patches.setattr("geraft.structures.collections.dict_state.DictState.put", put_and_fail)
            with pytest.raises(CommandFailed):
                store.dict("d").update({3: "half", 4: "half"})
        seen.append(store.dict("d").copy())

    def put_and_fail(self: Any, key: Any, value: Any) -> None:
        self.items[key] = value
        if value == "half":
            raise ZeroDivisionError

    between_steps[:] = [fail_halfway]
    assert b"".join(make()) == expected
    between_steps.clear()
    assert seen
    for count, one in enumerate(seen, 1):
        assert one == {key: int(key < count) for key in range(max(10, count))}


def test_commands_are_not_kept_for_ever_after_a_snapshot_fails() -> None:
    """Even if the error is kept, and with it what the snapshot refers to."""
    cluster = MemoryCluster(Structures)
    store = cluster.object()
    store.dict("d").update(dict.fromkeys(range(3000), 0))
    make = cluster.app.begin_snapshot()
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(snapshots, "pack", lambda value: 1 / 0)
        with pytest.raises(ZeroDivisionError) as raised:
            make()
    for number in range(3000):
        store.dict("d")[number] = "x" * 100
    assert len(cluster.app._undo._older) + len(cluster.app._undo._since) < 3000
    assert raised.value.__traceback__ is not None
