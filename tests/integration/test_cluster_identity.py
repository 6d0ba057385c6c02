"""Clients and opened directories stay with their cluster when another one has its addresses."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from node_stories import BRISK, PATIENT, key_value_app, running

import geraft
from geraft import kv, recovery
from geraft.calls.requests import Call, CallKind
from geraft.cli.restore import restore
from geraft.client import Client, gateway
from geraft.errors import BootstrapRefused, GeraftError, WrongCluster
from geraft.node.opened_node import OpenedNode
from geraft.opening import storage_in
from geraft.pb import geraft_pb2 as pb
from geraft.testing.cluster import free_addresses, wait_until
from geraft.threads.hub import acquire_client_hub, release_hub
from geraft.threads.native import monotonic
from geraft.transport.clients.call_client_frames import FramedCallStream
from geraft.transport.protocol.dialer import Dialer
from geraft.transport.serving import port
from geraft.web import answer_to

pytestmark = pytest.mark.slow

WRITE, READ = kv.put("key", b"of the caller"), kv.get("key")
SHORT = 0.3
"""Time limit of calls that must fail. They are retried until then."""


class Machine:
    """Directories below one path, whose nodes have the same address unless a list is given."""

    def __init__(self, path: Path, stack: ExitStack) -> None:
        self.path = path
        self.address, self.other_address = free_addresses(2)
        self._stack = stack

    def open(self, name: str, members: dict[str, str] | None = None, id: str = "n1", **options: Any) -> OpenedNode:
        members = members or {"n1": self.address}
        return self._stack.enter_context(
            geraft.open(self.path / name, kv.KeyValueApp, id=id, members=members, **options)
        )

    def run(self, name: str, **options: Any) -> OpenedNode:
        node = self.open(name, **options)
        node.read(READ, timeout_seconds=20)
        return node

    def client(self, *seeds: str) -> Client:
        return self._stack.enter_context(Client(seeds or self.address, 20.0))

    def restore(self, backup: bytes, name: str, address: str, id: str = "n1", others: str = "") -> None:
        (self.path / "backup").write_bytes(backup)
        listed = f"n1={address}{others}"
        arguments = [self.path / "backup", "--id", id, "--data-dir", self.path / name, "--bootstrap", listed]
        assert CliRunner().invoke(restore, [*map(str, arguments)], catch_exceptions=False).exit_code == 0


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    with ExitStack() as stack:
        yield Machine(tmp_path, stack)


def refused(call: Callable[[], object]) -> WrongCluster:
    """The error of the call. On a busy machine a short time limit may end before any answer, so it is repeated."""

    def attempt() -> WrongCluster | None:
        with pytest.raises(geraft.errors.NothingHappened) as caught:
            call()
        return caught.value if isinstance(caught.value, WrongCluster) else None

    return wait_until("WrongCluster", attempt, 10.0)


def value_in(node: OpenedNode) -> bytes | None:
    return kv.decode_value(node.read(READ, timeout_seconds=20))


def stop_and_let_notice(node: OpenedNode, *clients: Client) -> None:
    """A write into a connection whose end is not noticed yet would have an unknown outcome."""
    node.stop()
    streams = [one for each in clients for at in each._gateway._connections.values() for one in at._streams.values()]
    wait_until("the end of the connections", lambda: all(stream.broken for stream in streams))


@pytest.mark.parametrize(("level_max", "has_frames"), [(0, True), (2, True), (0, False)])
def test_rule_22_client_calls_no_other_cluster_with_the_same_list(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, level_max: int, has_frames: bool
) -> None:
    """Without polls, only the connection that would carry a call can show that the server has changed."""
    monkeypatch.setattr(port, "OWN", has_frames)
    monkeypatch.setattr(gateway, "POLL_SECONDS", 60.0)
    monkeypatch.setattr(gateway, "CHECKED_SECONDS", 60.0)
    config, address = geraft.Config(feature_level_max=level_max), machine.address
    first = machine.run("first", config=config)
    calls: list[Callable[[Client], object]] = [
        lambda client: client.apply(WRITE, SHORT),
        lambda client: client.read(READ, "stale", SHORT, address=address),
        lambda client: client.tune_config({"snapshot_entries": 12345}, address, 5),
        lambda client: client.backup(address, 5),
        lambda client: client.drop_feed("any", timeout_seconds=5),
        lambda client: client.cluster_info(5),
    ]
    clients = [machine.client() for _ in calls]
    for client in clients:
        client.apply(WRITE)
    stop_and_let_notice(first, *clients)
    second = machine.run("second", config=config)
    for call, client in zip(calls, clients, strict=True):
        refused(lambda: call(client))  # noqa: B023  # called at once
    assert value_in(second) is None
    assert clients[0].status(address).identity == second.status().identity
    second.stop()
    machine.run("first", config=config)
    assert kv.decode_value(clients[0].read(READ)) == b"of the caller"


def test_client_follows_restore_and_recovery_but_no_copy_beside_its_cluster(machine: Machine) -> None:
    original = machine.run("original")
    client = machine.client(machine.address, machine.other_address)
    client.apply(WRITE)
    before = client.cluster_info()
    assert before.identity == original.status().identity != ""
    backup = b"".join(client.backup().pieces)

    machine.restore(backup, "staging", machine.other_address)
    staging = machine.run("staging", members={"n1": machine.other_address})
    refused(lambda: client.read(READ, "stale", SHORT, address=machine.other_address))
    refused(lambda: client.get_config(machine.other_address))
    client.apply(kv.put("key", b"later"))
    assert (value_in(original), value_in(staging)) == (b"later", b"of the caller")
    staging.stop()

    stop_and_let_notice(original, client)
    machine.restore(backup, "restored", machine.address)
    restored = machine.run("restored")
    after = client.cluster_info()
    assert (after.identity, after.cluster_id != before.cluster_id) == (before.identity, True)
    client.apply(kv.put("key", b"restored"))

    stop_and_let_notice(restored, client)
    recovery.recover(storage_in(machine.path / "restored"))
    recovered = machine.run("restored")
    assert kv.decode_value(client.read(READ, "stale", address=machine.address)) == b"restored"
    assert recovered.status().identity == before.identity

    stop_and_let_notice(recovered, client)
    original = machine.run("original")
    refused(lambda: client.apply(WRITE, SHORT))

    stop_and_let_notice(original, client)
    machine.restore(backup, "again", machine.address)  # has the cluster id of the first restore, with a new store
    machine.run("again")
    client.apply(WRITE)


@pytest.mark.parametrize("lone", ["voter", "learner"])
def test_rule_22_client_does_not_follow_a_lone_old_member_during_a_restart(machine: Machine, lone: str) -> None:
    """The learner keeps running, so it still names its dead leader."""
    both = {"n1": machine.address, "n2": machine.other_address}
    old = [machine.open(id, both, id) for id in both]
    old[0].apply(WRITE, 20)
    wait_until("both have the identity", lambda: all(node.status().identity for node in old))
    if lone == "learner":
        admin = machine.client()
        admin.transfer_leadership("n1")
        admin.demote("n2")
        committed = old[0].status().commit_index
        wait_until("n2 to know that it may not campaign", lambda: old[1].status().commit_index >= committed)
    else:
        old[1].stop()
    old[0].stop()
    recovery.recover(storage_in(machine.path / "n1"))
    recovered = machine.run("n1")
    client = machine.client(*both.values())
    client._gateway.who_leads(machine.address, monotonic() + 20)  # the first answer decides the client's cluster
    client.apply(kv.put("key", b"recovered"))

    stop_and_let_notice(recovered, client)
    n2 = old[1] if lone == "learner" else machine.open("n2", both, "n2")
    refused(lambda: client.read(READ, timeout_seconds=SHORT))
    n2.stop()
    machine.run("n1")
    assert kv.decode_value(client.read(READ)) == b"recovered"


def test_rule_21_removed_machine_does_not_start_from_the_same_restore_again(machine: Machine) -> None:
    original = machine.run("original")
    backup = b"".join(machine.client().backup().pieces)
    original.stop()
    both = {"n1": machine.address, "n2": machine.other_address}

    def restore_and_open(name: str, id: str) -> OpenedNode:
        machine.restore(backup, name, machine.address, id, f",n2={machine.other_address}")
        return machine.open(name, both, id)

    n1, n2 = (restore_and_open(id, id) for id in both)
    n1.apply(WRITE, 20)
    admin = machine.client()
    admin.transfer_leadership("n1")
    admin.remove_server("n2")
    n2.stop()
    with pytest.raises(BootstrapRefused, match="still runs, and has removed 'n2'"):
        restore_and_open("again", "n2")
    assert value_in(n1) == b"of the caller"


def test_cluster_gets_its_identity_with_feature_level_3_and_keeps_it_in_snapshots(machine: Machine) -> None:
    with machine.run("n1", config=geraft.Config(feature_level_max=2)) as held:
        assert held.status().identity == ""
    with machine.run("n1") as raised:
        identity = wait_until("an identity", lambda: raised.status().identity)
        raised.take_snapshot()
    assert machine.open("n1").status().identity == identity


def test_client_does_not_bind_itself_to_an_empty_node(machine: Machine) -> None:
    client = machine.client()
    with machine.open("waiting", members={"n1": machine.address, "n2": machine.other_address}):
        assert client.cluster_info().leader_id == ""
    node = machine.run("other")
    client.apply(WRITE)
    assert value_in(node) == b"of the caller"


@pytest.mark.parametrize("other", ["new", "restored", "of an earlier release"])
def test_rule_22_directory_calls_no_other_cluster_at_its_address(machine: Machine, other: str) -> None:
    owner = machine.run("ours")
    if other == "restored":
        machine.restore(b"".join(machine.client().backup().pieces), "theirs", machine.address)
    elif other == "of an earlier release":
        next((machine.path / "ours").glob("*.identity")).unlink()
    attached = machine.open("ours", role="attach")
    assert attached.status().id == "n1" and owner.raft_node is not None
    with owner.raft_node.make_client() as of_forked_child:
        owner.stop()
        theirs = machine.run("theirs")
        refused(lambda: of_forked_child.apply(WRITE, SHORT))
    later = machine.open("ours", role="attach")
    empty = machine.open("empty", role="attach")
    for opened in (attached, later, empty):
        error = refused(lambda: opened.apply(WRITE, 20))  # noqa: B023  # called at once
        answer = answer_to(error)
        assert error.is_final and answer is not None and (answer.status, answer.needs_repair) == (503, True)
    refused(lambda: later.session().apply(WRITE, SHORT))
    refused(later.take_snapshot)
    assert value_in(theirs) is None


def test_directory_does_not_call_the_original_of_which_it_is_a_copy(machine: Machine) -> None:
    machine.run("original").stop()
    shutil.copytree(machine.path / "original", machine.path / "copy", ignore=shutil.ignore_patterns("*.sock"))
    Path(storage_in(machine.path / "copy").lock_path).write_text("1\n")  # another process starts the node there
    original = machine.run("original")
    copy = machine.open("copy", role="attach")
    refused(lambda: copy.apply(WRITE, SHORT))
    assert value_in(original) is None


def test_directory_without_a_running_node_calls_the_other_members(machine: Machine) -> None:
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    n1, n2, _ = (machine.open(id, members, id) for id in members)
    wait_until("the stores of all members", lambda: {bool(one.store_id) for one in n2.cluster_info().members} == {True})
    n1.stop()
    machine.run("stranger", members={"n1": members["n1"]})
    machine.open("n1", members, role="attach").session().apply(WRITE, 20)
    assert value_in(n2) == b"of the caller"


def test_directory_follows_its_own_restore(machine: Machine) -> None:
    owner = machine.run("n1")
    attached = machine.open("n1", role="attach")
    attached.apply(WRITE)
    backup = b"".join(machine.client().backup().pieces)
    owner.stop()
    shutil.rmtree(machine.path / "n1")
    machine.restore(backup, "n1", machine.address)
    machine.run("n1")
    assert value_in(attached) == b"of the caller"


@pytest.mark.parametrize("has_frames", [True, False])
def test_rule_22_member_forwards_nothing_to_another_store(monkeypatch: pytest.MonkeyPatch, has_frames: bool) -> None:
    """The founder returns with an empty store and leads a second cluster with the same id. Its learner keeps it."""
    monkeypatch.setattr(port, "OWN", has_frames)
    first, second, third = free_addresses(3)
    storages = {"n1": geraft.MemoryStorage(), "n2": geraft.MemoryStorage()}
    config = replace(BRISK, election_timeout_seconds=60.0, acceptable_pause_seconds=60.0)
    with running(members={"n1": first}, storage=storages.__getitem__, config=config) as nodes:
        nodes.leader()
        learner = nodes.make("n2", bootstrap=None, join=[first], listen=second, learner=True).start()
        learner.apply(kv.put("key", b"before"), 30)
        nodes["n1"].stop()
        with geraft.RaftNode(key_value_app(), geraft.MemoryStorage(), id="n1", bootstrap={"n1": first}) as emptied:
            emptied.wait_for_leader(30)
            assert (learner.status().cluster_id, learner.status().leader_id) == (emptied.status().cluster_id, "n1")
            with pytest.raises(GeraftError):
                learner.read(READ, timeout_seconds=1.0)
            with pytest.raises(GeraftError):
                learner.apply(WRITE, 0.5)
            with pytest.raises(GeraftError):
                learner.add_server("n3", third, learner=True, timeout_seconds=1.0)
            assert kv.decode_value(emptied.read(READ, timeout_seconds=30)) is None
            assert [member.id for member in emptied.cluster_info().members] == ["n1"]
        nodes.start("n1")
        assert kv.decode_value(learner.read(READ, timeout_seconds=30)) == b"before"


def test_rule_22_moved_member_reports_its_address_only_to_its_cluster() -> None:
    """The first member that it asks has returned with an empty store, and leads a second cluster with the same id."""
    first, second, third, moved = free_addresses(4)
    storages = {id: geraft.MemoryStorage() for id in ("n1", "n2", "n3")}
    with running(members={"n1": first}, storage=storages.__getitem__, config=PATIENT) as nodes:
        leader = nodes.make("n2", bootstrap=None, join=[first], listen=second, learner=True).start()
        learner = nodes.make("n3", bootstrap=None, join=[first], listen=third, learner=True).start()
        leader.promote("n2", timeout_seconds=30)
        leader.transfer_leadership("n2", timeout_seconds=30)
        leader.demote("n1", timeout_seconds=30)
        learner.read(READ, timeout_seconds=30)
        learner.stop()
        nodes["n1"].stop()
        with geraft.RaftNode(key_value_app(), geraft.MemoryStorage(), id="n1", bootstrap={"n1": first}) as emptied:
            emptied.wait_for_leader(30)
            nodes.make("n3", bootstrap=None, join=[second], listen=moved, advertise=moved, learner=True).start()
            wait_until(
                "a cluster has the new address",
                lambda: any(one.address == moved for node in (leader, emptied) for one in node.cluster_info().members),
            )
            assert [member.id for member in emptied.cluster_info().members] == ["n1"]


def test_node_takes_no_calls_that_a_member_of_another_cluster_forwards(machine: Machine) -> None:
    node = machine.run("n1")
    header = pb.Header(cluster_id="another", sender="n2", receiver="n1", sender_store="store").SerializeToString()
    call, hub = Call(CallKind.APPLY, WRITE, deadline=monotonic() + 20), acquire_client_hub()
    stream = FramedCallStream(hub, Dialer(1 << 20), machine.address, "n1", header=header, forwarded=True)
    try:
        stream.submit([call])
        with pytest.raises(WrongCluster):
            call.result(20, TimeoutError)
    finally:
        stream.close()
        release_hub(hub)
    assert value_in(node) is None
