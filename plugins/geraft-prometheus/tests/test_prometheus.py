"""Metrics of real nodes, as Prometheus would scrape them."""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

geraft_prometheus = pytest.importorskip("geraft_prometheus", reason="make .venv/dev installs it")

import yaml  # noqa: E402
from prometheus_client import CollectorRegistry, generate_latest  # noqa: E402
from prometheus_client.parser import text_string_to_metric_families  # noqa: E402

from geraft import Config, MemoryStorage, RaftNode  # noqa: E402
from geraft.common.versions import FEATURE_LEVEL  # noqa: E402
from geraft.kv import KeyValueApp, get, put  # noqa: E402
from geraft.objects.app import ObjectApp  # noqa: E402
from geraft.pages.commands import COMMIT_HEAD, NO_TOKEN, Kind, encode_request  # noqa: E402
from geraft.pages.deltas import encode_whole  # noqa: E402
from geraft.simple import MemoryRepository, to_raft_app  # noqa: E402
from geraft.structures import Structures  # noqa: E402
from geraft.testing.cluster import free_addresses, wait_until  # noqa: E402

PLUGIN = Path(__file__).resolve().parent.parent
CONFIG = Config(
    heartbeat_interval_seconds=0.05,
    election_timeout_seconds=0.5,
    apply_retry_seconds=0.02,
)


class Refusing(KeyValueApp):
    """An app that raises while `broken` is set."""

    broken = False

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        if self.broken:
            raise OSError("the database is down")
        return super().process_write(request, entry_index)


@pytest.fixture
def registry() -> CollectorRegistry:
    return CollectorRegistry()


@pytest.fixture
def three(registry: CollectorRegistry) -> Iterator[dict[str, RaftNode]]:
    exporter = geraft_prometheus.Exporter(registry)
    exporter.connect()
    voters = dict(zip(["n1", "n2", "n3"], free_addresses(3), strict=True))
    nodes = {
        id: RaftNode(
            to_raft_app(Refusing(), MemoryRepository()), MemoryStorage(), id=id, bootstrap=voters, config=CONFIG
        )
        for id in voters
    }
    for node in nodes.values():
        node.start()
    yield nodes
    for node in nodes.values():
        node.stop()
    exporter.disconnect()


@pytest.fixture
def with_database(three: dict[str, RaftNode]) -> Iterator[RaftNode]:
    """One more node, whose database "shop" has one commit of two pages."""
    members = {"db": free_addresses(1)[0]}
    with RaftNode(to_raft_app(ObjectApp(Structures)), MemoryStorage(), id="db", bootstrap=members) as node:
        wait_until("it can have databases", lambda: node.status().feature_level == FEATURE_LEVEL)
        pages = COMMIT_HEAD.pack(0, NO_TOKEN, 2, 0) + encode_whole(1, bytes(4096))
        node.apply(encode_request(Kind.ACQUIRE, "shop", b"t" * 16))
        node.apply(encode_request(Kind.COMMIT, "shop", b"t" * 16, pages))
        yield node


def queue_writers(node: RaftNode) -> None:
    """Let three writers ask for the write lease, or renew their places."""
    for number in range(1, 4):
        node.apply(encode_request(Kind.ACQUIRE, "shop", bytes([number]) * 16, b'web"}:%d' % number))


def scraper(registry: CollectorRegistry) -> Callable[..., float | None]:
    def value(name: str, **labels: str) -> float | None:
        """Return the value of the only sample with that name and these labels in a scrape; None if there is none."""
        for family in text_string_to_metric_families(generate_latest(registry).decode()):
            for sample in family.samples:
                if sample.name == name and labels.items() <= sample.labels.items():
                    return float(sample.value)
        return None

    return value


