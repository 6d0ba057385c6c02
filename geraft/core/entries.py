"""What the log is made of: ids, kinds, and batches of entries.

The unit in which entries are stored and sent is the batch: consecutive entries of one term and one kind. A write costs
its share of a batch everywhere, never an object, a row or a message of its own.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import IntEnum
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from geraft.core.membership import Configuration

INDEX_MAX = 2**63 - 1
"""Terms and indexes fit a signed 64-bit integer, which is what SQLite stores; anything above is refused at the wire."""
TERM_LEAP_MAX = 2**32
"""From one term to the next that a server hears of: an election each millisecond would take 49 days to come so far."""


class EntryId(NamedTuple):
    """Term and index of one entry. Comparing two of them *is* the up-to-date rule (Raft dissertation 3.6.1)."""

    term: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here


ZERO = EntryId(0, 0)
"""What stands before the first entry of a log."""


def in_us(seconds: float) -> int:
    """As whole microseconds."""
    return int(seconds * 1_000_000)


class EntryTime(NamedTuple):
    """When a leader appended a batch, in microseconds; neither falls along a log, and the first one grows.

    elapsed_us: for so long the cluster had had a leader then. wall_us: Unix time, as far as a majority had come to it.
    """

    elapsed_us: int = 0
    wall_us: int = 0

    def or_later(self, other: EntryTime) -> EntryTime:
        """The later one of each."""
        if other.elapsed_us >= self.elapsed_us and other.wall_us >= self.wall_us:
            return other
        return EntryTime(max(self.elapsed_us, other.elapsed_us), max(self.wall_us, other.wall_us))


NO_TIME = EntryTime()
"""Stands in batches that were written before leaders told the time: that of the batch before goes on."""


HASH_VERSION_BYTES = 4
"""So many bytes of a hash say how it was made."""


class StateHash(NamedTuple):
    """What a server made of its state after the entry at index: equal states give equal hashes.

    anew: of the whole state; else it was kept while the state changed.
    """

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    hash: bytes
    anew: bool = False

    def contradicts(self, other: StateHash) -> bool:
        """Whether two servers can't have the same state. Hashes that were not made alike say nothing."""
        return self.hash != other.hash and self.hash[:HASH_VERSION_BYTES] == other.hash[:HASH_VERSION_BYTES]


STATE_HASHES_MAX = 4
"""So many of its last ones a server keeps, and repeats to its leader: no lost message matters."""


def with_newest(hashes: tuple[StateHash, ...], made: StateHash) -> tuple[StateHash, ...]:
    """The last ones, and always the last one of a whole state, on which a judgement may rest that is still to come."""
    kept = (*hashes, made)
    if len(kept) <= STATE_HASHES_MAX:
        return kept
    whole = next((each for each in reversed(kept) if each.anew), None)
    oldest = next(each for each in kept if each is not whole)
    return tuple(each for each in kept if each is not oldest)


class StateCheck(NamedTuple):
    """Has each server make a hash of its state after the entry that holds this.

    anew: of the whole state. agreed: what a majority had at an earlier check, None if that is not known.
    """

    anew: bool = False
    agreed: StateHash | None = None


class EntryKind(IntEnum):
    """What an entry is for; the numbers are those of proto/geraft.proto and of the log on disk."""

    NOOP = 1
    COMMAND = 2
    CONFIGURATION = 3
    SESSION = 4
    """Writes of a client's session: geraft.replicated.sessions makes each command of a write, so that it is applied
    once."""


HOLDING_COMMANDS = frozenset({EntryKind.COMMAND, EntryKind.SESSION})
"""Kinds whose batches may have several entries, each with a command."""


NO_VOTE = "\N{EMPTY SET}"
"""In a ballot, in place of whom was voted for: a server of this store never votes again, as the store has lost what
it had promised. No server is called so."""


class Ballot(NamedTuple):
    """The current term and whom we voted for in it ("" for nobody yet, or NO_VOTE); durable before any reply that
    depends on it.

    silent_seconds: for so long after a restart the server votes for nobody and does not campaign: no silence that it
    has promised to a leader lasts longer, whatever its settings are by then.
    """

    term: int
    voted_for: str = ""
    silent_seconds: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class EntryBatch:
    """Consecutive entries of one term and one kind.

    commands: one per entry. Those of a NOOP or CONFIGURATION entry are empty bytes, and such a batch has one entry.
    Those of a SESSION are SessionCommands of proto/geraft.proto, which only geraft.replicated.sessions looks into.
    configuration: set if and only if kind is CONFIGURATION. time: of all its entries. trace: whose way through the
    cluster is followed, if anybody's is; means nothing to Raft. check: in a NOOP, all servers compare their states.
    encoded: a cache that geraft.replicated.encoding fills on the first encoding, so that disk and every peer share it.
    size_bytes: roughly what the entries take on the wire.
    """

    term: int
    first_index: int
    kind: EntryKind
    commands: tuple[bytes, ...]
    configuration: Configuration | None = None
    time: EntryTime = NO_TIME
    trace: bytes = b""
    check: StateCheck | None = None
    encoded: bytes | None = field(default=None, compare=False, repr=False)
    size_bytes: int = field(init=False, compare=False, repr=False)
    last_index: int = field(init=False, compare=False, repr=False)

    def __post_init__(self) -> None:
        count = len(self.commands)
        object.__setattr__(self, "size_bytes", 16 + 2 * count + sum(map(len, self.commands)))
        object.__setattr__(self, "last_index", self.first_index + count - 1)

    @property
    def last_entry(self) -> EntryId:
        return EntryId(self.term, self.last_index)

    def slice(self, first_index: int, last_index: int) -> EntryBatch:
        """The part within [first_index, last_index]; self if that is all of it. Both ends must lie in the batch."""
        if first_index == self.first_index and last_index == self.last_index:
            return self
        start = first_index - self.first_index
        return EntryBatch(
            term=self.term,
            first_index=first_index,
            kind=self.kind,
            commands=self.commands[start : last_index - self.first_index + 1],
            configuration=self.configuration,
            time=self.time,
            trace=self.trace,
            check=self.check,
        )


_SIZE_BYTES = attrgetter("size_bytes")


def total_bytes(batches: Iterable[EntryBatch]) -> int:
    return sum(map(_SIZE_BYTES, batches))
