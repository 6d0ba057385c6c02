"""Three nodes with one database, for tests of costly calls."""

from __future__ import annotations

import contextlib
from pathlib import Path

import geraft
from geraft import Config, SqliteStorage
from geraft.common.versions import FEATURE_LEVEL
from geraft.core.entries import EntryKind
from geraft.replicated.encoding import EntryVerdict, decode_verdict
from geraft.sql import Database
from geraft.testing.cluster import free_addresses, wait_until

IDS = ("n1", "n2", "n3")
PATIENT = Config(acceptable_pause_seconds=3.0)
NUMBERS = "WITH RECURSIVE r(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM r LIMIT {}) "


class Nodes:
    """Nodes of one cluster in this process. Their database has a table t with the column a."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._members = dict(zip(IDS, free_addresses(3), strict=True))
        self.open: dict[str, Database] = {}
        self.start(*IDS)
        wait_until("the feature level", lambda: self.open["n1"].node.status().feature_level == FEATURE_LEVEL)
        self.open["n1"].execute("create table t (a)")

    def start(self, *ids: str) -> None:
        for id in ids:
            db = geraft.open(self.directory / id, Database, id=id, members=self._members, config=PATIENT)
            self.open[id] = db.with_options(timeout_seconds=60.0, exactly_once=True)

    def stop(self, *ids: str) -> None:
        for id in ids:
            self.open.pop(id).close()

    def close(self) -> None:
        self.stop(*self.open)

    @property
    def leader_id(self) -> str:
        return next(iter(self.open.values())).node.wait_for_leader(30.0)

    def rows(self) -> list[list[object]]:
        """The rows in the file of each node, once it has all writes that were answered."""
        found = []
        for db in self.open.values():
            with contextlib.closing(db.connect()) as reader:
                found.append([a for (a,) in reader.execute("select a from t order by rowid")])
        return found

    def verdicts(self, id: str) -> list[EntryVerdict]:
        """The verdicts in the log of a node that is stopped."""
        storage = SqliteStorage(self.directory / id / "log.db")
        with contextlib.closing(storage):
            state = storage.open()
            batches = storage.read(state.first_index, state.last_entry.index, 1 << 30)
        kinds = (batch for batch in batches if batch.kind is EntryKind.VERDICT)
        return [decode_verdict(command) for batch in kinds for command in batch.commands]
