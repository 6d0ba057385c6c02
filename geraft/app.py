"""RaftApp: the interface of a replicated state machine, which users implement. SimpleRaftApp is its short form."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import Enum
from typing import Any, NamedTuple, Self

from geraft.common.app_base import AppBase


class MakeSnapshot(Enum):
    """Snapshot request that process_write returns with its answer."""

    NONE = "none"
    """Request no snapshot."""
    COPY = "copy"
    """Snapshot the present state. The node calls copy_snapshot().

    An app that returns COPY but has no copy_snapshot() must store the snapshot itself, before process_write() returns.
    The index of that snapshot is the entry_index of the command. Later writes then wait for the disk.
    """
    FOLD = "fold"
    """Build the snapshot from the previous one and the log, in the background."""


class LogTime(NamedTuple):
    """Time of a log entry, equal on every node.

    elapsed_seconds: the total time for which the cluster has had a leader. Use it for durations: it never decreases,
    and no clock adjustment makes it jump. With a single voter, it also counts the time in which the node did not run.
    wall_seconds: the Unix time, for dates. It goes backwards if the clocks of a majority of the nodes were ahead, and
    are then corrected.
    generation: a number that rises each time the cluster is recovered from a single log store or restored from a
    backup. The indexes of the lost entries are then used again, so an identifier that must stay unique needs both the
    generation and the index.
    """

    elapsed_seconds: float = 0.0
    wall_seconds: float = 0.0
    generation: int = 0


class ReadOnlyRequest(bytes):
    """The bytes of a read request. apply() and commit() reject this type, because the app could mistake it for a
    command."""


class RaftApp(AppBase, ABC):
    """State machine to which every node applies the same log. Has seven required methods, which may all block.

    Threads: process_write, install_snapshot, save_snapshot and copy_snapshot run on one thread of the node, one at a
    time. process_read runs on several other threads, concurrently with them. fold_snapshot, open_snapshot and
    delete_snapshot run on further threads. Protect shared data with a lock. No method runs in the node's event loop, so
    a method that blocks does not delay heartbeats. In a process patched by gevent, all methods run as greenlets of the
    hub in which the node was started.

    Determinism: the same log must give the same state on every node. process_write may depend only on the state, the
    command, the index and the last time given to time_passed: not on clocks, random numbers or the order of a set.

    Name: the cluster records the name of the class, and then refuses any app of another name with StorageForeign. You
    can declare a name instead, with `class Stock(RaftApp, name="stock")`, which subclasses inherit. A renamed class
    must declare its old name.

    Wrappers: an app that wraps another one must pass on all methods and attributes, including those that RaftApp itself
    defines. If it declares no name, it takes the declared name of the app that it holds in an attribute. Each wrapped
    app needs a durable place for its snapshots. For a single app, it is enough to pass on keep_beside(). Give each of
    several apps its own directory, with to_raft_app(app, FileRepository(directory)). Otherwise the app refuses its
    snapshots with ConfigError. A wrapped SimpleRaftApp folds only if it overrides fold(), so pass on copy_snapshot().

    A wrapper that drops commands must leave them out of fold_snapshot() too. A wrapper that passes commands on later,
    for example in groups, needs a copy_snapshot() that first passes on the waiting commands.

    If the snapshot methods raise NotImplementedError, or the snapshot is empty, the node keeps its whole log. The node
    reports that in its log output, and tries another snapshot each time the Raft log has doubled in size. So store at
    least one byte also for an empty state.
    """

    durable_snapshots: bool = True
    """Whether stored snapshots survive the end of the process.

    A node with a log on disk rejects an app that sets durable_snapshots to False. The node deletes the log entries that
    a snapshot covers, so it could not rebuild the state if a restart lost the snapshot.

    Set it to True in a wrapper that stores the snapshots of a result of to_raft_app() by itself. That result then
    accepts any place for its snapshots, if the wrapper holds it in an attribute, or in a list or dict there.
    """

    reads_in_callers: bool = True
    """Whether the node may run process_read directly in the thread or greenlet that calls RaftNode.read().

    This shortcut applies to reads that the node can answer without contacting another node. It is many times faster
    than passing the read to one of the node's read threads. If the caller is another process that has opened the same
    data directory, process_read may likewise run in the thread that receives the request.

    A timeout can't end a read that runs directly in the caller's thread. So set reads_in_callers to False if
    process_read is slow or may hang.
    """

    snapshots_directory: str = ""
    """Directory of the stored snapshots, "" if they are not files. A node deletes all snapshots there that it has not
    recorded, so each node needs a directory of its own."""

    state_hash_version: int = 1
    """Version of the app's hashes. Increase it when a release of the app changes state_hash() or the form of replies.

    Two nodes compare their hashes only if they have the same state_hash_version. A new version restarts the checksum of
    the app's replies.
    """

    @abstractmethod
    def process_read(self, request: bytes) -> bytes:
        """Answer a read without changing the state. An exception reaches the caller as ReadFailed."""

    @abstractmethod
    def process_write(self, request: bytes, entry_index: int) -> bytes | tuple[bytes, MakeSnapshot]:
        """Apply the command and return the reply, or (reply, snapshot request).

        entry_index: the log index of the command. Indexes ascend, with gaps where the log holds entries without a
        command of the app.

        Raise geraft.Refused for a command that can't be applied. The refusal is the final result of the entry on every
        node, and the caller gets the exception. Any other exception means that this node can't apply the entry at
        present, for example because of a full disk or a lost database. The node then repeats the call with growing
        pauses until it succeeds, and meanwhile goes on voting and replicating. Calls that need the app of this node
        wait or fail.

        If process_write raises, it must leave the state unchanged. Otherwise the node's retry would make the change a
        second time. Storing a snapshot can fail, so do that in copy_snapshot(). If process_write itself stores a
        snapshot after it has changed the state, it must catch any error of that step, and then return
        MakeSnapshot.NONE.
        """

    @abstractmethod
    def install_snapshot(self, snapshot_index: int | None) -> None:
        """Replace the state with that of the snapshot. With None, set the empty state; the whole log is then applied to
        it.

        While a running node installs a snapshot, it holds reads back. If the method raises, the node repeats the call
        with the same pauses as for process_write. So the method must work on a state that it has replaced in part.
        StorageCorrupt and StorageForeign stop the node instead. During the start of a node, any exception ends the
        start.
        """

    @abstractmethod
    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        """Make the snapshot of snapshot_index from an older snapshot and the commands after it. Store it durably before
        the method returns. If old_snapshot_index is None, begin with the empty state.

        `requests` includes the commands that process_write refused. They must not change the state here either.

        The commands come without their indexes. If the state depends on entry_index, raise NotImplementedError here,
        and implement copy_snapshot().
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
        """Remove the data that has expired by the given time, which comes from the log. Does nothing by default.

        The node calls this method on the thread of process_write, before each batch of entries that advances the log
        time. This includes entries without a command. So the same items expire at the same entry on every node.

        entry_index: the index of the first entry in the batch of entries that the node is about to apply.

        If reads depend on the time, store the time in the state and in snapshots. An exception is handled like an
        exception of process_write. If an app overrides this method, its snapshots are made only by copy_snapshot(),
        because fold_snapshot() replays commands without being told their times.
        """
        return None

    def feature_level_raised(self, level: int) -> None:
        """Receive the cluster's feature level, which is the version of the rules for applying log entries
        (docs/operations/upgrades.md). The app must use these rules for all later entries. Does nothing by default.

        The node calls this method on the thread of process_write. When the cluster's feature level rises, the call
        comes between two entries. The node also calls the method after it has installed a snapshot, opened a stored
        state or emptied the state, before it applies the next entry. The level is recorded in the log, so every node
        has the same level at the same entry, also on replay.

        If the app's behaviour depends on the feature level, store the level that this method received last. The method
        is not called for stored entries below level 2, so use the rules of level 1 before the first call.

        If this method raises, the node acts as if process_write had raised. During its start, the node instead acts as
        if install_snapshot had raised. If an app overrides this method, its snapshots are made only by copy_snapshot(),
        because fold_snapshot() replays commands without being told their feature levels.
        """
        return None

    def next_deadline(self) -> float | None:
        """Return the log time (elapsed_seconds) at which time_passed() must be called even if there are no writes.

        None, the default, means that there is no deadline. The node calls this method after every few entries, on the
        thread of process_write. When the deadline is reached, the leader appends an entry without a command. It appends
        at most one such entry per heartbeat interval.
        """
        return None

    def state_hash(self, entry_index: int, anew: bool) -> bytes | Callable[[], bytes] | None:
        """Return a hash of the state after the entry at entry_index. The nodes compare these hashes to detect
        differences between their states.

        Equal states must have equal hashes. The hash may be any `bytes` value. For a small state you can return its
        snapshot, provided that equal states have equal snapshots. Return None if no hash is available this time.

        All nodes call this method at the same positions in the log, which are Config.state_check_entries entries apart.
        The method runs on the same thread as process_write. Later writes wait for the call. So either update the hash
        with each write, or return a function that computes it, which the node calls in the background.

        anew: if True, compute the hash from the whole state. The node passes True after the nodes' hashes have
        differed, because the fault may be in an incrementally updated hash and not in the state.

        If the app does not define this method, the nodes compare a checksum of its replies instead.
        """
        return None

    def keep_beside(self, path: str) -> None:
        """Receive the path of a directory beside the node's log, or "" for a log in memory. Called when the node is
        created.

        An app without a configured place for its snapshots may store them in the directory that this method receives.
        The default implementation forwards the call to each attribute that is a RaftApp, so an app that wraps another
        app need not override it.
        """
        for held in vars(self).values():
            if isinstance(held, RaftApp):
                held.keep_beside(path)

    def copy_snapshot(self, snapshot_index: int) -> Callable[[], None] | None:
        """Make an in-memory copy of the state as it is after the entry at snapshot_index. Return a function that stores
        the copy durably.

        The node calls this method between two calls of process_write, so writes wait for it. The returned function runs
        on another thread, concurrently with later writes.

        If copy_snapshot() or the function that it returns raises, the node reports the error by the signal
        snapshot_failed and in its status. The node tries again at the next snapshot request. The write that requested
        the snapshot stays applied, and its answer does not change.

        The default returns None, which means that the app can't copy its state or stores snapshots within
        process_write.
        """
        return None

    def list_snapshots(self) -> Sequence[int]:
        """Return the indexes of all stored snapshots. At its start, the node deletes each of these snapshots that is
        not recorded in its log store, unless they may belong to another log.

        A node with a new log deletes no snapshots, and refuses to create a cluster beside them. If it joins a cluster,
        or keeps its log in memory, it moves local snapshots to a subdirectory of `set-aside`, and leaves snapshots in a
        bucket in place. It logs a warning in both cases. Delete these snapshots once you no longer need them.

        The default returns an empty list, so snapshots that a crash has left behind are not deleted.
        """
        return ()


