"""A node sends the signals of geraft.signals with the documented arguments, and no receiver can disturb it."""

from __future__ import annotations

import re
import subprocess
import sys
import threading
import warnings
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from late_founders import late_founder

from geraft import Config, MakeSnapshot, MemoryRepository, MemoryStorage, RaftNode, signals, to_raft_app
from geraft.errors import SnapshotFailed, StorageFailed
from geraft.kv import KeyValueApp, commands
from geraft.testing.cluster import free_addresses, wait_until
from geraft.testing.idle import wait_until_idle

OF_SEVERAL = {
    "log_compacted",
    "peer_caught_up",
    "peer_connected",
    "peer_lost",
    "snapshot_fetch",
    "snapshot_installed",
    "transfer_ended",
}
"""Signals that need several nodes."""
PASSING = {"apply_stuck", "disk_slow", "hub_stalled"}
"""Signals that a slow machine may cause at any time."""


def test_receiver_without_another_reference_causes_a_warning_at_connect(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signals, "AT_ONCE_SECONDS", 30.0)  # a busy machine may pause the thread within connect()
    signal = type(signals.node_started)("tried", "A signal for this test.")

    class Plugin:
        def hear(self, node: object) -> None: ...

    def hear(node: object) -> None: ...

    with pytest.warns(RuntimeWarning, match="the receiver of tried has no other reference") as warned:
        signal.connect(lambda node: None)
        signal.connect(Plugin().hear)
    assert [warning.filename for warning in warned] == [__file__] * 2
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        plugin = Plugin()
        for held in (hear, plugin.hear):
            signal.connect(held)
            signal.disconnect(held)
        signal.connect(lambda node: None, sender=plugin, weak=False)


class FailsOnce(KeyValueApp):
    """Raises at the first write of any of them."""

    failed = False

    def process_write(self, request: bytes, entry_index: int) -> bytes | tuple[bytes, MakeSnapshot]:
        if not FailsOnce.failed:
            FailsOnce.failed = True
            raise OSError("the disk is full")
        return super().process_write(request, entry_index)


class FullOnce(MemoryRepository):
    """Fails to store the first snapshot."""

    full = True

    def save(self, snapshot_index: int, chunks: Iterable[bytes]) -> None:
        if self.full:
            self.full = False
            raise StorageFailed("no room")
        super().save(snapshot_index, chunks)


def promised_arguments() -> dict[str, set[str]]:
    """Return the arguments that the docstring of each signal names, in the form "first, second: description"."""
    promised = {}
    for name in signals.__all__:
        groups = re.findall(r"[.;] ([a-z_]+(?:, [a-z_]+)*): ", getattr(signals, name).__doc__)
        promised[name] = {argument for group in groups for argument in group.split(", ")}
    return promised


@pytest.fixture
def received() -> Iterator[list[tuple[str, object, dict[str, Any]]]]:
    """Collect the signals as (name, sender, arguments), in order. Each signal also has a receiver that raises."""
    received: list[tuple[str, object, dict[str, Any]]] = []
    receivers = []
    for name in signals.__all__:

        def listen(sender: object, _name: str = name, **arguments: Any) -> None:
            received.append((_name, sender, arguments))

        def fail(sender: object, **_: Any) -> None:
            raise RuntimeError("a receiver of a test")

        signal = getattr(signals, name)
        for receiver in (fail, listen):
            signal.connect(receiver)
            receivers.append((signal, receiver))
    yield received
    for signal, receiver in receivers:
        signal.disconnect(receiver)


