"""Stale and lease reads run in the calling thread or greenlet."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import gevent
import pytest
from runtime_parts import PATCH, Gate, Journal, lone_node, run_script, wait_until

from geraft import RaftNode
from geraft.errors import ReadFailed, ReadTimeout


class Placed(Journal):
    """Answers with the name of the thread that runs process_read."""

    def process_read(self, request: bytes) -> bytes:
        if self.on_read is not None:
            return super().process_read(request)
        return b"%d" % threading.get_ident()


class PlacedElsewhere(Placed):
    reads_in_callers = False


HERE = b"%d" % threading.get_ident()


@pytest.fixture
def app() -> Placed:
    return Placed()


@pytest.fixture
def node(app: Placed) -> Iterator[RaftNode]:
    with lone_node(app) as node:
        node.apply(b"x", 30)
        wait_until(lambda: node.lease_seconds() > 0)
        yield node


def test_stale_and_lease_reads_run_in_the_calling_thread(node: RaftNode) -> None:
    index = node.commit(b"y", 30)
    wait_until(lambda: node.read(b"", min_index=index) == HERE)
    wait_until(lambda: node.read(b"", "lease") == HERE)
    assert node.read(b"", "stale") == HERE
    assert node.read(b"") == HERE  # after a quorum has confirmed it


def test_app_can_require_reader_threads() -> None:
    with lone_node(PlacedElsewhere()) as node:
        node.apply(b"x", 30)
        assert HERE not in (node.read(b"", "stale"), node.read(b""))


@pytest.mark.parametrize("consistency", ["lease", "linearizable"])
def test_read_sees_a_write_that_was_only_committed(app: Placed, node: RaftNode, consistency: str) -> None:
    app.on_write = lambda command, index: time.sleep(0.02)
    app.on_read = lambda request: b"%d" % len(app.applied)
    for number in range(2, 12):
        node.commit(b"z", 30)
        assert int(node.read(b"", consistency, 30)) >= number


def test_exceptions_for_the_caller_pass_through_an_inline_read(app: Placed, node: RaftNode) -> None:
    def interrupted(*_: object) -> None:
        raise SystemExit("asked to end")

    def fail(error: BaseException) -> Callable[[bytes], Any]:
        def read(request: bytes) -> bytes:
            raise error

        return read

    for meant_for_him in (KeyboardInterrupt(), gevent.Timeout(1), gevent.GreenletExit()):
        app.on_read = fail(meant_for_him)
        with pytest.raises(type(meant_for_him)):
            node.read(b"", "stale")
    for mistake in (SystemExit(1), KeyError("x")):
        app.on_read = fail(mistake)
        with pytest.raises(ReadFailed, match=type(mistake).__name__):
            node.read(b"", "stale")
    app.on_read = lambda request: "text"
    with pytest.raises(ReadFailed, match="bytes, not str"):
        node.read(b"", "stale")
    app.on_read = lambda request: os.kill(os.getpid(), signal.SIGUSR1) or time.sleep(1) or b""
    before = signal.signal(signal.SIGUSR1, interrupted)
    try:
        with pytest.raises(SystemExit, match="asked to end"):
            node.read(b"", "stale")
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_process_read_can_read_from_its_own_node(app: Placed, node: RaftNode) -> None:
    """Not in the same thread, as most apps hold a lock while they read."""
    asked: list[int] = []

    def ask(request: bytes) -> bytes:
        asked.append(threading.get_ident())
        return node.read(b"inner", "stale", 30) if request == b"" else b"inner"

    app.on_read = ask
    assert node.read(b"", "stale") == b"inner"
    assert asked[0] != asked[1]


def test_inline_read_that_outlives_the_node_fails(app: Placed, node: RaftNode) -> None:
    """Another node may use the app by then, and apply its log from the beginning."""
    gate = Gate()
    gate.close()
    app.on_read = lambda request: gate() or b"late"
    outcome: list[BaseException] = []

    def read() -> None:
        try:
            node.read(b"", "stale")
        except ReadTimeout as error:
            outcome.append(error)

    thread = threading.Thread(target=read)
    thread.start()
    assert gate.held.wait(20)
    node.stop()
    gate.open()
    thread.join(20)
    assert "ask another node" in str(outcome[0])


@pytest.mark.slow
def test_in_a_patched_process_only_greenlets_of_the_apps_hub_read_inline() -> None:
    done = run_script(
        PATCH
        + """
import gevent
from gevent import monkey
from runtime_parts import Journal, lone_node, wait_until
app = Journal()
places = []
app.on_read = lambda request: places.append((gevent.get_hub(), gevent.getcurrent())) or b""
hub, here = gevent.get_hub(), gevent.getcurrent()
with lone_node(app) as node:
    node.apply(b"x", 30)
    wait_until(lambda: node.lease_seconds() > 0)
    node.read(b"", "stale")
    node.read(b"", "lease")
    assert places == [(hub, here)] * 2, places
    thread = gevent.get_hub().threadpool.spawn(lambda: node.read(b"", "stale", 20))
    thread.get(timeout=20)
    assert places[2][0] is hub and places[2][1] is not here, places
print("read")
""",
    )
    assert done.stdout == "read\n", done.stdout + done.stderr
