"""The disk of one node is full, or replaced by an older copy. The node reports it, and the others continue."""

from __future__ import annotations

import contextlib
import resource
import shutil
from collections.abc import Iterator

import pytest
from cluster_stories import Writers, assert_nothing_lost

from geraft.kv import decode_value, get, put
from geraft.testing.cluster import Cluster, DidNotStart, wait_until

pytestmark = pytest.mark.slow

ROOM_BYTES = 128 * 1024


@pytest.fixture(scope="module")
def running_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("disk")) as cluster:
        yield cluster


@pytest.fixture
def cluster(running_cluster: Cluster) -> Cluster:
    running_cluster.heal()
    return running_cluster


def fill_disk(cluster: Cluster, node: str) -> None:
    """Limit the growth of each file of the node to ROOM_BYTES beyond the present largest file."""
    largest = max(path.stat().st_size for path in cluster.data(node).rglob("*") if path.is_file())
    limit = max(largest, cluster.nodes[node].log_path.stat().st_size) + ROOM_BYTES
    _, hard = resource.prlimit(cluster.nodes[node].pid, resource.RLIMIT_FSIZE)
    resource.prlimit(cluster.nodes[node].pid, resource.RLIMIT_FSIZE, (limit, hard))


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_full_disk_stops_only_its_own_node(cluster: Cluster, role: str) -> None:
    leader = cluster.leader()
    full = leader if role == "leader" else next(node for node in cluster.members if node != leader)
    with Writers(cluster, f"full-{role}") as writers, cluster.client(timeout_seconds=30) as client:
        writers.wait_for_more()
        fill_disk(cluster, full)

        def ended() -> bool:
            writers.wait_for_more(1)
            client.commit(put("filler", bytes(32 * 1024)))
            return not cluster.nodes[full].running

        wait_until("the node with the full disk ends", ended, 60.0)
        assert cluster.nodes[full].wait_until_ended() == 1
        last_words = cluster.nodes[full].read_log().strip().splitlines()[-1]
        assert last_words.startswith("geraft: "), "the last line has the reason"
        assert "log.db" in last_words
        cluster.leader(other_than=full)
        writers.wait_for_more()
        cluster.start(full)  # with room again
        writers.wait_for_more()
    assert_nothing_lost(cluster, writers)


def test_follower_with_an_older_copy_of_its_store_is_detected_and_replaced(cluster: Cluster) -> None:
    """An old disk image is restored: the store lacks acknowledged entries, and both sides report what to do."""
    leader = cluster.leader()
    node = next(node for node in cluster.members if node != leader)
    copy = cluster.directory / "copy"
    with cluster.client(timeout_seconds=30) as client:
        cluster.kill(node)
        shutil.copytree(cluster.data(node), copy, ignore=shutil.ignore_patterns("*.sock"))
        cluster.start(node)
        for number in range(20):
            client.apply(put(f"copied/{number}", b"x"))
        cluster.wait_until_even()
        cluster.kill(node)
        shutil.rmtree(cluster.data(node))
        shutil.copytree(copy, cluster.data(node))
        advice = f"run geraft remove-server {node}"
        for _ in ("once it is demoted", "and after a restart"):
            with contextlib.suppress(DidNotStart):  # it may end before it prints its first line
                cluster.start(node)
            assert cluster.nodes[node].wait_until_ended() == 1
            last_words = cluster.nodes[node].read_log().strip().splitlines()[-1]
            assert "has lost data that it had acknowledged" in last_words and advice in last_words
        assert advice in cluster.status(leader).explanation
        assert [peer.voter for peer in cluster.status(leader).peers if peer.id == node] == [False]
        client.remove_server(node)  # as the message said
        cluster.kill(node)
        cluster.replace(node)
        wait_until("it is a voter again", lambda: cluster.status(node).membership == "voter")
        assert "has lost" not in cluster.status(cluster.leader()).explanation
        assert decode_value(client.read(get("copied/19"))) == b"x"
