"""Fills a log store with the segments of a continuous backup, without a hole.

Memory holds the listing of one run and one group of segments, however long the backup is.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

from geraft.admin.command import Failed, one_line
from geraft.backups.claim import Claim
from geraft.backups.location import BackupDirectory, Segment, index_in, time_in
from geraft.backups.segments import decode_segment
from geraft.cli.progress import progress_bar
from geraft.cli.times import local_time
from geraft.common.platform import release_large_blocks
from geraft.core.entries import EntryBatch
from geraft.errors import StorageError
from geraft.storage.base import RaftStorage

FETCHES = 16
"""Number of segments that are fetched at the same time."""
GROUP_SEGMENTS = 256
GROUP_BYTES = 8 * 2**20
"""Limits of the segments that are fetched together, and stored in one write. A larger segment is a group by itself."""


class SavedLog:
    """The segments of a history that follow the entry `index` of the time `reached`, as far as `at` needs them."""

    def __init__(
        self, place: BackupDirectory, history: str, key_file: str, index: int, reached: datetime, at: datetime | None
    ) -> None:
        self._place = place
        self._history = history
        self._key_file = key_file
        self._at = at
        self._index = index
        self._reached = reached
        """The last entry that was fetched, and its time."""
        self._hole = ""
        """Why no further entry can be fetched."""
        self._has_read_failed = False
        runs = place.runs(history)
        start = max((run for run in runs if run <= index + 1), default=0)
        self._runs = [run for run in runs if run >= start]
        with progress_bar("listing segments"):
            self._due_index = self._find_due_index()

    def copy_to(self, store: RaftStorage) -> int:
        """Append the entries to the store, and return the last index.

        Raises Failed if a segment is missing or damaged, and `at` lies behind the segments before it.
        """
        release_large_blocks()  # Freed segments would otherwise keep about 70 MB.
        start = self._index
        segments = (one for run in self._runs for one in self._segments_in(run))
        with progress_bar("fetching segments", self._due_index - start) as show:
            for group in _groups(segments):
                store.write(None, self._fetch(group))
                show(self._index - start)
                if self._is_beyond_at():
                    return self._index
                if self._hole:
                    break
        is_enough = self._at is not None and self._at <= self._reached and self._index >= self._due_index
        if not is_enough and (hole := self._hole or self._find_missing_end()):
            verdict = "could not be fetched, so try again" if self._has_read_failed else "is incomplete"
            raise Failed(
                f"the backup at {self._place.url} {verdict}: {one_line(hole)}. The last reachable moment before"
                f" that is --at {local_time(self._reached)}"
            )
        return self._index

    def _segments_in(self, run: int) -> list[Segment]:
        return [one for one in self._place.segments(self._history, run) if one.last_index > self._index]

    def _find_due_index(self) -> int:
        """Return the end of the last segment up to `at`. Looks a day further, as clocks may have been set back."""
        due_index = self._index
        for run in self._runs if self._at else self._runs[-1:]:
            segments = self._segments_in(run)
            due_index = max([due_index, *(one.last_index for one in segments if not self._at or one.at <= self._at)])
            if self._at and segments:
                last_at = segments[-1].at
                if last_at < datetime.now(UTC) and last_at - self._at > timedelta(days=1):
                    break
        return due_index

    def _is_beyond_at(self) -> bool:
        return self._at is not None and self._at < self._reached and self._index > self._due_index

    def _fetch(self, group: list[Segment]) -> list[EntryBatch]:
        """Return the new entries of the segments, up to a hole."""
        batches: list[EntryBatch] = []
        threads = ThreadPoolExecutor(FETCHES)
        try:
            reads = [threads.submit(self._place.read, segment) for segment in group]
            for segment, read in zip(group, reads, strict=True):
                first = self._index + 1
                if segment.last_index < first:
                    continue
                if segment.first_index > first:
                    raise StorageError(f"entries {first} to {segment.first_index - 1} are missing")
                self._has_read_failed = read.exception() is not None
                for batch in decode_segment(read.result(), self._history, segment.first_index, self._key_file):
                    if batch.last_index >= first:
                        batches.append(batch.slice(max(batch.first_index, first), batch.last_index))
                self._index = segment.last_index
                self._reached = segment.at
                if self._is_beyond_at():
                    break
        except StorageError as error:
            self._hole = str(error)
        finally:
            threads.shutdown(cancel_futures=True)
        return batches

    def _find_missing_end(self) -> str:
        """Return which entries are known to be missing after the last segment; "" if none are."""
        if self._index < self._due_index:  # segments were deleted since the first listing
            return f"entries {self._index + 1} to {self._due_index} are missing"
        claim = Claim(self._place, self._history, self._key_file)
        for name in self._place.names(datetime.now(UTC)):
            is_later = self._at is not None and time_in(name) > self._at and index_in(name) > self._index
            if is_later and claim.history_of(name) == self._history:
                return f"the entries from {self._index + 1} to the backup {name} are missing"
        return ""


def _groups(segments: Iterable[Segment]) -> Iterator[list[Segment]]:
    group: list[Segment] = []
    size_bytes = 0
    for segment in segments:
        size_bytes += segment.size_bytes
        if group and (size_bytes > GROUP_BYTES or len(group) == GROUP_SEGMENTS):
            yield group
            group = []
            size_bytes = segment.size_bytes
        group.append(segment)
    yield group
