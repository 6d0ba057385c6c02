"""Verifies the files of the retained period, and finds the periods that a restore can reach with them.

A Saver may add and delete files meanwhile. It writes a full backup before the run that starts from it, so the runs are
listed first. It deletes a full backup before the segments that depend on it, so a fault in segments counts only if an
earlier full backup still exists at the end.

Memory holds the listing of one run and one group of segments, as in a restore.
"""

from __future__ import annotations

import tempfile
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from geraft.admin.command import Failed
from geraft.backups.joints import Stamp
from geraft.backups.location import BackupDirectory, Segment, history_of, time_in
from geraft.backups.segments import decode_segment
from geraft.cli.backup_files import read_verified_head
from geraft.cli.progress import counted, progress_bar
from geraft.cli.saved_log import FETCHES, in_groups
from geraft.client.backups import SEALED
from geraft.common.platform import release_large_blocks
from geraft.core.entries import EntryBatch
from geraft.errors import StorageError
from geraft.security import at_rest

UNREADABLE_MAX = 20
"""Number of segments that may fail to be read before the storage counts as unreachable. Each failure may take long."""
NOT_ENCRYPTED = "it is not encrypted, although earlier files are"


class Period(NamedTuple):
    """Each moment from `first` to `last` can be restored. They are equal for a full backup without segments."""

    first: datetime
    last: datetime
    history: str


@dataclass
class VerifiedFiles:
    """The counts and the size are those of the intact files.

    encrypted_from: the time of the first encrypted full backup, if unencrypted ones precede it.
    """

    full_backups: int = 0
    segments: int = 0
    size_bytes: int = 0
    is_continuous: bool = False
    encrypted_from: datetime | None = None
    periods: list[Period] = field(default_factory=list)
    faults: list[str] = field(default_factory=list)


class _Full(NamedTuple):
    """An intact full backup."""

    name: str
    history: str
    stamp: Stamp
    is_encrypted: bool

    @property
    def last_index(self) -> int:
        return self.stamp.entry.index


@dataclass
class _Stretch:
    """Intact segments that continue each other."""

    first_index: int
    last: Stamp
    is_encrypted: bool


@dataclass
class _Loss:
    """Entries up to `last_index` that were saved, but can't be restored. more: the further files with such a fault."""

    message: str
    last_index: int
    more: int = 0

    def __str__(self) -> str:
        return f"{self.message} (the next {self.more} segments have faults too)" if self.more else self.message


def verify_files(place: BackupDirectory, key_file: str, kept: timedelta | None) -> VerifiedFiles:
    """Read every file that a moment within `kept` needs, or any moment if that is None. Raises StorageFailed."""
    release_large_blocks()
    runs = {history: place.runs(history) for history in place.histories()}
    names = _retained(place.names(datetime.now(UTC)), kept)
    found = VerifiedFiles(is_continuous=bool(runs))
    fulls, errors = [], {}
    for number, name in enumerate(names, 1):
        try:
            fulls.append(_verify_full(place, name, key_file, f"full backup {number} of {len(names)}", found))
        except (Failed, StorageError) as error:
            errors[name] = f"{name}: {error}"
    encrypted_from = next((one.stamp.at for one in fulls if one.is_encrypted), None)
    logs = {}
    for history in dict.fromkeys(one.history for one in fulls):
        own = [one for one in fulls if one.history == history]
        logs[history] = _SegmentCheck(place, history, key_file, own, encrypted_from, found)
        logs[history].follow(runs.get(history, []))

    remaining = set(place.names(datetime.now(UTC)))
    found.faults += [error for name, error in errors.items() if name in remaining]
    for full in fulls:
        if full.name in remaining and encrypted_from is not None and not full.is_encrypted:
            if full.stamp.at > encrypted_from:
                found.faults.append(f"{full.name}: {NOT_ENCRYPTED}")
            else:
                found.encrypted_from = encrypted_from
    for history, log in logs.items():
        if bases := [one for one in fulls if one.history == history and one.name in remaining]:
            first_index = min(one.last_index for one in bases) + 1
            found.faults += [str(loss) for loss in log.losses if loss.last_index >= first_index]
            found.periods += map(log.period_after, bases)
    return found


def _retained(names: list[str], kept: timedelta | None) -> list[str]:
    """Leave out the full backups that have expired, but that a Saver has not deleted."""
    if kept is None or not names:
        return names
    old = [at for at, name in enumerate(names) if time_in(name) <= time_in(names[-1]) - kept]
    return names[max(old, default=0) :]


def _verify_full(place: BackupDirectory, name: str, key_file: str, stage: str, found: VerifiedFiles) -> _Full:
    """Raises Failed and StorageError."""
    size_bytes = place.size_of(name)
    with tempfile.NamedTemporaryFile() as plain:
        with closing(place.read_in_pieces(name)) as stored, progress_bar(stage, size_bytes) as show:
            start = next(stored, b"")
            pieces: Iterator[bytes] = counted(chain([start], stored), show)
            if is_encrypted := start.startswith(at_rest.MAGIC):
                if not key_file:
                    raise Failed("it is encrypted, and no key was given")
                pieces = at_rest.unseal(pieces, at_rest.keys_in(key_file), SEALED)
            plain.writelines(pieces)
        plain.flush()
        try:
            head = read_verified_head(Path(plain.name))
        except Failed as error:
            raise Failed(str(error).replace(plain.name, "it")) from None
    found.full_backups += 1
    found.size_bytes += size_bytes
    return _Full(name, history_of(head), Stamp.of_backup(head), is_encrypted)


