"""The virtual file on which the caller's SQLite works: one version of the page store, overlaid with the pages that
the transaction has written.

The VFS callbacks never wait for the cluster. If SQLite asks for a lock that requires a call to the cluster, the
callback records what is missing as a Need, and fails the statement before it has any effect. The connection then calls
the cluster, and starts the statement again.
"""

from __future__ import annotations

import math
import os
import secrets
import sqlite3
import weakref
from collections.abc import Iterator
from enum import Enum, auto
from functools import partial
from typing import Any

import apsw

from geraft.db.spill import SpilledBytes, WrittenPages
from geraft.errors import StorageFailed
from geraft.pages.deltas import EMPTY_PAGE, PAGE_BYTES, encode_difference, encode_new
from geraft.pages.file import find_stores
from geraft.pages.reader import PageReader
from geraft.pages.state import Head

VFS_NAME = "geraft"
PATH_PREFIX = "/geraft-db/"
PATH_LENGTH = len(PATH_PREFIX) + 32
FIXED_PRAGMAS = {"journal_mode": "delete", "locking_mode": "normal", "page_size": str(PAGE_BYTES)}
"""Settings on which replication depends, with their values. A pragma that would change one only returns its value."""
CHANGE_COUNTER = slice(24, 28)
"""The bytes of page 1 that SQLite changes with each commit (https://www.sqlite.org/fileformat2.html, section 1.3)."""
PAGE_SIZE = slice(16, 18)
HEADER = 100, 0
"""Size and offset of the header, which SQLite reads when it opens the file."""
FILE_VERSIONS = 16, 24
"""Size and offset of the bytes that SQLite compares to decide whether its cache is valid."""


class Need(Enum):
    """A precondition of a statement that the connection has to get from the cluster."""

    NEWEST_VERSION = auto()
    """The number of the oldest version that the statement may see."""
    PAGES = auto()
    """The pages of that version, in the page store of this machine."""
    LEASE = auto()


class CannotStart(Exception):
    """Raised to fail a statement that first needs something from the cluster (see Need).

    BusyError is not used for this, because SQLite would retry the operation.
    """


class _VirtualFile:
    """Base class with the VFS file callbacks that only return a constant.

    These callbacks are built-in functions, because APSW would drop an exception that a signal handler raises inside a
    Python callback.
    """

    xDeviceCharacteristics = int
    xSectorSize = staticmethod(partial(int, PAGE_BYTES))
    xCheckReservedLock = bool
    xSync = bool

    _apsw = apsw
    """A reference that keeps the apsw module alive while a file is open.

    APSW frees the names of the callbacks together with its module. At interpreter exit, a connection that is
    garbage-collected after the module would crash the process.
    """


