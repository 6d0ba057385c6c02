"""What a fold is made from: the commands of the log, as the app was given them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import overload

from geraft.core.snapshots import Snapshot
from geraft.errors import StorageFailed
from geraft.replicated.sessions import SessionTable, commands_applied
from geraft.runtime.log_reader import read_log
from geraft.storage.base import RaftStorage
from geraft.threads.yield_timer import Turns

READ_BYTES = 4 * 1024 * 1024
"""So much of the log is read at a time."""


class LoggedCommands(Sequence[bytes]):
    """The commands that the app was given after a snapshot (None: from the beginning), up to the entry last_index.

    Read from the store a few MiB at a time, as often as they are gone through. A command that a client repeated is
    there once: the sessions of the snapshot tell. Raises StorageFailed if they are no longer in the log.
    """

    def __init__(self, storage: RaftStorage, after: Snapshot | None, last_index: int) -> None:
        self._storage = storage
        self._first_index = after.index + 1 if after is not None else 1
        self._sessions = after.sessions if after is not None else b""
        self._last_index = last_index
        self._length: int | None = None

    def __iter__(self) -> Iterator[bytes]:
        index, table, turns = self._first_index, SessionTable.decode(self._sessions), Turns()
        while index <= self._last_index:
            batches = read_log(self._storage, index, self._last_index, READ_BYTES)
            if not batches:
                raise StorageFailed(f"entry {index} is no longer in the log")
            for command in commands_applied(table, batches):
                turns.take()
                yield command
            index = batches[-1].last_index + 1

    def __len__(self) -> int:
        if self._length is None:
            self._length = sum(1 for _ in self)
        return self._length

    @overload
    def __getitem__(self, key: int) -> bytes: ...

    @overload
    def __getitem__(self, key: slice) -> Sequence[bytes]: ...

    def __getitem__(self, key: int | slice) -> bytes | Sequence[bytes]:
        if isinstance(key, slice):
            return list(self)[key]
        wanted = key if key >= 0 else len(self) + key
        for position, command in enumerate(self):
            if position == wanted:
                return command
        raise IndexError(key)
