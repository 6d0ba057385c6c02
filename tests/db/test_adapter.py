"""Each program runs on `sqlite3` and on the adapter, and must give the same results and errors."""

from __future__ import annotations

import sqlite3
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing
from decimal import Decimal
from http import HTTPStatus
from pathlib import Path
from typing import Any

import apsw
import pytest

from geraft.db.adapter import Cursor, Row, SqliteConnection
from geraft.db.adapter.statements import split_script

SCHEMA = """
    CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT UNIQUE, price money(2));
    INSERT INTO t VALUES (1, 'a', 1.5), (2, 'é', 2), (3, NULL, 1e20), (4, '', x'3132');
"""
COUNT = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 700) SELECT i FROM n"
TRIGGER = "CREATE TEMP TRIGGER g AFTER INSERT ON t BEGIN SELECT CASE 1 WHEN 1 THEN ';END;' END; SELECT 2; /**/ END"


def outcome(function: Callable[..., Any], *arguments: Any) -> Any:
    try:
        return function(*arguments)
    except Exception as error:
        return type(error), getattr(error, "sqlite_errorcode", None), getattr(error, "sqlite_errorname", None)


def observe(db: Any, sql: Any, parameters: Any = (), method: str = "execute") -> Any:
    def run() -> Any:
        cursor = getattr(db, method)(sql, parameters)
        return cursor.fetchall(), cursor.description, cursor.rowcount, cursor.lastrowid

    return outcome(run), db.in_transaction, db.total_changes


def compare(program: Callable[[Any], Iterator[Any]], **options: Any) -> list[Any]:
    """Assert that the program yields the same values on both connections, and return them."""
    results = []
    for connect in (sqlite3.connect, SqliteConnection):
        with closing(connect(":memory:", **options)) as db:
            db.executescript(SCHEMA)
            results.append(list(program(db)))
    assert results[1] == results[0]
    return results[0]


class Conforming:
    def __conform__(self, protocol: object) -> str:
        return "conformed"


STATEMENTS: list[tuple[Any, ...]] = [
    ("SELECT * FROM t",),
    ("SELECT name AS [a;b], ';' FROM t WHERE 0; -- nothing",),
    ("/* ; */ ; values (1)",),
    ('SELECT "no column", sqrt(4), json_array(1)',),
    (COUNT,),
    ("",),
    ("-- comment",),
    ("SELECT 1; SELECT 2",),
    ("SELECT $a('); DELETE FROM t; --'",),
    ("SELECT 1\0",),
    (b"SELECT 1",),
    ("SELECT abs(-9223372036854775805 - id) FROM t",),
    ("PRAGMA table_info(missing)",),
    ("PRAGMA user_version",),
    (TRIGGER + ";",),
    (TRIGGER + "; SELECT 1",),
    ("CREATE VIRTUAL TABLE f USING fts5(a)",),
    ("INSERT INTO t (name) VALUES ('a')",),
    ("INSERT INTO t (id) VALUES ('x')",),
    ("INSERT INTO missing VALUES (1)",),
    ("/**/ replace INTO t (name) VALUES (?) RETURNING id, name", ["a"]),
    ("UPDATE t SET price = 0 WHERE 0 RETURNING id",),
    ("DELETE FROM t WHERE id > 1",),
    ("WITH x AS (SELECT 9) INSERT INTO t (id) SELECT * FROM x",),
    ("COMMIT",),
    ("SELECT ?, ?, ?, ?, ?, ?", (None, True, 1.5, "a\0b", bytearray(b"x"), memoryview(b"y"))),
    ("SELECT ?, ?", range(2)),
    ("SELECT ?", (Conforming(),)),
    ("SELECT ?", (object(),)),
    ("SELECT ?", (2**63,)),
    ("SELECT ?", ("\ud800",)),
    ("SELECT ?", ()),
    ("SELECT ?", (1, 2)),
    ("SELECT ?", None),
    ("SELECT ?", {"a": 1}),
    ("SELECT :a, @b, :a", {"a": 1, "b": Conforming(), "unused": object()}),
    ("SELECT :a", {}),
    ("SELECT :a", defaultdict(int)),
    ("INSERT INTO t (name) VALUES (?)", [("x",), ["y"]], "executemany"),
    ("INSERT INTO t (name) VALUES (:n)", [{"n": "x"}, {"n": "a"}], "executemany"),
    ("INSERT INTO t (name) VALUES (?)", [], "executemany"),
    ("UPDATE missing SET name = ?", [], "executemany"),
    ("WITH one AS (SELECT ?) DELETE FROM missing", [], "executemany"),
    ("SELECT ?", [(1,)], "executemany"),
]


