"""Log entries, configurations and snapshot records as bytes: one encoding for the wire and all stores."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from dataclasses import asdict
from functools import lru_cache
from typing import NamedTuple
from zlib import crc32

from google.protobuf.message import DecodeError

from geraft.common.versions import FEATURE_LEVEL, __version__
from geraft.core.entries import (
    COMMAND_KINDS,
    HASH_VERSION_BYTES,
    INDEX_MAX,
    SCHEMA_BYTES,
    EntryBatch,
    EntryId,
    EntryKind,
    EntryTime,
    Pieces,
    StateCheck,
    StateHash,
)
from geraft.core.membership import Birth, Configuration, Member
from geraft.core.snapshots import Snapshot
from geraft.errors import ConfigError
from geraft.names import check_id, split_address
from geraft.pb import geraft_pb2 as pb

LARGE_BYTES = 128 * 1024
"""Message size from which this module encodes and decodes large fields itself, because protobuf would copy them
several times."""
BUFFER_BYTES = 16 * 1024
"""Minimum mean size at which buffers are kept separate. Smaller buffers are joined, which costs less than handling
each one."""
OTHER_FIELDS_MAX = 32
"""Maximum number of small fields in a message that split_bytes_field decodes itself."""


STATE_HASH_BYTES_MAX = 128

_check_address = lru_cache(1024)(split_address)
"""Check an address. The result is cached, because nearly all configurations have the same members."""


class BadRecord(ValueError):
    """Raised for bytes that are not a valid record written by geraft."""


def encode_bytes_field(number: int, values: Iterable[bytes | Pieces]) -> list[bytes]:
    """Encode a repeated bytes field as protobuf does, but into separate buffers, so that large values are not copied.

    Copying holds the interpreter lock, which delays heartbeats.
    """
    pieces: list[bytes] = []
    for value in values:
        length, prefix = len(value), bytearray([number << 3 | 2])
        while length > 0x7F:
            prefix.append(length & 0x7F | 0x80)
            length >>= 7
        prefix.append(length)
        pieces.append(bytes(prefix))
        if isinstance(value, Pieces):
            pieces += value.buffers
        else:
            pieces.append(value)
    return pieces


def join_small(buffers: list[bytes]) -> bytes | Pieces:
    """Join the buffers unless they are large."""
    pieces = Pieces(buffers)
    return pieces if len(pieces) >= BUFFER_BYTES * len(buffers) else bytes(pieces)


def crc32_of(encoded: bytes | Pieces) -> int:
    """CRC-32 of an encoding."""
    if isinstance(encoded, bytes):
        return crc32(encoded)
    value = 0
    for buffer in encoded.buffers:
        value = crc32(buffer, value)
    return value


def split_bytes_field(number: int, encoded: bytes | memoryview) -> tuple[bytes, list[memoryview], bytes] | None:
    """Find the values of the repeated bytes field `number` in an encoded message, without copying them.

    Return a tuple: the encoded fields before the values, the values, and the encoded fields after the values.

    Return None if the caller must decode the message with protobuf instead. That is the case if the message is small or
    invalid, has many small fields, or has other fields between the values.
    """
    size = len(encoded)
    if size < LARGE_BYTES:
        return None
    view, position, first, end = memoryview(encoded), 0, 0, 0
    values: list[memoryview] = []
    try:
        for _ in range(size // BUFFER_BYTES + OTHER_FIELDS_MAX):
            start = position
            tag, position = varint_at(view, position)
            match tag & 7:
                case 0:
                    _, position = varint_at(view, position)
                case 1:
                    position += 8
                case 2:
                    length, position = varint_at(view, position)
                    if tag >> 3 == number:
                        if values and start != end:
                            return None
                        first, end = (first if values else start), position + length
                        values.append(view[position:end])
                    position += length
                case 5:
                    position += 4
                case _:
                    return None
            if position >= size:
                return (bytes(view[:first]), values, bytes(view[end:])) if values and position == size else None
    except IndexError:
        pass  # it ends within a field
    return None


def varint_at(view: memoryview, position: int) -> tuple[int, int]:
    """Return the number at this position, and the position behind it. Raises IndexError."""
    value = shift = 0
    while True:
        byte = view[position]
        position += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, position
        shift += 7
        if shift > 63:
            raise IndexError


def encode_batch(batch: EntryBatch) -> bytes:
    """Encode the batch."""
    return bytes(encode_in_pieces(batch))


def encode_in_pieces(batch: EntryBatch) -> bytes | Pieces:
    """Encode the batch, and cache the result in it. Large commands are referenced by the result, not copied."""
    encoded = batch.encoded
    if encoded is None:
        large = sum(map(len, batch.commands)) >= LARGE_BYTES
        record = pb.EntryBatch(
            term=batch.term,
            first_index=batch.first_index,
            kind=int(batch.kind),  # type: ignore[arg-type]  # the numbers of EntryKind are those of the protobuf enum
            commands=() if large else batch.commands,
            elapsed_us=batch.time.elapsed_us,
            wall_us=batch.time.wall_us,
            trace=batch.trace,
        )
        if batch.configuration is not None:
            record.configuration.CopyFrom(encode_configuration(batch.configuration))
        if batch.check is not None:
            full, agreed, of_replies = batch.check
            encoded_hash = None if agreed is None else encode_state_hash(agreed)
            record.check.CopyFrom(pb.StateCheck(anew=full, agreed=encoded_hash, of_replies=of_replies))
        encoded = record.SerializeToString()
        if large:  # protobuf accepts fields in any order
            encoded = join_small([encoded, *encode_bytes_field(pb.EntryBatch.COMMANDS_FIELD_NUMBER, batch.commands)])
        object.__setattr__(batch, "encoded", encoded)  # a cache, which is not part of the batch's value
    return encoded


def decode_batch(received: bytes | memoryview) -> EntryBatch:
    """Decode a batch. Raises BadRecord for anything that encode_batch does not produce."""
    number = pb.EntryBatch.COMMANDS_FIELD_NUMBER
    split = split_bytes_field(number, received)
    encoded: bytes | Pieces
    try:
        if split is not None and not split[2]:
            record = pb.EntryBatch.FromString(split[0])
            commands = tuple(map(bytes, split[1]))
            encoded = Pieces([split[0], *encode_bytes_field(number, commands)])
        else:
            encoded = bytes(received)
            record = pb.EntryBatch.FromString(encoded)
            commands = tuple(record.commands)
    except DecodeError as error:
        raise BadRecord(f"not an entry batch: {error}") from None
    if not commands:
        raise BadRecord("an entry batch without entries")
    if not 1 <= record.first_index <= INDEX_MAX - len(commands) or not 1 <= record.term <= INDEX_MAX:
        raise BadRecord(f"term {record.term} or index {record.first_index} is out of bounds")
    try:
        kind = EntryKind(record.kind)
    except ValueError:
        raise BadRecord(f"unknown kind of entry {record.kind}: a newer geraft wrote it") from None
    if record.elapsed_us > INDEX_MAX or record.wall_us > INDEX_MAX:
        raise BadRecord(f"the time {record.elapsed_us}, {record.wall_us} is out of bounds")
    configuration = None
    if kind not in COMMAND_KINDS and commands != (b"",):
        raise BadRecord(f"a {kind.name} batch must hold exactly one empty command")
    if (kind is EntryKind.CONFIGURATION) != record.HasField("configuration"):
        raise BadRecord("an entry must have a configuration if and only if its kind is CONFIGURATION")
    if kind is EntryKind.CONFIGURATION:
        configuration = decode_configuration(record.configuration)
    elif kind is EntryKind.SESSION:
        _check_session_commands(commands)
    elif kind is EntryKind.LEVEL:
        for command in commands:
            decode_level(command)
    elif kind is EntryKind.VERDICT:
        for command in commands:
            decode_verdict(command)
    check = None
    if kind is EntryKind.NOOP and record.HasField("check"):
        agreed = decode_state_hash(record.check.agreed) if record.check.HasField("agreed") else None
        check = StateCheck(record.check.anew, agreed, record.check.of_replies)
    return EntryBatch(
        term=record.term,
        first_index=record.first_index,
        kind=kind,
        commands=commands,
        configuration=configuration,
        time=EntryTime(record.elapsed_us, record.wall_us),
        trace=record.trace,
        check=check,
        encoded=encoded,
    )


def encode_level(level: int, identity: str = "", app_name: str = "") -> bytes:
    """Encode the command of a LEVEL entry, which raises the cluster's feature level.

    identity, app_name: become those of the cluster, if it has none yet.
    """
    return pb.LevelCommand(level=level, identity=identity, app_name=app_name).SerializeToString()


def decode_level(command: bytes) -> int:
    """Return the level in a command. Raises BadRecord, also for a level that this release does not support."""
    try:
        level = pb.LevelCommand.FromString(command).level
    except DecodeError as error:
        raise BadRecord(f"not a feature level: {error}") from None
    if not level:
        raise BadRecord("an entry that raises the feature level to 0")
    check_level(level)
    return level


def check_level(level: int) -> None:
    """Raise BadRecord for a feature level that this release does not support."""
    if level > FEATURE_LEVEL:
        raise BadRecord(
            f"feature level {level}: geraft {__version__} supports levels up to {FEATURE_LEVEL}, a later release"
            " wrote this"
        )


class EntryVerdict(NamedTuple):
    """Decision of a leader about a costly entry: whether all members apply it."""

    entry_index: int
    accepted: bool


def encode_verdict(verdict: EntryVerdict) -> bytes:
    """Encode the command of a VERDICT entry."""
    return pb.VerdictCommand(index=verdict.entry_index, accepted=verdict.accepted).SerializeToString()


def decode_verdict(command: bytes) -> EntryVerdict:
    """Decode the command of a VERDICT entry. Raises BadRecord."""
    try:
        record = pb.VerdictCommand.FromString(command)
    except DecodeError as error:
        raise BadRecord(f"not a verdict: {error}") from None
    if not 1 <= record.index <= INDEX_MAX:
        raise BadRecord(f"a verdict has the invalid entry index {record.index}")
    return EntryVerdict(record.index, record.accepted)


def encode_state_hash(made: StateHash) -> pb.StateHash:
    return pb.StateHash(index=made.index, hash=made.hash, anew=made.full, schemas=made.schemas)


def decode_state_hash(record: pb.StateHash) -> StateHash:
    """Decode a state hash. Raises BadRecord for values that no server produces."""
    if not 1 <= record.index <= INDEX_MAX or not HASH_VERSION_BYTES < len(record.hash) <= STATE_HASH_BYTES_MAX:
        raise BadRecord(f"a state hash has an invalid length ({len(record.hash)} bytes) or index ({record.index})")
    if len(record.schemas) % SCHEMA_BYTES:
        raise BadRecord(f"the schemas of a state hash have an invalid length ({len(record.schemas)} bytes)")
    return StateHash(record.index, record.hash, record.anew, record.schemas)


def _check_session_commands(commands: Iterable[bytes]) -> None:
    """Raise BadRecord for a command that can't be decoded, so that it is rejected before it is written to the log."""
    for command in commands:
        if not _command_start(command):
            try:
                record = pb.SessionCommand.FromString(command)
            except DecodeError as error:
                raise BadRecord(f"not a command of a session: {error}") from None
            if record.number:
                raise BadRecord("the fields of a session write are not in order")


