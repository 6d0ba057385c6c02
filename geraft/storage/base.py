"""RaftStorage, the interface of log stores, and the state that a store reports when it is opened."""

from __future__ import annotations

import hashlib
import os
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

from geraft.common.signatures import signature_of
from geraft.core.entries import NO_ENTRY, Ballot, EntryBatch, EntryId
from geraft.core.membership import Configuration
from geraft.core.snapshots import Snapshot
from geraft.errors import StorageError

LOG_NAMES = {"sqlite": "log.db", "file": "log", "rocksdb": "log.rocksdb"}
"""Name of each kind of log in a node's data directory."""


class Identity(NamedTuple):
    """The cluster and node whose state a store holds.

    store_id: drawn at random when the store is initialised. Members record each other's store ids, so a node that has
    lost its state can't pass for the old member with its id (Raft dissertation 3.8).
    """

    cluster_id: str
    node_id: str
    store_id: str


def new_store_id(cluster_name: str | None) -> str:
    """Return a new random store id.

    It ends with a hash of the cluster name, so the name can still be checked after the first configuration was
    compacted.

    cluster_name: None if it is not known.
    """
    drawn = uuid.uuid4().hex
    return drawn if cluster_name is None else f"{drawn}-{_hash_of_name(cluster_name)}"


def is_store_of(store_id: str, cluster_name: str) -> bool | None:
    """Whether the store was initialised under this cluster name; None if its id contains no hash of a name."""
    _, _, hashed = store_id.partition("-")
    return hashed == _hash_of_name(cluster_name) if hashed else None


def _hash_of_name(cluster_name: str) -> str:
    return hashlib.sha256(cluster_name.encode()).hexdigest()[:8]


class TermStart(NamedTuple):
    """The entries from first_index to the next TermStart have this term."""

    first_index: int
    term: int


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredState:
    """All that a node needs from its store to start. Small, however long the log is.

    base: the entry directly before the oldest one held; NO_ENTRY if the log begins at 1. first_index: base.index + 1.
    terms: ascending, beginning at first_index; empty if no entry is held. configurations: each with the index of its
    entry, ascending; the first is the one in force at base, even if its entry was compacted. snapshots: the catalogue,
    ascending by index.
    """

    identity: Identity | None
    ballot: Ballot
    first_index: int
    last_entry: EntryId
    terms: tuple[TermStart, ...]
    configurations: tuple[tuple[int, Configuration], ...]
    base: EntryId = NO_ENTRY
    snapshots: tuple[Snapshot, ...] = ()

    @property
    def took_no_part(self) -> bool:
        """Whether the node has done nothing but bootstrap, so that no other node depends on this state.

        A node that votes or answers a leader first stores a ballot.
        """
        only_founded = self.last_entry.index == len(self.configurations) <= 1
        return only_founded and self.ballot == Ballot(0) and not self.snapshots


def _taking_batches(recover: Callable[..., None]) -> Callable[..., None]:
    """Adapt a `recover` method that takes a single batch, as stores did in the first release, before 0.1.0."""

    def adapted(self: RaftStorage, identity: Identity, ballot: Ballot, batches: Sequence[EntryBatch]) -> None:
        if len(batches) != 1:
            raise StorageError(f"{type(self).__name__}.recover has to take several batches at once")
        recover(self, identity, ballot, batches[0])

    return adapted


