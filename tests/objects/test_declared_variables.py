"""The variables in `replicated_variables` are part of the state, and no others are."""

from __future__ import annotations

import re
import subprocess
import sys
from contextlib import closing as closed_afterwards
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from batched_app import Edit, Process, closing, showing
from opened_nodes import OpenedNodes
from restarts import STRUCTURES, Machine, bank_class, in_class, in_module, source_with

import geraft
from geraft.errors import CommandFailed, ConfigError, GeraftError, SnapshotFailed
from geraft.objects.carried_variables import split_rows
from geraft.objects.values import Unserializable
from geraft.testing.cluster import wait_until
from geraft.testing.memory import MemoryCluster

pytestmark = pytest.mark.slow


def with_keyword(keyword: str, base: str = "ReplicatedObject") -> Edit:
    return f"{base}):", f"{base}, {keyword}):"


def declaring(*entries: str) -> Edit:
    return with_keyword(f"replicated_variables={list(entries)}")


def module_with(source: str, monkeypatch: pytest.MonkeyPatch, name: str = "tables") -> ModuleType:
    module = ModuleType(name)
    monkeypatch.setitem(sys.modules, name, module)
    exec(source, vars(module))
    return module


FAIL = "\n        assert account != 'fail'"
ITEMS = in_module("items = []"), closing("items.append(account)" + FAIL), showing("items")
LOCAL_CLASS = "def make():\n class Order: last = 0\n return Order\nOrder = make()"


@pytest.mark.parametrize("base", ["ReplicatedObject", "Structures"])
@pytest.mark.parametrize(
    ("definition", "statement", "expression", "expected"),
    [
        (in_class("orders = []"), "self.orders.append(account)", "self.orders", ["a", "b"]),
        (in_class("__last = 0"), "Bank.__last += 1", "self.__last", 2),
        (in_class(""), "Bank.new = getattr(Bank, 'new', '') + account", "Bank.new", "ab"),
        (in_class("is_new = True"), "if account == 'a': del Bank.is_new", "hasattr(Bank, 'is_new')", False),
        (in_class("FIRST = now = []"), "Bank.now = [*Bank.now, account]", "Bank.FIRST, Bank.now", ([], ["a", "b"])),
        (in_module(LOCAL_CLASS), "Order.last += 1", "Order.last", 2),
        (in_module("n = 0"), "global n; n += 1", "n", 2),
        (in_module("alias = items = bytearray()"), "items.extend(account.encode())", "bytes(alias)", b"ab"),
        (in_module("hits = collections.defaultdict(lambda: 0)"), "hits[account] += 1", "dict(hits)", {"a": 1, "b": 1}),
        (in_module("index = {}"), "self.x = index.setdefault(1, []); self.x += account", "index[1] is self.x", True),
        (in_module("import tables; tables.n = 0"), "tables.n += 1", "tables.n", 2),
    ],
)
def test_rule_20_printed_declaration_keeps_the_variable_through_snapshots_and_failed_calls(
    monkeypatch: pytest.MonkeyPatch, base: str, definition: Edit, statement: str, expression: str, expected: Any
) -> None:
    module_with("", monkeypatch)
    edits = [definition, closing(statement + FAIL), showing(expression)] + [STRUCTURES] * (base == "Structures")
    searched = Process(*edits).close("a")
    snapshot = searched.snapshot()
    keywords = re.findall(r"replicated_variables=\[.*?\]", searched.checks.describe_variables())
    as_state, as_no_state = (with_keyword(keyword, base) for keyword in keywords)
    assert split_rows(Process(*edits, as_no_state, snapshot=snapshot).close("b").snapshot())[1] == {}

    for start, accounts in ((None, "ab"), (snapshot, "b")):
        declared = Process(*edits, as_state, snapshot=start)
        for account in accounts:
            with pytest.raises(CommandFailed):
                declared.close("fail")
            with pytest.raises(CommandFailed):
                declared.close(account, "fail")
        assert (declared.bank.all(), declared.checks.describe_variables()) == (expected, "")
        made = declared.snapshot()
        with pytest.raises(CommandFailed):  # this undo repeats no command
            declared.close("fail")
        assert declared.bank.all() == expected
        assert Process(*edits, as_state, snapshot=made).bank.all() == expected
        assert Process(*edits, snapshot=made).bank.all() == expected  # as in a rolling deploy


