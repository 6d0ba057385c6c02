"""The class of ../depot.py after the upgrade steps: its variables are attributes of the same names."""

from __future__ import annotations

from typing import Any

from geraft import ReplicatedObject, query


class Depot(ReplicatedObject):
    def __init__(self) -> None:
        self.unpaid: dict[str, dict[str, Any]] = {}
        self.orders: list[dict[str, Any]] = []
        self.banner = "opening soon"
        self.STOCK = {"tea": 1, "rice": 5}

    @query
    def content(self) -> dict[str, object]:
        return {"orders": self.orders, "stock": self.STOCK, "has a banner": hasattr(self, "banner")}
