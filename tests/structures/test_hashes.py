"""The incremental hash of structures always equals the hash of their present state."""

from __future__ import annotations

import random
from contextlib import suppress

import pytest
from structure_models import Model
from test_models import MODELS

from geraft.errors import CommandFailed, Refused
from geraft.objects.state_machine import copier
from geraft.replicated.background_work import BackgroundWork
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster

pytestmark = pytest.mark.slow


def hash_of_copy(cluster: MemoryCluster[Structures]) -> bytes:
    """Return the hash of a node that starts from a snapshot."""
    copy = MemoryCluster(Structures)
    copy.app.restore(cluster.app.snapshot())
    return bytes(copy.app.state_hash(0, False))  # type: ignore[arg-type]  # bytes, and no function that gives them


@pytest.mark.parametrize("model", MODELS, ids=lambda model: model.__name__)
def test_incremental_hash_equals_the_full_hash(model: type[Model]) -> None:
    rng = random.Random(model.__name__)
    cluster = MemoryCluster(Structures)
    store, hashes = cluster.object(), set()
    for step in range(200):
        name, *arguments = model.draw(rng)
        with suppress(Refused, CommandFailed):
            getattr(store, name)(*arguments)
        if rng.random() < 0.2:
            cluster.pass_time(rng.random() * 3)
        if step % 7 == 0:
            hash = cluster.app.state_hash(step, False)
            assert hash == hash_of_copy(cluster), f"after {name}{tuple(arguments)}, step {step}"
            hashes.add(hash)
    assert len(hashes) > 1, "states that differ have hashes that do"


def test_state_hash_of_a_large_dict_costs_only_its_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copier, "STEP_SECONDS", 60.0)  # no copy is under way after a command
    cluster = MemoryCluster(Structures)
    store = cluster.object()
    store.dict("large").update(dict.fromkeys(range(5000), "x"))
    before = cluster.app.state_hash(1, False)
    held = cluster.app._live.state._held["large"]
    looked_at: list[object] = []
    hash_of_item = held._hash._hash_of
    held._hash._hash_of = lambda key: (looked_at.append(key), hash_of_item(key))[1]
    store.dict("large")[7] = "y"
    assert cluster.app.state_hash(2, False) != before
    assert looked_at == [7, 7]
    store.dict("large")[7] = "x"
    assert cluster.app.state_hash(3, False) == before


def test_state_hash_does_not_depend_on_history() -> None:
    one, other = MemoryCluster(Structures), MemoryCluster(Structures)
    for cluster, keys in ((one, "abc"), (other, "cab")):
        for key in keys:
            cluster.object().dict("letters")[key] = key
    assert one.app.state_hash(1, False) == other.app.state_hash(1, False)
    one.object().dict("letters")["a"], other.object().dict("letters")["b"] = "b", "a"
    assert one.app.state_hash(2, False) != other.app.state_hash(2, False)


@pytest.mark.parametrize("model", MODELS, ids=lambda model: model.__name__)
def test_hash_of_large_structures_is_computed_beside_commands(
    model: type[Model], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("geraft.replicated.state_hash.HASHED_AT_ONCE", 1)
    rng = random.Random(model.__name__)
    cluster = MemoryCluster(Structures)
    store, gradually = cluster.object(), 0

    def run_command() -> None:
        name, *arguments = model.draw(rng)
        with suppress(Refused, CommandFailed):
            getattr(store, name)(*arguments)
        if rng.random() < 0.2:
            cluster.pass_time(rng.random() * 3)

    monkeypatch.setattr(BackgroundWork, "pause_if_due", lambda self: run_command())
    for step in range(60):
        run_command()
        expected = hash_of_copy(cluster)
        with monkeypatch.context() as patches:
            patches.setattr("geraft.replicated.state_hash.HASHED_WITHOUT_STEPS_MAX", 0)
            hash = cluster.app.state_hash(step, rng.random() < 0.5)
        if callable(hash):
            gradually += 1
            assert cluster.app.state_hash(step, False) is None
            hash = hash()
        assert hash == expected
    assert gradually or not any(kind.items_attribute for kind in map(type, cluster.app._live.state._held.values()))


def test_deleted_structure_leaves_the_hash() -> None:
    cluster = MemoryCluster(Structures)
    store = cluster.object()
    store.dict("d")["key"] = 1
    before = cluster.app.state_hash(0, False)
    store.delete("d")
    assert before != cluster.app.state_hash(0, False) == hash_of_copy(cluster)


def test_clock_that_is_set_back_changes_the_hash_and_no_earlier_snapshot() -> None:
    now = [1_900_000_000.0]
    cluster = MemoryCluster(Structures)
    cluster.wall_clock = lambda: now[0]
    cluster.object().once_begin("job")
    expected, before = cluster.app.snapshot(), cluster.app.state_hash(0, False)
    make = cluster.app.begin_snapshot()
    now[0] -= 3600
    cluster.pass_time(1.0)
    after = cluster.app.state_hash(0, False)
    assert b"".join(make()) == expected
    assert before != after == hash_of_copy(cluster)
