"""Guards of geraft.db that only a rare fault reaches. Each test fails if its guard is removed."""

from __future__ import annotations

import math
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import apsw
import pytest
from test_db_statements import ENDLESS, commit_while_it_waits
from test_db_transactions import lose_lease, rows, status

import geraft.db
from geraft.calls.web_requests import request_block
from geraft.common.time_limits import time_limits
from geraft.db import CommitUnknown, Connection, Locked, TransactionAborted, Unavailable, spill
from geraft.db.keeper import Keeper
from geraft.db.repeated_reads import RepeatingConnection
from geraft.db.state import READY
from geraft.db.vfs import AttachedJournal, DatabaseFile
from geraft.db.write_lease import IN_LOG, IN_MEMORY, WAITING, WriteLease
from geraft.errors import NoLeader, OutcomeUnknown
from geraft.pages.commands import NO_TOKEN, Kind, QueuePlace, Reply, decode_request, encode_request
from geraft.pages.deltas import EMPTY_PAGE
from geraft.pb import geraft_pb2 as pb
from geraft.watches.notifications import wait_for

Connect = Callable[..., Connection]
WRITE = "BEGIN; UPDATE t SET v = 1"
WRITE_MANY_PAGES = "PRAGMA cache_size = 1; BEGIN; UPDATE t SET v = 1; INSERT INTO t VALUES (2, randomblob(1e5))"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning"),  # errors of the VFS
]


