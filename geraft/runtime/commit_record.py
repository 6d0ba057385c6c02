"""The commit record (log.db.commit): a file with which a node detects that a leader or its own log has lost committed
entries. It names the last entry that the node has seen committed and has stored durably.

The record only serves as evidence against a leader or a log that lacks this entry (docs/internals/hazards.md, rules 39
and 40). An outdated or missing record is never wrong, but proves less. So the file is not synced, and its errors are
ignored.
"""

from __future__ import annotations

import json
import math
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from zlib import crc32

from geraft.core.entries import NO_ENTRY, TERM_MARKS_MAX, EntryId, TermMark
from geraft.core.parts.history import History
from geraft.core.raft import Raft
from geraft.errors import StorageError
from geraft.files import close_now, open_file
from geraft.runtime.loop.raft_driver import log_from
from geraft.storage.base import Identity, RaftStorage, StoredState, TermStart

INTERVAL_SECONDS = 0.1
"""The shortest time between two writes of the file."""
FILE_BYTES_MAX = 4096


class CommitRecord:
    """Reads the record of a node's last run, and writes those of the present run.

    put: a function that queues a function for the log writer.
    history: the history of the log that was loaded.
    lost_index: the index of the recorded entry if that log lacks the entry, else 0.
    is_of_other_store: whether the file was written for another store than the one that was loaded.
    """

    def __init__(self, storage: RaftStorage, put: Callable[[object], None]) -> None:
        self._storage = storage
        self._path = f"{os.path.abspath(storage.path)}.commit" if storage.path and storage.durable else ""
        self._put = put
        self._written_index = 0
        self._written_at_seconds = -math.inf
        self.history = History()
        self.lost_index = 0
        self.is_of_other_store = False

    def load(self, state: StoredState) -> None:
        """Read the record, and compare it with the open store. Blocks."""
        owner, entry, marks = self._read()
        if owner != state.identity:
            self.is_of_other_store = bool(owner and state.identity and owner.store_id != state.identity.store_id)
            entry, marks = NO_ENTRY, []
        if entry.index >= state.base.index and log_from(state).term_at(entry.index) != entry.term:
            self.lost_index = entry.index
            entry, marks = NO_ENTRY, []
        self._written_index = entry.index
        self.history = History(entry.index)
        self.history.end_at(state.base, marks)
        recorded = {TermStart(mark.first_index, mark.term): mark for mark in marks}
        for start in state.terms[-TERM_MARKS_MAX:]:
            if start.term > state.base.term:
                self.history.begin_term(recorded.get(start) or self._read_mark(start))

    def note_applied(self, index: int) -> None:
        """Note that the app's files hold the effects of this entry of the log. The record may be older, or missing."""
        self.history.earlier_commit_index = max(self.history.earlier_commit_index, index)

    def _read(self) -> tuple[Identity | None, EntryId, list[TermMark]]:
        with suppress(OSError, ValueError, TypeError), open(self._path, "rb", opener=open_file) as file:
            checksum, _, content = file.readline(FILE_BYTES_MAX).rstrip().partition(b" ")
            owner, entry, marks = json.loads(content)
            if int(checksum) == crc32(content):
                return Identity(*owner), EntryId(*entry), [TermMark(*mark) for mark in marks]
        return None, NO_ENTRY, []

    def _read_mark(self, start: TermStart) -> TermMark:
        batches = []
        with suppress(StorageError):  # the node may never need a damaged entry that a snapshot covers
            batches = self._storage.read(start.first_index, start.first_index, 1)
        return TermMark(start.term, start.first_index, batches[0].time.wall_us if batches else 0)

    def save_applied(self, raft: Raft, identity: Identity) -> None:
        """Record what note_applied() has added. A node that meets a conflict hides the app's files, which showed it."""
        if self.history.earlier_commit_index > self._written_index:
            self.save(raft, identity)

    def save_if_due(self, raft: Raft, identity: Identity) -> None:
        """Call save(), unless the last record is recent."""
        if raft.now >= self._written_at_seconds + INTERVAL_SECONDS:
            self.save(raft, identity)

    def save(self, raft: Raft, identity: Identity) -> None:
        """Queue a new record if further entries are committed. Call this between two steps of the core."""
        index = min(raft.seen_committed.index, raft.durable_index)
        term = raft.log.term_at(index)
        # Until the term is durable, a restarted node could follow an earlier leader, which may lack these entries.
        if not self._path or index <= self._written_index or term is None or raft.writes.durable_term != raft.term:
            return
        self._written_index = index
        self._written_at_seconds = raft.now
        marks = [mark for mark in raft.history.marks if mark.first_index <= index]
        self._put(partial(self._write, json.dumps([identity, EntryId(term, index), marks]).encode()))

    def _write(self, content: bytes) -> None:
        """Overwrite the first line in place. Some file systems would sync a file that is truncated or replaced."""
        with suppress(OSError):
            descriptor = open_file(self._path, os.O_WRONLY | os.O_CREAT)
            try:
                os.write(descriptor, b"%d %s\n" % (crc32(content), content))
            finally:
                close_now(descriptor)
