"""Saver: the loop of a continuous backup. It saves the log of a cluster as segments, on top of full backups.

The files at the URL alone decide where a Saver continues, so it needs no state, and may be killed at any time. It
writes segments only once a full backup or an earlier segment leads up to them. Its feed keeps the log for it within
the limits of feeds, tells the nodes what is saved, and ends an earlier Saver of the cluster.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from threading import Event, Thread

from geraft.backups.claim import Claim
from geraft.backups.location import SEGMENTS_PER_RUN, BackupDirectory, Segment, time_in
from geraft.backups.segments import decode_segment, encode_segment
from geraft.backups.settings import ContinuousBackup
from geraft.client.backups import SEALED
from geraft.client.client import Client
from geraft.core.entries import EntryBatch
from geraft.errors import (
    AccessDenied,
    ConfigError,
    FeatureLevelTooLow,
    FeedTaken,
    GeraftError,
    NothingHappened,
    OutcomeUnknown,
    StorageError,
)
from geraft.feeds.items import FeedPage, FeedRequest
from geraft.feeds.marks import BACKUP_FEED, BACKUP_LEVEL, ERROR_CHARACTERS_MAX
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import decode_batch
from geraft.security.at_rest import keys_in, seal

SEGMENT_SECONDS = 1.0
SEGMENT_BYTES = 8 * 2**20
"""A segment is written once in SEGMENT_SECONDS, and at once when the waiting entries have this size."""
IDLE_SECONDS = 10.0
"""Interval at which the position is written in an idle cluster. Saving that entry shows that the backup still works."""
CHECK_SECONDS = 30.0
"""Interval at which the Saver checks that its full backup and its last segments are still there."""
FULL_INTERVAL = timedelta(days=1)
FULL_AFTER_BYTES = 256 * 2**20
"""A full backup is also due once the segments after the last one have this size, and at least the size of that one."""
FULL_SECONDS = 6 * 3600.0
"""Time limit of a full backup."""
RETRY_SECONDS_MAX = 300.0
"""Longest pause after a failed full backup. The pause doubles, as each attempt costs the leader a snapshot."""


class Saver:
    """Follows the cluster of a client. say, warn: functions that print a line about progress, and about a fault."""

    def __init__(
        self, client: Client, settings: ContinuousBackup, say: Callable[[str], None], warn: Callable[[str], None]
    ) -> None:
        self._client, self._key_file, self._say, self._warn = client, settings.key_file, say, warn
        self._place, self._kept = BackupDirectory(settings.url), timedelta(days=settings.keep_days)
        self._reader = secrets.randbits(63) + 1
        self._generation: int | None = None
        self._saved_index = self._saved_us = 0
        self._marked_at = 0.0
        self._finishing, self._has_finished = Event(), False
        self._error = self._full_error = ""
        self._full_thread: Thread | None = None
        self._full_at = datetime.now(UTC)
        self._bytes_until_full = FULL_AFTER_BYTES
        self._full_retry_at, self._full_retry_seconds = 0.0, SEGMENT_SECONDS

    def finish(self) -> None:
        """Let `run` return once it has saved the entries so far, or has failed to. Any thread."""
        self._finishing.set()

    def run(self) -> None:
        """Save the cluster, and repeat whatever fails. Raises FeedTaken and AccessDenied."""
        claim = None
        while not self._has_finished:
            try:
                claim = claim or self._open()
                self._save_run(claim)
            except (FeedTaken, AccessDenied):
                raise
            except GeraftError as error:
                is_new, self._error = self._error != str(error), str(error)
                if is_new:
                    self._warn(f"the continuous backup waits: {error}")
                if claim and isinstance(error, StorageError | ConfigError):
                    self._mark(is_due=is_new)
                self._has_finished = self._finishing.is_set()
                self._finishing.wait(SEGMENT_SECONDS)

    def _open(self) -> Claim:
        """Take the feed over, and learn the history of the cluster."""
        self._client.wait_for_leader()
        status = self._client.status()
        if status.feature_level < BACKUP_LEVEL or not status.identity:
            raise FeatureLevelTooLow("it needs release 0.4.0 on all members, and no lower feature_level_max")
        error = status.backup_error or ("" if status.backup_age_seconds else "nothing is saved yet")
        mark = pb.FeedMark(name=BACKUP_FEED, reader=self._reader, opens=True, error=error[:ERROR_CHARACTERS_MAX])
        self._client.ask_feed(FeedRequest(mark, of_node=False))
        return Claim(self._place, f"{status.identity}.{self._read(status.last_applied).generation}", self._key_file)

    def _read(self, after: int) -> FeedPage:
        page = self._client.ask_feed(FeedRequest(None, False, after, SEGMENT_BYTES, whole=True))
        if self._generation not in (None, page.generation):
            raise FeedTaken("the cluster was restored or recovered: start the continuous backup again")
        self._generation = page.generation
        return page

    def _mark(self, *, is_due: bool) -> bool:
        """Write the position and the error to the cluster if they are due; return whether they were."""
        if is_due := is_due or time.monotonic() >= self._marked_at + IDLE_SECONDS:
            self._marked_at = time.monotonic()
            mark = pb.FeedMark(name=BACKUP_FEED, reader=self._reader, index=self._saved_index, wall_us=self._saved_us)
            mark.error = (self._error or self._full_error)[:ERROR_CHARACTERS_MAX].encode(errors="replace").decode()
            with suppress(NothingHappened, OutcomeUnknown):  # the next mark replaces it
                self._client.ask_feed(FeedRequest(mark, of_node=False, wait_seconds=SEGMENT_SECONDS))
        return is_due

    # Segments

    def _save_run(self, claim: Claim) -> None:
        after = self._find_end(claim)
        after = self._save_first_full() if after is None else after
        run, count, has_marked, check_at = after + 1, 0, False, time.monotonic() + CHECK_SECONDS
        while count < SEGMENTS_PER_RUN:
            began_at, is_last = time.monotonic(), self._finishing.is_set()
            batches = self._gather(after)
            if batches is None:
                return
            if began_at > check_at:
                claim.check_free()
                if not claim.find_full_backup() or len(self._place.segments(claim.history, run)) != count:
                    return
                check_at = began_at + CHECK_SECONDS
            is_news = False
            if batches:
                last = decode_batch(batches[-1])
                at = _time_of(last)
                data = encode_segment(batches, claim.history, after + 1, self._key_file)
                self._place.put_segment(claim.history, run, after + 1, last.last_index, at, data)
                is_news = not (has_marked and count) or last.last_index > after + 1  # else the entry is the mark
                if self._error:
                    self._warn("the continuous backup works again")
                after, count, self._error = last.last_index, count + 1, ""
                self._saved_index, self._saved_us = after, last.time.wall_us
                self._start_full_if_due(at, len(data))
            has_marked = self._mark(is_due=is_news) or (has_marked and not batches)
            if sum(map(len, batches)) < SEGMENT_BYTES:
                if is_last:
                    self._has_finished = True
                    return
                self._finishing.wait(max(began_at + SEGMENT_SECONDS - time.monotonic(), 0.0))

    def _find_end(self, claim: Claim) -> int | None:
        """Return the last entry that the files lead up to; None if a full backup is needed. Raises ConfigError."""
        claim.check_free()
        last = self._place.last_segment(claim.history)
        if last is None:
            return None
        full = claim.find_full_backup()
        if gap := self._find_gap(claim, last) or ("" if full else "its full backup is gone, or has another key"):
            if not self._full_error:  # else this is a further attempt
                self._warn(f"the continuous backup has a gap, and starts from a new full backup: {gap}")
            return None
        self._full_at = time_in(full)
        return last.last_index

    def _find_gap(self, claim: Claim, last: Segment) -> str:
        """Return why the log can't follow the segment; "" if it can. Raises ConfigError if it contradicts it."""
        page = self._read(last.last_index - 1)
        if page.compacted is not None:
            if self._read(last.last_index).compacted is not None:
                return f"the log no longer has entry {last.last_index + 1}"
        elif not page.batches or _time_of(decode_batch(page.batches[0])) != last.at:
            raise ConfigError(
                f"the cluster lacks entry {last.last_index} of {self._place.url}. If its directories are older copies,"
                " restore that backup, or choose another URL"
            )
        run = self._place.segments(claim.history, last.run)
        if [one.first_index for one in run] != [last.run, *(one.last_index + 1 for one in run[:-1])]:
            return f"segments before entry {last.first_index} are missing"
        stored = self._place.read(last)
        try:
            decode_segment(stored, claim.history, last.first_index, self._key_file)
        except StorageError as error:
            return str(error)
        return ""

    def _gather(self, after: int) -> list[bytes] | None:
        """Return the applied entries that follow, as encoded batches; None if the log has lost them."""
        page = self._read(after)
        batches, upto = list(page.batches), page.upto
        while page.batches and sum(map(len, batches)) < SEGMENT_BYTES:
            if (after := decode_batch(batches[-1]).last_index) >= upto:
                break
            page = self._read(after)
            batches += page.batches
        return None if page.compacted is not None and not batches else batches

    # Full backups

    def _save_first_full(self) -> int:
        """Save the full backup from which the next run starts, and return its last entry. Raises StorageError."""
        if self._full_thread is not None:
            self._full_thread.join()
        index = self._save_full() if time.monotonic() >= self._full_retry_at else None
        if index is None:
            raise StorageError(self._full_error)
        return index

    def _start_full_if_due(self, now: datetime, size_bytes: int) -> None:
        self._bytes_until_full -= size_bytes
        is_due = self._bytes_until_full <= 0 or now - self._full_at >= min(FULL_INTERVAL, self._kept / 2)
        is_running = self._full_thread is not None and self._full_thread.is_alive()
        if (is_due or self._full_error) and not is_running and time.monotonic() >= self._full_retry_at:
            self._full_thread = Thread(target=self._save_full, name="geraft full backup", daemon=True)
            self._full_thread.start()

    def _save_full(self) -> int | None:
        """Save a full backup, and delete what has expired. Return the backup's last entry; None after an error."""
        index = None
        try:
            self._place.delete_unfinished()
            made = self._client.backup(timeout_seconds=FULL_SECONDS)
            pieces = seal(made.pieces, keys_in(self._key_file), SEALED) if self._key_file else made.pieces
            url = self._place.put(pieces, made.written_at, made.last_index)
            self._say(f"{url}: the state after entry {made.last_index}, {made.size_bytes} bytes")
            self._full_at, self._bytes_until_full = made.written_at, max(FULL_AFTER_BYTES, made.size_bytes)
            index, self._full_error, self._full_retry_seconds = made.last_index, "", SEGMENT_SECONDS
            self._place.expire(made.written_at, self._kept)
        except GeraftError as error:
            self._warn(f"{'a full backup has failed' if index is None else 'old backups stay'}: {error}")
            if index is None:
                self._full_error = f"the last full backup has failed: {error}"
                self._full_retry_at = time.monotonic() + self._full_retry_seconds
                self._full_retry_seconds = min(2 * self._full_retry_seconds, RETRY_SECONDS_MAX)
        return index


def _time_of(batch: EntryBatch) -> datetime:
    return datetime.fromtimestamp(0, UTC) + timedelta(microseconds=batch.time.wall_us)