@pytest.mark.slow
def test_metrics_equal_the_status_of_the_nodes(registry: CollectorRegistry, three: dict[str, RaftNode]) -> None:
    leader = three[three["n1"].wait_for_leader(20)]
    for number in range(20):
        leader.apply(put(f"k{number}", b"v"), timeout_seconds=20)
    value = scraper(registry)
    wait_until("all hold it", lambda: len({node.status().last_applied for node in three.values()}) == 1)
    for id, node in three.items():
        wait_until("the figures are those of its status", partial(shows_status, value, node))
        assert value("geraft_role", node=id, role="leader") == float(node is leader)
        assert value("geraft_leader_known", node=id) == 1
        wait_until("commits are counted", lambda id=id: value("geraft_committed_entries_total", node=id) >= 21)
        assert value("geraft_leader_changes_total", node=id) >= 1
    assert value("geraft_elections_total", node=leader.id, reason="no_leader") >= 1
    other = next(id for id in three if id != leader.id)
    wait_until("no lag", lambda: value("geraft_peer_lag_entries", node=leader.id, peer=other) == 0)
    assert value("geraft_peer_connected", node=leader.id, peer=other) == 1
    assert value("geraft_peer_lag_entries", node=other, peer=leader.id) is None, "a follower does not know"
    for name in ("geraft_role", "geraft_committed_entries_total", "geraft_commit_seconds_count"):
        chosen = generate_latest(registry.restricted_registry([name])).decode()  # as /metrics?name[]=... does
        assert set(re.findall(r"^(\w+)\{", chosen, re.MULTILINE)) == {name}


@pytest.mark.slow
def test_read_leases_have_metrics(registry: CollectorRegistry, three: dict[str, RaftNode]) -> None:
    leader = three["n1"].wait_for_leader(20)
    holder, other = (id for id in three if id != leader)
    value = scraper(registry)

    def reads_locally() -> float | None:
        three[holder].read(get("a"), "lease", 20)
        return value("geraft_lease_reads_total", node=holder, path="local")

    wait_until("a read is local", reads_locally)
    assert value("geraft_lease_reads_total", node=holder, path="asked")
    wait_until("the holder shows its lease", lambda: value("geraft_read_lease_held", node=holder))
    wait_until("the leader shows it", lambda: value("geraft_peer_read_lease_held", node=leader, peer=holder))
    assert value("geraft_read_lease_held", node=other) == 0
    assert value("geraft_peer_read_lease_held", node=leader, peer=other) == 0
    assert value("geraft_peer_read_lease_refused_seconds", node=leader, peer=other) == 0


def shows_status(value: Callable[..., float | None], node: RaftNode) -> bool:
    """Whether the value becomes equal to the status. Retried, because an entry may be committed in between."""
    status = node.status()
    return (
        value("geraft_commit_index", node=node.id, cluster=status.cluster_id) == status.commit_index >= 21
        and value("geraft_last_applied_index", node=node.id) == status.last_applied
        and value("geraft_term", node=node.id) == status.term
    )


def test_failing_app_and_lagging_peer_are_visible(registry: CollectorRegistry, three: dict[str, RaftNode]) -> None:
    leader = three[three["n1"].wait_for_leader(20)]
    value = scraper(registry)
    gone, stays = (id for id in three if id != leader.id)
    wait_until("it has reported its log", lambda: value("geraft_peer_lag_entries", node=leader.id, peer=gone) == 0)
    three[gone].stop()
    assert value("geraft_term", node=gone) is None, "a node that stopped has no figures"
    assert leader.status().role == "leader"
    app = three[stays]._runtime.parts.app.app
    app.broken = True
    leader.apply(put("a", b"v"), timeout_seconds=20)
    wait_until("the failure is seen", lambda: value("geraft_app_failing", node=stays) == 1)
    wait_until("and counted", lambda: (value("geraft_apply_failures_total", node=stays) or 0) >= 2)
    wait_until("the lag is seen", lambda: value("geraft_peer_lag_entries", node=leader.id, peer=gone) >= 1)
    app.broken = False
    wait_until("it recovers", lambda: value("geraft_app_failing", node=stays) == 0)


@pytest.mark.slow
def test_databases_have_metrics(registry: CollectorRegistry, with_database: RaftNode) -> None:
    value = partial(scraper(registry), database="shop")
    assert value("geraft_database_size_bytes") == 8192 and value("geraft_database_commits") == 1
    assert value("geraft_database_waiting_writers") == 0 and value("geraft_database_lease_held") is None
    queue_writers(with_database)
    assert value("geraft_database_waiting_writers") == 2
    assert value("geraft_database_lease_held", holder='web"}:1') == 1
    assert scraper(registry)("geraft_database_size_bytes", node="n1") is None


