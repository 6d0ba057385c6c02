"""Messages between servers. Every request and reply names its sender, the sender's store and its term.

The transport checks the cluster id and the receiver before a message reaches the core.
"""

from __future__ import annotations

from typing import NamedTuple

from geraft.core.entries import EntryBatch, EntryId, StateHash
from geraft.core.frozen import frozen_dataclass


@frozen_dataclass
class RaftMessage:
    """Fields that all messages have.

    sender: member id. sender_store: identity of its store. term: the sender's current term, except in a pre-vote
    request and the reply that grants it, which carry the term in which the candidate would campaign.

    lost_data: the sender's store has lost a vote or entries that it had acknowledged, so no majority may include it.
    Only replies carry it, as such a server never campaigns.
    """

    sender: str
    sender_store: str
    term: int
    lost_data: bool = False


@frozen_dataclass
class RequestVote(RaftMessage):
    """Request a vote (Raft dissertation 3.4) or, with pre_vote, ask whether the receiver would grant one (9.6).

    forced: the leader requested this election with TimeoutNow (3.10), so the receiver answers although it hears a
    leader. Valid only for the term directly after the receiver's own.
    campaign: with pre_vote, the sender's campaign number.
    """

    last_entry: EntryId
    pre_vote: bool = False
    forced: bool = False
    campaign: int = 0


@frozen_dataclass
class RequestVoteReply(RaftMessage):
    """Whether the sender grants its vote, or would grant it.

    removed_at: the index of the sender's committed configuration, if the receiver is not a member in it; otherwise 0.
    Unless the receiver has a later configuration, it has been removed, and stops campaigning.
    wall_us: the sender's wall clock; 0 if unknown.
    campaign: the number in the request; 0 from releases that do not repeat it.
    """

    granted: bool
    pre_vote: bool = False
    removed_at: int = 0
    wall_us: int = 0
    campaign: int = 0


class AcknowledgedState(NamedTuple):
    """The state that a follower has acknowledged in the leader's term. The leader sends it back to that follower.

    A follower that holds less has lost data.

    store_id: the follower's store.
    entry: the last entry that the follower acknowledged. Its term is 0 if the leader's log no longer holds it. NO_ENTRY
    if the follower has only voted or answered heartbeats.
    counted: a majority may include this follower.
    """

    store_id: str
    entry: EntryId
    counted: bool


@frozen_dataclass
class AppendEntries(RaftMessage):
    """Entries for the receiver's log, directly after `prev` (Raft dissertation 3.5).

    Without batches it is a probe, or a notice of the commit index.
    attempt: incremented each time the leader gives up the messages in flight to the receiver, and starts over.
    acknowledged: in a probe, as in a Heartbeat.
    """

    prev: EntryId
    batches: tuple[EntryBatch, ...]
    commit_index: int
    attempt: int = 1
    acknowledged: AcknowledgedState | None = None


@frozen_dataclass
class AppendEntriesReply(RaftMessage):
    """Reports the entry up to which the sender's log equals the leader's.

    match_index: the last entry that the request verified and that is durable at the sender; 0 if rejected.

    rejected: the request's `prev` if the sender lacks it, else None.
    hint: the last entry of the sender that may match. The leader continues from its own last entry whose term and index
    are both at most those of the hint, and so skips a whole term at a time. attempt: the attempt number of a rejected
    request. One lost message causes all later messages of its attempt to be rejected, and the leader reacts only once.
    """

    match_index: int
    rejected: EntryId | None = None
    hint: EntryId = EntryId(0, 0)
    attempt: int = 0


@frozen_dataclass
class Heartbeat(RaftMessage):
    """Sign of life of the leader.

    commit_index: at most the receiver's match_index, so both logs agree up to it, unless the receiver has lost entries.
    round: ascending within a term. The reply repeats it, which confirms leadership for reads (6.4).
    acknowledged: what the receiver has acknowledged in this term; None if nothing.
    elapsed_us: log time, how long the cluster has had a leader; 0 from releases without it.
    lease_seconds: the lease that the leader asks for; 0 if it needs none. None comes from releases that do not send the
    field, and stands for the longest lease that the receiver grants.
    """

    commit_index: int
    round: int
    acknowledged: AcknowledgedState | None = None
    elapsed_us: int = 0
    lease_seconds: float | None = None


@frozen_dataclass
class HeartbeatReply(RaftMessage):
    """A follower's answer to a heartbeat. It shows that the follower had seen no later leader when it answered.

    round: the round of the heartbeat.
    last_applied: the last entry that the sender's app has applied.
    silent_seconds: the length of the lease that the sender grants, by its own clock and from the arrival of the
    heartbeat. During the lease it neither votes for another server nor campaigns, not even after a restart.
    priority: the sender's priority to become the leader.
    lacks_acknowledged: the sender has lost some of the state in the field `acknowledged` of the heartbeat.
    elapsed_us: log time by the sender's own clock; 0 if unknown.
    wall_us: as in RequestVoteReply.
    starved: the sender should not lead, as its process stalls repeatedly or its state is wrong.
    cannot_call: the sender can't connect to the leader to forward calls, but can connect to a quorum of other members.
    state_hashes: the sender's hashes at the last state checks.
    state_wanted_from: the sender's state is wrong, and it needs a snapshot of this entry or a later one; 0 for none.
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


@frozen_dataclass
class OfferSnapshot(RaftMessage):
    """Offer the snapshot of last_entry, as the leader's log no longer holds the receiver's next entries.

    The receiver fetches it, and answers with an AppendEntriesReply: match_index once it is installed, or rejected.
    acknowledged: as in a Heartbeat. Without this field, the snapshot would replace entries that the receiver has lost,
    and the loss would go undetected.
    """

    last_entry: EntryId
    acknowledged: AcknowledgedState | None = None


@frozen_dataclass
class TimeoutNow(RaftMessage):
    """Ask the receiver to start an election at once, to take over leadership (Raft dissertation 3.10)."""


class ReadIndexAnswer(NamedTuple):
    """A leader's answer to a follower's read index request. The leader needs no step of its core to compute it.

    term: the term in the request.
    commit_index: the commit index of the answering server; 0 unless it leads that term.
    read_index: the entry that linearizable reads must wait for, if they began before the request. 0 if the request is
    not enough to confirm the leader.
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
