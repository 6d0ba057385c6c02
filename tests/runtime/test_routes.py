"""RaftNode, OpenedNode and Client have the same calls, and these continue when a fork or takeover changes the route."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from runtime_parts import QUICK, Journal, lone_node, run_script, wait_until

import geraft
from geraft import Client, MemoryStorage, OpenedNode, RaftNode
from geraft.client.cluster_methods import ClusterMethods
from geraft.common.time_limits import time_limits
from geraft.errors import CommandTooLarge, ConfigError, NodeStopped, NoLeader, OutcomeUnknown, Unreachable
from geraft.node import attached_routes
from geraft.storage.store_lock import holder_of
from geraft.testing.cluster import Cluster, free_addresses

pytestmark = pytest.mark.slow

SECONDS = 30.0
MUST_DIFFER = {
    "take_snapshot": "released programs pass the address first to a Client, and the time limit first to a node",
    "start": "an OpenedNode gets its time limit from geraft.open, as it also starts by itself in a forked child",
}


def test_methods_of_the_same_name_have_the_same_parameters() -> None:
    signatures: dict[str, list[Any]] = {}
    for kind in (RaftNode, OpenedNode, Client):
        for name, method in inspect.getmembers(kind, inspect.isfunction):
            if not name.startswith("_"):
                signatures.setdefault(name, []).append([*inspect.signature(method).parameters.values()])
    assert {name for name, found in signatures.items() if any(one != found[0] for one in found)} == {*MUST_DIFFER}
    assert len({frozenset(one.name for one in parameters) for parameters in signatures["take_snapshot"]}) == 1
    assert sum(len(found) == 3 for found in signatures.values()) >= 20


class Tally(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.total = 0

    @geraft.command
    def add(self) -> int:
        self.total += 1
        return self.total

    @geraft.query
    def get(self) -> int:
        return self.total


Open = Callable[[], Tally]


@pytest.fixture
def open_tally(tmp_path: Path) -> Iterator[Open]:
    """Opens one directory. The first object runs the node, and later ones are attached."""
    members = {"n1": free_addresses(1)[0]}
    with ExitStack() as opened:
        yield lambda: opened.enter_context(
            geraft.open(tmp_path, Tally, id="n1", members=members, config=QUICK)
        ).with_options(timeout_seconds=SECONDS)


def route_of(tally: Tally) -> Any:
    return tally.node._slot().route


def take_over(owner: Tally, heir: Tally) -> None:
    owner.node.stop()
    wait_until(lambda: heir.node.running)


def hand_over(owner: Tally, heir: Tally) -> None:
    node: Any = owner.node
    node._access()._give_up(node.raft_node)
    wait_until(lambda: heir.node.running or node.running)


@pytest.mark.parametrize("through", ["node", "client"])
def test_nodes_and_clients_take_the_arguments_of_each_other(through: str) -> None:
    app = Journal()
    with lone_node(app) as node, Client(node.address) as client:
        cluster: ClusterMethods = node if through == "node" else client
        assert cluster.wait_for_leader(SECONDS) == "n1"
        with cluster.session() as session:
            index = session.commit(b"once", SECONDS)
        with pytest.raises(NodeStopped, match="session was closed"):
            session.apply(b"closed")
        cluster.apply(b"at once", SECONDS, wait_for_leader=False)
        assert cluster.wait_until_applied(index, SECONDS, address=node.address) >= index
        assert cluster.read(b"", "stale", SECONDS, address=node.address) == b"2"
        assert cluster.read(b"", None, SECONDS, read_from="any") == b"2"
        for address in ("", node.address):
            assert cluster.status(address, SECONDS).id == "n1"
            assert type(cluster.measurements(address, SECONDS)) is type(node.measurements())
        assert cluster.cluster_info(SECONDS).leader_id == "n1"
        with cluster.feed("all", shared=True, acts=True, timeout_seconds=SECONDS) as feed:
            assert getattr(next(feed), "command", None) == b"once"
        cluster.drop_feed("all", shared=True, timeout_seconds=SECONDS)
        with pytest.raises(ConfigError, match="not both"):
            cluster.drop_feed("all", shared=True, store_id="1")
        with pytest.raises(ConfigError, match="read_from must be"):
            cluster.read(b"", read_from="all")
    assert app.commands == [b"once", b"at once"]
    with pytest.raises(NodeStopped):
        cluster.status(node.address)


def test_client_that_acts_for_another_has_no_session() -> None:
    with Client(free_addresses(1)) as client, pytest.raises(ConfigError, match="has no sessions"):
        client.acting_for("ann").session()


def test_tuned_size_of_commands_applies_to_the_next_write() -> None:
    with lone_node() as node, node.session() as session:
        session.apply(bytes(5000), SECONDS)
        node.tune(SECONDS, command_bytes_max=4096)
        for write in (node.apply, session.apply):
            with pytest.raises(CommandTooLarge):
                write(bytes(5000))


@pytest.mark.parametrize("exactly_once", [False, True])
def test_client_does_not_wait_for_a_leader_if_asked_not_to(exactly_once: bool) -> None:
    members = dict(zip(("n1", "n2"), free_addresses(2), strict=True))
    with (
        RaftNode(Journal(), MemoryStorage(), id="n1", bootstrap=members, config=QUICK) as node,
        Client(node.address, 3600.0, exactly_once=exactly_once) as client,  # waiting would exceed the test's limit
    ):
        client.status()
        for call in (client.apply, client.commit, client.read):
            with pytest.raises((NoLeader, Unreachable)):
                call(b"", wait_for_leader=False)


@pytest.mark.parametrize("change", [take_over, hand_over])
def test_session_repeats_a_write_on_the_next_route_and_it_is_applied_once(
    open_tally: Open, change: Callable[[Tally, Tally], None]
) -> None:
    owner, heir = open_tally(), open_tally()
    writer = (heir if change is take_over else owner).with_options(exactly_once=True)
    assert writer.add() == 1
    route = route_of(writer)
    attempt = route.attempt

    def lose_the_answer(*arguments: Any) -> None:
        route.attempt = attempt
        attempt(*arguments[:3], arguments[3] + SECONDS)
        change(owner, heir)
        raise OutcomeUnknown("the answer was lost")

    route.attempt = lose_the_answer
    assert [writer.add(), writer.add(), writer.get()] == [2, 3, 3]
    assert route_of(writer) is not route


@pytest.mark.parametrize("method", ["write", "read", "status"])
def test_call_that_reaches_a_replaced_route_starts_again(open_tally: Open, method: str) -> None:
    owner, heir = open_tally(), open_tally()
    owner.add()
    route = route_of(owner)
    call = getattr(route, method)

    def call_late(*arguments: Any) -> Any:
        hand_over(owner, heir)
        return call(*arguments)

    setattr(route, method, call_late)
    calls = {"write": owner.add, "read": owner.get, "status": lambda: owner.node.status("", SECONDS).id}
    assert calls[method]() == {"write": 2, "read": 1, "status": "n1"}[method]
    assert route_of(owner) is not route


def test_attached_process_reads_the_lock_file_only_after_a_failure(
    open_tally: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner, attached = open_tally(), open_tally()
    owner.add()
    node, route = attached.node, route_of(attached)
    looked: list[str] = []

    def look(path: str) -> tuple[int, str]:
        looked.append(path)
        return holder_of(path)

    monkeypatch.setattr(attached_routes, "holder_of", look)
    route._home = free_addresses(1)[0]  # as after the node has moved
    node.wait_until_applied(1, SECONDS)
    assert looked
    looked.clear()
    assert [attached.with_options(consistency="stale").get(), attached.get(), attached.add()] == [1, 1, 2]
    node.wait_until_applied(1, SECONDS)
    assert looked == []


FORKED = """
import os
from runtime_parts import Journal, lone_node
from geraft.calls.requests import CallKind
from geraft.errors import NodeForked, NodeStopped
from geraft.threads.native import monotonic

