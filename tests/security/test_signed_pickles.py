"""Cached values and sessions of 0.8.0 name some of geraft's classes by module paths that no longer exist."""

from __future__ import annotations

import sys
from base64 import b64decode
from datetime import UTC, datetime
from types import ModuleType

import pytest

from geraft.runtime.reports.measurements import Durations
from geraft.runtime.reports.status import WaitingCounts
from geraft.security.signed_pickles import PICKLED_MODULES, SignedPickles
from geraft.structures import DeadLetter, Flag, Leader, Sizes, Slots, Token

PICKLES = SignedPickles("salt", ["secret"])
DAY = datetime(2027, 1, 8, tzinfo=UTC)
VALUES = [
    Flag(0.5, frozenset({"ann"})),
    Leader("n1", DAY, Token(1, 7)),
    Slots(DAY, [], []),
    Sizes(1, 2, 3, 4),
    DeadLetter(5, "mail", 3, "failed"),
    WaitingCounts(1, 2, 3),
    Durations(counts=(1, 2), sum_seconds=0.5),
]
STORED_BY_0_8_0 = b64decode("""
rSknqotlSzpbtwNzNXu4eFrUARNGGW1XBKOuHI9tAKiABZUvAgAAAAAAAF2UKIwXZ2VyYWZ0LnN0cnVjdHVyZXMuZmxhZ3OUjARGbGFnlJOUKYGUfZQo
jAVzaGFyZZRHP+AAAAAAAACMCHN1YmplY3RzlCiMA2FubpSRlHVijBtnZXJhZnQuc3RydWN0dXJlcy5lbGVjdGlvbnOUjAZMZWFkZXKUk5SMAm4xlIwI
ZGF0ZXRpbWWUjAhkYXRldGltZZSTlEMKB+sBCAAAAAAAAJRoDowIdGltZXpvbmWUk5RoDowJdGltZWRlbHRhlJOUSwBLAEsAh5RSlIWUUpSGlFKUjB9n
ZXJhZnQuc3RydWN0dXJlcy5sZWFzZV9yZW5ld2VylIwFVG9rZW6Uk5RLAUsHhpSBlIeUgZSMFmdlcmFmdC5zdHJ1Y3R1cmVzLm9uY2WUjAVTbG90c5ST
lGgbXZRdlIeUgZSMHWdlcmFmdC5zdHJ1Y3R1cmVzLnF1ZXVlX3N0YXRllIwFU2l6ZXOUk5QoSwFLAksDSwR0lIGUjBhnZXJhZnQuc3RydWN0dXJlcy5x
dWV1ZXOUjApEZWFkTGV0dGVylJOUKEsFjARtYWlslEsDjAZmYWlsZWSUdJSBlIwVZ2VyYWZ0LnJ1bnRpbWUuc3RhdHVzlIwNV2FpdGluZ0NvdW50c5ST
lEsBSwJLA4eUgZSMG2dlcmFmdC5ydW50aW1lLm1lYXN1cmVtZW50c5SMCUR1cmF0aW9uc5STlCmBlF2UKEsBSwKGlEc/4AAAAAAAAGViZS4=
""")
"""The result of PICKLES.dumps("place", VALUES) in 0.8.0."""


def test_classes_in_a_pickle_of_0_8_0_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in PICKLED_MODULES:
        assert module.encode() in STORED_BY_0_8_0
        monkeypatch.delitem(sys.modules, module, raising=False)  # another test may have imported geraft_jobs
    values = PICKLES.loads("place", STORED_BY_0_8_0)
    assert values == VALUES
    assert [type(one) for one in values] == [type(one) for one in VALUES]


def test_pickle_that_names_another_missing_module_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    module = ModuleType("removed_models")
    vars(module)["Order"] = kind = type("Order", (), {"__module__": module.__name__})
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, module.__name__, module)
        stored = PICKLES.dumps("place", kind())
    with pytest.raises(ModuleNotFoundError, match="removed_models"):
        PICKLES.loads("place", stored)
