"""wait_until_idle waits for each component of a node, and names the component that keeps it waiting.

Each test holds one component, so no time limit is long enough for the wait that must fail.
"""

from __future__ import annotations

import dataclasses
import logging
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import gevent.event
import pytest
from late_founders import late_founder
from runtime_parts import PATCH, QUICK, Gate, TamedStorage, in_thread, lone_node, run_script, wait_until

import geraft
import geraft.db
from geraft import MakeSnapshot, MemoryRepository, RaftHost, RaftNode, SimpleRaftApp, signals, to_raft_app
from geraft.calls.requests import Call, CallKind
from geraft.common.time_limits import time_limits
from geraft.errors import ConfigError, NodeStopped, StorageFailed
from geraft.runtime.disk_reserve import DiskReserve
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses
from geraft.testing.idle import wait_until_idle
from geraft.threads.native import monotonic

pytestmark = pytest.mark.slow

CONFIG = dataclasses.replace(QUICK, trailing_entries=0)


class Words(SimpleRaftApp):
    """The state is the list of commands. A command that ends with "!" asks for a snapshot."""

    def __init__(self) -> None:
        self.words: list[bytes] = []
        self.gate = Gate()

    def process_read(self, request: bytes) -> bytes:
        return self.snapshot()

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        self.gate()
        self.words.append(request)
        return b"%d" % entry_index, MakeSnapshot.COPY if request.endswith(b"!") else MakeSnapshot.NONE

    def snapshot(self) -> bytes:
        return b" ".join(self.words)

    def restore(self, snapshot: bytes | None) -> None:
        self.words = (snapshot or b"").split()


class Member:
    """A node that is not started, with its app and its stores."""

    def __init__(self, make_node: Callable[..., RaftNode]) -> None:
        self.app, self.repository, self.storage = Words(), MemoryRepository(), TamedStorage()
        self.storage.durable = False
        self.node = make_node(to_raft_app(self.app, self.repository), self.storage)

    def submit(self, command: bytes) -> None:
        """Put a write into the node's inbox, and do not wait for its answer."""
        self.node._runtime.put(Call(CallKind.APPLY, command, deadline=monotonic() + 600))


@pytest.fixture
def alone() -> Iterator[Member]:
    member = Member(partial(lone_node, config=CONFIG))
    with member.node:
        member.node.wait_for_leader(60)
        wait_until_idle(member.node)
        yield member


@pytest.fixture
def members() -> Iterator[list[Member]]:
    """Three members: the leader, a follower, and one that is not started."""
    voters = dict(zip(["n1", "n2", "n3"], free_addresses(3), strict=True))
    members = [Member(partial(RaftNode, id=id, bootstrap=voters, config=CONFIG)) for id in voters]
    with ExitStack() as running:
        for member in members:
            running.callback(member.node.stop)
        with late_founder(voters):
            for member in members[:2]:
                member.node.start()
        members[0].node.apply(b"first", 60)
        wait_until_idle(*(member.node for member in members))
        yield sorted(members, key=lambda member: member.node.id != members[0].node.status().leader_id)


def assert_busy(reason: str, *nodes: object) -> None:
    """Assert that each wait fails, until the other components have answered in time and the error has this reason."""

    def has_reason() -> bool:
        with pytest.raises(AssertionError, match=r"not idle within 0\.05 s: ") as raised:
            wait_until_idle(*nodes, timeout_seconds=0.05)
        return re.search(reason, str(raised.value)) is not None

    wait_until(has_reason)


@contextmanager
def closed(gate: Gate) -> Iterator[None]:
    gate.close()
    try:
        yield
    finally:
        gate.open()


def gate_before(monkeypatch: pytest.MonkeyPatch, owner: object, name: str) -> Gate:
    gate, method = Gate(), getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args: gate() or method(*args))
    return gate


def test_wait_includes_the_inbox_of_the_node_loop(alone: Member) -> None:
    runtime = alone.node._runtime
    released = runtime.hub.call(gevent.event.Event)
    runtime.parts.inbox.put(partial(released.wait))
    try:
        alone.submit(b"a")
        assert_busy("the node loop of n1", alone.node)
    finally:
        runtime.hub.post(released.set)
    wait_until_idle(alone.node)
    assert alone.app.words == [b"a"]


@pytest.mark.parametrize("component", ["log writer", "applier"])
def test_wait_includes_the_sync_and_the_application_of_a_write(alone: Member, component: str) -> None:
    gate = alone.storage.write_gate if component == "log writer" else alone.app.gate
    with closed(gate):
        alone.submit(b"a")
        assert gate.held.wait(60)
        assert_busy(f"the {component} of n1", alone.node)
    wait_until_idle(alone.node)
    assert (alone.storage.commands(), alone.app.words) == ([b"a"], [b"a"])


