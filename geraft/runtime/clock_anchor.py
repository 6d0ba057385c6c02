"""The clock anchor (log.db.clock), with which a sole voter counts the time during which its node did not run.

The log time of a sole voter follows its machine's monotonic clock. So one reading of both clocks gives the log time at
any later moment, also after the process was killed. The node writes such a reading whenever its term or configuration
changes. Without a valid anchor, log time continues from the last entry, which only prolongs leases. The file is
therefore not synced, and its errors are ignored.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple
from zlib import crc32

from geraft.common.logs import Logger
from geraft.common.platform import clock_identity, machine_identity
from geraft.core.entries import EntryTime, to_microseconds
from geraft.core.raft import Raft
from geraft.files import open_file
from geraft.storage.base import StoredState

log = Logger(__name__)

FILE_BYTES_MAX = 4096


class ClockAnchor(NamedTuple):
    """A log time that a sole voter had reached at a time of its monotonic clock.

    store_id, term, configuration_index: the anchor is valid only for a log that ends with these. In another term or
    configuration, log time may have stood still.
    clock, machine: the results of clock_identity() and machine_identity(), in hexadecimal digits.
    """

    store_id: str
    term: int
    configuration_index: int
    clock: str
    machine: str
    elapsed_us: int
    at_seconds: float


class ClockAnchorFile:
    """Reads the anchor of a node's last run, and writes those of the present run.

    path: the path of the file; "" if the store offers none.
    put: a function that queues a function for the log writer.
    """

    def __init__(self, path: str, put: Callable[[object], None]) -> None:
        self._path = path
        self._put = put
        self._clock = self._machine = ""
        self._found: ClockAnchor | None = None
        self._last_term = self._last_configuration_index = 0

    def load(self, state: StoredState) -> None:
        """Read the anchor, and keep it if it is valid for the store's log. Blocks."""
        if not self._path:
            return
        try:
            self._clock, self._machine = clock_identity().hex(), machine_identity().hex()
            with open(self._path, "rb", opener=open_file) as file:
                checksum, _, content = file.read(FILE_BYTES_MAX).partition(b" ")
            if int(checksum) != crc32(content) or state.identity is None or not state.configurations:
                return
            anchor = ClockAnchor(*json.loads(content))
        except OSError, ValueError, TypeError:
            return
        if anchor[:3] == (state.identity.store_id, state.last_entry.term, state.configurations[-1][0]):
            self._found = anchor

    def resumed_time(self, last: EntryTime, now_seconds: float, wall_us: int) -> EntryTime:
        """Return the time of the last entry, plus the time that has certainly passed since, if there is an anchor."""
        anchor, elapsed_us = self._found, last.elapsed_us
        if anchor is None or not anchor.clock or not self._clock:
            return last
        if anchor.clock == self._clock:
            elapsed_us = anchor.elapsed_us + to_microseconds(now_seconds - anchor.at_seconds)
        elif anchor.machine and anchor.machine == self._machine:
            # The machine has booted since the last entry, so at least its uptime has passed. The wall clock only
            # limits that time, in case two machines have one identity.
            elapsed_us += min(to_microseconds(now_seconds), wall_us - last.wall_us)
        return last._replace(elapsed_us=max(elapsed_us, last.elapsed_us))

    def renew_if_due(self, raft: Raft) -> None:
        """Queue a new anchor for the log writer, if the next write of the log needs one. Does not block."""
        term, index = raft.term, raft.log.configuration_index
        if raft.leadership is not None and (term != self._last_term or index != self._last_configuration_index):
            self._last_term, self._last_configuration_index = term, index
            if self._path and raft.configuration.voter_ids == {raft.id}:
                elapsed_us = raft.leadership.clock.stamped_us
                anchor = ClockAnchor(raft.store_id, term, index, self._clock, self._machine, elapsed_us, raft.now)
                self._put(partial(self._write, anchor))

    def _write(self, anchor: ClockAnchor) -> None:
        content = json.dumps(anchor).encode()
        try:
            with suppress(FileNotFoundError):
                os.unlink(self._path)  # it may be a link, or belong to another user
            with open(self._path, "xb", opener=open_file) as file:
                file.write(b"%d %s" % (crc32(content), content))
        except OSError as error:
            log.info("%s can't be written, so leases will not age while this node is down: %s", self._path, error)
