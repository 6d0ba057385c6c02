"""Events: the input of Raft.step, one at a time. Each is a message of a peer or one of the classes below."""

from __future__ import annotations

from geraft.core.entries import Ballot, EntryBatch, EntryId, EntryKind, EntryTime, StateHash
from geraft.core.frozen import frozen_dataclass
from geraft.core.membership import Birth, Configuration, MembershipChange
from geraft.core.messages import PeerMessage
from geraft.core.settings import Settings
from geraft.core.snapshots import Snapshot


@frozen_dataclass
class Tick:
    """Time has passed.

    Read the clock directly before the step, and pass a Tick before the events that arrived meanwhile. Leases depend on
    this order: a follower counts a granted lease from the next tick, and a leader must check its lease against a time
    that is later than the read request.

    now_seconds: the time of a monotonic clock. Only differences between such times are meaningful.
    wall_us: the wall clock, as Unix time in microseconds; 0 if it was not read.
    was_quiescent: whether the group was quiescent. If so, the time since the last tick does not count as a pause of
    this process.
    """

    now_seconds: float
    wall_us: int = 0
    was_quiescent: bool = False


@frozen_dataclass
class Found:
    """Found a new cluster: this server has an empty log, and is one of the first voters."""

    configuration: Configuration


@frozen_dataclass
class RecordBirth:
    """Request to the leader to record the cluster's identity and generation (its birth) in the configuration.

    index: the entry that determines the birth, and must be committed first; 0 if it is committed.
    """

    birth: Birth
    index: int = 0


@frozen_dataclass
class RivalLeaderSeen:
    """The leader of another cluster has contacted this server under its name."""

    leader: str


@frozen_dataclass
class NewcomerMarkChanged:
    """The store's durable mark as a newcomer was set or cleared. A newcomer is added to the cluster with its store id.

    Pass this event before the server requests its admission, or enters the cluster as a founder.
    """

    is_set: bool


@frozen_dataclass
class Propose:
    """Append these commands as one batch.

    token: a number that identifies the proposal in ProposalAccepted and ProposalRefused.
    kind: the kind of the entries, COMMAND or SESSION.
    trace: the trace context of a write that is being traced, or empty.
    """

    token: int
    commands: tuple[bytes, ...]
    kind: EntryKind = EntryKind.COMMAND
    trace: bytes = b""


@frozen_dataclass
class ReadRequested:
    """Request a read index. token: identifies the request in ReadConfirmed and ReadRefused.

    lease: whether the leader's lease is enough to confirm the read.
    """

    token: int
    lease: bool = False


@frozen_dataclass
class ReadLeaseWanted:
    """This node has lease reads, so the server is to ask for a read lease."""


@frozen_dataclass
class ReadLeaseGivenUp:
    """The process is about to stop, so the server returns its read lease with its next heartbeat reply."""


@frozen_dataclass
class Persisted:
    """All Persist effects up to number `sequence` are durable.

    last_entry: the last entry that the effect with this number has written; None if it wrote no entries.
    ballot: the ballot that this effect has written; None if it wrote no ballot.
    """

    sequence: int
    last_entry: EntryId | None
    ballot: Ballot | None


@frozen_dataclass
class Applied:
    """The app has applied all entries up to `index`."""

    index: int


@frozen_dataclass
class DeadlineUpdated:
    """The app has reported its next deadline.

    time: the last log time that the app has received.
    due_us: the deadline, as elapsed log time; 0 if there is none. At that time the app needs a new entry whose
    elapsed_us is at least due_us.
    """

    time: EntryTime
    due_us: int


@frozen_dataclass
class AppCodeEdited:
    """The app's code was edited after it had applied the log up to `index`.

    Followers then get a snapshot in place of these entries (RaftState.sendable_after).
    """

    index: int


@frozen_dataclass
class RepliesGiven:
    """A user's app has given further replies. made: the checksum of all its replies."""

    made: StateHash


@frozen_dataclass
class RepliesChecked:
    """The app has applied a check of replies. made: the checksum of its replies up to that entry."""

    made: StateHash


@frozen_dataclass
class StateHashed:
    """The app has computed a hash of its state after an entry with a state check.

    seconds: how long the computation took, if the check is advisory.
    """

    made: StateHash
    seconds: float = 0.0


@frozen_dataclass
class AppStateDiverged:
    """The app's state differs from that of a majority.

    The app has applied all entries up to `index`, and receives no further entries. In an earlier run, the wrong state
    may have applied more, up to `last_wrong_index`. The app's files may reflect those entries.
    """

    index: int
    last_wrong_index: int = 0


@frozen_dataclass
class ProbationPassed:
    """The app's state, which was in quarantine before the start, has matched that of a majority."""


@frozen_dataclass
class ReplaceDivergedState:
    """Replace the diverged state with a snapshot of another server."""


@frozen_dataclass
class LogRetentionChanged:
    """The part of the log that must be kept for feeds has changed.

    after: feeds need the entries that follow this index; INDEX_MAX if no feed needs any entry.
    entries_max: the maximum number of entries to keep for feeds, counted from the newest.
    """

    after: int
    entries_max: int


@frozen_dataclass
class AbsenceAllowed:
    """The part of the log that may be kept for absent members.

    after: the entries that follow this index cost less than a snapshot, and the disk can spare them; INDEX_MAX if
    nothing may be kept.
    """

    after: int


@frozen_dataclass
class EntriesLoaded:
    """Answer to LoadEntries: batches from first_index on; empty if the store no longer has them."""

    peer: str
    first_index: int
    batches: tuple[EntryBatch, ...]