def raises(kind, call):
    try:
        call()
    except kind:
        return True

app = Journal()
with lone_node(app) as node, node.session() as session:
    session.apply(b"parent", 30)
    of_parent = session._session
    if os.fork() == 0:
        session.apply(b"child", 30)
        assert session._session.name != of_parent.name
        # As a greenlet would that gevent continues in the child.
        assert raises(NodeForked, lambda: of_parent.write(CallKind.APPLY, b"copy", monotonic() + 30))
        session.close()
        node.stop()
        assert raises(NodeStopped, lambda: node.apply(b"stopped"))
        os._exit(7)
    assert os.waitstatus_to_exitcode(os.wait()[1]) == 7
    session.apply(b"parent again", 30)
assert app.commands == [b"parent", b"child", b"parent again"], app.commands
"""


@pytest.mark.interpreter
def test_forked_child_never_uses_the_session_of_its_parent() -> None:
    done = run_script(FORKED)
    assert done.returncode == 0, done.stderr


@pytest.mark.real_limits("member_patience_seconds", "connection")
def test_other_members_answer_for_a_frozen_leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Cluster(tmp_path) as cluster, ExitStack() as stack:
        leader = cluster.leader()
        clients = [stack.enter_context(cluster.client(SECONDS)) for _ in range(3)]
        for client in clients:
            client.status()  # the client learns the leader, and does not poll it without reads or writes
            client._gateway.checked._checked.clear()  # as after a pause of some seconds
        monkeypatch.setattr(time_limits, "client_poll_seconds", 0.1)
        cluster.pause(leader)
        stack.callback(cluster.resume, leader)
        assert len(clients[0].cluster_info().members) == 3
        assert clients[1].status().id != leader
        clients[2].remove_server(leader, timeout_seconds=SECONDS)


def test_client_without_an_address_takes_a_snapshot_on_the_leader(open_tally: Open) -> None:
    tally = open_tally()
    tally.add()
    with tally.node.make_client() as client:
        assert client.take_snapshot() == tally.node.status().snapshot_index > 0
