"""Calls that may exhaust a node: the leader executes them first, and the log records its verdict."""

from __future__ import annotations

import contextlib
import os
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from costly_nodes import IDS, NUMBERS, rows_of, start_nodes, verdicts_in
from opened_nodes import OpenedNodes
from sql_replicas import Replica, outcome_of

from geraft.errors import GeraftError, Refused
from geraft.replicated.costly_commands import CostlyCommand
from geraft.sql import writer
from geraft.sql.light_calls import LIGHT_BUDGETS, REFUSED_ANSWER, Budget
from geraft.sql.statements import Statement, pack_statements
from geraft.testing.cluster import wait_until

pytestmark = pytest.mark.slow

ENDLESS = NUMBERS.format(10**12) + "INSERT INTO t SELECT max(length(zeroblob(1000000) || i)) FROM r"
COSTLY = NUMBERS.format(100_000) + "INSERT INTO t SELECT count(*) FROM r"


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[OpenedNodes]:
    with contextlib.closing(start_nodes(tmp_path)) as nodes:
        yield nodes


def test_endless_call_is_refused_on_all_nodes(nodes: OpenedNodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "ATTEMPT_SECONDS", 0.5)
    with pytest.raises(Refused, match="do it in parts"):
        nodes["n2"].execute(ENDLESS)
    monkeypatch.setattr(writer, "ATTEMPT_SECONDS", 1000.0)  # from here on only the verdict can end the call
    for id in IDS:
        nodes[id].execute("insert into t values (?)", [id])
    assert rows_of(nodes) == [["n1", "n2", "n3"]] * 3
    nodes.stop(*IDS)
    assert [one.accepted for one in verdicts_in(nodes.directory / "n3")].count(False) == 1
    for id in IDS:
        (nodes.directory / id / "data.db").unlink()  # the nodes execute the whole log again
    nodes.start(*IDS)
    nodes["n1"].execute("insert into t values (4)")
    assert rows_of(nodes) == [["n1", "n2", "n3", 4]] * 3


def test_costly_call_has_its_effect_on_all_nodes(nodes: OpenedNodes) -> None:
    for id in IDS:
        assert nodes[id].execute(COSTLY + " RETURNING a").fetchone() == (100_000,)
    for id in IDS:
        with pytest.raises(sqlite3.OperationalError, match="integer overflow"):
            nodes[id].execute(NUMBERS.format(100_000) + "INSERT INTO t SELECT sum(i << 46) FROM r")
    assert rows_of(nodes) == [[100_000] * 3] * 3
    nodes.stop(*IDS)
    assert [one.accepted for one in verdicts_in(nodes.directory / "n1")][-6:] == [True] * 6


