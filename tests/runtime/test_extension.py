"""NodeExtension: how a node finds the extension of its app, and the order in which it calls the hooks."""

from __future__ import annotations

import socket
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from runtime_parts import QUICK, wait_until

from geraft import RaftApp, RaftNode, ReplicatedObject, SimpleRaftApp, SqliteStorage, command, to_raft_app
from geraft.errors import ConfigError
from geraft.kv import KeyValueApp, commands
from geraft.names import split_address
from geraft.objects.app import ObjectApp
from geraft.objects.extension import ObjectExtension
from geraft.pages.extension import DatabasesExtension
from geraft.replicated.space_needs import CHANGES, REMOVES
from geraft.runtime.extension import AppFilesDamaged, NodeExtension, OffersExtras, extension_of
from geraft.runtime.node_view import NodeView
from geraft.sql import DatabaseApp
from geraft.storage import MemoryStorage
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses
from geraft.threads.native import native_ident


class Echo(SimpleRaftApp):
    def process_read(self, request: bytes) -> bytes:
        return request

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        return request

    def snapshot(self) -> bytes:
        return b""

    def restore(self, snapshot: bytes | None) -> None:
        pass


class Wrapper(RaftApp):
    def __init__(self, wrapped: object) -> None:
        self._wrapped = wrapped

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wrapped, name)


class OwnAdapter(RaftApp):
    app: Any


Wrapper.__abstractmethods__ = OwnAdapter.__abstractmethods__ = frozenset()  # no test calls them


def test_app_of_a_user_has_no_hooks() -> None:
    assert type(extension_of(to_raft_app(Echo()))) is NodeExtension


def test_adapter_passes_on_the_extension_of_its_app() -> None:
    assert extension_of(to_raft_app(KeyValueApp())).space_need(commands.delete("x")) == REMOVES


def test_wrapper_that_passes_on_all_attributes_has_the_extension_of_its_app_but_passes_no_entries() -> None:
    app = to_raft_app(ObjectApp(Structures))
    assert type(extension_of(Wrapper(app))) is DatabasesExtension
    assert extension_of(Wrapper(app)).read_past is None
    assert extension_of(app).read_past is not None


def test_own_adapter_of_a_user_has_the_extension_of_its_simple_app_only() -> None:
    adapter = OwnAdapter()
    adapter.app = ObjectApp(Structures)
    assert type(extension_of(adapter)) is ObjectExtension
    adapter.app = to_raft_app(adapter.app)
    assert type(extension_of(adapter)) is NodeExtension


def test_own_adapter_of_a_user_has_the_default_need_of_space() -> None:
    adapter = OwnAdapter()
    adapter.app = KeyValueApp()
    assert extension_of(adapter).space_need(b"a command of the adapter") == CHANGES


class Tally(ReplicatedObject):
    @command
    def add(self) -> None:
        pass


def test_wrapper_with_an_attribute_app_of_its_own_runs_commands_without_the_default_hash() -> None:
    wrapper: Any = Wrapper(to_raft_app(ObjectApp(Tally)))
    assert extension_of(wrapper).default_hash is not None
    wrapper.app = wrapper._wrapped
    assert (extension_of(wrapper).runs_user_code, extension_of(wrapper).default_hash) == (True, None)


@pytest.mark.parametrize("kind", [Tally, Structures])
def test_node_refuses_each_wrapper_that_hides_the_class_of_a_user(kind: Any) -> None:
    inner = to_raft_app(ObjectApp(kind))
    shadowing: Any = Wrapper(inner)
    shadowing.app = "a site"
    holding, adapter = OwnAdapter(), OwnAdapter()
    holding.app, adapter.app = inner, ObjectApp(kind)
    simple: Any = Echo()
    simple.app = ObjectApp(kind)
    named = []
    for app in (inner, Wrapper(inner), adapter, shadowing, holding, to_raft_app(simple)):
        try:
            RaftNode(app, MemoryStorage(), id="n1", bootstrap={"n1": "127.0.0.1:7001"})
        except ConfigError as error:
            named.append(str(error).partition(" hides the class")[0])
    assert named == (["OwnAdapter", "Echo"] if kind is Tally else [])


def test_misspelt_offer_is_an_error() -> None:
    class Misspelt(Echo, OffersExtras):
        def _geraft_extensions(self, outer: object) -> NodeExtension:
            return NodeExtension()

    with pytest.raises(TypeError, match="_geraft_extension"):
        Misspelt()


@pytest.mark.parametrize(
    "app",
    [KeyValueApp(), DatabaseApp(), ObjectApp(Structures), to_raft_app(ObjectApp(Structures))],
    ids=lambda app: type(app).__name__,
)
def test_each_public_name_of_an_extension_is_a_hook(app: object) -> None:
    """A misspelt hook would turn a guard off unnoticed."""
    extension = extension_of(app)
    assert type(extension) is not NodeExtension
    assert {name for name in dir(extension) if not name.startswith("_")} <= set(dir(NodeExtension))


class AnswersEverything:
    def __getattr__(self, name: str) -> None:
        return None


class RaisesForEverything:
    """Like Flask's current_app outside of a request."""

    def __getattr__(self, name: str) -> None:
        raise RuntimeError("working outside of application context")


@pytest.mark.parametrize("held", [AnswersEverything(), RaisesForEverything()], ids=lambda held: type(held).__name__)
def test_simple_app_of_a_user_may_keep_anything_in_its_attribute_app(held: object) -> None:
    simple: Any = Echo()
    simple.app = held
    assert type(extension_of(to_raft_app(simple))) is NodeExtension


