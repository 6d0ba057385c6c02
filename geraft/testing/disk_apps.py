"""Check that a DiskRaftApp, a state machine that keeps its state in its own files, recovers from a crash at any point.

    def test_it_survives_crashes(tmp_path):
        assert_survives_crashes(lambda directory: Ledger(directory / "ledger.db"), tmp_path, commands, queries=[b"sum"])

The check applies the commands like a node, in groups of random size, and creates snapshots. At each step it simulates a
crash of the process or a power failure, and opens a new app on the files that would be left. The new app's open() must
return the records as one call of commit() left them. That commit must be no older than the newest snapshot. The app
must answer queries with the state of that commit. The remaining commands must then give the same replies and answers as
in a run without a crash.
"""

from __future__ import annotations

import os
import random
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from geraft.app import DiskRaftApp, LogTime, overrides_time_passed
from geraft.common.platform import path_of
from geraft.errors import Refused
from geraft.testing.power_loss import Disk, PowerLoss, replaced_syncs

RECORD = "test/entry"
OTHER = "test/other"
TIME_ZERO = 1_800_000_000.0
"""The Unix time at which the timestamps of the simulated log begin."""

MakeApp = Callable[[Path], DiskRaftApp]
LosePower = Callable[[Path, random.Random, Mapping[str, int]], None]


@dataclass(frozen=True, kw_only=True)
class CrashCounts:
    """Counts of the crashes that were checked.

    older: the number of crashes after which the app's state was older than its last commit.
    """

    commits: int
    disks: int
    older: int


def cut_wal(directory: Path, rng: random.Random, synced: Mapping[str, int]) -> None:
    """Remove a random part of a SQLite WAL file, as a power loss may do in WAL mode with synchronous=NORMAL.

    Use this function only for runs that write less than 1000 database pages. In longer runs SQLite copies the WAL into
    the database file (a checkpoint), which this function does not take into account.

    synced: the number of bytes that os.fsync or os.fdatasync has synced in each file. The keys are paths relative to
    `directory`. Synced bytes are never removed.
    """
    for wal in directory.rglob("*-wal"):
        size_bytes = wal.stat().st_size
        os.truncate(wal, rng.randint(min(synced.get(str(wal.relative_to(directory)), 0), size_bytes), size_bytes))
    for index in directory.rglob("*-shm"):
        index.unlink()  # shared memory, which SQLite rebuilds from the WAL


@contextmanager
def _noting_syncs(directory: Path) -> Iterator[dict[str, int]]:
    """Yield a mapping with the number of synced bytes of each file below the directory. Only syncs through `os`
    count."""
    synced: dict[str, int] = {}

    def noting(original: Callable[[int], None]) -> Callable[[int], None]:
        def call(descriptor: int) -> None:
            original(descriptor)
            path = Path(path_of(descriptor))
            if path.is_relative_to(directory):
                synced[str(path.relative_to(directory))] = os.fstat(descriptor).st_size

        return call

    with replaced_syncs(noting):
        yield synced


def assert_survives_crashes(
    make_app: MakeApp,
    directory: Path,
    commands: Sequence[bytes],
    *,
    queries: Sequence[bytes] = (),
    lose_power: LosePower | None = None,
    disks_max: int = 60,
    seed: int = 1,
) -> CrashCounts:
    """Apply the commands, and check that the app recovers from every disk content that a crash could have left.

    make_app: a function that returns an unopened app, which stores its data in the given directory.
    directory: an empty directory for the run and the simulated disks.
    queries: read requests for process_read, whose answers must reveal the app's state.
    lose_power: a function that gets a copy of the files, taken at any moment, and changes the copy as a power loss
    could. It is needed if a C library such as SQLite writes the files. For SQLite in WAL mode, pass cut_wal. Without
    lose_power, the app must write with the functions of `os`, as geraft.testing.power_loss describes.

    Raises AssertionError, which names the moment of the crash and the simulated disk. The files of that disk are left
    in the directory.
    """
    rng = random.Random(seed)
    run = _Run(commands, queries)
    place = directory / "run"
    place.mkdir()
    if lose_power is None:
        with PowerLoss(place) as power:
            app = make_app(place)
            for _ in run.steps(app, rng):
                power.mark()
            app.close()
        every = list(power.recording.disks(rng))
        return run.check_all(make_app, directory, map(run.left_by, rng.sample(every, min(disks_max, len(every)))))
    copies = []
    with _noting_syncs(place.resolve()) as synced:
        app = make_app(place)
        for number, step in enumerate(run.steps(app, rng)):
            copy = directory / f"copy-{number}"
            shutil.copytree(place, copy)
            copies.append((step, copy, dict(synced)))
        app.close()
    chosen = rng.sample(copies, min(disks_max, len(copies)))

    def moments() -> Iterator[_Moment]:
        for step, copy, synced in chosen:
            yield _Moment(f"the process was killed {step.what}", step.snapshot_index, partial(shutil.copytree, copy))
            lose_power(copy, rng, synced)
            yield _Moment(f"the power failed {step.what}", step.snapshot_index, partial(shutil.copytree, copy))

    survived = run.check_all(make_app, directory, moments())
    for _, copy, _ in copies:
        shutil.rmtree(copy)
    return survived