# The session write below has the encoding that protobuf would produce, in a tenth of the time: numbers have a fixed
# width.

_SHORT_WRITE = struct.Struct("<BQBQBQBB")
_LONG_WRITE = struct.Struct("<BQBQBQB")
_TAGS = (1 << 3 | 1, 2 << 3 | 1, 3 << 3 | 1, 4 << 3 | 2)
"""Tags (field number and wire type) of session, number, answered_below and command."""
_SESSION, _NUMBER, _ANSWERED_BELOW, _COMMAND = _TAGS


def encode_session_write(session: int, number: int, answered_below: int, command: bytes) -> bytes:
    """Encode a SessionCommand with a command for the app, which is applied once per session and number.

    Session and write numbers take 29 bytes before the app's command.
    """
    length = len(command)
    if length < 0x80:
        head = (_SESSION, session, _NUMBER, number, _ANSWERED_BELOW, answered_below, _COMMAND, length)
        return _SHORT_WRITE.pack(*head) + command
    numbers = _LONG_WRITE.pack(_SESSION, session, _NUMBER, number, _ANSWERED_BELOW, answered_below, _COMMAND)
    return b"".join([numbers[:-1], *encode_bytes_field(pb.SessionCommand.COMMAND_FIELD_NUMBER, [command])])