def test_latencies_are_histograms(registry: CollectorRegistry, three: dict[str, RaftNode]) -> None:
    leader = three[three["n1"].wait_for_leader(20)]
    value = scraper(registry)
    wait_until("the plugin measures without a scrape", lambda: leader._runtime.parts.log_writer.latency is not None)
    for number in range(10):
        leader.apply(put(f"k{number}", b"v"), timeout_seconds=20)
        leader.read(get(f"k{number}"), timeout_seconds=20)
        # The followers alone can commit an entry. A slow leader would then store it together with the next one.
        wait_until("the leader stores it", lambda n=number: value("geraft_log_write_seconds_count", node=leader.id) > n)
    for name in geraft_prometheus.HISTOGRAMS:
        wait_until(f"{name} has them all", lambda name=name: value(f"{name}_count", node=leader.id) >= 10)
        count = value(f"{name}_count", node=leader.id)
        assert value(f"{name}_bucket", node=leader.id, le="+Inf") >= count
        assert 0 <= value(f"{name}_bucket", node=leader.id, le="0.0001") <= count
        assert value(f"{name}_sum", node=leader.id) > 0
    assert value("geraft_queue_length", node=leader.id, queue="applier") is not None
    assert value("geraft_elections_total", node=leader.id, reason="undecided") is not None


def names_that_exist(registry: CollectorRegistry) -> set[str]:
    """Return the names of all samples that a scrape can have."""
    names = {*geraft_prometheus.GAUGES, f"{geraft_prometheus.FAILED_CALLS}_total"}
    names |= {f"{name}_total" for name in geraft_prometheus.COUNTERS}
    names |= {f"{name}_{part}" for name in geraft_prometheus.HISTOGRAMS for part in ("bucket", "count", "sum")}
    scraped = {
        sample.name
        for family in text_string_to_metric_families(generate_latest(registry).decode())
        for sample in family.samples
    }
    assert scraped <= names, "each has its place in the tables"
    assert names - scraped <= {"geraft_failed_calls_total"}, "which comes with the first call that fails"
    return names


def test_metrics_in_dashboard_alerts_and_reference_exist(
    registry: CollectorRegistry, three: dict[str, RaftNode], with_database: RaftNode
) -> None:
    three["n1"].wait_for_leader(20)
    wait_until("all count", lambda: scraper(registry)("geraft_snapshots_total", node="n3") is not None)
    wait_until("the peers are known", lambda: scraper(registry)("geraft_peer_silent_seconds") is not None)
    with three["n1"].feed("index", timeout_seconds=0.1) as feed:
        assert not list(feed)
    wait_until(
        "the feed is known", lambda: scraper(registry)("geraft_feed_lag_entries", node="n1", of="node") is not None
    )
    queue_writers(with_database)
    three["n1"]._runtime.report.backup_id = "a place"  # as geraft.open sets it
    names, asked = names_that_exist(registry), set()
    dashboard = json.loads((PLUGIN / "dashboard.json").read_text())
    panels = [panel for panel in dashboard["panels"] if panel["type"] != "row"]
    assert len({panel["id"] for panel in dashboard["panels"]}) == len(dashboard["panels"]) > 20
    for panel in panels:
        for target in panel["targets"]:
            found = set(re.findall(r"\bgeraft_\w+", target["expr"]))
            assert found and found <= names, f"{panel['title']}: {found - names}"
            asked |= found
    groups = yaml.safe_load((PLUGIN / "alerts.yml").read_text())["groups"]
    for rule in groups[0]["rules"]:
        found = set(re.findall(r"\bgeraft_\w+", rule["expr"]))
        assert found and found <= names, f"{rule['alert']}: {found - names}"
        assert rule["labels"]["severity"] in ("critical", "warning") and rule["annotations"].keys() == {
            "summary",
            "description",
        }
    listed = set(re.findall(r"`(geraft_\w+)` \|", (PLUGIN.parents[1] / "docs/reference/metrics.md").read_text()))
    families = {*geraft_prometheus.GAUGES, *geraft_prometheus.HISTOGRAMS}
    assert listed == families | {name for name in names if name.endswith("_total")}


