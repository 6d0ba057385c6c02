"""A dataclass that is a key of a structure stays the same key, and keeps its order, when its class gains a field."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import make_dataclass
from enum import Enum
from random import Random
from typing import Any

import pytest

import geraft
from geraft.app import LogTime
from geraft.errors import ClassEdited
from geraft.objects import registry
from geraft.objects.app import ObjectApp
from geraft.objects.calls import pack_call, read_answer, seal_method
from geraft.objects.values import ClassMismatch, pack
from geraft.structures import Structures

NAMES = "key a", "key b"


@pytest.fixture(autouse=True)
def unregister() -> Iterator[None]:
    yield
    for name in NAMES:
        registry.by_name.pop(name, None)
    registry.decoded_schemas.clear()
    registry.decoded_members.clear()


def deploy(*added: tuple[str, type, Any], name: str = NAMES[0]) -> Any:
    kind = make_dataclass("Key", [("name", str), *added], frozen=True, module=__name__)
    return geraft.register_type(name=name)(kind)


def encoded(name: str, *arguments: Any) -> bytes:
    method = Structures._geraft_methods[name]
    return pack_call(seal_method("Structures", method), method, arguments)


def node(snapshot: bytes | None = None, level: int = 8) -> ObjectApp:
    app = ObjectApp(Structures)
    app.restore(snapshot)
    app.feature_level_raised(level)
    return app


def write(app: ObjectApp, name: str, *arguments: Any) -> Any:
    return read_answer(app.process_write(encoded(name, *arguments), app.context.index + 1))


def read(app: ObjectApp, name: str, *arguments: Any) -> Any:
    return read_answer(app.process_read(encoded(name, *arguments)))


def test_rule_52_expiry_removes_its_own_key() -> None:
    app = node()
    write(app, "dict_set", "d", deploy()("a"), "temporary", 10)
    snapshot = app.snapshot()
    deploy(("tax", int, 19))
    snapshot = node(snapshot).snapshot()
    key, app = deploy(("tax", int, 7)), node(snapshot)
    write(app, "dict_set", "d", key("a", 7), "permanent", 0)
    app.time_passed(LogTime(elapsed_seconds=11.0), app.context.index + 1)
    assert read(app, "dict_get_many", "d", [key("a", 19), key("a", 7)]) == {key("a", 7): "permanent"}


def test_rule_52_limiter_keeps_the_allowance_of_its_key() -> None:
    app = node()
    write(app, "limiter_take", "l", (1, deploy()("a")), 1, 1, 10, 0)
    snapshot = app.snapshot()
    key, app = deploy(("tax", int, 19)), node(snapshot)
    assert write(app, "limiter_take", "l", (1, key("a")), 1, 1, 10, 0) < 0
    app.time_passed(LogTime(elapsed_seconds=11.0), app.context.index + 1)
    assert read(app, "names", "", "") == {}


def test_earlier_class_refuses_the_key_of_a_limiter() -> None:
    app = node()
    write(app, "limiter_take", "l", deploy(("tax", int, 19))("a"), 1, 1, 10, 0)
    snapshot = app.snapshot()
    deploy()
    with pytest.raises(ClassMismatch, match="tax is not known here"):
        node(snapshot)


@pytest.mark.parametrize("level", [7, 8])
def test_members_of_an_enum_with_fields_differ(level: int) -> None:
    @geraft.register_type(name=NAMES[0])
    class Plan(make_dataclass("Price", ["cents"], frozen=True), Enum):
        FREE, PRO = 0, 900

    app = node(level=level)
    write(app, "sorted_put", "z", dict.fromkeys(Plan, 1))
    assert {member for member, _ in read(node(app.snapshot(), level), "sorted_slice", "z", None, None)} == {*Plan}


def members_of(one: Any, other: Any) -> dict[Any, int]:
    """Return members with equal scores, each with its number."""
    keys = [kind("x" * size) for kind in (one, other) for size in (0, 1, 2, 40, 250)]
    nested = [*keys, *((key, 1) for key in keys), *zip(keys, keys[::-1], strict=True), frozenset(keys[:6]), 5, (1,)]
    Random(1).shuffle(nested)
    return {member: number for number, member in enumerate(nested)}


def popped(app: ObjectApp, members: dict[Any, int]) -> list[int]:
    return [members[write(app, "sorted_pop", "z", False)[0]] for _ in members]


def test_rule_52_replay_pops_the_same_members() -> None:
    other, orders = deploy(name=NAMES[1]), []
    for added in ([], [("a", int, 1)], [("z", str, "long" * 70)]):
        app, members = node(), members_of(deploy(*added), other)
        write(app, "sorted_put", "z", dict.fromkeys(members, 1))
        orders.append(popped(app, members))
    assert orders[0] == orders[1] == orders[2]


def test_order_of_dataclasses_changes_with_the_feature_level() -> None:
    members = members_of(deploy(), deploy(name=NAMES[1]))
    old, new = node(level=7), node()
    for app in (old, new):
        write(app, "sorted_put", "z", dict.fromkeys(members, 1))
    by_bytes = [(member, 1) for member in sorted(members, key=pack)]
    assert read(old, "sorted_slice", "z", None, None) == by_bytes != read(new, "sorted_slice", "z", None, None)
    assert read(node(old.snapshot(), level=7), "sorted_slice", "z", None, None) == by_bytes
    old.feature_level_raised(8)
    assert popped(old, members) == popped(new, members)


@pytest.mark.parametrize("last", [False, True])
@pytest.mark.parametrize("is_sorted_before", [False, True])
def test_rule_52_old_pop_of_a_tie_needs_the_consent_of_the_operator(
    is_sorted_before: bool, last: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = node(level=7)
    write(app, "sorted_put", "z", {1: 1, 2: 1})
    if is_sorted_before:
        read(app, "sorted_slice", "z", None, None)
    write(app, "sorted_put", "z", {(1, deploy()("a")): 1})
    snapshot = app.snapshot()
    for refusing in (app, node(snapshot, level=7)):
        with pytest.raises(ClassEdited, match="GERAFT_ACCEPT_EDITS=Structures"):
            write(refusing, "sorted_pop", "z", last)
        assert len(read(refusing, "sorted_slice", "z", None, None)) == 3
    assert write(node(snapshot), "sorted_pop", "z", last)
    monkeypatch.setenv("GERAFT_ACCEPT_EDITS", "Structures")
    assert write(node(snapshot, level=7), "sorted_pop", "z", last)
    app.accept_old_calls()
    assert write(app, "sorted_pop", "z", last)


@pytest.mark.parametrize("last", [False, True])
def test_old_pop_runs_if_no_field_can_decide_it(last: bool) -> None:
    key, app = deploy(), node(level=7)
    for scores in ({key("a"): 1, key("b"): 2, key("c"): 3}, {"text": 1, 5: 1, (1, 2): 1}):
        write(app, "sorted_put", "z", scores)
        assert {write(app, "sorted_pop", "z", last)[0] for _ in scores} == set(scores)
    plain = Structures().sorted_set("z")
    plain.update({key("a"): 1, key("b"): 1})
    assert plain.pop_first() == (key("a"), 1)
