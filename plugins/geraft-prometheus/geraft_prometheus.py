"""Metrics of the geraft nodes of this process, read from the nodes at each scrape.

- GERAFT_PROMETHEUS_PORT: The port on which geraft-prometheus serves `/metrics`. Without it, the plugin opens no port.
  If several processes share a node, the one that runs it serves the metrics.
- GERAFT_PROMETHEUS_ADDRESS: The address on which geraft-prometheus listens. Default: `127.0.0.1`.
"""

from __future__ import annotations

import math
import os
import threading
import time
import weakref
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from prometheus_client import REGISTRY, CollectorRegistry, generate_latest, start_http_server
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from geraft import Measurements, NodeStatus, OpenedNode, RaftNode, signals
from geraft.config import from_environment
from geraft.errors import GeraftError
from geraft.plugin_helpers import Logger, daemon_thread, ignores_attached

log = Logger(__name__)

ROLES = ("follower", "pre_candidate", "candidate", "leader")
LABELS = ("cluster", "node")

GAUGES = {
    "geraft_role": ("1 for the node's current Raft role, such as leader or follower.", ["role"]),
    "geraft_term": ("The current term, a number that rises with each election.", []),
    "geraft_commit_index": ("Index of the last committed entry.", []),
    "geraft_last_applied_index": ("Index of the last entry that the state machine was given.", []),
    "geraft_last_log_index": ("Index of the last entry in the node's log.", []),
    "geraft_log_entries": ("Number of entries in the log.", []),
    "geraft_snapshot_index": ("Index of the last entry that the newest snapshot covers.", []),
    "geraft_snapshot_size_bytes": ("Size of the newest snapshot.", []),
    "geraft_leader_known": ("Whether the node knows a leader.", []),
    "geraft_ready": (
        "Whether the node is ready. Each scrape makes a current read, which takes up to 3.5 s if it fails.",
        [],
    ),
    "geraft_vote_missing": (
        "Whether the node can't vote although it should be a voter. 0 for a node that is a learner on purpose.",
        [],
    ),
    "geraft_member_listed": (
        "1 for each id in the member list with which the node was started. On members only.",
        ["member"],
    ),
    "geraft_app_failing": ("Whether the state machine's process_write keeps raising, or hangs.", []),
    "geraft_snapshots_failing": ("Whether the last snapshot could not be made or read.", []),
    "geraft_disk_free_bytes": ("Free space on the node's disk.", []),
    "geraft_disk_reserve_bytes": ("Free space below which the node has no room for new data.", []),
    "geraft_disk_missing_bytes": ("Disk space that the node lacks to catch up after an absence.", []),
    "geraft_disk_filling": ("Whether the disk needs more space soon.", []),
    "geraft_backup_age_seconds": (
        "Age of the newest write in the continuous backup. 0 without a continuous backup.",
        [],
    ),
    "geraft_backup_failing": ("Whether the continuous backup is failing.", []),
    "geraft_backup_trial_failing": ("Whether the node could not continue the backup as the leader.", []),
    "geraft_backup_configured": (
        "Whether the node has a backup URL. Absent for `geraft serve`, and for a learner without a URL.",
        [],
    ),
    "geraft_read_lease_held": ("Whether the node holds a read lease.", []),
    "geraft_calls_waiting": (
        'Calls that wait for a write, for a read, or for a leader. The kind is "write", "read" or "leader".',
        ["kind"],
    ),
    "geraft_signal_receivers_slow": ("Signal receivers that are currently slow.", []),
    "geraft_peer_lag_entries": ("Entries that the peer has not confirmed as stored. On the leader only.", ["peer"]),
    "geraft_peer_unapplied_entries": (
        "Entries that the peer has not confirmed as applied. On the leader only.",
        ["peer"],
    ),
    "geraft_peer_voter": ("Whether the peer is a voter. 0 for a learner. On the leader only.", ["peer"]),
    "geraft_peer_connected": ("Whether the leader is connected to the peer. On the leader only.", ["peer"]),
    "geraft_peer_read_lease_held": ("Whether the peer holds a read lease. On the leader only.", ["peer"]),
    "geraft_peer_read_lease_refused_seconds": (
        "Time until a peer that was too slow can get a read lease again. On the leader only.",
        ["peer"],
    ),
    "geraft_peer_silent_seconds": ("Time since the last message from the peer.", ["peer"]),
    "geraft_feed_lag_entries": (
        "Entries that the consumer of a feed has not processed. Only the leader reports feeds of the whole cluster."
        ' The label "of" is "node" or "cluster".',
        ["feed", "of"],
    ),
    "geraft_database_size_bytes": ("Size of the database.", ["database"]),
    "geraft_database_commits": (
        "Write transactions since the database was created. The count is replicated, so a restart does not reset it.",
        ["database"],
    ),
    "geraft_database_waiting_writers": ("Connections that wait for the write lease.", ["database"]),
    "geraft_database_lease_held": (
        "1 for the process that holds the write lease. Absent while the write lease is free. The holder has the"
        ' form "host:pid".',
        ["database", "holder"],
    ),
    "geraft_queue_length": (
        'Items in each internal queue of the node. The queue is "node_loop", "log_writer", "applier" or "signals".',
        ["queue"],
    ),
}
"""The help text and the additional labels of each gauge. docs/reference/metrics.md is generated from these tables."""
COUNTERS = {
    "geraft_elections": (
        'Elections in which the node was a candidate. The reason is "leader_silent", "leader_gone", "no_leader",'
        ' "undecided" or "handed_over".',
        ["reason"],
    ),
    "geraft_leader_changes": ("Changes of the leader that the node has seen.", []),
    "geraft_committed_entries": ("Committed entries that the node has seen.", []),
    "geraft_lease_reads": (
        'Reads with the consistency "lease", including those of attached web workers. The path is "local" under the'
        ' read lease, and otherwise "asked".',
        ["path"],
    ),
    "geraft_apply_failures": ("Exceptions that process_write has raised.", []),
    "geraft_hub_stalls": ("How often the node's process was blocked.", []),
    "geraft_hub_stalled_seconds": (
        "For how long the node's process was blocked, as measured when each block was noticed.",
        [],
    ),
    "geraft_signals_dropped": ("Signals that were dropped because a receiver was too slow.", []),
    "geraft_snapshots": (
        'Snapshots, by what happened to them. The event is "created", "failed" or "installed".',
        ["event"],
    ),
    "geraft_transfers": (
        'Transfers of leadership that the node has started. The outcome is "done" or "failed".',
        ["outcome"],
    ),
}
HISTOGRAMS = {
    "geraft_commit_seconds": (
        "Time from when the leader accepts a batch of writes until the batch is committed. On the leader only."
    ),
    "geraft_apply_seconds": ("Time from the commit of a batch until the state machine has applied it."),
    "geraft_log_write_seconds": ("Duration of one write to the log store, including the sync to disk."),
    "geraft_read_confirm_seconds": ("Time until a majority has confirmed a batch of linearizable reads."),
}
FAILED_CALLS = "geraft_failed_calls"
FAILED_CALLS_HELP = (
    "Calls of this process that have raised an exception. The error is the name of its class, such as OutcomeUnknown."
)
SNAPSHOT_EVENTS = ("created", "failed", "installed")
AGAIN_SECONDS = 1.0
"""Pause before the next attempt, if the port is in use."""


