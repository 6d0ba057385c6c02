"""Drawn steps on two or three connections give the same results on geraft.db as on `sqlite3` in WAL mode.

All connections run in one thread with timeout=0, so the order of the steps decides every lock. A failure prints its
steps. `make prove` runs this file as a program, with more examples. To cover a new SQL statement, add it to
drawn_steps.py.

An example has about 50 steps, and a failing one is shrunk to the steps that cause the difference. The steps are
transactions in each mode, savepoints, DML with conflict clauses and RETURNING, executemany, scripts, DDL, triggers,
foreign keys, half-read cursors, temporary and attached tables, changes() and its relatives, user functions, VACUUM and
reconnecting.

After each step, the test compares the rows, description, rowcount, lastrowid, in_transaction, total_changes, the calls
of a user function, and the class and primary code of an error. At the end, it compares the rest of each open result,
and all schemas and rows after integrity_check.

Allowed differences
-------------------
Each is a row of "Differences from sqlite3" in docs/data/database.md. `Reference` imitates the first two on `sqlite3`,
so that all results are still compared.

- open results: Outside a transaction, an unfinished result does not keep later statements at its version, and does not
  see their changes. Once it is buffered, it holds no lock on an attached file.
- cursors: A cursor reads up to 128 rows ahead. A write with RETURNING is complete when execute() returns.
- user functions: They can't end the transaction, and can write replicated tables only while it holds the lease. The
  drawn functions stay within these limits.
- order of errors: With isolation_level="IMMEDIATE", a write to a missing table may report a locked database first.
  Both errors are an OperationalError. Only statements on a table that can be missing have this allowance.
"""

from __future__ import annotations

import argparse
import sqlite3
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest
from drawn_steps import ALL_ROWS, ATTACHED_SCHEMA, SCHEMA, STEPS, TEMPORARY_SCHEMA, Levels, Step, draw_example, is_local
from hypothesis import Phase, Verbosity, given, seed, settings
from hypothesis import strategies as st

import geraft
import geraft.db
from geraft.structures import Structures

pytestmark = pytest.mark.slow

CI_EXAMPLES = 40
READ_AHEAD_ROWS = 128


class Failure(NamedTuple):
    """An error as a program for `sqlite3` sees it."""

    class_name: str
    code: int | None


def outcome(function: Callable[..., Any], *arguments: Any) -> Any:
    """Return the result of the call, or its Failure."""
    try:
        return function(*arguments)
    except sqlite3.Error as error:
        standard = next(one for one in type(error).__mro__ if one.__module__ == "sqlite3")
        code = getattr(error, "sqlite_errorcode", None)
        if code == sqlite3.SQLITE_SCHEMA and str(error) == "database is locked":
            code = sqlite3.SQLITE_BUSY  # as newer versions of SQLite report it
        return Failure(standard.__name__, code and code & 0xFF)  # the primary result code


class Program:
    """One connection with its user functions and half-read results. Each step returns all that it can observe."""

    def __init__(self, connect: Callable[..., Any], attached: Path | None, isolation_level: str | None) -> None:
        self._connect = partial(connect, timeout=0, isolation_level=isolation_level)
        self._attached = attached
        self.results: list[Any] = []
        self.calls = 0
        self._open()

    def _open(self) -> None:
        self.connection = self._connect()
        self._uncertain_tables = ["extra", "aux."]
        self.connection.create_function("counted", 1, self._counted)
        self.connection.create_function("execute", 1, lambda sql: repr(self.connection.execute(sql).fetchall()))
        self.connection.execute("PRAGMA foreign_keys = ON")
        if self._attached is not None:
            self.connection.executescript(TEMPORARY_SCHEMA)
            self.connection.execute("ATTACH ? AS aux", (str(self._attached),))
            self._uncertain_tables.remove("aux.")

    def _counted(self, value: Any) -> Any:
        self.calls += 1
        return value

    def run(self, method: str, *arguments: Any) -> Any:
        """Return the outcome of a step, with one code for both errors of the difference "order of errors"."""
        result = outcome(getattr(self, method), *arguments)
        is_locked = isinstance(result, Failure) and result.code == sqlite3.SQLITE_BUSY
        may_lack_table = any(name in str(arguments) for name in self._uncertain_tables)
        if is_locked and may_lack_table and self.connection.isolation_level == "IMMEDIATE":
            return result._replace(code=sqlite3.SQLITE_ERROR)
        return result

    def state(self) -> dict[str, Any]:
        """Return what can be observed without a statement, as a statement could hide a fault."""
        connection = self.connection
        return {"in_transaction": connection.in_transaction, "changes": connection.total_changes, "calls": self.calls}

    def execute(self, sql: str) -> Any:
        cursor = self.connection.execute(sql)
        return cursor.fetchall(), cursor.description, cursor.rowcount, cursor.lastrowid

    def executemany(self, sql: str, values: list[int]) -> Any:
        cursor = self.connection.executemany(sql, [(value,) for value in values])
        return cursor.rowcount, cursor.lastrowid

    def executescript(self, script: str) -> None:
        self.connection.executescript(script)

    def commit(self) -> None:
        self.connection.commit()

    def rollback(self) -> None:
        self.connection.rollback()

    def open_result(self, sql: str) -> None:
        self.results.append(self.connection.execute(sql))

    def fetch(self, count: int) -> Any:
        """Fetch from the oldest result. Close it at its end or after an error."""
        if not self.results:
            return None
        rows = outcome(self.results[0].fetchmany, count)
        if isinstance(rows, Failure) or len(rows) < count:
            self.close_result()
        return rows

    def close_result(self) -> None:
        if self.results:
            self.results.pop(0).close()

    def reconnect(self) -> None:
        self.close()
        self._open()

    def close(self) -> None:
        while self.results:
            self.close_result()
        self.connection.close()


