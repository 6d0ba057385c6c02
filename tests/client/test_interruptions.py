"""An exception that a signal handler raises into one caller is that caller's alone: every other call goes on."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from itertools import count

import pytest
from interruptions import Interrupted, interrupted_at

from geraft.calls.requests import CallKind, SessionWrite
from geraft.client import Client
from geraft.client.session import WriteSession
from geraft.errors import GeraftError, NothingHappened
from geraft.node.raft_node import RaftNode
from geraft.pb import geraft_pb2 as pb
from geraft.simple import MemoryRepository, SimpleRaftApp, to_raft_app
from geraft.storage import MemoryStorage
from geraft.testing.cluster import free_addresses
from geraft.threads.native import monotonic

WRITES_MAX = 20
TIMEOUT_SECONDS = 30.0
LATE_SECONDS = 10.0
"""Less than the timeout, which is how long a wedged call takes, and more than a busy machine needs."""


def interrupt_everywhere(call: Callable[[], object], then: Callable[[], object], *, every: int = 1) -> int:
    """Make the call once for each point at which it can be interrupted; `then` is to work each time. Gives how many."""
    point = 0
    while True:
        began = time.monotonic()
        with interrupted_at(point) as reached:
            try:
                call()
            except (Interrupted, GeraftError):
                assert reached, "it fails by itself"
        if not reached:
            return point
        try:
            then()
        except GeraftError as error:
            raise AssertionError(f"after an interruption in {reached[0]}: {error!r}") from error
        assert time.monotonic() - began < LATE_SECONDS, f"it hung after an interruption in {reached[0]}"
        point += every


class Cluster:
    """Takes writes as a session of the replicated state does, with a small window."""

    def __init__(self) -> None:
        self.names = count(1)
        self.session = WriteSession(self.attempt, lambda error: isinstance(error, NothingHappened))

    def attempt(self, kind: CallKind, command: bytes, name: SessionWrite, deadline: float) -> bytes:
        if kind is CallKind.OPEN_SESSION:
            return pb.OpenSessionRep(session=next(self.names), index=1).SerializeToString()
        if name.number - name.answered_below >= WRITES_MAX:
            raise NothingHappened(f"{name} is too far ahead")
        return b"%d" % name.number

    def write(self) -> None:
        self.session.write(CallKind.APPLY, b"c", monotonic() + 1.5)


def test_a_session_goes_on_wherever_a_write_is_interrupted() -> None:
    cluster = Cluster()
    cluster.write()
    assert interrupt_everywhere(cluster.write, cluster.write) > 5
    for _ in range(2 * WRITES_MAX):
        cluster.write()


def test_a_session_is_opened_by_the_next_caller_wherever_the_first_is_interrupted() -> None:
    clusters = [Cluster()]

    def then() -> None:
        clusters[-1].write()
        clusters.append(Cluster())

    assert interrupt_everywhere(lambda: clusters[-1].write(), then) > 20


class Nothing(SimpleRaftApp):
    def process_write(self, request: bytes, entry_index: int) -> bytes:
        return request

    def process_read(self, request: bytes) -> bytes:
        return request

    def snapshot(self) -> bytes:
        return b""

    def restore(self, snapshot: bytes | None) -> None:
        pass


@pytest.fixture(scope="module")
def node() -> Iterator[RaftNode]:
    (address,) = free_addresses(1)
    app = to_raft_app(Nothing(), MemoryRepository())
    with RaftNode(app, MemoryStorage(), id="n1", bootstrap={"n1": address}) as node:
        node.wait_for_leader(30)
        yield node


@pytest.mark.slow
def test_a_node_serves_others_wherever_a_caller_is_interrupted(node: RaftNode) -> None:
    session = node.session()
    calls: list[Callable[[], object]] = [
        lambda: node.apply(b"x", TIMEOUT_SECONDS),
        lambda: node.read(b"x", timeout_seconds=TIMEOUT_SECONDS),
        lambda: session.apply(b"x", TIMEOUT_SECONDS),
        lambda: node.tune(apply_retry_seconds=0.1),
        lambda: node.take_snapshot(TIMEOUT_SECONDS),
        lambda: node.wait_for_leader(TIMEOUT_SECONDS),
        node.status,
    ]
    for call in calls:
        assert interrupt_everywhere(call, call) > 10


def test_a_client_serves_others_wherever_a_caller_is_interrupted(node: RaftNode) -> None:
    with Client(node.address, TIMEOUT_SECONDS) as client:
        client.apply(b"x")
        for call in (lambda: client.apply(b"x"), lambda: client.read(b"x")):
            assert interrupt_everywhere(call, call) > 50


@pytest.mark.parametrize("every", [23, pytest.param(1, marks=pytest.mark.slow)])
def test_the_first_call_of_a_client_may_be_interrupted_anywhere(node: RaftNode, every: int) -> None:
    """It finds the leader, connects, and opens a session, for all who come meanwhile."""
    clients = [Client(node.address, TIMEOUT_SECONDS, exactly_once=True)]

    def then() -> None:
        clients[-1].apply(b"x")
        clients[-1].close()
        clients.append(Client(node.address, TIMEOUT_SECONDS, exactly_once=True))

    assert interrupt_everywhere(lambda: clients[-1].apply(b"x"), then, every=every) > 100
    clients[-1].close()


@pytest.mark.slow
def test_so_it_is_in_a_patched_process() -> None:
    """Where a handler may also raise in the hub that wakes all callers of the thread."""
    patched = [sys.executable, "-m", "gevent.monkey", "--module", "pytest", "-q", "-p", "no:cacheprovider", __file__]
    done = subprocess.run([*patched, "-m", "not slow"], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stdout[-5000:]
