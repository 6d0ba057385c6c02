"""connect, and the other names of the package that need the client. The package imports them at their first use."""

from __future__ import annotations

from typing import Any, overload

from geraft.db import adapter
from geraft.db.adapter import LEGACY_TRANSACTION_CONTROL, Cursor, Row
from geraft.db.connection import Connection
from geraft.db.files import drop, export_file, import_file
from geraft.db.link import ReadConsistency
from geraft.db.migrations import migration_lock

__all__ = [
    "LEGACY_TRANSACTION_CONTROL",
    "Connection",
    "Cursor",
    "Row",
    "adapter",
    "connect",
    "drop",
    "export_file",
    "import_file",
    "migration_lock",
]


# The overloads let a type checker check the consistency. A default in the function would override that of a factory.
@overload
def connect(
    store: Any, name: str = ..., *, factory: type[Connection], consistency: ReadConsistency = ..., **options: Any
) -> Connection: ...
@overload
def connect(store: Any, name: str = ..., *, consistency: ReadConsistency = ..., **options: Any) -> Connection: ...
def connect(store: Any, name: str = "default", *, factory: type[Connection] = Connection, **options: Any) -> Connection:
    """Open a connection to the database of this name. A new database is empty. This call does not contact the
    cluster.

    store: the result of geraft.open(directory, Structures), or its node.
    name: the name of the database, 1 to 64 ASCII letters, digits, _ or -.
    timeout: how many seconds a transaction waits for its turn to write; 30 by default.
    consistency: how current reads are (docs/concepts/consistency.md). With "linearizable" (the default), a read sees
    every commit that was acknowledged before the read began. "lease" gives the same guarantee, usually without a
    network round trip, as long as clocks drift by less than Config.clock_drift_max. With "request", a read sees the
    commits that were acknowledged before the current web request began (see begin_request). With "stale", a read sees
    this machine's copy, and contacts no other process. Each read sees the commits of its own process.
    idle_seconds: a transaction is aborted if it runs no statement for this number of seconds; 60 by default, None for
    no limit.
    overlap: with True, a write transaction begins as soon as the previous commit is in the leader's log, before a
    majority has stored that commit. So the transaction may read rows that a crash then discards. In that case its
    COMMIT, ROLLBACK or close() raises TransactionAborted. If the cluster does not answer, that call raises Unavailable.
    A ROLLBACK also raises if the transaction was aborted for being idle, and the fate of the rows can't be found out
    any more. After any ROLLBACK that raises, the connection is ready for the next transaction. A change of the leader,
    or the loss of the process's client session, may abort several overlapping transactions at once.
    detect_types, isolation_level, check_same_thread, cached_statements, autocommit, factory: the same as in
    sqlite3.connect.

    A transaction keeps its turn to write during a long call into C code, unless the node runs in the same process. The
    process role "spawn" avoids that case. A process that has committed in a tight loop for 0.1 seconds keeps its turn
    between transactions, until another writer asks. If that process is suspended or in a long call into C code, the
    other writer waits for a second, or for up to 4 seconds if the process also runs the node.

    After a change of the leader, new writers wait for half an election timeout, so that an open transaction can contact
    the new leader. In a cluster of one node, they wait for 0.25 seconds after the node has started.

    A transaction may also change temporary or attached tables. If its commit fails, those changes are rolled back too.
    After a crash during the commit, each database is intact, but some may have the changes while others do not.

    Raises ConfigError for invalid arguments. Statements raise the errors of sqlite3 and of geraft.db.errors.
    """
    return factory(store, name, **options)
