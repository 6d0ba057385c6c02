"""The hash of a large state is computed beside the commands that change it."""

from __future__ import annotations

import random
from contextlib import nullcontext
from typing import Any

import pytest

from geraft.replicated import state_hash
from geraft.replicated.state_hash import IncrementalStateHash


def hash_all(values: dict[Any, int]) -> int:
    return sum(hash((name, value)) for name, value in values.items())


@pytest.mark.parametrize("seed", range(20))
def test_gradual_hash_is_that_of_its_beginning(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    values = dict.fromkeys(range(30), 0)
    kept = IncrementalStateHash(lambda name: hash((name, values[name])) if name in values else 0, lambda: values)

    def change_some() -> None:
        for _ in range(rng.randrange(6)):
            name = rng.randrange(40)
            kept.changes(name)
            if rng.random() < 0.3:
                values.pop(name, None)
            else:
                values[name] = rng.randrange(1000)
        if rng.random() < 0.05:
            assert kept.value(full=rng.random() < 0.5) == hash_all(values)
        if rng.random() < 0.05:
            kept.forget()

    monkeypatch.setattr(state_hash, "HASHED_AT_ONCE", 3)
    monkeypatch.setattr(state_hash, "HASHED_WITHOUT_STEPS_MAX", 0)
    monkeypatch.setattr(state_hash, "CHANGED_MAX", 10)
    gradually = 0
    for _ in range(30):
        change_some()
        expected = hash_all(values)
        gradual = kept.begin(len(values), full=rng.random() < 0.5)
        if gradual is not None:
            gradually += 1
            assert gradual.complete(nullcontext(), change_some) == expected
        assert kept.value() == hash_all(values)
    assert gradually
