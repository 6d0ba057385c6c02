"""Rule 20: after an edit of its class, a restarted node has the acknowledged state, or does not start."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from restarts import EXPIRY, FEE, FIX, LARGE, RESULT, STRUCTURES, Machine, bank_class, source_with, use

import geraft
from geraft.common.time_limits import time_limits
from geraft.errors import ClassEdited, CommandFailed, NodeStopped, OutcomeUnknown, Refused, StorageFailed
from geraft.objects import idle_snapshots, outcome_record
from geraft.objects.app import ObjectApp
from geraft.objects.replay_check import VARIABLE
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("every_state_is_digested")]


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


@pytest.mark.parametrize("base", [(), (STRUCTURES,)])
def test_rule_20_failed_calls_stay_failed_after_a_clean_stop_and_an_edit(machine: Machine, base: Any) -> None:
    with machine.run(*base) as bank:
        use(bank)
    with machine.run(*base, FIX, ("1000", "5000")) as bank:
        assert bank.all() == {"bob": 5}
        bank.deposit("ann", 7)
    with machine.run(*base) as bank:
        assert bank.all() == {"bob": 5, "ann": 7}


IN_A_DICT = (
    "self.balances[account] = self.balances[account] + cents",
    "self.dict('d')[account] = self.balances[account] + cents",
)
DEPOSIT = r"Bank\.deposit in entry \d+ "


@pytest.mark.parametrize(
    ("base", "edit", "message"),
    [
        ((LARGE, RESULT), FEE, DEPOSIT + "returns another result"),
        ((LARGE,), ("1000", "5000"), DEPOSIT + "succeeds now, but was refused"),
        ((LARGE, STRUCTURES), ("1000", "1"), DEPOSIT + "is refused now, but succeeded"),
        ((LARGE,), ("+ cents", "+ cents / 0"), DEPOSIT + r"fails now \(deposit raised ZeroDivisionError.*succeeded"),
        ((), FEE, DEPOSIT + "leaves another value in the attribute balances"),
        ((), ('{"bob": 0}', '{"bob": 1}'), DEPOSIT + "leaves another value in the attribute balances"),
        ((STRUCTURES, IN_A_DICT), FEE, DEPOSIT + "leaves a state with another hash"),
        ((EXPIRY,), ("fee = 1", "fee = 2"), "another value in the attribute fee"),
        ((LARGE, EXPIRY), ("fee = 1", "fee = 1 / 0"), r"Bank\.time_passed in entry \d+ fails now"),
    ],
)
def test_rule_20_node_does_not_start_if_its_replay_differs(
    machine: Machine, base: Any, edit: tuple[str, str], message: str
) -> None:
    with machine.run_and_crash(*base) as bank:
        use(bank)
        balances = bank.all()
    stored = machine.stored()
    with pytest.raises(ClassEdited, match=message):
        machine.run(*base, edit)
    assert machine.stored() == stored
    with machine.run(*base) as bank:  # the remedy that the error names
        assert bank.all() == balances
    with machine.run(*base, edit) as bank:
        assert bank.all() == balances


def wrapped_bank(*edits: tuple[str, str]) -> geraft.RaftApp:
    """Return a wrapper that passes all methods and attributes on to the bank's RaftApp."""
    wrapped = geraft.to_raft_app(ObjectApp(bank_class(*edits)))

    class Wrapper(geraft.RaftApp):
        def __getattribute__(self, name: str) -> Any:
            return getattr(wrapped, name)

    Wrapper.__abstractmethods__ = frozenset()
    return Wrapper()


def test_rule_20_replay_of_a_wrapped_class_is_compared(machine: Machine) -> None:
    with machine.run_and_crash() as bank:
        use(bank)
    with pytest.raises(ClassEdited, match=DEPOSIT), machine.open(wrapped_bank(FEE)):
        pass


def test_error_names_the_first_entry_that_differs(machine: Machine) -> None:
    with machine.run_and_crash(LARGE) as bank:
        indexes = [bank.deposit.commit("bob", cents) for cents in (1, 2, 30, 40)]
        bank.all()
    with pytest.raises(ClassEdited, match=f"in entry {indexes[2]} is refused"):
        machine.run(LARGE, ("1000", "10"))


