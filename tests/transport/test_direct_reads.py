"""An attached process reads over its direct connection, and over its stream whenever that is not possible."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path

import gevent
import pytest

import geraft
from geraft import OpenedNode, SimpleRaftApp, tracing
from geraft.calls.requests import Consistency
from geraft.common.time_limits import time_limits
from geraft.errors import ReadFailed, ReadTimeout
from geraft.node.attached_routes import DirectoryRoute
from geraft.pb import geraft_pb2 as pb
from geraft.testing.cluster import free_addresses, wait_until
from geraft.threads.native import _own_threads, own_thread_name
from geraft.transport.clients import direct_reads, direct_reads_server
from geraft.transport.clients.direct_reads import REQUEST, DirectReads
from geraft.transport.protocol.frames import HEAD, PREFACE, frame

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

DIRECT, STREAM = b"geraft direct reads", b"geraft reader"
"""The threads that run process_read."""
LIMIT_SECONDS = 60.0
HELLO = PREFACE + frame(pb.ITEM_KIND_DIRECT_HELLO_REQ, pb.CallerHelloReq(message_bytes_max=2**24).SerializeToString())


class Probe(SimpleRaftApp):
    """Answers a read with the name of its thread, unless the request asks for something else."""

    def __init__(self, name: bytes = b"") -> None:
        self.name = name
        self.requests: list[bytes] = []
        self.is_held, self.go_on = threading.Event(), threading.Event()

    def process_read(self, request: bytes) -> bytes:
        self.requests.append(request)
        if request == b"hold":
            self.is_held.set()
            self.go_on.wait(LIMIT_SECONDS)
            return b"held"
        if request == b"fail":
            raise KeyError("no such thing")
        if request.isdigit():
            return bytes(range(256)) * int(request)
        return self.name or own_thread_name().encode()

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        return b""

    def snapshot(self) -> bytes:
        return b""

    def restore(self, snapshot: bytes | None) -> None:
        pass


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy machine must not turn a direct read into one over the stream."""
    monkeypatch.setattr("geraft.runtime.reads.inline_reads.SOON_SECONDS", LIMIT_SECONDS)


@contextmanager
def attached_to(app: Probe, directory: Path) -> Iterator[OpenedNode]:
    members = {"n1": free_addresses(1)[0]}
    with (
        geraft.open(directory, lambda: app, id="n1", members=members) as own,
        geraft.open(directory, Probe, id="n1", members=members, role="attach") as attached,
    ):
        own.apply(b"", LIMIT_SECONDS)
        try:
            yield attached
        finally:
            app.go_on.set()


@pytest.fixture
def app() -> Probe:
    return Probe()


@pytest.fixture
def node(app: Probe, tmp_path: Path) -> Iterator[OpenedNode]:
    with attached_to(app, tmp_path) as attached:
        yield attached


def read(node: OpenedNode, request: bytes = b"", consistency: str = "stale") -> bytes:
    return node.read(request, consistency, LIMIT_SECONDS)


def silence(node: OpenedNode) -> None:
    """Let the node seem frozen to the direct reads of this process."""
    node._slot().route.direct_reads._is_alive = lambda *_: False


def socket_in(directory: Path) -> str:
    (path,) = directory.glob("*.sock")
    return str(path)


def direct_threads() -> int:
    return [name for _, name in list(_own_threads.values())].count(DIRECT.decode())


def test_lone_caller_reads_directly_over_one_connection(app: Probe, tmp_path: Path) -> None:
    wait_until("no direct connection is served", lambda: direct_threads() == 0)
    with attached_to(app, tmp_path) as node:
        assert [read(node, b"", one) for one in ("linearizable", "lease", "stale")] == [DIRECT] * 3
        assert node.read(b"", timeout_seconds=LIMIT_SECONDS, min_index=node.commit(b"", LIMIT_SECONDS)) == DIRECT
        assert read(node, b"20000") == bytes(range(256)) * 20000
        with pytest.raises(ReadFailed, match="no such thing"):
            read(node, b"fail")
        assert (app.requests.count(b"20000"), app.requests.count(b"fail")) == (1, 1)
        assert (read(node), direct_threads()) == (DIRECT, 1)
        assert read(node, b"x" * (direct_reads.REQUEST_BYTES_MAX + 1)) == STREAM
    wait_until("no direct connection is served", lambda: direct_threads() == 0)


