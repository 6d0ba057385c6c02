"""Stored dataclasses keep the default that an added field had first, whatever the class says later."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import field, make_dataclass
from enum import Enum
from pathlib import Path
from typing import Any

import msgpack
import pytest
from restarts import Machine

import geraft
from geraft.core.entries import StateHash
from geraft.errors import ClassEdited, GeraftError, Refused, StorageCorrupt
from geraft.objects import registry
from geraft.objects.app import ObjectApp
from geraft.objects.calls import seal_method
from geraft.objects.defaults_keeper import DefaultsKeeper
from geraft.objects.outcomes.entries import owner_code, pack_defaults
from geraft.objects.values import Undecoded, pack
from geraft.runtime.extension import extension_of
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

NAME = "taxed order"
STARTED: list[Any] = []
"""The ObjectApp of each node that the test has started."""
KINDS_AND_PLACES = [(kind, place) for kind in ("attribute", "structure") for place in ("log", "snapshot")]


@pytest.fixture(autouse=True)
def note_apps(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    begin = DefaultsKeeper.__init__

    def note(keeper: DefaultsKeeper, node: Any, app: Any, *others: Any, **options: Any) -> None:
        STARTED.append(app)
        begin(keeper, node, app, *others, **options)

    monkeypatch.setattr(DefaultsKeeper, "__init__", note)
    yield
    STARTED.clear()
    registry.by_name.pop(NAME, None)
    registry.decoded_schemas.clear()


@pytest.fixture
def cut_off(monkeypatch: pytest.MonkeyPatch) -> Iterator[pytest.MonkeyPatch]:
    """No default reaches the log, until undo()."""
    with monkeypatch.context() as patch:
        patch.setattr(DefaultsKeeper, "propose", lambda keeper: None)
        yield patch


def deploy(*tax: Any) -> Any:
    """Register the class again, with this default of the field `tax`, or without that field."""
    fields = [("name", str), *(("tax", Any, field(default=one)) for one in tax)]
    return geraft.register_type(name=NAME)(make_dataclass("Order", fields, frozen=True, module=__name__))


def earlier(name: str) -> Undecoded:
    """Return an order as a process without the field sends it. Call deploy() afterwards."""
    return Undecoded(*msgpack.unpackb(pack(deploy()(name))))


class Shop(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.order: Any = None

    @geraft.command
    def put(self, order: Any) -> None:
        self.order = order

    @geraft.command
    def charge(self) -> Any:
        return self.order.tax

    @geraft.query
    def get(self) -> Any:
        return self.order


def store_order(machine: Machine, kind: str, place: str = "log") -> Any:
    """Store an order without the field, and return the replicated class."""
    replicated, order = Shop if kind == "attribute" else Structures, deploy()("ann")
    with machine.open(replicated) as store:
        store.put(order) if replicated is Shop else store.dict("orders").set("ann", order)
        if place == "snapshot":
            store.node.take_snapshot()
    return replicated


def tax_in(store: Any) -> Any:
    return (store.get() if isinstance(store, Shop) else store.dict("orders")["ann"]).tax


def wait_until_logged() -> None:
    wait_until("the default in the log", lambda: getattr(STARTED[-1].context.outcomes, "defaults", None))


def is_comparable(app: ObjectApp) -> bool:
    own = StateHash(1, b"sameown", schemas=extension_of(app).schema_checksums())
    return own.contradicts(StateHash(1, b"sameother"))


def forget(machine: Machine) -> None:
    """Make the node like a new member, which has only the snapshot and the log."""
    (machine.directory / "log.db.defaults").unlink()


@pytest.mark.parametrize(("kind", "place"), KINDS_AND_PLACES)
def test_rule_52_default_outlasts_a_crash_before_its_entry(
    tmp_path: Path, cut_off: pytest.MonkeyPatch, kind: str, place: str
) -> None:
    machine = Machine(tmp_path)
    replicated = store_order(machine, kind, place)
    deploy(19)
    with machine.open(replicated) as store:
        assert tax_in(store) == 19
        machine.crash()
    cut_off.undo()
    deploy(7)
    with machine.open(replicated) as store:
        wait_until_logged()
        assert tax_in(store) == 19


@pytest.mark.parametrize(("kind", "place"), KINDS_AND_PLACES)
def test_rule_52_logged_default_replaces_that_of_the_class(tmp_path: Path, kind: str, place: str) -> None:
    machine = Machine(tmp_path)
    replicated = store_order(machine, kind, place)
    for tax in (19, 7):
        deploy(tax)
        with machine.open(replicated) as store:
            wait_until_logged()
            assert tax_in(store) == 19
        forget(machine)


def test_rule_52_writes_before_the_entry_are_applied_again(tmp_path: Path, cut_off: pytest.MonkeyPatch) -> None:
    machine, late = Machine(tmp_path), earlier("ann")
    order = deploy(19)
    with machine.open(Structures) as store:
        orders = store.dict("orders")
        orders["ann"] = orders["bob"] = late
        assert orders.compare_and_set("bob", order("ann"), "paid")
        for number in range(20):  # enough to renew the copy of the undo log
            orders["padding"] = bytes([number]) * 20_000
        cut_off.undo()
        wait_until_logged()
    forget(machine)
    order = deploy(7)
    with machine.open(Structures) as store:
        assert store.dict("orders").get_many(["ann", "bob"]) == {"ann": order("ann", 19), "bob": "paid"}


@pytest.mark.parametrize("kind", ["attribute", "structure"])
def test_rule_52_unlogged_default_proves_no_difference_and_reaches_no_command(
    tmp_path: Path, cut_off: pytest.MonkeyPatch, kind: str
) -> None:
    machine = Machine(tmp_path)
    replicated = store_order(machine, kind)
    deploy(7)
    with machine.open(replicated) as store:
        app = STARTED[-1]
        assert (tax_in(store), is_comparable(app)) == (7, False)
        if replicated is Shop:
            with pytest.raises(GeraftError):
                store.with_options(timeout_seconds=0.3).charge()

        for tax in (19, 5):  # of other members
            store.node.apply(pack_defaults(app.owner, {f"{NAME}.tax": pack(tax)}))
        assert tax_in(store) == 19
        assert is_comparable(app)
        assert replicated is Structures or store.charge() == 19


def test_rule_52_snapshot_of_the_earlier_class_has_the_default(tmp_path: Path, cut_off: pytest.MonkeyPatch) -> None:
    machine = Machine(tmp_path)
    store_order(machine, "structure")
    with machine.open(Structures) as store:
        store.node.apply(pack_defaults(STARTED[-1].owner, {f"{NAME}.tax": pack(19)}))
        store.node.take_snapshot()
    forget(machine)
    deploy(7)
    with machine.open(Structures) as store:
        assert tax_in(store) == 19


def test_rule_52_command_and_undo_use_the_given_default(tmp_path: Path, cut_off: pytest.MonkeyPatch) -> None:
    machine, late = Machine(tmp_path), earlier("bob")
    store_order(machine, "attribute", "snapshot")
    deploy(19)
    with machine.open(Shop) as store:
        assert tax_in(store) == 19
    deploy(7)
    with machine.open(Shop) as store:
        assert tax_in(store) == 19
        app = STARTED[-1]
        with app._live.lock:
            app._undo.roll_back()
        assert tax_in(store) == 19
        cut_off.undo()
        store.put(late)
        assert tax_in(store) == 19


def test_rule_52_caller_with_the_earlier_class_finds_its_key(tmp_path: Path) -> None:
    machine, key = Machine(tmp_path), earlier("ann")
    for tax in (19, 7):
        deploy(tax)
        with machine.open(Structures) as store:
            assert store.dict("visits").incr(key) == store.dict("visits")[key] == (1 if tax == 19 else 2)


def test_rule_52_snapshot_passes_on_its_unlogged_default(tmp_path: Path, cut_off: pytest.MonkeyPatch) -> None:
    machine, late = Machine(tmp_path), earlier("bob")
    store_order(machine, "structure")
    deploy(19)
    with machine.open(Structures) as store:
        assert tax_in(store) == 19
        store.node.take_snapshot()
    forget(machine)
    deploy(7)
    with machine.open(Structures) as store:
        assert store.dict("orders").setdefault("bob", late).tax == 19


@pytest.mark.parametrize("kind", ["attribute", "structure"])
def test_rule_52_snapshot_with_another_default_is_replaced(
    tmp_path: Path, cut_off: pytest.MonkeyPatch, kind: str
) -> None:
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    replicated, order = Shop if kind == "attribute" else Structures, deploy()("ann")

    def open_all(stack: ExitStack) -> list[Any]:
        return [stack.enter_context(geraft.open(tmp_path / id, replicated, id=id, members=members)) for id in members]

    with ExitStack() as stack:
        store = open_all(stack)[0].with_options(timeout_seconds=30.0)
        store.put(order) if replicated is Shop else store.dict("orders").set("ann", order)
    deploy(7)
    with ExitStack() as stack:
        stores = open_all(stack)
        follower = next(one for one in stores if one.node.id != one.node.wait_for_leader(30.0))
        assert tax_in(follower.with_options(min_index=follower.node.read_index())) == 7
        follower.node.take_snapshot()
        other = next(one for one in stores if one is not follower)
        index = other.node.commit(pack_defaults(STARTED[-1].owner, {f"{NAME}.tax": pack(19)}))
        wait_until("the repair", lambda: follower.node.status().snapshot_index >= index)
        assert tax_in(follower.with_options(min_index=index)) == 19


def test_sole_voter_can_omit_an_entry_that_contradicts_its_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    app, late = ObjectApp(Structures), earlier("ann")
    method = Structures._geraft_methods["dict_set"]
    deploy(7)
    app.feature_level_raised(8)
    app.process_write(pack([seal_method("Structures", method), "orders", "ann", late, 0]), 1)
    snapshot, entry = app.snapshot(), pack_defaults(app.owner, {f"{NAME}.tax": pack(19)})
    with pytest.raises(StorageCorrupt, match=f"another default of {NAME}.tax") as raised:
        app.process_write(entry, 2)
    monkeypatch.setenv(*re.findall(r"(GERAFT_\w+)=(\S+):", str(raised.value))[0])
    app = ObjectApp(Structures)
    app.restore(snapshot)
    with pytest.raises(Refused):
        app.process_write(entry, 2)
    assert app.defaults.unlogged == {f"{NAME}.tax": pack(7)}


def test_default_whose_type_is_gone_is_named(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    store_order(machine, "attribute", "snapshot")
    deploy(geraft.register_type(name="tax class")(Enum("TaxClass", "FULL")).FULL)
    machine.open(Shop).node.stop()
    del registry.by_name["tax class"]
    registry.decoded_members.clear()
    deploy("full")
    with pytest.raises(ClassEdited, match=f"the default that {NAME}.tax had in an earlier deploy"):
        machine.open(Shop)


def test_refused_start_leaves_no_default_behind(tmp_path: Path) -> None:
    class Renamed(geraft.ReplicatedObject, name="Shop"):
        def __init__(self) -> None:
            self.purchase = None

        @geraft.command
        def touch(self) -> None: ...

    machine = Machine(tmp_path)
    store_order(machine, "attribute", "snapshot")
    deploy(7)
    with pytest.raises(ClassEdited, match="rename"):
        machine.open(Renamed)
    deploy(object())
    with pytest.raises(ClassEdited, match="its default can't be stored"):
        machine.open(Shop)
    deploy(19)
    with machine.open(Shop) as store:
        assert tax_in(store) == 19


def test_damaged_record_is_ignored(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    store_order(machine, "attribute")
    deploy(19)
    for content in (b"", b"\xff", b"[]", b'{"a": 1}'):
        (machine.directory / "log.db.defaults").write_bytes(content)
        with machine.open(Shop) as store:
            assert tax_in(store) == 19


@pytest.mark.parametrize(("owner", "defaults"), [("Other", {}), ("Shop", []), ("Shop", {"a": 1}), ("Shop", {1: b""})])
def test_invalid_entry_is_refused(tmp_path: Path, owner: str, defaults: Any) -> None:
    with Machine(tmp_path).open(Shop) as store:
        with pytest.raises(Refused):
            store.node.apply(pack_defaults(owner_code(owner), defaults))
        store.put(1)
        assert (store.get(), STARTED[-1].context.outcomes.defaults) == (1, {})


def test_wrapper_of_structures_gets_only_the_commands_of_its_callers(tmp_path: Path) -> None:
    class Wrapper(ObjectApp):
        def process_write(self, request: bytes, entry_index: int) -> bytes:
            requests.append(request)
            return super().process_write(request, entry_index)

    requests: list[bytes] = []
    late, members = earlier("ann"), {"n1": free_addresses(1)[0]}
    for tax in (19, 7):
        deploy(tax)
        storage = geraft.SqliteStorage(tmp_path / "log.db")
        with geraft.RaftNode(geraft.to_raft_app(Wrapper(Structures)), storage, id="n1", bootstrap=members) as node:
            store = Structures.over(node)
            store.dict("orders")["ann"] = late
            assert tax_in(store) == 19
            node.take_snapshot()
    assert {request[0] for request in requests}.isdisjoint(b"\xc1")
