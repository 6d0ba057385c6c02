"""NameGuard: keeps a node from running on the data of a class with another name (docs/internals/hazards.md, rule 41).

Each call in the log has the name of its class, and a class skips the calls of other classes. So without the guard, a
renamed class would begin with an empty state, and its snapshots would replace the log.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

from geraft.errors import StorageForeign
from geraft.objects.calls import pack_batch, peek_class_name
from geraft.objects.outcomes.entries import is_outcome, owner_code, read_outcome
from geraft.objects.snapshots import class_line, other_name_error
from geraft.objects.stored_log import ReadLog, logged_commands

if TYPE_CHECKING:
    from geraft.storage.base import StoredState

WITHOUT_DATA = b"", pack_batch([])


class _Survey(NamedTuple):
    """The commands in the log at the node's start, up to the first call of the node's class."""

    has_own_call: bool = False
    other_name: str = ""
    has_database_command: bool = False
    has_unknown_command: bool = False


class NameGuard:
    """Compares the name of the node's class with the names in calls. For the applier, unless stated otherwise.

    is_watching: whether the node has started, and has applied no call of its class since. Any thread may read it.
    """

    def __init__(self, kind: Any) -> None:
        self._kind = kind
        self._name = kind._geraft_name
        self._skipped_name = ""
        self.is_watching = False

    # The start

    def begin(
        self,
        state: StoredState,
        read_log: ReadLog,
        *,
        is_for_database: Callable[[bytes], bool],
        is_wrapped: bool,
    ) -> None:
        """Note the log of a starting node. is_wrapped: whether a user's app may have commands in its own format."""
        self._state = state
        self._read_log = read_log
        self._is_for_database = is_for_database
        self._is_wrapped = is_wrapped
        self._skipped_name = ""
        vars(self).pop("_survey", None)  # an app may serve one node after another

    def can_skip_snapshot(self) -> bool:
        """Return whether the class may go on without a foreign snapshot: it has run here, or it would skip nothing."""
        survey = self._survey
        return survey.has_own_call or not (self._state.base.index or survey.other_name or survey.has_unknown_command)

    def check_log(self) -> None:
        """Raise StorageForeign if the whole log has data that the class would skip, and no call of the class."""
        survey = self._survey
        if survey.other_name:
            raise other_name_error("the log", survey.other_name, self._kind)
        if survey.has_unknown_command and not (survey.has_database_command or self._is_wrapped):
            message = f"the log has only commands of another app than {self._name}. Nothing is lost: pass that app"
            if self._kind._geraft_make_adapter is None:
                message += f", or, to add a class to the databases of a site: {class_line('Structures', self._kind)}"
            raise StorageForeign(message)

    @cached_property
    def _survey(self) -> _Survey:
        other_name = ""
        has_database_command = has_unknown_command = False
        for _, _, command in logged_commands(self._read_log, self._state.base.index, self._state.last_entry.index):
            name = self._name_in(command)
            if name == self._name:
                return _Survey(has_own_call=True)
            other_name = name or other_name
            has_database_command |= self._is_for_database(command)
            has_unknown_command |= self._is_unknown(command)
        return _Survey(False, other_name, has_database_command, has_unknown_command)

    def _is_unknown(self, command: bytes) -> bool:
        return not (command in WITHOUT_DATA or self._is_for_database(command) or self._name_in(command))

    def _name_in(self, command: bytes) -> str:
        """Return the name of the command's class; "" if it is no call. An outcome may have only the code of a name."""
        if is_outcome(command) and not (outcome := read_outcome(command)).call:
            return self._name if outcome.owner == owner_code(self._name) else "class with another name"
        return peek_class_name(command)

    # The running node

    def watch(self, base_index: Callable[[], int]) -> None:
        """Begin to check the commands. base_index: a function that returns the last entry that was cut from the log."""
        self._base_index = base_index
        self.is_watching = True

    def note_command(self, command: bytes) -> None:
        """Note a command that is about to be applied. A new node learns its cluster's class only in this way."""
        name = self._name_in(command)
        if name == self._name:
            self.is_watching = False
            self._skipped_name = ""
        elif name and not self._base_index() and not self._survey.has_own_call:
            self._skipped_name = name

    @property
    def error(self) -> StorageForeign | None:
        """The error to report if all calls since the first entry were for another class. Any thread."""
        name = self._skipped_name
        return other_name_error("the log", name, self._kind) if name and not self._base_index() else None

    def why_refused(self, command: bytes) -> str:
        """Return why a leader must not append the command; "" if it may. Any thread.

        The command of a wrong client must not become the first in the log, as all nodes would take it for the data.
        """
        name = peek_class_name(command)
        if name not in ("", self._name):
            return f"this is no command of a {self._name}: it is for a {name}"
        if self._is_unknown(command) and not self._is_wrapped:
            return f"this is no command of a {self._name}: no call of a method"
        return ""
