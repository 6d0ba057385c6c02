"""A watch of the key-value store returns changes, continues after an interruption, and reports when it fell behind."""

from __future__ import annotations

from geraft.kv import KeyValueApp, compare_and_set, delete, put, watch
from geraft.structures import FellBehind
from geraft.watches import changes


class Store:
    """An app behind the interface of a client."""

    def __init__(self) -> None:
        self.app = KeyValueApp()
        self.index = 10

    def read(self, request: bytes) -> bytes:
        return self.app.process_read(request)

    def write(self, *commands: bytes) -> None:
        for command in commands:
            self.index += 1
            self.app.process_write(command, self.index)


def test_watch_returns_changes_below_the_prefix() -> None:
    store = Store()
    store.write(put("eu/a", b"1"), put("eu/b", b"2"), put("us/a", b"3"))
    found = watch(store, "eu/", timeout_seconds=0.01)
    store.write(put("eu/a", b"10"), delete("eu/b"), delete("eu/none"), put("us/a", b"4"), put("eu/c", b"5"))
    store.write(compare_and_set("eu/c", b"5", b"6"), compare_and_set("eu/c", b"5", b"7"))
    assert sorted(found) == [("eu/a", b"10", False), ("eu/b", None, True), ("eu/c", b"6", False)]
    assert list(found) == []
    assert list(watch(store, "us/", initial=True, timeout_seconds=0.01)) == [("us/a", b"4", False)]


def test_watch_continues_after_an_entry_or_reports_that_it_fell_behind() -> None:
    store = Store()
    store.write(put("a", b"1"))
    first = watch(store, timeout_seconds=0.01)
    store.write(put("a", b"2"), put("b", b"1"))
    assert len(list(first)) == 2 and first.index == store.index
    store.write(put("c", b"1"), delete("a"))
    later = watch(store, after=first.index, timeout_seconds=0.01)
    assert set(later) == {("b", b"1", False), ("c", b"1", False), ("a", None, True)}, "what came last may come again"
    store.write(*(put(str(number), b"") for number in range(changes.CHANGES_MAX + 1)))
    behind = watch(store, after=first.index, timeout_seconds=0.01)
    assert isinstance(next(behind), FellBehind)
    store.write(put("new", b"1"))
    assert list(behind) == [("new", b"1", False)]


def test_restored_state_has_no_recorded_changes() -> None:
    store = Store()
    store.write(put("a", b"1"))
    store.app.restore(store.app.snapshot())
    first = watch(store, after=5, timeout_seconds=0.01)
    assert isinstance(next(first), FellBehind)
    store.write(put("a", b"2"))
    assert list(first) == [("a", b"2", False)]
