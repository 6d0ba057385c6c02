"""RecentCommits: a short history of the commit index. The status uses it to report a member as behind if that member
lacks an entry that was committed more than `member_lag_seconds` ago."""

from __future__ import annotations

from geraft.common.time_limits import time_limits

SAMPLE_SECONDS = 0.5


class RecentCommits:
    """The commit indexes that a node had during the last `member_lag_seconds`."""

    def __init__(self) -> None:
        self._samples: list[tuple[float, int]] = []  # it is replaced and never changed, as other threads read it

    def note(self, now: float, commit_index: int) -> None:
        """Record the present commit index. For the node loop only."""
        if not self._samples or now >= self._samples[-1][0] + SAMPLE_SECONDS:
            due_at = now - time_limits.member_lag_seconds
            recent = [sample for sample in self._samples if sample[0] > due_at]
            self._samples = [(due_at, self.due_index(now)), *recent, (now, commit_index)]

    def due_index(self, now: float) -> int:
        """Return the last entry that has been committed for at least `member_lag_seconds`. Any thread."""
        due_at = now - time_limits.member_lag_seconds
        return max((index for at, index in self._samples if at <= due_at), default=0)
