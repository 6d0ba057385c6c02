"""A replicated object whose commands change class attributes and global variables, which its snapshots carry."""

from __future__ import annotations

from typing import Any, ClassVar

from geraft import ReplicatedObject, command, query

STOCK = {"tea": 1, "rice": 5}
last_number = 0


class Shop(ReplicatedObject):
    orders: ClassVar[list[dict[str, Any]]] = []
    banner = "opening soon"

    def __init__(self) -> None:
        self.unpaid: dict[int, dict[str, Any]] = {}

    @command
    def remove_banner(self) -> None:
        del Shop.banner

    @command
    def order(self, item: str) -> None:
        global last_number
        last_number += 1
        STOCK[item] -= 1
        if not STOCK[item]:
            del STOCK[item]
        order = {"item": item, "is paid": False}
        self.orders.append(order)
        self.unpaid[last_number] = order

    @command
    def pay(self, number: int) -> None:
        """Change an order that the object shares with the class attribute."""
        self.unpaid.pop(number)["is paid"] = True

    @query
    def content(self) -> dict[str, object]:
        return {
            "orders": self.orders,
            "stock": STOCK,
            "last number": last_number,
            "has a banner": hasattr(Shop, "banner"),
        }
