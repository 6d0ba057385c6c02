"""LeaseHandler: the interface through which the node loop reaches the write leases of databases (pages/leases/)."""

from __future__ import annotations

from typing import Protocol

from geraft.calls.requests import Call
from geraft.runtime.reports.status import DatabaseStatus


class LeaseHandler(Protocol):
    """An app with databases creates it in its method _geraft_write_leases. No method blocks."""

    @property
    def awaits_app(self) -> bool:
        """Whether the progress of the app may end the wait of a writer."""

    def take(self, call: Call) -> None:
        """Handle a LEASE call."""

    def note_commands(self, calls: list[Call]) -> None:
        """Note the writes that pass this node on their way to the log."""

    def admit(self, call: Call) -> list[Call]:
        """Return the writes that the leader now proposes in place of this one, which may wait or fail instead."""

    def appended(self, calls: list[Call], first_index: int) -> None:
        """Note the writes that this leader has appended."""

    def grant(self) -> None:
        """Answer the writers whose turn it is. Called in each turn of the loop."""

    def leader_changed(self) -> None: ...

    def tick(self) -> None: ...

    def describe(self, database: DatabaseStatus) -> DatabaseStatus:
        """Add the writers that are not in the log. Any thread."""
