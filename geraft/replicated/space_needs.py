"""SpaceNeed: how much free disk space a command needs, so that a leader may append it (runtime/disk_reserve.py).

An app describes its commands in NodeExtension.space_need. The result never changes what an entry does.

The function runs on the leader's hub, so it must not decode the whole command. A leader that sends no heartbeats
meanwhile loses its term, and the caller repeats the command at the next leader, with the same result.
"""

from __future__ import annotations

from typing import NamedTuple


class SpaceNeed(NamedTuple):
    """The free space that a command needs.

    reserve_share: the part of the reserve that must stay free.
    size_bytes: the size of the whole transaction, if the command only begins it.
    needs_upkeep: whether only cleaning and snapshots free its space again, so that it must leave their room.
    """

    reserve_share: float
    size_bytes: int = 0
    needs_upkeep: bool = False


class UpkeepRoom(NamedTuple):
    """The free space that an app's own files need beyond the reserve.

    working_bytes: the room without which the node can free no space. Each change of the files must leave it.
    planned_bytes: the room with which the present data can be changed for ever. Each growth must leave it. It includes
    the working room.
    snapshot_bytes: the part of the working room that snapshots need. Changes of other data must leave it.
    """

    working_bytes: int = 0
    planned_bytes: int = 0
    snapshot_bytes: int = 0


ADDS = SpaceNeed(1.0)
CHANGES = SpaceNeed(1 / 2)
"""For a command that changes data in place, or whose effect is unknown. It still makes the log grow."""
REMOVES = SpaceNeed(1 / 4)
"""For a command that deletes data, and for geraft's own commands. The rest of the reserve is for elections,
membership changes, and the WAL of the log, which is yet to be copied."""
