"""The same disk faults for every durable store: flipped bits, a full disk, missing files."""

from __future__ import annotations

import errno
import os
import re
import shutil
import signal
import sys
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path

import pytest
import storage_children as children
from storage_batches import UNLIMITED, commands, entry_ids

from geraft.core.entries import Ballot, EntryId
from geraft.errors import (
    ConfigError,
    StorageCorrupt,
    StorageError,
    StorageFailed,
    StorageForeign,
    StorageFormatTooNew,
    StorageLocked,
)
from geraft.storage import FileStorage, Identity, RaftStorage, RocksdbStorage, SqliteStorage
from geraft.storage.rocksdb import FORMAT_VERSION
from geraft.testing.storage_suite import membership, snapshot_of

pytestmark = pytest.mark.slow

NAMES = {"sqlite": "n1.db", "file": "log", "rocksdb": "rocks"}
CLASSES: dict[str, Callable[[Path], RaftStorage]] = {
    "sqlite": SqliteStorage,
    "file": FileStorage,
    "rocksdb": RocksdbStorage,
}


@pytest.fixture(params=NAMES)
def kind(request: pytest.FixtureRequest) -> str:
    if request.param == "rocksdb" and find_spec("rocksdict") is None:
        pytest.skip("the extra rocksdb is not installed")
    return str(request.param)


def make(kind: str, directory: Path) -> RaftStorage:
    return CLASSES[kind](directory / NAMES[kind])


@pytest.mark.parametrize("store", ["FileStorage(sys.argv[1], segment_bytes=1024)", "SqliteStorage(sys.argv[1])"])
def test_without_free_descriptors_writes_succeed_and_reads_wait(tmp_path: Path, store: str) -> None:
    children.run(
        f"""
import threading
make = lambda: {store}
storage = make()
storage.open()
for index in range(1, 41):
    storage.write(None, [commands(1, index, index, 100)])
storage.close()
storage.open()
resource.setrlimit(resource.RLIMIT_NOFILE, (60, 60))
taken = []
try:
    while True:
        taken.append(os.open(os.devnull, os.O_RDONLY))
except OSError:
    pass
for index in range(41, 81):
    storage.write(None, [commands(1, index, index, 100)])
read = []
reader = threading.Thread(target=lambda: read.extend(storage.read(1, 80, UNLIMITED)))
reader.start()
reader.join(0.2)
assert reader.is_alive() and not read, read
for descriptor in taken:
    os.close(descriptor)
reader.join(60)
assert len(entry_ids(read)) == 80, read
for index in range(81, 121):
    storage.write(None, [commands(1, index, index, 100)])
storage.close()
storage = make()
assert storage.open().last_entry.index == 120
assert len(entry_ids(storage.read(1, 120, UNLIMITED))) == 120
storage.close()
""",
        tmp_path / "log",
    )


def test_rocksdb_without_descriptors_fails_with_advice_and_loses_nothing(tmp_path: Path) -> None:
    pytest.importorskip("rocksdict")
    children.run(
        """
storage = RocksdbStorage(sys.argv[1])
storage.open()
resource.setrlimit(resource.RLIMIT_NOFILE, (60, 60))
taken = []
try:
    while True:
        taken.append(os.open(os.devnull, os.O_RDONLY))
except OSError:
    pass
try:
    for index in range(1, 50):
        storage.write(None, [commands(1, index, index, 1_000_000)])
except StorageFailed as error:
    assert "ulimit" in str(error), error
else:
    sys.exit("it needed no descriptor")
for descriptor in taken:
    os.close(descriptor)
storage.close()
assert storage.open().last_entry.index >= index - 1
storage.close()
""",
        tmp_path / "rocks",
    )


# Power failure --------------------------------------------------------------------------------------------------------


