"""SimpleRaftApp, whose snapshot is bytes, and the snapshot repositories."""

from __future__ import annotations

import os
import re
import resource
import shutil
import stat
import sys
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from geraft.app import MakeSnapshot
from geraft.errors import ConfigError, StorageCorrupt, StorageFailed
from geraft.security.at_rest import EncryptedRepository
from geraft.simple import (
    FileRepository,
    FsspecRepository,
    MemoryRepository,
    SimpleRaftApp,
    SnapshotRepository,
    to_raft_app,
)
from geraft.storage import SqliteStorage
from geraft.storage.snapshot_repositories import CHUNK_BYTES, UNSYNCED_BYTES_MAX


class Sum(SimpleRaftApp):
    """Adds up the numbers it is given; asks for a snapshot at every "copy"."""

    def __init__(self) -> None:
        self.total = 0

    def process_read(self, request: bytes) -> bytes:
        return b"%d" % self.total

    def process_write(self, request: bytes, entry_index: int) -> bytes | tuple[bytes, MakeSnapshot]:
        if request == b"copy":
            return b"copied", MakeSnapshot.COPY
        if request == b"fold":
            return b"folded", MakeSnapshot.FOLD
        self.total += int(request)
        return b"%d" % self.total

    def snapshot(self) -> bytes:
        return b"%d" % self.total

    def restore(self, snapshot: bytes | None) -> None:
        self.total = int(snapshot or b"0")


class FoldingSum(Sum):
    def fold(self, old_snapshot: bytes | None, requests: Sequence[bytes]) -> bytes:
        return super().fold(old_snapshot, requests)


class Bucket:
    """The storage used by the repository in docs/toolkit/snapshots.md."""

    def __init__(self) -> None:
        self.stored: dict[str, bytes] = {}
        self.put = self.stored.__setitem__
        self.get = self.stored.get
        self.names = self.stored.keys

    def delete(self, name: str) -> None:
        self.stored.pop(name, None)


def documented_repository() -> SnapshotRepository:
    page = (Path(__file__).parents[2] / "docs" / "toolkit/snapshots.md").read_text()
    (code,) = [code for code in re.findall(r"```python\n(.*?)```", page, re.DOTALL) if "BucketRepository" in code]
    names: dict[str, Any] = {}
    exec(code, names)
    repository: SnapshotRepository = names["BucketRepository"](Bucket())
    return repository


def make_repository(kind: str, directory: Path) -> SnapshotRepository:
    if kind == "documented":
        return documented_repository()
    if kind == "memory":
        return MemoryRepository()
    if kind == "encrypted":
        return EncryptedRepository(FileRepository(directory), lambda: [bytes(32)])
    if kind == "file":
        return FileRepository(directory)
    pytest.importorskip("fsspec")
    url = f"memory://{directory}" if kind == "fsspec memory" else f"file://{directory}"
    return FsspecRepository(url)


@pytest.fixture(params=["documented", "memory", "file", "encrypted", "fsspec memory", "fsspec file"])
def repository(request: pytest.FixtureRequest, tmp_path: Path) -> SnapshotRepository:
    return make_repository(request.param, tmp_path / "snapshots")


def test_writes_are_answered_and_snapshot_requests_passed_on(repository: SnapshotRepository) -> None:
    app = to_raft_app(Sum(), repository)
    assert app.process_write(b"5", 3) == (b"5", MakeSnapshot.NONE)
    assert app.process_write(b"7", 4) == (b"12", MakeSnapshot.NONE)
    assert app.process_read(b"") == b"12"
    assert app.process_write(b"fold", 5) == (b"folded", MakeSnapshot.FOLD)
    assert repository.indexes() == []


def test_snapshots_are_for_their_owner_alone(tmp_path: Path) -> None:
    """Also in a directory that other users may read."""
    for kind in ("file", "fsspec file"):
        directory = tmp_path / kind
        directory.mkdir(mode=0o755)
        make_repository(kind, directory).save(5, [b"state"])
        assert [one.stat().st_mode & 0o777 for one in directory.iterdir()] == [0o600]


