"""The files of page stores: their names, their format, and the connections to them.

A page store is an SQLite file in WAL mode, so each reader sees one version while the applier writes the next. Every
process opens it with the standard sqlite3 module only: two SQLite libraries in one process break each other's locks.
Only the node writes the file, and all processes of the machine read it. The file is derived from snapshots and log, and
can always be rebuilt from them.
"""

from __future__ import annotations

import contextlib
import os
import re
import sqlite3
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple
from urllib.parse import quote
from zlib import crc32

from geraft.common.forks import never_free
from geraft.errors import StorageCorrupt, StorageError, StorageFailed
from geraft.files import make_private, unpatched, wait_for_disk
from geraft.pages.state import Head

FORMAT = 2
SCHEMA = """
CREATE TABLE head (version, token, entry_index, page_count, checksum, seal);
CREATE TABLE pages (number INTEGER PRIMARY KEY, slot, checksum);
CREATE TABLE staged (number INTEGER PRIMARY KEY, slot, checksum);
CREATE TABLE slots (slot INTEGER PRIMARY KEY, data);
"""
"""The tables of a page store, in format 2.

- `head` has one row: the database's version, the token and log index of its last commit, the number of pages, the sum
  of their checksums, and the seal, which is the CRC-32 of these five values.
- `pages` has one row for each page of 4,096 bytes: the slot that holds the page's data, and the page's CRC-32.
- `staged` has the same rows for the pages of a large transaction that has not committed yet.

The page data is stored separately, in slots, so that committing staged pages moves no data.

Format 1 lacks the seal. Workers and nodes of both formats may share a machine, so each must read the other's files.
"""
FILE_NAME = re.compile(r"((?:[a-z0-9_-]|\+[a-z])+)\.(\d+)\.pages")
DAMAGED = "-damaged"
"""Suffix of an empty marker file that flags a page store as damaged. The node rebuilds such a page store at its next
start."""
SUFFIXES = ("", "-wal", "-shm", "-journal", DAMAGED)
BUSY_SECONDS = 5.0
"""How long SQLite waits while another process recovers the WAL."""
FORK_SECONDS = 10.0
"""How long a fork waits for a thread that uses a connection."""
DAMAGE_ERRORS = ("ERROR", "CORRUPT", "NOTADB", "CONSTRAINT", "MISMATCH", "TOOBIG", "IOERR_READ", "IOERR_SHORT_READ")
"""The errors of SQLite that a damaged file causes. Our statements are valid, so ERROR means a damaged schema."""
SQLITE_ERRORS = sqlite3.Error, UnicodeDecodeError
"""What the sqlite3 module raises. It fails to decode a message of SQLite that quotes a damaged schema."""


def databases_path(snapshots_path: str) -> str:
    """Return the directory of a node's page stores, given the node's snapshot directory."""
    return snapshots_path.removesuffix("snapshots") + "databases"


def store_path(directory: str, name: str, number: int) -> str:
    """Return the path of a page store. Capital letters in the name are escaped with a plus sign, because some file
    systems ignore case."""
    return os.path.join(directory, re.sub("[A-Z]", lambda found: f"+{found[0].lower()}", name) + f".{number}.pages")


class FoundStore(NamedTuple):
    """The file of a database's page store, as found in the directory.

    number: the file number. Each rebuild uses a higher number, because readers may still have the earlier file open.
    """

    name: str
    number: int
    path: str


def find_stores(directory: str) -> list[FoundStore]:
    """Return the page stores, by name and ascending number. Raises OSError."""
    try:
        matches = [found for file in os.listdir(directory) if (found := FILE_NAME.fullmatch(file))]
    except FileNotFoundError:
        return []
    return sorted(
        FoundStore(re.sub(r"\+(.)", lambda plus: plus[1].upper(), one[1]), int(one[2]), os.path.join(directory, one[0]))
        for one in matches
    )


def remove_store(path: str) -> None:
    for suffix in SUFFIXES:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path + suffix)


def checksum_of(number: int, page: bytes) -> int:
    return crc32(page, number)


def sealed(*header: object) -> tuple[object, ...]:
    """Return the header row for these values. The seal also covers their types."""
    return *header, crc32(repr(header).encode())


