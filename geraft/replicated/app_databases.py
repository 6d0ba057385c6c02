"""AppDatabases: the interface of an app that has databases, whose files it keeps across restarts."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from geraft.errors import StorageCorrupt, StorageError
from geraft.replicated.pending_entries import PendingEntries
from geraft.replicated.space_needs import UpkeepRoom


class PagesDamaged(StorageCorrupt):
    """The files of a database are damaged. A node replaces its state with that of another voter, if there is one."""


class FileNeeds(NamedTuple):
    """The work that the files of an app need from its node.

    verify: a function that reads some pages and marks damage, for a background thread; None if none is due.
    """

    wants_snapshot: bool
    verify: Callable[[], None] | None


class AppDatabases(Protocol):
    """Implemented by pages.app.DatabasesApp. The node calls the methods on the applier's thread, unless they say
    otherwise."""

    @property
    def databases_directory(self) -> str:
        """The directory of the page stores. Any thread."""

    def _geraft_open_files(self, read_entry: Callable[[int], bytes]) -> None:
        """Open the app's files. Called before the first install_snapshot(), which may reuse files that belong to
        this log.

        read_entry: a function that returns the command of the log entry at an index; b"" if the log has no such entry.
        """

    def _geraft_snapshots_to_skip(self, state: Any, read_log: Any, *, reads_all: bool) -> Mapping[int, StorageError]:
        """Return the errors of the newest snapshots by index, if they are damaged, and an earlier state and the log
        can replace them. Called before the first install_snapshot(). Changes no file.

        state, read_log: the StoredState of the log store, and a function like its method `read`.
        reads_all: whether to read all pages of a snapshot whose files show no sign of damage.
        """

    def _geraft_write_behind(self, is_allowed: Callable[[], bool]) -> Callable[[], bool]:
        """Let the app postpone writes to its files. Return the function that makes them, which may be repeated. That
        function returns whether it has further work, such as freeing space.

        is_allowed: a function that returns False on a single node, where stale reads see each answered write.
        """

    def _geraft_allow_references(self, of_node: object, count_voters: Callable[[], int]) -> None:
        """Let snapshots refer to the app's files while the cluster is large enough.

        of_node: the app that the node runs. A wrapper gets full snapshots, because it may change their bytes.
        """

    def _geraft_use_wall_clock(self, wall_clock: Callable[[], float]) -> None:
        """Set the node's wall clock, by which queries leave out the expired items of caches. Any thread."""

    def _geraft_has_files(self) -> bool:
        """Return whether there are files to look after. Any thread."""

    def _geraft_abandon_files(self) -> None:
        """Delete no further file, as another process may take over the node before the applier ends. Any thread."""

    def _geraft_look_after_files(self, *, reserve_bytes: int, log_bytes: float) -> FileNeeds:
        """Look for damage, and free space. Called once a second. Raises PagesDamaged and StorageFailed.

        reserve_bytes: Config.disk_reserve_bytes.
        log_bytes: the size of the log after the older of the kept snapshots.
        """

    def _geraft_upkeep_room(self) -> UpkeepRoom:
        """Return the free space that the files need. Any thread that may wait for the disk."""

    def _geraft_may_change_databases(self, command: bytes) -> bool:
        """Return False if the command of a log entry, of any kind, certainly changes no database. Any thread."""

    def _geraft_read_past(self, request: bytes, pending: PendingEntries) -> bytes | None:
        """Answer like process_read, and on the same threads; None if a pending entry may change the answer."""

    def _geraft_close_files(self) -> None:
        """Close the files. Called when the node stops."""

    def _geraft_databases(self) -> Sequence[Any]:
        """Return the DatabaseStatus of each database. Any thread."""

    def _geraft_write_leases(self, *node: Any) -> Any:
        """Return the LeaseHandler of a node. Called once, when the node is created."""
