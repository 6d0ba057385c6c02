"""The conversion of subclasses and lazy text to built-in types."""

from __future__ import annotations

from collections import OrderedDict, UserString, defaultdict, namedtuple
from enum import Enum, IntEnum, StrEnum
from typing import Any

import pytest

import geraft
from geraft.objects.plain_values import plain_value
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster

Lane = Enum("Lane", {"MAILS": "mails"}, type=str)
"""Unlike with a StrEnum, str() of a member is not its value."""
Urgency = IntEnum("Urgency", {"HIGH": 1})


@geraft.register_type
class KeptLane(StrEnum):
    MAILS = "mails"


class Price(float): ...


class Rows(list[Any]): ...


class LastValues(dict[str, Any]):
    """Like Django's QueryDict, it shows only the last value of each key."""

    def items(self) -> Any:
        return [(key, values[-1]) for key, values in super().items()]


@pytest.mark.parametrize(
    ("value", "plain"),
    [
        ((Lane.MAILS, Urgency.HIGH, Price(1.5), True), ("mails", 1, 1.5, True)),
        (defaultdict(list, {Lane.MAILS: Rows([UserString("lazy")])}), {"mails": ["lazy"]}),
        (OrderedDict(a={Lane.MAILS}), OrderedDict(a={"mails"})),
        ([KeptLane.MAILS, Lane.MAILS], [KeptLane.MAILS, "mails"]),
    ],
)
def test_value_becomes_the_built_in_value_that_it_equals(value: Any, plain: Any) -> None:
    assert repr(plain_value(value)) == repr(plain)


def test_value_without_an_equal_plain_form_is_left_to_be_refused() -> None:
    endless: list[Any] = []
    endless.append(endless)
    for value in (LastValues(tags=["a", "b"]), namedtuple("Point", "x y")(1, 2), object(), endless):
        assert plain_value(value) is value


def test_enum_names_the_same_structure_as_its_value() -> None:
    store = MemoryCluster(Structures).object()
    store.transact(lambda transaction: transaction.dict(Lane.MAILS).set("a", 1))
    assert store.dict(Lane.MAILS)["a"] == store.dict("mails").pop("a") == 1
    store.transact(lambda transaction: transaction.put(Lane.MAILS, 2))
    assert store.queue("mails").get() == 2