class _Counts:
    """Counts of those events of a node that are reported only by signals, not in its status."""

    def __init__(self) -> None:
        self.apply_failures = 0
        self.snapshots = dict.fromkeys(SNAPSHOT_EVENTS, 0)
        self.transfers = {"done": 0, "failed": 0}


class Exporter(Collector):
    """Exports the metrics of every node of the process from connect() on. The data of a node is freed with the node.

    measures_from_start: whether a node records latencies from its start; otherwise from the first scrape.
    """

    def __init__(self, registry: CollectorRegistry = REGISTRY, *, measures_from_start: bool = True) -> None:
        self._registry = registry
        self.measures_from_start = measures_from_start
        self._lock = threading.Lock()
        self._nodes: weakref.WeakKeyDictionary[RaftNode, _Counts] = weakref.WeakKeyDictionary()
        self._receivers: dict[str, Any] = {  # kept here: blinker holds receivers weakly
            "node_started": self._started,
            "apply_failed": self._apply_failed,
            "transfer_ended": self._transfer_ended,
            **{f"snapshot_{event}": self._snapshot_receiver(event) for event in SNAPSHOT_EVENTS},
        }

    def connect(self) -> None:
        """Connect to the signals of nodes, and register this exporter.

        If several exporters are connected to one registry, only the first one exports.
        """
        with _connecting:
            exporters = _exporters.setdefault(self._registry, [])
            if self not in exporters:
                if not exporters:
                    self._registry.register(self)
                exporters.append(self)
        for name, receiver in self._receivers.items():
            getattr(signals, name).connect(receiver)

    def disconnect(self) -> None:
        with _connecting:
            exporters = _exporters.get(self._registry, [])
            was_asked = exporters[:1] == [self]
            if self in exporters:
                exporters.remove(self)
            if was_asked:
                self._registry.unregister(self)
                if exporters:
                    self._registry.register(exporters[0])
        for name, receiver in self._receivers.items():
            getattr(signals, name).disconnect(receiver)

    # Receivers of signals, none of which is sent for each write

    def _started(self, node: RaftNode, **_: Any) -> None:
        self._counts_of(node)
        if not self.measures_from_start:
            return
        try:
            node.measurements()  # the first call starts the measurements
        except GeraftError:
            pass  # the node has stopped already

    @ignores_attached
    def _apply_failed(self, node: RaftNode, **_: Any) -> None:
        self._counts_of(node).apply_failures += 1

    @ignores_attached
    def _transfer_ended(self, node: RaftNode, *, error: str, **_: Any) -> None:
        self._counts_of(node).transfers["failed" if error else "done"] += 1

    def _snapshot_receiver(self, event: str) -> Any:
        @ignores_attached
        def count(node: RaftNode, **_: Any) -> None:
            self._counts_of(node).snapshots[event] += 1

        return count

    def _counts_of(self, node: RaftNode | OpenedNode) -> _Counts:
        if isinstance(node, OpenedNode):
            return _Counts()  # the process that runs the node counts the same events
        with self._lock:
            return self._nodes.setdefault(node, _Counts())

    # Interface of collectors

    def describe(self) -> list[Metric]:
        """Return all metrics that collect() may return, without values. The registry uses their names to find the
        collector of a metric."""
        return [*gauges_of([]), *measured_of([])]

    def collect(self) -> Iterator[Metric]:
        with self._lock:
            nodes = list(self._nodes.items())
        asked: list[Asked] = []
        for node, counts in nodes:
            try:
                asked.append((node.status(makes_read=True), node.measurements(), counts))
            except GeraftError:
                continue  # the node has stopped
        yield from gauges_of([status for status, _, _ in asked])
        yield from measured_of(asked)


