"""An outdated store is moved aside as a whole, also across crashes, and nothing else in its directory is touched."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from geraft.core.founding import first_entry
from geraft.core.membership import initial_configuration
from geraft.errors import StorageFailed, StorageLocked
from geraft.opening import storage_in
from geraft.storage import LOG_NAMES, FileStorage, Identity, MemoryStorage, RocksdbStorage, SqliteStorage
from geraft.storage.disk import DiskStorage
from geraft.storage.set_aside import can_be_set_aside, mark_as_outdated, set_aside_if_marked

KINDS: dict[str, Callable[[Path], DiskStorage]] = {
    "sqlite": SqliteStorage,
    "file": FileStorage,
    "rocksdb": RocksdbStorage,
}
IDENTITY = Identity("cluster", "n1", "store")
STATE = ("snapshots/snapshot-1", "databases/default.0.pages", "databases/default.0123456789abcdef.data", "data.db")


def filled(directory: Path, kind: str = "sqlite") -> DiskStorage:
    storage = KINDS[kind](directory / LOG_NAMES[kind])
    storage.open()
    storage.initialise(IDENTITY, [first_entry(initial_configuration({"n1": "host:1"}))])
    storage.close()
    for name in (*STATE, "notes.txt"):
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(name)
    return storage


def identity_in(directory: Path) -> Identity | None:
    storage = storage_in(directory)
    try:
        return storage.open().identity
    finally:
        storage.close()


@pytest.mark.parametrize("kind", KINDS)
def test_rule_21_move_that_is_interrupted_at_any_rename_is_completed(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if kind == "rocksdb":
        pytest.importorskip("rocksdict")  # an extra
    storage, rename, calls = filled(tmp_path, kind), Path.rename, count()

    def every_second_fails(path: Path, target: Path) -> Path:
        if next(calls) % 2:
            raise OSError("the disk fails")
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", every_second_fails)
    mark_as_outdated(storage.path)
    with pytest.raises(StorageFailed, match="can't be set aside: the disk fails"):
        set_aside_if_marked(storage)
    for _ in range(30):
        with suppress(StorageFailed):
            set_aside_if_marked(storage)
    (kept,) = (tmp_path / "set-aside").iterdir()
    assert (identity_in(kept), identity_in(tmp_path)) == (IDENTITY, None)
    assert type(storage_in(tmp_path)) is type(storage)
    assert [(kept / name).read_text() for name in STATE] == list(STATE)
    assert [name for name in (*STATE, "notes.txt") if (tmp_path / name).exists()] == ["notes.txt"]


def test_store_stays_without_a_mark_and_while_it_is_open(tmp_path: Path) -> None:
    storage = filled(tmp_path)
    set_aside_if_marked(storage)
    storage.open()
    mark_as_outdated(storage.path)
    with pytest.raises(StorageLocked):
        set_aside_if_marked(storage_in(tmp_path))
    storage.close()
    assert identity_in(tmp_path) == IDENTITY


def test_second_move_keeps_the_first(tmp_path: Path) -> None:
    for _ in range(2):
        storage = filled(tmp_path)
        mark_as_outdated(storage.path)
        set_aside_if_marked(storage)
    assert [identity_in(kept) for kept in (tmp_path / "set-aside").iterdir()] == [IDENTITY] * 2


def test_only_a_data_directory_with_its_snapshots_can_be_set_aside(tmp_path: Path) -> None:
    storage, other = SqliteStorage(tmp_path / "log.db"), SqliteStorage(tmp_path / "n1.db")
    assert can_be_set_aside(storage, storage.snapshots_path)
    assert not can_be_set_aside(storage, str(tmp_path / "elsewhere"))
    assert not can_be_set_aside(storage, "")
    assert not can_be_set_aside(other, other.snapshots_path)
    assert not can_be_set_aside(MemoryStorage(), "")
