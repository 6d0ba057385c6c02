"""Database: the replicated state of one database, without its pages."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from geraft.pages.commands import NO_TOKEN, QueuePlace


class Head(NamedTuple):
    """One version of a database. version: the number of commits. token, entry_index: identify the last commit."""

    version: int = 0
    token: bytes = NO_TOKEN
    entry_index: int = 0
    page_count: int = 0

    def follows(self, other: Head) -> bool:
        """Return whether this may be a later version of the same history."""
        return self.version > other.version and self.entry_index > other.entry_index


class Writer(NamedTuple):
    """A transaction in the queue. until: the log time at which it loses its place."""

    description: bytes
    until: float


@dataclass
class DatabaseState:
    """The newest version, and the writers that want to make the next one."""

    head: Head = field(default_factory=Head)
    writers: dict[bytes, Writer] = field(default_factory=dict)
    """The writers by token, in the order of arrival. The first one holds the write lease."""
    staged_count: int = 0
    """The number of pages that the holder of the write lease has staged before its commit."""
    staged_last: int = 0
    """The highest number of a staged page."""

    @property
    def holder(self) -> bytes | None:
        for token in self.writers:  # unlike next(iter(...)), this lets no other thread change the dict in between
            return token
        return None

    def place_of(self, token: bytes) -> QueuePlace:
        if token not in self.writers:
            return QueuePlace.ABSENT
        return QueuePlace.HOLDER if token == self.holder else QueuePlace.WAITING

    def may_commit(self, token: bytes, base_version: int, base_token: bytes, staged_count: int) -> bool:
        """Return whether the pages of a transaction may become the next version.

        Pages apply only to the version from which they were made. This alone makes transactions serializable; the lease
        turns conflicts into waiting. The token of the base version is compared too, as version numbers can recur after
        a recovery.
        """
        is_current = (base_version, base_token) == (self.head.version, self.head.token)
        return is_current and self.holder in (token, None) and staged_count == self.staged_count

    def to_record(self) -> list[Any]:
        """Return the state as plain values, for snapshots and hashes."""
        writers = [[token, *writer] for token, writer in self.writers.items()]
        return [list(self.head), writers, self.staged_count, self.staged_last]

    @classmethod
    def from_record(cls, record: list[Any]) -> DatabaseState:
        head, writers, staged_count, staged_last = record
        return cls(Head(*head), {token: Writer(*rest) for token, *rest in writers}, staged_count, staged_last)