class RaftStorage(ABC):
    """A durable log, vote and identity. Its methods block, and are never called on a hub.

    durable: whether the contents outlive the process. path: location on the disk, "" if there is none.

    One thread at a time calls the methods, except for `read`: several threads may call it at any time between open and
    close. Every method raises StorageFailed if the device fails.

    native: whether the methods use nothing that gevent patches. Files and C libraries are fine; locks of `threading`,
    logging and sockets are not. In a monkey-patched process a native store runs on native threads, any other one in
    greenlets of the hub in which the node was started. The attribute is not inherited, because a subclass may use
    patched modules although its parent does not.

    initialise, write, record_snapshot, forget_snapshot, compact and reset are each atomic, and take one sync. After any
    error the store accepts no more writes, because a failed sync may have lost data. If `path` is set, to_raft_app(app)
    keeps the snapshots beside the store. `recover` is optional. geraft.recovery needs it, and so does an empty node
    that has a secret or joins by the list of members.
    """

    durable: bool = True
    path: str = ""
    native: ClassVar[bool] = False

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        cls.native = vars(cls).get("native", False)
        recover = vars(cls).get("recover")
        if recover is not None and "batch" in signature_of(recover).parameters:
            cls.recover = _taking_batches(recover)  # type: ignore[method-assign]

    @property
    def snapshots_path(self) -> str:
        """The directory of snapshots that are kept beside the log; "" if the store has no path.

        In a node's data directory that is `snapshots`. A log with another name has a directory named after it.
        """
        directory, name = os.path.split(self.path)
        if name in LOG_NAMES.values():
            return os.path.join(directory, "snapshots")
        return self.path and f"{self.path}-snapshots"

    def keep_for_itself(self, directory: str) -> None:
        """Reserve the directory of the node's snapshots for this node. Called before open, with "" if there is no such
        directory.

        While the store is open, no node with another store may use the directory. A store without a lock of its own
        does nothing.
        """
        return None

    @abstractmethod
    def open(self) -> StoredState:
        """Lock the store, check it and return its state. Creates an empty store if there is none.

        Raises StorageLocked, StorageCorrupt, StorageForeign or StorageFormatTooNew, each with the file and what to do.
        An open that raises changes nothing.
        """

    @abstractmethod
    def initialise(self, identity: Identity, batches: Sequence[EntryBatch]) -> None:
        """Write the identity and the first entries of a log, in one atomic durable step.

        Raises BootstrapRefused if the store has an identity or entries.
        """

    @abstractmethod
    def write(self, ballot: Ballot | None, batches: Sequence[EntryBatch]) -> None:
        """Store ballot and batches in one atomic step that is durable on return.

        Each batch in turn replaces all entries stored at or after its first index. ballot: None leaves it as it is. Its
        voted_for may be any text, also entries.VOTING_DISABLED, which marks a store that has lost acknowledged state.
        Raises LogGap, and changes nothing, if a batch starts after last_index + 1 or at or before base.
        """

    @abstractmethod
    def read(self, first_index: int, last_index: int, bytes_max: int) -> list[EntryBatch]:
        """Return the entries [first_index, last_index] in order, up to about bytes_max but at least one batch.

        Returns nothing if first_index is not held. Raises StorageCorrupt if the stored bytes are damaged.
        """

    @abstractmethod
    def record_snapshot(self, snapshot: Snapshot) -> None:
        """Add the snapshot to the catalogue, durable on return. Replaces one with the same index.

        The app's snapshot must be durable before. The log does not change.
        """

    @abstractmethod
    def forget_snapshot(self, index: int) -> None:
        """Remove the snapshot of that index from the catalogue, durable on return. No error if there is none.

        Called before the snapshot's bytes are deleted: a crash between the two leaves an unused file, and not a missing
        one.
        """

    @abstractmethod
    def compact(self, index: int, bytes_max: int) -> EntryId:
        """Drop whole batches that end at or before index, oldest first, in one atomic durable step. Return the base.

        Drops about bytes_max at most, but at least one batch if any batch may be dropped. Call it again until the base
        no longer changes. Raises CompactionRefused, and changes nothing, if no snapshot of the catalogue covers index.
        """

    @abstractmethod
    def reset(self, snapshot: Snapshot) -> None:
        """Replace the whole log by the snapshot, in one atomic step that is durable on return.

        Afterwards the log has no entries, base and last_entry are the snapshot's, its configuration is the only one,
        and the catalogue contains it. Ballot and identity stay. For a log that conflicts with committed entries (Raft
        dissertation 5.1).
        """

    def recover(self, identity: Identity, ballot: Ballot, batches: Sequence[EntryBatch]) -> None:
        """Write a new identity, the ballot and the batches, as `write` does, in one atomic durable step.

        Used for recovery after the loss of a quorum, and for a store that has not taken part in a cluster yet. All
        stores of geraft implement it. The default implementation raises StorageError.
        """
        raise StorageError(f"{type(self).__name__} can't take another identity, as it lacks the method recover")

    @property
    def warning(self) -> str:
        """A message about a problem of the store that an operator should solve; "" if there is none.

        Any thread, at any time; must not block. The node's status shows it.
        """
        return ""

    socket_path: str = ""
    """The Unix socket by which other processes of this machine reach the node; "" if the store offers none."""

    def announce(self, address: str) -> None:  # noqa: B027  # optional
        """Publish the node's address for processes that find the store locked. Called once the node listens."""

    @abstractmethod
    def close(self) -> None:
        """Release the store. No error if it is closed already."""
