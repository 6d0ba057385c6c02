"""The errors that a replicated database raises in addition to SQLite's errors.

Each is an OperationalError of sqlite3, so frameworks handle it like any other operational error. Its second base class
says whether the transaction may be repeated (geraft.errors).
"""

from __future__ import annotations

import sqlite3

from geraft.errors import NothingHappened, OutcomeUnknown


class ClusterError(sqlite3.OperationalError):
    """Base class of the errors below."""

    sqlite_errorcode = sqlite3.SQLITE_IOERR
    sqlite_errorname = "SQLITE_IOERR"


class Unavailable(ClusterError, NothingHappened):
    """The cluster did not answer, or the node of this machine can't provide the pages. Nothing was committed."""


class Locked(ClusterError, NothingHappened):
    """The statement did not get the write lease, and did not run.

    is_outdated: the transaction has read a version that is no longer the newest, so it has to begin again. False: other
    writers held the lease until the timeout.
    """

    sqlite_errorcode = sqlite3.SQLITE_BUSY
    sqlite_errorname = "SQLITE_BUSY"

    def __init__(self, message: str, *, is_outdated: bool = False) -> None:
        super().__init__(message)
        self.is_outdated = is_outdated


class TransactionAborted(ClusterError, NothingHappened):
    """The transaction was interrupted, was idle for too long, or lost its lease. Nothing of it was committed.

    Each further statement raises this error until the program rolls back.
    """

    sqlite_errorcode = sqlite3.SQLITE_ABORT
    sqlite_errorname = "SQLITE_ABORT"


class CommitUnknown(ClusterError, OutcomeUnknown):
    """The outcome of the commit is unknown. The transaction may be committed now or later, but only completely and at
    most once.
    """