@pytest.mark.parametrize("how", ["many", "later", "exactly once"])
def test_each_way_to_call_is_compared_after_a_snapshot(machine: Machine, how: str) -> None:
    with machine.run_and_crash(LARGE, RESULT) as bank:
        bank.deposit("bob", 5)
        bank.node.take_snapshot()
        if how == "many":
            bank.deposit.many([("bob", 1), ("bob", 2)])
        elif how == "later":
            bank.deposit.later("bob", 1).get()
        else:
            bank.with_options(exactly_once=True).deposit("bob", 1)
    with pytest.raises(ClassEdited, match=DEPOSIT):
        machine.run(LARGE, RESULT, FEE)


def test_state_hash_of_the_cluster_is_compared(tmp_path: Path) -> None:
    hashed = (
        "    @geraft.query",
        "    def state_hash(self, anew): return repr(self.balances).encode()\n    @geraft.query",
    )
    versioned = "    def __init__", "    state_hash_version = 2\n    def __init__"
    machine = Machine(tmp_path, config=geraft.Config(compaction_log_bytes=0, state_check_entries=3))
    with machine.run_and_crash(LARGE, hashed) as bank:
        applier = bank.node.raft_node._runtime.parts.applier
        index = bank.deposit.commit("bob", 5)
        wait_until(
            "a state check",
            lambda: bank.deposit("bob", 5) or any(one.index > index for one in applier.cluster_state.state_hashes),
        )
        bank.deposit("bob", 5)
        balances = bank.all()
    with pytest.raises(ClassEdited, match="another hash"):
        machine.run(LARGE, hashed, FEE)
    with machine.run(LARGE, hashed, versioned, ("repr(self.balances)", "str([*self.balances])")) as bank:
        assert bank.all() == balances


@pytest.mark.parametrize("base", [(), (STRUCTURES,), (LARGE,)])
def test_rule_20_failed_calls_of_a_single_node_stay_failed_after_a_crash_and_a_fix(machine: Machine, base: Any) -> None:
    with machine.run_and_crash(*base) as bank:
        index = bank.deposit.commit("ann", 1)
        use(bank)
        with pytest.raises(CommandFailed):
            bank.deposit.many([("bob", 1), ("eve", 1)])
    with machine.run(*base, FIX) as bank:
        assert bank.all() == {"bob": 5}
        raft = bank.node.raft_node._runtime.parts.raft
        wait_until("a snapshot, which new members get instead of the entries", lambda: raft.sendable_after >= index)


def test_rule_20_member_of_a_cluster_does_not_start_if_a_failed_call_succeeds(tmp_path: Path) -> None:
    members = dict(zip(("n1", "n2"), free_addresses(2), strict=True))
    first, second = (Machine(tmp_path, id, members) for id in members)
    with first.run() as bank, second.run():
        use(bank.with_options(timeout_seconds=30))
        bank.wait_until_applied(bank.deposit.commit("bob", 0))
        first.crash()
    with pytest.raises(ClassEdited, match="succeeds now, but failed"):
        first.run(FIX)


