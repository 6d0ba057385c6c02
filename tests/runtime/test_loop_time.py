"""The time by which the node loop handles its events. Leases depend on it."""

from __future__ import annotations

from collections import deque
from pathlib import Path
from typing import Any

import pytest
from broken_package import Mutation, noticed_by
from quiescent_nodes import BEAT_SECONDS, World, lease_read

from geraft.calls.requests import CallKind, RemoteCall
from geraft.core.messages import Heartbeat
from geraft.core.reads import holds_lease
from geraft.errors import NoLeader

pytestmark = pytest.mark.real_limits  # the tests run on virtual time

PAUSE_SECONDS = 0.4


class SlowItems(deque[Any]):
    """The loop's thread pauses before it takes them."""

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


def test_time_is_read_after_a_message_was_taken() -> None:
    """Otherwise a follower's grant would begin before the leader's request, and end before its lease."""
    world = World()
    world.pass_until(lambda: world.leader.messages(Heartbeat))
    heartbeat = next(message for to, message in world.leader.messages(Heartbeat) if to == "2")
    follower = world.nodes["2"]
    follower.forget()
    follower.inbox.items = items = SlowItems(world)
    follower.take(heartbeat)
    (stepped,) = follower.stepped(Heartbeat)
    assert stepped.now >= items.taken_at


def test_lease_must_be_valid_after_the_read_began() -> None:
    """The loop's thread pauses between the start of its turn and the read."""
    world = World()
    leader = world.leader
    assert holds_lease(leader.raft)

    def clock() -> float:
        now = world.now
        world.now += 2.0
        return now

    leader.loop.driver.clock = clock
    leader.take(lease_read(world))
    assert leader.raft.leadership.reads_confirming, "it asks for a round"


def test_call_without_a_leader_fails_shortly_before_its_deadline() -> None:
    """Otherwise its caller would time out first, and could not know that nothing has happened."""
    world = World(idle_seconds=0.0)
    world.network = False
    follower = world.nodes["2"]
    world.pass_until(lambda: not follower.raft.leader_id)
    call = RemoteCall(CallKind.COMMIT, b"x", deadline=world.now + 1.02, number=1, sink=lambda calls: None)
    follower.loop.park([call])
    world.pass_until(lambda: call.error)
    assert isinstance(call.error, NoLeader)
    assert call.deadline - BEAT_SECONDS < world.now < call.deadline


BEFORE = """            taken = [items.popleft() for _ in range(len(items))]
            if self.quiescence is not None:
                callers.unprocessed = iter(taken)
                taken = self.quiescence.take(taken)
                if not taken:
                    continue
"""
AFTER = "            now = driver.clock()\n"

MUTATIONS = (
    Mutation(
        "the clock is read before the inbox is drained",
        "runtime/loop/node_loop.py",
        BEFORE + AFTER,
        "            now = driver.clock()\n" + BEFORE,
        ("test_time_is_read_after_a_message_was_taken",),
    ),
    Mutation(
        "no fresh tick before a lease read",
        "runtime/loop/call_handler.py",
        "            self._driver.step(Tick(now_seconds=self._driver.clock()))\n",
        "",
        ("test_lease_must_be_valid_after_the_read_began",),
    ),
)


@pytest.mark.slow
def test_loop_that_uses_an_older_time_fails_these_tests(tmp_path: Path) -> None:
    failed = noticed_by(MUTATIONS, "", Path(__file__), tmp_path)
    assert failed == {mutation.name: set(mutation.tests) for mutation in MUTATIONS}
