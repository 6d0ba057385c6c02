"""An import that does not fit is refused before it starts. The nodes are real, and the figures of their disks fake."""

from __future__ import annotations

import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import geraft
import geraft.db
from geraft.cli import main
from geraft.db import Full, import_file, import_space
from geraft.files import DiskSpace
from geraft.runtime import disk_reserve
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

MB = 10**6
RESERVE_BYTES = 48 * MB
"""The leader keeps 45 MB of it for a database that grows, and 9 MB for others. Temporary files leave 16 MB."""
CONTENT = "CREATE TABLE t AS SELECT zeroblob(9.9e6) AS data;"
"""Nearly 10 MB."""


class Disks:
    """The free megabytes of the directories by their names, such as "n1" and "temporary"."""

    def __init__(self) -> None:
        self.free: dict[str, int] = {}

    def measure(self, path: str, reserve_bytes: int = 0) -> DiskSpace:
        return DiskSpace(self.free.get(Path(path).name, 1000) * MB, RESERVE_BYTES)

    def set_free(self, store: Any, megabytes: int) -> None:
        self.free[store.node.id] = megabytes
        wait_until("it is measured", lambda: 0 <= megabytes * MB - store.node.status().disk_free_bytes < MB)


@pytest.fixture(autouse=True)
def disks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Disks:
    disks = Disks()
    (tmp_path / "temporary").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "temporary"))
    monkeypatch.setattr(import_space, "disk_space", disks.measure)
    monkeypatch.setattr(disk_reserve, "disk_space", disks.measure)
    monkeypatch.setattr("geraft.pages.upkeep.disk_space", disks.measure)
    monkeypatch.setattr(disk_reserve, "MEASURE_SECONDS", 0.02)
    monkeypatch.setattr("geraft.pages.file_care.LOOK_SECONDS", 0.02)
    return disks


def open_cluster(directory: Path, count: int) -> Iterator[list[Any]]:
    members = {f"n{number}": address for number, address in enumerate(free_addresses(count), 1)}
    with ExitStack() as stack:
        yield [stack.enter_context(geraft.open(directory / id, Structures, id=id, members=members)) for id in members]


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Any]:
    for (store,) in open_cluster(tmp_path, 1):
        wait_until("the disk is measured", lambda store=store: store.node.status().disk_reserve_bytes)
        yield store


@pytest.fixture
def stores(tmp_path: Path, disks: Disks) -> Iterator[list[Any]]:
    for stores in open_cluster(tmp_path, 3):
        for store in stores:
            disks.set_free(store, 1000)
        yield stores


def make_file(path: Path, script: str = CONTENT) -> Path:
    with closing(sqlite3.connect(path)) as file:
        file.executescript(f"PRAGMA synchronous = OFF; {script}")
    return path


class Started(Exception):
    """The import has passed the check."""


def refusal(store: Any, file: Path, until: str = "reading", **options: Any) -> str:
    """Return the message of Full; "" if the import reaches the stage `until`, at which it is interrupted."""

    def interrupt(stage: str, *_: int) -> None:
        if stage == until:
            raise Started

    with pytest.raises((Full, Started)) as raised:
        import_file(store, file, on_progress=interrupt, **options)
    return str(raised.value)


def test_import_needs_the_reserve_and_four_times_the_file_on_one_disk(store: Any, disks: Disks, tmp_path: Path) -> None:
    file = make_file(tmp_path / "db")
    disks.free["n1"] = 84
    assert refusal(store, file) == (
        f"database or disk is full: nothing was imported, because the import needs at least 85 MB in {tmp_path}/n1,"
        " where 84 MB are free. Add space, make the file smaller with VACUUM, or set TMPDIR to another disk"
    )
    assert store.node.status().databases == () and list((tmp_path / "temporary").iterdir()) == []
    disks.set_free(store, 85)
    assert refusal(store, file) == ""

    def wait_for_reserve(stage: str, sent_bytes: int, _: int) -> None:
        """A single voter also keeps room for its snapshots. That room grows only as the node applies the pages."""
        if stage == "sending" and sent_bytes >= 8 * MB:
            wait_until("the reserve has grown", lambda: store.node.status().disk_reserve_bytes > 85 * MB)

    with pytest.raises(Full, match="on n1, 85 MB are free"):
        import_file(store, file, on_progress=wait_for_reserve)
    disks.set_free(store, 130)
    assert import_file(store, file) == file.stat().st_size