@pytest.fixture(autouse=True)
def keeper_is_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the keeper from releasing a lease that a connection should have released."""
    monkeypatch.setattr(Keeper, "_start", lambda _: None)


def interrupt(target: object, method: str) -> Any:
    return patch.object(target, method, side_effect=KeyboardInterrupt)


def end_as_idle(connection: Connection) -> bool:
    connection._used_at = -math.inf
    return connection._end_if_idle()


def holds_version(connection: Connection) -> bool:
    """Return whether the connection reads from the page store, whose deleted files keep their space meanwhile."""
    return connection._file._stored is not None


# Reading


@pytest.mark.parametrize(
    "sql",
    ["SELECT 1", "PRAGMA table_info(added)", "DROP TABLE IF EXISTS added", "WITH a AS (SELECT 1) SELECT * FROM b"],
)
@pytest.mark.usefixtures("asking_reads")
def test_failed_question_fails_the_statement_and_is_repeated_only_by_the_next(connect: Connect, sql: str) -> None:
    connection = connect(consistency="request")
    rows(connection)
    with request_block(), patch.object(connection._link, "_query", side_effect=NoLeader("no leader")) as query:
        for _ in range(2):
            with pytest.raises(Unavailable):
                connection.execute(sql)
    assert query.call_count == 2


def test_late_answer_does_not_lower_the_version(store: Any, name: str, connect: Connect) -> None:
    connection, answer = connect(), store.node.read(encode_request(Kind.QUERY, name, NO_TOKEN))
    connection.execute("UPDATE t SET v = 1")
    assert connection._link._take(answer).version < connection._link.seen_version


def test_reader_waits_for_a_lost_version_only_until_the_cluster_is_restored(connect: Connect) -> None:
    connection = connect(consistency="stale")
    generation, version, entry_index = connection._link._seen
    connection._link._seen = generation, version + 1, entry_index
    with patch.object(time_limits, "call_catch_up_seconds", 0), pytest.raises(Unavailable, match="has not reached"):
        rows(connection)
    decode = Reply.decode
    with patch.object(Reply, "decode", lambda answer: decode(answer)._replace(generation=generation + 1)):
        assert rows(connection) == [(1, 0)]


def test_replaced_page_store_may_have_another_schema_with_the_same_cookie(
    store: Any, name: str, connect: Connect
) -> None:
    connection = connect()
    rows(connection)
    with closing(geraft.db.connect(store, f"{name}-other")) as other:
        other.executescript("CREATE TABLE t (v, id); INSERT INTO t VALUES (5, 6)")
    connection._file._prefix += "-other"
    assert rows(connection, "SELECT id, v FROM t") == [(6, 5)]


def test_connection_holds_no_version_between_statements_or_while_it_waits_for_the_lease(connect: Connect) -> None:
    connection = connect()
    rows(connection)
    held, acquire = [holds_version(connection)], connection._link.acquire

    def note_and_acquire(*arguments: Any) -> Reply:
        held.append(holds_version(connection))
        return acquire(*arguments)

    with patch.object(connection._link, "acquire", note_and_acquire):
        connection.execute("CREATE TABLE u (x)")
    assert held == [False, False]


def test_file_refuses_sqlite_outside_of_a_transaction(connect: Connect) -> None:
    file = connect()._file
    for call in (
        lambda: file.xRead(len(EMPTY_PAGE), 0),
        lambda: file.xWrite(EMPTY_PAGE, 0),
        lambda: file.xLock(apsw.SQLITE_LOCK_RESERVED),
    ):
        with pytest.raises(apsw.IOError):
            call()


def test_replicated_database_cannot_be_attached(connect: Connect) -> None:
    with pytest.raises(sqlite3.OperationalError):
        connect().execute("ATTACH ? AS other", (connect()._file.path,))


# The lease


def test_outdated_transaction_fails_without_waiting_for_the_lease(connect: Connect) -> None:
    late = connect(timeout=0)
    late.executescript("BEGIN; SELECT * FROM t")
    connect().executescript("UPDATE t SET v = 1; BEGIN IMMEDIATE")
    with pytest.raises(Locked) as raised:
        late.execute("DELETE FROM t")
    assert raised.value.is_outdated


def test_writer_without_a_timeout_releases_the_lease_of_a_newer_version(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection = connect(timeout=0)
    commit_while_it_waits(connection, connect(), monkeypatch)
    with pytest.raises(Locked):
        connection.execute("CREATE TABLE u (x)")
    connect(timeout=0).execute("BEGIN IMMEDIATE")


def test_writer_that_has_lost_its_place_in_the_log_queues_again(connect: Connect) -> None:
    link = connect()._link
    held, waiting = WriteLease(link.name), WriteLease(link.name)
    link._acquire_in_log(held, 0)

    def lose_place_and_wait(*arguments: Any, **options: Any) -> Any:
        link._write(Kind.RELEASE, waiting)
        link.release(held)
        return wait_for(*arguments, **options)

    with patch("geraft.db.link.wait_for", side_effect=lose_place_and_wait) as wait:
        assert link._acquire_in_log(waiting, 60).place is QueuePlace.HOLDER
    wait.assert_called_once()
    link.release(waiting)


@pytest.mark.parametrize("is_logged", [False, True])
@pytest.mark.parametrize("ending", ["interrupted close", "idle"])
def test_keeper_renews_and_releases_a_lease_although_its_calls_fail(
    connect: Connect, ending: str, is_logged: bool
) -> None:
    connection, (send, commit, tell) = connect(), (Mock(side_effect=NoLeader("")) for _ in range(3))
    connection.executescript(WRITE)
    keeper, lease = Keeper(send, commit, tell, Mock()), connection._lease
    lease.location = IN_LOG if is_logged else IN_MEMORY
    keeper.keep(lease, connection)
    for _ in range(2):  # as the holder, and as a waiting writer
        lease.renewed_at = -math.inf
        keeper._tick()
        lease.phase = WAITING
    if ending == "idle":
        end_as_idle(connection)
    else:
        with interrupt(connection, "_close"), pytest.raises(KeyboardInterrupt):
            connection.close()
    keeper._tick()
    kinds = [decode_request(call.args[0][0]).kind for call in send.call_args_list]
    actions = [call.args[1] for call in tell.call_args_list]
    if is_logged:
        assert (commit.call_count, kinds, actions) == (1, [Kind.RENEW, Kind.RELEASE], [])
    else:
        assert (commit.call_count, kinds, actions) == (0, [], [pb.LEASE_ACTION_RENEW, pb.LEASE_ACTION_RELEASE])


def test_renewal_that_arrives_after_the_end_of_its_lease_is_taken_back(connect: Connect) -> None:
    connection = connect()
    connection.execute("BEGIN IMMEDIATE")
    keeper, tell = connection._link.keeper, connection._link._send_lease_call
    connection._lease.renewed_at = -math.inf
    with patch.object(keeper, "_send_lease_call", lambda *arguments: (connection.rollback(), tell(*arguments))):
        keeper._tick()
    keeper._tick()
    connect(timeout=0).execute("BEGIN IMMEDIATE")


def test_lease_whose_answer_is_lost_is_released_although_the_transaction_goes_on(connect: Connect) -> None:
    connection = connect()
    connection.executescript("BEGIN; SELECT * FROM t")
    with patch("geraft.db.link.Grant", side_effect=Unavailable("no answer")), pytest.raises(Unavailable):
        connection.execute("DELETE FROM t")
    connection._link.keeper._tick()
    connect(timeout=0).execute("BEGIN IMMEDIATE")


def test_function_cannot_take_the_lease(connect: Connect) -> None:
    connection = connect()
    connection.create_function("write", 0, lambda: connection.execute("DELETE FROM t").rowcount)
    with pytest.raises(sqlite3.OperationalError) as raised:
        connection.execute("SELECT write()")
    assert "only after BEGIN IMMEDIATE" in str(raised.value.__cause__)


def test_forked_child_uses_neither_the_keeper_nor_the_temporary_file_of_its_parent(connect: Connect) -> None:
    connection = connect()
    parent_link, file = connection._link, spill.SpillFile(connection._file.spill_directory)
    parent_link.generation = file._generation = -1  # as after a fork
    rows(connection)
    assert connection._link.keeper is not parent_link.keeper
    with pytest.raises(OSError, match="parent process"):
        file.write(EMPTY_PAGE, 0)


# Commits


@pytest.mark.parametrize("error", [OutcomeUnknown("no answer"), KeyboardInterrupt()], ids=repr)
def test_commit_without_an_answer_is_never_reported_as_aborted(connect: Connect, error: BaseException) -> None:
    connection = connect()
    connection.executescript(WRITE)
    with patch.object(connection._link, "_take", side_effect=error), pytest.raises((CommitUnknown, KeyboardInterrupt)):
        connection.commit()
    with pytest.raises(CommitUnknown):
        connection.commit()
    assert rows(connect()) == [(1, 1)]


def test_commit_without_a_sync_fails_and_leaves_no_schema_behind(connect: Connect) -> None:
    connection = connect()
    with patch.object(DatabaseFile, "xFileControl", return_value=False), pytest.raises(TransactionAborted):
        connection.execute("CREATE TABLE u (lost)")
    connect(timeout=0).execute("CREATE TABLE u AS SELECT 5 AS kept")
    assert rows(connection, "SELECT kept FROM u") == [(5,)]


def test_connection_is_ready_after_a_statement_that_commits_and_raises(connect: Connect) -> None:
    connection = connect()
    with pytest.raises(sqlite3.IntegrityError):
        connection.execute("INSERT OR FAIL INTO t VALUES (2, 0), (1, 0)")
    assert connection._state is READY


def test_ordinary_error_of_an_attached_file_does_not_hide_the_commit(connect: Connect, tmp_path: Path) -> None:
    connection = connect()
    connection.execute("ATTACH ? AS other", (str(tmp_path / "other.db"),))
    connection.executescript(f"{WRITE}; CREATE TABLE other.beside (x)")
    with patch.object(AttachedJournal, "xSync", side_effect=apsw.CantOpenError), pytest.raises(CommitUnknown):
        connection.commit()


@pytest.fixture
def staging(connect: Connect) -> Connection:
    """A connection whose open transaction needs several STAGE commands."""
    connection = connect()
    connection._link._pages_per_command, connection._on_progress = 10, Mock()
    connection.executescript(WRITE_MANY_PAGES)
    return connection


def test_large_transaction_takes_its_expired_lease_again(store: Any, connect: Connect, staging: Connection) -> None:
    lose_lease(staging)
    staging.commit()
    assert rows(connect(), "SELECT id FROM t") == [(1,), (2,)]


def test_outdated_large_transaction_stages_no_page(store: Any, connect: Connect, staging: Connection) -> None:
    lose_lease(staging)
    connect().execute("UPDATE t SET v = 2")
    with pytest.raises(TransactionAborted):
        staging.commit()
    assert (staging._on_progress.call_count, rows(connect())) == (0, [(1, 2)])


def test_staging_stops_when_the_lease_is_lost(store: Any, connect: Connect, staging: Connection) -> None:
    staging._on_progress.side_effect = lambda *_: lose_lease(staging)
    with pytest.raises(TransactionAborted):
        staging.commit()
    assert (staging._on_progress.call_count, rows(connect())) == (1, [(1, 0)])


@pytest.mark.parametrize("memory_bytes", [0, spill.MEMORY_BYTES_MAX])
def test_pages_beyond_the_end_of_the_file_are_not_committed(
    store: Any, name: str, connect: Connect, memory_bytes: int
) -> None:
    with patch.object(spill, "MEMORY_BYTES_MAX", memory_bytes):
        connect().executescript(f"PRAGMA auto_vacuum = FULL; VACUUM; {WRITE_MANY_PAGES}; DELETE FROM t; COMMIT")
    assert (rows(connect()), rows(connect(), "PRAGMA integrity_check")) == ([], [("ok",)])
    assert rows(connect(), "PRAGMA page_count") == [(status(store, name).size_bytes // len(EMPTY_PAGE),)]


# Transactions that end early


def test_rollback_of_written_pages_makes_no_version(staging: Connection) -> None:
    version = staging._link.seen_version
    staging.rollback()
    assert (rows(staging), staging._link.seen_version) == ([(1, 0)], version)


def test_close_releases_the_lease(connect: Connect, staging: Connection) -> None:
    staging.close()
    connect(timeout=0).execute("BEGIN IMMEDIATE")


def test_interrupted_statement_releases_the_lease_and_ends_open_results(connect: Connect, staging: Connection) -> None:
    result = staging.execute(ENDLESS)
    with interrupt(staging, "_finish"), pytest.raises(KeyboardInterrupt):
        rows(staging)
    connect(timeout=0).execute("BEGIN IMMEDIATE")
    with pytest.raises(TransactionAborted):
        result.fetchmany(1000)


def test_interrupted_rollback_needs_no_second_one(staging: Connection) -> None:
    with interrupt(staging, "_start"), interrupt(staging, "_clean_up"), pytest.raises(KeyboardInterrupt):
        staging.rollback()
    assert (staging.in_transaction, rows(staging)) == (False, [(1, 0)])


@pytest.mark.usefixtures("asking_reads")
def test_error_of_an_interrupted_statement_does_not_reach_the_next_one(connect: Connect) -> None:
    connection = connect()
    with (
        patch.object(connection._link, "_query", side_effect=NoLeader("no leader")),
        interrupt(connection._file, "take_error"),
        pytest.raises(KeyboardInterrupt),
    ):
        connection.execute("CREATE TABLE u (x)")
    assert rows(connection) == [(1, 0)]


def test_rest_of_a_transaction_does_not_commit_alone_after_the_database_was_full(connect: Connect) -> None:
    connection = connect()
    connection.executescript(f"PRAGMA max_page_count = 5; {WRITE}")
    with pytest.raises(sqlite3.OperationalError, match="full"):
        connection.execute("INSERT INTO t VALUES (2, zeroblob(1e5))")
    with pytest.raises(TransactionAborted):
        connection.execute("INSERT INTO t VALUES (3, 0)")


@pytest.mark.parametrize("ending", ["rollback", "close"])
def test_idle_transaction_releases_its_version_and_ends_without_restoring_pages(
    staging: Connection, ending: str
) -> None:
    assert (end_as_idle(staging), holds_version(staging)) == (True, False)
    getattr(staging, ending)()


def test_transaction_is_not_idle_during_a_statement(staging: Connection) -> None:
    staging.create_function("end_as_idle", 0, lambda: end_as_idle(staging))
    assert rows(staging, "SELECT end_as_idle()") == [(False,)]
    with patch.object(staging, "_is_idle", side_effect=[True, False]):  # a statement runs between the two checks
        assert not staging._end_if_idle()


# Repeated reads


def test_repeated_read_has_its_original_parameters(connect: Connect) -> None:
    connection, parameters = connect(factory=RepeatingConnection), [0]
    connection.execute("BEGIN")
    assert connection.execute("SELECT count(*) FROM t WHERE v = ?", parameters).fetchall() == [(1,)]
    connect().execute("UPDATE t SET v = 1")
    parameters[0] = 1
    with pytest.raises(Locked, match="has changed what"):
        connection.execute("DELETE FROM t")


def test_read_whose_rows_were_not_recorded_is_not_repeated(connect: Connect) -> None:
    connection = connect(factory=RepeatingConnection)
    connection.execute("BEGIN")
    with closing(connection.cursor()) as cursor:
        cursor.row_factory = lambda *_: object()  # such a row has no hash
        cursor.execute("SELECT v FROM t").fetchall()
    connect().execute("UPDATE t SET v = 1")
    with pytest.raises(Locked):
        connection.execute("DELETE FROM t")


def test_restarted_statement_obeys_the_authorizer_and_leaves_it_in_place(connect: Connect) -> None:
    def hide_v(action: int, table: str, column: str, *_: object) -> int:
        return sqlite3.SQLITE_IGNORE if (action, column) == (sqlite3.SQLITE_READ, "v") else sqlite3.SQLITE_OK

    connection = connect()
    connection.set_authorizer(hide_v)
    connection.execute("UPDATE t SET v = 1")
    connection._file.lineage = b"earlier"  # as if the page store were replaced
    assert rows(connection, "INSERT INTO t SELECT 2, v FROM t RETURNING id") == [(2,)]
    assert (rows(connection, "SELECT changes()"), rows(connect())) == ([(1,)], [(1, 1), (2, None)])
