"""BackupDirectory: the files below a backup's URL.

    TIME-INDEX.geraft                          a full backup, named after its last entry
    log/HISTORY/INDEX/TIME-FIRST-LAST.segment  the entries from FIRST to LAST, of which the last has that time

A history is named IDENTITY.GENERATION, so each restore or recovery of a cluster begins a new one.

A directory of segments is called a run, and is named after its first entry. One Saver writes it, and begins a new one
after SEGMENTS_PER_RUN segments, so that no listing is long. Segments of different runs may overlap.
"""

from __future__ import annotations

import re
from collections.abc import Generator, Iterable, Iterator
from datetime import datetime, timedelta
from typing import NamedTuple

from geraft.backups.transfers import Transfers
from geraft.pb import geraft_pb2 as pb
from geraft.storage.file_systems import TEMPORARY

TIME = r"(\d{4}-\d\d-\d\dT\d\d-\d\d-\d\d\.\d{6}Z)"
NAME = re.compile(rf"{TIME}-(\d+)\.geraft")
SEGMENT_NAME = re.compile(rf"{TIME}-(\d+)-(\d+)\.segment")
NAMED_TIME = "%Y-%m-%dT%H-%M-%S.%fZ"
SEGMENTS_PER_RUN = 1000
CLOCK_TOLERANCE = timedelta(hours=1)
"""Largest difference between two clocks that both count as correct."""


class Segment(NamedTuple):
    """The file of a segment. path: its name below the URL."""

    first_index: int
    last_index: int
    at: datetime
    run: int
    path: str
    size_bytes: int


def history_of(head: pb.BackupHead) -> str:
    """Return the history to which a full backup belongs; "" for a cluster without an identity."""
    table = pb.SessionTable.FromString(head.sessions)
    # Until its first entry, a restored cluster has the generation of its original, although it lacks the sessions.
    generation = table.time.generation + 1 if table.time.begins else table.time.generation
    return table.identity and f"{table.identity}.{generation}"


def order_of(history: str) -> tuple[int, str]:
    """Return a key that sorts histories by their generation, which is the Unix time of their start, or 0."""
    return int(history.rpartition(".")[2]), history


def time_in(name: str) -> datetime:
    """Return the time in the name of a backup or segment."""
    return datetime.fromisoformat(name[:11] + name[11:27].replace("-", ":"))


def index_in(name: str) -> int:
    """Return the last index in the name of a backup."""
    return int(name.removesuffix(".geraft").rpartition("-")[2])


class BackupDirectory:
    """The files below an fsspec URL. Raises ConfigError for the URL, and StorageFailed for errors of its file system.

    url: the URL without its secrets, for messages.
    """

    def __init__(self, url: str) -> None:
        self._files = Transfers(url)
        self.url = self._files.url

    # Full backups

    def put(self, pieces: Iterable[bytes], at: datetime, last_index: int) -> str:
        """Upload a backup and return its URL. The file gets its name once it is complete."""
        name = f"{at:{NAMED_TIME}}-{last_index}.geraft"
        self._files.make_directory("")
        self._files.write_pieces(name, pieces)
        return f"{self.url}/{name}"

    def names(self, now: datetime) -> list[str]:
        """Return the names of all backups, the oldest first.

        Backups with a time in the future count as the oldest: the clocks were wrong when they were written, and they
        must not displace later backups.
        """
        found = _dated(self._files.list(""), NAME)
        latest = f"{now + CLOCK_TOLERANCE:{NAMED_TIME}}"
        return [match[0] for match in sorted(found, key=lambda match: (match[1] <= latest, match[1], int(match[2])))]

    def delete(self, name: str) -> None:
        self._files.delete(name)

    def delete_unfinished(self) -> None:
        """Delete what killed processes have left of their backups."""
        for name in self._files.list(""):
            if name.endswith(TEMPORARY) and NAME.match(name):
                self.delete(name)

    def size_of(self, name: str) -> int:
        return self._files.size_of(name)

    def read_in_pieces(self, name: str) -> Generator[bytes]:
        return self._files.read_pieces(name)

    # Segments

    def histories(self) -> list[str]:
        return list(self._histories_from_last())

    def _histories_from_last(self) -> Iterator[str]:
        names = [name for name in self._files.list("log") if re.fullmatch(r"[^.]+\.[0-9]+", name)]
        return (name for name in sorted(names, key=order_of, reverse=True) if self.runs(name))

    def owner(self, at: datetime | None = None) -> str:
        """Return the last history that has segments and had begun at the time; "" if there is none."""
        return next((one for one in self._histories_from_last() if at is None or self._has_begun(one, at)), "")

    def _has_begun(self, history: str, at: datetime) -> bool:
        """The first run decides if the generation is 0, or was taken from a clock that was ahead."""
        return 0 < order_of(history)[0] <= at.timestamp() or any(
            one.at <= at for run in self.runs(history)[:1] for one in self.segments(history, run)
        )

    def runs(self, history: str) -> list[int]:
        """Return the first index of each run of a history, ascending."""
        return sorted(int(name) for name in self._files.list(f"log/{history}") if re.fullmatch("[0-9]+", name))

    def runs_after(self, history: str, index: int) -> list[int]:
        """Return the last run that may hold the entry after the index, and all later runs."""
        runs = self.runs(history)
        start = max((run for run in runs if run <= index + 1), default=0)
        return [run for run in runs if run >= start]

    def segments(self, history: str, run: int) -> list[Segment]:
        directory = f"log/{history}/{run}"
        sizes = self._files.list(directory)
        return sorted(
            Segment(int(one[2]), int(one[3]), time_in(one[0]), run, f"{directory}/{one[0]}", sizes[one[0]])
            for one in _dated(sizes, SEGMENT_NAME)
        )

    def last_segment(self, history: str) -> Segment | None:
        return next((found[-1] for run in reversed(self.runs(history)) if (found := self.segments(history, run))), None)

    def put_segment(self, history: str, run: int, first_index: int, last_index: int, at: datetime, data: bytes) -> None:
        directory = f"log/{history}/{run}"
        if first_index == run:
            self._files.make_directory(directory)
        self._files.write(f"{directory}/{at:{NAMED_TIME}}-{first_index}-{last_index}.segment", data)

    def read(self, segment: Segment) -> bytes:
        return self._files.read(segment.path, segment.size_bytes)

    def delete_run(self, history: str, run: int) -> None:
        self._files.delete_directory(f"log/{history}/{run}")


def _dated(names: Iterable[str], pattern: re.Pattern[str]) -> Iterator[re.Match[str]]:
    """Yield the names that fit the pattern, and begin with a time that exists."""
    for match in filter(None, map(pattern.fullmatch, names)):
        try:
            time_in(match[0])
        except ValueError:
            continue
        yield match
