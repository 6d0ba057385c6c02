"""Replicas of a database without a cluster. Each applies the log, crashes, restarts, and gets snapshots on command."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from geraft.app import LogTime
from geraft.sql.app import DatabaseApp
from geraft.sql.result import Result
from geraft.sql.statements import Statement, pack_statements, read_results

WALL_ZERO = 1_800_000_000.0


class Replica:
    """One replica, which applies the given log entry by entry. applied: number of applied entries.

    level: feature level of the cluster, reached before the entry raised_at.
    """

    def __init__(self, directory: Path, log: list[bytes], *, level: int = 1, raised_at: int = 1) -> None:
        self._directory = directory
        self._log = log
        self._level, self._raised_at = level, raised_at
        self._start()
        if not self.applied:
            self.app.install_snapshot(None)

    def _start(self) -> None:
        self.app = DatabaseApp()
        self.app.keep_beside(str(self._directory / "snapshots"))
        records = self.app.open()
        self.applied = int(records.get("position", b"0"))
        self._raise_level()

    def _raise_level(self) -> None:
        if self._level > 1 and self.applied + 1 >= self._raised_at:
            self.app.feature_level_raised(self._level)

    def apply(self) -> bytes:
        """Apply the next entry and return its answer."""
        if self.applied + 1 == self._raised_at:
            self._raise_level()
        self.applied += 1
        self.app.time_passed(LogTime(float(self.applied), WALL_ZERO + self.applied), self.applied)
        return self.app.process_write(self._log[self.applied - 1], self.applied)[0]

    def commit(self) -> None:
        self.app.commit({"position": b"%d" % self.applied}, self.applied)

    def restart(self, *, commit: bool) -> None:
        """Restart after an orderly end, or after a crash that returns the database to its last commit."""
        if commit:
            self.commit()
        self.app.close()
        self._start()

    def catch_up(self) -> None:
        while self.applied < len(self._log):
            self.apply()
        self.commit()

    def send_snapshot_to(self, other: Replica) -> None:
        """Install a snapshot on a replica that is behind, as a leader does."""
        self.commit()
        store = self.app.copy_snapshot(self.applied)
        store()
        other.app.save_snapshot(self.app.open_snapshot(self.applied), self.applied)
        other.app.install_snapshot(self.applied)
        other.applied = self.applied
        other._raise_level()
        other.commit()

    def content(self) -> dict[str, Any]:
        """Schema and rows, as a reader of the file sees them."""
        schema = self.ask("SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE name NOT LIKE '_geraft%'")
        answers = {"schema": schema}
        for name in [name for kind, name, *_ in schema if kind == "table"]:
            answers[name] = self.ask(f'SELECT * FROM "{name}"')
        return answers

    def ask(self, sql: str) -> list[Any]:
        return list(read_results(self.app.process_read(pack_statements([Statement(sql)])))[0].rows)


class ReplicaPair:
    """Two replicas that apply the same log."""

    def __init__(self, directory: Path, level: int = 1) -> None:
        self.log: list[bytes] = []
        self.one = Replica(directory / "n1", self.log, level=level)
        self.other = Replica(directory / "n2", self.log, level=level)
        self.both = (self.one, self.other)

    def apply(self, request: bytes) -> bytes:
        """Apply and commit the request on both replicas, and return their common answer, as a node does."""
        self.log.append(request)
        first, second = (replica.apply() for replica in self.both)
        assert str(outcome_of(first)) == str(outcome_of(second))
        for replica in self.both:
            replica.commit()
        return first

    def write(self, *statements: str) -> Any:
        """Apply the statements on both replicas, and return their common results or error text."""
        return outcome_of(self.apply(pack_statements(map(Statement, statements))))

    def rows(self, sql: str) -> list[Any]:
        first, second = (replica.ask(sql) for replica in self.both)
        assert first == second
        return first

    def close(self) -> None:
        for replica in self.both:
            replica.app.close()


def outcome_of(answer: bytes) -> list[Result] | str:
    """Decode an answer into results, or into the text of its error."""
    try:
        return read_results(answer)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
