"""An exception that a signal handler raises into one caller does not affect other callers."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator

import pytest
from interruptions import Interrupted, interrupted_at
from stub_clusters import SessionCluster

from geraft.app import LogTime
from geraft.client import Client
from geraft.errors import GeraftError
from geraft.feeds.feed import Feed
from geraft.feeds.items import FeedItem, FeedPage, FeedRequest, FeedSource
from geraft.node.raft_node import RaftNode
from geraft.simple import MemoryRepository, SimpleRaftApp, to_raft_app
from geraft.storage import MemoryStorage
from geraft.testing.cluster import free_addresses

WRITES_MAX = 20
TIMEOUT_SECONDS = 3600.0
"""The timeout of all calls. A call that an interruption has blocked makes its test hang."""


def interrupt_everywhere(call: Callable[[], object], then: Callable[[], object], *, every: int = 1) -> int:
    """Make the call once for each point at which it can be interrupted, and return their number. `then` must succeed
    each time."""
    point = 0
    while True:
        with interrupted_at(point) as reached:
            try:
                call()
            except Interrupted, GeraftError:
                assert reached, "it fails by itself"
        if not reached:
            return point
        try:
            then()
        except GeraftError as error:
            raise AssertionError(f"after an interruption in {reached[0]}: {error!r}") from error
        point += every


def test_interrupted_write_does_not_block_its_session() -> None:
    cluster = SessionCluster(writes_max=WRITES_MAX, write_seconds=TIMEOUT_SECONDS)
    cluster.write()
    assert interrupt_everywhere(cluster.write, cluster.write) > 5
    for _ in range(2 * WRITES_MAX):
        cluster.write()


def test_next_caller_opens_the_session_after_an_interruption() -> None:
    clusters = [SessionCluster(writes_max=WRITES_MAX, write_seconds=TIMEOUT_SECONDS)]

    def then() -> None:
        clusters[-1].write()
        clusters.append(SessionCluster(writes_max=WRITES_MAX, write_seconds=TIMEOUT_SECONDS))

    assert interrupt_everywhere(lambda: clusters[-1].write(), then) > 20


@pytest.mark.parametrize("in_batches", [False, True])
def test_interrupted_feed_consumer_loses_no_item(in_batches: bool) -> None:
    items = [FeedItem(index, 1, LogTime(0.0, 0.0, 1), b"c", b"") for index in range(1, 8)]

    def ask(ask: FeedRequest) -> FeedPage:
        found = items[ask.after : ask.after + 3]
        return FeedPage(found, found[-1].index if found else ask.after)

    point = 0
    while True:
        feed = Feed(FeedSource(ask, lambda: feed.position == len(items)), "", after=0)  # noqa: B023
        batches = feed.batches(2)
        got: list[int] = []
        with interrupted_at(point) as reached:
            while True:
                try:
                    for given in batches if in_batches else feed:
                        got += [one.index for one in given] if in_batches else [given.index]
                except Interrupted:
                    batches = feed.batches(2)  # a generator ends with the exception
                    continue
                break
        assert got == [item.index for item in items], reached
        if not reached:
            assert point > 20
            return
        point += 1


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
def test_interrupted_caller_does_not_affect_other_callers_of_a_node(node: RaftNode) -> None:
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


def test_interrupted_caller_does_not_affect_other_callers_of_a_client(node: RaftNode) -> None:
    with Client(node.address, TIMEOUT_SECONDS) as client:
        client.apply(b"x")
        for call in (lambda: client.apply(b"x"), lambda: client.read(b"x")):
            assert interrupt_everywhere(call, call) > 50


@pytest.mark.parametrize("every", [23, pytest.param(1, marks=pytest.mark.slow)])
def test_interrupted_first_call_leaves_the_client_usable(node: RaftNode, every: int) -> None:
    """The first call finds the leader, connects, and opens a session, also for callers that arrive meanwhile."""
    clients = [Client(node.address, TIMEOUT_SECONDS, exactly_once=True)]

    def then() -> None:
        clients[-1].apply(b"x")
        clients[-1].close()
        clients.append(Client(node.address, TIMEOUT_SECONDS, exactly_once=True))

    assert interrupt_everywhere(lambda: clients[-1].apply(b"x"), then, every=every) > 100
    clients[-1].close()


@pytest.mark.slow
def test_interruptions_are_harmless_in_a_patched_process() -> None:
    """There a handler may also raise in the hub that wakes all callers of the thread."""
    patched = [sys.executable, "-m", "gevent.monkey", "--module", "pytest", "-q", "-p", "no:cacheprovider", __file__]
    done = subprocess.run([*patched, "-m", "not slow"], capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stdout[-5000:]
