"""Counter: a replicated number; and its state on the nodes."""

from __future__ import annotations

from typing import Any

from geraft.objects.methods import command, query
from geraft.structures.base.handle import StructureHandle, call_store
from geraft.structures.base.state import Structure, StructureState, register_structure
from geraft.structures.collections.dict_state import add_numbers


@register_structure
class CounterState(Structure):
    kind = "counter"

    def __init__(self) -> None:
        super().__init__()
        self.value: Any = 0

    def is_empty(self) -> bool:
        return not self.value


class CounterCommands(StructureState):
    """Commands and queries of counters."""

    @command
    def counter_add(self, name: str, amount: Any) -> Any:
        """Add the amount, and return the sum."""
        held = self._find(CounterState, name)
        sum = add_numbers(0 if held is None else held.value, amount)
        self._find_or_add(CounterState, name).value = sum
        self._drop_if_empty(name)
        return sum

    @command
    def counter_set(self, name: str, value: Any) -> Any:
        """Set the value, and return the previous one."""
        value = add_numbers(value, 0)
        held = self._find_or_add(CounterState, name)
        before, held.value = held.value, value
        self._drop_if_empty(name)
        return before

    @query
    def counter_value(self, name: str) -> Any:
        held = self._find(CounterState, name)
        return 0 if held is None else held.value


class Counter(StructureHandle[CounterCommands]):
    """A replicated number, initially 0.

        invoices = store.counter("invoices")
        number = invoices.add(1)  # no other caller gets the same number

    Amounts and values are int, float or Decimal. Raises WrongKind, a TypeError, for anything else.
    """

    kind = "counter"

    @property
    def value(self) -> Any:
        """The present value."""
        return call_store(self.store.counter_value, self.name)

    def add(self, amount: Any = 1) -> Any:
        """Add the amount, and return the sum."""
        return call_store(self.store.counter_add, self.name, amount)

    def subtract(self, amount: Any = 1) -> Any:
        """Subtract the amount, and return the difference."""
        return call_store(self.store.counter_add, self.name, -amount)

    def set(self, value: Any) -> Any:
        """Set the value, and return the previous one."""
        return call_store(self.store.counter_set, self.name, value)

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
