"""The lease file gives its readers the node's last record, or no lease. tests/db/test_db_read_leases.py uses it."""

from __future__ import annotations

import errno
import os
import shutil
import stat
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from broken_package import in_a_fork

from geraft.common.platform import monotonic
from geraft.runtime.reads import lease_server
from geraft.runtime.reads.lease_publisher import end_earlier_lease
from geraft.runtime.reads.lease_server import LeaseServer
from geraft.storage import lease_file
from geraft.storage.lease_file import (
    HEADER,
    RECORD_BYTES,
    LeaseFile,
    LeaseFileReader,
    LeaseMemory,
    LeaseRecord,
    clear_lease_file,
    write_lease_file,
)
from geraft.testing.cluster import wait_until
from geraft.transport.serving.unix_socket import listen_unix

pytestmark = pytest.mark.linux  # other systems have no id of the boot

RECORD = LeaseRecord(until_seconds=1e12, run=7, database_index=10, commit_index=12, read_index=13)
LATER = LeaseRecord(until_seconds=2e12, run=7, database_index=300, commit_index=301, read_index=302)

servers: list[LeaseServer] = []


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.setattr(lease_file, "REOPEN_SECONDS", 0.0)
    (tmp_path / "n1").mkdir()
    yield tmp_path / "n1" / "log.db.lease"
    stop_servers()


def stop_servers() -> None:
    """The last record stays in the memory, as it does after kill -9."""
    while servers:
        servers.pop().stop(60)


def publish(path: Path, record: LeaseRecord = RECORD) -> LeaseMemory:
    stop_servers()
    servers.append(LeaseServer(str(path), "n1"))
    servers[0].memory.write(record)
    return servers[0].memory


def reader_with_lease(path: Path) -> LeaseFileReader:
    reader = LeaseFileReader(str(path))
    assert wait_until("the reader has a lease", reader.read) == RECORD
    return reader


def read_with_memory(path: Path) -> LeaseRecord | None:
    """Return the lease that a new reader finds once it has received the memory."""
    file = LeaseFile(str(path))
    wait_until("the memory has arrived", lambda: file.read() or file.memory)
    return file.read()


def test_reader_finds_a_later_file_and_follows_its_records(path: Path) -> None:
    reader = LeaseFileReader(str(path))
    assert reader.read() is None
    memory = publish(path)
    assert wait_until("the reader has a lease", reader.read) == RECORD
    reader.count_read()
    memory.write(LATER)
    assert (reader.read(), in_a_fork(lambda: reader.read() == LATER), memory.read_count) == (LATER, True, 1)
    memory.write(None)
    assert reader.read() is None


def test_lease_ends_without_its_node(path: Path) -> None:
    memory, reader = publish(path), reader_with_lease(path)
    memory.write(RECORD._replace(until_seconds=monotonic()))
    assert reader.read() is None


def test_cleared_file_has_no_lease_for_a_reader_that_has_it_open(path: Path) -> None:
    clear_lease_file(str(path))
    assert not path.exists()
    publish(path)
    reader = reader_with_lease(path)
    clear_lease_file(str(path))
    assert reader.read() is None


def test_torn_record_is_no_lease(path: Path) -> None:
    memory, reader = publish(path), reader_with_lease(path)
    old = memory._mapping[:RECORD_BYTES]
    memory.write(LATER)
    new = memory._mapping[:RECORD_BYTES]
    mixtures = {one[:at] + other[at:] for at in range(RECORD_BYTES) for one, other in ((old, new), (new, old))}
    for mixture in mixtures:
        memory._mapping[:RECORD_BYTES] = mixture
        assert reader.read() == {old: RECORD, new: LATER}.get(mixture)
    assert len(mixtures) > 10


def test_copy_of_the_file_names_no_memory(path: Path) -> None:
    publish(path)
    reader_with_lease(path)
    replace_by_copy(path)
    with pytest.raises(OSError, match="names no lease memory"):
        LeaseFile(str(path))


def test_memory_with_another_token_has_no_lease(path: Path) -> None:
    publish(path)
    reader = reader_with_lease(path)
    write_lease_file(str(path), b"another token")
    assert (reader.read(), read_with_memory(path)) == (None, None)


def test_record_of_another_or_unknown_clock_is_no_lease(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    publish(path)
    reader_with_lease(path)
    monkeypatch.setattr(lease_file, "clock_identity", lambda: b"another boot")
    assert read_with_memory(path) is None
    monkeypatch.setattr(lease_file, "clock_identity", lambda: b"")
    with pytest.raises(OSError, match="no id of its boot"):
        publish(path)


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
    assert wait_until("the reader has a lease", reader.read) == LATER


@pytest.mark.parametrize("size_bytes", [0, HEADER.size - 1])
def test_truncated_file_has_no_lease_and_ends_no_process(path: Path, size_bytes: int) -> None:
    memory, reader = publish(path), reader_with_lease(path)
    os.truncate(path, size_bytes)
    memory.write(LATER)
    reader.count_read()
    assert reader.read() is None


def test_memory_cannot_be_truncated_and_is_closed_to_other_users(path: Path) -> None:
    publish(path)
    reader_with_lease(path)
    descriptor = servers[0]._descriptor
    with pytest.raises(PermissionError):
        os.ftruncate(descriptor, 0)
    assert [stat.S_IMODE(os.stat(each).st_mode) for each in (descriptor, *path.parent.iterdir())] == [0o600] * 3


def test_lease_is_shared_once_a_frozen_and_full_disk_takes_the_file(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_thawed = threading.Event()

    def fail_once(*_: object) -> None:
        is_thawed.wait()
        monkeypatch.setattr(lease_server, "write_lease_file", write_lease_file)
        raise OSError(errno.ENOSPC, "the disk is full")

    monkeypatch.setattr(lease_server, "write_lease_file", fail_once)
    monkeypatch.setattr(lease_server, "RETRY_SECONDS", 0.0)
    publish(path)
    is_thawed.set()
    reader_with_lease(path)


def test_reader_does_not_wait_for_a_node_that_sends_no_memory(path: Path) -> None:
    listener = listen_unix(f"{path}.sock")
    write_lease_file(str(path), b"a token")
    reader = LeaseFileReader(str(path))
    assert {reader.read() for _ in range(300)} == {None}  # more connections than the socket queues
    listener.close()
    end_earlier_lease(str(path))
    assert (reader.read(), list(path.parent.iterdir())) == (None, [path])


def test_restarts_leave_no_descriptor_and_no_socket(path: Path) -> None:
    reader, counts = LeaseFileReader(str(path)), []
    for run in range(4):
        record = RECORD._replace(run=run)
        publish(path, record)
        wait_until("the reader has the new lease", lambda record=record: reader.read() == record)
        stop_servers()
        counts.append(len(os.listdir("/proc/self/fd")))
    assert counts[-1] <= counts[0]
    assert list(path.parent.iterdir()) == [path]


def test_file_that_cannot_be_opened_is_no_lease(path: Path) -> None:
    path.mkdir()  # permissions would not stop root
    assert LeaseFileReader(str(path)).read() is None
    assert LeaseFileReader("").read() is None
