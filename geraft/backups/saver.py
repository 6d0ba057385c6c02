"""Saver: the loop of a continuous backup. It saves the log of a cluster as segments, on top of full backups.

The files at the URL alone decide where a Saver continues, so it needs no state, and may be killed at any time. It
writes segments only once a full backup or an earlier segment leads up to them. Its feed keeps the log for it within
the limits of feeds, tells the nodes what is saved, and ends an earlier Saver of the cluster.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from itertools import chain
from threading import Event, Thread

from geraft.backups.claim import Claim, head_in
from geraft.backups.joints import Stamp
from geraft.backups.location import SEGMENTS_PER_RUN, BackupDirectory, Segment, index_in, time_in
from geraft.backups.retention import Retention
from geraft.backups.segments import decode_segment, encode_joint, encode_segment
from geraft.backups.settings import ContinuousBackup
from geraft.client.backups import SEALED
from geraft.client.client import Client
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import (
    AccessDenied,
    ConfigError,
    FeedTaken,
    GeraftError,
    NoLeader,
    NothingHappened,
    OutcomeUnknown,
    StorageError,
)
from geraft.feeds.items import FeedPage, FeedRequest
from geraft.feeds.marks import BACKUP_FEED, ERROR_CHARACTERS_MAX
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import decode_batch
from geraft.security.at_rest import keys_in, seal

POLL_SECONDS = 1.0
"""Interval at which the Saver asks an idle or absent cluster. That costs no request to the bucket."""
SEGMENT_BYTES = 8 * 2**20
"""A segment of this size is followed by the next one at once."""
IDLE_SECONDS = 40.0
"""Interval at which the position is written in an idle cluster. Saving that entry shows that the backup still works,
both to `status --check` and to a restored copy. So it is below BACKUP_SECONDS_MAX and claim.QUIET."""
CHECK_SEGMENTS = 30
CHECK_SECONDS = 600.0
"""After so many segments or seconds, and at its end, the Saver checks that its full backup and its last segments are
still there."""
FULL_INTERVAL = timedelta(days=1)
FULL_AFTER_BYTES = 256 * 2**20
"""A full backup is also due once the segments after the last one have this size, and at least the size of that one."""
FULL_AFTER_RUNS = 10
RUN_BYTES = 4096 * SEGMENTS_PER_RUN
"""A restore takes its time for each segment, however small. So a full backup is also due after FULL_AFTER_RUNS runs,
and at least one run for each RUN_BYTES of the last one. That is about the least space which a run takes on a disk."""
FULL_SECONDS = 6 * 3600.0
"""Time limit for the snapshot of a full backup. Its upload has none."""
RETRY_SECONDS_MAX = 300.0
FULL_RETRY_SECONDS_MAX = 3600.0
"""Longest pauses after an error, and after a failed full backup beside which the segments continue."""


class Backoff:
    """The pause after an error is a quarter of the time for which the attempts have failed, up to seconds_max.

    So a lasting error costs few requests, and a short outage delays the backup little longer than it lasts.
    """

    def __init__(self, seconds_max: float) -> None:
        self._seconds_max = seconds_max
        self.reset()

    def reset(self) -> None:
        self._failing_since = 0.0
        self._retry_at = 0.0

    def add_failure(self) -> None:
        now = time.monotonic()
        self._failing_since = self._failing_since or now
        self._retry_at = now + min((now - self._failing_since) / 4, self._seconds_max)

    def is_over(self) -> bool:
        return time.monotonic() >= self._retry_at


class Saver:
    """Follows the cluster of a client.

    say, warn: functions that print a line about progress, and about a fault.
    is_watched: whether the nodes know of this backup, and report it themselves if its first file takes too long.
    """

    def __init__(
        self,
        client: Client,
        settings: ContinuousBackup,
        say: Callable[[str], None],
        warn: Callable[[str], None],
        *,
        is_watched: bool = False,
    ) -> None:
        self._client, self._key_file, self._say, self._warn = client, settings.key_file, say, warn
        self._place, self._kept = BackupDirectory(settings.url), timedelta(days=settings.keep_days)
        self._error_until_saved = "" if is_watched else "nothing is saved yet"
        self._segment_seconds = settings.segment_seconds
        self._poll_seconds = min(POLL_SECONDS, settings.segment_seconds)
        self._reader = secrets.randbits(63) + 1
        self._generation: int | None = None
        self._saved_index = self._saved_us = 0
        self._marked = pb.FeedMark()
        """The last position that the cluster has acknowledged."""
        self._marked_at = 0.0
        self._finishing, self._has_finished = Event(), False
        self._error = self._full_error = ""
        """The errors that the cluster shows in its status."""
        self._warned = ""
        self._full_thread: Thread | None = None
        self._full_at = datetime.now(UTC)
        self._full_level = 0
        """The feature level of the last full backup. A restore is to need no entry of an earlier level."""
        self._full_index = 0
        self._asked_term = 0
        """The term for whose leader the saver knows _edited_index. A restore is to need no entry up to that index."""
        self._edited_index = 0
        self._bytes_until_full = FULL_AFTER_BYTES
        self._backoff = Backoff(RETRY_SECONDS_MAX)
        self._full_backoff = Backoff(FULL_RETRY_SECONDS_MAX)

    def finish(self) -> None:
        """Let `run` return once it has saved the entries so far, or has failed to. Any thread."""
        self._finishing.set()

    def run(self) -> None:
        """Save the cluster, and repeat whatever fails. Raises FeedTaken and AccessDenied."""
        claim = None
        while not self._has_finished:
            is_cluster_up = False
            try:
                claim = claim or self._open()
                self._read(self._saved_index, bytes_max=1)  # While the cluster is away, the bucket gets no requests.
                is_cluster_up = True
                self._save_run(claim)
            except FeedTaken, AccessDenied:
                raise
            except GeraftError as error:
                if self._warned != str(error):
                    self._warned = str(error)
                    self._warn(f"the continuous backup waits: {error}")
                self._has_finished = self._finishing.is_set()
                if is_cluster_up:
                    self._back_off(error)
                else:
                    self._finishing.wait(self._poll_seconds)

    def _back_off(self, error: GeraftError) -> None:
        """Report an error of the URL to the cluster, and block until the next attempt is due."""
        if isinstance(error, StorageError | ConfigError):
            self._error = str(error)
        self._backoff.add_failure()
        while True:
            self._mark()
            if self._finishing.wait(self._poll_seconds) or self._backoff.is_over():
                return

    def _open(self) -> Claim:
        """Take the feed over, and learn the history of the cluster."""
        self._client.wait_for_leader()
        status = self._client.status()
        if not status.identity:
            raise NoLeader("the cluster's first leader has not given it an identity yet")
        self._error = status.backup_error or ("" if status.backup_age_seconds else self._error_until_saved)
        mark = pb.FeedMark(name=BACKUP_FEED, reader=self._reader, opens=True, error=self._error[:ERROR_CHARACTERS_MAX])
        self._client.ask_feed(FeedRequest(mark, of_node=False))
        return Claim(self._place, f"{status.identity}.{self._read(status.last_applied).generation}", self._key_file)

    def _read(self, after: int, bytes_max: int = SEGMENT_BYTES) -> FeedPage:
        page = self._client.ask_feed(FeedRequest(None, False, after, bytes_max, whole=True))
        if self._generation not in (None, page.generation):
            raise FeedTaken("the cluster was restored or recovered: start the continuous backup again")
        self._generation = page.generation
        return page

    def _mark(self, *, is_due: bool = False) -> None:
        """Write the position and the error to the cluster if they have changed, and after IDLE_SECONDS."""
        mark = pb.FeedMark(name=BACKUP_FEED, reader=self._reader, index=self._saved_index, wall_us=self._saved_us)
        mark.error = (self._error or self._full_error)[:ERROR_CHARACTERS_MAX].encode(errors="replace").decode()
        if is_due or mark != self._marked or time.monotonic() >= self._marked_at + IDLE_SECONDS:
            # Each position is written once. A cluster that was reset since must not get that of entries which it lacks.
            is_repeated = (mark.index, mark.wall_us) == (self._marked.index, self._marked.wall_us)
            sent = pb.FeedMark(name=BACKUP_FEED, reader=self._reader, error=mark.error) if is_repeated else mark
            with suppress(NothingHappened, OutcomeUnknown):  # the next call repeats it
                self._client.ask_feed(FeedRequest(sent, of_node=False, wait_seconds=POLL_SECONDS))
                self._marked = mark
                self._marked_at = time.monotonic()

    def _ask_position(self) -> int:
        """Return the last entry that is saved according to the cluster."""
        mark = pb.FeedMark(name=BACKUP_FEED, reader=self._reader, error=self._marked.error)
        answer = self._client.ask_feed(FeedRequest(mark, of_node=False)).mark
        return 0 if answer is None else answer.index

    def _lacks(self, stamp: Stamp) -> bool:
        """Return whether the log has another entry at this index, or ends before it. A compacted log shows neither."""
        page = self._read(stamp.entry.index - 1, bytes_max=1)
        found = Stamp.find(stamp.entry.index, map(decode_batch, page.batches))
        return page.compacted is None and (found is None or not found.matches(stamp))

    # Segments

    def _save_run(self, claim: Claim) -> None:
        claim.check_key()
        after = self._find_end(claim)
        after = self._save_first_full() if after is None else after
        run = after.entry.index + 1
        count = 0
        checked_at = time.monotonic()
        began_while_finishing = self._finishing.is_set()
        self._mark(is_due=True)  # This entry gives the run its first segment at once, which ends an earlier error.
        while count < SEGMENTS_PER_RUN:
            self._wait_for_entries(after.entry.index)
            next_at = time.monotonic() + self._segment_seconds
            is_last = self._finishing.is_set()
            if self._segment_seconds > POLL_SECONDS and not is_last:
                self._mark(is_due=True)  # The age of the backup is that of its last entry, so that must be a new one.
            batches = self._gather(after)
            if batches is None:
                if count == 0 and self._lacks(after):  # Without a pause, one full backup might follow the other.
                    raise StorageError(f"the log does not continue entry {after.entry.index} of {self._place.url}")
                return
            if count > 0 and (count % CHECK_SEGMENTS == 0 or time.monotonic() >= checked_at + CHECK_SECONDS):
                if not self._is_intact(claim, run, count):
                    return
                checked_at = time.monotonic()
            if batches:
                after = self._save_segment(claim, run, after, batches)
                count += 1
            if sum(map(len, batches)) < SEGMENT_BYTES:
                if is_last:
                    self._has_finished = began_while_finishing or self._is_intact(claim, run, count)
                    return
                self._finishing.wait(max(next_at - time.monotonic(), 0.0))

    def _wait_for_entries(self, after: int) -> None:
        """Block until there is more to save than the one entry that holds the position `after`, or until finish()."""
        while True:
            self._mark()
            page = self._read(after, bytes_max=1)
            own_entries = 1 if self._marked.index == after else 0
            has_news = page.upto > after + own_entries or page.compacted is not None
            if has_news or self._finishing.wait(self._poll_seconds):
                return

    def _save_segment(self, claim: Claim, run: int, after: Stamp, batches: list[bytes]) -> Stamp:
        """Upload the entries, report that to the cluster, and return the last entry."""
        first_index, last = after.entry.index + 1, Stamp.of_batch(decode_batch(batches[-1]))
        data = encode_segment([encode_joint(after), *batches], claim.history, first_index, self._key_file)
        self._place.put_segment(claim.history, run, first_index, last.entry.index, last.at, data)
        if self._warned:
            self._warn("the continuous backup works again")
        self._error = self._warned = ""
        self._backoff.reset()
        self._saved_index = last.entry.index
        self._saved_us = last.time.wall_us
        if self._asked_term != last.entry.term:  # A deploy restarts the leader.
            self._edited_index = max(self._edited_index, self._client.status().edited_index)
            self._asked_term = last.entry.term
        self._start_full_if_due(last.at, len(data))
        self._mark()
        return last

    def _is_intact(self, claim: Claim, run: int, count: int) -> bool:
        """Return whether the full backup and the segments of the run are still there. Raises ConfigError."""
        claim.check_free()
        return bool(claim.find_full_backup()) and len(self._place.segments(claim.history, run)) == count

    def _find_end(self, claim: Claim) -> Stamp | None:
        """Return the last entry that the files lead up to; None if a full backup is needed. Raises ConfigError."""
        claim.check_free()
        last = self._place.last_segment(claim.history)
        if last is None:
            return None
        full = claim.find_full_backup()
        head = claim.head_of(full) if full else None
        gap = self._find_gap(claim, last)
        end = None if gap else self._read_end(claim, last)
        if end is None or head is None:
            gap = gap or f"{last.path if end is None else 'its full backup'} is gone or damaged, or has another key"
            if not self._full_error:  # else this is a further attempt
                self._warn(f"the continuous backup has a gap, and starts from a new full backup: {gap}")
            return None
        self._full_at, self._full_level = time_in(full), pb.SessionTable.FromString(head.sessions).feature_level
        self._full_index = index_in(full)
        later_runs = sum(run > index_in(full) for run in self._place.runs(claim.history))
        if later_runs >= FULL_AFTER_RUNS and later_runs * RUN_BYTES >= self._place.size_of(full):
            self._bytes_until_full = 0
        if self._lacks(Stamp.of_backup(head)):  # A restore would refuse to join this backup to the next segments.
            self._bytes_until_full = 0
        return end

    def _find_gap(self, claim: Claim, last: Segment) -> str:
        """Return why the log can't follow the segment; "" if it can. Raises ConfigError if it contradicts its name."""
        page = self._read(last.last_index - 1, bytes_max=1)
        if page.compacted is not None:
            if self._read(last.last_index, bytes_max=1).compacted is not None:
                return f"the log no longer has entry {last.last_index + 1}"
            if self._ask_position() != last.last_index:  # Only the position shows that this log had the saved entry.
                return f"the log no longer has entry {last.last_index}"
        elif not page.batches or Stamp.of_batch(decode_batch(page.batches[0])).at != last.at:
            raise self._contradiction(last)
        run = self._place.segments(claim.history, last.run)
        if [one.first_index for one in run] != [last.run, *(one.last_index + 1 for one in run[:-1])]:
            return f"segments before entry {last.first_index} are missing"
        return ""

    def _read_end(self, claim: Claim, last: Segment) -> Stamp | None:
        """Return the segment's last entry; None if it can't be decoded. Raises ConfigError if the log has another."""
        stored = self._place.read(last)
        try:
            end = Stamp.find(last.last_index, decode_segment(stored, claim.history, last.first_index, self._key_file))
        except StorageError:
            return None
        if end is not None and self._lacks(end):
            raise self._contradiction(last)
        return end

    def _contradiction(self, last: Segment) -> ConfigError:
        return ConfigError(
            f"the cluster lacks entry {last.last_index} of {self._place.url}. If its directories are older copies,"
            " restore that backup, or choose another URL"
        )

    def _gather(self, after: Stamp) -> list[bytes] | None:
        """Return the applied entries that follow, as encoded batches; None if the log does not continue that entry."""
        batches: list[bytes] = []
        page = self._read(after.entry.index)
        upto = page.upto
        while page.batches:
            if self._lacks(after):  # The client repeats its requests, so a reset of the cluster may cause no error.
                return None
            batches += page.batches
            after = Stamp.of_batch(decode_batch(batches[-1]))
            if after.entry.index >= upto or sum(map(len, batches)) >= SEGMENT_BYTES:
                break
            page = self._read(after.entry.index)
        return None if page.compacted is not None and not batches else batches

    # Full backups

    def _save_first_full(self) -> Stamp:
        """Save the full backup from which the next run starts, and return its last entry. Raises StorageError."""
        if self._full_thread is not None:
            self._full_thread.join()
        last = self._save_full()
        if last is None:
            raise StorageError(self._full_error)
        return last

    def _start_full_if_due(self, now: datetime, size_bytes: int) -> None:
        self._bytes_until_full -= size_bytes
        is_due = self._bytes_until_full <= 0 or now - self._full_at >= min(FULL_INTERVAL, self._kept / 2)
        is_due |= self._full_level < FEATURE_LEVEL and self._full_level < self._client.status().feature_level
        is_due |= self._full_index < self._edited_index
        is_running = self._full_thread is not None and self._full_thread.is_alive()
        if (is_due or self._full_error) and not is_running and self._full_backoff.is_over():
            self._full_thread = Thread(target=self._save_full, name="geraft full backup", daemon=True)
            self._full_thread.start()

    def _save_full(self) -> Stamp | None:
        """Save a full backup, and delete what has expired. Return the backup's last entry; None after an error."""
        with suppress(StorageError):  # The key may lack the right to delete, which the expiry reports.
            self._place.delete_unfinished()
        try:
            Claim(self._place, "", self._key_file).check_key()
            made = self._client.backup(timeout_seconds=FULL_SECONDS)
            with closing(made.pieces):
                start = next(made.pieces)  # Only a generator that has started cleans up.
                plain = chain([start], made.pieces)
                pieces = seal(plain, keys_in(self._key_file), SEALED) if self._key_file else plain
                url = self._place.put(pieces, made.written_at, made.last_index)
        except GeraftError as error:
            self._warn(f"a full backup has failed: {error}")
            self._full_error = f"the last full backup has failed: {error}"
            self._full_backoff.add_failure()
            return None
        self._say(f"{url}: the state after entry {made.last_index}, {made.size_bytes} bytes")
        self._full_at, self._full_index = made.written_at, made.last_index
        self._bytes_until_full = max(FULL_AFTER_BYTES, made.size_bytes)
        self._full_error = ""
        self._full_backoff.reset()
        head = head_in([start])
        assert head is not None, "the client has encoded it"
        self._full_level = pb.SessionTable.FromString(head.sessions).feature_level
        retention = Retention(self._place, head, self._key_file)
        try:
            retention.expire(self._kept)
        except StorageError as error:
            self._warn(f"old backups stay: {error}")
        if spared := retention.describe_spared():
            self._warn(f"old backups stay: {spared}")
        return Stamp.of_backup(head)
