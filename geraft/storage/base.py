"""RaftStorage, the interface of log stores, and the state that a store reports when it is opened."""

from __future__ import annotations

import hashlib
import os
import uuid
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

from geraft.core.entries import NO_ENTRY, Ballot, EntryBatch, EntryId
from geraft.core.membership import Configuration
from geraft.core.snapshots import Snapshot
from geraft.errors import StorageError
from geraft.storage.peeking import LOG_NAMES as LOG_NAMES


class Identity(NamedTuple):
    """The cluster and node whose state a log store holds.

    store_id: a random id that is chosen when the log store is initialised. Members record each other's log store ids,
    so a node that has lost its state can't pose as the old member with the same node id (Raft dissertation 3.8).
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
    """The start of a term in the log. All entries from first_index up to the next TermStart have this term."""

    first_index: int
    term: int


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredState:
    """All that a node needs from its log store to start. It stays small, however long the log is.

    base: the entry directly before the oldest stored entry; NO_ENTRY if the log begins at index 1.
    first_index: the index of the oldest stored entry, always base.index + 1.
    terms: the start of each term, in ascending order from first_index on; empty if no entry is stored.
    configurations: pairs of an entry index and a configuration, in ascending order. The first one is the configuration
    in force at base, even if its entry was compacted.
    snapshots: the catalogue of snapshots, in ascending order of index.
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
        """Whether the node has never voted or answered a leader, so that no other node depends on its stored data.

        The value is True if the log store holds no term above 0, no vote, no snapshot, and no log entry except the
        initial member list. This check is enough, because a node stores its term before it votes or answers a leader.
        """
        only_founded = self.last_entry.index == len(self.configurations) <= 1
        return only_founded and self.ballot == Ballot(0) and not self.snapshots


