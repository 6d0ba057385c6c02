"""Conversion between the core's messages and protobuf. Only valid messages reach the core."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import pairwise
from typing import Any, Protocol

from google.protobuf.message import DecodeError
from google.protobuf.message import Message as Record

from geraft.common.versions import FEATURE_LEVEL
from geraft.core.entries import INDEX_MAX, STATE_HASHES_MAX, TERM_MARKS_MAX, EntryId, Pieces, StateHash, TermMark
from geraft.core.messages import (
    AcknowledgedState,
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    OfferSnapshot,
    PeerMessage,
    ReadLeaseGrant,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from geraft.errors import ConfigError
from geraft.names import check_id, printable
from geraft.pb import geraft_pb2 as pb
from geraft.replicated import encoding as records
from geraft.transport.members.keepalive import ProcessKeepalive, QuiesceAnswer, QuiesceOffer


class BadMessage(ValueError):
    """An invalid message, which no member could have sent."""


class MessageSender(Protocol):
    """The identity of a node in message headers."""

    @property
    def cluster_id(self) -> str: ...

    @property
    def group(self) -> str: ...

    @property
    def node_id(self) -> str: ...

    @property
    def store_id(self) -> str: ...

    @property
    def birth(self) -> str: ...


def header_for(receiver: str, speaker: MessageSender, term: int = 0) -> pb.Header:
    """Header of a message to another member."""
    return _header(speaker.cluster_id, speaker.group, speaker.node_id, speaker.store_id, receiver, term, speaker.birth)


def _header(
    cluster_id: str,
    group: str,
    sender: str,
    sender_store: str,
    receiver: str,
    term: int,
    birth: str,
    *,
    forgot: bool = False,
    level_allowed: int = 0,
) -> pb.Header:
    return pb.Header(
        cluster_id=cluster_id,
        sender=sender,
        receiver=receiver,
        sender_store=sender_store,
        term=term,
        group=group,
        birth=birth,
        forgot=forgot,
        feature_level=FEATURE_LEVEL,
        feature_level_allowed=level_allowed,
    )


@lru_cache(maxsize=1024)
def _encoded_header(
    cluster_id: str,
    group: str,
    sender: str,
    sender_store: str,
    receiver: str,
    term: int,
    birth: str,
    forgot: bool,
    allowed: int,
) -> bytes:
    """Return the encoded header, which is the first field of every message between members. The result is cached,
    because it changes only with the term."""
    header = _header(
        cluster_id, group, sender, sender_store, receiver, term, birth, forgot=forgot, level_allowed=allowed
    )
    return pb.TimeoutNowReq(header=header).SerializeToString()  # a message with no other field


def encode(message: PeerMessage, cluster_id: str, receiver: str, group: str = "", level_allowed: int = 0) -> bytes:
    """Encode a message.

    level_allowed: the highest feature level that the sender permits its cluster to use; 0 to omit the field.
    """
    return bytes(encode_in_pieces(message, cluster_id, receiver, group, level_allowed))


def encode_in_pieces(
    message: PeerMessage, cluster_id: str, receiver: str, group: str = "", level_allowed: int = 0, birth: str = ""
) -> bytes | Pieces:
    """Encode a message like `encode`, but without copying large batches.

    The result refers to the existing encoding of each batch, which the disk and all peers share.

    birth: the name of the sender's birth, which only requests need.
    """
    header = _encoded_header(
        cluster_id,
        group,
        message.sender,
        message.sender_store,
        receiver,
        message.term,
        birth,
        message.lost_data,
        level_allowed,
    )
    record: Any
    match message:
        case AppendEntries():
            batches = [records.encode_in_pieces(batch) for batch in message.batches]
            if sum(map(len, batches)) >= records.LARGE_BYTES:
                before = header + pb.AppendEntryReq(prev=_entry_id(message.prev)).SerializeToString()
                after = pb.AppendEntryReq(
                    commit_index=message.commit_index,
                    attempt=message.attempt,
                    told=_encode_acknowledged(message.acknowledged),
                ).SerializeToString()
                number = pb.AppendEntryReq.BATCHES_FIELD_NUMBER
                return records.join_small([before, *records.encode_bytes_field(number, batches), after])
            record = pb.AppendEntryReq(
                prev=_entry_id(message.prev),
                batches=map(bytes, batches),
                commit_index=message.commit_index,
                attempt=message.attempt,
                told=_encode_acknowledged(message.acknowledged),
            )
            if message.term_marks:
                record.term_marks.extend(map(encode_term_mark, message.term_marks))
        case AppendEntriesReply():
            record = pb.AppendEntryRep(match_index=message.match_index)
            if message.rejected is not None:
                record.rejected.CopyFrom(_entry_id(message.rejected))
                record.hint.CopyFrom(_entry_id(message.hint))
                record.attempt = message.attempt
        case OfferSnapshot():
            record = pb.AppendEntryReq(
                snapshot=_entry_id(message.last_entry),
                told=_encode_acknowledged(message.acknowledged),
                term_marks=map(encode_term_mark, message.term_marks),
            )
        case Heartbeat():
            record = pb.HeartbeatReq(
                commit_index=message.commit_index,
                round=message.round,
                told=_encode_acknowledged(message.acknowledged),
                elapsed_us=message.elapsed_us,
                promise_seconds=message.lease_seconds,
                read_lease=pb.ReadLeaseGrant(**message.read_lease._asdict()) if message.read_lease else None,
                members_need_after=message.members_need_after,
                replies=None if message.replies is None else records.encode_state_hash(message.replies),
            )
        case HeartbeatReply():
            record = pb.HeartbeatRep(
                round=message.round,
                last_applied=message.last_applied,
                silent_seconds=message.silent_seconds,
                priority=message.priority,
                lacks=message.lacks_acknowledged,
                elapsed_us=message.elapsed_us,
                wall_us=message.wall_us,
                starved=message.starved,
                cannot_call=message.cannot_call,
                disk_free_bytes=message.disk_space[0],
                disk_reserve_bytes=message.disk_space[1],
                disk_working_bytes=message.disk_space[2],
                disk_planned_bytes=message.disk_space[3],
                disk_snapshot_bytes=message.disk_space[4],
                state_hashes=map(records.encode_state_hash, message.state_hashes),
                state_wanted_from=message.state_wanted_from,
                lease_asked_us=message.lease_asked_us,
                wants_state_check=message.wants_state_check,
                on_probation=message.on_probation,
                replies=None if message.replies is None else records.encode_state_hash(message.replies),
            )
        case RequestVote():
            record = pb.RequestVoteReq(
                last_entry=_entry_id(message.last_entry),
                pre_vote=message.pre_vote,
                forced=message.forced,
                campaign=message.campaign,
            )
        case RequestVoteReply():
            record = pb.RequestVoteRep(
                granted=message.granted,
                pre_vote=message.pre_vote,
                removed_at=message.removed_at,
                wall_us=message.wall_us,
                campaign=message.campaign,
            )
        case TimeoutNow():
            record = pb.TimeoutNowReq()
    encoded: bytes = header + record.SerializeToString()
    return encoded


def header_of(record: Any) -> pb.Header:
    """Return the record's header, after checking its ids and its term. Raises BadMessage."""
    if not record.HasField("header"):
        raise BadMessage("the header is missing")
    header: pb.Header = record.header
    check_header(header)
    return header


