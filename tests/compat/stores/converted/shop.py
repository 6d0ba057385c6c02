"""The class of ../shop.py after the upgrade steps: its variables are attributes of the same names."""

from __future__ import annotations

from typing import Any

from geraft import ReplicatedObject, query


class Shop(ReplicatedObject):
    def __init__(self) -> None:
        self.unpaid: dict[int, dict[str, Any]] = {}
        self.orders: list[dict[str, Any]] = []
        self.banner = "opening soon"
        self.STOCK = {"tea": 1, "rice": 5}
        self.last_number = 0

    @query
    def content(self) -> dict[str, object]:
        return {
            "orders": self.orders,
            "stock": self.STOCK,
            "last number": self.last_number,
            "has a banner": hasattr(self, "banner"),
        }