@pytest.mark.parametrize("isolation_level", ["", None])
@pytest.mark.parametrize("case", STATEMENTS, ids=lambda case: ascii(case[0])[:40])
def test_statement_has_the_same_outcome(case: tuple[Any, ...], isolation_level: str | None) -> None:
    def program(db: Any) -> Iterator[Any]:
        yield observe(db, *case)
        yield observe(db, "SELECT * FROM t")

    compare(program, isolation_level=isolation_level)


@pytest.mark.parametrize("sql", ["SELECT 1 +", "SELECT ?", "SELECT :a; SELECT 2", "UPDATE t SET name = 'a'"])
def test_error_has_the_same_message(sql: str) -> None:
    def program(db: Any) -> Iterator[Any]:
        with pytest.raises(sqlite3.Error) as caught:
            db.execute(sql)
        yield str(caught.value)

    compare(program)


def test_description_follows_a_schema_change() -> None:
    def program(db: Any) -> Iterator[Any]:
        for column in "xy":
            yield observe(db, "SELECT * FROM t")
            yield observe(db, "SELECT * FROM t WHERE 0")
            yield observe(db, "UPDATE t SET price = 1 RETURNING *")
            db.execute(f"ALTER TABLE t ADD {column}")

    compare(program)


def test_fetch_methods_cross_batches() -> None:
    def program(db: Any) -> Iterator[Any]:
        cursor = db.cursor()
        yield cursor.fetchone(), cursor.fetchall(), cursor.description, cursor.rowcount, cursor.lastrowid
        cursor.execute(COUNT)
        cursor.arraysize = 127
        yield cursor.fetchone(), cursor.fetchmany(), next(cursor), cursor.fetchmany(size=300), list(cursor)
        yield cursor.fetchone(), cursor.fetchmany(), outcome(next, cursor)
        cursor.close()
        yield outcome(cursor.fetchone), outcome(cursor.execute, COUNT), cursor.close()
        cursor = db.execute(COUNT)
        db.close()
        yield outcome(cursor.fetchone), outcome(db.cursor), outcome(db.commit), outcome(lambda: db.in_transaction)

    compare(program)


@pytest.mark.parametrize("isolation_level", ["", "immediate", None])
def test_transaction_control_sends_the_same_statements(isolation_level: str | None) -> None:
    def program(db: Any) -> Iterator[Any]:
        trace: list[str] = []
        db.set_trace_callback(trace.append)
        with db:
            db.execute("DELETE FROM t WHERE id = ?", (1,))
        with pytest.raises(KeyError), db:
            db.executemany("DELETE FROM t WHERE id = ?", [(2,), (3,)])
            raise KeyError
        db.execute("UPDATE t SET price = 0")
        db.executescript("SELECT 1;BEGIN;DELETE FROM t WHERE id = 4;")
        yield db.in_transaction, db.isolation_level
        db.isolation_level = None
        yield db.in_transaction, outcome(setattr, db, "isolation_level", "never")
        yield observe(db, "SELECT id FROM t WHERE 0"), observe(db, "SELECT id FROM t"), trace

    compare(program, isolation_level=isolation_level)


def test_failed_commit_of_a_with_block_rolls_back() -> None:
    def program(db: Any) -> Iterator[Any]:
        db.executescript("PRAGMA foreign_keys = 1; CREATE TABLE c (p REFERENCES t DEFERRABLE INITIALLY DEFERRED)")
        with pytest.raises(sqlite3.IntegrityError), db:
            db.execute("INSERT INTO c VALUES (99)")
        yield observe(db, "SELECT * FROM c")

    compare(program)


