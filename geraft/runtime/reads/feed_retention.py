"""FeedLogRetention: holds back log compaction, up to a size limit, for the entries that the consumers of feeds (streams
of the applied commands) have not handled yet."""

from __future__ import annotations

from collections.abc import Callable

from geraft.core.entries import INDEX_MAX
from geraft.core.events import LogRetentionChanged
from geraft.feeds.marks import FeedMarks
from geraft.runtime.applying.applier import Applier
from geraft.runtime.disk_reserve import DiskReserve

ENTRY_BYTES = 200
"""Assumed average size of an entry until the first entry has been applied."""


class FeedLogRetention:
    """Reports to the core how much of the log the consumers of feeds still need, whenever that changes.

    Use it only on the applier's thread, except for renew().

    update: a function that passes the LogRetentionChanged event to the core.
    log_bytes_max: the maximum number of bytes of the log that are kept for feeds. It is converted to a number of
    entries, using the average size of the entries applied since the start. Feeds also get at most half of the
    free space above the disk's reserve.
    """

    def __init__(
        self, applier: Applier, update: Callable[[LogRetentionChanged], None], log_bytes_max: int, disk: DiskReserve
    ) -> None:
        self._disk = disk
        self._applier = applier
        self._update = update
        self.log_bytes_max = log_bytes_max
        self._store_id = ""
        self._reported: FeedMarks | None = None
        self._reported_changes = 0
        self._applied_from = 0
        self._stored_index = 0  # last entry in the store at the start; 0 once all of them are applied

    def begin(self, store_id: str, stored_index: int) -> LogRetentionChanged | None:
        """Return how much of the log the feeds in the restored state need; None without feeds. Call this at the
        node's start.

        A feed that was opened after that state was saved is unknown until the entry that opened it is applied again. If
        the log is compacted before then, the feed's consumer gets a Compacted item.
        """
        self._store_id = store_id
        self._applied_from = self._applier.applied_index
        feeds = self._reported = self._applier.cluster_state.feeds
        if stored_index > self._applied_from and (feeds or not self._applied_from):
            # Without a snapshot it is unknown whether there are feeds. Their consumers will reconnect, so keep what is
            # applied now, with its results.
            self._stored_index = stored_index
            self._applier.recent.want()
        return self._needed(feeds) if feeds else None

    def report_changes(self) -> None:
        """Report newer positions of consumers to the core. Called after entries were applied."""
        feeds = self._applier.cluster_state.feeds
        if self._stored_index and self._applier.applied_index >= self._stored_index:
            self._stored_index = 0
            if not feeds and not self._applier.recent.has_waiters:
                self._applier.recent.stop_keeping()
        if feeds is self._reported and feeds.changes == self._reported_changes:
            return
        self._reported, self._reported_changes = feeds, feeds.changes
        self._update(self._needed(feeds))

    def renew(self) -> None:
        """Recalculate how many entries fit into the byte limit, because the average size of entries changes. Any
        thread."""
        feeds = self._applier.cluster_state.feeds
        if feeds:
            self._update(self._needed(feeds))

    def _needed(self, feeds: FeedMarks) -> LogRetentionChanged:
        needed = [mark.index for mark in feeds.records if mark.store_id in ("", self._store_id)]
        free_bytes, reserve_bytes = self._disk.space
        room_bytes = max(free_bytes - reserve_bytes, 0) // 2 if reserve_bytes else self.log_bytes_max
        entries_max = int(min(self.log_bytes_max, room_bytes) / self.entry_bytes)
        return LogRetentionChanged(after=min(needed, default=INDEX_MAX), entries_max=entries_max)

    @property
    def entry_bytes(self) -> float:
        """Average size of the entries applied since the start. Any thread."""
        entries = self._applier.applied_index - self._applied_from
        return max(self._applier.applied_bytes / entries, 1.0) if entries > 0 else ENTRY_BYTES
