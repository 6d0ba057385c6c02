"""The virtual file on which the caller's SQLite works: one version of the page store, overlaid with the pages that
the transaction has written.

The file behaves as SQLite expects of a file on a disk, and its connection supplies the cluster:

- the shared lock waits for the newest version;
- the write lock waits for the write lease;
- the sync of a commit returns once a majority has stored the pages. If it fails, SQLite rolls back the temporary and
  attached tables of the transaction too.

So SQLite alone decides what a statement needs, and a statement that has to wait does not start again.
"""

from __future__ import annotations

import math
import os
import re
import secrets
import sqlite3
import weakref
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Any, Protocol

import apsw

from geraft.db.errors import Full
from geraft.db.overlay import Overlay, OwnCommit
from geraft.db.spill import SpilledBytes, WrittenPages
from geraft.pages.deltas import EMPTY_PAGE, PAGE_BYTES, encode_difference, encode_new
from geraft.pages.files.fast_reads import make_fast_read
from geraft.pages.files.names import store_prefix
from geraft.pages.files.newest import newest_version
from geraft.pages.files.version import Read, Version
from geraft.pages.state import Head
from geraft.threads.forked_greenlets import call_in_this_process
from geraft.threads.thread_switches import switch_interval
from geraft.threads.waiters import Waiter

VFS_NAME = "geraft"
PATH_PREFIX = "/geraft-db/"
PATH_LENGTH = len(PATH_PREFIX) + 32
SUPER_JOURNAL = re.compile(rf"{PATH_PREFIX}\w{{32}}-mj\w+".encode())
FIXED_PRAGMAS = {"journal_mode": "delete", "locking_mode": "normal", "page_size": str(PAGE_BYTES)}
"""Settings on which replication depends, with their values. A pragma that would change one only returns its value."""
CHANGE_COUNTER = slice(24, 28)
"""The bytes of page 1 that SQLite changes with each commit (https://www.sqlite.org/fileformat2.html, section 1.3)."""
PAGE_SIZE = slice(16, 18)
PAGE_COUNT = slice(28, 32)
CACHED_PAGES_MAX = 32
HEADER = 100, 0
"""Size and offset of the header, which SQLite reads when it opens the file."""
FILE_VERSIONS = 16, 24
"""Size and offset of the bytes that SQLite compares to decide whether its cache is valid."""


class FileOwner(Protocol):
    """The interface of a connection that its file uses. SQLite calls these methods in the middle of a statement."""

    def _lock_to_read(self) -> None:
        """Call `begin` of the file with a version that the statement may see."""

    def _lock_to_write(self) -> None:
        """Acquire the write lease, and call `begin_writing` of the file. May raise BusyError, after which SQLite locks
        the file again."""

    def _commit(self) -> None:
        """Send the written pages to the cluster."""


def wait_within_sqlite(wait: Callable[..., object], *arguments: object) -> None:
    """Call a function that may switch to other greenlets, from a callback of SQLite.

    If one of them forks, this greenlet exists in the child too. There it never returns, because the statement belongs
    to the parent, and SQLite would block the whole thread on the parent's mutex.
    """
    call_in_this_process(wait, *arguments)


# The constant callbacks of files are built-in functions, because APSW would drop an exception that a signal handler
# raises inside a Python callback.
_return_zero = int
_return_false = bool
_do_nothing = bool


class _VirtualFile:
    """Base class with the VFS file callbacks that only return a constant."""

    xDeviceCharacteristics = _return_zero
    xSectorSize = staticmethod(partial(int, PAGE_BYTES))
    xCheckReservedLock = _return_false
    xSync = _do_nothing

    _apsw = apsw
    """A reference that keeps the apsw module alive while a file is open.

    APSW frees the names of the callbacks together with its module. At interpreter exit, a connection that is
    garbage-collected after the module would crash the process.
    """