@frozen_dataclass
class PeerConnected:
    """The streams to a peer were opened or reopened: messages in flight on earlier streams may be lost."""

    peer: str


@frozen_dataclass
class PeerDisconnected:
    """The streams to a peer broke: messages in flight will not be answered."""

    peer: str


@frozen_dataclass
class PeerExited:
    """The process of a peer has ended: all its connections are closed, and its machine refuses new ones.

    Neither silence nor a broken connection is sufficient evidence. So when the last connection to a peer closes,
    transport/members/liveness.py tries to connect to the peer's port.

    If the peer was the leader, the follower then grants pre-votes, and campaigns within a heartbeat interval. The event
    may be wrong, because a firewall can refuse connections while the leader runs. That is safe: nodes that still
    receive heartbeats refuse pre-votes, and granted leases stay valid.
    """

    peer: str


@frozen_dataclass
class TransferRequested:
    """Transfer leadership.

    token: a number that identifies the request in TransferEnded.
    target: the id of a voter, or "" for the most up-to-date voter.
    applied_index: if there is no target, only voters whose app is known to have applied this entry are considered.
    """

    token: int
    target: str = ""
    applied_index: int = 0


@frozen_dataclass
class SettingsChanged:
    """Use these settings from now on. Leases that were granted under earlier settings stay valid."""

    settings: Settings


@frozen_dataclass
class ProcessHealth:
    """State of this process, sent whenever it changes.

    starved: whether the process stalls repeatedly or its disk is nearly full, so that another server should lead.
    needs_exclusive_lease: whether a component of this process may work only while no other server can lead. Such a
    component must be notified before that guarantee ends.
    unreachable_leader: the id of the leader, if this process can connect to a quorum of other members but not to the
    leader, and so can't forward calls.
    disk_space: the figures of a DiskReport (runtime/disk_reserve.py). The core only passes them to the leader.
    """

    starved: bool = False
    needs_exclusive_lease: bool = False
    unreachable_leader: str = ""
    disk_space: tuple[int, int, int, int, int] = (0, 0, 0, 0, 0)


@frozen_dataclass
class ProcessStopping:
    """The process is about to stop, so the server accepts no further commands (leaving.py)."""


@frozen_dataclass
class HeartbeatRequested:
    """The leader is to send heartbeats at its next tick, because the followers' progress is needed soon."""


@frozen_dataclass
class TimeHoldChanged:
    """The leader is to give all new entries the present log time, or is to end that (LeaderClock.held)."""

    is_held: bool


@frozen_dataclass
class Quiesced:
    """The group has become quiescent: the leader gets no ticks, and so sends no heartbeats (quiescence.py)."""


@frozen_dataclass
class ChangeMembership:
    """Change the members. token: identifies the change in ChangeEnded.

    timeout_seconds: how long new voters may take to catch up before the change is rolled back.
    """

    token: int
    change: MembershipChange
    timeout_seconds: float


@frozen_dataclass
class SnapshotCreated:
    """The app holds a durable snapshot of its state after entry `index`.

    size_bytes, checksum: the size and the CRC-32 of the snapshot's bytes.
    sessions: the encoded ClusterState at that index.
    """

    index: int
    size_bytes: int
    checksum: int
    sessions: bytes = b""


@frozen_dataclass
class SnapshotRecorded:
    """The snapshot is durable in the store's catalogue."""

    snapshot: Snapshot


@frozen_dataclass
class CommitReported:
    """The leader of `term` has reported its commit index, in answer to a read index request of this server."""

    term: int
    index: int


@frozen_dataclass
class CommitNoticeDue:
    """A short time has passed since the leader's last commit, so the leader sends a commit notice to each follower
    that lacks the commit index."""


@frozen_dataclass
class SnapshotDamaged:
    """The bytes of a recorded snapshot are unreadable, or differ from the record."""

    last_entry: EntryId


@frozen_dataclass
class LogCompacted:
    """Answer to CompactLog. base: the entry directly before the oldest one that the store still holds."""

    base: EntryId


@frozen_dataclass
class SnapshotFetched:
    """The snapshot of `leader` has arrived and is verified, and the app has stored it durably."""

    leader: str
    snapshot: Snapshot


@frozen_dataclass
class SnapshotFetchFailed:
    """The snapshot of last_entry could not be fetched from `leader`."""

    leader: str
    last_entry: EntryId


Event = (
    PeerMessage
    | Tick
    | Found
    | RecordBirth
    | RivalLeaderSeen
    | NewcomerMarkChanged
    | Propose
    | ReadRequested
    | ReadLeaseWanted
    | ReadLeaseGivenUp
    | CommitReported
    | CommitNoticeDue
    | Persisted
    | Applied
    | DeadlineUpdated
    | AppCodeEdited
    | StateHashed
    | RepliesGiven
    | RepliesChecked
    | AppStateDiverged
    | ProbationPassed
    | ReplaceDivergedState
    | LogRetentionChanged
    | AbsenceAllowed
    | EntriesLoaded
    | PeerConnected
    | PeerDisconnected
    | PeerExited
    | TransferRequested
    | SettingsChanged
    | ProcessHealth
    | ProcessStopping
    | HeartbeatRequested
    | TimeHoldChanged
    | Quiesced
    | ChangeMembership
    | SnapshotCreated
    | SnapshotRecorded
    | SnapshotDamaged
    | LogCompacted
    | SnapshotFetched
    | SnapshotFetchFailed
)
