"""What a subclass of SqliteConnection relies on: its methods see all file access, and results are never cut short."""

from __future__ import annotations

import gc
import os
import sqlite3
import subprocess
import sys
import tracemalloc
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import apsw
import gevent
import pytest

from geraft.db.adapter import SqliteConnection, turns
from geraft.db.adapter.cursor import BATCH_ROWS

NUMBERS = [(number,) for number in range(1000)]


class Recording(SqliteConnection):
    def __init__(self, path: Path, **options: Any) -> None:
        self.keywords: list[str] = []
        self.around: Callable[[Callable[[], Any]], Any] = lambda step: step()
        super().__init__(path, **options)

    def _run(self, step: Callable[[], Any], keyword: str) -> Any:
        self.keywords.append(keyword)
        return self.around(step)

    def _fetch(self, step: Callable[[], Any]) -> Any:
        return self.around(step)


@pytest.fixture
def db(tmp_path: Path) -> Iterator[Recording]:
    with closing(Recording(tmp_path / "db", timeout=0, check_same_thread=False)) as db:
        db.executescript("PRAGMA synchronous = OFF; CREATE TABLE t (n)")
        with db:
            db.executemany("INSERT INTO t VALUES (?)", NUMBERS)
        db.keywords.clear()
        yield db


def is_reading(db: SqliteConnection) -> bool:
    return db._db.txn_state() != apsw.SQLITE_TXN_NONE


def test_run_is_called_once_for_each_statement(db: Recording) -> None:
    db.executemany("delete from t where n = ?", [(1,), (2,)])
    db.executescript("begin /**/ exclusive; savepoint a; rollback transaction to a; end")
    db.execute("select * from t where 0")
    db.execute("-- nothing")
    assert db.keywords == [
        *("BEGIN", "DELETE", "DELETE", "COMMIT"),
        *("BEGIN IMMEDIATE", "SAVEPOINT", "ROLLBACK TO", "END", "SELECT", ""),
    ]


def test_step_can_be_repeated_after_busy(db: Recording, tmp_path: Path) -> None:
    adapted = []

    class Value:
        def __conform__(self, protocol: object) -> int:
            adapted.append(self)
            return -1

    def repeat(step: Callable[[], Any]) -> Any:
        with pytest.raises(apsw.BusyError):
            step()
        reader.close()
        return step()

    trace: list[str] = []
    db.set_trace_callback(trace.append)
    db.isolation_level = None
    with closing(SqliteConnection(tmp_path / "db")) as other:
        reader = other.execute("SELECT * FROM t")  # The commit fails, after the statement has returned its row.
        db.around = repeat
        cursor = db.execute("INSERT INTO t VALUES (:n) RETURNING n", {"n": Value()})
        assert (cursor.fetchall(), cursor.rowcount, len(adapted)) == ([(-1,)], 1, 1)
        assert trace == ["INSERT INTO t VALUES (-1) RETURNING n"]
        assert other.execute("SELECT n FROM t WHERE n < 0").fetchall() == [(-1,)]


def test_rollback_may_be_skipped(db: Recording) -> None:
    cursor = db.execute("SELECT * FROM t")
    db.around = lambda step: None
    assert (cursor.execute("ROLLBACK").fetchall(), cursor.description, cursor.rowcount) == ([], None, -1)


@pytest.mark.parametrize("sql", ["WITH x AS (SELECT 1) DELETE FROM t RETURNING n", "SELECT * FROM t LIMIT 100"])
def test_write_or_short_result_ends_in_its_step(db: Recording, sql: str) -> None:
    cursor = db.execute(sql)
    assert not db._open_cursors and not is_reading(db)
    assert cursor.fetchmany(100) == NUMBERS[:100]


@pytest.mark.parametrize("end", ["drop", "close", "execute", "fetch"])
def test_open_statement_is_closed_at_once(db: Recording, end: str) -> None:
    cursor = db.execute("SELECT * FROM t")
    assert db._open_cursors and is_reading(db)
    if end == "drop":
        del cursor
    elif end == "execute":
        cursor.execute("SELECT 1")
    else:
        cursor.close() if end == "close" else cursor.fetchall()
    assert not db._open_cursors and not is_reading(db)


