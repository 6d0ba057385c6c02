"""WriteLease: what a process knows of the write lease of one transaction."""

from __future__ import annotations

import math
import secrets

from geraft.pages.commands import TOKEN_BYTES
from geraft.threads.native import monotonic


class WriteLease:
    """A transaction's place in the queue for the write lease. overlaps, idle_seconds: as for geraft.db.connect.

    mark: the start of the token.
    """

    def __init__(
        self, name: str, *, overlaps: bool = False, idle_seconds: float | None = None, mark: bytes = b""
    ) -> None:
        self.name, self.overlaps, self.idle_seconds = name, overlaps, idle_seconds or math.inf
        self.token = mark + secrets.token_bytes(TOKEN_BYTES - len(mark))
        self.renewed_at = monotonic()
        self.is_granted = False
        self.is_queued = False
        """Whether the transaction has asked for a place in the leader's memory (pages/leases/), and has not moved
        it to the log."""
        self.is_logged = False
        """Whether it has asked for a place in the log (pages/app.py)."""
        self.has_ended = False
        """Whether the cluster has answered a commit or a release."""
        self.was_renewed = False
        """Whether the keeper has renewed it. That may have revived a lease which had just ended."""
        self.is_kept = False
        """Whether it was granted as a spare, before the transaction began (kept_lease.py)."""
        self.has_undurable_base = False
        """Whether the transaction reads a version that may still be lost."""
        self.request = ""
        """The method and path of the transaction's web request, if it has one."""
        self.lines: list[str] = []
        """The lines of code that have asked for the lease, the innermost first."""
        self.suspect_since = math.inf
        """The earliest time since which it may have kept a writer waiting; infinite while that is not to be checked."""
