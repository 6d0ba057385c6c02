"""What the applier is given to do, and whom it tells of snapshots."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from geraft.core.entries import EntryBatch
from geraft.core.snapshots import Snapshot
from geraft.runtime.pending import Proposal
from geraft.runtime.snapshot_fetch import SnapshotFetch


class ApplyWork(NamedTuple):
    """Entries [first_index, last_index]: the newest in batches, older ones in the store.

    proposals: who waits for them.
    """

    first_index: int
    last_index: int
    batches: Sequence[EntryBatch]
    proposals: list[Proposal]


class InstallWork(NamedTuple):
    """The app shall become the state of the snapshot. proposals: who waits for entries that it stands in for."""

    snapshot: Snapshot
    proposals: list[Proposal]


class FetchWork(NamedTuple):
    """The app shall store a snapshot that is on its way."""

    fetch: SnapshotFetch


class StateWanted(NamedTuple):
    """Tell the index of the last entry applied, and the state of the sessions after it."""

    answer: Callable[[int, bytes], None]


class SnapshotNews(Protocol):
    """Whom the applier tells of snapshots. On its thread; must not block for long."""

    def log_grew(self, size_bytes: int) -> None:
        """The app is about to get a batch of so many bytes."""

    def copied(self, index: int, sessions: bytes, store: Callable[[], None] | None) -> None:
        """The app has a copy of its state. store: makes it durable, on another thread; None: the app has done so."""

    def not_copied(self, index: int, error: Exception) -> None:
        """The app could not copy its state."""

    def fold_wanted(self) -> None:
        """The app asks for a folded one."""

    def arrives(self, index: int) -> None:
        """The app is about to store one of the leader's."""

    def fetched(self, fetch: SnapshotFetch, snapshot: Snapshot | None) -> None:
        """The app has stored it; None: it could not be had."""

    def not_fetched(self, index: int) -> None:
        """What the app has stored of it is of no use."""

    def installed(self, snapshot: Snapshot) -> None:
        """It is the app's state now."""

    def run_beside(self, run: Callable[[], None]) -> None:
        """Do something that takes long, beside the next entries."""


class NoSnapshots(SnapshotNews):
    """Hears no snapshot requests: for an app that is replayed outside of a node."""

    def log_grew(self, size_bytes: int) -> None:
        pass

    def copied(self, index: int, sessions: bytes, store: Callable[[], None] | None) -> None:
        pass

    def not_copied(self, index: int, error: Exception) -> None:
        pass

    def fold_wanted(self) -> None:
        pass

    def arrives(self, index: int) -> None:
        pass

    def fetched(self, fetch: SnapshotFetch, snapshot: Snapshot | None) -> None:
        pass

    def not_fetched(self, index: int) -> None:
        pass

    def installed(self, snapshot: Snapshot) -> None:
        pass

    def run_beside(self, run: Callable[[], None]) -> None:
        run()
