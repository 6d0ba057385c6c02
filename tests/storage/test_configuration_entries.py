"""A configuration entry and the store's record of it become durable together."""

from __future__ import annotations

import sqlite3
from pathlib import Path
from typing import Any

import pytest
from storage_batches import commands

from geraft.core.entries import Ballot
from geraft.errors import StorageError
from geraft.storage import Identity, SqliteStorage
from geraft.testing.storage_suite import membership


def test_crash_leaves_no_configuration_entry_without_its_configuration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the node would start with the previous members, and count majorities among them."""
    storage = SqliteStorage(tmp_path / "n1.db")
    storage.open()
    storage.initialise(Identity("cluster", "n1", "store-1"), [membership(1, 1)])
    storage.write(Ballot(1, "n1"), [commands(1, 2, 3)])

    def crash(*args: Any) -> None:
        raise sqlite3.OperationalError("the power fails between two statements")

    monkeypatch.setattr(storage, "_insert_outline", crash)
    with pytest.raises(StorageError):
        storage.write(None, [membership(1, 4)])
    storage.close()
    again = SqliteStorage(tmp_path / "n1.db")
    state = again.open()
    again.close()
    assert (state.last_entry.index, [index for index, _ in state.configurations]) == (3, [1])
