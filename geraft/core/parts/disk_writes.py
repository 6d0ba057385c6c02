"""DiskWrites: the changes of term, vote and log that wait for the disk, and how much of them is durable.

Each step ends with at most one Persist effect. That effect writes every change of the log, the vote and the term. It
also carries the messages that must not be sent before these changes are durable (Raft dissertation 3.8).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from geraft.core.effects import Persist, Send

if TYPE_CHECKING:
    from geraft.core.entries import Ballot, EntryBatch
    from geraft.core.events import Persisted
    from geraft.core.log import Log
    from geraft.core.snapshots import Snapshot


class DiskWrites:
    """Collects the changes of a step into one Persist, and tracks which Persists the disk has finished.

    Persists are numbered from 1, and the disk finishes them in that order.

    term, last_index: the term and the end of the log that the store holds at the start.
    """

    __slots__ = (
        "_first_valid_persist",
        "_persists_done",
        "_persists_sent",
        "_sends_after_persist",
        "_unsaved_batches",
        "_unsaved_reset",
        "durable_index",
        "durable_term",
        "has_unsaved_ballot",
    )

    def __init__(self, *, term: int, last_index: int) -> None:
        self.durable_term = term  # never above the term in memory
        self.durable_index = last_index  # the disk holds our log up to here; never beyond the end of the log
        self._persists_sent = 0
        self._persists_done = 0
        # The first Persist after the last truncation. Entries that earlier Persists have written may be gone.
        self._first_valid_persist = 0

        # The changes of the current step. Between two steps there are none.
        self.has_unsaved_ballot = False
        self._unsaved_reset: Snapshot | None = None
        self._unsaved_batches: list[EntryBatch] = []
        self._sends_after_persist: list[Send] = []

    @property
    def next_persist(self) -> int:
        """Number of the Persist effect that ends this step, if it needs one."""
        return self._persists_sent + 1

    @property
    def has_unsaved(self) -> bool:
        """Whether this step ends with a Persist."""
        return bool(
            self._unsaved_batches or self._sends_after_persist or self.has_unsaved_ballot or self._unsaved_reset
        )

    @property
    def is_writing(self) -> bool:
        """Whether the disk has not finished the Persist of an earlier step."""
        return self._persists_sent > self._persists_done

    @property
    def has_replaced_entries(self) -> bool:
        """Whether the disk may still hold entries that were removed from the log."""
        return self._persists_done < self._first_valid_persist

    def save_ballot(self) -> None:
        """Write the term and the vote, as they are at the end of this step."""
        self.has_unsaved_ballot = True

    def save_batch(self, batch: EntryBatch) -> None:
        """Write a batch. It replaces the entries on disk from its first index on."""
        self._unsaved_batches.append(batch)

    def send_after_persist(self, send: Send) -> None:
        """Hold a message back until the changes of this step and of all earlier steps are durable."""
        self._sends_after_persist.append(send)

    def truncate_to(self, index: int) -> None:
        """Stop counting the entries after index as durable, because they were removed from the log."""
        self.durable_index = min(self.durable_index, index)
        self._first_valid_persist = self.next_persist

    def reset_to(self, snapshot: Snapshot, commit_index: int) -> None:
        """Replace the log on disk with the snapshot. Entries after commit_index no longer count as durable."""
        assert not self._unsaved_batches, "a log is replaced by an event of its own"
        self._unsaved_reset = snapshot
        self.durable_index = min(self.durable_index, commit_index)
        self._first_valid_persist = self.next_persist

    def take_persist(self, ballot: Ballot | None) -> Persist:
        """Return the Persist with all changes of this step. ballot: the ballot to write, if has_unsaved_ballot."""
        self._persists_sent += 1
        persist = Persist(
            sequence=self._persists_sent,
            ballot=ballot,
            batches=tuple(self._unsaved_batches),
            then=tuple(self._sends_after_persist),
            reset=self._unsaved_reset,
        )
        self.has_unsaved_ballot = False
        self._unsaved_reset = None
        self._unsaved_batches.clear()
        self._sends_after_persist.clear()
        return persist

    def persisted(self, event: Persisted, log: Log) -> bool:
        """Record that the disk has finished a Persist. Return whether that has made entries of the log durable."""
        self._persists_done = max(self._persists_done, event.sequence)
        if event.ballot is not None:
            self.durable_term = max(self.durable_term, event.ballot.term)
        if (
            event.last_entry is not None
            and event.sequence >= self._first_valid_persist
            and log.term_at(event.last_entry.index) == event.last_entry.term
        ):
            # If the last entry is equal, so are all before it. Batches handed over before a truncation do not count,
            # even if the same entries are in the log again: the disk may still drop them first.
            self.durable_index = max(self.durable_index, event.last_entry.index)
            return True
        return False
