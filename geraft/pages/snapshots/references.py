"""A reference: a snapshot that has the roots of its databases in place of their pages. It never leaves its node.

It is REFERENCE_MAGIC, the length and the CRC-32 of a header, and that header. The rest is a full snapshot (stream.py)
up to the first DATABASE record. The header has the measure of the missing records and the roots, in MessagePack.

The log store records the size and the checksum of the full snapshot, which is what a member or a backup receives.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain
from struct import Struct
from typing import NamedTuple
from zlib import crc32

import msgpack

from geraft.errors import StorageCorrupt
from geraft.pages.files.names import data_path, databases_path, store_prefix
from geraft.pages.files.recovery import open_synced
from geraft.pages.files.roots import Root
from geraft.pages.snapshots.checksums import Measure
from geraft.pages.snapshots.stream import encode_pages, peek
from geraft.storage.snapshot_repositories import FileRepository

REFERENCE_MAGIC = b"\xc1geraft databases in files 1\n"
FRAME = Struct(">II")
HEADER_AT = len(REFERENCE_MAGIC) + FRAME.size


class Reference(NamedTuple):
    """The header of a reference. pages: the measure of the records that it lacks. roots: by the database's name."""

    pages: Measure
    roots: Mapping[str, Root]

    def encode(self) -> bytes:
        header: bytes = msgpack.packb([*self.pages, {name: root.encode() for name, root in self.roots.items()}])
        return REFERENCE_MAGIC + FRAME.pack(len(header), crc32(header)) + header


def sizes_by_path(directory: str, roots: Mapping[str, Root]) -> dict[str, int]:
    """Return the number of blocks that the roots need of each data file."""
    return {
        data_path(store_prefix(directory, name), file): size
        for name, root in roots.items()
        for file, size in root.sizes.items()
    }


def split_reference(stored: Iterable[bytes]) -> tuple[Reference | None, Iterator[bytes]]:
    """Return the header of a stored snapshot, and the bytes after it. A full snapshot has no header.

    Raises StorageError.
    """
    start, chunks = peek(stored, HEADER_AT)
    if len(start) < HEADER_AT or not start.startswith(REFERENCE_MAGIC):
        return None, chunks
    length, checksum = FRAME.unpack_from(start, len(REFERENCE_MAGIC))
    start, chunks = peek(chunks, HEADER_AT + length)
    header = start[HEADER_AT : HEADER_AT + length]
    if crc32(header) != checksum or not header:
        raise StorageCorrupt("the snapshot's list of data files has the wrong checksum")
    size_bytes, pages_checksum, roots = msgpack.unpackb(header)
    reference = Reference(Measure(size_bytes, pages_checksum), {name: Root.decode(one) for name, one in roots.items()})
    return reference, chain([next(chunks)[HEADER_AT + length :]], chunks)


def as_full_snapshot(stored: Iterable[bytes], directory: Callable[[], str]) -> Iterator[bytes]:
    """Yield a stored snapshot in the full format. Raises StorageError.

    directory: a function that returns the directory of the node's page stores.
    """
    reference, chunks = split_reference(stored)
    roots = {} if reference is None else reference.roots
    versions = {name: open_synced(store_prefix(directory(), name), root) for name, root in roots.items()}
    yield from filter(None, chunks)
    yield from encode_pages(versions)


def open_stored_snapshot(snapshots_path: str, index: int) -> Iterator[bytes]:
    """Return a snapshot in a node's directory in the full format, for a tool that runs without the node's app."""
    return as_full_snapshot(FileRepository(snapshots_path).open(index), partial(databases_path, snapshots_path))
