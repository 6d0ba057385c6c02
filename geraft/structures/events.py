"""Event: as threading.Event, for all callers of a cluster; and its state on the nodes."""

from __future__ import annotations

from geraft.objects.methods import command, query
from geraft.structures.claims import deadline_of
from geraft.structures.handle import Handle, ask
from geraft.structures.state import Frame, Structure, structure
from geraft.watches.notifications import tell, wait_for


@structure
class EventState(Structure):
    """It is there while the event is set."""

    kind = "event"

    def is_empty(self) -> bool:
        return False


class EventCommands(Frame):
    """What an event can do."""

    @command
    def event_set(self, name: str) -> None:
        self._find_or_add(EventState, name)
        tell(("event", name))

    @command
    def event_clear(self, name: str) -> None:
        if self._find(EventState, name) is not None:
            del self._held[name]

    @query
    def event_is_set(self, name: str) -> bool:
        return self._find(EventState, name) is not None


class Event(Handle[EventCommands]):
    """Something that has happened or not. It is used as threading.Event.

    store.event("imported").set()
    store.event("imported").wait()
    """

    kind = "event"

    def is_set(self) -> bool:
        return ask(self.store.event_is_set, self.name)

    def set(self) -> None:
        """All who wait go on, and whoever waits later does not block."""
        ask(self.store.event_set, self.name)

    def clear(self) -> None:
        ask(self.store.event_clear, self.name)

    def wait(self, timeout: float | None = None) -> bool:
        """Block until it is set, for at most `timeout` seconds; whether it is."""
        return wait_for(lambda: self.is_set() or None, ("event", self.name), deadline_of(timeout)) is not None
