"""A stored dataclass that lacks a field never gets another value for it on each node."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import field, make_dataclass
from datetime import date, datetime
from itertools import count
from pathlib import Path
from random import Random
from time import time
from typing import Any
from uuid import uuid4

import pytest
from restarts import Machine

import geraft
from geraft.errors import ClassEdited, Refused
from geraft.objects import registry
from geraft.objects.added_fields import check_added_fields, why_field_is_missing
from geraft.objects.values import Undecoded, VaryingDefault, pack, unpack
from geraft.structures import Structures

pytestmark = pytest.mark.slow

NAME = "user of added fields"


@pytest.fixture(autouse=True)
def unregister() -> Iterator[None]:
    yield
    for table in (registry.by_name, registry.with_factories):
        table.pop(NAME, None)
    registry.decoded_schemas.clear()


def user_class(padding: int = 0, **token: Any) -> Any:
    """Register the class again. token: the arguments of the field `token`; without any, the class lacks it."""
    fields = [("name", str), *((f"a_field_with_a_long_name_{number}", int, 0) for number in range(padding))]
    fields += [("token", Any, field(**token))] if token else []
    return geraft.register_type(name=NAME)(make_dataclass("User", fields, module=__name__))


class Users(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.user: Any = None

    @geraft.command
    def put(self, user: Any) -> None:
        self.user = user

    @geraft.query
    def get(self) -> Any:
        return self.user


def write(store: Any, user: Any) -> None:
    store.put(user) if isinstance(store, Users) else store.dict("users").set("ann", user)


def read(store: Any) -> Any:
    return store.get() if isinstance(store, Users) else store.dict("users")["ann"]


@pytest.mark.parametrize("kind", [Users, Structures])
@pytest.mark.parametrize("place", ["log", "snapshot"])
def test_start_is_refused_until_the_stored_values_have_the_field(tmp_path: Path, kind: type, place: str) -> None:
    machine = Machine(tmp_path)
    with machine.open(kind) as store:
        write(store, user_class()("ann"))
        if place == "snapshot":
            store.node.take_snapshot()
    user_class(default_factory=uuid4)
    before = machine.stored()
    with pytest.raises(ClassEdited, match="lacks the field token"):
        machine.open(kind)
    assert machine.stored() == before

    with_none, token = user_class(default=None), uuid4()
    with machine.open(kind) as store:  # the steps in the message
        assert read(store) == with_none("ann", None)
        write(store, with_none("ann", token))
        store.node.take_snapshot()
    user_class(default_factory=uuid4)
    with machine.open(kind) as store:
        assert read(store).token == token


@pytest.mark.parametrize("kind", [Users, Structures])
def test_field_that_was_always_there_is_accepted_and_an_older_writer_is_refused(tmp_path: Path, kind: type) -> None:
    older = pack(user_class()("bob"))
    machine, user = Machine(tmp_path), user_class(default_factory=uuid4)(NAME)
    with machine.open(kind) as store:
        write(store, user)
        with pytest.raises(Refused, match="lacks the field token"):
            write(store, Undecoded(older[2], older[3:]))
    with machine.open(kind) as store:
        assert read(store) == user


@pytest.mark.parametrize("padding", [0, 10, 20])
@pytest.mark.parametrize(
    "factory", [uuid4, datetime.now, date.today, count().__next__, lambda: [Random().random()], lambda: int(time())]
)
def test_varying_default_is_found_in_any_schema(factory: Any, padding: int) -> None:
    packed = pack({"users": (user_class(padding)("ann"),)})
    present = user_class(padding, default_factory=factory)("bob", token=1)
    assert "lacks the field token" in why_field_is_missing(pack(present) + packed)
    with pytest.raises(VaryingDefault):
        unpack(packed)


@pytest.mark.parametrize("factory", [list, str, lambda: {"roles": ["guest"]}, lambda: float("nan")])
def test_constant_default_is_added(factory: Any) -> None:
    packed = pack(user_class()("ann"))
    user_class(default_factory=factory)
    assert why_field_is_missing(packed) == ""
    assert repr(unpack(packed).token) == repr(factory())


def test_log_is_not_read_without_such_a_factory(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in list(registry.with_factories):
        monkeypatch.delitem(registry.with_factories, name)
    user_class(default_factory=list)
    entries = iter([(1, 8, b"")])
    check_added_fields(entries)
    assert list(entries) == [(1, 8, b"")]