def test_direct_read_is_traced(node: OpenedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    kinds = []

    class Noting(tracing.Tracer):
        def follow(self, kind: str) -> AbstractContextManager[bytes]:
            kinds.append(kind)
            return nullcontext(b"")

    monkeypatch.setattr(tracing, "tracer", Noting())
    assert (read(node), kinds) == (DIRECT, ["read"])


@pytest.fixture
def concurrent_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the reads of a SimpleRaftApp overlap, as those of a RaftApp do."""
    monkeypatch.setattr("geraft.simple.is_users_machine", lambda *_: False)


def test_second_caller_uses_the_stream_meanwhile(concurrent_reads: None, app: Probe, node: OpenedNode) -> None:
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(read, node, b"hold")
        assert app.is_held.wait(LIMIT_SECONDS)
        assert read(node) == STREAM
        app.go_on.set()
        assert first.result() == b"held"
    assert read(node) == DIRECT


def test_slow_read_gets_its_direct_answer_if_the_stream_has_none_in_time(
    app: Probe, node: OpenedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def time_out(*arguments: object) -> None:
        assert app.is_held.wait(LIMIT_SECONDS)
        monkeypatch.setattr(direct_reads_server, "IDLE_SECONDS", 0.0)  # its thread ends once it has answered
        app.go_on.set()
        wait_until("no direct connection is served", lambda: direct_threads() == 0)
        raise ReadTimeout("the repeated read had too little time")

    assert read(node) == DIRECT
    monkeypatch.setattr(time_limits, "client_direct_answer_seconds", 0.0)
    silence(node)
    monkeypatch.setattr(DirectoryRoute, "ask", time_out)
    assert read(node, b"hold", "linearizable") == b"held"


def test_stale_read_waits_for_a_silent_node_only_once(node: OpenedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    assert read(node) == DIRECT
    monkeypatch.setattr(time_limits, "client_direct_answer_seconds", 0.05)
    monkeypatch.setattr(time_limits, "client_home_read_seconds", 0.04)
    silence(node)
    monkeypatch.setattr(DirectoryRoute, "_ask_home", lambda *arguments, until: b"home again")
    monkeypatch.setattr(DirectoryRoute, "ask", lambda *arguments: b"any member")
    assert read(node, b"hold") == b"any member"


def test_node_declines_a_read_for_which_its_state_is_too_old(
    app: Probe, node: OpenedNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("geraft.runtime.reads.inline_reads.SOON_SECONDS", 0.01)
    reads = DirectReads(socket_in(tmp_path), 2**24)
    assert reads.read(b"too early", Consistency.REACHED, 10**6, LIMIT_SECONDS) is None
    assert reads.read(b"stale", Consistency.STALE, 0, LIMIT_SECONDS) == DIRECT
    assert app.requests == [b"stale"]
    reads.close()


def test_app_that_forbids_reads_in_callers_is_read_by_its_readers(app: Probe, tmp_path: Path) -> None:
    app.reads_in_callers = False
    with attached_to(app, tmp_path) as node:
        assert [read(node, b"", one) for one in ("linearizable", "stale")] == [STREAM] * 2


def test_read_that_a_signal_interrupts_leaves_no_answer_for_the_next(app: Probe, node: OpenedNode) -> None:
    def interrupt(number: int, frame: object) -> None:
        raise TimeoutError(110, "the view took too long")

    def send() -> None:
        app.is_held.wait(LIMIT_SECONDS)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, interrupt)
    try:
        threading.Thread(target=send).start()
        with pytest.raises(TimeoutError, match="the view"):
            read(node, b"hold")
    finally:
        signal.signal(signal.SIGUSR1, before)
    app.go_on.set()
    assert read(node) == DIRECT


def test_failed_connection_raises_nothing_while_the_exception_of_a_signal_is_handled(tmp_path: Path) -> None:
    def interrupt(number: int, frame: object) -> None:
        raise LookupError("the task took too long")

    before = signal.signal(signal.SIGUSR1, interrupt)
    try:
        signal.raise_signal(signal.SIGUSR1)
    except LookupError:
        assert DirectReads(str(tmp_path / "none.sock"), 2**24).read(b"", Consistency.STALE, 0, LIMIT_SECONDS) is None
    finally:
        signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize("kind", [TimeoutError, ConnectionError])
def test_greenlet_that_waits_blocks_no_other_and_gets_its_own_timeout(
    app: Probe, node: OpenedNode, kind: type[OSError]
) -> None:
    def wait() -> None:
        with pytest.raises(kind, match="of the caller"):
            read(node, b"hold")

    def in_a_hub() -> bytes:
        try:
            waiting = gevent.spawn(wait)
            while not app.is_held.is_set():
                gevent.sleep(0.01)  # lets the other greenlet run
            waiting.kill(kind("of the caller"), timeout=1.0)  # as gevent.Timeout(seconds, kind) does
            app.go_on.set()
            waiting.get()
            return read(node)
        finally:
            gevent.get_hub().destroy()

    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(in_a_hub).result() == DIRECT


def test_caller_follows_the_directory_to_another_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(direct_reads, "CHECK_SECONDS", 0.0)
    link = tmp_path / "current"
    with attached_to(Probe(b"old"), tmp_path / "old"), attached_to(Probe(b"new"), tmp_path / "new"):
        link.symlink_to("old")
        reads = DirectReads(socket_in(link), 2**24)
        assert reads.read(b"", Consistency.STALE, 0, LIMIT_SECONDS) == b"old"
        link.unlink()
        link.symlink_to("new")
        assert reads.read(b"", Consistency.STALE, 0, LIMIT_SECONDS) == b"new"
        reads.close()
        assert reads.read(b"", Consistency.STALE, 0, LIMIT_SECONDS) is None


def test_silent_node_costs_one_wait(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(direct_reads, "PAUSE_SECONDS", LIMIT_SECONDS)
    monkeypatch.chdir(tmp_path)  # the whole path may be too long for a socket
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("silent.sock")
        listener.listen()
        reads = DirectReads(str(tmp_path / "silent.sock"), 2**24)
        assert [reads.read(b"", one, 0, 0.1) for one in Consistency] == [None] * len(Consistency)
        listener.setblocking(False)
        listener.accept()[0].close()
        with pytest.raises(BlockingIOError):
            listener.accept()


def test_node_limits_its_direct_connections(node: OpenedNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(direct_reads_server, "CONNECTIONS_MAX", 1)
    other = DirectReads(socket_in(tmp_path), 2**24)
    assert other.read(b"", Consistency.STALE, 0, LIMIT_SECONDS) == DIRECT
    assert read(node) == STREAM
    other.close()


def test_port_has_no_direct_connections(node: OpenedNode) -> None:
    """They skip the checks of roles and access rules."""
    host, _, port = node.address.rpartition(":")
    with socket.create_connection((host, int(port)), LIMIT_SECONDS) as sock, sock.makefile("rb") as received:
        sock.sendall(HELLO)
        assert received.read(len(PREFACE) + HEAD.size)[-1] == pb.ITEM_KIND_FAILURE


def test_invalid_request_is_declined_or_ends_its_connection(
    app: Probe, node: OpenedNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # the whole path may be too long for a socket
    kind = pb.ITEM_KIND_DIRECT_READ_REQ
    for request, answer in (
        (frame(kind, REQUEST.pack(99, 0)), frame(pb.ITEM_KIND_DIRECT_READ_DECLINED, b"")),
        (frame(kind, b"short"), b""),
        (frame(pb.ITEM_KIND_CALL_REQ, REQUEST.pack(2, 0)), b""),
        (HEAD.pack(2**30, kind), b""),
    ):
        with socket.socket(socket.AF_UNIX) as sock, sock.makefile("rb") as received:
            sock.settimeout(LIMIT_SECONDS)
            sock.connect(os.path.basename(socket_in(tmp_path)))
            sock.sendall(HELLO)
            assert received.read(len(PREFACE) + HEAD.size) == PREFACE + frame(pb.ITEM_KIND_HELLO_REP, b"")
            sock.sendall(request)
            assert received.read(HEAD.size) == answer
    assert app.requests == []
    assert read(node) == DIRECT


PATCHED = """
import geraft.testing.patched
import os, sys, gevent, geraft
from geraft.threads.user_hub import own_greenlet_name

class Echo(geraft.ReplicatedObject):
    @geraft.query
    def echo(self, text: str) -> list:
        return [text, own_greenlet_name(), gevent.get_hub().main_hub]

options = {"id": "n1", "members": {"n1": sys.argv[2]}}
own = geraft.open(sys.argv[1], Echo, **options)
own.node.wait_for_leader(60)
attached = geraft.open(sys.argv[1], Echo, role="attach", **options)
echo = attached.with_options(consistency="stale", timeout_seconds=60).echo
print(echo("first"), flush=True)
child = os.fork()
name = "parent" if child else "child"
found = {tuple(echo(name)) for _ in range(200)}
if child:
    os.waitpid(child, 0)
print(found, flush=True)
if not child:
    os._exit(0)
"""


def test_patched_node_reads_in_its_user_hub_and_forked_child_has_its_own_connection(tmp_path: Path) -> None:
    command = [sys.executable, "-c", PATCHED, str(tmp_path), free_addresses(1)[0]]
    done = subprocess.run(command, capture_output=True, text=True, timeout=3 * LIMIT_SECONDS)
    assert done.stdout.splitlines() == [
        "['first', 'geraft direct reads', True]",
        "{('child', 'geraft direct reads', True)}",
        "{('parent', 'geraft direct reads', True)}",
    ], done.stderr