def test_autocommit_modes() -> None:
    def program(db: Any) -> Iterator[Any]:
        db.autocommit = False
        db.execute("DELETE FROM t")
        db.rollback()
        yield db.in_transaction, db.execute("SELECT count(*) FROM t").fetchone()
        db.autocommit = True
        db.execute("DELETE FROM t")
        yield db.in_transaction
        db.execute("BEGIN")
        db.commit()
        yield db.in_transaction

    expected = [(True, (4,)), False, True]
    with closing(SqliteConnection(":memory:")) as db:
        db.executescript(SCHEMA)
        assert list(program(db)) == expected
    compare(program)


@pytest.mark.parametrize("detect_types", [0, 1, 2, 3])
@pytest.mark.parametrize("text_factory", [str, bytes])
def test_adapters_and_converters(detect_types: int, text_factory: type, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sqlite3.adapters, (Decimal, sqlite3.PrepareProtocol), str)
    monkeypatch.setitem(sqlite3.converters, "MONEY", lambda data: ("money", data))
    monkeypatch.setitem(sqlite3.converters, "TAG", lambda data: ("tag", data))

    def program(db: Any) -> Iterator[Any]:
        db.text_factory = text_factory
        yield observe(db, 'SELECT *, name "n [tag]", price "p [other]", ? FROM t', [Decimal("1.10")])

    compare(program, detect_types=detect_types)


def test_row_factories_and_cursor_subclass() -> None:
    class Record(sqlite3.Row):
        pass

    def program(db: Any) -> Iterator[Any]:
        for db.row_factory in (sqlite3.Row, Record):
            row = db.execute('SELECT id, name AS "a""b", id FROM t').fetchone()
            yield type(row), row["ID"], row[1:], row.keys(), outcome(row.__getitem__, "missing")
        db.row_factory = lambda cursor, row: (cursor.description[0][0], row)
        subclass = type("Subclass", (type(db.cursor()),), {})
        cursor = db.cursor(factory=subclass)
        yield type(cursor) is subclass, cursor.connection is db, cursor.execute("SELECT id FROM t").fetchall()
        yield outcome(db.cursor, lambda db: None)

    compare(program)


def test_row_is_made_from_a_cursor_of_the_adapter() -> None:
    with closing(SqliteConnection(":memory:")) as db:
        db.row_factory = lambda cursor, values: dict(Row(cursor, values))
        assert Cursor(db).execute("SELECT 1 AS a").fetchall() == [(1,)]
        assert db.execute("SELECT 1 AS a").fetchall() == [{"a": 1}]


class Sum:
    total = 0

    def step(self, value: int) -> None:
        self.total += value

    def inverse(self, value: int) -> None:
        self.total -= value

    def value(self) -> int:
        return self.total

    finalize = value


def test_user_functions() -> None:
    results = [None, 1.5, "é", b"x", 2**63, [], "\ud800"]

    def program(db: Any) -> Iterator[Any]:
        db.create_function("result", 1, results.__getitem__, deterministic=True)
        db.create_function("nested", 0, lambda: db.execute("SELECT count(*) FROM t").fetchone()[0])
        db.create_aggregate("plus", 1, Sum)
        db.create_window_function("moving", 1, Sum)
        db.create_collation("backwards", lambda left, right: ((left < right) - (left > right)) * 2**40)
        for number in range(len(results) + 1):
            yield observe(db, "SELECT result(?)", [number])
        for sql in (
            "nested()",
            "plus(id)",
            "plus(name)",
            "plus(id) FILTER (WHERE 0)",
            "moving(id) OVER (ROWS 1 PRECEDING)",
        ):
            yield observe(db, f"SELECT {sql} FROM t")
        yield observe(db, "SELECT name FROM t ORDER BY name COLLATE backwards")
        cursor = db.cursor()
        db.create_function("recursive_use", 0, lambda: cursor.execute("SELECT 1") and 1)
        yield outcome(cursor.execute, "SELECT recursive_use()")

    compare(program)


