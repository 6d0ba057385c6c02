"""geraft log: shows the log store of a stopped node. Also reads the entries of stores for other commands."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from geraft.admin.command import Failed
from geraft.cli.log_stores import open_log_store
from geraft.common.table_connection import TableConnection, writing
from geraft.core.entries import VOTING_DISABLED
from geraft.names import printable
from geraft.pages.commands import is_database_request
from geraft.replicated.encoding import decode_level, decode_verdict
from geraft.words import in_words

if TYPE_CHECKING:
    from sqlite_utils import Database

    from geraft.core.entries import EntryBatch
    from geraft.core.membership import Configuration
    from geraft.storage.base import RaftStorage, StoredState

READ_BYTES = 4 * 1024 * 1024
"""Number of bytes of entries that are read from the store at a time."""
SHOWN_CHARACTERS_MAX = 80
"""Maximum number of characters of a command in the readable listing."""


@click.group()
def log() -> None:
    """Show the log store of a stopped node.

    \b
    Example
      geraft log dump n1
    """


@log.command()
@click.argument("place", type=click.Path(exists=True, path_type=Path), metavar="PATH")
@click.option(
    "--from", "first", type=click.IntRange(min=1), default=1, help="First entry to print.  [default: the oldest]"
)
@click.option(
    "--to", "last", type=click.IntRange(min=1), default=None, help="Last entry to print.  [default: the newest]"
)
@click.option("--json", "as_json", is_flag=True, help="Print one line of JSON for the store and one per entry.")
@click.option(
    "--sqlite",
    "tables",
    type=click.Path(dir_okay=False, path_type=Path),
    default=None,
    help="Write to tables of this SQLite file instead. It can hold the logs of several nodes.",
)
def dump(place: Path, first: int, last: int | None, as_json: bool, tables: Path | None) -> None:
    """Print the identity, vote, snapshots and all entries of a log store.

    PATH is the data directory of a node, or the store itself. The node must be stopped, as a running one locks its
    store. An SQLite store can also be read with any SQL tool while the node runs; see
    docs/internals/storage-formats.md.

    With --json, each command appears as base64 and, if possible, as text. Commands of databases have only a short text.

    \b
    Example
      geraft log dump n1
      geraft log dump n1/log.db --from 1000 --to 1010 --json | jq -r .text
      geraft log dump n1 --sqlite logs.db && sqlite-utils search logs.db entries deposit
    """
    with open_log_store(place) as (storage, state):
        end = state.last_entry.index if last is None else min(last, state.last_entry.index)
        entries = (
            _entry(batch, batch.first_index + offset, command)
            for batch in read_batches(storage, max(first, state.first_index), end)
            for offset, command in enumerate(batch.commands)
        )
        if tables is not None:
            with open_tables(tables) as database:
                count = write_tables(database, _store(state), entries)
            click.echo(f"{tables} has {count} entries of {_describe_owner(state)}")
            return
        _print_state(state, as_json)
        for entry in entries:
            click.echo(json.dumps(entry) if as_json else _line(entry))


def read_batches(storage: RaftStorage, first_index: int, last_index: int) -> Iterator[EntryBatch]:
    """Yield the entries from first_index to last_index, in batches cut to this range."""
    return chain.from_iterable(read_groups(storage, first_index, last_index))


def read_groups(storage: RaftStorage, first_index: int, last_index: int) -> Iterator[list[EntryBatch]]:
    """Yield the batches of read_batches in lists of about READ_BYTES."""
    index = first_index
    while index <= last_index:
        batches = storage.read(index, last_index, READ_BYTES)
        if not batches:
            raise Failed(f"the store does not hold entry {index}")
        yield [batch.slice(max(batch.first_index, first_index), min(batch.last_index, last_index)) for batch in batches]
        index = batches[-1].last_index + 1


def _store(state: StoredState) -> dict[str, Any]:
    identity = state.identity
    configuration = state.configurations[-1][1] if state.configurations else None
    return {
        "cluster_id": identity.cluster_id if identity else "",
        "node_id": identity.node_id if identity else "",
        "store_id": identity.store_id if identity else "",
        "term": state.ballot.term,
        "voted_for": state.ballot.voted_for,
        "first_index": state.first_index,
        "last_index": state.last_entry.index,
        "last_term": state.last_entry.term,
        "configuration": _configuration(configuration) if configuration else None,
        "snapshots": [
            {"index": s.last_entry.index, "term": s.last_entry.term, "size_bytes": s.size_bytes}
            for s in state.snapshots
        ],
    }


def _describe_owner(state: StoredState) -> str:
    identity = state.identity
    return f"node {identity.node_id} of cluster {identity.cluster_id}" if identity else "new store without a node"


def _print_state(state: StoredState, as_json: bool) -> None:
    if as_json:
        click.echo(json.dumps(_store(state)))
        return
    voted = f"voted for {state.ballot.voted_for}" if state.ballot.voted_for else "no vote"
    if state.ballot.voted_for == VOTING_DISABLED:
        voted = "excluded from votes, as this store has lost acknowledged entries"
    held = state.last_entry.index - state.first_index + 1
    entries = f"entries {state.first_index} to {state.last_entry.index}" if held else "no entries"
    click.echo(f"{_describe_owner(state)}: {entries}; term {state.ballot.term}, {voted}")
    for snapshot in state.snapshots:
        click.echo(f"snapshot of entry {snapshot.last_entry.index}, {snapshot.size_bytes} bytes")
    if held:
        click.echo(f"{'index':>12} {'term':>6}  {'kind':<13}  content")


def _entry(batch: EntryBatch, index: int, command: bytes) -> dict[str, Any]:
    entry: dict[str, Any] = {"index": index, "term": batch.term, "kind": batch.kind.name.lower()}
    if batch.time.wall_us:
        entry["at"] = datetime.fromtimestamp(batch.time.wall_us / 1_000_000, UTC).isoformat(timespec="milliseconds")
    if batch.configuration is not None:
        entry["configuration"] = _configuration(batch.configuration)
        return entry
    if batch.check is not None:
        entry["compares_states"] = "replies" if batch.check.of_replies else "whole" if batch.check.full else "kept"
        if (agreed := batch.check.agreed) is not None:
            entry["agreed"] = {"index": agreed.index, "hash": agreed.hash.hex()}
    if batch.kind.name == "LEVEL":
        return entry | {"feature_level": decode_level(command), "base64": base64.b64encode(command).decode()}
    if batch.kind.name == "VERDICT":
        verdict = decode_verdict(command)
        return entry | {"about": verdict.entry_index, "accepted": verdict.accepted}
    if batch.kind.name == "SESSION":
        does, command = _describe_session_entry(command, index)
        entry |= does
        if "who" in does:
            entry["kind"] = "act"
        if "number" not in does:
            return entry
    if is_database_request(command):
        entry["text"] = in_words(command)  # without its bytes, which may be a megabyte of pages
    elif command or batch.kind.name in ("COMMAND", "SESSION"):
        entry["base64"] = base64.b64encode(command).decode()
        text = in_words(command)
        if text is not None:
            entry["text"] = text
    return entry


def _describe_session_entry(encoded: bytes, index: int) -> tuple[dict[str, Any], bytes]:
    """Return a description of the entry's effect on a session or feed, and the app's command if the entry is a
    write."""
    from geraft.pb import geraft_pb2 as pb

    record = pb.SessionCommand.FromString(encoded)
    if record.HasField("feed"):
        mark = record.feed
        does = "drops" if not mark.reader else "opens" if mark.opens else "marks"
        return {"feed": mark.name, "does": does, "upto": mark.index}, b""
    if record.HasField("act"):
        return {"who": record.act.who, "does": record.act.did}, b""
    opens, ends_all = record.HasField("limits"), record.expire_all
    does = "writes" if record.number else "opens" if opens else "expire" if ends_all else "closes"
    session = {"session": record.session or index, "does": does}
    return session | ({"number": record.number} if record.number else {}), record.command


def _configuration(configuration: Configuration) -> dict[str, dict[str, str]]:
    groups = {"voters": configuration.voters, "learners": configuration.learners, "outgoing": configuration.outgoing}
    return {name: {member.id: member.address for member in group} for name, group in groups.items() if group}


def _line(entry: dict[str, Any]) -> str:
    content = ""
    if "configuration" in entry:
        content = "; ".join(
            f"{group} " + ", ".join(f"{id}={address}" for id, address in members.items())
            for group, members in entry["configuration"].items()
        )
    elif "base64" in entry:
        command = base64.b64decode(entry["base64"])
        content = entry.get("text", repr(command)[2:-1])
        if len(content) > SHOWN_CHARACTERS_MAX:
            content = f"{content[:SHOWN_CHARACTERS_MAX]}... ({len(command)} bytes)"
    elif "text" in entry:
        content = entry["text"]
    if "compares_states" in entry:
        content = "state hashes are compared"
        if "agreed" in entry:
            content += f"; a majority had {entry['agreed']['hash'][8:]} at entry {entry['agreed']['index']}"
    if "feature_level" in entry:
        content = f"feature level {entry['feature_level']} from here on"
    if "feed" in entry:
        content = f"feed {entry['feed']} {entry['does']} {entry['upto'] or ''}"
    if "who" in entry:
        content = printable(f"{entry['who']} {entry['does']}")
    if "session" in entry:
        name = f"{entry['session']}#{entry['number']}" if "number" in entry else f"{entry['session']} {entry['does']}"
        content = f"{name} {content}"
    return f"{entry['index']:>12} {entry['term']:>6}  {entry['kind']:<13}  {content}".rstrip()


# Tables for SQL ------------------------------------------------------------------------------------------------------

STORES: dict[str, type[Any]] = {
    "node_id": str,
    "cluster_id": str,
    "store_id": str,
    "term": int,
    "voted_for": str,
    "first_index": int,
    "last_index": int,
    "last_term": int,
    "configuration": str,
    "snapshots": str,
}
ENTRIES: dict[str, type[Any]] = {
    "node_id": str,
    "entry_index": int,
    "term": int,
    "kind": str,
    "at": str,
    "text": str,
    "command": bytes,
    "who": str,
    "does": str,
    "session": str,
    "number": int,
    "feed": str,
    "upto": int,
    "configuration": str,
}
"""Columns of the exported table of entries, with their types.