def test_next_leader_decides_if_the_first_one_stops(nodes: OpenedNodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "ATTEMPT_SECONDS", 0.5)
    first = nodes.leader()
    other = next(id for id in IDS if id != first)
    attempts: list[str] = []
    attempt = writer.StatementWriter.attempt

    def note(self: writer.StatementWriter, *arguments: object) -> bytes:
        attempts.append(self._path)
        wait_until("the first leader is replaced", lambda: nodes.status(other).leader_id not in ("", first))
        return attempt(self, *arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(writer.StatementWriter, "attempt", note)
    outcomes: list[GeraftError] = []

    def call() -> None:
        try:
            nodes[other].with_options(exactly_once=False).execute(ENDLESS)
        except GeraftError as error:
            outcomes.append(error)

    caller = threading.Thread(target=call)
    caller.start()
    wait_until("the attempt of the first leader", lambda: attempts)
    nodes.stop(first)
    nodes[other].execute("insert into t values (1)")
    caller.join(60)
    assert len(outcomes) == 1
    assert len(set(attempts)) == 2
    nodes.start(first)
    nodes[first].execute("insert into t values (2)")
    assert rows_of(nodes) == [[1, 2]] * 3


LITTLE_MEMORY = """
import sys
from pathlib import Path
from geraft.errors import Refused
from geraft.sql import limits
limits.memory_bytes = lambda: 400_000_000
from costly_nodes import NUMBERS, rows_of, start_nodes

nodes = start_nodes(Path(sys.argv[1]))
try:
    rows = "SELECT zeroblob(10000000) || i AS a FROM r ORDER BY a"
    nodes["n1"].execute(NUMBERS.format(200) + f"INSERT INTO t SELECT count(a) FROM ({rows})")
except Refused as error:
    print(error)
nodes["n2"].execute("insert into t values (1)")
print(rows_of(nodes))
nodes.close()
"""


def test_call_that_exceeds_the_memory_is_refused_on_all_nodes(tmp_path: Path) -> None:
    """In a process of its own, as the memory limit stays in force."""
    path = os.pathsep.join([str(Path(__file__).parent), *filter(None, sys.path)])
    command = [sys.executable, "-c", LITTLE_MEMORY, tmp_path]
    done = subprocess.run(
        command, env={**os.environ, "PYTHONPATH": path}, capture_output=True, text=True, check=False, timeout=240
    )
    refusal, rows = done.stdout.splitlines() or [done.stderr, ""]
    assert "more memory than the leader has" in refusal
    assert rows == "[[1], [1], [1]]"


class Leadership:
    """Stands for the applier of a node: records the accepted entries."""

    def __init__(self, leads: bool) -> None:
        self.leads = leads
        self.accepted: list[int] = []

    def accept(self, index: int) -> bool:
        self.accepted.append(index)
        return True


@pytest.mark.parametrize("level", [2, 3])
def test_leader_makes_a_verdict_about_each_call_that_another_node_finds_costly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, level: int
) -> None:
    """Wherever the counts of the two nodes differ: near the limits, and after other calls with the same statements."""
    count, length = "INSERT INTO t SELECT sum(length(a)) FROM (SELECT {} AS a FROM r)", "zeroblob({})"
    calls = ["CREATE TABLE t (a)", "CREATE VIRTUAL TABLE docs USING fts5 (text)"]
    budgets = [Budget(value_bytes, steps // 8) for value_bytes, steps in LIGHT_BUDGETS[:2]]
    monkeypatch.setattr(writer, "LIGHT_BUDGETS", budgets)
    for value_bytes, steps in budgets:
        for part in (0.3, 0.6, 0.9, 1.0, 1.1, 1.5, 2.5):
            rows = NUMBERS.format(max(int(steps * part / 25), 1))
            calls.append(rows + count.format(length.format(value_bytes // 2)))
            calls.append(rows + "INSERT INTO docs SELECT 'word ' || i FROM r")
    log = [pack_statements([Statement(call)]) for call in calls]
    nodes = [Replica(tmp_path / str(number), log, level=level) for number in range(2)]
    leader, follower = (Leadership(leads) for leads in (True, False))
    nodes[0].app.leader_first, nodes[1].app.leader_first = leader, follower
    found: list[tuple[bool, bool]] = []
    for index in range(1, len(log) + 1):
        costly = []
        for node in nodes:
            try:
                node.apply()
                costly.append(False)
            except CostlyCommand as command:
                costly.append(True)
                assert command.is_certain == (node is nodes[0] or index <= 2)  # those that create tables
                command.attempt() if node is nodes[0] else command.apply()
        assert index in leader.accepted or not any(costly), calls[index - 1]
        found.append((costly[0], costly[1]))
        if index % 7 == 0:
            nodes[1].restart(commit=True)
            nodes[1].app.leader_first = follower
    assert set(found) == {(False, False), (False, True), (True, True)}
    for node in nodes:
        node.commit()
    for table in ("t", "docs"):
        assert nodes[0].ask(f"SELECT * FROM {table}") == nodes[1].ask(f"SELECT * FROM {table}")
    for node in nodes:
        node.app.close()


def test_refusal_by_the_leader_undoes_the_call(tmp_path: Path) -> None:
    log = [pack_statements([Statement(one)]) for one in ("CREATE TABLE t (a)", COSTLY, "INSERT INTO t VALUES (1)")]
    node = Replica(tmp_path, log, level=2)
    node.apply()
    node.app.leader_first = leadership = Leadership(True)
    leadership.accept = lambda index: False  # type: ignore[method-assign]
    with pytest.raises(CostlyCommand) as caught:
        node.apply()
    assert caught.value.attempt()[0] == caught.value.refuse()[0] == REFUSED_ANSWER
    assert str(outcome_of(REFUSED_ANSWER)).startswith("Refused: ")
    node.apply()
    node.commit()
    assert node.ask("SELECT a FROM t") == [(1,)]
    node.app.close()