@pytest.mark.parametrize(("name", "count"), [("f", -100), ("f", 100_000), ("f" * 256, 1)])
def test_invalid_function_signature_is_rejected(name: str, count: int) -> None:
    with closing(SqliteConnection(":memory:")) as db:
        for create in (db.create_function, db.create_aggregate, db.create_window_function):
            with pytest.raises(sqlite3.OperationalError, match="Error creating function"):
                create(name, count, Sum)


def test_handlers_and_limits() -> None:
    def program(db: Any) -> Iterator[Any]:
        for authorizer in (lambda *_: sqlite3.SQLITE_DENY, lambda *_: 1 / 0, None):
            db.set_authorizer(authorizer)
            yield observe(db, "SELECT id FROM t")
        for handler in (lambda: 1, lambda: 1 / 0, db.interrupt, None):
            db.set_progress_handler(handler, 50)
            yield observe(db, COUNT)
        db.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, 1)
        yield db.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER), observe(db, "SELECT ?, ?", (1, 2))
        yield outcome(db.getlimit, 999)

    compare(program)


@pytest.mark.parametrize("is_enabled", [True, False])
@pytest.mark.parametrize(
    ("register", "sql"),
    [
        (lambda db, callback: db.create_function("f", 0, callback), "SELECT f()"),
        (lambda db, callback: db.create_aggregate("f", 0, callback), "SELECT f()"),
        (lambda db, callback: db.set_authorizer(callback), "SELECT 1"),
        (lambda db, callback: db.set_progress_handler(callback, 50), COUNT),
        (lambda db, callback: db.set_trace_callback(callback), "SELECT 1"),
    ],
    ids=["function", "aggregate", "authorizer", "progress", "trace"],
)
def test_exception_of_a_callback_is_reported_if_tracebacks_are_enabled(
    register: Callable[[Any, Any], None], sql: str, is_enabled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(*_: object) -> None:
        raise KeyError

    def program(db: Any) -> Iterator[Any]:
        reported = []
        monkeypatch.setattr(sys, "unraisablehook", lambda report: reported.append(report.exc_type))
        register(db, broken)
        yield observe(db, sql)
        yield reported

    sqlite3.enable_callback_tracebacks(is_enabled)
    try:
        assert compare(program)[1] == ([KeyError] if is_enabled else [])
    finally:
        sqlite3.enable_callback_tracebacks(False)


def test_statement_that_is_too_long_to_expand_is_traced_with_its_placeholders() -> None:
    def program(db: Any) -> Iterator[Any]:
        trace: list[str] = []
        db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, 200)
        db.set_trace_callback(trace.append)
        db.execute("SELECT length(?) AS n", ["a" * 200])
        yield trace

    assert compare(program) == [["SELECT length(?) AS n"]]


def test_script_runs_up_to_its_first_error() -> None:
    def program(db: Any) -> Iterator[Any]:
        yield outcome(db.executescript, f"{TRIGGER};; DELETE FROM t WHERE id = 1 -- ;\n; wrong; DELETE FROM t")
        yield outcome(db.executescript, "DELETE FROM t;\0"), outcome(db.executescript, b"")
        yield observe(db, "SELECT id FROM t")

    compare(program)


def test_long_script_is_split_in_linear_time() -> None:
    """A splitter that starts again at each semicolon would read 100 GB here."""
    statement = "SELECT '" + ";" * 500_000 + "';"
    assert [one.sql for one in split_script(statement * 2)] == [statement] * 2


