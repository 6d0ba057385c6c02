"""Counter: a number that all nodes hold; and its state on the nodes."""

from __future__ import annotations

from typing import Any

from geraft.objects.methods import command, query
from geraft.structures.dict_state import added
from geraft.structures.handle import Handle, ask
from geraft.structures.state import Frame, Structure, structure


@structure
class CounterState(Structure):
    kind = "counter"

    def __init__(self) -> None:
        super().__init__()
        self.value: Any = 0

    def is_empty(self) -> bool:
        return not self.value


class CounterCommands(Frame):
    """What a counter can do."""

    @command
    def counter_add(self, name: str, amount: Any) -> Any:
        """The sum."""
        held = self._find(CounterState, name)
        sum = added(0 if held is None else held.value, amount)
        self._find_or_add(CounterState, name).value = sum
        self._drop_if_empty(name)
        return sum

    @command
    def counter_set(self, name: str, value: Any) -> Any:
        """What it was before."""
        value = added(value, 0)
        held = self._find_or_add(CounterState, name)
        before, held.value = held.value, value
        self._drop_if_empty(name)
        return before

    @query
    def counter_value(self, name: str) -> Any:
        held = self._find(CounterState, name)
        return 0 if held is None else held.value


class Counter(Handle[CounterCommands]):
    """A number that all nodes hold, 0 at first.

        invoices = store.counter("invoices")
        number = invoices.add(1)  # no other caller gets the same

    amount, value: int, float or Decimal. Raises WrongKind, a TypeError, for anything else.
    """

    kind = "counter"

    @property
    def value(self) -> Any:
        return ask(self.store.counter_value, self.name)

    def add(self, amount: Any = 1) -> Any:
        """Add to it, and give the sum."""
        return ask(self.store.counter_add, self.name, amount)

    def subtract(self, amount: Any = 1) -> Any:
        """Take from it, and give what is left."""
        return ask(self.store.counter_add, self.name, -amount)

    def set(self, value: Any) -> Any:
        """Make it another number, and give the one that it was."""
        return ask(self.store.counter_set, self.name, value)

    def __iadd__(self, amount: Any) -> Counter:
        self.add(amount)
        return self

    def __isub__(self, amount: Any) -> Counter:
        self.subtract(amount)
        return self

    def __int__(self) -> int:
        return int(self.value)

    def __float__(self) -> float:
        return float(self.value)
