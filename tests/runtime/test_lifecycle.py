"""A node starts, stops and fails cleanly, whichever thread asks for it and whatever hangs."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import gevent
import pytest
from runtime_parts import (
    FOREVER_SECONDS,
    QUICK,
    Gate,
    Journal,
    TamedStorage,
    in_thread,
    lone_node,
    threads,
    wait_until,
    wait_until_log_is_idle,
    wait_until_stopped,
)

from geraft import MemoryStorage, RaftNode, SqliteStorage, signals
from geraft.calls.requests import Call, CallKind, TransferRequest
from geraft.core.events import NewcomerMarkChanged
from geraft.errors import (
    AddressInUse,
    BootstrapRefused,
    ConfigError,
    NodeStopped,
    NothingHappened,
    OutcomeUnknown,
    ReadTimeout,
    StorageFailed,
    StorageForeign,
    StorageLocked,
)
from geraft.runtime import node_runtime
from geraft.runtime.startup import lifecycle
from geraft.testing.cluster import free_addresses

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]


def note_vain_waits(node: RaftNode) -> list[float]:
    """Return a list that gets the time limit of each wait for the end of a component that runs out."""
    limits: list[float] = []

    def wait(original: Callable[[float], bool], timeout_seconds: float) -> bool:
        has_ended = original(timeout_seconds)
        if not has_ended:
            limits.append(timeout_seconds)
        return has_ended

    for name in [*lifecycle.HANG_MESSAGES, "log_writer"]:
        component = getattr(node._runtime.parts, name)
        component.wait_until_ended = partial(wait, component.wait_until_ended)
    return limits


# Start and stop


@pytest.mark.linux
def test_node_runs_and_releases_everything_at_the_end(tmp_path: Path) -> None:
    path = tmp_path / "n1.db"
    for expected in (b"2", b"2", b"3"):  # the first round creates what gRPC keeps for the process
        node = lone_node(storage=SqliteStorage(path))
        with node:
            node.wait_for_leader()
            assert int(node.apply(b"x", 30)) > int(expected)
        before = threads()
    with lone_node(storage=SqliteStorage(path)) as node:
        node.apply(b"x", 30)
    wait_until(lambda: threads() <= before)


def test_node_starts_only_once() -> None:
    node = lone_node()
    node.start()
    with pytest.raises(NodeStopped, match="make a new RaftNode"):
        node.start()
    node.stop()
    with pytest.raises(NodeStopped, match=r"was stopped.*make a new RaftNode"):
        node.start()
    with pytest.raises(NodeStopped, match="make a new RaftNode"), node:
        pass


def test_calls_before_the_start_and_after_the_end_get_a_clear_error() -> None:
    node = lone_node()
    with pytest.raises(NodeStopped, match=r"call start\(\) first"):
        node.apply(b"x")
    node.stop()  # no error before the start
    with pytest.raises(NodeStopped, match="was stopped"):
        node.read(b"x")


def test_stop_can_be_repeated_and_called_by_several_threads() -> None:
    node = lone_node().start()
    node.apply(b"x", 30)
    stoppers = [in_thread(node.stop) for _ in range(8)]
    for thread, outcome in stoppers:
        thread.join(20)
        assert outcome == [None]
    node.stop(FOREVER_SECONDS)


def test_second_call_of_stop_returns_once_the_node_has_stopped() -> None:
    app, gate, storage = Journal(), Gate(), TamedStorage()
    node = lone_node(app, storage).start()
    node.apply(b"x", 30)
    gate.close()
    app.on_write = lambda command, index: gate()
    in_thread(lambda: node.apply(b"held"))
    assert gate.held.wait(20)
    first, _ = in_thread(node.stop)
    wait_until(lambda: "is stopping" in repr(node))
    second, _ = in_thread(node.stop)
    wait_until(lambda: node._runtime.life._transition_waiters)
    assert second.is_alive() and storage.is_open
    gate.open()
    second.join(20)
    assert not second.is_alive() and not storage.is_open
    first.join(20)


def test_stop_works_in_a_greenlet_that_did_not_start_the_node() -> None:
    """Started in a thread without a hub and stopped in a greenlet, and the other way round."""
    node = lone_node().start()
    gevent.spawn(node.stop).get(timeout=20)
    node = lone_node()
    gevent.spawn(node.start).get(timeout=20)
    gevent.spawn(node.apply, b"x", 30.0).get(timeout=30)
    thread, outcome = in_thread(node.stop)
    thread.join(20)
    assert outcome == [None]


@pytest.mark.parametrize("where", ["process_write", "process_read", "receiver"])
def test_stop_works_in_callbacks_of_the_node(where: str) -> None:
    """The node's own threads may stop it: then stop() does not wait for them."""
    app, storage, returned = Journal(), TamedStorage(), []
    app.reads_in_callers = False
    node = lone_node(app, storage).start()
    node.wait_for_leader(30)

    def stop(*_: object, **__: object) -> bytes:
        node.stop(FOREVER_SECONDS)
        returned.append(True)
        return b"stopped"

    if where == "process_write":
        app.on_write = stop
        thread, outcome = in_thread(lambda: node.apply(b"x", 20))
    elif where == "process_read":
        app.on_read = stop
        thread, outcome = in_thread(lambda: node.read(b"x", "stale", 20))
    else:
        signals.committed.connect(stop, sender=node)
        thread, outcome = in_thread(lambda: node.apply(b"x", 20))
    thread.join(60)
    wait_until(lambda: returned)
    assert not storage.is_open
    if where == "process_read":
        assert outcome == [b"stopped"]
    elif where == "process_write":
        assert int(outcome[0]) >= 2
    with pytest.raises(NodeStopped):
        node.apply(b"y")


