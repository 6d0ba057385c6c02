"""Order of backups and log entries that were written while the clocks of the cluster were wrong."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path

from backup_headers import put_full, retention_after

from geraft.backups.location import BackupDirectory
from geraft.cli.history import last_until
from geraft.core.entries import EntryBatch, EntryKind, EntryTime


def test_backup_from_the_future_does_not_displace_later_ones(tmp_path: Path) -> None:
    place = BackupDirectory(f"file://{tmp_path}/kept")
    now = datetime.now(UTC)
    for days, index in ((-3, 10), (3 * 365, 20), (-2, 30), (-1, 40)):
        put_full(place, now + timedelta(days=days), index)
    assert [name.rpartition("-")[2] for name in place.names(now)] == [
        "20.geraft",
        "10.geraft",
        "30.geraft",
        "40.geraft",
    ]
    gone = retention_after(place, now - timedelta(days=1), 40).keep(2)
    assert [name.rpartition("-")[2] for name in gone] == ["20.geraft", "10.geraft"]


def test_last_entry_until_a_time_tolerates_wrong_clocks() -> None:
    def last_index(until: int, *times: int) -> int:
        batches = [
            EntryBatch(term=1, first_index=index, kind=EntryKind.NOOP, commands=(b"",), time=EntryTime(index, time))
            for index, time in enumerate(times, 1)
        ]
        last = last_until(batches, until)
        return last.last_index if last is not None else 0

    assert last_index(5, 6, 7) == 0
    assert last_index(5, 3, 4, 6, 7) == 2
    assert last_index(5, 3, 4, 900, 901, 5, 6) == 5
    assert last_index(3, 3, 4, 900, 901, 5, 6) == 1
    assert last_index(5, 3, 4, 6, 1, 2, 7) == 2, "entries written by slow clocks do not count"
