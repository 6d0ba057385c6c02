"""Rule 20: after an edit of its class, a restarted node has the acknowledged state, or does not start."""

from __future__ import annotations

import logging
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft.errors import ClassEdited, CommandFailed, OutcomeUnknown, Refused, StorageCorrupt, StorageFailed
from geraft.objects import code_record
from geraft.objects.code_record import FILE_NAME, VARIABLE
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

BANK = """
import geraft
from geraft.structures import Structures

LIMIT = 1000

class Bank(geraft.ReplicatedObject):
    def __init__(self):
        super().__init__()
        self.balances = {"bob": 0}

    @geraft.command
    def deposit(self, account, cents):
        if cents > LIMIT:
            raise geraft.Refused("too much")
        self.balances[account] = self.balances[account] + cents

    @geraft.command
    def close(self, account):
        del self.balances[account]

    @geraft.query
    def all(self):
        return self.balances
"""
FIX = "self.balances[account] + cents", "self.balances.get(account, 0) + cents"
STRUCTURES = "Bank(geraft.ReplicatedObject)", "Bank(Structures)"
EXPIRY = "    @geraft.query", "    def time_passed(self):\n        self.fee = 1\n\n    @geraft.query"


def source_with(*edits: tuple[str, str]) -> str:
    source = BANK
    for old, new in edits:
        assert old in source
        source = source.replace(old, new)
    return source


def bank_class(*edits: tuple[str, str]) -> Any:
    names: dict[str, Any] = {"__name__": "edited bank"}  # no module has this name, so it has no source file
    exec(source_with(*edits), names)
    return names["Bank"]


class Machine:
    """The directory of a single node."""

    def __init__(self, root: Path) -> None:
        self._directories = (root / str(number) for number in count())
        self.directory = next(self._directories)
        self.members = {"n1": free_addresses(1)[0]}

    def run(self, *edits: tuple[str, str]) -> Any:
        return geraft.open(self.directory, bank_class(*edits), id="n1", members=self.members)

    @contextmanager
    def run_and_crash(self, *edits: tuple[str, str]) -> Iterator[Any]:
        """Go on with the files as they are at the end of the block, before the node stops."""
        with self.run(*edits) as bank:
            yield bank
            crashed = next(self._directories)
            shutil.copytree(self.directory, crashed, ignore=lambda at, names: _no_files(Path(at), names))
        self.directory = crashed


def _no_files(directory: Path, names: list[str]) -> list[str]:
    return [name for name in names if (directory / name).is_socket() or name.endswith((".lock", "-shm"))]


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


def use(bank: Any) -> None:
    bank.deposit("bob", 5)
    with pytest.raises(CommandFailed):
        bank.deposit("ann", 500)
    with pytest.raises(Refused):
        bank.deposit("bob", 2000)


@pytest.mark.essential
@pytest.mark.parametrize("base", [(), (STRUCTURES,)])
def test_rule_20_failed_calls_stay_failed_after_a_clean_stop_and_an_edit(machine: Machine, base: Any) -> None:
    with machine.run(*base) as bank:
        use(bank)
    with machine.run(*base, FIX, ("1000", "5000")) as bank:
        assert bank.all() == {"bob": 5}
        bank.deposit("ann", 7)
    with machine.run(*base) as bank:
        assert bank.all() == {"bob": 5, "ann": 7}


@pytest.mark.essential
@pytest.mark.parametrize(
    ("base", "edit", "named"),
    [
        ((), FIX, "Bank.deposit has"),
        ((STRUCTURES,), FIX, "Bank.deposit has"),
        ((), ("1000", "5000"), "Bank.deposit (in LIMIT)"),
        ((), ('{"bob": 0}', '{"bob": 0, "ann": 0}'), "Bank.__init__ (in self.balances)"),
        ((EXPIRY,), ("fee = 1", "fee = 2"), "Bank.time_passed"),
        ((STRUCTURES, EXPIRY), ("fee = 1", "fee = 2"), "Bank.time_passed"),
    ],
)
def test_rule_20_node_does_not_start_with_edited_code_after_a_crash(
    machine: Machine, base: Any, edit: tuple[str, str], named: str
) -> None:
    with machine.run_and_crash(*base) as bank:
        use(bank)
    with pytest.raises(ClassEdited, match=re.escape(named)):
        machine.run(*base, edit)
    with machine.run(*base) as bank:  # the way on that the error names
        assert bank.all() == {"bob": 5}
    with machine.run(*base, edit) as bank:
        assert bank.all() == {"bob": 5}


