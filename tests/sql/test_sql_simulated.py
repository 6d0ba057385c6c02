"""geraft.sql in clusters in virtual time: after crashes, elections and snapshots all nodes have the same database."""

from __future__ import annotations

import random
import time
from collections import Counter

import pytest

from geraft.sql import Database, Statement
from geraft.sql.functions import DeterministicFunctions
from geraft.sql.statements import pack_statements
from geraft.testing.simulation import Simulation, SimulationFailed

pytestmark = pytest.mark.slow

CREATE = [
    "CREATE TABLE IF NOT EXISTS t"
    " (id INTEGER PRIMARY KEY, n INT UNIQUE, at DEFAULT CURRENT_TIMESTAMP, c DEFAULT (random()))",
    "CREATE TRIGGER IF NOT EXISTS gone AFTER DELETE ON t BEGIN INSERT INTO t (n) VALUES (old.n + 100); END",
]
STATEMENTS = [
    "INSERT INTO t (n) VALUES (?) RETURNING id, c",
    "INSERT OR REPLACE INTO t (n, c) VALUES (?, randomblob(3))",
    "UPDATE t SET at = datetime('now', '+1 hour') WHERE n > ? RETURNING *",
    "DELETE FROM t WHERE n = ?",
    "INSERT INTO t (n) SELECT n + ? FROM t LIMIT 2",
]


def command(rng: random.Random) -> bytes:
    statement = Statement(rng.choice(STATEMENTS), [rng.randrange(9)])
    return pack_statements([*map(Statement, CREATE), statement])


def play(*seeds: int) -> Counter[str]:
    counters: Counter[str] = Counter()
    for seed in seeds:
        played = Simulation(seed, seconds=4, app_factory=Database, commands=command, own_disks=seed % 2 == 0)
        counters.update(played.run(replay=False).counters)
    return counters


def test_simulated_nodes_have_equal_databases() -> None:
    counters = play(8, 9, 10)
    assert counters["snapshot installed"] and counters["restart from a snapshot"]
    assert counters["restart from the app's own disk"]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_simulated_nodes_have_equal_databases_in_many_histories() -> None:
    play(*range(11, 26))


def test_simulation_finds_a_node_with_its_own_random_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DeterministicFunctions, "_rng", lambda _: random.Random(time.perf_counter_ns()))
    with pytest.raises(SimulationFailed, match="not deterministic"):
        play(*range(1, 9))
