"""A data directory never opens empty under another class name."""

from __future__ import annotations

from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any
from zlib import crc32

import pytest
from restarts import STRUCTURES, Machine, bank_class

import geraft.db
import geraft.sql
from geraft import signals
from geraft.errors import GeraftError, ReadFailed, Refused, StorageForeign
from geraft.objects.app import ObjectApp
from geraft.objects.calls import pack_batch, pack_call, pack_method_check, peek_class_name, read_answer, seal_method
from geraft.objects.snapshots import advise_name
from geraft.storage.transitions import EMPTY_STATE
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

LINE = 'class Store(ReplicatedObject, name="Bank")'


def renamed(line: str = "class Store(ReplicatedObject)") -> Any:
    """Return the class Bank with another first line."""
    return bank_class(
        ("class Bank(geraft.ReplicatedObject)", f"from geraft import ReplicatedObject\n{line}"),
        ("return self.balances\n", "return self.balances\nBank = Store\n"),
    )


def advice_of(machine: Machine, kind: Any) -> str:
    """Return the end of the error with which the start is refused."""
    with pytest.raises(StorageForeign) as refused, machine.open(kind):
        pass
    return str(refused.value).rpartition(": ")[2]


def deposit_call(kind: Any) -> bytes:
    method = kind._geraft_methods["deposit"]
    return pack_call(seal_method(kind._geraft_name, method), method, ("bob", 1))


def three_machines(root: Path) -> list[Machine]:
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    return [Machine(root, id, members) for id in members]


def patient(bank: Any) -> Any:
    return bank.with_options(exactly_once=True, timeout_seconds=60)


@pytest.mark.parametrize("base", ["ReplicatedObject", "Structures"])
@pytest.mark.parametrize("end", ["stop", "crash", "crash in a session", "crash after a snapshot"])
def test_rule_41_renamed_class_is_refused_and_its_advice_keeps_the_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, base: str, end: str
) -> None:
    machine = Machine(tmp_path)
    with machine.run(*([STRUCTURES] if base == "Structures" else [])) as opened:
        bank = opened.with_options(exactly_once=end == "crash in a session")
        bank.deposit("bob", 5)
        if end == "crash after a snapshot":
            bank.node.take_snapshot()
        bank.deposit("bob", 2)
        if end != "stop":
            machine.crash()
    before = machine.stored()
    with monkeypatch.context() as patch:
        patch.setenv("GERAFT_ACCEPT_EDITS", f"1000-{crc32(before[0].identity.store_id.encode()):08x}")
        line = advice_of(machine, renamed(f"class Store({base})"))
    assert line == f'class Store({base}, name="Bank")'
    assert machine.stored() == before
    with machine.open(renamed(line)) as store:
        assert store.all() == {"bob": 7}


@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.parametrize("base", ["ReplicatedObject", "Structures"])
def test_rule_41_first_class_keeps_the_structures(tmp_path: Path, base: str, has_snapshot: bool) -> None:
    machine = Machine(tmp_path)
    with machine.open(Structures) as store:
        store.dict("sessions")["ann"] = 1
        if has_snapshot:
            store.node.take_snapshot()
    line = advice_of(machine, renamed(f"class Store({base})"))
    assert line == 'class Store(Structures, name="Structures")'
    with machine.open(renamed(line)) as store:
        store.deposit("bob", 5)
    with machine.open(Structures) as store:  # as after the deploy was rolled back
        store.dict("sessions")["eve"] = 2
        store.node.take_snapshot()
    with machine.open(renamed(line)) as store:
        assert (store.dict("sessions").copy(), store.all()) == ({"ann": 1, "eve": 2}, {"bob": 5})