def test_object_app_may_keep_a_lazy_proxy_in_its_attribute_app() -> None:
    app: Any = ObjectApp(Tally)
    app.app = RaisesForEverything()
    assert extension_of(to_raft_app(app)).runs_user_code


def test_raft_app_of_a_user_may_keep_a_namespace_in_its_attribute_app() -> None:
    app = OwnAdapter()
    app.app = AnswersEverything()
    assert type(extension_of(app)) is NodeExtension


# The order of the hooks, as geraft/runtime/startup/lifecycle.py describes it

APPLIER_HOOKS = {"before_restore", "on_start", "after_batch", "before_stop", "on_stop"}
LOOP_HOOKS = {"on_writes", "before_append", "after_append", "after_turn", "on_tick", "on_leader_change"}


class Recorded(Echo, OffersExtras):
    """Records the calls of its own methods and of its extension's hooks, with their threads."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.threads: dict[str, set[int]] = {}
        self.before: dict[str, Any] = {}
        """Functions to call once before a method or a hook, by its name."""

    def note(self, name: str) -> None:
        self.calls.append(name)
        self.threads.setdefault(name, set()).add(native_ident())
        self.before.pop(name, bool)()

    def first_calls(self, *names: str) -> list[str]:
        return [name for name in dict.fromkeys(self.calls) if name in names]

    def restore(self, snapshot: bytes | None) -> None:
        self.note("restore")

    def snapshot(self) -> bytes:
        self.note("snapshot")
        return b"state"

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        self.note("process_write")
        return b"%d" % entry_index

    def _geraft_extension(self, outer: object) -> NodeExtension:
        extension = NodeExtension()
        extension.is_editable = True
        hooks = {name: getattr(extension, name) for name in {*APPLIER_HOOKS, *LOOP_HOOKS, "on_abandon"}}
        hooks |= {"on_start": self._start, "before_stop": lambda: True}
        for name, hook in hooks.items():
            setattr(extension, name, partial(self._call, name, hook))
        return extension

    def _start(self, node: NodeView) -> None:
        self.node = node

    def _call(self, name: str, hook: Any, *arguments: Any) -> Any:
        self.note(name)
        return hook(*arguments)


def node_of(app: Recorded, directory: Path, members: dict[str, str], id: str = "n1") -> RaftNode:
    storage = SqliteStorage(directory / id / "log.db")
    return RaftNode(to_raft_app(app), storage, id=id, bootstrap=members, config=QUICK)


def is_listening(address: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(split_address(address)) == 0


def write_without_last_snapshot(directory: Path, members: dict[str, str]) -> None:
    app = Recorded()
    app.before["before_stop"] = lambda: 1 / 0
    with node_of(app, directory, members) as node:
        node.apply(b"first")


def test_node_calls_the_hooks_in_the_documented_order(tmp_path: Path) -> None:
    members = {"n1": free_addresses(1)[0]}
    write_without_last_snapshot(tmp_path, members)
    app = Recorded()
    listening = []
    for name in ("on_start", "after_batch", "on_writes", "before_stop"):
        app.before[name] = lambda: listening.append(is_listening(members["n1"]))
    with node_of(app, tmp_path, members) as node:
        node.apply(b"second")
        wait_until(lambda: LOOP_HOOKS.issubset(app.threads))  # the first tick may come after the write
    start = ["before_restore", "restore", "on_start", "process_write", "after_batch"]
    assert app.calls[: len(start)] == start
    writing = ["on_writes", "before_append", "after_append"]
    assert app.first_calls(*writing) == writing
    assert app.calls[-4:] == ["before_stop", "snapshot", "on_abandon", "on_stop"]
    assert listening == [False, False, True, False]
    (applier,) = set().union(*(app.threads[name] for name in APPLIER_HOOKS))
    (hub,) = set().union(*(app.threads[name] for name in LOOP_HOOKS))
    assert len({applier, hub, native_ident()}) == 3


@pytest.mark.parametrize("hook", ["before_restore", "on_start", "after_batch"])
def test_failed_start_closes_the_extension_and_leaves_the_log_unchanged(hook: str, tmp_path: Path) -> None:
    members = {"n1": free_addresses(1)[0]}
    write_without_last_snapshot(tmp_path, members)
    app = Recorded()

    def stored() -> object:
        with closing(SqliteStorage(tmp_path / "n1" / "log.db")) as storage:
            return storage.open()

    before = stored()
    app.before[hook] = lambda: 1 / 0
    with pytest.raises(ZeroDivisionError):
        node_of(app, tmp_path, members).start()
    assert app.calls[-3:] == [hook, "on_abandon", "on_stop"]
    assert stored() == before


def test_repair_replaces_the_state_without_a_second_start(tmp_path: Path) -> None:
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    apps = {id: Recorded() for id in members}

    def find_damage() -> None:
        raise AppFilesDamaged("a file is gone")

    with ExitStack() as stack:
        nodes = {id: stack.enter_context(node_of(app, tmp_path, members, id)) for id, app in apps.items()}
        leader_id = nodes["n1"].wait_for_leader()
        damaged_id = min(members.keys() - {leader_id})
        app = apps[damaged_id]
        app.before["process_write"] = find_damage
        nodes[leader_id].apply(b"first")
        wait_until(lambda: app.calls.count("restore") == 2)
        nodes[damaged_id].apply(b"second")
        wait_until(lambda: app.calls.count("process_write") >= 2)
        moments = ("before_restore", "restore", "on_start", "process_write", "on_abandon")
        seen = [name for name in app.calls if name in moments]
    assert seen[:6] == ["before_restore", "restore", "on_start", "process_write", "restore", "process_write"]
