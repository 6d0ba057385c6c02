"""DiskReserve: the free space of a node's disk, and the leader's refusal of writes that would use the reserve.

The leader refuses a write before it is appended, so no entry depends on free space. It does so only if the connected
voters that have room for the write are no majority: a single full disk counts as a lost machine.

Every change must also leave room for the next snapshots. An update or a delete in a database must leave the working
room of cleaning too, which is about a seventh of the data (pages/room.py). So a node can always free space again. A
large transaction is refused at its start unless twice its size is free. Snapshots and the temporary files of
transactions leave a third of the default reserve free.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from geraft.calls.requests import Call, CallKind
from geraft.common.logs import Logger
from geraft.common.no_ops import do_nothing
from geraft.core.quorum import is_quorum
from geraft.core.raft import Raft
from geraft.errors import DiskFull
from geraft.files import DiskSpace, disk_space
from geraft.replicated.space_needs import ADDS, CHANGES, REMOVES, SpaceNeed, UpkeepRoom
from geraft.runtime.extension import NodeExtension
from geraft.threads.waiters import fail

log = Logger(__name__)

MEASURE_SECONDS = 1.0
MEASURE_BYTES = 128 * 1024
"""The free space is measured once in MEASURE_SECONDS, and whenever the log has grown by this size."""
MEASURE_BYTES_ON_LOW_DISK = 16 * 1024
"""A command may take up to 50 times as much space in the app's own files as in the log."""
COPIES = 2
"""How often a node stores the bytes of a command: in the log, and in its state."""
SLACK_SHARE = 1 / 16
"""The part of the reserve that the last writes may use. So small writes fail only once the status shows why."""
EMPTY_ENTRY = SpaceNeed(1 / 32)
"""For the entries that let the nodes replace their snapshots. Cleaning leaves twice as much."""
SMALL_BYTES = 64 * 1024
"""Size up to which a command can't begin a large transaction."""


class DiskReport(NamedTuple):
    """What a node reports to the leader: the fields of DiskSpace and of UpkeepRoom. All are 0 if they are unknown."""

    free_bytes: int = 0
    reserve_bytes: int = 0
    working_bytes: int = 0
    planned_bytes: int = 0
    snapshot_bytes: int = 0

    @property
    def space(self) -> DiskSpace:
        """The free space, with all that new data must leave of it as the reserve."""
        return DiskSpace(self.free_bytes, self.reserve_bytes + self.planned_bytes)

    @property
    def is_using_reserve(self) -> bool:
        """Whether the log is in danger, and not only the room for upkeep."""
        return self.free_bytes < self.reserve_bytes

    def has_room(self, need: SpaceNeed, wanted_bytes: int = 0) -> bool:
        """Return whether a command may take so much space."""
        kept_bytes = need.reserve_share * self.reserve_bytes
        if need.reserve_share == ADDS.reserve_share:
            kept_bytes += self.planned_bytes
        elif need.needs_upkeep:
            kept_bytes += self.working_bytes
        elif need.reserve_share == CHANGES.reserve_share:
            kept_bytes += self.snapshot_bytes
        taken_bytes = max(wanted_bytes - self.reserve_bytes * SLACK_SHARE, 0)
        return not self.reserve_bytes or self.free_bytes >= kept_bytes + taken_bytes


