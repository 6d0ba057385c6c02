"""Clients and opened directories stay with their cluster when another one has its addresses."""

from __future__ import annotations

import os
import shutil
import socket
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from cluster_stories import NEVER_SECONDS
from node_stories import key_value_app, running
from transport.grpc_only import use_frames

import geraft
from geraft import kv, recovery
from geraft.admin.survey import query_status
from geraft.calls.requests import Call, CallKind
from geraft.cli import main, run_for_site
from geraft.cli.restore import restore
from geraft.client import Client, checked_requests, leader_search, poller
from geraft.errors import ConfigError, GeraftError, WrongCluster
from geraft.node.opened_node import OpenedNode
from geraft.opening import storage_in
from geraft.pb import geraft_pb2 as pb
from geraft.runtime.loop.feature_levels import FeatureLevels
from geraft.security.secret import SecretTls, new_secret
from geraft.sites import Site
from geraft.storage.origin_file import is_copy
from geraft.testing.cluster import free_addresses, wait_until
from geraft.threads.hub import acquire_client_hub, release_hub
from geraft.threads.native import monotonic
from geraft.transport.clients.call_client_frames import FramedCallStream
from geraft.transport.protocol.dialer import Dialer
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
        return self._stack.enter_context(Client(seeds or self.address))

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

    return wait_until("WrongCluster", attempt)


def value_in(node: OpenedNode) -> bytes | None:
    return kv.decode_value(node.read(READ, timeout_seconds=20))


def stop_and_let_notice(node: OpenedNode, *clients: Client) -> None:
    """A write into a connection whose end is not noticed yet would have an unknown outcome."""
    node.stop()
    streams = [
        one for each in clients for at in each._gateway.connections.by_address.values() for one in at._streams.values()
    ]
    wait_until("the end of the connections", lambda: all(stream.broken for stream in streams))


@pytest.mark.parametrize("has_frames", [True, False])
def test_rule_22_client_calls_no_other_cluster_with_the_same_list(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, has_frames: bool
) -> None:
    """Without polls, only the connection that would carry a call can show that the server has changed."""
    use_frames(monkeypatch, has_frames)
    monkeypatch.setattr(poller, "POLL_SECONDS", 60.0)
    monkeypatch.setattr(checked_requests, "CHECKED_SECONDS", 60.0)
    address = machine.address
    first = machine.run("first")
    calls: list[Callable[[Client], object]] = [
        lambda client: client.apply(WRITE, SHORT),
        lambda client: client.read(READ, "stale", SHORT, address=address),
        lambda client: client.tune_config({"snapshot_entries": 12345}, address),
        lambda client: client.backup(address),
        lambda client: client.drop_feed("any"),
        lambda client: client.cluster_info(),
    ]
    clients = [machine.client() for _ in calls]
    for client in clients:
        client.apply(WRITE)
    stop_and_let_notice(first, *clients)
    second = machine.run("second")
    for call, client in zip(calls, clients, strict=True):
        refused(lambda: call(client))  # noqa: B023  # called at once
    assert value_in(second) is None
    assert clients[0].status(address).identity == second.status().identity
    second.stop()
    machine.run("first")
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
    generation = recovered.status().generation

    stop_and_let_notice(recovered, client)
    original = machine.run("original")
    refused(lambda: client.apply(WRITE, SHORT))

    stop_and_let_notice(original, client)
    wait_until("the clock to reach the last generation", lambda: time.time() >= generation)
    machine.restore(backup, "again", machine.address)  # has the cluster id of the first restore, with a new store
    machine.run("again")
    client.apply(WRITE)


@pytest.mark.parametrize("first", ["earlier", "later"])
def test_rule_22_new_client_takes_the_later_of_two_generations(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, first: str
) -> None:
    monkeypatch.setattr(leader_search, "FIRST_PROBE_SECONDS", NEVER_SECONDS)  # the client waits for both seeds
    earlier = machine.run("earlier")
    machine.restore(b"".join(machine.client().backup().pieces), "later", machine.other_address)
    later = machine.run("later", members={"n1": machine.other_address})
    client = machine.client(machine.address, machine.other_address)
    client._gateway.who_leads({"earlier": machine.address, "later": machine.other_address}[first], monotonic() + 20)
    client.apply(WRITE)
    assert (value_in(earlier), value_in(later)) == (None, b"of the caller")
    stop_and_let_notice(later, client)
    refused(lambda: client.apply(WRITE, SHORT))


