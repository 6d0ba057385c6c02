"""A write in a signal handler works or is refused, wherever the handler interrupts another call."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path
from typing import Any

import gevent
import pytest
from gevent import monkey
from gevent.event import AsyncResult
from interruptions import interrupted_at

import geraft
import geraft.db
from geraft import Client, kv
from geraft.client.retry import retry_until
from geraft.errors import OutcomeUnknown, ReentrantCall
from geraft.pb import kv_pb2
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

SECRET = "5be1c07d9a3f48e2b6d4a1907c3e85f2d8b0a6c4e1f37925b8d0c6a4e2f19375"
TIMEOUT_SECONDS = 3600.0
"""The timeout of all calls. A handler that waits for the interrupted call makes its test hang."""
SOME_OR_ALL = pytest.mark.parametrize("every", [41, pytest.param(1, marks=pytest.mark.extended)])

names = (f"name{number}" for number in count())


def write_everywhere(
    call: Callable[[], object], write: Callable[[], object], every: int = 1, then: Callable[[], object] = int
) -> Counter[str]:
    """Make the call once for each point at which a handler can run, and count the outcomes of the handler's write."""
    outcomes: Counter[str] = Counter()

    def handler() -> None:
        try:
            write()
            outcomes["written"] += 1
        except ReentrantCall, geraft.db.Locked:
            outcomes["refused"] += 1

    for point in count(0, every):
        with interrupted_at(point, handler) as reached:
            call()
        then()
        if not reached:
            break
    return outcomes


@pytest.fixture(scope="module")
def stores(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    directory, (address,) = tmp_path_factory.mktemp("n1"), free_addresses(1)
    with ExitStack() as stack:
        found = {}
        for role in ("own", "attach"):
            opened = geraft.open(directory, Structures, id="n1", members={"n1": address}, role=role, secret=SECRET)
            found[role] = stack.enter_context(opened)
        found["client"] = Structures.over(stack.enter_context(Client(address, secret=SECRET)))
        yield {name: store.with_options(timeout_seconds=TIMEOUT_SECONDS) for name, store in found.items()}


@pytest.mark.parametrize("route", ["own", "attach", "client"])
def test_write_that_interrupts_a_write_works(stores: dict[str, Any], route: str) -> None:
    counts = stores[route].dict(next(names))
    counts.incr("rows")
    outcomes = write_everywhere(lambda: counts.incr("rows"), lambda: counts.incr("saves"))
    assert counts["saves"] == outcomes["written"] > 3 * outcomes["refused"]


@pytest.mark.parametrize("route", ["own", "attach"])
def test_write_may_interrupt_a_query(stores: dict[str, Any], route: str) -> None:
    counts = stores[route].with_options(exactly_once=True).dict(next(names))
    counts.incr("rows")
    outcomes = write_everywhere(lambda: counts["rows"], lambda: counts.incr("saves"))
    assert counts["saves"] == outcomes["written"]


def test_refused_retry_does_not_hide_an_unknown_outcome() -> None:
    errors = iter([OutcomeUnknown("no answer"), ReentrantCall()])

    def attempt() -> None:
        raise next(errors)

    with pytest.raises(OutcomeUnknown):
        retry_until(float("inf"), attempt, lambda error: isinstance(error, OutcomeUnknown))


def test_write_may_interrupt_a_listing_of_the_key_value_store(tmp_path: Path) -> None:
    listing = kv_pb2.Query(list=kv_pb2.List(prefix="a")).SerializeToString()
    with geraft.open(tmp_path, kv.KeyValueApp, id="n1", members={"n1": free_addresses(1)[0]}) as node:
        outcomes = write_everywhere(lambda: node.read(listing), lambda: node.apply(kv.put("a", b""), TIMEOUT_SECONDS))
    assert outcomes.keys() == {"written", "refused"}


@SOME_OR_ALL
def test_write_may_interrupt_the_first_call_of_a_client(tmp_path: Path, every: int) -> None:
    (address,), clients = free_addresses(1), []

    def renew() -> None:
        stack.close()
        clients[:] = [stack.enter_context(Client(address, TIMEOUT_SECONDS, exactly_once=True))]

    def write() -> None:
        clients[0].apply(kv.put("a", b""))

    with geraft.open(tmp_path, kv.KeyValueApp, id="n1", members={"n1": address}), ExitStack() as stack:
        renew()
        assert write_everywhere(write, write, every, renew)["written"]


@SOME_OR_ALL
@pytest.mark.parametrize("route", ["own", "attach"])
def test_write_may_interrupt_a_statement_of_another_connection(stores: dict[str, Any], route: str, every: int) -> None:
    name = next(names)
    first, second = (
        geraft.db.connect(stores[route], name, timeout=TIMEOUT_SECONDS, idle_seconds=None, isolation_level=None)
        for _ in range(2)
    )
    with closing(first), closing(second):
        first.execute("CREATE TABLE t (saves)")
        outcomes = write_everywhere(
            lambda: first.execute("INSERT INTO t VALUES (0)"), lambda: second.execute("INSERT INTO t VALUES (1)"), every
        )
        assert first.execute("SELECT sum(saves) FROM t").fetchall() == [(outcomes["written"],)]


@pytest.mark.skipif(monkey.is_module_patched("threading"), reason="another greenlet could end the transaction")
def test_write_does_not_wait_for_the_open_transaction_of_its_thread(stores: dict[str, Any]) -> None:
    def write_twice() -> None:
        first, second = (geraft.db.connect(stores["own"], timeout=TIMEOUT_SECONDS, idle_seconds=None) for _ in range(2))
        with closing(first), closing(second):
            first.execute("BEGIN IMMEDIATE")
            second.execute("BEGIN IMMEDIATE")

    with ThreadPoolExecutor(1) as pool, pytest.raises(geraft.db.Locked, match="another connection of this thread"):
        pool.submit(write_twice).result()  # in a thread that has no hub


@pytest.mark.skipif(not monkey.is_module_patched("threading"), reason="the next test runs it in a patched process")
def test_write_in_the_hub_that_runs_the_app_is_stored_without_a_wait(stores: dict[str, Any]) -> None:
    counts, result = stores["own"].dict(next(names)), AsyncResult()
    counts.incr("rows")

    def handler() -> None:
        with pytest.raises(OutcomeUnknown) as raised:
            counts.incr("saves")
        result.set(raised)

    gevent.get_hub().loop.run_callback(handler)
    assert result.get().match("gevent.signal_handler")
    assert counts.incr("saves") == 2


@pytest.mark.extended
def test_handlers_may_write_in_a_patched_process() -> None:
    patched = [sys.executable, "-m", "gevent.monkey", "--module", "pytest", "-q", "-p", "no:cacheprovider", __file__]
    done = subprocess.run([*patched, "-m", "not extended"], capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stdout[-5000:]
