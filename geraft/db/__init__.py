"""Replicated SQLite databases with the interface of the standard sqlite3 module (docs/database.md).

    store = geraft.open("n1", Structures, members={...})
    connection = geraft.db.connect(store)

SQL runs in the caller's process. The log replicates the database pages (blocks of the SQLite file) that a transaction
has changed. The internal package geraft.pages stores them on the nodes.

connection  Connection: transactions, and what happens after an exception
state       the states of a connection, with their transitions
restarts    starts a statement again without a trace of the first attempt
link        the calls to the cluster: the newest version, the write lease, the commit
leased_version  the newest version without a message, by the read lease of the node
other_release   detects a node whose release has another format of page stores
write_lease the state of one transaction's lease
keeper      the thread that renews leases and ends idle transactions
kept_lease  the spare lease of a process that commits in a loop
slow_writers the warning about a transaction that keeps others waiting
vfs         the file on which the caller's SQLite works
overlay     the commits that come with a lease or that the process has just made, laid over the page store
spill       the pages and the journal of a transaction, in memory or on disk
probe       the statement of a readiness page
errors      the errors that sqlite3 does not have
files       import_file and export_file: a whole database from and to a plain SQLite file
unreported_errors  keeps a statement from committing after a collation or a window function has failed
import_space  the check that an import fits on the disks
migrations  migration_lock: one process at a time migrates a database
decimals    finds and rewrites the decimals of an imported file that an older SQLite has rounded differently
uploads     files in a database of their own, for the Django and Flask plugins
upload_names   the length of their names, and substitutes for longer ones
upload_copies  read-only local copies of those files, for code that needs a path
upload_export  writes those files into a directory
upload_import  stores the files of a directory as uploads
adapter/    the interface of sqlite3 over APSW

dialect         the dialects of SQLAlchemy, the only user of the following files
url_nodes       the node that a geraft:// URL names
repeated_reads  connections that repeat outdated reads instead of failing
table_races     create_all() in several processes at once
"""

from __future__ import annotations

import sqlite3.dbapi2
from typing import Any

try:
    import apsw
except ModuleNotFoundError as error:
    raise ModuleNotFoundError("geraft.db needs APSW: install geraft with the extra `db`", name="apsw") from error

from geraft.calls.web_requests import begin_request, end_request
from geraft.db.adapter import LEGACY_TRANSACTION_CONTROL, Cursor, Row
from geraft.db.connection import Connection
from geraft.db.errors import ClusterError, CommitUnknown, Full, Locked, TransactionAborted, Unavailable
from geraft.db.files import drop, export_file, import_file
from geraft.db.migrations import migration_lock

__all__ = [
    "LEGACY_TRANSACTION_CONTROL",
    "ClusterError",
    "CommitUnknown",
    "Connection",
    "Cursor",
    "Full",
    "Locked",
    "Row",
    "TransactionAborted",
    "Unavailable",
    "begin_request",
    "connect",
    "drop",
    "end_request",
    "export_file",
    "import_file",
    "migration_lock",
]

sqlite_version = apsw.sqlite_lib_version()
sqlite_version_info = tuple(map(int, sqlite_version.split(".")))


def connect(store: Any, name: str = "default", *, factory: type[Connection] = Connection, **options: Any) -> Connection:
    """Open a connection to the database of this name. A new database is empty. This call does not contact the
    cluster.

    store: the result of geraft.open(directory, Structures), or its node.
    name: the name of the database, 1 to 64 ASCII letters, digits, _ or -.
    timeout: how many seconds a transaction waits for its turn to write; 30 by default.
    consistency: how current reads are (docs/consistency.md). With "linearizable" (the default), a read sees every
    commit that was acknowledged before the read began. "lease" gives the same guarantee, usually without a network
    round trip, as long as clocks drift by less than Config.clock_drift_max. With "request", a read sees the commits
    that were acknowledged before the current web request began (see begin_request). With "stale", a read sees this
    machine's copy, and contacts no other process. Each read sees the commits of its own process.
    idle_seconds: a transaction is aborted if it runs no statement for this number of seconds; 60 by default, None for
    no limit.
    overlap: with True, a write transaction begins as soon as the previous commit is in the leader's log, before a
    majority has stored that commit. So the transaction may read rows that a crash then discards. In that case its
    COMMIT or ROLLBACK raises TransactionAborted.
    detect_types, isolation_level, check_same_thread, cached_statements, autocommit, factory: the same as in
    sqlite3.connect.

    Raises ConfigError for invalid arguments. Statements raise the errors of sqlite3 and of geraft.db.errors.
    """
    return factory(store, name, **options)


def __getattr__(name: str) -> Any:
    """Look up all other names in the sqlite3 module: its exceptions, constants and remaining functions."""
    if name.startswith("_") or not hasattr(sqlite3.dbapi2, name):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(sqlite3.dbapi2, name)
