"""Snapshots of real processes: created, sent, interrupted, installed, and used at a restart."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cluster_stories import Writers, assert_nothing_lost, values_on
from late_founders import late_founder

from geraft.client import Client
from geraft.kv import decode_value, get
from geraft.testing.cluster import Cluster, LinkedCluster, wait_until, write_surely

pytestmark = pytest.mark.slow

COPIES = ("--snapshot-every", "100", "--trailing-entries", "20")


def write(client: Client, count: int, prefix: str, value: bytes = b"v") -> dict[str, bytes]:
    """Write this number of keys, several at a time. Returns the values by key."""
    keys = {f"{prefix}/{number}": value + b"%d" % number for number in range(count)}
    with ThreadPoolExecutor(8) as callers:
        list(callers.map(lambda pair: write_surely(client, *pair), keys.items()))
    return keys


def wait_until_applied(cluster: Cluster, node: str, index: int) -> None:
    wait_until(f"{node} to apply {index}", lambda: cluster.status(node).last_applied >= index)


def wait_until_cut(cluster: Cluster, node: str, index: int) -> None:
    wait_until(f"the log of {node} to be cut up to {index}", lambda: cluster.status(node).log_base_index >= index)


def cut_after_automatic_snapshot(client: Client, cluster: Cluster, node: str, index: int) -> None:
    """Wait for a snapshot that the node takes by itself after the index, and have the log cut up to the index.

    The log is cut only up to the older of two snapshots, and a slow disk stores only the newest of several copies. So
    this requests a later snapshot.
    """
    wait_until(f"a snapshot of {node} after {index}", lambda: cluster.status(node).snapshot_index >= index + 50)
    automatic_index = cluster.status(node).snapshot_index
    write_surely(client, "between", b"two snapshots")
    wait_until("a later snapshot", lambda: client.take_snapshot(cluster.address(node)) > automatic_index)
    wait_until_cut(cluster, node, index)


def snapshot_files(cluster: Cluster, node: str) -> list[str]:
    return sorted(os.listdir(cluster.data(node) / "snapshots"))


def same_snapshot_twice(client: Client, cluster: Cluster, node: str) -> int:
    """Return the index of a requested snapshot if a second request returns the same one; 0 if the log grew
    meanwhile."""
    index = client.take_snapshot(cluster.address(node))
    return index if index == client.take_snapshot(cluster.address(node)) else 0


@pytest.mark.parametrize("patched", [0, pytest.param(3, marks=pytest.mark.long)])
def test_new_node_catches_up_by_a_snapshot_after_log_compaction(tmp_path: Path, patched: int) -> None:
    cluster = Cluster(tmp_path, options=COPIES, patched=patched)
    with cluster.client() as client:
        try:
            with late_founder(cluster.members, listen=cluster.address("n3")):
                cluster.start("n1", "n2")
            written = write(client, 1000, "early")
            for node in ("n1", "n2"):
                cut_after_automatic_snapshot(client, cluster, node, 800)
            cluster.start("n3")
            late = write(client, 50, "late")
            cluster.wait_until_even()
            status = cluster.status("n3")
            assert status.log_base_index >= 900, "the state came by a snapshot, not by log entries"
            assert values_on(cluster, "n3", "early") == written
            assert values_on(cluster, "n3", "late") == late
            assert "installed snapshot" in cluster.nodes["n3"].read_log()
            cluster.add("n4")  # a node that is not in the bootstrap list
            cluster.wait_until_even()
            assert values_on(cluster, "n4", "early") == written
            assert "installed snapshot" in cluster.nodes["n4"].read_log()
        finally:
            cluster.stop()


def test_suspended_node_gets_a_snapshot_and_completes_a_quorum(tmp_path: Path) -> None:
    with Cluster(tmp_path, options=COPIES) as cluster, cluster.client() as client:
        write(client, 10, "before")
        leader = cluster.leader()
        paused, other = (node for node in cluster.members if node != leader)
        cluster.pause(paused)
        written = write(client, 400, "meanwhile")
        cut_after_automatic_snapshot(client, cluster, leader, 200)
        cluster.resume(paused)
        wait_until_applied(cluster, paused, 400)
        cluster.kill(other)  # from here on no write is committed without the node that was suspended
        write_surely(client, "quorum", b"of two")
        cluster.wait_until_even(leader, paused)
        assert values_on(cluster, paused, "meanwhile") == written
        cluster.kill(leader)
        cluster.start(other)
        assert cluster.leader(other_than=leader)
        assert decode_value(client.read(get("quorum"))) == b"of two"


def test_snapshots_at_every_write_survive_a_restart_of_all_nodes(tmp_path: Path) -> None:
    options = ("--snapshot-every", "1", "--trailing-entries", "0")
    with Cluster(tmp_path, options=options) as cluster, cluster.client() as client:
        written = write(client, 150, "copied")
        for node in cluster.members:
            wait_until_applied(cluster, node, 150)
            cut_after_automatic_snapshot(client, cluster, node, 100)
            wait_until(f"{node} to throw old ones away", lambda node=node: len(snapshot_files(cluster, node)) <= 2)
        for node in cluster.members:
            cluster.kill(node)
        cluster.start()
        cluster.leader()
        write_surely(client, "after", b"the restart")
        cluster.wait_until_even()
        for node in cluster.members:
            assert values_on(cluster, node, "copied") == written
            wait_until(f"{node} to copy all", lambda node=node: cluster.status(node).snapshot_index >= 150)


def test_damaged_snapshot_is_replaced_by_the_previous_one(tmp_path: Path) -> None:
    options = ("--snapshot-every", "100", "--trailing-entries", "150")
    with Cluster(tmp_path, 1, options=options) as cluster, cluster.client() as client:
        written = write(client, 450, "kept")
        wait_until("the fourth snapshot", lambda: cluster.status("n1").snapshot_index >= 400)
        cut_after_automatic_snapshot(client, cluster, "n1", 200)
        wait_until("two of them to remain", lambda: len(snapshot_files(cluster, "n1")) == 2)
        cluster.kill("n1")
        older, newest = snapshot_files(cluster, "n1")
        with (cluster.data("n1") / "snapshots" / newest).open("r+b") as file:
            file.seek(100)
            file.write(b"\xff\xff\xff\xff")
        cluster.start("n1")
        cluster.leader()
        wait_until_applied(cluster, "n1", 450)
        assert values_on(cluster, "n1", "kept") == written
        assert "can't be read" in cluster.nodes["n1"].read_log()
        assert older in snapshot_files(cluster, "n1")


def test_killed_node_restarts_from_a_requested_snapshot(tmp_path: Path) -> None:
    options = ("--trailing-entries", "5")
    with Cluster(tmp_path, options=options) as cluster, cluster.client() as client:
        write(client, 60, "folded")
        first = {node: client.take_snapshot(cluster.address(node)) for node in cluster.members}
        written = write(client, 60, "folded")
        for node in cluster.members:
            wait_until_applied(cluster, node, 120)
            index = wait_until(
                "nothing new: the same snapshot again", lambda node=node: same_snapshot_twice(client, cluster, node)
            )
            assert index >= 120
            wait_until_cut(cluster, node, first[node] - 20)  # only whole batches are deleted
        with Writers(cluster, "beside") as writers:
            writers.wait_for_more(20)
            assert client.take_snapshot(cluster.address(cluster.leader())) > 120
            for node in cluster.members:
                cluster.restart(node)
                writers.wait_for_more(20)
        assert_nothing_lost(cluster, writers)
        assert values_on(cluster, "n1", "folded") == written


@pytest.mark.real_limits("member_patience_seconds")  # the proxies hide the end of the leader
def test_snapshot_transfer_survives_kills_of_both_nodes_and_a_broken_stream(tmp_path: Path) -> None:
    """20 MB over a slow link: the stream is broken, the receiver killed, then the leader; the third node continues."""
    # The final read returns everything at once, which exceeds the default size of an answer.
    options = ("--trailing-entries", "0", "--set", "message_bytes_max=67108864")
    cluster = LinkedCluster(tmp_path, options=options)
    with cluster.client(timeout_seconds=60) as client:
        try:
            with late_founder(cluster.members, listen=cluster.address("n3")):
                cluster.start("n1", "n2")
            big = os.urandom(1 << 20)
            for number in range(20):
                write_surely(client, f"big/{number}", big + b"%d" % number)
                if not number:
                    first = {node: client.take_snapshot(cluster.address(node)) for node in ("n1", "n2")}
            for node in ("n1", "n2"):
                wait_until_applied(cluster, node, 20)
                client.take_snapshot(cluster.address(node))
                wait_until_cut(cluster, node, first[node])
            # A link holds 1 MiB, so the transfer takes three seconds: each step below must come before its end.
            with cluster.links.slow([(node, "n3") for node in ("n1", "n2")], 0.15, 0.15):
                cluster.start("n3")

                def source_of_some() -> str:
                    status = cluster.status("n3")
                    return status.fetching_from if status.fetched_bytes > 2 << 20 else ""

                leader = wait_until("some of it to be there", source_of_some)
                cluster.links.reset("n3", leader)
                cluster.links.reset(leader, "n3")
                wait_until("the stream to break", lambda: "broke after" in cluster.nodes["n3"].read_log())
                before = cluster.status("n3").fetched_bytes
                wait_until("the transfer to continue", lambda: cluster.status("n3").fetched_bytes > before + (1 << 20))
                said = cluster.nodes["n3"].read_log()
                assert said.count("fetching snapshot") == 1, "the transfer continued where it was interrupted"
                cluster.restart("n3")
                wait_until("some of it to be there again", lambda: cluster.status("n3").fetched_bytes > 1 << 20)
                cluster.kill(leader)
            cluster.leader(other_than=leader)
            wait_until_applied(cluster, "n3", 20)
            write_surely(client, "quorum", b"of the other two")
            cluster.wait_until_even(*(set(cluster.members) - {leader}))
            assert len(values_on(cluster, "n3", "big/")) == 20
            wait_until(
                "it to delete the partial snapshot",
                lambda: not any("temporary" in name for name in snapshot_files(cluster, "n3")),
            )
        finally:
            cluster.stop()
