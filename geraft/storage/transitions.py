"""The effect of each operation on the state of a store, independent of the format on disk. All stores use it.

A write may replace the end of the log: each of its batches in turn replaces all entries at or after its first index
(Raft dissertation 3.5).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Protocol

from geraft.core.entries import NO_ENTRY, Ballot, EntryBatch, EntryId
from geraft.core.membership import Configuration
from geraft.core.snapshots import Snapshot
from geraft.errors import CompactionRefused, LogGap
from geraft.storage.base import Identity, StoredState, TermStart

EMPTY_STATE = StoredState(
    identity=None, ballot=Ballot(0), first_index=1, last_entry=NO_ENTRY, terms=(), configurations=()
)
"""The state of a new log store."""


class BatchInfo(Protocol):
    """The properties of a batch that a StoredState depends on."""

    @property
    def term(self) -> int: ...
    @property
    def first_index(self) -> int: ...
    @property
    def last_entry(self) -> EntryId: ...
    @property
    def configuration(self) -> Configuration | None: ...


def resolve_overlaps(batches: Sequence[EntryBatch]) -> Sequence[EntryBatch]:
    """Return the batches of one write without overlaps. Where two batches overlap, the later batch replaces entries of
    the earlier one.

    The returned batches have consecutive indexes. They replace all stored entries from the first of these indexes on.
    """
    if len(batches) < 2 or all(left.last_index + 1 == right.first_index for left, right in pairwise(batches)):
        return batches
    resolved: list[EntryBatch] = []
    for batch in batches:
        while resolved and resolved[-1].first_index >= batch.first_index:
            resolved.pop()
        if resolved and resolved[-1].last_index >= batch.first_index:
            resolved[-1] = resolved[-1].slice(resolved[-1].first_index, batch.first_index - 1)
        resolved.append(batch)
    return resolved


def check_no_gap(state: StoredState, batches: Sequence[EntryBatch], *, path: str = "") -> None:
    """Raise LogGap if writing the batches in order would leave a gap in the log. Also raise it if a batch starts at or
    before `state.base`, the entry up to which the log was deleted."""
    last_index = state.last_entry.index
    for batch in batches:
        if not state.first_index <= batch.first_index <= last_index + 1:
            where = path or "the log"
            raise LogGap(
                f"{where} holds entries {state.first_index} to {last_index}: a batch that starts at"
                f" {batch.first_index} does not continue them. Append from {last_index + 1} on, or from an earlier"
                " index to"
                " replace what is there",
                path=path,
            )
        last_index = batch.last_index


def after_write(
    state: StoredState, identity: Identity | None, ballot: Ballot | None, resolved: Sequence[BatchInfo]
) -> StoredState:
    """Return the StoredState after a write. Its unchanged tuples are reused, not copied.

    resolved: the written batches, which must not overlap (see resolve_overlaps).
    """
    terms, configurations, last_entry = state.terms, state.configurations, state.last_entry
    if resolved and resolved[0].first_index <= last_entry.index:
        terms, configurations = truncated_outline(resolved[0].first_index, terms, configurations)
    for batch in resolved:
        if not terms or terms[-1].term != batch.term:
            terms = (*terms, TermStart(batch.first_index, batch.term))
        if batch.configuration is not None:
            configurations = (*configurations, (batch.first_index, batch.configuration))
        last_entry = batch.last_entry
    return StoredState(
        identity=identity or state.identity,
        ballot=ballot or state.ballot,
        first_index=state.first_index,
        last_entry=last_entry,
        terms=terms,
        configurations=configurations,
        base=state.base,
        snapshots=state.snapshots,
    )


def truncated_outline(
    index: int, terms: tuple[TermStart, ...], configurations: tuple[tuple[int, Configuration], ...]
) -> tuple[tuple[TermStart, ...], tuple[tuple[int, Configuration], ...]]:
    """Return the terms and configurations that remain when the log is cut before index."""
    return (
        tuple(start for start in terms if start.first_index < index),
        tuple(pair for pair in configurations if pair[0] < index),
    )


def select_entries(stored: Iterable[EntryBatch], first_index: int, last_index: int, bytes_max: int) -> list[EntryBatch]:
    """Return the result of RaftStorage.read.

    stored: the stored batches that end at or after first_index, in order. They are consumed only as far as needed.
    """
    selected: list[EntryBatch] = []
    next_index = first_index
    for batch in stored:
        end = min(batch.last_index, last_index)
        if not batch.first_index <= next_index <= end:
            break
        part = batch.slice(next_index, end)
        bytes_max -= part.size_bytes
        if selected and bytes_max < 0:
            break
        selected.append(part)
        next_index = end + 1
    return selected


def after_snapshot_recorded(state: StoredState, snapshot: Snapshot) -> StoredState:
    """Return the StoredState after adding the snapshot to its list of snapshots."""
    others = (other for other in state.snapshots if other.index != snapshot.index)
    return replace(state, snapshots=tuple(sorted((*others, snapshot), key=lambda each: each.index)))


def after_snapshot_forgotten(state: StoredState, index: int) -> StoredState:
    """Return the StoredState after removing the snapshot with the given index from its list of snapshots."""
    return replace(state, snapshots=tuple(other for other in state.snapshots if other.index != index))


def check_compaction(state: StoredState, index: int, *, path: str = "") -> None:
    """Raise CompactionRefused unless a snapshot covers the entries up to index."""
    reached = state.snapshots[-1].index if state.snapshots else 0
    if index > reached:
        where = path or "the log"
        raise CompactionRefused(
            f"{where} must keep its entries after {reached}: its newest snapshot ends there, so the log can't be"
            f" compacted up to {index}. Record a snapshot first",
            path=path,
        )


def next_base(state: StoredState, stored: Iterable[EntryBatch], index: int, bytes_max: int) -> EntryId:
    """Return the id of the entry up to which one call of RaftStorage.compact deletes the log. That entry is called the
    base. Raises CompactionRefused.

    stored: all stored batches, in order. They are consumed only as far as needed.
    """
    check_compaction(state, index)
    base = state.base
    for batch in stored:
        bytes_max -= batch.size_bytes
        if batch.last_index > index or (base != state.base and bytes_max < 0):
            break
        base = batch.last_entry
    return base


def after_compact(state: StoredState, base: EntryId) -> StoredState:
    """Return the StoredState after all entries up to and including the entry `base` were deleted."""
    if base == state.base:
        return state
    first_index = base.index + 1
    terms = tuple(start for start in state.terms if start.first_index > first_index)
    if state.last_entry.index > base.index:
        covering = [start for start in state.terms if start.first_index <= first_index]
        terms = (TermStart(first_index, covering[-1].term), *terms)
    dropped = [pair for pair in state.configurations if pair[0] <= base.index]
    configurations = (*dropped[-1:], *state.configurations[len(dropped) :])
    return StoredState(  # not by replace, which is slow: the log is cut again and again
        identity=state.identity,
        ballot=state.ballot,
        first_index=first_index,
        last_entry=state.last_entry,
        terms=terms,
        configurations=configurations,
        base=base,
        snapshots=state.snapshots,
    )


def after_reset(state: StoredState, snapshot: Snapshot) -> StoredState:
    """Return the state after the snapshot has replaced the log."""
    return replace(
        after_snapshot_recorded(state, snapshot),
        first_index=snapshot.index + 1,
        base=snapshot.last_entry,
        last_entry=snapshot.last_entry,
        terms=(),
        configurations=((snapshot.configuration_index, snapshot.configuration),),
    )
