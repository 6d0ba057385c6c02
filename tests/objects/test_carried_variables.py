"""Snapshots carry the class attributes and global variables that commands have changed."""

from __future__ import annotations

from datetime import datetime, timedelta, tzinfo
from pathlib import Path
from typing import Any

import pytest
from batched_app import Edit, Process, closing, showing
from restarts import STRUCTURES, Machine, bank_class, in_class, in_module

from geraft.errors import CommandFailed
from geraft.objects.carried_variables import split_rows
from geraft.objects.snapshots import load

pytestmark = pytest.mark.slow

ORDERS = closing("self.orders.append(account)"), showing("self.orders")
CLASS_ORDERS = in_class("orders = []"), *ORDERS


@pytest.mark.parametrize("base", [(), (STRUCTURES,)], ids=["plain", "structures"])
@pytest.mark.parametrize(
    ("definition", "statement", "expression", "expected"),
    [
        (in_class("orders = []"), "self.orders.append(account)", "self.orders", ["a", "b"]),
        (in_class("last = 0"), "Bank.last += 1", "self.last", 2),
        (in_class(""), "Bank.new = getattr(Bank, 'new', '') + account", "Bank.new", "ab"),
        (in_class("is_new = True"), "if account == 'a': del Bank.is_new", "hasattr(Bank, 'is_new')", False),
        (in_class("seats = [0] * 5000"), "self.seats[7] += 1", "self.seats[7], len(self.seats)", (2, 5000)),
        (in_class("stock = set('abc')"), "self.stock.remove(account)", "self.stock", {"c"}),
        (in_class("FIRST = now = []"), "Bank.now = [*Bank.now, account]", "Bank.FIRST, Bank.now", ([], ["a", "b"])),
        (in_module("class Order: last = 0"), "Order.last += 1", "Order.last", 2),
        (in_module("n = 0"), "global n; n += 1", "n", 2),
        (in_module("alias = items = []"), "items.append(account)", "alias", ["a", "b"]),
        (in_module("hits = collections.defaultdict(int)"), "hits[account] += 1", "dict(hits)", {"a": 1, "b": 1}),
        (in_module("hits = collections.Counter(a=5)"), "hits[account] += 1", "dict(hits)", {"a": 6, "b": 1}),
    ],
)
def test_rule_20_variable_passes_from_snapshot_to_snapshot(
    base: tuple[Edit, ...], definition: Edit, statement: str, expression: str, expected: Any
) -> None:
    edits = *base, definition, closing(statement), showing(expression)
    first = Process(*edits).close("a").snapshot()
    without_a_command = Process(*edits, snapshot=first).close().snapshot()
    assert Process(*edits, snapshot=without_a_command).close("b").bank.all() == expected


def test_only_changed_values_that_can_be_encoded_are_carried() -> None:
    edits = in_class("FEE = 1; fees = []; clients = []"), closing("self.fees.append(self.FEE); self.clients.append(id)")
    assert list(split_rows(Process(*edits).close("a").snapshot())[1]) == [("", "fees")]


def test_variables_are_no_part_of_the_object_or_its_hash() -> None:
    one, other = Process(*CLASS_ORDERS).close("a"), Process(*CLASS_ORDERS).close("b")
    assert one.checks.default_hash() == other.checks.default_hash() is not None
    assert vars(load(one.kind, "Bank", one.snapshot())) == {"balances": {"bob": 0}}


@pytest.mark.parametrize("base", [(), (STRUCTURES,)], ids=["plain", "structures"])
def test_class_attribute_keeps_its_value_when_it_moves_into_the_object(base: tuple[Edit, ...]) -> None:
    in_init = "super().__init__()", "super().__init__(); self.orders = []"
    moved = Process(*base, in_init, *ORDERS, snapshot=Process(*base, *CLASS_ORDERS).close("a").snapshot())
    with pytest.raises(CommandFailed):
        moved.bank.deposit("nobody", 1)
    assert moved.close("b").bank.all() == ["a", "b"]
    assert split_rows(moved.snapshot())[1] == {}


