"""DiskReserve: the free space of a node's disk, and the leader's refusal of writes that would use the reserve.

The leader refuses a write before it is appended, so no entry depends on free space. It does so only if the connected
voters that have room for the write are no majority: a single full disk counts as a lost machine.
"""

from __future__ import annotations

import os
from contextlib import suppress

from geraft.calls.requests import Call, CallKind
from geraft.common.logs import Logger
from geraft.core.quorum import is_quorum
from geraft.core.raft import Raft
from geraft.errors import DiskFull
from geraft.files import DiskSpace, disk_space
from geraft.replicated.app_extras import AppExtras
from geraft.replicated.space_needs import REMOVES
from geraft.threads.waiters import fail

log = Logger(__name__)

MEASURE_SECONDS = 1.0
MEASURE_BYTES = 128 * 1024
"""The free space is measured once in MEASURE_SECONDS, and whenever the log has grown by this size."""
COPIES = 2
"""How often a node stores the bytes of a command: in the log, and in its state."""
SLACK_SHARE = 1 / 16
"""The part of the reserve that the last writes may use. So small writes fail only once the status shows why."""
SMALL_BYTES = 64 * 1024
"""Size up to which a command can't begin a large transaction."""


class DiskReserve:
    """The reserve of one node.

    path: the location of the log store; "" if it has none.
    wanted_bytes: Config.disk_reserve_bytes.
    space: the last measurement. Any thread may read it.
    """

    def __init__(self, extras: AppExtras, path: str, wanted_bytes: int, label: str) -> None:
        self._directory = path and os.path.dirname(os.path.abspath(path))
        self._need_of = extras.space_need
        self._label = label
        self.wanted_bytes = wanted_bytes
        self.space = DiskSpace()
        self.is_low = False
        self.has_removed = False
        """Whether the app has removed data since the disk became low, and since the last snapshot for that reason."""
        self.has_refused = False
        """Whether this leader has refused a write, although the disks had room for an entry of its own."""
        self._written_bytes = 0
        self._measure_at = 0.0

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
        if self._written_bytes >= MEASURE_BYTES:
            self.measure()

    def measure(self) -> None:
        """Measure the free space. On the log writer's thread, as a busy file system may block."""
        self._written_bytes, was_low = 0, self.is_low
        with suppress(OSError):  # the store reports a missing directory
            if self._directory:
                self.space = disk_space(self._directory, self.wanted_bytes)
        self.is_low = self.space.is_low
        if self.is_low and not was_low:
            log.error("%s: the disk is nearly full: %s", self._label, self.space)
        elif was_low and not self.is_low:
            log.warning("%s: the disk has space again: %s", self._label, self.space)

    def fitting(self, raft: Raft, calls: list[Call]) -> list[Call]:
        """Return the writes for which the cluster has room, and fail the others. For a leader's node loop."""
        assert raft.leadership is not None, "only a leader appends"
        followers = raft.leadership.progress
        spaces = {id: followers[id].disk_space for id in raft.peers.connected if id in followers} | {
            raft.id: self.space
        }
        pending_bytes = raft.uncommitted_bytes + raft.app.pending_bytes
        size_bytes = sum([len(call.message) for call in calls])
        wanted_bytes = COPIES * (pending_bytes + size_bytes)
        if size_bytes <= SMALL_BYTES and all(
            free >= reserve + wanted_bytes or not reserve for free, reserve in spaces.values()
        ):
            return calls
        fitting = []
        for call in calls:
            need = self._need_of(call.message) if call.kind in (CallKind.APPLY, CallKind.COMMIT) else REMOVES
            wanted_bytes = COPIES * (pending_bytes + max(need.size_bytes, len(call.message)))
            full = {
                id
                for id, (free, reserve) in spaces.items()
                if reserve and free < need.reserve_share * reserve + max(wanted_bytes - reserve * SLACK_SHARE, 0)
            } & raft.configuration.voter_ids
            if full and not is_quorum(spaces.keys() - full, raft.configuration.quorum_groups):
                self.has_refused = all(free >= REMOVES.reserve_share * reserve for free, reserve in spaces.values())
                where = "; ".join(f"on {id}, {DiskSpace(*spaces[id])}" for id in sorted(full))
                large = f" for a transaction of {need.size_bytes / 1e6:.0f} MB" if need.size_bytes else ""
                fail([call], DiskFull(f"database or disk is full{large}: {where}. Delete data, or add space"))
            else:
                fitting.append(call)
                pending_bytes += len(call.message)
        return fitting
