"""By which time the node loop judges what comes in: what leases and promises of silence rest on."""

from __future__ import annotations

from collections import deque
from pathlib import Path
from typing import Any

import pytest
from broken_package import Mutation, noticed_by
from quiescent_nodes import World, lease_read

from geraft.core.messages import Heartbeat
from geraft.core.reads import holds_lease

PAUSE_SECONDS = 0.4


class SlowItems(deque[Any]):
    """Before it takes them the loop's thread stands still for a while."""

    def __init__(self, world: World) -> None:
        super().__init__()
        self.world = world
        self.taken_at = 0.0

    def __len__(self) -> int:
        self.world.now += PAUSE_SECONDS
        return super().__len__()

    def popleft(self) -> Any:
        self.taken_at = self.world.now
        return super().popleft()


def test_a_message_is_judged_by_a_time_that_was_read_after_it_was_taken() -> None:
    """Else a follower's promise of silence would begin before the leader asked for it, and end before its lease."""
    world = World()
    world.pass_until(lambda: world.leader.messages(Heartbeat))
    heartbeat = next(message for to, message in world.leader.messages(Heartbeat) if to == "2")
    follower = world.nodes["2"]
    follower.forget()
    follower.inbox.items = items = SlowItems(world)
    follower.take(heartbeat)
    (told,) = follower.told(Heartbeat)
    assert told.now >= items.taken_at


def test_a_lease_must_hold_at_a_time_after_the_read_was_asked_for() -> None:
    """The loop's thread stands still between the beginning of its turn and the read."""
    world = World()
    leader = world.leader
    assert holds_lease(leader.raft)

    def clock() -> float:
        now = world.now
        world.now += 2.0
        return now

    leader.loop.engine.clock = clock
    leader.take(lease_read(world))
    assert leader.raft.leadership.reads_confirming, "it asks for a round"


BEFORE = """            taken = [items.popleft() for _ in range(len(items))]
            if self.quiescence is not None:
                callers.untaken = iter(taken)
                taken = self.quiescence.take(taken)
                if not taken:
                    continue
"""
AFTER = "            now = engine.clock()\n"

MUTATIONS = (
    Mutation(
        "the clock is read before the inbox is drained",
        "runtime/node_loop.py",
        BEFORE + AFTER,
        "            now = engine.clock()\n" + BEFORE,
        ("test_a_message_is_judged_by_a_time_that_was_read_after_it_was_taken",),
    ),
    Mutation(
        "no fresh tick before a lease read",
        "runtime/call_handler.py",
        "            self._engine.step(Tick(now_seconds=self._engine.clock()))\n",
        "",
        ("test_a_lease_must_hold_at_a_time_after_the_read_was_asked_for",),
    ),
)


@pytest.mark.slow
def test_a_loop_that_goes_by_an_older_time_is_noticed(tmp_path: Path) -> None:
    failed = noticed_by(MUTATIONS, "", Path(__file__), tmp_path)
    assert failed == {mutation.name: set(mutation.tests) for mutation in MUTATIONS}
