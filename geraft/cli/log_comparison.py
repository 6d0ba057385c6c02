"""Compares the log of a node with the segments of a continuous backup, for `geraft restore --log`.

Segments hold only committed entries. So a log with another entry at one of their indexes ends in writes that were never
committed, or belongs to another history (docs/internals/hazards.md, rule 30).
"""

from __future__ import annotations

from collections.abc import Iterator

from geraft.backups.joints import Stamp
from geraft.backups.location import BackupDirectory, Segment
from geraft.backups.segments import decode_segment
from geraft.cli.log import read_batches
from geraft.errors import StorageError
from geraft.storage.base import RaftStorage, StoredState


class LogComparison:
    """A log, and the segments of a history that follow the entry `after_index`. Methods raise StorageFailed."""

    def __init__(
        self,
        log: RaftStorage,
        state: StoredState,
        place: BackupDirectory,
        history: str,
        key_file: str,
        after_index: int,
    ) -> None:
        self._log = log
        self._state = state
        self._place = place
        self._history = history
        self._key_file = key_file
        self._after_index = after_index
        self._runs = place.runs_after(history, after_index)

    def has_segments_after(self, index: int) -> bool:
        return any(one.last_index > index for one in self._segments(self._runs[::-1]))

    def find_difference(self, last_index: int) -> int | None:
        """Return an index up to last_index at which the log contradicts a segment; None if they agree.

        Two logs that share an entry also share all earlier ones, so only the segments with the last common index are
        fetched. The others are compared by the time in their names, which also works if they are damaged.
        """
        common_index = 0
        deciding: list[Segment] = []
        for segment in self._segments([run for run in self._runs if run <= last_index]):
            if segment.first_index > last_index:
                continue
            index = min(segment.last_index, last_index)
            if index == segment.last_index and self._contradicts_name(segment):
                return index
            if index > common_index:
                common_index, deciding = index, []
            if index == common_index:
                deciding.append(segment)
        return common_index if any(self._contradicts_entry(one, common_index) for one in deciding) else None

    def _segments(self, runs: list[int]) -> Iterator[Segment]:
        for run in runs:
            yield from (one for one in self._place.segments(self._history, run) if one.last_index > self._after_index)

    def _contradicts_name(self, segment: Segment) -> bool:
        own = self._find_stamp(segment.last_index)
        return own is not None and own.time.elapsed_us > 0 and own.at != segment.at

    def _contradicts_entry(self, segment: Segment, index: int) -> bool:
        stored = self._place.read(segment)
        try:
            saved = Stamp.find(index, decode_segment(stored, self._history, segment.first_index, self._key_file))
        except StorageError:  # A log is the only way past a damaged segment.
            return False
        if saved is None:
            return False
        if own := self._find_stamp(index):
            return not own.matches(saved)
        # The log begins after this entry, so only its base and its later entries can contradict the segment.
        base = self._state.base
        if saved.entry.term > base.term or (index == base.index and saved.entry != base):
            return True
        following = self._find_stamp(base.index) or self._find_stamp(base.index + 1)
        return following is not None and not saved.may_precede(following)

    def _find_stamp(self, index: int) -> Stamp | None:
        """Return the stamp of an entry of the node; None if neither its log nor one of its snapshots has that stamp."""
        if self._state.base.index < index <= self._state.last_entry.index:
            return Stamp.find(index, read_batches(self._log, index, index))
        return next((Stamp.of_snapshot(one) for one in self._state.snapshots if one.index == index), None)
