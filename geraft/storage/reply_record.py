"""The reply record (log.db.replies): the checksum of an app's replies after each of the last batches of the log.

A node writes it before it answers, so the record survives the death of the process. A missing or outdated record is
never wrong, but proves less. So the file is not synced, and its errors are ignored.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing, suppress
from struct import Struct
from zlib import crc32

from geraft.core.entries import EntryId, StateHash
from geraft.files import close_now, open_file

FIELDS = Struct(">QQ12s")
"""The term and index of an entry, and the hash of the replies up to it. A CRC-32 follows, which starts with that of
the store id."""
SLOT_BYTES = FIELDS.size + 4
SLOTS = 2**17
"""An entry has the slot of its index modulo this number."""
GAP_BYTES_MAX = 4096
"""Slots that are at most this far apart are written together."""


class ReplyRecord:
    """The open file. One thread writes it, and any thread may call find().

    store_path: the path of the log; "" for a record without a file.
    store_id: that of the log store. The slots of another store are ignored.
    """

    def __init__(self, store_path: str = "", store_id: str = "", *, is_read_only: bool = False) -> None:
        self._seed = crc32(store_id.encode())
        self._noted = bytearray()  # the slots from _offset on that are not written yet
        self._offset = 0
        self._descriptor = -1
        if store_path:
            with suppress(OSError):
                flags = os.O_RDONLY if is_read_only else os.O_RDWR | os.O_CREAT
                self._descriptor = open_file(f"{os.path.abspath(store_path)}.replies", flags)

    def find(self, entry: EntryId) -> bytes:
        """Return the hash of the replies up to this entry; b"" if the record has none."""
        if self._descriptor >= 0:
            with suppress(OSError):
                slot = os.pread(self._descriptor, SLOT_BYTES, entry.index % SLOTS * SLOT_BYTES)
                if len(slot) == SLOT_BYTES and slot == self._encode(entry, hash := FIELDS.unpack_from(slot)[2]):
                    return bytes(hash)
        return b""

    def find_newest(self, after: int, last_index: int, term_at: Callable[[int], int | None]) -> StateHash | None:
        """Return the hash of the last recorded entry of a log within this range; None if there is none."""
        for index in range(last_index, max(after, last_index - SLOTS), -1):
            if hash := self.find(EntryId(term_at(index) or 0, index)):
                return StateHash(index, hash)
        return None

    def note(self, entry: EntryId, hash: bytes) -> None:
        """Keep the hash of the replies up to this entry for the next write()."""
        offset = entry.index % SLOTS * SLOT_BYTES
        gap_bytes = offset - self._offset - len(self._noted)
        if not (self._noted and 0 <= gap_bytes <= GAP_BYTES_MAX):
            self.write()
            self._offset, gap_bytes = offset, 0
        self._noted += bytes(gap_bytes) + self._encode(entry, hash)

    def write(self) -> None:
        if self._noted and self._descriptor >= 0:
            with suppress(OSError):
                os.pwrite(self._descriptor, self._noted, self._offset)
        self._noted.clear()

    def _encode(self, entry: EntryId, hash: bytes) -> bytes:
        fields = FIELDS.pack(*entry, hash)
        return fields + crc32(fields, self._seed).to_bytes(4)

    def clear(self) -> None:
        """Drop all hashes, because they may be those of a wrong state."""
        self._noted.clear()
        with suppress(OSError):
            os.ftruncate(self._descriptor, 0)

    def close(self) -> None:
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            close_now(descriptor)


def record_replies(store_path: str, store_id: str, entry: EntryId, hash: bytes) -> None:
    """Write one hash to the record, from another thread than its writer. Blocks."""
    with closing(ReplyRecord(store_path, store_id)) as record:
        record.note(entry, hash)
        record.write()
