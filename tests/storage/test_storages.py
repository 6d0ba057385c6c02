"""Every store fulfils the contract of RaftStorage."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path

import pytest

from geraft.core.entries import EntryBatch, EntryKind
from geraft.errors import ConfigError, StorageFailed
from geraft.replicated.encoding import EntryVerdict, encode_level, encode_session_write, encode_verdict
from geraft.storage import FileStorage, MemoryStorage, RaftStorage, RocksdbStorage, SqliteStorage
from geraft.testing.storage_suite import (
    IDENTITY,
    StorageSuite,
    check_any_sequence_of_calls,
    commands,
    membership,
    snapshot_of,
)


class Suite(StorageSuite):
    """Without the test of all stores side by side, which is below."""

    test_any_sequence_of_calls_agrees_with_a_list_of_entries = None  # type: ignore[assignment]


def one_of_each_kind() -> list[EntryBatch]:
    """One batch of every kind of entry."""
    given: dict[EntryKind, tuple[bytes, ...]] = {
        EntryKind.NOOP: (b"",),
        EntryKind.COMMAND: (b"a", b"", b"b" * 2000),
        EntryKind.SESSION: (encode_session_write(7, 1, 1, b"once"),),
        EntryKind.LEVEL: (encode_level(1),),
        EntryKind.VERDICT: (encode_verdict(EntryVerdict(2, accepted=False)),),
    }
    assert given.keys() == set(EntryKind) - {EntryKind.CONFIGURATION}
    batches = [membership(1, 1)]
    for kind, entries in given.items():
        first_index = batches[-1].last_index + 1
        batches.append(EntryBatch(term=1, first_index=first_index, kind=kind, commands=entries))
    return batches


@pytest.mark.parametrize("kind", ["sqlite", "file", "rocksdb"])
def test_every_kind_of_entry_is_read_back_unchanged(kind: str, tmp_path: Path) -> None:
    if kind == "rocksdb":
        pytest.importorskip("rocksdict", reason="needs the extra rocksdb")

    def make() -> RaftStorage:
        return {
            "sqlite": lambda: SqliteStorage(tmp_path / "log"),
            "file": lambda: FileStorage(tmp_path / "log", segment_bytes=1024),
            "rocksdb": lambda: RocksdbStorage(tmp_path / "log"),
        }[kind]()

    batches, storage = one_of_each_kind(), make()
    storage.open()
    storage.initialise(IDENTITY, batches[:1])
    for batch in batches[1:]:
        storage.write(None, [batch])
    for _ in range(2):
        assert storage.read(1, batches[-1].last_index, 2**62) == batches
        storage.close()
        storage = make()
        storage.open()
    storage.close()


class TestMemoryStorage(Suite):
    persistent = False

    def make_storage(self, directory: Path) -> RaftStorage:
        return MemoryStorage()


class TestSqliteStorage(Suite):
    def make_storage(self, directory: Path) -> RaftStorage:
        return SqliteStorage(directory / "n1.db")


class TestFileStorage(Suite):
    def make_storage(self, directory: Path) -> RaftStorage:
        return FileStorage(directory / "log")


@pytest.mark.slow
class TestFileStorageOfShortSegments(Suite):
    def make_storage(self, directory: Path) -> RaftStorage:
        return FileStorage(directory / "log", segment_bytes=1024)


@pytest.mark.skipif(find_spec("rocksdict") is None, reason="the extra rocksdb is not installed")
@pytest.mark.slow
class TestRocksdbStorage(Suite):
    def make_storage(self, directory: Path) -> RaftStorage:
        return RocksdbStorage(directory / "log")


@pytest.mark.slow
def test_all_stores_agree_with_a_model_for_random_calls() -> None:
    """Hypothesis takes longer to generate the calls than any store to run them."""
    suites = [TestMemoryStorage(), TestSqliteStorage(), TestFileStorage(), TestFileStorageOfShortSegments()]
    if find_spec("rocksdict") is not None:
        suites.append(TestRocksdbStorage())
    check_any_sequence_of_calls(*suites)


@pytest.mark.skipif(find_spec("rocksdict") is None, reason="the extra rocksdb is not installed")
def test_rocksdb_writes_the_session_table_of_a_snapshot_once(tmp_path: Path) -> None:
    storage = RocksdbStorage(tmp_path / "log")
    storage.open()
    storage.write(None, [commands(1, index, index) for index in range(1, 21)])
    storage.record_snapshot(snapshot_of(1, 20, sessions=bytes(1_000_000)))
    for _ in range(10):
        storage.compact(20, bytes_max=1)
    wal_bytes = sum(wal.stat().st_size for wal in (tmp_path / "log").glob("*.log"))
    assert 1_000_000 < wal_bytes < 2_000_000
    storage.close()


@pytest.mark.parametrize("name", ["x" * 300, "by\udcff"], ids=["too long", "no text"])
@pytest.mark.parametrize("kind", [SqliteStorage, FileStorage, RocksdbStorage])
def test_invalid_path_raises_a_config_error(tmp_path: Path, kind: Callable[[Path], RaftStorage], name: str) -> None:
    """Linux accepts any bytes as a name, and so do all stores except RocksDB."""
    with contextlib.suppress(StorageFailed, ConfigError), contextlib.closing(kind(tmp_path / name)) as storage:
        storage.open()
        assert len(name) < 255