def test_rule_20_stop_makes_a_snapshot_with_a_variable_that_no_search_finds(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    edits = declaring("Bank.orders"), in_class("orders = []; calls = 0"), showing("self.orders, self.calls")
    with machine.run(*edits, closing("Bank.calls += 1; getattr(self, 'orders').append(account)")) as bank:
        bank.close("a")
    with machine.run(*edits) as bank:
        assert bank.all() == (["a"], 0)


def test_rule_20_replay_in_the_same_process_begins_with_the_initial_value(tmp_path: Path) -> None:
    machine, kind = Machine(tmp_path), bank_class(declaring("items"), *ITEMS)
    with machine.open(kind) as bank:
        bank.close("a")
        with pytest.raises(CommandFailed):
            bank.close("fail")
        machine.crash()
    with machine.open(kind) as bank:
        assert bank.all() == ["a"]


def test_rule_20_nodes_in_one_process_have_their_own_values(tmp_path: Path) -> None:
    kind = bank_class(declaring("items"), *ITEMS)
    with closed_afterwards(OpenedNodes(tmp_path, kind, lambda _: geraft.Config(), exactly_once=True)) as nodes:
        for id in nodes.members:
            nodes[id].close(id)
            with pytest.raises(CommandFailed):
                nodes[id].close("fail")
        nodes.restart("n2")
        index = nodes["n1"].close.commit("last")
        for id in nodes.members:
            assert nodes[id].with_options(min_index=index).all() == ["n1", "n2", "n3", "last"]


def test_rule_20_cell_that_runs_again_beside_its_node_loses_nothing(tmp_path: Path) -> None:
    machine, cell = Machine(tmp_path), source_with(*ITEMS, declaring("items"))
    notebook: dict[str, Any] = {"__name__": "notebook"}
    exec(cell, notebook)
    with machine.open(notebook["Bank"]) as bank:
        bank.close("a")
        exec(cell, notebook)
        with pytest.raises(GeraftError, match="items was assigned outside a command"):
            bank.all()
    with machine.open(notebook["Bank"]) as bank:
        assert bank.all() == ["a"]


def test_rule_20_class_that_is_defined_again_does_not_reset_its_attribute(tmp_path: Path) -> None:
    kind = bank_class(in_class("last = 0"), closing("Bank.last += 1"), declaring("Bank.last"))
    with Machine(tmp_path).open(kind) as bank:
        bank.close("a")
        kind.__init__.__globals__["Bank"] = bank_class(in_class("last = 0"))
        with pytest.raises(GeraftError, match="Bank was assigned"):
            bank.all()


def test_a_test_may_assign_the_variables_of_a_cluster_in_memory() -> None:
    process = Process(in_class("last = 0"), closing("Bank.last += 1"), showing("Bank.last"), declaring("Bank.last"))
    process.kind.last = 99
    assert process.close("a").bank.all() == 100


@pytest.mark.parametrize("statement", ["table['rows'].clear()", "table['n'] = 0", "table['n'] += 1"])
def test_rule_20_init_that_changes_a_part_of_a_declared_variable_is_refused(statement: str) -> None:
    with pytest.raises(ConfigError, match="__init__ changes"):
        Process(in_module("table = {'rows': [], 'n': 0}"), declaring("table"), ("super().__init__()", statement))


def test_check_of_init_leaves_no_trace() -> None:
    reading = "super().__init__()", "index.update(items)"
    assert Process(in_module("items, index = {}, {}"), reading, showing("index"), declaring("items")).bank.all() == {}


@pytest.mark.parametrize("was_declared", [False, True])
def test_cache_does_not_prevent_the_snapshot_of_a_stop_for_good(tmp_path: Path, was_declared: bool) -> None:
    machine = Machine(tmp_path)
    with machine.run_and_crash(*ITEMS, *[declaring("LIMIT")] * was_declared) as bank:
        bank.close("a")
    with machine.run(*ITEMS, declaring("LIMIT")) as bank:
        if not was_declared:
            bank.node.take_snapshot()
        index = bank.close.commit("b")
        bank.wait_until_applied(index)
    assert machine.stored()[0].snapshots[-1].index >= index


@pytest.mark.parametrize("statement", ["global items; items = []", "items.clear()", "items.append(1)"])
def test_rule_20_init_that_changes_a_declared_variable_is_refused(statement: str) -> None:
    with pytest.raises(ConfigError, match="__init__ changes the global variable items"):
        Process(*ITEMS, declaring("items"), ("super().__init__()", statement))


def test_rule_20_name_for_a_part_of_a_declared_variable_must_be_declared() -> None:
    edits = in_module("tables = {1: []}; items = tables[1]"), ITEMS[1], showing("items, tables[1]")
    with pytest.raises(ConfigError, match='add "items"'):
        Process(*edits, declaring("tables"))
    both = *edits, declaring("tables", "items")
    assert Process(*both, snapshot=Process(*both).close("a").snapshot()).close("b").bank.all() == (["a", "b"],) * 2


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_rule_20_stop_does_not_drop_a_forgotten_entry(tmp_path: Path, has_snapshot: bool) -> None:
    machine = Machine(tmp_path)
    with machine.run(*ITEMS) as bank:
        bank.close("a")
        if has_snapshot:
            bank.node.take_snapshot()
    with machine.run(*ITEMS, declaring("LIMIT")) as bank:
        bank.close("b")
    with machine.run(*ITEMS, declaring("LIMIT", "items")) as bank:
        assert bank.all() == ["a", "b"]


def test_second_replica_leaves_a_replaced_container_to_the_first() -> None:
    archive = closing("global items; items.append(account); self.old = items; items = []")
    kind = bank_class(declaring("items"), in_module("items = []"), archive, showing("self.old"))
    first, second = MemoryCluster(kind).object(), MemoryCluster(kind).object()
    first.close("a")
    second.close("b")
    assert (first.all(), second.all()) == (["a"], ["b"])


def test_differences_between_snapshot_and_declaration_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    edits = in_module("items = []; n = 7"), closing("global n; n += 1"), showing("items, n")
    process = Process(declaring("n"), *edits).close("a")
    process.app.restore(Process(*ITEMS).close("a").snapshot())
    assert process.bank.all() == ([], 7)
    assert "a value for the global variable items, which is not in replicated_variables" in caplog.text
    assert "no value for the global variable n" in caplog.text


def test_class_attribute_moves_into_an_object_with_an_empty_declaration() -> None:
    edits = closing("self.orders.append(account)"), showing("self.orders")
    snapshot = Process(in_class("orders = []"), *edits).close("a").snapshot()
    in_init = "super().__init__()", "self.orders = []"
    assert Process(declaring(), in_init, *edits, snapshot=snapshot).bank.all() == ["a"]


def test_rule_20_variable_that_has_moved_does_not_start_empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine(tmp_path)
    with machine.run(declaring("items"), *ITEMS) as bank:
        bank.close("a")
    module_with("items = []", monkeypatch)
    with pytest.raises(ConfigError, match='a value for "items", but replicated_variables has "tables:items"'):
        machine.run(declaring("tables:items"))
    with machine.run(declaring("items"), *ITEMS) as bank:
        assert bank.all() == ["a"]


@pytest.mark.parametrize(
    ("declaration", "message"),
    [
        ("'LIMIT'", "must be a list of names"),
        ("None", "must be a list of names"),
        ("[LIMIT]", "must be a list of names"),
        ("['LIMITS']", "global variable LIMITS is not defined"),
        ("['Bank.balances']", "class attribute Bank.balances is not defined"),
        ("['orders']", 'write "Bank.orders"'),
        ("['self.orders']", "self is no class or module"),
        ("['Bank.close']", "list only variables"),
        ("['absent:LIMIT']", "the module absent is not imported"),
        ("['Bank.client']", "Bank.client is in replicated_variables, but can't be stored"),
    ],
)
def test_wrong_declaration_is_refused_before_anything_is_written(
    tmp_path: Path, declaration: str, message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        Machine(tmp_path).run(with_keyword(f"replicated_variables={declaration}"), in_class("orders = []; client = id"))
    assert list(tmp_path.iterdir()) == []


def test_main_script_and_imported_module_share_their_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    def cluster_of(module: str, entry: str) -> MemoryCluster[Any]:
        source = source_with(declaring(entry), *ITEMS[1:]) + "\nitems = []; __file__ = 'bank.py'"
        return MemoryCluster(module_with(source, monkeypatch, module).Bank)

    script, imported = cluster_of("__main__", "items"), cluster_of("bank", "bank:items")
    script.object().close("a")
    imported.app.restore(script.app.snapshot())
    assert imported.object().all() == ["a"]
    with pytest.raises(ConfigError, match="bank is a second copy of __main__"):
        cluster_of("__main__", "bank:items")


@pytest.mark.parametrize("value", ["id", "__import__('threading').Lock()", "items"])
def test_rule_20_value_that_cannot_be_stored_fails_the_snapshot(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, value: str
) -> None:
    machine = Machine(tmp_path)
    edits = declaring("items"), in_module("items = []"), closing(f"items.append({value})"), showing("len(items)")
    with machine.run(*edits) as bank:
        bank.close("a")
        assert "items is in replicated_variables, but can't be stored" in caplog.text
        with pytest.raises(SnapshotFailed, match="items is in replicated_variables"):
            bank.node.take_snapshot()
    with machine.run(*edits) as bank:
        assert bank.all() == 1


def test_stop_makes_no_snapshot_that_would_change_a_declared_value() -> None:
    process = Process(declaring("items"), in_module("items = []"), closing("items.append(bytearray())")).close("a")
    with pytest.raises(Unserializable, match="would become bytes"):
        process.checks.wants_snapshot(0, [])


@pytest.mark.parametrize(("keywords", "own"), [({}, []), ({"replicated_variables": ["Branch.own"]}, ["a"])])
def test_subclass_in_another_module_inherits_the_list(keywords: dict[str, Any], own: list[str]) -> None:
    def new_cluster() -> MemoryCluster[Any]:
        base = bank_class(
            declaring("items", "Bank.last"),
            in_module("items = []"),
            in_class("last = 0"),
            closing("items.append(account); type(self).last += 1; self.own.append(account)"),
            showing("items, self.last, self.own"),
        )
        return MemoryCluster(type("Branch", (base,), {"own": []}, **keywords))

    first, second = new_cluster(), new_cluster()
    first.object().close("a")
    second.app.restore(first.app.snapshot())
    assert second.object().all() == (["a"], 1, own)


def test_two_classes_with_one_variable_get_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    kind = bank_class(declaring("items"), *ITEMS)
    MemoryCluster(kind)
    MemoryCluster(type("Branch", (kind,), {}))
    assert "Bank and Branch both have" in caplog.text


def test_mixin_keeps_a_keyword_of_the_same_name() -> None:
    mixin = "class Mixin:\n def __init_subclass__(cls, replicated_variables=0): cls.got = replicated_variables"
    process = Process(in_module(mixin), with_keyword("Mixin, replicated_variables=[]"), *ITEMS).close("a")
    assert (process.kind.got, list(split_rows(process.snapshot())[1])) == ([], [(":", "items")])


CHOICE = re.compile(r'goes into backups.*replicated_variables=\["items"\].*replicated_variables=\[\]')


def test_each_start_and_the_status_print_both_declarations(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    machine = Machine(tmp_path)
    with machine.run(*ITEMS) as bank:
        bank.close("a")
    for _ in ("from the log", "from a snapshot"):
        caplog.clear()
        with machine.run(*ITEMS) as bank:
            wait_until("the warning", lambda: CHOICE.search(caplog.text))
            assert CHOICE.search(bank.node.status().explanation)
            bank.node.take_snapshot()


@pytest.mark.extended
def test_check_app_prints_both_declarations_and_compares_declared_variables(tmp_path: Path) -> None:
    def check(*edits: Edit) -> str:
        (tmp_path / "checked.py").write_text(source_with(*edits))
        command = [sys.executable, "-B", "-m", "geraft", "check-app", "checked:Bank", "--commands", "-"]
        calls = "close('a')\nclose('fail')\nclose('b')\nall()"
        return subprocess.run(command, cwd=tmp_path, input=calls, capture_output=True, text=True, check=False).stdout

    assert CHOICE.search(check(*ITEMS))
    assert check(declaring("items"), *ITEMS).startswith("deterministic")
    by_chance = in_module("import random; items = []"), closing("items.append(random.random())")
    assert "the state differs at key 'items" in check(declaring("items"), *by_chance)
