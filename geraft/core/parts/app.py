"""The core's record of the app: the entries that the app has received, and the hashes of its state."""

from __future__ import annotations

from collections import deque
from enum import Enum, auto
from typing import TYPE_CHECKING

from geraft.core.effects import Apply
from geraft.core.entries import StateHash, append_state_hash, total_bytes

if TYPE_CHECKING:
    from geraft.core.log import Log


class AppHandOver:
    """Hands committed entries to the app in order, a bounded amount at a time.

    applied_index: the last entry in the app's state at the start.
    edited_index: earlier code of the app may have applied the log up to here; 0 if the code was not edited.
    on_probation: whether the app's state was in quarantine before the start (quarantine.py).
    """

    __slots__ = (
        "diverged",
        "edited_index",
        "halted",
        "handed_index",
        "installed_index",
        "last_wrong_index",
        "owes_snapshot",
        "pending",
        "pending_bytes",
        "wants_replacement",
    )

    def __init__(self, *, applied_index: int, edited_index: int, on_probation: bool = False) -> None:
        self.handed_index = applied_index  # last_applied <= handed_index <= commit_index
        # (last index, bytes) of each Apply or InstallSnapshot that the app has not finished, in ascending order.
        self.pending: deque[tuple[int, int]] = deque()
        self.pending_bytes = 0  # the sum of the bytes in `pending`
        self.installed_index = 0  # index of the snapshot that was installed last
        self.edited_index = edited_index
        self.owes_snapshot = False  # whether the app is to make a snapshot for a follower that lacks edited_index
        self.diverged = on_probation  # the app's state is not trusted, so nothing is served from it
        self.halted = False  # the state is known to be wrong, so the app receives no entries; implies `diverged`
        self.last_wrong_index = 0  # a state that replaces the wrong one must be of a later entry
        self.wants_replacement = False  # the state of another server is to replace ours; implies `diverged`

    @property
    def on_probation(self) -> bool:
        """Whether the app receives entries, although its state is not trusted."""
        return self.diverged and not self.halted

    def hand_next(self, log: Log, commit_index: int, bytes_max: int) -> Apply:
        """Return the effect that hands over the next entries. The app reads them from the store if they are not
        cached."""
        first_index = self.handed_index + 1
        batches = log.cached(first_index, commit_index, bytes_max)
        if batches is None:
            last_index = min(commit_index, log.cached_from - 1)
            batches = ()
            size_bytes = bytes_max
        else:
            last_index = batches[-1].last_index
            size_bytes = total_bytes(batches)
        self.handed_index = last_index
        self.pending.append((last_index, size_bytes))
        self.pending_bytes += size_bytes
        return Apply(first_index=first_index, last_index=last_index, batches=batches)

    def applied(self, index: int) -> None:
        """Record that the app has finished all work up to index."""
        pending = self.pending
        while pending and pending[0][0] <= index:
            self.pending_bytes -= pending.popleft()[1]

    def diverge(self, applied_index: int, last_wrong_index: int = 0) -> None:
        """Record that the app's state is wrong. The app drops the entries that it has received after applied_index."""
        self.diverged = self.halted = True
        self.last_wrong_index = max(applied_index, last_wrong_index)
        self.pending.clear()
        self.pending_bytes = 0
        self.handed_index = applied_index

    def end_probation(self) -> None:
        """Record that the app's state has matched the majority's."""
        if not self.halted:
            self.diverged = self.wants_replacement = False

    def request_replacement(self) -> None:
        """Ask for the state of another server, unless ours has been replaced meanwhile."""
        self.wants_replacement = self.diverged

    def install(self, snapshot_index: int) -> None:
        """Record that a snapshot replaces the app's state. That ends a quarantine."""
        self.handed_index = snapshot_index
        self.diverged = self.halted = False
        self.wants_replacement = False
        self.installed_index = snapshot_index
        self.pending.append((snapshot_index, 0))


class StateCheckMode(Enum):
    """Whether the states of the servers are compared, and what follows from a difference."""

    NONE = auto()
    """The app can't compute a hash of its state. At most its replies are compared (reply_checks.py)."""
    ADVISORY = auto()
    """The app has only a default hash, so a difference is only reported (advisory_checks.py)."""
    BINDING = auto()
    """The app defines its hash, so a server that differs from a majority enters quarantine (state_checks.py)."""


class OwnStateChecks:
    """This server's side of the state checks. The leader compares the hashes of all servers in its StateHashTally.

    resumed_index: the last entry of the log with which the server has restarted; 0 at its first start.
    """

    __slots__ = (
        "_resumed_index",
        "last_replies",
        "leader_replies",
        "hash_seconds",
        "hashes",
        "is_wanted",
        "last_index",
        "mode",
        "replies",
    )

    def __init__(self, mode: StateCheckMode, resumed_index: int = 0) -> None:
        self.mode = mode
        self._resumed_index = resumed_index
        # Whether the state that the server has found on its disk is yet to be compared.
        self.is_wanted = resumed_index > 0 and mode is StateCheckMode.BINDING
        self.last_index = 0  # the last entry with a state check; 0 if there was none since the start
        self.hashes: tuple[StateHash, ...] = ()  # of the last checks, and never of a state that was replaced
        self.hash_seconds = 0.0  # duration of the last advisory hash
        self.last_replies: StateHash | None = None  # the checksum after the app's last reply, if it keeps one
        self.leader_replies: StateHash | None = None  # the same of a leader, for an entry that this server has
        self.replies: StateHash | None = None  # our checksum at its last check (reply_checks.py)

    def record(self, made: StateHash, seconds: float) -> None:
        """Keep a hash that the app has computed in `seconds`, for the next heartbeat replies."""
        self.hashes = append_state_hash(self.hashes, made)
        self.hash_seconds = seconds
        if made.index > self._resumed_index:
            self.is_wanted = False

    def replies_after(self, applied_index: int) -> StateHash | None:
        """Return last_replies if it is of a later entry."""
        return self.last_replies if self.last_replies is not None and self.last_replies.index > applied_index else None

    def drop_hashes(self) -> None:
        """Stop reporting the hashes, because the state is wrong or is being replaced."""
        self.hashes = ()
        self.replies = self.last_replies = None