class DatabaseFile(_VirtualFile):
    """The main file of one connection. directory: the directory of the node's page stores."""

    # Closing an idle connection must use no globals. At its exit, Python may clear this module first.
    _LOCK_NONE = apsw.SQLITE_LOCK_NONE
    _FCNTL_SYNC = apsw.SQLITE_FCNTL_SYNC
    _FCNTL_PRAGMA = apsw.SQLITE_FCNTL_PRAGMA

    def __init__(self, directory: str, name: str, owner: FileOwner) -> None:
        self._owner = weakref.ref(owner)
        self.path = PATH_PREFIX + secrets.token_hex(16)
        self.spill_directory = os.path.dirname(directory)
        self._prefix = store_prefix(directory, name)
        self.lineage = b""
        self._stored: Version | None = None
        """The version of the page store that is being read."""
        self._read_stored: Read | None = None
        """Reads that version for a transaction that has other pages too. None until it is needed."""
        self._has_fast_reads = False
        self._has_short_interval = False
        self._is_scanning = False
        self.head: Head | None = None
        """The version that is being read; None between transactions."""
        self.page_count = 0
        self.overlay: Overlay | None = None
        """The commits by which `head` is ahead of the page store; None if there are none."""
        self._cache: tuple[bytes, dict[int, bytes]] = b"", {}
        """The token of a version, and the first pages that were read from it. SQLite reads a part of page 1 for each
        statement, and a commit compares each written page with the committed one."""
        self.written: WrittenPages | None = None
        """The pages of the transaction; None unless it holds the write lease."""
        self.error: BaseException | None = None
        """The exception with which a lock or a commit has failed. SQLite may report another error instead, or none."""
        self.write_error: Exception | None = None
        """The exception with which a temporary file has failed. SQLite's rollback needs these files too, so its cache
        may keep any part of the changes. The connection must abandon the transaction. unreported_errors.py sets this
        attribute for the same purpose."""
        self.cached_token: bytes | None = None
        """The token that identifies the commit whose pages are in SQLite's cache; None if the cache is invalid."""
        self.needs_reset = False
        """Whether SQLite has to drop its cached pages and schema, for example after the page store was replaced."""
        self.is_discarded = False
        """Whether the transaction is abandoned, so that SQLite's rollback need not restore any page."""
        self.has_new_header = False
        """Whether SQLite has written page 1 since it last measured the journal.

        A rollback syncs the file too, also one that restores nothing. It always measures the journal first, while a
        commit does not use the journal between its pages and its sync.
        """
        self._is_waiting = False
        """Whether SQLite waits for a lock or a commit. That may take long, so no scan begins meanwhile."""
        self.is_opened = False
        _files[self.path] = self

    # For the connection

    def begin(self, least_version: int, commits: Sequence[bytes] = (), own: OwnCommit | None = None) -> bool:
        """Begin to read the newest version; return False if it is older than least_version. Raises StorageError.

        commits: COMMIT commands, of which those that follow the version of the page store are laid over it.
        own: the commit that has made least_version, which is used if the page store lacks it.
        """
        self.release_version()
        newest = newest_version(self._prefix)
        if newest is None:
            return False
        if newest.lineage != self.lineage:
            self.needs_reset |= bool(self.lineage)
            self.lineage = newest.lineage
        head = newest.version.head
        self.overlay = None
        if head.version and commits and (overlay := Overlay(head, commits)).head != head:
            self.overlay, head = overlay, overlay.head
        if head.version < least_version:
            if own is None or own.lineage != newest.lineage or not head.version:
                return False
            overlay = Overlay(newest.version.head, own.commits)
            if overlay.head.token != own.head.token:
                return False
            self.overlay, head = overlay, own.head
        self._stored = newest.version
        self.head, self.page_count = head, head.page_count
        return True

    def begin_writing(self) -> None:
        """Let SQLite write pages. The connection holds the write lease."""
        self._end_fast_reads()
        self.written = WrittenPages(self.spill_directory)

    def _begin_fast_reads(self, stored: Version) -> None:
        """Hide the method xRead behind a faster function. A query that finds its pages in SQLite's cache needs none."""
        read = make_fast_read(stored, self.xRead, self._begin_scan)
        if self.overlay is not None:
            read = self.overlay.make_read(read, self.xRead)
        self._has_fast_reads = True
        self.xRead = read  # type: ignore[method-assign,assignment]

    def _end_fast_reads(self) -> None:
        """Let SQLite call the method xRead again."""
        if self._has_fast_reads:
            vars(self).pop("xRead", None)
            self._has_fast_reads = False

    def release_version(self) -> None:
        """Stop reading the present version, so that the space of its deleted files becomes free. The transaction's
        written pages are kept."""
        self._end_fast_reads()
        self.head = self._stored = self._read_stored = None

    def shorten_interval(self) -> None:
        """Shorten the switch interval, because SQLite is about to work on this file."""
        self._has_short_interval = True
        switch_interval.add_user(self.path)

    def restore_interval(self) -> None:
        """Restore the switch interval. If an exception interrupts this, the next statement or xClose does it."""
        if self._is_scanning:
            self._end_scan()
        if self._has_short_interval:
            switch_interval.discard_user(self.path)
            self._has_short_interval = False

    def _begin_scan(self) -> None:
        if self._has_short_interval and not self._is_scanning:
            self._is_scanning = True
            switch_interval.add_scan(self.path)

    def _end_scan(self) -> None:
        switch_interval.discard_scan(self.path)
        self._is_scanning = False

    def end(self) -> None:
        """End the transaction."""
        written, self.written = self.written, None
        if written is not None:
            written.clear()
        self.release_version()

    def has_commit(self) -> bool:
        """Return whether SQLite has written a commit to this file, judged by the change counter.

        Written pages alone do not prove a commit: a rollback also writes pages, but leaves the change counter as it
        was.
        """
        first = self.written.get(1) if self.written is not None else None
        return first is not None and first[CHANGE_COUNTER] != self._committed_page(1)[CHANGE_COUNTER]

    def prepare_commit(self) -> None:
        """Give the file the size that its header states, as SQLite truncates it only after the sync.

        Raises NotSupportedError if a VACUUM or a backup has changed the page size of the database.
        """
        first = self.xRead(PAGE_BYTES, 0)
        if int.from_bytes(first[PAGE_SIZE]) != PAGE_BYTES:
            raise sqlite3.NotSupportedError(
                f"nothing was committed, because a replicated database must keep pages of {PAGE_BYTES} bytes. Use"
                " `geraft db import` for a file with another page size, and do not set page_size before a VACUUM"
            )
        self.xTruncate(int.from_bytes(first[PAGE_COUNT]) * PAGE_BYTES)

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
        if number > self.head.page_count:
            return EMPTY_PAGE
        token, pages = self._cache
        if token != self.head.token:
            _, pages = self._cache = self.head.token, {}
        page = pages.get(number)
        if page is None:
            page = self._stored_page(number) if self.overlay is None else self.overlay.page(number, self._stored_page)
            if len(pages) < CACHED_PAGES_MAX:
                pages[number] = page
        return page

    def _stored_page(self, number: int) -> bytes:
        stored = self._stored
        if stored is None:
            raise apsw.IOError("the transaction has ended")
        if number == 1 or self._is_waiting:
            return stored.page(number)
        if self._read_stored is None:
            self._read_stored = make_fast_read(stored, lambda size, at: stored.page(at // size + 1), self._begin_scan)
        return self._read_stored(PAGE_BYTES, (number - 1) * PAGE_BYTES)

    def keep_as_committed(self, token: bytes) -> None:
        """Note that the written pages are now those of the version with this token."""
        assert self.written is not None, "the transaction has not ended"
        self.cached_token = token
        self._cache = token, dict(islice(self.written.items(), CACHED_PAGES_MAX))

    def take_error(self) -> BaseException:
        error, self.error = self.error, None
        assert error is not None, "a lock or the commit has failed"
        return error

    def _call_owner(self, call: Callable[[FileOwner], None]) -> None:
        owner = self._owner()
        if owner is None or self.error is not None:  # SQLite ignores some errors, and would wait a second time
            raise apsw.IOError("the statement has failed")
        try:
            self._is_waiting = True
            if self._is_scanning:
                self._end_scan()
            wait_within_sqlite(call, owner)
        except apsw.BusyError:
            raise
        except BaseException as error:
            self.error = error
            raise
        finally:
            self._is_waiting = False

    # For SQLite

    def xLock(self, level: int) -> None:
        if self.written is not None:
            return
        if level == apsw.SQLITE_LOCK_SHARED:
            self._call_owner(lambda owner: owner._lock_to_read())
        elif level == apsw.SQLITE_LOCK_RESERVED and self.head is not None:
            self._call_owner(lambda owner: owner._lock_to_write())
        else:
            raise apsw.IOError("the transaction has ended")

    def xUnlock(self, level: int) -> None:
        # A writer keeps its version: SQLite also unlocks between reading the schema and running a statement.
        if level == self._LOCK_NONE and self.written is None:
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
        if index and self.written is None and not self._has_fast_reads and self._stored is not None:
            self._begin_fast_reads(self._stored)
            return self.xRead(amount, offset)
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
        try:
            self.written.put(number, data)
        except (Full, OSError) as error:
            self.write_error = error
            raise
        if number > self.page_count:
            self.page_count = number
        if number == 1:
            self.has_new_header = True

    def xTruncate(self, size_bytes: int) -> None:
        if self.written is not None:
            self.page_count = math.ceil(size_bytes / PAGE_BYTES)
            self.written.truncate(self.page_count)

    def xFileSize(self) -> int:
        return self.page_count * PAGE_BYTES

    def xFileControl(self, operation: int, pointer: int) -> bool:
        # Unlike xSync, this call also comes with PRAGMA synchronous = OFF.
        if operation == self._FCNTL_SYNC and self.has_new_header and self.head is not None and self.has_commit():
            self._call_owner(lambda owner: owner._commit())
        if operation != self._FCNTL_PRAGMA:
            return False
        pragma = apsw.VFSFcntlPragma(pointer)
        name = pragma.name.lower()
        if name not in FIXED_PRAGMAS or pragma.value is None:
            return False
        pragma.result = FIXED_PRAGMAS[name]
        return True

    def xClose(self) -> None:
        self.written = None
        self.release_version()
        self.restore_interval()


class JournalFile(_VirtualFile):
    """SQLite's rollback journal, which holds the earlier content of each changed page."""

    xLock = xUnlock = xClose = _do_nothing
    xFileControl = staticmethod(partial(min, False))

    def __init__(self, main: DatabaseFile) -> None:
        self._main = main
        self._content = SpilledBytes(main.spill_directory)
        self.xRead = self._content.read

    def xWrite(self, data: bytes, offset: int) -> None:
        try:
            self._content.write(_without_super_journal(data), offset)
        except (Full, OSError) as error:
            self._main.write_error = error
            raise

    def xTruncate(self, size_bytes: int) -> None:
        self._content.size_bytes = min(size_bytes, self._content.size_bytes)

    def xFileSize(self) -> int:
        self._main.has_new_header = False
        return 0 if self._main.is_discarded else self._content.size_bytes


class AttachedJournal(apsw.VFSFile):
    """The rollback journal of an attached file."""

    def xWrite(self, data: Any, offset: int) -> None:
        super().xWrite(_without_super_journal(data), offset)


def _without_super_journal(data: bytes) -> bytes:
    """Return the data to write to a journal: zeros in place of the name of a super-journal.

    If a transaction changes several files, SQLite writes that name into their journals. It skips their rollback if no
    such file exists, and ours is virtual. Without the name, each file commits or rolls back by its own journal, as it
    does beside a database in WAL mode.
    """
    return bytes(len(data)) if SUPER_JOURNAL.fullmatch(data) else data


_files: weakref.WeakValueDictionary[str, DatabaseFile] = weakref.WeakValueDictionary()


class _Vfs(apsw.VFS):
    """Serves the paths below PATH_PREFIX. Temporary and attached databases are ordinary files."""

    def xOpen(self, name: str | apsw.URIFilename | None, flags: list[int]) -> Any:
        path = name.filename() if isinstance(name, apsw.URIFilename) else name or ""
        if not path.startswith(PATH_PREFIX):
            return (AttachedJournal if flags[0] & apsw.SQLITE_OPEN_MAIN_JOURNAL else apsw.VFSFile)("", name, flags)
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

    def xSleep(self, microseconds: int) -> int:
        # The lock of an attached file may belong to a greenlet of this thread.
        wait_within_sqlite(Waiter().wait, microseconds / 1e6)
        return microseconds


_vfs = _Vfs(VFS_NAME, "")
