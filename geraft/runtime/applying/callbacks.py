"""The interfaces through which the applier and its parts call the rest of the node."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import NamedTuple

from geraft.common.no_ops import return_false, return_zero
from geraft.core.entries import EntryTime, StateHash
from geraft.core.snapshots import Snapshot
from geraft.replicated.encoding import EntryVerdict
from geraft.runtime.snapshots.snapshot_fetch import SnapshotFetch
from geraft.watches.topics import NotifiedBatch


class ApplierEvents:
    """Callbacks through which the applier reports its progress. They run on its thread, and must not block for long.

    This base class does nothing, and is used when an app is replayed without a node. A node uses NodeApplierEvents.
    """

    quarantines = False
    """Whether the applier is to stop at a state that differs from the majority's, and call state_diverged."""

    def announce_applied(self, index: int) -> None:
        """The entries up to the index are applied, and their callers are about to be answered. `applied` follows."""

    def applied(self, index: int) -> None:
        """The app has applied the log up to index."""

    def state_rebuilt(self) -> None:
        """The state is whole again after a failed call, so the reads that were held back may run."""

    def apply_failed(self, index: int, attempt: int, error: BaseException) -> None:
        """The app has raised an exception, and will be called again."""

    def deadline_changed(self, time: EntryTime, due_us: int) -> None:
        """The app's next deadline has changed.

        due_us: the elapsed_us at which time_passed must be called; 0 for never. time: the present log time.
        """

    def wants_topics(self) -> bool:
        """Whether topics_notified is to be called for the next entries."""
        return False

    def topics_notified(self, batch: NotifiedBatch) -> None:
        """The app has notified topics."""

    def state_hashed(self, made: StateHash) -> None:
        """A hash of the state was computed."""

    def replies_given(self, made: StateHash) -> None:
        """A user's app has given further replies, which lead to this checksum."""

    def replies_checked(self, made: StateHash) -> None:
        """The app has applied a check of replies, with this checksum."""

    def state_diverged(self, index: int, sound_index: int, last_wrong_index: int, error: str) -> None:
        """The state after index differs from the majority's.

        sound_index: the index of the last check that matched.
        last_wrong_index: the last entry that the wrong state has applied, in this run or an earlier one.
        """

    def probation_passed(self) -> None:
        """The state, which was in quarantine before the start, has matched the majority's."""

    def state_damaged(self, index: int, error: str) -> None:
        """The files of the state after index are damaged, so the state of another member has to replace it."""

    def fetched(self, fetch: SnapshotFetch, snapshot: Snapshot | None) -> None:
        """The fetch has ended. snapshot: the snapshot that the app has stored; None if the fetch failed."""

    def installed(self, snapshot: Snapshot) -> None:
        """The snapshot is the app's state now."""


class SnapshotMaker:
    """The methods of SnapshotManager that the applier calls, on its thread.

    This class makes no snapshots, for an app that is replayed without a node.
    """

    def log_grew(self, size_bytes: int) -> None:
        """The app is about to apply a batch of this size."""

    def copied(self, index: int, sessions: bytes, store: Callable[[], None] | None) -> None:
        """The app has copied its state.

        store: a function that makes the copy durable, to be called on another thread; None if the copy is durable
        already.
        """

    def failed(self, index: int, error: Exception) -> None:
        """The app could not copy its state."""

    def fold(self) -> None:
        """The app asks for a snapshot that is made from an older snapshot and the commands since (a fold)."""

    def after_probation(self) -> None:
        """The state is trusted again, so snapshots may be made of it."""

    def checked_up_to(self, index: int, stack: ExitStack) -> Snapshot | None:
        """Return the newest intact snapshot up to the index. It is not deleted until the stack is closed."""
        return None

    def on_fetch_started(self, index: int) -> None:
        """The app is about to store a snapshot of the leader."""

    def discard(self, index: int, *, fetched: bool) -> None:
        """The fetched snapshot will not be used, so the part that the app has stored can be deleted."""

    def run_in_background(self, run: Callable[[], None]) -> None:
        """Run something slow on another thread, while the applier goes on."""
        run()


class ClusterAccess(NamedTuple):
    """The functions through which the applier's parts reach the core and the leader. Any thread may call them.

    committed_index: returns the index of the last committed entry that the log store holds.
    is_leader: returns whether this node leads.
    propose: appends a verdict if this node leads.
    ask_leader: asks the leader for its progress, and takes a callback. If the leader answers, the callback receives the
    index of the leader's last applied entry and the index of its last log entry.
    has_other_voters: returns whether the cluster has a voter besides this node.
    last_check_index: returns the index of the newest state check in the log.
    """

    committed_index: Callable[[], int]
    is_leader: Callable[[], bool]
    propose: Callable[[EntryVerdict], None]
    ask_leader: Callable[[Callable[[int, int], None]], None]
    has_other_voters: Callable[[], bool] = return_false
    last_check_index: Callable[[], int] = return_zero


@dataclass(slots=True)
class NodeLinks:
    """The rest of the node, as the applier and all its parts see it.

    The applier restores the app before the core exists, so it begins with these defaults. Applier.connect() replaces
    them.

    cluster: None without a running node.
    """

    events: ApplierEvents = field(default_factory=ApplierEvents)
    snapshots: SnapshotMaker = field(default_factory=SnapshotMaker)
    cluster: ClusterAccess | None = None
