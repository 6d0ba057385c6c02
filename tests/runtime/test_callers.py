"""Everyone who waits at a node stands in one registry, and has one answer when the node ends."""

from __future__ import annotations

import ast
import inspect
import textwrap
from collections.abc import Callable
from dataclasses import fields
from typing import Any, get_args

import pytest
from quiescent_nodes import World

from geraft.calls.requests import Call, CallKind
from geraft.core.effects import Effect
from geraft.errors import NodeStopped, OutcomeUnknown
from geraft.runtime import admin_requests as administration
from geraft.runtime import call_handler as calls
from geraft.runtime import node_loop, watchdog
from geraft.runtime.callers import Callers
from geraft.runtime.news import TICK_DUE
from geraft.threads.waiters import Waiter

UNKNOWN = OutcomeUnknown("it may still be committed")
NOTHING = NodeStopped("the node was stopped")


class Counted(Call):
    """Counts its answers."""

    __slots__ = ("answers",)

    def __init__(self) -> None:
        super().__init__(CallKind.APPLY, b"", deadline=0.0)
        self.answers = 0
        self._home = self._answered

    def _answered(self, group: list[Waiter]) -> None:
        self.answers += len(group)


def put_into(callers: Callers, room: str, waiter: Call) -> None:
    """As the parts of the node loop do it."""
    special: dict[str, Callable[[], Any]] = {
        "writes": lambda: callers.writes.add(1, 1, [waiter]),
        "reads": lambda: callers.reads.add([waiter]),
        "proposed": lambda: callers.proposed.update({1: [waiter]}),
        "untaken": lambda: setattr(callers, "untaken", iter([TICK_DUE, waiter])),
    }
    if room in special:
        special[room]()
    elif isinstance(found := getattr(callers, room), dict):
        found[1] = waiter
    else:
        found.append(waiter)


@pytest.mark.parametrize("room", [each.name for each in fields(Callers)])
def test_whoever_waits_in_any_room_is_told_once_when_the_node_ends(room: str) -> None:
    callers, waiter = Callers(), Counted()
    assert not callers.any_waiting
    put_into(callers, room, waiter)
    assert callers.any_waiting == (room != "untaken")
    callers.end(UNKNOWN, NOTHING, [])
    callers.end(UNKNOWN, NOTHING, [])
    assert waiter.answers == 1
    may_still_happen = room in ("writes", "changes", "transfers")
    assert isinstance(waiter.error, OutcomeUnknown if may_still_happen else NodeStopped)
    assert not callers.any_waiting


def test_what_is_left_in_the_inbox_is_told_too() -> None:
    callers, waiter = Callers(), Counted()
    callers.end(UNKNOWN, NOTHING, [TICK_DUE, waiter])
    assert (waiter.answers, waiter.error) == (1, NOTHING)


@pytest.mark.parametrize("part", [node_loop.NodeLoop, calls.Calls, administration.Administration, watchdog.Watchdog])
def test_no_part_of_the_loop_keeps_callers_of_its_own(part: type) -> None:
    """A container beside the registry would be forgotten when the node ends."""
    tree = ast.parse(textwrap.dedent(inspect.getsource(part.__init__)))  # type: ignore[misc]
    kept = {
        ast.unparse(node.target): ast.unparse(node.annotation)
        for node in ast.walk(tree)
        if isinstance(node, ast.AnnAssign) and isinstance(node.value, ast.List | ast.Dict | ast.Set | ast.Call)
    }
    plain = [
        ast.unparse(node)
        for node in ast.walk(tree)
        if isinstance(node, ast.Assign) and isinstance(node.value, ast.List | ast.Dict | ast.Set)
    ]
    assert not plain
    assert set(kept) <= {"self._quiesce_offers", "self._take"}, "have who waits in Callers"


def test_each_kind_of_effect_is_carried_out() -> None:
    assert set(World().leader.loop.engine.carry_out) == set(get_args(Effect))
