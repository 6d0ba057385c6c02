"""The database backend on a real node, which runs in the process of the tests."""

from __future__ import annotations

import asyncio
import io
import json
import sqlite3
import threading
import unittest
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from datetime import datetime
from pathlib import Path
from typing import Any
from unittest import mock
from unittest.mock import patch
from wsgiref.util import setup_testing_defaults

import pytest

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")
pytest.importorskip("apsw", reason="make .venv/dev installs it")

from asgiref.sync import sync_to_async
from asgiref.testing import ApplicationCommunicator
from django.conf import settings
from django.contrib.sessions.models import Session
from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.core.management import CommandError, call_command
from django.db import (
    IntegrityError,
    OperationalError,
    ProgrammingError,
    close_old_connections,
    connection,
    connections,
    models,
    transaction,
)
from django.http import HttpRequest, HttpResponse
from django.test import Client, TestCase, override_settings
from django.test.utils import CaptureQueriesContext
from django.urls import path
from geraft_django import store
from geraft_django.db import options

import geraft.db
from geraft.db.link import DatabaseLink
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow  # the first test starts a node

ENGINE = "geraft_django.db"
READ_COMMITTED = {"isolation_level": "read committed"}


@contextmanager
def database(**entry: Any) -> Iterator[None]:
    """Make the entry the default database."""

    def use(settings: dict[str, Any]) -> None:
        connection.close()
        del connections["default"]
        connections.settings["default"] = settings

    before = connections.settings["default"]
    use(connections.configure_settings({"default": {"ENGINE": ENGINE, **entry}})["default"])
    try:
        yield
    finally:
        use(before)


def run(sql: str, *parameters: Any) -> list[tuple[Any, ...]]:
    with connection.cursor() as cursor:
        return list(cursor.execute(sql, *parameters).fetchall())


def in_thread(function: Callable[[], Any]) -> Any:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(closing_connections, function).result()


def closing_connections(function: Callable[[], Any]) -> Any:
    try:
        return function()
    finally:
        connections.close_all()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    given = {"DIRECTORY": tmp_path_factory.mktemp("site") / "n1", "MEMBERS": {"n1": free_addresses(1)[0]}}
    with override_settings(GERAFT=given, ROOT_URLCONF=__name__):
        yield


@pytest.fixture
def counter(node: None) -> Iterator[None]:
    """The default database, with the table `counter` that has one row."""
    with database():
        with transaction.atomic():
            run("DROP TABLE IF EXISTS counter")
            run("CREATE TABLE counter (n INTEGER UNIQUE)")
            run("INSERT INTO counter VALUES (0)")
        connection.close()
        yield


def stored(sql: str, name: str = "default") -> list[Any]:
    """Run a statement on the cluster's database without Django, and return its rows."""
    direct = geraft.db.connect(store(), name, isolation_level=None)
    try:
        return direct.execute(sql).fetchall()
    finally:
        direct.close()


def test_management_commands_work_on_the_named_database(node: None, tmp_path: Path) -> None:
    with database(NAME="shop"):
        call_command("migrate", verbosity=0)
        call_command("makemigrations", check=True, verbosity=0)
        Session.objects.create(session_key="a", session_data="100%", expire_date="2030-01-02 03:04:05Z")
        assert stored("SELECT session_data FROM django_session", "shop") == [("100%",)]
        call_command("dumpdata", output=tmp_path / "all.json", verbosity=0)
        call_command("flush", interactive=False, verbosity=0)
        assert stored("SELECT * FROM django_session", "shop") == []
        call_command("loaddata", tmp_path / "all.json", verbosity=0)
        assert Session.objects.get(expire_date__year=2030, pk__regex="^a$").expire_date.minute == 4
        call_command("inspectdb", stdout=(source := io.StringIO()))
    assert "session_key = models.CharField(primary_key=True, max_length=40)" in source.getvalue()
    assert stored("SELECT name FROM sqlite_master WHERE name = 'django_session'") == []


@pytest.mark.parametrize("entry", [{}, {"NAME": "shop"}])
def test_name_can_not_be_opened_as_a_file(entry: dict[str, str]) -> None:
    with database(**entry):
        with pytest.raises(sqlite3.OperationalError, match="unable to open"):
            sqlite3.connect(connection.settings_dict["NAME"])
        with pytest.raises(OSError, match="geraft db export"):
            Path(connection.settings_dict["NAME"]).write_bytes(b"a restored backup")
        assert connection.settings_dict["TEST"]["NAME"] == ":memory:", "pytest-django would derive a file from NAME"


