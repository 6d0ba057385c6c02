"""WriteLease: the state of the write lease of one transaction, and its transitions.

The state has three parts. The phase is the progress of the lease:

| from             | to      | event                                                          |
|------------------|---------|----------------------------------------------------------------|
| WAITING          | GRANTED | the wait for the lease has ended without an error              |
| WAITING, GRANTED | ENDED   | the cluster has answered a commit, a confirmation or a release |

The location names the queues in which the lease may have a place. It changes before a request is sent, because a
request that fails or is interrupted may still take effect. It does not change when the lease ends.

| from      | to        | event                                                                                |
|-----------|-----------|--------------------------------------------------------------------------------------|
| NOWHERE   | IN_MEMORY | the transaction asks the leader for the lease, or looks for a spare                  |
| IN_MEMORY | IN_BOTH   | the holder asks through the log, in order to create the database or to stage pages   |
| IN_BOTH   | IN_LOG    | the log has granted the lease                                                        |

The base describes the version that the transaction reads. It is final before the first statement runs.

| from                   | to          | event                                                      |
|------------------------|-------------|------------------------------------------------------------|
| CONFIRMED              | UNCONFIRMED | the transaction takes a spare that was granted in advance  |
| CONFIRMED, UNCONFIRMED | UNDURABLE   | the transaction begins to read commits that may be lost    |

A failed or interrupted request causes no further transition. The keeper then releases the lease in each queue that the
location names, unless the phase is ENDED.

Only the thread of the transaction makes transitions, and the keeper's thread reads the state at any time. A signal
handler may raise an exception at any function call, so each transition is a plain assignment.
"""

from __future__ import annotations

import math
import secrets
from enum import Enum, auto

from geraft.pages.commands import TOKEN_BYTES
from geraft.threads.native import monotonic
from geraft.threads.runner import Runner


class LeasePhase(Enum):
    WAITING = auto()
    """No grant has arrived. The cluster may have granted the lease already."""
    GRANTED = auto()
    """The keeper renews the lease. It may have expired all the same, so the nodes check each commit."""
    ENDED = auto()
    """The keeper has nothing to release, unless one of its renewals has arrived late."""


class LeaseLocation(Enum):
    NOWHERE = auto()
    """No request has been sent."""
    IN_MEMORY = auto()
    """The queue in the leader's memory (pages/leases/)."""
    IN_BOTH = auto()
    """The lease is moving to the log. Until it is granted there, the keeper renews it in memory."""
    IN_LOG = auto()
    """The queue in the replicated state (pages/app.py)."""


class LeaseBase(Enum):
    CONFIRMED = auto()
    """The version is durable, and a quorum has confirmed the leader since the transaction began."""
    UNCONFIRMED = auto()
    """The version came with a spare (kept_lease.py), whose leader was confirmed before the transaction began."""
    UNDURABLE = auto()
    """The version may still be lost, because the transaction overlaps with an earlier commit."""


WAITING, GRANTED, ENDED = LeasePhase
NOWHERE, IN_MEMORY, IN_BOTH, IN_LOG = LeaseLocation
CONFIRMED, UNCONFIRMED, UNDURABLE = LeaseBase

MEMORY_LOCATIONS = (IN_MEMORY, IN_BOTH)
LOG_LOCATIONS = (IN_BOTH, IN_LOG)


class WriteLease:
    """A transaction's place in the queue for the write lease. overlaps, idle_seconds: as for geraft.db.connect.

    mark: the start of the token.
    """

    def __init__(
        self, name: str, *, overlaps: bool = False, idle_seconds: float | None = None, mark: bytes = b""
    ) -> None:
        self.name = name
        self.overlaps = overlaps
        self.idle_seconds = idle_seconds or math.inf
        self.token = mark + secrets.token_bytes(TOKEN_BYTES - len(mark))
        self.runner = Runner()
        self.phase = WAITING
        self.location = NOWHERE
        self.base = CONFIRMED
        self.renewed_at = monotonic()
        self.was_renewed = False
        """Whether the keeper has renewed the lease in the leader's memory. Only the keeper's thread uses this field.

        It is independent of the phase, because a renewal may arrive after the end of the lease, and revive it.
        """
        self.request = ""
        """The method and path of the transaction's web request, if it has one."""
        self.lines: list[str] = []
        """The lines of code that have asked for the lease, the innermost first."""
        self.suspect_since = math.inf
        """The earliest time since which it may have kept a writer waiting; infinite while that is not to be checked."""
