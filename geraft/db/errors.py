"""The errors that a replicated database raises in addition to SQLite's errors.

Each is a sqlite3.OperationalError, so frameworks handle it like any other operational error. Each also derives from a
class of geraft.errors, which indicates whether the transaction may be retried.
"""

from __future__ import annotations

import sqlite3

from geraft.errors import DiskFull, NothingHappened, OutcomeUnknown


class ClusterError(sqlite3.OperationalError):
    """Base class of the errors of geraft.db that sqlite3 does not have."""

    sqlite_errorcode = sqlite3.SQLITE_IOERR
    sqlite_errorname = "SQLITE_IOERR"


class Unavailable(ClusterError, NothingHappened):
    """The cluster did not answer, or the node of this machine can't provide the content of the database. Nothing was
    committed.
    """


class Locked(ClusterError, NothingHappened):
    """The statement did not run, because it did not get the write lease (its turn to write).

    is_outdated: True if the transaction has read a version of the database that is no longer the newest, so that it has
    to begin again. False if other writers held the write lease until the timeout.
    """

    sqlite_errorcode = sqlite3.SQLITE_BUSY
    sqlite_errorname = "SQLITE_BUSY"

    def __init__(self, message: str, *, is_outdated: bool = False) -> None:
        super().__init__(message)
        self.is_outdated = is_outdated


class Full(ClusterError, DiskFull):
    """The disks of the cluster have no room for the transaction. Nothing was committed."""

    sqlite_errorcode = sqlite3.SQLITE_FULL
    sqlite_errorname = "SQLITE_FULL"


class TransactionAborted(ClusterError, NothingHappened):
    """The transaction was interrupted, was idle for too long, or lost its write lease (its turn to write). Nothing of
    it was committed.

    Each further statement raises this error until the program rolls back.
    """

    sqlite_errorcode = sqlite3.SQLITE_ABORT
    sqlite_errorname = "SQLITE_ABORT"


class CommitUnknown(ClusterError, OutcomeUnknown):
    """The outcome of the commit is unknown. The transaction may be committed now or later, but only completely and at
    most once.
    """