def test_migrate_waits_for_the_cluster_before_its_first_query(node: None) -> None:
    ask, failures = DatabaseLink.ask_for_version, [geraft.db.Unavailable("no leader")]

    def ask_after_a_failure(*arguments: Any) -> None:
        if failures:
            raise failures.pop()
        ask(*arguments)

    with database(NAME="late"), mock.patch.object(DatabaseLink, "ask_for_version", ask_after_a_failure):
        call_command("migrate", verbosity=0)
    assert stored("SELECT app FROM django_migrations", "late") == [("sessions",)]


def test_connection_that_was_never_opened_is_usable() -> None:
    with database():
        assert connection.is_usable()


def test_health_page_does_not_wait_for_a_writer(node: None) -> None:
    with database(ATOMIC_REQUESTS=True, OPTIONS={"timeout": 0.1}), closing(geraft.db.connect(store())) as writer:
        writer.execute("BEGIN IMMEDIATE")
        with override_settings(ROOT_URLCONF="geraft_django.urls"):
            assert Client().get("/").status_code == 200


def test_cursor_has_the_placeholders_and_types_of_django(counter: None) -> None:
    with connection.cursor() as cursor:
        cursor.executemany("INSERT INTO counter VALUES (%s)", ([n] for n in (1, 2)))
        cursor.executemany("INSERT INTO counter VALUES (%(n)s)", [{"n": 3}])
        cursor.executemany("INSERT INTO counter VALUES (%s)", [])
    assert run("SELECT sum(n) || '%%' FROM counter WHERE n > %(least)s", {"least": 1}) == [("5%",)]
    assert run('SELECT %s AS "at [datetime]"', [datetime(2030, 1, 2)]) == [(datetime(2030, 1, 2),)]
    with pytest.raises(IntegrityError):
        run("INSERT INTO counter VALUES (3)")


def add_one() -> None:
    with transaction.atomic():
        ((n,),) = run("SELECT n FROM counter")
        run("UPDATE counter SET n = %s", [n + 1])


def test_atomic_blocks_wait_for_their_turn(counter: None) -> None:
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(closing_connections, [add_one] * 20))
    assert stored("SELECT n FROM counter") == [(20,)]


def test_deferred_block_fails_if_another_commit_followed_its_read(counter: None) -> None:
    with database(OPTIONS={"transaction_mode": "deferred"}), transaction.atomic():
        run("SELECT n FROM counter")
        in_thread(add_one)
        with pytest.raises(OperationalError, match="database is locked"):
            run("UPDATE counter SET n = 100")
    assert stored("SELECT n FROM counter") == [(1,)]


def test_idle_block_is_rolled_back_for_the_next_writer(counter: None) -> None:
    with database(OPTIONS={"idle_seconds": 0.2}):
        with pytest.raises(OperationalError) as raised, transaction.atomic():
            run("UPDATE counter SET n = 100")
            in_thread(add_one)
        assert isinstance(raised.value.__cause__, geraft.db.TransactionAborted)
        assert run("SELECT n FROM counter") == [(1,)]


def test_persistent_connection_with_a_failed_transaction_is_replaced(counter: None) -> None:
    with database(AUTOCOMMIT=False, CONN_MAX_AGE=None, OPTIONS={"idle_seconds": 0.2}):
        run("UPDATE counter SET n = 100")
        in_thread(lambda: (run("UPDATE counter SET n = 1"), connection.commit()))
        with pytest.raises(OperationalError, match="idle"):
            connection.commit()
        assert get_by_wsgi("/read") == b"[1, 1, 1]"


def test_transaction_is_usable_after_a_wrong_statement(counter: None) -> None:
    with transaction.atomic():
        with pytest.raises(OperationalError):
            run("SELECT missing")
        assert connection.is_usable()


def test_features_can_be_patched_as_in_other_backends(counter: None) -> None:
    for name in ("supports_json_field", "supports_aggregate_order_by_clause"):
        with patch.object(connection.features, name, False):
            assert getattr(connection.features, name) is False
        assert getattr(connection.features, name) is True


