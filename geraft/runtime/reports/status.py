"""Status of a node as values, and their protobuf records. report.py fills them in."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Any, NamedTuple

from geraft.core.membership import Member
from geraft.pb import geraft_pb2 as pb


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerStatus:
    """What a node knows of another member.

    connected: whether the replication stream to it is up; only a leader has one. match_index, applied_index: on a
    leader, up to where the member is known to hold the log and to have applied it. heard_seconds_ago: since its last
    message, None if there was none. refusal: why it refuses this node's connection, or this node refuses its. carrier:
    protocol of this node's messages to it: "frames" or "grpc", followed by " over TLS" if encrypted; "" before the
    first message. clock_ahead_seconds: on a leader, how far the member's wall clock is ahead of the majority's; 0 if
    unknown.
    """

    id: str
    address: str
    voter: bool
    connected: bool
    match_index: int
    heard_seconds_ago: float | None
    refusal: str
    applied_index: int = 0
    carrier: str = ""
    clock_ahead_seconds: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class ReceiverStatus:
    """A receiver of signals that is slow, was slow, or has raised. name: of its module and its own.

    waiting: number of signals queued for it alone, as it has been busy with one for busy_seconds. dropped: number of
    signals that it missed because too many were queued. failed: how often it raised.
    """

    name: str
    waiting: int
    busy_seconds: float
    dropped: int
    failed: int


@dataclass(frozen=True, slots=True, kw_only=True)
class FeedStatus:
    """Position of a feed's consumer, as far as the asked node has applied the log.

    node_id: the node that the feed belongs to; "" for a feed of the whole cluster, or of a removed node, which store_id
    identifies. index: last entry that the consumer has processed. lag_entries: entries that the asked node has applied
    since.
    """

    name: str
    node_id: str
    store_id: str
    index: int
    lag_entries: int


@dataclass(frozen=True, slots=True, kw_only=True)
class DatabaseStatus:
    """A database of geraft.db, as far as the asked node has applied the log.

    commits: write transactions since it was created. waiting_writers: connections that wait for the write lease.
    holder: the process with that lease, "host:pid"; "" if there is none. The caller chooses this text, so escape it.
    """

    name: str
    size_bytes: int
    commits: int
    waiting_writers: int
    holder: str


class WaitingCounts(NamedTuple):
    """Numbers of waiting calls at a node.

    writes: until their entries are committed and applied. reads: until they are confirmed and the app has reached their
    index. parked: until a leader is known.
    """

    writes: int = 0
    reads: int = 0
    parked: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStatus:
    """Status of a node in its own view. role: follower, pre_candidate, candidate or leader.

    explanation: the node's state in one sentence. snapshot_index, snapshot_size_bytes: of its newest snapshot, 0 if
    there is none. log_base_index: of the entry before the oldest one in its log. fetching_from: the leader from which
    it fetches a snapshot, "" if it fetches none; fetched_bytes of fetch_size_bytes have arrived. The latter is 0 until
    it is known. snapshot_error: why the last snapshot could not be made or read, "" if there is no error.
    writes_waiting, reads_waiting: calls that wait at this node as the leader. calls_parked: calls that wait for a
    leader. membership: voter, learner, removed or none, as far as the node knows. membership_change: on a leader, the
    current change in words. process_id: of the process that runs the node, on its machine. receivers: those of signals
    that were slow or have raised. hub_stalls, hub_stalled_seconds: number and total duration of stalls of a hub or the
    process, each as measured when it was detected. feeds: all feeds of the cluster. app: the class of the state
    machine, such as "KeyValueApp", or the name of a replicated object, such as "object Bank". log_size_bytes:
    approximate size of its log, from the average size of entries. state_error: why the state is in quarantine, as it
    differs from the majority's; apply_error then has the same text. "" if it is not. release: of geraft. wire_version,
    log_version: of its protocol and log (docs/upgrades.md). Empty and 0 before 0.1.0. feature_level: of the cluster, as
    of last_applied. feature_level_supported: the highest of this release. feature_level_allowed: the highest that the
    node's settings permit. All three are 0 before 0.2.0. clock_ahead_seconds, date_ahead_seconds: on a leader, how far
    its wall clock, and the date and time that apps get, are ahead of the majority's wall clocks. state_difference: on a
    leader, which members have different states without being in quarantine for it; "" if none is known to.
    identity: as in ClusterInfo.
    not_ready_reason: why a write at this node would not succeed now; "" if it would, and before 0.3.0.
    databases: those of geraft.db, ordered by name.
    """

    id: str
    address: str
    cluster_id: str
    role: str
    term: int
    leader_id: str
    commit_index: int
    last_applied: int
    last_log_index: int
    snapshot_index: int
    snapshot_size_bytes: int
    log_base_index: int
    fetching_from: str
    fetched_bytes: int
    fetch_size_bytes: int
    explanation: str
    apply_error: str
    peers: tuple[PeerStatus, ...]
    writes_waiting: int = 0
    reads_waiting: int = 0
    calls_parked: int = 0
    membership: str = ""
    membership_change: str = ""
    snapshot_error: str = ""
    process_id: int = 0
    receivers: tuple[ReceiverStatus, ...] = ()
    hub_stalls: int = 0
    hub_stalled_seconds: float = 0.0
    feeds: tuple[FeedStatus, ...] = ()
    app: str = ""
    log_size_bytes: int = 0
    release: str = ""
    wire_version: int = 0
    log_version: int = 0
    state_error: str = ""
    feature_level: int = 0
    feature_level_supported: int = 0
    feature_level_allowed: int = 0
    clock_ahead_seconds: float = 0.0
    date_ahead_seconds: float = 0.0
    state_difference: str = ""
    identity: str = ""
    not_ready_reason: str = ""
    databases: tuple[DatabaseStatus, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterInfo:
    """The leader and the members, as far as the asked node knows. leader_id: "" if no leader is known.

    cluster_id: changes with a restore or a recovery. identity: random, and kept by both; "" below feature level 3, and
    until the node has applied the entry that sets it.
    """

    cluster_id: str
    term: int
    leader_id: str
    leader_address: str
    members: tuple[Member, ...]
    learners: tuple[Member, ...]
    identity: str = ""


def encode_status(status: NodeStatus) -> pb.StatusRep:
    """Convert to the protobuf record, which has a field of the same name for each of ours."""
    values = _values(status)
    peers = [_values(peer) for peer in status.peers]
    for peer in peers:
        if peer["heard_seconds_ago"] is None:
            peer["heard_seconds_ago"] = -1.0
    receivers = [pb.ReceiverStatus(**_values(receiver)) for receiver in status.receivers]
    feeds = [pb.FeedStatus(**_values(feed)) for feed in status.feeds]
    records = {"peers": [pb.PeerStatus(**peer) for peer in peers], "receivers": receivers, "feeds": feeds}
    databases = [pb.DatabaseStatus(**_values(database)) for database in status.databases]
    return pb.StatusRep(**values | records | {"databases": databases})


def decode_status(record: pb.StatusRep) -> NodeStatus:
    peers = [_read(PeerStatus, peer) for peer in record.peers]
    receivers = tuple(ReceiverStatus(**_read(ReceiverStatus, receiver)) for receiver in record.receivers)
    for peer in peers:
        if peer["heard_seconds_ago"] < 0:
            peer["heard_seconds_ago"] = None
    feeds = tuple(FeedStatus(**_read(FeedStatus, feed)) for feed in record.feeds)
    values = _read(NodeStatus, record)
    parts = {"peers": tuple(PeerStatus(**peer) for peer in peers), "receivers": receivers, "feeds": feeds}
    databases = tuple(DatabaseStatus(**_read(DatabaseStatus, database)) for database in record.databases)
    return NodeStatus(**values | parts | {"databases": databases})


_Status = NodeStatus | PeerStatus | ReceiverStatus | FeedStatus | DatabaseStatus


def _read(kind: type[_Status], record: Any) -> dict[str, Any]:
    return {each.name: getattr(record, each.name) for each in fields(kind)}


def _values(status: _Status) -> dict[str, Any]:
    return {each.name: getattr(status, each.name) for each in fields(status)}


def counted(count: int, one: str, many: str = "") -> str:
    """The number with its noun: "1 entry", "2 entries". many: by default the singular with an "s"."""
    return f"{count} {one if count == 1 else many or one + 's'}"
