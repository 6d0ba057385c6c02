"""RaftApp: the interface of a replicated state machine, which users implement. SimpleRaftApp is its short form."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import Enum
from typing import Any, NamedTuple, Self


class MakeSnapshot(Enum):
    """Snapshot request that process_write returns with its answer."""

    NONE = "none"
    COPY = "copy"
    """Copy the present state: the node calls copy_snapshot. Without that method the app must have stored the snapshot
    within process_write."""
    FOLD = "fold"
    """Build the snapshot from the previous one and the log, in the background."""


class LogTime(NamedTuple):
    """Time of a log entry, equal on every node.

    elapsed_seconds: total time for which the cluster has had a leader. Use it for durations: it never decreases, and
    neither a clock adjustment nor a time without a leader makes it jump.
    wall_seconds: Unix time, for dates. It decreases if a majority of the clocks was ahead and is corrected.
    generation: rises each time the cluster is recovered from a single store or restored from a backup. The indexes of
    the lost entries are then used again, so an identifier that must stay unique needs both generation and index.
    """

    elapsed_seconds: float = 0.0
    wall_seconds: float = 0.0
    generation: int = 0


class ReadOnlyRequest(bytes):
    """A read request. apply and commit reject it, as the app could take its bytes for a command."""


class RaftApp(ABC):
    """State machine to which every node applies the same log. Has seven required methods, which may all block.

    Threads: process_write, install_snapshot, save_snapshot and copy_snapshot run on one thread of the node, one at a
    time. process_read runs on several other threads, concurrently with them. fold_snapshot, open_snapshot and
    delete_snapshot run on further threads. Protect shared data with a lock. No method runs on the node's hub, so
    blocking delays no heartbeat. In a process patched by gevent, all methods run as greenlets of the hub in which the
    node was started.

    Determinism: the same log must give the same state on every node. process_write may depend only on the state, the
    command, the index and the last time given to time_passed: not on clocks, random numbers or the order of a set.

    An app that wraps another one must pass on all methods and attributes, including those that RaftApp itself defines.

    If the snapshot methods raise NotImplementedError, or the snapshot is empty, the node keeps its whole log. It logs
    this, and tries again each time the log has doubled.
    """

    durable_snapshots: bool = True
    """Whether stored snapshots survive the end of the process. A node with a log on disk rejects an app with False: the
    log is compacted up to the snapshots, so a restart would lose the state."""

    reads_in_callers: bool = True
    """Whether process_read may run in the thread or greenlet that calls RaftNode.read, if the read needs no other node.
    Also whether it may run in the thread that serves the direct connection of an attached process.

    This is many times faster, but the timeout of the read can't interrupt it. Set False if process_read is slow or may
    hang.
    """

    snapshots_directory: str = ""
    """Directory of the stored snapshots, "" if they are not files. A node deletes all snapshots there that it has not
    recorded, so each node needs a directory of its own."""

    state_hash_version: int = 1
    """Increase this when a release of the app changes state_hash: nodes compare hashes of equal versions only."""

    @abstractmethod
    def process_read(self, request: bytes) -> bytes:
        """Answer a read without changing the state. An exception reaches the caller as ReadFailed."""

    @abstractmethod
    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        """Apply the command and return (reply, snapshot request).

        entry_index: ascending, with gaps where the log holds entries without a command of the app.

        Raise geraft.Refused for a command that can't be applied: that is the final result of the entry on every node,
        and the caller gets the exception. Any other exception means that this node can't apply the entry at present (a
        full disk, a lost database): the node repeats the call with growing pauses until it succeeds, and goes on voting
        and replicating.

        Every exception must leave the state unchanged, or the entry is applied twice. So store snapshots in
        copy_snapshot. If you store one here, after the state has changed, catch its errors and return without a
        snapshot request.
        """

    @abstractmethod
    def install_snapshot(self, snapshot_index: int | None) -> None:
        """Replace the state with that of the snapshot. With None, set the empty state; the whole log is then applied to
        it."""

    @abstractmethod
    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        """Make the snapshot of snapshot_index from an older snapshot and the commands after it.

        requests includes the commands that process_write refused: refuse them again.
        """

    @abstractmethod
    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        """Store a snapshot, received in chunks from the leader."""

    @abstractmethod
    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        """Return the stored snapshot in chunks."""

    @abstractmethod
    def delete_snapshot(self, snapshot_index: int) -> None:
        """Delete the stored snapshot; no error if there is none."""

    def time_passed(self, time: LogTime, entry_index: int) -> None:
        """Expire everything that is due at this log time. Does nothing by default.

        Called on the thread of process_write, before each batch of entries whose time is later than that of the
        previous entry. entry_index is the first index of the batch. It is also called for entries without a command. So
        the same items expire at the same entry on every node. If reads depend on the time, store it in the state, and
        in snapshots too. An exception has the same effect as one of process_write.

        A node makes snapshots of an app with this method by copy_snapshot only, as fold_snapshot gets no times.
        """
        return None

    def feature_level_raised(self, level: int) -> None:
        """Apply the entries that follow by the rules of this feature level (docs/upgrades.md). Does nothing by default.

        Called on the thread of process_write: between two entries when the cluster's level rises, and before the first
        entry after the state was installed, opened or emptied. The level is a property of the log, so it is the same at
        the same entry on every node, also on replay. An app whose rules depend on the level stores the last value, and
        uses the rules of level 1 before the first call, as the method is called for levels from 2 on only. An exception
        has the same effect as one of process_write, and at the start of a node as one of install_snapshot.

        A node makes snapshots of an app with this method by copy_snapshot only, as fold_snapshot gets no levels.
        """
        return None

    def next_deadline(self) -> float | None:
        """Return the elapsed_seconds at which time_passed must be called even if there are no writes; None for never.

        Called after every few entries, on the thread of process_write. At that time the leader appends an entry without
        a command, at most one per heartbeat interval. Returns None by default.
        """
        return None

    def state_hash(self, entry_index: int, anew: bool) -> bytes | Callable[[], bytes] | None:
        """Return a hash of the state after entry_index, by which the nodes detect that their states differ.

        Equal states must have equal hashes. Any bytes will do; for a small state its snapshot, if equal states have
        equal snapshots. None: no hash is available this time.

        Called on the thread of process_write, at the same entries on all nodes: every Config.state_check_entries. The
        next writes wait for the call. So update the hash with each write, or return a function, which is called in the
        background.
        anew: if True, compute the hash from the whole state, because the last hashes differed and an incrementally
        updated hash may be the cause.

        The state of an app without this method is not compared.
        """
        return None

    def keep_beside(self, path: str) -> None:
        """Receive the path of a directory beside the log, "" for a log in memory. Called when the node is created.

        An app without a configured place for its snapshots may store them there. By default the call is passed on to
        every RaftApp among the attributes, so an app that wraps another one need not do it.
        """
        for held in vars(self).values():
            if isinstance(held, RaftApp):
                held.keep_beside(path)

    def copy_snapshot(self, snapshot_index: int) -> Callable[[], None] | None:
        """Copy the state after entry snapshot_index in memory, and return a function that stores the copy durably.

        Called between two calls of process_write, which wait for it. The returned function runs on another thread,
        concurrently with later writes. An exception of either is reported by the signal snapshot_failed and in the
        status, and the next snapshot request tries again; the entry stays applied and keeps its answer. Returns None by
        default: the app can't copy its state, or stores snapshots within process_write.
        """
        return None

    def list_snapshots(self) -> Sequence[int]:
        """Return the indexes of all stored snapshots. At its start a node deletes those that it never recorded.

        Empty by default, which keeps snapshots left over from a crash.
        """
        return ()


class DiskRaftApp(RaftApp):
    """State machine that stores its state on disk, so that a restarted node continues with that state.

    At each start any other app gets the newest snapshot and all entries after it. A DiskRaftApp gets only the entries
    that its state lacks, and none twice. For this it stores a few small records of the node beside its state: the index
    up to which entries are applied, and data that must match it, such as the sessions of clients.

    All writes between two calls of commit, and the records, form one transaction. So after a crash the app has the
    state of some commit with the records of that commit. It may be an older one: commit need not wait for the disk, as
    the log still has the entries. If the log has dropped or replaced them, the node logs that and installs the newest
    snapshot. Snapshots are needed for lagging followers too, and the log is compacted up to them.

    Two rules in addition to those of RaftApp: install_snapshot deletes all records, at the latest when it changes the
    state. And the function returned by copy_snapshot syncs the state up to that index to disk, so that a power failure
    can't set the state back to before a snapshot.
    """

    @abstractmethod
    def open(self) -> Mapping[str, bytes]:
        """Open the state of the last commit and return its records. For a new state, return no records.

        Called once, at the start of the node, when it has locked its log, before every other method but keep_beside.
        """

    @abstractmethod
    def commit(self, records: Mapping[str, bytes | None], entry_index: int) -> None:
        """Store all writes since the last commit, up to entry_index, and the records, in one transaction.

        records: by name. Each replaces the record of its name, None deletes it, and the others stay. Called after each
        group of entries, before their callers get an answer. After any exception the node calls it again with the same
        records, and the app must then store the same writes: it repeats those that a failed transaction rolled back.
        """

    @abstractmethod
    def close(self) -> None:
        """Close the state and roll back uncommitted writes. Called when the node stops, but not after a crash."""


class AppHandle(ABC):
    """Interface of an app with methods of its own, such as geraft.sql.Database. geraft.open takes the class and returns
    an object of it."""

    @classmethod
    @abstractmethod
    def make_app(cls) -> RaftApp:
        """Return the app for a node that starts in this process."""

    @classmethod
    @abstractmethod
    def of_node(cls, node: Any) -> Self:
        """Return the handle for the app of this OpenedNode. Closing the handle stops the node."""


def handle_class(factory: object) -> type[AppHandle] | None:
    """Return the argument if it is a subclass of AppHandle, else None."""
    return factory if isinstance(factory, type) and issubclass(factory, AppHandle) else None


def overrides_time_passed(app: RaftApp) -> bool:
    """Whether the app overrides time_passed."""
    return getattr(app.time_passed, "__func__", None) is not RaftApp.time_passed


def overrides_feature_level_raised(app: RaftApp) -> bool:
    """Whether the app overrides feature_level_raised."""
    return getattr(app.feature_level_raised, "__func__", None) is not RaftApp.feature_level_raised


def needs_copied_snapshots(app: RaftApp) -> bool:
    """Whether the state depends on log time or feature level, neither of which fold_snapshot gets."""
    return overrides_time_passed(app) or overrides_feature_level_raised(app)


def overrides_state_hash(app: RaftApp) -> bool:
    """Whether the app overrides state_hash."""
    return getattr(app.state_hash, "__func__", None) is not RaftApp.state_hash
