"""The core's view of the log: its terms, its configurations, and a cache of the newest entries.

The store holds the whole log. The core keeps the term of every index (a few numbers, as terms rarely change), the
configurations, and a bounded tail of entries for peers and the app.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence

from geraft.core.entries import INDEX_MAX, NO_ENTRY, EntryBatch, EntryId
from geraft.core.membership import NO_MEMBERS, Configuration
from geraft.core.snapshots import Snapshot

BATCH_OVERHEAD_BYTES = 256
"""Approximate memory that a cached batch needs in addition to its commands."""


class Log:
    """The entries after `base`, up to and including last_entry.

    base: the entry directly before the oldest entry that the log holds.
    terms: a pair (first index, term) for each term in the log, in ascending order.
    configurations: a pair (index, configuration) for each configuration, in ascending order. The first one is the
    configuration in force at base.
    """

    def __init__(
        self,
        *,
        base: EntryId = NO_ENTRY,
        last_entry: EntryId = NO_ENTRY,
        terms: Sequence[tuple[int, int]] = (),
        configurations: Sequence[tuple[int, Configuration]] = (),
    ) -> None:
        self.base = base
        self.last_entry = last_entry
        self._term_starts = [first_index for first_index, _ in terms]
        self._terms = [term for _, term in terms]
        self.configurations = list(configurations)
        self._update_configuration()
        # The cache: batches without gaps up to last_entry, and their first indexes.
        self._batches: list[EntryBatch] = []
        self._firsts: list[int] = []
        self.cached_bytes = 0
        self.evicted_to = 0  # the last entry that was evicted to make room for newer ones

    @property
    def cached_from(self) -> int:
        """The first index in the cache; last_entry.index + 1 if the cache is empty."""
        return self._firsts[0] if self._firsts else self.last_entry.index + 1

    def _update_configuration(self) -> None:
        """Cache the latest configuration and the index of its entry. Call this after `configurations` has changed.

        The cache saves time, because every message is checked against the configuration. The latest configuration is in
        force whether it is committed or not (Raft dissertation 4.1).
        """
        latest = self.configurations[-1] if self.configurations else (0, NO_MEMBERS)
        self.configuration_index, self.configuration = latest

    def configuration_at(self, index: int) -> tuple[int, Configuration]:
        """Return the configuration in force in a log that ends at index, and the index of its entry."""
        for entry_index, configuration in reversed(self.configurations):
            if entry_index <= index:
                return entry_index, configuration
        return 0, NO_MEMBERS

    def votes_since(self, index: int, id: str) -> bool:
        """Return whether id is a voter in the configuration in force at index, or in a later one."""
        in_force_from, _ = self.configuration_at(index)
        return any(at >= in_force_from and id in known.voter_ids for at, known in self.configurations)

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at index; None if the log does not hold it.

        Other threads must not call this while the node loop runs.
        """
        if index == self.last_entry.index:
            return self.last_entry.term
        if index == self.base.index:
            return self.base.term
        if not self.base.index < index < self.last_entry.index:
            return None
        return self._terms[bisect_right(self._term_starts, index) - 1]

    def append(self, batch: EntryBatch) -> None:
        """Append a batch that directly follows last_entry."""
        assert batch.first_index == self.last_entry.index + 1, "a batch must follow the log without a gap"
        assert batch.term >= self.last_entry.term, "terms never fall along a log"
        if not self._terms or self._terms[-1] != batch.term:
            self._term_starts.append(batch.first_index)
            self._terms.append(batch.term)
        if batch.configuration is not None:
            self.configurations.append((batch.first_index, batch.configuration))
            self._update_configuration()
        self._batches.append(batch)
        self._firsts.append(batch.first_index)
        self.cached_bytes += batch.size_bytes + BATCH_OVERHEAD_BYTES
        self.last_entry = batch.last_entry

    def truncate_to(self, index: int) -> None:
        """Remove all entries after index, and the configurations among them."""
        term = self.term_at(index)
        assert term is not None, "only what is held can become the end of the log"
        while self._batches and self._batches[-1].last_index > index:
            batch = self._batches.pop()
            self._firsts.pop()
            self.cached_bytes -= batch.size_bytes + BATCH_OVERHEAD_BYTES
            if batch.first_index <= index:
                head = batch.slice(batch.first_index, index)
                self._batches.append(head)
                self._firsts.append(head.first_index)
                self.cached_bytes += head.size_bytes + BATCH_OVERHEAD_BYTES
        while self._term_starts and self._term_starts[-1] > index:
            self._term_starts.pop()
            self._terms.pop()
        while self.configurations and self.configurations[-1][0] > index:
            self.configurations.pop()
            self._update_configuration()
        self.last_entry = EntryId(term, index)

    def compact_to(self, index: int) -> None:
        """Remove all entries up to and including `index`. The log must hold that entry, which becomes the new base."""
        term = self.term_at(index)
        assert term is not None, "only what is held can be cut off"
        self.base = EntryId(term, index)
        runs_gone = max(bisect_right(self._term_starts, index + 1) - 1, 0)
        del self._term_starts[:runs_gone], self._terms[:runs_gone]
        before = sum(at <= index for at, _ in self.configurations)
        del self.configurations[: max(before - 1, 0)]
        count = 0
        for batch in self._batches:
            if batch.last_index > index:
                break
            self.cached_bytes -= batch.size_bytes + BATCH_OVERHEAD_BYTES
            count += 1
        del self._batches[:count], self._firsts[:count]

    def reset(self, snapshot: Snapshot) -> None:
        """Replace the whole log with the snapshot: its last entry is the new base."""
        self.base = self.last_entry = snapshot.last_entry
        self._term_starts, self._terms = [], []
        self.configurations = [(snapshot.configuration_index, snapshot.configuration)]
        self._update_configuration()
        self._batches, self._firsts, self.cached_bytes, self.evicted_to = [], [], 0, 0

    def cached(self, first_index: int, last_index: int, bytes_max: int) -> tuple[EntryBatch, ...] | None:
        """Return cached entries from first_index on, up to last_index or about bytes_max, but at least one batch.

        None if first_index is not in the cache. Other threads must not call this while the node loop runs.
        """
        firsts = self._firsts
        if not firsts or not firsts[0] <= first_index <= self.last_entry.index:
            return None
        position = bisect_right(firsts, first_index) - 1
        batches: list[EntryBatch] = []
        for place in range(position, len(self._batches)):
            batch = self._batches[place]
            if batch.first_index > last_index or (batches and bytes_max <= 0):
                break
            part = batch.slice(max(first_index, batch.first_index), min(last_index, batch.last_index))
            bytes_max -= part.size_bytes
            if batches and bytes_max < 0:
                break
            batches.append(part)
        return tuple(batches)

    def evict(self, last_index: int, bytes_max: int, handed_to_app: int = INDEX_MAX) -> None:
        """Evict the oldest batches from the cache if it holds more than bytes_max.

        Eviction continues until the cache is an eighth below bytes_max, so that a full cache need not shift its lists
        at every write.

        last_index: batches that end after this index are never evicted.
        handed_to_app: the last entry that was passed to the app. A later batch is kept, however large it is, if the
        batches after it fit into the cache.
        """
        if self.cached_bytes <= bytes_max:
            return
        wanted = bytes_max - bytes_max // 8
        count = 0
        for batch in self._batches:
            left_bytes = self.cached_bytes - batch.size_bytes - BATCH_OVERHEAD_BYTES
            if self.cached_bytes <= wanted or batch.last_index > last_index:
                break
            if batch.last_index > handed_to_app and left_bytes <= wanted:
                break
            self.cached_bytes = left_bytes
            self.evicted_to = batch.last_index
            count += 1
        del self._batches[:count], self._firsts[:count]

    def first_conflict(self, batch: EntryBatch) -> int:
        """Return the index of the batch's first entry that the log lacks or holds with another term.

        Return batch.last_index + 1 if the log holds all entries of the batch.
        """
        last_common = min(batch.last_index, self.last_entry.index)
        if batch.first_index > last_common:
            return batch.first_index
        if self.term_at(batch.first_index) == batch.term == self.term_at(last_common):
            return last_common + 1  # terms never fall along a log, so all entries between have this term too
        index = batch.first_index
        while index <= last_common and self.term_at(index) == batch.term:
            index += 1
        return index

    def last_possible_match(self, other: EntryId) -> EntryId:
        """Return the last entry that this log may have in common with another log, which contains the entry `other`.

        The result is our last entry whose term and index are both at most the term and index of `other`. The search
        skips a whole term at a time, so two servers need one round trip per differing term to find their last common
        entry.
        """
        index = min(other.index, self.last_entry.index)
        term = self.term_at(index)
        if term is None:
            return self.base
        if term <= other.term:
            return EntryId(term, index)
        run = bisect_right(self._terms, other.term) - 1
        if run < 0:
            return self.base
        return EntryId(self._terms[run], self._term_starts[run + 1] - 1)
