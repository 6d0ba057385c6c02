"""import_file and export_file, with one real node."""

from __future__ import annotations

import os
import shutil
import sqlite3
import stat
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("apsw", reason="the extra db installs it")

import geraft
import geraft.db
from geraft.db import export_file, import_file
from geraft.errors import Refused
from geraft.structures import Structures
from geraft.testing.ports import free_addresses

pytestmark = pytest.mark.slow  # a node on a real disk

CONTENT = """
    CREATE TABLE notes (id INTEGER PRIMARY KEY AUTOINCREMENT, text, picture);
    CREATE INDEX by_text ON notes (text);
    CREATE TABLE tags (name);
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 30)
    INSERT INTO notes (text, picture) SELECT 'Grüße ' || i, randomblob(3000) FROM n;
    INSERT INTO tags (rowid, name) VALUES (7, 'green'), (70, 'blue');
    PRAGMA user_version = 12;
"""
LARGE = "INSERT INTO notes (picture) VALUES (zeroblob(5000000));"
"""More than one step of a copy."""


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Structures]:
    members = {"n1": free_addresses(1)[0]}
    with geraft.open(tmp_path_factory.mktemp("n1"), Structures, id="n1", members=members) as store:
        yield store


@pytest.fixture
def name(tmp_path: Path) -> str:
    """A database of this test alone."""
    return tmp_path.name


