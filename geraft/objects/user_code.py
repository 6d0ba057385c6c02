"""UserCode: the methods of a user's class that change its state, and whether a snapshot would keep what they did."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from geraft.common.logs import Logger
from geraft.objects.carried_variables import CarriedVariables, Rows
from geraft.objects.outer_state import OuterState, Variable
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
        self.carried = CarriedVariables(self.outer)
        self._reported_count = 0
        self._known_types = set(by_name)
        self._reported: set[str] = set()

    def __bool__(self) -> bool:
        return bool(self.commands) or self.has_time_passed

    @property
    def has_unreported_variables(self) -> bool:
        return len(self.outer.changed) > self._reported_count

    def report_variables(self) -> None:
        """Log the variables outside the object that commands have changed. The caller holds the object's lock."""
        self._reported_count = len(self.outer.changed)
        with suppress(RuntimeError):  # another thread has changed a container whose keys run Python code
            self.carried.encode_values()  # finds those that are left out
        self._warn_once(self.describe_variables())

    def describe_variables(self) -> str:
        """Return a warning that names the variables outside the object that commands have changed; "" for none."""
        if not self.outer.changed or self.carried.left_out:
            return self._describe_left_out()
        return (
            f"commands change {_names_of(self.outer.changed)}, which snapshots contain. However, a stop makes no"
            " snapshot, and a failed call is not undone there: see docs/objects.md before you edit a command"
        )

    def _describe_left_out(self) -> str:
        left_out = self.carried.left_out
        if not left_out:
            return ""
        return (
            f"commands change {_names_of(left_out)}, which no snapshot contains, as a value can't be encoded. If it"
            " is state, add a command that copies it into an attribute of the object, and call that before the next"
            " backup or snapshot. A stop makes no snapshot: see docs/objects.md before you edit a command"
        )

    def _warn_once(self, message: str) -> None:
        if message not in self._reported:
            self._reported.add(message)
            log.warning("%s", message)

    def check_before_snapshot(self, state: Any) -> None:
        """Warn about anything that the snapshot may not reproduce. The snapshot is made nevertheless: backups need a
        snapshot, and the log must not grow without end."""
        try:
            self._check_values(state, WARNED_PARTS_MAX)
        except Unserializable as error:
            self._warn_of_snapshot(state, str(error))

    def encode_variables(self, state: Any) -> Rows:
        """Return the variables for a snapshot, and warn about those that are left out. They may be mere caches."""
        self.outer.check_large_values()
        rows = self.carried.encode(state)
        if warning := self._describe_left_out():
            self._warn_of_snapshot(state, warning)
        return rows

    def _warn_of_snapshot(self, state: Any, reason: str) -> None:
        self._warn_once(f"a snapshot of the {type(state).__name__} may not restore its state exactly: {reason}")

    def check_restorable(self, state: Any, parts_max: int | None) -> None:
        """Raise Unserializable if a snapshot may not reproduce this state, although a replay of the log would.

        parts_max: as for check_unshared.
        """
        self.outer.check_large_values()
        self.carried.encode_values()  # finds those that are left out
        if warning := self.describe_variables():  # the commands may also change a variable that was not found
            raise Unserializable(warning)
        self._check_values(state, parts_max)

    def _check_values(self, state: Any, parts_max: int | None) -> None:
        if late := sorted(by_name.keys() - self._known_types):
            raise Unserializable(
                f"the type {late[0]} was registered after the object was opened: register it before geraft.open()"
            )
        if not self.has_snapshot:
            check_unshared(state, parts_max)


def _names_of(variables: Iterable[Variable]) -> str:
    return " and ".join(map(str, variables))
