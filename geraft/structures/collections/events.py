"""Event: threading.Event for all processes that use a cluster; and its state on the nodes."""

from __future__ import annotations

from geraft.objects.methods import command, query
from geraft.structures.base.handle import StructureHandle, call_store
from geraft.structures.base.state import Structure, StructureState, register_structure
from geraft.structures.coordination.claims import deadline_after
from geraft.watches.notifications import notify, wait_for


@register_structure
class EventState(Structure):
    """The state of an event. It exists only while the event is set."""

    kind = "event"

    def is_empty(self) -> bool:
        return False


class EventCommands(StructureState):
    """Commands and queries of events."""

    @command
    def event_set(self, name: str) -> None:
        self._find_or_add(EventState, name)
        notify(("event", name))

    @command
    def event_clear(self, name: str) -> None:
        if self._find(EventState, name) is not None:
            del self._held[name]

    @query
    def event_is_set(self, name: str) -> bool:
        return self._find(EventState, name) is not None


class Event(StructureHandle[EventCommands]):
    """A flag that callers can wait for, with the interface of threading.Event.

        store.event("imported").set()
        store.event("imported").wait()

    One process can call set() while another process waits in wait().
    """

    kind = "event"

    def is_set(self) -> bool:
        """Return whether the event is set."""
        return call_store(self.store.event_is_set, self.name)

    def set(self) -> None:
        """Set the event: all waiting callers continue, and later ones do not block."""
        call_store(self.store.event_set, self.name)

    def clear(self) -> None:
        """Reset the event, so that later calls of wait() block."""
        call_store(self.store.event_clear, self.name)

    def wait(self, timeout: float | None = None) -> bool:
        """Block until the event is set, for at most `timeout` seconds; return whether it is set.

        Raises the same errors as any read, such as NoLeader, if the cluster could not be reached.
        """
        what = ("event", self.name)
        return (
            wait_for(lambda: self.is_set() or None, what, deadline_after(timeout), self.store, answered=False)
            is not None
        )
