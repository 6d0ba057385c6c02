"""Generators for the calls of a Database. Each call also goes to plain sqlite3, which must agree."""

from __future__ import annotations

import re
import sqlite3
from collections import defaultdict, deque
from contextlib import closing
from random import Random
from typing import Any

from differential import sql_schema as schema
from differential.entries import Finding, contrast
from differential.plain_sqlite import (
    PlainDatabase,
    SqlCall,
    is_listed,
    is_listed_error,
    read_database,
    shared_with_plain,
)
from differential.reference import Reference
from differential.sql_expressions import WORDS, Expressions
from geraft.errors import Refused, Rejected
from geraft.sql import Database, read_results
from geraft.sql.app import DatabaseApp

Statement = tuple[str, Any]

LIKE_SQLITE_LEVEL = 3
"""The feature level from which statements compute what SQLite computes."""
ROWS = 40
"""Most ids are below this number, so that statements meet stored rows, and the tables stay small."""
READ_COLUMNS = ("id", "name", "body", "n")
"""Without `at`, which may hold 'now': plain sqlite3 would take its own clock for that."""
STATEMENTS = {
    "insert": 30,
    "update": 14,
    "delete": 8,
    "copy": 2,
    "search_write": 16,
    "search_read": 3,
    "box": 2,
    "chance": 2,
    "long_query": 0.15,
    "index": 0.7,
    "trigger": 0.6,
    "alter": 0.4,
    "maintain": 0.4,
}
"""The methods that return a statement, and their weights."""
CALLS = {
    "transaction": 4,
    "executemany": 2,
    "script": 0.4,
    "rebuild": 0.1,
    "dump": 0.15,
    "recreate": 0.25,
    "listed": 0.5,
}
"""The methods that return a whole call, and their weights."""
NEW_TEXT_SHARE = 0.2
"""The share of statements with a new text. To prepare a statement takes longer than to execute it."""
NUMBERS = "WITH RECURSIVE numbers(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM numbers WHERE i < ?)"
LISTED_STATEMENTS = (
    *("SAVEPOINT own", "ATTACH ':memory:' AS other", "VACUUM", "CREATE TEMP TABLE mine (a)", "PRAGMA cache_size = 10"),
    "CREATE TABLE late (parent REFERENCES parents DEFERRABLE INITIALLY DEFERRED)",
    *(f"INSERT INTO chance (at) VALUES ({one})" for one in ("sqlite_version()", "total_changes()")),
    "INSERT INTO chance (at) VALUES (datetime('2027-01-15', 'localtime'))",
    "INSERT INTO chance (id) VALUES (9223372036854775807)",
)


