"""UserCode: the methods of a user's class that change its state, and whether a snapshot would keep what they did."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from geraft.common.logs import Logger
from geraft.objects.outer_state import OuterState
from geraft.objects.registry import by_name
from geraft.objects.snapshots import check_unshared, has_snapshot_methods
from geraft.objects.values import Unserializable

log = Logger(__name__)

WARNED_PARTS_MAX = 10_000
"""Maximum number of values that are checked before a snapshot that is made in any case. Writes wait meanwhile."""


def is_user_code(function: Callable[..., Any] | None) -> bool:
    """Return whether this is a function of the user. geraft's own functions change only with the feature level."""
    return function is not None and not str(getattr(function, "__module__", "")).startswith("geraft.")


class UserCode:
    """The parts of a replicated class that the user has written. The object is falsy if they change no state.

    commands: the user's commands.
    has_time_passed, has_snapshot: whether the user has written these methods.
    """

    def __init__(self, kind: type[Any]) -> None:
        methods = kind._geraft_methods.values()
        self.commands = {method for method in methods if method.noun == "command" and is_user_code(method.function)}
        self.has_time_passed = is_user_code(getattr(kind, "time_passed", None))
        self.has_snapshot = has_snapshot_methods(kind) and is_user_code(kind.snapshot)
        functions = [method.function for method in self.commands]
        self.outer = OuterState(kind, [*functions, kind.time_passed] if self.has_time_passed else functions)
        self._known_types = set(by_name)
        self._reported: set[str] = set()

    def __bool__(self) -> bool:
        return bool(self.commands) or self.has_time_passed

    def describe_variables(self) -> str:
        """Return a warning that names the variables outside the object that commands have changed; "" for none."""
        if not self.outer.changed:
            return ""
        names = " and ".join(
            f"the {'class attribute' if variable.is_of_class else 'global variable'} {variable.label}"
            for variable in self.outer.changed
        )
        return (
            f"commands change {names}, which no snapshot contains: keep all state in attributes that __init__ sets."
            " Until then a stop makes no snapshot, so run `geraft snapshot` before you edit a command"
        )

    def report_variables(self) -> None:
        self._warn_once(self.describe_variables())

    def _warn_once(self, message: str) -> None:
        if message not in self._reported:
            self._reported.add(message)
            log.warning("%s", message)

    def check_before_snapshot(self, state: Any) -> None:
        """Warn about anything that the snapshot may not reproduce. The snapshot is made nevertheless: a variable
        outside the object may be a mere cache, backups need a snapshot, and the log must not grow without end."""
        try:
            self.check_restorable(state, WARNED_PARTS_MAX)
        except Unserializable as error:
            self._warn_once(f"a snapshot of the {type(state).__name__} may not restore its state exactly: {error}")

    def check_restorable(self, state: Any, parts_max: int | None) -> None:
        """Raise Unserializable if a snapshot may not reproduce this state, although a replay of the log would.

        parts_max: as for check_unshared.
        """
        self.outer.check_large_values()
        if warning := self.describe_variables():
            raise Unserializable(warning)
        if late := sorted(by_name.keys() - self._known_types):
            raise Unserializable(
                f"the type {late[0]} was registered after the object was opened: register it before geraft.open()"
            )
        if not self.has_snapshot:
            check_unshared(state, parts_max)