def quiesce_offer(record: pb.QuiesceReq, keepalive: ProcessKeepalive) -> QuiesceOffer:
    """Decode a leader's request to become quiescent.

    keepalive: the tracker of signs of life from the leader's process.
    """
    header = header_of(record)
    return QuiesceOffer(
        sender=header.sender,
        term=_campaign_term(header),
        last_entry=checked_entry_id(record.last_entry),
        number=checked_index(record.number),
        keepalive=keepalive,
    )


def quiesce_answer(record: pb.QuiesceRep) -> QuiesceAnswer:
    header = header_of(record)
    return QuiesceAnswer(sender=header.sender, number=record.number, quiescent=record.quiescent)


def check_header(header: pb.Header) -> None:
    for name in (header.cluster_id, header.sender, header.receiver, header.sender_store):
        checked_id(name, "each name in a header (cluster_id, sender, receiver, sender_store)")
    if header.term > INDEX_MAX:
        raise BadMessage(f"term {header.term} is out of bounds")


@lru_cache(maxsize=1024)
def checked_id(id: str, what: str = "a node id") -> str:
    """Validate an id from a message, and return it. Raises BadMessage.

    The result is cached, because each message has four ids that hardly ever change.
    """
    try:
        return check_id(id, what)
    except ConfigError as error:
        raise BadMessage(str(error)) from None


def parse[R: Record](parser: Callable[[bytes], R], encoded: bytes) -> R:
    """Decode protobuf. Raises BadMessage."""
    try:
        return parser(encoded)
    except DecodeError:
        raise BadMessage("the bytes can't be decoded as the expected protobuf message") from None


