"""Queries with the consistency "lease" in a worker: they send no message, and are never stale (rule 33).

Leases last an hour here. So none ends by the load of the machine, and a commit that waits for one does not succeed.
test_list_histories.py has leases of the real length, and real processes.
"""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from functools import partial
from itertools import count, permutations
from pathlib import Path
from typing import Any

import pytest
from broken_package import ROOT
from opened_nodes import OpenedNodes

import geraft
import geraft.db
import geraft.opening
from geraft.core import lease_holders, read_leases
from geraft.db import Connection
from geraft.db.adapter.cursor import BATCH_ROWS
from geraft.db.overlay import OWN_BYTES_MAX, OWN_COMMITS_MAX, OwnCommit
from geraft.db.probe import why_unreadable
from geraft.pages.commands import MARK, NO_TOKEN, Kind, decode_commit
from geraft.pages.files.store import PageStore
from geraft.recovery import recover
from geraft.runtime.reads import lease_publisher, lease_server
from geraft.storage.base import LOG_NAMES
from geraft.storage.lease_file import LeaseFile, LeaseFileReader
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until
from geraft.testing.fork_server import run_program
from geraft.testing.links import Links

pytestmark = [pytest.mark.slow, pytest.mark.linux]

OLD, NEW = 1, 2
SELECT = "SELECT v FROM t"
UPDATE = f"UPDATE t SET v = {NEW}"
SELECT_MANY = f"WITH n (i) AS (SELECT 1 UNION SELECT i + 1 FROM n LIMIT {3 * BATCH_ROWS}) SELECT v FROM n, t"
LEASE_SECONDS = 3600.0
CONFIG = geraft.Config(heartbeat_interval_seconds=0.05, election_timeout_seconds=0.4)
NAMES = (f"db{number}" for number in count())


@pytest.fixture(scope="module", autouse=True)
def long_leases() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(read_leases, "WAIT_SECONDS", LEASE_SECONDS)
        patch.setattr(lease_holders, "TOLERATED_SECONDS", LEASE_SECONDS)
        yield


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def value(connection: Connection) -> Any:
    return connection.execute(SELECT).fetchall()[0][0]


class Worker:
    """An attached process of one machine, with a new database whose value is OLD. It reads without messages at first.

    writer: a connection through the node `writer_id`, which shares nothing with the worker.
    messages: the reads that the worker has sent.
    may_store: clear this to hold back the commits of n3's page store until the worker sends a message. Otherwise a
    query would find a commit there by chance.
    """

    def __init__(self, stack: ExitStack, nodes: OpenedNodes, id: str, writer_id: str = "n1") -> None:
        self._stack, self._nodes, self._id = stack, nodes, id
        self.name = next(NAMES)
        self.lease_path = Path(geraft.opening.storage_in(nodes.directory / id).lease_path)
        self.writer = self.connect(nodes[writer_id])
        self.writer.execute(f"CREATE TABLE t AS SELECT {OLD} AS v")
        self.store = stack.enter_context(nodes.open(id, "attach"))
        self.messages: list[bytes] = []
        self.may_store = threading.Event()
        self.may_store.set()
        read = self.store.node.read

        def note_and_read(request: bytes, **options: Any) -> Any:
            self.messages.append(request)
            self.may_store.set()
            return read(request, **options)

        self.store.node.read = note_and_read
        self.reader = self.connect(self.store, consistency="lease")
        self.wait_until_local(OLD)

    def connect(self, store: Any, **options: Any) -> Connection:
        connection = geraft.db.connect(store, self.name, isolation_level=None, check_same_thread=False, **options)
        return self._stack.enter_context(closing(connection))

    def read(self) -> tuple[Any, bool]:
        """Return the value, and whether the query has sent a message."""
        self.messages.clear()
        return value(self.reader), bool(self.messages)

    def wait_until_local(self, expected: int) -> None:
        def is_local() -> bool:
            found, has_asked = self.read()
            assert found == expected
            return not has_asked

        wait_until("a query sends no message", is_local)

    def wait_until_stored(self, expected: int) -> None:
        """Wait until the page store of the worker's machine has the value, without a query of the worker."""
        other = self.connect(self._nodes[self._id], consistency="stale")
        wait_until("the page store has the commit", lambda: value(other) == expected)


