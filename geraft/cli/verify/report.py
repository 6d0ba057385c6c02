"""Report: the result of `geraft verify-backup`, as lines of text or as JSON."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Any

from rich.filesize import decimal

from geraft.cli.times import local_time
from geraft.cli.verify.files import VerifiedFiles
from geraft.cli.verify.rehearsal import Rehearsal
from geraft.runtime.reports.status import counted

Span = tuple[datetime, datetime]


@dataclass
class Report:
    """source: without its secrets. restored: None if the restore has failed.

    files: None if the source is one file, or if its files could not be read.
    cluster: the result of the comparison with the running cluster; "" if the backup is not a continuous one.
    """

    source: str
    restored: Rehearsal | None
    files: VerifiedFiles | None
    cluster: str
    faults: list[str]

    @property
    def _is_continuous(self) -> bool:
        return self.files is not None and self.files.is_continuous

    def _spans(self) -> list[Span]:
        """Return the times that can be restored, ascending and without overlaps."""
        periods = self.files.periods if self.files else []
        spans = [(one.first, one.last) for one in periods]
        if restored := self.restored:
            newest = max([restored.at, *(one.last for one in periods if one.history == restored.history)])
            # A later file is that of another cluster, which a restore ignores.
            spans.append((min(restored.begun_at, restored.at), restored.at))
            spans = [(first, min(last, newest)) for first, last in spans if first <= newest]
        merged: list[Span] = []
        for first, last in sorted(spans):
            if merged and first <= merged[-1][1]:
                merged[-1] = merged[-1][0], max(merged[-1][1], last)
            else:
                merged.append((first, last))
        return merged

    def to_json(self) -> dict[str, Any]:
        spans, restored, files = self._spans(), self.restored, self.files
        return {
            "source": self.source,
            "ok": not self.faults,
            "faults": self.faults,
            "continuous": self._is_continuous,
            "oldest": local_time(spans[0][0]) if spans else None,
            "newest": local_time(spans[-1][1]) if spans else None,
            "age_seconds": _age_of(spans).total_seconds() if spans else None,
            "gaps": [{"after": local_time(after), "before": local_time(before)} for after, before in _gaps(spans)],
            "encrypted_from": local_time(files.encrypted_from) if files and files.encrypted_from else None,
            "restored": restored and {"at": local_time(restored.at), "last_index": restored.last_index},
            "databases": [one._asdict() for one in restored.databases] if restored else [],
            "verified": files
            and {"full_backups": files.full_backups, "segments": files.segments, "size_bytes": files.size_bytes},
            "cluster": self.cluster or None,
        }

    def lines(self) -> Iterator[str]:
        if restored := self.restored:
            yield f"restored: the state of {local_time(restored.at)}, after entry {restored.last_index}"
            for one in restored.databases:
                yield f"database {one.name}: {decimal(one.size_bytes)}, {'damaged' if one.damage else 'intact'}"
        if files := self.files:
            segments = f" and {counted(files.segments, 'segment')}" if files.is_continuous else ""
            yield f"intact files: {counted(files.full_backups, 'full backup')}{segments}, {decimal(files.size_bytes)}"
        if spans := self._spans():
            yield f"oldest moment: {local_time(spans[0][0])}"
            yield f"newest moment: {local_time(spans[-1][1])}, {_in_words(_age_of(spans))} old"
        if self._is_continuous:
            for after, before in _gaps(spans):
                yield f"gap: no moment between {local_time(after)} and {local_time(before)} can be restored"
        elif len(spans) > 1:
            longest = max(before - after for after, before in _gaps(spans))
            yield f"gaps: only the moment of each backup can be restored; the longest gap is {_in_words(longest)}"
        if files and files.encrypted_from:
            yield f"not encrypted: restore a moment before {local_time(files.encrypted_from)} without the key"
        if self.cluster:
            yield f"cluster: {self.cluster}"
        for fault in self.faults:
            yield f"fault: {fault}"
        if not self.faults:
            yield f"{self.source} has no fault"


def _gaps(spans: list[Span]) -> list[Span]:
    return [(earlier[1], later[0]) for earlier, later in pairwise(spans)]


def _age_of(spans: list[Span]) -> timedelta:
    return max(datetime.now(UTC) - spans[-1][1], timedelta(0))


def _in_words(duration: timedelta) -> str:
    seconds = duration.total_seconds()
    for unit, unit_seconds in (("days", 86400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * unit_seconds:
            return f"{seconds / unit_seconds:.0f} {unit}"
    return f"{seconds:.0f} s"
