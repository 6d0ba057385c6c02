"""Helpers of the runtime tests: an app and a store that tests control, and single nodes."""

from __future__ import annotations

import os
import subprocess
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from geraft import Config, MakeSnapshot, MemoryStorage, RaftApp, RaftNode
from geraft.core.entries import Ballot, EntryBatch, EntryId, EntryKind
from geraft.core.snapshots import Snapshot
from geraft.errors import NodeStopped
from geraft.runtime.applying.callbacks import ApplierEvents
from geraft.storage.base import RaftStorage, StoredState
from geraft.testing import cluster, fork_server
from geraft.web import readiness

ROOT = Path(__file__).resolve().parent.parent.parent
PATCH = "from gevent import monkey; monkey.patch_all()\n"
QUICK = Config(
    heartbeat_interval_seconds=0.05,
    election_timeout_seconds=0.5,
    acceptable_pause_seconds=0.2,
    apply_retry_seconds=0.02,
    apply_retry_max_seconds=0.1,
    storage_stall_seconds=60.0,
    stop_timeout_seconds=60.0,
)
FOREVER_SECONDS = 3600.0
"""A time limit that must not be waited for. It exceeds that of the test, so a call that returns has not waited."""


def wait_until(condition: Callable[[], Any], timeout_seconds: float = cluster.WAIT_SECONDS) -> Any:
    return cluster.wait_until("the condition", condition, timeout_seconds)


def wait_until_log_is_idle(leader: RaftNode) -> None:
    """Wait until the leader has applied the entries that it appends by itself: store identities and feature level.

    They may follow the first write. After this call, the next entry in the log is one of the test.
    """

    def is_idle() -> bool:
        knows_stores = all(member.store_id for member in leader.cluster_info().members)
        status = leader.status()
        is_applied = status.last_applied == status.last_log_index
        return knows_stores and is_applied and status.feature_level >= status.feature_level_allowed

    wait_until(is_idle)


def take_snapshots(*nodes: Any) -> None:
    """Make a snapshot with all answered writes on each node. A follower may not have applied the last of them yet."""
    for node in nodes:
        node.wait_until_applied(node.read_index(), cluster.WAIT_SECONDS)
        node.take_snapshot()


def wait_for_heartbeats(leader: RaftNode, count: int) -> None:
    """Wait until the leader has begun so many more rounds of heartbeats. Its timers have run in each of them."""
    leadership = leader._runtime.parts.raft.leadership
    assert leadership is not None
    last_round = leadership.round + count
    wait_until(lambda: leadership.round >= last_round)


def wait_until_stopped(call: Callable[[], Any]) -> NodeStopped:
    """Repeat a call to a node until it fails because the node has stopped; return that error."""

    def reported() -> NodeStopped | None:
        try:
            call()
        except NodeStopped as error:
            return error
        return None

    stopped: NodeStopped = wait_until(reported)
    return stopped


class Journal(RaftApp):
    """Records every command; a reply is its index. on_write, on_read: functions that a test may replace."""

    def __init__(self) -> None:
        self.applied: list[tuple[int, bytes]] = []
        self.on_write: Callable[[bytes, int], Any] | None = None
        self.on_read: Callable[[bytes], Any] | None = None
        self.on_install: Callable[[], None] | None = None
        self.on_snapshot_request: Callable[[int], MakeSnapshot] = lambda index: MakeSnapshot.NONE

    def process_read(self, request: bytes) -> bytes:
        if self.on_read is not None:
            return self.on_read(request)  # type: ignore[no-any-return]
        return b"%d" % len(self.applied)

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        if self.on_write is not None:
            self.on_write(request, entry_index)
        self.applied.append((entry_index, request))
        return b"%d" % entry_index, self.on_snapshot_request(entry_index)

    def install_snapshot(self, snapshot_index: int | None) -> None:
        if self.on_install is not None:
            self.on_install()
        self.applied.clear()

    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        raise NotImplementedError

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        raise NotImplementedError

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        raise NotImplementedError

    def delete_snapshot(self, snapshot_index: int) -> None:
        raise NotImplementedError

    @property
    def commands(self) -> list[bytes]:
        return [command for _, command in self.applied]


class Gate:
    """Open at first. While closed, it blocks each thread that passes; `held` is set when one is blocked."""

    def __init__(self) -> None:
        self._open = threading.Event()
        self._open.set()
        self.held = threading.Event()

    def close(self) -> None:
        self.held.clear()
        self._open.clear()

    def open(self) -> None:
        self._open.set()

    def __call__(self) -> None:
        if not self._open.is_set():
            self.held.set()
            assert self._open.wait(60)


