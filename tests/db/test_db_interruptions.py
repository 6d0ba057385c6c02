"""An exception strikes at each point of a transaction: in each callback of the VFS, and in each step of a commit.

The program catches it and goes on, which is the worst that a program can do.

The exception, like that of a signal handler, strikes at each entry to a function and at each return. The disk is also
full at each write to a temporary file. Together these are about 8,000 points, in small transactions and in large ones
that send database pages ahead of their commit. `find_faults` checks these guarantees:

- The exception reaches the program.
- The statements that have returned are committed together or not at all.
- If commit() returns, the transaction is committed.
- The write lease passes to the next writer.
- The connection works again after a rollback.

A statement that is interrupted before it has reached SQLite has no effect. The transaction then stays open, as it does
with sqlite3.
"""

from __future__ import annotations

import errno
import gc
import inspect
import os
import signal
import sqlite3
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from itertools import count
from types import FrameType
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest

import geraft
import geraft.db
from geraft.db import spill, vfs
from geraft.errors import NothingHappened
from geraft.structures import Structures

pytestmark = [
    pytest.mark.slow,
    pytest.mark.interpreter,
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),  # injections into __del__
    pytest.mark.usefixtures("endless_leases"),
]

PACKAGES = tuple(os.path.join(os.path.dirname(geraft.__file__), name, "") for name in ("db", "pages"))
PARTS = ("first", "table", "second")
SCHEMA = "PRAGMA auto_vacuum = FULL; CREATE TABLE rows (part, data); CREATE TABLE probe (value);"
READ = """SELECT (SELECT count(*) FROM rows WHERE part = 'first'),
    (SELECT count(*) FROM sqlite_schema WHERE name = 'made'),
    (SELECT count(*) FROM rows WHERE part = 'second')"""


class Program(NamedTuple):
    """A transaction. begin: its first statement, "" for the implicit BEGIN. ending: a method of the connection."""

    begin: str
    rows: int
    ending: str = "commit"

    def statements(self) -> list[tuple[str, str]]:
        """Return the statements, each with the part of the transaction that it writes."""
        numbers = f"WITH RECURSIVE n (i) AS (SELECT 1 UNION SELECT i + 1 FROM n WHERE i < {self.rows})"
        insert = f"INSERT INTO rows {numbers} SELECT '{{}}', randomblob(3000) FROM n"
        return [
            ("first", insert.format("first")),
            ("table", "CREATE TABLE made (value)"),
            ("", "SELECT count(*) FROM rows"),
            ("second", insert.format("second")),
        ]


PROGRAMS = {
    "small": Program("BEGIN IMMEDIATE", 2),
    "implicit": Program("", 2),
    "staged": Program("BEGIN IMMEDIATE", 10),
    "rolled back": Program("BEGIN", 10, "rollback"),
    "closed": Program("BEGIN IMMEDIATE", 10, "close"),
}


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Structures]:
    """One node. Twenty pages are staged and spilled."""
    with (
        patch("geraft.db.link.PAGES_PER_COMMAND", 12),
        patch("geraft.db.spill.MEMORY_BYTES_MAX", 12 * 4096),
        patch("geraft.db.keeper.TICK_SECONDS", 0.005),
        geraft.open(tmp_path_factory.mktemp("n1"), Structures, id="n1", members={"n1": "127.0.0.1:0"}) as opened,
    ):
        with closing(geraft.db.connect(opened)) as connection:
            connection.executescript(SCHEMA)
        yield opened


@pytest.fixture
def other(store: Structures) -> Iterator[geraft.db.Connection]:
    with closing(geraft.db.connect(store, isolation_level=None)) as connection:
        yield connection


# The program and its guarantees


