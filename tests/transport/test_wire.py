"""Encoded messages decode to the same value, and invalid bytes always raise BadMessage."""

from __future__ import annotations

from typing import Any
from zlib import crc32

import pytest
from hypothesis import given
from hypothesis import strategies as st

from geraft.common.versions import FEATURE_LEVEL
from geraft.core.entries import INDEX_MAX, NO_ENTRY, EntryBatch, EntryId, EntryKind
from geraft.core.membership import Configuration, Member
from geraft.core.messages import (
    AcknowledgedState,
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    OfferSnapshot,
    PeerMessage,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import EntryVerdict, encode_level, encode_verdict
from geraft.transport.members import snapshots
from geraft.transport.protocol import wire
from geraft.transport.protocol.wire import BadMessage

names = st.text(st.characters(min_codepoint=0x21, max_codepoint=0x7E, exclude_characters=",="), min_size=1, max_size=8)
addresses = st.builds("{}.test:{}".format, st.integers(1, 9), st.integers(0, 65535))
terms = st.integers(1, INDEX_MAX)
indexes = st.integers(0, INDEX_MAX)
members = st.builds(Member, names, addresses, st.just("") | names)
configurations = st.lists(members, min_size=1, max_size=3, unique_by=lambda member: member.id).map(
    lambda voters: Configuration(voters=tuple(sorted(voters)))
)


@st.composite
def entry_ids(draw: st.DrawFn, term_max: int = INDEX_MAX, index_max: int = INDEX_MAX) -> EntryId:
    return draw(st.just(NO_ENTRY) | st.builds(EntryId, st.integers(1, term_max), st.integers(1, index_max)))


acknowledged_states = st.none() | st.builds(
    AcknowledgedState, names, st.builds(EntryId, indexes, indexes), st.booleans()
)


@st.composite
def appends(draw: st.DrawFn) -> AppendEntries:
    """Consecutive batches after prev, in terms that neither decrease nor exceed the sender's."""
    term = draw(terms)
    prev = last = draw(entry_ids(term_max=term, index_max=INDEX_MAX // 2))
    batches = []
    for kind in draw(st.lists(st.sampled_from(EntryKind), max_size=4)):
        if last.index == 0:
            kind = EntryKind.CONFIGURATION
        commands = {
            EntryKind.COMMAND: tuple(draw(st.lists(st.binary(max_size=20), min_size=1, max_size=4))),
            EntryKind.LEVEL: (encode_level(draw(st.integers(1, FEATURE_LEVEL))),),
            EntryKind.VERDICT: (encode_verdict(EntryVerdict(draw(terms), draw(st.booleans()))),),
        }.get(kind, (b"",))
        batch = EntryBatch(
            term=draw(st.integers(max(last.term, 1), term)),
            first_index=last.index + 1,
            kind=kind,
            commands=commands,
            configuration=draw(configurations) if kind is EntryKind.CONFIGURATION else None,
        )
        last = batch.last_entry
        batches.append(batch)
    return AppendEntries(
        sender=draw(names),
        sender_store=draw(names),
        term=term,
        prev=prev,
        batches=tuple(batches),
        commit_index=draw(indexes),
        attempt=draw(indexes),
        acknowledged=draw(acknowledged_states),
    )


@st.composite
def offers(draw: st.DrawFn) -> OfferSnapshot:
    term = draw(terms)
    last_entry = EntryId(draw(st.integers(1, term)), draw(st.integers(1, INDEX_MAX)))
    return OfferSnapshot(
        sender=draw(names),
        sender_store=draw(names),
        term=term,
        last_entry=last_entry,
        acknowledged=draw(acknowledged_states),
    )


@st.composite
def votes(draw: st.DrawFn) -> RequestVote:
    term = draw(terms)
    return RequestVote(
        sender=draw(names),
        sender_store=draw(names),
        term=term,
        last_entry=draw(entry_ids(term_max=term)),
        pre_vote=draw(st.booleans()),
        forced=draw(st.booleans()),
    )


who: dict[str, Any] = {"sender": names, "sender_store": names}
answering: dict[str, Any] = {**who, "lost_data": st.booleans()}
append_replies = st.builds(
    AppendEntriesReply, term=indexes, match_index=indexes, rejected=st.none(), hint=st.just(NO_ENTRY), **answering
) | st.builds(
    AppendEntriesReply,
    term=indexes,
    match_index=st.just(0),
    rejected=entry_ids(),
    hint=entry_ids(),
    attempt=indexes,
    **answering,
)
vote_replies = st.builds(RequestVoteReply, term=indexes, granted=st.booleans(), pre_vote=st.booleans(), **answering)

# For each message: how to generate it, its protobuf type, and its decoder.
KINDS: dict[str, tuple[Any, Any, Any]] = {
    "AppendEntries": (appends(), pb.AppendEntryReq, wire.append_entries),
    "AppendEntriesReply": (append_replies, pb.AppendEntryRep, wire.append_entries_reply),
    "OfferSnapshot": (offers(), pb.AppendEntryReq, wire.append_entries),
    "Heartbeat": (
        st.builds(Heartbeat, term=terms, commit_index=indexes, round=indexes, acknowledged=acknowledged_states, **who),
        pb.HeartbeatReq,
        wire.heartbeat,
    ),
    "HeartbeatReply": (
        st.builds(
            HeartbeatReply,
            term=indexes,
            round=indexes,
            last_applied=indexes,
            silent_seconds=st.floats(0, allow_infinity=False, allow_nan=False),
            lacks_acknowledged=st.booleans(),
            **answering,
        ),
        pb.HeartbeatRep,
        wire.heartbeat_reply,
    ),
    "RequestVote": (votes(), pb.RequestVoteReq, wire.request_vote),
    "RequestVoteReply": (vote_replies, pb.RequestVoteRep, wire.request_vote_reply),
    "TimeoutNow": (st.builds(TimeoutNow, term=terms, **who), pb.TimeoutNowReq, wire.timeout_now),
}


@pytest.mark.parametrize("kind", KINDS)
@given(data=st.data())
@pytest.mark.slow
def test_messages_survive_the_wire(kind: str, data: st.DataObject) -> None:
    strategy, record_type, decode = KINDS[kind]
    message: PeerMessage = data.draw(strategy)
    record = wire.parse(record_type.FromString, wire.encode(message, "c", "r"))
    assert decode(record) == message
    assert (record.header.cluster_id, record.header.receiver) == ("c", "r")


@pytest.mark.parametrize("kind", KINDS)
@given(data=st.data())
@pytest.mark.slow
def test_damaged_bytes_are_rejected_or_decode_to_a_valid_message(kind: str, data: st.DataObject) -> None:
    strategy, record_type, decode = KINDS[kind]
    encoded = bytearray(wire.encode(data.draw(strategy), "c", "r"))
    for _ in range(data.draw(st.integers(1, 4))):
        position = data.draw(st.integers(0, len(encoded) - 1))
        encoded[position] = data.draw(st.integers(0, 255))
    try:
        message = decode(wire.parse(record_type.FromString, bytes(encoded[: data.draw(st.integers(0, len(encoded)))])))
    except BadMessage as error:
        assert str(error)
        return
    assert message.sender and message.sender_store and 0 <= message.term <= INDEX_MAX
    if isinstance(message, AppendEntries):
        expected = message.prev.index + 1
        for batch in message.batches:
            assert batch.first_index == expected and batch.term <= message.term
            expected = batch.last_index + 1


@given(st.binary(max_size=60))
def test_arbitrary_bytes_are_rejected_or_decode_to_a_valid_message(encoded: bytes) -> None:
    for _, record_type, decode in KINDS.values():
        try:
            decode(wire.parse(record_type.FromString, encoded))
        except BadMessage:
            pass


@pytest.mark.parametrize("seconds", [-1.0, float("inf"), float("nan")])
def test_an_impossible_lease_duration_is_rejected(seconds: float) -> None:
    """A lease would rely on it."""
    header = pb.Header(cluster_id="c", sender="n2", receiver="n1", sender_store="s2", term=1)
    with pytest.raises(BadMessage, match="is impossible"):
        wire.heartbeat_reply(pb.HeartbeatRep(header=header, round=1, silent_seconds=seconds))


def test_a_log_that_does_not_begin_with_a_configuration_is_rejected() -> None:
    """A follower would replace its own first entry, which may be committed, and would have no voters."""
    batch = EntryBatch(term=1, first_index=1, kind=EntryKind.COMMAND, commands=(b"x",))
    message = AppendEntries(sender="n2", sender_store="s2", term=1, prev=NO_ENTRY, batches=(batch,), commit_index=0)
    with pytest.raises(BadMessage, match="must be the cluster's configuration"):
        wire.append_entries(wire.parse(pb.AppendEntryReq.FromString, wire.encode(message, "c", "n1")))


def test_a_snapshot_with_an_invalid_session_table_is_rejected() -> None:
    """Once it was recorded, the node could neither install it nor start."""
    header = pb.Header(cluster_id="c", sender="n2", receiver="n1", sender_store="s2", term=1)
    members = pb.Configuration(voters=[pb.Member(id="n1", address="127.0.0.1:1")])
    snapshot = pb.Snapshot(last_entry=pb.EntryId(term=1, index=5), configuration=members, configuration_index=1)
    head = snapshots.snapshot_head(pb.GetSnapshotRep(header=header, snapshot=snapshot))
    assert head.with_sessions(b"").index == 5
    with pytest.raises(BadMessage, match="damaged"):
        head.with_sessions(b"more than was announced")
    snapshot.sessions_size_bytes, snapshot.sessions_checksum = 8, crc32(b"no table")
    with pytest.raises(BadMessage):
        snapshots.snapshot_head(pb.GetSnapshotRep(header=header, snapshot=snapshot)).with_sessions(b"no table")
    snapshot.sessions_size_bytes = 2**40
    with pytest.raises(BadMessage, match="a session table of"):
        snapshots.snapshot_head(pb.GetSnapshotRep(header=header, snapshot=snapshot))