class ReadAhead:
    """A cursor of `sqlite3` that computes its rows as early as one of geraft.db."""

    def __init__(self, cursor: sqlite3.Cursor) -> None:
        self._cursor = cursor
        self._rows = cursor.fetchmany(READ_AHEAD_ROWS)  # `sqlite3` itself computes one more
        self._error: sqlite3.Error | None = None
        self.close = cursor.close

    def read_to_end(self) -> None:
        try:
            self._rows.extend(self._cursor)
        except sqlite3.Error as error:
            self._error = error

    def fetchmany(self, count: int) -> list[Any]:
        if len(self._rows) < count:
            if self._error is not None:
                raise self._error
            self._rows += self._cursor.fetchmany(count - len(self._rows) + READ_AHEAD_ROWS - 1)
        rows, self._rows = self._rows[:count], self._rows[count:]
        return rows


class Reference(Program):
    """The same steps on `sqlite3`, with the allowed differences."""

    def _detach_results(self) -> None:
        """The difference "open results": a result that was read to its end keeps its rows and holds no version."""
        if not self.connection.in_transaction:
            for result in self.results:
                result.read_to_end()

    def execute(self, sql: str) -> Any:
        self._detach_results()
        return super().execute(sql)

    def executemany(self, sql: str, values: list[int]) -> Any:
        self._detach_results()
        return super().executemany(sql, values)

    def executescript(self, script: str) -> None:
        self.connection.commit()  # as executescript() does
        self._detach_results()
        super().executescript(script)

    def open_result(self, sql: str) -> None:
        """The difference "cursors"."""
        self._detach_results()
        self.results.append(ReadAhead(self.connection.execute(sql)))
        if "RETURNING" in sql:
            self.results[-1].read_to_end()


def create_schema(connection: Any) -> None:
    """Replace all contents of the database. A cluster has too few databases to give each example a new one."""
    found = connection.execute("SELECT type, name FROM sqlite_master WHERE type IN ('table', 'view')").fetchall()
    drops = "".join(f"DROP {kind} {name};" for kind, name in found if name != "sqlite_sequence")
    connection.executescript(f"BEGIN; {drops} PRAGMA user_version = 0; {SCHEMA} COMMIT")


def contents(connection: Any) -> Iterator[Any]:
    """Yield the schema and the rows of the main, the temporary and the attached database."""
    yield connection.execute("PRAGMA user_version").fetchall()
    for _, schema, _ in connection.execute("PRAGMA database_list").fetchall():  # ATTACH fails on a locked file
        assert connection.execute(f"PRAGMA {schema}.integrity_check").fetchall() == [("ok",)]
        query = f"SELECT type, name, sql FROM {schema}.sqlite_master ORDER BY name"
        for kind, name, sql in connection.execute(query).fetchall():
            yield schema, name, sql
            if kind == "table":
                yield schema, name, connection.execute(f"SELECT * FROM {schema}.{name} ORDER BY rowid").fetchall()