class Run:
    """One run of a program. written: the parts whose statements returned. failed: those whose statements raised."""

    def __init__(self, store: Structures, program: Program) -> None:
        self._store, self.program = store, program
        self.connection: Any = None
        self.errors: list[BaseException] = []
        self.written: set[str] = set()
        self.failed: set[str] = set()
        self.has_ended = self.may_have_committed = False

    def _attempt(self, call: Callable[..., object], *arguments: object) -> bool:
        try:
            call(*arguments)
        except (Exception, KeyboardInterrupt) as error:
            self.errors.append(error)
            return False
        return True

    def _begin(self) -> None:
        self.connection = geraft.db.connect(self._store)
        self.connection.execute("PRAGMA cache_size = 10")  # SQLite writes pages before the commit
        self.connection.execute(self.program.begin)

    def run(self) -> None:
        if not self._attempt(self._begin):
            return  # without a transaction, each statement would rightly commit by itself
        for part, sql in self.program.statements():
            if part == "table" and not self.program.begin and not self.written:
                continue  # sqlite3 begins no transaction for DDL
            is_done = self._attempt(lambda sql=sql: self.connection.execute(sql).fetchall())
            (self.written if is_done else self.failed).update({part} - {""})
        for _ in range(2):
            self.has_ended = self.has_ended or self._attempt(getattr(self.connection, self.program.ending))
            self.may_have_committed |= self.has_ended or not isinstance(self.errors[-1], NothingHappened)
        self.may_have_committed &= self.program.ending == "commit"


def find_faults(run: Run, other: geraft.db.Connection) -> Iterator[str]:
    """Check the database and the connection after a run, and restore the database."""
    connection, program = run.connection, run.program
    is_usable = connection is not None and program.ending != "close"
    if is_usable:
        connection.rollback()
    elif connection is not None:
        connection.close()
        if connection._file.head is not None:  # the garbage collector would roll it back during a later run
            yield "the closed connection still has its transaction"
    other.execute("BEGIN IMMEDIATE")  # raises Locked unless the lease was passed on
    counts = dict(zip(PARTS, other.execute(READ).fetchone(), strict=True))
    found = {part for part in PARTS if counts[part]}
    if {counts["first"], counts["second"]} - {0, program.rows}:
        yield f"a part of a statement is committed: {counts}"
    if found and not run.written <= found <= run.written | run.failed:
        yield f"{found} is committed, and the program wrote {run.written}"
    if found and not run.may_have_committed:
        yield f"{found} is committed without a commit"
    if run.has_ended and program.ending == "commit" and not run.written <= found:
        yield f"commit() returned, but only {found} of {run.written} is committed"
    if (report := other.execute("PRAGMA integrity_check").fetchall()) != [("ok",)]:
        yield f"the database is damaged: {report}"
    # This commit has the change counter and the schema cookie of a transaction that was not committed.
    other.execute("DROP TABLE made" if counts["table"] else "CREATE TABLE another (value)")
    for sql in ("DELETE FROM rows", "DELETE FROM probe", "COMMIT"):
        other.execute(sql)
    if is_usable:
        if (seen := connection.execute(READ).fetchone()) != (0, 0, 0):
            yield f"the connection reads {seen} from an empty database"
        connection.execute("INSERT INTO probe VALUES (1)")
        connection.execute("DROP TABLE IF EXISTS another")
        connection.commit()
        connection.close()
        if other.execute("SELECT * FROM probe").fetchall() != [(1,)]:
            yield "the next transaction of the connection is lost"
    if other.execute("SELECT * FROM sqlite_schema WHERE name = 'another'").fetchall():
        other.execute("DROP TABLE another")
        if is_usable:
            yield "the connection has an outdated schema"


def faults_of(
    store: Structures, other: Any, program: Program, fault: AbstractContextManager[Any]
) -> tuple[Run, list[str]]:
    run = Run(store, program)
    with fault:
        run.run()
    try:
        return run, list(find_faults(run, other))
    except Exception as error:
        error.add_note(f"after {fault}, at which the program got {run.errors}")
        raise


# Signal handlers


class Point(NamedTuple):
    """A place at which Python may run a signal handler. number: of the earlier visits to it in this run."""

    function: str
    event: str
    line: int
    number: int


class TimeLimit(Exception):
    """As the soft time limit of a task queue."""