_connecting = threading.Lock()
_exporters: weakref.WeakKeyDictionary[CollectorRegistry, list[Exporter]] = weakref.WeakKeyDictionary()
"""The connected exporters of each registry. Only one of them exports, because all would return the same metrics."""

Asked = tuple[NodeStatus, Measurements, _Counts | None]
"""The data collected from one node. The counts are None in a process that does not receive the node's signals."""


def measured_of(asked: Iterable[Asked]) -> Iterator[Metric]:
    """Return latencies, counts and queue lengths."""
    histograms, counters = _histograms(), _families(CounterMetricFamily, COUNTERS)
    queues = _families(GaugeMetricFamily, {"geraft_queue_length": GAUGES["geraft_queue_length"]})
    failed: Mapping[str, int] = {}
    for status, measured, counts in asked:
        labels, failed = [status.cluster_id, status.id], measured.failed_calls
        _count(counters, labels, status, measured, counts)
        for name, family in histograms.items():
            durations = getattr(measured, name.removeprefix("geraft_").removesuffix("_seconds"))
            buckets = [(str(end) if end < math.inf else "+Inf", float(count)) for end, count in durations.up_to]
            family.add_metric(labels, buckets, durations.sum_seconds)
        for queue, length in measured.queues.items():
            queues["geraft_queue_length"].add_metric([*labels, queue], length)
    yield from (*queues.values(), *counters.values(), *histograms.values())
    calls = CounterMetricFamily(FAILED_CALLS, FAILED_CALLS_HELP, labels=["error"])
    for error, count in failed.items():
        calls.add_metric([error], count)
    yield calls


def _count(
    counters: Mapping[str, Any], labels: list[str], status: NodeStatus, measured: Measurements, counts: _Counts | None
) -> None:
    plain = {
        "geraft_leader_changes": measured.leader_changes,
        "geraft_committed_entries": measured.committed_entries,
        "geraft_hub_stalls": status.hub_stalls,
        "geraft_hub_stalled_seconds": status.hub_stalled_seconds,
        "geraft_signals_dropped": sum(receiver.dropped for receiver in status.receivers),
    }
    by_label = {
        "geraft_elections": measured.elections,
        "geraft_lease_reads": {"local": status.lease_reads_local, "asked": status.lease_reads_asked},
    }
    if counts is not None:
        plain["geraft_apply_failures"] = counts.apply_failures
        by_label |= {"geraft_snapshots": counts.snapshots, "geraft_transfers": counts.transfers}
    for name, count in plain.items():
        counters[name].add_metric(labels, count)
    for name, labelled in by_label.items():
        for label, count in labelled.items():
            counters[name].add_metric([*labels, label], count)


