"""Reading large structures page by page: what a page costs, how large it is, and what comes while others write."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from geraft.objects.values import unpack
from geraft.structures import Structures
from geraft.structures.base.pages import PAGE_BYTES
from geraft.testing.memory import MemoryCluster

pytestmark = pytest.mark.slow

READERS: dict[str, Callable[[Structures], Any]] = {
    "dict": lambda store: store.dict("dict"),
    "set": lambda store: store.set("set"),
    "list": lambda store: store.list("list"),
    "sorted set": lambda store: store.sorted_set("sorted set"),
}


class CountedDict(dict[Any, Any]):
    """Counts the keys that its iterators pass."""

    steps = 0

    def __iter__(self) -> Iterator[Any]:
        return self._count(super().__iter__())

    def __reversed__(self) -> Iterator[Any]:
        return self._count(super().__reversed__())

    def _count(self, keys: Iterator[Any]) -> Iterator[Any]:
        for key in keys:
            self.steps += 1
            yield key


def fill(store: Structures, kind: str, values: list[Any]) -> Any:
    """Return the structure of this kind, which contains the values in this order."""
    made = READERS[kind](store)
    if kind == "list":
        made.extend(values)
    else:
        made.update(values if kind == "set" else {value: place for place, value in enumerate(values)})
    return made


@pytest.mark.parametrize(("kind", "attribute"), [("dict", "items"), ("set", "values")])
def test_a_page_costs_what_it_holds_wherever_it_begins(
    cluster: MemoryCluster[Structures], store: Structures, kind: str, attribute: str
) -> None:
    count = 20_000
    made = fill(store, kind, list(range(count)))
    held = cluster.app._live.state._held[kind]
    keys = CountedDict(getattr(held, attribute))
    setattr(held, attribute, keys)
    found = []
    for key in made:
        found.append(key)
        if key < count and key % 500 == 0:  # twice a page
            made.remove(count - 1 - key // 500) if kind == "set" else made.pop(count - 1 - key // 500)
            made.update([count + key] if kind == "set" else {count + key: 1})
    assert found[: count - 40] == list(range(count - 40))
    assert keys.steps < 2 * count
    assert not vars(held)["_windows"], "the node keeps what no reader needs"


def test_a_reader_gets_on_while_more_is_removed_than_a_page_holds(store: Structures) -> None:
    numbers = fill(store, "dict", list(range(12_000)))
    found = []
    for key in numbers:
        found.append(key)
        if key % 1000 == 999:
            numbers.update(dict.fromkeys(range(-2000, 0)))
            store.dict_pop.many([("dict", gone) for gone in range(-2000, 0)])
    assert [key for key in found if key >= 0] == list(range(12_000))
    assert len(found) == len(set(found))


def test_many_readers_at_different_positions_read_everything(store: Structures) -> None:
    numbers = fill(store, "dict", list(range(5000)))
    readers = [iter(numbers) for _ in range(20)]
    found: list[list[int]] = [[] for _ in readers]
    for place, reader in enumerate(readers):
        found[place] += [next(reader) for _ in range(1 + 200 * place)]
    del numbers[4999]
    for place, reader in enumerate(readers):
        found[place] += reader
    assert all(one[:4999] == list(range(4999)) for one in found)


@pytest.mark.parametrize("kind", READERS)
def test_pages_are_limited_in_bytes(cluster: MemoryCluster[Structures], store: Structures, kind: str) -> None:
    values = [f"{number:03}" + "x" * 50_000 for number in range(40)]
    made = fill(store, kind, values)
    answers = []
    read = cluster.app.process_read
    cluster.app.process_read = lambda request: answers.append(read(request)) or answers[-1]  # type: ignore[method-assign,func-returns-value]
    assert list(made) == values
    assert len(answers) > 5
    assert max(map(len, answers)) < PAGE_BYTES + 60_000


@pytest.mark.parametrize("kind", READERS)
def test_reading_ends_while_others_add(cluster: MemoryCluster[Structures], store: Structures, kind: str) -> None:
    """Or it would go on for ever with a writer that adds an item in the time of a query."""
    made = fill(store, kind, list(range(1500)))
    read = cluster.app.process_read
    late = iter(range(2000, 2010))

    def add_and_read(request: bytes) -> bytes:
        number = next(late)
        made.append(number) if kind == "list" else made.update([number] if kind == "set" else {number: number})
        return read(request)

    cluster.app.process_read = add_and_read  # type: ignore[method-assign]
    assert list(made)[:1500] == list(range(1500))


def test_a_sorted_set_is_read_whole_while_members_are_removed(store: Structures) -> None:
    points = fill(store, "sorted set", list(range(3000)))
    found = []
    for member in points:
        found.append(member)
        if member % 2 == 0:
            del points[member]
    assert found == list(range(3000))


def test_dead_letters_can_be_retried_while_they_are_read(store: Structures) -> None:
    jobs = store.queue("jobs", attempts_max=1)
    store.queue_put("jobs", list(range(2500)))
    store.queue_take.many([("jobs", b"%d" % number, 60.0, 1) for number in range(2500)])
    store.queue_give_back.many([("jobs", b"%d" % number, 0, "failed") for number in range(2500)])
    found = []
    for letter in jobs.dead_letters():
        found.append(letter.value)
        jobs.retry_dead(letter.number)
    assert found == list(range(2500))


def test_reader_that_passes_position_and_count_on_misses_no_key(store: Structures) -> None:
    fill(store, "dict", list(range(4000)))
    position, removed, found = 0, 0, []
    while True:
        position, removed, packed = store.dict_page("dict", position, removed, False)
        if not packed:
            break
        found += map(unpack, packed)
        store.dict_pop("dict", found[-1])
        if position < 4000:
            store.dict_set("dict", f"late {position}", 1)
    assert [key for key in dict.fromkeys(found) if type(key) is int] == list(range(4000))


def test_reader_does_not_use_the_window_of_a_reader_that_began_after_removals(store: Structures) -> None:
    """The same position means a later key there, so the reader would miss keys."""
    numbers = fill(store, "dict", list(range(4000)))
    early, late = iter(numbers), iter(numbers)
    found = [next(early) for _ in range(1000)]
    store.dict_pop.many([("dict", gone) for gone in range(10)])
    assert [next(late) for _ in range(1500)] == list(range(10, 1510))
    assert [*found, *early] == list(range(4000))