class TamedStorage(RaftStorage):
    """Wraps a store: hangs at closed gates, fails on demand, and records every write."""

    def __init__(self, inner: RaftStorage | None = None) -> None:
        self.inner = inner or MemoryStorage()
        self.write_gate, self.open_gate = Gate(), Gate()
        self.fail_writes: BaseException | None = None
        self.fail_reads_below = 0
        """Reads of entries before this index raise an error that is no GeraftError."""
        self.on_write: Callable[[Sequence[EntryBatch]], None] | None = None
        self.writes: list[tuple[Ballot | None, list[EntryBatch]]] = []
        self.is_open = False

    def open(self) -> StoredState:
        self.open_gate()
        state = self.inner.open()
        self.is_open = True
        return state

    def initialise(self, *args: Any) -> None:
        self.inner.initialise(*args)

    def write(self, ballot: Ballot | None, batches: Sequence[EntryBatch]) -> None:
        self.write_gate()
        if self.fail_writes is not None:
            raise self.fail_writes
        if self.on_write is not None:
            self.on_write(batches)
        self.inner.write(ballot, batches)
        self.writes.append((ballot, list(batches)))

    def read(self, first_index: int, last_index: int, bytes_max: int) -> list[EntryBatch]:
        if first_index < self.fail_reads_below:
            raise OSError("the device does not answer")
        return self.inner.read(first_index, last_index, bytes_max)

    def record_snapshot(self, snapshot: Snapshot) -> None:
        self.inner.record_snapshot(snapshot)

    def forget_snapshot(self, index: int) -> None:
        self.inner.forget_snapshot(index)

    def compact(self, index: int, bytes_max: int) -> EntryId:
        return self.inner.compact(index, bytes_max)

    def reset(self, snapshot: Snapshot) -> None:
        self.inner.reset(snapshot)

    def close(self) -> None:
        self.inner.close()
        self.is_open = False

    def commands(self) -> list[bytes]:
        """The whole log. Opens the store if the node has closed it."""
        state = self.inner.open() if not self.is_open else None
        last_index = state.last_entry.index if state is not None else 2**40
        found = [
            command
            for batch in self.inner.read(1, last_index, 2**40)
            if batch.kind is EntryKind.COMMAND
            for command in batch.commands
        ]
        if state is not None:
            self.inner.close()
        return found


def applier_events(**methods: Callable[..., None]) -> ApplierEvents:
    """Events of an applier that are ignored, except for those given."""
    events = ApplierEvents()
    for name, method in methods.items():
        assert hasattr(events, name), name
        setattr(events, name, method)
    return events


def lone_node(
    app: RaftApp | None = None, storage: RaftStorage | None = None, *, config: Config = QUICK, id: str = "n1"
) -> RaftNode:
    """The only member of a cluster, on a free port; not started."""
    app = app if app is not None else Journal()
    storage = storage if storage is not None else MemoryStorage()
    return RaftNode(app, storage, id=id, listen="127.0.0.1:0", bootstrap={id: "127.0.0.1:0"}, config=config)


def in_thread(run: Callable[[], Any]) -> tuple[threading.Thread, list[Any]]:
    """Run the function in a thread; its result or exception is appended to the list."""
    outcome: list[Any] = []

    def noted() -> None:
        try:
            outcome.append(run())
        except BaseException as error:
            outcome.append(error)

    thread = threading.Thread(target=noted, daemon=True)
    thread.start()
    return thread, outcome


def run_script(script: str, timeout_seconds: float = 60.0) -> subprocess.CompletedProcess[str]:
    """Run the program in a new process, in which `runtime_parts` can be imported."""
    return fork_server.run_script(
        script,
        python_path=[ROOT, Path(__file__).parent],
        patched=script.startswith(PATCH),
        timeout_seconds=timeout_seconds,
    )


def threads() -> int:
    """Native threads of this process, as the operating system counts them."""
    return len(os.listdir("/proc/self/task"))


def why_not_ready(node: Any) -> str:
    """Return the reason that a readiness check logs; "" if the node is ready."""
    reasons: list[object] = []
    readiness(node, lambda _, reason: reasons.append(reason))
    return "".join(map(str, reasons))
