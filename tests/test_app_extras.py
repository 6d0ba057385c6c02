"""AppExtras: the optional abilities of apps are found through adapters and wrappers, and a wrong name is an error."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from geraft import RaftApp, SimpleRaftApp, to_raft_app
from geraft.kv import KeyValueApp, commands
from geraft.objects.app import ObjectApp
from geraft.replicated.app_extras import AppExtras, OffersExtras, extras_of
from geraft.replicated.space_needs import CHANGES, REMOVES
from geraft.structures import Structures

ROOT = Path(__file__).resolve().parent.parent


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


Wrapper.__abstractmethods__ = frozenset()  # no test calls them


def test_app_of_a_user_gets_the_defaults() -> None:
    extras = extras_of(to_raft_app(Echo()))
    assert (extras.way_out(1), extras.space_need(b"x")) == ("", CHANGES)
    assert (extras.measure_snapshot(1), extras.shared_bytes(1)) == (None, 0)
    assert extras.prepare_snapshot()
    assert (extras.databases, extras.user_class) == (None, None)
    assert extras.database_statuses() == ()


def test_only_an_app_with_the_attribute_gets_leader_first() -> None:
    without: Any = to_raft_app(Echo())
    asking: Any = to_raft_app(Echo())
    asking.leader_first = None
    verdicts: Any = object()
    for app in (without, asking):
        extras_of(app).use_leader_first(verdicts)
    assert asking.leader_first is verdicts
    assert not hasattr(without, "leader_first")


def test_adapter_passes_on_the_extras_of_its_app() -> None:
    assert extras_of(to_raft_app(KeyValueApp())).space_need(commands.delete("x")) == REMOVES


def test_wrapper_that_passes_on_all_attributes_has_the_extras_of_its_app() -> None:
    app = to_raft_app(ObjectApp(Structures))
    extras = extras_of(Wrapper(app))
    assert extras.databases is app
    assert extras.user_class is not None
    assert extras.user_class.object_name == "Structures"


def test_misspelt_names_are_errors() -> None:
    class Misspelt(Echo, OffersExtras):
        def _geraft_extra(self) -> AppExtras:
            return AppExtras()

    with pytest.raises(TypeError, match="_geraft_extras"):
        Misspelt()
    with pytest.raises(TypeError, match="space_needs"):
        AppExtras(space_needs=lambda command: REMOVES)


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
    assert extras_of(to_raft_app(simple)).user_class is None


def test_raft_app_of_a_user_may_keep_a_namespace_in_its_attribute_app() -> None:
    app: Any = to_raft_app(Echo())
    app.app = AnswersEverything()
    assert extras_of(app).user_class is None
