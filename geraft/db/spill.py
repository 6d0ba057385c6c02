"""Buffers for the uncommitted data of a transaction. They use memory while they are small, and then an
anonymous file.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator

from geraft.db.errors import Full
from geraft.files import disk_space, write_all
from geraft.pages.deltas import EMPTY_PAGE, PAGE_BYTES
from geraft.threads.native import fork_generation

MEMORY_BYTES_MAX = 4 * 1024 * 1024
CHECKED_BYTES = 1024 * 1024
"""The free space is measured each time that a file has got this many bytes."""


class SpillFile:
    """A temporary file. A forked child shares it with its parent, and so may not write to it."""

    def __init__(self, directory: str) -> None:
        self._file = tempfile.TemporaryFile(buffering=0, dir=directory)  # noqa: SIM115  # closed in __del__
        self._directory, self._unchecked_bytes = directory, 0
        self._generation = fork_generation()

    def read(self, size_bytes: int, offset: int) -> bytes:
        return os.pread(self._file.fileno(), size_bytes, offset)

    def write(self, data: bytes, offset: int) -> None:
        if self._generation != fork_generation():
            raise OSError("the transaction belongs to the parent process")
        self._unchecked_bytes += len(data)
        if self._unchecked_bytes >= CHECKED_BYTES:
            self._unchecked_bytes = 0
            if not (space := disk_space(self._directory)).has_room(CHECKED_BYTES):  # the node needs the rest
                raise Full(f"database or disk is full: the transaction is too large for this machine, where {space}")
        write_all(self._file.fileno(), [data], offset)

    def __del__(self) -> None:
        if hasattr(self, "_file"):
            self._file.close()


class WrittenPages:
    """The pages that a transaction has written, by page number.

    directory: the directory in which the temporary file is created.
    """

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._recent: dict[int, bytes] = {}
        self._file: SpillFile | None = None
        self._is_in_file = bytearray()
        """One byte for each page number: 1 if the page is stored in the temporary file."""

    def get(self, number: int) -> bytes | None:
        page = self._recent.get(number)
        if page is None and self._file is not None and self._is_in_file[number : number + 1] == b"\1":
            return self._file.read(PAGE_BYTES, number * PAGE_BYTES)
        return page

    def put(self, number: int, page: bytes) -> None:
        self._recent[number] = page
        if len(self._recent) * PAGE_BYTES > MEMORY_BYTES_MAX:
            self._spill()

    def fill(self, numbers: range) -> None:
        """Add a zero-filled page for each page number in the range that has not been written."""
        for number in numbers:
            if number not in self._recent and self._is_in_file[number : number + 1] != b"\1":
                self.put(number, EMPTY_PAGE)

    def truncate(self, page_count: int) -> None:
        """Drop the pages beyond the given count."""
        self._recent = {number: page for number, page in self._recent.items() if number <= page_count}
        del self._is_in_file[page_count + 1 :]

    def clear(self) -> None:
        """Drop all pages and free their disk space, even if the traceback of an error still refers to this object."""
        self._recent, self._file = {}, None

    def count(self) -> int:
        if self._file is None:
            return len(self._recent)
        self._spill()
        return self._is_in_file.count(1)

    def items(self) -> Iterator[tuple[int, bytes]]:
        """Yield the pages by ascending number."""
        if self._file is None:
            yield from sorted(self._recent.items())
            return
        self._spill()
        number = 0
        while (number := self._is_in_file.find(1, number + 1)) > 0:
            yield number, self._file.read(PAGE_BYTES, number * PAGE_BYTES)

    def _spill(self) -> None:
        self._file = self._file or SpillFile(self._directory)
        self._is_in_file += bytes(max(max(self._recent, default=0) + 1 - len(self._is_in_file), 0))
        for number, page in sorted(self._recent.items()):
            self._file.write(page, number * PAGE_BYTES)
            self._is_in_file[number] = 1
        self._recent = {}


class SpilledBytes:
    """The content of a rollback journal, in memory or in a temporary file.

    directory: the directory in which the temporary file is created.
    """

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._memory = bytearray()
        self._file: SpillFile | None = None
        self.size_bytes = 0
        """The size of the content. Assign a lower value to truncate the content."""

    def read(self, size_bytes: int, offset: int) -> bytes:
        size_bytes = max(min(size_bytes, self.size_bytes - offset), 0)
        if self._file is not None:
            return self._file.read(size_bytes, offset)
        return bytes(self._memory[offset : offset + size_bytes])

    def write(self, data: bytes, offset: int) -> None:
        if offset > self.size_bytes:  # SQLite aligns the headers in its journal
            data, offset = bytes(offset - self.size_bytes) + data, self.size_bytes
        end = offset + len(data)
        if self._file is None and end > MEMORY_BYTES_MAX:
            file = SpillFile(self._directory)
            file.write(bytes(self._memory), 0)
            self._file, self._memory = file, bytearray()
        if self._file is not None:
            self._file.write(data, offset)
        else:
            self._memory[offset:end] = data
        if end > self.size_bytes:
            self.size_bytes = end