# Three nodes


class LinkedNodes(OpenedNodes):
    """Three nodes whose traffic passes through `links`."""

    def __init__(self, directory: Path, links: Links) -> None:
        self.links = links
        super().__init__(directory, Structures, lambda _: CONFIG)

    def start(self, *ids: str) -> None:
        for id in ids:
            others = {address: other for other, address in self.members.items() if other != id}
            dial = {address: self.links.add(id, other, address) for address, other in others.items()}
            with pytest.MonkeyPatch.context() as patch:  # geraft.open has no argument `dial`
                patch.setattr(geraft.opening, "RaftNode", partial(geraft.RaftNode, dial=dial))
                super().start(id)

    def cut_off(self, id: str) -> AbstractContextManager[None]:
        return self.links.cut(pair for pair in permutations(self.members, 2) if id in pair)

    def lead(self, id: str) -> None:
        def leads() -> bool:
            if self.status(id).role != "leader":
                self[id].node.transfer_leadership(id)
            return self.status(id).role == "leader"

        wait_until(f"{id} leads", leads)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory, long_leases: None) -> Iterator[LinkedNodes]:
    with Links() as links, closing(LinkedNodes(tmp_path_factory.mktemp("leases"), links)) as nodes:
        nodes.leader()
        yield nodes


@pytest.fixture
def worker(stack: ExitStack, nodes: LinkedNodes, monkeypatch: pytest.MonkeyPatch) -> Iterator[Worker]:
    """A worker on the machine of the follower n3, while n1 leads."""
    nodes.lead("n1")
    worker, commit = Worker(stack, nodes, "n3"), PageStore.commit

    def commit_late(page_store: PageStore, *arguments: Any) -> None:
        if Path(page_store.prefix).is_relative_to(nodes.directory / "n3"):
            worker.may_store.wait()
        commit(page_store, *arguments)

    monkeypatch.setattr(PageStore, "commit", commit_late)
    yield worker
    worker.may_store.set()


def test_queries_and_transactions_need_no_other_process(worker: Worker, nodes: LinkedNodes) -> None:
    before = nodes.status("n3")
    with nodes.cut_off("n3"):
        assert worker.read() == (OLD, False)
        worker.reader.executescript(f"BEGIN; {SELECT}; {SELECT}; COMMIT")
    after = nodes.status("n3")
    assert worker.messages == []
    assert (after.lease_reads_local, after.lease_reads_asked) == (
        before.lease_reads_local + 2,
        before.lease_reads_asked,
    )


def test_commit_of_another_machine_is_found_without_a_message(worker: Worker) -> None:
    worker.writer.execute(UPDATE)
    worker.wait_until_stored(NEW)
    assert worker.read() == (NEW, False)


def test_query_after_own_commits_needs_neither_a_message_nor_the_page_store(worker: Worker) -> None:
    other = worker.connect(worker.store, consistency="lease")
    worker.may_store.clear()
    for number in range(10, 13):
        worker.reader.execute("UPDATE t SET v = ?", (number,))
        assert (worker.read(), value(other), worker.may_store.is_set()) == ((number, False), number, False)
    worker.writer.execute(UPDATE)
    assert worker.read() == (NEW, True)


def test_own_commits_may_grow_shrink_and_drop_the_database(worker: Worker) -> None:
    worker.may_store.clear()
    for script in ("CREATE TABLE big AS SELECT randomblob(20000)", "DROP TABLE big; VACUUM"):
        worker.reader.executescript(script)
        other = worker.connect(worker.store, consistency="lease")
        assert (other.execute("PRAGMA integrity_check").fetchall(), value(other)) == ([("ok",)], OLD)
    assert not worker.may_store.is_set()
    worker.may_store.set = lambda: None  # drop() sends a read
    try:
        geraft.db.drop(worker.store, worker.name)
        assert other.execute("SELECT * FROM sqlite_schema").fetchall() == []
    finally:
        del worker.may_store.set


