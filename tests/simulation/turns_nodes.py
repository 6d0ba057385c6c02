"""Simulated servers whose app is the real ObjectApp with its turns, and the callers of its commands."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from geraft.app import MakeSnapshot
from geraft.calls.requests import CallKind, SessionWrite
from geraft.core.settings import Settings
from geraft.errors import NothingHappened, OutcomeUnknown, Refused, SessionExpired
from geraft.objects.app import ObjectApp
from geraft.objects.calls import pack_call, read_answer, seal_method
from geraft.objects.state_machine.runner import RunPlan
from geraft.simple import to_raft_app
from geraft.testing.simulation import parts, server
from geraft.testing.simulation.numbered_clients import NumberedClient
from geraft.testing.simulation.referee import require

if TYPE_CHECKING:
    from turns_cluster import TurnsSimulation

STUCK_SECONDS = 3.0
"""The apply_stuck_seconds of the nodes."""


def encode_call(kind: Any, name: str, *arguments: Any) -> bytes:
    method = kind._geraft_methods[name]
    return pack_call(seal_method(kind._geraft_name, method), method, arguments)


class CheckedApp(ObjectApp):
    """Reports each applied command and each run to the simulation, and makes snapshots at random."""

    def __init__(self, world: TurnsSimulation, may_fail: Callable[[], None]) -> None:
        super().__init__(world.kind)
        self._world, self._may_fail = world, may_fail

    def contents(self) -> Any:
        return read_answer(self.process_read(encode_call(self.kind, "contents")))

    def process_write(self, request: bytes, entry_index: int) -> Any:
        world = self._world
        self._may_fail()
        try:
            answer = super().process_write(request, entry_index)
        except Refused as refused:
            world.applied(self, entry_index, request, refused)
            raise
        world.applied(self, entry_index, request, answer)
        return answer, MakeSnapshot.COPY if world.rng.random() < world.snapshot_chance else MakeSnapshot.NONE

    def feature_level_raised(self, level: int) -> None:
        super().feature_level_raised(level)
        self._world.level = max(self._world.level, level)

    def run_calls(self, plan: RunPlan, requests: list[bytes]) -> list[bytes]:
        """The seed decides whether the run's time is over after its first call, and not the speed of the machine."""
        world, before = self._world, self.contents()
        is_short = world.rng.random() < world.short_run_share
        entries = super().run_calls(plan._replace(seconds_max=-1.0 if is_short else 1e9), requests)
        require(self.contents() == before, "a run has changed the state of its node")
        world.count("turn with several calls", len(entries) > 1)
        world.count("calls left for the next turn", len(entries) < len(requests))
        world.ran(requests[: len(entries)])
        return entries


class ObjectParts(parts.SimulatedParts):
    """busy_until: the end of the present run. The applier does nothing else until then."""

    def __init__(self, node: Any, referee: Any, settings: Any) -> None:
        node.app, self.busy_until = CheckedApp(node.world, self._app_may_fail), 0.0
        with patch.object(parts, "to_raft_app", lambda _, repository: to_raft_app(node.app, repository)):
            super().__init__(node, referee, replace(settings, apply_stuck_seconds=STUCK_SECONDS))
        del self.extension.read_past, self.extension.may_change_files  # those of the registers
        self.applier.run_soon = partial(self._run_slowly, self.applier.run_soon)  # type: ignore[method-assign]

    def _run_slowly(self, run_soon: Callable[[Any], None], run: Any) -> None:
        if isinstance(run, partial):  # as only the run of a turn is
            self.busy_until = self._world.now + self._world.run_seconds(self._server)  # type: ignore[attr-defined]
        run_soon(run)

    def _apply(self) -> None:
        if self._world.now < self.busy_until:
            self._server.later(self.busy_until - self._world.now + 1e-9, self._apply)
        else:
            super()._apply()

    def _state_is(self, snapshot: Any) -> None:
        self.applied_index = snapshot.index


class ObjectServer(server.SimulatedServer):
    app: CheckedApp

    def start(self, settings: Settings) -> None:
        with patch.object(server, "SimulatedParts", ObjectParts):
            super().start(settings)

    def _turn(self) -> None:
        if self.raft is not None:  # the loop of a real node has no turn after the node has stopped
            super()._turn()

    def _snapshot_saved(self, index: int, content: bytes) -> None:
        pass


@dataclass(eq=False)
class Write:
    """A call of a command, and what has become of it.

    index, result: the entry at which the app has got it, and the app's answer or refusal. 0 and None until then.
    is_skipped: whether that entry has changed nothing, because its outcome followed a lost one.
    promised_index: the index that its caller has got as the answer.
    is_denied: whether its caller has got the answer that it will never be applied.
    """

    name: str
    arguments: tuple[Any, ...]
    message: bytes
    kind: CallKind
    sent_at: float
    session: SessionWrite | None = None
    index: int = 0
    result: bytes | Refused | None = None
    run_count: int = 0
    promised_index: int = 0
    is_skipped: bool = False
    is_answered: bool = False
    is_denied: bool = False
    may_have_happened: bool = False

    def __str__(self) -> str:
        return f"{self.name}{self.arguments}"


class Caller(NumberedClient):
    """Sends one write at a time. With a session, it repeats each write until it knows the result."""

    world: TurnsSimulation

    def __init__(self, world: TurnsSimulation, *, has_session: bool) -> None:
        super().__init__(world, world.referee)
        self.has_session = has_session

    def act(self) -> None:
        world = self.world
        if self.stopped:
            return
        if self.has_session and (not self._session or world.rng.random() < world.new_session_share):
            self._ask(CallKind.OPEN_SESSION, b"", SessionWrite(0, 0, 0), self._opened)
            return
        write = world.draw_write()
        if self.has_session:
            self._number += 1
            write.session = SessionWrite(self._session, self._number, self._number)
        self._attempt(write)

    def _attempt(self, write: Write) -> None:
        if not self.stopped:
            answered = partial(self.world.answered, write)
            self._ask(write.kind, write.message, write.session, partial(self._ended, write), answered)

    def _ended(self, write: Write, result: Any) -> None:
        """Handle the result of the last attempt; None after a timeout."""
        is_expired = isinstance(result, SessionExpired)
        if result is None or (isinstance(result, OutcomeUnknown) and not is_expired):
            write.may_have_happened = True
        elif is_expired or (isinstance(result, NothingHappened) and not isinstance(result, Refused)):
            write.is_denied = not write.may_have_happened and (is_expired or not self.has_session)
            self._session = 0 if is_expired else self._session
        else:
            self.done += 1
            self._go_on()
            return
        if self._session:
            self.world.at(self.world.rng.uniform(0.0, 0.3), self._attempt, write)
        else:
            self._go_on()