def parse_answer[R: Record](parser: Callable[[bytes], R], encoded: bytes) -> R:
    """Decode protobuf like `parse`, and escape all texts so that they are safe to print on a terminal."""
    record = parse(parser, encoded)
    _make_printable(record)
    return record


def _make_printable(record: Record) -> None:
    for field, value in record.ListFields():
        if isinstance(value, str):
            setattr(record, field.name, printable(value))
        elif isinstance(value, Record):
            _make_printable(value)
        elif field.message_type is not None and field.message_type.GetOptions().map_entry:
            escaped = {printable(key): each for key, each in value.items()}  # a map of numbers by name
            value.clear()
            value.update(escaped)
        elif field.message_type is not None:  # no repeated text of an answer is printed
            for each in value:
                _make_printable(each)


class LargeAppendEntryReq:
    """An AppendEntryReq whose batches are parts of the received message, not copies."""

    def __init__(self, others: pb.AppendEntryReq, batches: list[memoryview]) -> None:
        self._others = others
        self.batches = batches

    def __getattr__(self, name: str) -> Any:
        return getattr(self._others, name)


def parse_append_entries(encoded: bytes) -> Any:
    """Return the AppendEntryReq. Raises DecodeError."""
    split = records.split_bytes_field(pb.AppendEntryReq.BATCHES_FIELD_NUMBER, encoded)
    if split is None:
        return pb.AppendEntryReq.FromString(encoded)
    before, batches, after = split
    return LargeAppendEntryReq(pb.AppendEntryReq.FromString(before + after), batches)


def append_entries(record: pb.AppendEntryReq) -> AppendEntries | OfferSnapshot:
    """Decode appends or a snapshot offer. Raises BadMessage, also if a batch is damaged, indexes have a gap, or terms
    decrease."""
    header = header_of(record)
    term = _campaign_term(header)
    if record.HasField("snapshot"):
        last_entry = checked_entry_id(record.snapshot)
        if last_entry.index == 0 or last_entry.term > term or record.batches:
            raise BadMessage(
                f"a leader of term {term} can't offer a snapshot of {last_entry}, nor send entries with an offer"
            )
        return OfferSnapshot(
            sender=header.sender,
            sender_store=header.sender_store,
            term=term,
            last_entry=last_entry,
            acknowledged=_decode_acknowledged(record),
            term_marks=checked_term_marks(record, term),
        )
    prev = checked_entry_id(record.prev)
    if prev.term > term:
        raise BadMessage(f"the preceding entry has term {prev.term}, which is above the sender's term {term}")
    last = prev
    batches = []
    for encoded in record.batches:
        try:
            batch = records.decode_batch(encoded)
        except records.BadRecord as error:
            raise BadMessage(f"a batch is damaged: {error}") from None
        if batch.first_index != last.index + 1:
            raise BadMessage(
                f"a batch starts at index {batch.first_index}, but the preceding entry has index {last.index}"
            )
        if batch.first_index == 1 and batch.configuration is None:
            raise BadMessage("the first entry of a log must be the cluster's configuration")
        if not last.term <= batch.term <= term:
            raise BadMessage(
                f"a batch has term {batch.term}, which is not between the preceding entry's term {last.term}"
                f" and the leader's term {term}"
            )
        last = batch.last_entry
        batches.append(batch)
    return AppendEntries(
        sender=header.sender,
        sender_store=header.sender_store,
        term=term,
        prev=prev,
        batches=tuple(batches),
        commit_index=checked_index(record.commit_index),
        attempt=checked_index(record.attempt),
        acknowledged=_decode_acknowledged(record),
        term_marks=() if batches else checked_term_marks(record, term),
    )


def encode_term_mark(mark: TermMark) -> pb.TermMark:
    return pb.TermMark(entry=pb.EntryId(term=mark.term, index=mark.first_index), wall_us=mark.wall_us)


def checked_term_marks(record: pb.AppendEntryReq | pb.ClusterInfoRep, term: int) -> tuple[TermMark, ...]:
    """Return the term marks of a leader of this term. Raises BadMessage."""
    if not record.term_marks:
        return ()
    if len(record.term_marks) > TERM_MARKS_MAX:
        raise BadMessage(f"{len(record.term_marks)} term marks in one message: the limit is {TERM_MARKS_MAX}")
    marks = tuple(TermMark(*checked_entry_id(one.entry), _checked_time(one.wall_us)) for one in record.term_marks)
    is_ascending = all(one.term < later.term and one.first_index < later.first_index for one, later in pairwise(marks))
    if not is_ascending or marks[-1].term != term:
        raise BadMessage(f"the term marks do not ascend to the sender's term {term}")
    return marks


