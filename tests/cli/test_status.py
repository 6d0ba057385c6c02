"""geraft status and monitor with nodes that do not answer."""

from __future__ import annotations

import json
import socket
import subprocess
from pathlib import Path

import pytest
from cli_processes import Command, ForkedCluster, environment, geraft_command, run_here
from rich.console import Console

from geraft.cli.monitor import Sample, frame
from geraft.client import Client
from geraft.errors import Unreachable
from geraft.testing.cluster import PATIENT, wait_until, write_surely
from geraft.testing.ports import free_addresses

pytestmark = pytest.mark.slow  # real nodes are started and asked from the command line


@pytest.mark.essential
def test_status_shows_all_nodes_including_a_dead_one(geraft: Command, tmp_path: Path) -> None:
    with ForkedCluster(3, tmp_path, options=PATIENT) as cluster:
        with Client(cluster.addresses, timeout_seconds=20) as client:
            write_surely(client, "a", b"b")
            wait_until(
                "n1 knows that the write is committed", lambda: client.status(cluster.members["n1"]).commit_index >= 1
            )
        cluster.nodes["n2"].kill()

        done = geraft("status", "--json", "--seeds", cluster.members["n1"], "--timeout", "10")
        assert done.returncode == 0
        nodes = {node["id"]: node for node in json.loads(done.stdout)["nodes"]}
        assert nodes.keys() == {"n1", "n2", "n3"}, "a seed that answers reports the others"
        assert {node["address"] for node in nodes.values()} == set(cluster.addresses)
        assert nodes["n2"]["error"]
        assert nodes["n1"]["commit_index"] >= 1

        done = geraft("status", "--seeds", cluster.members["n2"] + "," + cluster.members["n3"], "--timeout", "10")
        assert done.returncode == 0
        heading, *rows = done.stdout.splitlines()
        assert heading.split()[:3] == ["id", "address", "role"]
        (dead,) = [row for row in rows if row.startswith("n2")]
        assert cluster.members["n2"] in dead and "unreachable" in dead


def test_status_check_fails_only_without_a_quorum(geraft: Command, tmp_path: Path) -> None:
    with ForkedCluster(3, tmp_path, options=PATIENT) as cluster:
        seeds = ("--seeds", cluster.members["n1"], "--timeout", "5")
        wait_until("a leader has a quorum", lambda: run_here("status", "--check", *seeds).returncode == 0)
        cluster.nodes["n3"].kill()
        done = run_here("config", "set", "phi_threshold=9", *seeds)
        assert sorted(line.split()[0] for line in done.stdout.splitlines()) == ["n1", "n2"]
        assert done.returncode == 1 and "not changed on nodes that did not answer: n3 at" in done.stderr
        done = run_here("config", "get", "phi_threshold", *seeds)
        assert done.stdout == "phi_threshold = 9\n" and done.returncode == 1 and "n3 at" in done.stderr
        wait_until("the two go on", lambda: run_here("status", "--check", *seeds).returncode == 0)
        cluster.nodes["n2"].kill()

        def refused() -> bool:
            done = run_here("status", "--check", *seeds)
            return done.returncode == 1 and "no leader has a quorum" in done.stderr

        wait_until("one of three is no quorum", refused)
        assert run_here("status", *seeds).returncode == 0, "a node still answers"


def test_monitor_prints_frames_until_the_pipe_closes(tmp_path: Path) -> None:
    with ForkedCluster(1, tmp_path) as cluster:
        command = geraft_command("monitor", "--interval", "0.1", "--seeds", cluster.members["n1"])
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment()) as watching:
            assert watching.stdout is not None and watching.stderr is not None
            headlines = 0
            while headlines < 3:
                line = watching.stdout.readline()
                assert line, "the monitor ended"
                headlines += line.startswith(b"cluster ")
            watching.stdout.close()
            assert watching.wait(30) == 1 and watching.stderr.read() == b""


def test_narrow_monitor_leaves_out_rates_first() -> None:
    node = {
        "id": "a-node-of-some-length",
        "address": "10.0.0.1:7001",
        "role": "leader",
        "term": 3,
        "leader_id": "a-node-of-some-length",
        "last_log_index": 123456,
        "commit_index": 123456,
        "last_applied": 123456,
        "writes_waiting": 0,
        "reads_waiting": 0,
        "calls_parked": 0,
        "cluster_id": "c",
        "explanation": "leads",
        "apply_error": "",
        "state_error": "",
        "peers": [],
    }

    def drawn(width: int) -> str:
        console = Console(width=width, color_system=None)
        with console.capture() as printed:
            console.print(frame(Sample(2.0, [node]), Sample(1.0, [node]), width))
        return printed.get()

    assert "commits/s" in drawn(140) and "applied/s" in drawn(140)
    narrow = drawn(70)
    assert "a-node-of-some-length" in narrow and "lag" in narrow and "/s" not in narrow
    assert max(map(len, narrow.splitlines())) <= 70


@pytest.mark.slow
def test_only_a_server_that_accepts_and_stays_silent_is_unresponsive() -> None:
    silent, closed = free_addresses(2)
    with socket.create_server(("127.0.0.1", int(silent.rpartition(":")[2]))):
        for address in (silent, closed):
            with Client([address]) as client, pytest.raises(Unreachable) as raised:
                client.status(address, timeout_seconds=4)
            assert raised.value.is_unresponsive == (address == silent), raised.value