@pytest.mark.parametrize("call", ["failed", "refused", "many", "failed in many"])
@pytest.mark.parametrize("base", [(), (STRUCTURES,)])
def test_each_kind_of_call_after_a_snapshot_is_recorded(machine: Machine, call: str, base: Any) -> None:
    with machine.run_and_crash(*base) as bank:
        bank.deposit("bob", 5)
        bank.node.take_snapshot()
        if call == "many":
            bank.deposit.many([("bob", 1)])
        else:
            with pytest.raises((CommandFailed, Refused)):
                arguments = ("bob", 2000) if call == "refused" else ("ann", 1)
                bank.deposit.many([arguments]) if "many" in call else bank.deposit(*arguments)
    with pytest.raises(ClassEdited, match="entries after"):
        machine.run(*base, FIX)


@pytest.mark.parametrize(
    ("mistake", "fix"),
    [
        ("FEE", ("LIMIT = ", "FEE = 1\nLIMIT = ")),
        ("self.fee()", ("    @geraft.query", "    def fee(self): return 1\n    @geraft.query")),
        ("self.fee", ("super().__init__()", "self.fee = 1")),
        ("self.fee", EXPIRY),
    ],
)
def test_missing_name_that_is_added_counts_as_an_edit(machine: Machine, mistake: str, fix: tuple[str, str]) -> None:
    wrong = "+ cents", f"+ cents - {mistake}"
    with machine.run_and_crash(wrong) as bank, pytest.raises(CommandFailed):
        bank.deposit("bob", 5)
    with pytest.raises(ClassEdited):
        machine.run(wrong, fix)


def test_edits_that_change_no_result_need_no_snapshot(machine: Machine) -> None:
    with machine.run_and_crash() as bank:
        bank.deposit("bob", 1)
        bank.node.take_snapshot()
        bank.close("bob")
    harmless = (
        FIX,  # its calls are in the snapshot
        ("        del self", '        """Close it."""\n\n        # a comment\n        del self'),
        ("return self.balances", "return dict(self.balances, new=self.new)"),
        ("super().__init__()", "self.new = 3"),
    )
    with machine.run(*harmless) as bank:
        assert bank.all() == {"new": 3}


def test_earlier_code_may_stay_as_a_version(machine: Machine) -> None:
    with machine.run_and_crash() as bank:
        use(bank)
    versions = (
        "    @geraft.command\n    def deposit(",
        "    @geraft.command(version=2)\n    def deposit(self, account, cents):\n        self.balances = {}\n"
        "    @geraft.command(name='deposit')\n    def deposit_1(",
    )
    with machine.run(versions) as bank:
        assert bank.all() == {"bob": 5}