@pytest.mark.parametrize(
    "script",
    [
        f"CREATE TABLE big AS SELECT randomblob({OWN_BYTES_MAX})",
        f"BEGIN; {SELECT}; UPDATE t SET rowid = rowid + 1; COMMIT;" * (OWN_COMMITS_MAX + 1),
    ],
    ids=["bytes", "commits"],
)
def test_own_commits_are_bounded(worker: Worker, script: str) -> None:
    worker.may_store.clear()
    worker.reader.executescript(script)
    assert worker.read() == (OLD, True)


def test_stale_query_does_not_use_an_own_commit(worker: Worker) -> None:
    """Only its wait for the page store makes such a query notice that a recovery has lost the commit."""
    worker.may_store.clear()
    worker.reader.execute(UPDATE)
    worker.reader = worker.connect(worker.store, consistency="stale")
    assert worker.read() == (NEW, True)


MISFITS: dict[str, Callable[[OwnCommit], OwnCommit]] = {
    "generation": lambda own: own._replace(generation=own.generation - 1),
    "lineage": lambda own: own._replace(lineage=b"replaced"),
    "gap": lambda own: own._replace(commits=own.commits[1:]),
    "base token": lambda own: own._replace(
        commits=[own.commits[0].replace(decode_commit(own.commits[0]).base_token, NO_TOKEN), *own.commits[1:]]
    ),
}
"""Changes of which each violates one condition. A real restore violates several, so it can't show that one is lost."""


@pytest.mark.parametrize("misfit", MISFITS)
def test_query_waits_for_the_page_store_if_its_own_commits_do_not_fit(worker: Worker, misfit: str) -> None:
    worker.may_store.clear()
    worker.reader.executescript(f"UPDATE t SET v = 10; {UPDATE}")
    assert worker.read() == (NEW, False)
    link = worker.reader._link
    link._own_commit = MISFITS[misfit](link._own_commit)
    assert worker.read() == (NEW, True)


def test_own_commit_does_not_hide_a_later_one_that_the_process_has_learnt_of(worker: Worker) -> None:
    worker.may_store.clear()
    worker.reader.execute("UPDATE t SET v = 10")
    link = worker.reader._link
    earlier = link._own_commit
    worker.reader.execute(UPDATE)
    link._own_commit = earlier  # as a slow thread may do
    assert worker.read() == (NEW, True)


def test_refused_own_commit_is_not_kept(worker: Worker) -> None:
    worker.reader.executescript(f"BEGIN IMMEDIATE; {UPDATE}")
    file = worker.reader._file
    file.head = file.head._replace(token=NO_TOKEN)  # the cluster refuses a commit on another base
    with pytest.raises(geraft.db.TransactionAborted):
        worker.reader.execute("COMMIT")
    worker.reader.rollback()
    assert (worker.reader._link._own_commit, value(worker.reader)) == (None, OLD)


