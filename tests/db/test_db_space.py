"""Disk space comes back after VACUUM and after a database is dropped."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from itertools import chain, repeat
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import geraft
import geraft.db
from geraft.cli import main
from geraft.db.spill import WrittenPages
from geraft.errors import Refused
from geraft.files import DiskSpace
from geraft.pages.files.names import FileKind, find_files
from geraft.structures import Structures
from geraft.testing.cluster import wait_until

pytestmark = pytest.mark.slow


def megabytes_in(directory: Path) -> float:
    size_bytes = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            size_bytes += path.stat().st_size
    return size_bytes / 1e6


def test_whole_directory_of_an_idle_node_shrinks_after_vacuum(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # The log's file may keep half of this size unused. How much it keeps depends on the moments of the snapshots.
    monkeypatch.setattr("geraft.storage.sqlite.REWRITTEN_BYTES_MAX", 8 * 2**20)
    options: dict[str, Any] = {
        "id": "n1",
        "members": {"n1": "127.0.0.1:0"},
        "config": geraft.Config(cache_bytes_max=10**6),
    }
    with geraft.open(tmp_path, Structures, **options) as store:
        writer, idle = (geraft.db.connect(store, isolation_level=None) for _ in range(2))
        writer.execute("CREATE TABLE t (number, data)")
        writer.executemany("INSERT INTO t VALUES (?, randomblob(9e5))", [(number,) for number in range(50)])
        assert idle.execute("SELECT count(*) FROM t").fetchone() == (50,)
        assert megabytes_in(tmp_path) > 90
        writer.executescript("DELETE FROM t WHERE number > 1; VACUUM")
        wait_until("the page store shrinks", lambda: megabytes_in(tmp_path / "databases") < 3, 60)
        wait_until("the snapshots shrink", lambda: megabytes_in(tmp_path / "snapshots") < 5, 60)
        wait_until("the log shrinks", lambda: (tmp_path / "log.db").stat().st_size < 10**7, 60)
        idle.execute("INSERT INTO t VALUES (2, '')")
        writer.close()
        idle.close()
    with geraft.open(tmp_path, Structures, **options) as store, closing(geraft.db.connect(store)) as connection:
        assert connection.execute("SELECT number FROM t").fetchall() == [(0,), (1,), (2,)]
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


def test_cleaning_copies_no_pages_into_a_full_disk_and_goes_on_when_there_is_room(
    store: Any, name: str, connect: Callable[..., geraft.db.Connection], monkeypatch: pytest.MonkeyPatch
) -> None:
    def data_files() -> set[str]:
        found = find_files(store.node.raft_node._runtime.parts.app.databases_directory)
        return {one.path for one in found if (one.name, one.kind) == (name, FileKind.DATA)}

    monkeypatch.setattr("geraft.pages.files.appender.FILE_BLOCKS_MIN", 64)
    monkeypatch.setattr("geraft.pages.files.cleaning.SMALL_DEAD_BLOCKS_MAX", 0)
    monkeypatch.setattr("geraft.pages.files.store.disk_space", lambda path: DiskSpace(4 * 2**20, 64 * 2**20))
    connection = connect()
    for _ in range(4):  # each commit fills one file
        connection.execute("INSERT INTO t SELECT NULL, randomblob(1e5) FROM (VALUES (1), (2), (3), (4))")
    filled = data_files()
    connection.execute("UPDATE t SET v = zeroblob(1e5) WHERE id % 4")
    connection.execute("INSERT INTO t VALUES (NULL, 0)")  # follows the cleaning that the update has caused
    rows = connection.execute("SELECT * FROM t").fetchall()
    assert len(filled) == 4 and filled < data_files()
    monkeypatch.setattr("geraft.pages.files.store.disk_space", lambda path: DiskSpace(60 * 2**20, 64 * 2**20))
    wait_until("the idle node deletes a file", lambda: filled - data_files())
    assert connect().execute("SELECT * FROM t").fetchall() == rows


def test_dropped_database_is_gone_for_open_connections_and_its_name_is_free(
    store: Any, name: str, connect: Callable[..., geraft.db.Connection], tmp_path: Path
) -> None:
    def is_listed() -> bool:
        return name in [database.name for database in store.node.status().databases]

    idle = connect()
    assert idle.execute("SELECT * FROM t").fetchall() == [(1, 0)] and is_listed()
    for _ in range(200):  # this process gets its next write lease in advance
        idle.execute("UPDATE t SET v = v + 1")
    geraft.db.drop(store, name)
    assert not is_listed()
    for use in (lambda: geraft.db.drop(store, name), lambda: geraft.db.export_file(store, tmp_path / "file", name)):
        with pytest.raises(Refused, match="there is no database"):
            use()
    connect().executescript("CREATE TABLE other (text); INSERT INTO other VALUES ('new')")
    with pytest.raises(sqlite3.OperationalError, match="no such table: t"):
        idle.execute("SELECT * FROM t")
    assert idle.execute("SELECT * FROM other").fetchall() == [("new",)] and is_listed()


def test_transaction_whose_temporary_files_do_not_fit_is_refused(
    connect: Callable[..., geraft.db.Connection], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("geraft.db.spill.disk_space", lambda path: DiskSpace(20 * 2**20, 64 * 2**20))
    connection = connect()
    with pytest.raises(geraft.db.Full, match="database or disk is full: the transaction is too large"):
        connection.execute("INSERT INTO t VALUES (2, zeroblob(9e6))")
    connection.rollback()
    connection.execute("INSERT INTO t VALUES (3, 0)")
    assert connect().execute("SELECT id FROM t").fetchall() == [(1,), (3,)]


def test_statement_raises_full_also_if_its_rollback_lacks_room(
    connect: Callable[..., geraft.db.Connection], monkeypatch: pytest.MonkeyPatch
) -> None:
    def put_until_the_header(pages: WrittenPages, number: int, page: bytes) -> None:
        if pages.get(1) is not None:
            raise geraft.db.Full("no room")
        put(pages, number, page)

    connection = connect()
    put = WrittenPages.put
    with monkeypatch.context() as patches, pytest.raises(geraft.db.Full):
        patches.setattr(WrittenPages, "put", put_until_the_header)
        connection.execute("UPDATE t SET v = 5")
    connection.execute("INSERT INTO t VALUES (3, 0)")
    assert connect().execute("SELECT * FROM t").fetchall() == [(1, 0), (3, 0)]


@pytest.mark.parametrize("start", ["alone", "in a transaction", "in a function"])
def test_rule_27_nothing_of_a_transaction_is_committed_after_a_temporary_file_has_failed(
    connect: Callable[..., geraft.db.Connection], monkeypatch: pytest.MonkeyPatch, start: str
) -> None:
    """The disk fills at each point of a delete. SQLite's rollback then fails too, and leaves its cache changed."""

    def delete() -> None:
        connection.execute("DELETE FROM t WHERE id % 2 = 0")

    def delete_and_ignore_errors() -> None:
        with suppress(geraft.db.Full):
            delete()

    connection = connect()
    connection.execute("INSERT INTO t SELECT NULL, randomblob(900) FROM json_each(?)", (str([0] * 80),))
    connection.execute("PRAGMA cache_size = 10")
    connection.create_function("delete_rows", 0, delete_and_ignore_errors)
    rows = connection.execute("SELECT * FROM t").fetchall()
    for writes in range(0, 75, 5):
        spaces = chain(repeat(DiskSpace(), writes), repeat(DiskSpace(1, 2**20)))
        with monkeypatch.context() as patches, pytest.raises(geraft.db.Full):
            patches.setattr("geraft.db.spill.MEMORY_BYTES_MAX", 0)
            patches.setattr("geraft.db.spill.CHECKED_BYTES", 1)
            patches.setattr("geraft.db.spill.disk_space", lambda path, spaces=spaces: next(spaces))
            if start != "alone":
                connection.execute("BEGIN IMMEDIATE")
            if start == "in a function":
                connection.execute("SELECT delete_rows()")
            else:
                delete()
            connection.commit()
        connection.rollback()
        assert connection.execute("SELECT * FROM t").fetchall() == rows
        connection.executescript("UPDATE t SET id = -id; UPDATE t SET id = -id")
        with closing(connect()) as other:
            assert other.execute("SELECT * FROM t").fetchall() == rows
            assert other.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


@pytest.mark.parametrize(("answer", "status"), [("", 1), ("n\n", 1), ("y\n", 0)])
def test_command_drops_a_database_only_after_a_confirmation(
    store: Any, name: str, connect: Callable[..., geraft.db.Connection], answer: str, status: int
) -> None:
    directory = str(Path(store.node.lock_path).parent)
    assert CliRunner().invoke(main, ["db", "drop", name, "--data-dir", directory], input=answer).exit_code == status
    assert connect().execute("SELECT count(*) FROM sqlite_schema").fetchone() == (status,)
