"""In a class without a declaration, lazy set-up is no state, but everything that only resembles it is."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest
from batched_app import Edit, Process, closing, showing
from restarts import Machine, in_module

from geraft.objects.carried_variables import split_rows


def lazy(body: str, before: str = "", parameters: str = "") -> Edit:
    """Define the global `value`, and a function get() that runs `body` and returns it."""
    return in_module(f"{before}\nvalue = None\ndef get({parameters}):\n global value\n {body}\n return value")


TABLE = lazy("value = value or {'n': 0, 'tags': []}")


@pytest.mark.parametrize(
    ("definition", "statement"),
    [
        (TABLE, "get()['n']"),
        (lazy("value = value or 'secret'"), "get()"),
        (lazy("value = value or list(range(5000))"), "get()"),
        (lazy("value = {'limit': LIMIT}"), "value or get()"),
        (lazy("value = value or ROOT.name", "import pathlib\nROOT = pathlib.Path('etc')"), "get()"),
        (lazy("value = value or read()", "def read(): return [1]"), "get()"),
        (lazy("value = value or Settings()", "class Settings:\n def __init__(self): self.key = 1"), "get()"),
        (lazy("global other\n if other is None: value, other = [1], [2]", "other = None"), "get()"),
    ],
)
def test_lazy_set_up_is_neither_stored_nor_reported(definition: Edit, statement: str) -> None:
    process = Process(definition, closing(statement)).close("a").close("b")
    assert split_rows(process.snapshot())[1] == {}
    assert process.checks.describe_variables() == ""
    assert process.checks.wants_snapshot(0, [])


STATE = {
    "changed by the command that creates it": (TABLE, "if account == 'a': get()['n'] += 1"),
    "changed by a later command": (TABLE, "get()['n'] += account == 'b'"),
    "large and changed later": (lazy("value = value or [0] * 5000"), "get()[7] += account == 'b'"),
    "shared with the object": (TABLE, "self.tags = get()['tags']"),
    "counter with one call": (lazy("value = (value or 0) + 1"), "if account == 'a': get()"),
    "counter with two calls": (lazy("value = (value or 0) + 1"), "if account == 'a': get(); get()"),
    "switch": (in_module("value = None\ndef start():\n global value\n value = 'open'"), "start()"),
    "behind an attribute": (
        in_module("value = None\ndef load():\n global value\n value = [1]"),
        "self.balances and load(); self.balances = {}; value[0]",
    ),
    "date": (lazy("value = value or date.today()", "from datetime import date"), "get()"),
    "year": (lazy("value = value or time.strftime('%Y')", "import time"), "get()"),
    "random": (lazy("value = value or os.urandom(16)", "import os"), "get()"),
    "from a parameter": (lazy("value = value or first", parameters="first='a'"), "get(account)"),
    "from state": (lazy("value = value or pool.pop()", "pool = [1, 1, 1]"), "get()"),
    "from later state": (lazy("value = value or [*seen, 0]", "seen = []"), "get(); account == 'b' and seen.append(1)"),
    "behind a flag": (lazy("value = [1]", "done = False"), "global done; done or get(); done = True; value[0]"),
    "cached": (
        lazy("value = value or new()", "import functools\nnew = functools.cache(list)"),
        "value or get().append(1)",
    ),
    "not repeatable": (lazy("value = value or next(once)", "once = iter([5])"), "get()"),
}


@pytest.mark.parametrize("case", STATE)
def test_rule_20_state_that_resembles_lazy_set_up_is_stored(case: str) -> None:
    definition, statement = STATE[case]
    edits = definition, closing(statement), showing("globals()['value']")  # hidden from the search
    first = Process(*edits).close("a").close("b")
    assert Process(*edits, snapshot=first.snapshot()).bank.all() == first.bank.all() is not None


@pytest.mark.parametrize(
    "definition",
    [
        lazy("value = value or [calls.append(1)]", "calls = []"),
        lazy("if value is None: value = []; fill()", "def fill(): value.append(1)\ncalls = None"),
        lazy("value = value or [connect(1), object()]", "calls = []; connect = calls.append"),
    ],
    ids=["changes state", "helper fills the value", "holds an object of a library"],
)
def test_set_up_with_effects_is_not_repeated(definition: Edit) -> None:
    assert Process(definition, closing("get()"), showing("len(calls or globals()['value'])")).close("a").bank.all() == 1


def test_rule_20_value_that_a_query_reads_without_its_set_up_is_stored() -> None:
    edits = lazy("value = value or 'closed'"), closing("get()"), showing("value")
    assert Process(*edits, snapshot=Process(*edits).close("a").snapshot()).bank.all() == "closed"


def test_set_up_does_not_advance_a_random_generator_twice() -> None:
    definition = lazy("value = value or rng.getrandbits(30)", "import random\nrng = random.Random(1)")
    expected = Random(1)
    expected.getrandbits(30)
    assert Process(definition, closing("get()"), showing("rng.random()")).close("a").bank.all() == expected.random()


def test_rule_20_lazy_global_becomes_state_after_a_restart(tmp_path: Path) -> None:
    machine, edits = Machine(tmp_path), (TABLE, closing("get()['n'] += account"), showing("get()['n']"))
    for amount in (0, 5):
        with machine.run(*edits) as bank:
            bank.close(amount)
            bank.node.take_snapshot()
    with machine.run(*edits) as bank:
        assert bank.all() == 5