class Injector:
    """Records the points that a block passes, and raises the error from a signal handler at one of them.

    Points are the entry and the return of each function in or called from PACKAGES, also of those written in C.
    """

    def __init__(self, target: Point | None = None, kind: type[BaseException] = TimeLimit) -> None:
        self.target, self.error = target, kind("injected")
        self.points: list[Point] = []
        self.must_reach_program = False
        self._visits: dict[tuple[str, str, int], Iterator[int]] = {}

    def __repr__(self) -> str:
        return f"{self.error!r} at {self.target}"

    def __enter__(self) -> None:
        self._earlier = signal.signal(signal.SIGUSR1, self._handle_signal)
        gc.disable()  # else callbacks would also come from the finalizers of earlier connections
        sys.setprofile(self._visit)

    def __exit__(self, *error: object) -> None:
        sys.setprofile(None)
        gc.enable()
        signal.signal(signal.SIGUSR1, self._earlier)

    def _handle_signal(self, *arguments: object) -> None:
        raise self.error

    def _visit(self, frame: FrameType, event: str, argument: Any) -> None:
        code, caller = frame.f_code, frame.f_back
        is_generator = code.co_flags & inspect.CO_GENERATOR
        if event not in ("call", "return", "c_return") or (event == "return" and is_generator):
            return  # an exception at a yield would skip the generator's `finally`, which no signal does
        is_called_by_us = event == "call" and caller is not None and caller.f_code.co_filename.startswith(PACKAGES)
        if code.co_filename.startswith(PACKAGES) or is_called_by_us:
            place = f"{frame.f_globals['__name__']}:{code.co_qualname}", event, frame.f_lineno
            self.points.append(Point(*place, next(self._visits.setdefault(place, count()))))
            if self.points[-1] == self.target:
                self.must_reach_program = not (is_generator or _is_finalizer(frame))  # it may be being closed
                self._handle_signal()


def _is_finalizer(frame: FrameType | None) -> bool:
    """Return whether Python itself drops an exception of this frame."""
    while frame is not None:
        if frame.f_code.co_name in ("__del__", "remove", "_remove"):
            return True
        frame = frame.f_back
    return False


def points_of(store: Structures, other: Any, program: Program) -> list[Point]:
    for injector in (Injector(), Injector()):  # the first run fills caches
        run, faults = faults_of(store, other, program, injector)
        assert (faults, run.errors, run.has_ended) == ([], [], True)
    return injector.points


def inject(store: Structures, other: Any, program: Program, points: list[Point], kind: type[BaseException]) -> None:
    faults, missed = [], 0
    for point in points:
        injector = Injector(point, kind)
        run, found = faults_of(store, other, program, injector)
        missed += point not in injector.points
        if injector.must_reach_program and run.errors[:1] != [injector.error]:
            found.append("the program did not get the exception")
        if not all(isinstance(error, geraft.db.ClusterError) for error in run.errors[1:]):
            found.append("a later statement raised another error than that of an interrupted transaction")
        faults += [f"{injector}: {fault}; the program got {run.errors}" for fault in found]
    print(f"{len(points) - missed} of {len(points)} points")
    assert not faults, "\n".join(faults)
    assert missed <= len(points) / 10  # a few points depend on the timing of other threads


def test_programs_reach_each_callback_and_each_step_of_a_commit(store: Structures, other: Any) -> None:
    reached = {point.function for program in PROGRAMS.values() for point in points_of(store, other, program)}
    callbacks = {
        f"geraft.db.vfs:{function.__qualname__}"
        for kind in (vfs.DatabaseFile, vfs.JournalFile, vfs._Vfs)
        for name, function in vars(kind).items()
        if name.startswith("x") and inspect.isfunction(function)
    }
    steps = {"geraft.db.link:DatabaseLink._stage", "geraft.db.spill:SpillFile.write", "geraft.db.spill:SpillFile.read"}
    # SQLite deletes the journal, and sleeps only for the lock of another connection.
    assert (callbacks | steps) - reached == {"geraft.db.vfs:JournalFile.xTruncate", "geraft.db.vfs:_Vfs.xSleep"}