def test_signal_handler_can_stop_a_starting_node() -> None:
    """As with SIGTERM in the main thread: the handler returns at once, and the start is abandoned."""
    app, storage = Journal(), TamedStorage()
    node = lone_node(app, storage)
    original = storage.open

    def open_and_be_interrupted():  # type: ignore[no-untyped-def]
        state = original()
        stopper = in_thread(node.stop)  # another thread waits for the start to end
        wait_until(lambda: node._runtime.life.stop_wanted)
        waiting.append(stopper)
        return state

    waiting: list[tuple[threading.Thread, list[object]]] = []
    storage.open = open_and_be_interrupted  # type: ignore[method-assign]
    with pytest.raises(NodeStopped, match="stopped while it started"):
        node.start()
    ((thread, outcome),) = waiting
    thread.join(60)
    assert outcome == [None] and not storage.is_open
    assert "was stopped" in repr(node)


@pytest.mark.parametrize("caller", ["signal handler", "other thread"])
def test_stop_after_the_last_step_of_a_start_ends_the_node(caller: str) -> None:
    storage = TamedStorage()
    node = lone_node(storage=storage)
    begin = node._runtime._begin
    stoppers = []

    def stop_and_look() -> bool:
        node.stop()
        return storage.is_open

    def begin_and_be_stopped(start: lifecycle.StartDeadline) -> None:
        begin(start)
        if caller == "signal handler":
            node.stop()
        else:
            stoppers.append(in_thread(stop_and_look))
            wait_until(lambda: node._runtime.life.stop_wanted)

    node._runtime._begin = begin_and_be_stopped  # type: ignore[method-assign]
    try:
        with pytest.raises(NodeStopped, match="stopped while it started"):
            node.start()
        assert (node.running, storage.is_open) == (False, False)
        for thread, was_open_after_stop in stoppers:
            thread.join(20)
            assert was_open_after_stop == [False]
    finally:
        node.stop()


ENDS = [
    "says that it is not healthy",
    "answers its callers",
    "leaves the network",
    "ends applier",
    "ends snapshot_manager",
    "ends readers",
    "ends dispatcher",
    "ends log_reader",
    "ends log_writer",
    "closes the store",
    "gives the hub back",
]


