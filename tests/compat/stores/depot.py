"""A replicated object that declares its variables. Without the declaration, a node would not find STOCK."""

from __future__ import annotations

from typing import Any, ClassVar

from geraft import ReplicatedObject, command, query

STOCK = {"tea": 1, "rice": 5}
call_count = 0
"""A metric of the process, which is not declared."""


class Depot(ReplicatedObject, replicated_variables=["STOCK", "Depot.orders", "Depot.banner"]):
    orders: ClassVar[list[dict[str, Any]]] = []
    banner = "opening soon"

    def __init__(self) -> None:
        self.unpaid: dict[str, dict[str, Any]] = {}

    @command
    def remove_banner(self) -> None:
        del Depot.banner

    @command
    def order(self, item: str) -> None:
        """Raises ValueError for an item that is sold out, after it has changed the variables."""
        global call_count
        call_count += 1
        stock = globals()["stock".upper()]
        stock[item] -= 1
        self.unpaid[item] = {"item": item, "is paid": False}
        self.orders.append(self.unpaid[item])
        if stock[item] < 0:
            raise ValueError(f"{item} is sold out")

    @command
    def pay(self, item: str) -> None:
        """Change an order that the object shares with the class attribute."""
        self.unpaid.pop(item)["is paid"] = True

    @query
    def content(self) -> dict[str, object]:
        stock = globals()["stock".upper()]
        return {"orders": self.orders, "stock": stock, "has a banner": hasattr(Depot, "banner")}
