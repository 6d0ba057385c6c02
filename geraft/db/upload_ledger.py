"""The ledger of a folder of copies (upload_copies.py): a file that spares each new copy a scan of the folder.

The file begins with a header, which has the total size of the copies. One line follows for each copy that the last scan
has found, the least recently used one first. Evictions consume these lines. A copy that was added or used after the
scan is newer than the others, so it needs no line. The folder is scanned again when no line is left. So a scan of n
copies is followed by n evictions or uses.

The ledger is only a cache. Each update ends by setting the folder's modification time to a moment in the past, and
storing that time in the header. If the two times differ, something else has added or removed an entry: a process that
was killed during an update, or a program that cleans /var/tmp. The folder is then scanned.
"""

from __future__ import annotations

import io
import os
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

LEDGER_NAME = "ledger"
HEADER = struct.Struct("<qqq")
"""The folder's modification time in nanoseconds, the total size of the copies, and the offset of the next line."""
PAST_NS = 10 * 10**9
"""How far the folder's time is set back. A later change then gets another time, however coarse the clock is."""


class ListedCopy(NamedTuple):
    """A copy as a scan has found it. used_ns: the modification time of its link."""

    used_ns: int
    size_bytes: int
    link_name: str

    def encode(self) -> bytes:
        return b"%d %d %s\n" % (self.used_ns, self.size_bytes, os.fsencode(self.link_name).hex().encode())

    @classmethod
    def decode(cls, line: bytes) -> ListedCopy:
        """Raises ValueError."""
        used_ns, size_bytes, link_name = line.split()
        return cls(int(used_ns), int(size_bytes), os.fsdecode(bytes.fromhex(link_name.decode())))


class Ledger:
    """The ledger during one update. The caller adds the size of a new copy to `total_bytes`."""

    def __init__(self, folder: Path, scan: Callable[[], list[ListedCopy]], stored: BinaryIO) -> None:
        self._folder, self._scan, self._content = folder, scan, stored
        self._scanned: bytes | None = None
        """The lines for the file, if this update has scanned the folder."""
        changed_ns, self.total_bytes, self._offset = HEADER.unpack(stored.read(HEADER.size).ljust(HEADER.size, b"\0"))
        if changed_ns != folder.stat().st_mtime_ns or self._offset < HEADER.size:
            self._rebuild()

    def _rebuild(self) -> None:
        copies = sorted(self._scan())
        self.total_bytes, self._offset = sum(copy.size_bytes for copy in copies), HEADER.size
        self._scanned = bytes(HEADER.size) + b"".join(copy.encode() for copy in copies)
        self._content = io.BytesIO(self._scanned)

    def oldest(self) -> ListedCopy | None:
        """Return the least recently used copy; None if there is no copy."""
        while True:
            self._content.seek(self._offset)
            line = self._content.readline()
            try:
                copy = ListedCopy.decode(line)
                used_ns = (self._folder / copy.link_name).lstat().st_mtime_ns
            except ValueError, FileNotFoundError:  # No line is left, or a power failure has damaged the lines.
                if self._scanned is not None:
                    return None
                self._rebuild()
                continue
            if used_ns == copy.used_ns:
                return copy
            self._offset += len(line)

    def remove(self, oldest: ListedCopy) -> None:
        """Note that the result of `oldest` was evicted."""
        self._offset += len(oldest.encode())
        self.total_bytes -= oldest.size_bytes

    def save(self) -> None:
        """Write the file. The header comes last, so an interrupted update leaves no valid ledger. Raises OSError."""
        with open(self._folder / LEDGER_NAME, "r+b" if self._scanned is None else "wb") as file:
            file.write(self._scanned or b"")
            file.seek(0)
            os.utime(self._folder, ns=(time.time_ns(), time.time_ns() - PAST_NS))
            file.write(HEADER.pack(self._folder.stat().st_mtime_ns, self.total_bytes, self._offset))


@contextmanager
def ledger_of(folder: Path, scan: Callable[[], list[ListedCopy]]) -> Iterator[Ledger]:
    """Yield the folder's ledger, and save it unless the block raises. The caller holds the lock of the folder.

    scan: a function that returns all copies of the folder.
    """
    with ExitStack() as stack:
        stored: BinaryIO = io.BytesIO()
        with suppress(FileNotFoundError):
            stored = stack.enter_context(open(folder / LEDGER_NAME, "rb"))
        ledger = Ledger(folder, scan, stored)
        yield ledger
    try:
        ledger.save()
    except OSError:  # On a full disk, the next update scans the folder.
        (folder / LEDGER_NAME).unlink(missing_ok=True)
