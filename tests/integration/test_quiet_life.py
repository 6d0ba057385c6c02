"""Normal operation logs no warnings, so that each warning needs attention."""

from __future__ import annotations

import logging
import os
import signal
from pathlib import Path
from threading import Thread

import pytest
from node_stories import running

from geraft.kv import put
from geraft.testing.cluster import Cluster, write_surely

pytestmark = pytest.mark.slow  # starts clusters


def test_all_nodes_stop_at_once_without_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    """The leader finds no target for a leadership transfer."""
    caplog.set_level(logging.INFO, "geraft")
    with running() as nodes:
        leader, followers = nodes.roles()
        leader.apply(put("color", b"green"), 30)
        stops = [Thread(target=node.stop) for node in (*followers, leader)]
        for stop in stops:
            stop.start()
        for stop in stops:
            stop.join(60)
    assert caplog.records
    warnings = [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING]
    assert warnings == []


def test_normal_restarts_and_stops_log_no_warning(tmp_path: Path) -> None:
    with Cluster(tmp_path, options=["--log-level", "warning"]) as cluster:
        with cluster.client() as client:
            write_surely(client, "color", b"green")
            leader = cluster.leader()
            cluster.nodes[leader].terminate()
            assert cluster.nodes[leader].wait_until_ended() == 0
            write_surely(client, "color", b"red")
            cluster.start(leader)
            cluster.wait_until_even()
        nodes = list(cluster.nodes.values())
        os.kill(nodes[0].pid, signal.SIGINT)
        for node in nodes[1:]:
            node.terminate()
        assert [node.wait_until_ended() for node in nodes] == [0, 0, 0]
        assert [line for node in nodes for line in node.read_log().splitlines()] == []