class RaftStorage(ABC):
    """Durable storage for a node's log, vote and identity. Its methods block, and are never called on a gevent hub.

    durable: whether the contents outlive the process.
    path: the log store's location on disk; "" if there is none.
    native: whether the methods use nothing that gevent patches. Files and C libraries are allowed; locks of
    `threading`, logging and sockets are not. In a monkey-patched process a native log store runs on native threads. Any
    other log store runs in greenlets of the hub in which the node was started. The attribute is not inherited, because
    a subclass may use patched modules although its parent does not.

    Only one thread at a time calls the methods. The exception is `read`, which several threads may call at any time
    between open and close. Every method raises StorageFailed if the device fails.

    initialise(), write(), record_snapshot(), forget_snapshot(), compact() and reset() are each atomic, and need one
    sync to disk. After any error the log store accepts no more writes, because a failed sync may have lost data.

    If `path` is set, to_raft_app(app) keeps the snapshots beside the log store. If a log store on disk has no path, its
    node does not record the name of its app, and does not join an existing cluster through the member list.

    The first entry of a log has the index 1, and all indexes fit into 63 bits.

    The state changes with every write. Its snapshot records can be large, because they grow with the number of client
    sessions. To keep writes fast, you can save these records separately, with encode_snapshot and decode_snapshot.

    The method `recover` is optional. geraft.recovery needs it. A node that starts with an empty log store also needs
    it, if the node has a secret or joins its cluster through the member list.
    """

    durable: bool = True
    path: str = ""
    native: ClassVar[bool] = False

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        cls.native = vars(cls).get("native", False)

    @property
    def snapshots_path(self) -> str:
        """The directory for snapshots that are kept beside the log; "" if the log store has no path.

        In a node's data directory, snapshots_path is the subdirectory `snapshots`. If the log has a non-standard name,
        the directory is named after the log.
        """
        directory, name = os.path.split(self.path)
        if name in LOG_NAMES.values():
            return os.path.join(directory, "snapshots")
        return self.path and f"{self.path}-snapshots"

    def keep_for_itself(self, directory: str) -> None:
        """Reserve the snapshot directory for this node. Called before open().

        directory: the directory of the node's snapshots; "" if there is none.

        While this log store is open, a node with a different log store can't use the same snapshot directory. This
        method does nothing if the log store uses no file locks.
        """
        return None

    @abstractmethod
    def open(self) -> StoredState:
        """Lock the log store, check it and return its state. Creates an empty log store if there is none.

        Raises StorageLocked, StorageCorrupt, StorageForeign or StorageFormatTooNew, each with the file and what to do.
        An open that raises changes nothing.
        """

    @abstractmethod
    def initialise(self, identity: Identity, batches: Sequence[EntryBatch]) -> None:
        """Write the identity (the ids of the cluster, the node and the log store) and the first entries of a log, in
        one atomic durable step.

        Raises BootstrapRefused if the log store has an identity or entries.
        """

    @abstractmethod
    def write(self, ballot: Ballot | None, batches: Sequence[EntryBatch]) -> None:
        """Store the node's term and vote (`ballot`) and the batches of log entries in one atomic step. The data is
        durable when the method returns.

        ballot: the new term and vote; None leaves the stored ballot unchanged. Its voted_for may be any text. The
        special value entries.VOTING_DISABLED marks a log store that has lost acknowledged state.
        batches: the batches to store, in order. Each one replaces all entries at or after its first index.

        Raises LogGap, and changes nothing, if a batch starts after last_index + 1. The same happens if a batch starts
        at or before the log's base, which is the entry directly before the oldest stored entry.
        """

    @abstractmethod
    def read(self, first_index: int, last_index: int, bytes_max: int) -> list[EntryBatch]:
        """Return the entries from first_index to last_index inclusive, in order and in batches. The result is limited
        to about bytes_max bytes, but includes the first batch even if that batch is larger.

        Returns an empty list if the log store has no entry at first_index. Raises StorageCorrupt if the stored bytes
        are damaged.
        """

    @abstractmethod
    def record_snapshot(self, snapshot: Snapshot) -> None:
        """Add the snapshot to the log store's list of snapshots, replacing any record with the same index. The change
        is durable on return.

        The app must already have stored the snapshot's data durably. The log does not change.
        """

    @abstractmethod
    def forget_snapshot(self, index: int) -> None:
        """Remove the snapshot with the given index from the log store's list of snapshots. The change is durable when
        the method returns. A missing snapshot is not an error.

        The node calls this method before it deletes the snapshot's file. So a crash can leave an unused file, but never
        a record without its file.
        """

    @abstractmethod
    def compact(self, index: int, bytes_max: int) -> EntryId:
        """Delete the oldest batches of log entries that end at or before `index`, in one atomic durable step.

        Returns the new base of the log, which is the entry directly before the oldest stored entry.

        One call deletes up to about bytes_max bytes, in whole batches of entries. If any batch may be deleted, the call
        deletes at least one, whatever its size. Call the method again until its result stops changing.

        Raises CompactionRefused, and changes nothing, if no recorded snapshot covers the entry at `index`.
        """

    @abstractmethod
    def reset(self, snapshot: Snapshot) -> None:
        """Replace the whole log by the snapshot, in one atomic step that is durable on return.

        The node calls this method when its own log conflicts with entries that the cluster has committed (Raft
        dissertation 5.1).

        After reset(), the log has no entries. In the stored state, both `base` and last_entry are the last entry that
        the snapshot covers. The only stored configuration (set of members) is that of the snapshot, and the list of
        snapshots contains the snapshot. The node's term, vote and identity do not change.
        """

    def recover(self, identity: Identity, ballot: Ballot, batches: Sequence[EntryBatch]) -> None:
        """Give the log store a new identity, and store `ballot` and `batches` as write() does. All changes form one
        atomic, durable step.

        Used for recovery after the loss of a majority, and for a log store that has not taken part in a cluster yet.
        All log stores of geraft implement it. The default implementation raises StorageError.
        """
        raise StorageError(
            f"{type(self).__name__} can't take another identity, because it does not implement recover()"
        )

    @property
    def warning(self) -> str:
        """A message about a problem of the log store that an operator should solve; "" if there is none.

        The node's status shows the text of `warning`. Any thread may read this property at any time, so your
        implementation must not block.
        """
        return ""

    socket_path: str = ""
    """The Unix socket by which other processes of this machine reach the node; "" if the log store offers none."""
    lease_path: str = ""
    """The file from which other processes of this machine learn whether the node may answer reads without asking
    another member (its read lease); "" if the log store offers none."""
    clock_path: str = ""
    """The file in which a cluster's only voter records how the time in the log corresponds to its machine's clock; ""
    if the log store offers none."""
    member_address: str = ""
    """The address at which other members reach the node. The node sets it before it calls announce()."""

    def announce(self, address: str) -> None:  # noqa: B027  # optional
        """Record the node's address, so that another process which finds the log store locked can connect to the node.
        Called while the node starts."""

    @abstractmethod
    def close(self) -> None:
        """Release the log store. No error if it is closed already."""
