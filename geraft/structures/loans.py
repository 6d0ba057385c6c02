"""Loans: how a command of a subclass exchanges values with the structures below feature level 3.

Earlier releases gave such a command the stored values themselves, and stored its own. So a change in place took effect
without an assignment, as in `self.dict("d").setdefault(key, []).append(1)`, and their logs depend on that. It still
does, but only until the command ends. A stored value is replaced by a copy before the command gets it, as a snapshot
may be reading it, and again at the end, as the command may have kept a reference to it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from geraft.objects.methods import Method
from geraft.structures.copies import copy_value, needs_copy

BY_KEY = frozenset(
    {"dict_get", "dict_get_many", "dict_set", "dict_set_default", "dict_update", "cache_get", "cache_set", "cache_add"}
)
"""Methods that return or store the values of the keys that they name."""
TRANSACTIONS = frozenset({"dicts_change", "change_and_put"})
LIST_VALUES = frozenset({"list_get", "list_insert", "list_set", "list_replace"})
"""Methods that return or store items of a list."""


class Loans:
    """The values that one running command shares with the structures. state: the StructureState."""

    def __init__(self, state: Any) -> None:
        self._state = state
        self._keys: dict[tuple[str, Any], None] = {}
        """Name and key of the shared values of dicts and caches."""
        self._messages: list[tuple[str, range]] = []
        """Name and numbers of the messages that the command has stored."""
        self._items: dict[int, Any] = {}
        """The shared items of lists, by their ids."""
        self._positions: dict[str, list[int] | None] = {}
        """Where they are, by the name of the list; None if they may have moved."""

    def call(self, method: Method[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """Run a command or query of the structures for the command."""
        state, name = self._state, method.name
        given = dict(zip(method.parameters, args, strict=False), **kwargs)
        if name in BY_KEY:
            keys = [given["key"]] if "key" in given else given.get("keys", given.get("items", ()))
            self._lend_values((given["name"], key) for key in keys)
        elif name in TRANSACTIONS:
            self._lend_values((change[0], change[1]) for change in given["changes"])
        elif name in LIST_VALUES:
            self._lend_items(name, given)
        elif name != "queue_put":
            if name.startswith("list_") and method.noun == "command" and given.get("index") != -1:
                self._note_move(given["name"])
            if name == "claim":  # the only other command that stores a value
                args, kwargs = (), {parameter: copy_value(value) for parameter, value in given.items()}
            return copy_value(method.run(state, *args, **kwargs))
        result = method.run(state, *args, **kwargs)
        puts = [(given["name"], given["values"])] if name == "queue_put" else given.get("puts", ())
        for queue, *_ in puts if result else ():
            if held := self._held(queue, "queue"):
                count = sum(len(put[1]) for put in puts if put[0] == queue)
                self._messages.append((queue, range(held.last_number - count + 1, held.last_number + 1)))
        return result

    def end(self) -> None:
        """Replace the shared values by copies."""
        for name, key in self._keys:
            self._copy_value(name, key)
        for name, numbers in self._messages:
            if held := self._held(name, "queue"):
                for number in filter(held.messages.__contains__, numbers):
                    priority, value, *rest = held.messages[number]
                    held.messages[number] = [priority, copy_value(value), *rest]
        for name, positions in self._positions.items():
            items = held.items if (held := self._held(name, "list")) else []
            for position in range(len(items)) if positions is None else positions:
                if position < len(items) and id(items[position]) in self._items:
                    items[position] = copy_value(items[position])

    def _held(self, name: str, *kinds: str) -> Any:
        """Return the structure for a change; None if there is none of these kinds."""
        held = self._state._held.get(name)
        self._state._touch(name)
        return held if held is not None and held.kind in kinds else None

    def _lend_values(self, places: Iterable[tuple[str, Any]]) -> None:
        for place in places:
            if place not in self._keys:
                self._keys[place] = None
                self._copy_value(*place)

    def _copy_value(self, name: str, key: Any) -> None:
        held = self._held(name, "dict", "cache")
        if held and needs_copy(value := held.items.get(key)):
            held.item_changes(key)
            held.items[key] = copy_value(value)

    def _lend_items(self, method: str, given: Mapping[str, Any]) -> None:
        name, place = given["name"], given.get("place")
        held = self._held(name, "list")
        length = len(held.items) if held else 0
        stored = {id(value): value for value in given.get("values", ()) if needs_copy(value)}
        positions: Iterable[int] = ()
        if isinstance(place, int):
            positions = [place % length] if -length <= place < length else []
        elif method == "list_get":
            positions = range(length)[slice(*given["place"])]
        elif method == "list_insert" and given.get("index") is None:
            positions = range(length, length + len(given["values"]))
        else:
            self._note_move(name)
            if stored:
                self._positions[name] = None
        if method == "list_get":
            for position in positions:
                value = held.items[position]
                if needs_copy(value) and id(value) not in self._items:
                    held.thaw()
                    value = held.items[position] = copy_value(value)
                    stored[id(value)] = value
        self._items.update(stored)
        if stored and (known := self._positions.setdefault(name, [])) is not None:
            known += positions

    def _note_move(self, name: str) -> None:
        if name in self._positions:
            self._positions[name] = None
