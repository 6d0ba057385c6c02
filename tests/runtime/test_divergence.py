"""A bit flips in the memory of one node: the nodes detect it, answer nothing from that state, and can repair it."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from contextlib import suppress

import pytest
from click.testing import CliRunner
from runtime_parts import QUICK, wait_until

from geraft import MemoryStorage, RaftNode, SimpleRaftApp, signals
from geraft.cli import main
from geraft.errors import OutcomeUnknown, StateDiverged
from geraft.kv import KeyValueApp, compare_and_set, decode_value, get, put
from geraft.simple import to_raft_app
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

EVERY = 20


class Three:
    """Nodes in this process, whose apps are the elements of `apps`."""

    def __init__(self, make: Callable[[], SimpleRaftApp]) -> None:
        ids = ("n1", "n2", "n3")
        self.members = dict(zip(ids, free_addresses(3), strict=True))
        self.apps = {id: make() for id in ids}
        config = dataclasses.replace(QUICK, state_check_entries=EVERY)
        self.nodes = {
            id: RaftNode(to_raft_app(self.apps[id]), MemoryStorage(), id=id, bootstrap=self.members, config=config)
            for id in ids
        }
        for node in self.nodes.values():
            node.start()

    def leader(self) -> str:
        return next(iter(self.nodes.values())).wait_for_leader(60)

    def stop(self) -> None:
        for node in self.nodes.values():
            node.stop()


@pytest.fixture
def three() -> Iterator[Three]:
    three = Three(KeyValueApp)
    yield three
    three.stop()


def write(three: Three, count: int, keys: int = 7) -> None:
    node = three.nodes[three.leader()]
    for number in range(count):
        node.apply(put(f"key {number % keys}", b"%d" % number), timeout_seconds=30)


@pytest.mark.parametrize("which", ["leader", "follower"])
def test_node_with_a_diverged_state_is_detected_and_repaired(three: Three, which: str) -> None:
    reported: list[tuple[str, str]] = []

    def tell(node: RaftNode, *, error: str, **_: object) -> None:
        reported.append((node.id, error))

    signals.state_diverged.connect(tell)
    write(three, 10)
    leader = three.leader()
    victim = leader if which == "leader" else next(id for id in three.nodes if id != leader)
    others = [id for id in three.nodes if id != victim]
    write(three, 2 * EVERY)
    node = three.nodes[victim]
    leads = three.nodes[three.leader()]
    index = leads.status().last_applied
    wait_until(lambda: node.status().last_applied >= index, 60)  # otherwise a later write would repair the state
    three.apps[victim]._values["key 3"] = b"turned"  # type: ignore[attr-defined]
    swap = compare_and_set("key 3", decode_value(leads.read(get("key 3"))), b"swapped")
    leads.apply(swap, timeout_seconds=30)  # finds another value on the damaged node
    with suppress(OutcomeUnknown):  # if that node led and was detected meanwhile
        write(three, EVERY, keys=3)
    wait_until(lambda: bool(node.status().state_error), 60)
    with pytest.raises(StateDiverged, match="geraft snapshot"):
        node.read(get("key 3"), consistency="stale")
    new_leader = wait_until(lambda: three.nodes[others[0]].status().leader_id in others, 60)
    assert new_leader
    node.apply(put("key 3", b"new"), timeout_seconds=60)
    assert decode_value(node.read(get("key 3"), timeout_seconds=60)) == b"new", "the leader answers in its place"
    wait_until(lambda: reported)
    assert [id for id, _ in reported] == [victim]
    assert "state_error" in node.status().__slots__ and not any(three.nodes[id].status().state_error for id in others)

    asked = CliRunner().invoke(main, ["snapshot", three.members[victim]])
    assert asked.exit_code == 0, asked.output
    wait_until(lambda: not node.status().state_error, 60)
    index = max(one.status().commit_index for one in three.nodes.values())
    wait_until(lambda: all(one.status().last_applied >= index for one in three.nodes.values()), 60)
    assert decode_value(node.read(get("key 3"), consistency="stale")) == b"new"
    states = {app.snapshot() for app in three.apps.values()}
    assert len(states) == 1
    write(three, 2 * EVERY)
    assert not node.status().state_error
