"""Without a majority, the calls of web requests fail at once, and all other callers keep waiting."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

WORKER = """
import json, sys
from concurrent.futures import ThreadPoolExecutor

import geraft, geraft.db
from geraft.client import outages
from geraft.common.time_limits import time_limits
from geraft.db.uploads import Uploads
from geraft.structures import Structures

outages.ELECTION_SECONDS = 500.0
store = geraft.open(sys.argv[1], Structures, id=sys.argv[1], members=json.loads(sys.argv[2]))
pool = ThreadPoolExecutor()

def sql(statement):
    connection = geraft.db.connect(store, "notes")
    try:
        connection.execute(statement).fetchall()
    finally:
        connection.close()

def notes(**options):
    return store.with_options(**options).dict("notes")

def prolong_outage(seconds):
    store.node.raft_node._runtime.parts.raft_signals.leaderless_since -= seconds

def with_rest_of_limit(seconds, call):
    limit = time_limits.call_database_seconds
    time_limits.call_database_seconds = store.node.raft_node._runtime.parts.raft_signals.leaderless_seconds() + seconds
    try:
        return request(call)
    finally:
        time_limits.call_database_seconds = limit

def raise_first(answers):
    raise answers[0]

def outcome(call):
    try:
        eval(call)
    except geraft.errors.GeraftError as error:
        is_early = isinstance(error, geraft.errors.NothingHappened) and "do not wait" in str(error)
        return "failed early" if is_early else "timed out"
    return "done"

def request(call):
    geraft.db.begin_request()
    try:
        return outcome(call)
    finally:
        geraft.db.end_request()

for line in sys.stdin:
    print(eval(line), flush=True)
"""
QUERY = "sql('SELECT * FROM notes')"
CALLS = (
    QUERY,
    "sql('BEGIN IMMEDIATE')",
    "notes().get('a')",
    "notes().incr('a')",
    "notes(exactly_once=True).incr('a')",
    "store.lock('page').acquire(blocking=False)",
    "store.node.read_index()",
    "Uploads(store).save('a', [b'a'], overwrite=True)",
)
BATCHES = ("raise_first(store.node.apply_many([b'a']))", "raise_first(store.node.session().apply_many([b'a']))")


class Worker:
    """A process that opens a node's directory, and evaluates expressions."""

    def __init__(self, folder: Path, id: str, members: dict[str, str]) -> None:
        command = [sys.executable, "-c", WORKER, id, json.dumps(members)]
        self._process = subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def ask(self, expression: str) -> str:
        assert self._process.stdout is not None
        print(expression, file=self._process.stdin, flush=True)
        return self._process.stdout.readline().strip()

    def request(self, call: str) -> str:
        return self.ask(f"request({call!r})")

    def kill(self) -> None:
        with self._process:
            self._process.kill()


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.mark.real_limits(call_seconds=1000.0, call_database_seconds=1000.0)
def test_only_web_requests_fail_at_once_without_a_majority(tmp_path: Path, cleanup: ExitStack) -> None:
    """An election and the limits of calls last longer than the test may, so a call that returns has not waited."""
    members = dict(zip(("n1", "n2"), free_addresses(2), strict=True))

    def start(id: str) -> Worker:
        worker = Worker(tmp_path, id, members)
        cleanup.callback(worker.kill)
        return worker

    owner, other = start("n1"), start("n2")
    wait_until("the table exists", lambda: owner.request("sql('CREATE TABLE IF NOT EXISTS notes (text)')") == "done")
    other.kill()
    wait_until("n1 has no leader", lambda: owner.ask("store.node.status().leader_id") == "")
    hasty = "notes(timeout_seconds=0.05).get('a')"
    assert [owner.request(hasty) for _ in range(3)] == ["timed out"] * 3, "this may still be an election"

    owner.ask("prolong_outage(2000)")
    attached = start("n1")
    assert owner.request(hasty) == "failed early"
    assert owner.ask(f"with_rest_of_limit(0.5, {QUERY!r})") == "failed early"
    for name, worker in {"owner": owner, "attached": attached}.items():
        assert worker.ask(f"outcome({hasty!r})") == "timed out"
        worker.ask(f"""(waiting := pool.submit(request, "store.lock('{name}').acquire(timeout=5000)"))""")
        for call in (*CALLS, *BATCHES):
            assert worker.request(call) == "failed early", (name, call)
        assert worker.request("notes(consistency='stale').get('a')") == "done"

    start("n2")
    for worker in (owner, attached):
        assert worker.ask("waiting.result()") == "done"
        assert [worker.request(call) for call in CALLS] == ["done"] * len(CALLS)
