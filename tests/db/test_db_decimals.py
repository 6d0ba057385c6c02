"""The import of files in which an older SQLite has converted between floats and text differently."""

from __future__ import annotations

import math
import random
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("apsw", reason="the extra db installs it")

import geraft
import geraft.db
from geraft.db import import_file
from geraft.structures import Structures
from geraft.testing.ports import free_addresses

pytestmark = pytest.mark.slow  # a node on a real disk

TEXT = "48.001417"
OLD = 48.001417000000004
"""The float that SQLite 3.40 stores for TEXT on x86."""
NEW = float(TEXT)


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Structures]:
    members = {"n1": free_addresses(1)[0]}
    with geraft.open(tmp_path_factory.mktemp("n1"), Structures, id="n1", members=members) as store:
        yield store


@pytest.fixture
def path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The path of a file. Its stem is the name of a database of this test alone."""
    directory = tmp_path_factory.mktemp("file")
    return directory / f"{directory.name}.sqlite3"


def make_file(path: Path, script: str) -> None:
    """Run the script, in which old() returns OLD, and the collation `own` is defined."""
    with closing(sqlite3.connect(path)) as file:
        file.create_function("old", 0, lambda: OLD)
        file.create_collation("own", lambda one, other: (one > other) - (one < other))
        file.executescript(f"PRAGMA synchronous = OFF; {script}")


def rows_of(store: Structures, path: Path, sql: str, *values: object) -> list[Any]:
    with closing(geraft.db.connect(store, path.stem)) as connection:
        return connection.execute(sql, values).fetchall()


@pytest.mark.parametrize("columns", ["x NUMERIC(9, 6)", "x DECIMAL", "x decimal, name AS (lower(x)) STORED"])
def test_user_decides_about_columns_that_may_need_no_rewrite(store: Structures, path: Path, columns: str) -> None:
    make_file(path, f"CREATE TABLE places ({columns}); INSERT INTO places VALUES (old())")
    with pytest.raises(sqlite3.DatabaseError, match=r'"places"\."x".*--rewrite-decimals.*--keep-decimals'):
        import_file(store, path, path.stem)
    import_file(store, path, path.stem, rewrite_decimals=False)
    assert rows_of(store, path, "SELECT x FROM places") == [(OLD,)]


@pytest.mark.parametrize(("page_bytes", "collation"), [(1024, "nocase"), (4096, "own")])
def test_rewrite_changes_only_the_misrounded_decimals(
    store: Structures, path: Path, page_bytes: int, collation: str
) -> None:
    make_file(
        path,
        f"""PRAGMA page_size = {page_bytes};
        CREATE TABLE "a ""b""?" ("c"";" decimal PRIMARY KEY, same decimal AS ("c"";") STORED) WITHOUT ROWID;
        CREATE TABLE visits (x decimal REFERENCES "a ""b""?" ON UPDATE SET NULL, measured real, other decimal AS (x));
        CREATE TABLE odd (x decimal COLLATE {collation});
        CREATE TRIGGER forget AFTER UPDATE ON visits BEGIN DELETE FROM visits; END;
        CREATE VIEW seen AS SELECT x FROM visits;
        CREATE VIEW broken AS SELECT unknown(x) FROM visits;
        INSERT INTO "a ""b""?" VALUES (old());
        INSERT INTO visits VALUES (old(), old());
        INSERT INTO odd VALUES (NULL), (7), (CAST(x'ff' AS TEXT)), (x'00'), (9e999), (0.1 + 0.2), (5e-324), (old());
        PRAGMA writable_schema = ON;
        INSERT INTO sqlite_master VALUES ('table', 'v', 'v', 0, 'CREATE VIRTUAL TABLE v USING unknown (x decimal)')""",
    )
    before = path.read_bytes()
    import_file(store, path, path.stem, rewrite_decimals=True)
    assert rows_of(store, path, 'SELECT * FROM "a ""b""?" WHERE "c"";" = ?', TEXT) == [(NEW, NEW)]
    assert rows_of(store, path, "SELECT * FROM visits") == [(NEW, OLD, NEW)]
    assert rows_of(store, path, "SELECT x FROM odd WHERE rowid IN (5, 6, 8)") == [(math.inf,), (0.1 + 0.2,), (NEW,)]
    assert rows_of(store, path, "PRAGMA foreign_key_check(visits)") == []
    assert path.read_bytes() == before


@pytest.mark.parametrize("clause", ["", "ON CONFLICT REPLACE", "ON CONFLICT IGNORE"])
def test_rewrite_that_violates_a_unique_constraint_imports_nothing(store: Structures, path: Path, clause: str) -> None:
    make_file(path, f"CREATE TABLE places (x decimal UNIQUE {clause}); INSERT INTO places VALUES (old())")
    with closing(sqlite3.connect(path)) as file, file:
        file.execute("INSERT INTO places VALUES (?)", (NEW,))
    with pytest.raises(sqlite3.DatabaseError, match=r"nothing was imported.*UNIQUE constraint failed: places\.x"):
        import_file(store, path, path.stem)
    assert rows_of(store, path, "SELECT * FROM sqlite_schema") == []


def test_file_that_cannot_be_searched_is_imported_only_unchanged(store: Structures, path: Path) -> None:
    make_file(path, "CREATE TABLE places (name COLLATE own PRIMARY KEY, x decimal) WITHOUT ROWID")
    with pytest.raises(sqlite3.DatabaseError, match="--keep-decimals"):
        import_file(store, path, path.stem)
    assert import_file(store, path, path.stem, rewrite_decimals=False) > 0


def test_correct_decimals_need_no_function_of_the_program(store: Structures, path: Path) -> None:
    make_file(path, "CREATE TABLE t (x decimal); CREATE INDEX i ON t (x || '' COLLATE own); INSERT INTO t VALUES (1.5)")
    assert import_file(store, path, path.stem) > 0


def test_every_number_that_this_python_has_stored_is_found_after_a_rewrite(store: Structures, path: Path) -> None:
    chance = random.Random(1)
    texts = [f"{chance.uniform(-180, 180):.{places}f}" for places in (2, 6, 9, 12) for _ in range(10_000)]
    with closing(sqlite3.connect(path)) as file, file:
        file.execute("CREATE TABLE numbers (x decimal, text text)")
        file.executemany("INSERT INTO numbers VALUES (?, ?)", zip(texts, texts, strict=True))
    import_file(store, path, path.stem)
    assert rows_of(store, path, "SELECT text FROM numbers WHERE x != CAST(text AS REAL)") == []


def test_prices_and_computed_prices_stay_unchanged(store: Structures, path: Path) -> None:
    make_file(
        path,
        """CREATE TABLE goods (price decimal, raised decimal);
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 10000)
        INSERT INTO goods SELECT printf('%d.%02d', i / 100, i % 100), i / 100.0 * 1.1 FROM n""",
    )
    import_file(store, path, path.stem)
    with closing(sqlite3.connect(path)) as file:
        before = file.execute("SELECT * FROM goods").fetchall()
    assert rows_of(store, path, "SELECT * FROM goods") == before


@pytest.mark.parametrize("indexed", ["x || ''", "text"], ids=["expression", "generated-column"])
def test_index_on_floats_as_text_is_rebuilt(store: Structures, path: Path, indexed: str) -> None:
    make_file(path, f"CREATE TABLE t (x real, text AS (x || '')); CREATE INDEX i ON t ({indexed})")
    with closing(sqlite3.connect(path)) as file, file:
        file.execute("INSERT INTO t VALUES (1.0 / 3)")
    import_file(store, path, path.stem)
    assert rows_of(store, path, f"SELECT x FROM t INDEXED BY i WHERE {indexed} = (1.0 / 3) || ''") == [(1 / 3,)]
    assert rows_of(store, path, "PRAGMA integrity_check") == [("ok",)]


def test_wrong_content_of_an_index_on_a_column_is_still_damage(store: Structures, path: Path) -> None:
    make_file(
        path,
        """CREATE TABLE t (x, y); CREATE INDEX plain ON t (x); CREATE INDEX computed ON t (x || '');
        INSERT INTO t VALUES (1.0 / 3, 2);
        PRAGMA writable_schema = ON;
        UPDATE sqlite_master SET sql = 'CREATE INDEX plain ON t (y)' WHERE name = 'plain'""",
    )
    with pytest.raises(sqlite3.DatabaseError, match="is damaged"):
        import_file(store, path, path.stem)


def with_function(connection: Any, name: str, function: Any) -> Any:
    connection.create_function(name, 1, function, deterministic=True)
    return connection


@pytest.mark.parametrize("page_bytes", [1024, 4096])
@pytest.mark.parametrize("name", ["lower", "upper"])
def test_index_on_a_unicode_function_stays(store: Structures, path: Path, name: str, page_bytes: int) -> None:
    with closing(with_function(sqlite3.connect(path), name, getattr(str, name))) as file, file:
        file.executescript(
            f"""PRAGMA page_size = {page_bytes};
            CREATE TABLE users (name text, x decimal); CREATE UNIQUE INDEX i ON users ({name}(name), x)"""
        )
        file.execute("INSERT INTO users VALUES ('Иван', ?)", [OLD])
    import_file(store, path, path.stem)
    with closing(with_function(geraft.db.connect(store, path.stem), name, getattr(str, name))) as connection:
        query = f"SELECT name FROM users INDEXED BY i WHERE {name}(name) = {name}('иВАН') AND x = ?"
        assert connection.execute(query, [TEXT]).fetchall() == [("Иван",)]
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


@pytest.mark.parametrize(("name", "function"), [("lower", str.casefold), ("trim", str.strip)])
def test_index_on_another_replaced_function_is_refused(store: Structures, path: Path, name: str, function: Any) -> None:
    with closing(with_function(sqlite3.connect(path), name, function)) as file, file:
        file.executescript(f"CREATE TABLE streets (name text); CREATE INDEX by_name ON streets ({name}(name))")
        file.execute("INSERT INTO streets VALUES ('Straße\n')")
    with pytest.raises(sqlite3.DatabaseError, match=r"replaces a function.*by_name\. Drop that index"):
        import_file(store, path, path.stem)
    assert rows_of(store, path, "SELECT * FROM sqlite_schema") == []
