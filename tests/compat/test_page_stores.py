"""Nodes and workers of this release beside those of 0.3.0 and 0.4.0, whose page stores were SQLite files, and
beside those of 0.5.0 to 0.7.0."""

from __future__ import annotations

import math
import pickle
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from geraft.common.time_limits import time_limits

pytest.importorskip("apsw", reason="the extra db installs it")

from database_user import DatabaseUser, released_user
from released import Export, environment_of, run

import geraft.db
from geraft.common.versions import FEATURE_LEVEL, REFERENCES_LEVEL
from geraft.db.other_release import check_format
from geraft.pages.files.names import FileKind, find_files
from geraft.pages.snapshots.references import open_stored_snapshot, split_reference
from geraft.pages.snapshots.stream import decode_snapshot
from geraft.simple import FileRepository
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow  # nodes of two releases are started

COMMITS = {"0.3.0": "f8d2845", "0.4.0": "2957283", "0.5.0": "5eb6709", "0.6.0": "d450a23", "0.7.0": "a900b93"}
CONSISTENCIES = {"0.3.0": ("linearizable", "stale"), "0.4.0": ("linearizable", "request", "stale")}
PRESENT = "present"
IDS = ("n1", "n2", "n3")
NAMES = ("default", "Archive")
SELECT = "SELECT * FROM t"
SETTINGS = {
    "heartbeat_interval_seconds": 0.05,
    "election_timeout_seconds": 0.4,
    "acceptable_pause_seconds": 30.0,
    "trailing_entries": 1,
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
        user = self._stack.enter_context(released_user(environment_of(self._export(COMMITS[release], "geraft"))))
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

    def wait_until_level(self, level: int) -> None:
        for node in self.nodes.values():
            wait_until("the level has risen", lambda node=node: node.status("feature_level") == level)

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


# Nodes


def test_cluster_held_at_level_4_returns_to_0_4_0_and_goes_forward_again(site: Site) -> None:
    site.settings["feature_level_max"] = 4
    site.start(PRESENT, *IDS)
    site.wait_until_level(4)
    site.write()
    site.assert_whole()
    first_files = {id: site.paths(id, FileKind.DATA) for id in IDS}
    site.cut_logs()
    site.write()
    for id in IDS:
        wait_until("files have been cleaned", lambda id=id: first_files[id] - site.paths(id, FileKind.DATA))
        assert site.snapshots_are_references(id) == {False}

    for release in ("0.4.0", PRESENT):
        for id in IDS:
            site.start(release, id)
            site.write(id)
            site.assert_whole()
        site.cut_logs()
        site.write()
    site.assert_whole()
    for id in IDS:
        assert site.paths(id, FileKind.EARLIER_FORMAT) == set()
        assert site.paths(id, FileKind.DATA).isdisjoint(first_files[id])


@pytest.mark.parametrize(
    "before_reference",
    [
        "reference",
        pytest.param("full snapshot", marks=pytest.mark.extended),
        pytest.param("whole log", marks=pytest.mark.extended),
    ],
)
def test_0_4_0_fails_on_directories_with_references_and_loses_nothing(before_reference: str, site: Site) -> None:
    """The mistake is made on all nodes, so that none can fetch lost pages from another."""

    def stored(id: str) -> dict[Path, bytes]:
        paths = [*(site.directory / id).glob("snapshots/*"), *map(Path, site.paths(id, FileKind.DATA))]
        return {path: path.read_bytes() for path in paths}

    if before_reference == "full snapshot":
        site.settings["feature_level_max"] = 4
        site.start(PRESENT, *IDS)
        site.wait_until_level(4)
        site.take_snapshots()
        site.stop(*IDS)
    site.settings["feature_level_max"] = REFERENCES_LEVEL
    site.start(PRESENT, *IDS)
    site.wait_until_level(REFERENCES_LEVEL)
    if before_reference == "reference":
        site.cut_logs()
    else:
        site.take_snapshots()
    site.write()
    site.stop(*IDS)
    assert site.snapshots_are_references("n1") == {True, before_reference != "full snapshot"}
    before = [stored(id) for id in IDS]
    if before_reference == "reference":
        mistaken = site.user("0.4.0")
        for id in IDS:
            assert "no readable snapshot reaches that entry" in mistaken.try_to_open(site.directory / id, site.settings)
    else:  # the nodes skip the reference, and run until their leader reads an entry of level 5
        users = {id: site.user("0.4.0") for id in IDS}
        for id, user in users.items():
            user.try_to_open(site.directory / id, site.settings)
        failures = wait_until("a node fails", lambda: "".join(user.failure() for user in users.values()), 60)
        assert "feature level 5: geraft 0.4.0 supports levels up to 4" in failures
        for user in users.values():
            user.close()
    assert [stored(id) for id in IDS] == before
    site.start(PRESENT, *IDS)
    site.write()
    site.assert_whole()


# Snapshots

DECODE = """
import pickle, sys
from geraft.pages.snapshots import decode_snapshot
files = {}
for name, _, deltas in decode_snapshot([sys.stdin.buffer.read()]).pages:
    files.setdefault(name, {}).update((one.number, bytes(one.blocks)) for one in deltas)
pickle.dump(files, sys.stdout.buffer)
"""


@pytest.mark.extended
def test_0_4_0_decodes_the_stream_of_a_reference(site: Site, export: Export) -> None:
    site.start(PRESENT, *IDS)
    site.wait_until_level(FEATURE_LEVEL)
    site.write()
    site.write()
    site.assert_whole()
    stream = b"".join(open_stored_snapshot(str(site.directory / "n1" / "snapshots"), site.nodes["n1"].take_snapshot()))
    assert site.snapshots_are_references("n1") == {True}
    files = pickle.loads(run(export(COMMITS["0.4.0"], "geraft"), "-c", DECODE, input=stream))
    assert files.keys() == set(NAMES)
    for pages in files.values():
        assert list(pages) == list(range(1, len(pages) + 1))
        with closing(sqlite3.connect(":memory:")) as file:
            file.deserialize(b"".join(pages.values()))
            assert file.execute(SELECT).fetchall() == site.model.execute(SELECT).fetchall()


def test_stream_of_a_reference_has_the_bytes_that_0_4_0_writes(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """References are allowed one level early here, so that a member of 0.4.0 applies the same log."""
    monkeypatch.setattr("geraft.pages.app.REFERENCES_LEVEL", 4)
    site.settings["feature_level_max"] = 4
    site.start(PRESENT, "n1", "n2")
    site.start("0.4.0", "n3")
    site.wait_until_level(4)
    ours, theirs = site.nodes["n1"], site.nodes["n3"]
    staged_counts = []

    def common_snapshot() -> int:
        """Return the index of a new snapshot of both nodes; 0 if an entry came between them."""
        theirs.execute("SELECT * FROM sqlite_schema")  # waits for the node
        index: int = ours.take_snapshot()
        return index if theirs.take_snapshot() == index else 0

    def compare() -> None:
        index = wait_until("both nodes have the same snapshot", common_snapshot)
        stream = b"".join(open_stored_snapshot(str(site.directory / "n1" / "snapshots"), index))
        assert stream == b"".join(FileRepository(site.directory / "n3" / "snapshots").open(index))
        staged_counts.append(sum(one.staged_count for one in decode_snapshot([stream]).databases.values()))

    site.write()
    site.write()
    ours.store.list("notes").append("beside the databases")
    assert ours.execute("CREATE TABLE t (v)", "dropped") == []
    geraft.db.drop(ours.store, "dropped")
    compare()
    with closing(sqlite3.connect(site.directory / "large.db", isolation_level=None)) as file:
        file.execute("CREATE TABLE t AS SELECT randomblob(1200000) AS v")
    geraft.db.import_file(ours.store, site.directory / "large.db", replace=True, on_progress=lambda *_: compare())
    assert ours.execute("DELETE FROM t") == ours.execute("VACUUM") == []
    compare()
    assert max(staged_counts) > 0
    assert site.snapshots_are_references("n1") == {True}


# Workers


def advice_beside(release: str) -> str:
    return (
        f"Unavailable: the node of this machine runs geraft {release}, whose database files this process can't read"
        f" with geraft {geraft.__version__}: restart all processes of the site on this machine, including its task"
        " workers"
    )


def is_unavailable(result: Any) -> bool:
    return isinstance(result, str) and result.startswith("Unavailable: ")


@pytest.mark.parametrize("release", [pytest.param("0.3.0", marks=pytest.mark.extended), "0.4.0"])
def test_earlier_worker_beside_a_present_node_gets_errors_and_no_old_rows(release: str, site: Site) -> None:
    site.members = {"n1": site.members["n1"]}
    site.start(release, "n1")
    assert site.nodes["n1"].execute("CREATE TABLE t AS SELECT 'old' AS v") == []
    workers = {"earlier": site.attach(release)}
    for consistency in CONSISTENCIES[release]:
        assert workers["earlier"].execute(SELECT, "default", consistency, "open before") == [("old",)]
    assert workers["earlier"].execute("BEGIN", label="transaction") == []
    assert workers["earlier"].execute(SELECT, label="transaction") == [("old",)]

    site.start(PRESENT, "n1")
    node = site.nodes["n1"]
    assert node.execute("UPDATE t SET v = 'new'") == node.execute("CREATE TABLE t AS SELECT 'new' AS v", "later") == []
    workers["later"] = site.attach(release)
    results = {
        (started, name, consistency, label, sql): worker.execute(sql, name, consistency, label)
        for started, worker in workers.items()
        for name, label in (("default", "open before"), ("default", "new"), ("later", "new"))
        for consistency in CONSISTENCIES[release]
        for sql in (SELECT, "SELECT name FROM sqlite_schema", "CREATE TABLE IF NOT EXISTS t (v)")
    }
    assert {key: result for key, result in results.items() if not is_unavailable(result)} == {}
    assert str(workers["earlier"].execute("UPDATE t SET v = 'lost'", label="transaction")).startswith("Locked: ")

    for _ in range(2):  # the workers have not harmed the files
        for name in ("default", "later"):
            assert site.nodes["n1"].execute("UPDATE t SET v = v RETURNING v", name) == [("new",)]
        site.start(PRESENT, "n1")


def test_present_worker_beside_a_node_of_0_4_0_asks_for_its_restart(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.members = {"n1": site.members["n1"]}
    site.start("0.4.0", "n1")
    assert site.nodes["n1"].execute("CREATE TABLE t AS SELECT 'old' AS v") == []
    worker = site.attach(PRESENT)
    calls = [(SELECT, "default", consistency) for consistency in (*CONSISTENCIES["0.4.0"], "lease")]
    calls.append(("UPDATE t SET v = v RETURNING v", "default", "linearizable"))
    monkeypatch.setattr(time_limits, "call_catch_up_seconds", math.inf)
    assert {worker.execute(*call) for call in calls} == {advice_beside("0.4.0")}
    site.start(PRESENT, "n1")
    assert [worker.execute(*call) for call in calls] == [[("old",)]] * len(calls)


def test_present_worker_names_a_node_with_a_later_format(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    later = shutil.copytree(Path(geraft.__file__).parent, site.directory / "later" / "geraft")
    changes = {"common/versions.py": "__version__ = '9.0.0'", "pages/files/roots.py": "MAGIC = b'geraft pages 99'"}
    for path, line in changes.items():
        (later / path).write_text((later / path).read_text() + line)
    monkeypatch.setattr(time_limits, "call_catch_up_seconds", math.inf)
    with released_user(environment_of(later.parent)) as node:
        node.open(site.directory / "n1", {}, members={"n1": site.members["n1"]})
        assert node.execute("CREATE TABLE t (v)") == []
        assert site.attach(PRESENT).execute(SELECT) == advice_beside("9.0.0")


def test_files_that_a_present_node_has_yet_to_replace_cause_no_error(site: Site, tmp_path: Path) -> None:
    site.members = {"n1": site.members["n1"]}
    site.start(PRESENT, "n1")
    (tmp_path / "earlier.1.pages").touch()
    (tmp_path / "later.0.pages").write_bytes(bytes(8) + b"geraft pages 99")
    for name in ("earlier", "later"):
        check_format(site.nodes["n1"].store.node, str(tmp_path), name)


def pairs_with_present(*releases: str) -> list[Any]:
    """Return each release paired with the present one, in both orders. CI runs only the pairs of the last release."""
    return [
        pytest.param(*pair, marks=() if release == releases[-1] else pytest.mark.extended)
        for release in releases
        for pair in ((PRESENT, release), (release, PRESENT))
    ]


@pytest.mark.parametrize(("of_node", "of_worker"), pairs_with_present("0.5.0", "0.6.0", "0.7.0"))
def test_releases_from_0_5_0_on_share_page_files(of_node: str, of_worker: str, site: Site) -> None:
    site.members = {"n1": site.members["n1"]}
    site.start(of_node, "n1")
    node, worker = site.nodes["n1"], site.attach(of_worker)
    assert node.execute("CREATE TABLE t AS SELECT 'old' AS v") == []
    assert worker.execute("UPDATE t SET v = 'new' WHERE v = 'old'") == []
    assert node.execute(SELECT) == [("new",)]
    assert worker.execute(SELECT, consistency="lease") == [("new",)]


@pytest.mark.linux  # elsewhere a worker asks its node for each query
@pytest.mark.parametrize(("first", "second"), [(PRESENT, "0.5.0"), ("0.5.0", PRESENT)])
def test_rule_33_node_ends_the_lease_that_another_release_has_left(first: str, second: str, site: Site) -> None:
    site.members = {"n1": site.members["n1"]}
    site.settings["feature_level_max"] = 5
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
    node = site.nodes["n1"]
    assert node.execute("UPDATE t SET v = 'new'") == []
    assert not worker.has_lease(path)
    wait_until("the next node shows its lease", lambda: reads_with_lease(node, "new"), 60)
    assert not reads_with_lease(worker, "new")


@pytest.mark.linux  # elsewhere a worker asks its node for each query
@pytest.mark.parametrize(("of_node", "of_worker"), pairs_with_present("0.6.0", "0.7.0"))
def test_releases_from_0_6_0_on_share_the_lease_memory(of_node: str, of_worker: str, site: Site) -> None:
    site.members = {"n1": site.members["n1"]}
    site.start(of_node, "n1")
    node, worker = site.nodes["n1"], site.attach(of_worker)
    assert node.execute("CREATE TABLE t AS SELECT 'old' AS v") == []

    def reads_with_lease() -> bool:
        assert worker.execute(SELECT, consistency="lease") == [("old",)]
        return worker.has_lease(str(site.directory / "n1" / "log.db.lease"))

    wait_until("the worker has the lease", reads_with_lease, 60)
    assert node.execute("UPDATE t SET v = 'new'") == []
    assert worker.execute(SELECT, consistency="lease") == [("new",)]