@pytest.mark.real_limits(
    call_seconds=NEVER_SECONDS,
    client_probe_seconds=NEVER_SECONDS,
    client_hello_seconds=NEVER_SECONDS,
    connection_silence_seconds=NEVER_SECONDS,
)
def test_new_client_does_not_wait_for_a_silent_seed(machine: Machine) -> None:
    node = machine.run("n1")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        machine.client(machine.address, f"127.0.0.1:{silent.getsockname()[1]}").apply(WRITE)
    assert value_in(node) == b"of the caller"


def test_check_and_doctor_fail_for_copies_of_one_directory(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("geraft.doctor.faults.CONFIRM_SECONDS", 0.0)
    machine.run("original").stop()
    shutil.copytree(machine.path / "original", machine.path / "copy", ignore=shutil.ignore_patterns("*.sock"))
    machine.run("copy", members={"n1": machine.other_address})
    machine.run("original")
    for verb in (["status", "--check"], ["doctor", "--data-dir", str(machine.path)]):
        seeds = f"{machine.address},{machine.other_address}"
        done = CliRunner().invoke(main, [*verb, "--seeds", seeds, "--timeout", "20"])
        assert done.exit_code == 1 and "n1: it runs 2 times" in done.output, done.output


def stored_identity(node: geraft.RaftNode) -> str:
    """Wait until the log holds the birth. A node can be ready before its cluster has an identity."""
    identity = wait_until("an identity", lambda: node.status().identity)
    node.apply(WRITE, timeout_seconds=20)  # this entry follows the configuration with the birth
    return identity


def identity_in_new_secret(directory: Path) -> str:
    done = CliRunner().invoke(main, ["secret", "--data-dir", str(directory)], catch_exceptions=False)
    assert done.exit_code == 0 and done.stdout.count("\n") == 1, done.output
    return SecretTls(done.stdout).identity_in_secret


@pytest.mark.parametrize("has_secret", [False, True])
def test_rule_21_secret_for_a_directory_names_its_cluster(
    machine: Machine, capsys: pytest.CaptureFixture[str], has_secret: bool
) -> None:
    directory, old = machine.path / "n1", new_secret() if has_secret else ""
    assert identity_in_new_secret(directory) == "" and not directory.exists()
    node = machine.run("n1", secret=old)
    identity = stored_identity(node)
    assert identity_in_new_secret(directory) == identity
    node.stop()

    def files() -> dict[Path, tuple[bytes, int]]:
        return {path: (path.read_bytes(), path.stat().st_mtime_ns) for path in directory.rglob("*") if path.is_file()}

    before = files()
    run_for_site(Site(str(directory), kv.KeyValueApp, secret=old), ["secret"], standalone_mode=False)
    made = capsys.readouterr().out.strip()
    assert SecretTls(f"{made},{old}").identity_in_secret == identity
    assert files() == before
    with pytest.raises(ConfigError, match="pass a secret as secret="):
        Client(machine.address, tls=made)


def write_log_without_identity(machine: Machine, name: str) -> None:
    """Leave a data directory as below feature level 3, whose log has no entry with an identity."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(FeatureLevels, "start_leadership", lambda levels: setattr(levels, "became_leader", False))
        with machine.open(name) as node:
            node.apply(WRITE)
            assert node.status().identity == ""


def test_secret_is_for_an_unnamed_cluster_without_an_identity_and_plain_for_an_empty_node(machine: Machine) -> None:
    write_log_without_identity(machine, "old")
    assert identity_in_new_secret(machine.path / "old") == "existing"
    with machine.open("empty", members={"n1": machine.address, "n2": machine.other_address}):
        assert identity_in_new_secret(machine.path / "empty") == ""
    assert identity_in_new_secret(machine.path / "empty") == ""


def test_secret_names_the_cluster_of_a_file_store_that_a_crash_has_left(machine: Machine) -> None:
    storage = geraft.FileStorage(machine.path / "log")
    with geraft.RaftNode(key_value_app(), storage, id="n1", bootstrap={"n1": machine.address}) as node:
        identity = stored_identity(node)
    os.mknod(storage.socket_path, stat.S_IFSOCK)
    assert identity_in_new_secret(machine.path) == identity


def restore_if_empty(machine: Machine, members: dict[str, str], id: str, *options: str) -> tuple[int, str]:
    listed = ",".join(f"{name}={address}" for name, address in members.items())
    arguments = [machine.path / "backup", "--id", id, "--data-dir", machine.path / id, "--bootstrap", listed]
    done = CliRunner().invoke(main, ["restore", *map(str, arguments), "--if-empty", *options], catch_exceptions=False)
    return done.exit_code, done.output


@pytest.mark.parametrize("has_secret", [False, True])
def test_rule_21_restore_if_empty_restores_until_an_election_and_a_later_machine_joins(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, has_secret: bool
) -> None:
    monkeypatch.setenv("GERAFT_SECRET", new_secret() if has_secret else "")
    with machine.run("original") as original:
        original.apply(WRITE)
        (machine.path / "backup").write_bytes(b"".join(machine.client().backup().pieces))
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    for id in ("n1", "n2"):
        assert f"holds node {id} with the state" in restore_if_empty(machine, members, id)[1]
        node = machine.open(id, members, id)
    node.read(READ, timeout_seconds=20)
    (machine.path / "backup").unlink()
    code, output = restore_if_empty(machine, members, "n3")
    assert (code, output.count("\n"), (machine.path / "n3").exists()) == (0, 1, False)
    assert "runs in a cluster: nothing to do" in output
    third = machine.open("n3", members, "n3")
    wait_until("n3 votes", lambda: (found := third.status()).membership == "voter" and not found.not_ready_reason)
    assert value_in(third) == b"of the caller"


def test_restore_if_empty_restores_for_members_that_run_without_the_list(machine: Machine) -> None:
    with machine.run("original"):
        (machine.path / "backup").write_bytes(b"".join(machine.client().backup().pieces))
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    with ExitStack() as stack:
        for id in members:
            assert f"holds node {id} with the state" in restore_if_empty(machine, members, id)[1]
            node = stack.enter_context(geraft.open(machine.path / id, kv.KeyValueApp, id=id))
            if id != "n1":
                node.read(READ, timeout_seconds=20)


@pytest.mark.parametrize("credentials", ["none", "another secret", "another authority"])
def test_rule_21_restore_if_empty_fails_beside_a_server_that_refuses_it(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, credentials: str
) -> None:
    machine.run("n1", secret=new_secret())
    options = []
    if credentials == "another secret":
        monkeypatch.setenv("GERAFT_SECRET", new_secret())
    elif credentials == "another authority":
        monkeypatch.chdir(machine.path)
        for verb in (["ca", "--cluster", "other"], ["member", "n2"]):
            assert CliRunner().invoke(main, ["certs", *verb]).exit_code == 0
        options = ["--tls-dir", "certs/n2"]
    code, output = restore_if_empty(machine, {"n1": machine.address, "n2": machine.other_address}, "n2", *options)
    assert code == 1 and f"n1 at {machine.address} refuses this command" in output, output
    assert not (machine.path / "n2").exists()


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
    shutil.rmtree(machine.path / "n2")
    assert "runs in a cluster: nothing to do" in restore_if_empty(machine, both, "n2")[1]
    assert value_in(n1) == b"of the caller"


def test_old_log_gets_an_identity_and_keeps_it_in_snapshots(machine: Machine) -> None:
    write_log_without_identity(machine, "n1")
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
    (machine.path / "copy" / "log.db.origin").unlink()  # release 0.8.0 writes no such file
    Path(storage_in(machine.path / "copy").lock_path).write_text("1\n")  # another process starts the node there
    original = machine.run("original")
    copy = machine.open("copy", role="attach")
    refused(lambda: copy.apply(WRITE, SHORT))
    assert value_in(original) is None


def three_with_stores(machine: Machine) -> tuple[dict[str, str], list[OpenedNode]]:
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    nodes = [machine.open(id, members, id) for id in members]
    for node in nodes:
        wait_until("the stores of all members", lambda: all(one.store_id for one in node.cluster_info().members))  # noqa: B023  # called at once
        node.read(READ, timeout_seconds=20)
    return members, nodes


def copy_directory(source: Path, target: Path) -> None:
    shutil.copytree(source, target, ignore=shutil.ignore_patterns("*.sock", "*.new", "*-new"))


def test_rule_22_copy_of_a_directory_calls_no_member(machine: Machine) -> None:
    """The lock file of the copy names the process and the address of the original's node."""
    members, (n1, _, n3) = three_with_stores(machine)
    copy_directory(machine.path / "n3", machine.path / "copy")
    copy = machine.open("copy", members, "n3", role="attach")
    error = refused(lambda: copy.apply(WRITE, 20))
    assert error.is_final and "is in a copy of a data directory" in str(error)
    refused(lambda: copy.read(READ, "stale", SHORT))
    client = Site(str(machine.path / "copy"), kv.KeyValueApp, members=members).client(SHORT, None)
    assert client is not None
    with client:
        refused(lambda: client.apply(WRITE))
    n3.stop()
    refused(lambda: copy.apply(WRITE, SHORT))
    assert value_in(n1) is None


def test_rule_22_copy_of_hard_links_calls_no_member(machine: Machine) -> None:
    members, (n1, _, _) = three_with_stores(machine)
    shutil.copytree(machine.path / "n3", machine.path / "copy", copy_function=os.link)
    copy = machine.open("copy", members, "n3", role="attach")
    assert "is in a copy of a data directory" in str(refused(lambda: copy.apply(WRITE, 20)))
    assert value_in(n1) is None


def test_rule_22_node_that_fails_in_a_copy_does_not_make_it_the_original(machine: Machine) -> None:
    members, (n1, _, _) = three_with_stores(machine)
    copy_directory(machine.path / "n3", machine.path / "copy")
    with pytest.raises(GeraftError, match="copy"):
        machine.open("copy", members, "n3", listen=machine.address).apply(WRITE, 20)
    copy = machine.open("copy", members, "n3", role="attach")
    refused(lambda: copy.apply(WRITE, SHORT))
    assert value_in(n1) is None


def test_rule_22_copy_becomes_the_original_once_its_node_is_a_member(machine: Machine) -> None:
    members, (n1, n2, n3) = three_with_stores(machine)
    for node in (n1, n2, n3):
        node.stop()
    copy_directory(machine.path / "n3", machine.path / "moved")
    moved = machine.open("moved", members, "n3")
    attached = machine.open("moved", members, "n3", role="attach")
    assert attached.status().leader_id == "", "the node in the copy answers before it has a leader"
    for id in ("n1", "n2"):
        machine.open(id, members, id)
    wait_until("the copy is the original", lambda: not is_copy(storage_in(machine.path / "moved").path))
    moved.stop()
    attached.session().apply(WRITE, 20)
    assert value_in(attached) == b"of the caller"


def test_renamed_or_linked_directory_and_one_of_an_earlier_release_call_the_other_members(machine: Machine) -> None:
    members, (_, _, n3) = three_with_stores(machine)
    n3.stop()
    (machine.path / "n3").rename(machine.path / "renamed")
    (machine.path / "link").symlink_to("renamed")
    for name in ("renamed", "link"):
        machine.open(name, members, "n3", role="attach").session().apply(WRITE, 20)
    (machine.path / "renamed" / "log.db.origin").unlink()
    assert value_in(machine.open("renamed", members, "n3", role="attach")) == b"of the caller"


def test_directory_without_a_running_node_calls_the_other_members(machine: Machine) -> None:
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    n1, n2, _ = (machine.open(id, members, id) for id in members)
    wait_until("the stores of all members", lambda: {bool(one.store_id) for one in n2.cluster_info().members} == {True})
    n1.stop()
    machine.run("stranger", members={"n1": members["n1"]})
    machine.open("n1", members, role="attach").session().apply(WRITE, 20)
    client = Site(str(machine.path / "n2"), kv.KeyValueApp, members=members).client(20, None)
    assert client is not None
    with client:
        assert "other_cluster" in query_status(client, members["n1"], 20)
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
    use_frames(monkeypatch, has_frames)
    first, second, third = free_addresses(3)
    storages = {"n1": geraft.MemoryStorage(), "n2": geraft.MemoryStorage()}
    with running(members={"n1": first}, storage=storages.__getitem__) as nodes:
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
    with running(members={"n1": first}, storage=storages.__getitem__) as nodes:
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
