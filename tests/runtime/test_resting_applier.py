"""A follower's applier rests between entries that nothing waits for. Everything that needs the app ends the rest."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from geraft import MemoryStorage, RaftNode
from geraft.kv import KeyValueApp, get, put
from geraft.runtime.applying import pauses
from geraft.runtime.loop.node_loop import RESTING_ENTRIES_MAX
from geraft.simple import MemoryRepository, to_raft_app
from geraft.testing.cluster import free_addresses, wait_until


@pytest.fixture(scope="module")
def nodes() -> Iterator[dict[str, RaftNode]]:
    """Three nodes whose appliers rest until they are woken."""
    voters = dict(zip(["n1", "n2", "n3"], free_addresses(3), strict=True))
    nodes = {
        id: RaftNode(to_raft_app(KeyValueApp(), MemoryRepository()), MemoryStorage(), id=id, bootstrap=voters)
        for id in voters
    }
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pauses, "REST_SECONDS", 600.0)
        for node in nodes.values():
            node.start()
        yield nodes
        for node in nodes.values():
            node.stop(30.0)
    assert all(node._runtime.parts.applier.ended for node in nodes.values())


def wait_for_index(leader: RaftNode, follower: RaftNode, index: int) -> None:
    follower.wait_until_applied(index, 30.0)


def read(leader: RaftNode, follower: RaftNode, index: int) -> None:
    follower.read(get("a"), timeout_seconds=30.0)


def write_more(leader: RaftNode, follower: RaftNode, index: int) -> None:
    leader.apply_many([put("b", b"1")] * RESTING_ENTRIES_MAX, 30.0)


def lead(leader: RaftNode, follower: RaftNode, index: int) -> None:
    leader.transfer_leadership(follower.id)


def read_feed(leader: RaftNode, follower: RaftNode, index: int) -> None:
    its_applier = follower._runtime.parts.applier
    with follower.feed(after=index - 1, timeout_seconds=30.0) as feed:
        assert next(iter(feed)).index == index
        for _ in range(3):  # the feed is open, but does not wait
            later = leader.commit(put("a", b"2"), 30.0)
            wait_until("it is applied", lambda later=later: its_applier.applied_index >= later)
    its_applier.recent.stop_keeping()  # so that the applier rests in the next test


@pytest.mark.parametrize("need", [wait_for_index, read, write_more, lead, read_feed])
def test_entry_waits_until_the_app_is_needed(nodes: dict[str, RaftNode], need: Callable[..., None]) -> None:
    leader = nodes[nodes["n1"].wait_for_leader(30.0)]
    follower = next(node for node in nodes.values() if node is not leader)
    its_applier = follower._runtime.parts.applier

    def unapplied_index() -> int:
        index = leader.commit(put("a", b"1"), 30.0)
        wait_until("the follower has the commit", lambda: follower.status().commit_index >= index)
        return index if its_applier.pauses._is_resting and its_applier.applied_index < index else 0

    index = wait_until("the applier rests", unapplied_index)
    need(leader, follower, index)
    wait_until("it is applied", lambda: its_applier.applied_index >= index)
