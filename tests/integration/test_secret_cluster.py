"""Real nodes with one secret: rotation, the change from no TLS, and processes with another secret."""

from __future__ import annotations

import http.client
import os
import ssl
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from node_stories import Nodes
from test_encrypted_cluster import Writer

import geraft
from geraft import Client
from geraft.cli import main
from geraft.errors import AccessDenied, JoinRefused
from geraft.kv import KeyValueApp, decode_value, get, put
from geraft.security.secret import new_secret
from geraft.testing.cluster import Cluster, free_addresses, wait_until, write_surely

pytestmark = pytest.mark.slow

OLD, NEW = new_secret(), new_secret()


def restart_each_under_writes(cluster: Cluster, round_name: str, client_secret: str) -> None:
    """Restart one node after the other. All acknowledged writes stay, and frames and gRPC reach every node."""
    with Client(cluster.members.values(), 60.0, exactly_once=True, secret=client_secret) as client:
        writer = Writer(client, round_name)
        try:
            for id, node in cluster.nodes.items():
                node.terminate()
                assert node.wait_until_ended() == 0
                writer.goes_on()
                cluster.start(id)
                index = client.read_index()
                for address in cluster.members.values():
                    client._gateway.connection(address).send_unary = lambda rpc: False
                    wait_until("gRPC answers", lambda at=address, to=index: client.status(at).last_applied >= to)  # type: ignore[misc]
        finally:
            writer.end()
        assert all(client.read(get(f"{round_name}-{number}")) for number in range(writer.written))


def test_secret_is_rotated_by_two_rolling_restarts_under_writes(tmp_path: Path) -> None:
    with Cluster(tmp_path, secret=OLD) as cluster:
        cluster.wait_until_even()  # no node may stop before the cluster is founded
        cluster.set_secret(f"{NEW},{OLD}")
        restart_each_under_writes(cluster, "first", OLD)
        cluster.set_secret(NEW)
        restart_each_under_writes(cluster, "second", NEW)
        with Client(cluster.members.values(), 30.0, secret=OLD) as client:
            with pytest.raises(AccessDenied, match="the secrets differ"):
                client.apply(put("by", b"the old secret"))
            with pytest.raises(AccessDenied, match="the secrets differ"):
                client.status(cluster.address("n1"))
        for node in cluster.nodes.values():
            wait_until("the node logs the reason", lambda node=node: "the secrets differ" in node.read_log())  # type: ignore[misc]
    for file in filter(Path.is_file, tmp_path.rglob("*")):
        assert OLD.encode() not in file.read_bytes() and NEW.encode() not in file.read_bytes()


@pytest.mark.parametrize(("leader_has", "newcomer_has"), [(OLD, f"{NEW},{OLD}"), (f"{NEW},{OLD}", NEW)], ids=["1", "2"])
def test_node_joins_by_a_snapshot_in_each_round_of_a_rotation(
    tmp_path: Path, leader_has: str, newcomer_has: str
) -> None:
    options = ["--trailing-entries", "0"]
    with Cluster(tmp_path, 1, options=options, secret=leader_has) as cluster, cluster.client(30.0) as client:
        for value in b"red", b"blue":
            write_surely(client, "color", value)
            client.take_snapshot(cluster.address("n1"))
        wait_until("the log is compacted", lambda: cluster.status("n1").log_base_index)
        cluster.set_secret(newcomer_has)
        cluster.add("n2")
        cluster.wait_until_even()
        assert cluster.status("n2").snapshot_index


