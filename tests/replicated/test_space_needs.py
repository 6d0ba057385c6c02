"""A leader judges on its hub how much space a command needs, so the cost of that must not grow with the command."""

from __future__ import annotations

import sys
import tracemalloc
from collections.abc import Callable
from typing import Any

import msgpack
import pytest

from geraft.objects.app import ObjectApp
from geraft.objects.calls import pack_batch, seal_method
from geraft.objects.values import pack, seal
from geraft.replicated.space_needs import ADDS, CHANGES, REMOVES, SpaceNeed
from geraft.runtime.extension import extension_of
from geraft.simple import to_raft_app
from geraft.sql import DatabaseApp, Statement
from geraft.sql.statements import pack_statements
from geraft.structures import Structures

NeedOf = Callable[[bytes], SpaceNeed]


@pytest.fixture
def need_of(request: pytest.FixtureRequest) -> NeedOf:
    app = DatabaseApp() if request.param == "sql" else to_raft_app(ObjectApp(Structures))
    return extension_of(app).space_need


def call(name: str, *arguments: Any) -> bytes:
    return pack([seal_method("Structures", Structures._geraft_methods[name]), *arguments])


def nested_batches(depth: int) -> bytes:
    command = call("dict_clear", "d")
    for _ in range(depth):
        command = pack_batch([command])
    return command


def statements(*texts: str) -> bytes:
    return pack_statements(map(Statement, texts))


@pytest.mark.parametrize(
    ("need_of", "command", "need"),
    [
        ("structures", call("dict_set", "d", "key", 1, 0), ADDS),
        ("structures", call("dict_pop", "d", "dict_set"), REMOVES),
        ("structures", call("counter_add", "c", 1), CHANGES),
        ("structures", pack_batch([call("dict_clear", "d"), call("set_add", "s", [1])]), ADDS),
        ("structures", pack_batch([call("dict_clear", "d"), call("counter_add", "c", 1)]), CHANGES),
        ("structures", pack_batch([call("dict_clear", "d"), call("set_pop", "s")]), REMOVES),
        ("structures", pack_batch([]), CHANGES),
        ("structures", b"", CHANGES),
        ("structures", b"\xc1", CHANGES),
        ("structures", pack([seal("command", "Structures", ["a list"])]), CHANGES),
        ("structures", nested_batches(2000), CHANGES),
        ("sql", statements("DELETE FROM t", "/* first */ insert INTO t VALUES (1)"), ADDS),
        ("sql", statements("DELETE FROM t", "UPDATE t SET a = 1"), CHANGES),
        ("sql", pack_statements([Statement("DELETE FROM t", {"a": 1}), Statement("DROP TABLE t")], 3045000), REMOVES),
        ("sql", statements(*["DELETE FROM t"] * 5000), REMOVES),
        ("sql", statements(*["DELETE FROM t"] * 5000, "INSERT INTO t VALUES (1)"), ADDS),
        ("sql", statements("-- a licence\n" * 1000 + "DELETE FROM t"), REMOVES),
        ("sql", statements("-- a licence\n" * 1000 + "INSERT INTO t VALUES (1)"), ADDS),
        ("sql", statements(*[" " * 600_000 + "DELETE FROM t"] * 2), ADDS),  # too long to read, so it may add data
        ("sql", msgpack.packb([1, ["DELETE FROM t", []]]), REMOVES),
        ("sql", msgpack.packb([2, 0, ["DELETE FROM t", []]]), CHANGES),
        ("sql", msgpack.packb([1, 0, [5, []]]), CHANGES),
        ("sql", b"\x92\x01", CHANGES),
        ("sql", b"", CHANGES),
    ],
    indirect=["need_of"],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_need_follows_from_the_methods_or_keywords(need_of: NeedOf, command: bytes, need: SpaceNeed) -> None:
    assert need_of(command) == need


def count_calls(run: Callable[[], object]) -> int:
    """Return how many functions `run` calls, which measures its work regardless of the machine's speed."""
    events: list[str] = []
    before = sys.getprofile()
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        run()
    finally:
        sys.setprofile(before)
    return events.count("call") + events.count("c_call")


def peak_bytes(run: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        run()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("need_of", "command_of", "need"),
    [
        ("structures", lambda count: call("list_insert", "l", [[]] * count, None), ADDS),
        ("structures", lambda count: pack_batch([call("list_remove", "l", 1)] * count), REMOVES),
        ("structures", lambda count: pack([[[]] * count]), CHANGES),
        ("structures", lambda count: pack([seal([[]] * count)]), CHANGES),
        ("sql", lambda count: pack_statements([Statement("INSERT INTO t DEFAULT VALUES", [[]] * count, True)]), ADDS),
        ("sql", lambda count: statements(*["DELETE FROM t"] * (20_000 + count)), ADDS),
    ],
    indirect=["need_of"],
    ids=["arguments", "calls", "no identifier", "long identifier", "parameters", "statements"],
)
def test_large_command_is_not_decoded(need_of: NeedOf, command_of: Callable[[int], bytes], need: SpaceNeed) -> None:
    small, large = command_of(2000), command_of(200_000)
    assert need_of(small) == need
    assert count_calls(lambda: need_of(large)) < 2 * count_calls(lambda: need_of(small))
    # Copies of the bytes are cheap. A decoded list takes more than 50 times as much memory as its byte.
    assert peak_bytes(lambda: need_of(large)) < 10 * len(large)
