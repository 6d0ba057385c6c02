"""Replicated state that the app keeps on its own disk. After a crash, the state may be that of an earlier commit."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from geraft.app import DiskRaftApp, MakeSnapshot, RaftApp
from geraft.testing.simulation.register import Registers

UNSYNCED_MAX = 8
"""Largest number of commits that one power failure can lose."""


class _Committed(NamedTuple):
    state: bytes
    records: Mapping[str, bytes]


class SimulatedAppDisk:
    """Data that a server's app has written. It outlives the process, but a power failure may lose the last commits."""

    def __init__(self) -> None:
        self._commits = [_Committed(b"", {})]

    @property
    def latest(self) -> _Committed:
        return self._commits[-1]

    def write(self, state: bytes, records: Mapping[str, bytes]) -> None:
        self._commits = [*self._commits[-UNSYNCED_MAX:], _Committed(state, records)]

    def lose_power(self, rng: random.Random) -> None:
        """Roll the disk back to one of the last commits, chosen at random."""
        self._commits = [rng.choice(self._commits)]


class RegistersOnDisk(DiskRaftApp):
    """An app that stores the simulation's registers on its own disk, beside their snapshots.

    may_fail: a function that is called before each commit, and raises to simulate a failure.
    """

    def __init__(
        self, app: RaftApp, registers: Registers, disk: SimulatedAppDisk, may_fail: Callable[[], None]
    ) -> None:
        self._app = app
        self._registers = registers
        self._disk = disk
        self._may_fail = may_fail

    def open(self) -> Mapping[str, bytes]:
        state, records = self._disk.latest
        self._registers.restore(state or None)
        return records

    def commit(self, records: Mapping[str, bytes | None], entry_index: int) -> None:
        self._may_fail()
        kept = {**self._disk.latest.records, **records}
        self._disk.write(self._registers.snapshot(), {name: value for name, value in kept.items() if value is not None})

    def close(self) -> None:
        pass

    def install_snapshot(self, snapshot_index: int | None) -> None:
        self._app.install_snapshot(snapshot_index)
        self._disk.write(self._registers.snapshot(), {})

    def state_hash(self, entry_index: int, anew: bool) -> bytes | Callable[[], bytes] | None:
        return self._app.state_hash(entry_index, anew)

    def process_read(self, request: bytes) -> bytes:
        return self._app.process_read(request)

    def process_write(self, request: bytes, entry_index: int) -> bytes | tuple[bytes, MakeSnapshot]:
        return self._app.process_write(request, entry_index)

    def copy_snapshot(self, snapshot_index: int) -> Callable[[], None] | None:
        return self._app.copy_snapshot(snapshot_index)

    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        self._app.fold_snapshot(old_snapshot_index, requests, snapshot_index)

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        self._app.save_snapshot(chunks, snapshot_index)

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        return self._app.open_snapshot(snapshot_index)

    def delete_snapshot(self, snapshot_index: int) -> None:
        self._app.delete_snapshot(snapshot_index)

    def list_snapshots(self) -> Sequence[int]:
        return self._app.list_snapshots()
