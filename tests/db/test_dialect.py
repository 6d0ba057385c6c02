"""Transactions, pool and migrations of the dialect for SQLAlchemy. One node for all tests, a database for each."""

from __future__ import annotations

import importlib
import itertools
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from alembic import command
from alembic.autogenerate import compare_metadata
from alembic.config import Config
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.exc import ArgumentError, IntegrityError, InvalidRequestError, OperationalError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session, declarative_base

import geraft
import geraft.db
from geraft.db import repeated_reads
from geraft.errors import ConfigError
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

MakeEngine = Callable[..., Engine]
NUMBERS = itertools.count()
Base = declarative_base()


class Account(Base):
    __tablename__ = "account"
    id = sa.Column(sa.Integer, primary_key=True)
    cents = sa.Column(sa.Integer, nullable=False)


class Card(Base):
    __tablename__ = "card"
    id = sa.Column(sa.Integer, primary_key=True)
    account_id = sa.Column(
        sa.ForeignKey("account.id", ondelete="CASCADE", deferrable=True, initially="DEFERRED"), nullable=False
    )


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Structures]:
    with geraft.open(tmp_path_factory.mktemp("n1"), Structures, members={"n1": free_addresses(1)[0]}) as opened:
        yield opened


@pytest.fixture
def make_engine(store: Structures) -> Iterator[MakeEngine]:
    """Makes engines for the database of this test, in which the accounts 1 and 2 have 100 cents."""
    name, engines = f"test{next(NUMBERS)}", []

    def make(query: str = "", scheme: str = "geraft", future: bool = True, **options: Any) -> Engine:
        url = f"{scheme}://?database={name}&{query}"
        engines.append(sa.create_engine(url, connect_args={"store": store}, future=future, **options))
        return engines[-1]

    with make().begin() as connection:
        Base.metadata.create_all(connection)
        connection.execute(sa.insert(Account), [{"id": 1, "cents": 100}, {"id": 2, "cents": 100}])
    yield make
    for engine in engines:
        engine.dispose()


@pytest.fixture
def engine(make_engine: MakeEngine) -> Engine:
    return make_engine()


def run(engine: Engine, sql: str) -> list[Any]:
    with engine.begin() as connection:
        result = connection.exec_driver_sql(sql)
        return list(result.scalars()) if result.returns_rows else []


def balances(engine: Engine) -> list[int]:
    return run(engine, "SELECT cents FROM account ORDER BY id")


def is_lease_free(make_engine: MakeEngine) -> bool:
    try:
        run(make_engine("timeout=0.3&transaction_mode=immediate"), "SELECT 1")
    except OperationalError as error:
        assert isinstance(error.orig, geraft.db.Locked)
        return False
    return True


def enforce_keys(engine: Engine) -> None:
    engine.dispose()
    sa.event.listen(engine, "connect", lambda connection, _: connection.execute("PRAGMA foreign_keys = ON"))


# Transactions


def test_reading_transaction_keeps_its_version_and_takes_no_lease(engine: Engine) -> None:
    with engine.connect() as reader:
        assert reader.scalar(sa.select(sa.func.sum(Account.cents))) == 200
        run(engine, "UPDATE account SET cents = 0")
        assert reader.scalar(sa.select(sa.func.sum(Account.cents))) == 200
        reader.commit()
        assert reader.scalar(sa.select(sa.func.sum(Account.cents))) == 0


@pytest.mark.skipif(sa.__version__.startswith("1."), reason="SQLAlchemy 1.4 does not tell a dialect of an async engine")
@pytest.mark.parametrize("scheme", ["geraft", "sqlite+geraft"])
def test_async_engine_is_refused_with_advice(scheme: str) -> None:
    with pytest.raises(InvalidRequestError, match=r"has no async engine\. Use create_engine.*asyncio\.to_thread"):
        create_async_engine(f"{scheme}:///srv/n1")


def test_rollback_undoes_ddl_and_released_savepoints(engine: Engine) -> None:
    with engine.connect() as connection:
        with connection.begin_nested():
            connection.exec_driver_sql("CREATE TABLE other (x)")
        connection.rollback()
    assert sa.inspect(engine).get_table_names() == ["account", "card"]


