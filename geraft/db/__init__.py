"""Replicated SQLite databases with the interface of the standard sqlite3 module (docs/data/database.md).

    store = geraft.open("n1", Structures, members={...})
    connection = geraft.db.connect(store)

SQL runs in the caller's process. The log replicates the database pages (blocks of the SQLite file) that a transaction
has changed. The internal package geraft.pages stores them on the nodes.

connecting  connect, and the other names that are imported at their first use
connection  Connection: transactions, and what happens after an exception
state       the states of a connection, with their transitions
restarts    starts a statement again without a trace of the first attempt
link        the calls to the cluster: the newest version, the write lease, the commit
leased_version  the newest version without a message, by the read lease of the node
history_check   whether the page store has the history of the leader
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
upload_listing the entries of one of their directories
upload_drafts  the local content of one that is open for writing
upload_copies  read-only local copies of those files, for code that needs a path
upload_ledger  the total size of the copies, and their order for eviction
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
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

try:
    import apsw
except ModuleNotFoundError as error:
    raise ModuleNotFoundError("geraft.db needs APSW: install geraft with the extra `db`", name="apsw") from error

from geraft.calls.web_requests import begin_request, end_request
from geraft.db.errors import ClusterError, CommitUnknown, Full, Locked, TransactionAborted, Unavailable
from geraft.threads.late_imports import late_import

if TYPE_CHECKING:
    from geraft.db.connecting import (
        LEGACY_TRANSACTION_CONTROL,
        Connection,
        Cursor,
        Row,
        connect,
        drop,
        export_file,
        import_file,
        migration_lock,
    )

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


def __getattr__(name: str) -> Any:
    """Import the names that need the client. Look up all other names in the sqlite3 module: its exceptions, constants
    and remaining functions."""
    if name in __all__ or name == "adapter":
        with late_import():
            value = globals()[name] = getattr(import_module("geraft.db.connecting"), name)
        return value
    if name.startswith("_") or not hasattr(sqlite3.dbapi2, name):
        if name.isidentifier() and not name.startswith("_") and find_spec(f"{__name__}.{name}"):
            with late_import():  # programs use submodules after a plain `import geraft.db`
                return import_module(f"{__name__}.{name}")
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(sqlite3.dbapi2, name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
