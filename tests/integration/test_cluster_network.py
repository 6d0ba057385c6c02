"""Messages are lost in one direction between two nodes; then the network recovers."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

import grpc
import pytest
from cluster_stories import KEEPS_LEADER, Writers, assert_nothing_lost, make_impatient, read_there, terms, tune

from geraft import Config
from geraft.kv import decode_value, get
from geraft.testing.cluster import Cluster, LinkedCluster, wait_until, write_surely

pytestmark = [pytest.mark.slow, pytest.mark.real_limits("member_patience_seconds")]

NODES = ("n1", "n2", "n3")


class Network:
    """A cluster with controllable links between its nodes."""

    def __init__(self, cluster: LinkedCluster) -> None:
        self.cluster = cluster
        self._cuts = contextlib.ExitStack()

    def lose(self, *links: tuple[str, str]) -> None:
        """Lose all messages of each pair (sender, receiver) from now on."""
        self._cuts.close()
        self._cuts.enter_context(self.cluster.links.cut(links))


@pytest.fixture(scope="module")
def running_network(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Network]:
    with LinkedCluster(tmp_path_factory.mktemp("network"), options=KEEPS_LEADER) as cluster:
        yield Network(cluster)


@pytest.fixture
def network(running_network: Network) -> Iterator[Network]:
    cluster = running_network.cluster
    cluster.heal()
    yield running_network
    running_network.lose()
    timeout_seconds = Config().election_timeout_seconds
    tune(map(cluster.address, NODES), acceptable_pause_seconds=60.0, election_timeout_seconds=timeout_seconds)


@pytest.mark.parametrize("lost", ["what the leader says", "what the follower says"])
def test_follower_with_one_way_connection_loss_causes_no_election_and_catches_up(network: Network, lost: str) -> None:
    cluster = network.cluster
    leader = cluster.leader()
    follower = next(node for node in NODES if node != leader)
    # The other two nodes refuse their votes for an election timeout after each message of the leader.
    tune((cluster.address(node) for node in NODES if node != follower), election_timeout_seconds=60.0)
    make_impatient(cluster, follower)
    term = cluster.status(leader).term
    network.lose((leader, follower) if lost == "what the leader says" else (follower, leader))
    # Nothing is written yet, so its log is complete and the third node could vote for it. Long enough for a
    # follower without messages to request votes repeatedly.
    wait_until("the silence lasted for three election timeouts", silence_of(cluster, leader, follower, 3.0))
    status = cluster.status(leader)
    assert (status.role, status.term) == ("leader", term)

    with Writers(cluster, lost) as writers:

        def left_behind() -> bool:
            status = cluster.status(leader)
            peer = next(peer for peer in status.peers if peer.id == follower)
            return peer.match_index < status.commit_index - 50

        wait_until("the leader reports that the follower lags", left_behind)
        writers.wait_for_more()
        network.lose()
    assert_nothing_lost(cluster, writers)
    assert cluster.leader() == leader
    assert terms(cluster) == dict.fromkeys(NODES, term)


def silence_of(cluster: Cluster, leader: str, follower: str, seconds: float) -> Callable[[], bool]:
    def silent() -> bool:
        heard = {
            peer.id: peer.heard_seconds_ago
            for node, other in ((leader, follower), (follower, leader))
            for peer in cluster.status(node).peers
            if peer.id == other
        }
        return any(ago is not None and ago > seconds for ago in heard.values())

    return silent


@pytest.mark.parametrize("lost", ["what it says", "what it hears"])
def test_leader_with_one_way_connection_loss_steps_down_and_serves_no_stale_read(network: Network, lost: str) -> None:
    cluster = network.cluster
    leader = cluster.leader()
    others = [node for node in NODES if node != leader]
    with Writers(cluster, f"leader {lost}") as writers, cluster.client() as client:
        write_surely(client, "half", b"before")
        writers.wait_for_more()
        links = [(leader, other) for other in others]
        network.lose(*(links if lost == "what it says" else [(other, leader) for leader, other in links]))
        make_impatient(cluster, *NODES)

        # The cluster continues without it, and while it is isolated it answers no read from its own state.
        successor = cluster.leader(other_than=leader)
        # Callers may still reach the old leader, which accepts a write, loses leadership and answers OutcomeUnknown.
        write_surely(client, "half", b"after")
        with contextlib.suppress(grpc.RpcError):
            assert decode_value(read_there(cluster.address(leader), get("half"), 1.0)) == b"after"
        wait_until("it stepped down", lambda: cluster.status(leader).role != "leader")
        writers.wait_for_more()
        assert successor in others

        network.lose()
        wait_until("it follows", lambda: cluster.status(leader).role == "follower" and cluster.status(leader).leader_id)
    assert_nothing_lost(cluster, writers)
