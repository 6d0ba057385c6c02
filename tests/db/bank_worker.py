"""A worker of the bank test: opens a node's directory, transfers money, and writes each call to its journal.

    python bank_worker.py SETTINGS

SETTINGS is a Settings in JSON. Lines on stdin: "freeze" makes the worker stop itself (SIGSTOP) before its next COMMIT,
and "rest" ends its calls. It exits when stdin closes.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from random import Random
from typing import Any, NamedTuple

from bank_history import ACCOUNTS, OPENING_BALANCE

import geraft
import geraft.db
from geraft import signals
from geraft.db.link import PAGES_PER_COMMAND
from geraft.pages.app import DatabasesApp
from geraft.pages.state import DatabaseState, Head
from geraft.structures import Structures
from geraft.testing.cluster import wait_until

CONFIG = geraft.Config(compaction_log_bytes=100_000, trailing_entries=10, state_check_entries=100)
BALLAST_ROWS = PAGES_PER_COMMAND + 40
"""Each row fills a page, so a transaction that replaces all of them is staged."""
STAGED_SHARE = 0.04
THINK_SECONDS_MAX = 0.3
"""The longest pause of a worker between two calls."""
QUIET_WAIT_SECONDS = 3.0
SCHEMA = (
    "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER)",
    "CREATE TABLE transfers (position INTEGER PRIMARY KEY, id TEXT, source, target, amount, is_staged, source_balance)",
    "CREATE INDEX transfers_by_id ON transfers (id)",
    "CREATE TABLE ballast (transfer TEXT, data BLOB)",
)


class Settings(NamedTuple):
    """name: unique for each start. ignores_base_version: breaks the node, to show that the checker can fail."""

    name: str
    directory: str
    id: str
    members: dict[str, str]
    journal: str
    ignores_base_version: bool


def create_bank(connection: geraft.db.Connection) -> None:
    connection.execute("BEGIN IMMEDIATE")
    if not connection.execute("SELECT * FROM sqlite_schema").fetchall():
        for statement in SCHEMA:
            connection.execute(statement)
        connection.executemany(
            "INSERT INTO accounts VALUES (?, ?)", [(one, OPENING_BALANCE) for one in range(ACCOUNTS)]
        )
    connection.execute("COMMIT")


def read_bank(connection: geraft.db.Connection) -> dict[str, Any]:
    """Read several tables in one transaction."""
    connection.execute("BEGIN")
    (position,) = connection.execute("SELECT coalesce(max(position), 0) FROM transfers").fetchone()
    balances = [balance for (balance,) in connection.execute("SELECT balance FROM accounts ORDER BY id")]
    ballast = connection.execute("SELECT transfer, count(*) FROM ballast GROUP BY transfer").fetchall()
    connection.execute("COMMIT")
    assert all(count == BALLAST_ROWS for _, count in ballast), ballast
    return {"position": position, "balances": balances, "ballast": [transfer for transfer, _ in ballast]}


class Worker:
    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._random = Random(settings.name)
        self._journal = os.open(settings.journal, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self._orders: set[str] = set()

    def note(self, event: str, **facts: Any) -> None:
        """Write one line with one system call. All processes of a machine have the same monotonic clock."""
        os.write(self._journal, json.dumps({"event": event, "at": time.monotonic(), **facts}).encode() + b"\n")

    def _take_orders(self) -> None:
        for line in sys.stdin:
            self._orders.add(line.strip())
        os._exit(0)

    def run(self) -> None:
        settings = self._settings
        threading.Thread(target=self._take_orders).start()
        for name in ("snapshot_created", "snapshot_installed", "snapshot_failed", "state_diverged", "apply_failed"):
            getattr(signals, name).connect(lambda node, name=name, **facts: self._note_signal(name, node), weak=False)
        self._store = geraft.open(
            settings.directory, Structures, id=settings.id, members=settings.members, config=CONFIG, timeout_seconds=120
        )
        connection = geraft.db.connect(self._store, isolation_level=None)
        has_bank, count = False, 0
        while "rest" not in self._orders:
            count += 1
            try:
                if not has_bank:
                    create_bank(connection)
                    has_bank = True
                elif self._random.random() < 0.4:
                    began = time.monotonic()
                    self.note("read", began=began, **read_bank(connection))
                else:
                    self._transfer(connection, f"{settings.name}.{count}")
            except geraft.db.ClusterError as error:
                logging.info("%r", error)
                connection.rollback()
            time.sleep(self._random.uniform(0, THINK_SECONDS_MAX))  # so that the queue of writers is often empty
        self.note("rests")

    def _note_signal(self, name: str, node: Any) -> None:
        if isinstance(node, geraft.RaftNode):  # attached processes get the signals of the owner too
            self.note(name)

    def _holder(self) -> str:
        return "".join(database.holder for database in self._store.node.status().databases)

    def _transfer(self, connection: geraft.db.Connection, id: str) -> None:
        """Compute the new balances in Python, so that a transaction on an outdated version loses an update."""
        random, execute = self._random, connection.execute
        source, target = random.sample(range(ACCOUNTS), 2)
        amount, is_staged = random.randint(1, 50), random.random() < STAGED_SHARE
        self.note("began", id=id, source=source, target=target, amount=amount, is_staged=is_staged)
        try:
            execute("BEGIN IMMEDIATE" if random.random() < 0.8 else "BEGIN")
            balances = dict(execute("SELECT id, balance FROM accounts").fetchall())
            execute("UPDATE accounts SET balance = ? WHERE id = ?", (balances[source] - amount, source))
            if is_staged:
                execute("DELETE FROM ballast")
                connection.executemany("INSERT INTO ballast VALUES (?, randomblob(3000))", [(id,)] * BALLAST_ROWS)
            execute("UPDATE accounts SET balance = ? WHERE id = ?", (balances[target] + amount, target))
            row = id, source, target, amount, is_staged, balances[source] - amount
            execute("INSERT INTO transfers VALUES (NULL, ?, ?, ?, ?, ?, ?)", row)
            if "freeze" in self._orders:
                self._orders.remove("freeze")
                self.note("freezes")
                signal.raise_signal(signal.SIGSTOP)
                with suppress(AssertionError):  # the worst moment: only the base version can refuse the commit now
                    wait_until("no writer has the lease", lambda: not self._holder(), QUIET_WAIT_SECONDS)
            is_wanted = random.random() < 0.95
            execute("COMMIT" if is_wanted else "ROLLBACK")
        except geraft.db.ClusterError as error:
            outcome = "unknown" if isinstance(error, geraft.db.CommitUnknown) else "refused"
            self.note(outcome, id=id, reason=type(error).__name__)
            raise
        self.note("acknowledged" if is_wanted else "refused", id=id, reason="" if is_wanted else "ROLLBACK")


def _ignore_base_version() -> None:
    """Make the node take each commit for one on the newest version."""
    commit = DatabasesApp._commit

    def broken(app: DatabasesApp, name: str, head: Head, base_token: bytes, *pages: Any) -> bool:
        newest = app._databases.get(name, DatabaseState()).head
        return commit(app, name, head._replace(version=newest.version + 1), newest.token, *pages)

    DatabasesApp._commit = broken  # type: ignore[assignment, method-assign]


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(name)s %(message)s")
    given = Settings(*json.loads(sys.argv[1]))
    if given.ignores_base_version:
        _ignore_base_version()
    try:
        Worker(given).run()
    except BaseException:
        logging.exception("the worker failed")
        os._exit(1)
    threading.Event().wait()  # the node runs on until stdin closes