class DiskReserve:
    """The reserve of one node.

    path: the location of the log store; "" if it has none.
    wanted_bytes: Config.disk_reserve_bytes.
    report: the last measurement. Any thread may read it.
    """

    def __init__(self, extension: NodeExtension, path: str, wanted_bytes: int, label: str) -> None:
        self._directory = path and os.path.dirname(os.path.abspath(path))
        self._need_of = extension.space_need
        self._extension = extension
        self._label = label
        self.wanted_bytes = wanted_bytes
        self.report = DiskReport()
        self.is_low = False
        self.has_removed = False
        """Whether the app has removed data since the disk became low, and since the last snapshot for that reason."""
        self.has_met_shortage = False
        """Whether this leader has got a write while a voter lacked room for growth, but not for an empty entry."""
        self.on_measured: Callable[[], None] = do_nothing
        """A function that measures more, on the same thread. It may raise OSError."""
        self._written_bytes = 0
        self._measure_at = 0.0

    @property
    def space(self) -> DiskSpace:
        return self.report.space

    def is_due(self, now_seconds: float) -> bool:
        """Return True once in each interval, after which the node loop lets the log writer call `measure`."""
        if is_due := bool(self._directory) and now_seconds >= self._measure_at:
            self._measure_at = now_seconds + MEASURE_SECONDS
        return is_due

    def note_command(self, command: bytes) -> None:
        """Note a command that the app gets while the disk is low. On the applier's thread."""
        self.has_removed = self.has_removed or self._need_of(command).reserve_share == REMOVES.reserve_share

    def written(self, size_bytes: int) -> None:
        self._written_bytes += size_bytes
        if self._written_bytes >= (MEASURE_BYTES_ON_LOW_DISK if self.is_low else MEASURE_BYTES):
            self.measure()

    def measure(self) -> None:
        """Measure the free space. On the log writer's thread, as a busy file system may block."""
        self._written_bytes, was_low = 0, self.is_low
        with suppress(OSError):  # the store reports a missing directory
            if self._directory:
                self.report = self._measure()
                self.on_measured()
        self.is_low = self.space.is_low
        if self.is_low and not was_low:
            log.error("%s: the disk is nearly full: %s", self._label, self.space)
        elif was_low and not self.is_low:
            log.warning("%s: the disk has space again: %s", self._label, self.space)

    def _measure(self) -> DiskReport:
        """A reserve below the default is the operator's way to use all space, so it leaves no room for upkeep."""
        free_bytes, default_bytes = disk_space(self._directory)
        if not default_bytes:
            return DiskReport()
        reserve_bytes = self.wanted_bytes or default_bytes
        room = self._extension.upkeep_room() if reserve_bytes >= default_bytes else None
        return DiskReport(free_bytes, reserve_bytes, *(room or UpkeepRoom()))

    def fitting(self, raft: Raft, calls: list[Call]) -> list[Call]:
        """Return the writes for which the cluster has room, and fail the others. For a leader's node loop."""
        assert raft.leadership is not None, "only a leader appends"
        followers = raft.leadership.progress
        figures = {id: followers[id].disk_space for id in raft.peers.connected if id in followers}
        figures[raft.id] = self.report
        pending_bytes = raft.uncommitted_bytes + raft.app.pending_bytes
        size_bytes = sum([len(call.message) for call in calls])
        wanted_bytes = COPIES * (pending_bytes + size_bytes)
        if size_bytes <= SMALL_BYTES and all(
            free >= reserve + planned + wanted_bytes or not reserve for free, reserve, _, planned, _ in figures.values()
        ):
            return calls
        reports = {id: DiskReport(*figures[id]) for id in figures.keys() & raft.configuration.voter_ids}

        def lacking(need: SpaceNeed, wanted_bytes: int = 0) -> list[str]:
            """Return the voters without room; none if the others are a majority."""
            full = {id for id, report in reports.items() if not report.has_room(need, wanted_bytes)}
            return [] if is_quorum(reports.keys() - full, raft.configuration.quorum_groups) else sorted(full)

        fitting = []
        for call in calls:
            need = self._need_of(call.message) if call.kind in (CallKind.APPLY, CallKind.COMMIT) else REMOVES
            if full := lacking(need, COPIES * (pending_bytes + max(need.size_bytes, len(call.message)))):
                where = "; ".join(f"on {id}, {reports[id].space}" for id in full)
                fail([call], _refusal(need, where))
            else:
                fitting.append(call)
                pending_bytes += len(call.message)
        if len(fitting) < len(calls) or any(report.space.is_low for report in reports.values()):
            self.has_met_shortage = not lacking(EMPTY_ENTRY)
        return fitting


def _refusal(need: SpaceNeed, where: str) -> DiskFull:
    large = f" for a transaction of {need.size_bytes / 1e6:.0f} MB" if need.size_bytes else ""
    advice = "Delete data, or add space"
    if need.reserve_share == REMOVES.reserve_share:
        advice = 'Delete less at a time, or add space. "Make room" in docs/operations/disks.md has further ways'
    return DiskFull(f"database or disk is full{large}: {where}. {advice}")
