"""An audit trail: committed commands, operations of admins, leaders, members and snapshots.

- GERAFT_AUDIT_DB: The SQLite file in which geraft-audit records all commands as text, with full-text search, and the
  events of the node.
- GERAFT_AUDIT_DAYS: For how many days geraft-audit keeps a command. Default: no limit.
- GERAFT_AUDIT_ROWS: How many commands geraft-audit keeps. Default: no limit.
- GERAFT_AUDIT_FILE: A file to which geraft-audit appends each event as a line of JSON, for log collectors.

Nothing is written unless GERAFT_AUDIT_DB or GERAFT_AUDIT_FILE is set.
"""

from __future__ import annotations

import json
import os
import sqlite3
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from geraft import OpenedNode, RaftNode, signals
from geraft.config import from_environment, typed_path
from geraft.feeds import AdminAct, Compacted, FeedItem
from geraft.names import printable
from geraft.plugin_helpers import Logger, daemon_thread, ignores_attached
from geraft.words import in_words, is_database_bookkeeping

if TYPE_CHECKING:  # importing this takes a quarter of a second, which nodes without an audit trail need not spend
    from sqlite_utils import Database

log = Logger(__name__)

EVENTS = (
    "node_started",
    "node_stopping",
    "node_stopped",
    "leader_changed",
    "transfer_ended",
    "configuration_changed",
    "snapshot_created",
    "snapshot_failed",
    "snapshot_installed",
)
"""Signals that are recorded."""
BATCH = 1000
"""Largest number of commands in one transaction."""
BUSY_SECONDS = 30.0
"""How long a write waits while another connection writes to the file."""
BUSY_PAUSE_SECONDS = 0.02
AGAIN_SECONDS = 5.0
"""Pause before the next attempt, after the file could not be written."""
PRUNE_SECONDS = 60.0
"""Interval at which old commands are deleted."""

_SCHEMA = (
    """CREATE TABLE IF NOT EXISTS commands (
        cluster TEXT, generation INTEGER, entry INTEGER, term INTEGER, at TEXT, command TEXT, refused TEXT,
        PRIMARY KEY (cluster, generation, entry)
    )""",
    "CREATE INDEX IF NOT EXISTS idx_commands_at ON commands (at)",
    """CREATE TABLE IF NOT EXISTS acts (
        cluster TEXT, generation INTEGER, entry INTEGER, term INTEGER, at TEXT, who TEXT, did TEXT,
        PRIMARY KEY (cluster, generation, entry)
    )""",
    "CREATE TABLE IF NOT EXISTS gaps (cluster TEXT, up_to INTEGER, noted_at TEXT)",
    "CREATE TABLE IF NOT EXISTS events (at TEXT, node TEXT, event TEXT, details TEXT)",
    # sqlite-utils and Datasette find the index of a table by the text content="commands", with these quotes.
    'CREATE VIRTUAL TABLE IF NOT EXISTS commands_fts USING FTS5 (command, content="commands")',
    """CREATE TRIGGER IF NOT EXISTS commands_ai AFTER INSERT ON commands BEGIN
        INSERT INTO commands_fts (rowid, command) VALUES (new.rowid, new.command);
    END""",
    """CREATE TRIGGER IF NOT EXISTS commands_ad AFTER DELETE ON commands BEGIN
        INSERT INTO commands_fts (commands_fts, rowid, command) VALUES ('delete', old.rowid, old.command);
    END""",
    """CREATE TRIGGER IF NOT EXISTS commands_au AFTER UPDATE ON commands BEGIN
        INSERT INTO commands_fts (commands_fts, rowid, command) VALUES ('delete', old.rowid, old.command);
        INSERT INTO commands_fts (rowid, command) VALUES (new.rowid, new.command);
    END""",
)


def _for_owner(path: str, flags: int) -> int:
    """Open a file. A new file is readable only by its owner, because it records the actions of users."""
    return os.open(path, flags, 0o600)


