"""A store is locked by one living process, and not by its children."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
import storage_children as children

from geraft.core.entries import Ballot, EntryId
from geraft.errors import StorageFailed, StorageLocked
from geraft.storage import FileStorage, RocksdbStorage, SqliteStorage, disk
from geraft.storage.base import RaftStorage
from geraft.storage.disk import DiskStorage
from geraft.storage.store_lock import lock_store

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

STORES = {"log": FileStorage, "n1.db": SqliteStorage}
"""Programs that hold the lock, by the way in which they do."""

HOLD = """
kind = FileStorage if sys.argv[1].endswith("log") else SqliteStorage
storage = kind(sys.argv[1])
storage.open()
storage.write(None, [commands(1, 1, 9)])
"""
WAIT = """
print("open", flush=True)
sys.stdin.read()
"""
START_AND_FORK = """
import subprocess
slept = subprocess.Popen(["sleep", "60"], close_fds=False)
forked = os.fork()
if forked == 0:
    try:
        for use in (lambda: storage.write(Ballot(9), []), lambda: storage.read(1, 1, 1), storage.open):
            try:
                use()
            except StorageFailed as error:
                assert "fork" in str(error), error
            except StorageLocked as error:
                assert use == storage.open and str(os.getppid()) in str(error), error
            else:
                os._exit(1)
        storage.close()
        os.write(1, b"forked\\n")
        time.sleep(60)
    finally:
        os._exit(1)
os.write(1, b"%d %d\\n" % (slept.pid, forked))
time.sleep(60)
"""

Make = Callable[[Path], RaftStorage]


@pytest.fixture(params=STORES)
def path(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    place: Path = tmp_path / request.param
    return place


@pytest.fixture
def make(path: Path) -> Make:
    return STORES[path.name]


def test_lock_ends_with_its_process(path: Path, make: Make) -> None:
    alias = path.with_name("alias")
    alias.symlink_to(path)
    with children.start(HOLD + WAIT, path) as holder:
        try:
            assert holder.stdout is not None
            assert holder.stdout.readline() == "open\n"
            for name in (path, alias):
                with pytest.raises(StorageLocked, match=rf"{path.name} is in use by process {holder.pid}\b"):
                    make(name).open()
        finally:
            holder.kill()
    storage = make(path)
    assert storage.open().last_entry == EntryId(1, 9)
    storage.close()


def test_children_of_the_holder_do_not_keep_the_lock(path: Path, make: Make) -> None:
    with children.start(HOLD + START_AND_FORK, path) as holder:
        assert holder.stdout is not None
        lines = [holder.stdout.readline(), holder.stdout.readline()]
        assert "forked\n" in lines
        (pids,) = (line for line in lines if line != "forked\n")
        try:
            with pytest.raises(StorageLocked):
                make(path).open()
            holder.kill()
            holder.wait()
            storage = make(path)
            assert storage.open().last_entry == EntryId(1, 9)
            storage.close()
        finally:
            for pid in pids.split():
                os.kill(int(pid), signal.SIGKILL)


def test_unreferenced_store_releases_its_lock(path: Path, make: Make) -> None:
    storage = make(path)
    storage.open()
    del storage
    again = make(path)
    again.open()
    again.close()


@pytest.fixture(params=[SqliteStorage, FileStorage, RocksdbStorage])
def kind(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> type[DiskStorage]:
    if request.param is RocksdbStorage:
        pytest.importorskip("rocksdict", reason="needs the extra rocksdb")
    monkeypatch.setattr(disk, "FILE_CHECK_SECONDS", 0.0)
    made: type[DiskStorage] = request.param
    return made


@pytest.mark.linux
def test_store_with_deleted_files_rejects_writes_and_keeps_new_files(tmp_path: Path, kind: type[DiskStorage]) -> None:
    """As by a job that cleans /tmp. Later writes would be acknowledged, and lost with the process."""
    place = tmp_path / "place"
    first = kind(place / "log")
    first.open()
    first.write(Ballot(1), [])
    shutil.rmtree(place)
    with pytest.raises(StorageFailed, match="deleted or replaced while the store was open"):
        first.write(Ballot(2), [])
    with pytest.raises(StorageFailed, match="accepts no more writes"):
        first.write(Ballot(3), [])
    if kind is not RocksdbStorage:  # RocksDB has one database per path in a process, whatever files are there
        with closing(kind(place / "log")) as second:
            second.open()
            second.write(Ballot(7), [])
            first.close()
            second.write(Ballot(8), [])
        with closing(kind(place / "log")) as third:
            assert third.open().ballot == Ballot(8)


def test_deleted_lock_file_is_locked_again_unless_another_process_has_it(
    tmp_path: Path, kind: type[DiskStorage]
) -> None:
    with closing(kind(tmp_path / "log")) as storage:
        storage.open()
        storage.announce("n1:7001")
        os.unlink(storage.lock_path)
        storage.write(Ballot(1), [])
        with pytest.raises(StorageLocked, match="n1:7001"):
            kind(tmp_path / "log").open()

        os.unlink(storage.lock_path)
        other = lock_store(storage.lock_path, str(tmp_path / "log"))
        with pytest.raises(StorageLocked):
            storage.write(Ballot(2), [])
        with pytest.raises(StorageFailed, match="accepts no more writes"):
            storage.write(Ballot(3), [])
        other.release()
