"""The states of a connection, and the transitions between them.

| from                                     | to         | event                                                    |
|------------------------------------------|------------|----------------------------------------------------------|
| READY                                    | WRITING    | SQLite asks for the write lock                           |
| WRITING                                  | READY      | the lease was not granted, or nothing is to be committed |
| WRITING                                  | COMMITTING | SQLite syncs the changed pages                           |
| COMMITTING                               | COMMITTED  | a majority has stored the pages                          |
| COMMITTED                                | READY      | the statement has ended                                  |
| READY, WRITING, COMMITTING, COMMITTED    | ABORTED    | a fault within a transaction of the program              |
| READY, WRITING, COMMITTING, COMMITTED    | ABANDONED  | a fault outside of such a transaction, or in a ROLLBACK  |
| ABANDONED                                | READY      | SQLite has discarded its transaction, pages and schema   |
| ABORTED                                  | FAILED     | SQLite has discarded its transaction, pages and schema   |
| FAILED                                   | READY      | the program rolls back                                   |

A fault is a failed commit, a fork, a transaction that is idle for too long, or an exception that is not an ordinary
error of SQL. A signal handler may raise an exception at any function call, so each transition is a plain assignment.
"""

from __future__ import annotations

from enum import Enum, auto


class State(Enum):
    READY = auto()
    """The connection has no write lease. It may be reading, and may change temporary and attached tables."""
    WRITING = auto()
    """The connection holds the write lease, or waits for it."""
    COMMITTING = auto()
    """The pages are being sent, so the outcome of the transaction is unknown."""
    COMMITTED = auto()
    """The cluster has the pages. SQLite still has to commit the temporary and attached tables."""
    ABANDONED = auto()
    """SQLite may hold a transaction, pages or a schema that the cluster does not have."""
    ABORTED = auto()
    """As ABANDONED, and the program still has to roll back."""
    FAILED = auto()
    """Each statement raises until the program rolls back. Otherwise the rest of its transaction would commit alone."""


READY, WRITING, COMMITTING, COMMITTED, ABANDONED, ABORTED, FAILED = State
