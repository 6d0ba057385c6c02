"""UserCode: determines which state-changing methods of a replicated class the user has written, as opposed to geraft.
It also checks that a snapshot can reproduce the state that these methods have built, and warns if it can't.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from geraft.common.logs import Logger
from geraft.objects.carried_variables import CarriedVariables, Rows
from geraft.objects.declared_variables import DeclaredVariables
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
    is_searched: whether the class lacks `replicated_variables`, so that `outer` has to watch its commands.
    declared: the variables in that list; None if there are none.
    """

    def __init__(self, kind: type[Any]) -> None:
        methods = kind._geraft_methods.values()
        self.commands = {method for method in methods if method.noun == "command" and is_user_code(method.function)}
        self.has_time_passed = is_user_code(getattr(kind, "time_passed", None))
        self.has_snapshot = has_snapshot_methods(kind) and is_user_code(kind.snapshot)
        functions = [method.function for method in self.commands]
        self.outer = OuterState(kind, [*functions, kind.time_passed] if self.has_time_passed else functions)
        self.is_searched = kind._geraft_variables is None
        declared = None if self.is_searched else DeclaredVariables(kind, self.outer)
        self.carried = declared or CarriedVariables(self.outer)
        self.declared = declared if declared and declared.keys else None
        self._class_name = kind.__name__
        self._reported_count = 0
        self._known_types = set(by_name)
        self._reported: set[str] = set()

    def __bool__(self) -> bool:
        return bool(self.commands) or self.has_time_passed

    @property
    def has_unreported_variables(self) -> bool:
        return self.is_searched and len(self.outer.changed) > self._reported_count

    def variable_checksums(self) -> dict[str, int]:
        """Return the checksums of the declared variables. The caller holds the object's lock."""
        return self.declared.compute_checksums() if self.declared else {}

    def report_variables(self) -> None:
        """Log the variables outside the object that commands have changed. The caller holds the object's lock."""
        self._reported_count = len(self.outer.changed)
        with suppress(RuntimeError):  # another thread has changed a container whose keys run Python code
            self.carried.encode_values()  # finds those that are left out
        self._warn_once(self.describe_variables())

    def describe_variables(self) -> str:
        """Return a warning that names the variables outside the object that commands have changed; "" for none."""
        if not self.is_searched or not self.outer.changed:
            return ""
        return self._describe_left_out() or (
            f"commands change {_names_of(self.outer.changed)}, which snapshots contain. {self._describe_choice()}"
        )

    def _describe_choice(self) -> str:
        entries = ", ".join(f'"{variable.entry}"' for variable in self.outer.changed)
        return (
            "Each value in a snapshot also goes into backups, and replaces the program's own value at a start. Add a"
            f" keyword to the class {self._class_name}: replicated_variables=[{entries}] for state, or"
            " replicated_variables=[] for settings, caches and metrics, whose stored values are then dropped. Until"
            ' then, a stop makes no snapshot. See "Declare the variables of an existing class" in'
            " docs/data/changing-a-class.md before you edit the class"
        )

    def _describe_left_out(self) -> str:
        left_out = self.carried.left_out
        if not left_out:
            return ""
        return (
            f"commands change {_names_of(left_out)}, which no snapshot contains, as a value can't be encoded. If it"
            f" is state, give it a supported type before the next backup or snapshot. {self._describe_choice()}"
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
        self._complete_search(state)
        rows = self.carried.encode(state)
        if self.declared:
            self.declared.unlisted.clear()  # this snapshot drops them
        if warning := self._describe_left_out():
            self._warn_of_snapshot(state, warning)
        return rows

    def _complete_search(self, state: Any) -> None:
        """Make the checks that are too slow for each batch of entries."""
        if self.is_searched:
            self.outer.check_large_values()
            self.outer.check_set_ups(state)

    def _warn_of_snapshot(self, state: Any, reason: str) -> None:
        self._warn_once(f"a snapshot of the {type(state).__name__} may not restore its state exactly: {reason}")

    def check_restorable(self, state: Any, parts_max: int | None) -> None:
        """Raise Unserializable if a snapshot may not reproduce this state, although a replay of the log would.

        parts_max: as for check_unshared.
        """
        self._complete_search(state)
        self.carried.encode_values()  # finds those that are left out
        if warning := self.describe_variables():  # the commands may also change a variable that was not found
            raise Unserializable(warning)
        if self.declared and self.declared.unlisted:
            raise Unserializable(
                f"replicated_variables lacks {_names_of(sorted(self.declared.unlisted))}. Add all state to the list."
                " To drop the stored values instead, run geraft snapshot"
            )
        self._check_values(state, parts_max)

    def _check_values(self, state: Any, parts_max: int | None) -> None:
        if late := sorted(by_name.keys() - self._known_types):
            raise Unserializable(
                f"the type {late[0]} was registered after the object was opened: register it before geraft.open()"
            )
        if not self.has_snapshot:
            check_unshared(state, parts_max)
        if self.declared:
            self.declared.check_types_are_kept(parts_max)


def _names_of(variables: Iterable[Variable]) -> str:
    return " and ".join(map(str, variables))
