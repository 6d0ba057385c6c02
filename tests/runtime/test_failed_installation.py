"""A follower retries the installation of a snapshot, and no read sees the half-installed state."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from runtime_parts import QUICK, take_snapshots, wait_until

from geraft import Client, MemoryRepository, MemoryStorage, RaftNode, Refused, SimpleRaftApp, signals, to_raft_app
from geraft.common.read_deadline import start_deadline
from geraft.errors import NothingHappened, ReadTimeout, StorageCorrupt, StorageForeign
from geraft.runtime.applying import read_gate
from geraft.runtime.applying.read_gate import ReadGate
from geraft.testing.cluster import free_addresses
from geraft.testing.idle import wait_until_idle
from geraft.threads.native import monotonic

pytestmark = pytest.mark.slow

CONFIG = replace(QUICK, trailing_entries=0, apply_retry_seconds=0.01, apply_retry_max_seconds=0.02)
WAIT_SECONDS = 60
NO_CHANGE = b"no change"


class Pair(SimpleRaftApp):
    """Two numbers that are equal, except in the middle of restore(), where the function `halfway` is called."""

    def __init__(self, halfway: Callable[[], None] = lambda: None) -> None:
        self.halfway = halfway

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        if request != NO_CHANGE:
            self.numbers = self.numbers[0] + 1, self.numbers[1] + 1
        return b""

    def process_read(self, request: bytes) -> bytes:
        return b"%d %d" % self.numbers

    def snapshot(self) -> bytes:
        return b"%d" % self.numbers[0]

    def restore(self, snapshot: bytes | None) -> None:
        number = int(snapshot or 0)
        if snapshot is not None:
            self.numbers: tuple[int, int] = number, self.numbers[1]
            self.halfway()
        self.numbers = number, number


class Cluster:
    """Two nodes with the state "3 3" and a cut log, and a third node that needs their snapshot."""

    def __init__(self) -> None:
        self.members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
        self.storages = {id: MemoryStorage() for id in self.members}
        self.nodes: list[RaftNode] = []

    def start(self, id: str, app: Pair) -> RaftNode:
        adapter = to_raft_app(app, MemoryRepository())
        self.nodes.append(RaftNode(adapter, self.storages[id], id=id, bootstrap=self.members, config=CONFIG))
        return self.nodes[-1].start()


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    *others, third = (cluster.start(id, Pair()) for id in cluster.members)
    third.read(b"")
    third.stop()
    session = others[0].session()
    for _ in range(3):
        session.apply(b"")
    for _ in range(3):  # all snapshots hold "3 3", because the leader may keep to its offer of an earlier one
        session.apply(NO_CHANGE)
        take_snapshots(*others)
    wait_until_idle(*others)
    yield cluster
    for node in cluster.nodes:
        node.stop()


@pytest.mark.parametrize(
    ("error", "is_included"),
    [(ConnectionError("away"), False), (Refused("no"), False), (OSError("full"), True)],
    ids=["exception", "refusal", "app of geraft"],
)
def test_rule_45_installation_is_retried_while_reads_wait(
    cluster: Cluster, error: Exception, is_included: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_gate, "is_included_app", lambda app: is_included)
    is_mended = threading.Event()
    attempts: list[int] = []

    def halfway() -> None:
        if not is_mended.is_set():
            raise error

    def note(sender: RaftNode, attempt: int, **fields: object) -> None:
        attempts.append(attempt)

    with signals.apply_failed.connected_to(note), ThreadPoolExecutor() as threads:
        node = cluster.start("n3", Pair(halfway))
        wait_until(lambda: len(attempts) >= 3 or not node.running)
        assert attempts[:3] == [1, 2, 3]
        assert "install_snapshot of entry" in node.status().apply_error and node.status().not_ready_reason
        with pytest.raises(NothingHappened):
            node.read(b"", "stale", timeout_seconds=0.05)
        with Client(list(cluster.members.values())[::-1]) as client:
            assert {client.read(b"", "stale") for _ in range(6)} == {b"3 3"}
        waiting_before = node.status().reads_waiting
        read = threads.submit(node.read, b"", "stale")
        wait_until(lambda: read.done() or node.status().reads_waiting > waiting_before)
        is_mended.set()
        assert read.result() == b"3 3"
    assert node.status().apply_error == ""
    cluster.nodes[0].apply(b"")
    assert node.read(b"") == b"4 4"


def test_rule_45_no_read_runs_during_the_first_attempt(cluster: Cluster) -> None:
    is_halfway, may_finish = threading.Event(), threading.Event()

    def halfway() -> None:
        is_halfway.set()
        may_finish.wait(WAIT_SECONDS)

    node = cluster.start("n3", Pair(halfway))
    assert is_halfway.wait(WAIT_SECONDS)
    try:
        with pytest.raises(NothingHappened):
            node.read(b"", "stale", timeout_seconds=0.05)
    finally:
        may_finish.set()
    assert node.read(b"", "stale") == b"3 3"


@pytest.mark.parametrize("raises", [False, True])
def test_rule_45_read_that_overlaps_an_installation_is_repeated(raises: bool) -> None:
    class Overtaken(Pair):
        def process_read(self, request: bytes) -> bytes:
            if self.numbers[0]:
                return super().process_read(request)
            gate.before_installation()
            self.restore(b"3")
            gate.open()
            if raises:
                raise KeyError("of the half-installed state")
            return b"3 0"

    app = to_raft_app(Overtaken())
    app.install_snapshot(None)
    gate = ReadGate(app)
    assert gate.read(b"") == b"3 3"


def test_read_at_a_closed_gate_ends_with_its_deadline() -> None:
    gate = ReadGate(to_raft_app(Pair()))
    gate.close()
    token = start_deadline.set(monotonic())
    try:
        with pytest.raises(ReadTimeout, match="ask another node"):
            gate.read(b"")
    finally:
        start_deadline.reset(token)


def test_node_stops_in_the_middle_of_its_retries(cluster: Cluster) -> None:
    def halfway() -> None:
        raise ConnectionError("away")

    node = cluster.start("n3", Pair(halfway))
    wait_until(lambda: "install_snapshot" in node.status().apply_error)
    node.stop(timeout_seconds=3600)
    assert not node.running


@pytest.mark.parametrize("final", [StorageCorrupt, StorageForeign])
def test_snapshot_that_can_never_be_installed_stops_the_node(cluster: Cluster, final: type[Exception]) -> None:
    errors = [final("for good"), ConnectionError("away")]

    def halfway() -> None:
        if errors:
            raise errors.pop()

    node = cluster.start("n3", Pair(halfway))
    wait_until(lambda: not node.running or node.status().last_applied >= cluster.nodes[0].status().snapshot_index)
    assert not node.running and not errors
