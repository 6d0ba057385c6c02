"""Stores and backups of earlier versions open with all that they held. formats/README.md tells where they are from."""

from __future__ import annotations

import json
import re
import sqlite3
import tarfile
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from geraft import FileRepository, FileStorage, RaftNode, RocksdbStorage, SqliteStorage, to_raft_app
from geraft.cli import main
from geraft.core.entries import Ballot
from geraft.errors import StorageCorrupt, StorageFormatTooNew
from geraft.kv import KeyValueApp, commands
from geraft.storage import rocksdb, sqlite_schema
from geraft.storage import store_lock as holding

FORMATS = Path(__file__).parent / "formats"
STORES = sorted(path.name.removesuffix(".tar.xz") for path in FORMATS.glob("*.tar.xz"))
KINDS = {"sqlite": SqliteStorage, "file": FileStorage, "rocksdb": RocksdbStorage}
STATE = {"a": b"5", "b": b"2", "c": b"3", "d": b"4"}


def unpacked(name: str, directory: Path) -> Any:
    """The store of that name, not open."""
    if name.startswith("rocksdb"):
        pytest.importorskip("rocksdict", reason="needs the extra rocksdb")
    with tarfile.open(FORMATS / f"{name}.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # since 3.11.4
        archive.extractall(directory)
    return KINDS[name.partition("-")[0]](str(directory / "log"))


def state_of(node: RaftNode) -> dict[str, bytes]:
    found = {key: commands.decode_value(node.read(commands.get(key), timeout_seconds=30.0)) for key in STATE}
    return {key: value for key, value in found.items() if value is not None}


@pytest.mark.slow
@pytest.mark.parametrize("name", STORES)
def test_a_node_goes_on_from_a_store_of_an_earlier_version(name: str, tmp_path: Path) -> None:
    earlier = unpacked(name, tmp_path)
    for storage in (earlier, type(earlier)(earlier.path)):  # the second time it has today's format
        app = to_raft_app(KeyValueApp(), FileRepository(str(tmp_path / "snapshots")))
        with RaftNode(app, storage, id="n1", listen="127.0.0.1:0") as node:
            assert state_of(node) == STATE
            node.apply(commands.put("e", b"6"), timeout_seconds=30.0)


@pytest.mark.parametrize("name", STORES)
def test_geraft_log_reads_it(name: str, tmp_path: Path) -> None:
    unpacked(name, tmp_path)
    done = CliRunner().invoke(main, ["log", "dump", str(tmp_path / "log"), "--json"])
    assert done.exit_code == 0, done.output
    told = [json.loads(line) for line in done.output.splitlines() if line.startswith("{")]
    indexes = [entry["index"] for entry in told if "index" in entry]
    assert indexes == list(range(1, len(indexes) + 1)) and len(indexes) >= 7


@pytest.mark.parametrize(("kind", "schema"), [("sqlite", sqlite_schema), ("rocksdb", rocksdb)])
def test_there_is_a_store_of_each_earlier_format_and_its_version_refuses_it_afterwards(kind: str, schema: Any) -> None:
    earlier = set(range(schema.OLDEST_FORMAT, schema.FORMAT_VERSION))
    assert {int(name.split("-")[1]) for name in STORES if name.startswith(kind)} == earlier
    for version in earlier:
        with pytest.raises(StorageFormatTooNew, match="install the newer geraft"):
            holding.check_format("n1.db", schema.FORMAT_VERSION, version, 1)


def test_damage_is_not_made_good_by_the_migration(tmp_path: Path) -> None:
    storage = unpacked("sqlite-2-first", tmp_path)
    with sqlite3.connect(storage.path) as tool:
        tool.execute("UPDATE ballot SET term = 1")
    tool.close()
    before = (tmp_path / "log").read_bytes()
    with pytest.raises(StorageCorrupt, match="a checksum in its table ballot is wrong"):
        storage.open()
    assert (tmp_path / "log").read_bytes() == before


def test_a_migration_that_is_interrupted_has_changed_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    storage = unpacked("sqlite-1", tmp_path)

    def fail(*_: object) -> None:
        raise sqlite3.OperationalError("database or disk is full")

    with monkeypatch.context() as broken:
        broken.setattr(sqlite_schema, "_seal", fail)  # the last step but one
        with pytest.raises(Exception, match="disk is full"):
            storage.open()
    state = storage.open()
    assert state.ballot == Ballot(2, "n1") and state.last_entry.index >= 9
    storage.close()


def test_a_backup_of_an_earlier_version_can_be_restored(tmp_path: Path) -> None:
    directory = tmp_path / "n1"
    arguments = ["--id", "n1", "--data-dir", str(directory), "--bootstrap", "n1=127.0.0.1:7001"]
    done = CliRunner().invoke(main, ["restore", str(FORMATS / "backup-1.geraft"), *arguments])
    assert done.exit_code == 0, done.output
    (log,) = [path for path in directory.iterdir() if re.fullmatch(r"log(\.db)?", path.name)]
    (snapshots,) = [path for path in directory.iterdir() if path.name.startswith("snapshots")]
    app = to_raft_app(KeyValueApp(), FileRepository(str(snapshots)))
    with RaftNode(app, SqliteStorage(log), id="n1", listen="127.0.0.1:0") as node:
        assert state_of(node) == STATE