def test_a_copy_holds_the_state_of_its_index_and_can_be_installed(repository: SnapshotRepository) -> None:
    app = to_raft_app(Sum(), repository)
    app.keep_beside("")
    app.process_write(b"5", 1)
    assert app.process_write(b"copy", 2) == (b"copied", MakeSnapshot.COPY)
    store = app.copy_snapshot(2)
    assert store is not None
    app.process_write(b"100", 3)
    assert repository.indexes() == [], "another thread stores it, not the one that applies writes"
    store()
    assert repository.indexes() == [2]
    app.install_snapshot(2)
    assert app.process_read(b"") == b"5"
    app.install_snapshot(None)
    assert app.process_read(b"") == b"0"


def test_a_fold_is_the_old_snapshot_and_the_commands_since(repository: SnapshotRepository) -> None:
    app = to_raft_app(FoldingSum(), repository)
    app.keep_beside("")
    app.fold_snapshot(None, [b"1", b"2"], 2)
    app.fold_snapshot(2, [b"10"], 3)
    assert app.process_read(b"") == b"0", "folding must not change the present state"
    app.install_snapshot(3)
    assert app.process_read(b"") == b"13"


def test_snapshots_in_memory_work_beside_an_open_store(tmp_path: Path) -> None:
    """As in a simulation beside a running node, whose snapshots and log are in memory."""
    storage = SqliteStorage(tmp_path / "log.db")
    storage.open()
    try:
        app = to_raft_app(FoldingSum(), MemoryRepository())
        app.keep_beside("")
        app.process_write(b"copy", 1)
        store = app.copy_snapshot(1)
        assert store is not None
        store()
        app.fold_snapshot(1, [b"5"], 2)
        assert b"".join(app.open_snapshot(2)) == b"5"
    finally:
        storage.close()


def test_app_that_fails_without_a_snapshot_gets_an_explanation() -> None:
    class Forgetful(Sum):
        def restore(self, snapshot: bytes | None) -> None:
            self.total = int(snapshot)  # type: ignore[arg-type]

    with pytest.raises(TypeError) as raised:
        to_raft_app(Forgetful()).install_snapshot(None)
    assert "restore(None) was called, which must set the empty state" in raised.value.__notes__[0]


def test_folding_an_app_with_arguments_raises_a_helpful_error() -> None:
    class Named(Sum):
        def __init__(self, name: str) -> None:
            super().__init__()

    with pytest.raises(TypeError, match=r"Named can't be created without arguments .* override its method fold"):
        Named("x").fold(None, [])


@pytest.mark.parametrize("length", [0, 1, CHUNK_BYTES, 3 * CHUNK_BYTES + 5])
def test_saved_snapshot_is_read_back(repository: SnapshotRepository, length: int) -> None:
    snapshot = os.urandom(length)
    repository.save(7, [snapshot[:10], snapshot[10:]])
    chunks = list(repository.open(7))
    assert b"".join(chunks) == snapshot
    assert all(len(chunk) <= CHUNK_BYTES for chunk in chunks) or type(repository).__name__ == "BucketRepository"


def test_snapshots_are_listed_replaced_and_deleted(repository: SnapshotRepository) -> None:
    for index in (30, 4, 200):
        repository.save(index, [b"%d" % index])
    repository.save(4, [b"again"])
    assert repository.indexes() == [4, 30, 200]
    assert b"".join(repository.open(4)) == b"again"
    repository.delete(30)
    repository.delete(30)
    assert repository.indexes() == [4, 200]
    with pytest.raises(StorageFailed, match="no snapshot"):
        b"".join(repository.open(30))


@pytest.mark.parametrize("kind", ["file", "fsspec file"])
def test_interrupted_source_leaves_no_partial_snapshot(tmp_path: Path, kind: str) -> None:
    def chunks() -> Iterator[bytes]:
        yield b"half"
        raise ConnectionError("the sender is gone")

    repository = make_repository(kind, tmp_path)
    with pytest.raises(StorageFailed, match="the sender is gone"):
        repository.save(1, chunks())
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("kind", ["file", "fsspec file"])
def test_snapshot_on_a_full_disk_leaves_nothing_and_the_next_one_succeeds(tmp_path: Path, kind: str) -> None:
    repository = make_repository(kind, tmp_path)
    repository.save(1, [b"older"])
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, limits[1]))
    try:
        with pytest.raises(StorageFailed):
            repository.save(2, [b"x" * 500] * 100)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert [path.name for path in tmp_path.iterdir()] == ["snapshot-00000000000000000001"]
    repository.save(2, [b"newer"])
    assert [b"".join(repository.open(index)) for index in repository.indexes()] == [b"older", b"newer"]


