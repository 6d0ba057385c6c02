"""FileStorage: a log, a vote and an identity in append-only files.

    00000001.log ...   segment files; writes are appended to the one with the highest number
    lock               names the process that holds the store

A store is a sequence of records called steps. Each call that changes the store appends one step and syncs once.
Applying all steps in order to an empty store gives the present state. Truncation and compaction are recorded as steps
too. So the content of a synced step never changes, and a crash can tear only the last step.

Each segment begins with the state of the store at the time of its creation. So opening the store reads only one
segment, however long the log is, and segments without live entries can be deleted.
"""

from __future__ import annotations

import contextlib
import os
from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple
from zlib import crc32

from geraft.common.logs import Logger
from geraft.common.platform import sync_file
from geraft.core.entries import INDEX_MAX, Ballot, EntryBatch, EntryId, EntryKind, Pieces
from geraft.core.snapshots import Snapshot
from geraft.errors import (
    ConfigError,
    StorageCorrupt,
    StorageError,
    StorageFailed,
    StorageForeign,
)
from geraft.files import NO_DESCRIPTOR, sync, when_descriptors_are_free, write_all
from geraft.pb import file_store_pb2 as pb
from geraft.replicated.encoding import BadRecord, crc32_of, decode_batch, encode_in_pieces
from geraft.storage.base import Identity, StoredState
from geraft.storage.disk import RESTORE_ADVICE, DiskStorage, advice_for
from geraft.storage.segment import (
    FILE_NAME,
    FORMAT_VERSION,
    HEADER_BYTES,
    LOCK_NAME,
    Head,
    Segment,
    Window,
    create_segment,
    file_name,
    open_segment,
)
from geraft.storage.state_encoding import (
    StoredBatchInfo,
    after_step,
    decode_state,
    encode_ballot,
    encode_entry_id,
    encode_identity,
    encode_snapshot,
    encode_state,
)
from geraft.storage.transitions import (
    EMPTY_STATE,
    after_compact,
    after_reset,
    after_snapshot_forgotten,
    after_snapshot_recorded,
    after_write,
    check_compaction,
    check_no_gap,
    resolve_overlaps,
)

log = Logger(__name__)

SEGMENT_BYTES: Final = 16 * 1024 * 1024
"""Size at which a new segment is begun. Larger segments take longer to open and are deleted later."""
SEGMENT_BYTES_MIN: Final = 1024
LOADED_SEGMENTS_MAX: Final = 32
"""Maximum number of older segment files that are kept open, each with its StepIndex."""


class StepIndex:
    """An index of the write records (steps) in a segment that hold log entries.

    For each step it has the index of the first entry, in ascending order, and the offset in the file. The object is
    append-only: a truncation creates a new StepIndex, and readers continue with the old one.
    """

    __slots__ = ("first_indexes", "offsets")

    def __init__(self, first_indexes: array[int] | None = None, offsets: array[int] | None = None) -> None:
        self.first_indexes = array("Q") if first_indexes is None else first_indexes
        self.offsets = array("Q") if offsets is None else offsets

    def add(self, first_index: int, offset: int) -> None:
        self.offsets.append(offset)  # first, because readers go by the length of the other array
        self.first_indexes.append(first_index)

    def before(self, index: int) -> StepIndex:
        """Return a new StepIndex with only the write records (steps) whose first entry is before `index`."""
        count = bisect_right(self.first_indexes, index - 1)
        return StepIndex(self.first_indexes[:count], self.offsets[:count])

    def after(self, step: pb.Step, head: Head, *, cuts: bool) -> StepIndex:
        """Return this index, updated for a newly written record (step).

        cuts: whether the step removes entries from the end of the log.
        """
        frames = self
        if step.HasField("reset"):
            frames = StepIndex()
        if step.batches:
            first_index = step.batches[0].first_index
            if cuts:
                frames = frames.before(first_index)
            frames.add(first_index, head.offset)
        return frames


