"""The snapshots that a server holds or fetches, and the progress of cutting the log behind them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from geraft.core.entries import INDEX_MAX

if TYPE_CHECKING:
    from geraft.core.entries import EntryId
    from geraft.core.events import LogRetentionChanged
    from geraft.core.snapshots import Fetch, Snapshot


class HeldSnapshots:
    """The snapshots whose records are durable, and the snapshot that a follower gets from its leader.

    recorded: the snapshots in the store's catalogue, in ascending order.
    """

    __slots__ = ("damaged", "fetched", "fetching", "readable")

    def __init__(self, recorded: Sequence[Snapshot]) -> None:
        self.readable = list(recorded[-2:])  # the two newest that are recorded and readable, in ascending order
        self.damaged: Snapshot | None = None  # the newest recorded one while it is unreadable
        # A snapshot of the leader is first `fetching`, and then `fetched` until the app has finished its pending
        # entries. At most one of the two is set.
        self.fetching: Fetch | None = None
        self.fetched: Snapshot | None = None

    def record(self, snapshot: Snapshot) -> None:
        """Add a snapshot whose record has become durable."""
        others = [each for each in self.readable if each.index != snapshot.index]
        self.readable = sorted([*others, snapshot], key=lambda each: each.index)[-2:]
        if self.damaged is not None and self.damaged.index <= snapshot.index:
            self.damaged = None

    def mark_damaged(self, last_entry: EntryId) -> None:
        """Stop using an unreadable snapshot."""
        for snapshot in self.readable:
            if snapshot.last_entry == last_entry:
                self.readable.remove(snapshot)
                if self.damaged is None or self.damaged.index < snapshot.index:
                    self.damaged = snapshot
                break

    def start_fetch(self, fetch: Fetch) -> bool:
        """Replace the current fetch. Return False if this fetch runs already, or if a snapshot waits to be
        installed."""
        if self.fetched is not None or self.fetching == fetch:
            return False
        self.fetching = fetch
        return True

    def end_fetch(self, fetched: Snapshot | None = None) -> None:
        """End the current fetch. fetched: its result; None if it has failed or was cancelled."""
        self.fetching = None
        if fetched is not None:
            self.fetched = fetched


class LogCut:
    """The progress of compaction, which cuts the log up to a target in steps. Only one step runs at a time.

    base_index: the index of the entry before the log.
    """

    __slots__ = (
        "allowed_after",
        "feed_entries_max",
        "feeds_need_after",
        "futile_index",
        "members_need_after",
        "step_index",
        "target_index",
    )

    def __init__(self, base_index: int) -> None:
        self.target_index = base_index  # a cut is under way while this is above the base of the log
        self.step_index = 0  # up to where the store is cutting the log now; 0 if it is not
        self.futile_index = 0  # no whole batch ends up to there, so a cut frees nothing
        self.feeds_need_after = INDEX_MAX  # feeds need the entries after this one
        self.feed_entries_max = 0  # the most entries that are kept for feeds
        self.members_need_after = 0  # as in the last Heartbeat that this server has sent or received
        self.allowed_after = INDEX_MAX  # as in AbsenceAllowed

    def keep_for_feeds(self, needed: LogRetentionChanged) -> None:
        """Store which entries feeds need."""
        self.feeds_need_after = needed.after
        self.feed_entries_max = needed.entries_max

    def limit_for_feeds(self, applied_index: int) -> int:
        """Return the last entry that may be cut as far as feeds are concerned."""
        return max(self.feeds_need_after, applied_index - self.feed_entries_max)

    def start_step(self, allowed_index: int, base_index: int) -> bool:
        """Start the next step towards the target, but not beyond allowed_index. Return False if the cut has ended."""
        index = min(self.target_index, allowed_index)
        if index <= base_index:
            self.target_index = base_index
            return False
        self.step_index = index
        return True

    def end_step(self, old_base_index: int, new_base_index: int) -> None:
        """Record the result of a step. A step that has freed nothing ends the cut, and is not repeated."""
        if new_base_index <= old_base_index:
            self.target_index = old_base_index
            self.futile_index = self.step_index
        self.step_index = 0
