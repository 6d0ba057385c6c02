"""LayeredDict and SeededDict behave like a dict. The frozen content of the first stays as it was until it is merged."""

from __future__ import annotations

import random
from itertools import islice
from typing import Any

import pytest

from geraft.objects.bounded import EQUAL_HASHES_MAX
from geraft.replicated.layered_dict import LayeredDict, first_keys
from geraft.replicated.seeded_dict import SeededDict
from geraft.structures.base.argument_checks import has_room

pytestmark = pytest.mark.slow

KEYS = [*range(12), True, 2.0, "a", "b", None, (1, "x")]


def change(rng: random.Random, items: Any) -> Any:
    """Apply a random operation, and return its result; the same for the same state of rng."""
    key, value = rng.choice(KEYS), rng.random()
    match rng.randrange(9):
        case 0 | 1 | 2:
            items[key] = value
        case 3:
            return items.pop(key, "missing")
        case 4:
            return items.popitem() if items else None
        case 5:
            return items.setdefault(key, value)
        case 6:
            items.update({key: value, "b": value})
        case 7:
            found = first_keys(items, rng.randrange(4))
            for one in found[: rng.randrange(4)]:
                del items[one]
            return found
        case 8 if key in items:
            del items[key]
    return items.get(key)


@pytest.mark.parametrize("seed", range(200))
def test_both_equal_a_dict_after_any_changes(seed: int) -> None:
    rng = random.Random(seed)
    expected: dict[Any, Any] = {key: rng.random() for key in rng.sample(KEYS, rng.randrange(len(KEYS)))}
    before = list(expected.items())
    seeded = SeededDict(expected)
    content: Any = seeded.copy() if seed % 2 else dict(expected)
    layered = LayeredDict(content)
    is_frozen = True
    for _ in range(60):
        choice = rng.random()
        answer = change(random.Random(choice), expected)
        assert change(random.Random(choice), layered) == change(random.Random(choice), seeded) == answer
        if rng.random() < 0.05:
            layered.seed()
        if is_frozen:
            assert list(layered.frozen.items()) == before
        if rng.random() < 0.2:
            is_frozen = False
            if layered.merge(rng.randrange(1, 5)):
                assert list(layered.frozen.items()) == list(expected.items())
        for one in (layered, seeded):
            assert [*one.items()] == [*expected.items()]
            assert (len(one), [*one], [*one.values()]) == (len(expected), [*expected], [*expected.values()])
            assert [*reversed(one)] == [*reversed(expected)]
            assert [key in one for key in KEYS] == [key in expected for key in KEYS]
        assert [*reversed(layered.items())] == [*reversed(expected.items())]
    while not layered.merge(3):
        pass
    assert list(layered.frozen.items()) == list(expected.items())


def test_both_ends_are_reached_without_passing_deleted_keys_again() -> None:
    compared: list[int] = []

    class Key(int):
        __hash__ = int.__hash__

        def __eq__(self, other: object) -> bool:
            compared.append(int(self))
            return int(self) == other

    layered = LayeredDict({Key(number): None for number in range(3000)})
    for number in range(1000):
        assert layered.popitem()[0] == 2999 - number
        assert layered.first(1) == [number]
        del layered[Key(number)]
    assert len(compared) < 20_000


def test_limit_of_equal_hashes_does_not_depend_on_a_snapshot() -> None:
    """Or one node would refuse what another one applies."""
    keys = [number * (2**61 - 1) for number in range(1, 3 * EQUAL_HASHES_MAX)]
    assert len(set(map(hash, keys))) == 1
    plain = dict.fromkeys(keys[: EQUAL_HASHES_MAX + 2])
    layered = LayeredDict(dict(plain))
    answers = []
    for key in islice(keys, EQUAL_HASHES_MAX + 2, None):
        for items in (plain, layered):
            del items[next(iter(items))]
            if len(answers) % 3:
                items[key] = None
        assert len(plain) < EQUAL_HASHES_MAX or has_room(layered, -key) == has_room(plain, -key)
        answers.append(has_room(plain, -key))
    assert set(answers) == {True, False}