class Audit:
    """Records the events of nodes in the file at `path`, or in the database. Several processes may share both."""

    def __init__(self, path: str, trail: Trail | None = None) -> None:
        self.path = path
        self._trail = trail
        # keeps a reference to each, as blinker holds receivers weakly
        self._receivers = {name: self._receiver(name) for name in EVENTS}

    def connect(self) -> None:
        for name, receiver in self._receivers.items():
            getattr(signals, name).connect(receiver)
        if self._trail is not None:
            signals.node_started.connect(self._trail.follow)

    def disconnect(self) -> None:
        for name, receiver in self._receivers.items():
            getattr(signals, name).disconnect(receiver)
        if self._trail is not None:
            signals.node_started.disconnect(self._trail.follow)

    def _receiver(self, event: str) -> Any:
        @ignores_attached
        def note(node: RaftNode | OpenedNode, **details: Any) -> None:
            if isinstance(node, OpenedNode):
                return  # the process that runs the node records the same events
            moment = moment_of(time.time())
            if self.path:
                line = json.dumps({"at": moment, "node": node.id, "event": event, **details}, default=str)
                with open(self.path, "a", encoding="utf-8", opener=_for_owner) as file:
                    file.write(line + "\n")
            if self._trail is not None:
                self._trail.note(moment, node.id, event, json.dumps(details, default=str))

        return note


class Trail:
    """The audit trail: an SQLite file that records every command.

    days: the number of days for which commands are kept, 0 for no limit.
    rows_max: the maximum number of commands that are kept, 0 for no limit.

    The commands come from a feed of each node, which has no gaps even across restarts of the node and of this process.
    If the log was compacted before the feed read it, the table `gaps` lists the missing ranges of entries.
    """

    def __init__(self, path: str, days: float = 0.0, rows_max: int = 0) -> None:
        self.path = path
        self._days = days
        self._rows_max = rows_max
        self._pruned_at = 0.0

    def open(self) -> Database:
        """Open the database, and create it if it does not exist. Only one thread may use the result, and the caller
        closes it."""
        from sqlite_utils import Database

        with suppress(FileExistsError):
            os.mknod(
                self.path, 0o600
            )  # SQLite would make it world-readable. Closing a file in use would drop its locks
        database = Database(sqlite3.Connection(self.path, timeout=BUSY_SECONDS))
        _enable_wal(database)
        if not database.table("acts").exists():
            with _writing(database):
                for statement in _SCHEMA:
                    database.execute(statement)
        return database

    def note(self, moment: str, node: str, event: str, details: str) -> None:
        with closing(self.open()) as database:
            database.table("events").insert({"at": moment, "node": node, "event": event, "details": details})

    def follow(self, node: RaftNode, **_: Any) -> None:
        """Record every command that the node applies, until it stops. Returns at once."""
        daemon_thread(self._follow, node, name="geraft audit").start()

    def _follow(self, node: RaftNode) -> None:
        while node.running:
            try:
                with closing(self.open()) as database, node.feed("audit", acts=True) as feed:
                    for batch in feed.batches(BATCH):
                        self.write(database, f"{node.cluster_info().cluster_id}/{node.group}".rstrip("/"), batch)
            except Exception:
                log.exception("the audit of %s can't be written to %s, and is tried again", node.id, self.path)
                time.sleep(AGAIN_SECONDS)

    def write(self, database: Database, cluster: str, batch: list[FeedItem | Compacted]) -> None:
        """Write the batch in one transaction. Rows that exist stay unchanged."""
        gaps = [item.index for item in batch if isinstance(item, Compacted)]
        commands, acts = [], []
        for item in batch:
            if isinstance(item, FeedItem):
                row = (cluster, item.time.generation, item.index, item.term, moment_of(item.time.wall_seconds))
                if isinstance(item, AdminAct):
                    acts.append((*row, item.who, item.did))
                    continue
                if is_database_bookkeeping(item.command):
                    continue  # each transaction has several commands for its lease and its pages
                refused = str(item.result) if isinstance(item.result, Exception) else None
                commands.append((*row, in_words(item.command) or item.command.hex(), refused))
        with _writing(database):
            now = moment_of(time.time())
            _insert(database, "commands", "cluster, generation, entry, term, at, command, refused", commands)
            _insert(database, "acts", "cluster, generation, entry, term, at, who, did", acts)
            _insert(database, "gaps", "cluster, up_to, noted_at", [(cluster, index, now) for index in gaps])
        if time.monotonic() - self._pruned_at > PRUNE_SECONDS:
            self._pruned_at = time.monotonic()
            self.prune(database)

    def prune(self, database: Database) -> None:
        """Delete the commands that are too old, and the oldest ones beyond the allowed number."""
        with _writing(database):
            if self._days:
                oldest = moment_of((datetime.now(UTC) - timedelta(days=self._days)).timestamp())
                database.execute("DELETE FROM commands WHERE at < ?", [oldest])
            if self._rows_max:
                newest = "SELECT rowid FROM commands ORDER BY rowid DESC LIMIT 1 OFFSET ?"
                database.execute(f"DELETE FROM commands WHERE rowid <= ({newest})", [self._rows_max])


