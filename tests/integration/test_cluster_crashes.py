"""Three `geraft serve` processes with logs on disk are killed, suspended and restarted without losing acknowledged
writes."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
from cluster_stories import KEEPS_LEADER, NEVER_SECONDS, Writers, assert_nothing_lost, make_impatient, read_there, tune
from late_founders import late_founder

from geraft.client import Client
from geraft.config import MIB
from geraft.errors import OutcomeUnknown
from geraft.kv import decode_value, get, put
from geraft.pb import geraft_pb2 as pb
from geraft.pb.geraft_pb2_grpc import RaftStub
from geraft.testing.cluster import Cluster, wait_until, write_surely


@pytest.fixture(scope="module")
def running_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("crashes")) as cluster:
        yield cluster


@pytest.fixture
def cluster(running_cluster: Cluster) -> Cluster:
    """Start all three nodes and wait until they have the same log, whatever the previous test did."""
    running_cluster.heal()
    return running_cluster


def test_killed_leader_is_replaced_without_losing_acknowledged_writes(cluster: Cluster) -> None:
    with Writers(cluster, "leader-killed") as writers:
        leader = cluster.leader()
        writers.wait_for_more()
        cluster.kill(leader)
        assert cluster.leader(other_than=leader) != leader
        heirs = [node for node in cluster.members if node != leader]
        assert any(elections(cluster, node)["leader_gone"] for node in heirs), (
            "no follower waited for the election timeout"
        )
        writers.wait_for_more()
        cluster.start(leader)
        writers.wait_for_more()
    assert_nothing_lost(cluster, writers)


def elections(cluster: Cluster, node: str) -> Mapping[str, int]:
    """Return the reasons of the elections in which the node was a candidate."""
    with cluster.client() as client:
        return client.measurements(cluster.address(node)).elections


@pytest.mark.slow
def test_killed_follower_catches_up_after_its_restart(cluster: Cluster) -> None:
    leader = cluster.leader()
    follower = next(node for node in cluster.members if node != leader)
    with Writers(cluster, "follower-killed") as writers:
        writers.wait_for_more()
        term = cluster.status(leader).term
        cluster.kill(follower)
        writers.wait_for_more()
        cluster.start(follower)
        writers.wait_for_more()
    assert_nothing_lost(cluster, writers)
    assert cluster.status(leader).term == term, "the loss of a follower causes no election"


@pytest.mark.slow
def test_killing_all_nodes_at_once_loses_nothing(cluster: Cluster) -> None:
    with Writers(cluster, "all-killed") as writers:
        writers.wait_for_more()
        for node in cluster.members:
            cluster.kill(node)
        cluster.start()
        writers.wait_for_more()
    assert_nothing_lost(cluster, writers)


@pytest.mark.slow
def test_write_in_progress_at_quorum_loss_ends_as_outcome_unknown(cluster: Cluster) -> None:
    leader = cluster.leader()
    followers = set(cluster.members) - {leader}
    with ThreadPoolExecutor(1) as caller, cluster.client() as client:
        write_surely(client, "in flight", b"before")
        for follower in followers:
            cluster.pause(follower)
        end = cluster.status(leader).last_log_index
        write = caller.submit(client.apply, put("in flight", b"after"), NEVER_SECONDS)
        wait_until("only the leader has the write", lambda: cluster.status(leader).last_log_index > end)
        for follower in followers:
            cluster.kill(follower)
        with pytest.raises(OutcomeUnknown, match="lost leadership"):
            write.result()
        assert cluster.status(leader).commit_index == end
        wait_until("the status has the reason", lambda: "1 of 3 voters answers" in cluster.status(leader).explanation)
        cluster.heal()
        assert decode_value(client.read(get("in flight"))) in (b"before", b"after")


@pytest.mark.slow
def test_two_hundred_threads_write_at_once_through_one_client(cluster: Cluster) -> None:
    with cluster.client(timeout_seconds=60) as client, ThreadPoolExecutor(200) as threads:
        all_here = threading.Barrier(200)

        def write(number: int) -> None:
            all_here.wait()
            for turn in range(5):
                write_surely(client, f"threads/{number}/{turn}", b"%d" % number, 60)

        list(threads.map(write, range(200)))
        for number in range(200):
            assert decode_value(client.read(get(f"threads/{number}/4"))) == b"%d" % number


@pytest.mark.slow
@pytest.mark.real_limits("member_patience_seconds")
def test_leader_suspended_for_five_seconds_steps_down_and_serves_no_stale_read(tmp_path: Path) -> None:
    with Cluster(tmp_path, options=KEEPS_LEADER) as cluster, cluster.client() as client:
        write_surely(client, "halted", b"before")
        leader = cluster.heal()
        others = [node for node in cluster.members if node != leader]
        old_term = cluster.status(leader).term
        with grpc.insecure_channel(cluster.address(leader)) as channel:
            stub = RaftStub(channel)
            stub.Status(pb.StatusReq(), timeout=60)  # connects
            make_impatient(cluster, leader)
            cluster.pause(leader)
            halted_at = time.monotonic()
            # Sent while it is suspended, so that it handles the read first, when it still considers itself the leader.
            request = pb.ApplyReq(message=get("halted"), timeout_ms=120_000, forwarded=True)
            early_reads = [stub.RequestApply.future(request, timeout=120) for _ in range(5)]

            make_impatient(cluster, *others)
            cluster.leader(other_than=leader)
            tune(map(cluster.address, others), acceptable_pause_seconds=60.0)
            cluster.wait_until_even(*others)
            with Client([cluster.address(node) for node in others]) as of_others:
                write_surely(of_others, "halted", b"after")
            time.sleep(max(0.0, halted_at + 5 - time.monotonic()))  # the length of the suspension is under test
            successor = cluster.leader(other_than=leader)
            term = cluster.status(successor).term
            cluster.resume(leader)

            for read in early_reads:
                try:
                    answer = read.result()
                except grpc.RpcError:
                    continue  # NotLeader is a valid answer too
                assert decode_value(answer.message) == b"after"
        wait_until("the old leader follows", lambda: cluster.status(leader).role == "follower")
        wait_until("it knows the new leader", lambda: cluster.status(leader).leader_id)
        assert cluster.status(leader).term > old_term
        status = cluster.status(successor)
        assert (status.role, status.term) == ("leader", term), "its return causes no election"
        cluster.wait_until_even()


@pytest.mark.slow
def test_a_large_value_reaches_all_nodes(cluster: Cluster) -> None:
    large_value_reaches_all(cluster, 14, 16 * MIB)


@pytest.mark.long
def test_larger_values_reach_all_nodes_with_higher_limits(tmp_path: Path) -> None:
    sizes = ("--set", f"message_bytes_max={80 * MIB}", "--set", f"command_bytes_max={70 * MIB}")
    with Cluster(tmp_path, options=sizes) as cluster:
        large_value_reaches_all(cluster, 64, 80 * MIB)


def large_value_reaches_all(cluster: Cluster, mib: int, message_bytes_max: int) -> None:
    value = bytes(range(256)) * (4 * 1024 * mib)
    addresses = [cluster.address(node) for node in cluster.members]
    with Client(addresses, 60, message_bytes_max=message_bytes_max) as client:
        term_before = cluster.status(cluster.leader()).term
        write_surely(client, "large", value, 60)
        cluster.wait_until_even()
        term = cluster.status(cluster.leader()).term
        assert term == term_before, "a large value causes no election"
        for node in cluster.members:
            assert decode_value(client.read(get("large"), "stale", address=cluster.address(node))) == value
        write_surely(client, "large", b"small again")  # later tests need not replicate it


@pytest.mark.slow
def test_peer_that_was_down_from_the_start_joins_later(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    try:
        with late_founder(cluster.members):
            cluster.start("n1", "n2")
        with cluster.client() as client:
            write_surely(client, "early", b"1")
            leader = cluster.leader()

            def says_who_lags() -> bool:
                return "n3 is not connected" in cluster.status(leader).explanation

            wait_until("the status names the lagging peer", says_who_lags)
            cluster.start("n3")
            cluster.wait_until_even()
            assert decode_value(client.read(get("early"), "stale", address=cluster.address("n3"))) == b"1"
            assert cluster.leader() == leader
            even = "leads, all members are up to date"
            wait_until("the status names no lagging peer", lambda: cluster.status(leader).explanation == even)
            assert decode_value(read_there(cluster.address(leader), get("early"), 60)) == b"1"
    finally:
        cluster.stop()
