"""A directory that is opened with the wrong app loses nothing."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft.errors import SnapshotFailed, StorageForeign
from geraft.kv import KeyValueApp
from geraft.runtime.startup import lifecycle
from geraft.sql import Database
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses


class Bank(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.balances: dict[str, int] = {}

    @geraft.command
    def deposit(self, account: str, cents: int) -> None:
        self.balances[account] = self.balances.get(account, 0) + cents

    @geraft.query
    def balance(self, account: str) -> int:
        return self.balances[account]


class Shop(geraft.ReplicatedObject):
    @geraft.command
    def sell(self) -> None: ...


@pytest.mark.slow
@pytest.mark.parametrize("wrong", [KeyValueApp, Database])
def test_log_is_kept_until_the_right_app_is_opened(tmp_path: Path, wrong: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lifecycle, "do_last_work", lambda parts: None)  # as after a crash
    members = {"n1": free_addresses(1)[0]}
    with geraft.open(tmp_path, Bank, id="n1", members=members) as bank:
        bank.deposit("ann", 5)
    for _ in range(2):  # an app with a disk of its own does not read the log again
        opened = geraft.open(tmp_path, wrong, id="n1", members=members)
        with opened if isinstance(opened, geraft.OpenedNode) else opened.node as node:
            node.wait_until_applied(node.read_index())
            with pytest.raises(SnapshotFailed, match="seems to be that of another app"):
                node.take_snapshot()
    with geraft.open(tmp_path, Bank, id="n1", members=members) as bank:
        assert bank.balance("ann") == 5


@pytest.mark.slow
@pytest.mark.parametrize("wrong", [KeyValueApp, Shop, Structures, Database])
def test_snapshot_is_kept_until_the_right_app_is_opened(tmp_path: Path, wrong: Any) -> None:
    members = {"n1": free_addresses(1)[0]}
    with geraft.open(tmp_path, Bank, id="n1", members=members) as bank:
        bank.deposit("ann", 5)
        bank.node.take_snapshot()
    with pytest.raises(StorageForeign, match="is of a Bank" if wrong in (Shop, Structures) else "of another app"):
        geraft.open(tmp_path, wrong, id="n1", members=members)
    with geraft.open(tmp_path, Bank, id="n1", members=members) as bank:
        assert bank.balance("ann") == 5
        assert bank.node.status().snapshot_index > 0


@pytest.mark.slow
def test_snapshot_of_another_class_before_a_compacted_log_is_foreign(tmp_path: Path) -> None:
    options: dict[str, Any] = {"members": {"n1": free_addresses(1)[0]}, "config": geraft.Config(trailing_entries=0)}
    with geraft.open(tmp_path, Bank, id="n1", **options) as bank:
        while not bank.node.status().log_base_index:
            bank.deposit("ann", 5)
            bank.node.take_snapshot()
    with pytest.raises(StorageForeign, match="is of a Bank, not of a Shop"):
        geraft.open(tmp_path, Shop, id="n1", **options)


def test_database_with_tables_makes_snapshots_despite_unknown_commands(tmp_path: Path) -> None:
    members = {"n1": free_addresses(1)[0]}
    with geraft.open(tmp_path, Database, id="n1", members=members) as db:
        db.execute("CREATE TABLE accounts (name)")
    with geraft.open(tmp_path, Database, id="n1", members=members) as db:
        db.node.apply(b"no SQL")
        assert db.node.take_snapshot() > 0
