"""Three nodes with one database, for tests of costly calls."""

from __future__ import annotations

import contextlib
from pathlib import Path

from opened_nodes import OpenedNodes

from geraft import Config, SqliteStorage
from geraft.common.versions import FEATURE_LEVEL
from geraft.core.entries import EntryKind
from geraft.replicated.encoding import EntryVerdict, decode_verdict
from geraft.sql import Database
from geraft.testing.cluster import wait_until

IDS = ("n1", "n2", "n3")
NUMBERS = "WITH RECURSIVE r(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM r LIMIT {}) "


def start_nodes(directory: Path) -> OpenedNodes:
    """Start three nodes in this process. Their database has a table t with the column a."""
    nodes = OpenedNodes(directory, Database, lambda id: Config(), exactly_once=True)
    wait_until("the feature level", lambda: nodes.status().feature_level == FEATURE_LEVEL)
    nodes["n1"].execute("create table t (a)")
    return nodes


def rows_of(nodes: OpenedNodes) -> list[list[object]]:
    """Return the rows in the file of each node, once it has all writes that were answered."""
    found = []
    for db in nodes.running.values():
        with contextlib.closing(db.connect()) as reader:
            found.append([a for (a,) in reader.execute("select a from t order by rowid")])
    return found


def verdicts_in(directory: Path) -> list[EntryVerdict]:
    """Return the verdicts in the log of a node that is stopped."""
    storage = SqliteStorage(directory / "log.db")
    with contextlib.closing(storage):
        state = storage.open()
        batches = storage.read(state.first_index, state.last_entry.index, 1 << 30)
    kinds = (batch for batch in batches if batch.kind is EntryKind.VERDICT)
    return [decode_verdict(command) for batch in kinds for command in batch.commands]