def append_entries_reply(record: pb.AppendEntryRep) -> AppendEntriesReply:
    header = header_of(record)
    return AppendEntriesReply(
        sender=header.sender,
        sender_store=header.sender_store,
        term=header.term,
        match_index=checked_index(record.match_index),
        rejected=checked_entry_id(record.rejected) if record.HasField("rejected") else None,
        hint=checked_entry_id(record.hint),
        attempt=checked_index(record.attempt),
        lost_data=header.forgot,
    )


def heartbeat(record: pb.HeartbeatReq) -> Heartbeat:
    header = header_of(record)
    return Heartbeat(
        sender=header.sender,
        sender_store=header.sender_store,
        term=_campaign_term(header),
        commit_index=checked_index(record.commit_index),
        round=checked_index(record.round),
        acknowledged=_decode_acknowledged(record),
        elapsed_us=_checked_time(record.elapsed_us),
        lease_seconds=_checked_silence(record.promise_seconds),
        read_lease=_decode_read_lease(record.read_lease) if record.HasField("read_lease") else None,
        members_need_after=checked_index(record.members_need_after),
        replies=_checked_hashes([record.replies])[0] if record.HasField("replies") else None,
    )


def _decode_read_lease(record: pb.ReadLeaseGrant) -> ReadLeaseGrant:
    seconds = _checked_silence(record.seconds)
    return ReadLeaseGrant(_checked_time(record.asked_us), seconds, checked_index(record.commit_index))


def _encode_acknowledged(state: AcknowledgedState | None) -> pb.Told | None:
    if state is None:
        return None
    return pb.Told(store_id=state.store_id, term=state.entry.term, index=state.entry.index, counted=state.counted)


def _decode_acknowledged(message: pb.HeartbeatReq | pb.AppendEntryReq) -> AcknowledgedState | None:
    if not message.HasField("told"):
        return None
    record = message.told
    return AcknowledgedState(
        record.store_id, EntryId(checked_index(record.term), checked_index(record.index)), record.counted
    )


def heartbeat_reply(record: pb.HeartbeatRep) -> HeartbeatReply:
    header = header_of(record)
    return HeartbeatReply(
        sender=header.sender,
        sender_store=header.sender_store,
        term=header.term,
        round=checked_index(record.round),
        last_applied=checked_index(record.last_applied),
        silent_seconds=_checked_silence(record.silent_seconds),
        priority=record.priority,
        lacks_acknowledged=record.lacks,
        elapsed_us=_checked_time(record.elapsed_us),
        wall_us=_checked_time(record.wall_us),
        starved=record.starved,
        cannot_call=record.cannot_call,
        disk_space=(
            record.disk_free_bytes,
            record.disk_reserve_bytes,
            record.disk_working_bytes,
            record.disk_planned_bytes,
            record.disk_snapshot_bytes,
        ),
        state_hashes=_checked_hashes(record.state_hashes) if record.state_hashes else (),
        replies=_checked_hashes([record.replies])[0] if record.HasField("replies") else None,
        state_wanted_from=checked_index(record.state_wanted_from),
        lease_asked_us=_checked_time(record.lease_asked_us),
        wants_state_check=record.wants_state_check,
        on_probation=record.on_probation,
        lost_data=header.forgot,
    )


def _checked_hashes(hashes: Sequence[pb.StateHash]) -> tuple[StateHash, ...]:
    if len(hashes) > STATE_HASHES_MAX:
        raise BadMessage(f"{len(hashes)} state hashes in one message: the limit is {STATE_HASHES_MAX}")
    try:
        return tuple(map(records.decode_state_hash, hashes))
    except records.BadRecord as error:
        raise BadMessage(str(error)) from None


def request_vote(record: pb.RequestVoteReq) -> RequestVote:
    header = header_of(record)
    last_entry = checked_entry_id(record.last_entry)
    term = _campaign_term(header)
    if last_entry.term > term:
        raise BadMessage(f"a candidate of term {term} can't hold an entry of term {last_entry.term}")
    return RequestVote(
        sender=header.sender,
        sender_store=header.sender_store,
        term=term,
        last_entry=last_entry,
        pre_vote=record.pre_vote,
        forced=record.forced,
        campaign=checked_index(record.campaign),
    )


def request_vote_reply(record: pb.RequestVoteRep) -> RequestVoteReply:
    header = header_of(record)
    return RequestVoteReply(
        sender=header.sender,
        sender_store=header.sender_store,
        term=header.term,
        granted=record.granted,
        pre_vote=record.pre_vote,
        removed_at=checked_index(record.removed_at),
        wall_us=_checked_time(record.wall_us),
        campaign=checked_index(record.campaign),
        lost_data=header.forgot,
    )


