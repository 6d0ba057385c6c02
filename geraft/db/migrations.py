"""migration_lock: lets one process at a time plan and apply the migrations of a database (docs/hazards.md).

The lock alone is not enough, because its holder may be suspended until another process has it. Two steps close the gap:

1. Before each commit, when its base version is fixed, the holder asks the cluster whether it still has the lock.
2. A new holder first makes a commit that changes no data, and only then reads which migrations are applied.

A commit of the earlier holder has passed step 1, so its base is older than the commit of step 2. It is therefore either
applied before that commit, where the new holder sees it, or rejected for its outdated base.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import Any

from geraft.common.logs import Logger
from geraft.db.connection import Connection
from geraft.db.errors import Locked, TransactionAborted, Unavailable
from geraft.db.link import DatabaseLink, translating_errors
from geraft.errors import ConfigError, LeaseLost
from geraft.structures.base.handle import call_store
from geraft.structures.coordination.lease_renewer import Lease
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
    """Hold the cluster's lock for the migrations of a database. Enter the block before you read the applied migrations.

    connection: a connection of geraft.db or SQLAlchemy that has no open write transaction. For a connection to any
    other database, the block does nothing.
    timeout: how many seconds to wait for the migrations of other processes. Locked is raised afterwards.
    The wait for a majority of the members ends after five minutes at the latest, with Unavailable.

    If this process loses the lock, each of its commits to the database raises TransactionAborted until the block ends.
    Blocks of one thread may be nested.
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
    fence = partial(_check_held, lock, lock._lease())
    try:
        link.fences.append(fence)
        if lock._lease().depth == 1:
            with closing(Connection(link.node, link.name, timeout=timeout)) as barrier, barrier:
                barrier.execute("BEGIN IMMEDIATE")
                (version,) = barrier.execute("PRAGMA user_version").fetchone()
                barrier.execute(f"PRAGMA user_version = {version}")
        yield
    finally:
        link.fences.remove(fence)
        with suppress(LeaseLost):  # each commit has checked the lock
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


def _check_held(lock: RLock, lease: Lease) -> None:
    if tuple(call_store(lock.store.claim_standing, lease.name, lease.claim)) != lease.token:
        raise TransactionAborted("nothing was committed, as this process has lost the lock for migrations: start again")
