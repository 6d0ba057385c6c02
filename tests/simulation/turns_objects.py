"""The user's classes that turns_cluster.py runs, and a model of them that uses no code of geraft."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import geraft
from geraft.errors import Refused
from geraft.structures import Structures

INITIAL_STOCK = {"nails": 1000}


@dataclass
class Surroundings:
    """What the commands read beside their object.

    draw: returns another number at each call, as uuid4() does.
    grace_seconds: how long a seat outlasts its booking. A change of it stands for a deploy of edited code.
    """

    draw: Callable[[], int] = int
    grace_seconds: float = 0.0


surroundings = Surroundings()


def end(ending: str) -> None:
    if ending == "refusal":
        raise Refused("refused after a change")
    if ending == "failure":
        raise ValueError("failed after a change")


class Hall(geraft.ReplicatedObject):
    """Each command with a change draws a ticket, and records it under the number of its call."""

    def __init__(self) -> None:
        super().__init__()
        self.tickets: dict[int, int] = {}
        self.seats: dict[str, float] = {}
        self.freed_at: dict[str, float] = {}
        self.notes: dict[str, list[int]] = {"numbers": []}

    def time_passed(self) -> None:
        now = self.context.elapsed_seconds
        for seat in [seat for seat, until in self.seats.items() if until + surroundings.grace_seconds <= now]:
            del self.seats[seat]
            self.freed_at[seat] = now

    def next_deadline(self) -> float | None:
        return min((until + surroundings.grace_seconds for until in self.seats.values()), default=None)

    def _issue(self, number: int) -> list[Any]:
        self.tickets[number] = surroundings.draw()
        return [self.tickets[number], len(self.tickets), self.context.elapsed_seconds, self.context.rules.level]

    @geraft.command
    def book(self, number: int, seat: str, seconds: float, ending: str) -> list[Any]:
        answer = self._issue(number)
        if seat in self.seats:
            raise Refused("the seat is taken")
        self.seats[seat] = self.context.elapsed_seconds + seconds
        end(ending)
        return answer

    @geraft.command
    def cancel(self, number: int, seat: str) -> list[Any]:
        return [*self._issue(number), self.seats.pop(seat, None)]

    @geraft.command
    def note(self, number: int) -> list[Any]:
        """Reach the list by a route that the working copy does not watch."""
        answer = self._issue(number)
        dict.__getitem__(self.notes, "numbers").append(number)
        return answer

    @geraft.command
    def look(self, number: int) -> int:
        return len(self.tickets)

    @geraft.query
    def contents(self) -> list[Any]:
        return [self.tickets, self.seats, self.freed_at, self.notes["numbers"], self._stock()]

    def _stock(self) -> dict[str, int]:
        return {}


class Shop(Hall, Structures):
    """Its callers also write the dict "stock" directly, with and without a time to live."""

    def __init__(self) -> None:
        super().__init__()
        self.dict("stock").update(INITIAL_STOCK)

    @geraft.command
    def sell(self, number: int, article: str, ending: str) -> list[Any]:
        answer = [*self._issue(number), self.dict("stock").incr(article, -1)]
        end(ending)
        return answer

    def _stock(self) -> dict[str, int]:
        return dict(self.dict("stock").items())


class Kiosk(Shop):
    """Has no deadline of its own, so a new leader begins no turn before a write arrives."""

    time_passed, next_deadline = Structures.time_passed, Structures.next_deadline


@dataclass
class Model:
    """The state after the calls that the log has applied. A method returns the right answer, or the type of an error.

    now, level, ticket: the log time and the feature level of the present entry, and the ticket in its answer.
    """

    stock: dict[str, int]
    expiries: dict[str, float] = field(default_factory=dict)
    tickets: dict[int, int] = field(default_factory=dict)
    seats: dict[str, float] = field(default_factory=dict)
    freed_at: dict[str, float] = field(default_factory=dict)
    notes: list[int] = field(default_factory=list)
    now: float = 0.0
    level: int = 0
    ticket: int = 0

    def contents(self) -> list[Any]:
        return [dict(self.tickets), dict(self.seats), dict(self.freed_at), list(self.notes), dict(self.stock)]

    def expire_keys(self) -> None:
        for article in [article for article, at in self.expiries.items() if at <= self.now]:
            del self.expiries[article], self.stock[article]

    def free_seats(self) -> None:
        for seat in [seat for seat, until in self.seats.items() if until + surroundings.grace_seconds <= self.now]:
            del self.seats[seat]
            self.freed_at[seat] = self.now

    def _issue(self, number: int) -> list[Any]:
        self.tickets[number] = self.ticket
        return [self.ticket, len(self.tickets), self.now, self.level]

    def book(self, number: int, seat: str, seconds: float, ending: str) -> Any:
        if ending or seat in self.seats:
            return ERRORS["refusal" if seat in self.seats else ending]
        self.seats[seat] = self.now + seconds
        return self._issue(number)

    def cancel(self, number: int, seat: str) -> Any:
        return [*self._issue(number), self.seats.pop(seat, None)]

    def note(self, number: int) -> Any:
        self.notes.append(number)
        return self._issue(number)

    def look(self, number: int) -> Any:
        return len(self.tickets)

    def sell(self, number: int, article: str, ending: str) -> Any:
        return ERRORS[ending] if ending else [*self._issue(number), self.dict_increase("stock", article, -1, 0)]

    def dict_increase(self, name: str, article: str, amount: int, start: int) -> Any:
        self.stock[article] = self.stock.get(article, start) + amount
        return self.stock[article]

    def dict_set(self, name: str, article: str, amount: int, seconds: float) -> Any:
        self.stock[article], self.expiries[article] = amount, self.now + seconds


ERRORS = {"refusal": Refused, "failure": geraft.errors.CommandFailed}