@pytest.mark.parametrize(("name", "kind"), [("small", KeyboardInterrupt), ("staged", TimeLimit)])
def test_exception_at_the_last_entry_of_each_function(store: Structures, other: Any, name: str, kind: Any) -> None:
    modules = "geraft.db.connection:", "geraft.db.link:", "geraft.db.vfs:", "geraft.db.spill:"
    points = points_of(store, other, PROGRAMS[name])
    last = {point.function: point for point in points if point.event == "call" and point.function.startswith(modules)}
    inject(store, other, PROGRAMS[name], list(last.values()), kind)


@pytest.mark.parametrize(
    ("name", "function", "event"),
    [
        ("small", "geraft.pages.app:DatabasesApp.process_read", "call"),
        ("small", "geraft.pages.files.roots:read_root_file", "c_return"),
        ("closed", "geraft.db.connection:Connection._close", "call"),
        ("closed", "geraft.db.vfs:DatabaseFile.xClose", "call"),
    ],
)
@pytest.mark.usefixtures("asking_reads")
def test_exception_in_the_query_in_a_look_at_the_file_and_in_close(
    store: Structures, other: Any, name: str, function: str, event: str
) -> None:
    points = [point for point in points_of(store, other, PROGRAMS[name]) if point[:2] == (function, event)]
    assert points
    inject(store, other, PROGRAMS[name], points, TimeoutError)


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("kind", [KeyboardInterrupt, TimeLimit])
@pytest.mark.parametrize("name", ["small", "staged"])
def test_exception_at_each_point(store: Structures, other: Any, name: str, kind: Any) -> None:
    points = points_of(store, other, PROGRAMS[name])
    # The comparison of blocks changes nothing, and has a third of all points.
    points = [point for point in points if point.number < 3 or not point.function.startswith("geraft.pages.deltas:")]
    inject(store, other, PROGRAMS[name], points, kind)


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", PROGRAMS)
def test_os_error_of_a_signal_handler_at_the_first_and_last_visit_of_each_place(
    store: Structures, other: Any, name: str
) -> None:
    """TimeoutError is an OSError, and must not be taken for one of a disk."""
    points = points_of(store, other, PROGRAMS[name])
    last = {point[:3]: point for point in points}
    points = [point for point in points if point.number == 0 or point == last[point[:3]]]
    inject(store, other, PROGRAMS[name], points, TimeoutError)


# A full disk


@contextmanager
def full_disk(failing: range, calls: Iterator[int]) -> Iterator[None]:
    """Fail these calls, counted from 0, of those that create or write the temporary files."""

    def limited(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            if next(calls) in failing:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return function(*arguments, **options)

        return call

    with (
        patch.object(spill, "write_all", limited(spill.write_all)),
        patch.object(tempfile, "TemporaryFile", limited(tempfile.TemporaryFile)),
        patch.object(spill, "MEMORY_BYTES_MAX", 2 * 4096),  # the journal too
    ):
        yield


@pytest.mark.parametrize(
    ("step", "length"),
    [(5, 1), (7, 1000), pytest.param(1, 1, marks=pytest.mark.long), pytest.param(1, 1000, marks=pytest.mark.long)],
)
def test_full_disk_at_each_write_of_a_temporary_file(store: Structures, other: Any, step: int, length: int) -> None:
    """The disk is full for `length` calls."""
    calls = count()
    assert faults_of(store, other, PROGRAMS["staged"], full_disk(range(0), calls))[1] == []
    total = next(calls)
    assert total > 30
    for first in range(0, total, step):
        run, faults = faults_of(store, other, PROGRAMS["staged"], full_disk(range(first, first + length), count()))
        assert faults == [], f"call {first}"
        assert "No space left" in str(run.errors[0]), f"call {first}"
        assert all(isinstance(error, sqlite3.OperationalError) for error in run.errors), run.errors
