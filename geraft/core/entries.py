"""Entries of the log: ids, kinds and batches.

Entries are stored and sent in batches: consecutive entries of one term and one kind. All writes that are waiting when
the node loop runs become one batch.

A batch is encoded once. The same bytes are the row in SQLite and the payload for each follower, which stores them as
received. A large command is written to the row and to the messages without a copy.

So the costs of objects, message, row, sync, checksum and commit arise once per batch. A single write adds only its
call, one protobuf field and process_write.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from geraft.core.membership import Configuration

INDEX_MAX = 2**63 - 1
"""Largest term or index. SQLite stores both as signed 64-bit integers, and the wire format rejects larger values."""
TERM_LEAP_MAX = 2**32
"""Largest plausible difference between our term and that of a message. With one election each millisecond, a cluster
would need 49 days to advance so far."""


class EntryId(NamedTuple):
    """Term and index of an entry. Of two logs, the one whose last EntryId is greater is more up to date (Raft
    dissertation 3.6.1)."""

    term: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here


NO_ENTRY = EntryId(0, 0)
"""The position before the first entry of a log."""


class TermMark(NamedTuple):
    """The first entry of a term. wall_us: its Unix time, which distinguishes two leaders that used the same term."""

    term: int
    first_index: int
    wall_us: int


TERM_MARKS_MAX = 32
"""Number of the last terms whose marks a server keeps."""


def to_microseconds(seconds: float) -> int:
    """Convert to whole microseconds."""
    return int(seconds * 1_000_000)


class EntryTime(NamedTuple):
    """The time that the leader records in a batch of log entries, in microseconds.

    elapsed_us: the total time for which the cluster has had a leader. It increases from entry to entry.
    wall_us: the Unix time that the clocks of a majority have reached. It can decrease from one entry to the next only
    if the clocks of a majority were wrong.
    """

    elapsed_us: int = 0
    wall_us: int = 0

    def or_later(self, other: EntryTime) -> EntryTime:
        """Return an EntryTime that has, in each field, the greater of the values in `self` and `other`."""
        if other.elapsed_us >= self.elapsed_us and other.wall_us >= self.wall_us:
            return other
        return EntryTime(max(self.elapsed_us, other.elapsed_us), max(self.wall_us, other.wall_us))


NO_TIME = EntryTime()
"""The time of batches that the first release, before 0.1.0, has stored. Such a batch inherits the time of the previous
batch."""


HASH_VERSION_BYTES = 4
"""Length of the prefix of a state hash. The prefix identifies the method by which the hash was computed."""
SCHEMA_BYTES = 8
"""Length of one schema in a state hash. Its first half is a checksum of the name, and its second one of the fields."""


class StateHash(NamedTuple):
    """Hash of a node's state after the entry at index. Equal states have equal hashes.

    full: true if the hash was computed from the whole state; false if it was updated incrementally with each change.
    schemas: the types of values that the node has used, whether or not its state still holds such values. A deploy
    that adds a field to a type changes the hash of the same state.
    """

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    hash: bytes
    full: bool = False
    schemas: bytes = b""

    def matches(self, other: StateHash) -> bool:
        """Return whether the two hashes of one check show equal states."""
        return self.hash == other.hash and self.full == other.full

    def contradicts(self, other: StateHash) -> bool:
        """Return whether the two states differ for certain. Hashes computed in different ways are not comparable."""
        differs = self.hash != other.hash and self.hash[:HASH_VERSION_BYTES] == other.hash[:HASH_VERSION_BYTES]
        return differs and not self.has_other_fields(other)

    def has_other_fields(self, other: StateHash) -> bool:
        """Return whether the two hashes list the same name with different fields.

        A name that only one hash lists does not count, as only that node may have used the type, or hold it by mistake.
        """
        schemas = self.schemas + other.schemas
        distinct = {schemas[start : start + SCHEMA_BYTES] for start in range(0, len(schemas), SCHEMA_BYTES)}
        return len({schema[: SCHEMA_BYTES // 2] for schema in distinct}) < len(distinct)


STATE_HASHES_MAX = 4
"""Number of its most recent state hashes that a server keeps. It sends them to its leader repeatedly, so that lost
messages do not matter."""


def append_state_hash(hashes: tuple[StateHash, ...], made: StateHash) -> tuple[StateHash, ...]:
    """Return `hashes` with the new hash `made` appended, limited to STATE_HASHES_MAX by dropping the oldest hash.

    The last hash of a whole state is never dropped, because a check of whole states may need it.
    """
    kept = (*hashes, made)
    if len(kept) <= STATE_HASHES_MAX:
        return kept
    whole = next((each for each in reversed(kept) if each.full), None)
    oldest = next(each for each in kept if each is not whole)
    return tuple(each for each in kept if each is not oldest)


class StateCheck(NamedTuple):
    """Marks an entry after which every node computes a hash of its state.

    full: whether the hash must be computed from the whole state.
    agreed: the hash that a majority reported at an earlier check; None if unknown.
    of_replies: whether the hashes are checksums of the app's replies. `full` then restarts the checksum, and a node
    that differs enters quarantine if `agreed.full` is true.
    """

    full: bool = False
    agreed: StateHash | None = None
    of_replies: bool = False


class EntryKind(IntEnum):
    """Kind of an entry. The numbers are those of proto/geraft.proto and of the log on disk."""

    NOOP = 1
    COMMAND = 2
    CONFIGURATION = 3
    SESSION = 4
    """Writes of a client session. Each write is applied only once, even if the client sends it again."""
    LEVEL = 5
    """Raises the cluster's feature level, the version of its rules for applying entries."""
    VERDICT = 6
    """The leader's decision about an earlier entry that may need too much time or memory. It says whether the members
    apply or refuse that entry."""


