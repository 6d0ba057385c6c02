"""geraft replay with an app that stores its state on disk: in a place of its own, without changes to the node."""

from __future__ import annotations

import contextlib
import sqlite3
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

import geraft
from geraft.cli import main
from geraft.sql import Database, DatabaseApp
from geraft.testing.cluster import free_addresses

closed: list[str] = []


class Watched(DatabaseApp, name="DatabaseApp"):
    def close(self) -> None:
        super().close()
        closed.append(self.path)


class OfTheNode(Watched):
    """An app that opens the state of the node in the working directory."""

    def keep_beside(self, path: str) -> None:
        super().keep_beside("n1/snapshots")


def replay(factory: str, *arguments: str) -> Result:
    return CliRunner().invoke(main, ["replay", "n1", factory, *arguments])


@pytest.fixture
def entries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> int:
    """Number of entries of n1, which has a database with ten rows, two snapshots and a truncated log."""
    monkeypatch.chdir(tmp_path)
    closed.clear()
    (address,) = free_addresses(1)
    config = geraft.Config(trailing_entries=0)
    with geraft.open("n1", Database, id="n1", members={"n1": address}, config=config) as db:
        db = db.with_options(timeout_seconds=60.0)
        db.execute("create table t (a)")
        for number in range(1, 11):
            db.execute("insert into t values (?)", [number])
            if number in (4, 8):
                db.node.take_snapshot(60.0)
        return db.node.read_index()


def rows_of(path: str) -> list[tuple[int]]:
    with contextlib.closing(sqlite3.connect(path)) as database:
        return database.execute("select a from t").fetchall()


def test_replay_saves_a_database_after_any_entry(entries: int) -> None:
    data = Path("n1/data.db").read_bytes()
    for last, count in ((entries, 10), (entries - 1, 9), (entries - 2, 8)):
        done = replay(f"{__name__}:Watched", "--to", str(last), "--snapshot-to", "then.db")
        assert done.exit_code == 0 and "on the snapshot of entry" in done.output, done.output
        assert rows_of("then.db") == [(number,) for number in range(1, count + 1)]
    assert Path("n1/data.db").read_bytes() == data
    assert len(closed) == 3 and not any(map(Path.exists, map(Path, closed))), "the replay removes its files"


def test_replay_rejects_an_app_with_the_state_of_a_node(entries: int) -> None:
    done = replay(f"{__name__}:OfTheNode")
    assert done.exit_code and "found the state of a node" in str(done.output) + str(done.exception), done.output
    assert len(closed) == 1
    assert rows_of("n1/data.db") == [(number,) for number in range(1, 11)]
