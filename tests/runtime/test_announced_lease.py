"""No other node leads within the time that node.lease_seconds() has announced, however leadership ends."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest
from runtime_parts import Journal, wait_until

from geraft import MemoryStorage, RaftNode, signals
from geraft.testing.ports import free_addresses
from geraft.threads.native import monotonic

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("end", [RaftNode.transfer_leadership, RaftNode.stop], ids=lambda end: end.__name__)
def test_no_other_node_leads_before_the_announced_end_of_the_lease(end: Callable[[RaftNode], None]) -> None:
    voters = dict(zip(["n1", "n2", "n3"], free_addresses(3), strict=True))
    nodes = {id: RaftNode(Journal(), MemoryStorage(), id=id, bootstrap=voters) for id in voters}
    led: list[tuple[int, RaftNode, float]] = []

    def note(node: RaftNode, *, new_role: str, term: int, **_: Any) -> None:
        if new_role == "leader":
            led.append((term, node, monotonic()))

    with ExitStack() as running, signals.role_changed.connected_to(note):
        for node in nodes.values():
            running.enter_context(node)

        def end_lease() -> tuple[RaftNode, float, int] | None:
            leader = max(nodes.values(), key=RaftNode.lease_seconds)
            until = monotonic() + leader.lease_seconds()
            term = leader.status().term  # the signal of this election may still be on its way
            if until <= monotonic():
                return None  # it does not lead yet, or its process has stalled
            end(leader)
            assert leader.lease_seconds() == 0.0
            return leader, until, term

        leader, until, term = wait_until(end_lease)
        (_, successor, at), *_ = wait_until(lambda: [one for one in led if one[0] > term])
        assert successor is not leader and at >= until