@pytest.mark.linux
def test_new_store_is_durably_renamed_before_open_returns(
    tmp_path: Path, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SQLite and RocksDB do not write through the module os, so PowerLoss can't record them. This test follows the
    names of their files."""
    done: list[tuple[str, str]] = []
    fsync, replace = os.fsync, os.replace

    def sync(descriptor: int) -> None:
        done.append(("synced", os.readlink(f"/proc/self/fd/{descriptor}")))
        fsync(descriptor)

    def rename(source: str, target: str) -> None:
        done.append(("named", os.fspath(target)))
        replace(source, target)

    monkeypatch.setattr(os, "fsync", sync)
    monkeypatch.setattr(os, "replace", rename)
    storage = make(kind, tmp_path / "new")
    storage.open()
    last_name = max(number for number, (what, _) in enumerate(done) if what == "named")
    _, name = done[last_name]
    assert ("synced", os.path.dirname(name)) in done[last_name:]
    assert [path for what, path in done[:last_name] if what == "synced" and path.startswith(name)], "what is in it"
    assert ("synced", str(tmp_path)) in done, "the new directory"
    storage.close()
    done.clear()
    storage.open()
    for directory in (os.path.dirname(storage.path), str(tmp_path)):
        assert ("synced", directory) in done, "the first process may have been killed before its sync"
    storage.close()


@pytest.mark.linux
@pytest.mark.parametrize("number", [errno.EACCES, errno.EINVAL, errno.EIO], ids=errno.errorcode.get)
def test_directory_above_a_store_stops_it_only_by_an_error_of_the_disk(
    tmp_path: Path, kind: str, number: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = make(kind, tmp_path / "new")
    storage.open()
    storage.close()
    fsync = os.fsync

    def sync(descriptor: int) -> None:
        if os.readlink(f"/proc/self/fd/{descriptor}") == str(tmp_path):
            raise OSError(number, os.strerror(number))
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", sync)
    if number == errno.EIO:
        with pytest.raises(StorageFailed, match="Input/output error"):
            storage.open()
    else:
        assert storage.open().last_entry.index == 0
        storage.close()


def test_each_write_to_rocksdb_is_synced(tmp_path: Path) -> None:
    pytest.importorskip("rocksdict")
    storage = RocksdbStorage(tmp_path / "rocks")
    storage.open()
    storage.initialise(Identity("cluster", "n1", "store"), [membership(1, 1)])
    storage.write(Ballot(1, "n1"), [])
    storage.write(None, [commands(1, 2, 9)])
    storage.record_snapshot(snapshot_of(1, 9))
    storage.compact(9, UNLIMITED)
    storage.forget_snapshot(9)
    storage.reset(snapshot_of(2, 20))
    assert storage._database is not None
    reported = storage._database.property_value("rocksdb.stats") or ""
    assert re.search(r"Cumulative WAL: (\d+) writes, (\d+) syncs", reported).groups() == ("7", "7")
    storage.close()


# Flipped bits ---------------------------------------------------------------------------------------------------------

MARKS = {
    "the vote": b"voted-for-n2",
    "the identity": b"store-of-mine",
    "the catalogue": b"sessions-of-9",
    "a configuration": b"127.0.0.1:7001",
    "an entry": b"5.7 ",
}


def test_flipped_bit_in_an_earlier_synced_write_of_rocksdb_is_detected(tmp_path: Path) -> None:
    """Some flipped bits make a record seem longer than the WAL, as if a crash had torn the last one."""
    pytest.importorskip("rocksdict")
    storage = RocksdbStorage(tmp_path / "rocks")
    storage.open()
    storage.initialise(Identity("cluster", "n1", "store"), [membership(1, 1)])
    borders = []
    for index in range(2, 6):
        storage.write(Ballot(index, "n1"), [commands(1, index, index)])
        (wal,) = (path for path in (tmp_path / "rocks").glob("*.log") if path.stat().st_size)
        borders.append(wal.stat().st_size)
    shutil.copytree(tmp_path / "rocks", tmp_path / "killed")
    storage.close()
    original = (tmp_path / "killed" / wal.name).read_bytes()
    for at, is_last in (*((borders[1] + offset, False) for offset in range(8)), (borders[2] + 5, True)):
        shutil.rmtree(tmp_path / "rocks")
        shutil.copytree(tmp_path / "killed", tmp_path / "rocks")
        wal.write_bytes(original[:at] + bytes([original[at] ^ 1]) + original[at + 1 :])
        if is_last:
            assert storage.open().last_entry.index == 4, "a crash may have torn it"
            storage.close()
            continue
        for _ in range(2):  # the first open must not change the files
            with pytest.raises(StorageCorrupt, match="rocks is damaged"):
                storage.open()


@pytest.mark.parametrize("what", MARKS)
def test_flipped_bit_is_reported_and_never_returned_as_data(tmp_path: Path, kind: str, what: str) -> None:
    storage = make(kind, tmp_path)
    storage.open()
    storage.initialise(Identity("cluster-of-mine", "n1", "store-of-mine"), [membership(1, 1)])
    storage.write(Ballot(5, "voted-for-n2"), [commands(5, 2, 9)])
    storage.record_snapshot(snapshot_of(5, 9, sessions=b"sessions-of-9"))
    storage.write(None, [commands(5, 10, 10)])
    storage.close()
    hits = 0
    for path in sorted(path for path in tmp_path.rglob("*") if path.is_file()):
        content = path.read_bytes()
        for found in re.finditer(re.escape(MARKS[what]), content):
            damaged = bytearray(content)
            damaged[found.start() + 2] ^= 4
            path.write_bytes(damaged)
            shutil.rmtree(tmp_path.with_name("copy"), ignore_errors=True)
            shutil.copytree(tmp_path, tmp_path.with_name("copy"))
            storage = make(kind, tmp_path.with_name("copy"))
            try:
                state = storage.open()
                entries = storage.read(1, 10, UNLIMITED)
            except StorageCorrupt as error:
                hits += 1
                assert str(tmp_path.with_name("copy") / NAMES[kind]) in str(error)
                assert "Only if the other voters have" in str(error)
            else:  # unused bytes, such as those of a row that was overwritten
                assert state.ballot == Ballot(5, "voted-for-n2")
                assert state.identity == Identity("cluster-of-mine", "n1", "store-of-mine")
                assert state.snapshots == (snapshot_of(5, 9, sessions=b"sessions-of-9"),)
                assert state.configurations == ((1, membership(1, 1).configuration),)
                assert [command for batch in entries[1:] for command in batch.commands] == [
                    b"5.%d " % index for index in range(2, 11)
                ]
            storage.close()
            path.write_bytes(content)
    assert hits > 0


# Full disk and missing files ------------------------------------------------------------------------------------------

FULL = """
from geraft.storage import *
storage = {"sqlite": SqliteStorage, "file": FileStorage, "rocksdb": RocksdbStorage}[sys.argv[2]](sys.argv[1])
storage.open()
last_index = 0
resource.setrlimit(resource.RLIMIT_FSIZE, (400_000, resource.RLIM_INFINITY))
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
try:
    while True:
        storage.write(Ballot(last_index + 1), [commands(1, last_index + 1, last_index + 3, command_bytes=2000)])
        last_index += 3
except StorageFailed as error:
    assert sys.argv[1] in str(error) and "then open the store again" in str(error), error
assert last_index > 3
try:
    storage.write(Ballot(1000000), [])
except StorageFailed as error:
    assert "accepts no more writes" in str(error), error
else:
    sys.exit("a write was taken after one had failed")
assert entry_ids(storage.read(1, last_index, UNLIMITED)) == [(1, index) for index in range(1, last_index + 1)]
storage.close()
resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
state = storage.open()
assert (state.ballot.term, state.last_entry.index) in (
    (last_index - 2, last_index), (last_index + 1, last_index + 3)), (state, last_index)
last_index = state.last_entry.index
storage.write(None, [commands(2, last_index + 1, last_index + 1)])
assert entry_ids(storage.read(1, last_index, UNLIMITED)) == [(1, index) for index in range(1, last_index + 1)]
storage.close()
"""


def test_full_disk_fails_the_write_and_loses_nothing_earlier(tmp_path: Path, kind: str) -> None:
    children.run(FULL, tmp_path / NAMES[kind], kind)


HOLD = """
from geraft.storage import *
storage = {"sqlite": SqliteStorage, "file": FileStorage, "rocksdb": RocksdbStorage}[sys.argv[2]](sys.argv[1])
storage.open()
storage.write(None, [commands(1, 1, 9)])
forked = os.fork()
if forked == 0:
    try:
        storage.write(Ballot(9), [])
    except StorageFailed as error:
        assert "fork" in str(error), error
        os.write(1, b"forked\\n")
        time.sleep(60)
    os._exit(1)
os.write(1, b"%d\\n" % forked)
time.sleep(60)
"""


def test_live_process_locks_the_store_and_its_forked_child_does_not(tmp_path: Path, kind: str) -> None:
    with children.start(HOLD, tmp_path / NAMES[kind], kind) as holder:
        assert holder.stdout is not None
        (fork,) = {holder.stdout.readline().strip(), holder.stdout.readline().strip()} - {"forked"}
        try:
            with pytest.raises(StorageLocked, match=rf"in use by process {holder.pid}\b"):
                make(kind, tmp_path).open()
            holder.kill()
            holder.wait()
            storage = make(kind, tmp_path)
            assert storage.open().last_entry == EntryId(1, 9)
            assert len(entry_ids(storage.read(1, 9, UNLIMITED))) == 9
            storage.close()
        finally:
            os.kill(int(fork), signal.SIGKILL)


# Only RocksdbStorage --------------------------------------------------------------------------------------------------


@pytest.fixture
def rocks(tmp_path: Path) -> Path:
    """A store that was closed."""
    pytest.importorskip("rocksdict")
    storage = RocksdbStorage(tmp_path / "rocks")
    storage.open()
    storage.initialise(Identity("cluster", "n1", "store-1"), [membership(1, 1)])
    storage.write(Ballot(1, "n1"), [commands(1, 2, 20)])
    storage.close()
    return tmp_path / "rocks"


def make_foreign(path: Path) -> None:
    shutil.rmtree(path)
    path.with_name("rocks.lock").unlink()
    path.mkdir()
    (path / "notes.txt").write_text("Dear diary")


def make_newer(path: Path) -> None:
    mark = path / "geraft-format"
    mark.write_text(mark.read_text().replace(str(FORMAT_VERSION), "99"))


def make_without_mark(path: Path) -> None:
    (path / "geraft-format").unlink()


def make_without_wal(path: Path) -> None:
    for wal in path.glob("*.log"):
        if wal.stat().st_size:
            wal.unlink()
    for table in path.glob("*.sst"):
        table.unlink()


@pytest.mark.parametrize(
    ("damage", "error"),
    [
        (make_foreign, StorageForeign),
        (make_newer, StorageFormatTooNew),
        (make_without_mark, StorageCorrupt),
        (make_without_wal, StorageCorrupt),
    ],
)
def test_foreign_or_incomplete_rocksdb_is_rejected(
    rocks: Path, damage: Callable[[Path], None], error: type[StorageError]
) -> None:
    damage(rocks)
    with pytest.raises(error, match=re.escape(str(rocks))):
        RocksdbStorage(rocks).open()


def test_missing_rocksdict_names_the_package_to_install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "rocksdict", None)
    with pytest.raises(ConfigError, match="pip install rocksdict"):
        RocksdbStorage(tmp_path / "rocks")