def test_reads_and_checks_do_not_wait_for_a_writer(counter: None) -> None:
    with database(OPTIONS={"timeout": 0.2}), transaction.atomic():
        run("UPDATE counter SET n = 100")
        assert in_thread(lambda: (connection.features.supports_json_field, run("SELECT n FROM counter"))) == (
            True,
            [(0,)],
        )


# The deferred BEGIN, and read committed -------------------------------------------------------------------------------


class Count(models.Model):  # type: ignore[misc]
    id = models.AutoField(primary_key=True, db_column="rowid")
    n = models.IntegerField()

    class Meta:
        app_label = "not_installed"
        db_table = "counter"


@pytest.fixture
def read_committed(counter: None) -> Iterator[None]:
    with database(OPTIONS={**READ_COMMITTED, "timeout": 0.2}):
        yield


@contextmanager
def other_writer() -> Iterator[None]:
    with closing(geraft.db.connect(store(), timeout=0.2)) as writer:
        writer.execute("BEGIN IMMEDIATE")
        writer.execute("UPDATE counter SET n = n")
        yield


def is_lease_held() -> bool:
    with suppress(geraft.db.Locked), other_writer():
        return False
    return True


@pytest.mark.parametrize("level", ["serializable", "READ COMMITTED"])
def test_blocks_without_a_query_run_no_statement(counter: None, level: str) -> None:
    ran: list[str] = []
    with database(OPTIONS={"isolation_level": level, "timeout": 0.2}), other_writer():
        connection.ensure_connection()
        connection.connection.set_trace_callback(ran.append)
        with CaptureQueriesContext(connection) as logged, transaction.atomic(), transaction.atomic():
            transaction.on_commit(lambda: ran.append("hook"))
            assert connection.connection.in_transaction
        assert run("SELECT n FROM counter") == [(0,)]
        assert [query["sql"].split()[0] for query in logged] == ["BEGIN", "SAVEPOINT", "RELEASE", "COMMIT"]
    assert ran == ["hook", "SELECT n FROM counter"]


def test_queries_before_the_first_write_see_each_commit_and_hold_nothing(read_committed: None) -> None:
    with transaction.atomic(), transaction.atomic():
        for n in (1, 2):
            stored("UPDATE counter SET n = n + 1")
            assert Count.objects.get_or_create(id=1)[0].n == n
            assert run("/* a */ WITH c AS (SELECT n FROM counter) SELECT * FROM c") == [(n,)]
            assert Count.objects.explain() and str(Count.objects.select_for_update().query)
        stored("UPDATE counter SET n = n + 1")
        Count.objects.update(n=models.F("n") * 10)
        assert is_lease_held()
    assert stored("SELECT n FROM counter") == [(30,)]


@pytest.mark.parametrize("autocommit", [True, False])
@pytest.mark.parametrize(
    "write",
    [
        lambda cursor: cursor.execute("CREATE TABLE other (n)"),
        lambda cursor: cursor.execute("WITH c AS (SELECT 5) REPLACE INTO counter SELECT * FROM c"),
        lambda cursor: cursor.execute("/* SELECT */ delete FROM counter"),
        lambda cursor: cursor.execute("PRAGMA user_version = 5"),
        lambda cursor: cursor.executemany("INSERT INTO counter VALUES (%s)", [[5], [6]]),
        lambda cursor: cursor.connection.execute("INSERT INTO counter VALUES (?)", [5]),
        lambda cursor: Count.objects.select_for_update(nowait=True, of=["self"], no_key=True).get(),
        lambda cursor: Count.objects.filter(id__in=Count.objects.select_for_update(skip_locked=True)[:1]).exists(),
    ],
)
def test_first_write_takes_the_lease_and_is_rolled_back(
    read_committed: None, write: Callable[[Any], object], autocommit: bool
) -> None:
    cursor = connection.cursor()
    transaction.set_autocommit(autocommit)
    with transaction.atomic():
        run("SELECT n FROM counter")
        stored("UPDATE counter SET n = 1")
        write(cursor)
        assert is_lease_held()
        transaction.set_rollback(autocommit)
    transaction.rollback()
    assert stored("SELECT * FROM counter, pragma_user_version") == [(1, 0)]
    assert stored("SELECT * FROM sqlite_schema WHERE name = 'other'") == []


