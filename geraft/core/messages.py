"""Messages between servers. Every request and reply names its sender, the sender's store and its term.

The transport checks the cluster id and the receiver before a message reaches the core.
"""

from __future__ import annotations

from typing import NamedTuple

from geraft.core.entries import EntryBatch, EntryId, StateHash, TermMark
from geraft.core.frozen import frozen_dataclass


@frozen_dataclass
class RaftMessage:
    """Fields that all messages have.

    sender: the sender's member id.
    sender_store: the identity of the sender's store.
    term: the sender's current term. A pre-vote request, and a reply that grants a pre-vote, instead carry the term in
    which the candidate would campaign.
    lost_data: whether the sender's store has lost a vote or entries that it had acknowledged, so that no majority may
    include the sender. Only replies set this field, because such a server never campaigns.
    """

    sender: str
    sender_store: str
    term: int
    lost_data: bool = False


@frozen_dataclass
class RequestVote(RaftMessage):
    """Request a vote (Raft dissertation 3.4) or, with pre_vote, ask whether the receiver would grant one (9.6).

    forced: whether the leader requested this election with TimeoutNow (3.10). If so, the receiver may vote even though
    its leader is alive. The flag is valid only for the term directly after the receiver's own.
    campaign: in a pre-vote request, the number of the sender's campaign.
    """

    last_entry: EntryId
    pre_vote: bool = False
    forced: bool = False
    campaign: int = 0


@frozen_dataclass
class RequestVoteReply(RaftMessage):
    """Whether the sender grants its vote, or would grant it.

    removed_at: the index of the sender's committed configuration, if the receiver is not a member in it; otherwise 0.
    The receiver then concludes that it was removed and stops campaigning, unless it has a later configuration.
    wall_us: the sender's wall clock; 0 if unknown.
    campaign: the campaign number of the request; 0 if the sender's release does not echo it.
    """

    granted: bool
    pre_vote: bool = False
    removed_at: int = 0
    wall_us: int = 0
    campaign: int = 0


class AcknowledgedState(NamedTuple):
    """The state that a follower has acknowledged in the leader's term. The leader sends it back to that follower.

    If the follower holds less than this state, it has lost data.

    store_id: the id of the follower's store.
    entry: the last entry that the follower acknowledged; NO_ENTRY if the follower has only voted or answered
    heartbeats. The term of this entry is 0 if the leader's log no longer holds the entry.
    counted: whether a majority may include this follower.
    """

    store_id: str
    entry: EntryId
    counted: bool


@frozen_dataclass
class AppendEntries(RaftMessage):
    """Entries for the receiver's log, directly after `prev` (Raft dissertation 3.5).

    A message without batches is a probe or a commit notice.

    attempt: a counter that rises each time the leader treats its messages in flight to the receiver as lost, and starts
    over.
    acknowledged: in a probe, the state that the receiver has acknowledged in this term; None if there is none.
    term_marks: in a probe, the marks of the leader's last terms (parts/history.py).
    """

    prev: EntryId
    batches: tuple[EntryBatch, ...]
    commit_index: int
    attempt: int = 1
    acknowledged: AcknowledgedState | None = None
    term_marks: tuple[TermMark, ...] = ()


@frozen_dataclass
class AppendEntriesReply(RaftMessage):
    """Reports the entry up to which the sender's log equals the leader's.

    match_index: the last entry that the request verified and that is durable at the sender; 0 if the request is
    rejected.
    rejected: the request's `prev` if the sender lacks that entry; otherwise None.
    hint: the sender's last entry that may match the leader's log. The leader continues from its own last entry whose
    term and index do not exceed the hint's, and so skips a whole term at a time.
    attempt: the field `attempt` of a rejected request. After one lost message, all later messages with the same number
    are rejected. The number lets the leader react only to the first rejection.
    """

    match_index: int
    rejected: EntryId | None = None
    hint: EntryId = EntryId(0, 0)
    attempt: int = 0


class ReadLeaseGrant(NamedTuple):
    """A read lease for a follower (read_leases.py).

    asked_us: the follower's request, as in HeartbeatReply.
    seconds: the length of the lease, counted on the follower's clock from that request.
    commit_index: the leader's commit index at the grant.
    """

    asked_us: int
    seconds: float
    commit_index: int


