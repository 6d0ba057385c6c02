"""geraft log detects the kind of a log store."""

from __future__ import annotations

from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path

import pytest

from geraft.admin.command import Failed
from geraft.cli.log_stores import open_log_store
from geraft.core.entries import EntryId
from geraft.storage import LOG_NAMES, FileStorage, RaftStorage, RocksdbStorage, SqliteStorage
from geraft.testing.storage_suite import commands

KINDS: dict[str, Callable[[Path], RaftStorage]] = {
    "sqlite": SqliteStorage,
    "file": FileStorage,
    "rocksdb": RocksdbStorage,
}


@pytest.mark.parametrize("kind", LOG_NAMES)
def test_store_of_any_kind_is_found_by_its_files(tmp_path: Path, kind: str) -> None:
    if kind == "rocksdb" and find_spec("rocksdict") is None:
        pytest.skip("the extra rocksdb is not installed")
    path = tmp_path / LOG_NAMES[kind]
    storage = KINDS[kind](path)
    storage.open()
    storage.write(None, [commands(3, 1, 7)])
    storage.close()
    for place in (tmp_path, path):
        with open_log_store(place) as (found, state):
            assert type(found) is type(storage)
            assert state.last_entry == EntryId(3, 7)


def test_opening_an_empty_directory_creates_no_store(tmp_path: Path) -> None:
    with pytest.raises(Failed, match="holds no log store"), open_log_store(tmp_path):
        pass
    assert list(tmp_path.iterdir()) == []
