"""Objects with declared variables, for `geraft serve` of release 0.7.0 and later."""

from __future__ import annotations

import sys
from collections import defaultdict

import geraft
from geraft.structures import Structures

SOLD: defaultdict[str, int] = defaultdict(int)
BUYERS: set[str] = set()


class Shop(geraft.ReplicatedObject, replicated_variables=["SOLD", "BUYERS", "Shop.is_marked"]):
    is_marked = False

    def __init__(self) -> None:
        super().__init__()
        self.is_odd = False

    @geraft.command
    def order(self, article: str, buyer: str) -> None:
        SOLD[article] += 1
        BUYERS.add(buyer)

    @geraft.command
    def change_attribute_on(self, id: str) -> None:
        """Let the attribute of this node differ from the others; "" for no node."""
        self.is_odd = id in sys.argv

    @geraft.command
    def change_variable_on(self, id: str) -> None:
        Shop.is_marked = id in sys.argv

    @geraft.query
    def sold(self, article: str) -> int:
        return SOLD[article]


class HashedShop(Shop, Structures):
    """Has a state hash of its own, so a node with another hash enters quarantine."""
