"""Replicated objects that are wrong on purpose, and one that is correct."""

from __future__ import annotations

import time

import geraft
from geraft.errors import Refused


class Right(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.words: dict[str, int] = {}
        self.seen: set[str] = set()

    @geraft.command
    def add(self, word: str, times: int = 1) -> int:
        if times > 8:
            raise Refused("too many")
        self.seen.add(word)
        self.words[word] = self.words.get(word, 0) + 100 // times  # may divide by zero after half of the changes
        return self.words[word]

    @geraft.query
    def count(self, word: str) -> int:
        return self.words[word]


class ReadsTheClock(Right):
    @geraft.command
    def add(self, word: str, times: int = 1) -> int:
        self.words[word] = int(time.time())
        return 0


class KeepsOneListTwice(Right):
    """Holds one list in two places, which become two lists after a restart."""

    def __init__(self) -> None:
        super().__init__()
        self.all: list[str] = []
        self.latest = self.all

    @geraft.command
    def add(self, word: str, times: int = 1) -> int:
        self.latest.append(word)
        return len(self.all)


class ChangesBeforeItRefuses(Right):
    @geraft.command
    def add(self, word: str, times: int = 1) -> int:
        self.seen.add(word)
        raise Refused("no")
