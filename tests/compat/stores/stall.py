"""A subclass of Structures whose commands change its structures and its own attributes."""

from __future__ import annotations

from geraft import command, query
from geraft.structures import Structures


class Stall(Structures):
    def __init__(self) -> None:
        super().__init__()
        self.customers: list[str] = []

    @command
    def sell(self, customer: str, item: str) -> int:
        """Raises KeyError for an unknown item, after it has changed the state."""
        self.customers.append(customer)
        self.queue("deliveries").put([customer, item])
        self.cache("receipts", bytes_max=5000).set(customer, bytes(4100))
        self.dict("stock")[item] -= 1
        return self.counter("sales").add()

    @query
    def served(self) -> list[str]:
        return self.customers