@pytest.mark.parametrize(
    ("store", "step", "component"),
    [
        ("repository", "save", "snapshot manager"),
        ("storage", "record_snapshot", "log writer"),
        ("storage", "compact", "log writer"),
        ("repository", "delete", "snapshot manager"),
    ],
)
def test_wait_includes_each_step_of_a_snapshot(
    alone: Member, monkeypatch: pytest.MonkeyPatch, store: str, step: str, component: str
) -> None:
    indexes = []
    for word in (b"a!", b"b!"):
        indexes.append(int(alone.node.apply(word, 60)))
        wait_until_idle(alone.node)
    gate = gate_before(monkeypatch, getattr(alone, store), step)
    with closed(gate):
        indexes.append(int(alone.node.apply(b"c!", 60)))
        assert gate.held.wait(60)
        assert_busy(f"the {component} of n1", alone.node)
    wait_until_idle(alone.node)
    status = alone.node.status()
    assert [status.log_base_index, status.snapshot_index] == alone.repository.indexes() == indexes[1:]


@pytest.mark.parametrize("has_own_thread", [False, True])
def test_wait_includes_the_receivers_of_signals(
    alone: Member, monkeypatch: pytest.MonkeyPatch, has_own_thread: bool
) -> None:
    monkeypatch.setattr(time_limits, "slow_receiver_seconds", 0.01 if has_own_thread else 600.0)
    gate, received = Gate(), []

    def receive(node: RaftNode, *, last_index: int, **_: object) -> None:
        gate()
        received.append(last_index)

    with signals.applied.connected_to(receive, alone.node):
        with closed(gate):
            first = int(alone.node.apply(b"a", 60))
            assert gate.held.wait(60)
            if has_own_thread:
                wait_until(lambda: alone.node._runtime.parts.dispatcher.has_slow_receiver)
            second = int(alone.node.apply(b"b", 60))
            assert_busy("the signal dispatcher of n1", alone.node)
        wait_until_idle(alone.node)
        assert received == [first, second]


