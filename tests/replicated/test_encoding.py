"""Records that geraft encodes itself are equal to protobuf's encoding."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from geraft.common.versions import FEATURE_LEVEL
from geraft.core.entries import EntryBatch, EntryId, EntryKind, StateHash
from geraft.core.messages import AppendEntries
from geraft.pb import geraft_pb2 as pb
from geraft.replicated import sessions
from geraft.replicated.encoding import (
    LARGE_BYTES,
    BadRecord,
    decode_batch,
    decode_session_write,
    decode_state_hash,
    encode_batch,
    encode_level,
    encode_session_write,
    encode_state_hash,
)
from geraft.transport.protocol import wire

LARGE = [
    (b"x" * LARGE_BYTES,),
    (b"", b"a" * 127, b"b" * 128, b"c" * 16383, b"d" * 16384, b"e" * LARGE_BYTES),
    (b"y" * (1 << 21),),
]


@pytest.mark.parametrize("commands", [(b"small", b""), *LARGE], ids=lambda commands: str(sum(map(len, commands))))
def test_batch_of_any_size_has_the_encoding_of_protobuf(commands: tuple[bytes, ...]) -> None:
    batch = EntryBatch(term=3, first_index=7, kind=EntryKind.COMMAND, commands=commands)
    record = pb.EntryBatch(term=3, first_index=7, kind=pb.ENTRY_KIND_COMMAND, commands=commands)
    assert encode_batch(batch) == record.SerializeToString()
    assert decode_batch(encode_batch(batch)) == batch


@pytest.mark.parametrize("commands", [(b"small", b""), *LARGE], ids=lambda commands: str(sum(map(len, commands))))
def test_append_of_any_size_has_the_encoding_of_protobuf(commands: tuple[bytes, ...]) -> None:
    batch = EntryBatch(term=3, first_index=7, kind=EntryKind.COMMAND, commands=commands)
    append = AppendEntries(
        sender="n1", sender_store="s1", term=5, prev=EntryId(3, 6), batches=(batch,), commit_index=6, attempt=2
    )
    encoded = wire.encode(append, "cluster", "n2")
    record = pb.AppendEntryReq.FromString(encoded)
    assert record.SerializeToString() == encoded
    assert wire.append_entries(record) == append
    assert wire.append_entries(wire.parse_append_entries(encoded)) == append


@pytest.mark.parametrize("removed", [1, LARGE_BYTES // 2])
def test_truncated_large_append_is_rejected(removed: int) -> None:
    batch = EntryBatch(term=3, first_index=7, kind=EntryKind.COMMAND, commands=(bytes(LARGE_BYTES),))
    append = AppendEntries(sender="n1", sender_store="s1", term=5, prev=EntryId(3, 6), batches=(batch,), commit_index=6)
    encoded = wire.encode(append, "cluster", "n2")
    with pytest.raises(wire.BadMessage):
        wire.parse(wire.parse_append_entries, encoded[:-removed])
    with pytest.raises(BadRecord):
        decode_batch(encode_batch(batch)[:-removed])


def test_session_entry_is_decoded_and_an_undecodable_one_is_rejected_before_writing() -> None:
    given = (
        sessions.open_session_command(sessions.SessionLimits()),
        encode_session_write(3, 7, 5, b"deposit 10"),
        sessions.close_session_command(3),
    )
    batch = EntryBatch(term=3, first_index=7, kind=EntryKind.SESSION, commands=given)
    assert decode_batch(encode_batch(batch)) == batch
    broken = EntryBatch(term=3, first_index=7, kind=EntryKind.SESSION, commands=(given[1], b"\xff"))
    with pytest.raises(BadRecord, match="not a command of a session"):
        decode_batch(encode_batch(broken))


def test_unsupported_feature_level_is_rejected_before_writing() -> None:
    def batch(*given: bytes) -> EntryBatch:
        return EntryBatch(term=3, first_index=7, kind=EntryKind.LEVEL, commands=given)

    known = batch(encode_level(FEATURE_LEVEL))
    assert decode_batch(encode_batch(known)) == known
    for command, why in (
        (encode_level(FEATURE_LEVEL + 1), "a later release wrote this"),
        (b"", "to 0"),
        (b"\xff", "not a feature level"),
    ):
        with pytest.raises(BadRecord, match=why):
            decode_batch(encode_batch(batch(command)))


@pytest.mark.parametrize("length", [0, 1, 127, 128, 129, 16383, 16384, 1 << 21])
def test_session_write_has_the_encoding_of_protobuf(length: int) -> None:
    numbers = (2**64 - 1, 7, 5)
    encoded = encode_session_write(*numbers, b"x" * length)
    session, number, answered_below = numbers
    record = pb.SessionCommand(session=session, number=number, answered_below=answered_below, command=b"x" * length)
    if length:  # protobuf omits empty fields
        assert encoded == record.SerializeToString()
    assert pb.SessionCommand.FromString(encoded) == record
    assert decode_session_write(encoded) == (*numbers, b"x" * length)


@given(st.binary(max_size=60) | st.binary(max_size=40).map(lambda rest: encode_session_write(1, 2, 3, b"")[:-1] + rest))
def test_other_bytes_are_rejected_or_decoded_as_by_protobuf(encoded: bytes) -> None:
    apart = decode_session_write(encoded)
    if apart is not None:
        record = pb.SessionCommand.FromString(encoded)
        assert (record.session, record.number, record.answered_below, record.command) == apart


def test_session_write_with_fields_in_another_order_is_rejected_before_writing() -> None:
    encoded = pb.SessionCommand(command=b"x").SerializeToString() + pb.SessionCommand(number=1).SerializeToString()
    batch = EntryBatch(term=3, first_index=7, kind=EntryKind.SESSION, commands=(encoded,))
    with pytest.raises(BadRecord, match="not in order"):
        decode_batch(encode_batch(batch))


def test_state_hash_keeps_its_schemas_and_refuses_a_partial_one() -> None:
    made = StateHash(7, b"\0\0\0\1hash", full=True, schemas=b"page0001cart0001")
    assert decode_state_hash(encode_state_hash(made)) == made
    with pytest.raises(BadRecord, match="schemas"):
        decode_state_hash(encode_state_hash(made._replace(schemas=b"page")))
