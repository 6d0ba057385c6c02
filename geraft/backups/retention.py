"""Retention: deletes the files below a URL that a new full backup has made unnecessary.

Age alone is no proof of that. The URL may hold the last backups of another cluster, or writes that this cluster has
lost in a reset. So a full backup is deleted only if its header shows an earlier state of the new backup's cluster.

That includes the states from before a restore or a recovery. It excludes the backups of a restored copy, and those
whose header can't be read, for example because their key is missing. A reset goes unnoticed if the log has outgrown the
old backup by the time of the next one.
"""

from __future__ import annotations

from datetime import timedelta

from geraft.backups.claim import Claim
from geraft.backups.location import CLOCK_TOLERANCE, BackupDirectory, history_of, index_in, order_of, time_in
from geraft.client.backups import written_at
from geraft.pb import geraft_pb2 as pb


class Retention:
    """The cleanup after the full backup with the header `newest` was stored. Raises StorageFailed."""

    def __init__(self, place: BackupDirectory, newest: pb.BackupHead, key_file: str) -> None:
        self._place = place
        self._newest = newest
        self._now = written_at(newest)
        self._claim = Claim(place, history_of(newest), key_file)
        self._spared: list[str] = []
        """The backups that are old enough to be deleted, but lack the proof."""

    def keep(self, count: int) -> list[str]:
        """Keep the newest `count` backups, delete the others, and return the names of the deleted ones.

        Deletes nothing beside a continuous backup, which needs older backups and deletes them itself.
        """
        return [] if self._place.histories() else self._delete(self._place.names(self._now)[:-count])

    def expire(self, kept: timedelta) -> None:
        """Delete the backups and runs that no moment within `kept` needs.

        At least one backup for each day stays, so that a clock which jumps ahead does not delete them all.
        """
        names = self._place.names(self._now)
        old = [name for name in names[: max(len(names) - kept.days, 0)] if time_in(name) <= self._now - kept]
        base = next((name for name in reversed(old) if self._is_earlier(name) and self._is_restorable(name)), None)
        if base is None:
            return
        self._delete(names[: names.index(base)])
        for history in self._place.histories():
            self._expire_runs(history, base)

    def describe_spared(self) -> str:
        """Return why old backups were not deleted; "" if all were."""
        if not self._spared:
            return ""
        more = f" and {len(self._spared) - 1} more" if len(self._spared) > 1 else ""
        return (
            f"{self._place.url}/{self._spared[0]}{more} may hold another cluster, or writes that this cluster lacks."
            " Move these files away, or delete them if you do not need them"
        )

    def _delete(self, names: list[str]) -> list[str]:
        deleted = []
        around_resets = self._around_resets(names)
        for name in names:
            if (time_in(name), index_in(name)) == (self._now, self._newest.snapshot.last_entry.index):
                continue  # The new backup is not the last one if it is that of a lagging node.
            if name not in around_resets and self._is_earlier(name):
                self._place.delete(name)
                deleted.append(name)
            else:
                self._spared.append(name)
        return deleted

    def _around_resets(self, names: list[str]) -> set[str]:
        """Return the backups among `names` after which their cluster's log has become shorter, and the first backup
        that shows this. That backup remains the evidence once the log has grown again."""
        stored = [(time_in(name), index_in(name), name) for name in self._place.names(self._now)]
        found = set()
        for name in names:
            own_time, own_index = time_in(name), index_in(name)
            for at, index, other in stored:
                is_shorter = at > own_time and index < own_index
                if is_shorter and self._claim.history_of(other) == self._claim.history_of(name):
                    found |= {name, other}
                    break
        return found

    def _is_earlier(self, name: str) -> bool:
        """Return whether the backup is of the new backup's cluster, and does not reach further."""
        head = self._claim.head_of(name)
        if head is None:
            return False
        history, own = history_of(head), self._claim.history
        is_within = head.snapshot.last_entry.index <= self._newest.snapshot.last_entry.index
        if not history or not own:  # Backups of feature level 2 and below have no identity.
            return head.cluster_id == self._newest.cluster_id and is_within
        return is_within if history == own else _precedes(history, own)

    def _is_restorable(self, name: str) -> bool:
        """Return whether a restore can begin with this backup, unlike one of a restored copy or without the key."""
        history = self._claim.history_of(name)
        return bool(history) and self._place.owner(time_in(name)) in ("", history)

    def _expire_runs(self, history: str, base: str) -> None:
        """Delete the runs that precede the full backup `base`, both by their times and by their entries."""
        base_history = self._claim.history_of(base)
        if history != base_history and not _precedes(history, base_history):
            return
        for run in self._place.runs(history):
            segments = self._place.segments(history, run)
            last_index = max([run, *(one.last_index for one in segments)])
            if history == base_history and last_index > index_in(base):
                return
            if any(one.at >= time_in(base) - CLOCK_TOLERANCE for one in segments):
                return
            self._place.delete_run(history, run)


def _precedes(history: str, other: str) -> bool:
    """Return whether `history` is an earlier generation of the same cluster."""
    return history.partition(".")[0] == other.partition(".")[0] and order_of(history) < order_of(other)