The columns have the names of the dump's JSON fields, except `command`, which holds the raw bytes.
"""


@contextmanager
def open_tables(path: Path) -> Iterator[Database]:
    """Open or create the database at the path.

    Raises Failed if the database has other tables than those of a dump, because it may be the store of a node.
    """
    from sqlite_utils import Database

    is_new = not path.exists() or not path.stat().st_size
    database = Database(TableConnection(path), execute_plugins=False)
    try:
        if is_new:
            with writing(database.conn):
                database.table("stores").create(STORES, pk="node_id")
                database.table("entries").create(ENTRIES, pk=("node_id", "entry_index"))
                database.table("entries").enable_fts(["text"], create_triggers=True)
        elif not _has_only_dump_tables(database):
            raise Failed(f"{path} has tables that do not belong to a log dump: name a new file")
        yield database
    finally:
        database.close()


def _has_only_dump_tables(database: Database) -> bool:
    try:
        return all(
            name in database.table_names() and list(database.table(name).columns_dict) == list(columns)
            for name, columns in (("stores", STORES), ("entries", ENTRIES))
        )
    except Exception:  # the file is not a database
        return False


def write_tables(database: Database, store: dict[str, Any], entries: Iterable[dict[str, Any]]) -> int:
    """Replace a node's rows in the exported tables, and return the number of entries written.

    store: the description of the node's store, as `geraft log dump --json` prints it.
    entries: the node's log entries, in the same form.
    """
    node_id = store["node_id"]
    with writing(database.conn):
        database.table("entries").delete_where("node_id = ?", [node_id])
        database.table("stores").insert(_row(store, STORES), replace=True)
        rows = (_row({**entry, "node_id": node_id}, ENTRIES) for entry in entries)
        database.table("entries").insert_all(rows)
    return database.table("entries").count_where("node_id = ?", [node_id])


def _row(record: dict[str, Any], columns: Iterable[str]) -> dict[str, Any]:
    found = {**record, "entry_index": record.get("index")}
    if "session" in record:
        found["session"] = str(record["session"])  # unsigned 64 bits, too large for SQLite
    if "base64" in record:
        found["command"] = base64.b64decode(record["base64"])
    values = ((name, found.get(name)) for name in columns)
    return {name: json.dumps(value) if isinstance(value, dict | list) else value for name, value in values}
