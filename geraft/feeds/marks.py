"""The positions ("marks") of feed consumers: a part of the replicated state, stored with the sessions.

Positions are written through the log, so a feed continues where it was after a change of the leader or the consumer.

If a feed belongs to a node, its mark contains the id of that node's store. Store ids are never reused, so a node whose
data was deleted starts its feeds from the beginning.
"""

from __future__ import annotations

from collections.abc import Iterable

from geraft.common.level_rules import Rules
from geraft.errors import FeedTaken, GeraftError, Refused
from geraft.pb import geraft_pb2 as pb

FEEDS_MAX = 1000
"""Maximum number of feeds in a cluster, as each is part of every snapshot."""
BACKUP_FEED = "geraft-backup"
"""The name of the feed of the continuous backup."""
ERROR_CHARACTERS_MAX = 500


class FeedMarks:
    """The positions of all feeds. For one thread at a time, except `records`."""

    def __init__(self, records: Iterable[pb.FeedMark] = ()) -> None:
        self._marks = {(one.name, one.store_id): one for one in records}
        self.changes = 0
        """Counter that increases with each mark that is set or deleted."""

    def __bool__(self) -> bool:
        return bool(self._marks)

    @property
    def records(self) -> list[pb.FeedMark]:
        """All marks, sorted by name. Any thread."""
        return sorted(self._marks.copy().values(), key=lambda one: (one.name, one.store_id))

    @property
    def of_backup(self) -> pb.FeedMark:
        """The mark of the continuous backup, which is empty if the cluster has none. Any thread."""
        return self._marks.get((BACKUP_FEED, "")) or pb.FeedMark()

    def clear(self) -> None:
        """Delete all marks, because a recovered or restored cluster begins, which reuses indexes."""
        self._marks = {}
        self.changes += 1

    def take(self, mark: pb.FeedMark, entry_index: int, rules: Rules) -> pb.FeedMark | GeraftError:
        """Apply the mark of a consumer; return the resulting mark, or the reason why it was refused.

        entry_index: the index of the entry with the mark, and so the highest valid position. A higher position would
        skip entries that are yet to be written.
        """
        key = mark.name, mark.store_id
        known = self._marks.get(key)
        self.changes += 1
        if not mark.reader:
            return self._marks.pop(key, pb.FeedMark(name=mark.name, store_id=mark.store_id))
        if mark.opens:
            if known is None and len(self._marks) >= FEEDS_MAX:
                return Refused(f"there are {FEEDS_MAX} feeds, as many as may be: drop those that nobody reads any more")
            index = known.index if known is not None and not mark.anew else mark.index
        elif known is None:
            # This text is the answer to a log entry, so it never changes.
            return FeedTaken(f"the feed {mark.name!r} was dropped: open it again to begin anew")
        elif known.reader != mark.reader:
            return FeedTaken(f"another consumer has opened the feed {mark.name!r}, and goes on with it")
        else:
            index = max(known.index, mark.index)
        if rules.feed_marks_within_log:
            index = min(index, entry_index)
        taken = pb.FeedMark(name=mark.name, store_id=mark.store_id, reader=mark.reader, index=index)
        if rules.backup_marks:
            taken.wall_us, taken.error = mark.wall_us or (known.wall_us if known is not None else 0), mark.error
        self._marks[key] = taken
        return taken
