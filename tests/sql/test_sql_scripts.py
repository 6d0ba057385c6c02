"""Scripts as users write and save them: all statements are executed, or none and an error names the line."""

from __future__ import annotations

import sqlite3
from pathlib import Path

import pytest
from sql_replicas import Replica, ReplicaPair, outcome_of

from geraft.errors import ArgumentRefused
from geraft.sql import Database
from geraft.sql.scripts import line_of, split_script
from geraft.sql.statements import Statement, is_read_only, make_statement, pack_statements

SCRIPT = ["delete from dogs;", "insert into dogs values ('Cleo');"]
TRIGGER = "create trigger t after insert on dogs begin select 1; select 2; end;"


@pytest.mark.parametrize(
    "before",
    ["\ufeff", "\ufeff\r\n", "-- all dogs\n", "/* all\ndogs */ ", ";;\n", "\n \t"],
    ids=["mark", "mark-and-line", "comment", "long-comment", "semicolons", "blanks"],
)
def test_blank_text_before_statements_is_ignored(before: str) -> None:
    found = split_script(before + "\n".join([*SCRIPT, before + TRIGGER]) + "\x1a")
    assert [one[-len(last) :] for one, last in zip(found, [*SCRIPT, TRIGGER], strict=True)] == [*SCRIPT, TRIGGER]


@pytest.mark.parametrize("wrong", [".bail on", "+", "# all dogs", "delte from dogs;", "GO", "'"])
def test_invalid_statement_is_refused_with_its_line(wrong: str) -> None:
    for script, line in ((f"{wrong}\n{SCRIPT[0]}", 1), (f"{SCRIPT[0]}\n\n-- 'more'\n{wrong}\n{SCRIPT[1]}", 4)):
        with pytest.raises(ArgumentRefused, match=f"line {line} of the script|within a statement") as raised:
            split_script(script)
        assert isinstance(raised.value, sqlite3.Error)


def test_byte_order_mark_in_a_text_is_kept() -> None:
    assert split_script("select '\ufeff', [\ufeff];\ufeffselect 1") == ["select '\ufeff', [\ufeff];", "select 1"]


def test_line_of_a_repeated_statement() -> None:
    script = "select 1;\n\n-- again\nselect 1;\nselect 2"
    statements = split_script(script)
    assert [line_of(script, statements, place) for place in range(3)] == [1, 4, 5]
    assert line_of(script, ["insert into t values (1),(2)"], 0) == 0


def test_failed_statement_is_reported_with_its_line(tmp_path: Path) -> None:
    cluster = ReplicaPair(tmp_path, level=2)
    database = Database(cluster, "")  # type: ignore[arg-type]
    database.executescript("create table dogs (name unique);\ninsert into dogs values ('old')")
    for script, line in (("delete from dogs;\n\ninsert into cats values (1)", 3), ("insert into dogs valuse (1)", 1)):
        with pytest.raises(sqlite3.OperationalError) as raised:
            database.executescript(script)
        assert f"on line {line} of the script" in raised.value.__notes__[0]
    assert cluster.rows("select name from dogs") == [("old",)]
    cluster.close()


MISREAD = [";commit", "/**/ ; rollback", "\ufeffcommit", "\ufeffsavepoint x", ";analyze"]
MISREAD += ["create table x (a references t deferrable initially\ufeffdeferred)"]


def test_ambiguous_text_does_not_bypass_the_checks(tmp_path: Path) -> None:
    """A COMMIT would make some nodes execute other statements of the same transaction twice."""
    calls = [[Statement("insert into t values (1)"), Statement(one)] for one in MISREAD]
    log = [pack_statements(one) for one in ([Statement("create table t (a)")], *calls)]
    node = Replica(tmp_path, log, level=2)
    node.apply()
    for one in MISREAD:
        assert str(outcome_of(node.apply())).startswith("Refused: "), one
    node.commit()
    assert node.ask("select * from t") == []
    node.app.close()


def test_leading_semicolons_and_marks_are_removed() -> None:
    assert make_statement("\ufeff; select 1").sql == "select 1"
    assert is_read_only(make_statement("\ufeffselect 1").sql)
    assert make_statement("-- why\nselect ';'").sql == "-- why\nselect ';'"


@pytest.mark.parametrize("is_wrapped", [True, False])
def test_dump_of_a_recent_shell_with_autoincrement_is_imported(tmp_path: Path, is_wrapped: bool) -> None:
    """Recent shells create sqlite_sequence themselves, most of them with a writable schema."""
    on, off = ("PRAGMA writable_schema=ON;", "PRAGMA writable_schema=OFF;") if is_wrapped else ("", "")
    dump = f"""PRAGMA foreign_keys=OFF;
        BEGIN TRANSACTION;
        CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT);
        INSERT INTO t VALUES(1);
        {on}
        CREATE TABLE IF NOT EXISTS sqlite_sequence(name,seq);
        DELETE FROM sqlite_sequence;
        INSERT INTO sqlite_sequence VALUES('t',7);
        {off}
        COMMIT;"""
    statements = [*split_script(dump), "INSERT INTO t VALUES (NULL)"]
    node = Replica(tmp_path, [pack_statements(map(Statement, statements))], level=2)
    node.catch_up()
    assert node.ask("SELECT id FROM t") == [(1,), (8,)]
    node.app.close()


def test_dump_with_a_foreign_key_on_a_unique_index_is_imported(tmp_path: Path) -> None:
    """A dump creates the index after the rows, but SQLite needs it to check them."""
    dump = """BEGIN TRANSACTION;
        CREATE TABLE child (code REFERENCES parent (code));
        INSERT INTO child VALUES('a');
        CREATE TABLE parent (code);
        INSERT INTO parent VALUES('a');
        CREATE UNIQUE INDEX by_code ON parent (code);
        COMMIT;"""
    node = Replica(tmp_path, [pack_statements(map(Statement, split_script(dump)))], level=2)
    node.catch_up()
    assert node.ask("SELECT code FROM child") == [("a",)]
    node.app.close()


@pytest.mark.parametrize("wrong", ["select '\0';", "\0 select 1;", "select 1 \0"])
def test_null_character_is_refused_with_its_line(wrong: str) -> None:
    with pytest.raises(ArgumentRefused, match="line 3 of the script contains a null character") as raised:
        split_script("\n".join([*SCRIPT, wrong]))
    assert isinstance(raised.value, sqlite3.ProgrammingError) and isinstance(raised.value, ValueError)