@pytest.mark.parametrize("connect_target", [sqlite3.connect, SqliteConnection])
def test_copies_have_the_same_content(connect_target: Callable[[str], Any], tmp_path: Path) -> None:
    def program(db: Any) -> Iterator[Any]:
        db.executescript("DELETE FROM t WHERE id = 3")  # Versions of SQLite print its float differently.
        yield list(db.iterdump())
        (tmp_path / "copy").write_bytes(db.serialize())
        with closing(sqlite3.connect(tmp_path / "copy")) as copy:
            yield list(copy.iterdump())
        with closing((connect_target if isinstance(db, SqliteConnection) else sqlite3.connect)(":memory:")) as target:
            db.backup(target)
            yield list(target.iterdump())

    dump, serialized, backup = compare(program)
    assert dump == serialized == backup


@pytest.mark.parametrize("check_same_thread", [True, False])
def test_use_in_another_thread(check_same_thread: bool) -> None:
    def program(db: Any) -> Iterator[Any]:
        results = []
        thread = threading.Thread(target=lambda: results.extend([observe(db, "SELECT 1"), outcome(db.commit)]))
        thread.start()
        thread.join()
        yield results

    compare(program, check_same_thread=check_same_thread)


@pytest.mark.parametrize(
    "options", [{"timeout": "1"}, {"isolation_level": "never"}, {"autocommit": 1}, {"detect_types": None}], ids=str
)
def test_invalid_argument_creates_no_file(options: dict[str, Any], tmp_path: Path) -> None:
    with pytest.raises((TypeError, ValueError)):
        SqliteConnection(tmp_path / "db", **options)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("method", ["blobopen", "deserialize"])
def test_missing_feature_raises_not_supported(method: str) -> None:
    with closing(SqliteConnection(":memory:")) as db, pytest.raises(sqlite3.NotSupportedError):
        getattr(db, method)("x")


def test_extension_is_loaded_only_while_that_is_enabled() -> None:
    path = str(next(Path(apsw.__file__).parent.rglob("rot13.*")))
    with closing(SqliteConnection(":memory:")) as db:
        with pytest.raises(sqlite3.OperationalError, match="not authorized"):
            db.load_extension(path)
        db.enable_load_extension(True)
        db.load_extension(path)
        assert db.execute("SELECT rot13('abc')").fetchall() == [("nop",)]


@pytest.mark.slow
@pytest.mark.parametrize("declared", ["", "TEXT", "NUMERIC"])
def test_lists_beyond_the_limit_of_parameters_mean_the_same_as_short_ones(declared: str) -> None:
    stored = [1, "2", 2.5, 0.1 + 0.2, 1e-300, float("inf"), -(2**63), "it's", "') OR 1 --", "?", "ü", b"\0?", 9, None]
    wanted = ["1", 2, True, *stored[2:-2], None]
    with closing(SqliteConnection(":memory:")) as db:
        db.execute(f"CREATE TABLE t (v {declared})")
        db.executemany("INSERT INTO t VALUES (?)", [[value] for value in stored])

        def found(values: list[Any]) -> list[Any]:
            marks = ", ".join("?" * len(values))
            sql = f"SELECT ?, '(?, ?)', v FROM t /* ? */ WHERE v IN ({marks}) OR v IN (?, ?) ORDER BY ?, rowid LIMIT ?"
            return db.execute(sql, ["first", *values, "a\0b", 7, 3, 99]).fetchall()

        assert len(found(wanted)) >= 10
        assert found([*wanted, "a\0b", HTTPStatus.OK, *range(100, 250_000)]) == found(wanted)
        with pytest.raises(sqlite3.OperationalError, match="too many SQL variables"):
            db.execute(f"SELECT max(?, ?), ?1 IN ({','.join('?' * 40_000)})", [1] * 40_002)
        with pytest.raises(sqlite3.OperationalError, match="too many SQL variables"):
            db.execute(f"SELECT 1 IN ({','.join('?' * 40_001)})", [1] * 40_000)


@pytest.mark.slow
def test_text_of_a_long_list_is_not_copied_for_each_parameter() -> None:
    """The spaces make the text 25 MB long, so the copies would amount to 6 TB."""
    marks = ("," + " " * 100).join("?" * 250_000)
    with closing(SqliteConnection(":memory:")) as db:
        assert db.execute(f"SELECT 249999 IN ({marks})", [*range(250_000)]).fetchall() == [(1,)]