def test_earlier_cursor_of_the_driver_writes_within_the_block(counter: None) -> None:
    connection.ensure_connection()
    cursor = connection.connection.cursor()
    with transaction.atomic():
        cursor.execute("UPDATE counter SET n = ?", [5])
        transaction.set_rollback(True)
    assert stored("SELECT n FROM counter") == [(0,)]


def test_rollback_to_a_deferred_savepoint_undoes_later_writes(read_committed: None) -> None:
    hooks: list[str] = []
    with transaction.atomic():
        with transaction.atomic():
            transaction.on_commit(lambda: hooks.append("kept"))
        first = transaction.savepoint()
        transaction.savepoint()
        transaction.savepoint_rollback(first)
        with suppress(IntegrityError), transaction.atomic():
            transaction.on_commit(lambda: hooks.append("dropped"))
            assert not is_lease_held()
            Count.objects.create(n=1)
            Count.objects.create(n=1)
        assert Count.objects.count() == 1
        Count.objects.create(n=2)
        transaction.savepoint_rollback(first)
        Count.objects.create(n=3)
    assert (stored("SELECT n FROM counter"), hooks) == ([(0,), (3,)], ["kept"])


def test_write_after_a_timeout_is_still_within_the_block(read_committed: None) -> None:
    with transaction.atomic():
        with other_writer(), pytest.raises(OperationalError, match="locked"), transaction.atomic():
            Count.objects.create(n=1)
        Count.objects.create(n=2)
        transaction.set_rollback(True)
    assert stored("SELECT n FROM counter") == [(0,)]


def test_update_or_create_reads_with_the_lease(read_committed: None) -> None:
    assert connection.features.has_select_for_update
    Count.objects.update_or_create(id=1, defaults={"n": lambda: int(is_lease_held())})
    with other_writer():
        assert Count.objects.select_for_update().get().n == 1, "outside of a transaction it is a plain query"


def test_iterator_continues_after_the_first_write(read_committed: None) -> None:
    Count.objects.bulk_create(Count(n=n) for n in range(1, 500))
    with transaction.atomic():
        rows = Count.objects.order_by("id").iterator(chunk_size=10)
        next(rows)
        stored("INSERT INTO counter VALUES (500)")
        assert sum(row.delete()[0] for row in rows) == 499
    assert stored("SELECT n FROM counter") == [(0,), (500,)]


def test_migrations_run_with_read_committed_and_leave_foreign_keys_on(node: None) -> None:
    with database(NAME="committed", OPTIONS=READ_COMMITTED):
        call_command("migrate", verbosity=0)
        with transaction.atomic(), connection.constraint_checks_disabled():
            Session.objects.create(session_key="a", expire_date="2030-01-02 03:04:05Z")
        assert run("PRAGMA foreign_keys") == [(1,)]


def test_test_case_rolls_back_a_local_database_with_read_committed(tmp_path: Path) -> None:
    class Case(TestCase):  # type: ignore[misc]
        def runTest(self) -> None:
            Count.objects.update_or_create(n=1)

    with database(NAME=str(tmp_path / "test.sqlite3"), OPTIONS=READ_COMMITTED, **{options.PLAIN: True}):
        run("CREATE TABLE counter (n)")
        assert unittest.TestSuite([Case()]).run(unittest.TestResult()).wasSuccessful()
        assert run("SELECT * FROM counter") == []


def test_check_of_atomic_requests_recommends_read_committed() -> None:
    with database(ATOMIC_REQUESTS=True):
        (found,) = run_checks(tags=["geraft"])
    assert (found.id, '"isolation_level": "read committed"' in found.hint) == ("geraft.W008", True)
    with database(ATOMIC_REQUESTS=True, OPTIONS=READ_COMMITTED):
        assert run_checks(tags=["geraft"]) == []


# Requests -------------------------------------------------------------------------------------------------------------


def read_thrice(request: HttpRequest) -> HttpResponse:
    return HttpResponse(str([run("SELECT n FROM counter")[0][0] for _ in range(3)]))


def write(request: HttpRequest) -> HttpResponse:
    add_one()
    return HttpResponse()


def writing_middleware(get_response: Callable[[HttpRequest], HttpResponse]) -> Callable[[HttpRequest], HttpResponse]:
    return write