def test_operator_can_accept_exactly_one_edit(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    with machine.run_and_crash() as bank:
        use(bank)
    with pytest.raises(ClassEdited) as raised:
        machine.run(FIX)
    monkeypatch.setenv(VARIABLE, str(raised.value).rpartition(f"{VARIABLE}=")[2])
    with pytest.raises(ClassEdited):
        machine.run(FIX, ("1000", "5000"))
    with machine.run_and_crash(FIX) as bank:
        assert bank.all() == {"bob": 5, "ann": 500}
    with pytest.raises(ClassEdited):
        machine.run()


def test_edited_code_does_not_start_from_the_spare_snapshot(machine: Machine) -> None:
    with machine.run() as bank:
        bank.node.wait_for_leader()
        bank.deposit("bob", 1)
        bank.node.take_snapshot()
        use(bank)
    with machine.run(FIX) as bank:
        assert bank.all() == {"bob": 6}
    max((machine.directory / "snapshots").glob("snapshot-*")).write_bytes(b"damaged")
    with pytest.raises(ClassEdited, match=r"Bank\.deposit"):
        machine.run(FIX)


def test_node_that_waits_at_an_entry_makes_its_last_snapshot_before_it(machine: Machine) -> None:
    stuck = "del self.balances[account]", "self.balances.clear(); raise MemoryError"
    with machine.run(stuck) as bank:
        use(bank)
        with pytest.raises(OutcomeUnknown):
            bank.with_options(timeout_seconds=0.2).close("eve")
        wait_until("the node to retry", lambda: bank.node.status().apply_error)
    with machine.run(FIX, (stuck[0], "self.balances[account] = 0")) as bank:
        assert bank.all() == {"bob": 5, "eve": 0}


SHARED = "self.balances['a'] = self.balances['b'] = []"
LATE_TYPE = "geraft.register_type(name=f'late {id(self)}')(__import__('enum').Enum('Late', 'ONE'))"


@pytest.mark.parametrize(
    ("edits", "statement", "warning"),
    [
        ((), SHARED, "referenced twice"),
        ((STRUCTURES,), SHARED, "referenced twice"),
        ((("super().__init__()", "self.first = list(range(100_001))"),), SHARED, "referenced twice"),
        ((("    def __init__", "    items = []\n    def __init__"),), "self.items.append(1)", "self.items has changed"),
        ((("LIMIT = ", "items = {}\nLIMIT = "),), "items[1] = object()", "items has changed"),
        (
            (("LIMIT = ", "from zoneinfo import *\nLIMIT = "),),
            "self.at = self.context.now().astimezone(ZoneInfo('UTC'))",
            "zone",
        ),
        ((), LATE_TYPE, "registered after"),
    ],
)
def test_state_that_a_snapshot_would_change_is_replayed_instead(
    machine: Machine, caplog: pytest.LogCaptureFixture, edits: Any, statement: str, warning: str
) -> None:
    edits = *edits, ("del self.balances[account]", statement)
    with machine.run(*edits) as bank:
        bank.close("bob")
    assert warning in caplog.text
    with machine.run(*edits) as bank:
        assert bank.node.status().snapshot_index == 0


def test_feed_gets_the_results_of_failed_calls_after_a_clean_restart(machine: Machine) -> None:
    with machine.run() as bank:
        bank.deposit("bob", 1)
        assert len(list(bank.node.feed("mail", timeout_seconds=0.2))) == 1
        use(bank)
    with machine.run() as bank:
        assert bank.all() == {"bob": 6}
        results = [item.result for item in bank.node.feed("mail", timeout_seconds=0.2)]
    assert isinstance(results[-1], Refused)
    with machine.run(FIX) as bank:  # the feed has confirmed them
        assert bank.all() == {"bob": 6}


def test_restarts_keep_few_snapshots_and_make_none_without_commands(machine: Machine) -> None:
    indexes = []
    for cents in (1, 1, 1, 1, 0, 0):
        with machine.run() as bank:
            if cents:
                bank.deposit("bob", cents)
            balances = bank.all()
            indexes.append(bank.node.status().snapshot_index)
    assert balances == {"bob": 4}
    assert indexes[0] == 0 < indexes[1] < indexes[2] < indexes[3] < indexes[4] == indexes[5]
    assert len(list((machine.directory / "snapshots").glob("snapshot-*"))) == 2


def test_commands_of_structures_cause_no_snapshot_and_no_record(machine: Machine) -> None:
    with machine.run(STRUCTURES) as bank:
        bank.counter("visits").add()
    assert list((machine.directory / "snapshots").iterdir()) == []


def test_call_is_applied_once_if_the_record_fails(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    write, failures = code_record.write_all, [OSError("disk full")]

    def fail_once(*arguments: Any) -> None:
        if failures:
            raise failures.pop()
        write(*arguments)

    monkeypatch.setattr(code_record, "write_all", fail_once)
    with machine.run_and_crash() as bank:
        bank.deposit("bob", 5)
        assert (bank.all(), failures) == ({"bob": 5}, [])
    with pytest.raises(ClassEdited):
        machine.run(FIX)


def test_damaged_record_is_reported_and_that_of_another_store_ignored(machine: Machine) -> None:
    with machine.run_and_crash() as bank:
        use(bank)
    path = machine.directory / "snapshots" / FILE_NAME
    record = path.read_bytes()
    path.write_bytes(record[:-5])
    with pytest.raises(StorageCorrupt, match=FILE_NAME):
        machine.run()
    path.unlink()
    path.mkdir()
    with pytest.raises(StorageFailed, match=FILE_NAME):
        machine.run()
    shutil.rmtree(machine.directory)
    path.parent.mkdir(parents=True)
    path.write_bytes(record)
    with machine.run(FIX) as bank:
        assert bank.all() == {"bob": 0}


def test_other_version_of_python_starts_with_a_warning(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with machine.run_and_crash() as bank:
        use(bank)
    monkeypatch.setattr(code_record, "BYTECODE", "cpython-399")
    with caplog.at_level(logging.WARNING), machine.run(("too much", "other bytecode")) as bank:
        assert bank.all() == {"bob": 5}
    assert "edits of Bank.deposit can't be detected" in caplog.text


@pytest.mark.essential
def test_rule_20_new_member_gets_a_snapshot_instead_of_entries_of_earlier_code(
    machine: Machine, tmp_path: Path
) -> None:
    with machine.run() as bank:
        use(bank)
    with machine.run(FIX):
        pass  # the next start still knows of the edit
    (address,) = free_addresses(1)
    with ExitStack() as stack:
        first = stack.enter_context(machine.run(FIX))
        joining = {"id": "n2", "listen": address, "join": [*machine.members.values()]}
        second = stack.enter_context(geraft.open(tmp_path / "n2", bank_class(FIX), **joining))
        index = first.deposit.commit("bob", 1)
        assert second.with_options(min_index=index).all() == {"bob": 6}
        assert first.node.status().log_base_index == 0


def run_script(machine: Machine, source: str, calls: str) -> str:
    """Run a script file that opens the bank and never stops its node; return its last line of output."""
    script = machine.directory.with_suffix(".py")
    opened = f"bank = geraft.open({str(machine.directory)!r}, Bank, id='n1', members={machine.members})"
    script.write_text(f"import os\n{source}\n{opened}\nimport sys; exec(sys.argv[1])")
    done = subprocess.run([sys.executable, "-u", script, calls], capture_output=True, text=True, timeout=60)
    return (done.stdout or done.stderr).splitlines()[-1]


@pytest.mark.interpreter
@pytest.mark.parametrize(("ending", "last_line"), [("pass", "{'bob': 0}"), ("os._exit(0)", "ClassEdited")])
def test_script_that_never_stops_its_node(machine: Machine, ending: str, last_line: str) -> None:
    wrong = "+ cents", "+ cents - fee"
    # The caller prints the error, as os._exit does not wait for the node's queued log records.
    calls = f"try: bank.deposit('bob', 5)\nexcept geraft.errors.CommandFailed as error: print(error)\n{ending}"
    assert "NameError" in run_script(machine, source_with(wrong), calls)
    assert last_line in run_script(machine, source_with(wrong, ("LIMIT =", "fee = 1\nLIMIT =")), "print(bank.all())")


def test_unedited_script_starts_after_a_crash_though_its_constants_differ(machine: Machine) -> None:
    varying = "LIMIT = 1000", "LIMIT = 1000 + os.getpid()"
    assert run_script(machine, source_with(varying), "print(bank.deposit('bob', 5)); os._exit(0)") == "None"
    assert run_script(machine, source_with(varying), "print(bank.all()); os._exit(0)") == "{'bob': 5}"
    assert "Bank.deposit (in LIMIT)" in run_script(machine, BANK, "print(bank.all())")
