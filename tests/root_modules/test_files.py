"""Files of stores and snapshots: their permissions, and the descriptors that they must not get."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from geraft.errors import StorageFailed
from geraft.files import new_file, when_descriptors_are_free
from geraft.simple import FileRepository
from geraft.storage import FileStorage, SqliteStorage
from geraft.testing.ports import free_addresses
from geraft.testing.storage_suite import IDENTITY, membership

STARTED_WITHOUT_STANDARD_DESCRIPTORS = """
import importlib.util, os, sys
from pathlib import Path
from geraft import FileRepository, FileStorage, MemoryStorage, RaftNode, RocksdbStorage, SqliteStorage, to_raft_app
from geraft.kv import KeyValueApp

directory, reported = Path(sys.argv[1]), []

def look(what):
    for number in (0, 1, 2):
        try:
            found = os.readlink(f"/proc/self/fd/{number}")
        except OSError:
            continue
        if found != os.devnull:
            reported.append(f"{what} got {number}: {found}")
    os.closerange(0, 3)

def chunks():
    look("a snapshot")
    yield b"x"

def snapshots():
    FileRepository(directory / "snapshots").save(1, chunks())

def node():
    RaftNode(to_raft_app(KeyValueApp(), FileRepository(directory / "snapshots")), MemoryStorage(), id="n1",
             bootstrap={"n1": sys.argv[2]}).start()

for name, start in {
    "FileStorage": FileStorage(directory / "file").open,
    "SqliteStorage": SqliteStorage(directory / "sqlite.db").open,
    "RocksdbStorage":
        RocksdbStorage(directory / "rocks").open if importlib.util.find_spec("rocksdict") else lambda: None,
    "FileRepository": snapshots,
    "a node": node,
}.items():
    start()
    look(name)
(directory / "reported").write_text("\\n".join(reported) or "nothing")
os._exit(0)
"""


@pytest.mark.slow
def test_no_file_or_socket_gets_a_standard_descriptor(tmp_path: Path) -> None:
    """Otherwise the output of a library to standard error would be written into the file."""
    (tmp_path / "program.py").write_text(STARTED_WITHOUT_STANDARD_DESCRIPTORS)
    subprocess.run(
        [
            "sh",
            "-c",
            'exec "$@" <&- >&- 2>&-',
            "sh",
            sys.executable,
            tmp_path / "program.py",
            tmp_path,
            *free_addresses(1),
        ],
        timeout=60,
        check=False,
    )
    assert (tmp_path / "reported").read_text() == "nothing"


@pytest.fixture(params=[0, 0o022, 0o077])
def umask(request: pytest.FixtureRequest) -> Iterator[None]:
    before = os.umask(request.param)
    yield
    os.umask(before)


@pytest.mark.usefixtures("umask")
def test_stores_and_snapshots_are_accessible_to_their_owner_only(tmp_path: Path) -> None:
    for storage in (FileStorage(tmp_path / "a" / "log"), SqliteStorage(tmp_path / "b" / "log.db")):
        storage.open()
        storage.initialise(IDENTITY, [membership(1, 1)])
    FileRepository(tmp_path / "c" / "snapshots").save(1, [b"state"])
    found = {path: path.stat().st_mode & 0o777 for path in tmp_path.rglob("*")}
    assert len(found) > 8
    assert {path: mode for path, mode in found.items() if mode != (0o700 if path.is_dir() else 0o600)} == {}


def test_symbolic_link_in_place_of_a_file_is_rejected(tmp_path: Path) -> None:
    victim = tmp_path / "victim"
    victim.write_text("precious")
    (tmp_path / "log.db.lock").symlink_to(victim)
    with pytest.raises(StorageFailed, match="lock"):
        SqliteStorage(tmp_path / "log.db").open()
    (tmp_path / "log.db.new").symlink_to(victim)
    (tmp_path / "log.db.lock").unlink()
    SqliteStorage(tmp_path / "log.db").open()
    (tmp_path / "file.new").symlink_to(victim)
    with new_file(str(tmp_path / "file"), str(tmp_path / "file.new")) as descriptor:
        os.write(descriptor, b"new")
    os.close(descriptor)
    assert (tmp_path / "file").read_text() == "new"
    assert victim.read_text() == "precious"


@pytest.mark.slow
def test_interpreter_exits_silently_with_an_open_store(tmp_path: Path) -> None:
    script = f"""
import sys
from geraft import SqliteStorage
store = sys.modules["kept"] = SqliteStorage({str(tmp_path / "n1.db")!r})  # until the last modules go
store.keep_for_itself({str(tmp_path)!r})
store.open()
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout + done.stderr == ""


def test_opening_is_repeated_although_descriptors_are_free_again() -> None:
    failures = [RuntimeError("unable to open the file")]  # as of a library, without errno

    def open_it() -> str:
        if failures:
            raise failures.pop()
        return "open"

    assert when_descriptors_are_free(open_it) == "open"
    failures += [RuntimeError("it is none"), RuntimeError("it is none")]
    with pytest.raises(RuntimeError, match="none"):
        when_descriptors_are_free(open_it)
