"""Replicated objects that are wrong on purpose, and some that are correct."""

from __future__ import annotations

import heapq
import pickle
import time
import uuid
from datetime import UTC, datetime
from typing import Any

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
    """Correct, as only the leader runs its command."""

    @geraft.command
    def add(self, word: str, times: int = 1) -> int:
        self.seen.add(f"{uuid.uuid4()} {datetime.now(UTC)}")
        if times > 8:
            raise Refused("too many")
        self.words[word] = time.time_ns()
        return self.words[word]


class HasItsOwnFormat(ReadsTheClock):
    """Correct, although a restore drops `latest`."""

    @geraft.command
    def add(self, word: str, times: int = 1) -> int:
        self.latest = word
        return super().add(word, times)

    def snapshot(self) -> bytes:
        return pickle.dumps((self.words, self.seen))

    def restore(self, snapshot: bytes) -> None:
        self.words, self.seen = pickle.loads(snapshot)


class HasItsOwnHash(ReadsTheClock):
    """Correct."""

    def state_hash(self, anew: bool) -> bytes:
        return repr(sorted(self.seen)).encode()


class HashesTheOrderOfASet(Right):
    def state_hash(self, anew: bool) -> bytes:
        return repr(list(self.seen)).encode()


class KeepsOneListTwice(Right):
    @geraft.command
    def add(self, word: str, times: int = 1) -> int:
        self.all = self.latest = [word]
        return times


class ReturnsAnIterator(Right):
    @geraft.command
    def add(self, word: str, times: int = 1) -> Any:
        return iter(word)


class ChangesInAQuery(Right):
    @geraft.query
    def count(self, word: str) -> int:
        return self.words.pop(word)


class PopsAHeapInAQuery(Right):
    def __init__(self) -> None:
        super().__init__()
        self.heap = [1, 2]

    @geraft.query
    def count(self, word: str) -> int:
        return heapq.heappop(self.heap)


class LosesItsWords(Right):
    def snapshot(self) -> bytes:
        return pickle.dumps(self.seen)

    def restore(self, snapshot: bytes) -> None:
        self.seen = pickle.loads(snapshot)

    @geraft.query
    def count(self, word: str) -> int:
        return self.words.get(word, 0)
