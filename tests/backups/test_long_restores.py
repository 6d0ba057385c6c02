"""Memory and progress of the commands that read a backup."""

from __future__ import annotations

import os
import pty
import subprocess
import sys
import tracemalloc
from contextlib import closing, suppress
from datetime import UTC, datetime
from pathlib import Path

import pytest

pytest.importorskip("apsw", reason="the extra db installs it")
pytest.importorskip("fsspec", reason="the extra fsspec installs it")

import geraft.db
from geraft.admin.command import Failed
from geraft.backups.claim import history_in
from geraft.backups.location import BackupDirectory, index_in
from geraft.backups.segments import encode_segment
from geraft.cli.history import moment_in_backup
from geraft.core.entries import EntryBatch, EntryKind, EntryTime
from geraft.replicated.encoding import encode_batch
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow  # a real node, and commands in their own processes

NODE = "--id", "n1", "--bootstrap", "n1=127.0.0.1:1", "--app", "geraft.structures:Structures"


@pytest.fixture
def place(tmp_path: Path) -> BackupDirectory:
    """A directory with the full backup of one table."""
    place = BackupDirectory(str(tmp_path / "bucket"))
    (address,) = free_addresses(1)
    with (
        geraft.open(tmp_path / "n1", Structures, id="n1", members={"n1": address}) as store,
        closing(geraft.db.connect(store)) as connection,
        geraft.Client(address) as client,
    ):
        connection.executescript("CREATE TABLE notes (text)")
        full = client.backup()
        place.put(full.pieces, full.written_at, full.last_index)
    return place


def add_segments(place: BackupDirectory, count: int, size_bytes: int = 0) -> int:
    """Continue the backup with segments of one entry each, and return the last index."""
    now = datetime.now(UTC)
    (name,) = place.names(now)
    history = history_in(place.read_in_pieces(name))
    run = index_in(name) + 1
    kind = EntryKind.COMMAND if size_bytes else EntryKind.NOOP
    time = EntryTime(10**9, int(now.timestamp() * 1e6))
    for index in range(run, run + count):
        batch = EntryBatch(term=99, first_index=index, kind=kind, commands=(bytes(size_bytes),), time=time)
        place.put_segment(history, run, index, index, now, encode_segment([encode_batch(batch)], history, index, ""))
    return index


def test_large_segments_are_not_all_in_memory(place: BackupDirectory) -> None:
    last_index = add_segments(place, 12, 5 * 2**20)
    tracemalloc.start()
    try:
        with moment_in_backup(place.url, None, None) as moment:
            _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert moment.last_entry.index == last_index
    assert peak_bytes < 40 * 2**20


def test_time_before_the_first_backup_names_the_earliest_moment(place: BackupDirectory) -> None:
    last_index = add_segments(place, 1)
    too_early = datetime(2020, 1, 1, tzinfo=UTC)
    with pytest.raises(Failed, match="earliest moment") as raised, moment_in_backup(place.url, too_early, None):
        pass
    earliest = datetime.fromisoformat(str(raised.value).rpartition("--at ")[2])
    with moment_in_backup(place.url, earliest, None) as moment:
        assert (moment.at, moment.last_entry.index) == (earliest, last_index - 1)


def test_segment_that_can_not_be_fetched_is_not_called_lost(place: BackupDirectory) -> None:
    add_segments(place, 1)
    (segment,) = Path(place.url).rglob("*.segment")
    segment.unlink()
    segment.mkdir()
    with pytest.raises(Failed, match="could not be fetched, so try again"), moment_in_backup(place.url, None, None):
        pass


def test_password_of_a_url_stays_out_of_errors() -> None:
    with pytest.raises(Failed, match="ann@host/x has no"), moment_in_backup("memory://ann:secret@host/x", None, None):
        pass


def test_restore_shows_its_progress_only_on_a_terminal(place: BackupDirectory, tmp_path: Path) -> None:
    add_segments(place, 2)
    command = [sys.executable, "-m", "geraft", "restore", place.url, *NODE, "--data-dir"]
    screen, terminal = pty.openpty()
    shown = b""
    with subprocess.Popen([*command, tmp_path / "a"], stderr=terminal, env=os.environ | {"TERM": "xterm"}) as process:
        os.close(terminal)
        with open(screen, "rb", buffering=0) as file, suppress(OSError):  # Linux reports the end as an error.
            while piece := file.read(65536):
                shown += piece
    assert process.returncode == 0
    for stage in (b"fetching the backup", b"fetching segments", b"loading the state", b"applying the log", b"100%"):
        assert stage in shown
    assert subprocess.run([*command, tmp_path / "b"], capture_output=True, check=True, timeout=60).stderr == b""
