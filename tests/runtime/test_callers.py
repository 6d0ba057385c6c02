"""All waiting calls of a node are in one registry, and each gets one answer when the node ends."""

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
from geraft.runtime.applying import watchdog
from geraft.runtime.loop import admin_requests as administration
from geraft.runtime.loop import call_handler as calls
from geraft.runtime.loop import effect_handlers, node_loop, snapshot_handler
from geraft.runtime.loop.callers import WaitingCallers
from geraft.runtime.loop.loop_events import TICK_DUE
from geraft.threads.waiters import Waiter

UNKNOWN = OutcomeUnknown("it may still be committed")
NOTHING = NodeStopped("the node was stopped")


class Counted(Call):
    """Counts its answers."""

    __slots__ = ("answers",)

    def __init__(self) -> None:
        super().__init__(CallKind.APPLY, b"", deadline=0.0)
        self.answers = 0
        self._deliver_to = self._answered

    def _answered(self, group: list[Waiter]) -> None:
        self.answers += len(group)


def put_into(callers: WaitingCallers, room: str, waiter: Call) -> None:
    """Move calls between the lists as the components of the node loop do."""
    special: dict[str, Callable[[], Any]] = {
        "writes": lambda: callers.writes.add(1, 1, [waiter]),
        "reads": lambda: callers.reads.add([waiter]),
        "proposed": lambda: callers.proposed.update({1: [waiter]}),
        "unprocessed": lambda: setattr(callers, "unprocessed", iter([TICK_DUE, waiter])),
    }
    if room in special:
        special[room]()
    elif isinstance(found := getattr(callers, room), dict):
        found[1] = waiter
    else:
        found.append(waiter)


@pytest.mark.parametrize("room", [each.name for each in fields(WaitingCallers)])
def test_every_waiting_call_gets_one_answer_when_the_node_ends(room: str) -> None:
    callers, waiter = WaitingCallers(), Counted()
    assert not callers.any_waiting
    put_into(callers, room, waiter)
    assert callers.any_waiting == (room != "unprocessed")
    callers.end(UNKNOWN, NOTHING, [])
    callers.end(UNKNOWN, NOTHING, [])
    assert waiter.answers == 1
    may_still_happen = room in ("writes", "changes", "transfers")
    assert isinstance(waiter.error, OutcomeUnknown if may_still_happen else NodeStopped)
    assert not callers.any_waiting


def test_calls_left_in_the_inbox_get_an_answer() -> None:
    callers, waiter = WaitingCallers(), Counted()
    callers.end(UNKNOWN, NOTHING, [TICK_DUE, waiter])
    assert (waiter.answers, waiter.error) == (1, NOTHING)


@pytest.mark.parametrize(
    "part",
    [
        node_loop.NodeLoop,
        calls.CallHandler,
        administration.AdminRequestHandler,
        watchdog.Watchdog,
        effect_handlers.CommitHandler,
        effect_handlers.PeerHandler,
        snapshot_handler.SnapshotHandler,
    ],
)
def test_no_component_of_the_loop_keeps_its_own_list_of_callers(part: type) -> None:
    """Calls in a list outside the registry would get no answer when the node ends."""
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


def test_each_kind_of_effect_has_a_handler() -> None:
    assert set(World().leader.loop.driver.handlers) == set(get_args(Effect))
