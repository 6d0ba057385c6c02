"""The full format of a snapshot with databases. Without databases, a snapshot is that of the structures alone.

MAGIC is followed by records, each with its kind, the length of its content, and the content:

STATE       the first record: the state of each database by name (state.py), in MessagePack
STRUCTURES  the snapshot of the structures, in pieces
DATABASE    the name of the database to which the following records belong
STAGED      staged pages, as whole pages of deltas.py
PAGES       committed pages, likewise

The pages come last, so that a node which has them already need not read them.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Mapping
from enum import IntEnum
from itertools import chain
from typing import NamedTuple

import msgpack

from geraft.errors import StorageCorrupt
from geraft.pages.deltas import Delta, decode_deltas, encode_whole
from geraft.pages.files.version import Pages, Version
from geraft.pages.state import DatabaseState

MAGIC = b"\xc1geraft databases 1\n"
RECORD = struct.Struct(">BI")


class Record(IntEnum):
    STATE = 0
    STRUCTURES = 1
    DATABASE = 2
    STAGED = 3
    PAGES = 4


class SnapshotPages(NamedTuple):
    """A batch of pages from a snapshot, with the name of their database. The first batch of a database is empty."""

    name: str
    is_staged: bool
    deltas: list[Delta]


class DecodedSnapshot(NamedTuple):
    """A snapshot that is being read.

    pieces: the snapshot of the structures, in the pieces of its records.
    pages: an iterator over the remaining records, which hold the pages.
    """

    databases: dict[str, DatabaseState]
    pieces: list[bytes]
    pages: Iterator[SnapshotPages]

    def take_structures(self) -> bytes:
        """Return the snapshot of the structures, and free the memory of its pieces."""
        structures = b"".join(self.pieces)
        self.pieces.clear()
        return structures


def encode_state(databases: Mapping[str, DatabaseState]) -> bytes:
    encoded: bytes = msgpack.packb({name: databases[name].to_record() for name in sorted(databases)})
    return encoded


def encode_start(state: bytes, structures: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the bytes of a snapshot up to its pages.

    state: the state of the databases, as returned by encode_state().
    structures: the snapshot of the structures, in pieces.
    """
    yield MAGIC + _record(Record.STATE, state)
    for piece in structures:
        yield _record(Record.STRUCTURES, piece)


def encode_pages(versions: Mapping[str, Version]) -> Iterator[bytes]:
    """Yield the rest of a snapshot. versions: the version that its state has for each database, by name."""
    for name, version in sorted(versions.items()):
        yield encode_name(name)
        for pages in version.staged_pages():
            yield _record(Record.STAGED, _encode_batch(pages))
        for pages in version.all_pages():
            yield _record(Record.PAGES, _encode_batch(pages))


def encode_name(name: str) -> bytes:
    return _record(Record.DATABASE, name.encode())


def peek(chunks: Iterable[bytes], size_bytes: int) -> tuple[bytes, Iterator[bytes]]:
    """Return at least so many of the first bytes if there are as many, and all chunks. These begin with those bytes."""
    remaining = iter(chunks)
    start = b""
    while len(start) < size_bytes and (chunk := next(remaining, None)) is not None:
        start += chunk
    return start, chain([start], remaining)


def peek_page_count(chunks: Iterable[bytes]) -> tuple[int, Iterator[bytes]]:
    """Return the number of pages in a snapshot, and all its chunks. Raises StorageCorrupt."""
    state_at = len(MAGIC) + RECORD.size
    start, chunks = peek(chunks, state_at)
    if not start.startswith(MAGIC) or len(start) < state_at:
        return 0, chunks
    state_end = state_at + RECORD.unpack_from(start, len(MAGIC))[1]
    start, chunks = peek(chunks, state_end)
    databases = _decode_state(start[state_at:state_end])
    return sum(one.head.page_count + one.staged_count for one in databases.values()), chunks


def decode_snapshot(chunks: Iterable[bytes]) -> DecodedSnapshot:
    """Read a snapshot up to the point where its pages begin.

    Raises StorageCorrupt. Iterating over the pages of the result may raise it too.
    """
    start, chunks = peek(chunks, len(MAGIC))
    if not start.startswith(MAGIC):
        return DecodedSnapshot({}, list(chunks), iter(()))
    records = _records(chain([next(chunks)[len(MAGIC) :]], chunks))
    kind, state = next(records, (None, b""))
    if kind != Record.STATE:
        raise StorageCorrupt("the snapshot lacks the state of its databases")
    pieces = []
    for record in records:
        if record[0] != Record.STRUCTURES:
            records = chain([record], records)
            break
        pieces.append(record[1])
    return DecodedSnapshot(_decode_state(state), pieces, _decode_pages(records))


def _record(kind: Record, content: bytes) -> bytes:
    return RECORD.pack(kind, len(content)) + content


def _encode_batch(pages: Pages) -> bytes:
    return b"".join(encode_whole(*page) for page in pages)


def _decode_state(state: bytes) -> dict[str, DatabaseState]:
    try:
        return {name: DatabaseState.from_record(record) for name, record in msgpack.unpackb(state).items()}
    except (ValueError, TypeError, AttributeError) as error:
        raise StorageCorrupt(f"the state of the databases in the snapshot can't be read: {error}") from None


def _records(chunks: Iterable[bytes]) -> Iterator[tuple[int, bytes]]:
    waiting = bytearray()
    for chunk in chunks:
        waiting += chunk
        while len(waiting) >= RECORD.size:
            kind, length = RECORD.unpack_from(waiting)
            if len(waiting) < (end := RECORD.size + length):
                break
            yield kind, bytes(waiting[RECORD.size : end])
            del waiting[:end]
    if waiting:
        raise StorageCorrupt("the snapshot ends within a record")


def _decode_pages(records: Iterable[tuple[int, bytes]]) -> Iterator[SnapshotPages]:
    name = ""
    for kind, content in records:
        if kind == Record.DATABASE:
            name = content.decode(errors="replace")
            yield SnapshotPages(name, False, [])
            continue
        try:
            if kind not in (Record.STAGED, Record.PAGES):
                raise ValueError(f"it has a record of kind {kind}")
            deltas = decode_deltas(content)
        except ValueError as error:
            raise StorageCorrupt(f"the pages of {name!r} in the snapshot can't be read: {error}") from None
        yield SnapshotPages(name, kind == Record.STAGED, deltas)
