"""A node with a raising or hanging app goes on voting, replicating and sending heartbeats, but does not stay leader."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from quiescent_nodes import Queue, World, write
from runtime_parts import QUICK, Gate, Journal, lone_node, wait_until
from test_runtime_rules import Servers

from geraft import Client, MemoryStorage, RaftNode, signals
from geraft.core.events import TransferRequested
from geraft.errors import GeraftError, ProposalDropped
from geraft.testing.cluster import free_addresses

POISON = b"poison"


@pytest.fixture
def three() -> Iterator[Servers]:
    servers = Servers(3)
    for node in servers.nodes:
        node.start()
    yield servers
    for app in servers.apps:
        app.on_write = None
    servers.close()


def refuse(command: bytes, index: int) -> None:
    if command == POISON:
        raise OSError("the database is down")


def begin(servers: Servers) -> int:
    """Apply a first write on all nodes, and shorten the leader's apply_stuck_seconds. Returns its number."""
    number = servers.leader()
    servers.nodes[number].apply(b"before", timeout_seconds=20)
    wait_until(lambda: all(app.commands == [b"before"] for app in servers.apps))
    servers.nodes[number].tune(apply_stuck_seconds=0.4)
    return number


def hang(gate: Gate) -> Callable[[bytes, int], Any]:
    return lambda command, index: gate() if command == POISON else None


@pytest.mark.slow
@pytest.mark.parametrize("how", ["raises", "hangs"])
def test_leader_with_a_stuck_app_transfers_leadership_to_a_node_with_a_working_one(three: Servers, how: str) -> None:
    number, gate = begin(three), Gate()
    gate.close()
    three.apps[number].on_write = refuse if how == "raises" else hang(gate)
    try:
        three.nodes[number].commit(POISON, timeout_seconds=20)
        wait_until(lambda: three.role(number) == "follower")
        leader = three.leader(*({0, 1, 2} - {number}))
        assert three.nodes[leader].apply(b"after")
        # It follows the new leader, and has the write that its app has not applied.
        wait_until(lambda: three.nodes[number].status().commit_index >= three.nodes[leader].status().last_applied)
        status = three.nodes[number].status()
        assert status.last_applied < status.commit_index
        assert three.apps[number].commands == [b"before"]
        wait_until(lambda: three.apps[leader].commands == [b"before", POISON, b"after"])
        if how == "raises":
            wait_until(lambda: says_that_the_database_is_down(three.nodes[number]))
    finally:
        three.apps[number].on_write = None
        gate.open()
    wait_until(lambda: three.apps[number].commands == [b"before", POISON, b"after"])
    wait_until(lambda: three.nodes[number].status().apply_error == "")


def says_that_the_database_is_down(node: RaftNode) -> bool:
    status = node.status()
    return "the database is down" in status.apply_error and "the database is down" in status.explanation


@pytest.mark.slow
def test_leader_stays_and_commits_if_no_app_can_apply_the_entry(
    three: Servers, caplog: pytest.LogCaptureFixture
) -> None:
    """To transfer leadership again and again would not help."""
    number = begin(three)
    for app in three.apps:
        app.on_write = refuse
    with caplog.at_level(logging.INFO, "geraft"):
        three.nodes[number].commit(POISON, timeout_seconds=20)
        wait_until(lambda: caplog.text.count("leadership was not transferred") >= 2)
    assert three.role(number) == "leader"
    assert three.nodes[number].commit(b"after", timeout_seconds=20)


def leader_with_a_held_write(apply_stuck_seconds: float) -> World:
    """Return a cluster on virtual time. Its leader has committed a write, and the app does not complete it."""
    world = World(idle_seconds=0.0)
    parts = world.leader.parts
    parts.watchdog.apply_stuck_seconds = apply_stuck_seconds
    parts.applier.queue = Queue(lambda work: None)
    world.leader.take(write(world))
    world.pass_until(lambda: parts.raft.applying)
    return world


def test_apply_stuck_seconds_of_zero_disables_the_transfer() -> None:
    world = leader_with_a_held_write(0.0)
    world.pass_seconds(5.0)
    assert world.leader.parts.watchdog.app_silent_seconds > 4.0
    assert not world.leader.stepped(TransferRequested)


def test_slow_app_that_makes_progress_is_not_stuck() -> None:
    """The limit applies to a single entry, not to the work before it."""
    world = leader_with_a_held_write(3.0)
    for index in range(1, 4):
        world.leader.parts.applier._progress.move_to(index)
        world.pass_seconds(2.8)
    assert not world.leader.stepped(TransferRequested)
    world.pass_seconds(0.4)
    assert world.leader.stepped(TransferRequested)


def test_app_failure_appears_in_log_signal_and_status_but_a_refusal_is_an_answer(
    caplog: pytest.LogCaptureFixture,
) -> None:
    heard: list[tuple[int, int, str]] = []

    def hear(node: RaftNode, *, index: int, attempt: int, error: BaseException, **_: Any) -> None:
        heard.append((index, attempt, str(error)))

    node = lone_node()
    app = node._runtime.parts.app
    with node, signals.apply_failed.connected_to(hear, sender=node), caplog.at_level(logging.ERROR, "geraft"):
        node.wait_for_leader(20)
        app.on_write = refuse  # type: ignore[attr-defined]
        index = node.commit(POISON, timeout_seconds=20)
        wait_until(lambda: len(heard) >= 3)
        assert heard[:3] == [(index, attempt, "the database is down") for attempt in (1, 2, 3)]
        assert f"process_write of entry {index} raised" in node.status().apply_error
        app.on_write = None  # type: ignore[attr-defined]
        assert int(node.apply(b"x", timeout_seconds=20)) > index
    assert f"entry {index} raised OSError('the database is down') (attempt 2)" in caplog.text


@pytest.mark.slow
def test_caller_that_does_not_wait_for_a_leader_gets_the_error_of_a_stuck_app_at_once() -> None:
    """Calls without the app succeed: commits, and reads of the state as it is."""
    app, (address,) = Journal(), free_addresses(1)
    with RaftNode(app, MemoryStorage(), id="n1", bootstrap={"n1": address}, config=QUICK) as node:
        node.wait_for_leader(20)
        app.on_write = refuse
        node.commit(POISON, timeout_seconds=20)
        wait_until(lambda: node.status().apply_error)
        for impatient in (
            lambda: node.apply(b"x", 20, wait_for_leader=False),
            lambda: node.read(b"x", timeout_seconds=20, wait_for_leader=False),
        ):
            with pytest.raises(ProposalDropped, match=r"the database is down"):
                impatient()
        with Client(node.address) as client:

            def learns_why() -> bool:
                with pytest.raises(GeraftError) as reported:  # NoLeader, if the time was too short for an answer
                    client.apply(b"x", 1.0)
                return isinstance(reported.value, ProposalDropped) and "the database is down" in str(reported.value)

            wait_until(learns_why)
        assert node.commit(b"y", 20, wait_for_leader=False)
        assert node.read(b"", "stale", 20, wait_for_leader=False) == b"0"
        app.on_write = None
        wait_until(lambda: app.commands == [POISON, b"y"])
        wait_until(lambda: not node.status().apply_error)
        assert node.apply(b"x", 20, wait_for_leader=False)