@pytest.mark.parametrize("ending", ["stop", "failure"])
def test_node_ends_in_the_documented_order(ending: str, caplog: pytest.LogCaptureFixture) -> None:
    storage, order = TamedStorage(), []
    node = lone_node(storage=storage).start()
    node.apply(b"x", 30)
    life, parts = node._runtime.life, node._runtime.parts
    parts.extension.is_editable = False  # the last snapshot would end two of the threads earlier

    def note(what: str, target: object, method: str) -> None:
        original = getattr(target, method)

        def noted(*args: object, **kwargs: object) -> object:
            order.append(what)
            return original(*args, **kwargs)

        setattr(target, method, noted)

    note("says that it is not healthy", life.network, "report_unhealthy")
    note("answers its callers", parts.loop, "end")
    note("leaves the network", life.network, "stop")
    for name in [*lifecycle.HANG_MESSAGES, "log_writer"]:
        note(f"ends {name}", getattr(parts, name), "end_soon")
    note("closes the store", storage, "close")
    note("gives the hub back", life, "release")
    if ending == "failure":
        with caplog.at_level(logging.CRITICAL):
            node._runtime.failed(OSError("broken"))
            wait_until(lambda: life.offline is not None and life.offline.is_set())
        assert order == ENDS[:3], "the rest waits for stop()"
    node.stop()
    assert order == ENDS


# Starts that fail


@pytest.mark.linux
def test_failed_start_with_a_taken_address_releases_everything(tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    with RaftNode(Journal(), MemoryStorage(), id="n1", bootstrap={"n1": address}) as node:
        node.wait_for_leader(30)
        before = threads()
        other = RaftNode(Journal(), SqliteStorage(tmp_path / "n2.db"), id="n2", bootstrap={"n2": address})
        with pytest.raises(AddressInUse, match=address.rpartition(":")[2]):
            other.start()
        other.stop(FOREVER_SECONDS)
        SqliteStorage(tmp_path / "n2.db").open()  # not locked
        wait_until(lambda: threads() <= before)


def test_rejected_start_releases_the_store(tmp_path: Path) -> None:
    path = tmp_path / "n1.db"
    with pytest.raises(BootstrapRefused, match="pass bootstrap="):
        RaftNode(Journal(), SqliteStorage(path), id="n1").start()
    with pytest.raises(ConfigError, match="does not name this node"):
        RaftNode(Journal(), SqliteStorage(path), id="n1", bootstrap={"n2": "127.0.0.1:0"}).start()
    with lone_node(storage=SqliteStorage(path)) as founder:
        founder.apply(b"x", 30)
    with pytest.raises(BootstrapRefused, match="start with the cluster_name"):
        RaftNode(Journal(), SqliteStorage(path), id="n1", bootstrap={"n1": "127.0.0.1:0"}, cluster_name="b").start()
    with pytest.raises(StorageForeign, match="correct the id or the directory"):
        RaftNode(Journal(), SqliteStorage(path), id="n2").start()
    with RaftNode(Journal(), SqliteStorage(path), id="n1", listen="127.0.0.1:0") as node:
        assert node.apply(b"x", 30)


def test_app_that_fails_to_start_is_distinguished_from_a_node_that_fails() -> None:
    app, storage = Journal(), TamedStorage()

    def refuse() -> None:
        raise KeyError("no table")

    app.on_install = refuse
    node = lone_node(app, storage)
    with pytest.raises(KeyError, match="no table"):
        node.start()
    assert not storage.is_open
    node.stop(FOREVER_SECONDS)


def test_rejected_start_does_not_close_the_store_of_another_node() -> None:
    storage = MemoryStorage()
    with lone_node(storage=storage) as node:
        node.apply(b"x", 30)
        with pytest.raises(StorageLocked):
            lone_node(storage=storage).start()
        assert node.apply(b"y", 30)


def test_store_that_hangs_in_open_is_closed_once_it_returns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lifecycle, "TEAR_DOWN_SECONDS", 0.5)
    storage = TamedStorage()
    storage.open_gate.close()
    node = lone_node(storage=storage)
    with pytest.raises(StorageFailed, match="opening the log store took longer than"):
        node.start(timeout_seconds=0.2)
    storage.open_gate.open()
    assert node._runtime.parts.log_writer.wait_until_ended(20)
    assert storage.inner._opened is False  # type: ignore[attr-defined]
    lone_node(storage=storage).start().stop()