def test_write_after_an_unrelated_commit_succeeds(engine: Engine) -> None:
    with Session(engine) as session:
        account = session.get(Account, 1)
        assert session.scalars(sa.select(Account.id).order_by(Account.id)).first() == 1
        run(engine, "UPDATE account SET cents = 7 WHERE id = 2")
        account.cents += 1
        session.commit()
    assert balances(engine) == [101, 7]


def test_savepoint_and_executemany_outlast_repeated_reads(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.scalar(sa.select(Account.cents).filter_by(id=1))
        savepoint = connection.begin_nested()
        run(engine, "UPDATE account SET cents = 7 WHERE id = 2")
        connection.execute(sa.insert(Account), [{"id": 3, "cents": 3}, {"id": 4, "cents": 4}])
        assert connection.scalar(sa.select(sa.func.count(Account.id))) == 4
        savepoint.rollback()
        connection.execute(sa.insert(Account).values(id=5, cents=5))
    assert balances(engine) == [100, 7, 5]


@pytest.mark.parametrize(
    ("query", "change"),
    [
        ("SELECT cents FROM account WHERE id = 1", "UPDATE account SET cents = 7 WHERE id = 1"),
        ("SELECT id FROM account", "INSERT INTO account VALUES (3, 0)"),
        ("SELECT id FROM account WHERE id = 3", "INSERT INTO account VALUES (3, 0)"),
        ("SELECT id FROM account", "DELETE FROM account WHERE id = 2"),
        ("PRAGMA table_info(account)", "ALTER TABLE account ADD note"),
    ],
)
def test_write_after_a_conflicting_commit_fails(make_engine: MakeEngine, query: str, change: str) -> None:
    engine = make_engine()
    with engine.connect() as connection:
        connection.exec_driver_sql(query).all()
        run(engine, change)
        with pytest.raises(OperationalError) as caught:
            connection.exec_driver_sql("INSERT INTO card VALUES (1, 1)")
        assert isinstance(caught.value.orig, geraft.db.Locked)
        assert is_lease_free(make_engine)
        for go_on in (lambda: connection.exec_driver_sql("INSERT INTO card VALUES (1, 1)"), connection.commit):
            with pytest.raises(OperationalError, match="roll back before"):
                go_on()
        connection.rollback()
        connection.exec_driver_sql("INSERT INTO card VALUES (2, 1)")
        connection.commit()
    assert run(engine, "SELECT id FROM card") == [2]


def fail_a_query(connection: Connection) -> None:
    with pytest.raises(OperationalError):
        connection.exec_driver_sql("SELECT * FROM missing")


def change_a_temporary_table(connection: Connection) -> None:
    connection.exec_driver_sql("CREATE TEMP TABLE notes (x)")
    connection.commit()
    connection.exec_driver_sql("WITH one AS (SELECT 1) INSERT INTO notes SELECT * FROM one")


@pytest.mark.parametrize(
    "prepare",
    [
        fail_a_query,
        change_a_temporary_table,
        lambda connection: connection.exec_driver_sql("SELECT * FROM account"),
        lambda connection: connection.connection.cursor(geraft.db.Cursor).execute("SELECT * FROM account").fetchall(),
        lambda connection: [connection.scalar(sa.select(1)) for _ in range(repeated_reads.READS_MAX)],
    ],
    ids=["failed query", "temporary table", "rows left", "other cursor", "too many"],
)
def test_reads_that_cannot_be_repeated_fail_the_write(engine: Engine, prepare: Any) -> None:
    with engine.connect() as connection:
        connection.scalar(sa.select(1))
        kept = prepare(connection)
        connection.scalar(sa.select(Account.cents).filter_by(id=1))
        run(engine, "UPDATE account SET cents = 7 WHERE id = 2")
        with pytest.raises(OperationalError) as caught:
            connection.exec_driver_sql("INSERT INTO card VALUES (1, 1)")
        assert isinstance(caught.value.orig, geraft.db.Locked)
        del kept


def test_timeout_for_the_lease_leaves_the_transaction_open(make_engine: MakeEngine) -> None:
    with make_engine("timeout=0.3").begin() as waiter:
        waiter.scalar(sa.select(Account.cents))
        with make_engine("transaction_mode=immediate").begin(), pytest.raises(OperationalError, match="locked"):
            waiter.exec_driver_sql("UPDATE account SET cents = 1")
        waiter.exec_driver_sql("UPDATE account SET cents = 2")
    assert balances(make_engine()) == [2, 2]


def test_threads_that_select_for_update_neither_fail_nor_lose_updates(engine: Engine) -> None:
    def add(_: int) -> None:
        with Session(engine) as session, session.begin():
            session.get(Account, 2)
            session.get(Account, 1, with_for_update=True).cents += 1

    with ThreadPoolExecutor(6) as threads:
        list(threads.map(add, range(30)))
    assert balances(engine) == [130, 100]


def test_transaction_mode_lasts_for_one_transaction_of_a_session(make_engine: MakeEngine) -> None:
    with Session(make_engine()) as session:
        session.connection(execution_options={"transaction_mode": "IMMEDIATE"})
        assert not is_lease_free(make_engine)
        session.commit()
        session.get(Account, 1)
        assert is_lease_free(make_engine)


def test_failed_commit_releases_the_lease(make_engine: MakeEngine) -> None:
    engine = make_engine()
    enforce_keys(engine)
    with engine.connect() as connection:
        connection.execute(sa.insert(Card).values(account_id=99))
        with pytest.raises(IntegrityError):
            connection.commit()
        assert is_lease_free(make_engine)
    assert run(engine, "SELECT id FROM card") == []


def test_connection_returns_to_the_pool_without_its_transaction(make_engine: MakeEngine) -> None:
    raw = make_engine().raw_connection()
    raw.cursor().execute("UPDATE account SET cents = 0")
    raw.close()
    assert is_lease_free(make_engine)
    assert balances(make_engine()) == [100, 100]


def test_autocommit_commits_each_statement(engine: Engine) -> None:
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.exec_driver_sql("UPDATE account SET cents = 1")
        assert balances(engine) == [1, 1]
    with engine.connect() as connection:
        connection.exec_driver_sql("UPDATE account SET cents = 2")
    assert balances(engine) == [1, 1]


def test_listeners_that_emit_begin_for_pysqlite_keep_working(make_engine: MakeEngine) -> None:
    engine = make_engine()
    sa.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN IMMEDIATE"))
    with engine.begin():
        assert not is_lease_free(make_engine)


def test_first_statement_may_be_one_that_needs_no_transaction(engine: Engine) -> None:
    with engine.connect() as connection:
        connection.exec_driver_sql("VACUUM")
        connection.exec_driver_sql("PRAGMA foreign_keys = ON")
        connection.exec_driver_sql("DELETE FROM account")
        with pytest.raises(OperationalError, match="autocommit_block"):
            connection.exec_driver_sql("PRAGMA foreign_keys=OFF")
        assert connection.exec_driver_sql("PRAGMA foreign_keys").scalar() == 1
    assert balances(engine) == [100, 100]


# Connections


def test_closed_connection_is_replaced(make_engine: MakeEngine) -> None:
    engine = make_engine(pool_pre_ping=True)
    with engine.connect() as connection:
        closed = connection.connection.dbapi_connection
    closed.close()
    assert balances(engine) == [100, 100]


def test_connections_of_a_creator_lose_no_update(store: Structures) -> None:
    engine = sa.create_engine("geraft://", creator=lambda: geraft.db.connect(store, "created"), future=True)
    run(engine, "CREATE TABLE counter AS SELECT 0 AS n")
    with engine.connect() as connection:
        connection.exec_driver_sql("SELECT n FROM counter").all()
        run(engine, "UPDATE counter SET n = 1")
        with pytest.raises(sa.exc.OperationalError) as caught:
            connection.exec_driver_sql("UPDATE counter SET n = 1")
    assert isinstance(caught.value.orig, sqlite3.OperationalError)
    engine.dispose()


@pytest.mark.parametrize(
    "url",
    [
        "geraft://srv/shop/n1",
        "geraft://127.0.0.1:7001",
        "geraft:///n1?timeuot=1",
        "geraft:///n1?timeout=nan",
        "geraft:///n1?timeout=1&timeout=2",
        "geraft:///n1?transaction_mode=sometimes",
        "geraft:///n1?consistency=weak",
    ],
)
def test_invalid_url_is_refused_by_create_engine(url: str) -> None:
    with pytest.raises(ArgumentError):
        sa.create_engine(url)


# Alembic


def test_batch_operation_is_atomic_and_seen_by_autogenerate(engine: Engine) -> None:
    def differences(connection: Connection) -> list[Any]:
        return compare_metadata(MigrationContext.configure(connection), Base.metadata)

    enforce_keys(engine)
    run(engine, "INSERT INTO card VALUES (1, 1)")
    with engine.connect() as connection:
        connection.exec_driver_sql("PRAGMA foreign_keys = OFF")
        with Operations(MigrationContext.configure(connection)).batch_alter_table("account") as batch:
            batch.alter_column("cents", nullable=True)
        assert [change[0][0] for change in differences(connection)] == ["modify_nullable"]
        assert connection.scalar(sa.select(Card.id)) == 1
        connection.rollback()
        assert differences(connection) == []


ENVIRONMENT = """
from alembic import context
from geraft.db import migration_lock
with context.config.attributes["engine"].connect() as connection, migration_lock(connection):
    context.configure(connection, transactional_ddl=context.config.attributes["transactional_ddl"])
    with context.begin_transaction():
        context.run_migrations()
"""
MIGRATION = """
from alembic import op
revision, down_revision = {!r}, {!r}
def upgrade():
    op.execute(f"CREATE TABLE {{revision}} (x)")
    assert revision != "second", "the migration fails"
"""


@pytest.mark.parametrize(("transactional_ddl", "kept"), [(None, ["alembic_version", "first"]), (True, [])])
def test_failed_migration_leaves_nothing_behind(
    engine: Engine, tmp_path: Path, transactional_ddl: bool | None, kept: list[str]
) -> None:
    (tmp_path / "env.py").write_text(ENVIRONMENT)
    (tmp_path / "versions").mkdir()
    for revision, before in ("first", None), ("second", "first"):
        (tmp_path / "versions" / f"{revision}.py").write_text(MIGRATION.format(revision, before))
    config = Config(attributes={"engine": engine, "transactional_ddl": transactional_ddl})
    config.set_main_option("script_location", str(tmp_path))
    with pytest.raises(AssertionError, match="the migration fails"):
        command.upgrade(config, "head")
    assert sorted(set(sa.inspect(engine).get_table_names()) - Base.metadata.tables.keys()) == kept
    if kept:
        assert run(engine, "SELECT * FROM alembic_version") == ["first"]


def test_alembic_applies_each_migration_once_if_two_processes_start_together(tmp_path: Path) -> None:
    (tmp_path / "n1").mkdir()
    (tmp_path / "env.py").write_text(ENVIRONMENT)
    (tmp_path / "versions").mkdir()
    slow = MIGRATION.replace("    op.", "    import time; time.sleep(1)  # lets the other process plan\n    op.")
    (tmp_path / "versions" / "first.py").write_text(slow.format("first", None))
    upgrade = """
import sys, sqlalchemy, alembic.command, alembic.config
engine = sqlalchemy.create_engine(f"sqlite+geraft://{sys.argv[1]}/n1")
config = alembic.config.Config(attributes={"engine": engine, "transactional_ddl": None})
config.set_main_option("script_location", sys.argv[1])
alembic.command.upgrade(config, "head")
"""
    processes = [subprocess.Popen([sys.executable, "-c", upgrade, tmp_path]) for _ in range(2)]
    assert [process.wait(100) for process in processes] == [0, 0]


# sqlite+geraft://


@pytest.mark.parametrize("scheme", ["geraft", "sqlite+geraft"])
def test_listener_that_checks_the_class_turns_foreign_keys_on(make_engine: MakeEngine, scheme: str) -> None:
    engine = make_engine(scheme=scheme)

    @sa.event.listens_for(engine, "connect")
    def enforce(connection: Any, _: object) -> None:
        if isinstance(connection, sqlite3.Connection):
            connection.execute("PRAGMA foreign_keys = ON")

    with pytest.raises(IntegrityError):
        run(engine, "INSERT INTO card VALUES (1, 99)")


def test_reads_before_the_first_write_hold_nothing_and_see_each_commit(make_engine: MakeEngine) -> None:
    engine = make_engine("", "sqlite+geraft")
    assert (engine.url.get_backend_name(), engine.name) == ("sqlite", "sqlite")
    with Session(engine) as session:
        account = session.get(Account, 1)
        assert not session.connection().connection.dbapi_connection.in_transaction
        run(make_engine(), "UPDATE account SET cents = 5")
        assert session.scalar(sa.select(sa.func.sum(Account.cents))) == 10
        account.cents = 7
        session.commit()
    assert balances(make_engine()) == [7, 5]


def test_writes_of_a_session_are_one_transaction(make_engine: MakeEngine) -> None:
    with Session(make_engine(scheme="sqlite+geraft")) as session:
        session.execute(sa.update(Account).values(cents=1))
        with session.begin_nested():
            session.add(Account(id=3, cents=3))
        assert not is_lease_free(make_engine)
    assert balances(make_engine()) == [100, 100]


@pytest.mark.parametrize("style", ["write", "lock", "savepoint", "open result", "immediate"])
def test_concurrent_sessions_never_fail_for_contention(make_engine: MakeEngine, style: str) -> None:
    engine = make_engine("transaction_mode=immediate" * (style == "immediate"), "sqlite+geraft")
    many = sa.text("WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 999) SELECT i FROM n, account")

    def deposit(_: int) -> None:
        with Session(engine) as session, session.begin(), ExitStack() as stack:
            if style == "savepoint":
                stack.enter_context(session.begin_nested())
            if style == "open result":
                stack.enter_context(closing(session.execute(many))).fetchone()
            account = session.get(Account, 1, with_for_update=style == "lock")
            account.cents = (Account.cents if style in ("write", "open result") else account.cents) + 1

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(deposit, range(24)))
    assert balances(engine) == [124, 100]


