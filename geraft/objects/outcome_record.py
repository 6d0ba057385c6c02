"""OutcomeRecord: the files in which a node keeps the outcomes of the entries that it has applied.

A restarted node compares its replay with them (replay_check.py, which also defines the bodies). The files are
named outcomes-1, outcomes-2 and so on, and lie beside the snapshots. A file ends after FILE_BYTES, or at damage.
A file is a sequence of blocks, one for each batch of applied entries, with big-endian numbers:

checksum  4 bytes: the CRC-32 of the store id and the rest of the block, so the blocks of another store are ignored
length    4 bytes: the size of the body
index     8 bytes: the last entry of the batch
term      8 bytes: the term of that entry
body
"""

from __future__ import annotations

import os
import re
import struct
from collections.abc import Callable, Iterator
from contextlib import suppress
from zlib import crc32

from geraft.common.logs import Logger
from geraft.core.entries import EntryId
from geraft.errors import StorageFailed
from geraft.files import close_now, make_directory, open_file, sync, wait_for_disk, write_all

log = Logger(__name__)

FILE_NAME = re.compile(r"outcomes-(\d+)")
FILE_BYTES = 256 * 1024
FINGERPRINTS_FILE = "applied-code.json"
"""The file that directories of 0.3.0 have for the same purpose. It is deleted whenever a file is begun."""
_HEAD = struct.Struct(">IQQ")
_CHECKSUM_BYTES = 4


class OutcomeRecord:
    """The record of one node. All methods block, and raise StorageFailed. Only sync() is for any thread.

    A block survives the end of the process as soon as append() has returned, and a power failure after the next sync().

    base_index: a function that returns the last entry that was cut from the log. Files up to that entry are deleted.
    """

    def __init__(self, directory: str, store_id: str, base_index: Callable[[], int]) -> None:
        self._directory = directory
        self._seed = crc32(store_id.encode())
        self._base_index = base_index
        self._last_indexes: dict[int, int] = {}  # the highest entry in each file, by the file's number
        self._number = 0
        self._descriptor: int | None = None
        self._size_bytes = 0
        self._unsynced: set[int] = set()

    def _path(self, number: int) -> str:
        return os.path.join(self._directory, f"outcomes-{number}")

    def read(self) -> Iterator[tuple[EntryId, bytes]]:
        """Yield the last entry and the body of each block, oldest first. Call this once, before append()."""
        try:
            names = os.listdir(self._directory) if os.path.isdir(self._directory) else []
            for number in sorted(int(found[1]) for found in map(FILE_NAME.fullmatch, names) if found):
                self._number, self._last_indexes[number] = number, 0
                for entry, body in self._blocks_in(self._path(number)):
                    self._last_indexes[number] = max(self._last_indexes[number], entry.index)
                    yield entry, body
        except OSError as error:
            raise StorageFailed(f"the outcomes of applied entries can't be read: {error}") from error

    def _blocks_in(self, path: str) -> Iterator[tuple[EntryId, bytes]]:
        with os.fdopen(open_file(path, os.O_RDONLY), "rb") as file:
            content = wait_for_disk(file.read)
        at = 0
        while (body_at := at + _CHECKSUM_BYTES + _HEAD.size) <= len(content):
            length, index, term = _HEAD.unpack_from(content, at + _CHECKSUM_BYTES)
            end = body_at + length
            if content[at : at + _CHECKSUM_BYTES] != self._checksum(content[at + _CHECKSUM_BYTES : end]):
                break
            yield EntryId(term, index), content[body_at:end]
            at = end
        self._size_bytes = at if at == len(content) else FILE_BYTES + 1
        if at < len(content):
            log.warning("%s is unreadable from byte %d on, so some entries may be replayed unchecked", path, at)

    def _checksum(self, content: bytes) -> bytes:
        return crc32(content, self._seed).to_bytes(_CHECKSUM_BYTES, "big")

    def append(self, last_entry: EntryId, body: bytes, *, is_durable: bool) -> None:
        """Write the block of a batch. After an error, call it again with the same block."""
        content = _HEAD.pack(len(body), last_entry.index, last_entry.term) + body
        block = self._checksum(content) + content
        try:
            if not self._number or self._size_bytes > FILE_BYTES:
                self._descriptor = self._begin_file()
            elif self._descriptor is None:
                self._descriptor = open_file(self._path(self._number), os.O_WRONLY)
            if os.pwrite(self._descriptor, block, self._size_bytes) < len(block):
                write_all(self._descriptor, [block], self._size_bytes)
        except OSError as error:
            path = self._path(self._number)
            raise StorageFailed(f"{path} could not be written: {error}", path=path) from error
        if self._last_indexes[self._number] < last_entry.index:
            self._last_indexes[self._number] = last_entry.index
        if is_durable:
            self._sync(self._number)
        else:
            self._unsynced.add(self._number)
        self._size_bytes += len(block)

    def _begin_file(self) -> int:
        """Delete the files that no replay needs, and return the descriptor of a new file."""
        self.close()
        make_directory(self._directory)
        base_index = self._base_index()
        for number in [number for number, index in self._last_indexes.items() if index <= base_index]:
            del self._last_indexes[number]
            with suppress(OSError):
                os.unlink(self._path(number))
        with suppress(OSError):
            os.unlink(os.path.join(self._directory, FINGERPRINTS_FILE))
        descriptor = open_file(self._path(self._number + 1), os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        self._number, self._size_bytes = self._number + 1, 0
        self._last_indexes[self._number] = 0
        return descriptor

    def sync(self) -> None:
        """Make the blocks durable that were written so far."""
        for number in self._unsynced.copy():
            self._unsynced.discard(number)
            self._sync(number)

    def _sync(self, number: int) -> None:
        path = self._path(number)
        try:
            with suppress(FileNotFoundError):  # it was deleted meanwhile
                sync(path)
            sync(self._directory)
        except OSError as error:
            raise StorageFailed(f"{path} could not be synced: {error}", path=path) from error

    def close(self) -> None:
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            close_now(descriptor)
