"""A replicated object whose calls have each kind of outcome: a result, a refusal, a failure, or only a new state."""

from __future__ import annotations

from geraft import Refused, ReplicatedObject, command, query


class Till(ReplicatedObject):
    def __init__(self) -> None:
        self.cents = 0
        self.notes: list[str] = []

    @command
    def add(self, cents: int) -> dict[str, int]:
        if cents < 0:
            raise Refused("the amount is negative")
        self.cents += cents
        return {"total": self.cents}

    @command
    def split(self, ways: int) -> None:
        self.notes.append("split")
        self.cents //= ways

    @command
    def note(self, text: str) -> None:
        self.notes.append(text)

    @query
    def content(self) -> dict[str, object]:
        return {"cents": self.cents, "notes": list(self.notes)}