class DatabaseFile(_VirtualFile):
    """The main file of one connection. directory: the directory of the node's page stores."""

    def __init__(self, directory: str, name: str) -> None:
        self.path = PATH_PREFIX + secrets.token_hex(16)
        self.spill_directory = os.path.dirname(directory)
        self._directory, self._name = directory, name
        self._reader: PageReader | None = None
        self.head: Head | None = None
        """The version that is being read; None between transactions."""
        self.page_count = 0
        self._first_page = Head(), EMPTY_PAGE
        """A cached copy of page 1, with its version. SQLite reads a part of this page for each statement."""
        self.written: WrittenPages | None = None
        """The pages of the transaction; None unless it holds the write lease."""
        self.least_version: int | None = None
        """The oldest version that the present statement may see; None if the cluster has not been asked yet."""
        self._need: Need | None = None
        self.cached_token: bytes | None = None
        """The token that identifies the commit whose pages are in SQLite's cache; None if the cache is invalid."""
        self.needs_reset = False
        """Whether SQLite has to drop its cached pages and schema, for example after the page store was replaced."""
        self.is_discarded = False
        """Whether the transaction is abandoned, so that SQLite's rollback need not restore any page."""
        self.is_opened = False
        _files[self.path] = self

    # For the connection

    def begin(self, least_version: int) -> bool:
        """Begin to read the newest version of the page store; return False if it is older than least_version. Raises
        StorageError.
        """
        reader = self._reader
        head = reader.begin() if reader is not None and reader.is_open else None
        if head is None:
            head = self._begin_in_newest_file()
        if head is None or head.version < least_version:
            self.end()
            return False
        self.head, self.page_count = head, head.page_count
        return True

    def _begin_in_newest_file(self) -> Head | None:
        earlier = self._reader
        if earlier is not None:
            self._reader, self.needs_reset = None, True
            earlier.close()
        found = [one.path for one in find_stores(self._directory) if one.name == self._name]
        if not found:
            return Head()
        try:
            self._reader = PageReader(found[-1])
        except StorageFailed:
            if os.path.exists(found[-1]):
                raise
            return None  # the node has just replaced it
        return self._reader.begin()

    def release_version(self) -> None:
        """Stop reading the present version, so that the node may overwrite it. The transaction's written pages are
        kept."""
        self.head = None
        if self._reader is not None:
            self._reader.end()

    def end(self) -> None:
        """End the transaction."""
        self.written = None
        self.release_version()

    def has_commit(self) -> bool:
        """Return whether SQLite has committed changes to this file, judged by the change counter.

        Written pages alone do not prove a commit: a rollback also writes pages, but leaves the change counter as it
        was.
        """
        first = self.written.get(1) if self.written is not None else None
        return first is not None and first[CHANGE_COUNTER] != self._committed_page(1)[CHANGE_COUNTER]

    def check_page_size(self) -> None:
        """Raise NotSupportedError if a VACUUM or a backup has changed the page size of the database."""
        first = self.written.get(1) if self.written is not None else None
        if first is not None and int.from_bytes(first[PAGE_SIZE]) != PAGE_BYTES:
            raise sqlite3.NotSupportedError(
                f"nothing was committed, because a replicated database must keep pages of {PAGE_BYTES} bytes. Use"
                " `geraft db import` for a file with another page size, and do not set page_size before a VACUUM"
            )

    def differences(self) -> Iterator[bytes]:
        """Yield the written pages, encoded as differences to the version that is being read."""
        assert self.head is not None and self.written is not None, "the transaction holds the lease"
        for number, page in self.written.items():
            if number > self.head.page_count:
                yield encode_new(number, page)
            else:
                yield encode_difference(number, self._committed_page(number), page)

    def _committed_page(self, number: int) -> bytes:
        """Return a page of the version that is being read."""
        if self.head is None:
            raise apsw.IOError("the transaction has ended")
        if self._reader is None or number > self.head.page_count:
            return EMPTY_PAGE
        if number > 1:
            return self._reader.page(number)
        if self._first_page[0] != self.head:
            self._first_page = self.head, self._reader.page(1)
        return self._first_page[1]

    def take_need(self) -> Need | None:
        """Return and clear the Need that a statement has recorded since the last call."""
        need, self._need = self._need, None
        return need

    def _refuse(self, need: Need) -> CannotStart:
        self._need = need
        return CannotStart()

    # For SQLite

    def xLock(self, level: int) -> None:
        if self.written is not None:
            return
        if level > apsw.SQLITE_LOCK_SHARED:
            raise self._refuse(Need.LEASE)
        if self.least_version is None:
            raise self._refuse(Need.NEWEST_VERSION)
        if not self.begin(self.least_version) or self.needs_reset:
            self.release_version()
            raise self._refuse(Need.PAGES)

    def xUnlock(self, level: int) -> None:
        # A writer keeps its version: SQLite also unlocks between reading the schema and running a statement.
        if level == apsw.SQLITE_LOCK_NONE and self.written is None:
            self.release_version()

    def xRead(self, amount: int, offset: int) -> bytes:
        if self.head is None:
            if self.is_discarded or (amount, offset) == HEADER:  # SQLite reads the header again under a lock
                return b""
            raise apsw.IOError("the transaction has ended")
        if offset < PAGE_BYTES and self.cached_token != self.head.token:
            # SQLite's own check is not enough: a refused commit has the same change counter as the accepted one.
            self.cached_token = self.head.token
            if (amount, offset) == FILE_VERSIONS:
                return b"\xfe" * amount
        index, at = divmod(offset, PAGE_BYTES)
        if index >= self.page_count:
            return b""
        page = self.written.get(index + 1) if self.written is not None else None
        return (page or self._committed_page(index + 1))[at : at + amount]

    def xWrite(self, data: bytes, offset: int) -> None:
        if self.is_discarded:
            return
        if self.written is None or len(data) != PAGE_BYTES or offset % PAGE_BYTES:
            raise apsw.IOError(f"a replicated database takes only whole pages of {PAGE_BYTES} bytes, under its lease")
        if not offset and data[18:20] != b"\1\1":  # the copy of a file in WAL mode would make SQLite look for a WAL
            data, self.needs_reset = data[:18] + b"\1\1" + data[20:], True
        number = offset // PAGE_BYTES + 1
        self.written.put(number, data)
        if number > self.page_count:
            self.page_count = number

    def xTruncate(self, size_bytes: int) -> None:
        if self.written is not None:
            self.page_count = math.ceil(size_bytes / PAGE_BYTES)
            self.written.truncate(self.page_count)

    def xFileSize(self) -> int:
        return self.page_count * PAGE_BYTES

    def xFileControl(self, operation: int, pointer: int) -> bool:
        if operation != apsw.SQLITE_FCNTL_PRAGMA:
            return False
        pragma = apsw.VFSFcntlPragma(pointer)
        name = pragma.name.lower()
        if name not in FIXED_PRAGMAS or pragma.value is None:
            return False
        pragma.result = FIXED_PRAGMAS[name]
        return True

    def xClose(self) -> None:
        self.written = self.head = None
        if self._reader is not None:
            self._reader.close()


