"""A directory that is opened with the wrong app loses nothing."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft.errors import SnapshotFailed, StorageForeign
from geraft.kv import KeyValueApp
from geraft.runtime.extension import NodeExtension
from geraft.runtime.startup import lifecycle
from geraft.runtime.startup.app_check import AppCheck
from geraft.sql import Database
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until


class Bank(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.balances: dict[str, int] = {}

    @geraft.command
    def deposit(self, account: str, cents: int) -> None:
        self.balances[account] = self.balances.get(account, 0) + cents

    @geraft.query
    def balance(self, account: str) -> int:
        return self.balances[account]


@contextmanager
def without_app_names() -> Iterator[None]:
    """Let nodes store no name of their app, as below feature level 8 without a record."""
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(NodeExtension, "has_skipped_commands", lambda self: True)
        patches.setattr(AppCheck, "record", lambda self: None)
        yield


class Shop(geraft.ReplicatedObject):
    @geraft.command
    def sell(self) -> None: ...


@pytest.mark.slow
@pytest.mark.parametrize("wrong", [KeyValueApp, Database])
def test_log_is_kept_until_the_right_app_is_opened(tmp_path: Path, wrong: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lifecycle, "do_last_work", lambda parts: None)  # as after a crash
    members = {"n1": free_addresses(1)[0]}
    with without_app_names(), geraft.open(tmp_path, Bank, id="n1", members=members) as bank:
        bank.deposit("ann", 5)
    for _ in range(2):  # an app with a disk of its own does not read the log again
        opened = geraft.open(tmp_path, wrong, id="n1", members=members)
        with opened if isinstance(opened, geraft.OpenedNode) else opened.node as node:
            node.wait_until_applied(node.read_index())
            with pytest.raises(SnapshotFailed, match="seems to be that of another app"):
                node.take_snapshot()
    (tmp_path / "log.db.app").unlink()
    with geraft.open(tmp_path, Bank, id="n1", members=members) as bank:
        assert bank.balance("ann") == 5


@pytest.mark.slow
@pytest.mark.parametrize("wrong", [KeyValueApp, Shop, Structures, Database])
def test_snapshot_is_kept_until_the_right_app_is_opened(tmp_path: Path, wrong: Any) -> None:
    members = {"n1": free_addresses(1)[0]}
    with without_app_names(), geraft.open(tmp_path, Bank, id="n1", members=members) as bank:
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


@pytest.mark.slow
@pytest.mark.parametrize("wrong", [KeyValueApp, Database])
def test_rule_46_app_that_skips_an_old_log_does_not_bind_its_cluster(tmp_path: Path, wrong: Any) -> None:
    options: dict[str, Any] = {"id": "n1", "members": {"n1": free_addresses(1)[0]}}
    with geraft.open(tmp_path, Structures, config=geraft.Config(feature_level_max=7), **options) as store:
        store.dict("notes")["tea"] = 1
    (tmp_path / "log.db.app").unlink()
    opened = geraft.open(tmp_path, wrong, **options)
    with opened if isinstance(opened, geraft.OpenedNode) else opened.node as node:
        wait_until("the level has risen", lambda: node.status().feature_level > 7)
    (tmp_path / "log.db.app").unlink()
    with geraft.open(tmp_path, Structures, **options) as store:
        assert store.dict("notes")["tea"] == 1
