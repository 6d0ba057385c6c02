"""Membership changes of real clusters while clients write and nodes are killed and restarted."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import grpc
import pytest
from cluster_stories import (
    NEVER_SECONDS,
    Writers,
    assert_nothing_lost,
    tune,
    values_on,
    voters,
    wait_until_voters,
)

from geraft.client import Client
from geraft.errors import CatchUpFailed, MembershipRefused
from geraft.kv import decode_value, get, put
from geraft.pb import geraft_pb2 as pb
from geraft.pb.geraft_pb2_grpc import RaftStub
from geraft.storage import LOG_NAMES
from geraft.testing.cluster import Cluster, DidNotStart, NodeProcess, free_addresses, wait_until, write_surely
from geraft.testing.fork_server import run_program
from geraft.transport.protocol.failures import error_from_rpc

pytestmark = pytest.mark.slow

ROOT = str(Path(__file__).resolve().parents[2])


def geraft(*arguments: str) -> str:
    """Return the output of the command, or the last line of its errors if it fails."""
    done = run_program(arguments, {**os.environ, "PYTHONPATH": ROOT})
    return done.stdout if done.returncode == 0 else done.stdout + "failed: " + done.stderr


def ask_through(cluster: Cluster, node: str, message: bytes, *, mutation: bool) -> bytes:
    """Call this node, which forwards calls for the leader. A Client would go straight to the leader.

    Repeats a call with an unknown outcome, so the same write twice must be harmless.
    """
    address = cluster.address(node)
    asked = pb.ApplyReq(message=message, mutation=mutation, timeout_ms=30_000, wait_for_leader=True)
    with grpc.insecure_channel(address) as channel:

        def answer() -> tuple[bytes]:
            try:
                return (RaftStub(channel).RequestApply(asked, timeout=30).message,)
            except grpc.RpcError as error:
                raise error_from_rpc(error, address) from None

        return wait_until(f"{node} answers", answer)[0]


def write_through_every_node(cluster: Cluster, prefix: str, count: int = 20) -> None:
    """Write through each node concurrently, and check that every node has all writes."""
    done: list[str] = []

    def write(node: str) -> None:
        for number in range(count):
            ask_through(cluster, node, put(f"{prefix}/{node}/{number}", b"%d" % number), mutation=True)
            done.append(node)

    threads = [threading.Thread(target=write, args=(node,)) for node in cluster.members]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(done) == count * len(cluster.members)
    for node in cluster.members:
        wait_until(f"{node} holds all of it", lambda node=node: len(values_on(cluster, node, prefix)) == len(done))


@pytest.fixture
def one(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, 1) as cluster:
        yield cluster


@pytest.mark.parametrize("size", [5, pytest.param(8, marks=pytest.mark.long)])
def test_cluster_grows_from_one_node_and_survives_a_power_failure(one: Cluster, size: int) -> None:
    """Each node joins through another one. All nodes get the writes made meanwhile, and the membership."""
    cluster = one
    with cluster.client(30) as client, Writers(cluster, "growing", callers=2) as writers:
        write_through_every_node(cluster, "of-1")
        for number in range(2, size + 1):
            cluster.add(f"n{number}", join=[f"n{number - 1}"])
            if number in (3, 5, 8):
                wait_until_voters(client, *cluster.members)
                write_through_every_node(cluster, f"of-{number}")
        for _ in range(100):
            client.add_server("n2", cluster.address("n2"))
        assert voters(client) == set(cluster.members)
        for node in cluster.members:
            cluster.kill(node)
        cluster.start()
        writers.wait_for_more()
        assert voters(client) == set(cluster.members)
    assert_nothing_lost(cluster, writers)


def test_adding_a_silent_server_fails_with_its_address_and_changes_nothing(one: Cluster) -> None:
    cluster, nobody = one, free_addresses(1)[0]
    with cluster.client(30) as client, Writers(cluster, "going-on", callers=2) as writers:
        with pytest.raises(CatchUpFailed, match=f"n9 at {nobody} never answered"):
            client.add_server("n9", nobody)
        writers.wait_for_more()
        info = client.cluster_info()
        assert [member.id for member in info.members] == ["n1"], "the members are unchanged"
        with pytest.raises(MembershipRefused, match="without a voter"):
            client.remove_server("n1")
        with pytest.raises(MembershipRefused, match="no member is called 'n9'"):
            client.remove_server("n9")


def test_read_replica_serves_stale_reads_and_forwards_other_calls(one: Cluster) -> None:
    cluster = one
    with cluster.client() as client:
        write_surely(client, "color", b"green")
        cluster.add("n2", options=["--learner"])
        cluster.wait_until_even()
        replica = cluster.address("n2")
        assert decode_value(client.read(get("color"), "stale", address=replica)) == b"green"
        ask_through(cluster, "n2", put("color", b"red"), mutation=True)
        assert decode_value(ask_through(cluster, "n2", get("color"), mutation=False)) == b"red"
        wait_until("its status shows a learner", lambda: cluster.status("n2").explanation == "follows n1 as a learner")
        assert cluster.status("n2").membership == "learner"
        assert voters(client) == {"n1"}
        cluster.pause("n2")
        write_surely(client, "color", b"blue")  # no write waits for a learner
        cluster.resume("n2")
        cluster.wait_until_even()
        promoted = geraft("promote", "n2", "--seeds", cluster.address("n1"))
        assert any(f"n2  {replica}  {role}" in promoted for role in ("voter", "leader")), promoted
        assert "n2  " + replica + "  learner" in geraft("demote", "n2", "--seeds", replica)


def test_removed_leader_rejoins_with_an_empty_store(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster, cluster.client(30) as client:
        leader = cluster.leader()
        others = [node for node in cluster.members if node != leader]
        with Writers(cluster, "removed", callers=2) as writers:
            writers.wait_for_more()
            tune(map(cluster.address, cluster.members), election_timeout_seconds=NEVER_SECONDS)
            term = cluster.status(leader).term
            client.remove_server(leader)
            new_leader = cluster.leader(other_than=leader)
            other = next(node for node in others if node != new_leader)
            client.transfer_leadership(other)
            assert cluster.leader(other_than=leader) == other
            tune(map(cluster.address, others), election_timeout_seconds=1.0)  # as on the nodes that start later
            # One election for each; the transfer is repeated if its answer was lost.
            settled = cluster.status(other).term
            assert settled >= term + 2
            status = cluster.status(leader)
            assert status.membership == "removed"
            assert "start it over an empty store" in status.explanation
            tune([cluster.address(leader)], election_timeout_seconds=1.0)
            time.sleep(2.0)  # it causes no election for two election timeouts
            assert cluster.status(other).term == settled

            cluster.kill(leader)
            address = cluster.address(leader)
            cluster.members.pop(leader)
            with pytest.raises(DidNotStart, match="holds old state"):
                cluster.add(leader, address=address)
            cluster.forget(leader)
            cluster.add(leader, address=address)
            wait_until_voters(client, *cluster.members)
            writers.wait_for_more()
        assert_nothing_lost(cluster, writers)
        wait_until(
            "the new leader leads again",
            lambda: (
                f"{new_leader} leads" in geraft("timeout-now", cluster.address(new_leader))
                and cluster.leader() == new_leader
            ),
        )
        moved_to = free_addresses(1)[0]
        follower = next(node for node in cluster.members if node != new_leader)
        cluster.kill(follower)
        cluster.add(follower, address=moved_to, options=["--advertise", moved_to])
        wait_until(
            "the other members have its new address",
            lambda: any(member.address == moved_to for member in client.cluster_info().members),
        )
        write_surely(client, "moved", b"1")
        cluster.wait_until_even()


@pytest.mark.parametrize(
    "storage", ["sqlite", *(pytest.param(other, marks=pytest.mark.long) for other in ("file", "rocksdb"))]
)
def test_cluster_without_quorum_is_recovered_from_one_store(tmp_path: Path, storage: str) -> None:
    if storage == "rocksdb" and find_spec("rocksdict") is None:
        pytest.skip("the extra rocksdb is not installed")
    kind = ["--storage", storage]
    with Cluster(tmp_path, options=kind) as cluster:
        with cluster.client() as client:
            for number in range(20):
                write_surely(client, f"kept/{number}", b"%d" % number)
        cluster.wait_until_even()
        data = ["--data-dir", str(cluster.data("n1"))]
        assert f"{LOG_NAMES[storage]} is in use" in geraft("recover", *data), "rejected while the node runs"
        for node in cluster.members:
            cluster.kill(node)
        looked = geraft("recover", *data)
        assert "INCLUDING ACKNOWLEDGED WRITES" in looked
        assert "this was only a check, so nothing was changed" in looked
        done = geraft("recover", *data, "--yes-i-accept-that-acknowledged-writes-may-be-lost")
        assert "Next steps" in done, done
        assert (" ".join(kind) in done) is (storage != "sqlite"), "how to start it again"

        address = cluster.address("n1")
        old = {node: cluster.members.pop(node) for node in ("n2", "n3")}
        cluster.start(*old)
        with Client(list(old.values()), 30) as client:
            client.wait_for_leader(30)
        with pytest.raises(DidNotStart, match="answers at the addresses of the list"):
            cluster.start("n1")  # its bootstrap list names the old cluster
        for node in old:
            cluster.kill(node)
        recovered = NodeProcess("n1", ["--id", "n1", "--listen", address, *data, *kind], tmp_path / "n1.log")
        cluster.nodes["n1"] = recovered
        recovered.start()
        recovered.wait_until_ready()
        cluster.leader()
        wait_until("all that n1 held is there", lambda: len(values_on(cluster, "n1", "kept")) == 20)
        for node in old:
            cluster.nodes[node].start()
            cluster.nodes[node].wait_until_ready()
        with cluster.client() as client:
            write_surely(client, "kept/more", b"1")
            wait_until(
                "n1 refuses the old members",
                lambda: any(peer.refusal for node in old.values() for peer in client.status(node).peers),
            )
            assert voters(client) == {"n1"}, "the old members stay a cluster of their own"
            assert cluster.status("n1").role == "leader"
            for node in old:
                cluster.members[node] = old[node]
                cluster.forget(node)
                cluster.add(node, join=["n1"], address=old[node])
            wait_until_voters(client, *cluster.members)
            cluster.wait_until_even()
            assert len(values_on(cluster, "n3", "kept")) == 21


@pytest.mark.long
def test_a_cluster_of_sixteen(tmp_path: Path) -> None:
    with Cluster(tmp_path, 16) as cluster:
        cluster.leader(timeout_seconds=120)
        write_through_every_node(cluster, "of-16")