def test_copy_on_another_disk_is_counted_there(
    store: Any, disks: Disks, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not Path("/dev/shm").is_dir() or Path("/dev/shm").stat().st_dev == tmp_path.stat().st_dev:
        pytest.skip("needs a second file system")
    monkeypatch.setattr(tempfile, "tempdir", "/dev/shm")
    file = make_file(tmp_path / "db")
    disks.free = {"n1": 74, "shm": 10}
    assert "at least 75 MB in" in refusal(store, file)
    disks.free = {"n1": 75, "shm": 9}
    assert refusal(store, file).endswith(
        "10 MB in /dev/shm, where 9 MB are free. Set TMPDIR to a directory with more space"
    )
    disks.free = {"n1": 75, "shm": 10}
    assert refusal(store, file) == ""


def test_free_pages_and_commits_in_the_wal_count(store: Any, disks: Disks, tmp_path: Path) -> None:
    disks.free["n1"] = 84
    assert "at least 85 MB" in refusal(store, make_file(tmp_path / "emptied", CONTENT + "DELETE FROM t"))
    with closing(sqlite3.connect(tmp_path / "live")) as writer:
        writer.executescript(f"PRAGMA journal_mode = WAL; PRAGMA wal_autocheckpoint = 0; {CONTENT}")
        assert "at least 85 MB" in refusal(store, tmp_path / "live")


def test_file_of_another_page_size_counts_as_converted(store: Any, disks: Disks, tmp_path: Path) -> None:
    disks.free["n1"] = 74
    full = make_file(tmp_path / "full", f"PRAGMA page_size = 8192; {CONTENT}")
    assert "at least 75 MB" in refusal(store, full, until="preparing")
    assert import_file(store, make_file(full, "DELETE FROM t")) < MB


def test_replacement_needs_room_for_the_journal_and_may_use_the_reserve(
    store: Any, disks: Disks, tmp_path: Path
) -> None:
    file = make_file(tmp_path / "db")
    import_file(store, file)
    disks.free["n1"] = 51
    assert "at least 52 MB" in refusal(store, file, replace=True)
    disks.free["n1"] = 52
    assert refusal(store, file, replace=True) == ""


def test_database_with_a_damaged_schema_can_be_replaced(store: Any, tmp_path: Path) -> None:
    with closing(geraft.db.connect(store)) as connection:
        connection.executescript("CREATE TABLE t (a); PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = 'x'")
    assert import_file(store, make_file(tmp_path / "db", "CREATE TABLE t (a)"), replace=True) == 8192


def test_disk_of_unknown_size_has_room(store: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (import_space, disk_reserve):
        monkeypatch.setattr(module, "disk_space", lambda *_: DiskSpace())
    wait_until("the node has no figures", lambda: not store.node.status().disk_reserve_bytes)
    assert refusal(store, make_file(tmp_path / "db")) == ""


def test_majority_and_this_machine_need_room(stores: list[Any], disks: Disks, tmp_path: Path) -> None:
    file = make_file(tmp_path / "db")
    disks.set_free(stores[1], 64)
    disks.set_free(stores[2], 60)
    assert "65 MB on n2, where 64 MB are free, and 65 MB on n3, where 60 MB are free" in refusal(stores[0], file)
    disks.set_free(stores[1], 65)
    assert refusal(stores[0], file) == ""
    disks.set_free(stores[2], 65)
    disks.free["n1"] = 56
    assert refusal(stores[0], file) == ""
    disks.free["n1"] = 55
    assert f"56 MB in {tmp_path}/n1, where 55 MB are free" in refusal(stores[0], file)


@pytest.mark.real_limits(client_import_status_seconds=0.2)
def test_unreachable_member_does_not_prevent_an_import(stores: list[Any], tmp_path: Path) -> None:
    stores[0].node.wait_for_leader(60)  # founding needs all three
    stores[2].node.stop()
    file = make_file(tmp_path / "db")
    assert import_file(stores[0], file) == file.stat().st_size


def test_command_fails_with_the_figures(store: Any, disks: Disks, tmp_path: Path) -> None:
    disks.free["n1"] = 60
    arguments = ["db", "import", str(make_file(tmp_path / "db")), "--data-dir", str(tmp_path / "n1")]
    result = CliRunner().invoke(main, arguments)
    assert result.exit_code == 1 and f"85 MB in {tmp_path}/n1, where 60 MB are free" in result.output
