"""geraft status and monitor with nodes that do not answer."""

from __future__ import annotations

import json
import re
import socket
import subprocess
from pathlib import Path
from typing import Any

import pytest
from cli_processes import Command, ForkedCluster, environment, geraft_command, run_here
from click.testing import CliRunner
from rich.console import Console

from geraft import PeerStatus
from geraft.cli.monitor import Sample, frame
from geraft.cli.status import describe_read_leases
from geraft.cli.status import status as status_command
from geraft.client import Client
from geraft.common.time_limits import time_limits
from geraft.common.versions import FEATURE_LEVEL, __version__
from geraft.errors import Unreachable
from geraft.kv import get
from geraft.testing.cluster import Cluster, wait_until, write_surely
from geraft.testing.ports import free_addresses

pytestmark = pytest.mark.slow


def test_status_shows_all_nodes_including_a_dead_one(geraft: Command, tmp_path: Path) -> None:
    with ForkedCluster(3, tmp_path) as cluster:
        with Client(cluster.addresses, timeout_seconds=20) as client:
            write_surely(client, "a", b"b")
            wait_until(
                "n1 knows that the write is committed", lambda: client.status(cluster.members["n1"]).commit_index >= 1
            )
        cluster.nodes["n2"].kill()

        done = geraft("status", "--json", "--seeds", cluster.members["n1"], "--timeout", "60")
        assert done.returncode == 0
        nodes = {node["id"]: node for node in json.loads(done.stdout)["nodes"]}
        assert nodes.keys() == {"n1", "n2", "n3"}, "a seed that answers reports the others"
        assert {node["address"] for node in nodes.values()} == set(cluster.addresses)
        assert nodes["n2"]["error"]
        assert nodes["n1"]["commit_index"] >= 1

        done = geraft("status", "--seeds", cluster.members["n2"] + "," + cluster.members["n3"], "--timeout", "60")
        assert done.returncode == 0
        heading, *rows = done.stdout.splitlines()
        assert heading.split()[:3] == ["id", "address", "role"]
        (dead,) = [row for row in rows if row.startswith("n2")]
        assert cluster.members["n2"] in dead and "unreachable" in dead


def test_status_check_fails_only_without_a_quorum(geraft: Command, tmp_path: Path) -> None:
    with ForkedCluster(3, tmp_path) as cluster:
        seeds = ("--seeds", cluster.members["n1"], "--timeout", "60")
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
        "release": __version__,
        **dict.fromkeys(("feature_level", "feature_level_supported", "feature_level_allowed"), FEATURE_LEVEL),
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


def test_only_a_server_that_accepts_and_stays_silent_is_unresponsive(monkeypatch: pytest.MonkeyPatch) -> None:
    def is_unresponsive(address: str, timeout_seconds: float) -> bool:
        with Client([address]) as client, pytest.raises(Unreachable) as raised:
            client.status(address, timeout_seconds=timeout_seconds)
        return raised.value.is_unresponsive

    silent, closed = free_addresses(2)
    assert not is_unresponsive(closed, 60)
    monkeypatch.setattr(time_limits, "connection_ping_seconds", 0.2)
    with socket.create_server(("127.0.0.1", int(silent.rpartition(":")[2]))):
        wait_until("an attempt to connect ends before the timeout", lambda: is_unresponsive(silent, 1.5))


def test_status_shows_the_holders_of_read_leases_and_a_refused_one(tmp_path: Path) -> None:
    def lease_lines() -> list[str]:
        printed = run_here("status", "--seeds", cluster.members[leader], "--timeout", "60").stdout
        return [line for line in printed.splitlines() if "read lease" in line]

    def peers() -> dict[str, PeerStatus]:
        return {peer.id: peer for peer in cluster.status(leader).peers}

    def reads_locally() -> bool:
        client.read(get("a"), "lease", read_from="any")
        status = cluster.status(holder)
        return status.has_read_lease and status.lease_reads_local > 0 and peers()[holder].has_read_lease

    def pause_holder_during_write() -> float:
        """Return the length of the holder's refusal; 0 if its lease had lapsed on a busy machine."""
        wait_until("the holder has a lease", reads_locally)
        with cluster.nodes[holder].halted():
            write_surely(client, "a", b"c")
            return peers()[holder].read_lease_refused_seconds

    with Cluster(tmp_path) as cluster, cluster.client(20) as client:
        leader = cluster.leader()
        holder = next(node for node in cluster.members if node != leader)
        write_surely(client, "a", b"b")
        client.read(get("a"), read_from="any")
        assert lease_lines() == []

        wait_until("the holder has a lease", reads_locally)
        assert cluster.status(holder).lease_reads_asked > 0, "the first read has found no lease"
        held = re.compile(rf"read lease of {holder}: held; \d+ of \d+ lease reads were local \(\d+%\)")
        wait_until("the status shows the lease", lambda: any(map(held.fullmatch, lease_lines())))

        wait_until("the holder is refused", pause_holder_during_write)
        warnings = re.findall(
            rf"{holder} has held writes up, and gets no read lease for (\d+) s", cluster.nodes[leader].read_log()
        )
        assert warnings[0] == "1" and len(set(warnings)) == len(warnings), "one warning for each refusal"


def test_status_reports_what_the_leader_knows_of_an_unreachable_holder() -> None:
    peers = [
        {"id": "n2", "has_read_lease": True, "read_lease_refused_seconds": 0.0},
        {"id": "n3", "has_read_lease": True, "read_lease_refused_seconds": 3.2},
    ]
    counts = {"has_read_lease": False, "lease_reads_local": 3000, "lease_reads_asked": 1000}
    nodes: list[dict[str, Any]] = [
        {"id": "n1", "role": "leader", "term": 2, "peers": peers, **counts},
        {"id": "n2", "error": "Connection refused"},
        {"id": "n3", "error": "Connection refused"},
    ]
    assert list(describe_read_leases(nodes)) == [
        "read lease of n1: not held; 3,000 of 4,000 lease reads were local (75%)",
        "read lease of n2: held",
        "read lease of n3: refused for 4 s more, because the node has held writes up",
    ]


def test_check_does_not_report_an_outage_if_only_the_command_misses_the_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = [
        {"id": "n1", "address": "web1:7001", "error": "the name web1 can't be resolved"},
        {"id": "n2", "address": "web2:7001", "role": "follower", "leader_id": "n1", "not_ready_reason": ""},
    ]
    monkeypatch.setattr("geraft.cli.status.examine", lambda *_, **__: (nodes, []))
    done = CliRunner().invoke(status_command, ["--check", "--json", "--seeds", "127.0.0.1:1"])
    assert done.exit_code == 1 and "can't reach n1, which others follow: the name web1" in str(done.exception)