def test_rule_41_snapshot_of_another_class_is_not_reported_as_damaged(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    with machine.run() as bank:
        bank.deposit("bob", 5)
        bank.node.take_snapshot()
    with pytest.raises(StorageForeign, match="the snapshot is of a Bank"), machine.open(renamed()):
        pass


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_rule_41_databases_open_only_with_a_class_that_has_them(tmp_path: Path, has_snapshot: bool) -> None:
    machine = Machine(tmp_path)
    with machine.open(Structures) as store, closing(geraft.db.connect(store)) as database:
        database.executescript("CREATE TABLE notes AS SELECT 'tea'")
        if has_snapshot:
            store.node.take_snapshot()
    assert advice_of(machine, renamed()) == 'class Store(Structures, name="Structures")'
    with machine.run(STRUCTURES) as bank, closing(geraft.db.connect(bank)) as database:
        assert database.execute("SELECT * FROM notes").fetchall() == [("tea",)]


def test_rule_41_log_of_another_app_is_refused(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    with machine.open(geraft.sql.Database) as database:
        database.execute("CREATE TABLE notes (text)")
    assert "name='DatabaseApp'" in advice_of(machine, Structures)
    for record in tmp_path.rglob("log.db.app"):  # as in a directory of 0.7.0
        record.unlink()
    assert advice_of(machine, Structures) == "pass that app"


def test_rule_41_snapshot_from_before_the_first_call_does_not_decide_the_name(tmp_path: Path) -> None:
    *others, last = three_machines(tmp_path)
    with ExitStack() as stack:
        banks = [stack.enter_context(machine.run()) for machine in (*others, last)]
        patient(banks[-1]).all()
        banks[-1].node.take_snapshot()
    with ExitStack() as stack:
        stores = [patient(stack.enter_context(machine.open(renamed()))) for machine in others]
        stores[0].deposit("bob", 5)
        with pytest.raises(GeraftError), last.run() as bank:
            patient(bank).all()
        with last.open(renamed()) as store:
            assert patient(store).all() == {"bob": 5}


def test_rule_41_rolling_deploy_is_refused_until_the_name_is_kept(tmp_path: Path) -> None:
    machines = three_machines(tmp_path)
    with ExitStack() as stack:
        banks = [patient(stack.enter_context(machine.run())) for machine in machines]
        banks[0].deposit("bob", 1)
        for place, machine in enumerate(machines):
            banks[place].wait_until_applied(banks[place].deposit.commit("bob", 0))
            banks[place].node.stop()
            assert advice_of(machine, renamed()) == LINE
            banks[place - 1].deposit("bob", 1)
            banks[place] = patient(stack.enter_context(machine.open(renamed(LINE))))
        assert [bank.all() for bank in banks] == [{"bob": 4}] * 3


def test_rule_41_new_node_stops_at_the_first_call_of_another_class(tmp_path: Path) -> None:
    first = Machine(tmp_path)
    second = Machine(tmp_path, "n2", join=[first.members["n1"]], listen=free_addresses(1)[0])
    del second.options["members"]
    causes: list[BaseException | None] = []
    with first.run() as bank:
        bank.deposit("bob", 5)
        with signals.node_stopped.connected_to(lambda node, cause, **_: causes.append(cause)), ExitStack() as stack:
            with suppress(GeraftError):  # the node may stop before it has joined
                stack.enter_context(second.open(renamed()))
            wait_until("the stop of the new node", lambda: any(LINE in str(cause) for cause in causes))
        with second.open(renamed(LINE)) as store:
            assert patient(store).all() == {"bob": 5}


def test_rule_41_call_of_another_class_stops_no_new_cluster(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    for _ in range(2):
        with machine.run(STRUCTURES) as bank:
            with pytest.raises(Refused, match="it is for a Store"):
                bank.node.apply(deposit_call(renamed()))
            with pytest.raises(Refused, match="no command of a Bank"):
                bank.node.apply(b"for another app")
            assert bank.all() == {"bob": 0}


def test_later_call_of_another_class_prevents_no_start(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    with machine.run_and_crash() as bank:
        bank.deposit("bob", 5)
        with pytest.raises(Refused, match="it is for a Store"):
            bank.node.apply(deposit_call(renamed()))
    with machine.run() as bank:
        assert bank.all() == {"bob": 5}


def test_process_that_would_attach_gets_the_same_advice(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    with machine.run():
        assert advice_of(machine, renamed()) == LINE


def test_directory_without_data_opens_under_any_name(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    for kind in (bank_class(), renamed()):
        with machine.open(kind) as bank:
            assert bank.all() == {"bob": 0}


def test_advice_does_not_ask_for_an_edit_of_geraft() -> None:
    assert advise_name("Shop", Structures) == "pass the class Shop in place of Structures"


def test_name_is_found_in_calls_and_batches_only() -> None:
    call = deposit_call(bank_class())
    commands = [call, pack_batch([call]), pack_batch([call] * 70_000), pack_batch([]), b"", b"Bank", call[:9]]
    assert list(map(peek_class_name, commands)) == ["Bank"] * 3 + [""] * 4


def test_rule_41_node_that_has_skipped_all_calls_answers_no_query() -> None:
    app = ObjectApp(renamed())
    app.accept_old_calls()
    app.name_guard.begin(EMPTY_STATE, lambda *_: [], is_for_database=bool, is_wrapped=False)
    app.name_guard.watch(lambda: 0)
    with pytest.raises(Refused):
        app.process_write(deposit_call(bank_class()), 1)
    with pytest.raises(ReadFailed, match='name="Bank"'):
        app.process_read(pack_method_check([]))
    app.process_write(deposit_call(renamed()), 2)
    assert read_answer(app.process_read(pack_method_check([]))) == []
