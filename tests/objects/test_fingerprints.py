"""Which edits change the fingerprint of a method."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import weakref
from types import ModuleType
from typing import Any

import pytest

from geraft.objects.fingerprints import (
    Fingerprint,
    SourceFiles,
    edited_parts,
    fingerprint_attributes,
    fingerprint_method,
)

pytestmark = pytest.mark.interpreter

RULES = "RATE = 3\ndef tax(cents): return cents * RATE // 100\n"
SHOP = """
import dataclasses, datetime, enum, functools, json, os, re, time
import geraft

FEE = 5
KINDS = frozenset({"book", "pen", "ink"})
started = time.time()
seen = [os.getpid()]
LAST_DAY = datetime.date(2030, 1, 1)
CODE = re.compile("a+")

class Fee(enum.Enum):
    high = 5

class Pricing:
    def net(self): return 11

pricing = Pricing()

def logged(function):
    @functools.wraps(function)
    def wrapper(self, cents, note="none"):
        return function(self, cents, note)
    return wrapper

@functools.cache
def rounded(cents): return cents // 10 * 10

def unrelated(): return 1

@geraft.register_type(name="fingerprinted order")
@dataclasses.dataclass
class Order:
    cents: int
    def __post_init__(self): self.cents = max(self.cents, 0)
    def doubled(self): return 2 * self.cents

class Base(geraft.ReplicatedObject):
    def _price(self, cents): return cents + FEE

class Shop(Base):
    DISCOUNT = 7

    def _price(self, cents): return super()._price(cents) - self.DISCOUNT

    @property
    def last(self): return self.orders[-1]

    @geraft.command
    @logged
    def buy(self, cents, note="none"):
        # a comment
        price = rounded(self._price(cents)) + rules.tax(cents)
        try:
            self.orders.append(Order(price))
        except KeyError:
            print(json.dumps(started), seen, LAST_DAY, CODE, Fee.high, pricing.net())
            print(note in KINDS, note in {"a", "b", "c"})
        return [one.doubled() + 1 for one in self.orders], self.last, dict(size=1)
"""


def fingerprint(old: str = "", new: str = "") -> Fingerprint:
    assert old in RULES + SHOP
    rules = ModuleType("edited_rules")
    exec(RULES.replace(old, new), vars(rules))
    names: dict[str, Any] = {"__name__": "edited shop", "rules": rules}
    exec(compile(SHOP.replace(old, new), "shop", "exec", dont_inherit=True), names)
    return fingerprint_method(names["Shop"], names["Shop"].buy.function, SourceFiles())


def edits(old: str, new: str) -> list[str]:
    return edited_parts(fingerprint(), fingerprint(old, new), SourceFiles(), has_failed=False)


@pytest.mark.parametrize(
    ("old", "new", "part"),
    [
        ("+ rules.tax", "- rules.tax", "function"),
        ("doubled() + 1", "doubled() + 2", "function"),
        ("size=1", "length=1", "function"),
        ("except KeyError", "except ValueError", "function"),
        ("function(self, cents, note)", "function(self, -cents, note)", ""),
        ('wrapper(self, cents, note="none")', 'wrapper(self, cents, note="")', "defaults of its parameters"),
        ("2030", "2031", "LAST_DAY"),
        ("a+", "b+", "CODE"),
        ("high = 5", "high = 7", "Fee.high"),
        ("return 11", "return 12", "Pricing.net"),
        ("    cents: int\n", "    note: str\n    cents: int\n", "the field Order.cents"),
        ("FEE = 5", "FEE = 6", "FEE"),
        ('"pen", ', "", "KINDS"),
        ("DISCOUNT = 7", "DISCOUNT = 8", "self.DISCOUNT"),
        ("cents + FEE", "cents - FEE", "self._price"),
        ("orders[-1]", "orders[0]", "self.last"),
        ("// 10 * 10", "// 5 * 5", "rounded"),
        ("2 * self.cents", "3 * self.cents", "Order.doubled"),
        ("max(self.cents, 0)", "min(self.cents, 0)", "Order.__post_init__"),
        ("RATE = 3", "RATE = 4", "RATE, edited_rules.RATE"),
        ("// 100", "// 1000", "edited_rules.tax"),
    ],
)
def test_edit_is_detected_and_named(old: str, new: str, part: str) -> None:
    assert edits(old, new) == part.split(", ")


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("# a comment", '"""A docstring."""\n\n'),
        ("\nFEE", "\n\n\nFEE"),
        ("unrelated(): return 1", "unrelated(): return 2"),
        (" price = rounded(self._price(cents)) + ", " price = rounded(self._price(cents))  +  "),
        ("    cents: int\n", "    cents: int\n    note: str = ''\n"),
        ("os.getpid()", "0"),
    ],
)
def test_other_change_is_no_edit(old: str, new: str) -> None:
    assert edits(old, new) == []


@pytest.mark.slow
def test_fingerprint_is_equal_in_processes_with_other_hash_seeds() -> None:
    program = f"exec(open({__file__!r}).read()); import json; print(json.dumps(fingerprint()))"
    for seed in "12":
        printed = subprocess.check_output([sys.executable, "-c", program], env=os.environ | {"PYTHONHASHSEED": seed})
        other, own = Fingerprint(*json.loads(printed)), fingerprint()
        assert (other.code["function"], other.values["KINDS"]) == (own.code["function"], own.values["KINDS"])
        assert edited_parts(other, own, SourceFiles(), has_failed=False) == []


def test_initial_attributes_count_only_if_each_new_object_has_them() -> None:
    first, second = {"limit": 5, "id": 1}, {"limit": 5, "id": 2}
    assert fingerprint_attributes(first, second).keys() == {"self.limit"}


def test_long_chain_of_functions_is_followed() -> None:
    names: dict[str, Any] = {"__name__": "chain"}
    exec("".join(f"def step_{number}(): return step_{number + 1}()\n" for number in range(1100)), names)
    assert len(fingerprint_method(type("Chain", (), {}), names["step_0"], SourceFiles()).code) > 1000


def test_dead_proxy_and_namespace_package_do_no_harm(monkeypatch: pytest.MonkeyPatch) -> None:
    package = ModuleType("namespace_of_rules")
    package.__path__ = []
    monkeypatch.setitem(sys.modules, package.__name__, package)
    names = {"__name__": __name__, "rules": package, "LISTENERS": [weakref.proxy(ModuleType("gone"))]}
    exec("def notify(self): return LISTENERS, rules", names)
    found = fingerprint_method(type("Shop", (), {}), names["notify"], SourceFiles())
    assert ("LISTENERS" in found.values, list(found.files)) == (True, [__name__])