class StoreFile:
    """A connection to a page store. Each use must hold `lock`, and must not switch to another greenlet.

    A forked child closes the connections of its parent. Otherwise its SQLite would rely on the parent's file locks,
    also for new connections, and a checkpoint could overwrite pages that the child is reading.
    """

    is_open = False

    def __init__(self, path: str, *, is_writable: bool) -> None:
        """Open the file. Raises StorageError."""
        self.path = path
        self.lock = unpatched("_thread", "RLock")()
        with self.lock:
            key = id(self)
            _files[key] = weakref.ref(self, lambda _, forget=_files.pop: forget(key, None))  # type: ignore[misc]
            try:
                self.connection = sqlite3.connect(
                    f"file:{quote(os.fsencode(path))}?mode={'rw' if is_writable else 'ro'}",
                    uri=True,
                    timeout=BUSY_SECONDS,
                    isolation_level=None,
                    check_same_thread=False,
                )
            except sqlite3.Error as error:
                raise self.storage_error(error) from error
            self.connection.text_factory = bytes  # one wrong bit turns a blob into text, which may not be UTF-8
            self.is_open = True

    def close(self) -> None:
        with self.lock:
            if self.is_open:
                self.is_open = False
                self.connection.close()

    def __del__(self) -> None:
        if self.is_open:
            self.close()

    def query(self, sql: str, *parameters: int) -> list[Any]:
        """Return the rows of a statement, which runs in the calling thread. Raises StorageError."""
        try:
            with self.lock:
                return self.connection.execute(sql, parameters).fetchall()
        except SQLITE_ERRORS as error:
            raise self.storage_error(error) from error

    def call(self, run: Callable[..., Any], *arguments: Any) -> Any:
        """Run a function that uses the connection, while other greenlets go on. Raises StorageError."""

        def locked() -> Any:
            with self.lock:
                return run(*arguments)

        try:
            return wait_for_disk(locked)
        except SQLITE_ERRORS as error:
            raise self.storage_error(error) from error

    def storage_error(self, error: Exception) -> StorageError:
        """Convert an error of SQLite to a StorageError, and mark the file if the error proves damage."""
        name = getattr(error, "sqlite_errorname", "").removeprefix("SQLITE_")
        if name == "READONLY":  # either a permission is missing, or the file has a wrong version of SQLite's format
            paths = (self.path + suffix for suffix in SUFFIXES)
            is_damage = all(os.access(path, os.W_OK, effective_ids=True) for path in paths if os.path.exists(path))
        else:
            is_damage = name.startswith(DAMAGE_ERRORS) or isinstance(error, UnicodeDecodeError)
        if is_damage:
            return self.mark_damaged(str(error))
        return StorageFailed(f"{self.path} can't be used: {error}", path=self.path)

    def mark_damaged(self, reason: str) -> StorageCorrupt:
        """Mark the file so that the node rebuilds it at its next start, and return the error to raise."""
        with contextlib.suppress(OSError):
            make_private(self.path + DAMAGED)
        return StorageCorrupt(
            f"{self.path} is damaged ({reason}): restart the node, which rebuilds the file from its snapshot and log",
            path=self.path,
        )

    def verified(self, number: int, page: Any, checksum: int) -> bytes:
        """Return the page if its checksum is correct. Otherwise raise StorageCorrupt, so that no transaction spreads a
        damaged page to other nodes.
        """
        if type(page) is not bytes or checksum_of(number, page) != checksum:
            raise self.mark_damaged(f"page {number} has the wrong checksum")
        return page

    def verified_header(self, rows: list[Any]) -> tuple[Head, int]:
        """Return the version and the sum of the page checksums in the rows of `head`. Raises StorageCorrupt.

        In format 1, the page count is compared with the pages. The cluster rejects a commit on a wrong version or
        token.
        """
        if len(rows) != 1:
            raise self.mark_damaged("its header row is missing")
        (row,) = rows
        if list(map(type, row)) == [int, bytes, int, int, int]:
            is_intact = self.query("SELECT coalesce(max(number), 0) FROM pages") == [(row[3],)]
        else:
            is_intact = row == sealed(*row[:5])
        if not is_intact:
            raise self.mark_damaged("its header row is wrong")
        return Head(*row[:4]), row[4]


_files: dict[int, weakref.ref[StoreFile]] = {}
_locked_for_fork: dict[int, list[StoreFile]] = {}
"""The StoreFiles that were locked for a fork, by the id of the forking thread."""


def _all_files() -> list[StoreFile]:
    return [file for reference in _files.copy().values() if (file := reference()) is not None]


def _before_fork() -> None:
    locked = _locked_for_fork[unpatched("_thread", "get_ident")()] = []
    locked.extend(file for file in _all_files() if file.lock.acquire(True, FORK_SECONDS))


def _after_fork() -> None:
    for file in _locked_for_fork.pop(unpatched("_thread", "get_ident")(), ()):
        file.lock.release()


def _after_fork_in_child() -> None:
    _after_fork()
    _locked_for_fork.clear()
    for file in _all_files():
        is_idle = file.lock.acquire(False)
        file.lock = unpatched("_thread", "RLock")()
        if is_idle:
            file.close()
        else:  # a thread that does not exist here is inside SQLite
            file.is_open = False
            never_free(getattr(file, "connection", None))


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork_in_child)