class SqlCalls:
    """Calls a Database whose cluster is this object, so that scripts are split as for a user."""

    def __init__(self, reference: Reference) -> None:
        self._reference = reference
        self._random = reference.random
        self._expressions = Expressions(self._random)
        self._shape = self._expressions.shape
        self._shapes: defaultdict[str, deque[int]] = defaultdict(lambda: deque(maxlen=4))
        """The seeds of the latest texts, by the kind of statement."""
        self._database = Database.over(self)
        self._plain: PlainDatabase | None = PlainDatabase()
        """None after its rows have differed."""
        self._is_created = False
        reference.on_state = self._compare_state

    @staticmethod
    def read_state(app: DatabaseApp) -> dict[str, Any]:
        with closing(sqlite3.connect(f"file:{app.path}?mode=ro", uri=True)) as connection:
            return read_database(connection)

    @staticmethod
    def decode(answer: bytes) -> list[Any]:
        return [(one.columns, one.rows, one.rowcount, one.lastrowid) for one in read_results(answer)]

    def apply(self, command: bytes) -> bytes:
        answer = self._reference.write(command)
        if isinstance(answer, str):
            raise Refused(answer)
        return answer

    def commit(self, command: bytes) -> int:
        raise AssertionError("a Database waits for the answer to each write")

    def read(self, request: bytes, **options: Any) -> bytes:
        raise AssertionError("each generated call is a write")

    def __call__(self) -> None:
        if not self._is_created:
            definitions = [
                *map(self._definition, [*schema.TABLES, *schema.VIRTUAL_TABLES]),
                schema.CHANCE,
                *schema.VIEW,
            ]
            self._is_created = type(self._call(SqlCall("transaction", [(sql, ()) for sql in definitions]))) is list
            return
        weights = {**STATEMENTS, **CALLS}
        (label,) = self._random.choices(list(weights), list(weights.values()))
        call = getattr(self, label)() if label in CALLS else SqlCall("transaction", [self._statement(label)])
        outcome = self._call(call)
        is_empty = type(outcome) is list and outcome and all(one == ([], 0) for one in outcome)
        self._reference.count(label, outcome if isinstance(outcome, Exception) else not is_empty)

    # The comparison with plain sqlite3

    def _call(self, call: SqlCall) -> list[Any] | Exception:
        """Make the call on both databases; return geraft's rows and rowcounts, or its error."""
        database, log = self._database, self._reference.log
        entries = len(log)
        outcome: list[Any] | Exception = []
        try:
            if call.method == "executescript":
                database.executescript(call.text)
            elif call.method == "executemany":
                outcome = [([], database.executemany(*call.statements[0]).rowcount)]
            else:
                outcome = [(list(one.rows), one.rowcount) for one in database.transaction(call.statements)]
        except (sqlite3.Error, Rejected) as error:
            outcome = error
        if isinstance(outcome, Exception):
            is_exhausted = len(log) > entries and log[-1].verdict is False
            if is_exhausted or self._reference.level < LIKE_SQLITE_LEVEL or is_listed_error(call, outcome):
                return outcome
            if isinstance(outcome, Refused):
                if not is_listed(call):
                    self._report(f"the docs do not list this refusal of {call.text:.300}: {outcome}")
                return outcome
        if self._plain is not None:
            plain = self._plain.run(call, self._reference.time.wall_seconds)
            if _compared(plain) != _compared(outcome):
                if not self._plain.depends_on_triggers(call):
                    self._report(f"the result of {call.text:.300} differs: {contrast(outcome, plain)}")
                if not (isinstance(plain, Exception) and isinstance(outcome, Exception)):
                    self._plain = None
        return outcome

    def _compare_state(self, state: dict[str, Any]) -> None:
        """Compare the state of the reference with that of the plain database."""
        if self._plain is not None:
            ours, plain = map(shared_with_plain, (state, read_database(self._plain.connection)))
            if state["damage"] or ours != plain:
                self._report(
                    f"damage: {state['damage']}" if state["damage"] else f"rows differ: {contrast(ours, plain)}"
                )
                self._plain = None

    def _report(self, description: str) -> None:
        self._reference.findings.append(Finding("plain sqlite3", len(self._reference.log), description))

    # Rows. Their text depends on `shape` alone.

    def _statement(self, label: str) -> Statement:
        """Return a statement of this kind. Most repeat a recent text with other values, as those of programs do."""
        shapes = self._shapes[label]
        if not shapes or self._random.random() < NEW_TEXT_SHARE:
            shapes.append(self._random.getrandbits(64))
        self._shape.seed(self._random.choice(shapes))
        statement: Statement = getattr(self, label)()
        return statement

    def _table(self, random: Random) -> str:
        return random.choice(("items", "items", "parents", "parents", "children", "others"))

    def _id(self) -> int:
        return self._random.randrange(1, ROWS)

    def _where(self, id: str = "") -> str:
        """Return a condition on an id; by default on one that is a parameter."""
        id = id or self._expressions.bind(self._id())
        near = f"id BETWEEN {id} AND {id} + 3"
        return self._shape.choice((f"id = {id}", near, near, f"n = {id} % 8", f"id > {ROWS} OR id = {id}"))

    def _at(self) -> str | None:
        may_be_now = self._reference.level >= LIKE_SQLITE_LEVEL and self._random.random() < 0.02  # see docs/data/sql.md
        return "Now" if may_be_now else self._random.choice((None, "2027-01-15", "2026-12-31 23:59:59", "never"))

    def _returning(self) -> str:
        return f" RETURNING id, {self._expressions.expression(READ_COLUMNS)}" if self._shape.random() < 0.2 else ""

    def insert(self) -> Statement:
        shape, draw = self._shape, self._expressions
        table = self._table(shape) if shape.random() < 0.97 else "recent"
        verb, upsert = shape.choice(
            (
                *[("REPLACE", "")] * 4,
                *[("INSERT", " ON CONFLICT (id) DO UPDATE SET body = excluded.body, n = n % 7 + 1")] * 2,
                *((f"INSERT {clause}", "") for clause in ("", "OR IGNORE", "OR FAIL", "OR ROLLBACK")),
            )
        )
        id = None if verb != "REPLACE" and not upsert and self._random.random() < 0.6 else self._id()
        row = [draw.bind(id), draw.bind(draw.text()), draw.expression(), draw.bind(self._id() % 8 or None)]
        values = f"VALUES ({', '.join(row)}, {draw.bind(self._at())})"
        return draw.take(f"{verb} INTO {table} (id, name, body, n, at) {values}{upsert}{self._returning()}")

    def update(self) -> Statement:
        draw = self._expressions
        match self._shape.randrange(6):
            case 0:
                change = f"id = id % {ROWS} + 7"
            case 1:
                change = f"n = {draw.bind(self._id() % 8)}, at = {draw.bind(self._at())}"
            case _:
                change = f"body = substr({draw.expression(READ_COLUMNS)}, 1, 50000)"  # else values double each time
        return draw.take(f"UPDATE {self._table(self._shape)} SET {change} WHERE {self._where()}{self._returning()}")

    def delete(self) -> Statement:
        table = self._table(self._shape)
        return self._expressions.take(f"DELETE FROM {table} WHERE {self._where()}{self._returning()}")

    def copy(self) -> Statement:
        source, target = self._table(self._shape), self._table(self._shape)
        body = f"substr({self._expressions.expression(READ_COLUMNS)}, 1, 50000)"
        rows = f"SELECT id, name, {body}, row_number() OVER (ORDER BY id) FROM {source} WHERE {self._where()}"
        return self._expressions.take(f"REPLACE INTO {target} (id, name, body, n) {rows} ORDER BY id LIMIT 5")

    def search_write(self) -> Statement:
        draw, table = self._expressions, self._shape.choice(("search4", "search5"))
        match self._shape.randrange(12):
            case 0:
                return f"DELETE FROM {table} WHERE {table} MATCH ? AND rowid % 3 = 0", [self._random.choice(WORDS)]
            case 1:
                change = f"body = {draw.expression()}"
                return draw.take(f"UPDATE {table} SET {change} WHERE rowid % 20 = {draw.bind(self._id() % 20)}")
            case 2:
                return f"DELETE FROM {table} WHERE rowid > {ROWS}", ()
        row = draw.bind(self._random.choice((None, self._id(), self._id()))), draw.bind(draw.text()), draw.expression()
        return draw.take(f"REPLACE INTO {table} (rowid, name, body) VALUES ({', '.join(row)})")

    def search_read(self) -> Statement:
        table, shown = self._shape.choice(
            (("search4", "snippet(search4)"), ("search4", "matchinfo(search4)"), ("search5", "bm25(search5)"))
        )
        found = f"SELECT rowid, {shown} FROM {table} WHERE {table} MATCH ? ORDER BY rowid LIMIT 2"
        return f"REPLACE INTO items (id, body) {found}", [self._random.choice(WORDS)]

    def box(self) -> Statement:
        if self._shape.random() < 0.2:
            return "DELETE FROM boxes WHERE low > ?", [self._id() * 5]
        return f"{NUMBERS} REPLACE INTO boxes SELECT i, i * ? / 9.0, i * 7 FROM numbers", [self._id() * 2, self._id()]

    def chance(self) -> Statement:
        return "REPLACE INTO chance (id) VALUES (?), (?)", [self._id(), self._id()]

    def long_query(self) -> Statement:
        """Take a number of steps around those from which a call is costly."""
        count = self._random.randrange(2000, 40_000)
        return f"{NUMBERS} REPLACE INTO items (id, body) SELECT 1, sum(i) FROM numbers", [count]

    # The schema

    def _definition(self, table: str) -> str:
        if table in schema.TABLES:
            return f"CREATE TABLE {table} {self._random.choice(schema.TABLES[table])}"
        return f"CREATE VIRTUAL TABLE {table} USING {self._random.choice(schema.VIRTUAL_TABLES[table])}"

    def index(self) -> Statement:
        name = f"index{self._random.randrange(8)}"
        if self._random.random() < 0.35:
            return f"DROP INDEX IF EXISTS {name}", ()
        kind = "UNIQUE INDEX" if self._random.random() < 0.05 else "INDEX"
        return (
            f"CREATE {kind} IF NOT EXISTS {name} ON {self._table(self._random)} {self._random.choice(schema.INDEXED)}",
            (),
        )

    def trigger(self) -> Statement:
        number = self._random.randrange(len(schema.TRIGGERS))
        if self._random.random() < 0.35:
            return f"DROP TRIGGER IF EXISTS trigger{number}", ()
        return f"CREATE TRIGGER IF NOT EXISTS trigger{number} {schema.TRIGGERS[number]}", ()

    def alter(self) -> Statement:
        random, table = self._random, self._table(self._random)
        with closing(sqlite3.connect(f"file:{self._reference.app.path}?mode=ro", uri=True)) as committed:
            columns = committed.execute("SELECT name FROM pragma_table_xinfo(?)", [table]).fetchall()
        added, new = [name for (name,) in columns if name.startswith("added")], f"added{len(self._reference.log)}"
        if added and random.random() < 0.5:
            change = random.choice(("DROP COLUMN {}", f"RENAME COLUMN {{}} TO {new}")).format(random.choice(added))
        else:
            change = f"ADD COLUMN {new} {random.choice(schema.ADDED_COLUMNS).format(new)}"
        return f"ALTER TABLE {table} {change}", ()

    def maintain(self) -> Statement:
        searches = [
            f"INSERT INTO {table} ({table}) VALUES ('{command}')"
            for table in ("search4", "search5")
            for command in ("optimize", "rebuild", "integrity-check")
        ]
        return self._random.choice(("ANALYZE", "REINDEX", f"PRAGMA user_version = {self._id()}", *searches)), ()

    # Whole calls

    def transaction(self) -> SqlCall:
        labels = self._random.choices(list(STATEMENTS), list(STATEMENTS.values()), k=self._random.randint(2, 3))
        return SqlCall("transaction", [self._statement(label) for label in labels])

    def executemany(self) -> SqlCall:
        draw, table = self._expressions, self._random.choice((self._table(self._random), "search4", "search5"))
        (count,) = self._random.choices((0, 3, 10, 300), (1, 20, 8, 1))
        rows = [(self._id(), self._random.choice(WORDS), draw.value()) for _ in range(count)]
        id = "id" if table in schema.TABLES else "rowid"
        return SqlCall("executemany", [(f"REPLACE INTO {table} ({id}, name, body) VALUES (?, ?, ?)", rows)])

    def script(self) -> SqlCall:
        table = self._table(self._random)
        parts = (
            f"REPLACE INTO {table} (id, name) VALUES ({self._id()}, 'a;b -- it''s')",
            f"/* a comment; */ DELETE FROM {table} WHERE {self._where(str(self._id()))}",
            f"-- COMMIT;\nUPDATE {table} SET name = name || ';' WHERE {self._where(str(self._id()))}",
            f"ALTER TABLE {table} RENAME TO renamed;\nALTER TABLE renamed RENAME TO {table}",
            *(generate()[0] for generate in (self.index, self.trigger, self.alter, self.maintain)),
        )
        script = ";\n".join(self._random.sample(parts, 3))
        return _script(self._random.choice(("{}", "{};\n", "BEGIN;\n{};\nCOMMIT;")).format(script))

    def rebuild(self) -> SqlCall:
        """Change a table in the steps that SQLite's manual of ALTER TABLE describes."""
        return _script(
            f"PRAGMA foreign_keys=OFF; BEGIN; CREATE TABLE rebuilt {schema.PARENTS};"
            " INSERT INTO rebuilt SELECT id, name, body, n, at FROM parents; DROP TABLE parents;"
            " ALTER TABLE rebuilt RENAME TO parents; COMMIT;"
        )

    def dump(self) -> SqlCall:
        """Drop two tables, and import a sound database with them. Rows refer to later rows and tables."""
        self._call(_script("DROP TABLE IF EXISTS a_books; DROP TABLE IF EXISTS b_authors"))
        with closing(sqlite3.connect(":memory:")) as old:
            favourite = self._random.choice(("", "", " REFERENCES a_books ON DELETE SET NULL"))
            references = "author REFERENCES b_authors, sequel REFERENCES a_books"
            old.execute(f"CREATE TABLE a_books (id INTEGER PRIMARY KEY, {references}, title)")
            old.execute(f"CREATE TABLE b_authors (id INTEGER PRIMARY KEY, favourite{favourite})")
            old.execute("CREATE INDEX by_title ON a_books (title)")
            for id in range(4):
                title = self._expressions.text()
                old.execute("INSERT INTO a_books VALUES (?, ?, ?, ?)", (id, self._id() % 4, self._id() % 4, title))
                old.execute("INSERT INTO b_authors VALUES (?, ?)", (id, self._id() % 4))
            return _script(self._random.choice(("", "PRAGMA foreign_keys=OFF;\n")) + "\n".join(old.iterdump()))

    def recreate(self) -> SqlCall:
        table = self._random.choice((*schema.TABLES, *schema.VIRTUAL_TABLES))
        return SqlCall("transaction", [(f"DROP TABLE {table}", ()), (self._definition(table), ())])

    def listed(self) -> SqlCall:
        return SqlCall("transaction", [(self._random.choice(LISTED_STATEMENTS), ())])


def _compared(outcome: list[Any] | Exception) -> str:
    """Return the text of results or an error. geraft words the end of SQLite's error about 'now' in its own way."""
    return re.sub(r"""^(OperationalError\()['"](non-deterministic use of) .*""", r"\1\2", repr(outcome))


def _script(text: str) -> SqlCall:
    return SqlCall("executescript", [(text, ())])
