"""After an edit of its class, a restarted node has the acknowledged state, or does not start."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
from restarts import FEE, FIX, STRUCTURES, Machine, bank_class, in_class, use

import geraft
from geraft.errors import ClassEdited, ReadFailed, Refused
from geraft.objects import method_calls
from geraft.testing.cluster import free_addresses
from geraft.testing.memory import MemoryCluster

pytestmark = pytest.mark.slow

Edit = tuple[str, str]
RENAME = "balances", "accounts"
INITIAL = '{"bob": 0}', '{"bob": 100}'
OWN_RESTORE = in_class("def restore(self, data): self.balances = dict(eval(data))")
OWN_SNAPSHOT = in_class("def snapshot(self): return repr(list(self.balances.items())).encode()")


def in_init(line: str) -> Edit:
    return "super().__init__()", f"super().__init__(); {line}"


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


@pytest.fixture(params=["log", "snapshot"])
def run(machine: Machine, request: pytest.FixtureRequest) -> Any:
    """Return a function like Machine.run, whose node leaves its data in the log, or in a snapshot."""

    @contextmanager
    def run(*edits: Edit) -> Iterator[Any]:
        with machine.run(*edits) as bank:
            yield bank.with_options(timeout_seconds=30.0)
            if request.param == "snapshot":
                bank.node.take_snapshot()

    return run


@pytest.mark.parametrize("base", [(), (STRUCTURES,)])
def test_edit_after_a_crash_changes_no_earlier_call(machine: Machine, base: tuple[Edit, ...]) -> None:
    with machine.run_and_crash(*base) as bank:
        use(bank)
    with machine.run_and_crash(*base, FIX, FEE, INITIAL, ("1000", "5000")) as bank:
        assert bank.all() == {"bob": 5}
        bank.deposit("ann", 8)
    with machine.run(*base, ("def deposit", "def pay_in")) as bank:
        assert bank.all() == {"bob": 5, "ann": 7}


def test_initial_value_may_be_edited_until_the_first_command(run: Any) -> None:
    with run() as bank:
        assert bank.all() == {"bob": 0}
    with run(INITIAL) as bank:
        bank.deposit("bob", 1)
    with run() as bank:
        assert bank.all() == {"bob": 101}


@pytest.mark.parametrize("base", [(), (STRUCTURES,)])
def test_renamed_attribute_is_refused_and_its_steps_work(machine: Machine, run: Any, base: tuple[Edit, ...]) -> None:
    with run(*base) as bank:
        bank.deposit("bob", 5)
    before = machine.stored()
    with pytest.raises(ClassEdited, match=r"no longer sets the stored attribute balances, .* new attribute accounts"):
        machine.run(*base, RENAME)
    assert machine.stored() == before
    move = "del self.balances[account]", "self.accounts = self.balances; del self.balances"
    with run(*base, in_init("self.accounts = {}"), move) as bank:
        bank.close("")
    with run(*base, RENAME) as bank:
        bank.deposit("bob", 1)
        assert bank.all() == {"bob": 6}


def test_attribute_that_a_rollback_lacks_is_kept(run: Any) -> None:
    counted = (
        in_init("self.visits = 0"),
        ("del self.balances[account]", "self.visits += 1; return self.visits"),
    )
    with run(*counted) as bank:
        assert bank.close("") == 1
    with run() as bank:
        bank.deposit("bob", 1)
    with run(in_init("self.other = 0")) as bank:  # a command has run without the attribute, so this is no rename
        bank.deposit("bob", 1)
    with run(*counted, in_init("self.other = 0")) as bank:
        assert (bank.close(""), bank.all()) == (2, {"bob": 2})


def test_new_member_with_a_renamed_attribute_serves_nothing(machine: Machine, tmp_path: Path) -> None:
    joining = {"id": "n2", "listen": free_addresses(1)[0], "join": [*machine.members.values()]}
    with ExitStack() as stack:
        first = stack.enter_context(machine.run()).with_options(timeout_seconds=30.0)
        index = first.deposit.commit("bob", 5)
        second = stack.enter_context(geraft.open(tmp_path / "n2", bank_class(RENAME), **joining))
        with pytest.raises(ReadFailed, match="no longer sets the stored attribute balances"):
            second.with_options(min_index=index, timeout_seconds=30.0).all()


def test_leader_with_a_renamed_attribute_runs_no_command() -> None:
    old, new = MemoryCluster(bank_class()), MemoryCluster(bank_class(RENAME))
    old.object().deposit("bob", 5)
    new.app.restore(old.app.snapshot())
    with pytest.raises(Refused, match="no longer sets the stored attribute balances"):
        new.object().deposit("bob", 1)
    old.app.restore(new.app.snapshot())
    assert old.object().all() == {"bob": 5}


def test_class_can_enter_and_leave_a_format_of_its_own(machine: Machine, run: Any) -> None:
    for edits in ((), (OWN_SNAPSHOT, OWN_RESTORE), (OWN_SNAPSHOT, OWN_RESTORE)):
        with run(*edits) as bank:
            bank.deposit("bob", 1)
    with pytest.raises(ClassEdited, match=r"has no restore\(\) to read it"):
        machine.run()
    with run(OWN_RESTORE) as bank:
        assert bank.all() == {"bob": 3}
        bank.deposit("bob", 1)
    with run() as bank:
        assert bank.all() == {"bob": 4}


def test_class_can_get_the_structures(run: Any) -> None:
    with run() as bank:
        bank.deposit("bob", 1)
    for count in (1, 2):
        with run(STRUCTURES, in_init("self.counter('visits').add(10)")) as bank:
            assert (bank.counter("visits").add(), bank.all()) == (10 + count, {"bob": 1})


def test_structures_of_init_are_stored_with_the_first_write(run: Any) -> None:
    def filled(**values: int) -> list[Edit]:
        return [STRUCTURES, *(in_init(f"self.dict({name!r})['n'] = {value}") for name, value in values.items())]

    with run(STRUCTURES) as bank:
        bank.dict("used").incr("n")
    with run(*filled(used=10, kept=20, deleted=30)) as bank:
        assert [bank.dict(name)["n"] for name in bank.names()] == [30, 20, 1]
        assert (bank.dict("kept").incr("n"), bank.delete("deleted")) == (21, True)
    with run(*filled(used=100, kept=200, deleted=300, new=400)) as bank:
        assert {name: bank.dict(name)["n"] for name in bank.names()} == {"used": 1, "kept": 21, "new": 400}
    with run(STRUCTURES) as bank:
        assert {name: bank.dict(name)["n"] for name in bank.names()} == {"used": 1, "kept": 21}


def test_feed_gets_the_calls_and_their_results_after_a_restart(machine: Machine) -> None:
    with machine.run(("[account] + cents", "[account] + cents; return 'done'")) as bank:
        list(bank.node.feed("mail", timeout_seconds=0.1))
        use(bank)
        bank.node.take_snapshot()
    with machine.run(FIX) as bank:
        items = bank.node.feed("mail", timeout_seconds=30.0)
        calls = []
        for item in items:
            calls += method_calls(item.command, item.result)
            if len(calls) == 3:
                break
    assert [(call.arguments, call.returned, type(call.error).__name__) for call in calls] == [
        (("bob", 5), "done", "NoneType"),
        (("ann", 500), None, "CommandFailed"),
        (("bob", 2000), None, "Refused"),
    ]


def test_member_with_a_feed_gets_entries_instead_of_a_snapshot_after_a_restart(machine: Machine) -> None:
    with machine.run() as bank:
        index = bank.deposit.commit("bob", 1)
        list(bank.node.feed("mail", timeout_seconds=0.1))
        later = bank.deposit.commit("bob", 2)
        bank.all()
        bank.node.take_snapshot()
    with machine.run() as bank:
        raft = bank.node.raft_node._runtime.parts.raft
        assert index <= raft.sendable_after < later <= raft.snapshot.index


def test_built_in_write_stores_the_initial_attributes(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    with machine.run(STRUCTURES) as bank:
        bank.dict("d").incr("visits")
    with machine.run(STRUCTURES, ('{"bob": 0}', '{"bob": 7}')) as bank:
        assert bank.all() == {"bob": 0}