def fail_after_commit(request: HttpRequest) -> HttpResponse:
    add_one()
    connections["second"].cursor().execute("SELECT 1")
    raise geraft.db.Unavailable("no leader")


async def fail_after_commit_of_a_task(request: HttpRequest) -> HttpResponse:
    await asyncio.gather(sync_to_async(add_one)())
    raise geraft.db.Unavailable("no leader")


async def fail_after_commit_of_a_thread(request: HttpRequest) -> HttpResponse:
    await sync_to_async(closing_connections, thread_sensitive=False)(add_one)
    raise geraft.db.Unavailable("no leader")


def fail_after_commit_without_the_backend(request: HttpRequest) -> HttpResponse:
    with closing(geraft.db.connect(store(), isolation_level=None)) as direct:
        direct.execute("UPDATE counter SET n = n + 1")
    raise geraft.db.Unavailable("no leader")


def fail(request: HttpRequest) -> HttpResponse:
    raise geraft.db.Unavailable("no leader")


def committing_middleware(get_response: Callable[[HttpRequest], HttpResponse]) -> Callable[[HttpRequest], HttpResponse]:
    return lambda request: write(request) and get_response(request)


def keep_a_writer_waiting(request: HttpRequest) -> HttpResponse:
    run("UPDATE counter SET n = 1")
    with closing(geraft.db.connect(store(), timeout=1)) as other, suppress(geraft.db.Locked):
        other.execute("BEGIN IMMEDIATE")
    return HttpResponse("done")


urlpatterns = [
    path("slow", keep_a_writer_waiting),
    path("partly", fail_after_commit),
    path("task", fail_after_commit_of_a_task),
    path("thread", fail_after_commit_of_a_thread),
    path("direct", fail_after_commit_without_the_backend),
    path("fail", fail),
    path("read", read_thrice),
    path("write", write),
]


def get_by_wsgi(url: str) -> bytes:
    environment = {"PATH_INFO": url}
    setup_testing_defaults(environment)
    response = WSGIHandler()(environment, lambda *_: None)
    response.close()
    return bytes(response.content)


def get_by_asgi(url: str) -> bytes:
    async def get() -> bytes:
        server = ApplicationCommunicator(ASGIHandler(), {"type": "http", "method": "GET", "path": url})
        await server.send_input({"type": "http.request"})
        await server.receive_output(30)
        body: bytes = (await server.receive_output(30))["body"]
        await server.wait(30)
        return body

    return asyncio.run(get())