class JournalFile(_VirtualFile):
    """SQLite's rollback journal, which holds the earlier content of each changed page."""

    xLock = xUnlock = xClose = bool
    xFileControl = staticmethod(partial(min, False))

    def __init__(self, main: DatabaseFile) -> None:
        self._main = main
        self._content = SpilledBytes(main.spill_directory)
        self.xRead = self._content.read
        self.xWrite = self._content.write

    def xTruncate(self, size_bytes: int) -> None:
        self._content.size_bytes = min(size_bytes, self._content.size_bytes)

    def xFileSize(self) -> int:
        return 0 if self._main.is_discarded else self._content.size_bytes


_files: weakref.WeakValueDictionary[str, DatabaseFile] = weakref.WeakValueDictionary()


class _Vfs(apsw.VFS):
    """Serves the paths below PATH_PREFIX. Temporary and attached databases are ordinary files."""

    def xOpen(self, name: str | apsw.URIFilename | None, flags: list[int]) -> Any:
        path = name.filename() if isinstance(name, apsw.URIFilename) else name or ""
        if not path.startswith(PATH_PREFIX):
            return apsw.VFSFile("", name, flags)
        main = _files.get(path[:PATH_LENGTH])
        if main is not None and not flags[0] & apsw.SQLITE_OPEN_MAIN_DB:
            return JournalFile(main)
        if main is None or main.is_opened:
            raise apsw.CantOpenError("a replicated database can't be attached: open it with geraft.db.connect")
        main.is_opened = True
        return main

    def xFullPathname(self, name: str) -> str:
        return name if name.startswith(PATH_PREFIX) else super().xFullPathname(name)

    def xAccess(self, pathname: str, flags: int) -> bool:
        return not pathname.startswith(PATH_PREFIX) and super().xAccess(pathname, flags)

    def xDelete(self, filename: str, syncdir: bool) -> None:
        if not filename.startswith(PATH_PREFIX):
            super().xDelete(filename, syncdir)


_vfs = _Vfs(VFS_NAME, "")