@pytest.mark.parametrize("end", ["drop", "close"])
@pytest.mark.parametrize("then", ["drain", "execute"])
def test_statement_is_not_closed_in_the_middle_of_a_step(db: Recording, end: str, then: str) -> None:
    """A signal handler or the garbage collector may run inside a VFS, where SQLite is not reentrant."""
    cursors = [db.execute("SELECT * FROM t")]

    def end_cursor(step: Callable[[], Any]) -> Any:
        db._is_running = True
        cursors.clear() if end == "drop" else cursors[0].close()
        db._is_running = False
        db.around = lambda step: step()
        return step()

    db.around = end_cursor
    db.execute("SELECT 1")
    assert db._open_cursors and is_reading(db)
    db._drain_cursors() if then == "drain" else db.execute("SELECT 1")
    assert not db._open_cursors and not is_reading(db)


def test_close_during_a_statement_is_rejected_and_changes_nothing(db: Recording) -> None:
    db.create_function("f", 0, db.close)
    with pytest.raises(sqlite3.OperationalError) as caught:
        db.execute("SELECT f()")
    assert "cannot be closed during" in str(caught.value.__cause__)
    assert db.execute("SELECT * FROM t").fetchall() == NUMBERS


def test_drained_cursor_delivers_its_rows_in_bounded_memory(db: Recording, tmp_path: Path) -> None:
    db._spill_directory = tmp_path
    tracemalloc.start()
    try:
        cursor = db.execute("SELECT n, zeroblob(100000) FROM t LIMIT 200")
        db._drain_cursors()
        assert not db._open_cursors and not is_reading(db)
        db.execute("DELETE FROM t")
        assert [(n, len(blob)) for n, blob in cursor] == [(n, 100_000) for n in range(200)]
        assert tracemalloc.get_traced_memory()[1] < 5_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("drain", [False, True])
@pytest.mark.parametrize("bad_row", [5, 500])
@pytest.mark.parametrize("bad_value", ["json('{')", "CAST(x'ff' AS TEXT)"])
def test_error_is_raised_at_its_row(db: Recording, drain: bool, bad_row: int, bad_value: str) -> None:
    cursor = db.execute(f"SELECT CASE n WHEN ? THEN {bad_value} ELSE n END FROM t", [bad_row])
    if drain:
        db._drain_cursors()
    assert cursor.fetchmany(bad_row) == NUMBERS[:bad_row]
    for _ in range(2):
        with pytest.raises(sqlite3.OperationalError, match=r"malformed JSON|Could not decode"):
            cursor.fetchone()
    assert not is_reading(db)


def test_aborted_cursor_raises_after_its_fetched_rows(db: Recording) -> None:
    cursor = db.execute("SELECT * FROM t")
    db._abort_cursors(sqlite3.DataError("aborted"))
    assert not db._open_cursors and not is_reading(db)
    assert cursor.fetchmany(BATCH_ROWS) == NUMBERS[:BATCH_ROWS]
    with pytest.raises(sqlite3.DataError, match="aborted"):
        cursor.fetchmany(10)
    assert cursor.execute("SELECT * FROM t").fetchall() == NUMBERS


@pytest.mark.parametrize("where", ["function", "drain", "row_factory", "_fetch"])
def test_interrupted_fetch_never_resumes_with_a_gap(db: Recording, where: str) -> None:
    def interrupt(*_: object) -> None:
        raise gevent.Timeout

    db.create_function("f", 1, lambda n: interrupt() if n == 500 and where in ("function", "drain") else n)
    cursor = db.execute("SELECT f(n) FROM t")
    if where == "row_factory":
        cursor.row_factory = interrupt
    elif where == "_fetch":
        db.around = interrupt
    with pytest.raises(gevent.Timeout):
        db._drain_cursors() if where == "drain" else cursor.fetchall()
    with pytest.raises(sqlite3.OperationalError, match="execute the statement again"):
        cursor.fetchall()
    assert not db._open_cursors and not is_reading(db)


