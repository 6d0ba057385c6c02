"""Lease reads of a follower that has pending entries, on each way into its node (docs/internals/hazards.md, rule
33)."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any

import pytest
from opened_nodes import OpenedNodes

import geraft
import geraft.db
from geraft.core import lease_holders, read_leases
from geraft.core.state import RaftState
from geraft.runtime.reads import inline_reads
from geraft.structures import Structures
from geraft.testing.cluster import wait_until
from geraft.transport.clients.direct_reads import DirectReads

pytestmark = [pytest.mark.slow, pytest.mark.linux]

LONG_SECONDS = 3600.0
CONFIG = geraft.Config(heartbeat_interval_seconds=0.05, election_timeout_seconds=0.4)


class Site:
    """Three nodes, of which one follower holds a lease."""

    def __init__(self, nodes: OpenedNodes) -> None:
        self.nodes = nodes
        leader_id = nodes.leader()
        self.follower_id = next(id for id in nodes.members if id != leader_id)
        self.leader, self.follower = nodes[leader_id], nodes[self.follower_id]
        self.runtime = self.follower.node.raft_node._runtime
        self.written = self.leader.cache("pages")
        self.written.set("still", "same")

    def attach(self) -> Any:
        return self.nodes.open(self.follower_id, "attach")

    def local_cache(self, store: Any) -> Any:
        """Return the cache with lease reads, once these are local."""
        cache = store.with_options(consistency="lease").cache("pages")
        wait_until("a read is local", lambda: self.counted(lambda: cache.get("still")) == ("same", 1, 0))
        return cache

    def counted(self, read: Callable[[], Any]) -> tuple[Any, int, int]:
        """Return the result of the function, and the local and the asked reads that all nodes count meanwhile."""
        before = self._counts()
        result = read()
        after = self._counts()
        return result, after[0] - before[0], after[1] - before[1]

    def _counts(self) -> tuple[int, int]:
        statuses = [self.nodes.status(id) for id in self.nodes.members]
        return sum(one.lease_reads_local for one in statuses), sum(one.lease_reads_asked for one in statuses)

    @contextmanager
    def pending_write(self, value: Any) -> Iterator[None]:
        """Write the key "moving". The follower does not apply that entry within the block."""
        applier, released = self.runtime.parts.applier, threading.Event()
        index, apply = self.leader.node.status().commit_index, applier.batches.apply
        wait_until("the follower is up to date", lambda: applier.applied_index >= index)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(applier.batches, "apply", lambda *arguments: released.wait() and apply(*arguments))
            try:
                self.written.set("moving", value)
                yield
            finally:
                released.set()


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(read_leases, "WAIT_SECONDS", LONG_SECONDS)
        patch.setattr(lease_holders, "TOLERATED_SECONDS", LONG_SECONDS)
        patch.setattr(inline_reads, "SOON_SECONDS", LONG_SECONDS)
        with closing(OpenedNodes(tmp_path_factory.mktemp("passing"), Structures, lambda _: CONFIG)) as nodes:
            yield Site(nodes)


@pytest.mark.parametrize("way", ["own process", "direct connection", "stream"])
def test_rule_33_read_passes_only_the_writes_of_other_keys(
    site: Site, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    site.local_cache(site.follower)
    monkeypatch.setattr(site.runtime.parts.lease_reads, "_take_back_late_reads", lambda: None)
    if way == "stream":
        monkeypatch.setattr(DirectReads, "read", lambda *_: None)
    cache = site.local_cache(site.follower if way == "own process" else site.attach())
    with site.pending_write(way):
        assert site.counted(lambda: cache.get("still")) == ("same", 1, 0)
        assert site.counted(lambda: cache.get("moving")) == (way, 0, 1)
        assert site.counted(lambda: cache.get("still")) == ("same", 1, 0)
        with ThreadPoolExecutor(8) as pool:
            assert list(pool.map(cache.get, ["still", "moving"] * 20)) == ["same", way] * 20


def test_leader_answers_a_read_that_finds_no_reader_thread(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.local_cache(site.follower)
    monkeypatch.setattr(DirectReads, "read", lambda *_: None)
    monkeypatch.setattr(site.runtime.parts.readers, "read_past", lambda reads: None)
    cache = site.local_cache(site.attach())
    with site.pending_write("new"):
        before = site.follower.node.status().lease_reads_asked
        assert cache.get("still") == "same"
        assert site.follower.node.status().lease_reads_asked == before + 1


def test_declined_read_is_counted_once_and_later_reads_are_local(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.local_cache(site.follower)
    monkeypatch.setattr(site.runtime.parts.lease_reads, "_take_back_late_reads", lambda: None)
    with monkeypatch.context() as patch:
        patch.setattr(DirectReads, "read", lambda *_: None)
        cache = site.local_cache(site.attach())
    monkeypatch.setattr(inline_reads, "SOON_SECONDS", 0.0)
    with site.pending_write("declined"):
        assert site.counted(lambda: cache.get("moving")) == ("declined", 0, 1)
        assert site.counted(lambda: cache.get("still")) == ("same", 1, 0)


def test_read_of_a_client_counts_as_asked(site: Site) -> None:
    site.local_cache(site.follower)
    with geraft.Client(list(site.nodes.members.values())) as client:
        client.wait_for_leader()
        cache = Structures.over(client).with_options(consistency="lease").cache("pages")
        assert site.counted(lambda: cache.get("still")) == ("same", 0, 1)


def test_query_after_a_commit_takes_one_round_trip(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """The follower learns of commits only by asking. It must ask before the answer with the version has arrived."""
    transport, raft = site.runtime.transport, site.runtime.parts.raft
    forward, ask, commit_to = transport.forward, transport.ask_read_index, RaftState.commit_to
    sent: list[str] = []
    held: list[Any] = []

    def note_question(*arguments: Any) -> None:
        sent.append("question")
        ask(*arguments)

    def hold_read(*arguments: Any) -> None:
        sent.append("read")
        held.append(arguments)

    def commit_after_question(state: RaftState, index: int) -> None:
        if state is not raft or "question" in sent:
            commit_to(state, index)

    with (
        closing(geraft.db.connect(site.leader, "db", isolation_level=None)) as writer,
        closing(geraft.db.connect(site.attach(), "db", consistency="lease", check_same_thread=False)) as reader,
        ThreadPoolExecutor(1) as pool,
    ):
        writer.execute("CREATE TABLE t AS SELECT 1 AS v")
        assert reader.execute("SELECT v FROM t").fetchall() == [(1,)]
        site.local_cache(site.follower)
        monkeypatch.setattr("geraft.db.link.OUTDATED_SECONDS", LONG_SECONDS)
        monkeypatch.setattr(RaftState, "commit_to", commit_after_question)
        monkeypatch.setattr(transport, "ask_read_index", note_question)
        monkeypatch.setattr(transport, "forward", hold_read)
        writer.execute("UPDATE t SET v = 2")
        index = site.leader.node.status().commit_index
        rows = pool.submit(lambda: reader.execute("SELECT v FROM t").fetchall())
        wait_until("the follower has the commit, and the read no answer", lambda: held and raft.commit_index >= index)
        forward(*held[0])
        assert rows.result() == [(2,)]
        assert sorted(sent) == ["question", "read"]
