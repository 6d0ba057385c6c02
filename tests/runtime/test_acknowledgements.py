"""Which acknowledgements wake the leader's node loop, and which can wait for other events."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from geraft.core.messages import AppendEntriesReply
from geraft.core.raft import Raft
from geraft.runtime.loop.loop_events import LoopEvents
from geraft.testing.simulation import Faults, Simulation


@pytest.fixture(scope="module")
def leader() -> Raft:
    """The leader of three nodes, with some entries that are committed and acknowledged by all."""
    simulation = Simulation(1, faults=Faults(per_second=0))
    for server in simulation.servers.values():
        server.start(simulation.settings)
    for client in simulation.clients:
        simulation.at(0.0, client.act)
    simulation.agenda.run_until(10.0)
    for client in simulation.clients:
        client.stopped = True
    simulation.agenda.run_until(15.0)
    raft = simulation.servers[simulation.leaders()[0]].raft
    assert raft is not None
    assert raft.commit_index == raft.log.last_entry.index > 5
    return raft


def arrival(raft: Raft, match_index: int) -> str:
    """Pass an acknowledgement of one of its followers to the node loop."""
    came: list[str] = []
    inbox: Any = SimpleNamespace(
        put=lambda _: came.append("at once"), put_without_waking=lambda _: came.append("quietly")
    )
    sender = next(iter(raft.leadership.progress))
    reply = AppendEntriesReply(
        sender=sender, sender_store=f"store{sender}", term=raft.term, match_index=match_index, rejected=None
    )
    events = LoopEvents()
    events.connect(inbox, raft)
    events.message_arrived(reply)
    [how] = came
    return how


@pytest.mark.slow
def test_acknowledgement_of_committed_entries_does_not_wake_the_loop(leader: Raft) -> None:
    assert arrival(leader, leader.commit_index) == "quietly"


def test_acknowledgement_of_uncommitted_entries_wakes_the_loop(leader: Raft) -> None:
    assert arrival(leader, leader.commit_index + 1) == "at once"


def test_acknowledgement_that_permits_further_messages_wakes_the_loop(leader: Raft) -> None:
    """A lagging follower then gets the next entries with each acknowledgement, not only with each tick."""
    progress = next(iter(leader.leadership.progress.values()))
    progress.next_index -= 2
    try:
        assert arrival(leader, progress.next_index - 1) == "at once"
    finally:
        progress.next_index += 2