# SQLAlchemy 1.4


@pytest.fixture(params=["geraft", "sqlite+geraft"])
def legacy_engine(make_engine: MakeEngine, request: pytest.FixtureRequest) -> Engine:
    """An engine without future=True, as Flask-SQLAlchemy 2 makes it."""
    if not sa.__version__.startswith("1."):
        pytest.skip("needs SQLAlchemy 1.4, which make test-lowest installs")
    return make_engine(scheme=request.param, future=False)


def test_legacy_statements_outside_begin_commit_at_once(legacy_engine: Engine, engine: Engine) -> None:
    with legacy_engine.connect() as connection, geraft.db.migration_lock(connection):
        assert not sa.inspect(connection).has_table("other")
        connection.execute("CREATE TABLE other (x)")
        assert sa.inspect(engine).has_table("other")
        connection.execute("INSERT INTO account VALUES (?, ?)", [(3, 3), (4, 4)])
        with pytest.raises(IntegrityError):
            connection.execute("INSERT INTO account VALUES (?, ?)", [(5, 5), (1, 1)])
        assert balances(engine) == [100, 100, 3, 4]
        run(engine, "UPDATE account SET cents = 1")
        assert connection.scalar("SELECT sum(cents) FROM account") == 4


def test_legacy_select_for_update_holds_the_lease_until_the_write(
    legacy_engine: Engine, make_engine: MakeEngine
) -> None:
    with legacy_engine.connect() as connection:
        connection.scalar(sa.select(Account.cents).with_for_update())
        assert not is_lease_free(make_engine)
        connection.execute(sa.update(Account).values(cents=1))
        assert is_lease_free(make_engine)
    legacy_engine.scalar(sa.select(Account.cents).with_for_update())
    assert is_lease_free(make_engine)


def test_legacy_session_rolls_back_a_released_savepoint(legacy_engine: Engine) -> None:
    with legacy_engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.execute(sa.update(Account).values(cents=1))
    with Session(legacy_engine) as session:
        session.query(Account).update({"cents": 2})
        with session.begin_nested():
            session.add(Account(id=3, cents=3))
    assert balances(legacy_engine) == [1, 1]


def test_legacy_sessions_that_select_for_update_lose_no_update(legacy_engine: Engine) -> None:
    def add(_: int) -> None:
        with Session(legacy_engine) as session:
            session.query(Account).filter_by(id=1).with_for_update().one().cents += 1
            session.commit()

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(add, range(12)))
    assert balances(legacy_engine) == [112, 100]


@pytest.mark.parametrize("version", ["1.3.24", "1.4.0b1", "1.4.44"])
def test_unsupported_sqlalchemy_is_rejected(version: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sa, "__version__", version)
    monkeypatch.setitem(sys.modules, "sqlalchemy.engine.characteristics", None)
    monkeypatch.delitem(sys.modules, "geraft.db.dialect", raising=False)
    with pytest.raises(ConfigError, match=f"or later, but {version} is installed"):
        importlib.import_module("geraft.db.dialect")