def test_user_function_may_drain_while_its_own_statement_runs(db: Recording) -> None:
    other = db.execute("SELECT * FROM t")
    db.create_function("f", 1, lambda n: db._drain_cursors() or n)
    assert db.execute("SELECT f(n) FROM t").fetchall() == other.fetchall() == NUMBERS


def test_dropped_connection_is_freed_without_the_collector(tmp_path: Path) -> None:
    gc.disable()
    try:
        db = SqliteConnection(tmp_path / "db")
        db.set_trace_callback(len)
        db.executescript("CREATE TABLE t (n)")
        db.executemany("INSERT INTO t VALUES (?) RETURNING n", NUMBERS)
        db.execute("SELECT * FROM t WHERE 0")
        failed, still_open = db.execute("SELECT json(iif(n, '{', 1)) FROM t"), db.execute("SELECT * FROM t")
        try:
            failed.fetchall()
        except sqlite3.OperationalError:
            pass
        references = [weakref.ref(db), weakref.ref(db._db)]
        del db, failed, still_open
        assert [reference() for reference in references] == [None, None]
    finally:
        gc.enable()


def test_threads_share_a_connection(db: Recording) -> None:
    def work(number: int) -> list[Any]:
        db.execute("UPDATE t SET n = n WHERE n = ?", [number])
        db.commit()
        return db.execute("SELECT * FROM t").fetchall()

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(work, range(20))) == [NUMBERS] * 20


def test_greenlet_waits_while_the_statement_of_another_one_yields(db: Recording) -> None:
    def yield_first(step: Callable[[], Any]) -> Any:
        gevent.sleep(0.002)  # The other greenlet runs meanwhile.
        db.keywords.append("step")
        return step()

    db.around = yield_first
    gevent.joinall([gevent.spawn(db.execute, sql) for sql in ("SELECT 1", "VALUES (1)")], raise_error=True)
    assert db.keywords == ["SELECT", "step", "VALUES", "step"]


def test_wait_for_a_shared_connection_ends(db: Recording, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(turns, "MAX_WAIT_SECONDS", 0.01)
    with ThreadPoolExecutor(1) as pool:
        db.around = lambda step: pool.submit(db.commit).result()
        with pytest.raises(sqlite3.OperationalError, match="another thread or greenlet"):
            db.execute("SELECT 1")


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")  # A fork among threads is the subject.
def test_forked_child_does_not_wait_for_a_thread_of_its_parent(db: Recording, monkeypatch: pytest.MonkeyPatch) -> None:
    def run_in_child() -> int:
        if (pid := os.fork()) == 0:
            try:
                db.around = lambda step: step()
                os._exit(db.execute("SELECT 7").fetchone()[0])
            finally:
                os._exit(1)
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

    monkeypatch.setattr(turns, "MAX_WAIT_SECONDS", 0.01)
    exit_codes = []
    with ThreadPoolExecutor(1) as pool:
        db.around = lambda step: exit_codes.append(pool.submit(run_in_child).result())
        db.execute("SELECT 1")
    assert exit_codes == [7]


@pytest.mark.slow
def test_thread_check_compares_native_threads_after_monkey_patching() -> None:
    program = """if True:
        from gevent import monkey; monkey.patch_all()
        import gevent, sqlite3
        from geraft.db.adapter import SqliteConnection

        def use(db):
            try:
                return db.execute("SELECT 1").fetchone()[0]
            except sqlite3.ProgrammingError:
                return "rejected"

        for db in (sqlite3.connect(":memory:"), SqliteConnection(":memory:")):
            print(gevent.spawn(use, db).get(), gevent.get_hub().threadpool.apply(use, [db]))
    """
    output = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert output.stdout == "1 rejected\n" * 2