@frozen_dataclass
class Heartbeat(RaftMessage):
    """The leader's periodic message that shows that it is alive.

    commit_index: the leader's commit index, capped at the receiver's match_index. So both logs agree up to this index,
    unless the receiver has lost entries.
    round: the number of the heartbeat round, ascending within a term. The reply echoes it, which confirms leadership
    for reads (6.4).
    acknowledged: the state that the receiver has acknowledged in this term; None if there is none.
    elapsed_us: log time, which is how long the cluster has had a leader.
    lease_seconds: the length of the lease that the leader asks for; 0 if it needs no lease.
    read_lease: the read lease that the leader grants the receiver, if any.
    members_need_after: the entry after which the leader keeps its log for the members; 0 if it is not sent.
    replies: the checksum of the leader's last replies; None if the receiver has applied their entries.
    """

    commit_index: int
    round: int
    acknowledged: AcknowledgedState | None = None
    elapsed_us: int = 0
    lease_seconds: float = 0.0
    read_lease: ReadLeaseGrant | None = None
    members_need_after: int = 0
    replies: StateHash | None = None


@frozen_dataclass
class HeartbeatReply(RaftMessage):
    """A follower's answer to a heartbeat. It shows that the follower had seen no later leader when it answered.

    round: the round number of the heartbeat.
    last_applied: the last entry that the sender's app has applied.
    silent_seconds: the length of the lease that the sender grants, counted on its own clock from the arrival of the
    heartbeat. During the lease it neither votes for another server nor campaigns, not even after a restart.
    priority: the sender's priority to become the leader.
    lacks_acknowledged: whether the sender has lost some of the state in the heartbeat's field `acknowledged`.
    elapsed_us: log time by the sender's own clock; 0 if unknown.
    wall_us: the sender's wall clock; 0 if unknown.
    starved: whether the sender should not lead, because its process stalls repeatedly or its state is wrong.
    cannot_call: whether the sender can connect to a quorum of other members but not to the leader, and so can't forward
    calls.
    disk_space: as in ProcessHealth.
    state_hashes: the sender's hashes at the last state checks.
    replies: the checksum of the sender's replies at the last check of replies; None if it has none.
    state_wanted_from: 0, unless the sender's state is wrong. Then the sender needs a snapshot at this index or a later
    one.
    lease_asked_us: a request for a read lease, as the time of the sender's monotonic clock from which the lease counts.
    It is 0 if the sender wants no read lease, and then it holds none.
    wants_state_check: whether the sender has restarted, and has not hashed its state at a new state check since.
    on_probation: whether the sender was in quarantine before its restart, and waits for a check of whole states.
    """

    round: int
    last_applied: int = 0
    silent_seconds: float = 0.0
    priority: int = 0
    lacks_acknowledged: bool = False
    elapsed_us: int = 0
    wall_us: int = 0
    starved: bool = False
    state_hashes: tuple[StateHash, ...] = ()
    state_wanted_from: int = 0
    cannot_call: bool = False
    disk_space: tuple[int, int, int, int, int] = (0, 0, 0, 0, 0)
    lease_asked_us: int = 0
    wants_state_check: bool = False
    on_probation: bool = False
    replies: StateHash | None = None


@frozen_dataclass
class OfferSnapshot(RaftMessage):
    """Offer the snapshot of last_entry, because the leader's log no longer holds the receiver's next entries.

    The receiver fetches the snapshot and answers with an AppendEntriesReply. That reply sets match_index once the
    snapshot is installed, and `rejected` otherwise.

    acknowledged: the state that the receiver has acknowledged in this term. Without this field, the snapshot could
    replace entries that the receiver has lost, and the loss would go undetected.
    term_marks: as in AppendEntries.
    """

    last_entry: EntryId
    acknowledged: AcknowledgedState | None = None
    term_marks: tuple[TermMark, ...] = ()


@frozen_dataclass
class TimeoutNow(RaftMessage):
    """Ask the receiver to start an election at once, to take over leadership (Raft dissertation 3.10)."""


class ReadIndexAnswer(NamedTuple):
    """A leader's answer to a follower's read index request. The leader computes it without calling Raft.step.

    term: the term in the request.
    commit_index: the commit index of the answering server; 0 if that server is not the leader of this term.
    read_index: the index that the follower's app must reach before it answers linearizable reads that began before the
    request. It is 0 if the request alone does not prove that the server still leads.
    """

    term: int
    commit_index: int = 0
    read_index: int = 0


PeerMessage = (
    RequestVote
    | RequestVoteReply
    | AppendEntries
    | AppendEntriesReply
    | OfferSnapshot
    | Heartbeat
    | HeartbeatReply
    | TimeoutNow
)
