"""ProcessState: the health of the server's process, as the runtime reports it to the core: repeated stalls, free disk
space, an unreachable leader, the need for an exclusive lease, and whether the process is stopping."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from geraft.core.events import ProcessHealth


class ProcessState:
    """The last ProcessHealth, which describes the fields of the same names, and whether the process stops."""

    __slots__ = ("disk_space", "is_leaving", "needs_exclusive_lease", "starved_since_seconds", "unreachable_leader")

    def __init__(self) -> None:
        self.starved_since_seconds: float | None = None  # None while the process is not starved
        self.needs_exclusive_lease = False
        self.unreachable_leader = ""
        self.disk_space = 0, 0, 0, 0, 0
        self.is_leaving = False  # the process stops, and first applies the commands in its log (leaving.py); stays set

    def update(self, health: ProcessHealth, now_seconds: float) -> None:
        """Adopt a report of the runtime."""
        self.needs_exclusive_lease = health.needs_exclusive_lease
        self.unreachable_leader = health.unreachable_leader
        self.disk_space = health.disk_space
        if not health.starved:
            self.starved_since_seconds = None
        elif self.starved_since_seconds is None:
            self.starved_since_seconds = now_seconds
