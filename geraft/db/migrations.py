"""migration_lock: lets one process at a time plan and apply the migrations of a database (docs/internals/hazards.md).

The lock alone is not enough, because its holder may be suspended until another process has it. Two steps close the gap:

1. A new holder raises a counter of the cluster. Then it makes a commit that changes no data, and only afterwards reads
   which migrations are applied.
2. Before each commit, when its base version is fixed, a process checks that the counter has not been raised again.

An earlier holder's commit has passed step 2 before the counter rose, so its base is older than the commit of step 1.
It is therefore applied before that commit, where the new holder sees it, or is rejected for its outdated base.

A process whose lease has expired goes on while no other process has taken the lock, as after a long call into C.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from typing import Any

from geraft.common.logs import Logger
from geraft.db.connection import Connection
from geraft.db.errors import Locked, TransactionAborted, Unavailable
from geraft.db.link import DatabaseLink, translating_errors
from geraft.errors import ConfigError, LeaseLost
from geraft.structures.collections.counters import Counter
from geraft.structures.coordination.locks import RLock
from geraft.threads.native import monotonic
from geraft.threads.waiters import sleep

log = Logger(__name__)

LEASE_SECONDS = 15.0
"""How long the lock stays held after the death of its holder."""
MAJORITY_SECONDS = 300.0
"""How long to wait for the other machines, which may start their nodes only with their own migrations."""


@contextmanager
def migration_lock(connection: Any, timeout: float = 3600.0) -> Iterator[None]:
    """Hold a cluster-wide lock, so that only one process at a time migrates the database. Enter the `with` block before
    you check which migrations have been applied.

    connection: a connection of geraft.db or SQLAlchemy that has no open write transaction. For a connection to any
    other database, the block does nothing.
    timeout: how many seconds to wait for the migrations of other processes. After that time, the call raises Locked.
    Before it asks for the lock, the call waits for a majority of the members, for five minutes or `timeout` seconds,
    whichever is shorter. It raises Unavailable if no majority answers.

    This process may lose the lock to another process, for example during a long pause. From then until the `with` block
    ends, each of its commits to the database raises TransactionAborted. A thread may nest migration_lock() blocks.
    """
    driver = getattr(getattr(connection, "connection", None), "dbapi_connection", connection)
    if not hasattr(driver, "cursor") or getattr(driver, "_lease", None):
        raise ConfigError(f"migration_lock needs a connection that has not begun to write, not {connection!r}")
    link = getattr(driver, "_link", None)
    if link is None:
        yield
        return
    _wait_for_majority(link, min(timeout, MAJORITY_SECONDS))
    with translating_errors():
        lock = link.structures.rlock(f"geraft migrations of {link.name}", lease_seconds=LEASE_SECONDS)
        if not lock.acquire(blocking=False):
            log.warning("waiting until another process has ended its migrations of the database %s", link.name)
            if not lock.acquire(timeout=timeout):
                raise Locked(f"another process has been migrating the database {link.name!r} for {timeout:g} s")
    with ExitStack() as stack:
        stack.callback(_release, lock)
        if lock._lease().depth == 1:
            holders = link.structures.with_options(exactly_once=True).counter(f"geraft migrators of {link.name}")
            with translating_errors():
                link.fences.append(fence := partial(_check_held, holders, holders.add()))
            stack.callback(link.fences.remove, fence)
            with closing(Connection(link.node, link.name, timeout=timeout)) as barrier, barrier:
                barrier.execute("BEGIN IMMEDIATE")
                (version,) = barrier.execute("PRAGMA user_version").fetchone()
                barrier.execute(f"PRAGMA user_version = {version}")
        yield


def _release(lock: RLock) -> None:
    with suppress(LeaseLost):  # each commit has checked that there is no later holder
        lock.release()


def _wait_for_majority(link: DatabaseLink, timeout_seconds: float) -> None:
    deadline = monotonic() + timeout_seconds
    while True:
        try:
            return link.ask_for_version("linearizable")
        except Unavailable as error:
            if monotonic() > deadline:
                raise
            log.warning("the migrations wait for the cluster: %s", error)
            sleep(1.0)


def _check_held(holders: Counter, number: int) -> None:
    if holders.value != number:
        raise TransactionAborted("nothing was committed, as this process has lost the lock for migrations: start again")
