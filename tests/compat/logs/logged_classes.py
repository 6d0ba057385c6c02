"""The users' classes whose commands are in the recorded logs. Do not change what their methods do."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from geraft import Refused, ReplicatedObject, command, query, register_type
from geraft.structures import Structures


@register_type
@dataclass
class Booking:
    value: Any
    at: float


class Journal(ReplicatedObject):
    """A plain object that uses the time and the chance of the log."""

    def __init__(self) -> None:
        self.bookings: list[Booking] = []
        self.holds: dict[str, float] = {}

    @command
    def book(self, value: Any) -> Booking:
        self.bookings.append(Booking(value, self.context.time.wall_seconds))
        return self.bookings[-1]

    @command
    def draw(self) -> tuple[str, float]:
        return self.context.new_id(), self.context.random.random()

    @command
    def hold(self, name: str, seconds: float) -> None:
        if name in self.holds:
            raise Refused(f"{name} is held")
        self.holds[name] = self.context.elapsed_seconds + seconds

    @command
    def fail(self) -> None:
        self.bookings.clear()
        raise LookupError("this call is undone")

    @command
    def measure(self, value: Any) -> int:
        return len(value)

    @command
    def pad(self, size_bytes: int) -> bytes:
        return bytes(size_bytes)

    @query
    def content(self) -> list[Any]:
        return [self.bookings, self.holds]

    def time_passed(self) -> None:
        self.holds = {name: until for name, until in self.holds.items() if until > self.context.elapsed_seconds}

    def next_deadline(self) -> float | None:
        return min(self.holds.values(), default=None)


class Tally(ReplicatedObject):
    """When its logs were recorded, `marks` was a class attribute that the class had declared as replicated."""

    def __init__(self) -> None:
        self.marks: list[str] = []
        self.count = 0

    @command
    def mark(self, name: str) -> int:
        self.count += 1
        self.marks.append(name)
        return self.count

    @query
    def content(self) -> list[Any]:
        return [self.count, self.marks]


class Market(Structures):
    """Its commands use handles, which therefore run in a replay too."""

    @command
    def keep_page(self, key: str, size_bytes: int) -> int:
        pages = self.cache("set pages", bytes_max=5000)
        pages.set_many({key: bytes(size_bytes)})
        return len(pages)

    @command
    def add_page(self, key: str, size_bytes: int) -> tuple[bool, int]:
        pages = self.cache("added pages", bytes_max=5000)
        return pages.add(key, bytes(size_bytes)), len(pages)

    @command
    def tag(self, tags: list[Any]) -> list[Any]:
        self.set("tags").clear()
        self.set("tags").update(set(tags))
        return list(self.set("tags"))

    @command
    def store_range(self, place: str) -> None:
        """Store a value that no snapshot can hold."""
        if place == "value":
            self.dict("ranges")["key"] = range(3)
        elif place == "key":
            self.dict("ranges")[range(3)] = "value"
        else:
            self.set("set of ranges").add(range(3))

    @command
    def drop_ranges(self) -> None:
        self.dict("ranges").clear()
        self.set("set of ranges").clear()

    @command
    def book(self, value: Any) -> tuple[str, int]:
        """Change a large stored list in place."""
        bookings = self.dict("books").setdefault("all", list(range(300)))
        bookings.append(Booking(value, self.context.time.wall_seconds))
        self.dict("books")["all"] = bookings
        return type(self.dict("books")["all"]).__name__, len(bookings)

    @command
    def order(self, item: str, count: int) -> str:
        order = self.context.new_id()
        self.dict("sold").incr(item, count)
        self.sorted_set("ranking").incr(item, count)
        self.counter("orders").add()
        self.list("items").append(item)
        self.queue("deliveries").put(order, delay_seconds=count)
        self.queue("mails").put_many([order, item])
        self.cache("totals").delete(item)
        self.cache("totals").set("last", order, ttl_seconds=30)
        self.event("opened").set()
        if count > 9:
            raise LookupError("this call is undone")
        return order


class Pantry(Structures):
    """Its commands cause each kind of change that an outcome can have. It has logs from level 8 on."""

    def __init__(self) -> None:
        super().__init__()
        self.shelves: dict[str, list[Any]] = {"top": [], "bottom": ["salt"]}
        self.labels = {"salt"}
        self.last: Booking | None = Booking("nothing", 0.0)
        self.dict("recipes")["soup"] = ["water"]

    @command
    def store(self, shelf: str, item: str) -> int:
        self.shelves.setdefault(shelf, []).insert(0, item)
        self.labels.add(item)
        if self.last is not None:
            self.last.value = item
        self.dict("recipes")["soup"].append(item)
        self.dict("fresh").set(item, self.context.index, ttl_seconds=5)
        return self.counter("stored").add()

    @command
    def clear_out(self) -> None:
        del self.shelves["bottom"]
        self.labels.clear()
        self.last = None
        self.was_cleared = True

    @query
    def content(self) -> list[Any]:
        return [self.shelves, sorted(self.labels), self.last, getattr(self, "was_cleared", False)]


class Slate(ReplicatedObject):
    """An object with a format of its own. It has logs from level 8 on."""

    def __init__(self) -> None:
        self.text = ""

    @command
    def write(self, text: str) -> int:
        self.text += text
        return len(self.text)

    @query
    def content(self) -> str:
        return self.text

    def snapshot(self) -> bytes:
        return self.text.encode()

    def restore(self, snapshot: bytes) -> None:
        self.text = snapshot.decode()
