"""AppView: the members of ObjectApp that its extension and the leader's turns may use. That class documents them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from geraft.objects.context import Context
from geraft.objects.defaults import Defaults
from geraft.objects.name_guard import NameGuard
from geraft.objects.state_machine.dispatcher import Dispatcher
from geraft.objects.state_machine.runner import RunPlan


class AppView(Protocol):
    kind: type[Any]
    owner: int
    initial_names: frozenset[str]
    name_guard: NameGuard
    defaults: Defaults
    has_user_code: bool
    has_own_deadline: bool
    has_converted: bool
    fills_structures: bool
    has_built_in_writes: bool
    default_hash: Callable[[], bytes | None] | None
    is_locked: Callable[[], bool]
    is_own_call: Callable[[bytes], bool]
    dispatcher: Dispatcher

    @property
    def context(self) -> Context: ...

    @property
    def awaits_defaults(self) -> bool: ...

    def run_calls(self, plan: RunPlan, requests: list[bytes]) -> list[bytes]: ...

    def drop_working_copy(self) -> None: ...

    def is_deadline_reached(self) -> bool: ...

    def prepare_snapshot(self) -> bool: ...