@pytest.mark.parametrize("kind", ["file", "fsspec file"])
def test_a_directory_that_was_deleted_is_made_again(tmp_path: Path, kind: str) -> None:
    """For example by a clean-up of /tmp or /run."""
    repository = make_repository(kind, tmp_path / "snapshots")
    repository.save(1, [b"older"])
    shutil.rmtree(tmp_path / "snapshots")
    with pytest.raises(StorageFailed, match="there is no snapshot"):
        b"".join(repository.open(1))
    repository.delete(1)
    assert repository.indexes() == []
    shutil.rmtree(tmp_path / "snapshots", ignore_errors=True)
    repository.save(2, [b"newer"])
    assert b"".join(repository.open(2)) == b"newer"


@pytest.mark.parametrize("kind", ["file", "fsspec file"])
def test_next_start_deletes_files_left_over_from_a_crash(tmp_path: Path, kind: str) -> None:
    make_repository(kind, tmp_path).save(1, [b"whole"])
    (tmp_path / "snapshot-00000000000000000002.temporary").write_bytes(b"half")
    (tmp_path / "notes.txt").write_bytes(b"not ours")
    assert make_repository(kind, tmp_path).indexes() == [1]
    assert sorted(path.name for path in tmp_path.iterdir()) == ["notes.txt", "snapshot-00000000000000000001"]


@pytest.mark.parametrize(
    "damage",
    [
        lambda file: file[:-1],
        lambda file: file[: len(file) // 2],
        lambda file: file[:5],
        lambda file: b"",
        lambda file: b"X" + file[1:],
        lambda file: file[:40] + bytes([file[40] ^ 1]) + file[41:],
        lambda file: file[:-1] + bytes([file[-1] ^ 1]),
        lambda file: file + b"more",
    ],
    ids=["last byte", "half", "magic only", "empty", "magic", "one bit", "checksum", "tail"],
)
@pytest.mark.parametrize("kind", ["file", "fsspec file"])
def test_damaged_snapshot_is_detected_before_it_is_installed(
    tmp_path: Path, damage: Callable[[bytes], bytes], kind: str
) -> None:
    repository = make_repository(kind, tmp_path)
    app = Sum()
    app.total = 99
    repository.save(1, [b"7" * 1000])
    (path,) = tmp_path.iterdir()
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(StorageCorrupt) as caught:
        to_raft_app(app, repository).install_snapshot(1)
    assert caught.value.path == str(path)
    assert app.total == 99


def test_url_without_a_file_system_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("fsspec")
    with pytest.raises(ConfigError, match="nonsense"):
        FsspecRepository("nonsense://bucket/n1")
    monkeypatch.setitem(sys.modules, "fsspec.core", None)
    with pytest.raises(ConfigError, match="pip install fsspec"):
        FsspecRepository("memory://n1")


@pytest.mark.parametrize("kind", ["file", "fsspec file"])
def test_file_and_fsspec_repositories_share_one_format(tmp_path: Path, kind: str) -> None:
    make_repository(kind, tmp_path).save(7, [b"a" * 1000, b"b"])
    for other in ("file", "fsspec file"):
        assert b"".join(make_repository(other, tmp_path).open(7)) == b"a" * 1000 + b"b"


@pytest.mark.parametrize("kind", [FileRepository, FsspecRepository])
def test_large_snapshot_is_synced_in_parts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: Callable[[str], SnapshotRepository]
) -> None:
    """One sync of a large file would delay the syncs of the log on the same disk."""
    repository, synced_sizes = kind(str(tmp_path)), [0]

    def note(descriptor: int) -> None:
        if stat.S_ISREG((found := os.fstat(descriptor)).st_mode):
            synced_sizes.append(found.st_size)

    monkeypatch.setattr("geraft.files.sync_file", note)
    chunks = [bytes(CHUNK_BYTES)] * (3 * UNSYNCED_BYTES_MAX // CHUNK_BYTES)
    repository.save(1, chunks)
    steps = [later - earlier for earlier, later in pairwise(synced_sizes)]
    assert len(steps) == 4 and max(steps) <= UNSYNCED_BYTES_MAX + CHUNK_BYTES
    assert list(repository.open(1)) == chunks
