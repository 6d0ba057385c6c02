"""geraft log dump --sqlite: the logs of several nodes as tables in one file."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from geraft import RaftNode, SqliteStorage, to_raft_app
from geraft.cli import main
from geraft.cli.log import open_tables, write_tables
from geraft.common.table_connection import writing
from geraft.kv import KeyValueApp, put
from geraft.testing.cluster import free_addresses


def dump(directory: Path, *options: str) -> Result:
    return CliRunner().invoke(main, ["log", "dump", str(directory / "log.db"), *options])


def made(directory: Path, id: str, *keys: str) -> Path:
    """Log of a node that applied writes of these keys, a session and a feed."""
    directory.mkdir()
    (address,) = free_addresses(1)
    storage = SqliteStorage(directory / "log.db")
    with RaftNode(to_raft_app(KeyValueApp()), storage, id=id, bootstrap={id: address}) as node:
        for key in keys:
            node.apply(put(key, b"an apple"), timeout_seconds=60.0)
        with node.session() as session:
            session.apply(put("numbered", b"a pear"), timeout_seconds=60.0)
        with node.feed("search") as feed:
            next(feed)
            feed.acknowledge(60.0)
        node.drop_feed("search", timeout_seconds=60.0)
    return directory


@pytest.mark.slow
def test_log_tables_match_the_json_dump(tmp_path: Path) -> None:
    from sqlite_utils import Database

    nodes = {id: made(tmp_path / id, id, *keys) for id, keys in (("n1", ("a", "b")), ("n2", ("a", "c")))}
    path = tmp_path / "logs.db"
    for id in ("n1", "n2", "n1"):  # the second dump of n1 replaces the first one
        done = dump(nodes[id], "--sqlite", str(path))
        assert done.exit_code == 0 and f"entries of node {id} of cluster" in done.output, done.output
    database = Database(path)
    for id, directory in nodes.items():
        store, *entries = [json.loads(line) for line in dump(directory, "--json").output.splitlines()]
        rows = list(database["entries"].rows_where("node_id = ?", [id], order_by="entry_index"))
        for row, entry in zip(rows, entries, strict=True):
            reported = {name: row[name] for name in ("term", "kind", "at", "text", "does", "number", "feed", "upto")}
            assert reported == {name: entry.get(name) for name in reported} and row["entry_index"] == entry["index"]
        assert [row["does"] for row in rows if row["feed"]] == ["opens", "marks", "drops"]
        assert all(row["at"].startswith("20") for row in rows if row["kind"] == "command")
        (kept,) = database["stores"].rows_where("node_id = ?", [id])
        assert kept["last_index"] == store["last_index"] and json.loads(kept["configuration"]) == store["configuration"]
    assert [row["node_id"] for row in database["entries"].search("pear", order_by="node_id")] == ["n1", "n2"]
    differ = (
        "select a.text from entries a join entries b using (entry_index) where a.node_id = 'n1' and a.text <> b.text"
    )
    assert [text for (text,) in database.execute(differ)] == ["put b 'an apple'"]


def test_failed_dump_keeps_the_earlier_rows(tmp_path: Path) -> None:
    with open_tables(tmp_path / "logs.db") as database:
        write_tables(database, {"node_id": "n1"}, [{"index": 1}])
        with pytest.raises(OverflowError):
            write_tables(database, {"node_id": "n1"}, [{"index": 2**64}])
        assert [row["entry_index"] for row in database["entries"].rows] == [1]


def test_rollback_undoes_a_table_and_its_search_index(tmp_path: Path) -> None:
    with open_tables(tmp_path / "logs.db") as database:
        schema = database.schema
        with pytest.raises(KeyboardInterrupt), writing(database.conn):
            database["notes"].insert({"text": "a"}).enable_fts(["text"], create_triggers=True)
            raise KeyboardInterrupt
        assert database.schema == schema


def test_log_dump_rejects_other_databases(tmp_path: Path) -> None:
    directory = made(tmp_path / "n1", "n1", "a")
    (tmp_path / "note").write_text("no database")
    for path in (directory / "log.db", tmp_path / "note"):
        before = path.read_bytes()
        done = dump(directory, "--sqlite", str(path))
        assert done.exit_code and path.read_bytes() == before, done.output
