"""The lease file gives its readers the node's last record, or no lease. tests/db/test_db_read_leases.py uses it."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from broken_package import in_a_fork

from geraft.common.platform import monotonic
from geraft.storage import lease_file
from geraft.storage.lease_file import RECORD_BYTES, LeaseFile, LeaseFileReader, LeaseRecord, clear_lease_file

pytestmark = pytest.mark.linux  # other systems have no id of the boot

RECORD = LeaseRecord(until_seconds=1e12, run=7, database_index=10, commit_index=12)
LATER = LeaseRecord(until_seconds=2e12, run=7, database_index=300, commit_index=301)


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(lease_file, "REOPEN_SECONDS", 0.0)
    (tmp_path / "n1").mkdir()
    return tmp_path / "n1" / "log.db.lease"


def publish(path: Path, record: LeaseRecord = RECORD) -> LeaseFile:
    file = LeaseFile(str(path), create=True)
    file.write(record)
    return file


def reader_with_lease(path: Path) -> LeaseFileReader:
    reader = LeaseFileReader(str(path))
    assert reader.read() == RECORD
    return reader


def test_reader_finds_a_later_file_and_follows_its_records(path: Path) -> None:
    reader = LeaseFileReader(str(path))
    assert reader.read() is None
    file = publish(path)
    assert reader.read() == RECORD
    reader.count_read()
    file.write(LATER)
    assert (reader.read(), file.read_count) == (LATER, 1)
    file.write(None)
    assert reader.read() is None


def test_lease_ends_without_its_node(path: Path) -> None:
    publish(path, RECORD._replace(until_seconds=monotonic()))
    assert LeaseFileReader(str(path)).read() is None


def test_cleared_file_has_no_lease_for_a_reader_that_has_it_open(path: Path) -> None:
    clear_lease_file(str(path))
    assert not path.exists()
    publish(path)
    reader = reader_with_lease(path)
    clear_lease_file(str(path))
    assert reader.read() is None


def test_count_is_read_without_the_mapping(path: Path) -> None:
    """The node reads it at each tick. An access to the mapping would end its process if the file was just emptied."""
    file = publish(path)
    reader_with_lease(path).count_read()
    file._mapping.close()
    assert file.read_count == 1
    path.write_bytes(b"")
    assert file.read_count == 0


def test_torn_record_is_no_lease(path: Path) -> None:
    file, reader = publish(path), reader_with_lease(path)
    old = path.read_bytes()[:RECORD_BYTES]
    file.write(LATER)
    new = path.read_bytes()[:RECORD_BYTES]
    mixtures = {one[:at] + other[at:] for at in range(RECORD_BYTES) for one, other in ((old, new), (new, old))}
    with path.open("r+b") as raw:
        for mixture in mixtures:
            os.pwrite(raw.fileno(), mixture, 0)
            assert reader.read() == {old: RECORD, new: LATER}.get(mixture)
    assert len(mixtures) > 10


def test_copy_of_the_directory_has_no_lease(path: Path, tmp_path: Path) -> None:
    publish(path)
    shutil.copytree(path.parent, tmp_path / "copy")
    assert LeaseFileReader(str(tmp_path / "copy" / path.name)).read() is None


@pytest.mark.parametrize(("of_node", "of_reader"), [(b"one boot", b"another boot"), (b"", b"")])
def test_record_of_another_or_unknown_clock_is_no_lease(
    path: Path, monkeypatch: pytest.MonkeyPatch, of_node: bytes, of_reader: bytes
) -> None:
    monkeypatch.setattr(lease_file, "clock_identity", lambda: of_node)
    publish(path)
    monkeypatch.setattr(lease_file, "clock_identity", lambda: of_reader)
    assert LeaseFileReader(str(path)).read() is None


def replace_by_copy(path: Path) -> None:
    Path(shutil.copy(path, path.with_name("copy"))).replace(path)


def move_directory(path: Path) -> None:
    path.parent.rename(path.parent.with_name("old"))
    path.parent.mkdir()


@pytest.mark.parametrize("remove", [Path.unlink, replace_by_copy, move_directory])
def test_file_that_has_left_its_path_has_no_lease(path: Path, remove: Callable[[Path], None]) -> None:
    publish(path)
    reader = reader_with_lease(path)
    remove(path)
    assert reader.read() is None
    publish(path, LATER)
    assert reader.read() == LATER


@pytest.mark.parametrize("size_bytes", [0, RECORD_BYTES - 1])
def test_truncated_file_has_no_lease_and_ends_no_process(path: Path, size_bytes: int) -> None:
    def use_truncated_file() -> list[object]:
        file, reader = publish(path), reader_with_lease(path)
        os.truncate(path, size_bytes)
        file.write(LATER)
        return [file.read_count, reader.read(), LeaseFileReader(str(path)).read()]

    assert in_a_fork(use_truncated_file) == [0, None, None]


def test_file_that_cannot_be_opened_is_no_lease(path: Path) -> None:
    path.mkdir()  # permissions would not stop root
    assert LeaseFileReader(str(path)).read() is None
    assert LeaseFileReader("").read() is None
