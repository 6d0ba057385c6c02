"""Asks the running cluster how far its continuous backup should reach."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import NamedTuple

from geraft.admin.picture import leader_of
from geraft.backups.settings import BACKUP_SECONDS_MAX
from geraft.cli.status import collect_statuses
from geraft.cli.verify.rehearsal import Rehearsal
from geraft.errors import GeraftError
from geraft.feeds.marks import BACKUP_FEED


class LeaderState(NamedTuple):
    """The status of the leader from before the backup was read, so that later writes do not count as missing.

    saved_index, saved_age_seconds: the last entry that the cluster reports as saved, and its age; 0 if there is none.
    """

    history: str
    last_applied: int
    saved_index: int
    saved_age_seconds: float
    backup_error: str
    asked_at: datetime

    def explain_lag(self, restored: Rehearsal) -> str:
        """Return why the restored state of this cluster's history is too old; "" if it is not."""
        if restored.last_index < self.saved_index:
            return f"it ends at entry {restored.last_index}, but the cluster has saved up to entry {self.saved_index}"
        # The leader's measure does not depend on this machine's clock.
        age_seconds = self.saved_age_seconds or (self.asked_at - restored.at).total_seconds()
        if restored.last_index >= self.last_applied or age_seconds <= BACKUP_SECONDS_MAX:
            return ""
        error = f"; {self.backup_error}" if self.backup_error else ""
        return f"the newest saved write is {age_seconds:.0f} s old{error}"


def ask_leader(seeds: tuple[str, ...], timeout_seconds: float, group: str) -> LeaderState | str:
    """Return the state of the leader, or the reason why it is unknown."""
    asked_at = datetime.now(UTC)
    try:
        nodes = collect_statuses(seeds, timeout_seconds, group)
    except GeraftError as error:
        return str(error)
    if (leader := leader_of(nodes)) is None:
        return next((node["error"] for node in nodes if "refused" in node), "no leader answers")
    saved_index = next((feed["index"] for feed in leader["feeds"] if feed["name"] == BACKUP_FEED), 0)
    return LeaderState(
        f"{leader['identity']}.{leader['generation']}",
        leader["last_applied"],
        saved_index,
        leader["backup_age_seconds"],
        leader["backup_error"],
        asked_at,
    )
