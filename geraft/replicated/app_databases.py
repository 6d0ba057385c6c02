"""AppDatabases: the interface of an app that has databases, whose files it keeps across restarts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol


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

    def _geraft_write_behind(self, is_allowed: Callable[[], bool]) -> Callable[[], None]:
        """Let the app postpone writes to its files. Return the function that makes them, which may be repeated.

        is_allowed: a function that returns False on a single node, where stale reads see each answered write.
        """

    def _geraft_may_change_databases(self, command: bytes) -> bool:
        """Return False if the command of a log entry, of any kind, certainly changes no database. Any thread."""

    def _geraft_close_files(self) -> None:
        """Close the files. Called when the node stops."""

    def _geraft_databases(self) -> Sequence[Any]:
        """Return the DatabaseStatus of each database. Any thread."""

    def _geraft_write_leases(self, *node: Any) -> Any:
        """Return the LeaseHandler of a node. Called once, when the node is created."""
