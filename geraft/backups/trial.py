"""The trial by which a machine shows that it could continue the backup: it reads a segment that is reported as saved.

One read covers the place, the packages, the credentials and the key. It needs only the permissions of a restore.
"""

from __future__ import annotations

import time
from typing import NamedTuple

from geraft.backups.location import BackupDirectory, Segment
from geraft.backups.segments import decode_segment
from geraft.backups.settings import ContinuousBackup
from geraft.errors import ConfigError, GeraftError, StorageFailed
from geraft.security import at_rest

RUNS_MAX = 4
"""The number of runs in which a segment is sought. It is in the last one, unless a deposed leader has begun another."""
PAUSE_SECONDS = 0.5
UNREACHABLE_SECONDS = 10.0
"""Time for which a trial is repeated if the place can't be read. After any other failure it is repeated once."""


class SavedEntry(NamedTuple):
    """The last entry that is saved according to the cluster. Its index is 0 if nothing is saved yet."""

    history: str
    entry_index: int


def why_trial_fails(settings: ContinuousBackup, saved: SavedEntry) -> str:
    """Return why the segment of this entry can't be read with the settings; "" if it can."""
    began_at, has_failed = time.monotonic(), False
    while True:
        try:
            _read_segment(settings, saved)
        except GeraftError as error:
            is_unreachable = type(error) is StorageFailed
            if has_failed and (not is_unreachable or time.monotonic() >= began_at + UNREACHABLE_SECONDS):
                return str(error)
        else:
            return ""
        has_failed = True
        time.sleep(PAUSE_SECONDS)


def _read_segment(settings: ContinuousBackup, saved: SavedEntry) -> None:
    settings.check()
    place = BackupDirectory(settings.url)
    if not saved.entry_index:
        return
    segment = _find_segment(place, saved)
    stored = place.read(segment)
    if settings.key_file and not stored.startswith(at_rest.MAGIC):
        raise ConfigError(f"this machine has a key, but the newest files in {place.url} are not encrypted")
    decode_segment(stored, saved.history, segment.first_index, settings.key_file)


def _find_segment(place: BackupDirectory, saved: SavedEntry) -> Segment:
    runs = [run for run in place.runs(saved.history) if run <= saved.entry_index]
    for run in reversed(runs[-RUNS_MAX:]):
        for segment in place.segments(saved.history, run):
            if segment.first_index <= saved.entry_index <= segment.last_index:
                return segment
    raise ConfigError(f"{place.url} lacks the newest saved file on this machine, so the leader saves to another place")
