"""Scenarios from the integration tests of the original, as far as no other test here covers them.

tests/parity.md lists all of them with their tests.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from cluster_stories import KEEPS_LEADER, NEVER_SECONDS, Writers, assert_nothing_lost, make_impatient, tune, values_on

from geraft.client import Client
from geraft.errors import NoLeader, OutcomeUnknown, ReadTimeout, Unreachable
from geraft.kv import decode_value, get, put
from geraft.testing.cluster import Cluster, wait_until, write_surely

pytestmark = pytest.mark.slow  # real processes, started and ended for each story

LARGE = os.urandom(1000) * 100_000  # 100 MB


@pytest.mark.extended
def test_one_node_is_started_and_stopped_ten_times(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1)
    with cluster.client() as client:
        try:
            for turn in range(10):
                cluster.start()
                write_surely(client, f"turn/{turn}", b"%d" % turn)
                assert len(values_on(cluster, "n1", "turn/")) == turn + 1
                cluster.nodes["n1"].terminate()
                assert cluster.nodes["n1"].wait_until_ended() == 0
        finally:
            cluster.stop()


@pytest.mark.real_limits(call_seconds=NEVER_SECONDS)
def test_suspended_node_answers_again_when_it_continues(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1) as cluster, cluster.client() as client:
        address = cluster.address("n1")
        write_surely(client, "a", b"before")
        cluster.pause("n1")
        with pytest.raises((ReadTimeout, Unreachable)):
            client.read(get("a"), timeout_seconds=0.5)
        with pytest.raises((ReadTimeout, Unreachable)):
            client.status(address, timeout_seconds=0.5)
        with pytest.raises((OutcomeUnknown, Unreachable)):
            client.apply(put("a", b"meanwhile"), timeout_seconds=0.5)
        cluster.resume("n1")
        assert decode_value(client.read(get("a"), timeout_seconds=20)) in (b"before", b"meanwhile")
        write_surely(client, "a", b"after")
        assert decode_value(client.read(get("a"))) == b"after"
        wait_until("this client gets the error", lambda: client.status(address).role == "leader")


def write_until_there_is_no_leader(ask: Callable[[int], object]) -> int:
    """Write 1, 2 and so on until the answer is NoLeader, and return the number that failed so.

    On a slow machine an earlier attempt may end with an unknown outcome.
    """
    for attempt in range(1, 9):
        try:
            answer = ask(attempt)
        except NoLeader as error:
            assert "no leader" in str(error)
            return attempt
        except Unreachable, ReadTimeout, OutcomeUnknown:
            continue
        pytest.fail(f"answered without a leader: {answer!r}")
    pytest.fail("no call ended with NoLeader")


def test_without_a_quorum_nothing_is_committed_and_nothing_is_lost(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster, cluster.client() as client:
        for number in range(50):
            write_surely(client, f"kept/{number}", b"%d" % number)
        cluster.wait_until_even()
        leader = cluster.leader()
        down = [node for node in cluster.members if node != leader]
        for node in down:
            cluster.kill(node)
        wait_until("the status has the reason", lambda: "1 of 3 voters answers" in cluster.status(leader).explanation)
        committed = cluster.status(leader).commit_index
        refused = write_until_there_is_no_leader(lambda attempt: client.apply(put(f"never/{attempt}", b"1"), 5.0))
        with Client(cluster.address(leader)) as alone:
            write_until_there_is_no_leader(lambda _: alone.read(get("kept/1"), timeout_seconds=5.0))
        assert cluster.status(leader).commit_index == committed
        cluster.start(*down)
        write_surely(client, "again", b"1")
        cluster.wait_until_even()
        for node in cluster.members:
            assert values_on(cluster, node, "kept/") == {f"kept/{number}": b"%d" % number for number in range(50)}
            assert values_on(cluster, node, f"never/{refused}") == {}, "this write failed for its caller"


@pytest.mark.real_limits("member_patience_seconds")
@pytest.mark.parametrize("seconds", [2.0, pytest.param(5.0, marks=pytest.mark.long)])
def test_follower_suspended_four_times_under_2000_writes_catches_up(tmp_path: Path, seconds: float) -> None:
    with Cluster(tmp_path, options=KEEPS_LEADER) as cluster:
        leader = cluster.heal()
        slow = next(node for node in cluster.members if node != leader)
        make_impatient(cluster, slow)
        term = cluster.status(leader).term
        with Writers(cluster, "slow", pause_seconds=0.01) as writers:
            for _ in range(4):
                cluster.pause(slow)
                time.sleep(seconds)  # longer than it takes to suspect a leader, which is the subject of the test
                cluster.resume(slow)
                writers.wait_for_more(100)
            writers.wait_for_more(max(2000 - len(writers.acknowledged), 0))
        assert_nothing_lost(cluster, writers)
        assert len(writers.acknowledged) >= 2000
        assert (cluster.leader(), cluster.status(leader).term) == (leader, term), "its return causes no election"


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 3])
def test_value_of_100_mb_is_replicated_and_survives_a_snapshot(tmp_path: Path, size: int) -> None:
    bytes_max = 2 * len(LARGE)
    options = ("--trailing-entries", "0", "--set", f"message_bytes_max={bytes_max}")
    with (
        Cluster(tmp_path, size, options=options) as cluster,
        Client(list(map(cluster.address, cluster.members)), 90, message_bytes_max=bytes_max) as client,
    ):

        def write_large(key: str) -> None:
            """Repeat a write with an unknown outcome, as on a busy machine the leader may step down."""

            def written() -> bool:
                client.apply(put(key, LARGE))
                return True

            wait_until(f"{key} is written", written, 120.0)

        def assert_held(node: str, key: str) -> None:
            assert decode_value(client.read(get(key), "stale", address=cluster.address(node))) == LARGE, (node, key)

        write_large("first")
        cluster.wait_until_even()
        for node in cluster.members:
            assert_held(node, "first")
            index = client.take_snapshot(cluster.address(node), timeout_seconds=90)
            client.apply(put("small", b""))
            cluster.wait_until_even()
            client.take_snapshot(
                cluster.address(node), timeout_seconds=90
            )  # the log is compacted up to the older of two snapshots
            wait_until(
                "the log is compacted", lambda node=node, index=index: cluster.status(node).log_base_index >= index
            )
        cluster.restart("n1")
        cluster.leader()
        assert_held("n1", "first")
        cluster.add("newcomer")
        cluster.wait_until_even()
        assert "installed snapshot" in cluster.nodes["newcomer"].read_log()
        assert_held("newcomer", "first")
        client.apply(put("first", b""))  # 100 MB are enough to hold
        write_large("second")
        cluster.wait_until_even()
        assert_held("newcomer", "second")


@pytest.mark.long
def test_eight_nodes_elect_a_new_leader_twice(tmp_path: Path) -> None:
    with Cluster(tmp_path, 8) as cluster:
        dead: list[str] = []
        with Writers(cluster, "eight") as writers:
            for _ in range(2):
                writers.wait_for_more()
                dead.append(cluster.leader())
                cluster.kill(dead[-1])
                assert cluster.leader(other_than=dead[-1]) not in dead
                writers.wait_for_more()
            cluster.start(*dead)
            writers.wait_for_more()
        assert_nothing_lost(cluster, writers)


def test_removal_of_the_leader_and_another_transfer_wait_for_no_election_timeout(tmp_path: Path) -> None:
    """The transfer names no target, and writes continue. benchmarks/hand_over.py measures the time."""
    with Cluster(tmp_path, 5) as cluster, cluster.client() as client:
        cluster.wait_until_even()
        tune(map(cluster.address, cluster.members), election_timeout_seconds=NEVER_SECONDS)
        with Writers(cluster, "removed", callers=2) as writers:
            for _ in range(3):
                writers.wait_for_more()
                leader = cluster.leader()
                term = cluster.status(leader).term
                client.remove_server(leader)
                client.transfer_leadership()
                successor = cluster.leader(other_than=leader)
                # One election for the removal and one for the transfer, which is repeated if its answer was lost.
                assert cluster.status(successor).term >= term + 2
                assert cluster.status(leader).membership == "removed"
                cluster.forget(leader)
        assert_nothing_lost(cluster, writers)