class DiskRaftApp(RaftApp):
    """State machine that stores its state on disk, so that a restarted node continues with that state.

    At each start, a node gives an ordinary RaftApp the newest snapshot and all later entries. A DiskRaftApp gets only
    the entries that its state lacks, and none twice. For this purpose it stores a few small records for the node beside
    its state. The records hold the last applied index, and data that must match that index, such as the sessions of
    clients.

    The node passes its own records, such as the last applied index, to commit(). The app stores these records in one
    transaction with all writes since the previous commit(). So after a crash, the state and the records come from the
    same commit. commit() does not have to wait for the disk: if a crash loses the latest commits, the node applies
    their entries again from the log. If the log has dropped or replaced those entries, the node logs a message and
    installs the newest snapshot. The app must still support snapshots, which lagging followers and log compaction need.

    Two rules apply in addition to those of RaftApp:
    1. install_snapshot() must delete all records that commit() has stored. It must do so before it changes the state,
       or in the same step.
    2. The function that copy_snapshot() returns must sync the state up to the snapshot's index to disk. Otherwise a
    power failure could leave a state that is older than the snapshot.

    At its start, the node compares the stored state with its log. If the state is missing, or older than the newest
    snapshot, the node installs that snapshot. It does the same if the state is ahead of the log after a power failure,
    and then gets the later entries from the leader. The only voter of a cluster raises StorageCorrupt in that case,
    because no other node has the lost entries. If the state belongs to another log, the node raises StorageForeign:
    restore the right state, or remove the wrong one.
    """

    @abstractmethod
    def open(self) -> Mapping[str, bytes]:
        """Open the state that the last commit() stored, and return the records that the node has stored through
        commit(). If there is no stored state yet, return an empty mapping.

        The node calls this method once at its start, after it has locked its log. Only keep_beside() is called earlier.
        """

    @abstractmethod
    def commit(self, records: Mapping[str, bytes | None], entry_index: int) -> None:
        """Store the records and all writes since the last commit in one transaction.

        records: the node's changed records, as a mapping by record name. Each value replaces the stored record of that
        name, and None deletes it. Stored records that are not named stay unchanged.
        entry_index: the index of the last entry that the commit includes.

        The node calls this method after each group of entries, before their callers get an answer. If commit() raises,
        the node calls it again with the same `records`. The repeated call must store the same writes as the failed
        call. So if the failure rolled back any writes, the app has to redo them.
        """

    @abstractmethod
    def close(self) -> None:
        """Close the state and roll back uncommitted writes. Called when the node stops, but not after a crash."""


class AppHandle(ABC):
    """Interface of a handle through which programs use an app with its own API, such as geraft.sql.Database.

    geraft.open() accepts a subclass as its app, and returns an instance of that subclass.
    """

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