def test_component_that_can_not_be_created_does_not_block_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise ConfigError("no transport")

    monkeypatch.setattr(node_runtime, "Transport", refuse)
    storage = TamedStorage()
    node = lone_node(storage=storage)
    with pytest.raises(ConfigError, match="no transport"):
        node.start()
    assert not storage.is_open


# Failures


def test_failing_store_stops_the_node_and_is_released(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    storage = TamedStorage(SqliteStorage(tmp_path / "n1.db"))
    node = lone_node(storage=storage).start()
    reported: list[object] = []

    def ended(node: RaftNode, *, cause: Exception | None, **_: object) -> None:
        reported.append(cause)

    signals.node_stopped.connect(ended, sender=node)
    node.apply(b"x", 30)
    wait_until_log_is_idle(node)
    storage.fail_writes = OSError(28, "No space left on device")
    with caplog.at_level(logging.CRITICAL), pytest.raises(OutcomeUnknown, match="No space left on device"):
        node.apply(b"y", 30)
    stopped = wait_until_stopped(lambda: node.apply(b"z", 30))
    assert "No space left on device" in str(stopped) and isinstance(stopped.cause, StorageFailed)
    node.stop(FOREVER_SECONDS)
    wait_until(lambda: reported)
    assert reported == [stopped.cause]
    storage.fail_writes = None
    with lone_node(storage=SqliteStorage(tmp_path / "n1.db")) as node:  # not locked
        node.apply(b"again", 30)


def test_store_that_fails_during_stop_is_closed() -> None:
    """The writer takes the end item from its queue while it collects a group, and then the write fails."""
    storage = TamedStorage()
    node = lone_node(storage=storage).start()
    node.apply(b"x", 30)
    wait_until_log_is_idle(node)
    storage.write_gate.close()
    storage.fail_writes = OSError("broken")
    _, outcome = in_thread(lambda: node.apply(b"y", 30))
    assert storage.write_gate.held.wait(20)
    _, also = in_thread(lambda: node.apply(b"z", 30))
    stopper, stopped = in_thread(node.stop)
    wait_until(lambda: node._runtime.parts.log_writer._ending)
    storage.write_gate.open()
    stopper.join(20)
    assert stopped == [None] and not storage.is_open
    wait_until(lambda: outcome and also)
    assert isinstance(outcome[0], OutcomeUnknown | NodeStopped)


def test_hanging_store_stops_the_node_in_time(caplog: pytest.LogCaptureFixture) -> None:
    storage = TamedStorage()
    node = lone_node(storage=storage, config=type(QUICK)(stop_timeout_seconds=2.0)).start()
    node.apply(b"x", 30)
    wait_until_log_is_idle(node)
    node.tune(storage_stall_seconds=0.5)
    storage.write_gate.close()
    with caplog.at_level(logging.CRITICAL):
        with pytest.raises(OutcomeUnknown, match="has hung"):
            node.apply(b"y", 30)
        vain_waits = note_vain_waits(node)
        node.stop()
    assert 0 < sum(vain_waits) < 2.5  # the limit, and the 0.05 s that each component gets in any case
    assert storage.is_open  # the hanging thread still uses it
    storage.write_gate.open()
    wait_until(lambda: not storage.is_open)


def test_stop_returns_in_time_although_everything_hangs() -> None:
    app, storage, gate = Journal(), TamedStorage(), Gate()
    app.reads_in_callers = False
    node = lone_node(app, storage).start()
    node.apply(b"x", 30)
    wait_until_log_is_idle(node)
    gate.close()
    app.on_write = lambda command, index: gate()
    reading = []
    app.on_read = lambda request: reading.append(request) or gate() or b""

    def hang(*_: object, **__: object) -> None:
        gate()

    signals.node_stopping.connect(hang, sender=node)
    applied = in_thread(lambda: node.apply(b"held", 60))[1]
    assert gate.held.wait(20)
    for number in range(QUICK.read_threads):  # one by one, as one thread would take several
        in_thread(lambda: node.read(b"", "stale", 60))
        wait_until(lambda number=number: len(reading) == number + 1)
    reads = [in_thread(lambda: node.read(b"", "stale", 60))[1] for _ in range(4)]
    queued = in_thread(lambda: node.apply(b"committed, behind the held one", 60))[1]
    wait_until(lambda: len(storage.commands()) == 3)
    storage.write_gate.close()
    unwritten = in_thread(lambda: node.apply(b"unwritten", 60))[1]
    assert storage.write_gate.held.wait(20)
    vain_waits = note_vain_waits(node)
    node.stop(2.0)
    assert 0 < sum(vain_waits) < 2.5  # the limit, and the 0.05 s that each component gets in any case
    # All calls that no hanging component holds have an answer.
    wait_until(lambda: queued and unwritten and all(reads))
    assert isinstance(queued[0], OutcomeUnknown) and isinstance(unwritten[0], OutcomeUnknown)
    assert all(isinstance(read[0], ReadTimeout) for read in reads)
    assert not applied
    gate.open()
    storage.write_gate.open()
    wait_until(lambda: applied and not storage.is_open)


def test_dead_greenlet_stops_the_node_and_every_caller_gets_an_error(caplog: pytest.LogCaptureFixture) -> None:
    """An invariant fails in the middle of a batch: calls that were taken from the inbox get an error as well."""
    node = lone_node().start()
    node.apply(b"x", 30)
    runtime = node._runtime
    step = runtime.parts.raft.step

    def broken(event):  # type: ignore[no-untyped-def]
        if type(event).__name__ == "TransferRequested":
            raise AssertionError("an invariant is broken")
        return step(event)

    runtime.parts.raft.step = broken  # type: ignore[method-assign]
    outcomes = []

    def put_together() -> None:  # on the hub, so that the loop takes all of them at once
        for item in (TransferRequest("n2"), TransferRequest("n3")):
            runtime.parts.inbox.items.append(item)
            outcomes.append(item)

    with caplog.at_level(logging.CRITICAL):
        runtime.hub.call(put_together)  # type: ignore[union-attr]
        wait_until(lambda: all(item.done or item.error for item in outcomes))
        assert all("an invariant is broken" in str(item.error) for item in outcomes)
        with pytest.raises(NodeStopped, match="an invariant is broken"):
            node.apply(b"y", 30)
        node.stop()


@pytest.mark.parametrize("ending", ["stop", "failure"] * 3)
def test_calls_during_the_end_of_the_node_all_get_a_true_answer(ending: str) -> None:
    """No command is in the log that was reported as having no effect, and no acknowledged one is missing."""
    storage = TamedStorage()
    node = lone_node(storage=storage).start()
    node.wait_for_leader(30)
    replies: list[bytes] = []
    nothing: list[bytes] = []
    unknown: list[bytes] = []
    hung: list[bytes] = []

    def call(caller: int) -> None:
        for number in range(100_000):
            command = b"%d.%d" % (caller, number)
            try:
                node.apply(command, 20)
                replies.append(command)
            except NothingHappened:
                nothing.append(command)
                return
            except OutcomeUnknown as error:
                unknown.append(command)
                if "no answer within" in str(error):
                    hung.append(command)
                return

    callers = [in_thread(partial(call, caller)) for caller in range(8)]
    greenlets = in_thread(lambda: gevent.joinall([gevent.spawn(call, caller) for caller in range(8, 16)]))
    wait_until(lambda: len(replies) > 50)
    if ending == "stop":
        node.stop()
    else:
        node._runtime.failed(StorageFailed("injected failure"))
    for thread, _ in [*callers, greenlets]:
        thread.join(30)
        assert not thread.is_alive()
    node.stop()
    stored = set(storage.commands())
    assert not hung
    assert len(nothing) + len(unknown) == 16
    assert stored.isdisjoint(nothing)
    assert stored.issuperset(replies)


def stop_before_next_put(node: RaftNode) -> None:
    """Stop the node when the calling thread next puts something into its inbox. The hub puts its ticks there, too."""
    inbox, caller = node._runtime.parts.inbox, threading.get_ident()
    put = inbox.put

    def stop_and_put(*items: object) -> None:
        if threading.get_ident() == caller:
            inbox.put = put  # type: ignore[method-assign]
            thread, outcome = in_thread(node.stop)
            thread.join(20)
            assert outcome == [None]
        put(*items)

    inbox.put = stop_and_put  # type: ignore[method-assign]


def test_call_between_the_check_and_the_closed_inbox_gets_an_error() -> None:
    """The node ends after the check and before the call is in the inbox: the calling thread raises the error."""
    node = lone_node().start()
    node.apply(b"x", 30)
    stop_before_next_put(node)
    with pytest.raises(NodeStopped):
        node.apply(b"y")


def test_remote_calls_between_the_check_and_the_closed_inbox_get_an_error() -> None:
    node = lone_node()
    node.start()
    life = node._runtime.life
    calls = [Call(CallKind.APPLY, b"x", deadline=time.monotonic() + 20) for _ in range(2)]
    stop_before_next_put(node)
    life.put_all(calls)
    for call in calls:
        with pytest.raises(NodeStopped):
            call.result(60, lambda: AssertionError("nobody answers"))


def test_forwarded_call_that_returns_after_the_end_gets_an_answer() -> None:
    from geraft.calls.requests import Call, CallKind
    from geraft.threads.native import monotonic

    node = lone_node().start()
    node.apply(b"x", 30)
    call = Call(CallKind.APPLY, b"late", deadline=monotonic() + 20)
    node._runtime.hub.call(node._runtime.life.go_offline, 60.0)  # type: ignore[union-attr]
    node._runtime.services.resubmit([call])
    with pytest.raises(NothingHappened):
        call.result(60, lambda: AssertionError("not answered"))
    node.stop()


def test_memory_does_not_grow_while_the_app_is_stuck(monkeypatch: pytest.MonkeyPatch) -> None:
    """Calls are removed once their callers have stopped waiting: committed writes, reads, and waits for a leader."""
    from geraft.runtime.loop import call_handler as calls
    from geraft.runtime.loop import node_loop

    monkeypatch.setattr(node_loop, "SWEEP_SECONDS", 0.1)
    monkeypatch.setattr(calls, "SWEEP_GRACE_SECONDS", 0.2)
    app, gate, storage = Journal(), Gate(), TamedStorage()
    config = type(QUICK)(apply_bytes_max=1)
    node = lone_node(app, storage, config=config).start()
    node.apply(b"x", 30)
    gate.close()
    app.on_write = lambda command, index: gate()
    for number in range(20):
        with pytest.raises(OutcomeUnknown):
            node.apply(b"%d" % number, 0.02)
    with pytest.raises(ReadTimeout):
        node.read(b"", timeout_seconds=0.02)
    callers = node._runtime.parts.loop.callers
    wait_until(lambda: len(storage.commands()) == 21)
    wait_until(lambda: not callers.writes._unapplied and not callers.reads._confirmed)
    gate.open()
    assert node.apply(b"y", 30)
    assert len(app.commands) == 22
    node.stop()


def test_greenlet_that_waits_for_its_event_continues_after_the_core_has_processed_it() -> None:
    with lone_node() as node:
        parts = node._runtime.parts

        def mark() -> bool:
            parts.events.put_and_wait(NewcomerMarkChanged(is_set=True))
            return parts.raft.store_membership.is_newcomer

        assert node._runtime.hub.call(mark, timeout_seconds=30)
