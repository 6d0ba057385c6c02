"""With `overlap`, a program gets an OperationalError if its transaction has read a lost commit."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext, suppress
from typing import Any

import pytest

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")
pytest.importorskip("apsw", reason="make .venv/dev installs it")

from django.db import (
    IntegrityError,
    OperationalError,
    connection,
    models,
    transaction,
)
from django.test import Client, override_settings
from django.urls import path
from geraft_django import store
from test_django_db import READ_COMMITTED, add_one, database, run, stored
from undurable_commits import undurable_until_awaited

import geraft.db
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow  # the first test starts a node

urlpatterns = [path("insert", lambda request: insert())]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    given = {"DIRECTORY": tmp_path_factory.mktemp("site") / "n1", "MEMBERS": {"n1": free_addresses(1)[0]}}
    with override_settings(GERAFT=given, ROOT_URLCONF=__name__):
        yield


@pytest.fixture
def counter(node: None) -> None:
    stored("CREATE TABLE IF NOT EXISTS counter (n INTEGER UNIQUE)")
    stored("REPLACE INTO counter (rowid, n) VALUES (1, 0)")


class Number(models.Model):
    n = models.IntegerField(primary_key=True)

    class Meta:
        app_label, db_table = "overlap", "counter"


def insert() -> None:
    if connection.in_atomic_block:
        transaction.on_commit(lambda: pytest.fail("the function of a failed transaction has run"))
    Number.objects.create(n=7)


def insert_and_go_on() -> None:
    with transaction.atomic(), suppress(IntegrityError), transaction.atomic():
        insert()


def read_and_roll_back() -> None:
    with transaction.atomic():
        Number.objects.select_for_update().get(n=7)
        transaction.set_rollback(True)


def insert_and_close() -> None:
    with transaction.atomic(), closing(connection):
        insert()


def insert_without_autocommit() -> None:
    transaction.set_autocommit(False)
    with pytest.raises(IntegrityError), transaction.atomic(savepoint=False):
        insert()
    try:
        transaction.rollback()
    finally:
        transaction.set_autocommit(True)


ENDINGS: dict[str, tuple[Callable[[], Any], type[Exception] | None]] = {
    "autocommit": (insert, IntegrityError),
    "atomic": (transaction.atomic(insert), IntegrityError),
    "nested": (transaction.atomic(transaction.atomic(insert)), IntegrityError),
    "caught": (insert_and_go_on, None),
    "get_or_create": (lambda: Number.objects.get_or_create(n=7), None),
    "missing row": (transaction.atomic(lambda: Number.objects.select_for_update().get(n=0)), Number.DoesNotExist),
    "request": (lambda: Client().get("/insert"), IntegrityError),
    "set_rollback": (read_and_roll_back, None),
    "close": (insert_and_close, IntegrityError),
    "manual": (insert_without_autocommit, None),
}
"""Programs that read a commit which has changed the row 0 to 7, with their errors if that commit becomes durable."""


@pytest.mark.parametrize(("further", "is_lost"), [({}, False), ({}, True), (READ_COMMITTED, True)])
@pytest.mark.parametrize("ending", ENDINGS)
def test_rule_29_program_gets_an_error_if_it_has_read_a_lost_commit(
    counter: None, ending: str, further: dict[str, str], is_lost: bool
) -> None:
    program, error = ENDINGS[ending]
    error = OperationalError if is_lost else error
    with (
        database(ATOMIC_REQUESTS=True, OPTIONS={"overlap": True, **further}),
        override_settings(MIDDLEWARE=[]),
        closing(geraft.db.connect(store(), check_same_thread=False)) as writer,
    ):
        with (
            undurable_until_awaited(writer, "UPDATE counter SET n = 7", is_lost=is_lost),
            pytest.raises(error) if error else nullcontext() as raised,
        ):
            program()
        assert not is_lost or isinstance(raised.value.__cause__, geraft.db.TransactionAborted)
        run("UPDATE counter SET n = n + 1")
        add_one()
        assert stored("SELECT n FROM counter") == [(2 if is_lost else 9,)]