def test_node_sends_the_documented_signals(received: list[tuple[str, object, dict[str, Any]]]) -> None:
    (address,) = free_addresses(1)
    node = RaftNode(to_raft_app(FailsOnce(), FullOnce()), MemoryStorage(), id="n1", bootstrap={"n1": address})
    with node:
        node.apply(commands.put("a", b"1"), timeout_seconds=30.0)
        last_index = node.status().commit_index
        with pytest.raises(SnapshotFailed, match="no room"):
            node.take_snapshot(timeout_seconds=30.0)
        assert node.take_snapshot(timeout_seconds=30.0) == last_index
    wait_until_idle(node)
    assert received[-1][0] == "node_stopped"

    promised = promised_arguments()
    # No node sends it: tests/structures/test_locks.py.
    assert promised.pop("lease_lost") == {"kind", "name", "token"}
    # It takes a state that is wrong: tests/runtime/test_divergence.py.
    assert promised.pop("state_diverged") == {"index", "error"}
    # It takes a tracer: plugins/geraft-otel/tests.
    assert promised.pop("write_traced") == {"step", "index", "context", "began", "ended"}
    sent = {name: set(arguments) for name, _, arguments in received if name not in PASSING}
    assert sent == {name: arguments for name, arguments in promised.items() if name not in OF_SEVERAL | PASSING}
    assert {sender for _, sender, _ in received} == {node}
    names = [name for name, _, _ in received]
    assert names[0] == "node_started"
    begun, ended = names.index("leader_confirmed"), names.index("leader_lost")
    assert begun < ended < names.index("node_stopped")
    assert received[-1][2] == {"cause": None}
    (failure,) = [arguments for name, _, arguments in received if name == "apply_failed"]
    assert (failure["attempt"], str(failure["error"])) == (1, "the disk is full")
    leaders = [arguments["leader_id"] for name, _, arguments in received if name == "leader_changed"]
    assert "n1" in leaders
    ranges = [
        (arguments["first_index"], arguments["last_index"]) for name, _, arguments in received if name == "committed"
    ]
    assert ranges[-1][1] == last_index
    assert all(first <= last for first, last in ranges)
    assert all(last + 1 == first for (_, last), (first, _) in pairwise(ranges)), "none left out"
    applied = [(sent["first_index"], sent["last_index"]) for name, _, sent in received if name == "applied"]
    assert applied[0][0] == 1 and applied[-1][1] == last_index
    assert all(last + 1 == first for (_, last), (first, _) in pairwise(applied)), "none left out"


def signals_from(received: list[tuple[str, object, dict[str, Any]]], name: str, sender: object) -> list[dict[str, Any]]:
    return [arguments for sent, by, arguments in list(received) if (sent, by) == (name, sender)]


@pytest.mark.slow
def test_members_send_signals_about_each_other(received: list[tuple[str, object, dict[str, Any]]]) -> None:
    """One member joins late and needs a snapshot, leadership is transferred, and one member is removed."""
    voters = dict(zip(["n1", "n2", "n3"], free_addresses(3), strict=True))
    patient = Config(acceptable_pause_seconds=3.0, trailing_entries=0)
    nodes = {
        id: RaftNode(
            to_raft_app(KeyValueApp(), MemoryRepository()), MemoryStorage(), id=id, bootstrap=voters, config=patient
        )
        for id in voters
    }
    with ExitStack() as running:
        with late_founder(voters):
            for id in ("n1", "n2"):
                running.enter_context(nodes[id])
        leader = nodes[nodes["n1"].wait_for_leader(30)]
        for _ in range(2):
            leader.apply(commands.put("a", b"1" * 10_000), timeout_seconds=30.0)
            leader.take_snapshot(timeout_seconds=30.0)
        wait_until_idle(leader)
        assert signals_from(received, "log_compacted", leader)
        late = nodes["n3"]
        late.start()
        running.callback(late.stop)

        def peers(name: str) -> list[str]:
            return [sent["peer"] for sent in signals_from(received, name, leader)]

        wait_until_idle(*nodes.values())
        assert "n3" in peers("peer_caught_up")
        assert "n3" in peers("peer_connected")
        assert signals_from(received, "snapshot_installed", late)
        fetched = signals_from(received, "snapshot_fetch", late)[-1]
        assert fetched["fetched_bytes"] == fetched["size_bytes"] > 10_000 and fetched["leader_id"] == leader.id
        late.stop()
        wait_until("the leader sends peer_lost for n3", lambda: "n3" in peers("peer_lost"))
        wait_until("it is the only leader", lambda: leader.lease_seconds() > 0)
        new_leader = next(id for id in ("n1", "n2") if id != leader.id)
        leader.transfer_leadership(new_leader, timeout_seconds=30.0)
        assert leader.lease_seconds() == 0.0
        wait_until_idle(leader)
        assert {"target": new_leader, "error": ""} in signals_from(received, "transfer_ended", leader)
        (*_, lost) = signals_from(
            received, "leader_lost", leader
        )  # earlier, the leader may have had too little time itself
        assert lost["seconds_left"] > 0, "there was time to end the work of the leader"
    promised = promised_arguments()
    assert {name: set(sent) for name, _, sent in received if name in OF_SEVERAL} == {
        name: promised[name] for name in OF_SEVERAL
    }


