"""A replicated object whose state is stored."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from geraft import ReplicatedObject, command, query, register_type


@register_type
class Kind(Enum):
    PRIVATE = "private"
    FIRM = "firm"


@register_type
@dataclass
class Account:
    owner: str
    cents: int = 0
    kind: Kind = Kind.PRIVATE


class Bank(ReplicatedObject):
    def __init__(self) -> None:
        self.accounts: dict[str, Account] = {}
        self.held: dict[str, float] = {}
        self.drawn: list[float] = []

    @command
    def deposit(self, owner: str, cents: int) -> int:
        account = self.accounts.setdefault(owner, Account(owner, 0, Kind.FIRM if owner.endswith("7") else Kind.PRIVATE))
        account.cents += cents
        return account.cents

    @command
    def draw(self) -> float:
        self.drawn.append(self.context.random.random())
        return self.drawn[-1]

    @command
    def hold(self, seat: str, seconds: float) -> None:
        self.held[seat] = self.context.elapsed_seconds + seconds

    @query
    def all(self) -> dict[str, list[object]]:
        return {name: [one.owner, one.cents, one.kind.value] for name, one in self.accounts.items()}

    @query
    def last_drawn(self) -> float:
        return self.drawn[-1]

    @query
    def seats(self) -> list[str]:
        return sorted(self.held)

    def time_passed(self) -> None:
        for seat in [seat for seat, until in self.held.items() if until <= self.context.elapsed_seconds]:
            del self.held[seat]

    def next_deadline(self) -> float | None:
        return min(self.held.values(), default=None)
