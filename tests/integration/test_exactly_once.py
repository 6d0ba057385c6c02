"""Each write is applied exactly once while leaders are killed and all nodes restart from folded snapshots."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from cluster_stories import KEEPS_LEADER, make_impatient

from geraft.client import Client
from geraft.errors import OutcomeUnknown
from geraft.testing.cluster import Cluster, wait_until

pytestmark = pytest.mark.slow

PAUSE_SECONDS = 0.02
"""Pause of each caller between two writes. It leaves CPU time to the nodes."""
PROGRAMS = str(Path(__file__).parent / "programs")


@contextmanager
def running_tally(directory: Path, *options: str) -> Iterator[Cluster]:
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("PYTHONPATH", PROGRAMS)
        usual = ["--app", "tally:Tally", "--compaction-interval", "0.5", "--trailing-entries", "0"]
        with Cluster(directory, options=[*usual, *options]) as cluster:
            yield cluster


@pytest.fixture(scope="module")
def running_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running_tally(tmp_path_factory.mktemp("tally")) as cluster:
        yield cluster


@pytest.fixture
def cluster(running_cluster: Cluster) -> Cluster:
    running_cluster.heal()
    return running_cluster


class Tellers:
    """Threads that write unique names through one client. done: answer by name."""

    def __init__(self, client: Client, prefix: str, callers: int = 16) -> None:
        self.client = client
        self.prefix = prefix
        self.done: dict[str, bytes] = {}
        self.unknown: set[str] = set()
        self.failed: list[BaseException] = []
        self._ending = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=(number,)) for number in range(callers)]
        for thread in self._threads:
            thread.start()

    def _run(self, caller: int) -> None:
        count = 0
        try:
            while not self._ending.is_set():
                count += 1
                name = f"{self.prefix}/{caller}/{count}"
                try:
                    self.done[name] = self.client.apply(name.encode(), timeout_seconds=60)
                except OutcomeUnknown:
                    self.unknown.add(name)
                time.sleep(PAUSE_SECONDS)
        except BaseException as error:
            self.failed.append(error)

    def wait_for_more(self, count: int = 200) -> None:
        wanted = len(self.done) + count
        wait_until(f"{count} more writes", lambda: len(self.done) >= wanted or self.failed, 60.0)
        assert not self.failed, self.failed

    def end(self) -> None:
        self._ending.set()
        for thread in self._threads:
            thread.join(60)
        assert not self.failed, self.failed


class Reader:
    """A thread that reads through any member, and must see every write answered before."""

    def __init__(self, client: Client, tellers: Tellers) -> None:
        self.client = client
        self.tellers = tellers
        self.reads = 0
        self.failed: list[BaseException] = []
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        try:
            while not self._ending.wait(0.2):
                before = list(self.tellers.done)
                held = json.loads(self.client.read(b"", timeout_seconds=60, read_from="any"))
                missing = [name for name in before if name not in held]
                assert not missing, f"answered before the read began, and not seen by it: {missing}"
                self.reads += 1
        except BaseException as error:
            self.failed.append(error)

    def end(self) -> None:
        wait_until("it has read often enough", lambda: self.reads > 10 or self.failed, 60.0)
        self._ending.set()
        self._thread.join(60)
        assert not self.failed, self.failed


def counts(cluster: Cluster, node: str) -> dict[str, int]:
    """Return what this node has applied, by name."""
    with cluster.client() as client:
        reply = client.read(b"", "stale", address=cluster.address(node), timeout_seconds=30)
    return dict(json.loads(reply))


def wait_until_cut_off(cluster: Cluster, node: str, index: int) -> None:
    """Block until the node has deleted its log entries up to the index."""
    wait_until("the log is compacted", lambda: cluster.status(node).log_base_index > index, 60.0)


def exactly_once_client(cluster: Cluster) -> Client:
    return Client(list(cluster.members.values()), 60.0, exactly_once=True)


def test_rule_c1_each_write_is_applied_once_while_leaders_are_killed_and_all_restart(cluster: Cluster) -> None:
    with exactly_once_client(cluster) as client:
        tellers = Tellers(client, "killed")
        reader = Reader(client, tellers)
        for turn in range(4):
            tellers.wait_for_more()
            leader = cluster.leader()
            last_index = cluster.status(leader).commit_index
            cluster.kill(leader)
            successor = cluster.leader(other_than=leader)
            tellers.wait_for_more()
            if turn == 0:
                wait_until_cut_off(cluster, successor, last_index + 200)  # so that it needs a snapshot
            cluster.start(leader)
        tellers.wait_for_more()
        for node in cluster.members:
            cluster.kill(node)
        cluster.start()
        tellers.wait_for_more()
        tellers.end()
        reader.end()
        assert not tellers.unknown, "each was repeated until its outcome was known"
    cluster.wait_until_even()
    for node in cluster.members:
        held = {name: count for name, count in counts(cluster, node).items() if name.startswith("killed/")}
        assert held == dict.fromkeys(tellers.done, 1), f"{node} applied {len(held)} of {len(tellers.done)}"
    assert all(cluster.status(node).snapshot_index > 0 for node in cluster.members)
    assert any("installed snapshot" in node.read_log() for node in cluster.nodes.values()), "no snapshot was sent"
    answers = list(tellers.done.values())
    assert len(set(answers)) == len(answers), "each write has an answer of its own"


@pytest.mark.real_limits("member_patience_seconds", "client", "connection_silence_seconds")
def test_suspended_leader_delays_writes_for_a_bounded_time_and_repeats_none(tmp_path: Path) -> None:
    """It keeps its connections but sends nothing. Its pending writes are repeated elsewhere, and it resumes them
    later."""
    with running_tally(tmp_path, *KEEPS_LEADER) as cluster, exactly_once_client(cluster) as client:
        tellers = Tellers(client, "paused")
        tellers.wait_for_more()
        leader = cluster.leader()
        make_impatient(cluster, *cluster.members)
        cluster.pause(leader)
        tellers.wait_for_more(50)
        cluster.resume(leader)
        tellers.wait_for_more(50)
        tellers.end()
        assert not tellers.unknown, "no write has waited for its timeout"
        cluster.wait_until_even()
        for node in cluster.members:
            held = {name: count for name, count in counts(cluster, node).items() if name.startswith("paused/")}
            assert held == dict.fromkeys(tellers.done, 1)


def test_crashed_client_does_not_hinder_the_next_one(cluster: Cluster) -> None:
    first = exactly_once_client(cluster)
    tellers = Tellers(first, "crashed", callers=4)
    tellers.wait_for_more(50)
    # As after the death of its process: the session stays open, and no pending write is repeated.
    tellers._ending.set()
    first._closed = True
    first._gateway.close()
    for thread in tellers._threads:
        thread.join(60)
    with exactly_once_client(cluster) as second:
        following = Tellers(second, "taken over", callers=4)
        following.wait_for_more(50)
        leader = cluster.leader()
        cluster.kill(leader)
        following.wait_for_more(50)
        cluster.start(leader)
        following.end()
        assert not following.unknown
    cluster.wait_until_even()
    for node in cluster.members:
        held = counts(cluster, node)
        assert all(held[name] == 1 for name in [*tellers.done, *following.done])
        assert all(held.get(name, 0) <= 1 for name in tellers.unknown)


def test_only_writes_without_a_session_end_as_outcome_unknown(cluster: Cluster) -> None:
    """Compares the same sequence of kills with and without a session."""
    with Client(list(cluster.members.values()), 60.0) as plain, exactly_once_client(cluster) as client:
        without, with_session = Tellers(plain, "without", callers=8), Tellers(client, "with", callers=8)
        for turn in range(30):
            if turn >= 3 and without.unknown:
                break
            leader = cluster.leader()
            without.wait_for_more(30)
            cluster.kill(leader)
            with_session.wait_for_more(30)
            cluster.start(leader)
        without.end()
        with_session.end()
        assert without.unknown and not with_session.unknown