class _Step(NamedTuple):
    """One step of a run: the action just completed, and the index of the newest snapshot at that time."""

    what: str
    snapshot_index: int


class _Moment(NamedTuple):
    """The disk contents at one possible moment of a crash.

    write_to: a function that writes these contents to a directory that does not exist yet.
    """

    where: str
    snapshot_index: int
    write_to: Callable[[Path], object]


class _Run:
    """Results of a run without a crash: the reply to each command, and the results of the queries after each commit."""

    def __init__(self, commands: Sequence[bytes], queries: Sequence[bytes]) -> None:
        self._commands = commands
        self._queries = queries
        self._replies: list[bytes | str] = []
        self._answers: dict[int, list[bytes]] = {}
        self._steps: list[_Step] = []

    def left_by(self, disk: Disk) -> _Moment:
        """Convert a disk that PowerLoss has recorded to a _Moment.

        The run calls PowerLoss.mark() once per step, so disk.marks identifies the last step before the failure.
        """
        snapshot_index = self._steps[disk.marks - 1].snapshot_index if disk.marks else 0
        where = f"the power failed after {disk.point} changes; on the disk: {disk.what}"
        return _Moment(where, snapshot_index, disk.write_to)

    def steps(self, app: DiskRaftApp, rng: random.Random) -> Iterator[_Step]:
        """Apply all commands. Between any two calls of the app, yield the action that was just completed."""
        assert not app.open(), "an app over an empty directory has no records"
        app.install_snapshot(None)
        self._commit(app, 0)
        snapshot_index = 0

        def done(what: str) -> _Step:
            self._steps.append(_Step(what, snapshot_index))
            return self._steps[-1]

        yield done("at the start")
        for index in range(1, len(self._commands) + 1):
            self._replies.append(self._write(app, index))
            yield done(f"after process_write of entry {index}")
            if rng.random() < 0.4 or index == len(self._commands):
                self._commit(app, index)
                yield done(f"after the commit of entry {index}")
                store = app.copy_snapshot(index) if rng.random() < 0.3 else None
                if store is not None:
                    store()
                    snapshot_index = index
                    yield done(f"after the snapshot of entry {index}")

    def _write(self, app: DiskRaftApp, index: int) -> bytes | str:
        if overrides_time_passed(app):
            app.time_passed(LogTime(float(index), TIME_ZERO + index), index)
        try:
            answer = app.process_write(self._commands[index - 1], index)
            return answer[0] if isinstance(answer, tuple) else answer
        except Refused as refused:
            return str(refused)

    def _commit(self, app: DiskRaftApp, index: int) -> None:
        other = b"now and then" if index % 2 else None
        app.commit({RECORD: b"%d" % index, OTHER: other}, index)
        self._answers[index] = self._ask(app)

    def _ask(self, app: DiskRaftApp) -> list[bytes]:
        return [app.process_read(query) for query in self._queries]

    def check_all(self, make_app: MakeApp, directory: Path, moments: Iterable[_Moment]) -> CrashCounts:
        count = older = 0
        last = max(self._answers)
        for where, snapshot_index, write_to in moments:
            disk = directory / "disk"
            write_to(disk)
            app = make_app(disk)
            try:
                reached = self._check(app, where, disk)
            except AssertionError:
                raise
            except Exception as error:
                raise AssertionError(f"{where}. {type(error).__name__}: {error}; see {disk}") from error
            assert reached >= snapshot_index, (
                f"{where}. The state is that after entry {reached}, and the snapshot of {snapshot_index} was stored:"
                f" sync the state up to there, as the log may be cut behind it; see {disk}"
            )
            app.close()
            shutil.rmtree(disk)
            count += 1
            older += reached < last
        return CrashCounts(commits=len(self._answers), disks=count, older=older)

    def _check(self, app: DiskRaftApp, where: str, disk: Path) -> int:
        """Check that the app continues correctly from the disk. Return the index of the last entry in its recovered
        state."""
        records = app.open()
        if not records:  # nothing had reached the disk: a node then installs a snapshot, or the empty state
            app.install_snapshot(None)
        reached = int(records.get(RECORD, b"0"))
        assert reached in self._answers, f"{where}. The records are those of entry {reached}, of no commit; see {disk}"
        kept = {RECORD, OTHER} if reached % 2 else {RECORD}
        assert not records or set(records) >= kept, f"{where}. Records of another commit: {set(records)}; see {disk}"
        assert OTHER in records or not reached % 2, f"{where}. The records are of several commits; see {disk}"
        answers = self._ask(app)
        assert answers == self._answers[reached], (
            f"{where}. The records are those of entry {reached}, the state is another one: {answers} instead of"
            f" {self._answers[reached]}; see {disk}"
        )
        for index in range(reached + 1, len(self._commands) + 1):
            reply = self._write(app, index)
            assert reply == self._replies[index - 1], (
                f"{where}, and went on after entry {reached}. Entry {index} is answered with {reply!r} instead of"
                f" {self._replies[index - 1]!r}; see {disk}"
            )
        last = len(self._commands)
        app.commit({RECORD: b"%d" % last}, last)
        assert self._ask(app) == self._answers[last], f"{where}, and went on: the end is another one; see {disk}"
        return reached
