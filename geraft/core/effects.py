"""Effects: what the runtime must carry out, in the order in which Raft.step returned them.

Where a docstring says "report" an event, the runtime passes that event to Raft.step.
"""

from __future__ import annotations

from enum import Enum

from geraft.core.entries import Ballot, EntryBatch, EntryId
from geraft.core.frozen import frozen_dataclass
from geraft.core.membership import Configuration
from geraft.core.messages import PeerMessage
from geraft.core.snapshots import Snapshot


class Role(Enum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre_candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"

    __hash__ = object.__hash__  # part of the key in HANDLERS at every step; the hash of Enum is slower and no better


class RefusalReason(Enum):
    """Why a proposal, read or transfer was refused or failed. Nothing was appended."""

    NOT_LEADER = "this node is not the leader"
    TRANSFERRING = "leadership is being handed over"
    OVERLOADED = "too many bytes wait for commitment"
    STEPPED_DOWN = "this node lost leadership before a quorum confirmed it"
    NO_TARGET = "no other voter can take leadership"
    TIMED_OUT = "the target did not catch up within an election timeout"
    UNANSWERED = "the target was asked to take over and has not done so yet: it still may"


class ChangeOutcome(Enum):
    """Result of a membership change."""

    DONE = "done"
    REFUSED = "refused"
    """Nothing was appended: the change is not possible with the present members."""
    PENDING = "pending"
    """Nothing was appended: another change is under way."""
    GIVEN_UP = "given up"
    """A server did not catch up; the servers that this change had added are removed again."""
    NOT_LEADER = "not leader"
    """Nothing was appended: only the leader changes members."""
    UNKNOWN = "unknown"
    """Leadership was lost meanwhile: the next leader may complete the pending step, or drop it."""


@frozen_dataclass
class Send:
    """Send the message now, without waiting for the disk. The message may be lost, because Raft retransmits."""

    to: str
    message: PeerMessage


@frozen_dataclass
class Persist:
    """Make the ballot and the batches durable in one atomic write. Carry out these effects in order of `sequence`.

    The store first drops all entries at or after the first index of each batch. Once the write is durable, send the
    messages in `then`, and report Persisted(sequence). If there is neither a ballot nor a batch, write nothing, and
    send the messages once all earlier writes are durable.

    reset: a snapshot that first replaces the whole log, in a separate write. Report SnapshotRecorded for it before
    Persisted.

    The actions of a server wait for these data to be durable:

    - A granted vote waits for the ballot, and a request for votes waits for the server's own vote.
    - An acknowledgement of entries waits for these entries and all earlier writes.
    - An acknowledgement of a snapshot waits for its bytes, its record, and the replacement of the log.
    - Cutting the log, and offering a snapshot, wait for the snapshot's record.
    - A heartbeat, its reply, and a refusal wait only for the current term, so a slow disk does not silence a leader.
    - A leader's entries for its followers wait for nothing, so the disks work in parallel (Raft dissertation 10.2.1).
    """

    sequence: int
    ballot: Ballot | None = None
    batches: tuple[EntryBatch, ...] = ()
    then: tuple[Send, ...] = ()
    reset: Snapshot | None = None


@frozen_dataclass
class RecordSnapshot:
    """Add the snapshot to the store's catalogue, after all earlier Persists; then report SnapshotRecorded."""

    snapshot: Snapshot


@frozen_dataclass
class CreateSnapshot:
    """Create a snapshot of the app's state, because a follower needs one."""


@frozen_dataclass
class FailProbation:
    """Stop the app that is on probation, so that a snapshot can replace its state; then report AppStateDiverged."""


@frozen_dataclass
class CompactLog:
    """Remove the oldest log entries, at most up to `index` and about bytes_max in total; then report LogCompacted.

    Carry this out after all earlier Persists.
    """

    index: int
    bytes_max: int


@frozen_dataclass
class FetchSnapshot:
    """Fetch the leader's snapshot of last_entry durably; then report SnapshotFetched or SnapshotFetchFailed.

    Replaces an earlier fetch.
    """

    leader: str
    last_entry: EntryId


@frozen_dataclass
class CancelFetch:
    """Cancel the fetch and delete what has arrived. No event follows."""


@frozen_dataclass
class DiscardSnapshot:
    """Delete the bytes of this snapshot, unless the catalogue has a snapshot of that index.

    fetched: whether the bytes came from a leader. If so, and the app has itself created a snapshot of the same index,
    the app's own snapshot is kept.
    """

    index: int
    fetched: bool


@frozen_dataclass
class InstallSnapshot:
    """Replace the app's state with the snapshot, in order with every Apply; then report Applied with its index."""

    snapshot: Snapshot


@frozen_dataclass
class Apply:
    """Apply the committed entries [first_index, last_index] to the app; then report Applied(last_index).

    batches: the cached part of this range, which is its newest entries. Load the earlier entries from the store.
    """

    first_index: int
    last_index: int
    batches: tuple[EntryBatch, ...]


@frozen_dataclass
class LoadEntries:
    """Read entries from first_index on, at most about bytes_max, for a peer that lags; then report EntriesLoaded."""

    peer: str
    first_index: int
    last_index: int
    bytes_max: int


@frozen_dataclass
class ProposalAccepted:
    """The commands of proposal `token` are the entries [first_index, first_index + count) of `term`.

    This effect precedes any effect that could send the entries to another server.
    """

    token: int
    term: int
    first_index: int
    count: int


@frozen_dataclass
class ProposalRefused:
    token: int
    reason: RefusalReason


@frozen_dataclass
class Committed:
    """Entries [first_index, last_index] are committed. Successive effects leave no gap."""

    first_index: int
    last_index: int


@frozen_dataclass
class ProposalsOutcomeUnknown:
    """This server no longer leads `term`: its unanswered proposals of that term may or may not commit."""

    term: int


@frozen_dataclass
class ReadConfirmed:
    """The reads with these tokens may run once the app has applied read_index."""

    tokens: tuple[int, ...]
    read_index: int


@frozen_dataclass
class ReadRefused:
    tokens: tuple[int, ...]
    reason: RefusalReason


@frozen_dataclass
class RoleChanged:
    old: Role
    new: Role
    term: int


@frozen_dataclass
class LeaderChanged:
    """The leader of `term` has become known, or is no longer known.

    leader: the id of the leader; "" if no leader is known.
    """

    leader: str
    term: int


@frozen_dataclass
class ConfigurationChanged:
    """This configuration is in force from now on. index: the index of its log entry."""

    configuration: Configuration
    index: int


@frozen_dataclass
class PeersChanged:
    """Keep connections to these peers.

    The peers are the other members. On a leader they also include removed members for a while, so that these receive
    the entry that removes them.

    addresses: the address of each peer, by its id.
    """

    addresses: dict[str, str]


@frozen_dataclass
class ChangeEnded:
    """Result of a requested membership change.

    message: for users, the reason why the change failed; empty if it succeeded.
    server: the id of the server that did not catch up, if that is the reason.
    """

    token: int
    outcome: ChangeOutcome
    message: str = ""
    server: str = ""


@frozen_dataclass
class RemovedFromCluster:
    """This server is no longer a member, as of the committed configuration at index."""

    index: int


@frozen_dataclass
class TransferEnded:
    """Result of a leadership transfer.

    token: the token of the TransferRequested event; 0 if the core started the transfer itself.
    reason: why the transfer failed; None if it succeeded. A higher term shows that the target has taken over.
    target: the id of the voter that was to take over; "" if there was none.
    """

    token: int
    reason: RefusalReason | None
    target: str = ""


@frozen_dataclass
class LeaderConfirmed:
    """We lead `term`, and no other server can lead before a LeaderLost effect."""

    term: int


@frozen_dataclass
class LeaderLost:
    """Another server may soon lead, so work that only the leader may do has to end.

    This effect precedes any effect that lets another server lead. It is repeated if another server may lead earlier
    than first announced.

    seconds_left: the remaining time in which no other server can lead; 0 if this process stalled in the meantime.
    """

    term: int
    seconds_left: float


@frozen_dataclass
class LogTruncated:
    """The entries after `last` were removed from the log, as they conflicted with the leader's."""

    last: EntryId


class AlarmCause(Enum):
    LOST_DATA = "a member has lost acknowledged data"
    WALL_CLOCK = "the wall clocks are behind the date and time of the log"
    OTHER_HISTORY = "the leader lacks committed entries, so this server must stop"
    OTHER = "other"


@frozen_dataclass
class Alarm:
    """The core has rejected an event that is impossible in a healthy cluster. message: a description for operators."""

    message: str
    cause: AlarmCause = AlarmCause.OTHER


Effect = (
    Send
    | Persist
    | RecordSnapshot
    | CreateSnapshot
    | FailProbation
    | CompactLog
    | FetchSnapshot
    | CancelFetch
    | DiscardSnapshot
    | InstallSnapshot
    | Apply
    | LoadEntries
    | ProposalAccepted
    | ProposalRefused
    | Committed
    | ProposalsOutcomeUnknown
    | ReadConfirmed
    | ReadRefused
    | RoleChanged
    | LeaderChanged
    | ConfigurationChanged
    | PeersChanged
    | ChangeEnded
    | RemovedFromCluster
    | TransferEnded
    | LeaderConfirmed
    | LeaderLost
    | LogTruncated
    | Alarm
)