@pytest.mark.slow
@pytest.mark.real_limits("slow_process_seconds", slow_app_seconds=0.3, slow_disk_seconds=0.3)
def test_signals_of_stalls_are_sent_while_the_stall_lasts(
    received: list[tuple[str, object, dict[str, Any]]], monkeypatch: pytest.MonkeyPatch
) -> None:
    awaited: set[str] = set()

    def stall_until(name: str, part: object, method: str) -> None:
        """Once this signal is awaited, block the method until the node has sent it."""
        work = getattr(part, method)

        def work_late(*arguments: Any) -> Any:
            wait_until(f"{name} is sent", lambda: name not in awaited or signals_from(received, name, node))
            return work(*arguments)

        monkeypatch.setattr(part, method, work_late)

    (address,) = free_addresses(1)
    app, storage = KeyValueApp(), MemoryStorage()
    stall_until("apply_stuck", app, "process_write")
    stall_until("disk_slow", storage, "write")
    node = RaftNode(to_raft_app(app, MemoryRepository()), storage, id="n1", bootstrap={"n1": address})
    with node:
        node.apply(commands.put("a", b"1"), timeout_seconds=30.0)
        wait_until_idle(node)
        received.clear()  # a slow start may have caused the same signals
        awaited.add("apply_stuck")
        node.apply(commands.put("a", b"2"), timeout_seconds=30.0)
        awaited.add("disk_slow")
        node.apply(commands.put("a", b"3"), timeout_seconds=30.0)
        # The detector takes samples, and may miss a short stall on a busy machine: this one lasts until its report.
        is_reported = threading.Event()
        node._runtime.hub.post(is_reported.wait, 60)  # as a log handler of the host's might do
        try:
            wait_until(
                "the stall of the hub is reported",
                lambda: any(sent["what"] == "hub" for sent in signals_from(received, "hub_stalled", node)),
            )
        finally:
            is_reported.set()
        node.apply(commands.put("a", b"4"), timeout_seconds=30.0)
        wait_until_idle(node)
        assert node.status().hub_stalls >= 1
    promised = promised_arguments()
    sent = {name: arguments for name, _, arguments in received}
    for name in PASSING:
        assert set(sent[name]) == promised[name], name
    assert sent["apply_stuck"]["index"] >= 3 and sent["disk_slow"]["size_bytes"] > 0


OPENER = """
import os
import sys
import geraft
from geraft import signals
from geraft.kv import KeyValueApp

def say(what):
    os.write(1, f"{what}\\n".encode())  # whole lines, as two threads speak

def tell(node, **_):
    say("node_started")

signals.node_started.connect(tell)
node = geraft.open(sys.argv[1], geraft.to_raft_app(KeyValueApp()), id="n1", members={"n1": sys.argv[2]})
say(node.running)
sys.stdin.readline()
"""


@pytest.mark.slow
def test_signals_reach_the_process_that_runs_the_node(tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    with ExitStack() as ending:
        processes = []
        for _ in range(2):
            arguments = [sys.executable, "-c", OPENER, str(tmp_path), address]
            process = subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            ending.callback(process.wait)
            ending.callback(process.kill)
            processes.append(process)
            assert process.stdout is not None
            sent = {process.stdout.readline() for _ in range(2 if process is processes[0] else 1)}
            assert sent == ({"node_started\n", "True\n"} if process is processes[0] else {"False\n"})
        processes[0].kill()
        assert processes[1].stdout is not None
        assert processes[1].stdout.readline() == "node_started\n", "the process has taken the node over"
