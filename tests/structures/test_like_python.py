"""Dict, Set and List behave like Python's types, errors included."""

from __future__ import annotations

import random
import re
from collections.abc import Callable
from typing import Any

import pytest

from geraft.structures import Structures

pytestmark = pytest.mark.interpreter

Operation = Callable[[Any], Any]


def outcome(operation: Operation, of: Any) -> Any:
    """Return the result or the error of the operation as text that can be compared."""
    try:
        result = operation(of)
    except (LookupError, ValueError, TypeError) as error:
        # From Python 3.14 on, dict and set put their own words around the message of hash().
        if wrapped := re.fullmatch(r"cannot use .* \((unhashable type: .*)\)", str(error)):
            return type(error).__name__, wrapped.groups()
        return type(error).__name__, error.args
    return None if result is of else result


def play(
    ours: Any, theirs: Any, draw: Callable[[random.Random], tuple[str, Operation]], copy: Callable[[Any], Any]
) -> None:
    rng = random.Random(5)
    done = []
    for _ in range(1500):
        words, operation = draw(rng)
        done.append(words)
        assert outcome(operation, ours) == outcome(operation, theirs), done[-5:]
        if rng.random() < 0.1:
            assert copy(ours) == copy(theirs), done[-5:]
    assert len(set(done)) > 30


KEYS = ["a", "b", 1, 1.0, True, (1, "x"), None, b"a", "missing"]
VALUES = [0, 1, "one", None, [1, 2], {"k": 1}]


def test_a_dict_is_like_pythons(store: Structures) -> None:
    def update(of: Any, items: dict[Any, Any]) -> Any:
        of |= items
        return of

    def draw(rng: random.Random) -> tuple[str, Operation]:
        key, value, other = rng.choice(KEYS), rng.choice(VALUES), {rng.choice(KEYS): rng.choice(VALUES) for _ in "ab"}
        choices: dict[str, Operation] = {
            "d[key]": lambda d: d[key],
            "d[key] = value": lambda d: d.__setitem__(key, value),
            "del d[key]": lambda d: d.__delitem__(key),
            "d[[]]": lambda d: d[[]],
            "key in d": lambda d: key in d,
            "len(d)": len,
            "get": lambda d: d.get(key),
            "get, default": lambda d: d.get(key, value),
            "pop": lambda d: d.pop(key),
            "pop, default": lambda d: d.pop(key, value),
            "popitem": lambda d: d.popitem(),
            "setdefault": lambda d: d.setdefault(key, value),
            "setdefault, None": lambda d: d.setdefault(key),
            "update": lambda d: d.update(other),
            "update, by name": lambda d: d.update(other, name=value),
            "|=": lambda d: update(d, other),
            "|": lambda d: d | other,
            "| of another": lambda d: other | d,
            "clear": lambda d: d.clear(),
            "items": lambda d: list(d.items()),
            "values": lambda d: list(d.values()),
            "value in values": lambda d: value in d.values(),
            "keys": lambda d: list(d.keys()),
            "reversed": lambda d: list(reversed(d)),
            "==": lambda d: d == other,
        }
        words = rng.choice(list(choices))
        return f"{words} {key!r}", choices[words]

    play(store.dict("d"), {}, draw, lambda d: list(d.items()))