def test_wait_includes_the_logging_handlers(alone: Member, caplog: pytest.LogCaptureFixture) -> None:
    gate, messages = Gate(), []

    class Held(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            gate()
            messages.append(record.getMessage())

    caplog.set_level(logging.INFO, "geraft")
    logger, handler = logging.getLogger("geraft.runtime.loop.snapshot_handler"), Held()
    logger.addHandler(handler)
    try:
        with closed(gate):
            alone.node.take_snapshot(60)
            assert gate.held.wait(60)
            assert_busy("the log queue", alone.node)
        wait_until_idle(alone.node)
    finally:
        logger.removeHandler(handler)
    assert ["is recorded" in message for message in messages] == [True]


def test_wait_includes_work_that_other_work_causes(alone: Member) -> None:
    """Each snapshot causes a signal, whose receiver submits the write that causes the next snapshot."""

    def write_again(node: RaftNode, **_: object) -> None:
        if len(alone.app.words) < 20:
            alone.submit(b"again!")

    with signals.snapshot_created.connected_to(write_again, alone.node):
        alone.submit(b"first!")
        wait_until_idle(alone.node)
        status = alone.node.status()
        assert (len(alone.app.words), status.snapshot_index) == (20, status.last_log_index)


def test_worker_that_always_finds_more_work_is_not_idle(alone: Member) -> None:
    manager, done = alone.node._runtime.parts.snapshot_manager, threading.Event()

    def work() -> None:
        if not done.wait(0.001):
            manager.run_in_background(work)

    manager.run_in_background(work)
    try:
        assert_busy("of n1", alone.node)
    finally:
        done.set()
    wait_until_idle(alone.node)


def test_routine_looks_at_the_disk_do_not_keep_a_node_busy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On a slow machine a look is due in every round of the wait, as it is here."""
    monkeypatch.setattr(DiskReserve, "is_due", lambda disk, now_seconds: True)
    (address,) = free_addresses(1)
    with geraft.open(tmp_path, Structures, id="n1", members={"n1": address}) as store:
        with closing(geraft.db.connect(store)) as connection:
            connection.executescript("CREATE TABLE t (value); INSERT INTO t VALUES (1)")
        wait_until_idle(store)
        status = store.node.status()
        assert status.last_applied == status.last_log_index


def test_followers_apply_what_their_leader_has_committed(members: list[Member]) -> None:
    leader, follower, _ = members
    with closed(follower.app.gate):
        leader.node.apply(b"a", 60)
        assert follower.app.gate.held.wait(60)
        assert_busy(f"the applier of {follower.node.id}", leader.node, follower.node)
        wait_until_idle(leader.node)
    leader.submit(b"b")
    wait_until_idle(leader.node, follower.node)
    assert leader.app.words == follower.app.words == [b"first", b"a", b"b"]


def test_member_that_the_leader_does_not_reach_is_waited_for(
    members: list[Member], monkeypatch: pytest.MonkeyPatch
) -> None:
    """No component of the late member has work, until the leader's messages arrive and it fetches a snapshot."""
    leader, _, late = members
    for word in (b"a!", b"b!"):
        leader.node.apply(word, 60)
        wait_until_idle(leader.node)
    with monkeypatch.context() as patch:
        patch.setattr(leader.node._runtime.parts.calls.levels, "must_withhold", lambda to, message: to == "n3")
        late.node.start()

        def names_replication() -> bool:  # on a slow machine, the nodes may not answer within the short limit
            with pytest.raises(AssertionError) as raised:
                wait_until_idle(leader.node, late.node, timeout_seconds=0.05)
            return f"the replication from {leader.node.id} to n3" in str(raised.value)

        wait_until(names_replication)
    wait_until_idle(*(member.node for member in members))
    assert late.app.words == [b"first", b"a!", b"b!"]
    assert late.node.status().snapshot_index == leader.node.status().snapshot_index


def test_groups_of_a_host_are_waited_for_and_stay_quiescent() -> None:
    (address,) = free_addresses(1)
    with RaftHost(address, config=CONFIG, app_threads_max=1, storage_threads_max=1) as host:
        one, other = (Member(partial(host.node, group, id="n1", bootstrap={"n1": address})) for group in "ab")
        for member in (one, other):
            member.node.start().wait_for_leader(60)
        with closed(one.app.gate):
            one.submit(b"a!")
            assert one.app.gate.held.wait(60)
            assert_busy("the applier of n1 of a", host)
        other.submit(b"b!")
        wait_until_idle(host)
        assert [len(member.repository.indexes()) for member in (one, other)] == [1, 1]
        parts = one.node._runtime.parts
        wait_until(lambda: parts.quiescence.quiescent and not parts.inbox.items)
        ticked_at = parts.ticks.ticked_at
        wait_until_idle(one.node)
        assert parts.ticks.ticked_at == ticked_at


class Counter(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.value = 0

    @geraft.command
    def add(self) -> None:
        self.value += 1


def test_opened_object_and_its_node_are_accepted(tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    with geraft.open(tmp_path, Counter, id="n1", members={"n1": address}) as counter:
        counter.add()
        gate = Gate()
        with closed(gate):
            counter.node.raft_node._runtime.parts.snapshot_manager.run_in_background(gate)
            for form in (counter, counter.node, counter.node.raft_node):
                assert_busy("the snapshot manager of n1", form)
        wait_until_idle(counter, counter.node)
    wait_until_idle(counter)


def test_node_of_another_process_is_rejected(tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    with geraft.open(tmp_path, geraft.to_raft_app(Words()), id="n1", members={"n1": address}):
        done = run_script(f"""
import geraft
from geraft.testing.idle import wait_until_idle
from runtime_parts import Journal
wait_until_idle(geraft.open({str(tmp_path)!r}, Journal(), id="n1", members={{"n1": {address!r}}}, role="attach"))
""")
    assert "does not run in this process" in done.stderr


@pytest.mark.parametrize("argument", ["n1", None, []])
def test_argument_that_is_no_node_is_rejected(argument: Any) -> None:
    with pytest.raises(ConfigError, match="is no node"):
        wait_until_idle(argument)


def test_node_that_does_not_run_is_idle(alone: Member) -> None:
    alone.node.stop()
    wait_until_idle(alone.node, lone_node())


def test_wait_ends_when_the_busy_node_is_stopped(alone: Member) -> None:
    with closed(alone.app.gate):
        alone.submit(b"a")
        assert alone.app.gate.held.wait(60)
        thread, outcome = in_thread(lambda: wait_until_idle(alone.node))
        alone.node.stop(0.1)
        thread.join(60)
        assert outcome == [None]


def test_failed_node_is_idle_once_its_last_signal_is_received(alone: Member) -> None:
    causes = []

    def stopped(node: RaftNode, *, cause: BaseException, **_: object) -> None:
        causes.append(type(cause))

    with signals.node_stopped.connected_to(stopped, alone.node):
        alone.storage.fail_writes = OSError("the disk is gone")
        alone.submit(b"a")
        wait_until_idle(alone.node)
        assert causes == [StorageFailed]
    with pytest.raises(NodeStopped):
        alone.node.apply(b"b")


def test_wait_in_a_patched_process_lets_the_greenlets_of_the_node_run() -> None:
    done = run_script(
        PATCH
        + """
import threading
from geraft import signals
from geraft.testing.idle import wait_until_idle
from runtime_parts import QUICK, Journal, lone_node

app, held, released, received = Journal(), threading.Event(), threading.Event(), []
app.on_write = lambda request, index: (held.set(), released.wait())
signals.applied.connect(lambda node, last_index, **_: received.append(last_index), weak=False)
with lone_node(app, config=QUICK) as node:
    node.commit(b"a", 60)
    held.wait()
    try:
        wait_until_idle(node, timeout_seconds=0.05)
    except AssertionError as error:
        print(error)
    released.set()
    wait_until_idle(node)
    print(app.commands, received[-1] == node.status().commit_index)
"""
    )
    assert done.returncode == 0, done.stderr
    error, result = done.stdout.splitlines()
    assert ("the applier of n1 is busy" in error, result) == (True, "[b'a'] True")