@contextmanager
def _writing(database: Database) -> Iterator[None]:
    """Run the block in one transaction that takes the write lock at its beginning.

    The lock is taken early because SQLite does not let a transaction wait for it after a read. The block must write
    with plain SQL, because the methods of tables commit in version 3 of sqlite-utils.
    """
    database.conn.execute("BEGIN IMMEDIATE")
    with database.conn:
        yield


def _insert(database: Database, table: str, columns: str, rows: Sequence[tuple[object, ...]]) -> None:
    """Insert the rows whose primary key is not yet in the table. The names in `columns` are separated by commas."""
    values = ", ".join("?" for _ in columns.split(","))
    database.conn.executemany(f"INSERT OR IGNORE INTO {table} ({columns}) VALUES ({values})", rows)


def _enable_wal(database: Database) -> None:
    """Enable WAL mode. Retries while other connections use the file, because SQLite does not wait for them in this
    case."""
    until = time.monotonic() + BUSY_SECONDS
    while True:
        try:
            return database.enable_wal()
        except sqlite3.OperationalError as error:
            is_locked = error.sqlite_errorcode & 0xFF in (
                sqlite3.SQLITE_BUSY,
                sqlite3.SQLITE_LOCKED,
            )  # the primary code
            if not is_locked or time.monotonic() > until:
                raise
            time.sleep(BUSY_PAUSE_SECONDS)


def moment_of(unix_seconds: float) -> str:
    return datetime.fromtimestamp(unix_seconds, UTC).isoformat(timespec="milliseconds")


_audit: Audit | None = None


def connect() -> None:
    """Start the plugin."""
    global _audit
    path, database = (
        from_environment(f"GERAFT_AUDIT_{name}", typed_path, "", "the whole path of a file") for name in ("FILE", "DB")
    )
    trail = None
    if database:
        days = from_environment("GERAFT_AUDIT_DAYS", float, 0.0, "a number of days, such as 30")
        rows_max = from_environment("GERAFT_AUDIT_ROWS", int, 0, "a whole number, such as 100000")
        trail = Trail(os.path.abspath(database), days, rows_max)
    if path or trail is not None:
        if _audit is not None:  # otherwise it records each event too, until the garbage collector has run
            _audit.disconnect()
        _audit = Audit(path, trail)
        _audit.connect()


@click.command()
@click.argument("words", nargs=-1)
@click.option(
    "--db",
    "path",
    envvar="GERAFT_AUDIT_DB",
    required=True,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="The file that the plugin writes.",
)
@click.option("--limit", type=click.IntRange(min=1), default=20, show_default=True, help="Maximum number of commands.")
def verb(words: tuple[str, ...], path: Path, limit: int) -> None:
    """Search the audit trail.

    Prints the newest committed commands. With WORDS, prints only the commands that contain all of these words.

    \b
    Example
      geraft audit --db audit.db deposit ann
    """
    from sqlite_utils import Database

    try:
        with closing(Database(sqlite3.Connection(f"{path.absolute().as_uri()}?mode=ro", uri=True))) as database:
            found = database.table("commands")
            if found.detect_fts() is None:
                raise sqlite3.DatabaseError("it has no table of commands")
            if words:
                rows = list(found.search(" ".join(words), order_by="rowid desc", limit=limit, quote=True))
            else:
                rows = list(found.rows_where(order_by="rowid desc", limit=limit))
    except sqlite3.Error as error:
        raise click.BadParameter(f"{path} can't be read as an audit trail: {error}", param_hint="--db") from None
    for row in reversed(rows):
        refused = f"  refused: {row['refused']}" if row["refused"] else ""
        click.echo(printable(f"{row['at']}  {row['entry']}  {row['command']}{refused}"))
