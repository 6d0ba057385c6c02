"""A node with a raising or hanging app goes on voting, replicating and sending heartbeats, but does not stay leader."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from runtime_parts import PATIENT, Gate, Journal, lone_node, wait_until
from test_runtime_rules import Servers

from geraft import Client, MemoryStorage, RaftNode, signals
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


def begin(servers: Servers, apply_stuck_seconds: float = 0.4) -> int:
    """Apply a first write on all nodes, and set apply_stuck_seconds everywhere. Returns the number of the leader."""
    number = servers.leader()
    servers.nodes[number].apply(b"before", timeout_seconds=20)
    wait_until(lambda: all(app.commands == [b"before"] for app in servers.apps))
    for node in servers.nodes:
        node.tune(apply_stuck_seconds=apply_stuck_seconds)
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
        wait_until(lambda: three.role(number) == "follower", 20)
        leader = three.leader(*({0, 1, 2} - {number}))
        with three.nodes[leader].session() as session:  # exactly once, though a slow app is soon taken for stuck
            assert session.apply(b"after", timeout_seconds=20)
        # It follows the new leader, and has the write that its app has not applied.
        wait_until(lambda: three.nodes[number].status().commit_index >= three.nodes[leader].status().last_applied, 20)
        status = three.nodes[number].status()
        assert status.last_applied < status.commit_index
        assert three.apps[number].commands == [b"before"]
        wait_until(lambda: three.apps[leader].commands == [b"before", POISON, b"after"], 20)
        if how == "raises":
            wait_until(lambda: says_that_the_database_is_down(three.nodes[number]), 20)
    finally:
        three.apps[number].on_write = None
        gate.open()
    wait_until(lambda: three.apps[number].commands == [b"before", POISON, b"after"], 20)
    wait_until(lambda: three.nodes[number].status().apply_error == "", 20)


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
        wait_until(lambda: caplog.text.count("leadership was not transferred") >= 2, 20)
    assert three.role(number) == "leader"
    assert three.nodes[number].commit(b"after", timeout_seconds=20)


@pytest.mark.slow
def test_apply_stuck_seconds_of_zero_disables_the_transfer() -> None:
    servers = Servers(3)
    try:
        for node in servers.nodes:
            node.start()
        number = begin(servers, apply_stuck_seconds=0.0)
        servers.apps[number].on_write = refuse
        servers.nodes[number].commit(POISON, timeout_seconds=20)
        time.sleep(1.5)
        assert servers.role(number) == "leader"
    finally:
        servers.close()


@pytest.mark.slow
def test_slow_app_that_makes_progress_is_not_stuck(three: Servers) -> None:
    """The limit applies to a single entry, not to the work before it."""
    number = begin(
        three, apply_stuck_seconds=3.0
    )  # less than all entries take together, and more than the machine stalls
    three.apps[number].on_write = lambda command, index: time.sleep(0.1)
    term = three.nodes[number].status().term
    for count in range(40):
        three.nodes[number].commit(b"%d" % count, timeout_seconds=20)
    wait_until(lambda: len(three.apps[number].commands) == 41, 20)
    assert (three.role(number), three.nodes[number].status().term) == ("leader", term)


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
    with RaftNode(app, MemoryStorage(), id="n1", bootstrap={"n1": address}, config=PATIENT) as node:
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
