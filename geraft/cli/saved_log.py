"""Fetches the segments of a continuous backup into a log store, for a restore or an export. It stops at a missing
segment, and at a segment that was saved from a log with another preceding entry (SegmentMismatch).

Memory holds the listing of one run and one group of segments, however long the backup is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

from geraft.admin.command import Failed, one_line
from geraft.backups.claim import Claim
from geraft.backups.joints import Stamp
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


class SegmentMismatch(Exception):
    """A log mismatch: the backup has another entry at the index of `reached`, the last entry that was fetched."""

    def __init__(self, reached: Stamp) -> None:
        super().__init__(reached)
        self.reached = reached


class SavedLog:
    """The segments of a history that follow the entry `begin`, as far as `at` needs them."""

    def __init__(self, place: BackupDirectory, history: str, key_file: str, begin: Stamp, at: datetime | None) -> None:
        self._place = place
        self._history = history
        self._key_file = key_file
        self._claim = Claim(place, history, key_file)
        self._at = at
        self._last = begin
        self._reached = begin.at
        """The last entry that was fetched, and the time in the name of its file."""
        self._last_run = 0
        """The run of that entry; 0 if the entry is that of the full backup, or if the run has two files for it."""
        self._has_wrong_joint = False
        self._hole = ""
        """Why no further entry can be fetched."""
        self._has_read_failed = False
        self._runs = place.runs_after(history, self._index)
        with progress_bar("listing segments"):
            self._due_index = self._find_due_index()

    @property
    def _index(self) -> int:
        return self._last.entry.index

    def copy_to(self, store: RaftStorage) -> int:
        """Append the entries to the store, and return the last index.

        Raises Failed if a segment is missing or damaged, and `at` lies behind the segments before it. Raises
        SegmentMismatch if such a segment continues other entries.
        """
        self._follow(lambda batches: store.write(None, batches))
        if self._has_wrong_joint and (self._at is None or self._at > self._reached):
            raise SegmentMismatch(self._last)
        if self._has_wrong_joint or self._is_beyond_at():
            return self._index
        is_enough = self._at is not None and self._at <= self._reached and self._index >= self._due_index
        if not is_enough and (hole := self._hole or self._find_missing_end()):
            verdict = "could not be fetched, so try again" if self._has_read_failed else "is incomplete"
            raise Failed(
                f"the backup at {self._place.url} {verdict}: {one_line(hole)}. The last reachable moment before"
                f" that is --at {local_time(self._reached)}"
            )
        return self._index

    def find_end(self) -> Stamp:
        """Return the last entry that the segments lead to. Fetches them, but stores nothing."""
        self._follow(lambda batches: None)
        return self._last

    def _follow(self, write: Callable[[list[EntryBatch]], object]) -> None:
        release_large_blocks()  # Freed segments would otherwise keep about 70 MB.
        start = self._index
        segments = (one for run in self._runs for one in self._segments_in(run))
        with progress_bar("fetching segments", self._due_index - start) as show:
            for group in in_groups(segments):
                write(self._fetch(group))
                show(self._index - start)
                if self._hole or self._has_wrong_joint or self._is_beyond_at():
                    return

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
        """Return the new entries of the segments, up to a hole or a wrong joint."""
        batches: list[EntryBatch] = []
        threads = ThreadPoolExecutor(FETCHES)
        try:
            reads = [threads.submit(self._place.read, segment) for segment in group]
            for segment, read in zip(group, reads, strict=True):
                first = self._index + 1
                if segment.last_index < first:
                    self._last_run = 0
                    continue
                if segment.first_index > first:
                    raise StorageError(f"entries {first} to {segment.first_index - 1} are missing")
                self._has_read_failed = read.exception() is not None
                saved = decode_segment(read.result(), self._history, segment.first_index, self._key_file)
                if not saved or saved[-1].last_index != segment.last_index:
                    raise StorageError(f"{segment.path} has other entries than its name says")
                if not self._is_continued_by(segment, saved):
                    self._has_wrong_joint = True
                    break
                for batch in saved:
                    if batch.last_index >= first:
                        batches.append(batch.slice(max(batch.first_index, first), batch.last_index))
                self._last = Stamp.of_batch(saved[-1])
                self._last_run = segment.run
                self._reached = segment.at
                if self._is_beyond_at():
                    break
        except StorageError as error:
            self._hole = str(error)
        finally:
            threads.shutdown(cancel_futures=True)
        return batches

    def _is_continued_by(self, segment: Segment, saved: list[EntryBatch]) -> bool:
        """Return whether the segment with these batches was saved from a log that had the last fetched entry."""
        if joint := Stamp.find(self._index, saved):
            return joint.matches(self._last)
        # Releases up to 0.6.0 wrote no joint, but the file that such a segment continues has the time in its name.
        following = Stamp.of_batch(saved[0])
        if not self._last.may_precede(following):
            return False
        if segment.run == self._last_run or not self._last.time.elapsed_us:
            return True
        times = self._times_before(segment)
        possible = {at for at in times if at <= following.at} or times  # All are later if the clocks were set back.
        return possible <= {self._last.at}

    def _times_before(self, segment: Segment) -> set[datetime]:
        """Return the times of the files that end with the entry before the segment, and that it may continue."""
        place, index = self._place, segment.first_index - 1
        runs = [segment.run]
        times = set()
        if segment.first_index == segment.run:
            runs = [run for run in place.runs(self._history) if run < segment.run][-1:]
            names = [name for name in place.names(datetime.now(UTC)) if index_in(name) == index]
            heads = [self._claim.head_of(name) for name in names if self._claim.history_of(name) == self._history]
            times = {Stamp.of_backup(head).at for head in heads if head is not None}
        return times | {one.at for run in runs for one in place.segments(self._history, run) if one.last_index == index}

    def _find_missing_end(self) -> str:
        """Return which entries are known to be missing after the last segment; "" if none are."""
        if self._index < self._due_index:  # segments were deleted since the first listing
            return f"entries {self._index + 1} to {self._due_index} are missing"
        for name in self._place.names(datetime.now(UTC)):
            is_later = self._at is not None and time_in(name) > self._at and index_in(name) > self._index
            if is_later and self._claim.history_of(name) == self._history:
                return f"the entries from {self._index + 1} to the backup {name} are missing"
        return ""


def in_groups(segments: Iterable[Segment]) -> Iterator[list[Segment]]:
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
