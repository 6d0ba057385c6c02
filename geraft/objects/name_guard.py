"""NameGuard: keeps a node from running on the data of a class with another name (docs/hazards.md, rule 41).

Each call in the log has the name of its class, and a class skips the calls of other classes. So without the guard, a
renamed class would begin with an empty state, and its snapshots would replace the log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from geraft.errors import Refused, StorageCorrupt, StorageForeign
from geraft.objects.calls import peek_class_name
from geraft.objects.snapshots import RestoreMethodMissing, other_name_error
from geraft.objects.state_machine.live_object import LiveObject

if TYPE_CHECKING:
    from geraft.calls.requests import Call


class NameGuard:
    """Compares the name of the node's class with the names in calls, until the node has applied a call of its class.

    is_watching: whether the node has started, and has applied no such call since. Any thread may read it.
    """

    def __init__(self, live: LiveObject) -> None:
        self._live = live
        self._has_own_calls = False
        self._skipped_name = ""
        self.is_watching = False

    def check_snapshot(
        self, index: int, error: StorageForeign, commands_after: Callable[[int], Iterator[bytes]]
    ) -> None:
        """Raise the error of a snapshot that the class can't load, unless the class has run here since."""
        after_index = 0 if isinstance(error, RestoreMethodMissing) else index
        if self._live.name not in map(peek_class_name, commands_after(after_index)):
            raise error

    def check_log(self, commands: Iterator[bytes]) -> None:
        """Raise StorageForeign if the whole log has calls, but none of this class."""
        last_name = ""
        try:
            for last_name in filter(None, map(peek_class_name, commands)):
                if last_name == self._live.name:
                    self._has_own_calls = True
                    return
        except StorageCorrupt:
            pass  # the node reports the damage when it reaches that entry
        if last_name:
            raise other_name_error("the log", last_name, self._live.kind)

    def note_command(self, command: bytes) -> None:
        """Note a command that is about to be applied. A new node learns its cluster's class only in this way."""
        name = peek_class_name(command)
        if name == self._live.name:
            self.is_watching = False
            self._skipped_name = ""
        elif name and not self._has_own_calls:
            self._skipped_name = name

    @property
    def error(self) -> StorageForeign | None:
        """The error to report if the state is empty because all calls so far were for another class. Any thread."""
        name = self._skipped_name
        return other_name_error("the log", name, self._live.kind) if name and not self._live.has_log_data else None

    def admit(self, call: Call) -> bool:
        """Return whether a leader may append the write, and refuse it otherwise. For the node loop.

        A client's call for another class must not become the first call in the log, as it would stop all nodes.
        """
        name = peek_class_name(call.message)
        if name in ("", self._live.name):
            return True
        from geraft.threads.waiters import fail  # here, as it loads gevent

        fail([call], Refused(f"this is no command of a {self._live.name}: it is for a {name}"))
        return False
