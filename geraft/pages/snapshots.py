"""The format of a snapshot with databases. Without databases, a snapshot is that of the structures alone.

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
from geraft.pages.reader import PageReader, Pages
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
    """A batch of pages from a snapshot, with the name of the database that they belong to."""

    name: str
    is_staged: bool
    deltas: list[Delta]


class DecodedSnapshot(NamedTuple):
    """A snapshot that is being read. pages: an iterator over the remaining records, which hold the pages."""

    databases: dict[str, DatabaseState]
    structures: bytes
    pages: Iterator[SnapshotPages]


def encode_state(databases: Mapping[str, DatabaseState]) -> bytes:
    encoded: bytes = msgpack.packb({name: databases[name].to_record() for name in sorted(databases)})
    return encoded


def encode_snapshot(state: bytes, structures: Iterable[bytes], readers: Mapping[str, PageReader]) -> Iterator[bytes]:
    """Yield the bytes of a snapshot.

    state: the state of the databases, as returned by encode_state().
    structures: the snapshot of the structures, in pieces.
    readers: a PageReader for each database, by name. Each must read the version that `state` has for its database.
    """
    yield MAGIC + _record(Record.STATE, state)
    for piece in structures:
        yield _record(Record.STRUCTURES, piece)
    databases = _decode_state(state)
    for name, reader in sorted(readers.items()):
        yield _record(Record.DATABASE, name.encode())
        for pages in reader.staged_pages(databases[name].staged_count):
            yield _record(Record.STAGED, _encode_pages(pages))
        for pages in reader.all_pages():
            yield _record(Record.PAGES, _encode_pages(pages))


def decode_snapshot(chunks: Iterable[bytes]) -> DecodedSnapshot:
    """Read a snapshot up to the point where its pages begin.

    Raises StorageCorrupt. Iterating over the pages of the result may raise it too.
    """
    chunks, start = iter(chunks), b""
    while len(start) < len(MAGIC) and (chunk := next(chunks, None)) is not None:
        start += chunk
    if not start.startswith(MAGIC):
        return DecodedSnapshot({}, b"".join([start, *chunks]), iter(()))
    records = _records(chain([start[len(MAGIC) :]], chunks))
    kind, state = next(records, (None, b""))
    if kind != Record.STATE:
        raise StorageCorrupt("the snapshot lacks the state of its databases")
    pieces = []
    for record in records:
        if record[0] != Record.STRUCTURES:
            records = chain([record], records)
            break
        pieces.append(record[1])
    return DecodedSnapshot(_decode_state(state), b"".join(pieces), _decode_pages(records))


def _record(kind: Record, content: bytes) -> bytes:
    return RECORD.pack(kind, len(content)) + content


def _encode_pages(pages: Pages) -> bytes:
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
            continue
        try:
            if kind not in (Record.STAGED, Record.PAGES):
                raise ValueError(f"it has a record of kind {kind}")
            deltas = decode_deltas(content)
        except ValueError as error:
            raise StorageCorrupt(f"the pages of {name!r} in the snapshot can't be read: {error}") from None
        yield SnapshotPages(name, kind == Record.STAGED, deltas)