def test_rule_20_failure_is_synced_before_its_answer_and_nothing_else_is(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[str] = []
    monkeypatch.setattr(outcome_record, "sync", lambda path: synced.append(Path(path).name))
    monkeypatch.setattr(idle_snapshots, "LOOK_SECONDS", 3600)
    with machine.run() as bank:
        bank.deposit("bob", 5)
        with pytest.raises(Refused):
            bank.deposit("bob", 2000)
        assert synced == []
        with pytest.raises(CommandFailed):
            bank.deposit("ann", 500)
        assert synced == ["outcomes-1", "snapshots"]


@pytest.mark.parametrize("base", [(), (STRUCTURES,)])
def test_edits_that_change_no_outcome_start_after_a_crash(machine: Machine, base: Any) -> None:
    varying = "super().__init__()", "super().__init__(); self.started = __import__('time').time(); self._cache = []"
    cached = "return self.balances", "self._cache.append(1); return self.balances"
    with machine.run_and_crash(*base, varying, cached) as bank:
        bank.all()
        use(bank)
    harmless = (
        ("        if cents >", "        self.calls += 1\n        if cents < 0 or cents >"),
        ("too much", "more than the limit"),
        ("del self.balances[account]", "self.balances[account] = 0"),
        ("super().__init__()", "super().__init__(); self.calls = 0"),
    )
    with machine.run(*base, varying, cached, *harmless) as bank:
        assert bank.all() == {"bob": 5}


def test_replay_waits_for_a_name_that_is_defined_after_the_start(machine: Machine) -> None:
    helper = "+ cents", "+ cents - fee()"
    with machine.run_and_crash(helper, ("LIMIT =", "def fee(): return 1\nLIMIT =")) as bank:
        bank.deposit("bob", 5)
        bank.close.commit("nobody")
    kind = bank_class(helper)
    with machine.open(kind) as bank:
        assert "NameError" in bank.node.status().apply_error
        kind.deposit.function.__globals__["fee"] = lambda: 1
        assert bank.all() == {"bob": 4}


def test_node_that_stops_within_its_replay_makes_no_snapshot(machine: Machine) -> None:
    with machine.run_and_crash(LARGE) as bank:
        bank.deposit("bob", 5)
        bank.deposit("bob", 6)
    with machine.run(LARGE, ("+ cents", "+ (9 if cents == 5 else missing)")):
        pass
    with machine.run(LARGE) as bank:
        assert bank.all() == {"bob": 11}


def test_long_replay_continues_after_the_start_and_stops_the_node(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    with machine.run_and_crash() as bank:
        bank.deposit("bob", 5)
    monkeypatch.setattr(time_limits, "local_replay_seconds", 0.01)
    kind = bank_class(
        FEE, ("LIMIT = ", "go = __import__('threading').Event()\nLIMIT = "), ("if cents", "if go.wait() and cents")
    )
    with machine.open(kind) as bank:
        snapshot = bank.node.raft_node._runtime.parts.snapshot_manager.request()
        kind.deposit.function.__globals__["go"].set()
        with pytest.raises(NodeStopped, match="another value in the attribute balances"):
            bank.all()
    assert snapshot.wait(60)
    with machine.run() as bank:
        assert bank.all() == {"bob": 5}


def test_outcomes_of_entries_that_the_log_lacks_are_ignored(machine: Machine) -> None:
    with machine.run(RESULT) as bank:
        bank.deposit("bob", 5)
        running = machine.directory
        machine.crash()
        bank.deposit("bob", 6)
        bank.deposit("bob", 7)
        shutil.copy(running / "snapshots" / "outcomes-1", machine.directory / "snapshots")
    with machine.run_and_crash(RESULT) as bank:  # other entries get the same indexes
        assert [bank.deposit("bob", 1), bank.deposit("bob", 1)] == [6, 7]
        bank.node.take_snapshot()
    with machine.run(RESULT) as bank:
        assert bank.all() == {"bob": 7}


@pytest.mark.parametrize("base", [(), (STRUCTURES,)])
def test_rule_20_undo_keeps_a_small_state_after_an_edit_in_the_running_process(machine: Machine, base: Any) -> None:
    kind = bank_class(*base, ("+ cents", "+ cents - FEE"), ("LIMIT =", "FEE = 1\nLIMIT ="))
    with machine.open(kind) as bank:
        for _ in range(5):
            bank.deposit("bob", 100)
        kind.deposit.function.__globals__["FEE"] = 50
        with pytest.raises(CommandFailed):
            bank.deposit("ann", 1)
        assert bank.all() == {"bob": 495}


@pytest.mark.parametrize("limit", [1, "no number"])
def test_rule_20_undo_that_would_change_a_result_stops_the_node(machine: Machine, limit: Any) -> None:
    kind = bank_class(LARGE)
    with machine.open(kind) as bank:
        for _ in range(3):
            bank.deposit("bob", 100)
        kind.deposit.function.__globals__["LIMIT"] = limit
        with pytest.raises(OutcomeUnknown):
            bank.close("ann")
        wait_until("the node to stop", lambda: not bank.node.running)
        with pytest.raises(NodeStopped, match="can't be undone: " + DEPOSIT) as stopped:
            bank.all()
        assert isinstance(stopped.value.cause, ClassEdited)
    with machine.run(LARGE) as bank:
        assert bank.all() == {"bob": 300}


CLOSE = "del self.balances[account]"


@pytest.mark.parametrize("base", [(), (LARGE,)])
def test_undo_keeps_shared_values_and_time_zones(machine: Machine, base: Any) -> None:
    first = (
        "super().__init__()",
        "super().__init__(); self.a = self.b = []; self.at = datetime(2026, 3, 1, tzinfo=ZONE)",
    )
    imports = "LIMIT =", "from datetime import *; import zoneinfo; ZONE = zoneinfo.ZoneInfo('Europe/Berlin')\nLIMIT ="
    change = CLOSE, "self.a.append(1); self.at += timedelta(20); return len(self.b), self.at.isoformat()"
    with machine.run_and_crash(*base, first, imports, change) as bank:
        for _ in range(3):
            bank.close("bob")
        use(bank)
    with machine.run(*base, first, imports, change) as bank:
        assert bank.close("bob") == (4, "2026-05-20T00:00:00+02:00")


def test_operator_can_accept_an_undo_that_differs(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    edits = LARGE, (CLOSE, "return __import__('uuid').uuid4()")
    with machine.run(*edits) as bank:
        bank.deposit("bob", 5)
        bank.close("bob")
        bank.close("bob")
        with pytest.raises(OutcomeUnknown):
            bank.deposit("ann", 1)
        wait_until("the node to stop", lambda: not bank.node.running)
        with pytest.raises(NodeStopped) as stopped:
            bank.all()
    monkeypatch.setenv(VARIABLE, str(stopped.value).rpartition(f"{VARIABLE}=")[2])
    with machine.run(*edits) as bank:
        assert bank.all() == {"bob": 5}


@pytest.mark.parametrize("base", [(), (STRUCTURES,)])
def test_dataclass_may_gain_a_field_after_a_crash(machine: Machine, base: Any, tmp_path: Path) -> None:
    def with_fields(fields: str) -> tuple[tuple[str, str], ...]:
        declared = f"@geraft.register_type(name={tmp_path.name!r})\n@dataclasses.dataclass\nclass Note:\n    {fields}"
        stored = "self.dict('d')[account]" if base else "self.note"
        return (
            *base,
            ("LIMIT =", f"import dataclasses\n{declared}\nLIMIT ="),
            (CLOSE, f"{stored} = Note(account); return [Note(account)]"),
        )

    with machine.run_and_crash(*with_fields("text: object")) as bank:
        bank.close("bob")
        bank.close.many([("ann",)])
    with machine.run(*with_fields("text: object; page: object = 0")) as bank:
        assert bank.close("eve")[0].page == 0


def test_attributes_are_compared_at_the_state_checks_of_a_cluster(tmp_path: Path) -> None:
    members = dict(zip(("n1", "n2"), free_addresses(2), strict=True))
    first, second = (Machine(tmp_path, id, members) for id in members)
    base = LARGE, ("self.padding", "self._started = id(self); self.padding")
    with first.run(*base) as bank, second.run(*base):
        index = bank.with_options(timeout_seconds=30).deposit.commit("bob", 5)
        parts = bank.node.raft_node._runtime.parts
        bank.wait_until_applied(index)
        parts.applier.run(lambda: parts.extension.default_hash(), 60, TimeoutError)  # as a state check does
        bank.wait_until_applied(bank.close.commit("bob"))
        first.crash()
    with pytest.raises(ClassEdited, match="another value in the attribute balances"):
        first.run(*base, FEE)
    first.run(*base).node.stop()


def test_rule_20_single_node_keeps_a_failure_only_if_a_snapshot_can_replace_it(machine: Machine) -> None:
    with machine.run() as bank:
        bank.deposit("bob", 1)
        list(bank.node.feed("mail", timeout_seconds=0.1))  # this consumer has not seen the failure
        use(bank)
    with pytest.raises(ClassEdited, match=r"succeeds now, but failed .* \(a feed has not confirmed.* earlier code\. "):
        machine.run(FIX)
    machine.run().node.stop()  # the remedy that the error names


def test_member_with_a_feed_gets_entries_instead_of_a_snapshot_after_a_restart(machine: Machine) -> None:
    with machine.run() as bank:
        index = bank.deposit.commit("bob", 1)
        list(bank.node.feed("mail", timeout_seconds=0.1))
        later = bank.deposit.commit("bob", 2)
        bank.all()
    with machine.run() as bank:
        raft = bank.node.raft_node._runtime.parts.raft
        assert index <= raft.sendable_after < later <= raft.snapshot.index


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


def test_operator_accepts_one_replay_in_which_failed_calls_stay_failed(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    with machine.run_and_crash() as bank:
        use(bank)
    with pytest.raises(ClassEdited) as raised:
        machine.run(FIX, FEE)
    mark = str(raised.value).rpartition(f"{VARIABLE}=")[2]
    monkeypatch.setenv(VARIABLE, f"0123abcd,-,x-y,{mark.partition('-')[0]}-00000000")  # of other releases and stores
    with pytest.raises(ClassEdited):
        machine.run(FIX, FEE)
    monkeypatch.setenv(VARIABLE, f"0123abcd,{mark}")
    with machine.run_and_crash(FIX, FEE) as bank:
        assert bank.all() == {"bob": 4}
        wait_until("a snapshot", lambda: bank.node.status().snapshot_index)
        bank.deposit("bob", 2)
    with pytest.raises(ClassEdited):
        machine.run()


def test_edited_code_does_not_start_from_the_spare_snapshot(machine: Machine) -> None:
    with machine.run() as bank:
        bank.node.wait_for_leader()
        bank.deposit("bob", 1)
        bank.node.take_snapshot()
        use(bank)
    with machine.run(FEE) as bank:
        assert bank.all() == {"bob": 6}
    max((machine.directory / "snapshots").glob("snapshot-*")).write_bytes(b"damaged")
    with pytest.raises(ClassEdited, match=DEPOSIT):
        machine.run(FEE)


def test_node_that_waits_at_an_entry_makes_its_last_snapshot_before_it(machine: Machine) -> None:
    stuck = "del self.balances[account]", "self.balances.clear(); raise MemoryError"
    with machine.run(stuck) as bank:
        use(bank)
        bank.close.commit("eve")
        wait_until("the node to retry", lambda: bank.node.status().apply_error)
    with machine.run(FIX, (stuck[0], "self.balances[account] = 0")) as bank:
        assert bank.all() == {"bob": 5, "eve": 0}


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
    assert len(list((machine.directory / "snapshots").glob("outcomes-*"))) == 1


def test_commands_of_structures_cause_no_snapshot(machine: Machine) -> None:
    with machine.run(STRUCTURES) as bank:
        bank.counter("visits").add()
    assert list((machine.directory / "snapshots").glob("snapshot-*")) == []


def test_idle_node_syncs_its_record_and_makes_one_snapshot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[str] = []
    monkeypatch.setattr(outcome_record, "sync", synced.append)
    monkeypatch.setattr(idle_snapshots, "LOOK_SECONDS", 0.01)
    monkeypatch.setattr(idle_snapshots, "IDLE_SECONDS", 0.05)
    machine = Machine(tmp_path, config=geraft.Config())
    with machine.run_and_crash(STRUCTURES) as bank:
        index = bank.deposit.commit("bob", 5)
        visit = bank.counter("visits").add  # commands of structures do not delay the snapshot
        wait_until("a snapshot", lambda: visit() and bank.node.status().snapshot_index >= index)
        made, count = bank.node.status().snapshot_index, len(synced)
        wait_until("several further looks", lambda: visit() and len(synced) > count + 20)
        assert bank.node.status().snapshot_index == made
    with machine.run(STRUCTURES, FEE) as bank:
        assert bank.all() == {"bob": 5}


@pytest.mark.parametrize("reason", ["large", "busy", "turned off", "shared value"])
def test_no_snapshot_while_idle(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reason: str) -> None:
    looks: list[str] = []
    monkeypatch.setattr(outcome_record, "sync", looks.append)
    monkeypatch.setattr(idle_snapshots, "LOOK_SECONDS", 0.001)
    monkeypatch.setattr(idle_snapshots, "IDLE_SECONDS", 3600 if reason == "busy" else 0)
    monkeypatch.setattr(idle_snapshots, "BYTES_PER_SECOND", 1e12)
    monkeypatch.setattr(idle_snapshots, "STATE_BYTES_MAX", 10_000)
    edits = {"large": [LARGE], "shared value": [("super().__init__()", "self.a = self.b = []")]}.get(reason, [])
    machine = Machine(tmp_path) if reason == "turned off" else Machine(tmp_path, config=geraft.Config())
    with machine.run(*edits) as bank:
        wait_until("several looks", lambda: bank.deposit("bob", 1) or len(looks) > 20)
        assert bank.node.status().snapshot_index == 0


def test_call_is_answered_only_after_its_outcome_is_recorded(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    write, failures = os.pwrite, [OSError("disk full")]

    def fail_once(descriptor: int, block: bytes, offset: int) -> int:
        if failures and sys._getframe(1).f_globals is vars(outcome_record):
            write(descriptor, block[:5], offset)
            raise failures.pop()
        return write(descriptor, block, offset)

    monkeypatch.setattr(os, "pwrite", fail_once)
    with machine.run_and_crash() as bank:
        bank.deposit("bob", 5)
        assert (bank.all(), failures) == ({"bob": 5}, [])
    with pytest.raises(ClassEdited):
        machine.run(FEE)


def test_record_is_used_up_to_its_damage(machine: Machine, caplog: pytest.LogCaptureFixture) -> None:
    with machine.run_and_crash() as bank:
        bank.deposit("bob", 5)
        bank.deposit("bob", 50)
    path = machine.directory / "snapshots" / "outcomes-1"
    path.write_bytes(path.read_bytes()[:-1] + bytes(100))  # as after a power failure
    with pytest.raises(ClassEdited):
        machine.run(FEE)
    path.with_name("outcomes-2").mkdir()
    with pytest.raises(StorageFailed, match="outcomes"):
        machine.run()
    path.with_name("outcomes-2").rmdir()
    with machine.run() as bank:
        assert bank.all() == {"bob": 55}
    assert "outcomes-1 is unreadable from byte" in caplog.text


def test_records_of_another_store_and_of_release_0_3_are_ignored(machine: Machine) -> None:
    with machine.run_and_crash() as bank:
        use(bank)
    path = machine.directory / "snapshots" / "outcomes-1"
    record = path.read_bytes()
    shutil.rmtree(machine.directory)
    with machine.run_and_crash(FEE) as bank:
        use(bank)
    path = machine.directory / "snapshots" / "outcomes-1"
    path.write_bytes(record)
    path.with_name("applied-code.json").write_text('{"store": "", "bytecode": "", "used": {}, "edited": {}}')
    with machine.run(FEE) as bank:
        assert bank.all() == {"bob": 4}
    assert not path.with_name("applied-code.json").exists()


def test_record_is_cut_with_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outcome_record, "FILE_BYTES", 0)  # a file for each batch
    machine = Machine(tmp_path, config=geraft.Config(compaction_log_bytes=0, trailing_entries=0))
    with machine.run_and_crash() as bank:
        snapshot_indexes = []
        for _ in range(10):
            bank.deposit("bob", 1)
            snapshot_indexes.append(bank.node.take_snapshot())
        wait_until("the cut to end", lambda: bank.node.status().log_base_index == snapshot_indexes[-2])
        bank.deposit("bob", 5)
        bank.deposit("bob", 50)
    assert 2 <= len(list(machine.directory.glob("snapshots/outcomes-*"))) < 7
    with pytest.raises(ClassEdited):
        machine.run(("+ cents", "+ cents - (cents == 5)"))


def test_rule_20_new_member_gets_a_snapshot_instead_of_entries_of_earlier_code(
    machine: Machine, tmp_path: Path
) -> None:
    with machine.run() as bank:
        use(bank)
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
@pytest.mark.parametrize(("ending", "last_line"), [("pass", "{'bob': 5}"), ("os.kill(os.getpid(), 9)", "ClassEdited")])
def test_script_that_never_stops_its_node(machine: Machine, ending: str, last_line: str) -> None:
    assert run_script(machine, source_with(), f"print(bank.deposit('bob', 5))\n{ending}") == "None"
    assert last_line in run_script(machine, source_with(FEE), "print(bank.all())")


def test_remedies_for_a_command_that_lists_a_set(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    def run(function: str, hash_seed: int, ending: str) -> str:
        monkeypatch.setenv("PYTHONHASHSEED", str(hash_seed))
        source = source_with((CLOSE, f"self.tags = set(account); return {function}(self.tags)"))
        return run_script(machine, source, f"print(*bank.close('abcdefgh'), sep=''); {ending}")

    crash = "os.kill(os.getpid(), 9)"
    run("list", 1, crash)
    message = run("list", 2, crash)
    assert "is not deterministic" in message
    monkeypatch.setenv(VARIABLE, message.rpartition(f"{VARIABLE}=")[2])
    assert sorted(run("list", 2, "bank.node.stop()")) == list("abcdefgh")
    monkeypatch.delenv(VARIABLE)
    assert run("sorted", 1, crash) == run("sorted", 2, crash) == "abcdefgh"


def test_remedies_for_a_command_that_reads_the_clock(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = CLOSE, "self.balances[account] = __import__('time').time()"
    corrected = CLOSE, "self.balances[account] = self.context.now().timestamp()"
    with machine.run_and_crash(clock) as bank:
        bank.close("bob")
    with pytest.raises(ClassEdited, match=r"is not deterministic.* risk losing data") as raised:
        machine.run(clock)
    monkeypatch.setenv(VARIABLE, str(raised.value).rpartition(f"{VARIABLE}=")[2])
    machine.run(clock).node.stop()
    monkeypatch.delenv(VARIABLE)
    with machine.run_and_crash(corrected) as bank:
        bank.close("ann")
        balances = bank.all()
    with machine.run(corrected) as bank:
        assert bank.all() == balances
