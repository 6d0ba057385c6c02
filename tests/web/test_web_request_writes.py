"""Which commands of a web request rule out the answer "Nothing was changed"."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft import kv
from geraft.calls.request_writes import record_write
from geraft.calls.web_requests import may_have_committed, request_block
from geraft.errors import AnswerLost, CommandTooLarge, GeraftError, NoLeader, OutcomeUnknown, Refused
from geraft.sql import Database
from geraft.structures import Structures
from geraft.structures.base.counted_commands import EXCEPTIONS
from geraft.testing.cluster import free_addresses
from geraft.testing.memory import MemoryCluster
from geraft.web import PARTLY_DONE, Answer, SiteNames, answer_to


class Shop(Structures):
    @geraft.command
    def cache_order(self, amount: int) -> None:
        if amount < 0:
            raise Refused("the amount is negative")
        self.counter("orders").add(10 // amount)


class RefusingApp(kv.KeyValueApp):
    def process_write(self, request: bytes, entry_index: int) -> Any:
        if request == b"refuse":
            raise Refused("as asked")
        return super().process_write(request, entry_index)


def counts(write: Callable[..., object], *arguments: object) -> bool:
    with request_block():
        with suppress(GeraftError, sqlite3.Error):
            write(*arguments)
        return answer_to(NoLeader("cut off")) == Answer(409, {}, PARTLY_DONE)


def hold_lock(shop: Shop) -> None:
    with shop.lock("lock"):
        pass


CHANGES: dict[str, Callable[[Any], object]] = {
    "dict": lambda shop: shop.dict("dict").incr("ann", 0),
    "queue": lambda shop: shop.queue("queue").put(1),
    "take": lambda shop: shop.queue("queue").get_nowait(),
    "transaction": lambda shop: shop.transact(lambda transaction: transaction.put("queue", 1)),
    "own command": lambda shop: shop.cache_order(1),
    "commit": lambda shop: shop.cache_order.commit(1),
    "partly refused batch": lambda shop: shop.cache_order.many([(-1,), (1,)]),
    "later": lambda shop: shop.cache_order.later(1).get(),
    "later without waiting": lambda shop: shop.cache_order.later(1),
    "refusal after a change": lambda shop: (shop.cache_order(1), shop.cache_order(-1)),
    "change after a lock": lambda shop: (hold_lock(shop), shop.cache_order(1)),
}
HARMLESS: dict[str, Callable[[Any], object]] = {
    "cache": lambda shop: (shop.cache("cache").set("a", 1), shop.cache("cache").clear()),
    "lock": hold_lock,
    "rate limit": lambda shop: shop.rate_limiter("limiter", 100).acquire(),
    "names of the site": lambda shop: SiteNames(shop, ["key"]).own("sessions"),
    "refused": lambda shop: shop.cache_order(-1),
    "failed": lambda shop: shop.cache_order(0),
    "refused batch": lambda shop: shop.cache_order.many([(-1,), (-2,)]),
    "refused later": lambda shop: shop.cache_order.later(-1).get(),
    "conflict": lambda shop: shop.dict("dict").compare_and_set("bob", 1, 2),
    "full queue": lambda shop: shop.queue_put("full", [1, 2], size_max=1),
}


def counted_names(shop: Shop) -> list[str]:
    return [name for name, write in (CHANGES | HARMLESS).items() if counts(write, shop)]


def open_node(directory: Path, app: Any) -> Any:
    return geraft.open(directory / "n1", app, id="n1", members={"n1": free_addresses(1)[0]})


def test_only_changes_of_data_count() -> None:
    assert counted_names(MemoryCluster(Shop).object()) == list(CHANGES)


@pytest.mark.slow
@pytest.mark.parametrize("exactly_once", [False, True])
def test_only_changes_of_data_count_on_a_node(tmp_path: Path, exactly_once: bool) -> None:
    with open_node(tmp_path, Shop) as shop:
        assert counted_names(shop.with_options(exactly_once=exactly_once, timeout_seconds=60)) == list(CHANGES)


@pytest.mark.parametrize(("error", "is_counted"), [(NoLeader, False), (OutcomeUnknown, True), (AnswerLost, True)])
def test_failed_command_counts_if_it_may_have_been_applied(error: type[Exception], is_counted: bool) -> None:
    cluster = MemoryCluster(Shop)
    shop = cluster.object()
    shop.cache_order(1)
    cluster.unreachable = error("no answer")
    assert counts(shop.cache_order, 1) is is_counted
    assert counts(CHANGES["later"], shop) is is_counted
    assert not counts(HARMLESS["cache"], shop)


def test_running_write_counts_for_other_tasks_of_the_request() -> None:
    with request_block():
        other_task = copy_context()
        assert record_write(lambda: other_task.run(may_have_committed))


@pytest.mark.slow
def test_raw_writes_count(tmp_path: Path) -> None:
    command = kv.put(b"key", b"value")
    with open_node(tmp_path, RefusingApp) as node, node.session() as session, geraft.Client(node.address) as client:
        for writer in (node, session, client):
            assert counts(writer.apply, command, 60)
            assert counts(writer.commit, command, 60)
            assert counts(writer.apply_many, [command], 60)
            assert not counts(writer.apply, b"refuse", 60)
            assert not counts(writer.apply_many, [b"refuse"], 60)


@pytest.mark.slow
def test_sql_counts_unless_it_fails(tmp_path: Path) -> None:
    with open_node(tmp_path, Database) as database:
        database.execute("CREATE TABLE t (a UNIQUE)")
        assert [counts(database.execute, "INSERT INTO t VALUES (1)") for _ in range(2)] == [True, False]


def test_too_large_command_does_not_deny_an_earlier_change() -> None:
    with request_block():
        MemoryCluster(Shop).object().cache_order(1)
        assert answer_to(CommandTooLarge("")) == Answer(413, {}, f"This is too large to store. {PARTLY_DONE}")


def test_command_that_the_cluster_lacks_does_not_deny_an_earlier_change() -> None:
    shop = Shop.over(MemoryCluster(Structures))
    with request_block():
        with pytest.raises(Refused, match="nothing was written") as refused:
            shop.cache_order(1)
        assert answer_to(refused.value) == Answer(409, {}, str(refused.value))
        MemoryCluster(Shop).object().cache_order(1)
        assert answer_to(refused.value) == Answer(409, {}, PARTLY_DONE)


def test_exceptions_name_existing_commands_and_all_of_caches() -> None:
    commands = {one.name for one in Structures._geraft_methods.values() if one.noun == "command"}
    assert {name for name in commands if name.startswith("cache_")} <= set(EXCEPTIONS) <= commands
