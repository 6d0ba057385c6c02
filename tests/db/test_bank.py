"""Bank transfers under kills and stops of processes (bank_run.py), and the proof that their checker can fail."""

from __future__ import annotations

import sqlite3
from collections import Counter
from pathlib import Path

import pytest
from bank_history import ACCOUNTS, OPENING_BALANCE, Event, Transfer, violations
from bank_run import Bank, Fault, plan_faults


@pytest.mark.slow
@pytest.mark.linux
def test_transfers_survive_a_stopped_holder_a_killed_leader_and_a_killed_machine(tmp_path: Path) -> None:
    with Bank(tmp_path, seed=1) as bank:
        outcome = bank.run([Fault("stop", "holder"), Fault("kill", "leader"), Fault("kill", "machine")])
    assert outcome.violations == []
    assert outcome.counts["acknowledged"] >= 20
    assert outcome.counts["read"] and outcome.counts["snapshot_installed"]


@pytest.mark.long
@pytest.mark.linux
@pytest.mark.timeout(3600)
def test_transfers_survive_200_kills_and_stops(tmp_path: Path) -> None:
    with Bank(tmp_path, seed=2) as bank:
        outcome = bank.run(plan_faults(200, seed=2))
    print(dict(sorted(outcome.counts.items())))
    assert outcome.violations == []
    rare = ("staged", "snapshot_created", "snapshot_installed", "TransactionAborted", "Locked")
    assert [name for name in rare if not outcome.counts[name]] == []


@pytest.mark.long
@pytest.mark.linux
@pytest.mark.timeout(900)
def test_checker_detects_nodes_that_ignore_the_base_version(tmp_path: Path) -> None:
    """A holder that was stopped commits after later transactions, unless another writer is faster to take the lease."""
    for seed in range(30):
        (directory := tmp_path / str(seed)).mkdir()
        try:
            with Bank(directory, seed, ignores_base_version=True) as bank:
                found = bank.run([Fault("stop", "holder")]).violations
        except (AssertionError, sqlite3.DatabaseError) as error:  # SQLite may detect the damage before the checker
            assert "malformed" in str(error)
            found = ["malformed"]
        kinds = Counter(violation.partition(":")[0] for violation in found)
        print(kinds)
        if kinds["lost"]:
            return
    pytest.fail("no acknowledged transfer was lost")


def began(id: str, at: float) -> Event:
    return {"event": "began", "id": id, "at": at, "source": 0, "target": 1, "amount": 5, "is_staged": False}


def ended(event: str, id: str, at: float) -> Event:
    return {"event": event, "id": id, "at": at}


def read(at: float, position: int, moved: int) -> Event:
    balances = [OPENING_BALANCE - moved, OPENING_BALANCE + moved, *[OPENING_BALANCE] * (ACCOUNTS - 2)]
    return {"event": "read", "began": at, "at": at + 0.5, "position": position, "balances": balances, "ballast": []}


def rows(*ids: str) -> list[Transfer]:
    return [Transfer(place, id, 0, 1, 5, False, OPENING_BALANCE - 5 * place) for place, id in enumerate(ids, 1)]


FIRST = [began("a", 1), ended("acknowledged", "a", 2)]


@pytest.mark.parametrize(
    ("events", "transfers", "kinds"),
    [
        ([*FIRST, read(1.5, 0, 0), read(3, 1, 5)], rows("a"), []),
        ([began("b", 0), ended("unknown", "b", 0.5), *FIRST, began("c", 3)], rows("a", "b"), []),
        (FIRST, rows(), ["lost"]),
        (FIRST, rows("a", "a"), ["doubled"]),
        ([began("a", 1), ended("refused", "a", 2)], rows("a"), ["refused but committed"]),
        ([], rows("a"), ["never sent"]),
        (FIRST, [rows("a")[0]._replace(source_balance=0)], ["wrong balance"]),
        ([*FIRST, read(3, 1, 4)], rows("a"), ["wrong read"]),
        ([*FIRST, read(3, 0, 0)], rows("a"), ["out of order"]),
        ([read(0, 1, 5), *FIRST], rows("a"), ["out of order"]),
        ([began("a", 1), read(2, 1, 5), read(3, 0, 0)], rows("a"), ["out of order"]),
        ([*FIRST, began("b", 3)], rows("b", "a"), ["out of order"]),
    ],
)
def test_checker_names_each_kind_of_violation(events: list[Event], transfers: list[Transfer], kinds: list[str]) -> None:
    assert [violation.partition(":")[0] for violation in violations(events, transfers)] == kinds