def _families(kind: Any, described: Mapping[str, tuple[str, list[str]]]) -> dict[str, Any]:
    return {name: kind(name, text, labels=[*LABELS, *more]) for name, (text, more) in described.items()}


def _histograms() -> dict[str, HistogramMetricFamily]:
    return {name: HistogramMetricFamily(name, text, labels=LABELS) for name, text in HISTOGRAMS.items()}


def gauges_of(statuses: Iterable[NodeStatus]) -> Iterator[GaugeMetricFamily]:
    """Return the status of the nodes as gauges."""
    gauges = _families(GaugeMetricFamily, {name: GAUGES[name] for name in GAUGES if name != "geraft_queue_length"})
    for status in statuses:
        labels = [status.cluster_id, status.id]
        for role in ROLES:
            gauges["geraft_role"].add_metric([*labels, role], float(status.role == role))
        for name, value in {
            "geraft_term": status.term,
            "geraft_commit_index": status.commit_index,
            "geraft_last_applied_index": status.last_applied,
            "geraft_last_log_index": status.last_log_index,
            "geraft_log_entries": status.last_log_index - status.log_base_index,
            "geraft_snapshot_index": status.snapshot_index,
            "geraft_snapshot_size_bytes": status.snapshot_size_bytes,
            "geraft_leader_known": bool(status.leader_id),
            "geraft_ready": not status.not_ready_reason,
            "geraft_vote_missing": bool(status.vote_error) and status.membership != "removed",
            "geraft_app_failing": bool(status.apply_error),
            "geraft_snapshots_failing": bool(status.snapshot_error),
            "geraft_disk_free_bytes": status.disk_free_bytes,
            "geraft_disk_reserve_bytes": status.disk_reserve_bytes,
            "geraft_disk_missing_bytes": status.disk_missing_bytes,
            "geraft_disk_filling": bool(status.disk_warning),
            "geraft_backup_age_seconds": status.backup_age_seconds,
            "geraft_backup_failing": bool(status.backup_error),
            "geraft_backup_trial_failing": bool(status.backup_trial_error) and status.membership != "removed",
            "geraft_read_lease_held": status.has_read_lease,
            "geraft_signal_receivers_slow": sum(receiver.busy_seconds > 0 for receiver in status.receivers),
        }.items():
            gauges[name].add_metric(labels, float(value))
        if status.membership in ("voter", "learner"):
            for id in status.listed_ids:
                gauges["geraft_member_listed"].add_metric([*labels, id], 1)
            has_url = status.backup_id != "none"
            if status.backup_id and (has_url or status.membership == "voter"):
                gauges["geraft_backup_configured"].add_metric(labels, float(has_url))
        waiting = {"write": status.writes_waiting, "read": status.reads_waiting, "leader": status.calls_parked}
        for kind, count in waiting.items():
            gauges["geraft_calls_waiting"].add_metric([*labels, kind], count)
        for feed in status.feeds:
            if feed.node_id == status.id or (not feed.store_id and status.role == "leader"):
                whose = "node" if feed.store_id else "cluster"
                gauges["geraft_feed_lag_entries"].add_metric([*labels, feed.name, whose], feed.lag_entries)
        for database in status.databases:
            of_database = [*labels, database.name]
            gauges["geraft_database_size_bytes"].add_metric(of_database, database.size_bytes)
            gauges["geraft_database_commits"].add_metric(of_database, database.commits)
            gauges["geraft_database_waiting_writers"].add_metric(of_database, database.waiting_writers)
            if database.holder:
                gauges["geraft_database_lease_held"].add_metric([*of_database, database.holder], 1)
        for peer in status.peers:
            of_peer = [*labels, peer.id]
            if status.role == "leader":
                if peer.match_index:  # 0 until the peer has reported its log to this leader
                    lag = max(status.last_log_index - peer.match_index, 0)
                    gauges["geraft_peer_lag_entries"].add_metric(of_peer, lag)
                unapplied = max(status.commit_index - peer.applied_index, 0)
                gauges["geraft_peer_unapplied_entries"].add_metric(of_peer, unapplied)
                gauges["geraft_peer_voter"].add_metric(of_peer, float(peer.voter))
                gauges["geraft_peer_connected"].add_metric(of_peer, float(peer.connected))
                gauges["geraft_peer_read_lease_held"].add_metric(of_peer, float(peer.has_read_lease))
                gauges["geraft_peer_read_lease_refused_seconds"].add_metric(of_peer, peer.read_lease_refused_seconds)
            if peer.heard_seconds_ago is not None:
                gauges["geraft_peer_silent_seconds"].add_metric(of_peer, peer.heard_seconds_ago)
    yield from gauges.values()


