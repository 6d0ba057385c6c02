"""A cluster and its directories record the name of their app."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path
from typing import Any, Generic, TypeVar

import pytest
from click.testing import CliRunner
from own_apps import Directory, Orders, Unfinished, Wrapper
from runtime_parts import QUICK, wait_until

import geraft
from geraft import MemoryStorage, RaftHost, RaftNode, SqliteStorage, to_raft_app
from geraft.cli import main
from geraft.common.app_base import declared_name_of
from geraft.errors import ConfigError, GeraftError, StorageForeign
from geraft.kv import KeyValueApp
from geraft.rights import keys_reader
from geraft.testing.cluster import free_addresses


class Shop(Orders, name="shop"):
    pass


class RenamedShop(Shop):
    pass


class Depot(Unfinished, name="depot"):
    pass


def record_in(directory: Path) -> Any:
    return json.loads((directory / "log.db.app").read_text())


@pytest.mark.parametrize("other", [Depot, Unfinished])
def test_rule_46_declared_name_refuses_another_app(
    tmp_path: Path, other: type[Unfinished], monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = Directory(tmp_path)
    with directory.node(Shop()) as node:
        node.apply(b"")
        before = node.read(b"")
    app = other()
    installed: list[int | None] = []
    monkeypatch.setattr(app, "install_snapshot", installed.append)
    with pytest.raises(StorageForeign, match=r"belongs to the app 'shop'.*name='shop'.*delete .*log\.db\.app"):
        directory.node(app).start().stop()
    assert (app.value, installed) == (0, [])
    assert record_in(tmp_path) == {"name": "shop", "is_declared": True}
    with directory.node(Shop()) as node:
        assert node.read(b"") == before


def test_rule_46_process_with_another_app_does_not_attach(tmp_path: Path) -> None:
    members = Directory(tmp_path).members
    with geraft.open(tmp_path, Shop, members=members, config=QUICK):
        with pytest.raises(StorageForeign, match="belongs to the app 'shop', not to 'Orders'"):
            geraft.open(tmp_path, Orders, members=members).stop()
        with geraft.open(tmp_path, Orders, members=members, role="attach") as attached:
            assert attached.status().declared_name == "shop"


def test_subclasses_and_wrappers_keep_a_declared_name(tmp_path: Path) -> None:
    directory = Directory(tmp_path)
    for app, class_name in (
        (Shop(), "Shop"),
        (RenamedShop(), "RenamedShop"),
        (Wrapper(to_raft_app(Shop())), "Wrapper"),
    ):
        with directory.node(app) as node:
            assert (node.status().app, node.status().declared_name) == (class_name, "shop")


def test_rule_46_undeclared_name_binds_and_a_renamed_class_declares_it(tmp_path: Path) -> None:
    class Sales(Orders):
        pass

    class Renamed(Orders, name="Orders"):
        pass

    directory = Directory(tmp_path)
    with directory.node(Orders()) as node:
        node.apply(b"")
        before = node.read(b"")
    for app in Sales(), Wrapper(to_raft_app(Orders())), Shop():
        with pytest.raises(StorageForeign, match=r"declare the old name: .*name='Orders'"):
            directory.node(app).start().stop()
    with directory.node(Renamed()) as node:
        assert node.read(b"") == before


@pytest.mark.parametrize("content", [None, b"", b"\xff\x00", b'{"name": 5}'])
def test_rule_46_state_has_the_name_without_the_record(tmp_path: Path, content: bytes | None) -> None:
    directory = Directory(tmp_path)
    with directory.node(Shop()) as node:
        node.apply(b"")
        before = node.read(b"")
    (tmp_path / "log.db.app").unlink()
    if content is not None:
        (tmp_path / "log.db.app").write_bytes(content)
    with pytest.raises(StorageForeign, match="the cluster belongs to the app 'shop', not to 'Orders'"):
        directory.node(Orders()).start().stop()
    with directory.node(Shop()) as node:
        assert node.read(b"") == before
    assert record_in(tmp_path) == {"name": "shop", "is_declared": True}


@pytest.mark.slow
@pytest.mark.parametrize("has_snapshot", [False, True])
def test_rule_46_new_member_with_another_app_stops(tmp_path: Path, has_snapshot: bool) -> None:
    directory, (address,) = Directory(tmp_path / "n1"), free_addresses(1)

    def member(app: Orders) -> RaftNode:
        storage = SqliteStorage(tmp_path / "n2" / "log.db")
        return RaftNode(
            app, storage, id="n2", listen=address, join=[directory.members["n1"]], learner=True, config=QUICK
        )

    if has_snapshot:
        with directory.node(Shop()) as node:
            node.apply(b"")
    with directory.node(Shop()) as node:
        node.apply(b"")
        wrong = member(Orders())
        with suppress(GeraftError), wrong:
            wait_until(lambda: wrong._runtime.life.cause)
        assert "belongs to the app 'shop', not to 'Orders'" in str(wrong._runtime.life.cause)
        with member(Shop()) as right:
            wait_until(lambda: right.read(b"", "stale") == node.read(b""))


@pytest.mark.slow
def test_rule_46_backup_has_the_name(tmp_path: Path) -> None:
    directory, backup = Directory(tmp_path / "old"), str(tmp_path / "monday.geraft")
    with directory.node(Shop()) as node:
        node.apply(b"")
        assert CliRunner().invoke(main, ["backup", backup, "--seeds", node.address]).exit_code == 0
    restore = ["restore", backup, "--id", "n1", "--data-dir", str(tmp_path / "new"), "--bootstrap", "n1=127.0.0.1:1"]
    refused = CliRunner().invoke(main, [*restore, "--app", "own_apps:Orders"])
    assert refused.exit_code and "the backup belongs to the app 'shop'" in refused.output
    assert CliRunner().invoke(main, [*restore, "--app", f"{__name__}:RenamedShop"]).exit_code == 0
    (tmp_path / "new" / "log.db.app").unlink()
    with pytest.raises(StorageForeign, match="the cluster belongs to the app 'shop'"):
        RaftNode(Orders(), SqliteStorage(tmp_path / "new" / "log.db"), id="n1").start().stop()


def test_node_starts_although_the_record_cannot_be_written(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "log.db.app.new").mkdir()
    with Directory(tmp_path).node(Shop()) as node:
        assert node.apply(b"")
    assert "the name of the app is not recorded" in caplog.text


@pytest.mark.parametrize("name", ["", None, 5, "two\nlines", "x" * 256])
def test_invalid_name_is_rejected(name: Any) -> None:
    with pytest.raises(ConfigError, match="the name of Wrong must be"):

        class Wrong(Orders, name=name):
            pass


def test_name_is_declared_beside_a_generic_base() -> None:
    class Typed(Orders, Generic[TypeVar("Item")], name="typed"):  # type: ignore[misc]
        pass

    assert declared_name_of(Typed()) == "typed" and Typed[int]


def test_mixin_keeps_its_own_keyword_name(tmp_path: Path) -> None:
    registered = []

    class Registered:
        def __init_subclass__(cls, **options: Any) -> None:
            registered.append(options.pop("name", ""))
            super().__init_subclass__(**options)

    class Earlier(Orders, Registered, name="entry"):
        pass

    with Directory(tmp_path).node(Earlier()) as node:
        assert (registered, node.status().declared_name) == (["entry"], "")


@pytest.mark.parametrize("base", [Orders, Unfinished])
def test_app_may_have_any_attribute(tmp_path: Path, base: type) -> None:
    attributes = {"kind": "gas", "name": "meter", "app": object(), "leader_first": True, "node": 1, "context": 2}
    meter = type("Meter", (base,), attributes)()
    with geraft.open(tmp_path, meter, members=Directory(tmp_path).members, config=QUICK) as node:
        assert node.apply(b"")
        assert (node.status().app, node.status().declared_name) == ("Meter", "")
    assert {name: getattr(meter, name) for name in attributes} == attributes


@pytest.mark.parametrize("base", [Orders, Unfinished])
def test_app_may_have_properties_that_raise(tmp_path: Path, base: type) -> None:
    def outside_a_request(self: object) -> None:
        raise RuntimeError("working outside of the application context")

    meter = type("Meter", (base,), dict.fromkeys(("app", "kind"), property(outside_a_request)))
    with geraft.open(tmp_path, meter, members=Directory(tmp_path).members, config=QUICK) as node:
        assert node.apply(b"") and node.status().app == "Meter"


def test_attribute_app_does_not_hide_keys_of() -> None:
    class WithSite(Unfinished):
        app = object()
        keys_of = staticmethod(KeyValueApp.keys_of)

    assert keys_reader(WithSite()) is KeyValueApp.keys_of


def test_host_takes_a_simple_app(tmp_path: Path) -> None:
    members = Directory(tmp_path).members
    with (
        RaftHost(members["n1"], config=QUICK) as host,
        host.node("shop", Shop(), MemoryStorage(), id="n1", bootstrap=members) as node,
    ):
        assert int(node.apply(b"")) > 0


@pytest.mark.slow
def test_rule_46_founders_with_different_apps_create_no_cluster(tmp_path: Path) -> None:
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))

    def node(id: str, app: Orders, directory: str) -> RaftNode:
        return RaftNode(app, SqliteStorage(tmp_path / directory / "log.db"), id=id, bootstrap=members, config=QUICK)

    with node("n1", Shop(), "n1") as first, node("n2", Shop(), "n2"):
        with node("n3", Orders(), "wrong"):
            wait_until(lambda: "n3 runs the app 'Orders', and n1 runs 'shop'" in first.status().explanation)
            assert first.status().last_log_index == 0
        with node("n3", Shop(), "n3"):
            assert first.apply(b"")
