"""Nodes and workers with databases share their files and their lease memory with those of 0.8.0."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("apsw", reason="the extra db installs it")

from database_user import DatabaseUser, released_user
from released import Export, environment_of

from geraft.pages.files.names import FileKind, find_files
from geraft.pages.snapshots.references import split_reference
from geraft.simple import FileRepository
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow  # nodes of two releases are started

EARLIER, PRESENT = "0.8.0", "present"
IDS = ("n1", "n2", "n3")
NAMES = ("default", "Archive")
SELECT = "SELECT * FROM t"
SETTINGS = {
    "heartbeat_interval_seconds": 0.05,
    "election_timeout_seconds": 0.4,
    "acceptable_pause_seconds": 30.0,
    "trailing_entries": 1,
    "feature_level_max": 7,
}


class Site:
    """The nodes of a cluster, each of any release. model: a plain SQLite with the content of each database."""

    def __init__(self, directory: Path, export: Export, stack: ExitStack) -> None:
        self.directory = directory
        self.nodes: dict[str, Any] = {}
        self.settings: dict[str, Any] = dict(SETTINGS)
        self.members = dict(zip(IDS, free_addresses(3), strict=True))
        self.model = stack.enter_context(closing(sqlite3.connect(":memory:")))
        self._export = export
        self._stack = stack
        self._write_count = 0

    def user(self, release: str) -> Any:
        """Return a DatabaseUser of a release, which has not opened a directory yet."""
        if release == PRESENT:
            return self._stack.enter_context(closing(DatabaseUser()))
        user = self._stack.enter_context(released_user(environment_of(self._export("cc549f3", "geraft"))))
        assert user.version() == release
        return user

    def start(self, release: str, *ids: str) -> None:
        """Start these nodes with a release, one after the other. A node that runs is stopped first."""
        for id in ids:
            user = self.user(release)
            if id in self.nodes:
                self.stop(id)
            user.open(self.directory / id, self.settings, members=self.members, role="own")
            self.nodes[id] = user

    def stop(self, *ids: str) -> None:
        for id in ids:
            self.nodes.pop(id).close()

    def attach(self, release: str) -> Any:
        """Return a worker beside n1."""
        worker = self.user(release)
        worker.open(self.directory / "n1", {}, role="attach")
        return worker

    def write(self, id: str = "n1") -> None:
        """Replace three of four rows in each database, so that the earlier files are partly dead."""
        self._write_count += 1
        statements = (
            "CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, v)",
            "WITH n (i) AS (SELECT 1 UNION SELECT i + 1 FROM n LIMIT 200) INSERT OR REPLACE INTO t"
            f" SELECT i, printf('%3000d', {self._write_count}000 + i) FROM n WHERE (i + {self._write_count}) % 4",
            f"INSERT OR REPLACE INTO t VALUES (-{self._write_count}, 'no later write replaces this row')",
        )
        for sql in statements:
            self.model.execute(sql)
            for name in NAMES:  # a change of the leader may fail a statement, and repeating it does no harm
                wait_until("it is written", lambda sql=sql, name=name: self.nodes[id].execute(sql, name) == [], 60)

    def assert_whole(self) -> None:
        """Check the copy of each database on each running node."""
        rows = self.model.execute(SELECT).fetchall()
        for node in self.nodes.values():
            for name in NAMES:
                assert node.execute(SELECT, name) == rows
                assert node.execute("PRAGMA integrity_check", name) == [("ok",)]

    def take_snapshots(self) -> None:
        """Write, and then make a snapshot on each node."""
        self.write()
        self.assert_whole()  # waits for each node
        for node in self.nodes.values():
            node.take_snapshot()

    def cut_logs(self) -> None:
        """Make two snapshots on each node, so that no log has the first commits."""
        self.take_snapshots()
        self.take_snapshots()
        for node in self.nodes.values():
            wait_until("the log is cut", lambda node=node: node.status("log_base_index"))

    def snapshots_are_references(self, id: str) -> set[bool]:
        repository = FileRepository(self.directory / id / "snapshots")
        return {split_reference(repository.open(index))[0] is not None for index in repository.indexes()}

    def paths(self, id: str, kind: FileKind) -> set[str]:
        return {found.path for found in find_files(str(self.directory / id / "databases")) if found.kind is kind}


@pytest.fixture
def site(tmp_path: Path, export: Export, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setattr("geraft.pages.files.appender.FILE_BLOCKS_MIN", 64)  # so that small databases are cleaned
    with ExitStack() as stack:
        yield Site(tmp_path, export, stack)


both_orders = pytest.mark.parametrize(("first", "second"), [(PRESENT, EARLIER), (EARLIER, PRESENT)])


def test_cluster_with_cleaned_files_returns_to_0_8_0_and_goes_forward_again(site: Site) -> None:
    """The logs are cut, so each release needs the files to which the snapshots of the other refer."""
    site.start(PRESENT, *IDS)
    site.write()
    site.assert_whole()
    first_files = {id: site.paths(id, FileKind.DATA) for id in IDS}
    site.cut_logs()

    def is_cleaned() -> bool:
        site.take_snapshots()
        return all(first_files[id] - site.paths(id, FileKind.DATA) for id in IDS)

    wait_until("files have been cleaned", is_cleaned)
    for release in (EARLIER, PRESENT):
        for id in IDS:
            assert site.snapshots_are_references(id) == {True}
            site.start(release, id)
            site.write(id)
            site.assert_whole()
        site.cut_logs()


@both_orders
def test_node_and_worker_of_two_releases_share_page_files(first: str, second: str, site: Site) -> None:
    site.members = {"n1": site.members["n1"]}
    site.start(first, "n1")
    node, worker = site.nodes["n1"], site.attach(second)
    assert node.execute("CREATE TABLE t AS SELECT 'old' AS v") == []
    assert worker.execute("UPDATE t SET v = 'new' WHERE v = 'old'") == []
    assert node.execute(SELECT) == [("new",)]
    assert worker.execute(SELECT, consistency="lease") == [("new",)]


@pytest.mark.linux  # elsewhere a worker asks its node for each query
@both_orders
def test_rule_33_node_ends_the_lease_that_another_release_has_left(first: str, second: str, site: Site) -> None:
    site.members = {"n1": site.members["n1"]}
    path = str(site.directory / "n1" / "log.db.lease")

    def reads_with_lease(user: Any, value: str) -> bool:
        assert user.execute(SELECT, consistency="lease") == [(value,)]
        return user.has_lease(path)

    node = site.user(first)
    node.prolong_leases()
    node.open(site.directory / "n1", site.settings, members=site.members, role="own")
    assert node.execute("CREATE TABLE t AS SELECT 'old' AS v") == []
    worker = site.attach(first)
    wait_until("the worker has the lease", lambda: reads_with_lease(worker, "old"), 60)
    node.close()
    assert worker.has_lease(path)
    site.start(second, "n1")
    assert site.nodes["n1"].execute("UPDATE t SET v = 'new'") == []
    wait_until("the worker has the lease of the next node", lambda: reads_with_lease(worker, "new"), 60)
    assert site.nodes["n1"].execute("UPDATE t SET v = 'newer'") == []
    assert worker.execute(SELECT, consistency="lease") == [("newer",)]
