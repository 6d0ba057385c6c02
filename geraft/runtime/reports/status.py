"""The dataclasses of a node's status, and their conversion to protobuf records. report.py fills them in."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Any, NamedTuple

from geraft.core.membership import Member
from geraft.pb import geraft_pb2 as pb


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerStatus:
    """Status of another member, as seen from the reporting node."""

    id: str
    """Id of the member."""
    address: str
    """Address of the member in the cluster's configuration."""
    voter: bool
    """Whether the member votes; false for a learner."""
    connected: bool
    """Whether the replication stream to the member is open. Only a leader has such streams."""
    match_index: int
    """On a leader, the index up to which the member is known to hold the log."""
    heard_seconds_ago: float | None
    """Time since the member's last message; None if there was none."""
    refusal: str
    """Why the member refuses this node's connection, or this node refuses the member's; empty if neither does."""
    applied_index: int = 0
    """On a leader, the index up to which the member is known to have applied the log."""
    carrier: str = ""
    """Protocol to the member: "frames" or "grpc", plus " over TLS" if encrypted; empty before the first message."""
    clock_ahead_seconds: float = 0.0
    """On a leader, how far the member's wall clock is ahead of the majority's; 0 if unknown."""
    has_read_lease: bool = False
    """On a leader, whether the member may hold a read lease, which lets it answer reads without asking the leader. If
    so, each commit waits for that member."""
    read_lease_refused_seconds: float = 0.0
    """On a leader, the time until the member may get a read lease again. It is 0 unless the leader refuses read leases
    to the member because the member has delayed commits."""
    is_behind: bool = False
    """On a leader, whether the member lags. A member lags if it needs a snapshot, lacks the first entry of the leader's
    term, or lacks an entry that was committed five seconds ago."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReceiverStatus:
    """A receiver of signals that is slow, was slow, or has raised an exception.

    name: the receiver's module and name.
    waiting: number of signals in the receiver's own queue.
    busy_seconds: how long the receiver has been handling its current signal.
    dropped: number of signals that it missed because too many were queued.
    failed: number of exceptions that it raised.
    """

    name: str
    waiting: int
    busy_seconds: float
    dropped: int
    failed: int


@dataclass(frozen=True, slots=True, kw_only=True)
class FeedStatus:
    """How far the consumer of a feed has read the log. The values come from the reporting node's own copy of the data.

    node_id: the id of the node that owns the feed. It is "" for a feed of the whole cluster. It is also "" if the owner
    was removed from the cluster, and store_id then identifies the owner.
    index: the last entry that the consumer has processed.
    lag_entries: the number of later entries that the reporting node has applied.
    """

    name: str
    node_id: str
    store_id: str
    index: int
    lag_entries: int


@dataclass(frozen=True, slots=True, kw_only=True)
class DatabaseStatus:
    """Status of a database of geraft.db, as it is after the last entry that the reporting node has applied.

    On the leader, the status covers the writers of all machines. On another member, it covers only two kinds
    of writers: those on that member's machine, and those with a large transaction.

    commits: the number of write transactions since the database was created.
    waiting_writers: the number of connections that wait for the write lease, which is a transaction's turn to write.
    holder: the process that holds the write lease, as "host:pid"; "" if there is none. Clients supply this text, so
    escape it before you display it.
    """

    name: str
    size_bytes: int
    commits: int
    waiting_writers: int
    holder: str


class WaitingCounts(NamedTuple):
    """Numbers of waiting calls at a node.

    writes: calls that wait until their entries are committed and applied.
    reads: calls that wait for a confirmation, or for the app to reach their index.
    parked: calls that wait until a leader is known.
    """

    writes: int = 0
    reads: int = 0
    parked: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStatus:
    """Status of a node, as the node itself reports it."""

    id: str
    """Id of the node."""
    address: str
    """Address on which the node listens, as host:port."""
    cluster_id: str
    """Id of the node's cluster. A restore or a recovery changes it."""
    role: str
    """The node's Raft role: "follower", "pre_candidate", "candidate" or "leader"."""
    term: int
    """The node's current term."""
    leader_id: str
    """Id of the leader; empty if the node knows none."""
    commit_index: int
    """Index of the last entry that the node knows to be committed."""
    last_applied: int
    """Index of the last entry that the app has applied. It includes every write that this app has answered."""
    last_log_index: int
    """Index of the last entry in the node's log."""
    snapshot_index: int
    """Index of the last entry in the node's newest snapshot; 0 if there is no snapshot."""
    snapshot_size_bytes: int
    """Size of the newest snapshot; 0 if there is none."""
    log_base_index: int
    """Index of the entry before the oldest one in the node's log."""
    fetching_from: str
    """Id of the leader from which the node is fetching a snapshot; empty if it fetches none."""
    fetched_bytes: int
    """Bytes that have arrived of the snapshot being fetched."""
    fetch_size_bytes: int
    """Size of the snapshot being fetched; 0 until the size is known."""
    explanation: str
    """The node's state in one line, for people. The wording may change, so programs read the other fields."""
    apply_error: str
    """Why the node can't apply entries; empty if it can."""
    peers: tuple[PeerStatus, ...]
    """The other members, ordered by id."""
    writes_waiting: int = 0
    """Number of writes that wait at this node, as the leader, to be committed and applied."""
    reads_waiting: int = 0
    """Number of reads that wait at this node, as the leader."""
    calls_parked: int = 0
    """Number of calls that wait for a leader."""
    membership: str = ""
    """The node's membership role as far as the node knows it: "voter", "learner", "removed" or "none"."""
    membership_change: str = ""
    """On a leader, a description of the membership change in progress; otherwise empty."""
    snapshot_error: str = ""
    """Why the last snapshot could not be made, read or fetched; empty if there is no error."""
    process_id: int = 0
    """Id of the process that runs the node, on its machine."""
    receivers: tuple[ReceiverStatus, ...] = ()
    """The receivers of signals that were slow or have raised an exception."""
    hub_stalls: int = 0
    """Number of times that a gevent event loop (a hub) or the whole process has stalled."""
    hub_stalled_seconds: float = 0.0
    """Total duration of the stalls. Each is measured at the moment when it is detected."""
    feeds: tuple[FeedStatus, ...] = ()
    """All feeds of the cluster."""
    app: str = ""
    """Class of the state machine, such as "KeyValueApp", or name of the replicated object, such as "object Bank"."""
    log_size_bytes: int = 0
    """Size of the node's log, estimated from the average size of entries."""
    release: str = ""
    """Version of geraft that the node runs."""
    wire_version: int = 0
    """Version of the node's protocol. It equals feature_level_supported."""
    log_version: int = 0
    """Version of the node's log entries. It equals feature_level_supported."""
    state_error: str = ""
    """Why the app's state is in quarantine (it differs from the majority's); empty if it is not.

    While state_error is not empty, apply_error has the same text.
    """
    feature_level: int = 0
    """The cluster's feature level (the version of the rules for applying entries) at the entry last_applied."""
    feature_level_supported: int = 0
    """Highest feature level that the node's release supports."""
    feature_level_allowed: int = 0
    """Highest feature level that the node's settings permit."""
    clock_ahead_seconds: float = 0.0
    """On a leader, how far its wall clock is ahead of the wall clocks of a majority."""
    date_ahead_seconds: float = 0.0
    """On a leader, how far the log's timestamp is ahead of the wall clocks of a majority. Apps get their date and time
    from that timestamp."""
    state_difference: str = ""
    """On a leader, a description of the members whose states differ, but which are not in quarantine (see state_error).
    Empty if no difference is known."""
    identity: str = ""
    """Identity of the cluster, as in ClusterInfo."""
    not_ready_reason: str = ""
    """Why a write at this node would not succeed now. Empty if it would succeed."""
    databases: tuple[DatabaseStatus, ...] = ()
    """The databases of geraft.db, ordered by name."""
    is_quiescent: bool = False
    """Whether the node of an idle group has suspended its heartbeats and timers."""
    generation: int = 0
    """A number that each restore and recovery of the cluster raises, as in ClusterInfo."""
    run_id: str = ""
    """A random id that the node draws at each start, so that nodes which run on copies of one data directory can be
    told apart."""
    vote_error: str = ""
    """Why the node can't vote although it should be a voter. Empty if it can vote, or is a learner on purpose."""
    disk_free_bytes: int = 0
    """Free space on the node's disk."""
    disk_reserve_bytes: int = 0
    """Free space below which the node has no room for new data; 0 if the node has no disk."""
    disk_warning: str = ""
    """Why the disk needs more space soon; empty if it has enough."""
    disk_missing_bytes: int = 0
    """Disk space to add, so that the node can fetch and install a snapshot after an absence. It is 0 if the node has
    enough, or if the cluster accepts no writes without this node.

    Beside the base reserve, a node needs the size of its databases, or twice that size with full snapshots. For
    geraft.sql it needs three times the size of the database. In these last two cases, the older of its two snapshots
    counts as free. Any other state needs the size of its next snapshot. A replicated object also needs its growth over
    the older snapshot, because the node makes a snapshot as it stops.

    The size of the next snapshot is an estimate, which `geraft snapshot` renews. It is too high if commands replace
    data, and too low if small commands create much data. It assumes that the next snapshot is compressed as well as the
    present ones. For a RaftApp, only the files in snapshots_directory count, and not those that install_snapshot
    writes.
    """
    backup_age_seconds: float = 0.0
    """Age of the newest entry that the continuous backup has saved; 0 if there is none."""
    backup_error: str = ""
    """Why the continuous backup fails; empty if it works, or the cluster has none."""
    backup_id: str = ""
    """A fingerprint of the place of the continuous backup that this node makes while it leads, or "none". Empty if the
    node was started by neither a site nor geraft.open."""
    site_keys: tuple[str, ...] = ()
    """For each SECRET_KEY of a site that runs on this node's machine: a fingerprint, a space, and the site's name."""
    listed_ids: tuple[str, ...] = ()
    """The ids in the list of members with which the node was started. Empty if the node got no list."""
    lists_founders: bool = False
    """Whether the cluster was created with the member list in listed_ids."""
    has_read_lease: bool = False
    """Whether the node holds a read lease, which lets it answer reads without asking another member."""
    lease_reads_local: int = 0
    """Number of reads since the node's start that its read lease allowed without asking another member. It includes the
    reads of other processes that share the node.

    The processes update lease_reads_local without a lock, so the number may be a little too low.
    """
    lease_reads_asked: int = 0
    """Number of reads with the consistency "lease" that had to ask the leader or a majority.

    lease_reads_asked counts a read on the node that receives the read first. The leader's count includes the reads of
    clients, because clients send them to the leader.
    """
    declared_name: str = ""
    """The name that the state machine declares with the class keyword `name`. Empty if it declares none."""
    backup_trial_error: str = ""
    """Why the node could not continue the continuous backup as the leader, according to its last trial. Empty if the
    trial has passed, or if the node has no backup URL."""
    is_blocking_reads: bool = False
    """Whether the app has stalled on an entry, and all running queries began after that. A client then repeats its read
    on another member. Always false for geraft's own apps, which return such reads."""
    edited_index: int = 0
    """The last entry in the state with which a state machine of yours has started on this node. Earlier code may have
    applied the entries up to it. Always 0 for geraft's own apps and for replicated objects."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterInfo:
    """The leader and the members, as the asked node reports them.

    leader_id: "" if no leader is known.
    members: all members, including the learners.
    cluster_id: the id of the cluster, which a restore or a recovery changes.
    identity: a random id of the cluster, which a restore or a recovery keeps. It is "" until the node has applied the
    entry that sets it.
    generation: 0 for a cluster that was never restored or recovered. Each restore and recovery raises it.
    """

    cluster_id: str
    term: int
    leader_id: str
    leader_address: str
    members: tuple[Member, ...]
    learners: tuple[Member, ...]
    identity: str = ""
    generation: int = 0


def encode_status(status: NodeStatus) -> pb.StatusRep:
    """Convert the status to its protobuf record, whose fields have the same names."""
    values = _values(status)
    peers = [_values(peer) for peer in status.peers]
    for peer in peers:
        if peer["heard_seconds_ago"] is None:
            peer["heard_seconds_ago"] = -1.0
    receivers = [pb.ReceiverStatus(**_values(receiver)) for receiver in status.receivers]
    feeds = [pb.FeedStatus(**_values(feed)) for feed in status.feeds]
    records = {"peers": [pb.PeerStatus(**peer) for peer in peers], "receivers": receivers, "feeds": feeds}
    databases = [pb.DatabaseStatus(**_values(database)) for database in status.databases]
    arguments: dict[str, Any] = {**values, **records, "databases": databases}
    return pb.StatusRep(**arguments)


def decode_status(record: pb.StatusRep) -> NodeStatus:
    peers = [_read(PeerStatus, peer) for peer in record.peers]
    receivers = tuple(ReceiverStatus(**_read(ReceiverStatus, receiver)) for receiver in record.receivers)
    for peer in peers:
        if peer["heard_seconds_ago"] < 0:
            peer["heard_seconds_ago"] = None
    feeds = tuple(FeedStatus(**_read(FeedStatus, feed)) for feed in record.feeds)
    values = _read(NodeStatus, record) | {"listed_ids": tuple(record.listed_ids), "site_keys": tuple(record.site_keys)}
    parts = {"peers": tuple(PeerStatus(**peer) for peer in peers), "receivers": receivers, "feeds": feeds}
    databases = tuple(DatabaseStatus(**_read(DatabaseStatus, database)) for database in record.databases)
    arguments: dict[str, Any] = {**values, **parts, "databases": databases}
    return NodeStatus(**arguments)


_Status = NodeStatus | PeerStatus | ReceiverStatus | FeedStatus | DatabaseStatus


def _read(kind: type[_Status], record: Any) -> dict[str, Any]:
    return {each.name: getattr(record, each.name) for each in fields(kind)}


def _values(status: _Status) -> dict[str, Any]:
    return {each.name: getattr(status, each.name) for each in fields(status)}


def counted(count: int, one: str, many: str = "") -> str:
    """Format a number with its noun, as in "1 entry" and "2 entries". many: the plural, by default `one` plus "s"."""
    return f"{count} {one if count == 1 else many or one + 's'}"
