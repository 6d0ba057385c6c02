"""The reply record (log.db.replies): the checksums of the last replies that a node's app has given.

A node writes it before it answers, so the record survives the death of the process. A missing or outdated record is
never wrong, but proves less. So the file is not synced, and its errors are ignored.
"""

from __future__ import annotations

import os
from contextlib import suppress
from struct import Struct
from zlib import crc32

from geraft.core.entries import EntryId
from geraft.files import close_now, open_file

FIELDS = Struct(">QQ12s")
"""The term and index of an entry, and the hash of the replies up to it. A CRC-32 follows, which starts with that of
the store id."""
SLOT_BYTES = FIELDS.size + 4
SLOTS = 128
"""The file has several slots, because a node may apply entries that its own log store then loses in the crash."""


class ReplyRecord:
    """The open file, for one thread.

    store_path: the path of the log; "" for a record without a file.
    store_id: that of the log store. The slots of another store are ignored.
    """

    def __init__(self, store_path: str = "", store_id: str = "") -> None:
        self._seed = crc32(store_id.encode())
        self._slot = 0
        self._descriptor = -1
        if store_path:
            with suppress(OSError):
                self._descriptor = open_file(f"{os.path.abspath(store_path)}.replies", os.O_RDWR | os.O_CREAT)

    def read(self) -> dict[EntryId, bytes]:
        """Return the hashes of the intact slots, by their entries."""
        found: dict[EntryId, bytes] = {}
        with suppress(OSError):
            content = os.pread(self._descriptor, SLOTS * SLOT_BYTES, 0)
            for start in range(0, len(content) - SLOT_BYTES + 1, SLOT_BYTES):
                term, index, hash = FIELDS.unpack_from(content, start)
                if content[start : start + SLOT_BYTES] == self._encode(EntryId(term, index), hash):
                    found[EntryId(term, index)] = hash
        return found

    def write(self, entry: EntryId, hash: bytes) -> None:
        if self._descriptor >= 0:
            with suppress(OSError):
                os.pwrite(self._descriptor, self._encode(entry, hash), self._slot * SLOT_BYTES)
            self._slot = (self._slot + 1) % SLOTS

    def _encode(self, entry: EntryId, hash: bytes) -> bytes:
        fields = FIELDS.pack(*entry, hash)
        return fields + crc32(fields, self._seed).to_bytes(4)

    def close(self) -> None:
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            close_now(descriptor)