def test_value_waits_until_the_program_defines_its_variable(caplog: pytest.LogCaptureFixture) -> None:
    edits = closing("items.append(account)"), showing("items")
    first = Process(in_module("items = []"), *edits).close("a").snapshot()
    late = Process(*edits, snapshot=Process(snapshot=first).snapshot())
    assert "items, which the program has not defined" in caplog.text
    late.kind.close.function.__globals__["items"] = []
    assert late.bank.all() == ["a"]


def test_second_node_of_a_process_carries_a_variable_that_its_replay_does_not_change(tmp_path: Path) -> None:
    edits = in_class("orders = set()"), closing("self.orders.add(account)"), showing("self.orders")
    machine, kind = Machine(tmp_path), bank_class(*edits)
    with machine.open(kind) as bank:
        bank.close("a")
        machine.crash()
    with machine.open(kind) as bank:
        bank.node.take_snapshot()
    with machine.run(*edits) as bank:
        assert bank.all() == {"a"}


def test_rule_20_stop_makes_no_snapshot_that_would_lack_a_variable_which_was_not_found(tmp_path: Path) -> None:
    statement = "Bank.calls += 1; getattr(self, 'orders').append(account)"
    machine, edits = Machine(tmp_path), (in_class("calls = 0; orders = []"), closing(statement), showing("self.orders"))
    with machine.run(*edits) as bank:
        bank.close("a")
    with machine.run(*edits) as bank:
        assert bank.all() == ["a"]


@pytest.mark.parametrize(
    ("statement", "one", "other"),
    [
        ("self.index['a'] = self.balances['a'] = [5]", "self.index['a']", "self.balances['a']"),
        ("Bank.last = self.balances['a'] = [5]", "self.last", "self.balances['a']"),
        ("self.orders.append([5]); self.index[1, 2] = (0, self.orders[0])", "self.index[1, 2][1]", "self.orders[0]"),
        ("self.orders.append([5]); self.newest = self.orders[0]", "self.newest", "self.orders[0]"),
    ],
)
def test_rule_20_shared_value_stays_one_value(statement: str, one: str, other: str) -> None:
    edits = in_class("index = {}; orders = []; last = None"), closing(statement), showing(f"{one} is {other}, {one}")
    assert Process(*edits, snapshot=Process(*edits).close("a").snapshot()).bank.all() == (True, [5])


def test_container_that_changes_while_it_is_encoded_is_stored_whole() -> None:
    edits = in_class("cache = {'seen': []}"), closing("self.cache['last'] = 1"), showing("len(self.cache['seen'])")
    process = Process(*edits).close("a")
    seen = process.kind.cache["seen"]

    class EvictingZone(tzinfo):
        def utcoffset(self, moment: object) -> timedelta:
            seen.pop()  # as another thread may do whenever the encoder runs Python code
            return timedelta()

    seen += [datetime(2026, 1, 1, tzinfo=EvictingZone()), 1, 2]
    assert Process(*edits, snapshot=process.snapshot()).bank.all() == 3


@pytest.mark.parametrize("set_up", ["Bank.tools = id", "self.tools.append(id)"])
def test_set_up_runs_again_if_its_result_is_left_out(set_up: str) -> None:
    statement = f"self.orders.append(account)\n        if not self.is_ready: {set_up}; Bank.is_ready = True"
    edits = (
        in_class("is_ready = False; tools = []; orders = []"),
        closing(statement),
        showing("self.is_ready, self.orders"),
    )
    assert Process(*edits, snapshot=Process(*edits).close("a").snapshot()).bank.all() == (False, ["a"])


def test_dict_keeps_a_key_that_is_new_in_the_code_but_not_a_deleted_one() -> None:
    edits = closing("del self.stock[account]"), showing("self.stock")
    snapshot = Process(in_class("stock = dict(a=1, b=1)"), *edits).close("a").snapshot()
    for _ in range(2):
        process = Process(in_class("stock = dict(a=2, b=2, c=2)"), *edits, snapshot=snapshot)
        assert process.bank.all() == {"b": 1, "c": 2}
        snapshot = process.snapshot()
