"""NodeExtension: how a node finds the extension of its app, and the order in which it calls the hooks."""

from __future__ import annotations

import re
from typing import Any

import pytest
from runtime_parts import ROOT

from geraft import RaftApp, SimpleRaftApp, to_raft_app
from geraft.kv import KeyValueApp, commands
from geraft.objects.app import ObjectApp
from geraft.objects.extension import ObjectExtension
from geraft.pages.extension import DatabasesExtension
from geraft.replicated.space_needs import REMOVES
from geraft.runtime.extension import ExtendsNode, NodeExtension, extension_of
from geraft.sql import DatabaseApp
from geraft.structures import Structures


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


def test_misspelt_offer_is_an_error() -> None:
    class Misspelt(Echo, ExtendsNode):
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


def test_no_other_module_searches_an_app_for_a_private_attribute() -> None:
    probe = re.compile(r'\b(?:getattr|hasattr)\([\w.]*app, "_')
    assert probe.search('explain = getattr(self._app, "_geraft_way_out", None)')
    assert [str(path) for path in (ROOT / "geraft").rglob("*.py") if probe.search(path.read_text())] == []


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


def test_raft_app_of_a_user_may_keep_a_namespace_in_its_attribute_app() -> None:
    app = OwnAdapter()
    app.app = AnswersEverything()
    assert type(extension_of(app)) is NodeExtension
