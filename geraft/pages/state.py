"""DatabaseState: the replicated state of one database, without its pages."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from geraft.pages.commands import DROPPED, NO_TOKEN, Commit, QueuePlace, decode_pages


class Head(NamedTuple):
    """One version of a database.

    version: the number of commits so far.
    token: the random id of the transaction that made this version.
    entry_index: the log index of that transaction's commit.
    """

    version: int = 0
    token: bytes = NO_TOKEN
    entry_index: int = 0
    page_count: int = 0

    @property
    def is_dropped(self) -> bool:
        return self.token.startswith(DROPPED)

    def follows(self, other: Head) -> bool:
        """Return whether this version may be a successor of `other` in the same history of commits."""
        return self.version > other.version and self.entry_index > other.entry_index


class Writer(NamedTuple):
    """A transaction in the queue for the write lease.

    until: the log time at which the transaction loses its place in the queue.
    """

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

        A transaction may commit only if the version that it is based on is still the newest. This rule alone makes
        transactions serializable; the write lease only makes writers wait instead of conflicting. The token of the base
        version is compared too, because version numbers can recur after a recovery.
        """
        is_current = (base_version, base_token) == (self.head.version, self.head.token)
        return is_current and self.holder in (token, None) and staged_count == self.staged_count

    def is_sure_to_accept(self, commit: Commit) -> bool:
        """Return whether the commit is accepted if it is the next command that is applied, at any log time.

        The result is False while the log has writers, because their leases and staged pages may expire first.
        """
        try:
            decode_pages(commit)
        except ValueError:
            return False
        is_plain = self.head.version > 0 and not self.writers
        return is_plain and self.may_commit(commit.token, commit.base_version, commit.base_token, commit.staged_count)

    def to_record(self) -> list[Any]:
        """Return the state as plain values, for snapshots and hashes."""
        writers = [[token, *writer] for token, writer in self.writers.items()]
        return [list(self.head), writers, self.staged_count, self.staged_last]

    @classmethod
    def from_record(cls, record: list[Any]) -> DatabaseState:
        head, writers, staged_count, staged_last = record
        return cls(Head(*head), {token: Writer(*rest) for token, *rest in writers}, staged_count, staged_last)
