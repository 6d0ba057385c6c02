"""LeasePublisher: shows the core's read lease to the other threads and processes of the machine."""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from typing import NamedTuple

from geraft.common.logs import Logger
from geraft.common.platform import clock_identity
from geraft.core import read_leases
from geraft.core.entries import INDEX_MAX
from geraft.core.raft import Raft
from geraft.errors import NodeStopped
from geraft.runtime.reads.lease_server import LeaseServer
from geraft.runtime.reads.passing_reads import PENDING_ENTRIES_MAX, LogTail
from geraft.storage.lease_file import LeaseMemory, LeaseRecord, clear_lease_file, remove_lease_socket
from geraft.threads.waiters import Waiter

log = Logger(__name__)


class ReadLeaseView(NamedTuple):
    """A read lease, as of the core's last step.

    until_seconds: the end of the lease, on the node's clock.
    read_index: the entry that the app must have applied before it answers a read under the lease.
    tail: the last entries up to read_index, if the app may lack some, and a read may try to pass them.
    """

    until_seconds: float
    read_index: int
    tail: LogTail | None = None


NO_LEASE = ReadLeaseView(-math.inf, 0)


class LeasePublisher:
    """Keeps `view` and the lease memory up to date. Use it on the hub, unless a method states otherwise.

    path: the path of the lease file; "" if the store has none.
    may_change_files: as in NodeExtension. Without that function, no read passes an entry.
    """

    def __init__(self, raft: Raft, path: str, may_change_files: Callable[[bytes], bool] | None, label: str) -> None:
        self._raft = raft
        self._path = path
        self._may_change_files = may_change_files
        self._label = label
        self.view = NO_LEASE
        """It is replaced as a whole, so any thread may read it."""
        self._server: LeaseServer | None = None
        self._memory: LeaseMemory | None = None
        self._written: LeaseRecord | None = None
        self._run = 0

    def start_sharing(self) -> None:
        """Offer the lease to other processes, if they can compare its clock with theirs. Call this off the hub."""
        try:
            if self._path and clock_identity():
                self._server = LeaseServer(self._path, self._label)
                self._memory = self._server.memory
        except (OSError, NodeStopped) as error:
            log.warning("%s: other processes must send each lease read to this node: %s", self._label, error)

    def stop_sharing(self, timeout_seconds: float) -> None:
        """Offer the lease to no further process. This blocks, so call it off the hub."""
        if self._server is not None:
            self._server.stop(timeout_seconds)

    @property
    def memory(self) -> LeaseMemory | None:
        """The lease memory; None until it is shared."""
        return self._memory

    @property
    def file_read_count(self) -> int:
        """The number of reads that have used the lease memory. Any thread."""
        return self._memory.read_count if self._memory is not None else 0

    def publish(self) -> None:
        """Show the lease after a step of the core.

        Call this before the step's effects are carried out, because any of them may let an entry be committed or seen.
        """
        raft = self._raft
        until_seconds = read_leases.held_until_seconds(raft)
        # Only an entry of the present term proves that the log is a prefix of the leader's, and so will not be cut.
        if until_seconds == -math.inf or raft.log.last_entry.term != raft.term:
            self.withdraw()
            return
        if self.view is NO_LEASE:  # since the last lease, entries or the state may have been replaced
            self._run = int.from_bytes(os.urandom(8))
        read_index = read_leases.read_index(raft)
        view = ReadLeaseView(until_seconds, read_index, self._tail(read_index))
        if self._memory is not None:
            files_index = self.files_index(self._written, view.read_index)
            record = LeaseRecord(until_seconds, self._run, files_index, raft.commit_index, view.read_index)
            if record != self._written:
                self._memory.write(record)
                self._written = record
        self.view = view

    def withdraw(self) -> None:
        """Show that the node has no lease."""
        self.view = NO_LEASE
        if self._memory is not None and self._written is not None:
            self._memory.write(None)
            self._written = None

    def _tail(self, read_index: int) -> LogTail | None:
        """Return the last entries up to read_index; None if the app has them all, or if no read may pass them."""
        raft, view = self._raft, self.view
        if read_index <= raft.last_applied or self._may_change_files is None:
            return None
        if view.tail is not None and view.read_index == read_index:
            return view.tail
        if read_index > raft.log.last_entry.index:
            return None  # a grant has overtaken its entries
        before_index = max(raft.last_applied, read_index - PENDING_ENTRIES_MAX)
        if raft.log.term_at(before_index) != raft.term:
            return None  # the first entry of a term may begin a generation of log time
        batches = raft.log.cached(before_index + 1, read_index, INDEX_MAX)
        return LogTail(batches, self._run) if batches else None

    def files_index(self, written: LeaseRecord | None, read_index: int) -> int:
        """Return the last entry up to read_index that may change the app's own files, or a later one.

        So the processes that read these files need not wait for writes to the app's other state.

        written: the last record of the same run.
        """
        may_change = self._may_change_files
        if may_change is None or written is None or read_index < written.read_index:
            return read_index
        index, examined_index = written.database_index, written.read_index
        if read_index == examined_index:
            return index
        batches = self._raft.log.cached(examined_index + 1, read_index, INDEX_MAX)
        if not batches or batches[-1].last_index < read_index:
            return read_index
        for batch in batches:
            for entry_index, command in enumerate(batch.commands, batch.first_index):
                if may_change(command):
                    index = entry_index
        return index


def end_earlier_lease(path: str) -> None:
    """End the lease that an earlier process of this node has left to its workers. May block.

    Call this before the node sends a message or changes a file of its app, as the readers of that lease may still run.
    """
    try:
        if path:
            remove_lease_socket(path)
            clear_lease_file(path)
    except OSError:
        Waiter().wait(read_leases.WAIT_SECONDS)