def test_a_set_is_like_pythons(store: Structures) -> None:
    def change(sign: str, others: set[Any]) -> Operation:
        def run(of: Any) -> Any:
            before = of
            if sign == "|":
                of |= others
            elif sign == "&":
                of &= others
            elif sign == "-":
                of -= others
            else:
                of ^= others
            assert of is before
            return of

        return run

    def draw(rng: random.Random) -> tuple[str, Operation]:
        key, other = rng.choice(KEYS), {rng.choice(KEYS) for _ in range(4)}
        choices: dict[str, Operation] = {
            "add": lambda s: s.add(key),
            "add []": lambda s: s.add([]),
            "discard": lambda s: s.discard(key),
            "remove": lambda s: s.remove(key),
            "in": lambda s: key in s,
            "len": len,
            "update": lambda s: s.update(other, [key]),
            "difference_update": lambda s: s.difference_update([key]),
            "intersection_update": lambda s: s.intersection_update(other, [*KEYS]),
            "symmetric_difference_update": lambda s: s.symmetric_difference_update(other),
            "&": lambda s: s & other,
            "|": lambda s: s | other,
            "-": lambda s: s - other,
            "^": lambda s: s ^ other,
            "- of another": lambda s: other - s,
            "& of another": lambda s: other & s,
            "union": lambda s: s.union([key], other),
            "isdisjoint": lambda s: s.isdisjoint(other),
            "issubset": lambda s: s.issubset(other),
            "<=": lambda s: s <= other,
            ">": lambda s: s > other,
            "==": lambda s: s == other,
            **{f"{sign}=": change(sign, other) for sign in "|&-^"},
        }
        words = rng.choice(list(choices))
        return f"{words} {key!r}", choices[words]

    play(store.set("s"), set(), draw, set)
    ours = store.set("s")
    ours.clear()
    with pytest.raises(KeyError, match="pop from an empty set"):
        ours.pop()
    ours.update("ab")
    assert {ours.pop(), ours.pop()} == {"a", "b"}
    assert (ours.add_new("a"), ours.add_new("a")) == (True, False)


def test_a_list_is_like_pythons(store: Structures) -> None:
    def put(where: Any, value: Any) -> Operation:
        return lambda of: of.__setitem__(where, value)

    def draw(rng: random.Random) -> tuple[str, Operation]:
        value, index = rng.randint(0, 5), rng.randint(-6, 6)
        start, stop, step = (rng.choice([None, -5, -1, 0, 1, 2, 4]) for _ in "abc")
        part = slice(start, stop, step or None)
        some = [rng.randint(0, 5) for _ in range(rng.randint(0, 3))]
        choices: dict[str, Operation] = {
            "append": lambda of: of.append(value),
            "extend": lambda of: of.extend(some),
            "+=": lambda of: of.__iadd__(some),
            "+": lambda of: of + some,
            "insert": lambda of: of.insert(index, value),
            "get": lambda of: of[index],
            "get slice": lambda of: of[part],
            "set": put(index, value),
            "set slice": put(part, some),
            "del": lambda of: of.__delitem__(index),
            "del slice": lambda of: of.__delitem__(slice(start, stop, 2)),
            "wrong index": lambda of: of["a"],
            "pop": lambda of: of.pop(),
            "pop at": lambda of: of.pop(index),
            "remove": lambda of: of.remove(value),
            "index": lambda of: of.index(value),
            "index from": lambda of: of.index(value, index),
            "count": lambda of: of.count(value),
            "in": lambda of: value in of,
            "len": len,
            "reverse": lambda of: of.reverse(),
            "sort": lambda of: of.sort(reverse=value > 2),
            "sort by key": lambda of: of.sort(key=lambda one: (one % 3, one)),
            "==": lambda of: of == some,
            "reversed": lambda of: list(reversed(of)),
        }
        words = rng.choice(list(choices))
        return f"{words} {value} {index} {part}", choices[words]

    play(store.list("l"), [], draw, list)


def test_large_dict_is_read_in_pages_during_changes(store: Structures) -> None:
    """Items that exist during the whole iteration are returned once, in order."""
    numbers = store.dict("numbers")
    numbers.update(dict.fromkeys(range(2500), "v"))
    seen = []
    for key in numbers:
        seen.append(key)
        if isinstance(key, int) and key % 500 == 0:
            for gone in range(key - 200, key):
                numbers.pop(gone, None)
            numbers.pop(key + 700, None)
            numbers[f"late {key}"] = 1
    stayed = [key for key in numbers if isinstance(key, int)]
    assert len(seen) == len(set(seen))
    assert [key for key in seen if key in set(stayed)] == stayed
    assert len(stayed) > 1000
