"""No snapshot drops state in silence: class attributes, global variables, and values that a snapshot would change."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from restarts import STRUCTURES, Machine, bank_class, in_class, in_module

from geraft.objects.user_code import UserCode

CLOSE = "del self.balances[account]"


ORDER = "class Order:\n    last = 0\n    def __init__(self): Order.last += 1"


@pytest.mark.parametrize(
    ("definition", "statement", "named"),
    [
        (in_class("last = 0"), "Bank.last += 1", "class attribute Bank.last"),
        (in_class("last = None"), "type(self).last = account", "class attribute Bank.last"),
        (in_class(""), "Bank.new = 1", "class attribute Bank.new"),
        (in_class("items = []"), "self.items.append(object())", "class attribute Bank.items"),
        (in_class("items = {'a': [0]}"), "self.items['a'][0] += 1", "class attribute Bank.items"),
        (in_class("seats = [0] * 5000"), "self.seats[7] += 1", "class attribute Bank.seats"),
        (in_class("ids = __import__('itertools').count()"), "next(self.ids)", "class attribute Bank.ids"),
        (in_class("n = 0\n    @classmethod\n    def next(cls): cls.n += 1"), "self.next()", "class attribute Bank.n"),
        (in_class("class Ledger: pass\n    ledger = Ledger()"), "self.ledger.last = 1", "class attribute Bank.ledger"),
        (in_module(ORDER), "Order()", "class attribute Order.last"),
        (in_module("items = collections.defaultdict(int, a=0)"), "items['a'] += 1", "global variable items"),
        (in_module("n = 0\ndef count():\n    global n\n    n += 1"), "count()", "global variable n"),
    ],
)
def test_variable_that_a_command_changes_is_named(definition: tuple[str, str], statement: str, named: str) -> None:
    bank = bank_class(definition, (CLOSE, statement))()
    code = UserCode(type(bank))
    code.outer.begin_batch()
    bank.close("bob")
    code.outer.end_batch()
    code.outer.check_large_values()
    assert list(map(str, code.outer.changed)) == [f"the {named}"]


def test_variables_that_the_rest_of_the_program_changes_are_no_state() -> None:
    definitions = (
        in_class("fee = 1; prices = dict.fromkeys(range(1000)); hits = 0; client = None"),
        in_module("rate = 1"),
    )
    kind = bank_class(
        *definitions,
        (CLOSE, "Bank.client = object(); return self.fee, self.prices, rate, self.balances, late, Tax.PERCENT"),
    )
    bank, code, names = kind(), UserCode(kind), kind.close.function.__globals__
    for value in (2, 3):
        code.outer.begin_batch()
        names.setdefault("late", 0)  # the main thread goes on below geraft.open
        names.setdefault("Tax", type("Tax", (), {"__module__": kind.__module__, "PERCENT": 19}))
        kind.fee += 1  # no command assigns it
        names["balances"] = [value]  # only an attribute of this name is used
        kind.hits += 1  # no command names it
        bank.close("bob")
        code.outer.end_batch()
        kind.fee = kind.prices[-value] = names["rate"] = value
    code.check_restorable(bank, None)
    assert code.outer.changed == []


def test_rule_20_class_attribute_that_commands_change_survives_a_clean_stop(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    machine = Machine(tmp_path)
    edits = in_class("last = 0"), (CLOSE, "Bank.last += 1; self.balances[Bank.last] = account")
    for item in ("tea", "rum"):
        with machine.run(*edits) as bank:
            bank.close(item)
            balances = bank.all()
    assert balances == {"bob": 0, 1: "tea", 2: "rum"}
    assert "class attribute Bank.last" in caplog.text


def test_rule_20_status_names_the_variables_that_a_snapshot_lacks(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    edits = in_class("cache = {}"), in_module("calls = []"), (CLOSE, "self.cache[1] = id; calls.append(id)")
    with Machine(tmp_path).run(*edits) as bank:
        bank.deposit("bob", 5)
        assert "commands change" not in bank.node.status().explanation
        bank.close("bob")
        bank.node.take_snapshot()
        status = bank.node.status()
    assert (status.snapshot_index > 0, status.snapshot_error, status.not_ready_reason) == (True, "", "")
    warning = "commands change the class attribute Bank.cache and the global variable calls, which no snapshot"
    assert warning in status.explanation
    assert f"may not restore its state exactly: {warning}" in caplog.text
    assert "geraft snapshot" not in caplog.text


SHARED = "self.balances['a'] = self.balances['b'] = []"
LATE_TYPE = "geraft.register_type(name=f'late {id(self)}')(__import__('enum').Enum('Late', 'ONE'))"
IN_A_ZONE = "self.at = self.context.now().astimezone(ZoneInfo('UTC'))"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edits", "statement", "warning"),
    [
        ((), SHARED, "referenced twice"),
        ((STRUCTURES,), SHARED, "referenced twice"),
        ((in_module("items = {}"),), "items[1] = object()", "global variable items"),
        ((in_module("from zoneinfo import ZoneInfo"),), IN_A_ZONE, "zone"),
        ((), LATE_TYPE, "registered after"),
    ],
)
def test_state_that_a_snapshot_would_change_is_replayed_or_stored_with_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, edits: Any, statement: str, warning: str
) -> None:
    machine, edits = Machine(tmp_path), (*edits, (CLOSE, statement))
    with machine.run(*edits) as bank:
        bank.close("bob")
    assert warning in caplog.text
    with machine.run(*edits) as bank:
        assert bank.node.status().snapshot_index == 0
        bank.node.take_snapshot()
    assert any(warning in message for message in caplog.messages if "may not restore its state" in message)


@pytest.mark.slow
def test_first_snapshot_at_a_stop_checks_all_values(tmp_path: Path) -> None:
    machine, edits = Machine(tmp_path), (("super().__init__()", "self.first = list(range(100_001))"), (CLOSE, SHARED))
    with machine.run(*edits) as bank:
        bank.close("bob")
    with machine.run(*edits) as bank:
        assert bank.node.status().snapshot_index == 0