@pytest.mark.extended
def test_running_cluster_gets_a_secret_under_writes(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.wait_until_even()  # no node may stop before the cluster is founded
        cluster.set_secret(NEW)
        for plain, client_secret in (("dial", ""), ("accept", ""), ("", NEW)):
            for node in cluster.nodes.values():
                node.environment["GERAFT_PLAIN"] = plain
            restart_each_under_writes(cluster, f"round {plain}", client_secret)
        with (
            Client(cluster.members.values(), secret="") as client,
            pytest.raises(AccessDenied, match="set GERAFT_SECRET"),
        ):
            client.apply(put("by", b"no secret"))


def test_single_node_gets_a_secret_by_one_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (address,) = free_addresses(1)
    monkeypatch.setenv("GERAFT_SECRET", NEW)
    with (
        geraft.open(tmp_path, KeyValueApp, members={"n1": address}, secret="") as node,
        geraft.open(tmp_path, KeyValueApp, role="attach", secret="") as attached,
        Client(address, 30.0) as client,
    ):
        attached.apply(put("color", b"blue"), 30.0)
        assert node.running
        with pytest.raises(AccessDenied, match=f"the secrets differ: .* {address} has none"):
            client.read(get("color"))
    with (
        geraft.open(tmp_path, KeyValueApp, members={"n1": address}),
        geraft.open(tmp_path, KeyValueApp, role="attach") as attached,
        Client(address, 30.0) as client,
    ):
        assert decode_value(attached.read(get("color"), timeout_seconds=30.0)) == b"blue"
        assert decode_value(client.read(get("color"))) == b"blue"
        for verb in ("status", "cluster-info", "config get", "kv list", f"backup {tmp_path}/backup"):
            done = CliRunner().invoke(main, [*verb.split(), "--seeds", address])
            assert done.exit_code == 0 and NEW not in done.output, done.output
        unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        unverified.check_hostname, unverified.verify_mode = False, ssl.CERT_NONE
        for probe in http.client.HTTPConnection(address), http.client.HTTPSConnection(address, context=unverified):
            probe.request("GET", "/ready")
            assert probe.getresponse().status == 200
            probe.close()


def test_node_with_another_secret_is_rejected_with_the_reason() -> None:
    nodes = Nodes()
    try:
        for id in nodes.members:
            nodes.make(id, secret=OLD).start()
        leader, (follower, _) = nodes.roles()
        with pytest.raises(JoinRefused, match="the secrets differ"):
            nodes.make("n4", bootstrap=None, join=[leader.address], listen="127.0.0.1:0", secret=NEW).start(1000.0)
        follower.stop()
        nodes.make(follower.id, secret=NEW).start()
        wait_until(
            "the leader shows why", lambda: any("secrets differ" in each.refusal for each in leader.status().peers)
        )
    finally:
        nodes.stop()


FORKS = """
import os, sys
import geraft
from geraft.kv import KeyValueApp, decode_value, get, put

with geraft.open(sys.argv[1], KeyValueApp, members={"n1": sys.argv[2]}) as node:
    client = geraft.Client(node.address, 30)
    client.apply(put("by", b"parent"))
    if not os.fork():
        try:
            client.apply(put("by", b"child"))
            with geraft.open(sys.argv[1], KeyValueApp, members={"n1": sys.argv[2]}) as again:
                print(decode_value(again.read(get("by"), timeout_seconds=30)), flush=True)
        finally:
            os._exit(0)
    os.wait()
"""


def test_forked_child_uses_the_secret_of_its_parent(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", FORKS, tmp_path, *free_addresses(1)],
        env={**os.environ, "GERAFT_SECRET": NEW},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.stdout == "b'child'\n", done.stderr


def test_groups_of_one_process_use_the_secret(tmp_path: Path) -> None:
    with (
        Cluster(tmp_path, 2, options=["--group", "a", "--group", "b"], secret=NEW) as cluster,
        Client(cluster.members.values(), 30.0, group="b", secret=NEW) as client,
    ):
        write_surely(client, "color", b"blue")


def test_certificate_from_the_secret_has_only_its_role(tmp_path: Path) -> None:
    command = ["certs", "client", "report", "--role", "read", "--from-secret", "--ca", str(tmp_path)]
    assert "--from-secret needs GERAFT_SECRET" in CliRunner().invoke(main, command).output
    assert CliRunner().invoke(main, command, env={"GERAFT_SECRET": NEW}).exit_code == 0
    with (
        geraft.open(tmp_path / "n1", KeyValueApp, members={"n1": "127.0.0.1:0"}, secret=f"{NEW},{OLD}") as node,
        Client(node.address, 30.0, tls=tmp_path / "report") as client,
    ):
        assert decode_value(client.read(get("color"))) is None
        with pytest.raises(AccessDenied, match="client report with the role read may not"):
            client.apply(put("color", b"red"))
