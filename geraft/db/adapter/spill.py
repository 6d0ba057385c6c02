"""A buffer for the remaining rows of a statement that had to be closed before they were fetched."""

from __future__ import annotations

import marshal
import os
import tempfile
import weakref
from collections import deque
from typing import IO

from geraft.db.adapter.values import RawRow

MEMORY_BYTES = 1 << 20


class SpilledRows:
    """Batches of rows, in memory up to MEMORY_BYTES and then in an anonymous file. All writes precede all reads."""

    def __init__(self, directory: str | os.PathLike[str] | None) -> None:
        self._directory = directory
        self.total_bytes = 0
        self._in_memory: deque[bytes] = deque()
        self._file: IO[bytes] | None = None
        # The offset and the length of each unread batch in the file.
        self._in_file: deque[tuple[int, int]] = deque()

    def write(self, rows: list[RawRow]) -> None:
        if not rows:
            return
        data = marshal.dumps(rows)
        self.total_bytes += len(data)
        if self.total_bytes <= MEMORY_BYTES:
            self._in_memory.append(data)
            return
        if self._file is None:
            self._file = tempfile.TemporaryFile(dir=self._directory)  # noqa: SIM115
            # A program may drop a cursor without closing it, which must not cause a ResourceWarning.
            weakref.finalize(self, self._file.close)
        self._in_file.append((self._file.tell(), len(data)))
        self._file.write(data)
        self._file.flush()

    def read(self) -> list[RawRow]:
        """Return the next batch, or an empty list at the end."""
        if self._in_memory:
            data = self._in_memory.popleft()
        elif self._file is not None and self._in_file:
            offset, length = self._in_file.popleft()
            data = os.pread(self._file.fileno(), length, offset)  # A forked child shares the file's position.
        else:
            return []
        rows: list[RawRow] = marshal.loads(data)
        return rows
