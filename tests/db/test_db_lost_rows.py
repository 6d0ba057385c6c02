"""However a transaction with `overlap` ends, the program gets TransactionAborted if it has read a lost row."""

from __future__ import annotations

import gc
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any
from unittest.mock import patch

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session, declarative_base
from test_db_transactions import rows
from undurable_commits import undurable_until_awaited

from geraft.db import Connection, TransactionAborted

pytestmark = pytest.mark.slow

Connect = Callable[..., Connection]
INSERT = "INSERT INTO t VALUES (2, 0)"


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("options", [{}, {"isolation_level": ""}, {"autocommit": False}], ids=str)
@pytest.mark.parametrize("closes", [False, True])
def test_rule_29_block_reports_a_duplicate_only_of_a_durable_row(
    connect: Connect, options: dict[str, Any], closes: bool, is_lost: bool
) -> None:
    connection = connect(overlap=True, **options)
    with (
        undurable_until_awaited(connect(), INSERT, is_lost=is_lost),
        pytest.raises(TransactionAborted if is_lost else sqlite3.IntegrityError, match=r"overlap|UNIQUE"),
        closing(connection) if closes else connection,
    ):
        connection.execute(INSERT)
    if closes:
        connection = connect(**options)
    assert connection.in_transaction is ("autocommit" in options)
    with connection:
        connection.execute("UPDATE t SET v = 1")
    assert rows(connect()) == [(1, 1), (2, 1)][: 2 - is_lost]


@pytest.mark.parametrize("end", [Connection.rollback, Connection.close, Connection.commit])
def test_rule_29_end_of_an_idle_transaction_raises_once(connect: Connect, end: Callable[[Connection], None]) -> None:
    connection = connect(overlap=True)
    with undurable_until_awaited(connect(), INSERT, is_lost=True):
        connection.executescript("BEGIN IMMEDIATE; SAVEPOINT s")
        assert rows(connection) == [(1, 0), (2, 0)]
    with patch.object(connection, "_is_idle"):
        assert connection._end_if_idle()
    with suppress(TransactionAborted):  # as in a nested atomic() of Django
        connection.execute("ROLLBACK TO s")
    with pytest.raises(TransactionAborted, match="idle"):
        end(connection)
    if end is not Connection.close:
        connection.rollback()
        assert rows(connection) == [(1, 0)]


# SQLAlchemy


class Row(declarative_base()):
    __tablename__ = "t"
    id = sa.Column(sa.Integer, primary_key=True)


def engine_block(session: Session) -> None:
    with session.bind.begin() as connection:
        connection.exec_driver_sql(INSERT)


def closed_connection(session: Session) -> None:
    with session.bind.connect() as connection:
        connection.exec_driver_sql(INSERT)


def autocommit(session: Session) -> None:
    with session.bind.connect() as connection:
        connection.execution_options(isolation_level="AUTOCOMMIT").exec_driver_sql(INSERT)


def session_block(session: Session) -> None:
    with session.begin():
        session.add(Row(id=2))


def nested_block(session: Session) -> None:
    with session.begin(), session.begin_nested():
        session.add(Row(id=2))


def flush(session: Session) -> None:
    session.add(Row(id=2))
    session.flush()


def rollback(session: Session) -> None:
    try:
        session.execute(sa.text(INSERT))
    finally:
        session.rollback()


def closed_session(session: Session) -> None:
    with session:
        session.execute(sa.text(INSERT))


def deferred_constraint(session: Session) -> None:
    session.execute(sa.text("DELETE FROM t"))
    session.commit()


WAYS = [engine_block, closed_connection, autocommit, session_block, nested_block, flush, rollback, closed_session]


@pytest.mark.parametrize(("scheme", "is_lost"), [("sqlite+geraft", False), ("sqlite+geraft", True), ("geraft", True)])
@pytest.mark.parametrize("violate", [*WAYS, deferred_constraint])
def test_rule_29_sqlalchemy_reports_a_violation_only_by_a_durable_row(
    store: Any, name: str, connect: Connect, scheme: str, violate: Callable[[Session], None], is_lost: bool
) -> None:
    connect().execute("CREATE TABLE child (id REFERENCES t DEFERRABLE INITIALLY DEFERRED)")
    engine = sa.create_engine(f"{scheme}://?overlap=true&database={name}", connect_args={"store": store})
    sa.event.listen(engine, "connect", lambda connection, _: connection.execute("PRAGMA foreign_keys = ON"))
    with Session(engine) as session:
        with (
            undurable_until_awaited(connect(), f"{INSERT}; INSERT INTO child VALUES (2)", is_lost=is_lost),
            pytest.raises(sa.exc.DBAPIError) as raised,
        ):
            violate(session)
        assert type(raised.value.orig) is (TransactionAborted if is_lost else sqlite3.IntegrityError)
        session.rollback()
        session.execute(sa.text("UPDATE t SET v = 1"))
        session.commit()
    assert rows(connect()) == [(1, 1), (2, 1)][: 2 - is_lost]
    del raised
    if engine.pool.checkedout():  # after an error in close(), SQLAlchemy leaves the connection to the collector
        gc.collect()
    assert engine.pool.checkedout() == 0
    engine.dispose()