def test_own_commit_proves_nothing_in_a_run_that_began_after_it_was_sent(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    link = worker.reader._link
    leased, keep_commit = link._leased_version, link._keep_commit
    read_lease = leased._lease_file.read
    other = worker.connect(worker.store, consistency="lease")

    def read_in_new_run_and_keep(*arguments: Any) -> None:
        lease = wait_until("the node shows its lease", read_lease)
        monkeypatch.setattr(leased._lease_file, "read", lambda: lease._replace(run=lease.run + 1))
        leased.learn(other._file)
        keep_commit(*arguments)

    monkeypatch.setattr(link, "_keep_commit", read_in_new_run_and_keep)
    worker.reader.execute(UPDATE)
    assert worker.read() == (NEW, True)


def test_writes_to_a_cache_cause_no_message(worker: Worker, nodes: LinkedNodes) -> None:
    for number in range(5):
        nodes["n1"].cache("pages").set("key", number)
        assert worker.read() == (OLD, False)


def test_commits_to_several_databases_are_all_seen(stack: ExitStack, worker: Worker, nodes: LinkedNodes) -> None:
    other_writer = stack.enter_context(closing(geraft.db.connect(nodes["n1"], "other", isolation_level=None)))
    other_reader = stack.enter_context(closing(geraft.db.connect(worker.store, "other", consistency="lease")))
    other_writer.execute("CREATE TABLE t AS SELECT 0 AS v")
    for number in range(10, 16):
        worker.may_store.clear()
        for writer in (worker.writer, other_writer)[:: 1 if number % 2 else -1]:
            writer.execute("UPDATE t SET v = ?", (number,))
        assert (value(worker.reader), value(other_reader)) == (number, number)
    worker.wait_until_local(15)


@pytest.mark.parametrize("is_stored", [False, True])
def test_query_beside_a_half_read_cursor_sees_the_commit(worker: Worker, is_stored: bool) -> None:
    half_read = worker.reader.execute(SELECT_MANY)
    half_read.fetchone()
    assert worker.read() == (OLD, False)
    if not is_stored:
        worker.may_store.clear()
    worker.writer.execute(UPDATE)
    if is_stored:
        worker.wait_until_stored(NEW)
    assert (value(worker.reader), half_read.fetchall()) == (NEW, [(OLD,)] * (3 * BATCH_ROWS - 1))


def test_threads_see_each_commit_that_was_answered_before_their_query(worker: Worker) -> None:
    answered, last = [OLD], 30

    def read_until_last(connection: Connection) -> None:
        def has_last() -> bool:
            least = answered[-1]
            assert value(connection) >= least
            return least == last

        wait_until("the last commit is answered", has_last)

    readers = [worker.connect(worker.store, consistency="lease") for _ in range(4)]
    with ThreadPoolExecutor(len(readers)) as threads:
        results = threads.map(read_until_last, readers)
        for number in range(NEW, last + 1):
            worker.writer.execute("UPDATE t SET v = ?", (number,))
            answered.append(number)
        list(results)


@pytest.mark.parametrize("stopped", ["n3", "n1"], ids=["holder", "leader"])
def test_clean_stop_makes_no_write_wait_for_the_lease(
    stack: ExitStack, nodes: LinkedNodes, monkeypatch: pytest.MonkeyPatch, stopped: str
) -> None:
    nodes.lead("n1")
    workers = {id: Worker(stack, nodes, id, writer_id="n2") for id in nodes.members}
    # A late last reply could cross a new grant, for which the leader must wait. So the present leases are the last.
    monkeypatch.setattr(read_leases, "grant", lambda *_: None)
    leader = nodes["n1"].node.raft_node._runtime.parts.raft.leadership
    last_round = leader.round
    wait_until("all grants are answered", lambda: all(one.acked_round > last_round for one in leader.progress.values()))
    reader = LeaseFileReader(str(workers[stopped].lease_path))
    wait_until("the node shows its lease", reader.read)
    nodes.stop(stopped)
    stack.callback(nodes.start, stopped)
    assert reader.read() is None
    nodes["n2"].cache("pages").set("key", stopped)


def reads_stale_while_cut_off(worker: Worker, nodes: LinkedNodes, leader: str, patience_seconds: float) -> bool:
    """Cut the worker's node off, let `leader` lead, and commit. Return whether the worker misses an answered commit."""
    with ThreadPoolExecutor(1) as thread:
        with nodes.cut_off("n3"):
            nodes.lead(leader)
            commit = thread.submit(worker.writer.execute, UPDATE)
            is_answered = bool(wait([commit], patience_seconds).done)
            assert worker.read() == (OLD, False)
        commit.result()
    return is_answered


@pytest.mark.parametrize("leader", ["n1", "n2"], ids=["the same leader", "a new leader"])
def test_rule_33_commit_waits_for_a_holder_that_is_cut_off(worker: Worker, nodes: LinkedNodes, leader: str) -> None:
    assert not reads_stale_while_cut_off(worker, nodes, leader, patience_seconds=0.5)
    assert value(worker.reader) == NEW


@pytest.mark.parametrize(
    ("leader", "function", "mutant"),
    [("n1", "commit_limit", lambda raft, leader, index: index), ("n2", "_waits_for_inherited", lambda *_: False)],
    ids=["the same leader", "a new leader"],
)
def test_rule_33_leader_that_does_not_wait_causes_a_stale_read(
    worker: Worker, nodes: LinkedNodes, monkeypatch: pytest.MonkeyPatch, leader: str, function: str, mutant: Any
) -> None:
    monkeypatch.setattr(read_leases, function, mutant)
    assert reads_stale_while_cut_off(worker, nodes, leader, patience_seconds=60.0)


def commit_in_session(worker: Worker) -> None:
    worker.writer.execute(UPDATE)


def commit_plainly(worker: Worker) -> None:
    """Send the COMMIT command as any program may, without a session."""
    link = worker.writer._link
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(link._session, "write", lambda kind, command, deadline: link.node.apply(command))
        worker.writer.execute(UPDATE)


def commit_staged_pages(worker: Worker) -> None:
    """The worker reads after each STAGE command, so that only the COMMIT command is new to it afterwards."""
    sent: list[int] = []

    def read_between(sent_bytes: int, total_bytes: int) -> None:
        sent.append(sent_bytes)
        worker.wait_until_local(OLD)
        worker.may_store.clear()

    worker.writer._on_progress = read_between
    worker.writer.executescript(f"BEGIN; {UPDATE}; CREATE TABLE big AS SELECT zeroblob(1100000); COMMIT")
    assert len(sent) == 2


OVERLOOKS: dict[Callable[[Worker], None], Callable[[bytes], bool]] = {
    commit_plainly: lambda command: command.startswith(MARK),
    commit_in_session: lambda command: not command.startswith(MARK),
    commit_staged_pages: lambda command: any(MARK + bytes([kind]) in command for kind in (Kind.COMMIT, Kind.RENEW)),
}
"""For each way to commit, the commands that a faulty node overlooks. A slow writer of staged pages also sends RENEW,
which would make the worker ask."""


@pytest.mark.parametrize("commit", OVERLOOKS)
def test_rule_33_lease_file_shows_each_command_of_a_database(worker: Worker, commit: Callable[[Worker], None]) -> None:
    worker.may_store.clear()
    commit(worker)
    assert worker.read() == (NEW, True)


@pytest.mark.parametrize("commit", OVERLOOKS)
def test_rule_33_command_that_the_lease_file_misses_causes_a_stale_read(
    worker: Worker, nodes: LinkedNodes, monkeypatch: pytest.MonkeyPatch, commit: Callable[[Worker], None]
) -> None:
    publisher = nodes["n3"].node.raft_node._runtime.parts.lease_reads.publisher
    may_change, overlooks = publisher._may_change_files, OVERLOOKS[commit]
    monkeypatch.setattr(publisher, "_may_change_files", lambda one: may_change(one) and not overlooks(one))
    worker.may_store.clear()
    commit(worker)
    assert worker.read() == (OLD, False)


# Other clusters


def test_five_voters_and_a_learner_answer_without_messages(stack: ExitStack, tmp_path: Path) -> None:
    nodes = stack.enter_context(closing(OpenedNodes(tmp_path, Structures, lambda _: CONFIG, size=5)))
    nodes.leader()
    (address,) = free_addresses(1)
    with pytest.MonkeyPatch.context() as patch:  # geraft.open has no argument `learner`
        patch.setattr(geraft.opening, "RaftNode", partial(geraft.RaftNode, learner=True))
        learner = geraft.open(tmp_path / "n6", Structures, id="n6", join=nodes.members.values(), listen=address)
    nodes.running["n6"] = stack.enter_context(learner)
    wait_until("n6 has joined", lambda: nodes.status("n6").membership == "learner")
    for worker in [Worker(stack, nodes, id) for id in nodes.running]:
        worker.writer.execute(UPDATE)
        worker.wait_until_local(NEW)
    nodes["n1"].cache("pages").set("key", NEW)
    for id, store in nodes.running.items():
        wait_until("the write is applied", partial(store.with_options(consistency="stale").cache("pages").get, "key"))
        before = nodes.status(id)
        assert store.with_options(consistency="lease").cache("pages").get("key") == NEW
        assert nodes.status(id).lease_reads_local == before.lease_reads_local + 1


@pytest.fixture
def single(stack: ExitStack, tmp_path: Path) -> OpenedNodes:
    return stack.enter_context(closing(OpenedNodes(tmp_path, Structures, lambda _: CONFIG, size=1)))


@contextmanager
def killed(nodes: OpenedNodes, worker: Worker) -> Iterator[None]:
    """Stop the node for the block. Its last lease stays in its memory, as it does after kill -9."""
    file = LeaseFile(str(worker.lease_path))
    record = wait_until("the node has a lease", file.read)
    nodes.stop("n1")
    file.memory.write(record)
    yield
    nodes.start("n1")


def read_after_commit(nodes: OpenedNodes, worker: Worker, new: int = NEW) -> Any:
    """Commit, and return the value that the worker reads then.

    The page store of a single node never lags. So a half-read cursor keeps the worker at its version, unless the worker
    learns of the commit.
    """
    with closing(worker.reader.execute(SELECT_MANY)) as half_read:
        half_read.fetchone()
        worker.connect(nodes["n1"]).execute("UPDATE t SET v = ?", (new,))
        return value(worker.reader)


@pytest.mark.parametrize("kind", ["sqlite", "file", "rocksdb"])
def test_rule_33_new_process_ends_the_lease_in_the_file(stack: ExitStack, tmp_path: Path, kind: str) -> None:
    if kind == "rocksdb":
        pytest.importorskip("rocksdict", reason="needs the extra rocksdb")
    if kind != "sqlite":  # geraft.open takes the kind of store that it finds
        (tmp_path / "n1" / LOG_NAMES[kind]).mkdir(parents=True)
    nodes = stack.enter_context(closing(OpenedNodes(tmp_path, Structures, lambda _: CONFIG, size=1)))
    worker = Worker(stack, nodes, "n1")
    with killed(nodes, worker):
        assert worker.read() == (OLD, False)
    assert read_after_commit(nodes, worker) == NEW
    worker.wait_until_local(NEW)


def test_rule_33_new_process_that_keeps_the_lease_causes_a_stale_read(
    stack: ExitStack, single: OpenedNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = Worker(stack, single, "n1")
    with killed(single, worker):
        monkeypatch.setattr(lease_publisher, "clear_lease_file", lambda path: None)
        monkeypatch.setattr(lease_server, "write_lease_file", lambda path, token: None)
    assert read_after_commit(single, worker) == OLD


def test_rule_33_reads_and_commits_neither_map_nor_change_the_lease_file(stack: ExitStack, single: OpenedNodes) -> None:
    """A store into a mapped file raises SIGBUS on a full btrfs, and any write blocks on a frozen volume."""
    worker = Worker(stack, single, "n1")
    before = worker.lease_path.read_bytes(), worker.lease_path.stat().st_mtime_ns
    assert read_after_commit(single, worker) == NEW
    worker.wait_until_local(NEW)
    assert (worker.lease_path.read_bytes(), worker.lease_path.stat().st_mtime_ns) == before
    assert str(worker.lease_path) not in Path("/proc/self/maps").read_text()
    single.stop("n1")
    assert list(worker.lease_path.parent.glob("*.sock")) == []


def test_rule_33_read_index_of_the_record_covers_a_write_to_a_cache(stack: ExitStack, single: OpenedNodes) -> None:
    reader = LeaseFileReader(str(Worker(stack, single, "n1").lease_path))
    before = wait_until("the node shows its lease", reader.read)
    single["n1"].cache("pages").set("key", NEW)
    after = wait_until("the record is whole", reader.read)
    assert after.read_index > before.read_index
    assert after.database_index == before.database_index


def replace_by_copy(path: Path) -> None:
    Path(shutil.copy(path, path.with_name("copy"))).replace(path)


def empty(path: Path) -> None:
    os.truncate(path, 0)


@pytest.mark.parametrize("damage", [Path.unlink, replace_by_copy, empty])
def test_rule_33_worker_asks_its_node_after_damage_to_the_lease_file(
    stack: ExitStack, single: OpenedNodes, damage: Callable[[Path], None]
) -> None:
    worker = Worker(stack, single, "n1")
    with killed(single, worker):
        damage(worker.lease_path)
    assert read_after_commit(single, worker) == NEW
    worker.wait_until_local(NEW)
    damage(worker.lease_path)  # now under the running node
    assert read_after_commit(single, worker, 3) == 3
    assert worker.read() == (3, True)


def test_rule_33_new_process_waits_for_a_lease_that_it_cannot_clear(
    stack: ExitStack, single: OpenedNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: str, *_: Any) -> None:  # permissions would not stop root
        raise PermissionError(path)

    monkeypatch.setattr(read_leases, "WAIT_SECONDS", 1.5)  # longer than a restart and a commit
    worker = Worker(stack, single, "n1")
    with killed(single, worker):
        monkeypatch.setattr(lease_publisher, "clear_lease_file", refuse)
        monkeypatch.setattr(lease_server, "write_lease_file", refuse)
    assert read_after_commit(single, worker) == NEW
    wait_until("the node has a lease", lambda: single.status().has_read_lease)
    assert worker.read() == (NEW, True)


def test_worker_survives_a_recovery_of_its_directory(stack: ExitStack, single: OpenedNodes) -> None:
    worker = Worker(stack, single, "n1")
    with killed(single, worker):
        recover(geraft.opening.storage_in(single.directory / "n1"))
    assert read_after_commit(single, worker) == NEW
    worker.wait_until_local(NEW)


@pytest.mark.parametrize("is_own_commit_lost", [False, True])
def test_worker_survives_a_restore_of_its_directory(
    stack: ExitStack, single: OpenedNodes, tmp_path: Path, is_own_commit_lost: bool
) -> None:
    """The restored log is shorter, so it uses the indexes again that the worker has seen."""

    def command(*arguments: object) -> None:
        done = run_program(list(map(str, arguments)), {**os.environ, "PYTHONPATH": str(ROOT)})
        assert done.returncode == 0, done.stderr

    worker, address = Worker(stack, single, "n1"), single.members["n1"]
    command("backup", tmp_path / "backup", "--seeds", address)
    if is_own_commit_lost:  # which would fit on the restored version
        worker.reader.execute(UPDATE)
    else:
        for number in range(10, 30):
            assert read_after_commit(single, worker, number) == number
    with killed(single, worker):
        (tmp_path / "n1").rename(tmp_path / "old")
        place = "--id", "n1", "--data-dir", tmp_path / "n1", "--bootstrap", f"n1={address}"
        command("restore", tmp_path / "backup", *place, "--app", "geraft.structures:Structures")
    worker.wait_until_local(OLD)
    assert read_after_commit(single, worker) == NEW
    worker.wait_until_local(NEW)


def test_readiness_page_does_not_use_an_own_commit(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("geraft.db.probe.seconds_until", lambda deadline: 1.0)
    del worker.store.node.read  # so that no message releases the page store
    worker.may_store.clear()
    worker.reader.execute(UPDATE)
    assert "a query fails" in why_unreadable(worker.store.node, worker.name, 0.0)