def timeout_now(record: pb.TimeoutNowReq) -> TimeoutNow:
    header = header_of(record)
    return TimeoutNow(sender=header.sender, sender_store=header.sender_store, term=_campaign_term(header))


def _entry_id(entry: EntryId) -> pb.EntryId:
    return pb.EntryId(term=entry.term, index=entry.index)


def checked_entry_id(record: pb.EntryId) -> EntryId:
    """Validate a term and an index. Either both or neither must be zero, as the log starts at term 1, index 1."""
    term, index = record.term, record.index
    if term > INDEX_MAX or index > INDEX_MAX or (term == 0) != (index == 0):
        raise BadMessage(f"no entry can have term {term} and index {index}")
    return EntryId(term, index)


def checked_index(index: int) -> int:
    if index > INDEX_MAX:
        raise BadMessage(f"index {index} is out of bounds")
    return index


def _checked_time(us: int) -> int:
    if us > INDEX_MAX:
        raise BadMessage(f"a time of {us} microseconds is out of bounds")
    return us


def _checked_silence(seconds: float) -> float:
    if not 0 <= seconds < math.inf:
        raise BadMessage(f"a silence of {seconds} s is impossible")
    return seconds


def _campaign_term(header: pb.Header) -> int:
    """Validate and return the term of a message that only candidates and leaders send."""
    if header.term < 1:
        raise BadMessage("a candidate or leader has term 0, but terms start at 1")
    return header.term


ITEM_KINDS: dict[type, int] = {
    AppendEntries: pb.ITEM_KIND_APPEND_ENTRY_REQ,
    OfferSnapshot: pb.ITEM_KIND_APPEND_ENTRY_REQ,
    AppendEntriesReply: pb.ITEM_KIND_APPEND_ENTRY_REP,
    Heartbeat: pb.ITEM_KIND_HEARTBEAT_REQ,
    HeartbeatReply: pb.ITEM_KIND_HEARTBEAT_REP,
    RequestVote: pb.ITEM_KIND_REQUEST_VOTE_REQ,
    RequestVoteReply: pb.ITEM_KIND_REQUEST_VOTE_REP,
    TimeoutNow: pb.ITEM_KIND_TIMEOUT_NOW_REQ,
}
"""pb.ItemKind of each message on a stream."""

PARSERS: dict[int, tuple[Callable[[bytes], Any], Callable[[Any], Any]]] = {
    pb.ITEM_KIND_APPEND_ENTRY_REQ: (parse_append_entries, append_entries),
    pb.ITEM_KIND_APPEND_ENTRY_REP: (pb.AppendEntryRep.FromString, append_entries_reply),
    pb.ITEM_KIND_HEARTBEAT_REQ: (pb.HeartbeatReq.FromString, heartbeat),
    pb.ITEM_KIND_HEARTBEAT_REP: (pb.HeartbeatRep.FromString, heartbeat_reply),
    pb.ITEM_KIND_REQUEST_VOTE_REQ: (pb.RequestVoteReq.FromString, request_vote),
    pb.ITEM_KIND_REQUEST_VOTE_REP: (pb.RequestVoteRep.FromString, request_vote_reply),
    pb.ITEM_KIND_QUIESCE_REP: (pb.QuiesceRep.FromString, quiesce_answer),
    pb.ITEM_KIND_TIMEOUT_NOW_REQ: (pb.TimeoutNowReq.FromString, timeout_now),
}
"""For each pb.ItemKind: the protobuf parser, and the function that converts the parsed record into a message of the
core.

QuiesceOffer is not listed, because decoding it needs the stream that it arrived on.
"""

REPLY_KINDS = frozenset(
    {
        pb.ITEM_KIND_APPEND_ENTRY_REP,
        pb.ITEM_KIND_HEARTBEAT_REP,
        pb.ITEM_KIND_REQUEST_VOTE_REP,
        pb.ITEM_KIND_QUIESCE_REP,
    }
)
REQUEST_KINDS = frozenset(PARSERS.keys() - REPLY_KINDS)


def shows_leader(answer: pb.ClusterInfoRep) -> bool:
    """Return whether the answer shows that the server's cluster has a leader.

    A learner's answer does not count. A voter stops reporting a silent leader when it starts an election, but a learner
    reports its last leader for ever.
    """
    voter_ids = [voter.id for voter in answer.configuration.voters]
    return bool(answer.leader_id) and answer.node_id in (answer.leader_id, *voter_ids)
