"""A user's replicated class that every release can run. As a program, it adds entries: ledger.py SEEDS ENTRY..."""

from __future__ import annotations

import sys

from geraft import Client, ReplicatedObject, command, query


class Ledger(ReplicatedObject):
    def __init__(self) -> None:
        self.entries: list[str] = []

    @command
    def add(self, entry: str) -> int:
        self.entries.append(entry)
        return len(self.entries)

    @query
    def all(self) -> list[str]:
        return self.entries


if __name__ == "__main__":
    with Client(sys.argv[1], timeout_seconds=60, exactly_once=True) as client:
        for entry in sys.argv[2:]:
            Ledger.over(client).add(entry)
