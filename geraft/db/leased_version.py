"""LeasedVersion: lets a query skip the request for the newest version of a database. The read lease of the local node
shows whether the process already has that version.
"""

from __future__ import annotations

from collections.abc import Callable

from geraft.db.vfs import DatabaseFile
from geraft.pages.state import Head
from geraft.storage.lease_file import LeaseFileReader


class LeasedVersion:
    """Keeps one process's newest version of a database current, by the read lease of its node. Safe in any thread.

    The lease names the last entry that may change a database. If the process has learnt the version as of that entry,
    there is no newer one.

    lease_file: the reader of the lease, or of the record that a sole voter shows in its place.
    ask: a function that learns the newest version by asking the node.
    see: a function that records a version which was found in the page store.
    """

    def __init__(
        self, lease_file: LeaseFileReader, ask: Callable[[], object], record_version: Callable[[Head], None]
    ) -> None:
        self._lease_file = lease_file
        self._ask = ask
        self._record_version = record_version
        self._known = 0, -1
        """A lease's `run` (see below) and a log index. The process has seen each commit up to that index.

        The index is valid only for leases with the same `run`, because other leases may refer to another log.
        """

    @property
    def run(self) -> int:
        """The random id in the last read lease that this process has used (LeaseRecord.run).

        The node draws a new id whenever it has dropped its lease, as in each new term.
        """
        return self._known[0]

    def note_commit(self, run: int, entry_index: int) -> None:
        """Note that the process has learnt the version of its own commit. run: the value of `run` before the commit."""
        self._known = run, entry_index

    def learn(self, file: DatabaseFile) -> None:
        """Learn the newest version. Sends a message only if the lease and the page store do not prove it."""
        lease = self._lease_file.read()
        if lease is None:
            self._ask()
            return
        run, known_index = self._known
        if run == lease.run and lease.database_index <= known_index:
            self._lease_file.count_read()
        elif run == lease.run and (head := _stored_head(file)) and head.entry_index == lease.database_index:
            self._record_version(head)
            self._known = run, head.entry_index
            self._lease_file.count_read()
        else:
            self._ask()
            self._known = lease.run, lease.commit_index


def _stored_head(file: DatabaseFile) -> Head | None:
    """Return the newest version in the page store; None if there is none, or if the file is reading another version."""
    if file.head is not None:
        return None
    try:
        return file.head if file.begin(1) else None
    finally:
        file.release_version()
