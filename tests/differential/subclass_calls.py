"""Shop: a subclass of Structures as docs/data/structures.md describes it; and the generators for its commands."""

from __future__ import annotations

from itertools import islice
from typing import Any, ClassVar

import geraft
from differential.object_calls import Encoded
from differential.structure_calls import Arguments, StructureCalls
from differential.values import WORDS, Account
from geraft.app import RaftApp
from geraft.structures import Structures

KEPT = 8
"""Items that the commands keep in a list, so that the state stays small."""


class Shop(Structures):
    """Its commands use the structures that callers use too. Most assign a value again after changing it."""

    def __init__(self) -> None:
        super().__init__()
        self.orders: dict[str, Account] = {}
        self.customers: set[str] = set()
        self.minutes = 0

    def time_passed(self) -> None:
        super().time_passed()
        if (minutes := int(self.context.elapsed_seconds // 60)) > self.minutes:
            self.minutes = minutes
            self.counter("counter b").add(1)

    @geraft.query
    def attributes(self) -> dict[str, Any]:
        return {"orders": self.orders, "customers": self.customers, "minutes": self.minutes}

    @geraft.command
    def shop_book(self, name: str, key: Any, value: Any) -> int:
        bookings = _appended(self.dict(name).get(key), value)
        self.dict(name)[key] = bookings
        return len(bookings)

    @geraft.command
    def shop_note(self, customer: str, note: Any) -> int:
        if type(customer) is not str:
            raise geraft.Refused("a customer has a name")
        accounts = self.dict("accounts")
        account = accounts.setdefault(customer, Account())
        account.cents += 1
        account.notes = _appended(account.notes, note)
        accounts[customer] = account
        return int(account.cents)

    @geraft.command
    def shop_change_in_place(self, name: str, key: Any, value: Any) -> None:
        """Share one value between a dict and a list, and change it without an assignment."""
        stored = self.dict(name).setdefault(key, [])
        rows = self.list("list b")
        rows.append(stored)
        if len(rows) > KEPT:
            rows.pop(0)
        _appended(stored, value)
        _appended(rows[0], self.context.index)

    @geraft.command
    def shop_remember(self, name: str, key: Any, value: Any) -> None:
        cache = self.cache(name)
        cache.set(key, _appended(cache.get(key), value), ttl_seconds=30)

    @geraft.command
    def shop_extend_first(self, name: str, value: Any) -> None:
        rows = self.list(name)
        if not rows:
            rows.append([])
        rows[0] = _appended(rows[0], value)

    @geraft.command
    def shop_move(self, source: str, target: str, key: Any, value: Any) -> None:
        self.dict(target).get(key)  # refuses a name of another kind before anything is changed
        self.dict(target)[key] = _appended(self.dict(source).pop(key, None), value)

    @geraft.command
    def shop_publish(self, name: str, key: Any, queue: str) -> bool:
        """Put a value of a dict into a queue."""
        value = self.dict(name).get(key)
        self.queue(queue).put(value)
        return value is not None

    @geraft.command
    def shop_order(self, customer: str, item: Any, count: int) -> str:
        if type(count) is not int or not 0 < count < 100:
            raise geraft.Refused("order from 1 to 99 pieces")
        order = self.context.new_id()
        self.dict("sold").incr(item, count)
        self.sorted_set("ranking").incr(item, count)
        self.set("items").add(item)
        self.customers.add(customer)
        self.orders[order] = Account(count, [self.context.now()])
        if len(self.orders) > KEPT:
            del self.orders[next(iter(self.orders))]
        self.queue("queue b").put(order, delay_seconds=count - 1)
        return order

    @geraft.command
    def shop_split(self, name: str, key: Any, parts: int) -> int:
        """Raise ZeroDivisionError for no parts, after changes that must be undone."""
        self.shop_book(name, key, parts)
        self.customers.add(f"customer {parts}")
        return 100 // parts

    @geraft.command
    def shop_stamp_first(self, name: str) -> list[Any]:
        """Change values that come from an iteration."""
        items = self.dict(name)
        first = list(islice(items.items(), 3))
        for key, value in first:
            items[key] = _appended(value, self.context.index)
        return [key for key, _ in first]


def _appended(stored: Any, value: Any) -> list[Any]:
    """Append to a stored list in place, and return it; a new list in place of any other value."""
    items = stored if isinstance(stored, list) else []
    items.append(value)
    del items[:-KEPT]
    return items


class ShopCalls(StructureCalls):
    """Calls the commands of Shop among those of Structures."""

    kind = Shop
    weights: ClassVar[dict[str, float]] = {**StructureCalls.weights, "shop_book": 4, "shop_note": 2}

    def topic_of(self, attribute: str) -> str:
        topic = super().topic_of(attribute)
        return "shop" if topic in ("dict", "cache", "list") else topic

    @classmethod
    def read_state(cls, app: RaftApp) -> dict[str, Any]:
        return {**super().read_state(app), "own attributes": Encoded(cls.ask(app, "attributes"))}

    def list_sort(self) -> Arguments:
        """Prefer the list of numbers, as the commands of Shop put unordered items into the other."""
        name, is_reversed = super().list_sort()
        return self.random.choice((name, "list a")), is_reversed

    def shop_book(self) -> Arguments:
        return self.name("dict"), self.values.key(), self.values.value()

    def shop_note(self) -> Arguments:
        return self.random.choice(WORDS), self.values.value()

    def shop_change_in_place(self) -> Arguments:
        return self.shop_book()

    def shop_remember(self) -> Arguments:
        return self.name("cache"), self.values.key(), self.values.value()

    def shop_extend_first(self) -> Arguments:
        return "list b", self.values.value()

    def shop_move(self) -> Arguments:
        return self.name("dict"), *self.shop_book()

    def shop_publish(self) -> Arguments:
        return self.name("dict"), self.values.key(), self.name("queue")

    def shop_order(self) -> Arguments:
        return self.random.choice(WORDS), self.values.key(), self.random.randrange(8)

    def shop_split(self) -> Arguments:
        return self.name("dict"), self.values.key(), self.random.randrange(5)

    def shop_stamp_first(self) -> Arguments:
        return (self.name("dict"),)