def page_of(status: NodeStatus, measured: Measurements | None = None, names: Collection[str] = ()) -> bytes:
    """Return the metrics of one node in the format of Prometheus. This also works in a process that does not run the
    node.

    The result lacks the counts that only signals report: failures of the app, snapshots and transfers.

    measured: the node's measurements. Without them, the result has only gauges.
    names: if given, only the metrics with these names are returned, like the request parameter name[].
    """

    class OneNode(Collector):
        def collect(self) -> Iterator[Metric]:
            yield from gauges_of([status])
            if measured is not None:
                yield from measured_of([(status, measured, None)])

    registry = CollectorRegistry(auto_describe=True)
    registry.register(OneNode())
    return generate_latest(registry.restricted_registry(names) if names else registry)


class MetricsPort:
    """Serves /metrics in the process that runs a node, until another process takes the node over."""

    def __init__(self, port: int, address: str) -> None:
        self._port = port
        self._address = address
        self._reset()
        os.register_at_fork(after_in_child=self._after_fork)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._nodes: set[RaftNode] = set()
        self._server: Any = None
        self._descriptors: set[int] = set()
        """The descriptors of the listening sockets, including that of a server which is shutting down."""

    def _after_fork(self) -> None:
        """In a forked child: close the parent's listening socket, which would keep the port in use.

        The inherited socket object still uses the number of its descriptor, so a pipe that is never ready replaces it.
        """
        for descriptor in self._descriptors:
            silent, _ = os.pipe()  # the write end stays open
            os.dup2(silent, descriptor, inheritable=False)
            os.close(silent)
        self._reset()

    def connect(self) -> None:
        signals.node_started.connect(self._started)
        signals.node_stopped.connect(self._stopped)

    def disconnect(self) -> None:
        signals.node_started.disconnect(self._started)
        signals.node_stopped.disconnect(self._stopped)

    def _started(self, node: RaftNode, **_: Any) -> None:
        with self._lock:
            self._nodes.add(node)
            first = len(self._nodes) == 1
        if first:
            daemon_thread(self._serve, name="geraft metrics").start()

    def _serve(self) -> None:
        has_reported = False
        while True:
            with self._lock:
                if not self._nodes or self._server is not None:
                    return
                try:
                    self._server, _ = start_http_server(self._port, addr=self._address)
                    self._descriptors.add(self._server.fileno())
                except OSError as error:  # usually the process that ran the node before still holds the port
                    if not has_reported:
                        log.warning("no metrics on port %d yet: %s; it is tried again", self._port, error)
                    has_reported = True
            time.sleep(AGAIN_SECONDS)

    def _stopped(self, node: RaftNode, **_: Any) -> None:
        with self._lock:
            self._nodes.discard(node)
            if self._nodes or self._server is None:
                return
            server, self._server = self._server, None
        server.shutdown()
        self._descriptors.discard(server.fileno())  # before the close, after which the number is reused
        server.server_close()


def _port_number(text: str) -> int:
    """Parse the number of a port. Raises ValueError for any other text."""
    if not 1 <= int(text) <= 65535:
        raise ValueError(f"{text} is not between 1 and 65535")
    return int(text)


_exporter: Exporter | None = None
_port: MetricsPort | None = None


def connect() -> None:
    """Start the plugin."""
    global _exporter, _port
    if _exporter is None:
        _exporter = Exporter(measures_from_start=False)
        _exporter.connect()
    port = from_environment("GERAFT_PROMETHEUS_PORT", _port_number, 0, "a port, such as 9464")
    if port and _port is None:
        _exporter.measures_from_start = True
        _port = MetricsPort(port, from_environment("GERAFT_PROMETHEUS_ADDRESS", str, "127.0.0.1", "an address"))
        _port.connect()
