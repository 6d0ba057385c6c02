"""The file format of a checkpoint: a record of a node's state that refers to its page stores instead of copying them
(references.py). Its only purpose is to shorten the next start of that node.

It lies in the directory `checkpoint` among the page stores, in the frame of a snapshot file. Its content is MAGIC, the
length of a Position, that position in MessagePack, and the reference. The log store does not record it.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from struct import Struct
from typing import NamedTuple

import msgpack

from geraft.errors import StorageCorrupt
from geraft.pages.snapshots.stream import peek
from geraft.storage.snapshot_repositories import FileRepository, snapshot_files

MAGIC = b"\xc1geraft checkpoint 1\n"
LENGTH = Struct(">I")
POSITION_AT = len(MAGIC) + LENGTH.size


class Position(NamedTuple):
    """The place of a checkpoint in the history of its node.

    entry_index, entry_time: the last entry that the state includes, with its log time.
    snapshot: the index and the checksum of the node's newest snapshot at that moment; zeros if there was none.
    log_bytes: the size of the log between that snapshot and the entry.
    sessions: the encoded ClusterState after the entry.
    """

    store_id: str
    entry_index: int
    entry_time: tuple[int, int]
    snapshot: tuple[int, int]
    log_bytes: int
    sessions: bytes


class CheckpointFiles:
    """The stored checkpoints, by the index of their entry. All methods raise StorageError.

    databases_path: the directory of the page stores.
    """

    def __init__(self, databases_path: str) -> None:
        self._directory = os.path.join(databases_path, "checkpoint")

    def indexes(self) -> Sequence[int]:
        """Return the indexes in ascending order. Changes no file."""
        return sorted(snapshot_files(self._directory))

    def save(self, position: Position, reference: Iterable[bytes]) -> None:
        encoded = msgpack.packb(position)
        start = MAGIC + LENGTH.pack(len(encoded)) + encoded
        FileRepository(self._directory).save(position.entry_index, chain([start], reference))

    def open(self, index: int) -> tuple[Position, Iterator[bytes]]:
        """Return the position and the chunks of the reference. Only reading all chunks verifies the checksum."""
        start, chunks = peek(FileRepository(self._directory).open(index), POSITION_AT)
        if len(start) < POSITION_AT or not start.startswith(MAGIC):
            raise StorageCorrupt("it has another format")
        end = POSITION_AT + LENGTH.unpack_from(start, len(MAGIC))[0]
        start, chunks = peek(chunks, end)
        try:
            position = Position(*msgpack.unpackb(start[POSITION_AT:end], use_list=False))
        except (ValueError, TypeError) as error:
            raise StorageCorrupt(f"its position can't be read: {error}") from None
        return position, chain([next(chunks)[end:]], chunks)

    def delete_all_but(self, kept_index: int) -> None:
        """Delete the other checkpoints, and what a crash has left of one."""
        if os.path.isdir(self._directory):
            repository = FileRepository(self._directory)
            for index in set(repository.indexes()) - {kept_index}:
                repository.delete(index)
