"""A buffer for the remaining rows of a statement that had to be closed before they were fetched."""

from __future__ import annotations

import marshal
import os
import tempfile
import weakref

from geraft.db.adapter.values import RawRow

MEMORY_BYTES = 1 << 20
_LENGTH_BYTES = 8


class SpilledRows:
    """Batches of rows, in memory up to MEMORY_BYTES and then in an anonymous file. All writes precede all reads."""

    def __init__(self, directory: str | os.PathLike[str] | None) -> None:
        path = None if directory is None else os.fspath(directory)
        self._file = tempfile.SpooledTemporaryFile(MEMORY_BYTES, dir=path)  # noqa: SIM115
        self._read_position = 0
        # A program may drop a cursor without closing it, which must not cause a ResourceWarning.
        weakref.finalize(self, self._file.close)

    def write(self, rows: list[RawRow]) -> None:
        if rows:
            data = marshal.dumps(rows)
            self._file.write(len(data).to_bytes(_LENGTH_BYTES) + data)
            self._file.flush()

    def read(self) -> list[RawRow]:
        """Return the next batch, or an empty list at the end."""
        self._file.seek(self._read_position)
        length = int.from_bytes(self._file.read(_LENGTH_BYTES))
        if not length:
            return []
        self._read_position += _LENGTH_BYTES + length
        rows: list[RawRow] = marshal.loads(self._file.read(length))
        return rows
