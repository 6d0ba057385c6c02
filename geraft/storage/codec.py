"""The values of the RaftStorage interface as bytes, for stores outside geraft.

The encodings are the protobuf messages that geraft's own stores use. They contain no checksum.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from google.protobuf.message import DecodeError

from geraft.core.entries import EntryBatch
from geraft.core.membership import Configuration
from geraft.core.snapshots import Snapshot
from geraft.errors import StorageCorrupt
from geraft.pb import file_store_pb2 as store_pb
from geraft.pb import geraft_pb2 as pb
from geraft.replicated import encoding
from geraft.storage import state_encoding
from geraft.storage.base import StoredState


def encode_batch(batch: EntryBatch) -> bytes:
    """Encode a batch with all its fields."""
    return encoding.encode_batch(batch)


def decode_batch(encoded: bytes | memoryview) -> EntryBatch:
    """Decode the result of encode_batch. Raises StorageCorrupt."""
    with _decoding("batch"):
        return encoding.decode_batch(encoded)


def encode_state(state: StoredState) -> bytes:
    """Encode a state, including its identity, ballot, configurations and snapshot records."""
    return state_encoding.encode_state(state).SerializeToString()


def decode_state(encoded: bytes | memoryview) -> StoredState:
    """Decode the result of encode_state. Raises StorageCorrupt."""
    with _decoding("state"):
        record = store_pb.State.FromString(bytes(encoded))
        if not record.HasField("last_entry"):  # otherwise an emptied file would pass for a new store
            raise encoding.BadRecord("it is incomplete")
        return state_encoding.decode_state(record)


def encode_snapshot(snapshot: Snapshot) -> bytes:
    """Encode a snapshot record with all its fields."""
    return state_encoding.encode_snapshot(snapshot).SerializeToString()


def decode_snapshot(encoded: bytes | memoryview) -> Snapshot:
    """Decode the result of encode_snapshot. Raises StorageCorrupt."""
    with _decoding("snapshot record"):
        return state_encoding.decode_snapshot(store_pb.Snapshot.FromString(bytes(encoded)))


def encode_configuration(configuration: Configuration) -> bytes:
    """Encode a configuration with all its fields."""
    return encoding.encode_configuration(configuration).SerializeToString()


def decode_configuration(encoded: bytes | memoryview) -> Configuration:
    """Decode the result of encode_configuration. Raises StorageCorrupt."""
    with _decoding("configuration"):
        return encoding.decode_configuration(pb.Configuration.FromString(bytes(encoded)))


@contextmanager
def _decoding(what: str) -> Iterator[None]:
    try:
        yield
    except (encoding.BadRecord, DecodeError) as error:
        raise StorageCorrupt(f"a stored {what} can't be decoded: {error}") from error