@dataclass(frozen=True, slots=True)
class SegmentRange:
    """The range [first_index, last_index] of log entries that one segment file provides.

    end: the file offset at which the segment's last write record (step) ends.
    checksum: the checksum of that step's header.

    Both fields are 0 for the newest segment, whose range extends to the end of the log.
    """

    sequence: int
    first_index: int
    last_index: int = INDEX_MAX
    end: int = 0
    checksum: int = 0


class LogView(NamedTuple):
    """The contents of the store at one moment. A reader keeps using one view, even while the store is written to.

    parts: the range of entries in each segment file, in ascending order.
    segment: the newest segment, to which the last of the parts belongs.
    frames: the StepIndex of the newest segment.
    """

    state: StoredState
    parts: tuple[SegmentRange, ...]
    segment: Segment
    frames: StepIndex

    @property
    def sequences(self) -> set[int]:
        return {part.sequence for part in self.parts}


class SegmentReplaced(Exception):
    """Raised when a concurrent write has removed the entries that were being read."""


class FileStorage(DiskStorage):
    """A durable log store in a directory of its own, which is created if necessary. Each write is one append and one
    fdatasync.

    segment_bytes: the file size at which a new segment file is started.

    An flock on PATH/lock ensures that only one process uses the log store, so use a local file system. To copy a log
    store, close it first.

    Release 0.2.0 and later write version 2 of the file format. When they open a log store of version 1, they continue
    the log in a new segment file of version 2. The old files stay until their entries are deleted from the log. If a
    crash has left the last write incomplete, that write is dropped and its size is logged.
    """

    native = True

    def __init__(self, path: str | os.PathLike[str], *, segment_bytes: int = SEGMENT_BYTES) -> None:
        given = os.fspath(path)
        if not isinstance(given, str) or not given:
            raise ConfigError(f"path must name a directory, not {given!r}")
        if segment_bytes < SEGMENT_BYTES_MIN:
            raise ConfigError(f"segment_bytes must be at least {SEGMENT_BYTES_MIN}, not {segment_bytes}")
        path = os.path.realpath(given)
        super().__init__(path, os.path.join(path, LOCK_NAME))
        self._segment_bytes: Final = segment_bytes
        self._view: LogView | None = None
        self._offset = 0  # of the next step
        # Offset behind the state at the head of the segment, which may be as large as all that follows.
        self._begins_at = 0
        self._previous = 0  # checksum of the last step's head
        self._closed_by_step = False  # whether the last step records that the store was closed
        self._loaded: dict[int, tuple[Segment, StepIndex]] = {}  # older segments, shared by readers

    # RaftStorage -----------------------------------------------------------------------------------------------------

    def _check_place(self) -> None:
        for sequence in self._sequences()[-1:]:
            open_segment(self.path, sequence)

    def _load(self) -> StoredState:
        sequences = self._sequences()
        if not sequences:
            create_segment(self.path, 1, os.urandom(16), pb.Step(state=encode_state(EMPTY_STATE)))
            sequences = [1]
        view = self._load_last(sequences[-1])
        sync(self.path)  # the last process may have ended before the name of the newest segment was durable
        unused = set(sequences) - view.sequences
        self._check_same_log(unused, view.segment)
        self._remove(unused)
        for name in os.listdir(self.path):
            if name.endswith(".log.new"):
                os.unlink(os.path.join(self.path, name))
        self._loaded = {}
        if view.segment.version != FORMAT_VERSION:
            view = self._migrate(view)
        self._view = view
        return view.state

    def record_snapshot(self, snapshot: Snapshot) -> None:
        after = after_snapshot_recorded(self._writable_state(), snapshot)
        self._append(pb.Step(recorded=encode_snapshot(snapshot)), [], after)

    def forget_snapshot(self, index: int) -> None:
        state = self._writable_state()
        after = after_snapshot_forgotten(state, index)
        if after.snapshots != state.snapshots:
            self._append(pb.Step(forgotten=index), [], after)

    def compact(self, index: int, bytes_max: int) -> EntryId:
        self._writable_state()
        view = self._current_view()
        check_compaction(view.state, index, path=self.path)
        with self._errors("looking for entries to drop"):
            last_dropped = self._last_entry_to_drop(view, min(index, view.state.last_entry.index), bytes_max)
        if last_dropped > view.state.base.index:
            term = next(start.term for start in reversed(view.state.terms) if start.first_index <= last_dropped)
            base = EntryId(term, last_dropped)
            self._append(pb.Step(base=encode_entry_id(base)), [], after_compact(view.state, base))
        return self._writable_state().base

    def reset(self, snapshot: Snapshot) -> None:
        after = after_reset(self._writable_state(), snapshot)
        self._append(pb.Step(reset=encode_snapshot(snapshot)), [], after)

    def _write_closing_hint(self, state: StoredState) -> None:
        if not self._closed_by_step:
            # A step behind the last write shows that no crash tore that write.
            with contextlib.suppress(StorageFailed):
                self._append(pb.Step(closed=True), [], state)

    def _required_files(self) -> Iterable[str]:
        return () if self._view is None else (self._view.segment.path,)

    def _close_files(self) -> None:
        self._view = None
        self._loaded = {}

    # Writing ---------------------------------------------------------------------------------------------------------

    def _write(
        self, state: StoredState, identity: Identity | None, ballot: Ballot | None, batches: Sequence[EntryBatch]
    ) -> None:
        check_no_gap(state, batches, path=self.path)
        resolved = resolve_overlaps(batches)
        encoded = list(map(encode_in_pieces, resolved))
        step = pb.Step(
            identity=None if identity is None else encode_identity(identity),
            ballot=None if ballot is None else encode_ballot(ballot),
        )
        for batch, content in zip(resolved, encoded, strict=True):
            step.batches.add(
                first_index=batch.first_index,
                last_index=batch.last_index,
                term=batch.term,
                kind=int(batch.kind),
                size_bytes=len(content),
                checksum=crc32_of(content),
            )
        self._append(step, encoded, after_write(state, identity, ballot, resolved))

    def _append(self, step: pb.Step, batches: list[bytes | Pieces], after: StoredState) -> None:
        """Durably append one write record (step) and its encoded batches to the newest segment.

        after: the state of the store after this write.
        """
        self._writable_state()
        view = self._current_view()
        try:
            if self._offset - self._begins_at >= self._segment_bytes:
                try:
                    view = self._begin_segment(view)
                except OSError as error:
                    # Without a file descriptor nothing was begun. This segment grows, and the next step tries again.
                    if error.errno not in NO_DESCRIPTOR:
                        raise
            segment = view.segment
            head, pieces = segment.pack(step, batches, self._offset, self._previous)
            segment.write(pieces, self._offset, self._segment_bytes)
            segment.sync()
            segment.seal(head)
        except BaseException as error:
            self._stop_writing(error)
        self._offset, self._previous, self._closed_by_step = head.end, head.checksum, step.closed
        self._view, self._state = _view_after_step(view, step, head, after), after
        if len(self._view.parts) < len(view.parts):
            self._remove(view.sequences - self._view.sequences)

    def _begin_segment(self, view: LogView) -> LogView:
        """Begin a new segment, which starts with the present state. Raises OSError."""
        old, state = view.segment, view.state
        parts = view.parts[:-1]
        ending = replace(view.parts[-1], last_index=state.last_entry.index, end=self._offset, checksum=self._previous)
        ending = replace(ending, first_index=max(ending.first_index, state.first_index))
        if ending.first_index <= ending.last_index:
            parts = (*parts, ending)
            self._keep_open(ending.sequence, old, view.frames)
        step = pb.Step(state=encode_state(state))
        step.state.segments.extend(
            pb.Segment(
                sequence=part.sequence,
                first_index=part.first_index,
                last_index=part.last_index,
                end=part.end,
                checksum=part.checksum,
            )
            for part in parts
        )
        segment, head = create_segment(self.path, old.sequence + 1, old.log_id, step)
        # Only now: after a crash in between, the old segment would seem to have lost its successor.
        _, pieces = old.pack(pb.Step(followed_by=segment.sequence), [], self._offset, self._previous)
        old.write(pieces, self._offset, 0)
        old.sync()
        old.give_back_room()
        self._offset, self._previous = head.end, head.checksum
        self._begins_at = head.end
        self._view = LogView(
            state, (*parts, SegmentRange(segment.sequence, state.last_entry.index + 1)), segment, StepIndex()
        )
        self._remove(view.sequences - self._view.sequences)
        return self._view

    def _check_same_log(self, sequences: set[int], last: Segment) -> None:
        """Raise StorageForeign if a segment belongs to another log, whose entries only seem to be unused."""
        for sequence in sorted(sequences):
            try:
                segment = open_segment(self.path, sequence)
            except StorageError:
                continue  # no log can use a file without a valid header
            if segment.log_id != last.log_id:
                raise StorageForeign(
                    f"{segment.path} belongs to another log than {last.path}: move the files of the wrong log away",
                    path=segment.path,
                )

    def _remove(self, sequences: set[int]) -> None:
        """Delete segments without live entries. If that fails, the next open deletes them."""
        for sequence in sequences:
            self._loaded.pop(sequence, None)
            try:
                os.unlink(os.path.join(self.path, file_name(sequence)))
            except OSError as error:
                log.warning("%s: can't delete %s: %s", self.path, file_name(sequence), error)

    def _last_entry_to_drop(self, view: LogView, index: int, bytes_max: int) -> int:
        """Return the last entry that `compact` drops: the end of a batch at or before index."""
        dropped, bytes_dropped = view.state.base.index, 0
        for window, offset, size_bytes, last_index in self._steps(view, view.state.first_index, index):
            if last_index <= index and bytes_dropped + size_bytes <= bytes_max:
                dropped, bytes_dropped = last_index, bytes_dropped + size_bytes
                continue
            for batch in self._step_at(window, offset)[1].batches:
                batch_end = min(batch.last_index, last_index)
                if batch_end <= view.state.base.index or batch.first_index > last_index:
                    continue
                bytes_dropped += batch.size_bytes
                if batch_end > index or (dropped > view.state.base.index and bytes_dropped > bytes_max):
                    return dropped
                dropped = batch_end
            return dropped
        return dropped

    def _current_view(self) -> LogView:
        if self._view is None:
            raise StorageFailed(f"{self.path} is not open", path=self.path)
        return self._view

    # Reading ---------------------------------------------------------------------------------------------------------

    def _select(self, first_index: int, last_index: int, bytes_max: int) -> tuple[list[EntryBatch], bool]:
        while True:
            view = self._current_view()
            stop = min(last_index, view.state.last_entry.index)
            if not view.state.first_index <= first_index <= stop:
                return [], True
            try:
                return _cut_after(bytes_max, self._batches(view, first_index, stop)), True
            except SegmentReplaced:
                continue  # a truncation or compaction removed a segment: read the present log

    def _batches(self, view: LogView, first_index: int, last_index: int) -> Iterator[EntryBatch]:
        """Yield batches with the entries [first_index, last_index]. The view must contain these entries."""
        next_index = first_index
        for window, offset, _, step_end in self._steps(view, first_index, last_index):
            head, step = self._step_at(window, offset)
            position, stop = head.batches_offset, min(step_end, last_index)
            for stored in step.batches:
                if stored.first_index <= next_index <= min(stored.last_index, stop):
                    batch = self._batch(window, position, stored)
                    yield batch.slice(next_index, min(batch.last_index, stop))
                    next_index = min(batch.last_index, stop) + 1
                position += stored.size_bytes
            if next_index <= stop:
                raise window.segment.damaged(
                    offset, f"entry {next_index} is not in the write record that should hold it"
                )
        if next_index <= last_index:
            raise self._corrupt(f"entry {next_index} is gone, although the log extends to entry {last_index}")

    def _steps(self, view: LogView, first_index: int, last_index: int) -> Iterator[tuple[Window, int, int, int]]:
        """Locate the write records (steps) that hold the entries [first_index, last_index].

        For each step, yields a Window that reads its segment, its offset, its size in bytes, and the index of its last
        entry.
        """
        start = bisect_right(view.parts, first_index, key=lambda part: part.first_index) - 1
        for part in view.parts[max(start, 0) :]:
            if part.first_index > last_index:
                break
            if part.end:
                segment, frames = self._loaded.get(part.sequence) or self._load_sealed(part)
                end = part.end
            else:
                segment, frames, end = view.segment, view.frames, 0
            window = Window(segment)
            count = len(frames.first_indexes)
            at = max(bisect_right(frames.first_indexes, max(first_index, part.first_index), hi=count) - 1, 0)
            for number in range(at, count):
                step_first = frames.first_indexes[number]
                if step_first > min(last_index, part.last_index):
                    break
                if number + 1 < count:
                    step_last = frames.first_indexes[number + 1] - 1
                    size_bytes = frames.offsets[number + 1] - frames.offsets[number]
                else:
                    step_last = part.last_index
                    size_bytes = max(end, self._offset) - frames.offsets[number]
                step_last = min(step_last, part.last_index, view.state.last_entry.index)
                yield window, frames.offsets[number], size_bytes, step_last

    def _step_at(self, window: Window, offset: int) -> tuple[Head, pb.Step]:
        """Return the header and the content of the write record (step) at offset. Raises StorageCorrupt if it is
        damaged."""
        head = window.head_at(offset)
        step = None if head is None else window.step_of(head)
        if head is None or step is None:
            raise window.segment.damaged(offset, "the header of a write record is invalid")
        return head, step

    def _batch(self, window: Window, offset: int, stored: pb.StoredBatch) -> EntryBatch:
        """Read a batch. Raises StorageCorrupt if it is damaged."""
        content = window.read(offset, stored.size_bytes)
        entries = f"the entries {stored.first_index} to {stored.last_index}"
        if len(content) < stored.size_bytes or crc32(content) != stored.checksum:
            raise window.segment.damaged(offset, f"the checksum of {entries} is wrong")
        try:
            batch = decode_batch(content)
        except BadRecord as error:
            raise window.segment.damaged(offset, f"{entries} can't be read: {error}") from None
        expected = (stored.first_index, stored.last_index, stored.term, stored.kind)
        if (batch.first_index, batch.last_index, batch.term, int(batch.kind)) != expected:
            raise window.segment.damaged(offset, f"{entries} do not match the description in their write record")
        return batch

    def _load_sealed(self, part: SegmentRange) -> tuple[Segment, StepIndex]:
        """Open an older segment, which is no longer written to. Return the segment and an index of its write
        records.

        Raises StorageCorrupt, and SegmentReplaced if the segment was deleted meanwhile.
        """
        try:
            segment = when_descriptors_are_free(lambda: open_segment(self.path, part.sequence))
        except FileNotFoundError:
            current = self._view
            if current is None or part.sequence not in current.sequences:
                raise SegmentReplaced from None
            raise self._missing_segment(part) from None
        window, frames = Window(segment), StepIndex()
        offset, previous = HEADER_BYTES, segment.seed
        while offset < part.end:
            head, step = self._step_at(window, offset)
            if head.previous != previous:
                raise segment.damaged(offset, "a write record does not follow the previous one")
            cuts = bool(step.batches and frames.first_indexes)
            cuts = cuts and frames.first_indexes[-1] >= step.batches[0].first_index
            frames = frames.after(step, head, cuts=cuts)
            offset, previous = head.end, head.checksum
        if (offset, previous) != (part.end, part.checksum):
            raise segment.damaged(
                offset, "its last write record does not match the position and checksum stored in a later log file"
            )
        self._keep_open(part.sequence, segment, frames)
        return segment, frames

    def _keep_open(self, sequence: int, segment: Segment, frames: StepIndex) -> None:
        for oldest in list(self._loaded)[: max(0, len(self._loaded) + 1 - LOADED_SEGMENTS_MAX)]:
            self._loaded.pop(oldest, None)
        self._loaded[sequence] = (segment, frames)

    # Opening ---------------------------------------------------------------------------------------------------------

    def _sequences(self) -> list[int]:
        """Return the numbers of the segments in the directory, ascending. Raises StorageForeign."""
        if not os.path.exists(self.path):
            return []
        if not os.path.isdir(self.path):
            raise StorageForeign(f"{self.path} is not a directory: name another path", path=self.path)
        names = os.listdir(self.path)
        sequences = sorted(int(match[1]) for match in map(FILE_NAME.fullmatch, names) if match)
        strangers = [name for name in names if name != LOCK_NAME and not name.endswith(".log.new")]
        if strangers and not sequences:
            raise StorageForeign(
                f"{self.path} holds {strangers[0]!r} but no geraft log: give the log a directory of its own",
                path=self.path,
            )
        return sequences

    def _load_last(self, sequence: int) -> LogView:
        """Read and check the newest segment, check that the older ones exist, and remove a torn last write.

        Returns the view of the loaded store. Raises OSError.
        """
        segment = open_segment(self.path, sequence, writable=True)
        if not os.access(self.path, os.W_OK | os.X_OK):
            raise PermissionError(f"the directory {self.path} can't be written to")
        window = Window(segment)
        last, first_step = self._step_at(window, HEADER_BYTES)
        if not first_step.HasField("state") or last.previous != segment.seed:
            raise segment.damaged(HEADER_BYTES, "its first write record lacks the log's state at the start of the file")
        state = self._decoded_state(segment, first_step.state)
        sealed = (
            SegmentRange(part.sequence, part.first_index, part.last_index, part.end, part.checksum)
            for part in first_step.state.segments
        )
        view = LogView(state, (*sealed, SegmentRange(sequence, state.last_entry.index + 1)), segment, StepIndex())
        while True:
            offset = last.end
            head = window.head_at(offset)
            step = None if head is None else window.step_of(head)
            if head is None or step is None or window.damaged_batch(head, step) is not None:
                break
            if head.previous != last.checksum:
                raise segment.damaged(offset, "a write record does not follow the previous one")
            if step.followed_by:
                gone = os.path.join(self.path, file_name(step.followed_by))
                raise StorageCorrupt(f"{gone} is gone, and with it the end of the log. {RESTORE_ADVICE}", path=gone)
            view = _view_after_step(view, step, head, self._after(segment, view.state, window, head, step))
            last, first_step = head, step
        torn_bytes = self._count_torn_bytes(window, offset, head)
        for part in view.parts[:-1]:
            self._check_sealed(part, segment)
        # All checks are done, and the contents are about to be relied on, so they must be on the disk. After a crash or
        # a failed sync the last step may exist only in the page cache, marked as clean. Writing it again makes the sync
        # write it.
        if torn_bytes:
            log.warning(
                "%s: dropped %d bytes from byte %d on: the last write is incomplete, as after a crash",
                segment.path,
                torn_bytes,
                offset,
            )
            segment.cut_off(offset)
        last_bytes = last.end - last.offset
        padded = window.read(last.offset, last_bytes).ljust(last_bytes, b"\0")  # the file may end within the padding
        write_all(segment.descriptor, [padded], last.offset)
        sync_file(segment.descriptor)
        segment.seal(last)
        self._offset, self._previous, self._closed_by_step = last.end, last.checksum, first_step.closed
        self._begins_at = 0
        return view

    def _count_torn_bytes(self, window: Window, offset: int, head: Head | None) -> int:
        """Return the number of bytes that a torn write has left in the segment from offset on.

        Raises StorageCorrupt if a crash can't explain the damage. Each write record (step) is synced before the next
        one is written. So if another step follows, the step at offset was once complete and has been damaged since.
        """
        used_bytes = window.used_after(offset)
        if used_bytes:
            if window.step_follows(offset):
                raise window.segment.damaged(offset, "a write record before the last one is damaged")
            if not window.step_may_be_torn(offset, head):
                raise window.segment.damaged(offset, "the last write record has damage that a crash can't cause")
        return used_bytes

    def _after(self, segment: Segment, state: StoredState, window: Window, head: Head, step: pb.Step) -> StoredState:
        outlines, position = [], head.batches_offset
        try:
            for stored in step.batches:
                configuration = None
                if stored.kind == EntryKind.CONFIGURATION:
                    configuration = self._batch(window, position, stored).configuration
                outlines.append(StoredBatchInfo(stored.term, stored.first_index, stored.last_index, configuration))
                position += stored.size_bytes
            if outlines and not state.first_index <= outlines[0].first_index <= state.last_entry.index + 1:
                raise BadRecord("the entries of a write record do not continue the log")
            return after_step(state, step, outlines)
        except BadRecord as error:
            raise segment.damaged(head.offset, str(error)) from None

    def _decoded_state(self, segment: Segment, state: pb.State) -> StoredState:
        try:
            return decode_state(state)
        except BadRecord as error:
            raise segment.damaged(HEADER_BYTES, str(error)) from None

    def _check_sealed(self, part: SegmentRange, last: Segment) -> None:
        """Raise StorageError unless the segment exists, belongs to the same log, and is long enough."""
        path = os.path.join(self.path, file_name(part.sequence))
        try:
            segment = open_segment(self.path, part.sequence)
        except FileNotFoundError:
            raise self._missing_segment(part) from None
        if segment.log_id != last.log_id:
            raise StorageForeign(f"{path} belongs to another log than {last.path}. {RESTORE_ADVICE}", path=path)
        size_bytes = os.fstat(segment.descriptor).st_size
        if size_bytes < part.end:
            raise segment.damaged(size_bytes, f"the file ends there and should extend to byte {part.end}")

    def _migrate(self, view: LogView) -> LogView:
        """Migrate the store by starting a segment in the current format. Older segments stay as they are. Raises
        OSError.

        Earlier releases open the newest segment first, so they refuse the store once the new segment has its final
        name. Until then the store is unchanged.
        """
        version = view.segment.version
        view = self._begin_segment(view)
        log.warning("%s had format %d and has %d now: earlier releases refuse it", self.path, version, FORMAT_VERSION)
        return view

    # Errors ----------------------------------------------------------------------------------------------------------

    def _as_storage_error(self, doing: str, error: BaseException) -> BaseException:
        return self._failed(doing, error, advice_for(error)) if isinstance(error, OSError) else error

    def _missing_segment(self, part: SegmentRange) -> StorageCorrupt:
        path = os.path.join(self.path, file_name(part.sequence))
        return StorageCorrupt(
            f"{path} is gone, and with it entries {part.first_index} to {part.last_index}. {RESTORE_ADVICE}", path=path
        )