class _SegmentCheck:
    """Reads the segments of one history that follow its oldest full backup.

    encrypted_from: the time after which each file must be encrypted; None if no full backup is.
    """

    def __init__(
        self,
        place: BackupDirectory,
        history: str,
        key_file: str,
        fulls: list[_Full],
        encrypted_from: datetime | None,
        found: VerifiedFiles,
    ) -> None:
        self._place = place
        self._history = history
        self._key_file = key_file
        self._fulls = fulls
        self._encrypted_from = encrypted_from
        self._found = found
        self._begin_index = min(one.last_index for one in fulls)
        self._listed_index = self._begin_index
        """The last entry in the names of the segments so far."""
        self._stretches: list[_Stretch] = []
        self._contradicted: set[str] = set()
        """The full backups whose last entry differs from that entry in the segments."""
        self._follows_fault = False
        self._unreadable_count = 0
        self.losses: list[_Loss] = []

    def follow(self, runs: list[int]) -> None:
        start = max((run for run in runs if run <= self._begin_index + 1), default=0)
        if not (runs := [run for run in runs if run >= start]):
            return
        last = self._place.last_segment(self._history)
        with progress_bar("verifying segments", max(last.last_index - self._begin_index, 0) if last else 0) as show:
            for run in runs:
                listed = self._place.segments(self._history, run)
                for group in in_groups(one for one in listed if one.last_index > self._begin_index):
                    self._check_group(group)
                    show(self._listed_index - self._begin_index)

    def period_after(self, full: _Full) -> Period:
        """Return the moments that a restore reaches from this full backup."""
        first = full.stamp.at
        for stretch in self._stretches:
            continues = stretch.first_index <= full.last_index + 1 <= stretch.last.entry.index
            if continues and stretch.is_encrypted == full.is_encrypted and full.name not in self._contradicted:
                return Period(first, max(first, stretch.last.at), full.history)
        return Period(first, first, full.history)

    def _check_group(self, group: list[Segment]) -> None:
        threads = ThreadPoolExecutor(FETCHES)
        try:
            reads = deque(threads.submit(self._place.read, segment) for segment in group)
            listed: list[Segment] | None = None
            for segment in group:
                self._check_name(segment)
                try:
                    stored = reads.popleft().result()
                except StorageError as error:
                    listed = self._place.segments(self._history, segment.run) if listed is None else listed
                    self._unreadable_count += segment in listed
                    if self._unreadable_count > UNREADABLE_MAX:
                        raise
                    self._add_faulty(segment, str(error) if segment in listed else "it is missing")
                else:
                    self._check_content(segment, stored)
        finally:
            threads.shutdown(cancel_futures=True)

    def _check_name(self, segment: Segment) -> None:
        """A segment must follow another one. Only a Saver that starts from a full backup leaves entries out."""
        before = segment.first_index - 1
        is_new_start = segment.first_index == segment.run and any(one.last_index == before for one in self._fulls)
        if before > self._listed_index and not is_new_start:
            message = f"entries {self._listed_index + 1} to {before} are missing before {segment.path}"
            self.losses.append(_Loss(message, before))
            self._follows_fault = False
        self._listed_index = max(self._listed_index, segment.last_index)

    def _check_content(self, segment: Segment, stored: bytes) -> None:
        is_encrypted = stored.startswith(at_rest.MAGIC)
        try:
            saved = decode_segment(stored, self._history, segment.first_index, self._key_file if is_encrypted else "")
        except StorageError as error:
            return self._add_faulty(segment, str(error))
        if not saved or saved[-1].last_index != segment.last_index:
            return self._add_faulty(segment, "it has other entries than its name says")
        if not is_encrypted and self._encrypted_from is not None and segment.at > self._encrypted_from:
            return self._add_faulty(segment, NOT_ENCRYPTED)
        self._found.segments += 1
        self._found.size_bytes += len(stored)
        self._follows_fault = False
        self._join(segment, saved, is_encrypted=is_encrypted)

    def _add_faulty(self, segment: Segment, reason: str) -> None:
        if self._follows_fault:  # A missing key makes thousands of segments in a row fail.
            self.losses[-1].more += 1
            self.losses[-1].last_index = max(self.losses[-1].last_index, segment.last_index)
        else:
            self.losses.append(_Loss(f"{segment.path}: {reason}", segment.last_index))
        self._follows_fault = True

    def _join(self, segment: Segment, saved: list[EntryBatch], *, is_encrypted: bool) -> None:
        """Add the segment to its stretch, and compare it with the files that it continues."""
        for full in self._fulls:
            continues = segment.first_index <= full.last_index + 1 <= segment.last_index
            if continues and full.name not in self._contradicted and not _is_joined(full.stamp, saved):
                self._contradicted.add(full.name)
                self._add_contradiction(segment, full.name, full.stamp)
        last = Stamp.of_batch(saved[-1])
        stretch = self._stretches[-1] if self._stretches else None
        if stretch and stretch.is_encrypted == is_encrypted and segment.first_index <= stretch.last.entry.index + 1:
            if segment.last_index <= stretch.last.entry.index:  # Two Savers have saved these entries.
                return
            if _is_joined(stretch.last, saved):
                stretch.last = last
                return
            self._add_contradiction(segment, "the segment before it", stretch.last)
        self._stretches.append(_Stretch(segment.first_index, last, is_encrypted))

    def _add_contradiction(self, segment: Segment, other: str, end: Stamp) -> None:
        message = f"{segment.path} and {other} hold two histories, which differ in entry {end.entry.index}"
        self.losses.append(_Loss(message, end.entry.index + 1))


def _is_joined(end: Stamp, saved: list[EntryBatch]) -> bool:
    """Return whether the batches continue a file with this last entry. Releases up to 0.6.0 wrote no joint."""
    joint = Stamp.find(end.entry.index, saved)
    return joint.matches(end) if joint else end.may_precede(Stamp.of_batch(saved[0]))