@pytest.mark.slow
def test_next_owner_of_the_node_takes_the_port_over(caplog: pytest.LogCaptureFixture) -> None:
    """A worker that takes the node over finds the port still held by its predecessor."""
    listen, metrics = free_addresses(2)
    host, number = metrics.split(":")
    port = geraft_prometheus.MetricsPort(int(number), host)
    port.connect()
    node = RaftNode(to_raft_app(KeyValueApp(), MemoryRepository()), MemoryStorage(), id="n1", bootstrap={"n1": listen})
    try:
        with socket.create_server((host, int(number))):
            node.start()
            wait_until("it is tried", lambda: "no metrics on port" in caplog.text, 60.0)
        wait_until("it is served", lambda: answers(metrics), 60.0)
        node.stop()
        wait_until("another process can have it", lambda: not answers(metrics), 60.0)
    finally:
        node.stop()
        port.disconnect()


def answers(address: str) -> bool:
    try:
        return "python_info" in fetch(address)
    except OSError:
        return False


@pytest.mark.slow
def test_geraft_serve_serves_the_metrics(tmp_path: Path) -> None:
    listen, metrics = free_addresses(2)
    environment = {**os.environ, "GERAFT_PLUGINS_OFF": "", "GERAFT_PROMETHEUS_PORT": metrics.rpartition(":")[2]}
    arguments = ["--id", "n1", "--data-dir", str(tmp_path), "--bootstrap", f"n1={listen}", "--until-stdin-closes"]
    process = subprocess.Popen(
        [sys.executable, "-m", "geraft", "serve", *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=environment,
    )
    try:
        assert process.stdout is not None and process.stdout.readline()
        deadline = time.monotonic() + 60
        while 'geraft_role{cluster="' not in (text := fetch_soon(metrics)) or 'role="leader"} 1.0' not in text:
            assert time.monotonic() < deadline, text
            time.sleep(0.1)
    finally:
        process.kill()
        process.wait(20)


FORKING_SITE = """
import geraft.testing.patched
import os, socket, sys, geraft, geraft_prometheus
from geraft.testing.cluster import wait_until

def is_open():
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", int(sys.argv[1]))) == 0

port = geraft_prometheus.MetricsPort(int(sys.argv[1]), "127.0.0.1")
port.connect()
geraft.signals.node_started.send("n1")
wait_until("the port is open", is_open)
ours, theirs = socket.socketpair()
if (child := os.fork()) == 0:
    ours.close()
    theirs.send(b".")
    theirs.recv(1)
    geraft.signals.node_started.send("n2")
    wait_until("the child serves its own node", is_open)
    os._exit(0)
ours.recv(1)
geraft.signals.node_stopped.send("n1")
print(is_open())
ours.close()
assert os.waitpid(child, 0)[1] == 0
"""


@pytest.mark.slow
def test_forked_child_does_not_keep_the_port_of_the_metrics() -> None:
    (address,) = free_addresses(1)
    command = [sys.executable, "-c", FORKING_SITE, address.rpartition(":")[2]]
    assert subprocess.check_output(command, text=True, timeout=60) == "False\n"


def fetch_soon(address: str) -> str:
    """Return the response, or "" while the port is closed."""
    try:
        return fetch(address)
    except OSError:
        return ""


def fetch(address: str) -> str:
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=60) as answer:
        return str(answer.read().decode())


def test_a_registry_with_several_exporters_has_each_metric_once(registry: CollectorRegistry) -> None:
    def names() -> list[str]:
        return [family.name for family in registry.collect()]

    first, second = geraft_prometheus.Exporter(registry), geraft_prometheus.Exporter(registry)
    first.connect()
    once = names()
    assert once
    second.connect()
    first.connect()
    assert names() == once
    first.disconnect()
    assert names() == once
    second.disconnect()
    assert names() == []
