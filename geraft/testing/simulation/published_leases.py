"""The read leases that servers show to their readers, and the check of these leases (docs/internals/hazards.md, rule
33).

A stale read shows a wrong lease only if the read falls into a window of some milliseconds. So the leases themselves are
checked: a lease that is valid on its holder's clock must name an index that covers every committed entry.
"""

from __future__ import annotations

from collections.abc import Callable

from geraft.core.events import Propose
from geraft.core.invariants import InvariantBroken
from geraft.runtime.reads.lease_publisher import NO_LEASE, ReadLeaseView
from geraft.storage.lease_file import LeaseMemory, LeaseRecord

DATABASE_KEY = b"a"
"""The register that stands for a database. The lease file names the last entry that may change it."""


def may_change_database(command: bytes) -> bool:
    return b"set %s " % DATABASE_KEY in command or b"cas %s " % DATABASE_KEY in command


class SimulatedLeaseFile(LeaseMemory):
    """The record that the lease file of one store names. It outlives the node's process, as the workers do.

    clock: the clock of the store's machine.
    view: the lease that the threads of the node's process see. It ends with that process.
    """

    def __init__(self, store_id: str, clock: Callable[[], float]) -> None:
        self.store_id = store_id
        self.clock = clock
        self.view: ReadLeaseView = NO_LEASE
        self._records: dict[int, LeaseRecord | None] = {}
        self._read_count = 0

    def write(self, record: LeaseRecord | None, at: int = 0) -> None:
        self._records[at] = record

    def read(self, at: int = 0) -> LeaseRecord | None:
        record = self._records.get(at)
        return record if record is not None and self.clock() < record.until_seconds else None

    @property
    def read_count(self) -> int:
        return self._read_count

    def count_read(self) -> None:
        self._read_count += 1


class PublishedLeases:
    """Checks all leases at each commit, and each lease when it is published.

    must_hold: whether the clocks differ so little that lease reads must be fresh.
    committed_terms: the term of each committed entry, by index.
    files: the lease files of all stores, including those that were replaced.
    """

    def __init__(self, *, must_hold: bool, committed_terms: dict[int, int]) -> None:
        self._must_hold = must_hold
        self._committed_terms = committed_terms
        self.files: list[SimulatedLeaseFile] = []
        self._commit_index = 0  # the last entry whose commit a node has acted on
        self._database_index = 0  # the last of these entries that may change the database
        self._database_entries: set[tuple[int, int]] = set()  # term and index, whether committed or not

    def proposed(self, proposal: Propose, term: int, first_index: int) -> None:
        """Record the commands that a leader has appended."""
        for index, command in enumerate(proposal.commands, first_index):
            if may_change_database(command):
                self._database_entries.add((term, index))

    def committed(self, last_index: int) -> None:
        """Check all leases, because a node acts on the commit of the entries up to last_index."""
        if last_index <= self._commit_index:
            return
        for index in range(self._commit_index + 1, last_index + 1):
            if (self._committed_terms.get(index), index) in self._database_entries:
                self._database_index = index
        self._commit_index = last_index
        for file in self.files:
            self.check(file)

    def check(self, file: SimulatedLeaseFile) -> None:
        """Require that the store's valid leases cover all committed entries."""
        if not self._must_hold:
            return
        view = file.view
        if view.read_index < self._commit_index and file.clock() < view.until_seconds:
            raise InvariantBroken(
                f"the read lease of {file.store_id} allows reads at entry {view.read_index} for another"
                f" {view.until_seconds - file.clock():.3f} s, but entry {self._commit_index} is committed"
            )
        record = file.read()
        if record is not None and record.database_index < self._database_index:
            raise InvariantBroken(
                f"the lease file of {file.store_id} allows reads at entry {record.database_index} for another"
                f" {record.until_seconds - file.clock():.3f} s, but entry {self._database_index} is committed"
            )
        if record is not None and record.read_index < self._commit_index:
            raise InvariantBroken(
                f"the lease file of {file.store_id} has the read index {record.read_index} for another"
                f" {record.until_seconds - file.clock():.3f} s, but entry {self._commit_index} is committed"
            )