COMMAND_KINDS = frozenset({EntryKind.COMMAND, EntryKind.SESSION, EntryKind.LEVEL, EntryKind.VERDICT})
"""Kinds whose entries hold one command each. Their batches may have several entries."""


VOTING_DISABLED = "\N{EMPTY SET}"
"""Value of Ballot.voted_for in a store that has lost acknowledged data: its server never votes again.

No server has this id.
"""


class Ballot(NamedTuple):
    """The current term, and the candidate that this node voted for in that term ("" for none, or VOTING_DISABLED).

    A node saves its term and vote on disk before it sends any reply that depends on them.

    silent_seconds: how long the node must neither vote nor start an election after a restart, even if its settings have
    changed. Before the restart, the node may have guaranteed a leader a period without a new election (for "lease"
    reads or an exclusive lease). The wait is at least as long as any such period.
    """

    term: int
    voted_for: str = ""
    silent_seconds: float = 0.0


class Pieces:
    """A byte string that is split over several buffers, so that large commands are encoded and sent without a copy."""

    __slots__ = ("buffers", "size_bytes")

    def __init__(self, buffers: Sequence[bytes]) -> None:
        self.buffers = [buffer for buffer in buffers if buffer]  # an empty one could wait in an outbox for ever
        self.size_bytes = sum(map(len, buffers))

    def __len__(self) -> int:
        return self.size_bytes

    def __bytes__(self) -> bytes:
        return b"".join(self.buffers)


@dataclass(frozen=True, slots=True, kw_only=True)
class EntryBatch:
    """Consecutive entries of one term and one kind.

    commands: one command per entry. A NOOP or CONFIGURATION batch has one entry, whose command is empty. The commands
    of SESSION, LEVEL and VERDICT entries are the messages SessionCommand, LevelCommand and VerdictCommand of
    proto/geraft.proto. geraft's Raft algorithm does not decode them.
    configuration: the new configuration; set if and only if kind is CONFIGURATION.
    time: the time that the leader recorded for all entries of the batch.
    trace: the trace context of a write that is being traced, or empty. Raft ignores it.
    check: a StateCheck, if this is a NOOP batch that makes all nodes compare their states.
    encoded: the encoded batch. It is cached when first needed, so that the same bytes can be written to disk and sent
    to all other members.
    size_bytes: the approximate size of the batch on the wire.
    """

    term: int
    first_index: int
    kind: EntryKind
    commands: tuple[bytes, ...]
    configuration: Configuration | None = None
    time: EntryTime = NO_TIME
    trace: bytes = b""
    check: StateCheck | None = None
    encoded: bytes | Pieces | None = field(default=None, compare=False, repr=False)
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
        """Return the entries from first_index to last_index, inclusive. For the whole range, return this batch.

        Both ends must lie in the batch.
        """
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
