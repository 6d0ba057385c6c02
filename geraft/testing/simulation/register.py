"""The replicated state of a simulated cluster: a few registers, each with the index of its last write."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from geraft.app import LogTime, MakeSnapshot
from geraft.core.invariants import InvariantBroken
from geraft.replicated.pending_entries import PendingEntries
from geraft.simple import SimpleRaftApp
from geraft.testing.simulation.app_under_test import AppUnderTest


class Cell(NamedTuple):
    """The content of one register.

    version: the index of the entry that wrote the register, 0 if none did.
    number: the unique number of that write, which serves as the register's value.
    """

    version: int = 0
    number: int = 0


class Registers(SimpleRaftApp):
    """The state machine of a simulation: registers by key.

    Commands are `set KEY NUMBER` and `cas KEY EXPECTED NUMBER`, and a query is a key. Answers are `VERSION NUMBER`. The
    answer to a command is the register's content after the command, so it has the command's own NUMBER if the command
    changed the register.

    wrote: a function that is called with each command. It returns whether and how to snapshot the resulting state.
    index_of: a function that returns the log index of a command. A fold needs it, because it receives no indexes.
    app_under_test: the user's app, which gets the part of each command after the first line. Every snapshot includes
    its state.
    """

    def __init__(
        self,
        wrote: Callable[[int, bytes], MakeSnapshot],
        index_of: Callable[[bytes], int],
        app_under_test: AppUnderTest | None = None,
    ) -> None:
        self._wrote = wrote
        self._index_of = index_of
        self._app_under_test = app_under_test
        self._cells: dict[bytes, Cell] = {}

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        snapshot_request = self._wrote(entry_index, request)
        if self._app_under_test is not None:
            self._app_under_test.process_write(entry_index, app_state_part(request))
        return b"%d %d" % self._write(request, entry_index), snapshot_request

    def _write(self, request: bytes, entry_index: int) -> Cell:
        operation, key, *numbers = request.partition(b"\n")[0].split()
        cell = self._cells.get(key, Cell())
        if operation == b"set" or cell.number == int(numbers[0]):
            cell = self._cells[key] = Cell(entry_index, int(numbers[-1]))
        return cell

    def process_read(self, request: bytes) -> bytes:
        return b"%d %d" % self._cells.get(request, Cell())

    def read_past(self, request: bytes, pending: PendingEntries) -> bytes | None:
        """Answer a read, unless a pending command has the same key."""
        has_conflict = any(command.split(maxsplit=2)[1] == request for command in pending.commands)
        return None if has_conflict else self.process_read(request)

    def snapshot(self) -> bytes:
        return self.cells() + (b"\0" + self._app_under_test.snapshot() if self._app_under_test is not None else b"")

    def cells(self) -> bytes:
        """Return a snapshot of the registers alone, without the state of the user's app."""
        return b"\n".join(b"%s %d %d" % (key, *cell) for key, cell in sorted(self._cells.items()))

    def restore(self, snapshot: bytes | None) -> None:
        cells, app_state = parts_of(snapshot)
        if self._app_under_test is not None:
            self._app_under_test.restore(app_state)
        self._become(cells)

    def _become(self, cells: bytes) -> None:
        rows = [row.split() for row in cells.splitlines()]
        self._cells = {key: Cell(int(version), int(number)) for key, version, number in rows}

    def flip_state_bit(self, key: bytes) -> None:
        """Flip a bit of the cell under this key, as a memory error does."""
        cell = self._cells.get(key, Cell())
        self._cells[key] = cell._replace(number=cell.number ^ 1)

    def fold(self, old_snapshot: bytes | None, requests: Sequence[bytes]) -> bytes:
        """Return the snapshot that results from applying the requests to the old snapshot.

        Like every fold, it uses only its arguments, because the state of this server may be newer.
        """
        cells, app_state = parts_of(old_snapshot)
        folded = Registers(self._wrote, self._index_of)
        folded._become(cells)
        last_index = 0
        for request in requests:
            index = self._index_of(request)
            if index <= last_index:
                raise InvariantBroken(f"a fold is given {request!r} of entry {index} after entry {last_index}")
            last_index = index
            folded._write(request, index)
        cells = b"\n".join(reversed(folded.cells().splitlines()))  # the same state as a copy, in other bytes
        if self._app_under_test is None:
            return cells
        return cells + b"\0" + self._app_under_test.fold(app_state, [app_state_part(request) for request in requests])


class HashedRegisters(Registers):
    """Registers with a state hash, so that servers compare their states."""

    def state_hash(self, entry_index: int, anew: bool) -> bytes:
        return self.cells()


class TimedRegisters(Registers):
    """Registers that pass log time on to an app under test that uses it."""

    def __init__(
        self,
        wrote: Callable[[int, bytes], MakeSnapshot],
        index_of: Callable[[bytes], int],
        app_under_test: AppUnderTest,
    ) -> None:
        super().__init__(wrote, index_of, app_under_test)
        self._timed = app_under_test

    def time_passed(self, time: LogTime, entry_index: int) -> None:
        self._timed.time_passed(time, entry_index)

    def next_deadline(self) -> float | None:
        return self._timed.next_deadline()


def app_state_part(command: bytes) -> bytes:
    return command.partition(b"\n")[2]


def parts_of(snapshot: bytes | None) -> tuple[bytes, bytes | None]:
    """Split a snapshot into the registers and the snapshot of the user's app. The second part is None for the empty
    state."""
    if snapshot is None:
        return b"", None
    cells, _, app_state = snapshot.partition(b"\0")
    return cells, app_state


def cell_of(answer: bytes) -> Cell:
    version, number = answer.split()
    return Cell(int(version), int(number))


def number_of(command: bytes) -> int:
    """Return the unique number of the write in a command."""
    return int(command.partition(b"\n")[0].rsplit(maxsplit=1)[-1])