def attached_files(directory: Path, count: int, steps: list[Step]) -> list[Path | None]:
    """Create the file that each of `count` connections attaches."""
    if not any(map(is_local, steps)):
        return [None] * count  # geraft.db takes the lease earlier on a connection without local tables
    # The difference "open results": a buffered result no longer locks an attached file against other connections.
    is_shared = all(method != "open_result" for _, method, *_ in steps)
    paths = [directory / ("shared" if is_shared else str(number)) for number in range(count)]
    for path in set(paths):
        with closing(sqlite3.connect(path)) as connection:
            connection.executescript(f"PRAGMA synchronous = OFF; {ATTACHED_SCHEMA}")
    return [*paths]


def observe(kind: type[Program], connect: Callable[..., Any], levels: Levels, steps: list[Step]) -> Iterator[Any]:
    """Run the steps on a database with the initial contents. Yield each outcome, and then the final contents."""
    with ExitStack() as exits:
        directory = Path(exits.enter_context(tempfile.TemporaryDirectory()))
        files = attached_files(directory, len(levels), steps)
        with closing(connect()) as connection:
            create_schema(connection)
        programs = [exits.enter_context(closing(kind(connect, *one))) for one in zip(files, levels, strict=True)]
        for number, *call in steps:
            yield programs[number].run(*call), programs[number].state()
        for program in programs:
            yield outcome(program.commit)
            while program.results:
                yield program.fetch(ALL_ROWS)
            program.rollback()  # if the commit has failed
        for program in programs:
            yield from contents(program.connection)


class Databases:
    """A replicated database and a plain one. `totals` counts what was compared."""

    def __init__(self, store: Any, directory: Path) -> None:
        self._connect_replicated = partial(geraft.db.connect, store)
        self._connect_plain = partial(sqlite3.connect, directory / "plain")
        with closing(self._connect_plain()) as connection:
            connection.execute("PRAGMA journal_mode = WAL")
        self.totals: Counter[str] = Counter()

    def difference(self, levels: Levels, steps: list[Step]) -> str:
        """Describe the first outcome that differs; return "" if all are equal."""
        expected = list(observe(Reference, self._connect_plain, levels, steps))
        with closing(observe(Program, self._connect_replicated, levels, steps)) as observed:
            for place, (ours, plain) in enumerate(zip(observed, expected, strict=True)):
                if ours != plain:
                    where = f"step {steps[place]}" if place < len(steps) else "after the last step"
                    return f"{where}\ngeraft.db: {ours}\nsqlite3:   {plain}"
        errors = sum(isinstance(result, Failure) for result, _ in expected[: len(steps)])
        self.totals.update({"examples": 1, "steps": len(steps), "equal errors": errors})
        return ""

    def shorten(self, levels: Levels, steps: list[Step]) -> list[Step]:
        """Remove each step that a difference does not need."""
        for size in (16, 4, 1, 1):
            for start in reversed(range(0, len(steps), size)):
                if self.difference(levels, fewer := steps[:start] + steps[start + size :]):
                    steps = fewer
        return steps


def compare(directory: Path, count: int, chosen_seed: int | None = None) -> Counter[str]:
    """Run `count` examples, and return the totals. Raise AssertionError with the steps of the first difference."""

    # Hypothesis draws only the seed. If it drew each step, most examples would be small variations of a few.
    @settings(max_examples=count, phases=[Phase.generate], verbosity=Verbosity.quiet, deadline=None)
    @given(st.randoms(use_true_random=True))
    def run(random: Random) -> None:
        levels, steps = draw_example(random)
        if difference := databases.difference(levels, steps):
            steps = databases.shorten(levels, steps)
            difference = databases.difference(levels, steps) or difference
            raise AssertionError("\n".join([f"isolation levels {levels}", *map(str, steps), difference]))

    with geraft.open(directory / "n1", Structures, id="n1", members={"n1": "127.0.0.1:0"}) as store:
        databases = Databases(store, directory)
        (run if chosen_seed is None else seed(chosen_seed)(run))()
    return databases.totals


def test_drawn_steps_give_the_results_of_sqlite3(tmp_path: Path) -> None:
    print(dict(compare(tmp_path, CI_EXAMPLES)))


def main() -> None:
    parser = argparse.ArgumentParser(description="Compare geraft.db with sqlite3 on drawn steps.")
    parser.add_argument("--examples", type=int, default=500, help=f"each has about {STEPS} steps")
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        totals = compare(Path(directory), arguments.examples, arguments.seed)
    print(f"geraft.db: seed {arguments.seed},", ", ".join(f"{name} {count}" for name, count in totals.items()))


if __name__ == "__main__":
    main()
