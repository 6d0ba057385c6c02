"""Monitoring tools replace sqlite3.connect with a function that returns a tracing proxy, so geraft never calls it.

A rule of ruff finds direct calls. This test also covers calls through other packages, such as sqlite-utils.
"""

import sqlite3
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

import geraft.db
import geraft.sql
from geraft.cli.log import open_tables
from geraft.structures import Structures
from geraft.testing.ports import free_addresses


def test_internal_connections_bypass_a_wrapper_of_connect(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(sqlite3.connect(tmp_path / "old.sqlite3")) as old:
        old.execute("CREATE TABLE dogs (name)")
    wrapper = Mock(wraps=sqlite3.connect)
    monkeypatch.setattr(sqlite3, "connect", wrapper)
    monkeypatch.setattr(sqlite3.dbapi2, "connect", wrapper)

    first, second = free_addresses(2)
    with geraft.open(tmp_path / "statements", geraft.sql.Database, id="n1", members={"n1": first}) as database:
        database.with_options(timeout_seconds=60).execute("CREATE TABLE dogs (name)")
        database.node.take_snapshot()
        with closing(database.sqlite_utils()) as tables:
            assert "dogs" in tables.table_names()
    with geraft.open(tmp_path / "pages", Structures, id="n1", members={"n1": second}) as store:
        geraft.db.import_file(store, tmp_path / "old.sqlite3")
    with open_tables(tmp_path / "dump.db") as dump:
        assert "entries" in dump.table_names()

    assert wrapper.call_args_list == []
