"""Lets a lease read be answered before the app has applied the newest entries, if these entries can't change the
answer. The read is then said to pass the pending entries (docs/internals/hazards.md, rule 33).

The hub only selects the batches. A reader decodes them, and the app decides whether they can change its answer.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from geraft.calls.requests import Call
from geraft.core.entries import EntryBatch, EntryKind, total_bytes
from geraft.replicated.applied_time import log_time_of
from geraft.replicated.encoding import decode_session_write
from geraft.replicated.pending_entries import PendingEntries

PENDING_ENTRIES_MAX = 64
PENDING_BYTES_MAX = 256 * 1024
"""Number and size of the entries that a read may pass. To examine more would take longer than to ask the leader."""

ReadPast = Callable[[bytes, PendingEntries], bytes | None]
"""The type of NodeExtension.read_past."""


class LogTail:
    """The last entries up to the read index of a lease. Safe in any thread.

    run: as in LeaseRecord.
    """

    __slots__ = ("_decoded", "batches", "run")

    def __init__(self, batches: Sequence[EntryBatch], run: int) -> None:
        self.batches = batches
        self.run = run
        self._decoded: dict[int, PendingEntries | None] = {}  # by applied index

    def entries_after(self, applied_index: int, generation: int) -> PendingEntries | None:
        """Return the entries that an app lacks; None if no read may pass them.

        applied_index: below the read index.
        generation: that of the app's log time.
        """
        if applied_index not in self._decoded:
            self._decoded[applied_index] = self._decode(applied_index, generation)
        return self._decoded[applied_index]

    def _decode(self, applied_index: int, generation: int) -> PendingEntries | None:
        batches = [batch for batch in self.batches if batch.last_index > applied_index]
        if batches[0].first_index > applied_index + 1 or total_bytes(batches) > PENDING_BYTES_MAX:
            return None
        commands: list[bytes] = []
        for batch in batches:
            if batch.kind is EntryKind.COMMAND:
                commands += batch.commands
            elif batch.kind is EntryKind.SESSION:
                for encoded in batch.commands:
                    if (write := decode_session_write(encoded)) is None:
                        return None
                    commands.append(write[-1])
            elif batch.kind is not EntryKind.NOOP:
                return None
        times = [log_time_of(batch.time, generation) for batch in batches]
        return PendingEntries(commands, times, batches[-1].last_index, self.run)


class PassingReads:
    """Lease reads that wait for a reader thread, which tries to answer them before the app has all entries.

    read: a function like process_read that returns None for a conflict.
    hand_back: a function that returns such a read to the node loop. Any thread may call it.
    """

    def __init__(
        self, calls: list[Call], read: Callable[[bytes], bytes | None], hand_back: Callable[[Call], None]
    ) -> None:
        self._unclaimed = [calls]
        self.read = read
        self.hand_back = hand_back

    def claim(self) -> list[Call]:
        """Return the reads to the first caller, which must complete them, and no reads to later ones. Any thread."""
        try:
            return self._unclaimed.pop()
        except IndexError:
            return []
