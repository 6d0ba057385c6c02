"""Programs written for earlier releases: their names, arguments and behaviour."""

from __future__ import annotations

import copy
import subprocess
import sys
import typing
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import yaml

from geraft import (
    Config,
    MakeSnapshot,
    MemoryRepository,
    MemoryStorage,
    PerProcess,
    RaftApp,
    RaftHost,
    RaftNode,
    RaftStorage,
    SimpleRaftApp,
    SnapshotRepository,
    SqliteStorage,
    command,
    to_raft_app,
)
from geraft.errors import CommandFailed, NodeForked, NothingHappened, Rejected
from geraft.structures import Cache, Queue, Structures
from geraft.testing.cluster import wait_until
from geraft.testing.memory import MemoryCluster
from geraft.testing.ports import free_addresses


class Counter(SimpleRaftApp):
    """Counts its writes, and requests a snapshot at each tenth entry."""

    def __init__(self) -> None:
        self.value = 0

    def process_write(self, request: bytes, entry_index: int) -> bytes | tuple[bytes, MakeSnapshot]:
        self.value += 1
        answer = b"%d" % self.value
        return (answer, MakeSnapshot.COPY) if entry_index % 10 == 0 else answer

    def process_read(self, request: bytes) -> bytes:
        return b"%d" % self.value

    def snapshot(self) -> bytes:
        if self.value < 0:
            raise ValueError("nothing to copy")
        return b"%d" % self.value

    def restore(self, snapshot: bytes | None) -> None:
        self.value = int(snapshot or 0)


class Wrapper(RaftApp):
    """Wraps another app and passes on the eight methods that RaftApp had in 32fb3bf."""

    def __init__(self, inner: RaftApp) -> None:
        self.inner = inner

    def process_read(self, request: bytes) -> bytes:
        return self.inner.process_read(request)

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        return self.inner.process_write(request, entry_index)

    def install_snapshot(self, snapshot_index: int | None) -> None:
        self.inner.install_snapshot(snapshot_index)

    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        self.inner.fold_snapshot(old_snapshot_index, requests, snapshot_index)

    def save_snapshot(self, chunks: Iterator[bytes], snapshot_index: int) -> None:  # type: ignore[override]
        self.inner.save_snapshot(chunks, snapshot_index)

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        return self.inner.open_snapshot(snapshot_index)

    def delete_snapshot(self, snapshot_index: int) -> None:
        self.inner.delete_snapshot(snapshot_index)

    def list_snapshots(self) -> Sequence[int]:
        return self.inner.list_snapshots()


def wrapped_node(storage: RaftStorage, repository: SnapshotRepository | None, address: str) -> RaftNode:
    app = Wrapper(to_raft_app(Counter(), repository))
    return RaftNode(app, storage, id="n1", bootstrap={"n1": address}, config=Config(trailing_entries=0))


def test_an_app_that_wraps_another_gets_the_snapshots_that_it_asks_for() -> None:
    with wrapped_node(MemoryStorage(), MemoryRepository(), *free_addresses(1)) as node:
        node.wait_for_leader(20)
        for _ in range(30):
            node.apply(b"", 20)
        wait_until("snapshot 30 is recorded", lambda: node.status().snapshot_index == 30)


def test_the_snapshot_of_a_wrapped_app_holds_the_state_of_its_index() -> None:
    app = Wrapper(to_raft_app(Counter(), MemoryRepository()))
    assert app.process_write(b"", 10) == (b"1", MakeSnapshot.COPY)
    app.process_write(b"", 11)
    assert b"".join(app.open_snapshot(10)) == b"1"
    assert app.list_snapshots() == [10]
    app.process_write(b"", 20)
    app.process_write(b"", 21)
    app.install_snapshot(20)
    assert app.process_read(b"") == b"3"


def test_a_copy_that_fails_leaves_the_entry_applied_once() -> None:
    counter = Counter()
    counter.value = -5
    app = Wrapper(to_raft_app(counter, MemoryRepository()))
    assert app.process_write(b"", 10) == (b"-4", MakeSnapshot.COPY)
    with pytest.raises(ValueError, match="nothing to copy"):
        app.open_snapshot(10)


@pytest.mark.parametrize("repository", [None, MemoryRepository()])
def test_the_snapshots_of_a_wrapped_app_last_as_long_as_its_log(
    tmp_path: Path, repository: SnapshotRepository | None
) -> None:
    (address,) = free_addresses(1)
    answers: list[bytes] = []

    def write_until_log_is_cut(node: RaftNode) -> None:
        """A cut needs two snapshots, and a node that is slow to store them keeps only the newest copy."""
        last_index = node.status().commit_index

        def is_cut_after_writes() -> bool:
            answers.extend(node.apply(b"", 20) for _ in range(10))
            return node.status().log_base_index > last_index

        wait_until("the log is cut", is_cut_after_writes)

    for _ in range(2):
        with wrapped_node(SqliteStorage(tmp_path / "log.db"), repository, address) as node:
            node.wait_for_leader(20)
            assert node.read(b"", timeout_seconds=20) == b"%d" % len(answers)
            write_until_log_is_cut(node)


def test_a_host_takes_the_earlier_name_of_quiesce_after_seconds() -> None:
    host = RaftHost("127.0.0.1:0", rest_after_seconds=7.0)
    assert host._shared.quiesce_after_seconds == 7.0


def test_a_call_in_a_forked_child_belongs_to_the_error_families_of_both_releases() -> None:
    assert issubclass(NodeForked, NothingHappened)
    assert issubclass(NodeForked, Rejected)


@pytest.mark.slow
def test_the_pytest_plugin_can_be_loaded_by_its_earlier_name(tmp_path: Path) -> None:
    (tmp_path / "test_cluster.py").write_text(
        "from geraft_pytest import raft_cluster\n"
        "def test_it(simulated_cluster):\n"
        "    assert simulated_cluster(seeds=[1], seconds=2)\n"
    )
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "pytest",
            "-q",
            "-W",
            "error",
            "-p",
            "geraft_pytest",
            "-p",
            "no:cacheprovider",
            tmp_path,
        ],
        env={"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


class Exporter(Structures):
    @command
    def export(self, is_copied: bool) -> str:
        value = self.dict("d")["value"]
        return yaml.safe_dump(copy.deepcopy(value) if is_copied else value)


@pytest.mark.parametrize("value", [[*range(256)], dict.fromkeys(range(256)), {"2026": {"cents": [*range(256)]}}])
def test_remedies_for_a_library_that_needs_the_exact_type_of_a_large_value(value: Any) -> None:
    held, raised = (MemoryCluster(Exporter, feature_level=level).object() for level in (3, 4))
    held.dict("d")["value"] = raised.dict("d")["value"] = value
    with pytest.raises(CommandFailed, match="RepresenterError"):  # as on a member of 0.4.0
        raised.export(is_copied=False)
    assert held.export(is_copied=False) == raised.export(is_copied=True) == yaml.safe_dump(value)


def test_annotations_of_methods_of_generic_classes_are_resolved() -> None:
    for method in (Queue.put, Cache.set, PerProcess.get):
        assert typing.get_type_hints(method)