def _cut_after(bytes_max: int, batches: Iterator[EntryBatch]) -> list[EntryBatch]:
    """Return the batches up to about bytes_max, but at least the first one."""
    selected: list[EntryBatch] = []
    for batch in batches:
        bytes_max -= batch.size_bytes
        if selected and bytes_max < 0:
            break
        selected.append(batch)
    return selected


def _view_after_step(view: LogView, step: pb.Step, head: Head, after: StoredState) -> LogView:
    """Return the view updated for a newly written record (step).

    head: the header of that record.
    after: the state of the store after the write.
    """
    parts, current = view.parts, view.parts[-1]
    cuts = bool(step.batches) and step.batches[0].first_index <= view.state.last_entry.index
    if step.HasField("reset"):
        parts = (replace(current, first_index=after.first_index),)
    elif cuts:
        cut = step.batches[0].first_index
        kept = (part for part in parts[:-1] if part.first_index < cut)
        parts = (
            *(replace(part, last_index=min(part.last_index, cut - 1)) for part in kept),
            replace(current, first_index=min(current.first_index, cut)),
        )
    if after.base != view.state.base and len(parts) > 1:
        parts = (*(part for part in parts[:-1] if part.last_index > after.base.index), parts[-1])
    return LogView(after, parts, view.segment, view.frames.after(step, head, cuts=cuts))