@pytest.fixture(autouse=True)
def no_temporary_files(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    directory = tmp_path_factory.mktemp("temporary")
    monkeypatch.setattr(tempfile, "tempdir", str(directory))
    yield
    assert list(directory.iterdir()) == []


def make_file(path: Path, script: str = CONTENT) -> Path:
    with closing(sqlite3.connect(path)) as file:
        file.executescript(f"PRAGMA synchronous = OFF; {script}")
    return path


def content_of(connection: Any) -> list[Any]:
    """Return the rows of CONTENT, and close the connection."""
    queries = ["SELECT * FROM notes", "SELECT rowid, * FROM tags", "SELECT * FROM sqlite_sequence"]
    with closing(connection):
        return [
            connection.execute(sql).fetchall() for sql in (*queries, "PRAGMA user_version", "PRAGMA integrity_check")
        ]


def files_in(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir() if not path.name.endswith("-shm")}


def commits_of(store: Structures, name: str) -> int:
    return sum(database.commits for database in store.node.status().databases if database.name == name)


@pytest.mark.parametrize(
    "pragma",
    [
        "page_size = 4096",
        "page_size = 512",
        "page_size = 65536",
        "journal_mode = WAL",
        "encoding = 'UTF-16be'",
        "auto_vacuum = FULL",
    ],
)
def test_import_and_export_keep_the_content(store: Structures, name: str, tmp_path: Path, pragma: str) -> None:
    source = make_file(tmp_path / os.fsdecode(b"file:a b?mode=memory#%41\n\xff"), f"PRAGMA {pragma}; {CONTENT}")
    before = files_in(tmp_path)
    size_bytes = import_file(store, source, name)
    assert files_in(tmp_path) == before and len(list(tmp_path.iterdir())) == 1
    assert commits_of(store, name) == 1
    assert content_of(geraft.db.connect(store, name)) == content_of(sqlite3.connect(source.as_uri(), uri=True))

    target = tmp_path / os.fsdecode(b"\xfe") / "file:copy?"
    target.parent.mkdir()
    assert export_file(store, target, name) == size_bytes == target.stat().st_size
    assert stat.S_IMODE(target.stat().st_mode) == 0o600
    assert content_of(sqlite3.connect(target.as_uri(), uri=True)) == content_of(geraft.db.connect(store, name))
    assert list(target.parent.iterdir()) == [target]


def test_import_reads_the_commits_in_a_wal_and_leaves_it_unchanged(
    store: Structures, name: str, tmp_path: Path
) -> None:
    live, crashed = tmp_path / "live", tmp_path / "crashed"
    live.mkdir()
    with closing(sqlite3.connect(live / "db")) as writer:
        writer.executescript(f"PRAGMA journal_mode = WAL; {CONTENT}")
        expected = content_of(sqlite3.connect(live / "db"))
        writer.execute("DELETE FROM notes")  # never committed
        import_file(store, live / "db", name)
        assert content_of(geraft.db.connect(store, name)) == expected
        shutil.copytree(live, crashed)
    before = files_in(crashed)
    assert len(before["db-wal"]) > len(before["db"])
    import_file(store, crashed / "db", name, replace=True)
    assert content_of(geraft.db.connect(store, name)) == expected
    assert files_in(crashed) == before


def test_import_creates_no_wal_beside_a_file_of_another_user(
    store: Structures, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The owner of the database could not write to that WAL."""
    source = make_file(tmp_path / "db", f"PRAGMA journal_mode = WAL; {CONTENT}")
    monkeypatch.setattr(os, "access", lambda path, mode, **_: mode != os.W_OK)  # root ignores the mode of a file
    seen: set[Path] = set()
    import_file(store, source, name, on_progress=lambda *_: seen.update(tmp_path.iterdir()))
    assert seen == {source}
    assert content_of(geraft.db.connect(store, name)) == content_of(sqlite3.connect(source))
    with pytest.raises(sqlite3.DatabaseError, match="has changed it during the import"):
        import_file(store, source, name, replace=True, on_progress=lambda *_: os.utime(source, (1, 1)))


def test_import_does_not_roll_back_the_journal_of_a_crash(store: Structures, name: str, tmp_path: Path) -> None:
    live, crashed = tmp_path / "live", tmp_path / "crashed"
    live.mkdir()
    with closing(sqlite3.connect(make_file(live / "db"))) as writer:
        writer.executescript(f"PRAGMA cache_size = 2; BEGIN; {LARGE}")
        shutil.copytree(live, crashed)
    before = files_in(crashed)
    with pytest.raises(sqlite3.DatabaseError, match="journal of a crashed program"):
        import_file(store, crashed / "db", name)
    assert files_in(crashed) == before


@pytest.mark.parametrize(
    "schema",
    ["CREATE TABLE t (a); CREATE INDEX i ON t (own(a))", "CREATE TABLE t (a TEXT COLLATE own PRIMARY KEY)"],
)
def test_import_needs_no_function_of_the_program(store: Structures, name: str, tmp_path: Path, schema: str) -> None:
    def with_functions(connection: Any) -> Any:
        connection.create_function("own", 1, str.upper, deterministic=True)
        connection.create_collation("own", lambda a, b: (a < b) - (a > b))
        return closing(connection)

    with with_functions(sqlite3.connect(tmp_path / "db")) as file:
        file.executescript(f"{schema}; INSERT INTO t VALUES ('a'), ('b')")
    import_file(store, tmp_path / "db", name)
    with with_functions(geraft.db.connect(store, name)) as connection:
        assert connection.execute("SELECT count(*) FROM t").fetchall() == [(2,)]
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda data: b"", "is empty"),
        (lambda data: b"id,text\n" * 512, "is not a database"),
        (lambda data: data[:-100], "ends within a page"),
        (lambda data: data[:-8192], "malformed"),
        (lambda data: data[:4096] + bytes(4096) + data[8192:], "is damaged"),
        (lambda data: data.replace("Grüße 17".encode(), "Grüße 99".encode(), 1), "is damaged.*index by_text"),
    ],
)
def test_import_refuses_a_damaged_file_before_it_writes(
    store: Structures, name: str, tmp_path: Path, damage: Callable[[bytes], bytes], message: str
) -> None:
    source = make_file(tmp_path / "db")
    source.write_bytes(damage(source.read_bytes()))
    with pytest.raises(sqlite3.DatabaseError, match=message):
        import_file(store, source, name, replace=True)
    assert name not in [database.name for database in store.node.status().databases]


def test_new_encoding_needs_new_connections(store: Structures, name: str, tmp_path: Path) -> None:
    import_file(store, make_file(tmp_path / "old"), name)
    source = make_file(tmp_path / "new", f"PRAGMA encoding = 'UTF-16le'; {CONTENT}")
    with closing(geraft.db.connect(store, name)) as earlier:
        earlier.execute("SELECT * FROM tags").fetchall()
        import_file(store, source, name, replace=True)
        with pytest.raises(sqlite3.OperationalError, match="text encoding"):
            earlier.execute("INSERT INTO tags VALUES ('red')")
    assert content_of(geraft.db.connect(store, name)) == content_of(sqlite3.connect(source))


def test_import_replaces_tables_only_on_request(store: Structures, name: str, tmp_path: Path) -> None:
    source = make_file(tmp_path / "db")
    with closing(geraft.db.connect(store, name, isolation_level=None)) as other:

        def create_table(stage: str, *_: int) -> None:
            if stage == "checking":  # after the first look at the tables, and before the import takes the lease
                other.execute("CREATE TABLE IF NOT EXISTS old AS SELECT zeroblob(500000) AS picture")

        with pytest.raises(Refused, match="has tables"):
            import_file(store, source, name, on_progress=create_table)
        assert other.execute("SELECT length(picture) FROM old").fetchall() == [(500000,)]
        size_bytes = import_file(store, source, name, replace=True)
        assert other.execute("SELECT count(*) FROM notes").fetchall() == [(30,)]
        assert other.execute("SELECT name FROM sqlite_schema WHERE name = 'old'").fetchall() == []
    assert [each.size_bytes for each in store.node.status().databases if each.name == name] == [size_bytes]


@pytest.mark.parametrize("interrupted", ["reading", "checking", "preparing", "sending"])
@pytest.mark.usefixtures("endless_leases")
def test_interrupted_import_changes_nothing(store: Structures, name: str, tmp_path: Path, interrupted: str) -> None:
    def interrupt(stage: str, *_: int) -> None:
        if stage == interrupted:
            raise KeyboardInterrupt

    import_file(store, make_file(tmp_path / "old"), name)
    with pytest.raises(KeyboardInterrupt):
        import_file(store, make_file(tmp_path / "new", CONTENT + LARGE), name, replace=True, on_progress=interrupt)
    assert content_of(geraft.db.connect(store, name)) == content_of(sqlite3.connect(tmp_path / "old"))
    with closing(geraft.db.connect(store, name)) as connection:
        connection.execute("BEGIN IMMEDIATE")  # the lease is free


def test_export_has_one_version_while_writes_go_on(store: Structures, name: str, tmp_path: Path) -> None:
    source, target = make_file(tmp_path / "db", CONTENT + LARGE), tmp_path / "copy"
    import_file(store, source, name)
    with closing(geraft.db.connect(store, name, isolation_level=None)) as writer:

        def write(*_: object) -> None:
            assert not target.exists()
            writer.execute("DELETE FROM notes WHERE id = (SELECT max(id) FROM notes)")

        export_file(store, target, name, on_progress=write)
    assert commits_of(store, name) == 3
    assert content_of(sqlite3.connect(target)) == content_of(sqlite3.connect(source))


def test_no_command_writes_its_output_over_a_file_of_a_node(store: Structures, name: str, tmp_path: Path) -> None:
    import_file(store, make_file(tmp_path / "db"), name)
    store.node.take_snapshot()
    directory = Path(store.node.lock_path).parent
    (link := tmp_path / "link").symlink_to(directory)
    own = [link / path.relative_to(directory) for path in directory.rglob("*") if path.is_file()]
    assert {path.parent.name for path in own} >= {"link", "snapshots", "databases"}
    (tmp_path / "into").symlink_to(directory / "snapshots")
    (tmp_path / "n2").mkdir()
    (tmp_path / "n2" / "log.identity").touch()
    (tmp_path / "n2" / "log").symlink_to(tmp_path)  # a log on another disk
    others = "link/log.db-journal", "link/databases/a.1.pages", "link/data.db", "into/snapshot-1", "n2/log/00000001.log"
    others += tuple(f"link/databases/a.0123456789abcdef.{suffix}" for suffix in ("data", "data-damaged"))
    for path in (*own, *(tmp_path / other for other in others)):
        with pytest.raises(FileExistsError, match="belongs to the node"):
            export_file(store, path, name, overwrite=True)
    replay = ["replay", str(directory), "geraft.structures:Structures", "--snapshot-to"]
    for arguments in (["backup", "--seeds", store.node.address, "--force"], replay):
        command = [sys.executable, "-m", "geraft", *arguments, str(link / "log.db-wal")]
        refused = subprocess.run(command, capture_output=True, text=True, timeout=60)
        assert (refused.returncode, refused.stderr.count("\n")) == (1, 1) and "belongs to the node" in refused.stderr
    for unrelated in ("log", "snapshots"):
        (tmp_path / unrelated).mkdir()
    for path in (directory / "log-copy", tmp_path / "log" / "copy", tmp_path / "log.db", tmp_path / "log.db"):
        export_file(store, path, name, overwrite=True)
    (directory / "log-copy").unlink()


def test_export_replaces_a_file_only_on_request(store: Structures, name: str, tmp_path: Path) -> None:
    target = tmp_path / "copy"
    with pytest.raises(Refused, match="there is no database"):
        export_file(store, target, name)
    import_file(store, make_file(tmp_path / "db"), name)
    with pytest.raises(FileExistsError, match="copy exists"):
        export_file(store, target, name, on_progress=lambda *_: target.write_text("mine"))
    (tmp_path / "copy-wal").touch()
    with pytest.raises(FileExistsError, match="copy-wal exists"):
        export_file(store, target, name, overwrite=True)
    with pytest.raises(FileExistsError, match="not a regular file"):
        export_file(store, tmp_path, name, overwrite=True)
    assert target.read_text() == "mine" and files_in(tmp_path).keys() == {"db", "copy", "copy-wal"}
    (tmp_path / "copy-wal").unlink()
    export_file(store, target, name, overwrite=True)
    assert content_of(sqlite3.connect(target)) == content_of(sqlite3.connect(tmp_path / "db"))