def decode_session_write(encoded: bytes) -> tuple[int, int, int, bytes] | None:
    """Return session, number, answered_below and command; None for any other SessionCommand."""
    start = _command_start(encoded)
    if not start:
        return None
    _, session, _, number, _, answered_below, _ = _LONG_WRITE.unpack_from(encoded)
    return session, number, answered_below, encoded[start:]


def _command_start(encoded: bytes) -> int:
    """Return the offset of the app's command, which fills the rest of `encoded`; 0 if encode_session_write() did not
    produce these bytes."""
    size = len(encoded)
    place = _LONG_WRITE.size
    if size <= place or (encoded[0], encoded[9], encoded[18], encoded[27]) != _TAGS:
        return 0
    if encoded[place] + place + 1 == size and size <= place + 0x80:
        return place + 1
    length = shift = 0
    while place < size and shift < 64:
        byte = encoded[place]
        place += 1
        length |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            return place if place + length == size else 0
    return 0


def encode_configuration(configuration: Configuration) -> pb.Configuration:
    birth = configuration.birth
    return pb.Configuration(
        voters=map(_encode_member, configuration.voters),
        learners=map(_encode_member, configuration.learners),
        outgoing=map(_encode_member, configuration.outgoing),
        birth=pb.Birth(**asdict(birth)) if birth is not None else None,
        lossy_stores=configuration.lossy_stores,
        has_read_leases=configuration.has_read_leases,
    )


