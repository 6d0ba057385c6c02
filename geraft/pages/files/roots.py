"""Root: one version of a database. The root file shows the newest root to all processes of the machine.

The root file is a CRC-32 and a length, followed by that many bytes: MAGIC, a lineage and a root. The node overwrites it
in place, and never syncs it. A reader that sees a mixture of two records detects that by the checksum, and reads again.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from struct import Struct
from typing import NamedTuple
from zlib import crc32

from geraft.files import make_directory, open_file, write_all
from geraft.pages.files.names import root_path
from geraft.pages.files.open_files import File
from geraft.pages.files.page_map import PageMap
from geraft.pages.state import Head

MAGIC = b"geraft pages 3\n"
LINEAGE_BYTES = 8
FRAME = Struct("<II")
FIELDS = Struct("<Q16sQIB16sB16s")
FILE = Struct("<QI")
READ_BYTES = 4096


class Root(NamedTuple):
    """One version of a database.

    staged: the pages of a large transaction that has not committed yet. Only the roots of snapshots have any.
    sizes: the files with the blocks of both maps, by id, with the number of blocks that each had at this version.
    """

    head: Head
    pages: PageMap
    staged: PageMap
    sizes: Mapping[int, int]

    def encode(self) -> bytes:
        files = b"".join([FILE.pack(*file) for file in self.sizes.items()])
        return FIELDS.pack(*self.head, *self.pages, *self.staged) + files

    @classmethod
    def decode(cls, encoded: bytes) -> Root:
        """Decode a root whose checksum has been verified."""
        fields = FIELDS.unpack_from(encoded)
        sizes = dict(FILE.iter_unpack(encoded[FIELDS.size :]))
        return cls(Head(*fields[:4]), PageMap(*fields[4:6]), PageMap(*fields[6:]), sizes)


EMPTY_ROOT = Root(Head(), PageMap(), PageMap(), {})


class RootRecord(NamedTuple):
    """The content of a root file.

    lineage: random bytes, which change whenever the root does not follow from the one before it. SQLite must then drop
    its cached schema, because a restored database may have other tables under the same version of the schema.
    """

    lineage: bytes
    root: Root

    def encode(self) -> bytes:
        content = MAGIC + self.lineage + self.root.encode()
        return FRAME.pack(crc32(content), len(content)) + content

    @classmethod
    def decode(cls, stored: bytes) -> RootRecord | None:
        """Decode the bytes of a root file; return None if they are torn or damaged."""
        checksum, length = FRAME.unpack_from(stored.ljust(FRAME.size))
        content = stored[FRAME.size : FRAME.size + length]
        if crc32(content) != checksum or not content.startswith(MAGIC):
            return None
        root_at = len(MAGIC) + LINEAGE_BYTES
        return cls(content[len(MAGIC) : root_at], Root.decode(content[root_at:]))


def new_lineage() -> bytes:
    return os.urandom(LINEAGE_BYTES)


def read_root_file(prefix: str) -> bytes | None:
    """Return the bytes of the root file; None if there is none. Raises OSError."""
    try:
        file = File(root_path(prefix))
    except FileNotFoundError:
        return None
    stored = file.read(READ_BYTES)
    return stored if len(stored) < READ_BYTES else stored + file.readall()


class RootFile:
    """The writer of a root file. All methods raise OSError."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self._file: File | None = None
        self._written = b""

    def write(self, record: RootRecord) -> None:
        self._write(record.encode())

    def _write(self, encoded: bytes) -> None:
        if self._file is None:
            make_directory(os.path.dirname(self._prefix))
            self._file = File(open_file(root_path(self._prefix), os.O_WRONLY | os.O_CREAT), "w")
        write_all(self._file.fileno(), [encoded], 0)
        self._written = encoded

    def repair(self) -> None:
        """Write the last record again if the file has been changed or deleted."""
        if not self._written:
            return
        with contextlib.suppress(OSError):
            if (read_root_file(self._prefix) or b"").startswith(self._written):
                return
        self._file = None
        self._write(self._written)
