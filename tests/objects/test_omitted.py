"""A log entry that no node can apply is omitted on every node, or no node continues."""

from __future__ import annotations

import re
import threading
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft import MemoryStorage, RaftNode, ReplicatedObject, to_raft_app
from geraft.app import LogTime
from geraft.errors import ConfigError, Refused, StateDiverged
from geraft.objects.app import ObjectApp
from geraft.objects.calls import read_answer, seal_method
from geraft.objects.omitted import VARIABLE, mark_of
from geraft.objects.values import pack
from geraft.runtime.extension import extension_of
from geraft.sql import DatabaseApp, Statement
from geraft.sql.statements import pack_statements, read_results
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until


class Heavy(ReplicatedObject):
    memory = 0
    """Memory of the machine."""

    def __init__(self) -> None:
        self.sum = 0

    @geraft.command
    def add(self, number: int) -> int:
        if number > self.memory:
            raise MemoryError
        self.sum += number
        return self.sum


def old_app() -> ObjectApp:
    """Return an app below feature level 8, where each node runs the calls of the class."""
    app = ObjectApp(Heavy)
    app.accept_old_calls()
    return app


def call(number: int) -> bytes:
    return pack([seal_method("Heavy", Heavy._geraft_methods["add"]), number])


def mark_in(error: BaseException) -> str:
    (note,) = error.__notes__
    found = re.search(rf"{VARIABLE}=(\S+):", note)
    assert found is not None
    return found[1]


def test_all_nodes_omit_a_configured_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Heavy, "memory", 10)
    small, large = old_app(), old_app()
    for app in (small, large):
        app.process_write(call(1), 1)
    with pytest.raises(MemoryError) as raised:
        small.process_write(call(100), 2)
    monkeypatch.setenv(VARIABLE, mark_in(raised.value))

    def restarted(app: ObjectApp) -> ObjectApp:
        again = old_app()
        again.restore(app.snapshot())
        return again

    monkeypatch.setattr(Heavy, "memory", 1000)
    assert read_answer(large.process_write(call(100), 2)) == 101, "it was started without the variable"
    small = restarted(small)
    with pytest.raises(Refused, match="left out on every node"):
        small.process_write(call(100), 2)
    assert read_answer(small.process_write(call(2), 3)) == 3
    assert read_answer(restarted(small).process_write(call(2), 4)) == 5, "the snapshot says what was left out"
    with pytest.raises(StateDiverged, match="entry 2, which this node has applied"):
        restarted(large).process_write(call(2), 3)
    recovered = old_app()
    assert read_answer(recovered.process_write(call(7), 2)) == 7, "another entry of this index"
    monkeypatch.setenv(VARIABLE, "2")
    with pytest.raises(ConfigError, match=VARIABLE):
        old_app()


@pytest.mark.slow
@pytest.mark.real_limits(slow_app_seconds=0.1)
def test_status_names_the_entry_at_which_an_app_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    """If all nodes hang at it, also after a restart, this is how an operator learns its name."""
    monkeypatch.setattr("geraft.runtime.applying.watchdog.STUCK_SECONDS", 0.1)
    is_hanging, gate = threading.Event(), threading.Event()

    def hang(*_: object) -> None:
        is_hanging.set()
        assert gate.wait(60)

    monkeypatch.setattr(Structures, "_geraft_record_deletion", hang)
    app = ObjectApp(Structures)
    with RaftNode(to_raft_app(app), MemoryStorage(), id="n1", bootstrap={"n1": free_addresses(1)[0]}) as node:
        request = pack([seal_method("Structures", Structures._geraft_methods["delete"]), "name"])
        hanging = threading.Thread(target=lambda: node.apply(request, timeout_seconds=60))
        hanging.start()
        try:
            assert is_hanging.wait(60)
            report = re.compile(rf"entry (\d+) for .*{VARIABLE}=(\S+):")
            found = wait_until("the status names the entry", lambda: report.search(node.status().apply_error))
        finally:
            gate.set()
            hanging.join(60)
    assert found[2] == mark_of(int(found[1]), request)


def test_replicated_database_omits_entries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def opened(name: str) -> DatabaseApp:
        app = DatabaseApp()
        app.keep_beside(str(tmp_path / name / "snapshots"))
        app.open()
        app.time_passed(LogTime(1.0, 1.0), 1)
        return app

    def write(app: DatabaseApp, sql: str, index: int) -> Any:
        answer = read_results(app.process_write(pack_statements([Statement(sql)]), index)[0])
        app.commit({}, index)
        return answer

    app = opened("n1")
    write(app, "CREATE TABLE t (a)", 1)

    def out_of_memory(*_: object) -> bytes:
        raise MemoryError

    with monkeypatch.context() as patch, pytest.raises(MemoryError) as raised:
        patch.setattr(app._writer, "execute", out_of_memory)
        write(app, "INSERT INTO t VALUES (1)", 2)
    app.close()
    monkeypatch.setenv(VARIABLE, mark_in(raised.value))
    app = opened("n1")
    with pytest.raises(Refused, match="left out on every node"):
        write(app, "INSERT INTO t VALUES (1)", 2)
    write(app, "INSERT INTO t VALUES (2)", 3)
    app.close()
    app = opened("n1")
    write(app, "INSERT INTO t VALUES (3)", 4)
    app.close()
    with pytest.raises(StateDiverged):
        write(opened("n2"), "CREATE TABLE t (a)", 5)


class SlowClock(ReplicatedObject):
    is_slow = threading.Event()
    is_hanging = threading.Event()
    gate = threading.Event()

    def time_passed(self) -> None:
        if self.is_slow.is_set():
            self.is_hanging.set()
            assert self.gate.wait(60)

    @geraft.command
    def touch(self) -> None:
        pass


@pytest.mark.slow
@pytest.mark.real_limits(slow_app_seconds=0.1)
def test_status_names_no_applied_entry_while_the_app_hangs_outside_a_command(monkeypatch: pytest.MonkeyPatch) -> None:
    """An operator who left that entry out would lose an acknowledged write."""
    monkeypatch.setattr("geraft.runtime.applying.watchdog.STUCK_SECONDS", 0.1)
    app = to_raft_app(ObjectApp(SlowClock))
    with RaftNode(app, MemoryStorage(), id="n1", bootstrap={"n1": free_addresses(1)[0]}) as node:
        request = pack([seal_method("SlowClock", SlowClock._geraft_methods["touch"])])
        node.apply(request, timeout_seconds=60)
        SlowClock.is_slow.set()

        def write_until_time_has_passed() -> None:
            while not SlowClock.is_hanging.is_set():
                node.apply(request, timeout_seconds=60)

        hanging = threading.Thread(target=write_until_time_has_passed)
        hanging.start()
        try:
            assert SlowClock.is_hanging.wait(60)
            error = wait_until("the status reports the app", lambda: node.status().apply_error)
        finally:
            SlowClock.gate.set()
            hanging.join(60)
    assert "has been working" in error and VARIABLE not in error


def test_object_gives_advice_only_for_the_command_that_it_has_begun() -> None:
    """The next command may wait for a hanging query before it begins."""
    app = old_app()
    app.process_write(call(0), 5)
    way_out = extension_of(app).on_stuck
    assert f"{VARIABLE}={mark_of(5, call(0))}:" in way_out(5)
    assert way_out(6) == ""
