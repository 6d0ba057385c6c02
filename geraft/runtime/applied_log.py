"""AppliedLog: what the app was given, for those who read it after the fact."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import repeat
from typing import Any

from geraft.core.entries import EntryBatch, EntryKind
from geraft.core.snapshots import Snapshot
from geraft.errors import GeraftError, Refused
from geraft.feeds.items import AdminAct, Compacted, FeedItem, Page
from geraft.replicated.applied_time import log_time_of
from geraft.replicated.encoding import decode_session_write
from geraft.replicated.sessions import Answer, SessionTable, act_in
from geraft.runtime.applier import Applier
from geraft.runtime.log_reader import read_log
from geraft.runtime.recent_entries import Applied
from geraft.storage.base import RaftStorage

_new: Callable[..., FeedItem] = tuple.__new__
"""Makes an item in 0.4 of the time that FeedItem(...) takes, which was most of what a feed costs."""


class AppliedLog:
    """Reads the entries that the app of this node has applied: the newest from memory, older ones from the store.

    The store may hold entries that were never committed, until what replaces them is durable. So of the store only
    that is read which was durable after it had been applied. durable_index: up to where the store holds the log as it
    is. newest: the newest snapshot. Any thread; blocks while the disk reads.
    """

    def __init__(
        self,
        applier: Applier,
        storage: RaftStorage,
        *,
        durable_index: Callable[[], int],
        newest: Callable[[], Snapshot | None],
    ) -> None:
        self._applier = applier
        self._storage = storage
        self._durable_index = durable_index
        self._newest = newest

    def read(self, after: int, bytes_max: int, *, acts: bool = False) -> Page:
        """What follows that entry, about so many bytes of it. If there is nothing yet, the page reaches no further.

        acts: also what admins did.
        """
        applier = self._applier
        applied_index = applier.applied_index  # first: what was applied by then is in memory, if it was to be kept
        applier.recent.want()
        found, oldest = applier.recent.read(after, bytes_max)
        if found:
            # What an app keeps on a disk of its own counts as applied, and is read by others, once that has it.
            found = [applied for applied in found if applied.batch.last_index <= applied_index]
            if not found:
                return Page((), after)
        else:
            readable = min(oldest - 1 if oldest else applied_index, self._durable_index())  # in this order
            if readable <= after:
                return Page((), after)
            found = [Applied(batch, None) for batch in read_log(self._storage, after + 1, readable, bytes_max)]
            if not found:
                return self._behind(after)
        table = applier.sessions
        generation = table.time.generation
        items: list[FeedItem] = []
        for batch, outcomes in found:
            if batch.kind is EntryKind.COMMAND:
                time = log_time_of(batch.time, generation)
                first = max(after + 1 - batch.first_index, 0)
                commands = batch.commands[first:] if first else batch.commands
                results: Sequence[Any] = outcomes[first:] if outcomes is not None else [None] * len(commands)
                assert len(results) == len(commands), "each command has come to something"
                indexes = range(batch.first_index + first, batch.last_index + 1)
                fields = zip(indexes, repeat(batch.term), repeat(time), commands, results, strict=False)
                items += map(_new, repeat(FeedItem), fields)
            elif batch.kind is EntryKind.SESSION:
                items += _writes(batch, outcomes, after, table, acts)
        return Page(items, max(found[-1].batch.last_index, after))

    def _behind(self, after: int) -> Page:
        """The next entry can't be had any more."""
        newest = self._newest()
        if newest is None or newest.index <= after:
            return Page((), after)  # the snapshot that took its place is about to be recorded
        return Page((), after, Compacted(newest.index))


def _writes(
    batch: EntryBatch, outcomes: Sequence[Any] | None, after: int, table: SessionTable, acts: bool
) -> Iterator[FeedItem]:
    """The writes of sessions after that entry which the app was given: one that was repeated stands there once. acts:
    also what admins did, which stands between them."""
    time = log_time_of(batch.time, table.time.generation)
    for position, encoded in enumerate(batch.commands):
        index = batch.first_index + position
        write = decode_session_write(encoded)
        if index > after and write is not None and table.was_applied(index):
            result = _result(outcomes[position]) if outcomes is not None else None
            yield FeedItem(index, batch.term, time, write[3], result)
        elif acts and index > after and write is None and (act := act_in(encoded)) is not None:
            yield AdminAct(index, batch.term, time, act, None)


def _result(outcome: Answer | GeraftError) -> bytes | GeraftError | None:
    """What came of a write of a session, as of any other."""
    if isinstance(outcome, GeraftError):
        return outcome
    return Refused(outcome.refusal) if outcome.refusal is not None else outcome.reply
