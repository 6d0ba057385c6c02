"""Stores of earlier formats open with all their contents. formats/README.md describes the samples."""

from __future__ import annotations

import json
import shutil
import sqlite3
import tarfile
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from geraft import FileRepository, FileStorage, RaftNode, RocksdbStorage, SqliteStorage, to_raft_app
from geraft.cli import main
from geraft.core.entries import Ballot, EntryBatch, EntryKind
from geraft.errors import StorageCorrupt, StorageFormatTooNew
from geraft.kv import KeyValueApp, commands
from geraft.storage import rocksdb, segment, sqlite, sqlite_schema
from geraft.storage.formats import check_format

FORMATS = Path(__file__).parent / "formats"
STORES = sorted(path.name.removesuffix(".tar.xz") for path in FORMATS.glob("*.tar.xz"))
KINDS = {"sqlite": SqliteStorage, "file": FileStorage, "rocksdb": RocksdbStorage}
STATE = {"a": b"5", "b": b"2", "c": b"3", "d": b"4"}


def unpacked(name: str, directory: Path) -> Any:
    """Return the sample store of that name, not opened."""
    if name.startswith("rocksdb"):
        pytest.importorskip("rocksdict", reason="needs the extra rocksdb")
    with tarfile.open(FORMATS / f"{name}.tar.xz") as archive:
        archive.extractall(directory)
    return KINDS[name.partition("-")[0]](str(directory / "log"))


def state_of(node: RaftNode) -> dict[str, bytes]:
    found = {key: commands.decode_value(node.read(commands.get(key), timeout_seconds=30.0)) for key in STATE}
    return {key: value for key, value in found.items() if value is not None}


@pytest.mark.slow
@pytest.mark.parametrize("name", STORES)
def test_node_continues_from_a_store_of_an_earlier_format(name: str, tmp_path: Path) -> None:
    earlier = unpacked(name, tmp_path)
    for storage in (earlier, type(earlier)(earlier.path)):  # at the second open it has the present format
        app = to_raft_app(KeyValueApp(), FileRepository(str(tmp_path / "snapshots")))
        with RaftNode(app, storage, id="n1", listen="127.0.0.1:0") as node:
            assert state_of(node) == STATE
            node.apply(commands.put("e", b"6"), timeout_seconds=30.0)


def format_of(storage: Any) -> int:
    """Return the format that an earlier release would see."""
    if isinstance(storage, RocksdbStorage):
        return int(Path(storage.path, rocksdb.FORMAT_FILE).read_text().split()[-1])
    with closing(sqlite3.connect(storage.path)) as tool:
        (version,) = tool.execute("PRAGMA user_version").fetchone()
        (reported,) = tool.execute("SELECT format_version FROM meta").fetchone()
    assert version == reported
    return int(version)


@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("kind", ["sqlite", "rocksdb"])
def test_opened_store_has_a_format_that_release_0_1_0_refuses(kind: str, is_new: bool, tmp_path: Path) -> None:
    """That release would misapply the entries of higher feature levels."""
    storage = unpacked(f"{kind}-3", tmp_path)
    assert format_of(storage) == 3
    if is_new:
        storage = KINDS[kind](str(tmp_path / "new"))
    storage.open()
    storage.close()
    assert format_of(storage) == 4


@pytest.mark.parametrize("name", STORES)
def test_geraft_log_reads_stores_of_earlier_formats(name: str, tmp_path: Path) -> None:
    unpacked(name, tmp_path)
    done = CliRunner().invoke(main, ["log", "dump", str(tmp_path / "log"), "--json"])
    assert done.exit_code == 0, done.output
    reported = [json.loads(line) for line in done.output.splitlines() if line.startswith("{")]
    indexes = [entry["index"] for entry in reported if "index" in entry]
    assert indexes == list(range(1, len(indexes) + 1)) and len(indexes) >= 7


@pytest.mark.parametrize(("kind", "schema"), [("sqlite", sqlite_schema), ("rocksdb", rocksdb), ("file", segment)])
def test_each_earlier_format_has_a_sample_and_its_release_refuses_the_migrated_store(kind: str, schema: Any) -> None:
    earlier = set(range(schema.OLDEST_FORMAT, schema.FORMAT_VERSION))
    assert {int(name.split("-")[1]) for name in STORES if name.startswith(kind)} == earlier
    for version in earlier:
        with pytest.raises(StorageFormatTooNew, match="install the newer geraft"):
            check_format("n1.db", schema.FORMAT_VERSION, version, 1)


def test_migration_does_not_hide_damage(tmp_path: Path) -> None:
    storage = unpacked("sqlite-2-first", tmp_path)
    with sqlite3.connect(storage.path) as tool:
        tool.execute("UPDATE ballot SET term = 1")
    tool.close()
    before = (tmp_path / "log").read_bytes()
    with pytest.raises(StorageCorrupt, match="a checksum in its table ballot is wrong"):
        storage.open()
    assert (tmp_path / "log").read_bytes() == before


def test_interrupted_migration_changes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    storage = unpacked("sqlite-1", tmp_path)

    def fail(*_: object) -> None:
        raise sqlite3.OperationalError("database or disk is full")

    with monkeypatch.context() as broken:
        broken.setattr(sqlite_schema, "_update_checksum", fail)  # the second to last step
        with pytest.raises(Exception, match="disk is full"):
            storage.open()
    state = storage.open()
    assert state.ballot == Ballot(2, "n1") and state.last_entry.index >= 9
    storage.close()


def killed_store_of_format_3(directory: Path, *, wal_format: int) -> SqliteStorage:
    """Return a store whose file has format 3, and whose WAL has ten entries. Releases up to 0.8.0 leave such stores."""
    with pytest.MonkeyPatch.context() as patch:
        for module in (sqlite, sqlite_schema):
            patch.setattr(module, "FORMAT_VERSION", 3)
        storage = unpacked("sqlite-3", directory / "running")
        last = storage.open().last_entry.index
        patch.setattr(sqlite, "FORMAT_VERSION", wal_format)
        storage._writer.execute(
            "UPDATE meta SET format_version = ?1, checksum = ?2",
            (wal_format, sqlite_schema.checksum_of(wal_format, *storage._state.identity)),
        )
        for index in range(last + 1, last + 11):
            storage.write(None, [EntryBatch(term=2, first_index=index, kind=EntryKind.COMMAND, commands=(b"x",))])
        for name in ("log", "log-wal"):
            shutil.copy(directory / "running" / name, directory / name)
        storage.close()
    return SqliteStorage(directory / "log")


def test_store_whose_wal_has_the_present_format_is_not_migrated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = killed_store_of_format_3(tmp_path, wal_format=4)
    monkeypatch.setattr(sqlite, "migrate", lambda _: pytest.fail("migrated"))
    storage.open()
    storage.close()
    assert format_of(storage) == 4


@pytest.mark.parametrize("wal_format", [3, 4])
def test_migration_does_not_hide_a_damaged_wal(tmp_path: Path, wal_format: int) -> None:
    storage = killed_store_of_format_3(tmp_path, wal_format=wal_format)
    wal = bytearray((tmp_path / "log-wal").read_bytes())
    wal[len(wal.rstrip(b"\0")) // 2] ^= 1
    (tmp_path / "log-wal").write_bytes(wal)
    with pytest.raises(StorageCorrupt):
        storage.open()
    assert (tmp_path / "log-wal").read_bytes() == wal
