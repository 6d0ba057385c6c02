"""Lists of keys in pages: their size, and what they cost beside writes."""

from __future__ import annotations

import random
from typing import Any

import pytest

from geraft.kv import KeyValueApp, decode_pairs, delete, list_pairs, put, read_pairs
from geraft.kv.key_index import KeyIndex
from geraft.kv.listing import PAGE_BYTES, PAGE_KEYS, read_page
from geraft.pb import kv_pb2 as pb

pytestmark = pytest.mark.slow


class Store:
    """A store in this process that keeps the sizes of its answers."""

    def __init__(self) -> None:
        self.app = KeyValueApp()
        self.sizes: list[int] = []

    def put(self, *keys: str, value: bytes = b"v") -> None:
        for key in keys:
            self.app.process_write(put(key, value), 1)

    def read(self, request: bytes) -> bytes:
        answer = self.app.process_read(request)
        self.sizes.append(len(answer))
        return answer


@pytest.fixture
def filled(monkeypatch: pytest.MonkeyPatch) -> list[list[str]]:
    """The keys that each new index was made from."""
    made: list[list[str]] = []
    fill = KeyIndex.fill
    monkeypatch.setattr(KeyIndex, "fill", lambda index, keys: made.append(keys) or fill(index, keys))
    return made


def test_keys_are_sorted_once_however_many_arrive_between_pages(filled: list[list[str]]) -> None:
    store = Store()
    store.put(*(f"key-{number:04}" for number in range(3000)))
    found, after = [], ""
    for number in range(30):
        page = read_page(store.read, "key-", after, 100)
        found += [key for key, _ in page.pairs]
        after = page.next or ""
        store.put(f"key-{number:04}-late", f"new-{number}")
        store.app.process_write(delete(f"new-{number}"), 1)
    assert found == [f"key-{number:04}" for number in range(3000)]
    assert len(filled) == 1


def test_lists_are_right_after_any_writes(monkeypatch: pytest.MonkeyPatch, filled: list[list[str]]) -> None:
    """Also in many parts, and where the index has missed changes."""
    monkeypatch.setattr("geraft.kv.sorting.SORTED_AT_A_TIME", 20)
    monkeypatch.setattr("geraft.kv.key_index.CHANGES_LEAST", 50)
    monkeypatch.setattr("geraft.kv.app.CHANGES_AT_ONCE", 3)
    rng = random.Random(5)
    store, keys = Store(), set[str]()
    for _ in range(300):
        for _ in range(rng.choice([0, 1, 10, 100])):
            key = f"{rng.randrange(400):03}"
            if rng.random() < 0.5:
                store.put(key)
                keys.add(key)
            else:
                store.app.process_write(delete(key), 1)
                keys.discard(key)
        prefix, after = rng.choice(["", "1", "12", "9"]), rng.choice([None, "", "123", "5"])
        expected = sorted(key for key in keys if key.startswith(prefix) and (after is None or key > after))
        assert [key for key, _ in read_pairs(store, prefix, after=after)] == expected
        assert [key for key, _ in decode_pairs(store.read(list_pairs(prefix, 7, after)))] == expected[:7]
    assert 1 < len(filled) < 300


def test_an_interrupted_list_loses_no_key(monkeypatch: pytest.MonkeyPatch) -> None:
    store = Store()
    store.put("a")
    assert [*read_pairs(store)] == [("a", b"v")]
    store.put("b")
    with monkeypatch.context() as patch:

        def interrupt(*_: object) -> None:
            raise KeyboardInterrupt

        patch.setattr(KeyIndex, "update", interrupt)
        with pytest.raises(KeyboardInterrupt):
            store.read(list_pairs())
    assert [key for key, _ in read_pairs(store)] == ["a", "b"]


def test_any_number_of_large_values_is_listed() -> None:
    store = Store()
    store.put(*(f"photo-{number:03}" for number in range(100)), value=bytes(100_000))
    found = list(read_pairs(store, "photo-"))
    assert [key for key, _ in found] == [f"photo-{number:03}" for number in range(100)]
    assert max(store.sizes) < PAGE_BYTES + 110_000


@pytest.mark.parametrize("count", [0, 1, PAGE_KEYS - 1, PAGE_KEYS, 2 * PAGE_KEYS + 1])
def test_a_list_can_end_and_go_on_at_any_key(count: int) -> None:
    store = Store()
    keys = [f"{number:04}" for number in range(count)]
    store.put("", *keys)
    assert [key for key, _ in read_pairs(store)] == ["", *keys]
    first = [key for key, _ in read_pairs(store, limit=PAGE_KEYS)]
    assert first == ["", *keys][:PAGE_KEYS]
    assert [*first, *(key for key, _ in read_pairs(store, after=first[-1]))] == ["", *keys]


def test_a_page_tells_whether_another_one_follows() -> None:
    store: Any = Store()
    store.put("a", "b", "c")
    assert read_page(store.read, limit=2) == ([("a", b"v"), ("b", b"v")], "b")
    assert read_page(store.read, after="b", limit=1) == ([("c", b"v")], None)
    assert read_page(store.read, "d") == ([], None)


def test_query_without_limits_gets_all_keys_in_one_answer() -> None:
    store = Store()
    store.put(*map(str, range(5000)))
    assert len(decode_pairs(store.read(pb.Query(list=pb.List()).SerializeToString()))) == 5000