def decode_configuration(record: pb.Configuration) -> Configuration:
    """Decode a configuration. Raises BadRecord if it has no voters, a duplicate member, or an invalid id or address."""
    birth = record.birth
    configuration = Configuration(
        voters=_decode_members(record.voters),
        learners=_decode_members(record.learners),
        outgoing=_decode_members(record.outgoing),
        birth=Birth(birth.cluster_id, birth.identity, birth.generation) if birth.identity else None,
        lossy_stores=tuple(record.lossy_stores),
        has_read_leases=record.has_read_leases,
    )
    if not configuration.voters:
        raise BadRecord("a configuration without voters")
    return configuration


def encode_snapshot(snapshot: Snapshot) -> pb.Snapshot:
    return pb.Snapshot(
        last_entry=pb.EntryId(term=snapshot.last_entry.term, index=snapshot.last_entry.index),
        configuration=encode_configuration(snapshot.configuration),
        configuration_index=snapshot.configuration_index,
        size_bytes=snapshot.size_bytes,
        checksum=snapshot.checksum,
        sessions_size_bytes=len(snapshot.sessions),
        sessions_checksum=crc32(snapshot.sessions),
    )


def time_in_session_table(encoded: bytes) -> pb.AppliedTime:
    """Return the log time in an encoded ClusterState. Raises DecodeError."""
    return pb.SessionTable.FromString(encoded).time


def level_in_session_table(encoded: bytes) -> int:
    """Return the feature level in an encoded ClusterState; 0 if it can't be decoded."""
    try:
        return pb.SessionTable.FromString(encoded).feature_level
    except DecodeError:  # reported when the snapshot is restored
        return 0


def decode_snapshot(record: pb.Snapshot) -> Snapshot:
    """Decode a snapshot record without its ClusterState, which is sent separately. Raises BadRecord."""
    term, index = record.last_entry.term, record.last_entry.index
    if not (1 <= term <= INDEX_MAX and 1 <= index <= INDEX_MAX and record.size_bytes <= INDEX_MAX):
        raise BadRecord(f"a snapshot has an invalid term ({term}), index ({index}) or size ({record.size_bytes} bytes)")
    if not 1 <= record.configuration_index <= index:
        raise BadRecord(f"snapshot {index} has the invalid configuration index {record.configuration_index}")
    return Snapshot(
        last_entry=EntryId(term, index),
        configuration=decode_configuration(record.configuration),
        configuration_index=record.configuration_index,
        size_bytes=record.size_bytes,
        checksum=record.checksum,
    )


def _encode_member(member: Member) -> pb.Member:
    return pb.Member(id=member.id, address=member.address, store_id=member.store_id)


def _decode_members(records: Iterable[pb.Member]) -> tuple[Member, ...]:
    members = tuple(sorted(Member(record.id, record.address, record.store_id) for record in records))
    if len({member.id for member in members}) < len(members):
        raise BadRecord("a configuration has a duplicate member")
    for member in members:
        try:
            check_id(member.id)
            _check_address(member.address, f"the address of {member.id}")
            if member.store_id:
                check_id(member.store_id, "the id of a store")
        except ConfigError as error:
            raise BadRecord(str(error)) from None
    return members
