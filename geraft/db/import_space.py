"""The check that an import fits on the disks, before it copies or writes anything.

This machine must have room for the temporary files and for the data of its node, and a majority of the voters must have
room for the data. The figures are lower bounds, and a disk whose space is unknown counts as having room. So the leader
may still refuse an import that passes (runtime/disk_reserve.py).
"""

from __future__ import annotations

import math
import os
import tempfile
from typing import NamedTuple

from geraft.common.time_limits import time_limits
from geraft.db.errors import Full
from geraft.db.link import DatabaseLink, translating_errors
from geraft.db.spill import MEMORY_BYTES_MAX
from geraft.errors import GeraftError
from geraft.files import DiskSpace, disk_space

COPIES = 2
"""How often a node stores a new page until the commit: in its log, and in its page store. The room for full
snapshots does not count, because the status does not show whether a node will keep them on this disk."""
GROWING_SHARE = 15 / 16
"""The part of a voter's reserve that the leader keeps free of a transaction that makes a database larger."""
LEAST_SHARE = 3 / 16
"""The part of a voter's reserve that the leader keeps free of any transaction."""
TEMPORARY_SHARE = 1 / 3
"""The part of the default reserve that the temporary files of a transaction leave free."""


class _Disk(NamedTuple):
    """A disk, and what an import adds to it.

    place: its description, such as "on n2".
    reserve_share: the part of its reserve that must stay free.
    """

    place: str
    space: DiskSpace
    added_bytes: int
    reserve_share: float = 0.0

    @property
    def needed_bytes(self) -> int:
        return self.added_bytes + int(self.reserve_share * self.space.reserve_bytes)

    @property
    def is_too_small(self) -> bool:
        is_known = self.space.reserve_bytes > 0
        return is_known and self.space.free_bytes < self.needed_bytes

    def with_reserve_up_to(self, size_bytes: int) -> _Disk:
        return self._replace(space=DiskSpace(self.space.free_bytes, min(self.space.reserve_bytes, size_bytes)))

    def __str__(self) -> str:
        needed, free = math.ceil(self.needed_bytes / 1e6), self.space.free_bytes // 10**6
        return f"{needed} MB {self.place}, where {free} MB are free"


def check_space(link: DatabaseLink, directory: str, old_bytes: int, *, copy_bytes: int, new_bytes: int) -> None:
    """Raise Full if an import does not fit, and Unavailable if the node of this machine does not answer.

    directory: the directory of that node, in which the transaction is buffered.
    old_bytes: the present size of the database.
    copy_bytes: the size of the copy that is yet to be written to the temporary directory.
    new_bytes: the size of the database after the import, including its free pages; 0 if it is not known yet.
    """
    # All pages are stored beside the old ones. The leader demands room for the log only as far as the database grows.
    stored_bytes = max(new_bytes, COPIES * (new_bytes - old_bytes))
    journal_bytes = max(min(old_bytes, new_bytes) - MEMORY_BYTES_MAX, 0)
    local_bytes = stored_bytes + new_bytes + journal_bytes
    advice = "Add space, or make the file smaller with VACUUM"
    temporary = tempfile.gettempdir()
    if os.stat(temporary).st_dev == os.stat(directory).st_dev:
        local_bytes += copy_bytes
        advice = "Add space, make the file smaller with VACUUM, or set TMPDIR to another disk"

    if new_bytes > MEMORY_BYTES_MAX:  # a smaller transaction stays in memory, and the leader judges it at once
        local = _Disk(f"in {directory}", disk_space(directory), local_bytes, TEMPORARY_SHARE)
        share = GROWING_SHARE if new_bytes > old_bytes else LEAST_SHARE
        voters = _disks_of_voters(link, local, stored_bytes, share)
        if new_bytes <= old_bytes:  # it may use the room for upkeep, which is part of the reported reserves
            voters = [disk.with_reserve_up_to(local.space.reserve_bytes) for disk in voters]
        too_small = [disk for disk in voters if disk.is_too_small]
        if too_small and 2 * len(too_small) >= len(voters):
            raise _full(too_small, advice)
        if local.is_too_small:
            raise _full([local], advice)

    for_copy = _Disk(f"in {temporary}", disk_space(temporary), copy_bytes)
    if for_copy.is_too_small:
        raise _full([for_copy], "Set TMPDIR to a directory with more space")


def _disks_of_voters(link: DatabaseLink, local: _Disk, stored_bytes: int, reserve_share: float) -> list[_Disk]:
    with translating_errors():
        status = link.node.status(timeout_seconds=time_limits.call_database_seconds)
    disks = []
    if status.membership == "voter":
        # The free space in the status may be a second old, and count the temporary files of an earlier import.
        space = DiskSpace(local.space.free_bytes, status.disk_reserve_bytes)
        disks.append(local._replace(space=space, reserve_share=reserve_share))
    for peer in status.peers:
        if peer.voter:
            disks.append(_Disk(f"on {peer.id}", _space_at(link, peer.address), stored_bytes, reserve_share))
    return disks


def _space_at(link: DatabaseLink, address: str) -> DiskSpace:
    """Return the disk space of another member; unknown if it does not answer."""
    try:
        status = link.node.status(address, time_limits.client_import_status_seconds)
    except GeraftError:
        return DiskSpace()
    return DiskSpace(status.disk_free_bytes, status.disk_reserve_bytes)


def _full(disks: list[_Disk], advice: str) -> Full:
    needs = ", and ".join(map(str, disks))
    return Full(f"database or disk is full: nothing was imported, because the import needs at least {needs}. {advice}")
