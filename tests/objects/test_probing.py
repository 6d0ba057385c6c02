"""Keys chosen to make Python's hash tables slow are refused before a table is created."""

from __future__ import annotations

import random
from collections import Counter, OrderedDict
from typing import Any

import pytest
from chosen_keys import chosen_keys

from geraft.objects import probing
from geraft.objects.bounded import BoundedReader, TooCostly, check_keys
from geraft.objects.values import pack

TAKEN, SLOW = chosen_keys(2048, 500)
KEYS = [*TAKEN, *SLOW]


@pytest.fixture(autouse=True)
def _small_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probing, "UNCHECKED_KEYS_MAX", 500)


KINDS: dict[str, Any] = {
    "dict": dict.fromkeys,
    "set": set,
    "frozenset": frozenset,
    "ordered dict": OrderedDict.fromkeys,
    "counter": lambda keys: Counter(dict.fromkeys(keys, 1)),
    "within": lambda keys: [{"a": (dict.fromkeys(keys),)}],
}


@pytest.mark.parametrize("kind", KINDS)
def test_keys_chosen_for_slow_probing_are_refused(kind: str) -> None:
    make = KINDS[kind]
    with pytest.raises(TooCostly, match="chosen"):
        BoundedReader().unpack(pack(make(KEYS)))
    chance = random.Random(2)
    for keys in (
        range(10**12, 10**12 + 1500),
        [chance.getrandbits(64) for _ in range(1500)],
        [number << 40 for number in range(1500)],
        [-number * 1_000_000 for number in range(1500)],
        [number / 1000 for number in range(1500)],
        [f"{number}" for number in range(1500)],
    ):
        value = make(keys)
        assert BoundedReader().unpack(pack(value)) == value


def test_lists_of_chosen_keys_are_refused_as_keys() -> None:
    with pytest.raises(TooCostly, match="chosen"):
        check_keys(KEYS)
    check_keys(range(10**12, 10**12 + 1500))


def test_randomised_hashes_are_ignored_by_the_probing_check() -> None:
    """Otherwise one node would refuse a command that another one applies."""
    assert probing.is_slow(KEYS, probing.DICT_SIZES)
    assert probing.is_slow([*KEYS, *map(str, range(100))], probing.DICT_SIZES)
    assert not probing.is_slow([(number, "a") for number in KEYS], probing.DICT_SIZES)