@pytest.mark.parametrize("get", [get_by_wsgi, get_by_asgi])
def test_slow_writer_names_its_request_and_line_without_the_middleware(
    counter: None, get: Callable[[str], bytes], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("geraft.db.slow_writers.SLOW_SECONDS", 0.2)
    with database(ATOMIC_REQUESTS=True), override_settings(MIDDLEWARE=[]):
        wait_until("the warning is logged", lambda: get("/slow") and "GET /slow in process" in caplog.text)
    assert f"took the write lease at {__file__}:" in caplog.text


@pytest.fixture
def questions(counter: None, monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Gets an item whenever a connection asks for the newest version."""
    asked: list[object] = []
    query = DatabaseLink._query

    def counting_query(link: DatabaseLink, *arguments: Any, **options: Any) -> Any:
        if not arguments and not options:
            asked.append(link)
        return query(link, *arguments, **options)

    monkeypatch.setattr(DatabaseLink, "_query", counting_query)
    monkeypatch.setattr("geraft.node.sole_voter_reader.SoleVoterReader.read", lambda _: None)  # as with several voters
    return asked


@pytest.mark.parametrize("get", [get_by_wsgi, get_by_asgi])
@pytest.mark.parametrize("has_middleware", [True, False])
def test_only_the_first_read_of_a_request_asks_with_the_consistency_request(
    questions: list[object], get: Callable[[str], bytes], has_middleware: bool
) -> None:
    with override_settings(GERAFT={**settings.GERAFT, "CONSISTENCY": "request"}), database():
        for n in (1, 2):
            add_one()
            questions.clear()
            with override_settings(MIDDLEWARE=settings.MIDDLEWARE if has_middleware else []):
                assert (get("/read"), len(questions)) == (str([n] * 3).encode(), 1)
        questions.clear()
        read_thrice(HttpRequest())
        assert len(questions) == 3, "outside of a request each read asks"


@pytest.mark.parametrize(("consistency", "count"), [("stale", 0), ("linearizable", 3), ("own_writes", 3)])
def test_each_read_asks_unless_the_consistency_is_stale(questions: list[object], consistency: str, count: int) -> None:
    with override_settings(GERAFT={**settings.GERAFT, "CONSISTENCY": consistency}), database():
        add_one()  # the restarted node has applied its log after this
        questions.clear()
        assert (get_by_wsgi("/read"), len(questions)) == (b"[1, 1, 1]", count)


def test_no_read_asks_under_a_read_lease(questions: list[object]) -> None:
    def request_asks_nothing() -> bool:
        questions.clear()
        assert get_by_wsgi("/read") == b"[1, 1, 1]"
        return not questions

    with override_settings(GERAFT={**settings.GERAFT, "CONSISTENCY": "lease"}), database():
        add_one()
        wait_until("the node has its lease", request_asks_nothing)


@pytest.mark.parametrize("others", [[], [f"{__name__}.writing_middleware"]])
def test_request_that_gets_no_turn_is_answered_with_503(counter: None, others: list[str]) -> None:
    with database(OPTIONS={"timeout": 0.2}), override_settings(MIDDLEWARE=[settings.MIDDLEWARE[0], *others]):
        with transaction.atomic():
            run("SELECT n FROM counter")
            answer = in_thread(lambda: Client(raise_request_exception=False).get("/write"))
        assert (answer.status_code, answer["Retry-After"]) == (503, "1")
        assert Client().get("/write").status_code == 200
    assert stored("SELECT n FROM counter") == [(1,)]


@pytest.mark.parametrize(("cause", "status"), [("no turn", 503), ("logout", 400)])
def test_failed_save_of_a_session_in_the_database_is_answered_by_its_cause(node: None, cause: str, status: int) -> None:
    def change_session(request: HttpRequest) -> HttpResponse:
        request.session["visits"] = 2
        if cause == "logout":
            Session.objects.all().delete()
        else:
            writer.execute("BEGIN IMMEDIATE")
        return HttpResponse()

    urls = type("Urls", (), {"urlpatterns": [path("", change_session)]})
    with (
        database(NAME="sessions", OPTIONS={"timeout": 0.2}),
        override_settings(SESSION_ENGINE="django.contrib.sessions.backends.db", ROOT_URLCONF=urls),
        closing(geraft.db.connect(store(), "sessions")) as writer,
    ):
        call_command("migrate", verbosity=0)
        client = Client(raise_request_exception=False)
        assert client.session.session_key
        assert client.get("/").status_code == status


@pytest.mark.parametrize(
    ("error", "status"), [(geraft.db.CommitUnknown("no answer"), 504), (sqlite3.OperationalError("a bug"), 500)]
)
def test_failed_commit_is_answered_by_its_class(
    counter: None, monkeypatch: pytest.MonkeyPatch, error: Exception, status: int
) -> None:
    def fail(self: object) -> None:
        raise error

    monkeypatch.setattr(geraft.db.Connection, "commit", fail)
    assert Client(raise_request_exception=False).get("/write").status_code == status


@pytest.mark.parametrize("get", [get_by_wsgi, get_by_asgi])
def test_request_remembers_its_commit_when_it_uses_another_database(
    counter: None, monkeypatch: pytest.MonkeyPatch, get: Callable[[str], bytes]
) -> None:
    monkeypatch.setitem(connections.settings, "second", dict(connection.settings_dict))
    try:
        assert json.loads(get("/partly"))["status"] == 409
    finally:
        connections["second"].close()
        del connections["second"]


@pytest.mark.parametrize("get", [get_by_wsgi, get_by_asgi])
@pytest.mark.parametrize("url", ["/task", "/thread", "/direct"])
def test_request_remembers_a_commit_from_anywhere_in_its_view(
    counter: None, get: Callable[[str], bytes], url: str
) -> None:
    assert [json.loads(get(each))["status"] for each in (url, "/fail")] == [409, 503]
    assert stored("SELECT n FROM counter") == [(1,)]


@pytest.mark.parametrize("get", [get_by_wsgi, get_by_asgi])
def test_request_remembers_the_commit_of_an_earlier_middleware(counter: None, get: Callable[[str], bytes]) -> None:
    with override_settings(MIDDLEWARE=[f"{__name__}.committing_middleware", settings.MIDDLEWARE[0]]):
        assert json.loads(get("/fail"))["status"] == 409


def test_log_of_queries_does_not_ask_the_leader(questions: list[object]) -> None:
    first = underlying()
    with CaptureQueriesContext(connection) as logged:
        questions.clear()
        run("UPDATE counter SET n = %s WHERE n != %s", [5, "it's"])
    assert (logged[0]["sql"], questions) == ("UPDATE counter SET n = 5 WHERE n != 'it''s'", [])
    connection.close()
    assert underlying() is first


def test_end_of_a_failed_request_does_not_ask_the_leader(questions: list[object]) -> None:
    with pytest.raises(OperationalError):
        run("SELECT missing")
    questions.clear()
    close_old_connections()
    assert questions == []


# Reuse of connections -------------------------------------------------------------------------------------------------


def underlying() -> Any:
    with connection.cursor() as cursor:
        return cursor._connection


def test_closed_connection_serves_another_thread_with_the_newest_data(counter: None) -> None:
    run("INSERT INTO counter VALUES (7), (8)")
    first, handle, unfinished = underlying(), connection.connection, connection.cursor()
    unfinished.execute("SELECT n FROM counter").fetchone()
    connection.close()
    stored("UPDATE counter SET n = n + 10")
    assert in_thread(lambda: (underlying() is first, run("SELECT max(n) FROM counter"))) == (True, [(18,)])
    with pytest.raises(ProgrammingError, match="closed"):
        unfinished.fetchone()
    with pytest.raises(sqlite3.ProgrammingError, match="closed"):
        handle.commit()


def test_open_connections_are_never_shared(counter: None) -> None:
    barrier = threading.Barrier(3, timeout=30)

    def hold() -> Any:
        held = underlying()
        barrier.wait()
        return held

    with ThreadPoolExecutor(3) as pool:
        assert len(set(pool.map(closing_connections, [hold] * 3))) == 3


@pytest.mark.parametrize(
    "change",
    [
        lambda: run("PRAGMA foreign_keys = OFF"),
        lambda: run("/* SELECT */ CREATE TEMP TABLE secrets (text)"),
        lambda: run("ATTACH ':memory:' AS other"),
        lambda: (run("BEGIN IMMEDIATE"), run("UPDATE counter SET n = 100")),
        lambda: connection.cursor().executescript("SELECT 1; PRAGMA foreign_keys = OFF"),
        lambda: connection.connection.create_function("secret", 0, str),
        lambda: connection.cursor().connection.execute("PRAGMA foreign_keys = OFF"),
        lambda: setattr(connection.connection, "text_factory", bytes),
    ],
)
def test_connection_with_state_is_not_used_again(counter: None, change: Callable[[], object]) -> None:
    first = underlying()
    change()
    connection.close()
    assert underlying() is not first
    assert run("SELECT n, 'text', foreign_keys FROM counter, pragma_foreign_keys") == [(0, "text", 1)]


def test_init_command_runs_for_each_connection(counter: None) -> None:
    with database(OPTIONS={"init_command": "PRAGMA cache_size = 77; CREATE TEMP TABLE notes (text);"}):
        for _ in range(2):
            assert (run("PRAGMA cache_size"), run("SELECT * FROM notes")) == ([(77,)], [])
            connection.close()
            run("INSERT INTO notes VALUES ('of one request')")
            connection.close()


# dbshell --------------------------------------------------------------------------------------------------------------


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_dbshell_commits_the_statements_of_its_arguments(counter: None, capsys: pytest.CaptureFixture[str]) -> None:
    call_command("dbshell", "UPDATE counter SET n = 5; SELECT n, 'a;\x1b[2J', NULL, x'00ff' FROM counter", ".tables")
    assert capsys.readouterr().out == "5|a;\\x1b[2J||X'00FF'\ncounter\n"
    assert stored("SELECT n FROM counter") == [(5,)]


def test_dbshell_runs_its_input(
    counter: None, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    script = """-- a comment
.schema counter
BEGIN;
CREATE TRIGGER twice AFTER INSERT ON counter BEGIN
  UPDATE counter SET n = n * 2;
END;
INSERT INTO counter VALUES (4); COMMIT;
SELECT '100%
.quit';
.quit
DELETE FROM counter;
"""
    monkeypatch.setattr("sys.stdin", io.StringIO(script))
    call_command("dbshell")
    assert capsys.readouterr().out == "CREATE TABLE counter (n INTEGER UNIQUE);\n100%\n.quit\n"
    assert stored("SELECT n FROM counter") == [(0,), (8,)]


@pytest.mark.parametrize(
    ("sql", "message"),
    [
        ("SELECT missing; DELETE FROM counter", "no such column: missing"),
        ("BEGIN; DELETE FROM counter", "rolled back: add COMMIT at the end"),
        (".dump", "there is no command '.dump'"),
    ],
)
def test_dbshell_fails_at_the_first_error(counter: None, sql: str, message: str) -> None:
    with pytest.raises(CommandError, match=message):
        call_command("dbshell", sql)
    assert stored("SELECT n FROM counter") == [(0,)]


def test_dbshell_continues_after_an_error_at_a_terminal(
    counter: None, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdin", Terminal("SELECT missing;\nSELECT n + 42\nFROM counter;\n"))
    call_command("dbshell")
    printed = capsys.readouterr()
    assert (printed.err, "> 42\n" in printed.out) == ("Error: no such column: missing\n", True)


# Wrong settings -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ({"NAME": Path("/srv/my site/db.sqlite3")}, "manage.py geraft db import '/srv/my site/db.sqlite3'"),
        ({"NAME": "db.sqlite3"}, "geraft db import db.sqlite3"),
        ({"NAME": "my shop"}, "must be 1 to 64 ASCII letters"),
        ({"NAME": 5}, "must be 1 to 64 ASCII letters"),
        ({"OPTIONS": {"timeuot": 5}}, "there is no 'timeuot'; there are transaction_mode, timeout"),
        ({"OPTIONS": {"timeout": "5"}}, "timeout must be a number of seconds"),
        ({"OPTIONS": {"idle_seconds": 0}}, "idle_seconds must be a number of seconds"),
        ({"OPTIONS": {"transaction_mode": "now"}}, "transaction_mode must be one of 'DEFERRED'"),
        ({"OPTIONS": {"isolation_level": "repeatable read"}}, "must be 'serializable' or 'read committed', not 'rep"),
        ({"OPTIONS": {**READ_COMMITTED, "transaction_mode": "deferred"}}, "Remove transaction_mode"),
        ({"OPTIONS": {**READ_COMMITTED, "transaction_mode": None}}, "Remove transaction_mode"),
        ({"OPTIONS": {"init_command": ["PRAGMA a"]}}, "init_command must be text"),
    ],
)
def test_wrong_entry_is_reported_by_the_checks_and_at_its_use(node: None, entry: dict[str, Any], message: str) -> None:
    with database(**entry):
        (found,) = run_checks(tags=["geraft"])
        with pytest.raises(ImproperlyConfigured) as raised:
            run("SELECT 1")
    assert (found.id, found.msg, message in found.msg) == ("geraft.E008", str(raised.value), True)


def test_app_without_structures_is_reported_by_the_checks_and_at_its_use(tmp_path: Path) -> None:
    given = {"DIRECTORY": tmp_path / "n1", "MEMBERS": {"n1": free_addresses(1)[0]}, "APP": "geraft.ReplicatedObject"}
    with override_settings(GERAFT=given, CACHES={}), database():
        (found,) = run_checks(tags=["geraft"])
        with pytest.raises(ImproperlyConfigured, match=r"class ReplicatedObject\(Structures\)") as raised:
            run("SELECT 1")
    assert (found.id, found.msg) == ("geraft.E009", str(raised.value))


def test_node_that_does_not_start_is_an_operational_error(node: None, tmp_path: Path) -> None:
    (tmp_path / "n1").write_text("no directory")
    with override_settings(GERAFT={**settings.GERAFT, "DIRECTORY": tmp_path / "n1"}), database():
        assert Client().get("/read").status_code == 503
        with pytest.warns(RuntimeWarning, match="the node of the database 'default' can't be opened"):
            call_command("makemigrations", check=True, verbosity=0)
